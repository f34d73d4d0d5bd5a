//! The vocabulary between the replication core and its shell: what happens, what is to be done.
//!
//! Payload never passes through: a [`Payload`] names bytes that the shell holds.

pub use slice::{Fault, SliceFacts, Stamp};

use super::members::{Members, Position};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotStep, VolumeGenerations};
use shardmap::grant::Found;
use shardmap::map::VolumeMap;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, Lba, MembershipSeq, Moment, RegionIndex, StoreId,
};
use std::collections::BTreeMap;

/// What the core needs of metad's answer to an attach.
#[derive(Clone, Debug)]
pub struct Grant {
    pub map: VolumeMap,
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: Members,
    /// The membership is the newest there is. Otherwise (after a disaster restore of metad) the
    /// stores' stamps decide.
    pub verified: bool,
    /// Members that are lost, as people or metad say: nobody waits for them.
    pub given_up: Members,
    /// `Some` if what is above the volume has outlived our predecessor: the incarnations under
    /// which members hold all that was acknowledged ([`Effect::Remember`]). Members that are
    /// missing here, or have another incarnation, may lack some of it.
    pub survived: Option<BTreeMap<Position, Incarnation>>,
    /// Head and snapshots, as metad has them.
    pub generations: VolumeGenerations,
}

/// A host request, minted by the shell, unique while it is outstanding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// A command to a store, minted by the core in ascending order, never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// A copy buffer of the shell, minted by the core, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId(pub u64);

/// A membership request to metad, minted by the core. A repeated request keeps its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Which bytes a read fills or a write takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A window of the host request's buffer.
    Host {
        op: OpId,
        /// Blocks from the start of its buffer.
        first_block: u32,
    },
    /// The whole copy buffer, allocated by the shell at the read and kept until
    /// [`Effect::DropCopy`].
    Copy(CopyId),
}

impl Payload {
    /// The part of a request's buffer for a part of its range.
    pub(super) fn of_host(op: OpId, range: BlockRange, part: BlockRange) -> Self {
        let first_block = part.start().0 - range.start().0;
        let first_block = u32::try_from(first_block).expect("bounded");
        Self::Host { op, first_block }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostWhat {
    Read(BlockRange),
    Write {
        range: BlockRange,
        fua: bool,
    },
    Flush,
    Zero {
        range: BlockRange,
        /// Space may be given back (discard; write zeroes without NOUNMAP).
        deallocate: bool,
        fua: bool,
    },
    /// Which blocks of some regions may differ from an earlier snapshot. Only views can name such a snapshot.
    Changes {
        /// First region; as many as [`PRESENCE_REGIONS`](crate::limits::PRESENCE_REGIONS).
        from: RegionIndex,
        /// The earlier snapshot; zero: one in which everything reads as zeroes.
        after: Generation,
    },
}

pub type Command = slice::Command<Payload, Payload>;
pub type Answer = slice::Answer<PresentBlocks>;

/// The blocks that were found in a window of regions.
#[derive(Clone, Debug, PartialEq)]
pub struct PresentBlocks {
    pub blocks: BlockSet,
    /// The first region after the window that may have such blocks, or `None` if no region has any.
    pub next: Option<RegionIndex>,
}

impl From<slice::Presence> for PresentBlocks {
    fn from(presence: slice::Presence) -> Self {
        Self {
            next: presence.next,
            blocks: presence.into(),
        }
    }
}

/// Asks which blocks of the regions of `range` were written after one generation and up to another, a clone's parents included.
pub(super) fn presence_of(range: BlockRange, after: Generation, upto: Generation) -> Command {
    let mut regions = range.regions();
    Command::ReadPresence {
        from: regions.next().expect("never empty"),
        regions: 1 + u32::try_from(regions.count()).expect("few"),
        after,
        upto,
        shown: true,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Recorded; the membership now.
    Committed {
        seq: MembershipSeq,
        isr: Members,
    },
    /// Not recorded because the request was based on another version; the membership now.
    Stale {
        seq: MembershipSeq,
        isr: Members,
    },
    Fenced,
    /// Nobody knows whether it was recorded.
    Unknown,
}

/// The core's alarms; at most one of each is armed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Members that have not opened by now are removed.
    Attach,
    /// A member without a session has had its time.
    Grace(Position),
    /// Try to open the slice again.
    Reopen(Position),
    Metad,
    /// The resilver may spend again.
    Resilver,
    /// Look whether marks can be cleaned.
    Stable,
    /// Look whether a member is slow.
    Slow,
    /// Go on with a snapshot that could not go on.
    Snapshot,
    /// Writes have waited for other volumes long enough.
    Hold,
    /// Look after what a view waits for.
    View,
}

#[derive(Clone, Debug)]
pub enum Event {
    /// Begin; once, first.
    Start,
    /// A path to the store's server is up: commands can be sent.
    PathUp(Position),
    /// The paths to these stores, which share a server, are gone at once. Every command outstanding
    /// on them has ended and gets no [`Event::Done`] any more.
    PathLost(Members),
    Done {
        command: CommandId,
        result: Result<Answer, Fault>,
    },
    Host {
        op: OpId,
        what: HostWhat,
    },
    Metad {
        request: RequestId,
        verdict: Verdict,
    },
    /// An alarm. May come late, never early.
    Timer(Timer),
    /// metad has other generations now: a snapshot was made or deleted. What is known already, or
    /// older, is ignored.
    Generations(VolumeGenerations),
    /// The volume has so many blocks now, on every store. Fewer than it had are ignored.
    Grown {
        size_blocks: u64,
    },
    /// metad has these stores in these seats, and the volume moves away from some.
    Seats {
        /// Its size does not count.
        map: VolumeMap,
        /// Those that are to leave.
        leaving: Members,
        /// See [`Config::min_in_sync`](super::Config::min_in_sync); 0: as it was.
        min_in_sync: u8,
    },
    /// Finish what is outstanding and let go of the volume.
    Detach,
    /// Let go of the volume at once, as a crash would: what is outstanding may be done or not, and the marks
    /// say where.
    Abandon,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Keep a path to this store's server and report it.
    Connect(Position),
    /// The path is not needed any more; nothing is under way on it.
    Disconnect(Position),
    /// Send a command; answered by [`Event::Done`] or covered by [`Event::PathLost`].
    Send {
        command: CommandId,
        to: Position,
        what: Command,
    },
    Complete {
        op: OpId,
        result: Result<(), HostFault>,
    },
    /// What a request for changes has found; its completion follows.
    Found {
        op: OpId,
        found: PresentBlocks,
    },
    /// The copy buffer is not needed any more.
    DropCopy(CopyId),
    /// Ask metad to record a new in-sync set; answered by [`Event::Metad`].
    AskMetad {
        request: RequestId,
        seq: MembershipSeq,
        isr: Members,
    },
    /// Ask metad to record the membership that the stores have confirmed; answered by
    /// [`Event::Metad`].
    AskVerify {
        request: RequestId,
        seq: MembershipSeq,
        /// The newest version, and the generations.
        found: Found,
        isr: Members,
    },
    /// Keep this where it outlives our process and not the machine, for [`Grant::survived`]. One
    /// that is out of date is safe: it only trusts fewer members.
    Remember(BTreeMap<Position, Incarnation>),
    /// Arm an alarm, replacing an earlier one of the same name.
    Arm {
        timer: Timer,
        at: Moment,
    },
    Attached,
    /// The volume was not attached; nothing more will happen.
    AttachFailed(AttachFault),
    /// Everything is flushed and closed; nothing more will happen.
    Detached,
    /// The device must fail: every request ends with an error from now on.
    Failed(FailReason),
    Progress(Progress),
    /// How far the snapshot is: metad may record it. That it is complete is told again when metad is seen
    /// not to know.
    Snapshot(Generation, SnapshotStep),
    /// For the log, the tests and the traces.
    Trace(TraceEvent),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostFault {
    #[error("every replica reports a medium error")]
    Medium,
    #[error("every replica's store is full")]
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
    /// Some shard would be left without an in-sync store that answers; one of these is needed.
    #[error("no in-sync store answers; needed is one of the stores at positions {0}")]
    StoresNeeded(Members),
    /// Members do not answer and may not be removed ([`super::Config::may_shrink`]).
    #[error("in-sync stores at positions {0} do not answer, and are waited for")]
    MembersAway(Members),
    /// After a restore of metad: the volume has got stores since that it does not know, at the places of these.
    #[error(
        "metad was restored from before the volume got stores that it does not know, and they may have newer data"
    )]
    Forgotten(Members),
    #[error("the recorded membership changed under our epoch")]
    Membership,
    /// A store was told of a newer membership than metad knows of, or of newer snapshots.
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
    /// What is above the volume has outlived our predecessor, and no in-sync store of some shard is
    /// sure to hold all that was acknowledged.
    #[error("every in-sync store of a shard restarted and may have lost unflushed writes")]
    DataLost,
    #[error("detached before it was attached")]
    Detached,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailReason {
    #[error("a newer attachment holds the volume")]
    Fenced,
    #[error("every in-sync store of a shard restarted and lost unflushed writes")]
    DataLost,
    #[error("the recorded membership changed under our epoch")]
    Membership,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub store: StoreId,
    /// What it is being given: a snapshot, or the head.
    pub generation: Generation,
    /// Bytes to move in all, as known now.
    pub bytes_total: u64,
    pub bytes_done: u64,
    /// Bytes moved per second since the start.
    pub bytes_per_s: u64,
}

/// A finished resilver, for history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resilvered {
    pub store: StoreId,
    /// Bytes it had missed, as known at the start.
    pub bytes_missed: u64,
    pub bytes_moved: u64,
    /// From opening the target to its commit.
    pub duration_ms: u64,
}

/// Where a store stands towards the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    /// In the in-sync set, session open.
    InSync,
    /// In the in-sync set, no session at the moment.
    Disconnected,
    /// In the in-sync set, lost unflushed writes, about to be removed.
    Suspect,
    /// Not in the in-sync set.
    Out,
    /// Not in the in-sync set, being brought up to date.
    Resilvering,
}

/// One per transition. Names follow `ReplicatedShard.tla` where it has the action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceEvent {
    /// A session began. Model: `Open`.
    Open {
        store: StoreId,
        incarnation: Incarnation,
    },
    /// A session ended. Model: `ConnBreak`.
    ConnBreak {
        store: StoreId,
    },
    /// A store lost writes it had acknowledged.
    Suspect {
        store: StoreId,
        /// The incarnation that wrote them.
        was: Incarnation,
        now: Incarnation,
    },
    /// A smaller set was asked for. Model: `Propose`.
    Propose {
        isr: Members,
    },
    /// A larger set was asked for. Model: `Join`.
    Join {
        store: StoreId,
        isr: Members,
    },
    /// metad's answer became known. Model: `Learn`.
    Learn {
        seq: MembershipSeq,
        isr: Members,
    },
    /// The newest membership was found on the stores. Model: `Verify`.
    Verify {
        seq: MembershipSeq,
        isr: Members,
    },
    /// A member keeps writes waiting that others have taken.
    Slow {
        store: StoreId,
    },
    /// What a member could not read was written to it again.
    Repaired {
        store: StoreId,
        lba: Lba,
        blocks: u32,
    },
    /// A store that is brought up to date has noted that a block is lost, as all that it could be copied from
    /// have.
    Lost {
        store: StoreId,
        lba: Lba,
        generation: Generation,
    },
    /// A member holds the current stamp. Model: `Stamp`.
    Stamp {
        store: StoreId,
    },
    /// The volume serves. Model: `Establish`.
    Establish {
        /// Regions that must be reconciled first.
        regions: u64,
    },
    /// All marked regions are equal on all members. Model: `Reconciled`.
    Reconciled,
    /// A resilver began. Model: `StartRs`.
    StartRs {
        store: StoreId,
    },
    /// All that the target missed is known.
    Planned {
        store: StoreId,
        bytes_missed: u64,
    },
    /// Everything is copied and the target is being flushed. Model: `RsFlush`.
    RsFlush {
        store: StoreId,
    },
    /// The target failed. Model: `DropRs`.
    DropRs {
        store: StoreId,
    },
    Resilvered(Resilvered),
    /// Marks were cleaned everywhere. Model: `Stable`.
    Stable,
    /// Writes carry this generation from now on: every store that counts has begun it.
    Begun {
        head: Generation,
    },
    /// A snapshot has all it will ever have, durably; the stores are told that it is complete.
    Sealed {
        snapshot: Generation,
    },
    /// A store that was out is given generations that it lacks.
    CatchUp {
        store: StoreId,
        /// How many snapshots it has to be given.
        snapshots: u32,
    },
    /// It is given no more of them for now, and is not resilvered.
    DropCatchUp {
        store: StoreId,
    },
    /// A view reads from this store, or no more.
    Shows {
        store: StoreId,
        /// It has the snapshot and answers.
        ready: bool,
    },
    /// A store that was out has a snapshot as the others have it.
    CaughtUp {
        store: StoreId,
        snapshot: Generation,
    },
    /// A command left; only where [`super::Config::record_commands`] asks for it.
    Sent(CommandFacts),
    /// A store did a command, and the session it was sent on is current; only where
    /// [`super::Config::record_commands`] asks for it.
    Heard(CommandFacts),
}

/// A command, as far as the models know commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandFacts {
    pub store: StoreId,
    pub what: CommandKind,
    /// Blocks it is about, if it is about some.
    pub range: Option<BlockRange>,
    /// A write that is durable once it is answered.
    pub durable: bool,
    /// The host's request that it is a part of: in the core the number of its [`OpId`], above the
    /// shell the id that the host gave it.
    pub request: Option<u64>,
}

/// What a command is for. Names follow the models where they have them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// A part of a host's write. Model: `Land`, message `W`.
    Write,
    /// A flush of the whole slice. Model: `FlushStore`, message `F`.
    Flush,
    /// All marks, for a resilver. Model: `AskMarks`.
    Marks,
    /// Which blocks are present, for a resilver. Model: `AskPresence`.
    Presence,
    /// A copy's source, for a resilver. Model: `CopyRead`.
    CopyRead,
    /// A copy's target, for a resilver. Model: `CopyLand`.
    CopyWrite,
    /// A copy's target, when replicas are made equal at attach.
    ReconcileWrite,
    /// The target counts as whole again. Model: `Complete`.
    Complete,
    /// Marks of idle regions are cleaned. Model: message `M`.
    Stable,
}
