//! The replication core, which performs no IO: one state machine per attached volume, and a smaller one per snapshot
//! that is being read ([`View`]).
//!
//! [`Replicator`] implements the rules of `docs/internals/replication.md`. The caller must deliver every [`Event`]
//! that an [`Effect`] asks for exactly once, and must never re-enter [`Replicator::step`]. `ReplicatedShard.tla` is its
//! model and uses the same names.
//!
//! The replicator consists of components, each with fields that are private to its file or directory. An operation that
//! concerns only one component is a method of that component, and borrows the others that it needs. An operation that
//! affects several, such as the end of a session or the removal of a member, is a method of the replicator in the file
//! of the component where it starts. That file and this one therefore import each other; there are no other import
//! cycles.
//!
//! Good places to start reading:
//!
//! * `close_session` in `replicas/sessions.rs` handles in-flight requests when a session is lost.
//! * `try_ack` in `host_io.rs` and `try_complete_flush` in `flush.rs` acknowledge writes and flushes.
//! * `join` in `repair/resilver.rs` adds a store to the in-sync set.
//! * `propose` in `membership/degrade.rs` removes one.

pub mod event;
pub mod latency;
pub(crate) mod renewal;

mod attach;
mod config;
mod detach;
mod empty_ranges;
mod equal;
mod flush;
mod former_member;
mod history;
mod host_io;
mod layout;
mod membership;
mod missed_blocks;
mod phase;
mod planned_stop;
mod purpose;
mod range_lock;
mod repair;
mod replica_slots;
mod replicas;
mod replicator;
mod retained_writes;
mod settle;
mod snapshots;
mod space_queue;
mod step;
mod store_history;
mod unsettled;
mod view;
mod write_intent;

pub use config::Config;
pub use event::{
    Answer, AttachFault, Command, CommandId, CommandKind, CommandTrace, CopyId, Effect, Event,
    FailReason, Fault, Grant, HostFault, HostOpKind, OpId, Payload, PresentBlocks, Progress,
    RequestId, Resilvered, SliceStatus, Stamp, StoreState, Timer, TraceEvent, Verdict,
};
pub use membership::Intent;
pub use retained_writes::BufferPressure;
pub use slice::members::{self, MEMBERS_MAX, Members, Position};
pub use space_queue::SpaceQueue;
pub use step::Outbox;
pub use view::View;

use phase::Phase;
use purpose::{CatchUpStep, CopyFor, FlushFor, PieceId, Purpose, ResilverStep, SessionStep};
use shardmap::units::{Epoch, Moment};
use step::Step;

/// The replication state machine of one attached volume.
#[derive(Debug)]
pub struct Replicator {
    config: Config,
    epoch: Epoch,
    phase: Phase,
    now: Moment,
    /// The size and shards of the volume, and the store in each replica slot.
    layout: layout::Layout,
    /// The stores that are joining or leaving the volume.
    replica_slots: replica_slots::ReplicaSlots,
    /// The state of each store: its session, its commands in flight, whether it is trusted, and the blocks it has
    /// missed.
    replicas: replicas::Replicas,
    /// The in-sync set, its pending change, and the members that are stamped with it.
    membership: membership::Membership,
    attach: attach::Attach,
    detach: detach::Detach,
    planned_stop: planned_stop::PlannedStop,
    host: host_io::HostIo,
    /// Orders overlapping host requests and copies.
    lock: range_lock::RangeLock,
    flushes: flush::Flushes,
    /// The completed writes that are not known to be durable.
    retained: retained_writes::RetainedWrites,
    /// The head, the snapshots, and the snapshot in progress.
    snapshots: snapshots::Snapshots,
    /// Which regions have write-intent bits, and when these are cleared.
    marks: write_intent::Marks,
    /// Copies between replicas, for reconciliation, resilver, snapshot catch-up and read repair.
    copies: repair::Copies,
    /// Whether [`Timer::Settle`] is armed.
    is_settle_armed: bool,
    /// The open IDs that earlier clients have seen.
    histories: history::Histories,
    /// Blocks that may differ after a crash.
    reconcile: repair::reconcile::Reconcile,
    /// The resilver in progress. Before it starts, `catch_up` copies the snapshots that the store lacks.
    resilver: Option<repair::resilver::Resilver>,
    catch_up: Option<repair::catch_up::CatchUp>,
    digest_check: repair::compare::DigestCheck,
    transfer: repair::transfer::Transfer,
    /// The number of resilvers that share the reactor. At least 1.
    resilvers: usize,
}

#[cfg(test)]
mod test;
