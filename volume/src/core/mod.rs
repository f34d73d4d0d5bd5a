//! What clientd decides: one replication machine per volume, and a smaller one per snapshot that is read
//! ([`View`]).
//!
//! [`Replicator`] promises the rules of `docs/replication.md`; the caller owes it every [`Event`] that an
//! [`Effect`] asks for, exactly once, and never re-enters [`Replicator::step`]. `ReplicatedShard.tla` is its
//! model and the names are the same.
//!
//! It is the owner of parts, and each part's fields are private to its file or directory. What concerns one part
//! alone is a method of that part, which borrows the others that it needs. What has consequences elsewhere (a
//! session ends, a member is removed) is a method of the owner, in the file of the part where it begins.
//! So that file and this one import each other; there is no other circle.
//!
//! Where to begin: `close_session` in `replicas/sessions.rs` has what a lost session means for what is under way,
//! `try_ack` in `host_io.rs` and `check_ticket` in `flush.rs` acknowledge, `join` in `repair/resilver.rs` takes a
//! store in again, and `propose` in `membership/propose.rs` removes one.

pub mod event;

mod attach;
mod config;
mod detach;
mod empty_ranges;
mod flush;
mod host_io;
mod layout;
mod marks;
mod membership;
mod missed;
mod purpose;
mod range_lock;
mod repair;
mod replicas;
mod replicator;
mod seats;
mod snapshots;
mod step;
mod view;

pub use config::Config;
pub use event::{
    Answer, AttachFault, Command, CommandFacts, CommandId, CommandKind, CopyId, Effect, Event,
    FailReason, Fault, Grant, HostFault, HostWhat, OpId, Payload, PresentBlocks, Progress,
    RequestId, Resilvered, SliceFacts, Stamp, StoreState, Timer, TraceEvent, Verdict,
};
pub use slice::members::{self, Members, Position, STRIDE_MAX};
pub use step::Outbox;
pub use view::View;

use purpose::{CatchUpStep, CopyFor, FlushFor, PieceId, Purpose, ResilverStep, SessionStep};
use shardmap::units::{Epoch, Moment};
use step::Step;

/// ```text
/// New --> Attaching --> Serving --> Detaching --> Ended
///             |            |            |           ^
///             |            +--> Failed -+-----------|
///             +--------------------------------------
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    Attaching,
    Serving,
    Detaching,
    Failed,
    Ended,
}

/// The replication machine of one attached volume.
#[derive(Debug)]
pub struct Replicator {
    config: Config,
    epoch: Epoch,
    phase: Phase,
    now: Moment,
    /// Size and shards of the volume, and who has which seat.
    layout: layout::Layout,
    /// Who is to come and to leave.
    seats: seats::Seats,
    /// Each store: its session, commands under way, whether it is trusted, what it misses.
    replicas: replicas::Replicas,
    /// The in-sync set, changes of it that metad was asked for, and who was told.
    membership: membership::Membership,
    attach: attach::Attach,
    detach: detach::Detach,
    host: host_io::HostIo,
    /// The order of those that overlap, and of copies.
    lock: range_lock::RangeLock,
    flushes: flush::Flushes,
    /// Head and snapshots, and the one that is being made.
    snapshots: snapshots::Snapshots,
    /// Which regions have write-intent bits, and when these are cleared.
    marks: marks::Marks,
    /// Between replicas, for the three below and for read repair.
    copies: repair::Copies,
    /// Regions that may differ after a crash.
    reconcile: repair::reconcile::Reconcile,
    /// The store that is brought up to date; before that it is given the snapshots that it lacks.
    resilver: Option<repair::resilver::Resilver>,
    catch_up: Option<repair::catch_up::CatchUp>,
    kept: repair::kept::Kept,
}

#[cfg(test)]
mod test;
