//! Defines the types that describe a store and its slices (its parts of volumes) to callers: the specification and
//! state of a slice, the store's space usage, and the results of opening, scrubbing and repairing.

use super::format::integrity_record::GuessedRun;
use shardmap::map::Shape;
use shardmap::units::{Epoch, Generation, Incarnation, Lba, Nsid, OpenId, VolumeId, WriteTick};
use slice::{Members, SliceStatus, StoreSpace};

pub use slice::growth::{Growth, GrowthFault};
pub use slice::{RollbackCost, SliceSpace, Stamp};

/// The origin of a clone: a complete snapshot of another slice that is on the same store and holds the same shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// The description of a slice, provided by metad. It never changes, except that the size can grow, a restore can
/// end, and a flatten can remove the parent.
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
    pub restoring: bool,
    /// The slice belongs to an S3 replica: it holds only what was written after its offloaded snapshot, and the rest is
    /// in backups. Such a slice has no parent, is not being restored, and has no open access.
    pub s3: bool,
    /// A block's new checksum is durable before the block is overwritten. Creating the slice again changes this. It has
    /// no effect on a store without checksums or without the checksum journal.
    pub durable_checksums: bool,
}

impl SliceSpec {
    /// Returns whether a reverted store discards this slice by deleting it, instead of marking it as incomplete
    /// (rule B22). A clone must not read through an incomplete parent. An S3 slice would still trust its old backups,
    /// which its gateway may have unpinned since the image was taken.
    pub const fn is_deleted_on_discard(&self) -> bool {
        self.parent.is_some() || self.s3
    }
}

/// Identifies the job that made a backup, and thereby the backup's objects in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackupJob {
    pub number: u32,
    pub random: u64,
}

/// The newest snapshot that an S3 slice reads from the bucket, and the backup of that snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offloaded {
    pub generation: Generation,
    pub job: BackupJob,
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
    /// The store was reverted, and neither serves nor changes the slice until metad has decided on it.
    pub held: bool,
    pub head: Generation,
    pub snapshot_count: u32,
    pub mark_count: u64,
    pub tick: WriteTick,
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// The store's previous stop was clean.
    pub clean: bool,
    pub open_id: OpenId,
    /// The space allocated to the slice, in blocks. Always a whole number of extents.
    pub used_blocks: u64,
    /// The space that the store guarantees to the slice for all its generations, or zero.
    pub reserved_bytes: u64,
    /// Set for an S3 slice from its first offload on.
    pub offloaded: Option<Offloaded>,
    /// An S3 slice has written or zeroed a block after its offloaded snapshot. Always false for other slices.
    pub changed: bool,
    /// The store has crashed, and the slice may have doubtful blocks.
    pub unchecked: bool,
    /// The stores that hold a legal value of each doubtful block.
    pub crash_peers: Members,
    /// The crash peers of earlier crashes, whose copies may be stale.
    pub earlier_peers: Members,
    /// Whether this slice can allocate, given its own reservation and those of the others.
    pub space: StoreSpace,
    /// The position at which metad recorded the slice's retained guesses, if it has any.
    pub guesses_recorded_index: Option<u64>,
}

impl SliceState {
    pub fn status(&self) -> SliceStatus {
        SliceStatus {
            clean: self.clean,
            incomplete: self.incomplete,
            has_parent: Some(self.spec.parent.is_some()),
            incarnation: self.incarnation,
            lost_at: self.lost_at,
            epoch: self.epoch,
            stamp_seq: self.stamp.seq,
            stamp_isr: self.stamp.isr,
            stamp_members: self.stamp.members,
            unfinished: self.stamp.unfinished,
            head: self.head,
            mark_count: u32::try_from(self.mark_count).unwrap_or(u32::MAX),
            tick: self.tick,
            snapshot_count: self.snapshot_count,
            open_id: self.open_id,
            open_id_proof: 0,
            size_blocks: self.spec.size_blocks,
            offloaded: self.offloaded.map_or(Generation(0), |o| o.generation),
            tracks_blocks: true,
            reports_history: true,
            durable_checksums: self.spec.durable_checksums,
            unchecked: self.unchecked,
            crash_peers: self.crash_peers,
            earlier_peers: self.earlier_peers,
            space: self.space,
        }
    }
}

/// The progress of a slice's flatten since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlattenProgress {
    pub copied_bytes: u64,
    /// The data that the slice read from its parents when it was counted. Host writes can make a part of it obsolete.
    pub total_bytes: u64,
    /// The slice durably has no parent.
    pub is_complete: bool,
    /// The bytes that the slice has recorded as lost. They are counted only when the flatten is complete.
    pub lost_bytes: u64,
}

/// The location of a corrupt or unreadable block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadBlock {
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
    pub corrupt: u64,
    /// One bit per block of the extent, set if the block is unreadable or corrupt.
    pub bad: u16,
    /// The same for the blocks without a checksum, which the healer must give one.
    pub no_checksum: u16,
    /// The location of the first block of the extent, whether or not that block is bad.
    pub extent: Option<BadBlock>,
}

impl Scrubbed {
    /// Iterates over the corrupt and unreadable blocks.
    pub fn bad_blocks(&self) -> impl Iterator<Item = BadBlock> {
        self.blocks_of(self.bad)
    }

    pub(crate) fn blocks_of(&self, mask: u16) -> impl Iterator<Item = BadBlock> {
        let extent = self.extent;
        let blocks = (0..u16::BITS).filter(move |block| mask >> block & 1 == 1);
        blocks.filter_map(move |block| {
            let first = extent?;
            let lba = Lba(first.lba.0 + u64::from(block));
            Some(BadBlock { lba, ..first })
        })
    }
}

/// The result of one read of metadata by the scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubbedMetadata {
    pub blocks: u32,
    pub damage: Option<MetadataDamage>,
}

/// Corrupt or unreadable metadata, which a running store rewrites from its other copy or from memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataDamage {
    pub structure: &'static str,
    /// The device offset of the read that revealed the damage.
    pub offset_bytes: u64,
    pub unreadable: bool,
    /// The last crash may have interrupted the write of this copy, so it is no evidence of a bad device.
    pub may_be_torn: bool,
}

impl std::fmt::Display for MetadataDamage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = match (self.unreadable, self.may_be_torn) {
            (true, _) => "unreadable",
            (false, true) => "invalid, as can happen in a crash",
            (false, false) => "corrupt",
        };
        write!(
            f,
            "the {} at byte {} is {state}",
            self.structure, self.offset_bytes
        )
    }
}

/// How far the data for a heal can be trusted. Its checksum alone does not identify a version (ADR 0058).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealSource {
    /// It is certainly the version that the slice should have, so it may also replace a block without a checksum.
    Current,
    /// It comes from an in-sync replica, and no write of the block is in flight. This slice may have missed one.
    InSync,
    /// It may be an older version. The store records a guess before it writes the data.
    MaybeStale,
}

/// The outcome of an attempt to repair a block with data from another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealOutcome {
    /// The data matched the block's checksum and was written durably.
    Written,
    /// The data did not match the block's checksum.
    Mismatch,
    /// The block's checksum is unknown, or the block is being written.
    ChecksumUnknown,
    /// The slice no longer refers to that block.
    Unmapped,
    /// The block's checksum may be outdated after a crash. The store reports the block again when that has been decided.
    Unchecked,
}

impl std::fmt::Display for BadBlock {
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
pub struct OpenStatus {
    pub store: [u8; 16],
    pub cluster: [u8; 16],
    /// The incarnation after this open.
    pub incarnation: Incarnation,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: Incarnation,
    /// The previous stop was clean.
    pub clean: bool,
    /// The open ID of this opening, which metad and clients remember.
    pub open_id: OpenId,
    /// The store was reverted to an older image: an open ID known elsewhere is missing from its history. Slices that
    /// can be resilvered from other replicas are now incomplete, or all slices are held.
    pub reverted: bool,
    /// How many of the two superblock copies were valid. A power cut can tear one copy. After a clean stop, an invalid
    /// copy means that the device corrupted it. Both are rewritten before the store serves requests.
    pub valid_superblocks: usize,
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
    /// The space that slices have reserved and not allocated. It exceeds `free_bytes` if the store cannot cover it.
    pub reserved_free_bytes: u64,
    /// The data space that holds metadata pages. It is not free, and belongs to no slice.
    pub overflow_bytes: u64,
    /// Metadata pages, and how many are in use. A store with the checksum journal adds pages as it needs them, so only
    /// `space` tells whether it can allocate.
    pub pages: u32,
    pub pages_used: u32,
    pub journal_bytes: u64,
    pub journal_used_bytes: u64,
    /// Whether a slice without a reservation can allocate.
    pub space: StoreSpace,
}

/// A change of a slice's guesses that follows from metad's record (rule Q5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuessUpdate {
    /// The store ignores the update unless this is still the slice's [`SliceState::guesses_recorded_index`].
    pub expected_index: Option<u64>,
    pub change: GuessChange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuessChange {
    /// metad has recorded these runs at this position. The store retains them, and no longer lists them as unreported.
    Recorded { runs: Vec<GuessedRun>, index: u64 },
    /// The operator has cleared the retained runs. The store forgets them.
    Cleared,
    /// metad was restored, and may have lost the retained runs. The store lists them as unreported again.
    ReportAgain,
}
