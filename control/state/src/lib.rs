//! metad's replicated state machine: the records of the cluster, and how each command changes them.
//!
//! [`apply`](apply::apply) is total and deterministic: the same commands in the same order give the same [`State`],
//! replies and [`Change`]s on every member. It has no clock, no IO and no randomness: identities and times arrive
//! inside the [`Envelope`]. Referential checks happen here and nowhere else; a command that fails them changes nothing
//! and is answered with a [`Refusal`] that names the thing, the value and the remedy.
//!
//! The modules are layered, and each imports only those before it: [`model`], [`query`], [`placement`],
//! [`apply`](mod@apply).

mod adoption;
pub mod apply;
pub mod command;
mod data_path;
pub mod desired_state;
mod durable_checksums;
#[doc(hidden)]
pub mod fixtures;
pub mod fsck;
mod guesses;
mod held;
mod indexes;
pub mod inventory;
pub mod limits;
pub mod model;
mod new_volume;
pub mod placement;
mod pool;
pub mod query;
pub mod refusal;
mod reservation;
mod revision;
mod s3_replica;
mod schedule;
mod security;
mod sequence;
mod shared_buckets;
mod slice_reports;
mod stride;
pub mod table;
mod wire;
mod wording;

pub use adoption::{AdoptedBackups, AdoptedSlice, Adoption, LeftoverSlice, RecoveryChange};
pub use apply::{
    Woken, apply, apply_and_wake, apply_restore, check_adoption, check_io_limits, check_labels_of,
    check_name, check_slice_replacement, list_names, preview_pool_change, preview_widening,
    recreation_obstacle, unfinished_remedy,
};
pub use command::{
    AttachGrant, Change, ClientId, Command, Envelope, EventRecord, NewHost, NewServer,
    NewSpaceLimits, NewStore, NewVolume, PairEvent, Replication, Reply, RollbackEvent,
    ScheduleEvent, SliceAddress, SnapshotEvent, StaleAcceptance, Subject, VmRequest, VolumeChange,
    VolumeEvent,
};
pub use data_path::{DataPathPolicy, ReadNumbers, RevokedCertificate, SliceAccess};
pub use desired_state::{
    DesiredAttachment, DesiredOfflineResilver, DesiredSlice, PairRole, SliceParent, StoreAddress,
    VmAttachment,
};
pub use durable_checksums::DurableChecksums;
pub use fsck::{Finding, fsck};
pub use guesses::{GuessedRange, Guesses, HeadGuesses};
pub use held::{FoundMembers, HOLDS_SINCE, HeldImage, HeldReport, HoldState, SliceHold};
pub use indexes::{SliceKey, VolumeKey};
pub use model::{
    AdminState, Approval, Attachment, Backups, CLIENTD_NQN_PREFIX, Cluster, Content,
    DISCOVERED_SNAPSHOT_PREFIX, DesiredMember, Destination, Domain, Host, HostId, InstantRestore,
    InventoryCheck, OfflineResilver, Origin, Pair, PairHost, Phase, READER_HOST_NQN_PREFIX,
    Rollback, STORAGED_HOST_NQN_PREFIX, Server, SetId, Slice, Snapshot, SpaceLimits, State, Store,
    StrideSet, Trash, Volume, reader_host_nqn, storaged_host_nqn,
};
pub use pool::Pool;
pub use refusal::{Refusal, RefusalCode};
pub use reservation::Reservation;
pub use revision::{GuardedChange, Revision};
pub use s3_replica::{S3Backup, S3Check, S3Replica, bucket_of_address};
pub use schedule::{
    Retention, RunOutcome, RunRecord, Schedule, ScheduleAction, Selector, SnapshotOwner, Timing,
    unnamed_schedule,
};
pub use security::{
    Certificate, Identity, KeyId, NewIdentity, Revocation, Role, Security, SecurityChange,
    SecurityMode, WireMode,
};
pub use sequence::Sequence;
pub use shared_buckets::{Sealed, SharedBucket, SharedBuckets};
pub use slice_reports::{CorruptSlice, SliceCounters};
pub use stride::{StrideMode, Widening, WideningEffect};

// `test/commands.rs` is shared with the tests of the other control crates, so it uses this name.
#[cfg(test)]
extern crate self as control_state;
#[cfg(test)]
mod test;
