//! Derives a volume's map from its slices.
//!
//! A slice records its replica slot and the shape of its replica set, which determine the shards that it holds. The
//! number of that set and the replication that the operator requested were only in metad. They are chosen so that
//! every slice keeps its shards, and the volume keeps the redundancy that all of its shards have.

use crate::inventory::Slice;
use crate::report::Obstacle;
use crate::survey::Found;
use control_state::{State, Volume};
use shardmap::map::{FREE_SLOT, Layout, Shape, VolumeMap};
use shardmap::placement::REPLICAS_MAX;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ReplicaId, ShardIndex, StoreId};
use std::collections::BTreeSet;

/// The maximum number of strides among a volume's slices. It has two while it is widened, and removed stores may keep
/// older ones.
const STRIDES_MAX: usize = 4;

pub(crate) const SHAPES_DIFFER: Obstacle = Obstacle::Contradiction("shapes");

/// Builds the map of a volume that is not a clone. Earlier slices get the lower replica sets.
pub(crate) fn map_of(slices: &[Found<'_>]) -> Result<VolumeMap, Obstacle> {
    let mut map = empty_map(first_shape(slices)?);
    for found in slices {
        let replica_set = replica_set_for(&map, *found).ok_or(SHAPES_DIFFER)?;
        assign_store(&mut map, found.slice.slot, found.store, replica_set);
    }
    // A change of the stride creates all slices again, so the newest slice shows the stride that was requested last.
    let full = slices.iter().filter(|found| !found.slice.s3);
    let newest = full.max_by_key(|found| found.slice.nsid);
    let factor = newest.map_or(1, |found| found.slice.shape.stride / map.shape.stride);
    if factor > 1 {
        map.desired_stride_factor = u8::try_from(factor).expect("strides were checked");
    }
    Ok(map)
}

/// Builds the map of a clone. Each slice is in the replica set of the slice that it reads from, which `state` must
/// contain.
pub(crate) fn map_of_clone(
    state: &State,
    parent: &Volume,
    slices: &[Found<'_>],
) -> Result<VolumeMap, Obstacle> {
    let mut map = empty_map(parent.map.shape);
    map.desired_stride_factor = parent.map.desired_stride_factor;
    for found in slices {
        let set = replica_set_beside(state, parent, *found).ok_or(SHAPES_DIFFER)?;
        assign_store(&mut map, found.slice.slot, found.store, set);
    }
    Ok(map)
}

/// Returns the replica set of the slice of `parent` that a clone's slice reads from, if both hold the same shards.
pub(crate) fn replica_set_beside(
    state: &State,
    parent: &Volume,
    found: Found<'_>,
) -> Option<ReplicaSet> {
    let Slice { shape, slot, .. } = *found.slice;
    if found.slice.s3 {
        return replica_set_for(&parent.map, found); // it has no parent
    }
    let below = Some(found.slice.parent?.nsid).filter(|nsid| parent.slices.contains(nsid))?;
    let group = parent.map.group_of_slot(state.slices[&below].position);
    let (first, set) = (parent.map.shape, group.replica_set);
    (first.of_replica_set(set) == shape && first.shard_group(set, slot) == group).then_some(set)
}

fn empty_map(shape: Shape) -> VolumeMap {
    VolumeMap {
        size_blocks: 0,
        shape,
        stores: vec![FREE_SLOT; usize::from(shape.stride)],
        replica_sets: Vec::new(),
        desired_replicas: 0,
        desired_stride_factor: 0,
        strides_apart: false,
    }
}

pub(crate) fn has_full_replica(map: &VolumeMap, shard: ShardIndex) -> bool {
    map.stores_of(shard).any(|store| !map.is_s3_store(store))
}

pub(crate) fn assign_store(
    map: &mut VolumeMap,
    slot: u16,
    store: StoreId,
    replica_set: ReplicaSet,
) {
    let mut aliases = store.replica_ids();
    let alias = aliases.find(|alias| map.slot_of(*alias).is_none());
    let alias = alias.expect("there are more aliases than replica slots");
    map.assign_slot(slot, alias, replica_set);
}

/// Returns the strides of these slices. Their number is limited, because a map's period is their common multiple.
pub(crate) fn checked_strides(slices: &[Found<'_>]) -> Result<BTreeSet<u16>, Obstacle> {
    let strides: BTreeSet<u16> = slices
        .iter()
        .map(|found| found.slice.shape.stride)
        .collect();
    if strides.len() > STRIDES_MAX {
        return Err(SHAPES_DIFFER);
    }
    Ok(strides)
}

/// Returns the shape of the first replica set. Later sets have one replica and the ring layout, so any other shape is
/// that of the first set. Without one, the first set may be gone, and any stride that divides all others will do.
fn first_shape(slices: &[Found<'_>]) -> Result<Shape, Obstacle> {
    let shapes = || slices.iter().map(|found| found.slice.shape);
    let strides = checked_strides(slices)?;
    if let Some(first) = shapes().find(|s| s.replicas > 1 || s.layout != Layout::Ring) {
        return Ok(first);
    }
    let any = shapes().next().expect("there is a slice");
    let divides_all = |stride: &u16| strides.iter().all(|other| other.is_multiple_of(*stride));
    let stride = (1..=any.stride).rfind(divides_all).unwrap_or(1);
    Ok(Shape { stride, ..any })
}

/// Returns a replica set with the slice's shape, preferably one in which its position is free. If several sets have
/// that shape, a move in progress cannot be told from an additional replica, and the second reading deletes less. Two
/// slices on one store are never separate replicas.
pub(crate) fn replica_set_for(map: &VolumeMap, found: Found<'_>) -> Option<ReplicaSet> {
    let Slice { shape, slot, .. } = *found.slice;
    if found.slice.s3 {
        return Some(ReplicaSet::S3).filter(|set| map.shape.of_replica_set(*set) == shape);
    }
    let factor = u8::try_from(shape.stride / map.shape.stride).ok()?;
    let sets = || {
        let all = ReplicaSet::with_stride_factor(factor);
        all.filter(|set| map.shape.of_replica_set(*set) == shape)
    };
    let stores = |set: &ReplicaSet| map.stores_of_group(map.shape.shard_group(*set, slot));
    let same_store = sets().find(|set| stores(set).any(|s| s.real_id() == found.store));
    let free = || sets().find(|set| stores(set).next().is_none());
    same_store.or_else(free).or_else(|| sets().next())
}

/// Returns the number of full replicas that every shard has or had, whether in sync or not.
///
/// `lost` are slots whose slices are gone. `unexplained` are slots that were occupied at the last stamp and have no
/// slice now, either because it is gone or because it was removed on purpose. They count only where the first replica
/// set has a hole.
pub(crate) fn replica_count(
    map: &VolumeMap,
    lost: &BTreeSet<u16>,
    unexplained: &BTreeSet<u16>,
) -> u8 {
    let mut groups: BTreeSet<_> = map
        .full_slots()
        .map(|(s, _)| map.group_of_slot(s))
        .collect();
    let has_first_set = groups.iter().any(|g| g.replica_set == ReplicaSet::FIRST);
    let mut others = Vec::new();
    for slot in lost.union(unexplained) {
        let first = map.shape.shard_group(ReplicaSet::FIRST, *slot);
        let fills_hole = has_first_set && map.shape.replicas > 1 && groups.insert(first);
        if !fills_hole && lost.contains(slot) {
            let mut sets = ReplicaSet::with_stride_factor(map.stride_factor());
            let added = sets.find(|set| *set != ReplicaSet::FIRST);
            others.extend(added.map(|set| map.shape.shard_group(set, *slot)));
        }
    }
    let all = || groups.iter().chain(&others);
    let factors: BTreeSet<u8> = all().map(|g| g.replica_set.stride_factor()).collect();
    // Replicas of different strides replace each other, so they do not add up.
    let counts = factors.into_iter().filter_map(|factor| {
        let same = || all().filter(move |g| g.replica_set.stride_factor() == factor);
        let of_shard = |shard| same().filter(|group| map.holds(**group, shard)).count();
        map.period().map(of_shard).min()
    });
    let count = u8::try_from(counts.max().unwrap_or(0)).unwrap_or(u8::MAX);
    count.clamp(1, REPLICAS_MAX)
}

/// Records the desired number of replicas, unless the volume is as it was created and needs no change.
pub(crate) fn set_replica_count(map: &mut VolumeMap, replicas: u8) {
    let first_set: Option<Vec<ReplicaId>> = map.stores_by_position();
    let is_as_created = replicas == map.shape.replicas
        && map.replica_sets.is_empty()
        && map.stride_factor() == 1
        && first_set.is_some_and(|stores| stores.len() == usize::from(map.shape.stride));
    map.desired_replicas = if is_as_created { 0 } else { replicas };
}
