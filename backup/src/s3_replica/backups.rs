//! Finds the backup of a snapshot, and caches the records and map pages of the backups that are being read. Backups
//! never change, so a cached entry stays valid when a slice moves to a newer backup.

use super::access::{BucketState, Buckets, job_of};
use crate::format::{BackupError, BackupReader, Job, LeaseClock, Page};
use crate::instant_restore::{Client, Connector};
use crate::lru::Lru;
use shardmap::units::{Generation, VolumeId};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use storaged_core::offload::{BucketProblem, OffloadedSlice};
use tokio::sync::OnceCell;

const BACKUPS_BYTES_MAX: usize = 4 << 20;
const PAGES_BYTES_MAX: usize = 8 << 20;
/// The memory of a cache entry without its contents.
const ENTRY_BYTES: usize = 1024;

pub(super) type BackupKey = (VolumeId, Job);

/// A cache entry. Concurrent readers share one request.
type Slot<T> = Rc<OnceCell<Rc<T>>>;

pub(super) enum ReadError {
    /// The slice has moved to a backup that no longer lists the snapshot.
    NoSuchSnapshot,
    /// The backup of this snapshot cannot be read.
    Failed(Generation, BucketProblem),
}

pub(super) struct OpenBackup<B> {
    pub(super) key: BackupKey,
    pub(super) bucket: Rc<BucketState<B>>,
    pub(super) client: Arc<Client<B>>,
    /// Holds the record and the cached directories. [`BackupReader::share`] connects it to the bucket.
    pub(super) reader: BackupReader<'static, ()>,
}

pub(super) struct Backups<'a, C: Connector, W> {
    pub(super) buckets: &'a Buckets<'a, C, W>,
    open: RefCell<Lru<BackupKey, Slot<OpenBackup<C::Client>>>>,
    pages: RefCell<Lru<(BackupKey, u32), Slot<Page>>>,
}

pub(super) fn page_of(lba: u64) -> u32 {
    u32::try_from(lba / Page::BLOCKS).expect("a volume has at most 16 PiB")
}

/// Returns the entry for a key, and creates an empty one if there is none.
fn slot<K: Ord + Copy, T>(cache: &RefCell<Lru<K, Slot<T>>>, key: K, bytes_max: usize) -> Slot<T> {
    let mut cache = cache.borrow_mut();
    cache.get(&key).unwrap_or_else(|| {
        let slot = Slot::default();
        cache.insert(key, Rc::clone(&slot), ENTRY_BYTES);
        cache.trim(bytes_max);
        slot
    })
}

fn resize<K: Ord + Copy, V: Clone>(
    cache: &RefCell<Lru<K, V>>,
    key: K,
    bytes: usize,
    bytes_max: usize,
) {
    let mut cache = cache.borrow_mut();
    cache.resize(&key, ENTRY_BYTES + bytes);
    cache.trim(bytes_max);
}

impl<'a, C: Connector, W: LeaseClock> Backups<'a, C, W> {
    pub(super) const fn new(buckets: &'a Buckets<'a, C, W>) -> Self {
        Self {
            buckets,
            open: RefCell::new(Lru::new()),
            pages: RefCell::new(Lru::new()),
        }
    }

    /// Opens the backup of the slice's offloaded snapshot, or of an older one.
    pub(super) async fn of_snapshot(
        &self,
        bucket: &Rc<BucketState<C::Client>>,
        slice: &OffloadedSlice,
        snapshot: Generation,
    ) -> Result<Rc<OpenBackup<C::Client>>, ReadError> {
        let (volume, newest) = (slice.volume, slice.offloaded.generation);
        let key = (volume, job_of(slice.offloaded.job));
        let backup = self.open(bucket, key, newest).await?;
        if snapshot == newest {
            return Ok(backup);
        }
        let mut older = backup.reader.record().older_snapshots.iter().flatten();
        let older = older.find(|older| older.generation == snapshot.0);
        let job = older.ok_or(ReadError::NoSuchSnapshot)?.job;
        self.open(bucket, (volume, job), snapshot).await
    }

    async fn open(
        &self,
        bucket: &Rc<BucketState<C::Client>>,
        key: BackupKey,
        snapshot: Generation,
    ) -> Result<Rc<OpenBackup<C::Client>>, ReadError> {
        let load = || async {
            let (client, cipher) = self.buckets.connect(bucket)?;
            let (prefix, access) = (self.buckets.prefix_of(key.0), self.buckets.access(&client));
            let reader = BackupReader::open(&access, prefix, key.1, &cipher).await;
            let reader = reader.and_then(|reader| reader.expect_snapshot(key.1, snapshot.0));
            let reader = reader.map_err(|error| bucket.problem(error))?.share(&());
            resize(&self.open, key, reader.memory_bytes(), BACKUPS_BYTES_MAX);
            Ok(Rc::new(OpenBackup {
                key,
                bucket: Rc::clone(bucket),
                client: Arc::clone(&client),
                reader,
            }))
        };
        let slot = slot(&self.open, key, BACKUPS_BYTES_MAX);
        let opened = slot.get_or_try_init(load).await.cloned();
        opened.map_err(|problem| ReadError::Failed(snapshot, problem))
    }

    /// Describes a failed request to a backup. The backup is closed, so that the next read uses the current bucket
    /// file and does not find the failure cached.
    pub(super) fn failed(&self, backup: &OpenBackup<C::Client>, error: BackupError) -> ReadError {
        self.open.borrow_mut().remove(&backup.key);
        let snapshot = Generation(backup.reader.record().snapshot.generation);
        ReadError::Failed(snapshot, backup.bucket.problem(error))
    }

    /// Accounts for the directories that a backup has cached since it was opened.
    pub(super) fn note_memory(&self, backup: &OpenBackup<C::Client>) {
        let bytes = backup.reader.memory_bytes();
        resize(&self.open, backup.key, bytes, BACKUPS_BYTES_MAX);
    }

    pub(super) async fn page(
        &self,
        backup: &OpenBackup<C::Client>,
        number: u32,
    ) -> Result<Rc<Page>, ReadError> {
        let key = (backup.key, number);
        let load = || async {
            let access = self.buckets.access(&backup.client);
            let page = backup.reader.share(&access).open_page(number).await?;
            self.note_memory(backup);
            resize(&self.pages, key, page.memory_bytes(), PAGES_BYTES_MAX);
            Ok(Rc::new(page))
        };
        let slot = slot(&self.pages, key, PAGES_BYTES_MAX);
        let page = slot.get_or_try_init(load).await.cloned();
        page.map_err(|error| self.failed(backup, error))
    }

    pub(super) fn cached_page(&self, backup: BackupKey, number: u32) -> Option<Rc<Page>> {
        self.pages.borrow().peek(&(backup, number))?.get().cloned()
    }

    /// Creates the cache entry of a page. Returns false if the page was already requested.
    pub(super) fn reserve_page(&self, backup: BackupKey, number: u32) -> bool {
        let is_new = self.pages.borrow().peek(&(backup, number)).is_none();
        slot(&self.pages, (backup, number), PAGES_BYTES_MAX);
        is_new
    }
}
