//! Tracks which guessed blocks of a volume the application has overwritten or discarded, so that metad can remove them
//! from its list (rule Q7 in `docs/internals/replication-integrity.md`).
//!
//! ```text
//! a write of whole blocks starts --> it succeeds --> pause --> flush --> report the remaining blocks
//! ```

use control_state::{GuessedRange, HeadGuesses};
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::ops::Range;

/// The limit on the remaining runs. Beyond it, a write in the middle of a run is ignored.
const RUNS_MAX: usize = 16_384;

#[derive(Debug)]
pub(crate) struct OverwrittenGuesses {
    version: u64,
    /// The start and the end of each run that no successful write has replaced.
    remaining: BTreeMap<u64, u64>,
    /// The outstanding writes to those runs, by request ID.
    writes: BTreeMap<u64, Range<u64>>,
    has_unreported: bool,
    /// The report that waits for its flush.
    flushing: Option<HeadGuesses>,
}

impl OverwrittenGuesses {
    pub(crate) fn new(listed: &HeadGuesses) -> Self {
        Self {
            version: listed.version,
            remaining: listed
                .ranges
                .iter()
                .map(|it| (it.start, it.end()))
                .collect(),
            writes: BTreeMap::new(),
            has_unreported: false,
            flushing: None,
        }
    }

    fn last_run_in(&self, blocks: &Range<u64>) -> Option<Range<u64>> {
        let (start, end) = self.remaining.range(..blocks.end).next_back()?;
        (blocks.start < *end).then_some(*start..*end)
    }

    /// Handles the start of a write or discard. A block that it covers only in part keeps guessed sectors.
    pub(crate) fn on_write(&mut self, id: u64, offset_bytes: u64, len_bytes: u32) {
        let end_bytes = offset_bytes.saturating_add(len_bytes.into());
        let blocks = offset_bytes.div_ceil(BLOCK_BYTES.into())..end_bytes / u64::from(BLOCK_BYTES);
        if !blocks.is_empty() && self.last_run_in(&blocks).is_some() {
            self.writes.insert(id, blocks);
        }
    }

    /// Handles the end of any request.
    pub(crate) fn on_done(&mut self, id: u64, succeeded: bool) {
        let Some(blocks) = self.writes.remove(&id).filter(|_| succeeded) else {
            return;
        };
        while let Some(run) = self.last_run_in(&blocks) {
            let parts = [run.start..blocks.start, blocks.end..run.end];
            if self.remaining.len() >= RUNS_MAX && !parts.iter().any(Range::is_empty) {
                return;
            }
            self.remaining.remove(&run.start);
            let parts = parts.into_iter().filter(|part| !part.is_empty());
            self.remaining
                .extend(parts.map(|part| (part.start, part.end)));
            self.has_unreported = true;
        }
    }

    pub(crate) const fn needs_flush(&self) -> bool {
        self.has_unreported && self.flushing.is_none()
    }

    /// Prepares a report if there is anything new. Returns the number of the flush that the caller must start.
    pub(crate) fn begin_flush(&mut self) -> Option<u64> {
        if !self.needs_flush() {
            return None;
        }
        let ranges = self.remaining.iter().map(|(start, end)| GuessedRange {
            start: *start,
            blocks: end - start,
            is_approximate: false,
        });
        self.flushing = Some(HeadGuesses::covering(self.version, ranges.collect()));
        self.has_unreported = false;
        Some(self.version)
    }

    /// Returns the report for metad, unless the flush was started for an earlier list.
    pub(crate) fn on_flushed(&mut self, number: u64) -> Option<HeadGuesses> {
        self.flushing.take_if(|report| report.version == number)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn listed(runs: &[(u64, u64)]) -> HeadGuesses {
        let range = |&(start, blocks): &(u64, u64)| GuessedRange {
            start,
            blocks,
            is_approximate: false,
        };
        HeadGuesses::covering(7, runs.iter().map(range).collect())
    }

    #[test]
    fn only_whole_blocks_of_writes_that_succeeded_before_the_flush_are_reported() {
        let mut it = OverwrittenGuesses::new(&listed(&[(0, 4), (8, 2)]));
        it.on_write(1, 512, 3 * 4096);
        it.on_write(2, 8 * 4096, 4096);
        it.on_write(3, 0, 10 * 4096);
        it.on_done(2, false);
        assert_eq!(it.begin_flush(), None);
        it.on_done(1, true);
        assert_eq!(it.begin_flush(), Some(7));
        it.on_done(3, true);
        assert_eq!((it.begin_flush(), it.on_flushed(6)), (None, None));
        assert_eq!(it.on_flushed(7), Some(listed(&[(0, 1), (3, 1), (8, 2)])));
        assert_eq!(it.begin_flush(), Some(7));
        assert_eq!(it.on_flushed(7), Some(listed(&[])));
    }

    #[test]
    fn scattered_writes_do_not_split_a_range_without_limit() {
        let mut it = OverwrittenGuesses::new(&listed(&[(0, 1 << 30)]));
        for nth in 0..RUNS_MAX as u64 + 9 {
            it.on_write(1, nth * 8192, 4096);
            it.on_done(1, true);
        }
        assert_eq!(it.remaining.len(), RUNS_MAX);
    }
}
