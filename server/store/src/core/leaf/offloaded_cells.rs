//! Removes the cells of offloaded generations from a leaf of the extent map.

use super::{Leaf, ZEROED};
use crate::core::cell::present_lanes;
use crate::core::format::NO_EXTENT;

impl Leaf {
    /// Returns whether the base or a cell belongs to generation `upto` or to an older one.
    pub(in crate::core) fn has_generations_upto(&self, upto: u32) -> bool {
        let oldest = self.generation_counts.first();
        self.base <= upto || oldest.is_some_and(|counts| counts.generation <= upto)
    }

    pub(in crate::core) fn has_pins_upto(&self, upto: u32) -> bool {
        self.pins.keys().any(|(_, generation)| *generation <= upto)
    }

    /// Removes the cells of all generations up to `upto`, and returns their physical extents. If the base is among
    /// them, the oldest remaining generation becomes the base, so that it needs no cells page.
    pub(in crate::core) fn remove_upto(&mut self, upto: u32) -> Vec<u32> {
        let mut freed = Vec::new();
        for chunk in self.chunks.values_mut() {
            for cell in chunk.cells.extract_if(.., |cell| cell.generation <= upto) {
                self.written_blocks -= present_lanes(cell.states).count_ones();
                freed.extend(Some(cell.physical).filter(|e| *e != NO_EXTENT));
            }
        }
        self.generation_counts
            .retain(|counts| counts.generation > upto);
        if self.base <= upto {
            freed.extend(self.entries.iter().filter(|entry| **entry < ZEROED));
            for index in 0..self.extents() {
                self.written_blocks -= present_lanes(self.base_cell(index).states).count_ones();
            }
            self.entries.fill(NO_EXTENT);
            self.mixed.clear();
            if let Some(oldest) = self.generation_counts.first() {
                self.absorb(self.base, oldest.generation);
            }
        }
        freed
    }
}
