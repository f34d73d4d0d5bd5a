//! Decides when a checksum block is reported as damaged.
//!
//! `prepare` writes no checksum blocks, so a block without a header is either unused or destroyed. It was destroyed if
//! some data that it covers has lost its checksum, unless the store has discarded that checksum itself.

use roaring::RoaringBitmap;

#[derive(Debug, Default)]
pub(in crate::core) struct DamagedBlocks {
    /// The blocks that were reported, and have not been valid on the device since.
    reported: RoaringBitmap,
    /// The unreported blocks that were loaded without a header. A later write does not restore what they have lost.
    headerless: RoaringBitmap,
}

impl DamagedBlocks {
    /// Records that a block is damaged. Returns false if that has been reported already.
    pub(in crate::core) fn insert(&mut self, checksum_block: u32) -> bool {
        self.headerless.remove(checksum_block);
        self.reported.insert(checksum_block)
    }

    /// Returns whether a lost checksum in this block proves that the block was destroyed.
    pub(in crate::core) fn is_suspect(&self, checksum_block: u32) -> bool {
        self.headerless.contains(checksum_block)
    }

    /// Records the result of a load. Evident damage must have been inserted before.
    pub(super) fn on_loaded(&mut self, checksum_block: u32, is_valid: bool) {
        if is_valid {
            self.reported.remove(checksum_block);
        } else if !self.reported.contains(checksum_block) {
            self.headerless.insert(checksum_block);
        }
    }

    pub(super) fn on_written(&mut self, checksum_block: u32) {
        self.reported.remove(checksum_block);
    }

    pub(super) fn on_checksum_discarded(&mut self, checksum_block: u32) {
        self.headerless.remove(checksum_block);
    }
}
