//! Descriptions, status reports and errors of stores and slices.

use shardmap::map::Shape;
use shardmap::units::{BlockRange, ShardIndex};
use shardmap::units::{Epoch, Generation, Incarnation, Lba, Life, Nsid, VolumeId, WriteTick};
use slice::SliceFacts;

pub use slice::growth::{Growth, GrowthFault};
pub use slice::{RollbackCost, SliceSpace, Stamp};

/// The origin of a clone: a complete snapshot of another slice that is on the same store and holds the same shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// The description of a slice, provided by metad. It never changes, except that the size can grow and a restore can
/// end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceSpec {
    /// The NVMe namespace ID, which is never reused.
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// Size of the whole volume, in blocks.
    pub size_blocks: u64,
    pub shape: Shape,
    /// The slice's replica slot. Modulo the stride, this is its position in the stride set.
    pub position: u16,
    /// Any association may perform IO without a session. Used for single-replica volumes on standard NVMe hosts.
    pub open_access: bool,
    /// Set for a clone. Blocks that are absent in this slice are read from the parent.
    pub parent: Option<Parent>,
    /// The volume is being restored from a backup, and the data of its first snapshot is still being fetched.
    pub arriving: bool,
}

/// The status of a slice, as reported to its client and to `ubsctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceState {
    pub spec: SliceSpec,
    /// The highest epoch that has opened the slice.
    pub epoch: Epoch,
    /// The newest membership that the slice has received.
    pub stamp: Stamp,
    /// The slice must be resilvered before it may be trusted.
    pub incomplete: bool,
    pub head: Generation,
    pub snapshot_count: u32,
    pub mark_count: u64,
    pub tick: WriteTick,
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// The store's previous stop was clean.
    pub clean: bool,
    pub life: Life,
    /// The space allocated to the slice, in blocks. Always a whole number of extents.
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

/// The location of a corrupt or unreadable block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rot {
    pub nsid: Nsid,
    pub volume: VolumeId,
    pub generation: Generation,
    pub lba: Lba,
}

/// The result of scrubbing one cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    pub blocks: u64,
    /// Blocks that had no known checksum, or were being written.
    pub unknown: u64,
    /// Blocks that could not be read, or were lost by a failed write.
    pub unreadable: u64,
    /// Blocks that did not match their checksum.
    pub rotten: u64,
    /// One bit per block of the extent, set if the block is unreadable or corrupt.
    pub bad: u16,
    /// The location of the first block of the extent, whether or not that block is bad.
    pub extent: Option<Rot>,
}

impl Scrubbed {
    /// Iterates over the corrupt and unreadable blocks.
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

/// The outcome of an attempt to repair a block with data from another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Healed {
    /// The data matched the block's checksum and was written durably.
    Written,
    /// The data did not match the block's checksum.
    Other,
    /// The block's checksum is unknown, or the block is being written.
    Unknown,
    /// The slice no longer refers to that block.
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
    /// The incarnation after this open.
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// The previous stop was clean.
    pub clean: bool,
    /// The open ID of this opening, which metad and clients remember.
    pub life: Life,
    /// The store was reverted to an older image: an open ID known elsewhere is missing from its history. Slices that
    /// can be resilvered from other replicas are now incomplete.
    pub set_back: bool,
    /// How many of the two superblock copies were valid. A power cut can tear one copy. After a clean stop, an invalid
    /// copy means that the device corrupted it. Both are rewritten before the store serves requests.
    pub superblocks_whole: usize,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    pub replayed: u64,
    pub pages: u64,
    /// The slices, ascending by namespace id.
    pub slices: Vec<SliceState>,
}

/// The space usage of a running store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUsage {
    pub capacity_bytes: u64,
    /// The free space for data in bytes, including space that is waiting to be trimmed.
    pub free_bytes: u64,
    /// The part of `free_bytes` that cannot be reused yet. It waits for a journal record to become durable, for IO in
    /// flight to finish, or for a trim.
    pub returning_bytes: u64,
    /// Metadata pages, and how many are in use.
    pub pages: u32,
    pub pages_used: u32,
    pub journal_bytes: u64,
    pub journal_used_bytes: u64,
}

/// The reason why a command, an open or the whole store failed. The message includes all relevant numbers.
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
    /// A clone on this store depends on the data that the command would remove.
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
    /// A write to the block failed, here or on the store from which it was copied, and the block has not been written
    /// since.
    #[error("{lba} of {nsid} was lost by a write that failed; write it again")]
    Lost { nsid: Nsid, lba: Lba },
    /// The failed-block list cannot take another block that was lost on other stores.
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
    /// The store can no longer trust its volatile state. The failed operation is never retried, because a failed flush
    /// may have dropped the data that it should have persisted. The store must be reopened, in a new incarnation.
    #[error("{what} failed: {}", std::io::Error::from_raw_os_error(*errno))]
    Poisoned { what: &'static str, errno: i32 },
    #[error(transparent)]
    Growth(#[from] GrowthFault),
    #[error(transparent)]
    Open(#[from] OpenFault),
}

/// Returns the remedy for a store that is too damaged to open: wipe it, if other replicas exist.
pub(crate) fn give_up(path: &str) -> String {
    format!(
        "if each of its volumes has another replica in sync (`ubsctl volume explain`), give it up with `ubsctl store prepare --wipe {path}`"
    )
}

/// The reason why a store did not open. Except for `NoPages` and a failed write, the device is unchanged.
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
    /// The store was reverted to an older image. It opens only after metad has reported which of its slices cannot be
    /// resilvered from other replicas.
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
