//! What storaged asks of a store and what it gets.

use crate::core::facts::{OpenFacts, Rot, SliceSpec, StoreFault};
use crate::core::format::geometry::GROWTH_BYTES_MIN;
use crate::core::io::Answer;
use reactor::{Buf, BufMut};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Lba, Nsid};
use uuid::Uuid;

/// One command to a store. Answered by exactly one [`StoreEvent::Reply`] with the same id.
#[derive(Debug)]
pub struct StoreRequest {
    /// The caller's; unique among those it has outstanding.
    pub id: u64,
    /// Which slice. Ignored by [`LocalOp::AssociationGone`].
    pub slice: Nsid,
    /// Who asks: sessions are bound to it.
    pub association: u64,
    pub op: StoreOp,
}

/// What is asked. A read or a write has at most 32 blocks, and a buffer that is exactly as long; a zeroed range has at
/// most 2^18, a hash 1024 (aligned to 16, or ending with the volume), a window of presence 16 regions.
pub type StoreOp = slice::Command<BufMut, Buf, LocalOp>;

/// What only the store's own server asks. Needs no session.
#[derive(Debug)]
pub enum LocalOp {
    /// Creates the slice, durably; the same description again is fine, a larger size grows it.
    Create {
        spec: SliceSpec,
        /// If it does not exist yet: it must be resilvered before it may be trusted, because a slice
        /// that was here is lost. Says nothing about one that exists.
        incomplete: bool,
    },
    /// Revokes sessions, drains, frees everything, durably.
    Remove,
    /// The association is gone: its sessions on all slices end. What they had admitted goes on and is answered.
    AssociationGone,
    /// The snapshot is gone, durably; one that is gone already is fine. What no other generation shows is given
    /// back in the background.
    DropGeneration(Generation),
    /// What somebody else has of a block that was found not to be what was written there. It is written in place,
    /// durably, if it is that. Answer: [`LocalAnswer::Healed`](crate::LocalAnswer::Healed).
    Heal {
        lba: Lba,
        /// The generation that wrote it, or a later one up to the one that shows it; zero: the head.
        generation: Generation,
        /// One block.
        data: Buf,
    },
    /// Of a slice that is [arriving](SliceSpec::arriving): which blocks its first snapshot has in a range. Ranges may
    /// come in any order, and repeatedly. Answer: [`LocalAnswer::Awaited`](crate::LocalAnswer::Awaited).
    Expect {
        /// The range. It may reach beyond the end of the slice.
        range: std::ops::Range<Lba>,
        /// The blocks of the snapshot in that range.
        blocks: BlockSet,
    },
    /// Blocks of that snapshot, at most 32. Those that are there already stay as they are.
    Arrive {
        /// Where.
        range: BlockRange,
        /// What they hold.
        data: Buf,
    },
    /// All blocks of that snapshot have come: from then on it is a slice like any other. Refused until they are durable.
    Arrived,
    /// The store takes in what its device has become larger by; the slice does not matter. Durable when answered, by
    /// [`LocalAnswer::Grown`](crate::LocalAnswer::Grown).
    Grow,
}

#[derive(Debug)]
pub enum StoreReply {
    Read(BufMut),
    /// Everything else.
    Said(Answer),
}

#[derive(Debug)]
pub enum StoreEvent {
    Opened(Box<OpenFacts>),
    /// The device is closed.
    OpenFailed(StoreFault),
    Reply {
        id: u64,
        result: Result<StoreReply, StoreFault>,
    },
    /// The scrub found an extent with blocks that are not what was written, or cannot be read.
    Rotten {
        blocks: Vec<Rot>,
    },
    /// What the store has acknowledged may be gone. Every request is answered with this fault from now on, and
    /// the device is given back: [`StoreEvent::Released`]. Whoever opens the store again opens a new incarnation,
    /// which tells its clients.
    Poisoned(StoreFault),
    /// Nothing of a poisoned store is on its way to its device any more, and that is closed.
    Released,
    /// `Store::stop` is through: all is durable, the device is closed.
    Stopped,
}

/// How to prepare a device or file as a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrepareOptions {
    pub cluster: Uuid,
    pub store: Uuid,
    /// For a regular file: create it with this size if it does not exist, in bytes.
    pub size_bytes: Option<u64>,
    /// Overwrite whatever signature is there.
    pub wipe: bool,
    /// Journal ring in bytes; `None`: 1/256 of the device within 4 ..= 256 MiB.
    pub journal_bytes: Option<u64>,
    /// Keep a checksum of every block: 0.1 % of the device.
    pub checksums: bool,
}

impl PrepareOptions {
    /// A device that is there, with checksums.
    pub const fn new(cluster: Uuid, store: Uuid) -> Self {
        Self {
            cluster,
            store,
            size_bytes: None,
            wipe: false,
            journal_bytes: None,
            checksums: true,
        }
    }
}

/// What the superblock of a prepared device says.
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
    /// Current life's number.
    pub incarnation: u64,
    /// Last life that began uncleanly.
    pub lost_at: u64,
    pub clean: bool,
}

impl StoreInfo {
    /// Bytes of the device that a growth would take in; zero if these are too few.
    pub const fn unused_bytes(&self) -> u64 {
        let unused = self.device_bytes_now.saturating_sub(self.device_bytes);
        if unused < GROWTH_BYTES_MIN { 0 } else { unused }
    }
}
