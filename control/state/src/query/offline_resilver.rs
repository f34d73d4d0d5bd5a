//! Whether a detached volume needs an offline resilver (ADR 0006), and which server should run it.

use crate::model::{Maintenance, Phase, State, Volume};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Whether a storaged may have the volume: nobody else does, or can.
fn is_eligible(state: &State, volume: &Volume) -> bool {
    let idle = match volume.phase {
        Phase::Ready => volume.desired.is_none() && volume.attachment.is_none(),
        Phase::RollingBack => true,
        Phase::Creating | Phase::Deleting => false,
    };
    let is_sure = volume.verified || state.level() >= Level(12);
    idle && is_sure && !volume.open_access
}

/// Servers with an in-sync store of the volume: one of them reads at least that part without the
/// network.
pub(crate) fn resilver_candidates(state: &State, volume: &Volume) -> BTreeSet<ServerId> {
    let server_of = |store: &StoreId| state.store(*store).map(|s| s.server);
    volume.isr.iter().filter_map(server_of).collect()
}

/// What is wanted of the storageds for a volume, given what was. One that is at work stays until it
/// lets go.
pub(crate) fn maintenance_of(
    state: &State,
    index: u64,
    (id, volume): (VolumeId, &Volume),
) -> Option<Maintenance> {
    let blank = volume.maintenance.is_some_and(|m| m.blank);
    wanted_maintenance(state, index, (id, volume), blank)
}

/// The same, if a slice is known to be `blank`, or not.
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
    // By volume, so that the work spreads.
    let spread = u128::from_le_bytes(id.0) % u128::try_from(candidates.len().max(1)).ok()?;
    let chosen = candidates.into_iter().nth(usize::try_from(spread).ok()?)?;
    Some(Maintenance {
        server: chosen,
        epoch: None,
        due_index: index,
        blank,
    })
}
