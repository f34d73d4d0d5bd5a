//! Decides the steps that create a group snapshot: crash-consistent snapshots of several volumes. The snapshots share
//! one name, which is also the ID of the group.

use super::snapshot::waits;
use super::{Code, Next};
use control_api::{SnapshotView, VolumeView};
use control_state::Command;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

/// Returns the next step to snapshot all these volumes. `named` holds all snapshots that have the group's name. If
/// metad aborted the group because it could not cut all volumes at the same moment, its snapshots are not in `named`
/// and are requested again.
pub fn create(
    name: &str,
    volumes: &BTreeSet<VolumeId>,
    present: &[VolumeView],
    named: &[SnapshotView],
) -> Next<Command, Vec<SnapshotView>> {
    let have: BTreeSet<VolumeId> = named.iter().map(|s| s.volume).collect();
    if have == *volumes {
        return match named.iter().find(|s| s.pending) {
            Some(pending) => Next::Wait(waits(pending)),
            None => Next::Done(named.to_vec()),
        };
    }
    if let Some(other) = named.first() {
        return Next::Refuse(
            Code::AlreadyExists,
            format!(
                "group snapshot {name} already exists for other volumes, including {}; choose another name",
                other.volume_name
            ),
        );
    }
    let there = |id: &&VolumeId| present.iter().any(|v| v.id == **id && !v.is_deleted());
    if let Some(missing) = volumes.iter().find(|id| !there(id)) {
        return Next::not_found("volume", missing);
    }
    Next::Do(Command::CreateSnapshot {
        volumes: volumes.clone(),
        name: name.to_owned(),
    })
}
