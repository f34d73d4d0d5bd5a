//! Verifies the order of a leaf's cells, and recounts them.

use super::{Leaf, cell_of, key_of};
use crate::core::cell::{Cell, present_lanes};
use crate::core::format::NO_EXTENT;
use crate::core::format::page::PAGE_CELLS;
use smallvec::SmallVec;

impl Leaf {
    /// Panics if an invariant does not hold. Returns the cost, in the units of `Core::verify`.
    pub(in crate::core) fn verify(&self, head: u32, may_pin: bool) -> usize {
        let page = self.page;
        let mut recounts: SmallVec<(u16, u16), 16> =
            SmallVec::from_elem((0, 0), self.generation_counts.len());
        let (mut written_blocks, mut cells) = (0, 0);
        let mut count = |generation: u32, cell: Cell| {
            let present = present_lanes(cell.states).count_ones();
            let is_valid = !cell.is_empty() && (present == 0 || cell.physical.is_some());
            assert!(
                is_valid && generation <= head,
                "leaf {page} has {cell:?} in generation {generation}"
            );
            let at = self
                .find_counts(generation)
                .expect("the generation is counted");
            recounts[at].0 += 1;
            recounts[at].1 += u16::from(cell.physical.is_some());
            written_blocks += present;
            cells += 1;
        };
        for (index, entry) in (0..).zip(&self.entries) {
            if *entry != NO_EXTENT {
                count(self.base, self.base_cell(index));
            }
        }
        for index in self.mixed.keys() {
            if self.entries[usize::from(*index)] == NO_EXTENT {
                count(self.base, self.base_cell(*index));
            }
        }
        let mut last = None;
        for (start, chunk) in &self.chunks {
            let is_valid = last < Some(*start) && chunk.cells.len() <= PAGE_CELLS;
            assert!(
                is_valid,
                "cells page {} is too full or out of order",
                chunk.page
            );
            for record in &chunk.cells {
                let key = key_of(record);
                let is_in_order = last < Some(key) && *start <= key && key.1 != self.base;
                assert!(is_in_order, "cell {key:?} of leaf {page} is misplaced");
                last = Some(key);
                count(key.1, cell_of(record));
            }
        }
        let counts = self
            .generation_counts
            .iter()
            .map(|it| (it.cells, it.allocated));
        assert!(counts.eq(recounts), "leaf {page} has miscounted its cells");
        assert_eq!(
            self.written_blocks, written_blocks,
            "the blocks of leaf {page}"
        );
        for key in self.pins.keys() {
            let is_valid = may_pin && self.get(*key).physical.is_some();
            assert!(
                is_valid,
                "cell {key:?} of leaf {page} is pinned without a write or an extent"
            );
        }
        cells + self.entries.len() / 32
    }
}
