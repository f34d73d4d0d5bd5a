//! Sums the listing of the stores for each pool.

use crate::{Medium, StoreView};
use control_state::Pool;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PoolView {
    pub pool: Pool,
    pub stores: u32,
    pub servers: u32,
    pub size_bytes: u64,
    /// The allocated bytes of the stores that have reported to the leader.
    pub used_bytes: u64,
    pub provisioned_bytes: u64,
    pub rotating_stores: u32,
    pub solid_state_stores: u32,
}

impl PoolView {
    /// Returns the pools that have a store: `default` first, and then the others by name.
    pub fn list(stores: &[StoreView]) -> Vec<Self> {
        let mut pools = BTreeMap::new();
        let mut servers = BTreeSet::new();
        for store in stores {
            let sum = pools.entry(&store.pool).or_insert_with(|| Self {
                pool: store.pool.clone(),
                ..Self::default()
            });
            sum.stores += 1;
            sum.servers += u32::from(servers.insert((&store.pool, store.server)));
            sum.size_bytes = sum.size_bytes.saturating_add(store.size_bytes);
            sum.provisioned_bytes = sum
                .provisioned_bytes
                .saturating_add(store.provisioned_bytes);
            if let Some(report) = &store.report {
                sum.used_bytes = sum.used_bytes.saturating_add(report.used_bytes);
                sum.rotating_stores += u32::from(report.medium == Medium::Rotating);
                sum.solid_state_stores += u32::from(report.medium == Medium::SolidState);
            }
        }
        pools.into_values().collect()
    }

    /// Returns whether the pool has both rotating and solid-state disks.
    pub const fn is_mixed(&self) -> bool {
        self.rotating_stores > 0 && self.solid_state_stores > 0
    }
}
