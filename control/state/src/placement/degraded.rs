//! Places a new volume while too few stores are available for all its replicas (ADR 0067).
//!
//! The missing replicas are assigned to unavailable stores, and start out of sync. They are then resilvered or replaced
//! like those of any other volume.

use crate::command::NewVolume;
use crate::model::{AdminState, State};
use shardmap::placement::{Candidate, Choice};
use shardmap::units::{ShardIndex, StoreId};
use std::collections::BTreeSet;

/// The maximum number of unavailable stores that one placement tries.
const ATTEMPTS_MAX: usize = 64;

/// Returns the number of in-sync replicas that each shard of a new volume needs.
pub fn replicas_to_start(replicas: u8, min_in_sync: u8) -> u8 {
    (replicas / 2 + 1).max(min_in_sync)
}

/// Returns the stores on which the volume may start out of sync. They are offline or in maintenance mode, and the
/// operator has neither cordoned nor drained them.
pub(crate) fn unavailable_stores(state: &State, new: &NewVolume) -> BTreeSet<StoreId> {
    if !new.allow_degraded {
        return BTreeSet::new();
    }
    let found = state.stores.iter().filter(|(id, store)| {
        state.servers.get(&store.server).is_some_and(|server| {
            server.admin_state.max(store.admin_state) == AdminState::Active
                && (new.offline.contains(id) || server.maintenance_until_unix_ms > 0)
        })
    });
    found.map(|(id, _)| *id).collect()
}

/// Adds unavailable stores to the candidates, the emptiest first, until `choose` finds a placement in which every shard
/// has enough available replicas.
pub(crate) fn place(
    new: &NewVolume,
    mut candidates: Vec<Candidate>,
    mut unavailable: Vec<Candidate>,
    choose: impl Fn(&[Candidate]) -> Option<Choice>,
) -> Option<Choice> {
    let available: BTreeSet<StoreId> = candidates.iter().map(|c| c.store).collect();
    let needed = usize::from(replicas_to_start(new.replicas, new.min_in_sync));
    let can_start = |choice: &Choice| {
        (0..u32::from(choice.shape.stride)).all(|shard| {
            let holders =
                (0..choice.shape.stride)
                    .zip(&choice.stores)
                    .filter(|(position, store)| {
                        choice.shape.holds(*position, ShardIndex(shard))
                            && available.contains(store)
                    });
            holders.count() >= needed
        })
    };
    unavailable.sort_by_key(|c| (c.provisioned_bytes, c.store));
    for added in unavailable.into_iter().take(ATTEMPTS_MAX) {
        candidates.push(added);
        if let Some(choice) = choose(&candidates).filter(can_start) {
            return Some(choice);
        }
    }
    None
}
