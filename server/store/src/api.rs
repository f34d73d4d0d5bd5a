//! The interface between storaged and a store: requests, replies and events.

use crate::core::errors::StoreFault;
use crate::core::format::geometry::GROWTH_BYTES_MIN;
use crate::core::io::Response;
use crate::core::status::{BadBlock, GuessUpdate, HealSource, Offloaded, OpenStatus, SliceSpec};
use reactor::{Buf, BufMut};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Lba, Nsid, OpenId};
use slice::recovery::Confirmation;
use uuid::Uuid;

/// One command to a store. It produces exactly one [`StoreEvent::Reply`] with the same ID.
#[derive(Debug)]
pub struct StoreRequest {
    /// Chosen by the caller, and unique among its outstanding requests.
    pub id: u64,
    /// The target slice. Ignored by [`LocalOp::AssociationGone`].
    pub slice: Nsid,
    /// The NVMe association that sent the request. Sessions are bound to it.
    pub association: u64,
    pub op: StoreOp,
}

/// The operation of a request. A read or write covers at most 32 blocks, and its buffer has exactly that length. A zero
/// command covers at most 2^18 blocks. A hash covers at most 1024 blocks, and is aligned to 16 blocks or ends at the
/// end of the volume. A presence query covers at most 16 regions.
pub type StoreOp = slice::Command<BufMut, Buf, LocalOp>;

/// Operations that only the store's own server sends. They need no session.
#[derive(Debug)]
pub enum LocalOp {
    /// Durably creates the slice. Repeating the same description succeeds, and a larger size grows the slice.
    Create {
        spec: SliceSpec,
        /// Creates the slice as incomplete, for example because it replaces a lost slice: it must be resilvered before
        /// it may be trusted. Ignored if the slice already exists.
        incomplete: bool,
    },
    /// Durably deletes the slice: revokes its sessions, waits for its commands and frees its space.
    Remove,
    /// Durably sets the space that the store guarantees to the slice, for all its generations. Zero removes the
    /// reservation. The store accepts one that it cannot cover at present. Until it has the checksum journal, it keeps
    /// reservations only in memory. With `excludes_snapshots`, the space is guaranteed to the head alone, until the store
    /// is opened again.
    Reserve {
        bytes: u64,
        excludes_snapshots: bool,
    },
    /// Reports that the association has closed, which ends its sessions on all slices. Commands that were already
    /// admitted still run and get a reply.
    AssociationGone,
    /// Durably deletes a snapshot, and succeeds if it is already deleted. Space that no other generation needs is freed
    /// in the background.
    DropGeneration(Generation),
    /// Repairs a corrupt block with data from another replica. The block is durably overwritten in place if the data
    /// matches its checksum, or if it has none and the data is current. The response is `LocalResponse::Healed`.
    Heal {
        lba: Lba,
        /// The generation that wrote the block, or a later generation that reads the same block. Zero means the head.
        generation: Generation,
        source: HealSource,
        /// One block.
        data: Buf,
    },
    /// Inspects up to 256 blocks for a healer. A deleted generation stands for the next one.
    Inspect(BlockRange, Generation),
    /// Durably sets the checksums of up to 256 blocks. Blocks that have a checksum, are unchecked or are being written
    /// stay as they are. A block whose content does not match its new checksum is corrupt, and can then be healed.
    SetChecksums {
        generation: Generation,
        blocks: Vec<Confirmation>,
    },
    /// Retains or forgets guesses of the slice, or has them reported again.
    UpdateGuesses(GuessUpdate),
    /// Tells a slice that is being restored which blocks of a range the backup contains. Ranges may be sent in any
    /// order, and more than once. The response is
    /// `LocalResponse::Missing`.
    DeclareBackupBlocks {
        /// The range. It may reach beyond the end of the slice.
        range: std::ops::Range<Lba>,
        /// The blocks in that range that the backup contains.
        blocks: BlockSet,
    },
    /// Writes up to 32 blocks from the backup into the slice's first snapshot. The request is skipped if none of them
    /// is missing.
    RestoreBlocks {
        /// The blocks to write.
        range: BlockRange,
        /// Their content.
        data: Buf,
    },
    /// Ends the restore, after which the slice is an ordinary one. Fails until all blocks of the backup are durable.
    FinishRestore,
    /// Ends the hold on a slice of a reverted store. A kept slice gets all write-intent bits. Any other becomes
    /// incomplete, or is deleted if it is a clone or an S3 slice.
    Release { keep: bool },
    /// Performs one bounded step of making a clone's slice independent of its parent. The response is
    /// `LocalResponse::Flattened`, and the caller repeats the request until that reports completion. A store accepts one
    /// such request at a time. It succeeds for a slice that has no parent.
    Flatten {
        /// The blocks that no replica can supply. If the copy of one fails again, the clone records it as lost.
        irreparable: Vec<BadBlock>,
    },
    /// Durably declares that the snapshots of an S3 slice up to `offloaded` are exactly `snapshots`, and that their
    /// content is in backups. The store frees their space in the background. Repeating the request succeeds, and the
    /// same snapshot with another job replaces the job.
    ///
    /// A slice that is new or outdated moves to that snapshot, and its head to the next generation. The session ends if
    /// the slice is incomplete or had not completed the snapshot.
    Offload {
        offloaded: Offloaded,
        /// In ascending order, ending with the offloaded snapshot.
        snapshots: Vec<Generation>,
    },
    /// Grows the store into the added space of an enlarged device. The request's slice is ignored. The growth is
    /// durable when the store responds with `LocalResponse::Grown`.
    Grow,
}

#[derive(Debug)]
pub enum StoreReply {
    Read(BufMut),
    /// The reply to a read of an S3 slice that needs blocks from a backup. The other blocks have been read.
    PartialRead {
        /// The missing blocks are filled with zeroes.
        buffer: BufMut,
        /// Bit i is set if block i of the range must come from the backup. A block beyond the end of the backup is
        /// zero, because the volume has grown since.
        missing: u32,
        /// The snapshot whose backup has these blocks: the requested one, or the offloaded one if that is older.
        snapshot: Generation,
    },
    /// The response to any command that returns no buffer.
    Response(Response),
}

#[derive(Debug)]
pub enum StoreEvent {
    Opened(Box<OpenStatus>),
    /// The store has a new open ID, which is durable.
    OpenIdAdvanced(OpenId),
    /// The store could not be opened, and its device has been closed.
    OpenFailed(StoreFault),
    Reply {
        id: u64,
        result: Result<StoreReply, StoreFault>,
    },
    /// The scrub of a store with a checksum journal found an extent with blocks that have no checksum.
    NoChecksum {
        blocks: Vec<BadBlock>,
    },
    /// The scrub found an extent with corrupt or unreadable blocks, or bad blocks have stopped being unchecked.
    Corrupt {
        blocks: Vec<BadBlock>,
    },
    /// The store has failed, and writes that it acknowledged may be lost. Every request fails with this fault from now
    /// on, and [`StoreEvent::Released`] follows when the device is closed. Reopening the store starts a new
    /// incarnation, from which its clients learn of the loss.
    Poisoned(StoreFault),
    /// A poisoned store has no more IO in flight, and its device is closed.
    Released,
    /// `Store::stop` has finished: everything is durable and the device is closed.
    Stopped,
}

/// How to prepare a device or file as a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrepareOptions {
    pub cluster: Uuid,
    pub store: Uuid,
    /// For a regular file: create it with this size if it does not exist, in bytes.
    pub size_bytes: Option<u64>,
    /// Overwrite the device even if it has a known signature.
    pub wipe: bool,
    /// The size of the journal ring in bytes. `None` means 1/256 of the device, clamped to 4 ..= 256 MiB.
    pub journal_bytes: Option<u64>,
    /// The minimum number of metadata pages. The default of one per 8 MiB of the device may be too few for a small
    /// store with S3 slices of large volumes, which need a page for every 64 MiB that they touch between two backups.
    pub pages: Option<u32>,
    /// Keep a checksum of every block, which takes 0.1 % of the device.
    pub checksums: bool,
}

impl PrepareOptions {
    /// Returns the options for an existing device, with checksums enabled.
    pub const fn new(cluster: Uuid, store: Uuid) -> Self {
        Self {
            cluster,
            store,
            size_bytes: None,
            wipe: false,
            journal_bytes: None,
            pages: None,
            checksums: true,
        }
    }
}

/// A summary of the superblock of a prepared device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// Format version.
    pub version: u16,
    pub cluster: Uuid,
    pub store: Uuid,
    /// Bytes of the device that the store uses.
    pub device_bytes: u64,
    pub device_bytes_now: u64,
    pub growths: u32,
    pub capacity_bytes: u64,
    pub journal_bytes: u64,
    pub pages: u32,
    pub checksums: bool,
    /// Checksums survive a crash, and metadata has two copies.
    pub checksum_journal: bool,
    /// The current incarnation.
    pub incarnation: u64,
    /// The last incarnation that began after an unclean stop.
    pub lost_at: u64,
    pub clean: bool,
}

impl StoreInfo {
    /// Returns the bytes of the device that a growth would add to the store, or zero if they are below the minimum.
    pub const fn unused_bytes(&self) -> u64 {
        let unused = self.device_bytes_now.saturating_sub(self.device_bytes);
        if unused < GROWTH_BYTES_MIN { 0 } else { unused }
    }
}
