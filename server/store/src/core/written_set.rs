//! A set of written blocks that is cheap to add to, and that can be rounded up to whole regions to save memory.

use super::format::written::{CHUNK_MEMBERS, SavedChunk};
use crate::limits::WRITTEN_LOG_RUNS_MAX;
use roaring::RoaringBitmap;
use shardmap::units::{BlockRange, REGION_BLOCKS};
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const REGION: u64 = REGION_BLOCKS as u64;
pub(super) const CHUNK: u64 = CHUNK_MEMBERS as u64;
/// The memory of a chunk besides its members: its entry in the map, and two allocations.
const CHUNK_OVERHEAD_BYTES: usize = 256;

/// Converts the number of a region or chunk, or an offset in a chunk or response.
pub(super) fn narrow(number: u64) -> u32 {
    u32::try_from(number).expect("a volume has at most 2^32 regions")
}

/// Consecutive blocks of one region, packed into a word.
#[derive(Clone, Copy, Debug)]
struct Run(u64);

impl Run {
    const fn new(blocks: Range<u64>) -> Self {
        Self(blocks.start << 16 | (blocks.end - blocks.start))
    }

    const fn blocks(self) -> Range<u64> {
        let start = self.0 >> 16;
        start..start + (self.0 & 0xffff)
    }
}

/// The union of three representations.
#[derive(Debug, Default)]
pub(super) struct WrittenBlockSet {
    /// Runs in the order of their arrival. Most sets are dropped without being read, so these are indexed on demand.
    log: Vec<Run>,
    /// Blocks, relative to the start of their chunk. No bitmap is empty.
    chunks: BTreeMap<u32, RoaringBitmap>,
    regions: RoaringBitmap,
}

impl WrittenBlockSet {
    /// Adds blocks of one region, to the log if it has space.
    pub(super) fn append(&mut self, range: BlockRange) {
        if self.log.len() < WRITTEN_LOG_RUNS_MAX {
            self.log.push(Run::new(range.start().0..range.end().0));
        } else {
            self.insert(range.start().0..range.end().0);
        }
    }

    /// Adds blocks of one region to the index.
    pub(super) fn insert(&mut self, blocks: Range<u64>) {
        let chunk = self.chunks.entry(narrow(blocks.start / CHUNK)).or_default();
        let start = narrow(blocks.start % CHUNK);
        match narrow(blocks.end - blocks.start) {
            // A range costs many times as much.
            1 => _ = chunk.insert(start),
            count => _ = chunk.insert_range(start..start + count),
        }
    }

    pub(super) fn insert_regions(&mut self, regions: &RoaringBitmap) {
        self.regions |= regions;
    }

    pub(super) fn index_log(&mut self) {
        for run in std::mem::take(&mut self.log) {
            self.insert(run.blocks());
        }
    }

    pub(super) fn merge(&mut self, mut other: Self) {
        other.index_log();
        self.regions |= other.regions;
        for (number, blocks) in other.chunks {
            *self.chunks.entry(number).or_default() |= blocks;
        }
    }

    pub(super) fn remove_regions(&mut self, regions: &RoaringBitmap) {
        self.regions -= regions;
        self.log
            .retain(|run| !regions.contains(narrow(run.blocks().start / REGION)));
        for region in regions {
            let start = u64::from(region) * REGION;
            let (number, start) = (narrow(start / CHUNK), narrow(start % CHUNK));
            if let Some(chunk) = self.chunks.get_mut(&number) {
                chunk.remove_range(start..start + REGION_BLOCKS);
                if chunk.is_empty() {
                    self.chunks.remove(&number);
                }
            }
        }
    }

    pub(super) fn round_to_regions(&mut self) {
        for run in std::mem::take(&mut self.log) {
            self.regions.insert(narrow(run.blocks().start / REGION));
        }
        for (number, chunk) in std::mem::take(&mut self.chunks) {
            let mut blocks = chunk.iter();
            while let Some(block) = blocks.next() {
                let lba = u64::from(number) * CHUNK + u64::from(block);
                self.regions.insert(narrow(lba / REGION));
                blocks.advance_to((block + 1).next_multiple_of(REGION_BLOCKS));
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.log.is_empty() && self.chunks.is_empty() && self.regions.is_empty()
    }

    /// Estimates the memory that [`Self::round_to_regions`] frees. A vector may be half empty.
    pub(super) fn memory_bytes(&self) -> usize {
        let chunk_bytes =
            |chunk: &RoaringBitmap| CHUNK_OVERHEAD_BYTES + 2 * chunk.serialized_size();
        self.log.capacity() * size_of::<Run>()
            + self.chunks.values().map(chunk_bytes).sum::<usize>()
    }

    /// Returns the first region at or after `from` that has members. The log must have been indexed.
    pub(super) fn next_region(&self, from: u32) -> Option<u32> {
        assert!(self.log.is_empty());
        let start = u64::from(from) * REGION;
        let mut chunks = self.chunks.range(narrow(start / CHUNK)..);
        let partial = chunks.find_map(|(number, chunk)| {
            let base = u64::from(*number) * CHUNK;
            let block = chunk.range(narrow(start.saturating_sub(base))..).next()?;
            Some(narrow((base + u64::from(block)) / REGION))
        });
        partial
            .into_iter()
            .chain(self.regions.range(from..).next())
            .min()
    }

    /// Returns the members in a window that is not empty, numbered from `base`.
    pub(super) fn within(&self, window: &Range<u64>, base: u64) -> RoaringBitmap {
        let mut found = RoaringBitmap::new();
        let mut add = |blocks: Range<u64>| {
            let (start, end) = (blocks.start.max(window.start), blocks.end.min(window.end));
            if start < end {
                found.insert_range(narrow(start - base)..=narrow(end - 1 - base));
            }
        };
        let numbers = |unit| narrow(window.start / unit)..=narrow((window.end - 1) / unit);
        for (number, chunk) in self.chunks.range(numbers(CHUNK)) {
            let (first, mut blocks) = (u64::from(*number) * CHUNK, chunk.iter());
            while let Some(run) = blocks.next_range() {
                add(first + u64::from(*run.start())..first + u64::from(*run.end()) + 1);
            }
        }
        for region in self.regions.range(numbers(REGION)).map(u64::from) {
            add(region * REGION..(region + 1) * REGION);
        }
        self.log.iter().for_each(|run| add(run.blocks()));
        found
    }

    /// Returns the set in pieces that each fit into a journal entry.
    pub(super) fn save(&mut self, is_settled: bool) -> Vec<SavedChunk> {
        self.index_log();
        let mut regions = BTreeMap::<u32, RoaringBitmap>::new();
        for region in &self.regions {
            let chunk = regions.entry(region / CHUNK_MEMBERS).or_default();
            chunk.insert(region % CHUNK_MEMBERS);
        }
        let mut saved = Vec::new();
        for (has_regions, chunks) in [(false, self.chunks.clone()), (true, regions)] {
            for (number, mut members) in chunks {
                members.optimize();
                saved.push(SavedChunk {
                    is_settled,
                    has_regions,
                    number,
                    members,
                });
            }
        }
        saved
    }

    pub(super) fn load(&mut self, saved: SavedChunk) {
        if saved.has_regions {
            let first = saved.number * CHUNK_MEMBERS;
            self.regions
                .extend(saved.members.iter().map(|region| first + region));
        } else {
            *self.chunks.entry(saved.number).or_default() |= saved.members;
        }
    }
}
