//! Answers questions about a volume's *replica slots*, the numbered positions that determine which shards each of its
//! stores holds: which store is in a slot, which store replaces it during a move, and how many bytes it may need.

use crate::indexes::SliceKey;
use crate::limits::S3_RESERVATION_DIVISOR;
use crate::model::{Slice, State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;
use shardmap::map::{SLOTS_MAX, ShardGroup, VolumeMap};
use shardmap::placement::{LastShard, slice_bytes};
use shardmap::units::{Nsid, ReplicaId, ShardIndex, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// Iterates over the volume's dropped slices that the newest stamp may still list as in sync (rule V23).
    pub fn slices_awaiting_stamp(&self, id: VolumeId) -> impl Iterator<Item = (&Nsid, &Slice)> {
        let dropped = self.slices.by_key(SliceKey::LeftBy(id));
        dropped.filter(|(_, slice)| slice.awaited_stamp.0 > 0)
    }

    /// Returns whether a slice of a volume is one of its [divergent](Volume::divergent) replicas.
    pub fn is_divergent(&self, slice: &Slice) -> bool {
        let volume = self.volumes.get(&slice.volume);
        volume.is_some_and(|volume| volume.divergent.contains(&slice.store))
    }
}

/// Returns how the last shard of a volume counts towards the provisioned size at this level.
pub(crate) fn last_shard_at(level: Level) -> LastShard {
    if level >= Level(13) {
        LastShard::Exact
    } else {
        LastShard::RoundedUp
    }
}

/// Returns the provisioned bytes of one replica of a shard group, including a growth in progress.
pub(crate) fn replica_bytes(level: Level, volume: &Volume, shard_group: ShardGroup) -> u64 {
    group_bytes(level, &volume.map, volume.target_blocks(), shard_group)
}

/// Returns the provisioned bytes of a replica slot, for a volume of `size_blocks`.
pub(crate) fn bytes_at(level: Level, map: &VolumeMap, size_blocks: u64, slot: u16) -> u64 {
    group_bytes(level, map, size_blocks, map.group_of_slot(slot))
}

fn group_bytes(level: Level, map: &VolumeMap, size_blocks: u64, shard_group: ShardGroup) -> u64 {
    let shape = map.shape.of_replica_set(shard_group.replica_set);
    let bytes =
        slice_bytes(shape, size_blocks, last_shard_at(level))[usize::from(shard_group.position)];
    match shard_group.replica_set.is_s3() {
        true => bytes / S3_RESERVATION_DIVISOR,
        false => bytes,
    }
}

/// Returns whether `stores` is a rotation of `set`.
pub(crate) fn is_rotation(set: &[ReplicaId], stores: &[ReplicaId]) -> bool {
    let begin = set.iter().position(|s| Some(s) == stores.first());
    let rotated = set.iter().cycle().skip(begin.unwrap_or(0));
    set.len() == stores.len() && rotated.zip(stores).all(|(a, b)| a == b)
}

/// Returns the store that replaces `from` in its shard group. Prefers a store that is in sync, and then the newest.
pub(crate) fn successor(volume: &Volume, from: ReplicaId) -> Option<ReplicaId> {
    let shard_group = volume.map.group_of_store(from)?;
    let others = volume.slices_by_slot().filter(|(slot, store, _)| {
        volume.map.group_of_slot(*slot) == shard_group
            && *store != from
            && !volume.leaving.contains(store)
    });
    let last = others.max_by_key(|(_, store, nsid)| (volume.isr.contains(store), *nsid));
    last.map(|(_, store, _)| store)
}

/// Returns whether the store of a replica has a newer replica of the same shard group, which is in sync and stays.
pub(crate) fn is_replaced_on_its_store(volume: &Volume, replica: ReplicaId) -> bool {
    let Some(shard_group) = volume.map.group_of_store(replica) else {
        return false;
    };
    let twins = volume.slices_by_slot().filter(|(slot, other, _)| {
        volume.map.group_of_slot(*slot) == shard_group && other.real_id() == replica.real_id()
    });
    let newest = twins.max_by_key(|(.., nsid)| *nsid);
    newest.is_some_and(|(_, newest, _)| newest != replica && volume.stays_in_sync(newest))
}

/// Returns the joining store that will replace `store`, if `store` is in sync and its replacement is not yet.
pub(crate) fn joining_replacement(volume: &Volume, store: ReplicaId) -> Option<ReplicaId> {
    let replacement =
        successor(volume, store).filter(|replacement| !volume.isr.contains(replacement));
    replacement.filter(|_| volume.isr.contains(&store))
}

/// Returns whether a newer store is in sync in the same shard group. The holder then no longer waits for `store`.
/// That ends if the move is reversed, so that no other in-sync store stays in the shard group.
pub(crate) fn is_replaced(volume: &Volume, store: ReplicaId) -> bool {
    if !successor(volume, store).is_some_and(|other| volume.isr.contains(&other)) {
        return false;
    }
    let map = &volume.map;
    let ours = volume
        .slices_by_slot()
        .find(|(_, other, _)| *other == store);
    ours.is_some_and(|(slot, _, before)| {
        let mut others = volume.slices_by_slot();
        others.any(|(other, at, nsid)| {
            map.group_of_slot(other) == map.group_of_slot(slot)
                && nsid > before
                && volume.isr.contains(&at)
        })
    })
}

/// Iterates over the joining replicas: stores that replace another one or add a replica, and are not in sync yet.
pub fn joining_replicas(volume: &Volume) -> impl Iterator<Item = ReplicaId> + '_ {
    let map = &volume.map;
    let slots = map.slots().filter(|(_, store)| !volume.isr.contains(store));
    let comes = |(slot, store): &(u16, ReplicaId)| {
        let mut others = map.stores_of_group(map.group_of_slot(*slot));
        volume.joining.contains(store) || others.any(|store| volume.isr.contains(&store))
    };
    slots
        .filter(move |slot| comes(slot))
        .map(|(_, store)| store)
}

/// Iterates over the remaining stores with replicas of the same shards as `shard_group`, which must be in other failure
/// domains. A surplus replica counts until it is removed, because it may be needed again. An S3 replica that is
/// being removed does not count, so that a full replica can take its place.
pub(crate) fn conflicting_stores<'a>(
    volume: &'a Volume,
    shard_group: ShardGroup,
    gone: &'a [ReplicaId],
) -> impl Iterator<Item = ReplicaId> + 'a {
    let others = volume.map.slots().filter(move |(slot, store)| {
        let goes = volume.leaving.contains(store) && successor(volume, *store).is_some();
        let is_superseded = match volume.map.is_s3_slot(*slot) {
            true => volume.wanted_s3_replica().is_none(),
            false => shard_group.replica_set.is_s3() && is_replaced(volume, *store),
        };
        let stays = !gone.contains(store) && !goes && !is_superseded;
        stays
            && volume
                .map
                .need_distinct_domains(shard_group, volume.map.group_of_slot(*slot))
    });
    let others = others.filter(|_| enabled(Mechanism::FailureDomains));
    others.map(|(_, store)| store)
}

/// Returns the next replica slot of the shard group that no slice uses, not even one that awaits removal. Slots are
/// reused in rotation, so that a new replica does not receive messages that were meant for the previous one.
pub(crate) fn next_free_slot(state: &State, id: VolumeId, shard_group: ShardGroup) -> Option<u16> {
    let volume = &state.volumes[&id];
    let stride = volume
        .map
        .shape
        .of_replica_set(shard_group.replica_set)
        .stride;
    let position = shard_group.position;
    let left = state.slices.by_key(SliceKey::LeftBy(id));
    let left = left.map(|(nsid, slice)| (*nsid, slice.position));
    let ours = volume.slices_by_slot().map(|(slot, _, nsid)| (nsid, slot));
    let by_age: BTreeMap<Nsid, u16> = left.chain(ours).collect();
    let taken = by_age.into_values().filter(|s| s % stride == position);
    let taken: Vec<u16> = taken.collect();
    let newest = taken.last().copied().unwrap_or(position);
    let slots = || (position..SLOTS_MAX).step_by(usize::from(stride));
    let mut round = slots().filter(|s| *s > newest).chain(slots());
    round.find(|slot| !taken.contains(slot))
}

/// Refuses a piece of `whole` that would keep the last replica slot of its position, because no slice at that position
/// could move again (rule V12). Slots that a move or a removal is about to free count as free.
pub(crate) fn check_spare_slot(
    level: Level,
    volume: &Volume,
    whole: ShardGroup,
    piece: ShardGroup,
) -> Result<(), Refusal> {
    if level < Level(15) || volume.clone_of.is_some() {
        return Ok(()); // a clone has no more shard groups than its parent, and must follow it
    }
    let map = &volume.map;
    let stride = map.shape.of_replica_set(piece.replica_set).stride;
    let slots = map.slots().map(|(slot, _)| slot);
    let at_position = slots.filter(|slot| slot % stride == piece.position);
    let staying: BTreeSet<ShardGroup> = at_position
        .map(|slot| map.group_of_slot(slot))
        .filter(|group| *group != whole && !volume.is_group_leaving(*group))
        .collect();
    if staying.len() + 1 < (piece.position..SLOTS_MAX).step_by(stride.into()).count() {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::Limit,
        format!(
            "splitting a replica of volume {} among several stores would take the last replica slot that its moves need",
            volume.name
        ),
        "add or uncordon a store that can take the whole replica, such as one in the same failure domain",
    ))
}

/// Returns a shard of which none of these stores holds a replica.
pub(crate) fn shard_without(map: &VolumeMap, stores: &BTreeSet<ReplicaId>) -> Option<ShardIndex> {
    map.existing_period()
        .find(|shard| !map.stores_of(*shard).any(|s| stores.contains(&s)))
}
