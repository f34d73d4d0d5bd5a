//! Determines the stores that each volume must leave as in a drain.
//!
//! For a volume that is changing its pool, these include all stores of other pools. Its clones, its S3 slices and
//! replicas that must be split therefore move by the rules of a drain.

use super::types::PlanInput;
use crate::model::{AdminState, State, Volume};
use crate::pool::Pool;
use shardmap::units::StoreId;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Drained {
    pub(super) for_all: BTreeSet<StoreId>,
    /// The stores for the volumes that are moving into each pool.
    by_pool: BTreeMap<Pool, BTreeSet<StoreId>>,
}

impl Drained {
    pub(super) fn new(state: &State, input: &PlanInput) -> Self {
        let stores = state.stores.iter();
        let draining =
            stores.filter(|(id, s)| input.admin_state_of(state, **id, s) == AdminState::Draining);
        let mut for_all = input.to_drain.clone();
        for_all.extend(draining.map(|(id, _)| *id));
        let changing = state.volumes.values().filter(|v| v.changing_pool);
        let pools: BTreeSet<&Pool> = changing.map(|v| &v.pool).collect();
        let mut by_pool = BTreeMap::new();
        for pool in pools {
            let others = state.stores.keys().filter(|id| !state.in_pool(**id, pool));
            by_pool.insert(pool.clone(), others.chain(&for_all).copied().collect());
        }
        Self { for_all, by_pool }
    }

    /// The result is the same for a volume and its clones.
    pub(super) fn of(&self, volume: &Volume) -> &BTreeSet<StoreId> {
        match volume.changing_pool {
            true => &self.by_pool[&volume.pool],
            false => &self.for_all,
        }
    }
}
