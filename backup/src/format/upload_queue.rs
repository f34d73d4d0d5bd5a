//! Uploads the objects of a backup concurrently, with a limit on the uploads in flight (`UploadQueue`). `LayerWriter`
//! splits the backup's block index into objects (*maps*) of bounded size.

use super::listing::ConfirmingBucket;
use super::map::{Entry, Map, MapWriter};
use super::{BackupError, Cipher, Job, Object, VolumePrefix};
use bucket::frame::{self, Kind, TRAILER_BYTES};
use bucket::{Bucket, Fault, Part};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Uploads several objects at a time. An upload is complete when its trailer has been read back.
pub(super) struct UploadQueue<'a, B> {
    bucket: &'a B,
    in_flight: FuturesUnordered<BoxFuture<'a, Result<(), BackupError>>>,
    in_flight_max: usize,
    pub(super) sent_bytes: u64,
}

impl<'a, B: Bucket> UploadQueue<'a, B> {
    pub(super) fn new(bucket: &'a B, in_flight_max: usize) -> Self {
        Self {
            bucket,
            in_flight: FuturesUnordered::new(),
            in_flight_max,
            sent_bytes: 0,
        }
    }

    /// Starts an upload, and waits while there are too many.
    pub(super) async fn send(
        &mut self,
        (name, object): (String, Bytes),
    ) -> Result<(), BackupError> {
        self.sent_bytes += object.len() as u64;
        self.in_flight.push(put(self.bucket, name, object).boxed());
        while self.in_flight.len() > self.in_flight_max {
            self.next().await?;
        }
        Ok(())
    }

    /// Advances the uploads without waiting.
    pub(super) fn poll(&mut self) -> Result<(), BackupError> {
        while let Some(Some(done)) = self.in_flight.next().now_or_never() {
            done?;
        }
        Ok(())
    }

    /// Advances the uploads while `work` runs. A request that is not polled would keep its connection from `work`.
    pub(super) async fn during<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, BackupError> {
        let mut work = pin!(work);
        poll_fn(|context| {
            while let Poll::Ready(Some(done)) = self.in_flight.poll_next_unpin(context) {
                done?;
            }
            work.as_mut().poll(context).map(Ok)
        })
        .await
    }

    async fn next(&mut self) -> Result<(), BackupError> {
        self.in_flight.next().await.unwrap_or(Ok(()))
    }

    /// Waits for all uploads.
    pub(super) async fn finish(&mut self) -> Result<(), BackupError> {
        while !self.in_flight.is_empty() {
            self.next().await?;
        }
        Ok(())
    }
}

/// Writes an object, and reads its trailer back.
pub(super) async fn put(
    bucket: &impl Bucket,
    name: String,
    object: Bytes,
) -> Result<(), BackupError> {
    let end = frame::trailer_of(&object);
    bucket.put(&name, object).await?;
    if ConfirmingBucket(bucket)
        .get(&name, Part::Last(TRAILER_BYTES as u64))
        .await?
        == end
    {
        return Ok(());
    }
    let reason = format!("{name} was uploaded, but reading it back returned different data");
    let remedy = "run the command again; if the error repeats, the S3 server is losing data and must be replaced";
    Err(Fault::refused(reason, remedy).into())
}

/// Writes the maps of a layer.
pub(super) struct LayerWriter {
    prefix: VolumePrefix,
    job: Job,
    cipher: Cipher,
    entries_max: usize,
    /// The number of the next map.
    number: u32,
    current: Option<MapWriter>,
    /// The completed maps.
    pub(super) done: Vec<Map>,
}

impl LayerWriter {
    pub(super) fn new(prefix: VolumePrefix, job: Job, cipher: Cipher, entries_max: usize) -> Self {
        Self {
            prefix,
            job,
            cipher,
            entries_max,
            number: 0,
            current: None,
            done: Vec::new(),
        }
    }

    /// Adds an entry, in the order of extents. Returns a map to upload if one is complete.
    pub(super) fn push(&mut self, entry: &Entry) -> Option<(String, Bytes)> {
        let is_full = |map: &MapWriter| map.is_full(entry, self.entries_max);
        let full = self.current.as_ref().is_some_and(is_full);
        let complete = if full { self.end() } else { None };
        let (prefix, cipher) = (&self.prefix, &self.cipher);
        let name = prefix.name(self.job, Object::Map(self.number));
        let current = self.current.get_or_insert_with(|| {
            MapWriter::new(
                &cipher.header(Kind::Map, prefix.cluster),
                cipher.for_object(&name),
            )
        });
        current.push(entry);
        complete
    }

    pub(super) fn end(&mut self) -> Option<(String, Bytes)> {
        let name = self.prefix.name(self.job, Object::Map(self.number));
        let (object, map) = self.current.take()?.finish(self.job, self.number)?;
        self.number += 1;
        self.done.push(map);
        Some((name, object))
    }
}
