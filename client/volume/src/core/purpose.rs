//! Defines the tags that record why the client issued each store command, copy between replicas or flush, for example
//! for a host request or a resilver. When the operation completes, its tag selects the handler.

use super::event::{CommandKind, CopyId, OpId};
use shardmap::units::{Generation, MembershipSeq, RegionIndex};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Session(SessionStep),
    Stamp(MembershipSeq),
    /// Measures a journal write by repeating the stamp that the store holds.
    StampProbe,
    /// Records in the store's stamp that its resilver has begun.
    ResilverRecord,
    /// Measures the latency of a read.
    ReadProbe,
    HostRead(PieceId),
    HostWrite(PieceId),
    /// Repeats a retained write on a member that has lost its cache.
    Resend,
    Flush,
    CopyRead(CopyId, CopyFor),
    CopyWrite(CopyId, CopyFor),
    /// The commands of a vote. They hold the number of its round.
    Inspect(u64),
    Confirm(u64),
    Settle,
    /// Reads the store's open ID, or leaves those of the other stores on it.
    History,
    /// Asks what a store may have missed. Holds the number of the query.
    Changed(u64),
    /// A digest for comparing data that a target already has. Holds the number of the comparison.
    DigestCheck(u64),
    Resilver(ResilverStep),
    CatchUp(CatchUpStep),
    /// Begins the new head on a member, for a snapshot.
    Begin(Generation),
    Seal(Generation),
    /// Takes a tick for clearing write-intent bits. Holds the number of the pass.
    Tick(u64),
    ClearMarks(u64),
}

/// The ID of the part of a host request that lies in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PieceId {
    pub(super) op: OpId,
    pub(super) index: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionStep {
    Open,
    Status,
    History,
    Generations,
    Unflushed,
    Marks,
    Recent,
    /// Checks that the store is alive.
    Ping,
    Close,
}

/// A resilver's command to its target or to a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResilverStep {
    Marks,
    Presence(RegionIndex),
    AddMarks,
    /// Completes on the target a snapshot that the members completed during the resilver.
    Seal(Generation),
    Complete,
    /// Asks whether the target has dropped the deleted snapshots that it did not receive.
    Generations,
}

/// A command of the snapshot catch-up, which copies missed snapshots to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUpStep {
    Begin(Generation),
    Presence(RegionIndex),
    Seal(Generation),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyFor {
    Resilver,
    /// Copies snapshot data. It needs no lock, because the host does not write there.
    CatchUp,
    /// Durable on completion. Its vote holds the lock.
    Reconcile,
    /// Durable on completion. It queues for its lock like a write.
    Repair,
}

impl CopyFor {
    pub(super) const fn is_durable(self) -> bool {
        match self {
            Self::Resilver | Self::CatchUp => false,
            Self::Reconcile | Self::Repair => true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushFor {
    Host(OpId),
    Reconcile,
    Sync(u64),
    /// Releases the retained writes.
    Retained,
    Resilver,
    Marks,
    Snapshot,
    CatchUp,
    Detach,
}

impl Purpose {
    pub(super) const fn is_read(self) -> bool {
        matches!(self, Self::HostRead(_) | Self::CopyRead(..))
    }

    /// Returns the kind of this command in the TLA+ models, if they describe it.
    pub(super) fn kind(self) -> Option<CommandKind> {
        match self {
            Self::HostWrite(_) => Some(CommandKind::Write),
            Self::Flush => Some(CommandKind::Flush),
            Self::Resilver(ResilverStep::Marks) | Self::Changed(_) => Some(CommandKind::Marks),
            Self::Resilver(ResilverStep::Presence(_)) => Some(CommandKind::Presence),
            Self::Resilver(ResilverStep::Complete) => Some(CommandKind::Complete),
            Self::CopyRead(_, CopyFor::Resilver) => Some(CommandKind::CopyRead),
            Self::CopyWrite(_, CopyFor::Resilver) => Some(CommandKind::CopyWrite),
            Self::CopyWrite(_, CopyFor::Reconcile) => Some(CommandKind::ReconcileWrite),
            Self::ClearMarks(_) => Some(CommandKind::Stable),
            Self::Session(_)
            | Self::Stamp(_)
            | Self::StampProbe
            | Self::ResilverRecord
            | Self::ReadProbe
            | Self::HostRead(_)
            | Self::Resend
            | Self::CopyRead(..)
            | Self::CopyWrite(..)
            | Self::Inspect(_)
            | Self::Confirm(_)
            | Self::Settle
            | Self::History
            | Self::DigestCheck(..)
            | Self::Resilver(_)
            | Self::CatchUp(_)
            | Self::Begin(_)
            | Self::Seal(_)
            | Self::Tick(_) => None,
        }
    }
}
