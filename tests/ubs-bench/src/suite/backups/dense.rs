//! Test data for the backup benchmarks. `Dense` is an in-memory volume full of incompressible data. `BareObjects`
//! uploads and downloads the same bytes as plain S3 objects, as a baseline for backup and restore throughput.

use super::counting_bucket::CountingBucket;
use anyhow::Result;
use backup::format::{BackupError, BackupSource, SizeLimits};
use bucket::{Bucket as _, Part};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use reactor::sim::Prng;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use uuid::Uuid;

/// Bare GETs in flight: the default of `connections`, which also limits a restore.
const GETS_IN_FLIGHT: usize = 8;

pub(super) struct Dense {
    image: Vec<u8>,
    random: Prng,
    /// The blocks of the last overwrite.
    changed: BlockSet,
}

impl BackupSource for Dense {
    type Error = BackupError;

    fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, BackupError>> {
        let mut blocks = BlockSet::new();
        let count = u32::try_from(self.size_blocks() - from.0).expect("the image is in memory");
        blocks.insert(BlockRange::new(from, Blocks(count)).expect("in the volume"));
        if after != Generation(0) {
            blocks.intersect(&self.changed);
        }
        stream::iter([Ok(blocks)])
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, BackupError> {
        // A real read waits for the network, which lets the uploads run.
        tokio::task::yield_now().await;
        Ok(self.image[offset(range.start().0)..offset(range.end().0)].to_vec())
    }
}

fn offset(block: u64) -> usize {
    usize::try_from(block * u64::from(BLOCK_BYTES)).expect("the image is in memory")
}

impl Dense {
    pub(super) fn new(size_bytes: u64) -> Self {
        let mut volume = Self {
            image: vec![0; offset(size_bytes / u64::from(BLOCK_BYTES))],
            random: Prng::new(1),
            changed: BlockSet::new(),
        };
        volume.overwrite_all();
        volume
    }

    pub(super) fn size_blocks(&self) -> u64 {
        self.image.len() as u64 / u64::from(BLOCK_BYTES)
    }

    pub(super) fn overwrite_all(&mut self) {
        (0..self.size_blocks()).for_each(|block| self.write(block));
    }

    /// Overwrites random blocks, which become the changes of the next backup. Returns their size in bytes.
    pub(super) fn overwrite_scattered(&mut self, count: u64) -> u64 {
        self.changed.clear();
        for _ in 0..count {
            let block = self.random.next_u64() % self.size_blocks();
            self.write(block);
        }
        self.changed.len_blocks() * u64::from(BLOCK_BYTES)
    }

    fn write(&mut self, block: u64) {
        for word in (offset(block)..offset(block + 1)).step_by(8) {
            let bytes = self.random.next_u64().to_le_bytes();
            self.image[word..word + 8].copy_from_slice(&bytes);
        }
        let range = BlockRange::new(Lba(block), Blocks(1));
        self.changed.insert(range.expect("in the volume"));
    }

    /// Splits the volume's data into objects of the size of a pack.
    pub(super) fn bare_objects(&self) -> BareObjects {
        let prefix = Uuid::new_v4();
        let chunks = self
            .image
            .chunks(SizeLimits::default().pack_bytes)
            .enumerate();
        let object = |(n, bytes)| (format!("{prefix}/bare/{n}"), Bytes::copy_from_slice(bytes));
        BareObjects(chunks.map(object).collect())
    }
}

/// The baseline: plain objects, transferred by the same S3 client with as many requests in flight.
pub(super) struct BareObjects(Vec<(String, Bytes)>);

impl BareObjects {
    pub(super) async fn put(&self, bucket: &CountingBucket) -> Result<()> {
        let puts = stream::iter(&self.0).map(|(name, bytes)| bucket.put(name, bytes.clone()));
        let puts = puts.buffer_unordered(SizeLimits::default().uploads_max);
        Ok(puts.try_collect().await?)
    }

    pub(super) async fn get(&self, bucket: &CountingBucket) -> Result<()> {
        let gets = stream::iter(&self.0).map(|(name, _)| bucket.get(name, Part::All));
        let gets = gets.buffer_unordered(GETS_IN_FLIGHT).map_ok(drop);
        Ok(gets.try_collect().await?)
    }

    pub(super) async fn delete(&self, bucket: &CountingBucket) -> Result<()> {
        for (name, _) in &self.0 {
            bucket.delete(name).await?;
        }
        Ok(())
    }
}
