//! Objects in a bucket, for what has to survive the cluster.
//!
//! [`Bucket`] is all that the rest needs of an object store: [`memory::Memory`] is one for tests, with faults by seed.
//! [`config`] reads who may use which bucket. [`frame`] is what every object begins and ends with.
//!
//! No name is ever used for two contents: a request whose answer was lost is sent again as it was, and nothing
//! depends on which of two writers was the last.

mod backoff;
pub mod config;
mod fault;
pub mod frame;
pub mod images;
mod listed;
pub mod memory;
pub mod s3;

pub use backoff::{Backoff, Patient};
use bytes::Bytes;
pub use fault::Fault;
pub use listed::{list_all, uuids};
use std::ops::Range;

/// Largest object that is written or read whole.
pub const OBJECT_BYTES_MAX: usize = 256 << 20;

/// An object store, under the prefix of its configuration. Names are relative to that: `CLUSTER/meta/…`.
pub trait Bucket: Send + Sync {
    /// Writes an object. It is durable when this returns.
    fn put(&self, name: &str, content: Bytes) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Writes an object if there is none of that name, or says [`Fault::AlreadyThere`]. Some servers write it all the
    /// same, and after a lost answer it may be one's own that is there: this avoids work, and decides nothing.
    fn put_if_absent(
        &self,
        name: &str,
        content: Bytes,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    fn get(&self, name: &str, part: Part) -> impl Future<Output = Result<Bytes, Fault>> + Send;

    /// One page of the names that begin with `prefix` and come after `after`, in the order of their bytes. What was
    /// written or deleted a moment ago may be missing or still there.
    fn list(&self, prefix: &str, after: &str) -> impl Future<Output = Result<Page, Fault>> + Send;

    /// Deletes an object. It is no fault if there is none.
    fn delete(&self, name: &str) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// What is read of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// All of it, up to [`OBJECT_BYTES_MAX`].
    All,
    /// These bytes. An object that ends before is [`Fault::TooShort`].
    Range(Range<u64>),
    /// So many at its end; of a smaller object, all.
    Last(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Ascending.
    pub found: Vec<Found>,
    /// Whether there is another page, after the last of these.
    pub more: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// As it was put.
    pub name: String,
    pub bytes: u64,
    /// The object is in an archive storage class, so reading it fails with [`Fault::Archived`].
    pub archived: bool,
}

/// A part of an object that is here whole.
fn part_of(name: &str, object: &Bytes, part: Part) -> Result<Bytes, Fault> {
    let length = object.len() as u64;
    let range = match part {
        Part::All => 0..length,
        Part::Range(range) => range,
        Part::Last(bytes) => length.saturating_sub(bytes)..length,
    };
    if range.start > range.end
        || range.end > length
        || range.end - range.start > OBJECT_BYTES_MAX as u64
    {
        let what = format!("bytes {range:?} of {name}, which has {length}");
        return Err(Fault::TooShort(what));
    }
    let at = |offset| usize::try_from(offset).expect("within an object in memory");
    Ok(object.slice(at(range.start)..at(range.end)))
}
