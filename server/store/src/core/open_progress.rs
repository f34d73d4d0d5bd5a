//! Holds the intermediate state while a store is being opened (see `open.rs`): the device reads that are pending, and
//! the metadata that has been loaded so far.

use super::errors::OpenFault;
use super::format::checksum_changes::BlockChecksum;
use super::format::directory::PageCopy;
use super::format::parity::PageSum;
use super::journal_reader::JournalReader;
use super::leaf::{CellsPage, Leaf};
use super::mirrored::Mirrored;
use super::status::MetadataDamage;
use roaring::RoaringBitmap;
use shardmap::units::OpenId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The structure that a metadata read loads.
#[derive(Clone, Copy, Debug)]
pub(super) enum What {
    Superblock(usize),
    OpenHistory(usize),
    Segments,
    Parity,
    Directory(u32),
    /// Consecutive pages, starting at `first`, that are all current in the same copy.
    Pages {
        first: u32,
        copy: u8,
    },
    /// The mirror of a structure whose primary copy is damaged.
    Mirror(Mirrored),
    Journal,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MetaRead {
    pub(super) what: What,
    pub(super) offset_bytes: u64,
    pub(super) len_bytes: u32,
}

#[derive(Debug, Default)]
pub(super) struct Opening {
    pub(super) queue: VecDeque<MetaRead>,
    pub(super) in_flight: BTreeMap<u64, MetaRead>,
    pub(super) next_number: u64,
    /// The two superblocks and the spare. An unreadable copy is empty.
    pub(super) supers: [Vec<u8>; 3],
    pub(super) valid_superblocks: usize,
    /// The copies of the open history. An unreadable copy is empty.
    pub(super) open_history: [Vec<u8>; 3],
    /// The parity on the device. It is empty if it is unreadable.
    pub(super) parity: Vec<u8>,
    /// Open IDs that are known outside the store but missing from its history.
    pub(super) foreign: Vec<OpenId>,
    /// The pages that the next stage reads.
    pub(super) copies: BTreeMap<u32, PageCopy>,
    /// Leaves, cells and write-intent bits are held here until all slices have been loaded.
    pub(super) leaves: BTreeMap<(u32, u32), Leaf>,
    pub(super) cells: BTreeMap<(u32, u32), Vec<CellsPage>>,
    /// Pages whose slice or leaf is missing. The journal must contain the creation or the removal of that slice.
    pub(super) orphans: BTreeMap<u32, Vec<u32>>,
    pub(super) marks: Vec<(u32, u32, u32, RoaringBitmap)>,
    pub(super) pages_read: u64,
    pub(super) replayed: u64,
    pub(super) journal: Option<JournalReader>,
    pub(super) damage: OpenDamage,
    pub(super) intents: OpenIntents,
    pub(super) stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Superblocks,
    Segments,
    Directory,
    Pages,
    OverflowPages,
    Journal,
}

#[derive(Debug, Default)]
pub(super) struct OpenDamage {
    /// The failed reads of the superblocks.
    pub(super) superblock_faults: Vec<OpenFault>,
    /// The failed reads of the open history.
    pub(super) open_history_faults: Vec<OpenFault>,
    /// For each stage that is repeated because its pages did not match the parity: the parity minus those pages.
    pub(super) mismatches: BTreeMap<Stage, PageSum>,
    /// Valid pages are used even if they do not match the parity.
    pub(super) accepts_lost_write: bool,
    /// What is wrong with each primary copy whose mirror is being read.
    pub(super) primary_faults: BTreeMap<Mirrored, OpenFault>,
    /// The page without a valid copy, which is reconstructed when the other pages have been read.
    pub(super) missing: Option<(Mirrored, OpenFault)>,
    /// The writes that restore the bad copy of the last record that was replayed.
    pub(super) record_repair: Vec<(u64, Vec<u8>)>,
    /// How many blocks of the journal must still be read one by one, because their common read has failed.
    pub(super) single_reads: u32,
    /// The unreadable blocks of the journal, by their distance from the tail.
    pub(super) unreadable: BTreeMap<u64, OpenFault>,
    /// The bad copy of the last record that was replayed, and the incarnation that wrote it.
    pub(super) last_bad_copy: Option<(MetadataDamage, u64)>,
}

/// The state of `intent_recovery.rs`.
#[derive(Debug, Default)]
pub(super) struct OpenIntents {
    /// Each has a block, the number of the first change that closes it, and a checksum that the block may have.
    pub(super) open: BTreeSet<(u64, u64, u32)>,
    /// The reads of all lower blocks have begun.
    pub(super) next_block: u64,
    pub(super) reads: usize,
    pub(super) unreadable: usize,
    pub(super) recovered: Vec<BlockChecksum>,
}
