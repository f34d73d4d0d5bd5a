//! Who has which seat of the volume, and which of them hold a block.

use super::event::Command;
use super::members::{Members, Position, STRIDE_MAX};
use crate::limits::PRESENCE_REGIONS;
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::layer::Layer;
use shardmap::map::VolumeMap;
use shardmap::units::{
    BlockRange, Blocks, Generation, Lba, REGION_BLOCKS, RegionIndex, ShardIndex, StoreId,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(super) struct Layout {
    map: VolumeMap,
    /// Seats that are taken.
    seated: Members,
    /// The same, apart for each stride that layers have.
    by_stride: Vec<Members>,
    /// Stores of the shards that stand for all, by seat.
    of_shards: Vec<Members>,
    /// Replica sets of all shards, each once.
    replica_sets: Vec<Members>,
}

impl Layout {
    /// Panics if the map has no store or more than [`STRIDE_MAX`].
    pub(super) fn new(map: VolumeMap) -> Self {
        let (seats, stride) = (map.stores.len(), usize::from(map.shape.stride));
        assert!((1..=STRIDE_MAX).contains(&seats) && seats >= stride);
        let mut layout = Self {
            map,
            seated: Members::EMPTY,
            by_stride: Vec::new(),
            of_shards: Vec::new(),
            replica_sets: Vec::new(),
        };
        layout.deal();
        layout
    }

    fn deal(&mut self) {
        let seats = self.map.seats();
        self.seated = seats
            .map(|(seat, _)| Position::new(usize::from(seat)))
            .collect();
        let mut by_stride = BTreeMap::new();
        for at in self.seated.iter() {
            let layer = self.map.place_of(seat_of(at)).layer;
            let same = by_stride.entry(layer.widening());
            same.or_insert(Members::EMPTY).insert(at);
        }
        self.by_stride = by_stride.into_values().collect();
        let shards = self.map.round();
        self.of_shards = shards.map(|s| replicas_of(&self.map, s)).collect();
        let there = usize::try_from(self.map.shard_count()).unwrap_or(usize::MAX);
        let mut sets: Vec<_> = self.of_shards.iter().take(there).copied().collect();
        sets.sort_unstable();
        sets.dedup();
        self.replica_sets = sets;
    }

    /// The volume is larger now, on every store; false if it is not.
    pub(super) fn grow(&mut self, size_blocks: u64) -> bool {
        let larger = size_blocks > self.map.size_blocks;
        if larger {
            self.map.size_blocks = size_blocks;
            self.deal();
        }
        larger
    }

    /// A store takes a seat that is free, or ([`NOBODY`](shardmap::map::NOBODY)) the seat is free again.
    pub(super) fn seat(&mut self, at: Position, store: StoreId, layer: Layer) {
        self.map.seat(seat_of(at), store, layer);
        self.deal();
    }

    /// So many replicas are wanted of each shard; zero: as many as the volume began with.
    pub(super) fn want(&mut self, replicas: u8) {
        self.map.wanted = replicas;
    }

    /// Everybody who has a seat.
    pub(super) fn seated(&self) -> Members {
        self.seated
    }

    pub(super) fn map(&self) -> &VolumeMap {
        &self.map
    }

    /// Whether two seats are for the same place: one is the other's successor.
    pub(super) fn share_place(&self, one: Position, other: Position) -> bool {
        self.map.place_of(seat_of(one)) == self.map.place_of(seat_of(other))
    }

    /// Who may have been at the place of a seat that the map does not know. In which layer that was nobody can tell, but
    /// every stride is a multiple of the first one. Everybody, if nobody is left there.
    pub(super) fn around(&self, unknown: Position) -> Members {
        let position = |at: Position| seat_of(at) % self.map.shape.stride;
        let seated = self.seated.iter();
        let same: Members = seated
            .filter(|at| position(*at) == position(unknown))
            .collect();
        if same.is_empty() { self.seated } else { same }
    }

    /// Places that these stores have, of one stride. Two at one place, or of two strides, may be in one failure domain.
    pub(super) fn places_taken(&self, by: Members) -> usize {
        let place = |at| self.map.place_of(seat_of(at));
        let of_one = self.by_stride.iter().map(|same| by.and(*same).iter());
        let places = of_one.map(|same| same.map(place).collect::<BTreeSet<_>>().len());
        places.max().unwrap_or_default()
    }

    pub(super) fn replica_sets(&self) -> impl Iterator<Item = Members> {
        self.replica_sets.iter().copied()
    }

    /// Replica sets that a store is in.
    pub(super) fn replica_sets_with(&self, at: Position) -> impl Iterator<Item = Members> {
        self.replica_sets().filter(move |set| set.has(at))
    }

    /// The stores that a resilver compares: the sources of each replica set of the target, and the target itself.
    pub(super) fn sets_to_compare(
        &self,
        target: Position,
        sources: Members,
    ) -> impl Iterator<Item = Members> {
        let sets = self.replica_sets_with(target);
        let sets = sets.map(move |set| set.and(sources));
        sets.chain([Members::one(target)])
    }

    /// Whether a shard has no seat but this one.
    pub(super) fn is_alone_somewhere(&self, at: Position) -> bool {
        self.replica_sets().any(|set| set == Members::one(at))
    }

    /// The replica set of a shard that has none of these.
    pub(super) fn without_any(&self, of: Members) -> Option<Members> {
        self.replica_sets().find(|set| set.and(of).is_empty())
    }

    /// How many of a shard's stores are surely in different failure domains: those of one stride.
    pub(super) fn count_apart(&self, replicas: Members) -> u32 {
        let of_one = self.by_stride.iter();
        let counts = of_one.map(|same| replicas.and(*same).count());
        counts.max().unwrap_or_default()
    }

    /// Stores of the shard that holds the range's first block.
    pub(super) fn replica_set(&self, range: BlockRange) -> Members {
        let shard = self.map.shape.shard_of(range.start());
        self.of_shards[shard.0 as usize % self.of_shards.len()]
    }

    /// Stores of the shard that holds the region; nobody past the volume's end.
    pub(super) fn replica_set_of_region(&self, region: RegionIndex) -> Members {
        let range = self.region_range(region);
        range.map_or(Members::EMPTY, |range| self.replica_set(range))
    }

    /// Blocks of the region; `None` past the volume's end.
    pub(super) fn region_range(&self, region: RegionIndex) -> Option<BlockRange> {
        self.regions_range(region, 1)
    }

    /// The same of several regions.
    pub(super) fn regions_range(&self, from: RegionIndex, regions: u32) -> Option<BlockRange> {
        let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
        let end = start + u64::from(regions) * u64::from(REGION_BLOCKS);
        let blocks = end.min(self.map.size_blocks).checked_sub(start)?;
        BlockRange::new(Lba(start), Blocks(u32::try_from(blocks).ok()?))
    }

    /// The window that begins with the region; `None` past the volume's end.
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

fn seat_of(at: Position) -> u16 {
    u16::try_from(at.index()).expect("a bit of one word")
}

/// Stores of a shard, by seat.
pub(super) fn replicas_of(map: &VolumeMap, shard: ShardIndex) -> Members {
    let seats = map.seats().map(|(seat, _)| seat);
    let theirs = seats.filter(|seat| map.holds(map.place_of(*seat), shard));
    theirs.map(|seat| Position::new(seat.into())).collect()
}

/// Regions of one shard that are asked about at a time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) from: RegionIndex,
    pub(super) regions: u32,
    pub(super) range: BlockRange,
}

impl Window {
    /// Asks a store which blocks it has there that were written after one snapshot and up to another one; zero: ever, and
    /// until now.
    pub(super) fn presence(&self, after: Generation, upto: Generation) -> Command {
        Command::ReadPresence {
            from: self.from,
            regions: self.regions,
            after,
            upto,
            shown: false,
        }
    }

    /// Those of its regions in which there are some of these blocks.
    pub(super) fn regions_with(&self, blocks: &BlockSet) -> RegionSet {
        self.parts_with(blocks)
            .flat_map(BlockRange::regions)
            .collect()
    }

    /// Regions of which a set has blocks, as ranges.
    pub(super) fn parts_with<'a>(
        &self,
        blocks: &'a BlockSet,
    ) -> impl Iterator<Item = BlockRange> + use<'a> {
        let parts = self.range.split_at_multiples(REGION_BLOCKS);
        parts.filter(|part| blocks.intersects(*part))
    }

    /// Where the next one begins.
    pub(super) fn next(&self) -> RegionIndex {
        RegionIndex(self.from.0 + self.regions)
    }
}
