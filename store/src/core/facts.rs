//! What is said about stores and slices: descriptions, states, refusals.

use shardmap::map::Shape;
use shardmap::units::{BlockRange, ShardIndex};
use shardmap::units::{Epoch, Generation, Incarnation, Lba, Life, Nsid, VolumeId, WriteTick};
use slice::SliceFacts;

pub use slice::growth::{Growth, GrowthFault};
pub use slice::{RollbackCost, SliceSpace, Stamp};

/// What a clone begins with: a complete snapshot of another slice of the same store, which has the same
/// shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// What makes a slice: given by metad, kept for life (only the size may grow).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceSpec {
    /// NVMe namespace id, never reused.
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// Size of the whole volume, in blocks.
    pub size_blocks: u64,
    pub shape: Shape,
    /// Which position of the stride set this slice is.
    pub position: u16,
    /// Any association may do IO without a session (volumes of one replica on standard hosts).
    pub open_access: bool,
    /// What is absent in the slice itself is looked for here: the slice is a clone's.
    pub parent: Option<Parent>,
    /// What its first snapshot shows is still on its way: the volume is restored.
    pub arriving: bool,
}

/// What a slice says of itself, to its client and to `ubsctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceState {
    pub spec: SliceSpec,
    /// Highest epoch that ever opened it.
    pub epoch: Epoch,
    /// Newest stamp.
    pub stamp: Stamp,
    /// Must be resilvered before it may be trusted.
    pub incomplete: bool,
    pub head: Generation,
    pub snapshot_count: u32,
    pub mark_count: u64,
    pub tick: WriteTick,
    pub incarnation: Incarnation,
    /// The last incarnation that began without a clean stop before it.
    pub lost_at: Incarnation,
    /// The store was stopped cleanly before it was opened this time.
    pub clean: bool,
    pub life: Life,
    /// Blocks of space given to the slice (whole extents).
    pub used_blocks: u64,
}

impl SliceState {
    pub fn facts(&self) -> SliceFacts {
        SliceFacts {
            clean: self.clean,
            incomplete: self.incomplete,
            incarnation: self.incarnation,
            lost_at: self.lost_at,
            epoch: self.epoch,
            stamp_seq: self.stamp.seq,
            stamp_isr: self.stamp.isr,
            stamp_members: self.stamp.members,
            head: self.head,
            mark_count: u32::try_from(self.mark_count).unwrap_or(u32::MAX),
            tick: self.tick,
            snapshot_count: self.snapshot_count,
            life: self.life,
            size_blocks: self.spec.size_blocks,
        }
    }
}

/// A block that is not what was written there, or cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rot {
    pub nsid: Nsid,
    pub volume: VolumeId,
    pub generation: Generation,
    pub lba: Lba,
}

/// What the scrub of one cell found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    pub blocks: u64,
    /// Of those: no checksum was known, or they were being written.
    pub unknown: u64,
    /// Of those: the device did not read them.
    pub unreadable: u64,
    /// Of those: not what was written there.
    pub rotten: u64,
    /// Of the last two kinds: a bit per block of the extent.
    pub bad: u16,
    /// First block of the extent, bad or not.
    pub extent: Option<Rot>,
}

impl Scrubbed {
    /// The blocks that are not what was written, or cannot be read.
    pub fn found(&self) -> impl Iterator<Item = Rot> {
        let (bad, extent) = (self.bad, self.extent);
        let blocks = (0..u16::BITS).filter(move |block| bad >> block & 1 == 1);
        blocks.filter_map(move |block| {
            let first = extent?;
            let lba = Lba(first.lba.0 + u64::from(block));
            Some(Rot { lba, ..first })
        })
    }
}

/// What became of bytes that another store gave for a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Healed {
    /// They are what was written there, and are there again, durably.
    Written,
    /// They are not what was written there.
    Other,
    /// Nobody knows what was written there, or it is being written.
    Unknown,
    /// Nothing of the slice shows that block any more.
    Gone,
}

impl std::fmt::Display for Rot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            nsid,
            volume,
            generation,
            lba,
        } = self;
        write!(f, "{lba} of volume {volume} ({nsid}, {generation})")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenFacts {
    pub store: [u8; 16],
    pub cluster: [u8; 16],
    /// This life's number.
    pub incarnation: Incarnation,
    /// The last incarnation that began without a clean stop before it.
    pub lost_at: Incarnation,
    /// The previous stop was clean.
    pub clean: bool,
    /// What others may remember of this opening.
    pub life: Life,
    /// Somebody knew of a life that this store has never had. What can be brought up to date by others is incomplete.
    pub set_back: bool,
    /// Copies of the superblock that were found whole, of two. A power cut can tear one; after a clean stop the
    /// medium has damaged it. Both are written anew before the store serves.
    pub superblocks_whole: usize,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    pub replayed: u64,
    pub pages: u64,
    /// The slices, ascending by namespace id.
    pub slices: Vec<SliceState>,
}

/// Space and other figures of a serving store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUsage {
    pub capacity_bytes: u64,
    /// Free for data, in bytes (including what waits to be trimmed).
    pub free_bytes: u64,
    /// Of that: given back, and not to be used before a journal record is durable, what is in flight there
    /// has ended, and the device was told.
    pub returning_bytes: u64,
    /// Metadata pages, and how many are in use.
    pub pages: u32,
    pub pages_used: u32,
    pub journal_bytes: u64,
    pub journal_used_bytes: u64,
}

/// Why a command, an open or a whole store failed. Every number is in the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreFault {
    #[error("{nsid}: no such slice on this store")]
    UnknownSlice { nsid: Nsid },
    #[error("{nsid} exists already with another description; remove it first")]
    SliceExists { nsid: Nsid },
    #[error(
        "{nsid} is a clone of {} of {}, which is not complete on this store; it can be made when that is",
        .parent.generation, .parent.nsid
    )]
    ParentNotComplete { nsid: Nsid, parent: Parent },
    /// Clones on this store show what would go.
    #[error("{nsid} shows through its clone {clone} on this store; remove that first")]
    HasClones { nsid: Nsid, clone: Nsid },
    #[error("{nsid}: bad slice description: {why}")]
    BadSpec { nsid: Nsid, why: &'static str },
    #[error("{nsid}: {theirs} is fenced, {ours} has opened the slice")]
    Fenced {
        nsid: Nsid,
        ours: Epoch,
        theirs: Epoch,
    },
    #[error("{nsid}: the session was revoked by a newer one")]
    SessionRevoked { nsid: Nsid },
    #[error("{nsid}: this association has not opened the slice")]
    NotOpen { nsid: Nsid },
    #[error("{range} passes the end of a volume of {size_blocks} blocks")]
    OutOfRange { range: BlockRange, size_blocks: u64 },
    #[error("{blocks} blocks in one command, at most {max} are allowed")]
    TooLong { blocks: u32, max: u32 },
    #[error("{nsid}: {shard} is not on this store")]
    ShardNotHere { nsid: Nsid, shard: ShardIndex },
    #[error("{nsid} is incomplete and must be resilvered before it is read")]
    Incomplete { nsid: Nsid },
    #[error("{lba} of {nsid} is still on its way from the backup that the volume is restored from")]
    Awaited { nsid: Nsid, lba: Lba },
    #[error("{nsid}: writes go to {head}, not {asked}")]
    WrongGeneration {
        nsid: Nsid,
        head: Generation,
        asked: Generation,
    },
    #[error("{nsid} has no {asked}")]
    UnknownGeneration { nsid: Nsid, asked: Generation },
    #[error("{nsid} has {max} snapshots, more cannot be; delete some")]
    TooManySnapshots { nsid: Nsid, max: usize },
    #[error("{nsid}: {asked} was not handed out to this session")]
    UnknownTick { nsid: Nsid, asked: WriteTick },
    #[error(
        "the store is full: {needed} extents of 64 KiB needed, {free} free; delete, add a store, or enlarge its device and `ubsctl store grow`"
    )]
    NoSpace { needed: u32, free: u32 },
    #[error(
        "the store is nearly full: its last {free} extents of 64 KiB are for replicas that are in sync, and this one is \
         being filled; delete something there, or enlarge its device and `ubsctl store grow`"
    )]
    KeptForWhole { free: u32 },
    #[error(
        "the store has used all {pages} metadata pages; delete snapshots or volumes, or grow it"
    )]
    NoPages { pages: u32 },
    #[error("the device failed to {what} {lba} of {nsid}: errno {errno}")]
    Medium {
        what: &'static str,
        nsid: Nsid,
        lba: Lba,
        errno: i32,
    },
    /// A write of a block has failed, here or on the store that it was copied from, and nothing has been
    /// written there since.
    #[error("{lba} of {nsid} was lost by a write that failed; write it again")]
    Lost { nsid: Nsid, lba: Lba },
    /// There is no room to note one more block that is lost.
    #[error(
        "the store has {max} extents with lost blocks noted, and takes no more from other stores"
    )]
    TooManyLost { max: usize },
    #[error(
        "{lba} of {nsid} is damaged on the device: its checksum is {read:08x}, {written:08x} was written"
    )]
    Rotten {
        nsid: Nsid,
        lba: Lba,
        written: u32,
        read: u32,
    },
    #[error("no buffer is free for the command; try again")]
    NoBuffer,
    #[error("the store has {max} commands in flight; try again")]
    Busy { max: usize },
    #[error("the store is stopping")]
    Stopping,
    /// The store lost trust in its own volatile state. What failed is never tried again (a failed flush may have
    /// dropped what it should have saved): the store has to be opened anew, in a new incarnation.
    #[error("{what} failed: {}", std::io::Error::from_raw_os_error(*errno))]
    Poisoned { what: &'static str, errno: i32 },
    #[error(transparent)]
    Growth(#[from] GrowthFault),
    #[error(transparent)]
    Open(#[from] OpenFault),
}

/// What to do about a store that is damaged beyond opening.
pub(crate) fn give_up(path: &str) -> String {
    format!(
        "if each of its volumes has another replica in sync (`ubsctl volume explain`), give it up with `ubsctl store prepare --wipe {path}`"
    )
}

/// Why a store did not open. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenFault {
    #[error(
        "{path}: not a ublkstor store (no superblock); put the right device there, or make it one with `ubsctl store prepare {path}`"
    )]
    NotAStore { path: String },
    #[error(
        "{path}: both superblocks are damaged; {}",
        give_up(.path)
    )]
    SuperblockDamaged { path: String },
    /// Somebody knows of a life that it has never had. It opens when metad has said what others have of it.
    #[error("{path}: set back to an older state; metad has to say first what others have of it")]
    SetBack { path: String },
    #[error(
        "{path}: set back to an older state, and none of its {pages} metadata pages is free to mark what stays as it is"
    )]
    NoPages { path: String, pages: u32 },
    #[error("{path}: format version {found}, this release knows {known}; use a newer release")]
    Version {
        path: String,
        found: u16,
        known: u16,
    },
    #[error(
        "{path}: belongs to cluster {found}, not to {wanted}, and stays as it is; put it into a server of its own cluster, or give it up with `ubsctl store prepare --wipe {path}`"
    )]
    OtherCluster {
        path: String,
        found: uuid::Uuid,
        wanted: uuid::Uuid,
    },
    #[error(
        "{path}: the device has {now_bytes} bytes but the store uses {then_bytes}; it shrank, refusing to open: give it its size back"
    )]
    Shrank {
        path: String,
        now_bytes: u64,
        then_bytes: u64,
    },
    #[error(
        "{path}: {what} {index} is damaged ({why}); {}",
        give_up(.path)
    )]
    Damaged {
        path: String,
        what: &'static str,
        index: u64,
        why: &'static str,
    },
    /// A journal record that was durable is no longer readable: an acknowledged change is lost.
    #[error(
        "{path}: journal record {sequence} is damaged although record {proof} proves that it was \
         durable; {}",
        give_up(.path)
    )]
    JournalDamaged {
        path: String,
        sequence: u64,
        proof: u64,
    },
    #[error("{path}: {what} at byte {offset_bytes} failed with errno {errno}")]
    Device {
        path: String,
        what: &'static str,
        offset_bytes: u64,
        errno: i32,
    },
    #[error("{path}: {reason}; see that the device is there and that nobody else uses it")]
    Setup { path: String, reason: String },
    #[error("{path}: the buffer arena has no room for the store's metadata buffers; enlarge it")]
    NoBuffers { path: String },
}
