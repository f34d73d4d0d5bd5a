//! The record of a volume's guessed blocks: those that a store has kept although nothing could verify them (rule Q4 in
//! `docs/internals/replication-integrity.md`).

use serde::{Deserialize, Serialize};
use shardmap::level::{Level, Since};
use shardmap::units::{Generation, OpenId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use ubs_capnp::Wire;

/// Consecutive blocks of a volume, in any of its generations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire)]
pub struct GuessedRange {
    pub start: u64,
    pub blocks: u64,
    /// The range was merged from several, and may include blocks that were not guessed.
    pub is_approximate: bool,
}

impl GuessedRange {
    pub const fn end(self) -> u64 {
        self.start.saturating_add(self.blocks)
    }

    fn intersection(self, other: Self) -> Option<Self> {
        let (start, end) = (self.start.max(other.start), self.end().min(other.end()));
        (start < end).then(|| Self {
            start,
            blocks: end - start,
            is_approximate: self.is_approximate || other.is_approximate,
        })
    }

    /// Extends the range over one that does not start before it.
    fn extend(&mut self, next: Self) {
        self.is_approximate |= next.is_approximate || next.start > self.end();
        self.blocks = self.end().max(next.end()) - self.start;
    }
}

/// The listed blocks that a volume's head may still have. metad sends them to the host, and the host sends back those
/// that it has not overwritten (rule Q7).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct HeadGuesses {
    /// Changes whenever a guess may have entered the head. Only a write after that replaces the guess.
    pub version: u64,
    pub ranges: Vec<GuessedRange>,
}

impl HeadGuesses {
    /// Merges the closest ranges if there are too many for a command.
    pub fn covering(version: u64, ranges: Vec<GuessedRange>) -> Self {
        let ranges = normalized(ranges);
        Self { version, ranges }
    }
}

/// What remains of a list when the snapshots with its overwritten blocks are gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remainder {
    /// The first generation that has no guesses outside these ranges.
    pub(crate) since: Generation,
    pub(crate) ranges: Vec<GuessedRange>,
}

/// The guesses that the operator has not cleared, and that a generation may still have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guesses {
    /// Increases with each report that adds something, and is kept when the record is cleared.
    pub revision: u64,
    /// The time of the last such report, in milliseconds since 1970.
    pub reported_unix_ms: u64,
    /// The position at which the record last became empty, counted like a `desired_index`, or 0. The stores
    /// retain the guesses that were recorded after it.
    pub cleared_index: u64,
    /// In ascending order, with a gap between any two.
    pub ranges: Vec<GuessedRange>,
    /// The open IDs of the volume's stores at the last event. A report under another one belongs to a new recovery.
    pub(crate) open_ids: BTreeMap<StoreId, OpenId>,
    /// See [`HeadGuesses::version`].
    #[serde(with = "Since::<15>")]
    pub(crate) head_version: u64,
    /// No earlier generation has a listed guess.
    #[serde(with = "Since::<15>")]
    pub(crate) oldest: Generation,
    #[serde(with = "Since::<15>")]
    pub(crate) remainder: Option<Remainder>,
    /// A clone may have a guess that its own list lacks, because it is older than the report. A flatten would keep that
    /// block beyond all snapshots, so only the operator clears this list.
    #[serde(with = "Since::<15>")]
    pub(crate) is_in_older_clone: bool,
}

impl Guesses {
    /// The maximum number of ranges in a record, and in a report.
    pub const RANGES_MAX: usize = 512;
    /// From this level on, overwritten blocks leave the record.
    pub const OVERWRITES_SINCE: Level = Level(15);

    /// Returns the record of a new clone, which may have any of these blocks.
    pub(crate) fn for_clone(&self) -> Self {
        if self.ranges.is_empty() {
            return Self::default();
        }
        Self {
            revision: 1,
            reported_unix_ms: self.reported_unix_ms,
            ranges: self.ranges.clone(),
            ..Self::default()
        }
    }

    /// Adds ranges, and returns whether that changed the record.
    pub(crate) fn add(&mut self, mut ranges: Vec<GuessedRange>) -> bool {
        if let Some(remainder) = &mut self.remainder {
            remainder.ranges = normalized([&remainder.ranges[..], &ranges].concat());
        }
        ranges.extend(&self.ranges);
        std::mem::replace(&mut self.ranges, normalized(ranges)) != self.ranges
    }

    pub(crate) fn in_head(&self) -> HeadGuesses {
        let ranges = self
            .remainder
            .as_ref()
            .map_or(&self.ranges, |it| &it.ranges);
        HeadGuesses {
            version: self.head_version,
            ranges: ranges.clone(),
        }
    }

    /// Records that the head has no guesses outside these ranges.
    pub(crate) fn restrict_head(&mut self, head: Generation, to: Vec<GuessedRange>) {
        let (before, to) = (self.in_head().ranges, normalized(to));
        let parts = before
            .iter()
            .flat_map(|own| to.iter().filter_map(|it| own.intersection(*it)));
        let ranges = normalized(parts.collect());
        if ranges != before {
            self.remainder = Some(Remainder {
                since: head,
                ranges,
            });
        }
    }
}

/// Returns ascending ranges with gaps between them, within the limit, that cover the given ones.
fn normalized(mut ranges: Vec<GuessedRange>) -> Vec<GuessedRange> {
    ranges.sort_unstable();
    merge(&mut ranges, |last, next| next.start <= last.end());
    coarsen(&mut ranges);
    ranges.shrink_to_fit();
    ranges
}

fn merge(
    ranges: &mut Vec<GuessedRange>,
    should_merge: impl Fn(GuessedRange, GuessedRange) -> bool,
) {
    ranges.dedup_by(|next, last| {
        let merges = should_merge(*last, *next);
        if merges {
            last.extend(*next);
        }
        merges
    });
}

/// Closes the smallest gaps until the ranges fit the limit.
fn coarsen(ranges: &mut Vec<GuessedRange>) {
    let gap = |last: GuessedRange, next: GuessedRange| (next.start - last.end(), next.start);
    let gaps: BTreeSet<_> = ranges
        .windows(2)
        .map(|pair| gap(pair[0], pair[1]))
        .collect();
    if let Some(largest_closed) = gaps.into_iter().nth_back(Guesses::RANGES_MAX - 1) {
        merge(ranges, |last, next| gap(last, next) <= largest_closed);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const fn exact((start, blocks): (u64, u64)) -> GuessedRange {
        GuessedRange {
            start,
            blocks,
            is_approximate: false,
        }
    }

    #[test]
    fn only_the_smallest_gap_is_closed_for_one_range_above_the_limit() {
        let mut it = Guesses::default();
        it.add(
            (0..)
                .map(|i| exact((i * 10, 1)))
                .take(Guesses::RANGES_MAX)
                .collect(),
        );
        it.add(vec![exact((72, 1))]);
        let merged = it
            .ranges
            .iter()
            .filter(|r| r.is_approximate)
            .map(|r| (r.start, r.blocks));
        assert_eq!(Vec::from_iter(merged), [(70, 3)]);
    }

    proptest! {
        #[test]
        fn the_record_covers_every_guess_and_marks_each_range_that_covers_more(
            reports in vec(vec((0u64..20_000, 1u64..4).prop_map(exact), 1..400), 1..6),
        ) {
            let mut it = Guesses::default();
            for report in &reports {
                it.add(report.clone());
            }
            prop_assert!(it.ranges.len() <= Guesses::RANGES_MAX);
            prop_assert!(it.ranges.is_sorted_by(|a, b| a.end() < b.start));
            let blocks = |range: &GuessedRange| range.start..range.end();
            let guessed: BTreeSet<u64> = reports.iter().flatten().flat_map(blocks).collect();
            prop_assert!(guessed.is_subset(&it.ranges.iter().flat_map(blocks).collect()));
            let exact = it.ranges.iter().filter(|range| !range.is_approximate);
            prop_assert!(guessed.is_superset(&exact.flat_map(blocks).collect()));
            prop_assert!(reports.into_iter().all(|report| !it.add(report)));
        }
    }
}
