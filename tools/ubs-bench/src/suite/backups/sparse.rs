//! A very large volume that takes no memory: its blocks are evenly spread, and are computed when they are read.

use backup::format::{BackupError, Source};
use futures::stream::{self, Stream};
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};

/// The volume is divided into equal parts. Each part has a block at the start of each of its first `extents` extents.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sparse {
    pub(super) size_blocks: u64,
    pub(super) parts: u64,
    pub(super) extents: u64,
    /// In every part, the last extents have changed since the previous backup. This is their number.
    pub(super) changed: u64,
}

impl Sparse {
    pub(super) const fn block(&self, part: u64, extent: u64) -> BlockRange {
        let start = part * (self.size_blocks / self.parts) + extent * EXTENT_BLOCKS as u64;
        BlockRange::new(Lba(start), Blocks(1)).expect("in the volume")
    }

    pub(super) const fn data_bytes(&self) -> u64 {
        self.parts * self.extents * BLOCK_BYTES as u64
    }
}

/// The contents of a block. They compress well, so that millions of blocks fit into a small bucket.
pub(super) fn contents(block: Lba) -> Vec<u8> {
    let mut bytes = vec![0xa5; BLOCK_BYTES as usize];
    bytes[..8].copy_from_slice(&block.0.to_le_bytes());
    bytes
}

impl Source for Sparse {
    type Error = BackupError;

    fn changes(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, BackupError>> {
        let unchanged = match after {
            Generation(0) => 0,
            Generation(_) => self.extents - self.changed,
        };
        let blocks_of = move |part| {
            let mut blocks = BlockSet::new();
            (unchanged..self.extents).for_each(|extent| blocks.insert(self.block(part, extent)));
            Ok(blocks)
        };
        let first = from.0 / (self.size_blocks / self.parts);
        stream::iter((first..self.parts).map(blocks_of))
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, BackupError> {
        // A real read waits for the network, which lets the uploads run.
        tokio::task::yield_now().await;
        assert_eq!(range.blocks(), Blocks(1), "an extent has one block");
        Ok(contents(range.start()))
    }
}
