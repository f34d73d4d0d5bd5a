//! Simulates additional volumes (*neighbours*) that are thinly provisioned and far larger than their stores. Only a few
//! widely separated blocks are written.

use super::Neighbours;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::in_flight::{InFlight, Kind};
use control_state::NewVolume;
use reactor::sim::Prng;
use shardmap::units::VolumeId;

/// A salt that gives sparse volumes a random stream of their own.
const SPARSE_SALT: u64 = 0x7370_6172_7365_0000;
/// Volume sizes range from 1 GiB to 1 TiB.
const SIZE_BYTES_MIN: u64 = 1 << 30;
const SIZE_DOUBLINGS: u64 = 10;
/// Shard sizes range from 64 MiB to 1 GiB.
const SHARD_BYTES_MIN: u64 = 64 << 20;
const SHARD_DOUBLINGS: u64 = 4;
/// A volume of at least this size is larger than all stores together.
const HUGE_BLOCKS: u64 = 1 << 26;
/// The number of blocks around a shard boundary that are written.
const AROUND: u64 = 16;
/// The sizes of discards at a boundary, in blocks, up to the largest that a host may send.
const DISCARDS: [u64; 3] = [48, 1_024, 16_384];
/// A request of at least this size is tracked only where blocks were written, and runs alone on its volume.
const LARGE_BLOCKS: u64 = 256;

#[derive(Debug)]
pub(super) struct Sparse(Prng);

impl Sparse {
    /// Enables sparse volumes in one of three clusters with neighbours.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ SPARSE_SALT);
        prng.chance(1, 3).then_some(Self(prng))
    }

    /// Places a request at a boundary between two shards.
    fn place(&mut self, kind: Kind, size: u64, shard: u64) -> (Kind, (u64, u64)) {
        let shards = size.div_ceil(shard);
        let boundary = [1, shards / 3, shards / 2, shards - 1][index(&mut self.0, 4)] * shard;
        let boundary = boundary.min(size - 1); // the volume may have only one shard
        let zeroes = matches!(kind, Kind::Zero { .. } | Kind::Discard);
        if zeroes && self.0.chance(1, 2) {
            let blocks = DISCARDS[index(&mut self.0, DISCARDS.len())];
            let start = boundary.saturating_sub(self.0.below(blocks));
            return (Kind::Discard, (start, (start + blocks).min(size)));
        }
        let start = (boundary + self.0.below(AROUND)).saturating_sub(AROUND / 2);
        let start = start.min(size - 1);
        (kind, (start, (start + self.0.within(1, 8)).min(size)))
    }
}

impl InFlight {
    pub(crate) const fn is_large(&self) -> bool {
        self.end - self.start >= LARGE_BLOCKS
    }
}

impl Neighbours {
    /// Makes a new volume very large, in runs with sparse volumes.
    pub(super) fn stretch(&mut self, new: NewVolume) -> NewVolume {
        let Some(Sparse(prng)) = &mut self.sparse else {
            return new;
        };
        let odd_bytes = prng.below(3) * 4096 * 9;
        NewVolume {
            size_bytes: (SIZE_BYTES_MIN << prng.within(0, SIZE_DOUBLINGS)) - odd_bytes,
            shard_bytes: SHARD_BYTES_MIN << prng.within(0, SHARD_DOUBLINGS),
            ..new
        }
    }
}

impl Sim {
    /// Removes the overcommit limit, in runs with sparse volumes.
    pub(crate) fn allow_sparse(&mut self) {
        if (self.neighbours.sparse.is_some() && self.has_neighbours() || self.plan.cost.is_some())
            && let Some(cluster) = &mut self.metad.state.cluster
        {
            cluster.space.overcommit_percent = u32::MAX;
        }
    }

    /// Moves half of the requests of a sparse volume to shard boundaries. The others stay where they are.
    pub(super) fn spread(
        &mut self,
        volume: VolumeId,
        (kind, range): (Kind, (u64, u64)),
    ) -> (Kind, (u64, u64)) {
        let map = &self.metad.state.volumes[&volume].map;
        let shard = u64::from(map.shape.shard_blocks);
        let size = self.neighbours.all[&volume].size_blocks;
        let Some(sparse) = &mut self.neighbours.sparse else {
            return (kind, range);
        };
        if kind == Kind::Flush || sparse.0.chance(1, 2) {
            return (kind, range);
        }
        let (kind, range) = sparse.place(kind, size, shard);
        let over = range.0 / shard != (range.1 - 1) / shard;
        let is_huge = size >= HUGE_BLOCKS;
        self.rare.add(Rare::HugeVolume, u64::from(is_huge));
        let discards = over && kind == Kind::Discard;
        self.rare
            .add(Rare::DiscardAcrossShards, u64::from(discards));
        (kind, range)
    }
}
