//! Records the state of each command that the store is executing (`Active`), and what the store must do next when a
//! journal entry becomes durable (`Waiter`), such as starting a write or sending a response.

use super::errors::StoreFault;
use super::freed::Freed;
use super::io::{CommandId, IoId, Response};
use super::leaf::CellKey;
use super::status::{HealSource, Scrubbed};
use roaring::RoaringBitmap;
use shardmap::units::{BlockRange, Generation, Lba, Moment, Nsid};
use slice::Stamp;
use slice::recovery::BlockReport;
use smallvec::SmallVec;

/// The blocks of a first write, which become present when the data has been written to the device.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstWrite {
    pub(super) leaf: u32,
    pub(super) key: CellKey,
    pub(super) mask: u16,
}

/// What the data of a read is for.
#[derive(Debug)]
pub(super) enum Purpose {
    Host,
    /// A comparison of replicas. Without the checksum journal, it sets unknown checksums from the data.
    Compare,
    /// The heal of another replica, which verifies the data itself, so doubtful blocks are served.
    Replica,
    Inspect(Inspection),
}

#[derive(Debug)]
pub(super) struct Inspection {
    pub(super) start: Lba,
    /// Unknown checksums are treated as in a comparison.
    pub(super) learn: bool,
    pub(super) sender: Sender,
    pub(super) reports: Vec<BlockReport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    Client,
    Healer,
}

#[derive(Debug)]
pub(super) enum Kind {
    Read {
        purpose: Purpose,
        /// The blocks that must come from a backup, as a bit mask, and the snapshot of that backup.
        offloaded: Option<(u32, Generation)>,
    },
    Write {
        range: BlockRange,
        generation: u32,
        fua: bool,
        durable: bool,
        /// The write has no FUA, but is durable once a write-through device has completed it.
        writes_through: bool,
        first: SmallVec<FirstWrite, 3>,
        /// The write records a lost block: no replica has the content, and the data is only a filler.
        marks_lost: bool,
        /// The write belongs to the snapshot that is being restored from a backup.
        restores: bool,
        /// The checksums of the data, if they must be durable before an overwrite.
        new_checksums: Option<Box<[u32]>>,
    },
    Zero {
        range: BlockRange,
        generation: u32,
        deallocate: bool,
        fua: bool,
        marked: SmallVec<u32, 2>,
    },
    Flush,
    /// A Confirm, with the physical extents of its blocks.
    Confirm(Vec<u32>),
    /// Clears write-intent bits in steps. The regions were last written before `tick`.
    ClearMarks {
        /// The regions of the current step, which waits for their checksums to be durable.
        step: RoaringBitmap,
        /// The regions of later steps.
        rest: RoaringBitmap,
        tick: u64,
        /// No further step begins after this time.
        deadline: Moment,
    },
    Scrub(Scrubbing),
    Heal(Healing),
    /// Waits only for a journal entry.
    Entry(Response),
}

impl Kind {
    /// Returns the blocks and the generation that a client's write or zero changes.
    pub(super) const fn written(&self) -> Option<(BlockRange, u32)> {
        if let Self::Write {
            range,
            generation,
            restores: false,
            ..
        }
        | Self::Zero {
            range, generation, ..
        } = self
        {
            return Some((*range, *generation));
        }
        None
    }
}

/// A command that was admitted under a session (or open access).
#[derive(Debug)]
pub(super) struct Active {
    pub(super) nsid: u32,
    /// The command's interval in the slice's [`Drain`](super::io::Drain).
    pub(super) interval: u64,
    pub(super) kind: Kind,
    pub(super) ios: u32,
    pub(super) fault: Option<StoreFault>,
    /// The command added blocks to the failed-block list, so it must wait until that list is durable.
    pub(super) listed_failed: bool,
    /// The command wrote a block with the checksum of the filler, and has yet to wait for the checksum journal.
    pub(super) wrote_filler: bool,
    /// When the command first found too little free space.
    pub(super) short_since: Option<Moment>,
}

/// The action to take when a journal entry becomes durable.
#[derive(Debug)]
pub(super) enum Waiter {
    Marked {
        nsid: u32,
        regions: Vec<u32>,
    },
    /// A step of clearing write-intent bits is durable.
    Unmarked(CommandId),
    /// The write or zero may begin.
    Begin(CommandId),
    /// The held device write may be issued.
    Intent(IoId),
    /// An admitted command is done.
    Finish(CommandId),
    /// A control command is done.
    Respond(CommandId, Response),
    /// The open of a session, or the completion of a snapshot, may proceed.
    Open(Nsid),
    /// The changes of checksums before this number are durable.
    ChecksumsJournaled(u64),
    /// A step of clearing write-intent bits may clear them.
    Unmark(CommandId),
    /// The slice may be marked as complete.
    CompleteSlice(CommandId, Stamp),
    /// The finding for this block may be recorded or removed.
    Finding(u64),
    /// A write whose data is on the device may continue.
    Written(CommandId),
    /// The guesses of this many verifications are durable.
    Guessed(usize),
    /// The flush run is complete.
    Flushed,
    /// The extents can be freed once the IO in flight on them has finished.
    Freed(Freed),
    /// A change of a slice's generations has taken effect.
    Changed(Nsid),
    /// A step of a merge is durable.
    Merged,
    /// The write-intent bits of a held slice that is kept are durable.
    Release(CommandId),
    /// The slices of a reverted store are durably held, or marked as incomplete.
    Invalidated,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scrubbing {
    /// Set unknown checksums from the data. This is off while the region is marked, because the replicas may then
    /// differ, and this replica cannot decide which content is correct.
    pub(super) learn: bool,
    pub(super) totals: Scrubbed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Healing {
    pub(super) lba: Lba,
    /// The requested generation. If it was deleted, the block is looked up in the next generation.
    pub(super) generation: Generation,
    /// The checksum of the offered data.
    pub(super) sum: u32,
    pub(super) source: HealSource,
    /// The block's offset on the device when the request arrived.
    pub(super) offset_bytes: u64,
}
