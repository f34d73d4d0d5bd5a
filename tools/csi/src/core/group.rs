//! Snapshots of several volumes, of one moment. They have one name, which is the identity of the group.

use super::snapshot::waits;
use super::{Code, Next};
use control_api::{SnapshotView, VolumeView};
use control_state::Command;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

/// Towards snapshots of all these volumes. `named`: all snapshots that have the group's name. One that metad has given
/// up, because not all volumes could be cut at one moment, is not among them, and is asked for again.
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
                "there is a group {name} of other volumes already, {} among them; choose another name",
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
