//! What goes into the core and what comes out of it.

use super::checksums::Span;
use super::facts::{Growth, Healed, OpenFacts, Scrubbed, SliceSpec, StoreFault};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Lba, Nsid};
use slice::Presence;

/// A command of the shell: a slot of its table, free again after [`Effect::Answer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u32);

/// A device operation the core has asked for; free again after its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IoId(pub u32);

/// A command without the bytes, which stay with the shell. A hash is a read for comparison: allowed on an incomplete
/// slice, and unless it is of a complete snapshot, checksums that are not known are from then on.
pub type Command = slice::Command<(), (), Local>;

/// What only the store's own server asks.
#[derive(Clone, Debug, PartialEq)]
pub enum Local {
    Create {
        spec: SliceSpec,
        incomplete: bool,
    },
    Remove,
    AssociationGone,
    DropGeneration(Generation),
    /// The device has so many bytes, or does not say: its errno.
    Grow {
        device_bytes: Result<u64, i32>,
    },
    /// The bytes are a write's.
    Heal {
        lba: Lba,
        generation: Generation,
        /// [`block_checksum`](crate::hash::block_checksum) of the bytes.
        sum: u32,
    },
    Expect {
        range: std::ops::Range<Lba>,
        blocks: BlockSet,
    },
    /// The bytes are a write's.
    Arrive(BlockRange),
    Arrived,
    /// Not a request: reads the next cell of the scrub into a buffer of an extent.
    Scrub,
}

#[derive(Debug)]
pub enum Event<'a> {
    /// Begin to open the store. Once, first.
    Start,
    Submitted {
        /// A free slot of the shell.
        id: CommandId,
        nsid: Nsid,
        association: u64,
        command: Command,
    },
    /// A device operation other than a metadata read ended; the errno if it failed.
    IoDone {
        io: IoId,
        result: Result<(), i32>,
    },
    /// [`Effect::ReadData`], [`Effect::WriteData`] or [`Effect::Copy`] succeeded, in a core that
    /// [keeps checksums](super::Core::has_checksums): instead of [`Event::IoDone`].
    DataDone {
        io: IoId,
        /// [`block_checksum`](crate::hash::block_checksum) of each block that was read, written or copied.
        sums: &'a [u32],
    },
    /// A read of metadata or of checksums succeeded.
    MetaRead {
        io: IoId,
        /// As many bytes as asked for.
        bytes: &'a [u8],
    },
    Stop,
}

/// What is to be done. Parts of a command's buffer are told as blocks from its start; the parts of a
/// read come in order and cover it.
#[derive(Debug)]
pub enum Effect {
    /// Read a part of a command's buffer.
    ReadData {
        io: IoId,
        command: CommandId,
        at_blocks: u32,
        blocks: u32,
        offset_bytes: u64,
    },
    /// Fill a part of a command's buffer with zeroes.
    FillZero {
        command: CommandId,
        at_blocks: u32,
        blocks: u32,
    },
    /// Write a part of a command's buffer.
    WriteData {
        io: IoId,
        command: CommandId,
        at_blocks: u32,
        blocks: u32,
        offset_bytes: u64,
        durable: bool,
    },
    /// Read metadata; answer with [`Event::MetaRead`], or [`Event::IoDone`] if it fails.
    ReadMeta {
        io: IoId,
        offset_bytes: u64,
        /// How much, at most 128 KiB.
        len_bytes: u32,
    },
    WriteMeta {
        io: IoId,
        offset_bytes: u64,
        /// At most 64 KiB, whole blocks.
        bytes: Vec<u8>,
        durable: bool,
    },
    /// Read a checksum block; answer with [`Event::MetaRead`], or [`Event::IoDone`] if it fails. A few at
    /// once, so that there is always a buffer.
    ReadChecksums {
        io: IoId,
        offset_bytes: u64,
    },
    /// Write a checksum block. A few at once, too.
    WriteChecksums {
        io: IoId,
        offset_bytes: u64,
        /// One block.
        bytes: Vec<u8>,
    },
    /// Copy data from one place of the device to another; one answer, when all is written.
    Copy {
        io: IoId,
        from_bytes: u64,
        to_bytes: u64,
        /// How much, at most 64 KiB.
        len_bytes: u32,
    },
    Flush {
        io: IoId,
    },
    Discard {
        io: IoId,
        offset_bytes: u64,
        len_bytes: u64,
    },
    /// The command has ended; its slot is free.
    Answer {
        command: CommandId,
        result: Result<Answer, StoreFault>,
    },
    Opened(Box<OpenFacts>),
    /// The store cannot be opened; nothing follows.
    OpenFailed(StoreFault),
    /// Nothing that was acknowledged and not flushed can be trusted: the store must be opened anew.
    Poisoned(StoreFault),
    /// Stopped cleanly; nothing follows.
    Stopped,
}

/// Effects in the order in which they must be started.
pub type Outbox = Vec<Effect>;

/// Answers to commands.
pub type Answer = slice::Answer<Presence, LocalAnswer>;

impl Effect {
    pub(crate) const fn answer(command: CommandId, result: Result<Answer, StoreFault>) -> Self {
        Self::Answer { command, result }
    }
}

/// What is answered to [`Local`].
#[derive(Clone, Debug, PartialEq)]
pub enum LocalAnswer {
    /// Nothing: the scrub has come to its end and begins again.
    Scrubbed(Option<Scrubbed>),
    /// What became of bytes for a block.
    Healed(Healed),
    /// What the store has of its device now, and had before.
    Grown(Growth),
    /// Of the blocks that were expected, those that have not come.
    Awaited(BlockSet),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IoKind {
    /// A part of a command, and how many of the reads and writes before it must end before an extent
    /// freed later is used again.
    Data {
        command: CommandId,
        lba: Lba,
        turn: u64,
        span: Span,
        /// When it began, for the checksums.
        since: u64,
        /// When it began, for the blocks whose write failed.
        began: u64,
    },
    /// The device flush of the flush lane.
    Flush,
    /// A part of the journal record being written.
    Journal,
    /// A page or directory page of the running checkpoint, or its flush.
    Checkpoint,
    Superblock,
    /// The lives of the store, in one of their places.
    Lives,
    /// A write of a growth, to where nothing counts.
    Growth,
    GrowthFlush,
    /// A part of the copy of a merge, and its turn among the data operations.
    Copy {
        turn: u64,
        from: Span,
        to: Span,
        since: u64,
        /// When it began, for the blocks whose write failed.
        began: u64,
    },
    ChecksumsRead(u32),
    ChecksumsWrite(u32),
    ChecksumsFlush,
    Trim {
        first: u32,
        count: u32,
    },
    /// A read of the open; the number tells which.
    Open(u64),
    OpenFlush,
}

#[derive(Debug, Default)]
pub(super) struct IoTable {
    slots: Vec<Option<IoKind>>,
    free: Vec<u32>,
}

impl IoTable {
    pub(super) fn start(&mut self, kind: IoKind) -> IoId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("bounded by the commands")
        });
        let before = self.slots[index as usize].replace(kind);
        assert!(before.is_none(), "io slot {index} was in use");
        IoId(index)
    }

    pub(super) fn end(&mut self, io: IoId) -> IoKind {
        let kind = self.slots[io.0 as usize].take().expect("an io ends once");
        self.free.push(io.0);
        kind
    }

    pub(super) fn is_idle(&self) -> bool {
        self.free.len() == self.slots.len()
    }
}

/// Counts what is in flight by *turn*, so that one can wait for everything that began before now
/// while new things begin.
#[derive(Debug, Default)]
pub(super) struct Drain {
    turn: u64,
    counts: std::collections::BTreeMap<u64, u32>,
}

impl Drain {
    /// Something begins; hand the number back to [`leave`](Self::leave).
    pub(super) fn enter(&mut self) -> u64 {
        *self.counts.entry(self.turn).or_insert(0) += 1;
        self.turn
    }

    pub(super) fn leave(&mut self, turn: u64) {
        let count = self.counts.get_mut(&turn).expect("entered before");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&turn);
        }
    }

    /// From here on things belong to a new turn; returns the one that ends now.
    pub(super) fn next_turn(&mut self) -> u64 {
        self.turn += 1;
        self.turn - 1
    }

    /// Nothing of that turn or an older one is in flight.
    pub(super) fn is_over(&self, turn: u64) -> bool {
        self.counts
            .keys()
            .next()
            .is_none_or(|oldest| *oldest > turn)
    }
}
