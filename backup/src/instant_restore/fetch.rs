//! Downloads a backup into a *slice*, the part of the restored volume that one store holds. Blocks that a host is
//! waiting to read are fetched immediately, and the rest in the background.

use super::Target;
use super::budget::BucketBudget;
use super::clients::Client;
use super::error::Error;
use super::slice::next_read;
use super::status::Status;
use crate::format::{BackupError, BackupReader, Batch, Blocks, Page};
use bucket::Bucket;
use control_state::DesiredSlice;
use futures::stream::{self, FuturesUnordered, StreamExt as _, TryStreamExt as _};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Lba};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::mpsc::Receiver;
use tokio::sync::{Notify, OnceCell, RwLock};

/// The amount of data in one background batch.
const BATCH_BYTES: u64 = 4 << 20;
/// The maximum number of background batches that one slice has in flight or waiting for the budget.
const BATCHES_MAX: usize = 8;
/// The number of pages whose missing data is fetched together.
const GROUP_PAGES: usize = 16;
/// The maximum number of concurrent fetches for host reads.
const READS_MAX: usize = 32;
/// A fetch for a host includes the aligned 1 MiB around its blocks.
const READ_AROUND_BLOCKS: u64 = 256;
/// With this many fetches for hosts in flight, further ones include only the extents that were asked for.
const READ_AROUND_READS_MAX: usize = 4;
/// The maximum number of pages that are cached for host reads.
const CACHED_PAGES_MAX: usize = 16;
/// The maximum number of concurrent store writes for one batch.
const WRITES_MAX: usize = 16;

type CachedPage = Rc<OnceCell<Page>>;

pub(super) struct Fetcher<'a, B, T> {
    background: BackupReader<'a, B>,
    urgent: BackupReader<'a, B>,
    bucket: &'a str,
    share: &'a BucketBudget,
    slice: &'a DesiredSlice,
    target: &'a T,
    status: &'a Status,
    /// Pages that are declared to the slice. The most recently used one comes first.
    pages: RefCell<VecDeque<(u32, CachedPage)>>,
    /// The first corrupt or missing object that the background fetch has skipped.
    object_error: RefCell<Option<BackupError>>,
    /// Held for reading while blocks are written. The slice cannot finish during a write.
    writing: RwLock<()>,
    failed_read: Notify,
}

fn page_range(number: u32) -> Range<Lba> {
    let first = u64::from(number) * Page::BLOCKS;
    Lba(first)..Lba(first + Page::BLOCKS)
}

/// Returns the blocks to fetch for a host that waits for `range`, or `None` if a fetch in flight covers it.
fn blocks_to_fetch(range: BlockRange, in_flight: &[Range<u64>]) -> Option<Range<u64>> {
    let (start, end) = (range.start().0, range.end().0);
    if in_flight.iter().any(|f| f.start <= start && end <= f.end) {
        return None;
    }
    let unit = if in_flight.len() < READ_AROUND_READS_MAX {
        READ_AROUND_BLOCKS
    } else {
        EXTENT_BLOCKS.into()
    };
    Some(start - start % unit..end.next_multiple_of(unit))
}

impl<'a, B: Bucket, T: Target> Fetcher<'a, B, T> {
    pub(super) fn new<C>(
        [background, urgent]: [BackupReader<'a, B>; 2],
        client: &'a Client<C>,
        slice: &'a DesiredSlice,
        target: &'a T,
        status: &'a Status,
    ) -> Self {
        Self {
            background,
            urgent,
            bucket: &client.name,
            share: &client.share,
            slice,
            target,
            status,
            pages: RefCell::default(),
            object_error: RefCell::default(),
            writing: RwLock::default(),
            failed_read: Notify::new(),
        }
    }

    fn error(&self, error: BackupError) -> Error {
        Error::from_backup_error(self.bucket, error)
    }

    fn holds(&self, lba: Lba) -> bool {
        let shape = self.slice.shape;
        shape.holds(self.slice.position, shape.shard_of(lba))
    }

    /// Fetches the blocks that hosts wait for. A host repeats its read, so a failed fetch is only reported.
    pub(super) async fn serve_reads(&self, reads: &mut Receiver<BlockRange>) -> Infallible {
        let (mut fetches, mut in_flight) = (FuturesUnordered::new(), Vec::new());
        loop {
            tokio::select! {
                biased;
                Some((blocks, result)) = fetches.next() => {
                    in_flight.retain(|other| *other != blocks);
                    if let Err(error) = result {
                        self.status.failed(&error);
                        self.failed_read.notify_one();
                    }
                }
                range = next_read(reads), if in_flight.len() < READS_MAX => {
                    if let Some(blocks) = blocks_to_fetch(range, &in_flight) {
                        in_flight.push(blocks.clone());
                        fetches.push(async move {
                            let result = self.fetch_for_host(&blocks).await;
                            (blocks, result)
                        });
                    }
                }
            }
        }
    }

    /// Returns when a fetch for a host has failed.
    pub(super) async fn failed_read(&self) {
        self.failed_read.notified().await;
    }

    async fn fetch_for_host(&self, blocks: &Range<u64>) -> Result<(), Error> {
        for number in blocks.start / Page::BLOCKS..blocks.end.div_ceil(Page::BLOCKS) {
            let number = u32::try_from(number).expect("it is within a volume");
            let cached = self.cached_page(number);
            let page = cached
                .get_or_try_init(|| self.open_for_host(number))
                .await?;
            let is_wanted = |run: BlockRange| blocks.contains(&run.start().0);
            let batch = page.batch(|_, run| is_wanted(run) && self.holds(run.start()));
            if let Some(object_error) = self.copy(&self.urgent, batch).await? {
                return Err(self.error(object_error));
            }
        }
        Ok(())
    }

    fn cached_page(&self, number: u32) -> CachedPage {
        let mut pages = self.pages.borrow_mut();
        let index = pages.iter().position(|(other, _)| *other == number);
        let found = index.and_then(|index| pages.remove(index));
        let page = found.map_or_else(CachedPage::default, |(_, page)| page);
        pages.push_front((number, Rc::clone(&page)));
        pages.truncate(CACHED_PAGES_MAX);
        page
    }

    async fn open_for_host(&self, number: u32) -> Result<Page, Error> {
        let page = self.urgent.open_page(number).await;
        let page = page.map_err(|error| self.error(error))?;
        let range = page_range(number);
        self.target.declare(range, page.blocks()).await?;
        Ok(page)
    }

    /// Fetches everything that the slice lacks, and finishes the slice. Corrupt data is skipped, and the first such
    /// error is returned at the end.
    pub(super) async fn fetch_all(&self) -> Result<(), Error> {
        self.target.begin().await?;
        let incomplete = self.declare_all().await?;
        // No read-ahead here: a request that is started and then not polled would keep its part of the budget.
        let groups = stream::iter(incomplete.chunks(GROUP_PAGES));
        let groups = groups.then(|numbers| self.missing_batches(numbers));
        let batches = groups.map_ok(|batches| stream::iter(batches).map(Ok::<_, Error>));
        let copy = |batch| async move {
            let _memory = self.share.reserve_batch().await;
            if let Some(object_error) = self.copy(&self.background, batch).await? {
                self.skip(object_error);
            }
            Ok(())
        };
        (batches.try_flatten())
            .try_for_each_concurrent(BATCHES_MAX, copy)
            .await?;
        if let Some(object_error) = self.object_error.take() {
            return Err(self.error(object_error));
        }
        let _no_writes = self.writing.write().await;
        Ok(self.target.finish().await?)
    }

    fn skip(&self, object_error: BackupError) {
        self.object_error.borrow_mut().get_or_insert(object_error);
    }

    /// Declares the whole backup to the slice, except for corrupt pages. Returns the pages of which data is missing.
    async fn declare_all(&self) -> Result<Vec<u32>, Error> {
        let failed = |error| self.error(error);
        let (mut incomplete, mut next) = (Vec::new(), Lba(0));
        let mut groups = pin!(self.background.page_groups());
        while let Some(mut numbers) = groups.try_next().await.map_err(failed)? {
            numbers.retain(|number| self.holds_part_of(*number));
            let pages = self.background.open_pages(&numbers).await;
            for (number, page) in numbers.into_iter().zip(pages.map_err(failed)?) {
                let range = page_range(number);
                // The backup has nothing for this slice between the previous page and this one.
                let (end, blocks) = match page {
                    Ok(page) => (range.end, page.blocks()),
                    Err(object_error) => {
                        self.skip(object_error);
                        (range.start, BlockSet::new())
                    }
                };
                if next < end {
                    let missing = self.target.declare(next..end, blocks).await?;
                    self.status.add_missing(missing.len_blocks());
                    incomplete.extend((!missing.is_empty()).then_some(number));
                }
                next = range.end;
            }
        }
        let rest = next..Lba(u64::MAX);
        self.target.declare(rest, BlockSet::new()).await?;
        Ok(incomplete)
    }

    fn holds_part_of(&self, number: u32) -> bool {
        let Range { start, end } = page_range(number);
        let mut shards = (start.0..end.0).step_by(self.slice.shape.shard_blocks as usize);
        shards.any(|lba| self.holds(Lba(lba)))
    }

    /// Returns the batches of frames in these pages that the slice still lacks. Fetches for hosts may have supplied
    /// some since the pages were declared.
    async fn missing_batches(&self, numbers: &[u32]) -> Result<Vec<Batch>, Error> {
        let pages = self.background.open_pages(numbers).await;
        let mut batches = Vec::new();
        for page in pages.map_err(|error| self.error(error))? {
            match page {
                Ok(page) => {
                    let range = page_range(page.number());
                    let missing = self.target.declare(range, page.blocks()).await?;
                    batches.push(page.batch(|_, run| missing.intersects(run)));
                }
                Err(object_error) => self.skip(object_error),
            }
        }
        Ok(Batch::concat(batches.into_iter()).split(BATCH_BYTES))
    }

    /// Copies the readable part of a batch to the slice. Returns the error of the unreadable part, if any.
    async fn copy(
        &self,
        reader: &BackupReader<'_, B>,
        batch: Batch,
    ) -> Result<Option<BackupError>, Error> {
        let fetched = reader.read(batch).await;
        let fetched = fetched.map_err(|error| self.error(error))?;
        let _writing = self.writing.read().await;
        let write = |(range, data): (BlockRange, _)| async move {
            self.target.write(range, data).await?;
            self.status.add_done(range.blocks().0.into());
            Ok::<_, Error>(())
        };
        let runs = stream::iter(fetched.blocks.iter().flat_map(Blocks::runs));
        runs.map(Ok)
            .try_for_each_concurrent(WRITES_MAX, write)
            .await?;
        Ok(fetched.object_error)
    }
}
