//! The volume map: which store holds which shard of a volume.
//!
//! A fixed rule distributes the shards of a volume over the stores of its *stride set*. The whole map is therefore a
//! few numbers, identical in metad, clientd and storaged, and a slice can compute by itself which shards it holds.
//!
//! Each store occupies a *replica slot*. Slot `s` is at position `s mod stride`. A volume is
//! created with the first `stride` slots, and gets another slot when it moves to another store.
//!
//! Slots are grouped into *replica sets*. The first set holds as many replicas as the volume was created
//! with, distributed by its layout. To raise the replica count, metad adds sets that each hold one replica of every
//! shard: position `p` holds every `stride`-th shard, starting with shard `p`. Existing data therefore never moves. To
//! lower the replica count, metad permanently vacates some slots.
//!
//! An additional set can have a wider stride, which is a multiple of the first one. To spread a volume over more
//! stores, metad adds such sets, and removes the old ones once the volume has all the new ones.

use crate::level::Since;
use crate::replica_set::ReplicaSet;
use crate::units::{BLOCK_BYTES, BlockRange, Lba, ReplicaId, ShardIndex};

/// The store ID that marks a free replica slot.
pub const FREE_SLOT: ReplicaId = ReplicaId(0);
/// The maximum number of replica slots. Stamps represent slots as the bits of one word.
pub const SLOTS_MAX: u16 = 64;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How the shards of a volume are distributed over the positions of its stride set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// Shard `i` is on positions `i, i+1 … i+R-1` modulo the stride, so every neighbour contributes to a resilver.
    Ring,
    /// Positions form fixed groups of R, and shard `i` is on group `i mod (stride / R)`. This gives the fewest
    /// copysets.
    Block,
}

/// The distribution rule without the stores. With this and its own position, a slice knows which shards it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    /// Blocks in a shard; a power of two.
    pub shard_blocks: u32,
    pub stride: u16,
    /// Replicas of each shard, 1 ..= stride.
    pub replicas: u8,
    pub layout: Layout,
}

impl Shape {
    /// Returns the shape of a volume on a single store.
    pub const fn single(shard_blocks: u32) -> Self {
        Self {
            shard_blocks,
            stride: 1,
            replicas: 1,
            layout: Layout::Ring,
        }
    }

    /// Returns the positions of the stride set that hold the shard, in replica order.
    pub fn positions_of(self, shard: ShardIndex) -> impl Iterator<Item = u16> {
        let (stride, replicas) = (u32::from(self.stride), u32::from(self.replicas));
        assert!(
            replicas >= 1 && replicas <= stride,
            "{replicas} replicas on {stride} stores"
        );
        let first = match self.layout {
            Layout::Ring => shard.0 % stride,
            Layout::Block => (shard.0 % (stride / replicas)) * replicas,
        };
        (0..replicas).map(move |k| u16::try_from((first + k) % stride).expect("below stride"))
    }

    /// Returns whether the slice in a replica slot holds the shard.
    pub fn holds(self, slot: u16, shard: ShardIndex) -> bool {
        self.positions_of(shard).any(|p| p == slot % self.stride)
    }

    /// Returns the shape of one replica set of a volume with this shape.
    pub fn of_replica_set(self, replica_set: ReplicaSet) -> Self {
        if replica_set == ReplicaSet::FIRST {
            return self;
        }
        Self {
            stride: self.stride * u16::from(replica_set.stride_factor()),
            replicas: 1,
            layout: Layout::Ring,
            ..self
        }
    }

    /// Returns the shard group that a slot of a replica set holds.
    pub fn shard_group(self, replica_set: ReplicaSet, slot: u16) -> ShardGroup {
        ShardGroup {
            replica_set,
            position: slot % self.of_replica_set(replica_set).stride,
        }
    }

    /// Returns one period of shards: the distribution of replica sets with these stride multiples repeats after it, so
    /// these shards are representative of all.
    fn period(self, stride_factors: impl Iterator<Item = u8>) -> Shards {
        let all = stride_factors.map(u32::from).fold(1, least_common_multiple);
        (0..u32::from(self.stride) * all).map(ShardIndex)
    }

    /// Returns the shard that contains a block.
    pub fn shard_of(self, lba: Lba) -> ShardIndex {
        let shard = lba.0 / u64::from(self.shard_blocks);
        ShardIndex(u32::try_from(shard).expect("volume of at most 16 PiB"))
    }
}

/// A range of consecutive shards.
pub type Shards = std::iter::Map<std::ops::Range<u32>, fn(u32) -> ShardIndex>;

fn least_common_multiple(a: u32, b: u32) -> u32 {
    (a..)
        .step_by(a as usize)
        .find(|n| n.is_multiple_of(b))
        .expect("a times b is a common multiple")
}

/// A shard group, identified by a replica set and a position. Stores in the same group hold the same shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardGroup {
    #[serde(rename = "layer")]
    pub replica_set: ReplicaSet,
    /// The position, which is less than the stride of the replica set.
    pub position: u16,
}

/// A volume's shape and the stores it lives on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMap {
    pub size_blocks: u64,
    /// The distribution rule of the first replica set. There are at least `shape.stride` replica slots.
    pub shape: Shape,
    /// The store in each replica slot, or [`FREE_SLOT`] if the slot is free.
    pub stores: Vec<ReplicaId>,
    /// The replica set of each slot. Slots past the end of this list belong to the first set.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "layers")]
    pub replica_sets: Vec<ReplicaSet>,
    /// The desired number of replicas per shard, if the operator has changed it. Zero means the original number.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "wanted")]
    pub desired_replicas: u8,
    /// The desired stride as a multiple of the original stride, if the operator has changed it. Zero means 1.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "widened")]
    pub desired_stride_factor: u8,
    /// Replicas of different strides are in different failure domains too, so they count together. The old replicas can
    /// then leave one at a time while the stride changes (rule V25).
    #[serde(with = "Since::<15>")]
    pub strides_apart: bool,
}

impl VolumeMap {
    /// Returns the desired number of replicas per shard.
    pub const fn replicas(&self) -> u8 {
        match self.desired_replicas {
            0 => self.shape.replicas,
            desired_replicas => desired_replicas,
        }
    }

    /// Returns the desired number of stores per replica set.
    pub const fn stride(&self) -> u16 {
        self.shape.stride * self.stride_factor() as u16
    }

    /// Returns the desired stride as a multiple of the original stride.
    pub const fn stride_factor(&self) -> u8 {
        match self.desired_stride_factor {
            0 => 1,
            times => times,
        }
    }

    /// Returns one period of shards: the distribution of the volume's replica sets repeats after it.
    pub fn period(&self) -> Shards {
        let replica_sets = self
            .replica_sets
            .iter()
            .map(|replica_set| replica_set.stride_factor());
        self.shape
            .period(replica_sets.chain([self.stride_factor()]))
    }

    /// Returns the shards of `period` that exist. A small volume has fewer shards than one period.
    pub fn existing_period(&self) -> impl Iterator<Item = ShardIndex> + Clone + use<> {
        let shard_count = self.shard_count();
        self.period().take_while(move |shard| shard.0 < shard_count)
    }

    /// Iterates over the occupied replica slots and their stores.
    pub fn slots(&self) -> impl Iterator<Item = (u16, ReplicaId)> + '_ {
        let slots = (0..).zip(self.stores.iter().copied());
        slots.filter(|(_, store)| *store != FREE_SLOT)
    }

    /// Returns the shard group of a replica slot.
    pub fn group_of_slot(&self, slot: u16) -> ShardGroup {
        let replica_set = self.replica_sets.get(usize::from(slot));
        self.shape
            .shard_group(replica_set.copied().unwrap_or_default(), slot)
    }

    /// Returns whether a replica slot belongs to an S3 replica.
    pub fn is_s3_slot(&self, slot: u16) -> bool {
        self.group_of_slot(slot).replica_set.is_s3()
    }

    /// Returns whether a store holds a slice of an S3 replica.
    pub fn is_s3_store(&self, store: ReplicaId) -> bool {
        self.slot_of(store)
            .is_some_and(|slot| self.is_s3_slot(slot))
    }

    /// Iterates over the occupied slots of the full replicas, and their stores.
    pub fn full_slots(&self) -> impl Iterator<Item = (u16, ReplicaId)> + '_ {
        self.slots().filter(|(slot, _)| !self.is_s3_slot(*slot))
    }

    /// Iterates over the stores that hold slices of an S3 replica.
    pub fn s3_stores(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let slots = self.slots().filter(|(slot, _)| self.is_s3_slot(*slot));
        slots.map(|(_, store)| store)
    }

    /// Returns whether a shard group contains the shard.
    pub fn holds(&self, group: ShardGroup, shard: ShardIndex) -> bool {
        let shape = self.shape.of_replica_set(group.replica_set);
        shape.holds(group.position, shard)
    }

    /// Returns whether two shard groups have a shard in common.
    pub fn overlap(&self, one: ShardGroup, other: ShardGroup) -> bool {
        let stride_factors = [one, other].map(|group| group.replica_set.stride_factor());
        if stride_factors[0] == stride_factors[1]
            && one.replica_set.min(other.replica_set) != ReplicaSet::FIRST
        {
            return one.position == other.position; // a replica set has each shard once
        }
        let mut shards = self.shape.period(stride_factors.into_iter());
        shards.any(|shard| self.holds(one, shard) && self.holds(other, shard))
    }

    /// Returns a number that is equal for the sets of full replicas that are kept in different failure domains, and
    /// therefore count together. Replicas of another stride are replacements, which may share a domain with the
    /// replicas that they replace.
    pub const fn counting_class(&self, replica_set: ReplicaSet) -> u8 {
        match self.strides_apart {
            true => 0,
            false => replica_set.stride_factor(),
        }
    }

    /// Returns whether the stores of two shard groups must be in different failure domains. They must be if the groups
    /// share a shard and [count together](Self::counting_class). An S3 replica stays apart from all full replicas.
    pub fn need_distinct_domains(&self, one: ShardGroup, other: ShardGroup) -> bool {
        let (a, b) = (one.replica_set, other.replica_set);
        (self.counting_class(a) == self.counting_class(b) || a.is_s3() || b.is_s3())
            && self.overlap(one, other)
    }

    /// Counts the full replicas of a shard that are guaranteed to be in different failure domains, among the shard
    /// groups that `counts` accepts. This is the largest number of them that count together.
    pub fn replicas_in_distinct_domains(
        &self,
        shard: ShardIndex,
        counts: impl Fn(ShardGroup) -> bool,
    ) -> usize {
        let mut by_stride = BTreeMap::<u8, usize>::new();
        let full = self
            .groups_of_shard(shard)
            .filter(|group| !group.replica_set.is_s3());
        for group in full.filter(|group| counts(*group)) {
            *by_stride
                .entry(self.counting_class(group.replica_set))
                .or_default() += 1;
        }
        by_stride.into_values().max().unwrap_or_default()
    }

    /// Returns the shard group of an S3 replica that contains a shard, whether or not the volume has that replica.
    pub fn s3_group_of(&self, shard: ShardIndex) -> ShardGroup {
        let shape = self.shape.of_replica_set(ReplicaSet::S3);
        ShardGroup {
            replica_set: ReplicaSet::S3,
            position: shape.positions_of(shard).next().expect("one replica"),
        }
    }

    /// Counts the replicas of a shard that are compared with a volume's `min_in_sync`: its full replicas, or else its
    /// S3 replica. `counts` must reject a shard group that has no store.
    pub fn usable_replicas(&self, shard: ShardIndex, counts: impl Fn(ShardGroup) -> bool) -> usize {
        let s3 = usize::from(counts(self.s3_group_of(shard)));
        self.replicas_in_distinct_domains(shard, counts).max(s3)
    }

    /// Returns the stores that hold a shard group: one, or more while the volume moves.
    pub fn stores_of_group(&self, group: ShardGroup) -> impl Iterator<Item = ReplicaId> + '_ {
        let slots = self
            .slots()
            .filter(move |(slot, _)| self.group_of_slot(*slot) == group);
        slots.map(|(_, store)| store)
    }

    /// Returns the shard groups that contain a shard, in replica order.
    pub fn groups_of_shard(&self, shard: ShardIndex) -> impl Iterator<Item = ShardGroup> + '_ {
        let first = self.shape.positions_of(shard);
        let first = first.map(|position| ShardGroup {
            replica_set: ReplicaSet::FIRST,
            position,
        });
        let additional: BTreeSet<ReplicaSet> = self.replica_sets.iter().copied().collect();
        let additional = additional
            .into_iter()
            .filter(|replica_set| *replica_set != ReplicaSet::FIRST);
        let additional = additional.flat_map(move |replica_set| {
            let shape = self.shape.of_replica_set(replica_set);
            let positions = shape.positions_of(shard);
            positions.map(move |position| ShardGroup {
                replica_set,
                position,
            })
        });
        first.chain(additional)
    }

    /// Returns the stores that hold the shard, in replica order.
    pub fn stores_of(&self, shard: ShardIndex) -> impl Iterator<Item = ReplicaId> + '_ {
        let groups = self.groups_of_shard(shard);
        groups.flat_map(|group| self.stores_of_group(group))
    }

    /// Returns the store at each position of the first replica set, in order. Returns `None` if any shard group is held
    /// by more than one store.
    pub fn stores_by_position(&self) -> Option<Vec<ReplicaId>> {
        let at = |position| {
            self.stores_of_group(ShardGroup {
                replica_set: ReplicaSet::FIRST,
                position,
            })
        };
        let settled = self.has_one_store_per_group();
        settled.then(|| (0..self.shape.stride).flat_map(at).collect())
    }

    /// Returns whether every shard group is held by at most one store.
    pub fn has_one_store_per_group(&self) -> bool {
        let groups = self.slots().map(|(slot, _)| self.group_of_slot(slot));
        let groups: BTreeSet<ShardGroup> = groups.collect();
        groups.len() == self.slots().count()
    }

    pub fn slot_of(&self, store: ReplicaId) -> Option<u16> {
        let mut slots = self.slots();
        slots.find_map(|(slot, other)| (other == store).then_some(slot))
    }

    /// Returns the shard group that a store holds.
    pub fn group_of_store(&self, store: ReplicaId) -> Option<ShardGroup> {
        self.slot_of(store).map(|slot| self.group_of_slot(slot))
    }

    /// Assigns a free replica slot to a store, in the given replica set.
    pub fn assign_slot(&mut self, slot: u16, store: ReplicaId, replica_set: ReplicaSet) {
        let at = usize::from(slot);
        self.stores.resize(self.stores.len().max(at + 1), FREE_SLOT);
        self.replica_sets
            .resize(self.replica_sets.len().max(at + 1), ReplicaSet::FIRST);
        (self.stores[at], self.replica_sets[at]) = (store, replica_set);
        self.trim_replica_sets();
    }

    /// Frees a replica slot.
    pub fn free_slot(&mut self, slot: u16) {
        self.assign_slot(slot, FREE_SLOT, ReplicaSet::FIRST);
    }

    fn trim_replica_sets(&mut self) {
        let last = self
            .replica_sets
            .iter()
            .rposition(|replica_set| *replica_set != ReplicaSet::FIRST);
        self.replica_sets.truncate(last.map_or(0, |last| last + 1));
    }

    /// Removes trailing free slots beyond the stride.
    pub fn trim(&mut self) {
        let taken = self.stores.iter().rposition(|store| *store != FREE_SLOT);
        let taken = taken.map_or(0, |last| last + 1);
        self.stores
            .truncate(taken.max(usize::from(self.shape.stride)));
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_blocks * u64::from(BLOCK_BYTES)
    }

    /// Returns the number of shards. The last shard may be short.
    pub fn shard_count(&self) -> u32 {
        let count = self
            .size_blocks
            .div_ceil(u64::from(self.shape.shard_blocks));
        u32::try_from(count).expect("volume of at most 16 PiB")
    }

    /// Returns whether the range lies inside the volume.
    pub fn contains(&self, range: BlockRange) -> bool {
        range.end().0 <= self.size_blocks
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::units::StoreId;
    use proptest::prelude::*;

    fn shape(stride: u16, replicas: u8, layout: Layout) -> Shape {
        Shape {
            shard_blocks: 16_384,
            stride,
            replicas,
            layout,
        }
    }

    proptest! {
        #[test]
        fn every_shard_has_r_distinct_positions_within_the_stride(
            stride in 1u16..40, r in 1u8..6, shard in 0u32..10_000, ring: bool
        ) {
            prop_assume!(u16::from(r) <= stride);
            let layout = if ring { Layout::Ring } else { Layout::Block };
            let mut positions: Vec<_> =
                shape(stride, r, layout).positions_of(ShardIndex(shard)).collect();
            prop_assert!(positions.iter().all(|p| *p < stride));
            positions.sort_unstable();
            positions.dedup();
            prop_assert_eq!(positions.len(), usize::from(r));
        }
    }

    #[test]
    fn a_slot_beyond_the_stride_holds_the_shards_of_its_position() {
        let mut map = VolumeMap {
            size_blocks: 16_384 * 9,
            shape: shape(3, 2, Layout::Ring),
            stores: [1, 2, 3, 0, 4].map(ReplicaId).to_vec(),
            replica_sets: Vec::new(),
            desired_replicas: 0,
            desired_stride_factor: 0,
            strides_apart: false,
        };
        let of = |map: &VolumeMap, shard| map.stores_of(ShardIndex(shard)).collect::<Vec<_>>();
        assert_eq!(of(&map, 0), [1, 2, 4].map(ReplicaId));
        assert_eq!(of(&map, 2), [3, 1].map(ReplicaId));
        assert_eq!(
            (map.stores_by_position(), map.slot_of(ReplicaId(4))),
            (None, Some(4))
        );
        map.stores[1] = FREE_SLOT;
        assert_eq!(of(&map, 1), [4, 3].map(ReplicaId));
        assert_eq!(
            map.stores_by_position(),
            Some([1, 4, 3].map(ReplicaId).to_vec())
        );
        assert_eq!(map.slot_of(FREE_SLOT), None);
    }

    /// A volume with two replicas on three stores gets a third replica: each store receives the shards that it lacked.
    #[test]
    fn an_additional_replica_set_has_one_replica_of_each_shard() {
        let mut map = VolumeMap {
            size_blocks: 16_384 * 9,
            shape: shape(3, 2, Layout::Ring),
            stores: [1, 2, 3].map(ReplicaId).to_vec(),
            replica_sets: Vec::new(),
            desired_replicas: 3,
            desired_stride_factor: 0,
            strides_apart: false,
        };
        let alias = |store| StoreId(store).replica_ids().nth(1).unwrap();
        let lacks = [(3, alias(3)), (4, alias(1)), (5, alias(2))];
        for (slot, store) in lacks {
            map.assign_slot(slot, store, ReplicaSet(1));
        }
        for shard in map.period() {
            let disks: BTreeSet<_> = map.stores_of(shard).map(ReplicaId::real_id).collect();
            assert_eq!((map.stores_of(shard).count(), disks.len()), (3, 3));
        }
        let group = |replica_set, position| ShardGroup {
            replica_set: ReplicaSet(replica_set),
            position,
        };
        assert!(map.overlap(group(0, 0), group(1, 2)) && !map.overlap(group(0, 0), group(1, 1)));
        assert!(map.has_one_store_per_group());
        for (slot, _) in lacks {
            map.free_slot(slot);
        }
        map.trim();
        assert_eq!((map.stores.len(), map.replica_sets.len()), (3, 0));
        assert_eq!(alias(7).to_string(), "store-7");
    }

    #[test]
    fn block_layout_uses_only_the_fixed_groups() {
        let shape = shape(6, 3, Layout::Block);
        for shard in 0..100 {
            let positions: Vec<_> = shape.positions_of(ShardIndex(shard)).collect();
            assert!(positions == [0, 1, 2] || positions == [3, 4, 5]);
        }
    }
}
