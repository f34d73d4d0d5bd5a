//! After metad is restored from a metadata backup, postpones the deletions that were pending in it, such as the expiry
//! of the trash. A command that was lost with the later log entries may have cancelled them.
//!
//! This also runs at levels 11 and 12, so it must produce only states that those levels allow.

use super::restored_name;
use crate::apply::countdowns::countdown_at;
use crate::limits::{RESTORE_HOLD_S, TIME_S_MAX};
use crate::model::{Phase, State, Trash, Volume};
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;

pub(super) fn from_deletion(state: &mut State, now_unix_ms: u64) {
    let level = state.level();
    if let Some(cluster) = &mut state.cluster {
        cluster.restore_hold = countdown_at(level, RESTORE_HOLD_S * 1000);
    }
    for volume in state.volumes.values_mut() {
        let is_kept = volume.is_restorable() && volume.phase != Phase::Deleting;
        if is_kept && enabled(Mechanism::RestoredTrash) {
            restart_retention(volume, level, now_unix_ms);
        }
    }
    if enabled(Mechanism::RestoredGroup) {
        dissolve_groups(state);
    }
}

/// Restarts the trash retention, because the volume may have left the trash and be in use (rule T13). A retired volume
/// gets a retention even if it had none, because it would otherwise be deleted with its last snapshot.
fn restart_retention(volume: &mut Volume, level: Level, now_unix_ms: u64) {
    let trash = volume.trash.get_or_insert(Trash {
        since_unix_ms: now_unix_ms,
        until_unix_ms: now_unix_ms,
    });
    let retention_ms = trash.retention_ms();
    let retention_ms = retention_ms.clamp(RESTORE_HOLD_S * 1000, TIME_S_MAX * 1000);
    let restarted = now_unix_ms.saturating_add(retention_ms);
    trash.until_unix_ms = trash.until_unix_ms.max(restarted);
    volume.trash_countdown = countdown_at(level, retention_ms);
}

/// Turns the parts of pending group snapshots into ordinary snapshots, because the group may have completed after the
/// backup. They lose their name, because it is not known whether they show the same moment (rule T14).
fn dissolve_groups(state: &mut State) {
    let groups = std::mem::take(&mut state.groups);
    for (id, generation) in groups.into_values().flatten() {
        let volume = state.volumes.get_mut(&id).expect("a member of a group");
        let name = restored_name(volume, generation);
        let snapshot = volume.snapshots.get_mut(&generation);
        let snapshot = snapshot.expect("a part of a group");
        (snapshot.name, snapshot.part) = (name, None);
    }
}
