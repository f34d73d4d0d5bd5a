//! Snapshot names (`VOLUME@NAME`): parsing, formatting and lookup.

use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use control_api::SnapshotView;

#[derive(Clone)]
pub(crate) struct SnapshotName {
    pub(super) volume: String,
    pub(super) name: String,
}

impl std::str::FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('@') {
            Some((volume, name)) if !volume.is_empty() && !name.is_empty() => Ok(Self {
                volume: volume.into(),
                name: name.into(),
            }),
            _ => Err(format!(
                "{text:?} does not name a snapshot; use VOLUME@NAME"
            )),
        }
    }
}

impl std::fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

pub(super) async fn snapshot(
    context: &Context,
    wanted: &SnapshotName,
) -> Result<SnapshotView, Failure> {
    let fetch = async |wanted: &SnapshotName| {
        let found = context.client.snapshots(named(&wanted.to_string())).await;
        found.map(|found| found.list.into_iter().next())
    };
    if let Some(found) = fetch(wanted).await? {
        return Ok(found);
    }
    let none = || Failure::not_found("snapshot", &wanted.to_string());
    // The volume may have been named by a UUID prefix.
    let volume = match context.volume(&wanted.volume).await {
        Err(Failure::NotFound(_)) => return Err(none()),
        found => found?.id.to_string(),
    };
    let name = wanted.name.clone();
    fetch(&SnapshotName { volume, name })
        .await?
        .ok_or_else(none)
}
