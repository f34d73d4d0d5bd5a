//! The types of the commands with which a client recovers from a crash.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use shardmap::dirty::BlockSet;
use shardmap::units::{Lba, REGION_BLOCKS};
use std::ops::Range;

/// The maximum number of blocks in one Inspect or Confirm.
pub const INSPECT_BLOCKS_MAX: u32 = 256;
/// The maximum number of runs in [`UnflushedBlocks`].
pub(crate) const UNFLUSHED_RUNS_MAX: u32 = 2048;
/// The size of an encoded [`BlockReport`].
pub(crate) const BLOCK_REPORT_BYTES: u32 = 16;

/// What a store knows about its copy of a block (rule I1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockState {
    /// The generation has neither written nor zeroed the block, which therefore shows an older snapshot, a parent, a
    /// backup or zeroes. The store has not read it.
    Unwritten = 1,
    /// The block matches its checksum, or was zeroed.
    Proven = 2,
    /// The block can be read, but the store keeps no checksum for it.
    Unverified = 3,
    /// The block does not match its checksum, and may have been written just before a crash.
    Doubtful = 4,
    /// The checksum was lost, so the block cannot be read until it is confirmed.
    ChecksumLost = 5,
    Corrupt = 6,
    /// The device failed the read.
    Unreadable = 7,
    /// The block is in the failed-block list.
    Lost = 8,
}

impl BlockState {
    pub(crate) const ALL: [Self; 8] = [
        Self::Unwritten,
        Self::Proven,
        Self::Unverified,
        Self::Doubtful,
        Self::ChecksumLost,
        Self::Corrupt,
        Self::Unreadable,
        Self::Lost,
    ];

    /// Returns whether the report describes content that may be correct.
    pub const fn has_digest(self) -> bool {
        matches!(self, Self::Proven | Self::Unverified) || self.needs_confirm()
    }

    /// Returns whether reads fail until the client confirms or overwrites the block.
    pub const fn needs_confirm(self) -> bool {
        matches!(self, Self::Doubtful | Self::ChecksumLost)
    }
}

/// One block of the response to an Inspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockReport {
    pub state: BlockState,
    /// The checksum of the content, if the state has a digest. Otherwise the stored checksum, or zero.
    pub checksum: u32,
    /// The 64-bit digest of the content, or zero if the state has none.
    pub digest: u64,
}

/// A block that a Confirm declares correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    pub lba: Lba,
    /// The checksum that the store has reported for the content.
    pub checksum: u32,
    /// No checksum and no other replica supports this content (rule Q4).
    pub is_guess: bool,
}

/// One of the two sets of written blocks that a slice keeps (rule P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrittenSet {
    /// The blocks in which the slice may differ from the members.
    Recent,
    /// The blocks in which it may differ from any complete slice. They include the recent ones.
    Changed,
}

/// The blocks whose last write a crash peer may have lost (rule I5), as ascending runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnflushedBlocks(pub(crate) Vec<Range<u64>>);

impl UnflushedBlocks {
    /// Returns the runs of a set. If they reach the limit, the last one includes all later blocks.
    pub fn covering(blocks: &BlockSet) -> Self {
        let run_from = |from| blocks.first_run(from, REGION_BLOCKS);
        let runs = std::iter::successors(run_from(Lba(0)), |run| run_from(run.end()));
        let runs = runs
            .zip(1..=UNFLUSHED_RUNS_MAX)
            .map(|(run, nth)| match nth {
                UNFLUSHED_RUNS_MAX => run.start().0..u64::MAX,
                _ => run.start().0..run.end().0,
            });
        Self(runs.collect())
    }

    pub fn contains(&self, block: Lba) -> bool {
        runs_contain(&self.0, block)
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn runs_contain(runs: &[Range<u64>], block: Lba) -> bool {
    let index = runs.partition_point(|run| run.end <= block.0);
    runs.get(index).is_some_and(|run| run.contains(&block.0))
}

/// The response to a ReadUnflushed: the exceptions to what a slice's status says about its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerBlocks {
    pub unflushed: UnflushedBlocks,
    /// The blocks of which the earlier peers still hold a legal value (rule I8), as ascending runs.
    pub undecided: Vec<Range<u64>>,
}

impl PeerBlocks {
    pub fn is_undecided(&self, block: Lba) -> bool {
        runs_contain(&self.undecided, block)
    }
}
