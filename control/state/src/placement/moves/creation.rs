//! Finds volumes whose creation waits for a store that has failed.
//!
//! Such a volume has no data yet, so its slice is assigned to another store without a copy. If no store can take the
//! slice, the volume becomes ready without that replica, and is repaired like any other volume.

use super::PlanInput;
use crate::model::{Phase, State, Volume};
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// Returns whether a new volume may become ready without a store.
pub(super) fn has_failed(input: &PlanInput, store: StoreId) -> bool {
    input.offline.contains(&store.real_id()) || input.lost.contains(&store.real_id())
}

/// Returns the stores that a new volume should leave before it becomes ready.
pub(super) fn blocking_stores(
    state: &State,
    input: &PlanInput,
    drained: &BTreeSet<StoreId>,
    volume: &Volume,
) -> Vec<StoreId> {
    if volume.phase != Phase::Creating
        || state.level() < Level(13)
        || !enabled(Mechanism::PlaceAgain)
    {
        return Vec::new();
    }
    let blocks = |store: &StoreId| {
        let is_pending = !state.has_slice(volume, *store);
        if !volume.verified {
            return is_pending && has_failed(input, *store);
        }
        has_failed(input, *store)
            || drained.contains(&store.real_id())
            || is_pending && input.full.contains(&store.real_id())
    };
    volume.isr.iter().copied().filter(blocks).collect()
}
