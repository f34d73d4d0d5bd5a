//! Counts the cells that share a physical extent because they were packed (ADR 0062).
//!
//! Such cells belong to one leaf, describe different extents of the volume, and have no present block in common. A
//! block that is not present in one of them may be another's, so only packing makes blocks of a shared extent present.
//!
//! Each cell releases its reference as if it freed the extent. The extent stays shared until that is durable and no
//! device operation can reach the cell's blocks.

use super::leaf::Leaf;
use std::collections::BTreeMap;

/// The size of the filter with which an open finds the cells of shared extents.
const FILTER_SLOTS: usize = 8192;

#[derive(Clone, Copy, Debug)]
struct References {
    /// The cells that refer to the extent in memory.
    mapped: u16,
    /// Those cells, and the former ones whose references are still being released. At least two.
    held: u16,
}

#[derive(Debug, Default)]
pub(super) struct SharedExtents(BTreeMap<u32, References>);

impl SharedExtents {
    pub(super) fn contains(&self, extent: u32) -> bool {
        self.0.contains_key(&extent)
    }

    /// Returns the number of cells that refer to an extent of some cell.
    pub(super) fn cells(&self, extent: u32) -> usize {
        self.0.get(&extent).map_or(1, |it| it.mapped.into())
    }

    /// Like `cells`, but includes the former cells whose references are still being released.
    pub(super) fn references(&self, extent: u32) -> usize {
        self.0.get(&extent).map_or(1, |it| it.held.into())
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Adds a cell to an extent that already has one.
    pub(super) fn add_cell(&mut self, extent: u32) {
        let first = References { mapped: 1, held: 1 };
        let references = self.0.entry(extent).or_insert(first);
        references.mapped += 1;
        references.held += 1;
    }

    /// Records that a cell no longer refers to an extent. Returns whether it was the last.
    pub(super) fn unmap(&mut self, extent: u32) -> bool {
        self.0.get_mut(&extent).is_none_or(|references| {
            references.mapped -= 1;
            references.mapped == 0
        })
    }

    /// Releases the reference of a former cell. Returns whether others remain, so that the extent is not free.
    pub(super) fn release(&mut self, extent: u32) -> bool {
        let Some(references) = self.0.get_mut(&extent) else {
            return false;
        };
        references.held -= 1;
        if references.held == 1 {
            self.0.remove(&extent);
        }
        true
    }

    /// Registers the references of a leaf to extents that were already taken when the open reached them. Fails with an
    /// extent that belongs to something else, or whose cells may not share it.
    pub(super) fn load(&mut self, leaf: &mut Leaf, taken: &mut [u32]) -> Result<(), u32> {
        taken.sort_unstable();
        // Most cells share nothing, and a search for each would dominate the time of the open.
        let mut may_be_taken = [false; FILTER_SLOTS];
        let slot = |extent: u32| extent as usize % FILTER_SLOTS;
        taken
            .iter()
            .for_each(|extent| may_be_taken[slot(*extent)] = true);
        let mut cells = leaf.cells_in(|extent| may_be_taken[slot(extent)]);
        cells
            .sort_unstable_by_key(|&(extent, index, _)| u64::from(extent) << 16 | u64::from(index));
        let mut by_extent = cells.chunk_by(|a, b| a.0 == b.0);
        for again in taken.chunk_by(|a, b| a == b) {
            let extent = again[0];
            let cells = by_extent.find(|cells| cells[0].0 == extent).ok_or(extent)?;
            let disjoint =
                |all: u16, &(.., mask): &(u32, u16, u16)| (all & mask == 0).then_some(all | mask);
            let is_valid = cells.len() == again.len() + 1
                && cells.is_sorted_by(|a, b| a.1 < b.1)
                && cells.iter().try_fold(0, disjoint).is_some();
            if !is_valid {
                return Err(extent);
            }
            let mapped = u16::try_from(cells.len()).expect("one for each extent of the leaf");
            self.0.insert(
                extent,
                References {
                    mapped,
                    held: mapped,
                },
            );
        }
        leaf.is_packed = true;
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::super::cell::{Cell, lanes};
    use super::*;

    /// Loads cells of physical extent 7, each given by its index, generation and present blocks.
    fn load(cells: &[(u16, u32, u16)], taken: usize) -> Result<(), u32> {
        let mut leaf = Leaf::new(0, 64, 1);
        leaf.add_page((0, 2), 1);
        for &(index, generation, mask) in cells {
            let (physical, states) = (Some(7), lanes(mask));
            leaf.set((index, generation), Cell { physical, states });
        }
        SharedExtents::default().load(&mut leaf, &mut vec![7; taken])
    }

    #[test]
    fn only_disjoint_cells_of_different_extents_in_one_leaf_may_share() {
        assert_eq!(load(&[(0, 1, 1), (1, 2, 2), (2, 2, 0)], 2), Ok(()));
        assert_eq!(load(&[(0, 1, 3), (1, 2, 2)], 1), Err(7));
        assert_eq!(load(&[(0, 1, 1), (0, 2, 2)], 1), Err(7));
        assert_eq!(load(&[(0, 1, 1), (1, 2, 2)], 2), Err(7));
    }
}
