//! Lets a scan of a thin volume skip the ranges in which the stores have no blocks.
//!
//! With every answer to ReadPresence a store names the next region in which it may have blocks. That covers only the
//! shards of this store, so a range can be skipped once some store of every replica set has reported it empty.

use super::members::{Members, Position};
use shardmap::units::RegionIndex;
use std::collections::BTreeMap;
use std::ops::Range;

/// The last empty range that each store has reported. All reports must be about the same range of generations.
#[derive(Debug, Default)]
pub(super) struct EmptyRanges {
    ranges: BTreeMap<Position, Range<u64>>,
    /// Whether the reports include the blocks that a clone inherits.
    with_parents: bool,
}

impl EmptyRanges {
    /// Sets whether the next reports include the blocks that a clone inherits. Reports of the other kind are discarded,
    /// because an empty range has a different meaning in them.
    pub(super) fn set_with_parents(&mut self, with_parents: bool) {
        if std::mem::replace(&mut self.with_parents, with_parents) != with_parents {
            self.ranges.clear();
        }
    }

    /// Records that a store has no blocks from region `from` up to `next`, or up to the end if `next` is `None`.
    pub(super) fn record(&mut self, store: Position, from: u64, next: Option<RegionIndex>) {
        let end = next.map_or(u64::MAX, |next| next.0.into());
        self.ranges.insert(store, from..end);
    }

    /// Returns the first region at or after `from` in which one of these sets may have blocks, or `None` if there is no
    /// such region. The stores of one set hold the same blocks, so one report per set is enough.
    pub(super) fn skip(
        &self,
        from: u64,
        sets: impl Iterator<Item = Members>,
    ) -> Option<RegionIndex> {
        let empty_until = |set: Members| {
            let ranges = set.iter().filter_map(|store| self.ranges.get(&store));
            let ends = ranges.filter(|range| range.contains(&from));
            ends.map(|range| range.end).max().unwrap_or(from)
        };
        let next = sets.map(empty_until).min().unwrap_or(from);
        u32::try_from(next).ok().map(RegionIndex)
    }
}
