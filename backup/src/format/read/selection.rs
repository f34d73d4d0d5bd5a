//! Lets a reader choose individual frames of a page, and compare two pages.

use super::batch::block_runs;
use super::{Batch, Page};
use crate::format::Job;
use crate::format::map::Piece;
use shardmap::dirty::BlockSet;
use shardmap::units::EXTENT_BLOCKS;
use std::ops::Range;

/// The blocks of a backup that one frame holds. They are all in one extent.
#[derive(Clone, Copy, Debug)]
pub struct StoredBlocks(Piece);

impl StoredBlocks {
    /// Returns the job that uploaded the frame.
    pub const fn job(&self) -> Job {
        self.0.job
    }

    /// Returns the addresses of all blocks of the extent.
    pub fn extent(&self) -> Range<u64> {
        let start = self.0.frame.extent * u64::from(EXTENT_BLOCKS);
        start..start + u64::from(EXTENT_BLOCKS)
    }

    /// Returns the addresses of the blocks, in ascending order.
    pub fn lbas(&self) -> impl Iterator<Item = u64> + use<> {
        let runs = block_runs(self.0.frame.extent, self.0.blocks);
        runs.flat_map(|run| run.start().0..run.end().0)
    }

    /// Returns the number of blocks in the frame, including those that newer layers have replaced.
    pub fn frame_blocks(&self) -> u64 {
        self.0.frame.blocks.count_ones().into()
    }
}

impl FromIterator<StoredBlocks> for Batch {
    /// Collects frames that are ordered by extent.
    fn from_iter<I: IntoIterator<Item = StoredBlocks>>(frames: I) -> Self {
        Self::new(frames.into_iter().map(|stored| stored.0).collect())
    }
}

impl Page {
    /// Returns the frames of the extents that overlap these blocks, ordered by extent.
    pub fn stored(&self, lbas: Range<u64>) -> impl Iterator<Item = StoredBlocks> {
        let first = lbas.start / u64::from(EXTENT_BLOCKS);
        let first = self.pieces.partition_point(|p| p.frame.extent < first);
        let frames = self.pieces[first..].iter().copied().map(StoredBlocks);
        frames.take_while(move |stored| stored.extent().start < lbas.end)
    }

    /// Returns the blocks that are stored at different locations in two pages with the same number, or are zero in only
    /// one. This includes every block whose content differs. Checksums are too short to prove that two frames are
    /// equal.
    pub fn difference(&self, other: &Self) -> BlockSet {
        let mut blocks = BlockSet::new();
        for (page, other) in [(self, other), (other, self)] {
            for piece in &page.pieces {
                let location = |p: &Piece| (p.job, p.pack, p.frame);
                let candidates = other.stored(StoredBlocks(*piece).extent());
                let same = candidates.filter(|stored| location(&stored.0) == location(piece));
                let same = same.fold(0, |all, stored| all | stored.0.blocks);
                block_runs(piece.frame.extent, piece.blocks & !same)
                    .for_each(|run| blocks.insert(run));
            }
        }
        blocks
    }

    pub fn memory_bytes(&self) -> usize {
        self.pieces.capacity() * size_of::<Piece>()
    }
}
