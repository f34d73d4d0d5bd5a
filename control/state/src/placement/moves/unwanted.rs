//! Decides which replicas must move because their store is draining, lost or in the wrong failure domain. Also
//! determines whether a volume already has a move in progress.

use super::types::PlanInput;
use crate::model::{State, Volume};
use crate::query::successor;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns the stores that a volume must leave because of their failure domain. A clone follows its parent.
pub(super) fn misplaced(
    state: &State,
    input: &PlanInput,
    id: VolumeId,
    volume: &Volume,
) -> Vec<ReplicaId> {
    let parent = volume.clone_of.map(|origin| origin.volume);
    if let Some((id, parent)) = parent.and_then(|id| Some((id, state.volumes.get(&id)?))) {
        let below = misplaced(state, input, id, parent).into_iter();
        // A replica that is leaving has no clones. A clone on that disk belongs to the parent's other replica there.
        return below
            .filter(|store| !parent.leaving.contains(store))
            .filter_map(|store| parent.alias_in(store, volume))
            .collect();
    }
    let domain = input.domain_of(state, id, volume);
    domain.map_or_else(Vec::new, |domain| volume.misplaced(state, &domain))
}

/// Iterates over the replicas that have a newer one in their shard group, each with that replacement.
pub(super) fn replacements(volume: &Volume) -> impl Iterator<Item = (ReplicaId, ReplicaId)> {
    volume.slices_by_slot().filter_map(|(_, from, older)| {
        let to = successor(volume, from)?;
        let mut slices = volume.slices_by_slot();
        let is_newer = slices.any(|(_, store, nsid)| store == to && nsid > older);
        is_newer.then_some((from, to))
    })
}

/// Returns whether a replica is out of sync, and cannot be resilvered because its store is full.
pub(super) fn is_stale_and_full(input: &PlanInput, volume: &Volume, store: ReplicaId) -> bool {
    !volume.isr.contains(&store) && input.full.contains(&store.real_id())
}

/// Returns whether a replica should leave this store, because the store is draining, lost or [`misplaced`].
pub(super) fn is_unwanted(
    input: &PlanInput,
    drained: &BTreeSet<StoreId>,
    misplaced: &[ReplicaId],
    store: ReplicaId,
) -> bool {
    let disk = store.real_id();
    drained.contains(&disk) || input.lost.contains(&disk) || misplaced.contains(&store)
}

/// Returns whether a volume is gaining or leaving a store.
pub fn is_moving(volume: &Volume) -> bool {
    !volume.map.has_one_store_per_group() || !volume.joining.is_empty()
}
