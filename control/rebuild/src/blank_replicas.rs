//! Gives an empty full replica to each shard of which only the S3 slice is left, because metad needs one for every shard
//! (rule T27). Its store creates it as incomplete, and it is resilvered like a replaced disk.

use crate::layout;
use crate::survey::Found;
use control_state::{AdminState, State};
use shardmap::map::{SLOTS_MAX, ShardGroup, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ShardIndex, StoreId};
use std::cmp::Reverse;

/// Adds these replicas to the map where it can. `all` are the slices of the volume that exist.
pub(crate) fn add(state: &State, map: &mut VolumeMap, all: &[Found<'_>]) {
    for shard in map.period() {
        if !layout::has_full_replica(map, shard)
            && let Some((slot, group)) = unused_slot(map, shard, all)
            && let Some(store) = choose_store(state, map, shard, group)
        {
            layout::assign_store(map, slot, store, group.replica_set);
        }
    }
}

/// Avoids the slots that a stamp lists, so that a lost replica that returns is not taken for the new one.
fn unused_slot(map: &VolumeMap, shard: ShardIndex, all: &[Found<'_>]) -> Option<(u16, ShardGroup)> {
    let set = ReplicaSet::with_stride_factor(map.stride_factor()).next()?;
    let mut slots = (0..SLOTS_MAX).map(|slot| (slot, map.shape.shard_group(set, slot)));
    slots.find(|(slot, group)| {
        let names_slot =
            |it: &Found<'_>| it.slice.slot == *slot || it.slice.stamp.members.contains(slot);
        map.holds(*group, shard)
            && !all.iter().any(names_slot)
            && map.slots().all(|(other, _)| other != *slot)
    })
}

/// Prefers an active store in the gateway's pool on another server, and then the one with the most free capacity.
fn choose_store(
    state: &State,
    map: &VolumeMap,
    shard: ShardIndex,
    group: ShardGroup,
) -> Option<StoreId> {
    let gateway = state.store(map.stores_of(shard).next()?.real_id())?;
    let provisioned = state.provisioned_bytes();
    let stores = state.stores.iter();
    let usable = stores.filter(|(id, _)| !state.recovery().lost_stores.contains(id));
    let best = usable.min_by_key(|(id, store)| {
        let shares_server = map.slots().any(|(slot, other)| {
            map.overlap(group, map.group_of_slot(slot))
                && state
                    .store(other.real_id())
                    .is_some_and(|it| it.server == store.server)
        });
        (
            state.admin_state_of(store) != AdminState::Active,
            shares_server,
            store.pool != gateway.pool,
            map.slots().filter(|(_, it)| it.real_id() == **id).count(),
            Reverse(
                store
                    .size_bytes
                    .saturating_sub(*provisioned.get(id).unwrap_or(&0)),
            ),
        )
    });
    best.map(|(id, _)| *id)
}
