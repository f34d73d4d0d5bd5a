//! The interface between the replication core and its shell: the events that go in and the effects that come out.
//!
//! Data never passes through the core. A [`Payload`] only names bytes that the shell holds.

pub use slice::{Fault, SliceStatus, Stamp};

use super::members::{Members, Position};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotStep, VolumeGenerations};
use shardmap::grant::{Equal, StoreFindings};
use shardmap::map::VolumeMap;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, Lba, MembershipSeq, Moment, REGION_BLOCKS,
    RegionIndex, ReplicaId,
};
use std::collections::BTreeMap;

/// The part of metad's attach grant that the core needs.
#[derive(Clone, Debug)]
pub struct Grant {
    pub map: VolumeMap,
    pub epoch: Epoch,
    /// The version of the membership.
    pub seq: MembershipSeq,
    pub isr: Members,
    /// Whether the membership is known to be the newest. It is false after a disaster restore of metad, and the stamps
    /// on the stores then decide.
    pub verified: bool,
    /// Members that the operator or metad has declared lost. The client does not wait for them.
    pub declared_lost: Members,
    /// `Some` if the application or device outlived the previous client. Lists the incarnations under which the members
    /// hold every acknowledged write ([`Effect::SaveTakeoverState`]). A member that is not listed, or has another
    /// incarnation, may have lost writes.
    pub takeover: Option<BTreeMap<Position, Incarnation>>,
    /// The report of the previous client's [`Effect::Released`], if metad has granted no other epoch since.
    pub equal: Option<Equal>,
    /// The head and the snapshots, as recorded by metad.
    pub generations: VolumeGenerations,
}

/// The ID of a host request. The shell assigns it, and it is unique among the outstanding requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// The ID of a command to a store. The core assigns IDs in ascending order and never reuses one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

impl slice::id_map::Id for OpId {
    fn number(self) -> u64 {
        self.0
    }
}

impl slice::id_map::Id for CommandId {
    fn number(self) -> u64 {
        self.0
    }
}

/// The ID of a copy buffer in the shell. The core assigns it and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId(pub u64);

/// The ID of a membership request to metad, assigned by the core. A retried request keeps its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The buffer that a read fills or a write sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A part of the host request's buffer.
    Host {
        op: OpId,
        /// The offset from the start of the buffer, in blocks.
        first_block: u32,
    },
    /// A copy buffer. The shell allocates it for the read and keeps it until [`Effect::DropCopy`]. A write sends the
    /// part that holds its range.
    Copy(CopyId),
    /// A part of a buffer that [`Effect::Retain`] has retained.
    Retained {
        /// The number of such effects before that one.
        buffer: u64,
        /// The offset from the start of the buffer, in blocks.
        first_block: u32,
    },
    /// A temporary buffer for a read whose data is not needed. If none is free, the read ends in [`Fault::NoSpace`].
    Discard,
}

impl Payload {
    /// Returns the part of a request's buffer that corresponds to a part of its range.
    pub(super) fn of_host(op: OpId, range: BlockRange, part: BlockRange) -> Self {
        let first_block = part.start().0 - range.start().0;
        let first_block = u32::try_from(first_block).expect("bounded");
        Self::Host { op, first_block }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostOpKind {
    Read(BlockRange),
    Write {
        range: BlockRange,
        fua: bool,
    },
    Flush,
    Zero {
        range: BlockRange,
        /// The space may be freed, as for a discard or a write-zeroes without NOUNMAP.
        deallocate: bool,
        fua: bool,
    },
    /// Records one block as lost. It is replicated like a write with FUA.
    MarkLost(BlockRange),
    /// Finds the blocks in a window of regions that may differ from an earlier snapshot. Only a view can name such a
    /// snapshot.
    Changes {
        /// The first region of the window, which is [`PRESENCE_REGIONS`](crate::limits::PRESENCE_REGIONS) regions long.
        from: RegionIndex,
        /// The earlier snapshot. Zero stands for an empty volume, in which every block reads as zeroes.
        after: Generation,
    },
}

pub type Command = slice::Command<Payload, Payload>;
pub type Answer = slice::Response<PresentBlocks>;

/// The blocks that were found in a window of regions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PresentBlocks {
    pub blocks: BlockSet,
    /// The part of `blocks` that is known to read as zeroes, because it was discarded or zeroed.
    pub zeroed: BlockSet,
    /// The first region after the window that may have such blocks, or `None` if no region has any.
    pub next: Option<RegionIndex>,
}

impl PresentBlocks {
    /// Returns the blocks that may hold data.
    pub fn data(&self) -> BlockSet {
        let mut data = self.blocks.clone();
        data.subtract(&self.zeroed);
        data
    }
}

impl From<slice::Presence> for PresentBlocks {
    fn from(presence: slice::Presence) -> Self {
        let mut zeroed = BlockSet::new();
        let base = u64::from(presence.from.0) * u64::from(REGION_BLOCKS);
        zeroed.insert_relative(Lba(base), &presence.zeroed);
        Self {
            zeroed,
            next: presence.next,
            blocks: presence.into(),
        }
    }
}

/// Builds the command that asks which blocks in the regions of `range` were written after generation `after` and up to
/// generation `upto`. For a clone, the answer includes the blocks of its parents.
pub(super) fn presence_of(range: BlockRange, after: Generation, upto: Generation) -> Command {
    let mut regions = range.regions();
    Command::ReadPresence {
        from: regions.next().expect("never empty"),
        regions: 1 + u32::try_from(regions.count()).expect("few"),
        after,
        upto,
        with_parents: true,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// metad has recorded the change. The fields are the current membership.
    Committed {
        seq: MembershipSeq,
        isr: Members,
    },
    /// metad rejected the change, because the request was based on another version. The fields are the current
    /// membership.
    Stale {
        seq: MembershipSeq,
        isr: Members,
    },
    Fenced,
    /// It is unknown whether metad has recorded the change.
    Unknown,
}

/// The core's timers. At most one of each is armed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// The attach timeout. Members that have not opened by now are removed.
    Attach,
    /// The grace period of a member without a session has expired.
    Grace(Position),
    /// Retry opening the slice.
    Reopen(Position),
    Metad,
    /// The resilver may continue, for example because its throttle allows the next copy.
    Resilver,
    /// Reconciliation may continue.
    Reconcile,
    /// Settle the recent writes.
    Settle,
    /// Flush the writes that have been retained for a whole period.
    Retained,
    /// Asks the stores that have changed for their open IDs.
    History,
    /// Check whether write-intent bits can be cleared.
    Stable,
    /// Check whether a member is slow.
    Slow,
    /// Probe a slow store, or stop reporting it.
    Probe,
    /// Check whether reads are late.
    LateReads,
    /// Retry a snapshot that was blocked.
    Snapshot,
    /// The timeout for holding writes during a group snapshot.
    Hold,
    /// A release stops waiting for a pending snapshot.
    Release,
    /// Check whether metad still lists a snapshot that an out-of-sync store has dropped.
    Dropped,
    /// Ask the members whether they have space.
    Space,
    /// Retry the writes that wait for space. Only a [`SpaceQueue`](super::SpaceQueue) needs it.
    SpaceRetry,
    /// Check the deadlines and retries of a view.
    View,
}

#[derive(Clone, Debug)]
pub enum Event {
    /// Starts the state machine. It is the first event and is sent once.
    Start,
    /// The connection to the store's server is up, so commands can be sent.
    PathUp(Position),
    /// The store's server runs on this machine. Follows [`Event::PathUp`], and holds for that connection.
    PathIsLocal(Position),
    /// The paths to these stores, which share a server, were lost together. Every command that was outstanding on them
    /// has ended and will get no [`Event::Done`].
    PathLost(Members),
    /// The server of these stores has announced its stop. It should keep serving while
    /// [`Replicator::delays_stop`](super::Replicator::delays_stop) returns true for one of them.
    Stopping(Members),
    Done {
        command: CommandId,
        result: Result<Answer, Fault>,
    },
    Host {
        op: OpId,
        what: HostOpKind,
    },
    Metad {
        request: RequestId,
        verdict: Verdict,
    },
    /// A timer has expired. It may fire late, but never early.
    Timer(Timer),
    /// metad's generations have changed, because a snapshot was created or deleted. Duplicate and outdated updates are
    /// ignored.
    Generations(VolumeGenerations),
    /// The volume has grown to this size on every store. A size below the current one is ignored.
    Grown {
        size_blocks: u64,
    },
    /// metad's assignment of stores to replica slots, and the stores that the volume is moving away from.
    ReplicaSlots {
        /// The volume map. Its size is ignored.
        map: VolumeMap,
        /// The stores that are to leave the volume.
        leaving: Members,
        /// See [`Config::min_in_sync`](super::Config::min_in_sync). Zero leaves it unchanged.
        min_in_sync: u8,
    },
    /// Makes the completed writes durable, without a host request. Ends in [`TraceEvent::Synced`] with this number, unless
    /// the attachment ends first.
    Sync(u64),
    /// Changes [`Config::remove_slow`](super::Config::remove_slow).
    RemoveSlow(bool),
    /// The disk of a member may have been reverted or replaced, without a loss of the connection.
    CheckMembers,
    /// This many volumes are resilvering with the same buffers and connections, including this one.
    Resilvers(usize),
    /// The operation of [`Intent::Rewrite`](super::Intent::Rewrite) has flushed its last write. The next flush completes
    /// when no member records the operation any longer.
    Finished,
    /// Finishes the outstanding requests and releases the volume.
    Detach,
    /// Like `Detach`, but for a switchover: it keeps the write-intent bits, and ends in [`Effect::Released`] unless the
    /// device fails. It is an ordinary `Detach` if the volume is not serving.
    Release,
    /// Releases the volume at once, as a crash would. Outstanding writes may or may not have been applied, and the
    /// write-intent bits cover their regions.
    Abandon,
    /// Fails the device, because metad has ended its attachment.
    Fence,
    /// The process is about to exit. Holds back new requests and clears the write-intent bits, if that is allowed now.
    /// Ends in [`TraceEvent::ReadyToExit`]. It is ignored while requests are already being held back.
    PrepareExit,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Keep a connection to this store's server, and report when it comes up or is lost.
    Connect(Position),
    /// The path is no longer needed. No command is in flight on it.
    Disconnect(Position),
    /// Send a command. It ends in [`Event::Done`] or [`Event::PathLost`].
    Send {
        command: CommandId,
        to: Position,
        what: Command,
    },
    /// End a host read with any fault as soon as its buffer is free, unless the store answers first.
    CancelRead(CommandId),
    Complete {
        op: OpId,
        result: Result<(), HostFault>,
    },
    /// The result of a request for changed blocks. The request's completion follows.
    Found {
        op: OpId,
        found: PresentBlocks,
    },
    /// The copy buffer is not needed any more.
    DropCopy(CopyId),
    /// Keep the data of this write beyond its completion, as the next [`Payload::Retained`].
    Retain {
        op: OpId,
        /// The write completes only when its buffer is released.
        waits: bool,
    },
    /// The retained buffers with lower numbers are not needed any more.
    ReleaseRetained {
        before: u64,
    },
    /// Ask metad to record a new in-sync set. The answer is [`Event::Metad`].
    AskMetad {
        request: RequestId,
        seq: MembershipSeq,
        isr: Members,
    },
    /// Ask metad to record the membership that the stores have confirmed. The answer is [`Event::Metad`].
    AskVerify {
        request: RequestId,
        seq: MembershipSeq,
        /// The newest membership version and the generations that were found on the stores.
        found: StoreFindings,
        isr: Members,
    },
    /// Save the takeover state for [`Grant::takeover`] where it survives a restart of the process but not a reboot. An
    /// outdated copy is safe, because it only trusts fewer members.
    SaveTakeoverState(BTreeMap<Position, Incarnation>),
    /// Arm a timer, replacing an earlier one of the same name.
    Arm {
        timer: Timer,
        at: Moment,
    },
    Attached,
    /// The attach has failed. This is the last effect.
    AttachFailed(AttachFault),
    /// Everything is flushed and closed. This is the last effect.
    Detached,
    /// Every acknowledged write is durable on every member. This is the last effect.
    Released(Option<Equal>),
    /// The device must fail: every request ends with an error from now on.
    Failed(FailReason),
    Progress(Progress),
    /// Report the progress of a snapshot to metad. The completion is reported again if metad turns out not to have
    /// recorded it.
    Snapshot(Generation, SnapshotStep),
    /// A state transition, for the log, the tests and trace validation.
    Trace(TraceEvent),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostFault {
    #[error("every replica reports a medium error")]
    Medium,
    #[error("the store of a replica is full")]
    NoSpace,
    #[error("the range is outside the volume or too large")]
    Range,
    #[error("a snapshot is read-only")]
    ReadOnly,
    #[error("the device has failed")]
    Failed,
    #[error("the volume is not attached")]
    NotAttached,
}

/// Why a volume could not be attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachFault {
    #[error("a newer attachment holds the volume")]
    Fenced,
    /// Some shard has no in-sync store that answers. At least one of these stores is needed.
    #[error("no in-sync store answers; at least one of the stores at positions {0} is needed")]
    StoresNeeded(Members),
    /// These are all in-sync stores of some shard, and each has lost acknowledged writes.
    #[error("every in-sync store of a shard is blank, or has older data than metad has recorded")]
    Outdated(Members),
    /// Members do not answer and may not be removed ([`super::Config::may_shrink`]).
    #[error("the in-sync stores at positions {0} do not answer, and the attach must wait for them")]
    MembersOffline(Members),
    /// metad was restored from a backup, and the volume has since gained stores that metad does not know. These are the
    /// known stores that may be in the same shard groups.
    #[error(
        "metad was restored from a backup and does not know the stores that the volume gained since; they may \
         have newer data"
    )]
    UnknownStores(Members),
    #[error("the membership in metad changed unexpectedly during this attachment")]
    Membership,
    /// A store has a newer membership or newer snapshots than metad.
    #[error(
        "metad knows an older membership or fewer snapshots than the stores: it has lost part of its \
         history"
    )]
    MetadBehind,
    /// The slices have this many blocks, which is more than a restored metad granted (rule T12).
    #[error(
        "the volume was grown to {} bytes after the backup that metad was restored from; it is attached again at \
         that size. If this repeats, run `ubsctl upgrade finish`",
        .0 * u64::from(shardmap::units::BLOCK_BYTES)
    )]
    Grown(u64),
    /// The stamps show a restored metad that an operation did not finish (rule U10).
    #[error(
        "the volume may have partial contents, because a rollback, import or restore did not finish; see `ubsctl \
         volume explain`. If this repeats, run `ubsctl upgrade finish`"
    )]
    Unfinished,
    /// The application or device outlived the previous client, and some shard has no in-sync store that is known to
    /// hold every acknowledged write.
    #[error("every in-sync store of a shard restarted and may have lost unflushed writes")]
    DataLost,
    #[error("the volume was detached before the attach finished")]
    Detached,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailReason {
    #[error("a newer attachment holds the volume, or metad has ended this one")]
    Fenced,
    #[error(
        "every in-sync store of a shard has lost writes that this host cannot send again: it restarted before a flush, or \
         its disk was reverted"
    )]
    DataLost,
    #[error("the membership in metad changed unexpectedly during this attachment")]
    Membership,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub store: ReplicaId,
    /// The generation that is being copied to the store: a snapshot or the head.
    pub generation: Generation,
    /// The current estimate of the total bytes to copy or compare.
    pub bytes_total: u64,
    pub bytes_done: u64,
    /// The recent rate at which `bytes_done` grows.
    pub bytes_per_s: u64,
}

/// The record of a finished resilver, for the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resilvered {
    pub store: ReplicaId,
    /// The bytes that the store had missed, as known at the start, without those that were found equal.
    pub bytes_missed: u64,
    pub bytes_moved: u64,
    /// The time from the start of the resilver until metad committed the join.
    pub duration_ms: u64,
}

/// The replication state of one store of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    /// In the in-sync set, with an open session.
    InSync,
    /// In the in-sync set, currently without a session.
    Disconnected,
    /// In the in-sync set, but it has lost unflushed writes and is about to be removed.
    Suspect,
    /// Not in the in-sync set.
    Out,
    /// Not in the in-sync set, and being resilvered.
    Resilvering,
}

/// A state transition. The names follow `ReplicatedShard.tla` where the model has a matching action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceEvent {
    /// A session began. Model: `Open`.
    Open {
        store: ReplicaId,
        incarnation: Incarnation,
    },
    /// A session ended. Model: `ConnBreak`.
    ConnBreak {
        store: ReplicaId,
    },
    /// A store lost writes it had acknowledged.
    Suspect {
        store: ReplicaId,
        /// The incarnation that acknowledged the writes.
        was: Incarnation,
        now: Incarnation,
    },
    /// A member that lost its cache has received the unflushed writes again.
    Resent {
        store: ReplicaId,
        blocks: u64,
    },
    /// A member has failed one of those writes.
    ResendFailed {
        store: ReplicaId,
        fault: Fault,
    },
    /// The client asked metad for a smaller in-sync set. Model: `Propose`.
    Propose {
        isr: Members,
    },
    /// The client asked metad for a larger in-sync set. Model: `Join`.
    Join {
        store: ReplicaId,
        isr: Members,
    },
    /// The client learned that metad has recorded a membership. Model: `Learn`.
    Learn {
        seq: MembershipSeq,
        isr: Members,
    },
    /// The newest membership was found on the stores. Model: `Verify`.
    Verify {
        seq: MembershipSeq,
        isr: Members,
    },
    /// A store delays writes that the other members have completed.
    Slow {
        store: ReplicaId,
    },
    /// A slow store is fast again, or has lost its connection.
    NoLongerSlow {
        store: ReplicaId,
    },
    /// A member has refused a write for lack of space.
    Full {
        store: ReplicaId,
    },
    /// A full member has space again.
    NoLongerFull {
        store: ReplicaId,
    },
    /// Read repair rewrote blocks that a member could not read.
    Repaired {
        store: ReplicaId,
        lba: Lba,
        blocks: u32,
    },
    /// Reconciliation overwrites blocks on a member, because they are bad or differ from those of the source.
    Differed {
        store: ReplicaId,
        /// The first such block of the vote.
        lba: Lba,
        blocks: u32,
    },
    /// A request, a snapshot or a resilver needs doubtful blocks that this offline store can verify. Emitted once for
    /// each store in a reconciliation.
    AwaitsStore {
        store: ReplicaId,
        /// The time until the client guesses.
        left_ms: u64,
    },
    /// The target of a copy has recorded a block as lost, because no source can read it.
    Lost {
        store: ReplicaId,
        lba: Lba,
        generation: Generation,
    },
    /// A snapshot or a resilver has ended the vote on blocks that no member can read or record as lost. The replicas
    /// keep different versions of them.
    LeftUndecided {
        /// The first such block of the vote.
        lba: Lba,
        blocks: u32,
        generation: Generation,
    },
    /// A member holds the current stamp. Model: `Stamp`.
    Stamp {
        store: ReplicaId,
    },
    /// The volume serves IO. Model: `Establish`.
    Establish {
        /// The number of regions with blocks that must be reconciled before they are read.
        regions: u64,
    },
    /// All blocks are equal on all members. Model: `Reconciled`.
    Reconciled,
    /// A resilver began. Model: `StartRs`.
    StartRs {
        store: ReplicaId,
    },
    /// The set of blocks that the resilver target has missed is known.
    Planned {
        store: ReplicaId,
        bytes_missed: u64,
        /// The resilver or its catch-up continues at the previous holder's resume point (rule S11).
        is_resumed: bool,
    },
    /// Everything is copied and the target is being flushed. Model: `RsFlush`.
    RsFlush {
        store: ReplicaId,
    },
    /// The resilver was aborted. Model: `DropRs`.
    DropRs {
        store: ReplicaId,
    },
    Resilvered(Resilvered),
    /// Write-intent bits were cleared on all stores. Model: `Stable`.
    Stable,
    /// Answers [`Event::Sync`].
    Synced(u64),
    /// The process may exit. Answers [`Event::PrepareExit`]. Unless the write-intent bits were `cleared`, the next
    /// client compares their regions.
    ReadyToExit {
        cleared: bool,
    },
    /// New writes are tagged with this generation, because every required store has begun it.
    HeadBegun {
        head: Generation,
    },
    /// All writes of a snapshot are durable. The stores are now told to complete it.
    SnapshotDurable {
        snapshot: Generation,
    },
    /// An out-of-sync store starts to receive the generations that it lacks.
    CatchUp {
        store: ReplicaId,
        /// The number of snapshots to copy to the store.
        snapshots: u32,
    },
    /// The snapshot catch-up of the store has stopped for now, and no resilver follows.
    DropCatchUp {
        store: ReplicaId,
    },
    /// A view starts or stops reading from this store.
    ViewSource {
        store: ReplicaId,
        /// Whether the store has the snapshot and answers.
        ready: bool,
    },
    /// An out-of-sync store now has the same contents for a snapshot as the members.
    CaughtUp {
        store: ReplicaId,
        snapshot: Generation,
    },
    /// A command was sent. Emitted only if [`super::Config::record_commands`] is set.
    Sent(CommandTrace),
    /// A store completed a command on the current session. Emitted only if [`super::Config::record_commands`] is set.
    Answered(CommandTrace),
}

/// The properties of a command that the TLA+ models describe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandTrace {
    pub store: ReplicaId,
    pub what: CommandKind,
    /// The blocks that the command covers, if any.
    pub range: Option<BlockRange>,
    /// Whether the command is a write that is durable on completion.
    pub durable: bool,
    /// The host request that the command belongs to. Inside the core this is its [`OpId`]; the shell replaces that with
    /// the ID that the host chose.
    pub request: Option<u64>,
}

/// The purpose of a command. The names follow the TLA+ models where possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// A part of a host's write. Model: `Land`, message `W`.
    Write,
    /// A flush of the whole slice. Model: `FlushStore`, message `F`.
    Flush,
    /// Reads all write-intent bits for a resilver. Model: `AskMarks`.
    Marks,
    /// Asks which blocks are present, for a resilver. Model: `AskPresence`.
    Presence,
    /// Reads the source of a resilver copy. Model: `CopyRead`.
    CopyRead,
    /// Writes a resilver copy to the target. Model: `CopyLand`.
    CopyWrite,
    /// Writes a reconciliation copy, which makes the replicas equal.
    ReconcileWrite,
    /// Declares the target's slice complete. Model: `Complete`.
    Complete,
    /// Clears the write-intent bits of idle regions. Model: message `M`.
    Stable,
}
