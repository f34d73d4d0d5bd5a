//! Objects on their way to the bucket.

use super::map::{Entry, Map, MapWriter};
use super::point::Layer;
use super::{BackupError, Job, Object, Place, Vault};
use bucket::frame::{self, END_BYTES, Header, Kind};
use bucket::{Bucket, Fault, Part};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

/// Sends some objects at a time. Each counts when its end has been read back.
pub(super) struct Sender<'a, B> {
    bucket: &'a B,
    under_way: FuturesUnordered<BoxFuture<'a, Result<(), BackupError>>>,
    most: usize,
    pub(super) sent_bytes: u64,
}

impl<'a, B: Bucket> Sender<'a, B> {
    pub(super) fn new(bucket: &'a B, most: usize) -> Self {
        Self {
            bucket,
            under_way: FuturesUnordered::new(),
            most,
            sent_bytes: 0,
        }
    }

    /// Waits only if there are too many.
    pub(super) async fn send(
        &mut self,
        (name, object): (String, Bytes),
    ) -> Result<(), BackupError> {
        self.sent_bytes += object.len() as u64;
        self.under_way.push(put(self.bucket, name, object).boxed());
        while self.under_way.len() > self.most {
            self.next().await?;
        }
        Ok(())
    }

    pub(super) fn look(&mut self) -> Result<(), BackupError> {
        while let Some(Some(done)) = self.under_way.next().now_or_never() {
            done?;
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<(), BackupError> {
        self.under_way.next().await.unwrap_or(Ok(()))
    }

    /// Waits for all.
    pub(super) async fn finish(&mut self) -> Result<(), BackupError> {
        while !self.under_way.is_empty() {
            self.next().await?;
        }
        Ok(())
    }
}

/// Writes an object, and reads its end back.
pub(super) async fn put(
    bucket: &impl Bucket,
    name: String,
    object: Bytes,
) -> Result<(), BackupError> {
    let end = frame::end_of(&object);
    bucket.put(&name, object).await?;
    if bucket.get(&name, Part::Last(END_BYTES as u64)).await? == end {
        return Ok(());
    }
    let why = format!("{name} is not in the bucket as it was written");
    let remedy = "run it again; if that does not help, the server loses data: use another one";
    Err(Fault::refused(why, remedy).into())
}

/// The maps of one layer, cut where they become long.
pub(super) struct Maps {
    place: Place,
    job: Job,
    vault: Vault,
    entries_max: usize,
    /// Of the next map.
    number: u32,
    current: Option<MapWriter>,
    done: Vec<Map>,
}

impl Maps {
    /// Numbers begin with `number`.
    pub(super) fn new(
        (place, job): (Place, Job),
        vault: Vault,
        entries_max: usize,
        number: u32,
    ) -> Self {
        Self {
            place,
            job,
            vault,
            entries_max,
            number,
            current: None,
            done: Vec::new(),
        }
    }

    /// Entries come in order. Now and then a map is complete, and to be sent.
    pub(super) fn push(&mut self, entry: &Entry) -> Option<(String, Bytes)> {
        let is_full = |map: &MapWriter| map.is_full(entry, self.entries_max);
        let full = self.current.as_ref().is_some_and(is_full);
        let complete = if full { self.end() } else { None };
        let (place, vault) = (&self.place, &self.vault);
        let name = place.name(self.job, Object::Map(self.number));
        let current = self.current.get_or_insert_with(|| {
            let salt = vault.mark();
            let header = Header {
                salt,
                ..Header::plain(Kind::Map, place.cluster)
            };
            MapWriter::new(&header, vault.seal(&name))
        });
        current.push(entry);
        complete
    }

    pub(super) fn end(&mut self) -> Option<(String, Bytes)> {
        let name = self.place.name(self.job, Object::Map(self.number));
        let (object, map) = self.current.take()?.finish(self.job, self.number)?;
        self.number += 1;
        self.done.push(map);
        Some((name, object))
    }

    /// The number of the next map, and what was written.
    pub(super) fn finish(self) -> (u32, Layer) {
        assert!(self.current.is_none(), "the last one was ended");
        (self.number, Layer { maps: self.done })
    }
}
