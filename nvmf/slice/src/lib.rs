//! The commands that a slice accepts, and their responses and errors. A slice is the part of a volume that one store
//! holds.
//!
//! [`Command`], [`Response`] and [`Fault`] are the only definition of this interface. The volume's owner, the store,
//! `storaged` and `ubsctl` all use these types. [`wire`] defines their encoding as NVMe commands.

pub mod growth;
pub mod history;
pub mod id_map;
pub mod inspect_replica;
pub mod members;
pub mod recovery;
pub mod show_ticket;
pub mod wire;

pub use members::Members;

use history::{History, IssuedOpenId};
use recovery::{BlockReport, Confirmation, PeerBlocks, UnflushedBlocks, WrittenSet};
use roaring::RoaringBitmap;
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::VolumeGenerations;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, Lba, MembershipSeq, OpenId, REGION_BLOCKS,
    RegionIndex, WriteTick,
};
use std::convert::Infallible;

/// A command to a slice. `R` identifies the buffer of a read, and `W` the buffer of a write. `L` is the type of the
/// local commands that a server sends to its own store.
///
/// Most commands need a session, which [`Self::OpenSlice`] begins. Without a session, any admitted host may query the
/// slice's status, generations, space usage and rollback cost. It may also read, hash and diff complete snapshots,
/// because they never change.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<R, W, L = Infallible> {
    Read {
        range: BlockRange,
        into: R,
        /// The generation to read. Zero means the store's current head.
        generation: Generation,
    },
    Write {
        range: BlockRange,
        from: W,
        fua: bool,
        generation: Generation,
    },
    Zero {
        range: BlockRange,
        deallocate: bool,
        fua: bool,
        generation: Generation,
    },
    /// Records a block of a generation as lost, because no replica has its content. Reads of the block fail until it is
    /// written again.
    MarkLost(Lba, Generation),
    Flush,
    OpenSlice {
        epoch: Epoch,
    },
    SliceState,
    CloseSlice,
    /// Persists the membership on the store.
    Stamp(Stamp),
    /// Advances the store's logical clock and returns the new tick.
    Tick,
    /// Clears the write-intent bits of regions that were last written more than `idle_ticks` before `tick`. If more
    /// than `keep_max` bits would remain, it also clears those of other regions last written before `tick`, until
    /// `keep_max` remain.
    ClearMarks {
        /// A tick that was obtained earlier in this session.
        tick: WriteTick,
        /// How many ticks a region must have been idle.
        idle_ticks: u32,
        /// How many write-intent bits may remain. Zero means no limit.
        keep_max: u32,
    },
    /// Reads the write-intent bits of region `from` and later regions.
    ReadMarks {
        from: RegionIndex,
    },
    /// Durably sets the write-intent bits of these regions.
    AddMarks(RegionSet),
    /// Durably clears the `incomplete` flag and persists the membership: the slice has all its data again.
    CompleteSlice(Stamp),
    /// Reads which blocks in a window of regions have been written or zeroed.
    ReadPresence {
        from: RegionIndex,
        regions: u32,
        /// Considers only generations after this snapshot. Zero means all generations.
        after: Generation,
        /// Considers only generations up to this one. Zero means the head.
        upto: Generation,
        /// Also includes the blocks that a clone inherits from its parents. Applies only if `after` is zero. Copying a
        /// slice needs only the slice's own blocks.
        with_parents: bool,
    },
    /// Computes one digest per 64 KiB of the range, as it reads in the given generation.
    Hash(BlockRange, Generation),
    ReadGenerations,
    /// Durably makes this generation the head. The previous head becomes a pending snapshot, which still accepts writes
    /// that carry its generation.
    BeginGeneration(Generation),
    /// Durably stops the snapshot from accepting writes. The store responds when the writes that it had accepted have
    /// finished.
    CompleteGeneration(Generation),
    /// Durably records that the slice must be resilvered before it is trusted.
    SetIncomplete,
    /// Reads the space usage of a bounded part of the slice.
    ReadSpace {
        /// The extent of the volume at which to start.
        from: u64,
    },
    /// Reads how much space a rollback to a complete snapshot would need, for a bounded part of the slice.
    ReadCost {
        /// The extent of the volume at which to start.
        from: u64,
        to: Generation,
    },
    /// Reads the current content of one block without a session, to heal another replica.
    ReadReplica(Lba, Generation),
    /// Reports the state and the digest of each block that this generation has written. A bad block does not fail the
    /// command.
    Inspect(BlockRange, Generation),
    /// Durably gives doubtful blocks, and blocks whose checksum was lost, the checksums of their content.
    Confirm(Generation, Vec<Confirmation>),
    /// Reads a set of written blocks, from this region on. The response is a [`Presence`] whose window is as long as
    /// the store chooses.
    ReadWritten {
        from: RegionIndex,
        set: WrittenSet,
    },
    /// Declares that every member has the writes that this store finished before the previous Settle of the session,
    /// and that no block is doubtful. The store responds when those writes and their checksums are durable.
    Settle {
        /// Every store of the volume is in sync.
        all_in_sync: bool,
    },
    /// Tells an unchecked slice which blocks its crash peers may have lost. Only the first such command of the client
    /// that survived the crash has an effect.
    SetUnflushed(UnflushedBlocks),
    /// Reads those blocks.
    ReadUnflushed,
    /// Reads how far the store and the slice have advanced.
    ReadHistory {
        with_lists: bool,
        /// The client waits for the pending advances, so the store must not delay them.
        is_urgent: bool,
    },
    /// Leaves the open IDs of the volume's other stores in the store's memory, for the next client.
    SetPeerOpenIds(Vec<IssuedOpenId>),
    /// A command from a server to its own store. It is never sent over the network.
    Local(L),
}

/// A volume's membership as it is persisted on the stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The version of the membership.
    pub seq: MembershipSeq,
    pub isr: Members,
    /// Every store of the volume.
    pub members: Members,
    /// The operation that is writing the volume. A store without the checksum journal does not keep it.
    pub unfinished: Unfinished,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SliceStatus {
    pub clean: bool,
    /// The slice must be resilvered before it may be trusted.
    pub incomplete: bool,
    /// Whether the slice reads absent blocks from a parent. The replicas of a clone differ in this while it is
    /// flattened. `None` from a storaged of 0.1 or 0.2, with which no clone can be flattened.
    pub has_parent: Option<bool>,
    /// The current incarnation of the store's volatile state.
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// The newest epoch that has opened the slice.
    pub epoch: Epoch,
    /// The version of the newest membership that the slice has received.
    pub stamp_seq: MembershipSeq,
    /// That membership's in-sync set.
    pub stamp_isr: Members,
    /// All members of that membership.
    pub stamp_members: Members,
    /// The generation that receives writes.
    pub head: Generation,
    pub mark_count: u32,
    /// The current value of the slice's logical clock.
    pub tick: WriteTick,
    pub snapshot_count: u32,
    /// The ID with which the store has opened. The client sends it or a later one back when it next opens the slice.
    /// Zero if the store does not report one.
    pub open_id: OpenId,
    /// storaged's proof that it has issued `open_id`, which the client sends back with it. Zero if there is none.
    pub open_id_proof: u64,
    /// The size of the volume that the slice was created or grown for, in blocks. Release 0.2 and earlier report 0.
    pub size_blocks: u64,
    /// For a slice of an S3 replica, the newest snapshot that it reads from the bucket. That snapshot and the older
    /// ones are complete even if the slice is `incomplete`. Zero for every other slice.
    pub offloaded: Generation,
    /// The store accepts Inspect and the other commands for crash recovery. Release 0.3 and earlier do not.
    pub tracks_blocks: bool,
    /// The store accepts ReadHistory and SetPeerOpenIds. Release 0.4 and earlier do not.
    pub reports_history: bool,
    /// The store makes a block's new checksum durable before it overwrites the block.
    pub durable_checksums: bool,
    /// The store has crashed, and the slice may have doubtful blocks.
    pub unchecked: bool,
    /// The stores that hold a legal value of each doubtful block, except those of [`Command::ReadUnflushed`].
    pub crash_peers: Members,
    /// The crash peers of earlier crashes that have left the in-sync set. They can only confirm a member's content.
    pub earlier_peers: Members,
    /// See [`Stamp::unfinished`].
    pub unfinished: Unfinished,
    /// Release 0.3 and earlier always report [`StoreSpace::Ample`].
    pub space: StoreSpace,
}

impl SliceStatus {
    /// Returns the stamp that the slice holds.
    pub const fn stamp(&self) -> Stamp {
        Stamp {
            seq: self.stamp_seq,
            isr: self.stamp_isr,
            members: self.stamp_members,
            unfinished: self.unfinished,
        }
    }
}

/// Whether a store has space for new blocks of a slice, from best to worst. It covers both data and metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreSpace {
    #[default]
    Ample,
    /// Only the space that is kept for the writes of hosts is left, so a resilver cannot allocate.
    Low,
    /// A write of the maximum size may be refused.
    Full,
}

/// Blocks that are present or zero, in a window of regions.
#[derive(Clone, Debug, PartialEq)]
pub struct Presence {
    /// First region of the window.
    pub from: RegionIndex,
    /// Blocks, counted from the start of the window.
    pub blocks: RoaringBitmap,
    /// The part of `blocks` that is known to read as zeroes, because it was discarded or zeroed. Release 0.3 and earlier
    /// report none.
    pub zeroed: RoaringBitmap,
    /// The first region after the window in which blocks may be present.
    pub next: Option<RegionIndex>,
}

impl From<Presence> for BlockSet {
    fn from(presence: Presence) -> Self {
        let mut blocks = Self::new();
        let base = u64::from(presence.from.0) * u64::from(REGION_BLOCKS);
        blocks.insert_relative(Lba(base), &presence.blocks);
        blocks
    }
}

/// The space usage of a part of a slice. The figures count allocated extents, in bytes, as they will be once all
/// deleted generations are merged. Live, snapshot and reclaimable bytes add up to the allocated space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceSpace {
    /// The space that the head needs, which would remain if all snapshots were deleted.
    pub live_bytes: u64,
    /// The additional space that the snapshots need.
    pub snapshots_bytes: u64,
    /// The space of deleted snapshots that merges have yet to free.
    pub reclaimable_bytes: u64,
    /// The blocks of the allocated space that hold data. Release 0.3 and earlier do not report them.
    pub written_bytes: Option<u64>,
    /// For each snapshot, in ascending order, the space that deleting only that snapshot would free. Snapshots that
    /// would free nothing are omitted.
    pub exclusive: Vec<(Generation, u64)>,
    /// The extent of the volume at which to continue, or `None` at the end.
    pub next: Option<u64>,
}

/// The space that a rollback needs on a store for a part of a slice, and the store's free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RollbackCost {
    /// The size of the extents to write, in bytes. This is an upper bound: blocks that the snapshot holds as written
    /// zeroes need no space.
    pub needed_bytes: u64,
    /// The minimum number of metadata pages needed.
    pub needed_pages: u64,
    /// The store's free space. The space of deleted snapshots counts once it has been merged.
    pub free_bytes: u64,
    pub free_pages: u64,
    /// The extent of the volume at which to continue, or `None` at the end.
    pub next: Option<u64>,
}

/// A store's successful response. `P` represents a set of present blocks. `L` is the type of the responses to local
/// commands.
#[derive(Clone, Debug, PartialEq)]
pub enum Response<P = BlockSet, L = Infallible> {
    Done,
    /// The response to a [`Command::Write`] without FUA that is nevertheless durable, so that it needs no flush. A
    /// store may always respond with [`Self::Done`] instead.
    Durable,
    /// The response to [`Command::OpenSlice`].
    Opened(Incarnation),
    /// The response to [`Command::SliceState`].
    Status(SliceStatus),
    /// The response to [`Command::ReadHistory`].
    History(Box<History>),
    /// The response to a [`Command::Read`] into a copy buffer: one bit for each block that is all zeroes.
    Copied {
        zero_blocks: u32,
    },
    /// The response to [`Command::Tick`].
    Tick(WriteTick),
    /// The response to [`Command::ReadMarks`]: the marked regions, and the region at which to continue if there are
    /// more.
    Marks(RegionSet, Option<RegionIndex>),
    /// The response to [`Command::ReadPresence`] and [`Command::ReadWritten`].
    Presence(P),
    /// The response to [`Command::Hash`].
    Hashes(Vec<u64>),
    /// The response to [`Command::Inspect`], with one report for each block.
    Inspected(Vec<BlockReport>),
    /// The response to [`Command::ReadUnflushed`].
    Unflushed(PeerBlocks),
    /// The response to [`Command::ClearMarks`]: the number of write-intent bits that remain.
    MarksLeft(u64),
    /// The response to [`Command::ReadGenerations`].
    Generations(VolumeGenerations),
    /// The response to [`Command::ReadSpace`].
    Space(SliceSpace),
    /// The response to [`Command::ReadCost`].
    Cost(RollbackCost),
    /// The response to a local command. It is never sent over the network.
    Local(L),
}

/// The reason why a store did not execute a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("a newer attachment holds the slice")]
    Fenced,
    #[error("the session is not current")]
    NotOpen,
    #[error("medium error")]
    Medium,
    /// A failed write has destroyed a block. Reads of it fail until it is written again.
    #[error("a block was lost")]
    Lost,
    #[error("the store is full")]
    NoSpace,
    #[error("the slice is incomplete")]
    Incomplete,
    /// The store cannot serve this volume at all.
    #[error("the store refuses the slice")]
    Refused,
    #[error("the store is busy")]
    Transient,
    /// The volume is being restored from a backup, and the data has not been fetched yet. The store has already waited
    /// for it and timed out.
    #[error("the block has not been restored from the backup yet")]
    NotRestoredYet,
}

impl Fault {
    /// Maps an NVMe status to a fault. `code` combines status type and code as in `docs/internals/protocol.md`, and
    /// `dnr` is the
    /// "do not retry" bit.
    pub const fn of_status(code: u16, dnr: bool) -> Self {
        match code {
            0x701 => Self::Fenced,
            0x702 => Self::NotOpen,
            0x280 | 0x281 => Self::Medium,
            0x708 => Self::Lost,
            0x081 => Self::NoSpace,
            0x705 => Self::Incomplete,
            0x704 => Self::Refused,
            0x709 => Self::NotRestoredYet,
            // The slice may be about to be created, or its store about to be opened.
            0x00b => Self::Transient,
            _ if dnr => Self::Refused,
            _ => Self::Transient,
        }
    }
}
