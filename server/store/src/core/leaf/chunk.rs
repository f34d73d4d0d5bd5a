//! The cells of one cells page, as a sorted array.

use super::{CellKey, key_of};
use crate::core::cell::Cell;
use crate::core::format::NO_EXTENT;
use crate::core::format::page::{CellRecord, PAGE_CELLS};

/// Converts a key to one number with the same ordering, which is faster to compare.
const fn rank((index, generation): CellKey) -> u64 {
    (index as u64) << 32 | generation as u64
}

/// The number of cells by which the array of a cells page grows. It is small because there are many pages.
const CELLS_SPARE: usize = 16;

/// A cells page and its cells, in order.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) page: u32,
    pub(super) cells: Vec<CellRecord>,
}

impl Chunk {
    pub(super) fn find(&self, key: CellKey) -> Result<usize, usize> {
        let rank_of = |record: &CellRecord| rank(key_of(record));
        self.cells.binary_search_by_key(&rank(key), rank_of)
    }

    /// Returns the cells with keys from `first` to `last`, inclusive.
    pub(super) fn between(&self, first: CellKey, last: CellKey) -> &[CellRecord] {
        let upto = &self.cells[..self.count_upto(last)];
        // An extent usually has few cells, so search backwards from the last one.
        let after = |c: &CellRecord| rank(key_of(c)) >= rank(first);
        &upto[upto.len() - count_from_end(upto, after)..]
    }

    /// Counts the cells with keys up to and including `last`. Neighbouring extents have similar numbers of cells, so
    /// the search starts at an interpolated position. It touches two or three cache lines, instead of one per step of a
    /// binary search.
    fn count_upto(&self, last: CellKey) -> usize {
        let ends = self.cells.first().zip(self.cells.last());
        let Some((lowest, highest)) = ends.map(|(a, b)| (a.index, b.index)) else {
            return 0;
        };
        let extents = usize::from(highest - lowest) + 1;
        let passed = usize::from(last.0.saturating_add(1).saturating_sub(lowest)).min(extents);
        let (before, after) = self.cells.split_at(self.cells.len() * passed / extents);
        let is_later = |c: &CellRecord| rank(key_of(c)) > rank(last);
        match count_from_end(before, is_later) {
            0 => before.len() + count_from_start(after, |c| !is_later(c)),
            later => before.len() - later,
        }
    }

    pub(super) fn set(&mut self, key: CellKey, cell: Cell) {
        let record = CellRecord {
            index: key.0,
            generation: key.1,
            physical: cell.physical.unwrap_or(NO_EXTENT),
            states: cell.states,
        };
        match self.find(key) {
            Ok(at) if cell.is_empty() => {
                self.cells.remove(at);
            }
            Ok(at) => self.cells[at] = record,
            Err(_) if cell.is_empty() => {}
            Err(at) => {
                assert!(
                    self.cells.len() < PAGE_CELLS,
                    "the caller did not make space for the cell"
                );
                if self.cells.len() == self.cells.capacity() {
                    self.cells.reserve_exact(CELLS_SPARE);
                }
                self.cells.insert(at, record);
            }
        }
    }
}

/// Counts the cells at the end that satisfy `wanted`, which must hold for a suffix of `cells`. The search is
/// exponential, so it is fastest when the count is small.
fn count_from_end(cells: &[CellRecord], wanted: impl Fn(&CellRecord) -> bool) -> usize {
    let len = cells.len();
    let mut step = 1;
    while step <= len && wanted(&cells[len - step]) {
        step *= 2;
    }
    let (from, upto) = (len - step.min(len), len - step / 2);
    len - from - cells[from..upto].partition_point(|c| !wanted(c))
}

/// Like `count_from_end`, but counts the cells at the start.
fn count_from_start(cells: &[CellRecord], wanted: impl Fn(&CellRecord) -> bool) -> usize {
    let mut step = 1;
    while step <= cells.len() && wanted(&cells[step - 1]) {
        step *= 2;
    }
    let (from, upto) = (step / 2, step.min(cells.len()));
    from + cells[from..upto].partition_point(wanted)
}
