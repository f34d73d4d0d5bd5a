//! Reads blocks of a backup through the cache, and runs the downloads that read-ahead chooses. A read fetches only the
//! frames that hold its blocks.

use super::access::BucketState;
use super::backups::{Backups, OpenBackup, ReadError, page_of};
use super::block_cache::{BlockCache, Download};
use super::read_ahead::{Observed, Streams};
use crate::format::{BackupError, Batch, LeaseClock, Page, StoredBlocks};
use crate::instant_restore::Connector;
use bytes::Bytes;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use storaged_core::offload::{BackupData, OffloadedSlice};
use tokio::sync::mpsc::UnboundedSender;

/// Read-ahead starts no download while it has this much in flight from the same bucket. With full chunks that is seven
/// requests, which leaves one of a bucket's eight default connections to other reads.
const BUCKET_READ_AHEAD_BYTES: u64 = 28 << 20;
/// The same limit for all buckets together. A slow bucket cannot use it up.
const READ_AHEAD_BYTES: u64 = 36 << 20;

/// Work that no read waits for yet. The limits of read-ahead bound its queue.
pub(super) enum Prefetch<'a, B> {
    Page(Rc<OpenBackup<B>>, u32),
    Chunk {
        backup: Rc<OpenBackup<B>>,
        batch: Batch,
        download: Download<'a>,
        bytes: u64,
    },
}

pub(super) struct Reads<'a, C: Connector, W> {
    pub(super) backups: &'a Backups<'a, C, W>,
    cache: &'a BlockCache<'a>,
    streams: RefCell<Streams>,
    read_ahead_bytes: Cell<u64>,
    prefetches: UnboundedSender<Prefetch<'a, C::Client>>,
}

impl<'a, C: Connector, W: LeaseClock> Reads<'a, C, W> {
    pub(super) fn new(
        backups: &'a Backups<'a, C, W>,
        cache: &'a BlockCache<'a>,
        prefetches: UnboundedSender<Prefetch<'a, C::Client>>,
    ) -> Self {
        Self {
            backups,
            cache,
            streams: RefCell::default(),
            read_ahead_bytes: Cell::new(0),
            prefetches,
        }
    }

    /// Reads the blocks of `range` whose bits are set in `wanted`. A block is zero only if the map says so.
    pub(super) async fn blocks(
        &self,
        bucket: &Rc<BucketState<C::Client>>,
        slice: &OffloadedSlice,
        snapshot: Generation,
        range: BlockRange,
        wanted: u32,
    ) -> Result<BackupData, ReadError> {
        let backup = self.backups.of_snapshot(bucket, slice, snapshot).await?;
        let lbas = range.start().0..range.end().0;
        let is_wanted = |lba: &u64| lbas.contains(lba) && wanted >> (lba - lbas.start) & 1 == 1;
        let mut frames = Vec::new();
        for number in page_of(lbas.start)..=page_of(lbas.end - 1) {
            let page = self.backups.page(&backup, number).await?;
            let stored = page.stored(lbas.clone());
            frames.extend(stored.filter(|frame| frame.lbas().any(|lba| is_wanted(&lba))));
        }
        let needed = frames.iter().flat_map(StoredBlocks::lbas);
        let needed: BTreeSet<u64> = needed.filter(is_wanted).collect();
        if let Some(oldest) = frames.iter().map(StoredBlocks::job).min() {
            let read = Observed {
                backup: backup.key,
                slice,
                lbas: lbas.clone(),
                oldest,
                blocks: needed.len() as u64,
            };
            self.read_ahead(&backup, &read);
        }
        let found = self.collect(&backup, &frames, needed).await;
        let found = found.map_err(|error| self.backups.failed(&backup, error))?;
        let mut data = vec![0; range.blocks().0 as usize * BLOCK_BYTES as usize];
        for (lba, block) in lbas.zip(data.chunks_mut(BLOCK_BYTES as usize)) {
            if let Some(content) = found.get(&lba) {
                block.copy_from_slice(content);
            }
        }
        Ok(BackupData::Blocks(data))
    }

    /// Gets all `missing` blocks from the cache, from downloads in flight, or from the bucket.
    async fn collect(
        &self,
        backup: &OpenBackup<C::Client>,
        frames: &[StoredBlocks],
        mut missing: BTreeSet<u64>,
    ) -> Result<BTreeMap<u64, Bytes>, BackupError> {
        let mut found = BTreeMap::new();
        let mut take_cached = |missing: &mut BTreeSet<u64>| {
            let cached = missing
                .iter()
                .filter_map(|lba| Some((*lba, self.cache.get(backup.key, *lba)?)));
            found.extend(cached);
            missing.retain(|lba| !found.contains_key(lba));
            found.len()
        };
        let hits = take_cached(&mut missing);
        self.backups
            .buckets
            .counters
            .cache_hit_blocks
            .add(hits as u64);
        while let Some(ended) = missing
            .iter()
            .find_map(|lba| self.cache.download_of(backup.key, *lba))
        {
            ended.notified().await;
            take_cached(&mut missing);
        }
        if missing.is_empty() {
            return Ok(found);
        }
        let is_missing = |frame: &StoredBlocks| frame.lbas().any(|lba| missing.contains(&lba));
        let frames: Vec<StoredBlocks> = frames.iter().copied().filter(is_missing).collect();
        let download = self.cache.begin_download(backup.key, &frames);
        let _permit = backup.bucket.fetches.acquire().await;
        let access = self.backups.buckets.access(&backup.client);
        let fetched = backup
            .reader
            .share(&access)
            .read(frames.into_iter().collect())
            .await?;
        download.finish(fetched.blocks, |lba, block| {
            if missing.remove(&lba) {
                found.insert(lba, block.clone());
            }
        });
        if let Some(error) = fetched.object_error {
            return Err(error);
        }
        assert!(missing.is_empty(), "a complete batch has all its blocks");
        Ok(found)
    }

    fn read_ahead(&self, backup: &Rc<OpenBackup<C::Client>>, read: &Observed<'_>) {
        let pages = &|number| self.backups.cached_page(backup.key, number);
        let mut streams = self.streams.borrow_mut();
        let Some(stream) = streams.observe(read, pages) else {
            return;
        };
        let (of_bucket, of_all) = (&backup.bucket.read_ahead_bytes, &self.read_ahead_bytes);
        while of_bucket.get() < BUCKET_READ_AHEAD_BYTES
            && of_all.get() < READ_AHEAD_BYTES
            && let Some(mut frames) = stream.next_chunk(pages)
        {
            frames.retain(|frame| !self.cache.covers(backup.key, frame));
            if frames.is_empty() {
                continue;
            }
            let download = self.cache.begin_download(backup.key, &frames);
            let batch: Batch = frames.into_iter().collect();
            let bytes = batch.download_bytes();
            of_bucket.set(of_bucket.get() + bytes);
            of_all.set(of_all.get() + bytes);
            self.start(Prefetch::Chunk {
                backup: Rc::clone(backup),
                batch,
                download,
                bytes,
            });
        }
        let size_blocks = backup.reader.record().volume.size_blocks;
        for number in stream.next_pages(pages) {
            if u64::from(number) * Page::BLOCKS < size_blocks
                && self.backups.reserve_page(backup.key, number)
            {
                self.start(Prefetch::Page(Rc::clone(backup), number));
            }
        }
    }

    fn start(&self, prefetch: Prefetch<'a, C::Client>) {
        let sent = self.prefetches.send(prefetch);
        assert!(sent.is_ok(), "the receiver outlives all reads");
    }

    /// Runs a prefetch. A failure is not reported: a read that needs the data repeats the request, and reports that.
    pub(super) async fn prefetch(&self, prefetch: Prefetch<'a, C::Client>) {
        match prefetch {
            Prefetch::Page(backup, number) => drop(self.backups.page(&backup, number).await),
            Prefetch::Chunk {
                backup,
                batch,
                download,
                bytes,
            } => {
                let access = self.backups.buckets.access(&backup.client);
                if let Ok(fetched) = backup.reader.share(&access).read(batch).await {
                    let counter = &self.backups.buckets.counters.read_ahead_blocks;
                    download.finish(fetched.blocks, |_, _| counter.add(1));
                }
                for in_flight in [&backup.bucket.read_ahead_bytes, &self.read_ahead_bytes] {
                    in_flight.set(in_flight.get() - bytes);
                }
            }
        }
    }
}
