//! Snapshot names (`VOLUME@NAME`): parsing, formatting and lookup.

use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::{named, optional};
use crate::output::eprint_line;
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

/// The result of a lookup. The name of a deleted volume is free, so several volumes can have it.
enum Found {
    /// A snapshot of the volume that all commands mean by that name.
    Own(SnapshotView),
    /// That volume lacks the snapshot, but an earlier one of the same name has it.
    OfEarlierVolume(SnapshotView),
}

/// Finds a snapshot. After `volume delete --keep-snapshots`, it is still found by name if a new volume has that name.
pub(super) async fn snapshot(
    context: &Context,
    wanted: &SnapshotName,
) -> Result<SnapshotView, Failure> {
    let earlier = match find(context, wanted).await? {
        Found::Own(found) => return Ok(found),
        Found::OfEarlierVolume(found) => found,
    };
    let volume = context.volume_by_id(earlier.volume).await?;
    if !volume.is_some_and(|volume| volume.retired) {
        return Err(only_earlier_volume_has(&earlier));
    }
    eprint_line(&format!(
        "ubsctl: {wanted} is a snapshot of the deleted volume {}, not of the volume that has this name now",
        earlier.volume
    ));
    Ok(earlier)
}

/// Finds a snapshot in order to delete it. A repeated command must not reach an earlier volume of the same name.
pub(super) async fn own_snapshot(
    context: &Context,
    wanted: &SnapshotName,
) -> Result<SnapshotView, Failure> {
    match find(context, wanted).await? {
        Found::Own(found) => Ok(found),
        Found::OfEarlierVolume(found) => Err(only_earlier_volume_has(&found)),
    }
}

async fn find(context: &Context, wanted: &SnapshotName) -> Result<Found, Failure> {
    let fetch = async |volume: String| {
        let filter = named(&format!("{volume}@{}", wanted.name));
        let found = context.client.snapshots(filter).await;
        found.map(|found| found.list.into_iter().next())
    };
    let none = || Failure::not_found("snapshot", &wanted.to_string());
    let volume = optional(context.volume(&wanted.volume).await)?.ok_or_else(none)?;
    if let Some(found) = fetch(volume.id.to_string()).await? {
        return Ok(Found::Own(found));
    }
    let earlier = fetch(wanted.volume.clone()).await?;
    let earlier = earlier.filter(|found| found.volume != volume.id);
    earlier.map(Found::OfEarlierVolume).ok_or_else(none)
}

fn only_earlier_volume_has(found: &SnapshotView) -> Failure {
    Failure::NotFound(format!(
        "there is no snapshot {0}@{1}, except in a deleted volume of that name; to use that one, give {2}@{1}",
        found.volume_name, found.name, found.volume
    ))
}
