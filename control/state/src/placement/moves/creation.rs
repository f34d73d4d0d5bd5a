//! Finds volumes whose creation waits for a store that has failed.
//!
//! Such a volume has no data yet, so its slice is assigned to another store without a copy. If no store can take the
//! slice, the volume becomes ready without that replica, and is repaired like any other volume. If failed
//! stores have all in-sync replicas of a shard, another replica of that shard is first created again.

use super::PlanInput;
use crate::model::{Phase, State, Volume};
use crate::query::{may_place_again, may_start_without, may_take, next_free_slot, shard_without};
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Returns whether a new volume may become ready without a store.
pub(super) fn has_failed(input: &PlanInput, store: ReplicaId) -> bool {
    input.offline.contains(&store.real_id()) || input.lost.contains(&store.real_id())
}

/// Returns whether a new volume should become ready without a failed store. If the other replicas of one of its shards
/// do not answer either, the volume keeps them all, because any of them may be the one that returns.
pub(super) fn should_start_without(input: &PlanInput, volume: &Volume, store: ReplicaId) -> bool {
    let map = &volume.map;
    let works = |other: ReplicaId| {
        volume.isr.contains(&other)
            && !volume.reverted_stores.contains(&other)
            && !has_failed(input, other)
            && !input.unreachable.contains(&other.real_id())
    };
    let is_served =
        |shard| map.stores_of(shard).all(|s| s != store) || map.stores_of(shard).any(works);
    has_failed(input, store)
        && may_start_without(volume, store).is_ok()
        && (!volume.verified || map.existing_period().all(is_served))
}

/// Returns the stores that a new volume should leave before it becomes ready.
pub(super) fn blocking_stores(
    state: &State,
    input: &PlanInput,
    drained: &BTreeSet<StoreId>,
    volume: &Volume,
) -> Vec<ReplicaId> {
    if volume.phase != Phase::Creating
        || state.level() < Level(13)
        || !enabled(Mechanism::PlaceAgain)
    {
        return Vec::new();
    }
    let blocks = |store: &ReplicaId| {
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

/// A new in-sync slice on store `to`, which replaces the slice on `from`. Both may be the same store.
pub(super) struct Substitute {
    pub(super) from: ReplicaId,
    pub(super) shard_group: ShardGroup,
    pub(super) to: StoreId,
}

/// Lists the ways to give a new volume another replica of a shard whose in-sync replicas are all on failed stores. A
/// clone can use any store on which its parent is in sync. Other volumes can use their own stores that are online again.
pub(super) fn substitutes(
    state: &State,
    input: &PlanInput,
    drained: &BTreeSet<StoreId>,
    id: VolumeId,
) -> Vec<Substitute> {
    let volume = &state.volumes[&id];
    let mut others = &volume.isr - &volume.reverted_stores;
    others.retain(|store| !has_failed(input, *store));
    let Some(shard) = shard_without(&volume.map, &others) else {
        return Vec::new();
    };
    let parent = volume
        .clone_of
        .and_then(|origin| state.volumes.get(&origin.volume));
    let mut found = Vec::new();
    for shard_group in volume.map.groups_of_shard(shard) {
        let Some(from) = volume.map.stores_of_group(shard_group).next() else {
            continue;
        };
        if may_place_again(state, id, from).is_err()
            || next_free_slot(state, id, shard_group).is_none()
        {
            continue;
        }
        let targets: Vec<StoreId> = match parent {
            Some(parent) => {
                let stores = parent.map.stores_of_group(shard_group);
                let intact = stores.filter(|s| !parent.reverted_stores.contains(s));
                intact.map(ReplicaId::real_id).collect()
            }
            None => vec![from.real_id()],
        };
        let usable = targets.into_iter().filter(|to| {
            input.can_still_join(*to, drained)
                && !input.unreachable.contains(to)
                && may_take(state, volume, shard_group, &[from], *to).is_ok()
        });
        found.extend(usable.map(|to| Substitute {
            from,
            shard_group,
            to,
        }));
    }
    found
}
