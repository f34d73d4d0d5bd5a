//! Test data for the backup benchmarks. `Sparse` is a very large synthetic volume that takes no memory: its data blocks
//! are evenly spread, and their contents are computed when they are read.

use backup::format::{BackupError, BackupSource};
use futures::stream::{self, Stream};
use reactor::sim::Prng;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};

/// The volume is divided into equal parts. Each part has a block at the start of each of its first `extents` extents.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sparse {
    pub(super) size_blocks: u64,
    pub(super) parts: u64,
    pub(super) extents: u64,
    /// The number of extents at the end of each part that have changed since the previous backup.
    pub(super) changed: u64,
    /// Lets millions of blocks fit into a small bucket. Every increment then causes a compaction, because its
    /// garbage is estimated without compression.
    pub(super) compressible: bool,
}

impl Sparse {
    pub(super) const fn block(&self, part: u64, extent: u64) -> BlockRange {
        let start = part * (self.size_blocks / self.parts) + extent * EXTENT_BLOCKS as u64;
        BlockRange::new(Lba(start), Blocks(1)).expect("in the volume")
    }

    pub(super) const fn data_bytes(&self) -> u64 {
        self.parts * self.extents * BLOCK_BYTES as u64
    }

    pub(super) fn contents(&self, block: Lba) -> Vec<u8> {
        let mut bytes = vec![0xa5; BLOCK_BYTES as usize];
        let random_bytes = if self.compressible { 8 } else { bytes.len() };
        let mut random = Prng::new(block.0);
        for word in bytes[..random_bytes].as_chunks_mut::<8>().0 {
            *word = random.next_u64().to_le_bytes();
        }
        bytes
    }
}

impl BackupSource for Sparse {
    type Error = BackupError;

    fn changed_blocks(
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
        Ok(self.contents(range.start()))
    }
}
