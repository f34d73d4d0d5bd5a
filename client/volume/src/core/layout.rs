//! Maps a block of the volume to the stores that hold it, and records which store occupies each of the volume's
//! numbered replica slots.

use super::event::Command;
use super::members::{MEMBERS_MAX, Members, Position};
use crate::limits::PRESENCE_REGIONS;
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::map::VolumeMap;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{
    BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, REGION_BLOCKS, RegionIndex, ReplicaId,
    ShardIndex,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(super) struct Layout {
    map: VolumeMap,
    /// The occupied replica slots.
    occupied: Members,
    /// The occupied replica slots of the S3 replica.
    s3: Members,
    /// The occupied slots of the full replicas, grouped by [`VolumeMap::counting_class`].
    by_stride: Vec<Members>,
    /// The replicas of each shard in one period of the placement pattern, which repeats for the later shards.
    of_shards: Vec<Members>,
    /// The distinct replica sets of all shards.
    replica_sets: Vec<Members>,
}

impl Layout {
    /// Builds the layout of a map. Panics if the map has no store or more than [`MEMBERS_MAX`].
    pub(super) fn new(map: VolumeMap) -> Self {
        let (slots, stride) = (map.stores.len(), usize::from(map.shape.stride));
        assert!((1..=MEMBERS_MAX).contains(&slots) && slots >= stride);
        let mut layout = Self {
            map,
            occupied: Members::EMPTY,
            s3: Members::EMPTY,
            by_stride: Vec::new(),
            of_shards: Vec::new(),
            replica_sets: Vec::new(),
        };
        layout.recompute();
        layout
    }

    fn recompute(&mut self) {
        let slots = self.map.slots();
        self.occupied = slots
            .map(|(slot, _)| Position::new(usize::from(slot)))
            .collect();
        let is_s3 = |at: &Position| self.map.group_of_slot(slot_of(*at)).replica_set.is_s3();
        self.s3 = self.occupied.iter().filter(is_s3).collect();
        let mut by_stride = BTreeMap::new();
        for at in self.occupied.minus(self.s3).iter() {
            let layer = self.map.group_of_slot(slot_of(at)).replica_set;
            let same = by_stride.entry(self.map.counting_class(layer));
            same.or_insert(Members::EMPTY).insert(at);
        }
        self.by_stride = by_stride.into_values().collect();
        let shards = self.map.period();
        self.of_shards = shards.map(|s| replicas_of(&self.map, s)).collect();
        let shard_count = usize::try_from(self.map.shard_count()).unwrap_or(usize::MAX);
        let mut sets: Vec<_> = self.of_shards.iter().take(shard_count).copied().collect();
        sets.sort_unstable();
        sets.dedup();
        self.replica_sets = sets;
    }

    /// Records that the volume has grown on every in-sync store. Returns false if the new size is not larger.
    pub(super) fn grow(&mut self, size_blocks: u64) -> bool {
        let larger = size_blocks > self.map.size_blocks;
        if larger {
            self.map.size_blocks = size_blocks;
            self.recompute();
        }
        larger
    }

    /// Assigns a store to a free replica slot, or frees the slot if the store is
    /// [`FREE_SLOT`](shardmap::map::FREE_SLOT).
    pub(super) fn assign(&mut self, at: Position, store: ReplicaId, layer: ReplicaSet) {
        self.map.assign_slot(slot_of(at), store, layer);
        self.recompute();
    }

    /// Takes the desired number of replicas per shard from metad's map, and the way in which they are counted.
    pub(super) fn set_replication(&mut self, desired: &VolumeMap) {
        self.map.desired_replicas = desired.desired_replicas;
        if self.map.strides_apart != desired.strides_apart {
            self.map.strides_apart = desired.strides_apart;
            self.recompute();
        }
    }

    /// Returns the occupied replica slots.
    pub(super) fn occupied(&self) -> Members {
        self.occupied
    }

    /// Returns the replica slots of the S3 replica.
    pub(super) fn s3(&self) -> Members {
        self.s3
    }

    /// Iterates over these stores, with the full replicas before the S3 slices.
    pub(super) fn full_replicas_first(&self, among: Members) -> impl Iterator<Item = Position> {
        among.minus(self.s3).iter().chain(among.and(self.s3).iter())
    }

    pub(super) fn map(&self) -> &VolumeMap {
        &self.map
    }

    /// Returns whether two replica slots belong to the same shard group, so that one store replaces the
    /// other.
    pub(super) fn same_shard_group(&self, one: Position, other: Position) -> bool {
        self.map.group_of_slot(slot_of(one)) == self.map.group_of_slot(slot_of(other))
    }

    /// Returns the stores that may be in the same shard group as a replica slot that the map does not know. The slot's
    /// layer is unknown, but every stride is a multiple of the first one, so positions are compared by that. Returns
    /// all stores if none matches.
    pub(super) fn candidates_for(&self, unknown: Position) -> Members {
        let position = |at: Position| slot_of(at) % self.map.shape.stride;
        let occupied = self.occupied.iter();
        let same: Members = occupied
            .filter(|at| position(*at) == position(unknown))
            .collect();
        if same.is_empty() { self.occupied } else { same }
    }

    /// Counts the distinct shard groups of these stores, for the stride that has the most. Two stores in one shard
    /// group, or of different strides, may share a failure domain and so do not count separately. S3 slices do not
    /// count.
    pub(super) fn count_shard_groups(&self, by: Members) -> usize {
        let group = |at| self.map.group_of_slot(slot_of(at));
        let of_one = self.by_stride.iter().map(|same| by.and(*same).iter());
        let groups = of_one.map(|same| same.map(group).collect::<BTreeSet<_>>().len());
        groups.max().unwrap_or_default()
    }

    pub(super) fn replica_sets(&self) -> impl Iterator<Item = Members> {
        self.replica_sets.iter().copied()
    }

    /// Returns the replica sets that contain this store.
    pub(super) fn replica_sets_with(&self, at: Position) -> impl Iterator<Item = Members> {
        self.replica_sets().filter(move |set| set.has(at))
    }

    /// Returns the sets of stores that a resilver compares: the sources of each replica set of the target, and the
    /// target itself.
    pub(super) fn sets_to_compare(
        &self,
        target: Position,
        sources: Members,
    ) -> impl Iterator<Item = Members> {
        let sets = self.replica_sets_with(target);
        let sets = sets.map(move |set| set.and(sources));
        sets.chain([Members::one(target)])
    }

    /// Returns whether this store has the only replica slot of some shard.
    pub(super) fn is_only_replica(&self, at: Position) -> bool {
        self.replica_sets().any(|set| set == Members::one(at))
    }

    /// Returns the replica set of a shard that contains none of these stores, if there is one.
    pub(super) fn uncovered_replica_set(&self, of: Members) -> Option<Members> {
        self.replica_sets().find(|set| set.and(of).is_empty())
    }

    /// Counts the replicas of a shard that are known to be in different failure domains. An S3
    /// slice counts only if there is no full replica (rule X4).
    pub(super) fn count_independent(&self, replicas: Members) -> u32 {
        let of_one = self.by_stride.iter();
        let counts = of_one.map(|same| replicas.and(*same).count());
        let of_s3 = u32::from(!replicas.and(self.s3).is_empty());
        counts.fold(of_s3, u32::max)
    }

    /// Returns the stores of the shard that holds the range's first block.
    pub(super) fn replica_set(&self, range: BlockRange) -> Members {
        let shard = self.map.shape.shard_of(range.start());
        self.of_shards[shard.0 as usize % self.of_shards.len()]
    }

    /// Returns the stores of the shard that holds the region. The set is empty past the end of the volume.
    pub(super) fn replica_set_of_region(&self, region: RegionIndex) -> Members {
        let range = self.region_range(region);
        range.map_or(Members::EMPTY, |range| self.replica_set(range))
    }

    /// Returns the blocks of these regions that lie inside the volume.
    pub(super) fn blocks_of(&self, regions: &RegionSet) -> BlockSet {
        let mut blocks = BlockSet::new();
        regions
            .iter()
            .for_each(|region| blocks.insert_region(region, self.map.size_blocks));
        blocks
    }

    /// Returns the blocks of these regions that lie in the shards of this store.
    pub(super) fn blocks_on(&self, at: Position, regions: &RegionSet) -> BlockSet {
        let is_own = |region: &RegionIndex| self.replica_set_of_region(*region).has(at);
        self.blocks_of(&regions.iter().filter(is_own).collect())
    }

    /// Removes the blocks beyond the end of the volume, which a slice has if it grew first.
    pub(super) fn clip(&self, blocks: &mut BlockSet) {
        while let Some(run) = blocks.first_run(Lba(self.map.size_blocks), REGION_BLOCKS) {
            blocks.remove(run);
        }
    }

    /// Returns the blocks of a region, or `None` past the end of the volume.
    pub(super) fn region_range(&self, region: RegionIndex) -> Option<BlockRange> {
        self.regions_range(region, 1)
    }

    /// Widens a range to whole extents, clipped to the volume. Stores refuse to hash any other range.
    pub(super) fn whole_extents(&self, range: BlockRange) -> BlockRange {
        let extent = u64::from(EXTENT_BLOCKS);
        let start = range.start().0 / extent * extent;
        let end = range
            .end()
            .0
            .next_multiple_of(extent)
            .min(self.map.size_blocks);
        let blocks = u32::try_from(end - start).expect("a short range");
        BlockRange::new(Lba(start), Blocks(blocks)).expect("never empty")
    }

    /// Returns the blocks of consecutive regions, clipped to the volume, or `None` past its end.
    pub(super) fn regions_range(&self, from: RegionIndex, regions: u32) -> Option<BlockRange> {
        let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
        let end = start + u64::from(regions) * u64::from(REGION_BLOCKS);
        let blocks = end.min(self.map.size_blocks).checked_sub(start)?;
        BlockRange::new(Lba(start), Blocks(u32::try_from(blocks).ok()?))
    }

    /// Returns the window that starts at this region, or `None` past the end of the volume.
    pub(super) fn window(&self, from: RegionIndex) -> Option<Window> {
        let per_shard = self.map.shape.shard_blocks / REGION_BLOCKS;
        let most = (per_shard - from.0 % per_shard).min(PRESENCE_REGIONS);
        let range = self.regions_range(from, most)?;
        let regions = u32::try_from(range.regions().count()).expect("a few");
        Some(Window {
            from,
            regions,
            range,
        })
    }
}

fn slot_of(at: Position) -> u16 {
    u16::try_from(at.index()).expect("at most 64 slots")
}

/// Returns the replica slots that hold a shard.
pub(super) fn replicas_of(map: &VolumeMap, shard: ShardIndex) -> Members {
    let slots = map.slots().map(|(slot, _)| slot);
    let holding = slots.filter(|slot| map.holds(map.group_of_slot(*slot), shard));
    holding.map(|slot| Position::new(slot.into())).collect()
}

/// Consecutive regions of one shard that one presence query covers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) from: RegionIndex,
    pub(super) regions: u32,
    pub(super) range: BlockRange,
}

impl Window {
    /// Builds the command that asks a store for its blocks in the window that were written after snapshot `after` and
    /// up to snapshot `upto`. Zero means "since the beginning" and "up to the head", respectively.
    /// `with_parents` includes the blocks that a clone inherits.
    pub(super) fn presence(
        &self,
        after: Generation,
        upto: Generation,
        with_parents: bool,
    ) -> Command {
        Command::ReadPresence {
            from: self.from,
            regions: self.regions,
            after,
            upto,
            with_parents,
        }
    }

    /// Returns the regions of the window that contain any of these blocks.
    pub(super) fn regions_with(&self, blocks: &BlockSet) -> RegionSet {
        self.parts_with(blocks)
            .flat_map(BlockRange::regions)
            .collect()
    }

    /// Returns the block range of each region of the window that contains any of these blocks.
    pub(super) fn parts_with<'a>(
        &self,
        blocks: &'a BlockSet,
    ) -> impl Iterator<Item = BlockRange> + use<'a> {
        let parts = self.range.split_at_multiples(REGION_BLOCKS);
        parts.filter(|part| blocks.intersects(*part))
    }

    /// Returns the first region of the next window.
    pub(super) fn next(&self) -> RegionIndex {
        RegionIndex(self.from.0 + self.regions)
    }
}
