//! Decides which replicas must move because their store is draining, lost or in the wrong failure domain. Also
//! determines whether a volume already has a move in progress.

use super::types::PlanInput;
use crate::model::{State, Volume};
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
        return below
            .filter_map(|store| parent.alias_in(store, volume))
            .collect();
    }
    let domain = input.domain_of(state, id, volume);
    domain.map_or_else(Vec::new, |domain| volume.misplaced(state, &domain))
}

/// Returns whether a replica should leave this store, because the store is draining, lost or in the wrong failure
/// domain.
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
