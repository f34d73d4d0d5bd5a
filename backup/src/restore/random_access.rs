//! Reads a backup at arbitrary offsets, through a cache with read-ahead, so that it can serve as a block device.

use crate::format::{BackupError, BackupReader, Page, StoredBlocks};
use crate::lru::Lru;
use bucket::Bucket;
use bytes::Bytes;
use shardmap::units::{BLOCK_BYTES, Lba};
use std::ops::Range;
use std::sync::Arc;

/// The two caches use 64 MiB together.
const BLOCK_CACHE_BYTES: usize = 56 << 20;
const PAGE_CACHE_BYTES: usize = 8 << 20;
/// The memory of a cached block, with its entries in the index.
const ENTRY_BYTES: usize = BLOCK_BYTES as usize + 256;
/// A cache miss fetches 256 KiB. Each further miss of a sequential read fetches twice as much, up to 8 MiB.
const WINDOW_BLOCKS_MIN: u64 = 64;
const WINDOW_BLOCKS_MAX: u64 = 2048;

#[derive(Debug)]
pub struct CachedReader<'a, B> {
    bucket: &'a B,
    reader: BackupReader<'a, B>,
    pages: Lru<u32, Arc<Page>>,
    blocks: Lru<u64, Bytes>,
    /// The blocks that the latest cache miss fetched.
    window: Range<u64>,
}

impl<'a, B: Bucket> CachedReader<'a, B> {
    pub const fn new(bucket: &'a B, reader: BackupReader<'a, B>) -> Self {
        Self {
            bucket,
            reader,
            pages: Lru::new(),
            blocks: Lru::new(),
            window: 0..0,
        }
    }

    /// Returns the content of a block, or `None` if the backup's index says that the block is zero.
    ///
    /// # Errors
    /// The bucket is unreachable, or an object that this block needs is missing or corrupt, or the backup lacks the
    /// block. Errors are not cached.
    pub async fn block(&mut self, lba: u64) -> Result<Option<Bytes>, BackupError> {
        if self.reader.record().unreadable.contains(Lba(lba)) {
            return Err(BackupError::Incomplete);
        }
        if let Some(block) = self.blocks.get(&lba) {
            return Ok(Some(block));
        }
        let page = self.page_of(lba).await?;
        let has_block = |frame: &StoredBlocks| frame.lbas().any(|stored| stored == lba);
        let Some(own_frame) = page.stored(lba..lba + 1).find(has_block) else {
            return Ok(None);
        };
        self.window = next_window(&self.window, lba);
        let is_uncached =
            |frame: &StoredBlocks| frame.lbas().any(|lba| self.blocks.peek(&lba).is_none());
        let frames = page
            .stored(self.window.clone())
            .filter(is_uncached)
            .collect();
        let mut error = self.fetch(frames).await?;
        if self.blocks.peek(&lba).is_none() {
            // Neighbouring frames share a request, which fails as a whole if their pack is truncated.
            error = self.fetch(vec![own_frame]).await?;
        }
        match self.blocks.get(&lba) {
            Some(block) => Ok(Some(block)),
            None => Err(error.expect("a batch without an error has all its blocks")),
        }
    }

    async fn page_of(&mut self, lba: u64) -> Result<Arc<Page>, BackupError> {
        let number = u32::try_from(lba / Page::BLOCKS).expect("a volume has fewer than 2^32 pages");
        if let Some(page) = self.pages.get(&number) {
            return Ok(page);
        }
        let page = self.reader.open_page(number).await;
        if page.is_err() {
            // A reader remembers that a map was missing, but the object may be restored.
            self.reader = self.reader.with_bucket(self.bucket);
        }
        let page = Arc::new(page?);
        // An empty page also needs memory for its entries in the index.
        self.pages
            .insert(number, Arc::clone(&page), page.memory_bytes() + 256);
        self.pages.trim(PAGE_CACHE_BYTES);
        Ok(page)
    }

    /// Adds the readable blocks of `frames` to the cache. Returns the reason if some were not readable.
    async fn fetch(
        &mut self,
        frames: Vec<StoredBlocks>,
    ) -> Result<Option<BackupError>, BackupError> {
        let fetched = self.reader.read(frames.into_iter().collect()).await?;
        for (range, data) in fetched.blocks.iter().flat_map(|extent| extent.runs()) {
            for (lba, block) in (range.start().0..).zip(data.chunks(BLOCK_BYTES as usize)) {
                // A slice would keep the whole response in memory.
                self.blocks
                    .insert(lba, Bytes::copy_from_slice(block), ENTRY_BYTES);
            }
        }
        self.blocks.trim(BLOCK_CACHE_BYTES);
        Ok(fetched.object_error)
    }
}

/// Returns the blocks to fetch for a cache miss at `lba`. A miss shortly after the previous window is sequential.
fn next_window(previous: &Range<u64>, lba: u64) -> Range<u64> {
    let length = previous.end - previous.start;
    let is_sequential = (previous.end..previous.end + length).contains(&lba);
    match is_sequential {
        true => lba..lba + (2 * length).min(WINDOW_BLOCKS_MAX),
        false => lba..lba + WINDOW_BLOCKS_MIN,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::test_backups::{Chain, PREFIX, content};
    use bucket::memory::{Faults, MemoryBucket};
    use futures::executor::block_on;

    fn chain(size_blocks: u64) -> Chain {
        Chain::new(MemoryBucket::new(1, Faults::default()), size_blocks)
    }

    fn open(chain: &Chain) -> CachedReader<'_, MemoryBucket> {
        let reader = BackupReader::open(&chain.memory, PREFIX, chain.job(), &chain.cipher);
        CachedReader::new(&chain.memory, block_on(reader).unwrap())
    }

    fn assert_block(reader: &mut CachedReader<'_, MemoryBucket>, chain: &Chain, lba: u64) {
        let found = block_on(reader.block(lba))
            .unwrap()
            .map_or(content(lba, 0), Vec::from);
        let version = chain.blocks.get(&lba).copied().unwrap_or(0);
        assert!(found == content(lba, version), "block {lba}");
    }

    #[test]
    fn each_block_comes_from_the_newest_layer_that_has_it() {
        let mut chain = chain(3 * Page::BLOCKS);
        let mut random = fastrand::Rng::with_seed(1);
        let lbas = Page::BLOCKS - 300..Page::BLOCKS + 300;
        for _ in 0..4 {
            chain.back_up((0..200).map(|_| (random.u64(lbas.clone()), random.u32(0..5))));
        }
        let mut reader = open(&chain);
        let mut order: Vec<u64> = lbas.chain([0, 3 * Page::BLOCKS - 1]).collect();
        random.shuffle(&mut order);
        for lba in order {
            assert_block(&mut reader, &chain, lba);
        }
    }

    #[test]
    fn a_sequential_read_needs_few_requests_and_the_cache_is_bounded() {
        let blocks = Page::BLOCKS + 1024;
        let mut chain = chain(blocks);
        chain.back_up((0..blocks).map(|lba| (lba, 2)));
        let mut reader = open(&chain);
        let before = chain.memory.requests().gets;
        (0..blocks).for_each(|lba| assert_block(&mut reader, &chain, lba));
        let after = chain.memory.requests().gets;
        assert!(after - before < 40, "{} requests", after - before);
        assert!(reader.blocks.bytes() <= BLOCK_CACHE_BYTES && reader.blocks.peek(&0).is_none());
        assert_block(&mut reader, &chain, blocks - 5000);
        assert_eq!(chain.memory.requests().gets, after, "the block is cached");
    }

    #[test]
    fn a_truncated_pack_fails_only_the_blocks_that_it_has_lost() {
        let mut chain = chain(64);
        chain.back_up((0..64).map(|lba| (lba, 1)));
        let pack = &chain.objects('p')[0];
        let whole = chain.memory.objects()[pack].clone();
        chain.memory.tamper(pack, Some(whole.slice(..40 * 4096)));
        let mut reader = open(&chain);
        (0..32).for_each(|lba| assert_block(&mut reader, &chain, lba));
        let lost = block_on(reader.block(63));
        assert!(matches!(lost, Err(BackupError::Corrupt { .. })), "{lost:?}");
        chain.memory.tamper(pack, Some(whole));
        assert_block(&mut reader, &chain, 63);
    }
}
