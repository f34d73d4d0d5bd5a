//! Reads a backup.
//!
//! A backup is read in three stages: the directory of a map lists its pages, a [`Page`] tells which frames hold the
//! blocks of 64 MiB of the volume, and a [`Batch`] of frames is fetched and decoded. Each stage reads only what the
//! next one needs, so neither memory nor the time to the first block depends on the size of the volume.

mod batch;
mod changes;
mod directories;
mod entries;
mod page;
mod selection;

use super::map::{Map, Piece};
use super::record::{self, BackupRecord};
use super::{BackupError, Cipher, Job, Object, VolumePrefix};
pub use batch::{Batch, Blocks, Fetched};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, Part};
use bytes::Bytes;
use directories::Directories;
use futures::channel::mpsc;
use futures::future::{self, Either};
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
pub use page::Page;
pub use selection::StoredBlocks;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The amount of data in one batch of a sequential read: about one pack.
const BATCH_BYTES: u64 = 8 << 20;
/// The maximum number of batches in flight. Each takes at most 20 MiB, counting both fetched and decoded bytes.
const BATCHES_MAX: usize = 6;
/// The maximum number of concurrent requests for the maps of a page, or for the packs of a batch. The client may allow
/// fewer.
const REQUESTS_MAX: usize = 32;

/// The blocks of a batch, or the reason why they cannot be read.
type BatchResult = Result<Vec<Blocks>, BackupError>;

/// A backup that is open for reading.
#[derive(Debug)]
pub struct BackupReader<'a, B> {
    bucket: &'a B,
    prefix: VolumePrefix,
    cipher: Cipher,
    record: Arc<BackupRecord>,
    directories: Arc<Directories>,
}

pub(super) async fn read_record(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
    cipher: &Cipher,
) -> Result<(BackupRecord, Cipher), BackupError> {
    let name = prefix.name(job, Object::Record);
    let object = bucket.get(&name, Part::All).await?;
    record::read(Kind::BackupRecord, prefix.cluster, &name, cipher, &object)
}

impl<B> BackupReader<'_, B> {
    pub fn record(&self) -> &BackupRecord {
        &self.record
    }

    /// Returns all maps. Those of the newest layer come first.
    fn maps(&self) -> impl Iterator<Item = &Map> {
        self.record.layers.iter().flat_map(|layer| &layer.maps)
    }

    /// Returns a reader of the same backup that sends its requests through `bucket`, and shares the cached directories.
    pub fn share<'b, C>(&self, bucket: &'b C) -> BackupReader<'b, C> {
        BackupReader {
            bucket,
            prefix: self.prefix,
            cipher: self.cipher.clone(),
            record: Arc::clone(&self.record),
            directories: Arc::clone(&self.directories),
        }
    }

    /// Returns the approximate memory of the record and of the cached directories.
    pub fn memory_bytes(&self) -> usize {
        let maps = self
            .maps()
            .map(|map| size_of::<Map>() + size_of_val(&map.packs[..]));
        let older = self
            .record
            .older_snapshots
            .as_deref()
            .map_or(0, size_of_val);
        maps.sum::<usize>() + older + self.directories.memory_bytes()
    }
}

impl<'a, B: Bucket> BackupReader<'a, B> {
    /// Opens the backup that `job` made, with one request. Refuses an incomplete backup.
    pub async fn open(
        bucket: &'a B,
        prefix: VolumePrefix,
        job: Job,
        cipher: &Cipher,
    ) -> Result<Self, BackupError> {
        let reader = Self::open_incomplete(bucket, prefix, job, cipher).await?;
        match reader.record.is_incomplete() {
            true => Err(BackupError::Incomplete),
            false => Ok(reader),
        }
    }

    /// Like [`Self::open`], for a caller that reports [`BackupRecord::unreadable`]. Those blocks read as zeroes.
    pub async fn open_incomplete(
        bucket: &'a B,
        prefix: VolumePrefix,
        job: Job,
        cipher: &Cipher,
    ) -> Result<Self, BackupError> {
        let (record, cipher) = read_record(bucket, &prefix, job, cipher).await?;
        Self::from_record(bucket, prefix, record, cipher).await
    }

    pub(super) async fn from_record(
        bucket: &'a B,
        prefix: VolumePrefix,
        record: BackupRecord,
        cipher: Cipher,
    ) -> Result<Self, BackupError> {
        Ok(Self {
            bucket,
            prefix,
            cipher,
            record: Arc::new(record),
            directories: Arc::default(),
        })
    }

    /// Returns a reader of the same backup that sends its requests through `bucket`. The two readers never wait for
    /// each other.
    pub fn with_bucket<'b, C>(&self, bucket: &'b C) -> BackupReader<'b, C> {
        BackupReader {
            bucket,
            prefix: self.prefix,
            cipher: self.cipher.clone(),
            record: Arc::clone(&self.record),
            directories: Arc::default(),
        }
    }

    /// Checks that the backup of `job` holds this generation of the volume below whose prefix it is stored.
    pub fn expect_snapshot(self, job: Job, generation: u32) -> Result<Self, BackupError> {
        let (volume, found) = (self.record.volume.id, self.record.snapshot.generation);
        if (volume, found) == (self.prefix.volume, generation) {
            return Ok(self);
        }
        let what =
            format!("it holds generation {found} of volume {volume}, not generation {generation}");
        Err(BackupError::corrupt(
            &self.prefix.name(job, Object::Record),
            what,
        ))
    }

    fn map_name(&self, map: &Map) -> String {
        self.prefix.name(map.job, Object::Map(map.number))
    }

    /// Reads part of an object that the backup depends on. A truncated or missing object is an error.
    async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, BackupError> {
        match self.bucket.get(name, Part::Range(range)).await {
            Err(Fault::TooShort(what)) => Err(BackupError::corrupt(name, what)),
            Err(Fault::NotFound(_)) => Err(BackupError::corrupt(name, "it does not exist")),
            result => Ok(result?),
        }
    }

    /// Fetches and decodes a batch. If some frames are corrupt, the others are still returned.
    ///
    /// # Errors
    /// A failure of the bucket.
    pub async fn read(&self, batch: Batch) -> Result<Fetched, BackupError> {
        let runs = stream::iter(batch.into_runs()).map(|run| self.read_run(run));
        let decoded = runs.buffer_unordered(REQUESTS_MAX).try_collect().await?;
        Ok(Fetched::merge(decoded))
    }

    /// Fetches neighbouring frames of one pack with one request.
    async fn read_run(&self, run: Vec<Piece>) -> Result<batch::Decoded, BackupError> {
        let name = self.prefix.name(run[0].job, Object::Pack(run[0].pack));
        let bytes = match self.get_range(&name, batch::byte_range(&run)).await {
            Err(error) if error.is_object_error() => return Ok(batch::Decoded::failed(error)),
            bytes => bytes?,
        };
        let object_cipher = self.cipher.for_object(&name);
        let is_large = batch::is_worth_a_thread(&run);
        let decode = move || batch::decode(&name, &object_cipher, &run, &bytes);
        // Decode large runs on another thread: while the runtime's thread decodes, all connections stall.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if is_large => {
                let decoded = runtime.spawn_blocking(decode).await;
                Ok(decoded.expect("decoding does not panic, and is not cancelled"))
            }
            Ok(_) | Err(_) => Ok(decode()),
        }
    }

    /// Returns all batches, in ascending order. A corrupt page yields an error, and the stream continues.
    fn batches(&self) -> impl Stream<Item = Result<Batch, BackupError>> {
        // No `buffered` here: a request that is started and then not polled would keep its connection.
        let groups = self.page_groups();
        let groups = groups.and_then(move |numbers| async move { self.open_pages(&numbers).await });
        groups.flat_map(|pages| {
            let (mut readable, mut results) = (Vec::new(), Vec::new());
            for page in pages.unwrap_or_else(|error| vec![Err(error)]) {
                match page {
                    Ok(page) => readable.push(page),
                    Err(error) => results.push(Err(error)),
                }
            }
            let all = Batch::concat(readable.iter().map(|page| page.batch(|_, _| true)));
            results.extend(all.split(BATCH_BYTES).into_iter().map(Ok));
            stream::iter(results)
        })
    }

    /// Returns all blocks that are not zero, in ascending order. The stream continues after a corrupt batch.
    ///
    /// Requests make progress only while the stream is polled. A consumer that waits uses [`Self::read_all`].
    pub fn blocks(&self) -> impl Stream<Item = BatchResult> {
        let read =
            move |batch: Result<Batch, _>| async move { self.read(batch?).await?.complete() };
        self.batches().map(read).buffered(BATCHES_MAX)
    }

    /// Passes the items of [`Self::blocks`] to `consume`, until it fails. The next batches are fetched concurrently, so
    /// a slow consumer does not make requests time out.
    pub async fn read_all<E>(
        &self,
        mut consume: impl AsyncFnMut(BatchResult) -> Result<(), E>,
    ) -> Result<(), E> {
        let slots = &Semaphore::new(BATCHES_MAX);
        let admitted = self.batches().then(|batch| async move {
            let slot = slots
                .acquire()
                .await
                .expect("the semaphore is never closed");
            (slot, batch)
        });
        let fetched = admitted.map(|(slot, batch)| async move {
            let result = async { self.read(batch?).await?.complete() };
            Ok((slot, result.await))
        });
        // The slots bound the queue.
        let (sender, mut receiver) = mpsc::unbounded();
        let produce = pin!(fetched.buffered(BATCHES_MAX).forward(sender));
        let drain = pin!(async {
            while let Some((_slot, result)) = receiver.next().await {
                consume(result).await?;
            }
            Ok(())
        });
        match future::select(produce, drain).await {
            Either::Left((_, drain)) => drain.await,
            Either::Right((result, _)) => result,
        }
    }
}

impl BackupError {
    /// Returns whether the error concerns one object, so that the rest of the backup may still be readable.
    pub const fn is_object_error(&self) -> bool {
        matches!(
            self,
            Self::Corrupt { .. } | Self::Key { .. } | Self::Bucket(Fault::Archived(_))
        )
    }
}
