//! Answers which stores belong to a pool, and which of a volume's stores do not (ADR 0070).

use crate::model::{AdminState, State, Volume};
use crate::pool::Pool;
use crate::refusal::{Refusal, RefusalCode};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{ReplicaId, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The number of pools that a refusal lists.
const LISTED_MAX: usize = 16;

impl State {
    pub fn in_pool(&self, store: StoreId, pool: &Pool) -> bool {
        self.store(store).is_some_and(|store| store.pool == *pool)
    }

    /// Returns the pools that have a store.
    pub fn pools(&self) -> BTreeSet<&Pool> {
        self.stores.values().map(|store| &store.pool).collect()
    }

    /// Refuses a pool without stores, except for the default pool of a cluster that has no store yet.
    pub fn check_pool(&self, pool: &Pool) -> Result<(), Refusal> {
        let exists = self.stores.values().any(|store| store.pool == *pool);
        if exists || pool.is_default() && self.stores.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = self.pools().into_iter().map(Pool::name).collect();
        let others = match names.len() {
            0 => "the cluster has no stores".to_owned(),
            1..=LISTED_MAX => format!("the pools are: {}", names.join(", ")),
            _ => "see `ubsctl pool ls`".to_owned(),
        };
        Err(Refusal::new(
            RefusalCode::NotFound,
            format!("pool {pool} has no stores ({others})"),
            format!(
                "use another --pool, or set `pool = \"{pool}\"` for a store in its storaged.toml"
            ),
        ))
    }

    pub fn stores_outside_pool(&self, volume: &Volume) -> BTreeSet<StoreId> {
        let stores = volume.map.slots().map(|(_, store)| store.real_id());
        stores
            .filter(|store| !self.in_pool(*store, &volume.pool))
            .collect()
    }

    /// Returns the pool that has most of these stores. A tie goes to `default`, or else to the first name.
    pub fn pool_of_most(&self, stores: impl IntoIterator<Item = StoreId>) -> Pool {
        let mut counts = BTreeMap::<&Pool, usize>::new();
        for store in stores.into_iter().filter_map(|id| self.store(id)) {
            *counts.entry(&store.pool).or_default() += 1;
        }
        let most = counts.into_iter().min_by_key(|(_, count)| Reverse(*count));
        most.map(|(pool, _)| pool.clone()).unwrap_or_default()
    }

    /// Iterates over the stores of a pool that are not draining.
    pub(crate) fn remaining_stores(&self, pool: &Pool) -> impl Iterator<Item = StoreId> {
        let found = self.stores.iter().filter(move |(_, store)| {
            store.pool == *pool && self.admin_state_of(store) != AdminState::Draining
        });
        found.map(|(id, _)| *id)
    }

    /// Returns ` in pool NAME` for a message. It is empty if the cluster uses no pools, as at the frozen levels.
    pub(crate) fn pool_clause(&self, pool: &Pool) -> String {
        match pool.is_default() && self.stores.values().all(|store| store.pool.is_default()) {
            true => String::new(),
            false => format!(" in pool {pool}"),
        }
    }

    /// Returns whether a volume's pool lets a store be the target of a move.
    pub(crate) fn pool_allows(&self, volume: &Volume, to: StoreId) -> bool {
        self.in_pool(to, &volume.pool) || !enabled(Mechanism::PoolInReplacement)
    }

    /// A replica occupies its failure domain whatever the pool of its store. Only the canary makes this false.
    pub(crate) fn occupies_domain(&self, volume: &Volume, replica: ReplicaId) -> bool {
        enabled(Mechanism::DomainAcrossPools) || self.in_pool(replica.real_id(), &volume.pool)
    }
}
