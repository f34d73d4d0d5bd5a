//! What can be asked of a slice, the part of a volume that one store holds.
//!
//! [`Command`], [`Answer`] and [`Fault`] are the only list of it: who has the volume, the store, `storaged` and `ubsctl`
//! use these types. [`wire`] says how they travel.

pub mod growth;
pub mod members;
pub mod wire;

pub use members::Members;

use roaring::RoaringBitmap;
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, Lba, Life, MembershipSeq, REGION_BLOCKS,
    RegionIndex, WriteTick,
};
use std::convert::Infallible;

/// A command to a slice. `R` names what a read fills, `W` what a write takes; `L` is what a server asks its own store.
///
/// Most need a session, which [`Self::OpenSlice`] begins. Without one, whoever is admitted may ask for facts, generations,
/// space and what a rollback takes, and read, compare and diff complete snapshots, which never change.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<R, W, L = Infallible> {
    Read {
        range: BlockRange,
        into: R,
        /// Of which generation; zero: the head that the store has.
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
    /// A block of a generation whose content nobody has: reads of it fail until it is written again.
    Lose(Lba, Generation),
    Flush,
    OpenSlice {
        epoch: Epoch,
    },
    SliceState,
    CloseSlice,
    /// Make the membership durable on the store.
    Stamp(Stamp),
    /// Take a moment on the store's own logical clock.
    Tick,
    /// Unmark regions last written more than `idle_ticks` before the tick, and as many of those
    /// last written before the tick as it takes to keep at most `keep_max`.
    Stable {
        /// Taken earlier on this session.
        tick: WriteTick,
        /// How long a region must have been idle.
        idle_ticks: u32,
        /// Marks that may stay; zero is no limit.
        keep_max: u32,
    },
    /// Ask for the marks at and above a region.
    ReadMarks {
        from: RegionIndex,
    },
    /// Mark regions durably.
    AddMarks(RegionSet),
    /// The slice is whole again; clears `incomplete` durably.
    CompleteSlice(Stamp),
    /// Which blocks of some regions are present or zero.
    ReadPresence {
        from: RegionIndex,
        regions: u32,
        /// Of generations after this snapshot only; zero: of all.
        after: Generation,
        /// Up to this one; zero: the head.
        upto: Generation,
        /// With `after` zero: what shows of the parents of a clone, too. A copy of a slice needs its own
        /// layers only.
        shown: bool,
    },
    /// One digest per 64 KiB of the range, as a generation shows it.
    Hash(BlockRange, Generation),
    ReadGenerations,
    /// Durably: the head from now on; the one before is a snapshot that takes what carries its tag.
    BeginGeneration(Generation),
    /// Durably: the snapshot takes no more writes; answered when it has what it took.
    CompleteGeneration(Generation),
    /// Durably: the slice must be resilvered before it is trusted.
    SetIncomplete,
    /// Ask what the slice's space is for: a bounded part.
    ReadSpace {
        /// First extent of the volume.
        from: u64,
    },
    /// Ask what it would take to write back what a complete snapshot shows: a bounded part.
    ReadCost {
        /// First extent of the volume.
        from: u64,
        to: Generation,
    },
    /// One block as the store has it at the moment, without a session: to heal another replica.
    ReadReplica(Lba, Generation),
    /// What never travels.
    Local(L),
}

/// A membership as stores keep it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// Its version.
    pub seq: MembershipSeq,
    pub isr: Members,
    /// Every store of the volume.
    pub members: Members,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SliceFacts {
    pub clean: bool,
    /// It must be resilvered before it may be trusted.
    pub incomplete: bool,
    /// Life of the store's volatile state.
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// Newest that opened it.
    pub epoch: Epoch,
    /// Newest membership it was told of.
    pub stamp_seq: MembershipSeq,
    /// That membership's in-sync set.
    pub stamp_isr: Members,
    /// All of that membership.
    pub stamp_members: Members,
    /// The generation that takes its writes.
    pub head: Generation,
    pub mark_count: u32,
    /// The tick that it would hand out now.
    pub tick: WriteTick,
    pub snapshot_count: u32,
    /// The store's life, to be told to it with the next opening; zero: it does not tell.
    pub life: Life,
    /// The size of the volume that the slice was created or grown for, in blocks. Release 0.2 and earlier report 0.
    pub size_blocks: u64,
}

/// Blocks that are present or zero, in a window of regions.
#[derive(Clone, Debug, PartialEq)]
pub struct Presence {
    /// First region of the window.
    pub from: RegionIndex,
    /// Blocks, counted from the start of the window.
    pub blocks: RoaringBitmap,
    /// First region behind the window where anything may be present.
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

/// What the space of a part of a slice is for: extents that are allocated, in bytes, as they will be when
/// all deleted generations are merged. The three sum up to what is allocated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceSpace {
    /// What the head needs: this would be left if all snapshots were deleted.
    pub live_bytes: u64,
    /// What the snapshots need beyond that.
    pub snapshots_bytes: u64,
    /// What is on its way back, from deleted snapshots.
    pub reclaimable_bytes: u64,
    /// By snapshot, ascending: what its deletion alone would free; those that would free nothing are left out.
    pub exclusive: Vec<(Generation, u64)>,
    /// Where to go on, an extent of the volume; `None`: nothing follows.
    pub next: Option<u64>,
}

/// What a rollback takes of a store for a part of a slice, and what the store has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RollbackCost {
    /// Extents that are to be written, in bytes: less, if the snapshot has zeroes there that somebody wrote.
    pub needed_bytes: u64,
    /// Metadata pages that this takes at least.
    pub needed_pages: u64,
    /// What comes back from deleted snapshots counts as soon as it is merged.
    pub free_bytes: u64,
    pub free_pages: u64,
    /// Where to go on, an extent of the volume; `None`: nothing follows.
    pub next: Option<u64>,
}

/// A store's successful answer. `P` says which blocks are present; `L` is what a server is told by its own store.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer<P = BlockSet, L = Infallible> {
    Done,
    /// To [`Command::OpenSlice`].
    Opened(Incarnation),
    /// To [`Command::SliceState`].
    Facts(SliceFacts),
    /// To [`Command::Read`] into a copy buffer: whether every byte is zero.
    Copied {
        all_zero: bool,
    },
    /// To [`Command::Tick`].
    Tick(WriteTick),
    /// To [`Command::ReadMarks`]: the marks, and where to go on if there are more.
    Marks(RegionSet, Option<RegionIndex>),
    /// To [`Command::ReadPresence`].
    Presence(P),
    /// To [`Command::Hash`].
    Hashes(Vec<u64>),
    /// To [`Command::Stable`]: marks that stayed.
    MarksLeft(u64),
    /// To [`Command::ReadGenerations`].
    Generations(VolumeGenerations),
    /// To [`Command::ReadSpace`].
    Space(SliceSpace),
    /// To [`Command::ReadCost`].
    Cost(RollbackCost),
    /// What never travels.
    Local(L),
}

/// Why a store did not do a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("a newer attachment holds the slice")]
    Fenced,
    #[error("the session is not current")]
    NotOpen,
    #[error("medium error")]
    Medium,
    /// The store has lost a block to a write that failed, for good: until it is written again.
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
    /// The volume is restored from a backup, of which this has not come yet. The store has waited for it for a while.
    #[error("it has not come from the backup yet")]
    Awaited,
}

impl Fault {
    /// What an NVMe status means: type and code as `docs/protocol.md` writes them, and whether trying again is of no use.
    pub const fn of_status(code: u16, dnr: bool) -> Self {
        match code {
            0x701 => Self::Fenced,
            0x702 => Self::NotOpen,
            0x280 | 0x281 => Self::Medium,
            0x708 => Self::Lost,
            0x081 => Self::NoSpace,
            0x705 => Self::Incomplete,
            0x704 => Self::Refused,
            0x709 => Self::Awaited,
            // The slice may be about to be created, or its store about to be opened.
            0x00b => Self::Transient,
            _ if dnr => Self::Refused,
            _ => Self::Transient,
        }
    }
}
