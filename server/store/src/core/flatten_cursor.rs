//! Tracks how far the flatten of a slice has come (see `flatten.rs`). This state is in memory only.

use super::status::BadBlock;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Lba};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Counting,
    Copying,
    /// Nothing is left to copy. The map is durable at the latest when this flush run has ended.
    Flushing {
        run: u64,
    },
}

#[derive(Clone, Debug, Default)]
pub(super) struct FlattenCursor {
    pub(super) stage: Stage,
    /// The first extent of the volume that the count, or the current pass of the copy, has not visited.
    pub(super) next: u64,
    /// The first extent that no pass has visited.
    pub(super) visited_end: u64,
    /// The visited extents that still inherit blocks, each with the first block whose copy has failed.
    pub(super) failed: BTreeMap<u64, BadBlock>,
    /// The physical extents that the remaining copies need, according to the count.
    pub(super) extents_needed: u64,
    pub(super) blocks_total: u64,
    pub(super) blocks_copied: u64,
}

impl FlattenCursor {
    /// Passes the extents below `end`. Those whose copies fail must be added to `failed` again.
    pub(super) fn advance_to(&mut self, end: u64) {
        let passed = self.next..end;
        self.failed.retain(|extent, _| !passed.contains(extent));
        (self.next, self.visited_end) = (end, self.visited_end.max(end));
    }
}

/// Blocks of one extent that a clone reads from one cell of a parent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inherited {
    /// The parent's physical extent.
    pub(super) physical: u32,
    pub(super) mask: u16,
    /// The location of the extent's first block in the parent, from which that of a corrupt block follows.
    pub(super) first: BadBlock,
}

impl Inherited {
    pub(super) fn blocks(&self) -> u64 {
        self.mask.count_ones().into()
    }

    pub(super) fn extent(&self) -> u64 {
        self.first.lba.0 / u64::from(EXTENT_BLOCKS)
    }

    /// Splits the blocks, so that each is copied or fails on its own.
    pub(super) fn single_blocks(self) -> impl Iterator<Item = Self> {
        let masks = (0..EXTENT_BLOCKS).map(move |nth| self.mask & 1 << nth);
        masks
            .filter(|mask| *mask != 0)
            .map(move |mask| Self { mask, ..self })
    }

    /// Returns the first of the blocks, as a range of the volume.
    pub(super) fn first_block(&self) -> BlockRange {
        let lba = Lba(self.first.lba.0 + u64::from(self.mask.trailing_zeros()));
        BlockRange::new(lba, Blocks(1)).expect("in a volume")
    }
}
