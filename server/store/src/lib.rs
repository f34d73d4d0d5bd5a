//! The storage engine. A *store* keeps parts of many volumes on one backing device or file. The part of one volume is
//! called a *slice*.
//!
//! [`core`] holds the logic (extent map, snapshots, journal, sessions, write-intent bits, checksums, crash recovery)
//! and performs no IO. The shell, `Store`, executes the core's effects on a [`reactor::Driver`].
//! `docs/internals/formats.md` describes the on-disk format.
//!
//! ```text
//! Store::open(io, (owner, index), &Path, cluster: Uuid, &mut Vec<StoreEvent>) -> Result<Store, StoreFault>
//! store.submit(io, StoreRequest, &mut Vec<StoreEvent>)
//! store.on_completion(io, Completion, &mut Vec<StoreEvent>)
//! store.stop(io, &mut Vec<StoreEvent>)                   // stops cleanly, then reports Stopped
//! store.scrub(io, ScrubPace)                             // starts the scrub; StoreEvent::Corrupt
//! store.slices() -> impl Iterator<Item = SliceState>     // for namespace lists
//! store.slice(Nsid) -> Option<SliceState>
//! store.usage() -> StoreUsage        store.counters() -> Counters
//! Store::prepare(&Path, &PrepareOptions) -> Result<StoreInfo, PrepareError>     // blocking
//! Store::inspect(&Path) -> Result<StoreInfo, PrepareError>                     // blocking
//! OfflineStore::open(&Path) -> Result<OfflineStore, StoreFault>                 // blocking, read-only
//! offline.verify(&mut FnMut(u64)) -> Verified                                   // blocking, read-only
//! offline.read_checked(Nsid, Generation, BlockRange, &mut [u8])                 // blocking; a state per block
//! Store::check(&Path) -> Result<OpenStatus, StoreFault>                         // blocking, fsck
//! ```
//! Every call that takes the event vector may append to it. The caller handles the events afterwards.

pub mod api;
mod buffers;
pub mod core;
pub mod counters;
pub mod hash;
pub mod limits;
mod offline;
pub mod prepare;
mod read_plan;
mod signature;
mod store;
mod sysfs_entry;
#[cfg(test)]
mod test;
mod torn_writes;

pub use crate::core::block_decisions::{
    AcceptedBlock, BlockDecisions, GuessedBlock, MovedBadBlock,
};
pub use crate::core::block_locations::BlockFault;
pub use crate::core::data_cursor::Cursor;
pub use crate::core::errors::{OffloadRefusal, OpenFault, StoreFault};
pub use crate::core::format::integrity_record::{GuessedRun, RetainedGuesses};
pub use crate::core::format::open_history::OpenIdMatch;
pub use crate::core::io::{LocalResponse, Response};
pub use crate::core::revert_detection::RevertCheck;
pub use crate::core::slice_usage::SliceUsage;
pub use crate::core::status::{
    BackupJob, BadBlock, FlattenProgress, Growth, GrowthFault, GuessChange, GuessUpdate,
    HealOutcome, HealSource, MetadataDamage, Offloaded, OpenStatus, Parent, SliceSpec, SliceState,
    Stamp, StoreUsage,
};
pub use api::{LocalOp, PrepareOptions, StoreEvent, StoreInfo, StoreOp, StoreReply, StoreRequest};
pub use buffers::SLOTS;
pub use counters::{Counters, DeviceCounters, ScrubCounters};
pub use offline::{BlockState, OfflineStore, Verdict, Verified, VerifiedMetadata};
pub use prepare::PrepareError;
pub use store::{ScrubPace, Store};
pub use sysfs_entry::SysfsEntry;
