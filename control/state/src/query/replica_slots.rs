//! The replica slots of a volume: which store holds each, which store replaces which, and how much each may hold.

use crate::marks::SliceMark;
use crate::model::{State, Volume};
use shardmap::canary::{Mechanism, stands};
use shardmap::level::Level;
use shardmap::map::{Place, SEATS_MAX, VolumeMap};
use shardmap::placement::{LastShard, slice_bytes};
use shardmap::units::{Nsid, ShardIndex, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns how the last shard of a volume counts towards the provisioned size at this level.
pub(crate) fn last_shard_at(level: Level) -> LastShard {
    if level >= Level(13) {
        LastShard::Exact
    } else {
        LastShard::RoundedUp
    }
}

/// Returns the provisioned bytes of one replica of a shard group, including a growth in progress.
pub(crate) fn part_bytes(level: Level, volume: &Volume, place: Place) -> u64 {
    let blocks = volume.growing_to.unwrap_or(volume.map.size_blocks);
    let shape = volume.map.shape.of_layer(place.layer);
    slice_bytes(shape, blocks, last_shard_at(level))[usize::from(place.position)]
}

/// Returns the provisioned bytes of a replica slot, for a volume of `size_blocks`.
pub(crate) fn bytes_at(level: Level, map: &VolumeMap, size_blocks: u64, seat: u16) -> u64 {
    let place = map.place_of(seat);
    let shape = map.shape.of_layer(place.layer);
    slice_bytes(shape, size_blocks, last_shard_at(level))[usize::from(place.position)]
}

/// Returns whether `stores` is a rotation of `set`.
pub(crate) fn is_turned(set: &[StoreId], stores: &[StoreId]) -> bool {
    let begin = set.iter().position(|s| Some(s) == stores.first());
    let turned = set.iter().cycle().skip(begin.unwrap_or(0));
    set.len() == stores.len() && turned.zip(stores).all(|(a, b)| a == b)
}

/// Returns the store that replaces `from` in its shard group. Prefers a store that is in sync, and then the newest.
pub(crate) fn successor(volume: &Volume, from: StoreId) -> Option<StoreId> {
    let place = volume.map.place_of_store(from)?;
    let others = volume.parts().filter(|(seat, store, _)| {
        volume.map.place_of(*seat) == place && *store != from && !volume.leaving.contains(store)
    });
    let last = others.max_by_key(|(_, store, nsid)| (volume.isr.contains(store), *nsid));
    last.map(|(_, store, _)| store)
}

/// Returns the joining store that will replace `store`, if `store` is in sync and its replacement is not yet.
pub(crate) fn coming_for(volume: &Volume, store: StoreId) -> Option<StoreId> {
    let heir = successor(volume, store).filter(|heir| !volume.isr.contains(heir));
    heir.filter(|_| volume.isr.contains(&store))
}

/// Returns whether a newer store is in sync in the same shard group. The holder then no longer waits for `store`.
pub(crate) fn is_replaced(volume: &Volume, store: StoreId) -> bool {
    let map = &volume.map;
    let ours = volume.parts().find(|(_, other, _)| *other == store);
    ours.is_some_and(|(seat, _, before)| {
        let mut others = volume.parts();
        others.any(|(other, at, nsid)| {
            map.place_of(other) == map.place_of(seat) && nsid > before && volume.isr.contains(&at)
        })
    })
}

/// Iterates over the joining replicas: stores that replace another one or add a replica, and are not in sync yet.
pub fn newcomers(volume: &Volume) -> impl Iterator<Item = StoreId> + '_ {
    let map = &volume.map;
    let seats = map.seats().filter(|(_, store)| !volume.isr.contains(store));
    let comes = |(seat, store): &(u16, StoreId)| {
        let mut others = map.stores_at(map.place_of(*seat));
        volume.coming.contains(store) || others.any(|store| volume.isr.contains(&store))
    };
    seats
        .filter(move |seat| comes(seat))
        .map(|(_, store)| store)
}

/// Iterates over the remaining stores with replicas of the same shards as `place`, which must be in other failure
/// domains. A surplus replica counts until it is removed, because it may be needed again.
pub(crate) fn beside<'a>(
    volume: &'a Volume,
    place: Place,
    gone: &'a [StoreId],
) -> impl Iterator<Item = StoreId> + 'a {
    let others = volume.map.seats().filter(move |(seat, store)| {
        let goes = volume.leaving.contains(store) && successor(volume, *store).is_some();
        let stays = !gone.contains(store) && !goes;
        stays && volume.map.are_apart(place, volume.map.place_of(*seat))
    });
    let others = others.filter(|_| stands(Mechanism::FailureDomains));
    others.map(|(_, store)| store)
}

/// Returns the next replica slot of the shard group that no slice uses, not even one that awaits removal. Slots are
/// reused in rotation, so that a new replica does not receive messages that were meant for the previous one.
pub(crate) fn free_seat(state: &State, id: VolumeId, place: Place) -> Option<u16> {
    let volume = &state.volumes[&id];
    let stride = volume.map.shape.of_layer(place.layer).stride;
    let position = place.position;
    let left = state.slices.with(SliceMark::LeftBy(id));
    let left = left.map(|(nsid, slice)| (*nsid, slice.position));
    let ours = volume.parts().map(|(seat, _, nsid)| (nsid, seat));
    let by_age: BTreeMap<Nsid, u16> = left.chain(ours).collect();
    let taken = by_age.into_values().filter(|s| s % stride == position);
    let taken: Vec<u16> = taken.collect();
    let newest = taken.last().copied().unwrap_or(position);
    let seats = || (position..SEATS_MAX).step_by(usize::from(stride));
    let mut round = seats().filter(|s| *s > newest).chain(seats());
    round.find(|seat| !taken.contains(seat))
}

/// Returns a shard of which none of these stores holds a replica.
pub(crate) fn shard_without(map: &VolumeMap, stores: &BTreeSet<StoreId>) -> Option<ShardIndex> {
    map.round_there()
        .find(|shard| !map.stores_of(*shard).any(|s| stores.contains(&s)))
}
