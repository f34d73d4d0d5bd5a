//! Gives an empty full replica to each shard of which only the S3 slice is left (rule T27), and to each shard beyond the
//! volume's size that has no slice. metad needs one for every shard, even before the volume grows. Its store creates it
//! as incomplete, and it is resilvered like a replaced disk.

use crate::layout;
use crate::survey::Found;
use control_state::{AdminState, State, Volume};
use shardmap::map::{SLOTS_MAX, ShardGroup, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ShardIndex, StoreId};
use std::cmp::Reverse;

/// Adds these replicas to the map where it can. `all` are the slices of the volume that exist.
pub(crate) fn add(state: &State, map: &mut VolumeMap, all: &[Found<'_>]) {
    for shard in map.period() {
        if !layout::has_full_replica(map, shard)
            && let Some(set) = ReplicaSet::with_stride_factor(map.stride_factor()).next()
            && let Some((slot, group)) = unused_slot(map, set, all, |it| map.holds(it, shard))
            && let Some(store) = choose_store(state, map, shard, group)
        {
            layout::assign_store(map, slot, store, set);
        }
    }
}

/// Gives a clone an empty replica beside its parent's for each shard that has no slice at all.
pub(crate) fn add_beside(parent: &Volume, map: &mut VolumeMap, all: &[Found<'_>]) {
    for (slot, store) in parent.map.full_slots() {
        let group = parent.map.group_of_slot(slot);
        let is_empty = |shard| map.holds(group, shard) && map.stores_of(shard).next().is_none();
        if parent.map.period().any(is_empty)
            && let Some((slot, _)) = unused_slot(map, group.replica_set, all, |it| it == group)
        {
            layout::assign_store(map, slot, store.real_id(), group.replica_set);
        }
    }
}

/// Avoids the slots that a stamp lists, so that a lost replica that returns is not taken for the new one.
fn unused_slot(
    map: &VolumeMap,
    set: ReplicaSet,
    all: &[Found<'_>],
    fits: impl Fn(ShardGroup) -> bool,
) -> Option<(u16, ShardGroup)> {
    let mut slots = (0..SLOTS_MAX).map(|slot| (slot, map.shape.shard_group(set, slot)));
    slots.find(|(slot, group)| {
        let names_slot =
            |it: &Found<'_>| it.slice.slot == *slot || it.slice.stamp.members.contains(slot);
        fits(*group) && !all.iter().any(names_slot) && map.slots().all(|(other, _)| other != *slot)
    })
}

/// Prefers an active store on another server in the pool of the gateway, or else of another slice. Among those,
/// prefers the one with the most free capacity.
fn choose_store(
    state: &State,
    map: &VolumeMap,
    shard: ShardIndex,
    group: ShardGroup,
) -> Option<StoreId> {
    let any = || map.slots().next().map(|(_, store)| store);
    let neighbour = state.store(map.stores_of(shard).next().or_else(any)?.real_id())?;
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
            store.pool != neighbour.pool,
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
