//! Decides which replicas must move because their store is draining, lost or in the wrong failure domain, or because a
//! rebalance moves their parent. Also determines whether a volume already has a move in progress.

use super::types::PlanInput;
use crate::model::{AdminState, State, Volume};
use crate::query::successor;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns the stores that a volume must leave because of their failure domain or a rebalance. A clone follows its
/// parent.
pub(super) fn misplaced(
    state: &State,
    input: &PlanInput,
    id: VolumeId,
    volume: &Volume,
) -> Vec<ReplicaId> {
    let parent = volume.clone_of.map(|origin| origin.volume);
    if let Some((id, parent)) = parent.and_then(|id| Some((id, state.volumes.get(&id)?))) {
        let below = misplaced(state, input, id, parent).into_iter();
        return below
            .filter_map(|store| parent.alias_in(store, volume))
            .collect();
    }
    let domain = input.domain_of(state, id, volume);
    let misplaced = domain.map_or_else(Vec::new, |domain| volume.misplaced(state, &domain));
    match misplaced.is_empty() {
        true => left_in_rebalance(state, input, id, volume),
        false => misplaced,
    }
}

/// Returns the stores that a volume with clones has begun to leave during a rebalance, as long as their replacements
/// can take the clones. Without this reason to follow, the clones would stay and the new replica would be surplus.
fn left_in_rebalance(
    state: &State,
    input: &PlanInput,
    id: VolumeId,
    volume: &Volume,
) -> Vec<ReplicaId> {
    if !input.is_rebalancing(state)
        || volume.map.has_one_store_per_group()
        || state.clones_of(id, None).next().is_none()
    {
        return Vec::new();
    }
    let accepts_clones = |to: StoreId| {
        state.admin_state_of(&state.stores[&to]) == AdminState::Active
            && input.can_still_join(to, &input.to_drain)
    };
    let left = volume.slices_by_slot().filter(|(_, from, older)| {
        let to = successor(volume, *from).filter(|to| accepts_clones(to.real_id()));
        let mut slices = volume.slices_by_slot();
        slices.any(|(_, store, nsid)| Some(store) == to && nsid > *older)
    });
    left.map(|(_, from, _)| from).collect()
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
