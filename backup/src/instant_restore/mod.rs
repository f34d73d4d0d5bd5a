//! Instant restore: a storage server fetches a backup into its slices while hosts already use the volume.
//!
//! ```text
//! a host waits for a block ──► its map page ──► the data around it ─┐   urgent requests
//!                                                                    ├─► the slice in its store
//! background: all map pages ──► the data that is still missing ─────┘   limited by the budget
//! ```
//!
//! The store refuses to read a block until it has the block, or knows that the backup has none there. After an error
//! the restore starts again, and the store reports what it still lacks. No deadline assumes a transfer rate: a request
//! fails only if it keeps failing.
//!
//! A server has one [`Restorer`], and runs [`Restorer::restore`] for each slice. All restores share one client per
//! bucket and one request budget, which the server's S3 slices use too.

mod budget;
mod clients;
mod error;
mod fetch;
mod requests;
mod slice;
mod status;
#[cfg(test)]
mod test;

pub(crate) use budget::Priority;
use bytes::Bytes;
pub(crate) use clients::Client;
pub use clients::{BucketFiles, Connector, Settings};
pub(crate) use error::Error;
pub use error::StoreError;
pub(crate) use requests::{RequestObserver, Requests};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba};
pub use slice::{Restorer, SystemClock};
pub use status::Statuses;
use std::ops::Range;

/// The slice that a backup is restored into.
pub trait Target {
    /// Announces that an attempt begins. The slice then repeats the reads that hosts are waiting for.
    fn begin(&self) -> impl Future<Output = Result<(), StoreError>>;

    /// Declares that the backup has exactly `blocks` in `range`. Returns those of them that the slice still lacks.
    fn declare(
        &self,
        range: Range<Lba>,
        blocks: BlockSet,
    ) -> impl Future<Output = Result<BlockSet, StoreError>>;

    /// Writes declared blocks of one extent. Writing a block again has no effect.
    fn write(&self, range: BlockRange, data: Bytes)
    -> impl Future<Output = Result<(), StoreError>>;

    /// Ends the restore. Fails unless every block is declared and written.
    fn finish(&self) -> impl Future<Output = Result<(), StoreError>>;

    /// Returns whether the slice was deleted, so that the restore must end.
    fn is_deleted(&self) -> impl Future<Output = bool>;
}
