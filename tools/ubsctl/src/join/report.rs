//! Prints what `ubsctl join` has done.

use super::args::program_of;
use super::unit::Unit;
use crate::output::{Format, document, print_line};
use serde_json::{Value, json};
use std::path::PathBuf;
use trust::Role;
use uuid::Uuid;

/// The outcome of one token.
pub(super) struct Joined {
    role: Role,
    name: String,
    uuid: Option<Uuid>,
    /// The file of the identity or the cluster key.
    file: PathBuf,
    /// The configuration, if it was written.
    pub(super) config: Option<PathBuf>,
    /// Each store, and whether it was prepared and not kept.
    pub(super) stores: Vec<(PathBuf, bool)>,
    pub(super) unit: Unit,
}

impl Joined {
    pub(super) const fn new(role: Role, name: String, uuid: Option<Uuid>, file: PathBuf) -> Self {
        Self {
            role,
            name,
            uuid,
            file,
            config: None,
            stores: Vec::new(),
            unit: Unit::NotManaged,
        }
    }

    fn to_json(&self) -> Value {
        let stores = self.stores.iter().map(
            |(path, is_prepared)| json!({ "path": path.display().to_string(), "prepared": is_prepared }),
        );
        json!({
            "role": self.role.name(), "name": self.name, "uuid": self.uuid,
            "file": self.file.display().to_string(),
            "configWritten": self.config.as_ref().map(|path| path.display().to_string()),
            "stores": Value::from_iter(stores),
            "started": self.unit == Unit::Started,
        })
    }

    fn print(&self) {
        let (role, name, file) = (self.role, &self.name, self.file.display());
        if role == Role::Metad {
            let state = match self.unit {
                Unit::Started => "metad is enabled and started",
                Unit::NotManaged | Unit::WasRunning => "a running metad needs no restart",
            };
            print_line(&format!(
                "member {name} has the cluster key in {file}; {state}"
            ));
            return;
        }
        print_line(&format!(
            "joined as {role} {name}; the identity is in {file}"
        ));
        for (path, is_prepared) in &self.stores {
            print_line(&match is_prepared {
                true => format!("prepared {} as a store", path.display()),
                false => format!("kept {}, which is a store of this cluster", path.display()),
            });
        }
        if let Some(path) = &self.config {
            print_line(&format!("wrote {}", path.display()));
        }
        if let Some(program) = program_of(role) {
            print_line(&match self.unit {
                Unit::Started => format!("{program} is enabled and started"),
                Unit::WasRunning => format!(
                    "next: {program} was already running; restart it if it started before the join"
                ),
                Unit::NotManaged => {
                    format!("next: start {program}, or restart it if it is running")
                }
            });
        }
    }
}

pub(super) fn print(format: Format, all: &[Joined]) {
    match (format, all) {
        (Format::Json, [one]) => document("Identity", one.to_json()),
        (Format::Json, _) => {
            let items = Value::from_iter(all.iter().map(Joined::to_json));
            document("IdentityList", json!({ "items": items }));
        }
        (Format::Name, _) => all.iter().for_each(|joined| print_line(&joined.name)),
        (Format::Table, _) => all.iter().for_each(Joined::print),
    }
}
