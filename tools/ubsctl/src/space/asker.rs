//! Queries storageds for the space usage of slices.

use super::Space;
use crate::parts::{self, Subject, Told};
use crate::storageds::{Ask, Storaged};
use shardmap::units::Nsid;
use std::time::Duration;

/// The space usage of a slice, or an error message.
pub(super) type Answer = Result<Space, String>;

struct WhatFor;

impl Subject for WhatFor {
    type Part = Space;

    fn question(&self, from: u64) -> Ask {
        Ask::ReadSpace { from }
    }

    fn part(&self, told: Told) -> Option<(Space, Option<u64>)> {
        let Told::Space(part) = told else { return None };
        let next = part.next;
        Some((part.into(), next))
    }
}

/// Returns the space usage of each slice, in the order of `slices`.
pub(super) async fn ask(
    host_nqn: String,
    slices: Vec<(Storaged, Nsid)>,
    patience: Duration,
) -> Result<Vec<Answer>, String> {
    let answers = parts::ask(host_nqn, slices, patience, &WhatFor).await?;
    let sum = |parts: Vec<Space>| {
        let mut sum = Space::default();
        parts.iter().for_each(|part| sum.add(part));
        sum
    };
    Ok(answers.into_iter().map(|parts| parts.map(sum)).collect())
}
