//! Decides whether a volume that no host has attached needs a storaged to attach and repair it (an *offline resilver*,
//! ADR 0006), and which server should do that.

use crate::model::{OfflineResilver, Phase, State, Volume};
use shardmap::level::Level;
use shardmap::units::{ReplicaId, ServerId, VolumeId};
use std::collections::BTreeSet;

/// Returns whether a storaged may attach the volume, which requires that no host has it or is about to get it.
fn is_eligible(state: &State, volume: &Volume) -> bool {
    let idle = match volume.phase {
        Phase::Ready => volume.desired.is_none() && volume.attachment.is_none(),
        Phase::RollingBack => true,
        Phase::Creating | Phase::Deleting => false,
    };
    let can_verify = volume.verified || state.level() >= Level(12);
    idle && can_verify && !volume.open_access && !volume.awaits_inventory()
}

/// Returns the servers with an in-sync store of the volume. Such a server can read at least that replica locally.
pub(crate) fn resilver_candidates(state: &State, volume: &Volume) -> BTreeSet<ServerId> {
    let server_of = |store: &ReplicaId| state.store(store.real_id()).map(|s| s.server);
    volume.isr.iter().filter_map(server_of).collect()
}

/// Returns the offline resilver that a volume needs now. A storaged that holds the volume stays assigned until it
/// detaches.
pub(crate) fn offline_resilver_of(
    state: &State,
    index: u64,
    (id, volume): (VolumeId, &Volume),
) -> Option<OfflineResilver> {
    let blank = volume.offline_resilver.is_some_and(|m| m.blank);
    needed_offline_resilver(state, index, (id, volume), blank)
}

/// Like `offline_resilver_of`, but the caller states whether a slice is known to be `blank`.
pub(crate) fn needed_offline_resilver(
    state: &State,
    index: u64,
    (id, volume): (VolumeId, &Volume),
    blank: bool,
) -> Option<OfflineResilver> {
    let before = volume.offline_resilver;
    let known = |server| state.servers.contains_key(&server);
    let running = before.is_some_and(|m| m.epoch.is_some() && known(m.server));
    let is_healthy = volume.verified
        && volume.out_of_sync().next().is_none()
        && volume.leaving.is_empty()
        && state.slices_awaiting_stamp(id).next().is_none()
        && volume.reverted_stores.is_empty()
        && !volume.has_unfinished_snapshot()
        && volume.rollback.is_none();
    if !is_eligible(state, volume) || (is_healthy && !running && !blank) {
        return None;
    }
    let candidates = resilver_candidates(state, volume);
    if let Some(before) = before.filter(|m| running || candidates.contains(&m.server)) {
        return Some(OfflineResilver { blank, ..before });
    }
    // A gateway is chosen only if no full replica is in sync. Otherwise choose by volume ID, to spread the work.
    let full = volume
        .isr
        .iter()
        .filter(|store| !volume.map.is_s3_store(**store));
    let full: BTreeSet<ServerId> = full
        .filter_map(|store| Some(state.store(store.real_id())?.server))
        .collect();
    let candidates = if full.is_empty() { candidates } else { full };
    let spread = u128::from_le_bytes(id.0) % u128::try_from(candidates.len().max(1)).ok()?;
    let chosen = candidates.into_iter().nth(usize::try_from(spread).ok()?)?;
    Some(OfflineResilver {
        server: chosen,
        epoch: None,
        due_index: index,
        blank,
    })
}
