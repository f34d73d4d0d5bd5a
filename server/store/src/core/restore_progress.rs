//! Tracks which blocks of a slice (a store's part of a volume) an instant restore has already fetched from the backup.

use super::generations::Generations;
use shardmap::dirty::BlockSet;
use shardmap::units::BlockRange;
use std::collections::BTreeMap;

/// The generation of the snapshot that is being restored.
pub(super) const SNAPSHOT: u32 = 1;

/// Returns the generations of a newly created slice that is being restored.
pub(super) fn initial_generations() -> Generations {
    Generations::load(SNAPSHOT + 1, BTreeMap::from([(SNAPSHOT, false)]))
}

/// A set of block ranges that neither overlap nor touch. Maps the start of each range to its end.
#[derive(Debug, Default)]
pub(super) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// Returns the first block at or after `from` that is in no range.
    pub(super) fn next_gap(&self, from: u64) -> u64 {
        let before = self.0.range(..=from).next_back();
        before.map_or(from, |(_, end)| from.max(*end))
    }

    pub(super) fn covers(&self, range: BlockRange) -> bool {
        self.next_gap(range.start().0) >= range.end().0
    }

    pub(super) fn insert(&mut self, mut start: u64, mut end: u64) {
        while let Some((&first, &last)) = self.0.range(..=end).next_back()
            && last >= start
        {
            self.0.remove(&first);
            (start, end) = (start.min(first), end.max(last));
        }
        self.0.insert(start, end);
    }
}

/// The progress of a restore. It is kept only in memory, and starts empty each time the store is opened.
#[derive(Debug, Default)]
pub(super) struct RestoreProgress {
    /// Blocks for which it is known whether the backup contains them.
    pub(super) known: Ranges,
    /// Blocks that the backup contains and that have not been restored yet.
    pub(super) missing: BlockSet,
    /// Blocks that are being written, or are waiting for free space.
    pub(super) writing: BlockSet,
}

impl RestoreProgress {
    pub(super) fn is_missing(&self, range: BlockRange) -> bool {
        !self.known.covers(range)
            || self.missing.intersects(range)
            || self.writing.intersects(range)
    }

    /// Records that a write of restored blocks has finished. If it failed, the blocks are missing again.
    pub(super) fn on_write_done(&mut self, range: BlockRange, succeeded: bool) {
        self.writing.remove(range);
        if succeeded {
            self.missing.remove(range);
        } else {
            self.missing.insert(range);
        }
    }
}
