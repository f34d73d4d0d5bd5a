//! Decides the steps that create and delete the snapshot of a single volume, and chooses the base for changed block
//! tracking.

use super::{Code, Next};
use control_api::{SnapshotView, VolumeView};
use control_state::{Command, Origin};
use shardmap::units::VolumeId;

/// Returns the next step to create a snapshot of this name. `named` holds all snapshots that have the name, on any
/// volume.
///
/// The call returns only when the snapshot is complete. A pending snapshot may still receive later writes, and a caller
/// that froze a file system for the snapshot thaws it when the call returns.
pub fn create(
    name: &str,
    asked: VolumeId,
    source: Option<&VolumeView>,
    named: &[SnapshotView],
) -> Next<Command, SnapshotView> {
    if let Some(ours) = named.iter().find(|s| s.volume == asked) {
        return if ours.pending {
            Next::Wait(waits(ours))
        } else {
            Next::Done(ours.clone())
        };
    }
    if let Some(other) = named.first() {
        return Next::Refuse(
            Code::AlreadyExists,
            format!(
                "snapshot {name} already exists, on volume {}; choose another name",
                other.volume_name
            ),
        );
    }
    if source.is_none_or(VolumeView::is_deleted) {
        return Next::not_found("volume", asked);
    }
    Next::Do(Command::CreateSnapshot {
        volumes: [asked].into(),
        name: name.to_owned(),
    })
}

/// Builds the message for a call that waits for a pending snapshot.
pub(super) fn waits(snapshot: &SnapshotView) -> String {
    let (of, name) = (&snapshot.volume_name, &snapshot.name);
    format!(
        "snapshot {of}@{name} is not complete yet; `ubsctl volume explain {of}` shows what it is waiting for"
    )
}

/// Returns the next step to delete all of these snapshots.
pub fn delete(snapshots: &[SnapshotView]) -> Next<Command, ()> {
    match snapshots.first() {
        None => Next::Done(()),
        Some(snapshot) => Next::Do(Command::DeleteSnapshot {
            volume: snapshot.volume,
            generation: snapshot.generation,
        }),
    }
}

/// Chooses the snapshot that an incremental backup is compared with: the base, or the newest earlier snapshot if the
/// base was deleted. In that case the listed ranges are a superset of the changes. `of_volume` holds the snapshots of
/// the target's volume.
pub fn base(
    of_volume: &[SnapshotView],
    base: Origin,
    target: &SnapshotView,
) -> Result<SnapshotView, (Code, String)> {
    let target_name = format!("{}@{}", target.volume_name, target.name);
    if base.volume != target.volume {
        let reason =
            format!("the base is not a snapshot of the volume of {target_name}; name one that is");
        return Err((Code::InvalidArgument, reason));
    }
    if base.generation >= target.generation {
        let reason = format!("the base is not earlier than {target_name}; swap them");
        return Err((Code::InvalidArgument, reason));
    }
    let complete = of_volume.iter().filter(|s| !s.pending);
    let earlier = complete.filter(|s| s.generation <= base.generation);
    let nearest = earlier.max_by_key(|s| s.generation);
    nearest.cloned().ok_or_else(|| {
        let reason = format!(
            "the base was deleted, and no snapshot before it is left to compare {target_name} with; make a full backup"
        );
        (Code::FailedPrecondition, reason)
    })
}
