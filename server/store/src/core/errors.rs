//! The errors of a store: why a command failed, or why the store did not open.

use super::status::{BadBlock, GrowthFault, Parent};
use shardmap::units::{BlockRange, Epoch, Generation, Lba, Nsid, ShardIndex, VolumeId, WriteTick};

/// The reason why a command, an open or the whole store failed. The message includes all relevant numbers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreFault {
    #[error("{nsid}: no such slice on this store")]
    UnknownSlice { nsid: Nsid },
    #[error("{nsid} already exists with a different description; remove it first")]
    SliceExists { nsid: Nsid },
    #[error(
        "{nsid} is a clone of {} of {}, which is not complete on this store; the clone can be created once that \
         snapshot is complete",
        .parent.generation, .parent.nsid
    )]
    ParentNotComplete { nsid: Nsid, parent: Parent },
    /// A clone on this store depends on the data that the command would remove.
    #[error("{nsid} is the parent of the clone {clone} on this store; remove the clone first")]
    HasClones { nsid: Nsid, clone: Nsid },
    #[error(
        "the copy for {nsid} needs {needed_mib} MiB, and only {free_mib} MiB of the store are available for it; \
         delete volumes or snapshots on the store, or enlarge its device and run `ubsctl store grow`"
    )]
    NoSpaceToFlatten {
        nsid: Nsid,
        needed_mib: u64,
        free_mib: u64,
    },
    #[error(
        "the reservation of volume {volume} needs {needed_mib} MiB that are neither used nor reserved for other \
         volumes; lower a reservation, delete volumes or snapshots on the store, or enlarge its device and run \
         `ubsctl store grow`"
    )]
    NoSpaceToReserve { volume: VolumeId, needed_mib: u64 },
    /// A flatten could not copy a block of a parent: it is corrupt or lost, or the device failed to read or write it.
    #[error(
        "{nsid} cannot be flattened, because {block} is corrupt or could not be copied; the flatten continues when \
         the block is repaired, or after 6 minutes if all replicas are online and none can read it; it records such \
         blocks as lost, unless they are too many for the store"
    )]
    ParentUnreadable { nsid: Nsid, block: BadBlock },
    /// A write needs an extent of its own for blocks that were packed with others, and both contain a bad block.
    #[error(
        "{nsid} cannot add blocks to the extent at {lba}, because it shares its space with other blocks and some of \
         them are corrupt or unreadable; the write succeeds once the scrub has repaired them, or they are overwritten"
    )]
    CannotUnpack { nsid: Nsid, lba: Lba },
    #[error("{nsid}: invalid slice description: {reason}")]
    BadSpec { nsid: Nsid, reason: &'static str },
    #[error("{nsid}: {requested} is fenced, because {current} has opened the slice")]
    Fenced {
        nsid: Nsid,
        current: Epoch,
        requested: Epoch,
    },
    #[error("{nsid}: the session was revoked by a newer one")]
    SessionRevoked { nsid: Nsid },
    #[error("{nsid}: this association has not opened the slice")]
    NotOpen { nsid: Nsid },
    #[error("{range} extends beyond the end of a volume of {size_blocks} blocks")]
    OutOfRange { range: BlockRange, size_blocks: u64 },
    #[error("{blocks} blocks in one command, at most {max} are allowed")]
    TooLong { blocks: u32, max: u32 },
    #[error("{nsid}: {shard} is not on this store")]
    ShardNotHere { nsid: Nsid, shard: ShardIndex },
    #[error("{nsid} is incomplete and must be resilvered before it is read")]
    Incomplete { nsid: Nsid },
    #[error("{nsid} is held until metad has decided on it, because its store was reverted")]
    Held { nsid: Nsid },
    #[error("{lba} of {nsid} has not been restored from the backup yet")]
    NotRestoredYet { nsid: Nsid, lba: Lba },
    /// Until then the slice does not know what the volume contains, and a resilver would copy all of it.
    #[error("{nsid} belongs to an S3 replica and waits for its first backup; try again")]
    NotOffloadedYet { nsid: Nsid },
    #[error(
        "{lba} of {nsid} is not on this store, but in a backup in the bucket of its S3 replica"
    )]
    BlockOffloaded { nsid: Nsid, lba: Lba },
    #[error(
        "{nsid} reads from the backup of {generation}, which it keeps until a newer backup replaces it"
    )]
    SnapshotOffloaded { nsid: Nsid, generation: Generation },
    #[error(transparent)]
    OffloadRefused(#[from] OffloadRefusal),
    #[error("{nsid}: writes go to {head}, not {requested}")]
    WrongGeneration {
        nsid: Nsid,
        head: Generation,
        requested: Generation,
    },
    #[error("{nsid} has no {requested}")]
    UnknownGeneration { nsid: Nsid, requested: Generation },
    #[error("{nsid} has {max} snapshots, which is the maximum; delete a snapshot first")]
    TooManySnapshots { nsid: Nsid, max: usize },
    #[error("{nsid}: {requested} was not issued to this session")]
    UnknownTick { nsid: Nsid, requested: WriteTick },
    #[error(
        "the store is full: {needed} extents of 64 KiB needed, {free} free; delete volumes or snapshots, add a \
         store, or enlarge its device and run `ubsctl store grow`"
    )]
    NoSpace { needed: u32, free: u32 },
    #[error(
        "the store is nearly full: its last {free} extents of 64 KiB are reserved for in-sync replicas, and \
         this replica \
         is being resilvered or restored; delete volumes or snapshots on the store, or enlarge its device and \
         run `ubsctl store grow`"
    )]
    ReserveReached { free: u32 },
    #[error(
        "{nsid} belongs to an S3 replica, which may not use more than {percent} % of the store's {what}; the next \
         backup of the volume frees its space"
    )]
    HighWaterMark {
        nsid: Nsid,
        what: &'static str,
        percent: u32,
    },
    #[error(
        "the store has used all {pages} metadata pages and cannot add more; delete snapshots or volumes, or enlarge its \
         device and run `ubsctl store grow`"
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
        "the failed-block list has {max} extents, so the store cannot record more blocks that were lost on other stores"
    )]
    TooManyLost { max: usize },
    #[error(
        "{lba} of {nsid} is corrupt on the device: its checksum is {read:08x}, but {written:08x} was written"
    )]
    Corrupt {
        nsid: Nsid,
        lba: Lba,
        written: u32,
        read: u32,
    },
    #[error(
        "{lba} of {nsid} may have been written just before a crash, and cannot be read until the replicas are \
         compared; attach the volume, or wait for its recovery"
    )]
    Doubtful { nsid: Nsid, lba: Lba },
    #[error("the checksum of {lba} of {nsid} is lost; the block is restored from another replica")]
    ChecksumLost { nsid: Nsid, lba: Lba },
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

/// The reason why a slice refused to offload its snapshots. The slice is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OffloadRefusal {
    #[error("{nsid} belongs to a full replica, and only an S3 replica can be offloaded")]
    NotS3 { nsid: Nsid },
    #[error(
        "{nsid}: the list of snapshots must ascend and end with the offloaded snapshot, {requested}"
    )]
    BadList { nsid: Nsid, requested: Generation },
    #[error("{nsid} has already offloaded {current}, which is newer than {requested}")]
    Outdated {
        nsid: Nsid,
        current: Generation,
        requested: Generation,
    },
    /// Later writes may have overwritten the snapshot's extents in place, and the offload would delete them.
    #[error(
        "{nsid} has deleted or skipped {requested}, so it cannot use that backup; it will use the next one"
    )]
    Deleted { nsid: Nsid, requested: Generation },
}

/// Returns the remedy for a store that is too damaged to open: wipe it, if other replicas exist.
pub(crate) fn wipe_advice(path: &str) -> String {
    format!(
        "if each of its volumes has another replica in sync (`ubsctl volume explain`), erase the store with \
         `ubsctl store prepare --wipe {path}`"
    )
}

/// The reason why a store did not open. Except for `NoPages`, `ParentNotRetained` and a failed write, the device
/// is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenFault {
    #[error(
        "{path}: not a ublkstor store (no superblock); check the device path, or create a store on it with \
         `ubsctl store prepare {path}`"
    )]
    NotAStore { path: String },
    #[error(
        "{path}: both superblocks are corrupt; {}",
        wipe_advice(.path)
    )]
    SuperblockCorrupt { path: String },
    /// The store was reverted to an older image. It opens only after metad has reported which of its slices cannot be
    /// resilvered from other replicas.
    #[error(
        "{path}: reverted to an older image; the store opens once metad has reported which slices have other replicas"
    )]
    Reverted { path: String },
    #[error(
        "{path}: reverted to an older image, and none of its {pages} metadata pages is free for the \
         write-intent bits of the retained slices"
    )]
    NoPages { path: String, pages: u32 },
    #[error(
        "{path}: reverted to an image from before volume {clone} was flattened, and has its last replica; bring back \
         another store of the volume, or copy its data with `ubs-rescue` and delete it"
    )]
    ParentNotRetained { path: String, clone: VolumeId },
    #[error(
        "{path}: format version {found} is not supported (this release writes version {known}); use a newer release"
    )]
    Version {
        path: String,
        found: u16,
        known: u16,
    },
    #[error(
        "{path}: belongs to cluster {found}, not to {wanted}, and was not changed; put it into a server of its \
         own cluster, or erase it with `ubsctl store prepare --wipe {path}`"
    )]
    OtherCluster {
        path: String,
        found: uuid::Uuid,
        wanted: uuid::Uuid,
    },
    #[error(
        "{path}: the device has {now_bytes} bytes but the store uses {then_bytes}; it shrank, so the store \
         cannot be opened; restore the original size of the device"
    )]
    Shrank {
        path: String,
        now_bytes: u64,
        then_bytes: u64,
    },
    #[error(
        "{path}: {what} {index} is corrupt ({reason}); {}",
        wipe_advice(.path)
    )]
    MetadataCorrupt {
        path: String,
        what: &'static str,
        index: u64,
        reason: &'static str,
    },
    /// All pages are valid, but some page or the parity is outdated, and no mirror replaces it.
    #[error(
        "{path}: the pages of checkpoint {checkpoint} do not match their parity, so the disk has lost a write; {}; \
         otherwise copy its data with `ubs-rescue export --accept-lost-write`",
        wipe_advice(.path)
    )]
    LostWrite { path: String, checkpoint: u64 },
    /// A journal record that was durable is no longer readable: an acknowledged change is lost.
    #[error(
        "{path}: journal record {sequence} is corrupt although record {proof} proves that it was \
         durable; {}",
        wipe_advice(.path)
    )]
    JournalCorrupt {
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
    #[error("{path}: {reason}; check that the device exists and that no other process uses it")]
    Setup { path: String, reason: String },
    /// Only offline access reports this.
    #[error(
        "{path}: in use by a running store; stop it first, and check that no other process uses the device"
    )]
    InUse { path: String },
    #[error("{path}: the buffer arena is too small for the store's metadata buffers; enlarge it")]
    NoBuffers { path: String },
}
