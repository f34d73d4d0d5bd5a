//! The recent and the changed blocks of a fake store (rules P1 and P2).

use super::{FakeStore, one_block};
use crate::core::{Answer, PresentBlocks};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Lba, REGION_BLOCKS, RegionIndex};
use slice::recovery::WrittenSet;
use std::mem::take;

fn blocks_of(region: u32) -> BlockRange {
    let first = Lba(u64::from(region) * u64::from(REGION_BLOCKS));
    BlockRange::new(first, Blocks(REGION_BLOCKS)).unwrap()
}

#[derive(Clone, Debug, Default)]
pub(super) struct WrittenBlocks {
    /// The blocks that the next Settle does not cover, and those that it does.
    current: BlockSet,
    previous: BlockSet,
    /// The blocks that are changed, but no longer recent.
    settled: BlockSet,
}

impl WrittenBlocks {
    pub(super) fn insert(&mut self, range: BlockRange) {
        self.current.insert(range);
    }

    pub(super) fn insert_region(&mut self, region: u32) {
        self.insert(blocks_of(region));
    }

    pub(super) fn remove_region(&mut self, region: u32) {
        for set in [&mut self.current, &mut self.previous, &mut self.settled] {
            set.remove(blocks_of(region));
        }
    }

    pub(super) fn on_open(&mut self) {
        self.current.merge(&take(&mut self.previous));
    }

    /// Returns one region at a time, so that paging is exercised.
    pub(super) fn read(&self, from: RegionIndex, set: WrittenSet) -> Answer {
        let mut all = self.current.clone();
        all.merge(&self.previous);
        if set == WrittenSet::Changed {
            all.merge(&self.settled);
        }
        let blocks = all.take(blocks_of(from.0));
        let next = all.regions().find(|region| *region > from);
        Answer::Presence(PresentBlocks {
            blocks,
            next,
            zeroed: BlockSet::new(),
        })
    }
}

impl FakeStore {
    pub(super) fn settle(&mut self, all_in_sync: bool) -> Answer {
        let sets = &mut self.written;
        let settled = std::mem::replace(&mut sets.previous, take(&mut sets.current));
        sets.settled.merge(&settled);
        if all_in_sync {
            sets.settled.clear();
        }
        self.flush_cells(|cell| settled.intersects(one_block(cell.0)));
        self.journal(|cell| settled.intersects(one_block(cell.0)));
        self.checksums.end_unchecked();
        Answer::Done
    }
}
