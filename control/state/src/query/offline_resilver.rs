//! Whether a detached volume needs an offline resilver (ADR 0006), and which server should run it.

use crate::model::{Maintenance, Phase, State, Volume};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns whether a storaged may attach the volume, which requires that no host has it or is about to get it.
fn is_eligible(state: &State, volume: &Volume) -> bool {
    let idle = match volume.phase {
        Phase::Ready => volume.desired.is_none() && volume.attachment.is_none(),
        Phase::RollingBack => true,
        Phase::Creating | Phase::Deleting => false,
    };
    let is_sure = volume.verified || state.level() >= Level(12);
    idle && is_sure && !volume.open_access
}

/// Returns the servers with an in-sync store of the volume. Such a server can read at least that replica locally.
pub(crate) fn resilver_candidates(state: &State, volume: &Volume) -> BTreeSet<ServerId> {
    let server_of = |store: &StoreId| state.store(*store).map(|s| s.server);
    volume.isr.iter().filter_map(server_of).collect()
}

/// Returns the offline resilver that a volume needs now. A storaged that holds the volume stays assigned until it
/// detaches.
pub(crate) fn maintenance_of(
    state: &State,
    index: u64,
    (id, volume): (VolumeId, &Volume),
) -> Option<Maintenance> {
    let blank = volume.maintenance.is_some_and(|m| m.blank);
    wanted_maintenance(state, index, (id, volume), blank)
}

/// Like `maintenance_of`, but the caller states whether a slice is known to be `blank`.
pub(crate) fn wanted_maintenance(
    state: &State,
    index: u64,
    (id, volume): (VolumeId, &Volume),
    blank: bool,
) -> Option<Maintenance> {
    let before = volume.maintenance;
    let known = |server| state.servers.contains_key(&server);
    let at_work = before.is_some_and(|m| m.epoch.is_some() && known(m.server));
    let whole = volume.verified
        && volume.out_of_sync().next().is_none()
        && volume.leaving.is_empty()
        && volume.set_back.is_empty()
        && !volume.has_unfinished_snapshot()
        && volume.rollback.is_none();
    if !is_eligible(state, volume) || (whole && !at_work && !blank) {
        return None;
    }
    let candidates = resilver_candidates(state, volume);
    if let Some(before) = before.filter(|m| at_work || candidates.contains(&m.server)) {
        return Some(Maintenance { blank, ..before });
    }
    // Choose by volume ID, to spread the work over the servers.
    let spread = u128::from_le_bytes(id.0) % u128::try_from(candidates.len().max(1)).ok()?;
    let chosen = candidates.into_iter().nth(usize::try_from(spread).ok()?)?;
    Some(Maintenance {
        server: chosen,
        epoch: None,
        due_index: index,
        blank,
    })
}
