//! The documents of the problems and warnings that `ubsctl doctor` lists.

use control_health::findings::{self, Level};
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = Findings)]
pub struct Diagnosis {
    pub problems: usize,
    pub warnings: usize,
    items: Vec<Finding>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Finding {
    /// `cluster` or `host`.
    scope: &'static str,
    /// `ok`, `hint`, `warning` or `problem`.
    level: &'static str,
    /// The name of the check, which is stable.
    check: &'static str,
    found: String,
    /// What is required. May be empty.
    needed: String,
    /// What the operator should do. May be empty.
    remedy: String,
}

impl Diagnosis {
    /// Each finding comes with its scope.
    pub fn of(all: &[(&'static str, findings::Finding)]) -> Self {
        let count = |level| all.iter().filter(|(_, f)| f.level == level).count();
        let items = all.iter().map(|(scope, f)| Finding {
            scope,
            level: f.level.name(),
            check: f.check,
            found: f.found.clone(),
            needed: f.needed.clone(),
            remedy: f.remedy.clone(),
        });
        Self {
            problems: count(Level::Problem),
            warnings: count(Level::Warning),
            items: items.collect(),
        }
    }
}
