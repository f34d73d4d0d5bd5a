//! Tracks how far the flatten of a slice has come (see `flatten.rs`). This state is in memory only.

use super::status::BadBlock;
use shardmap::units::{BlockRange, Blocks, Lba};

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

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlattenCursor {
    pub(super) stage: Stage,
    /// The first extent of the volume that this stage has not finished.
    pub(super) next: u64,
    /// The physical extents that the remaining copies need, according to the count.
    pub(super) extents_needed: u64,
    pub(super) blocks_total: u64,
    pub(super) blocks_copied: u64,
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

    /// Returns the first of the blocks, as a range of the volume.
    pub(super) fn first_block(&self) -> BlockRange {
        let lba = Lba(self.first.lba.0 + u64::from(self.mask.trailing_zeros()));
        BlockRange::new(lba, Blocks(1)).expect("in a volume")
    }
}
