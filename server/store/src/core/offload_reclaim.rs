//! Frees the extents and metadata pages of the cells that an offload has hidden, one leaf of the extent map at a time.
//!
//! Freeing a leaf is a merge step (see `merge.rs`), so it never overlaps a checkpoint or a merge's copy. It waits only
//! for the writes of offloaded generations, which are finite. Writes to the head never delay it.

use super::Core;
use super::format::Corrupt;
use super::format::entry::Entry;
use super::format::offload::LeafFreed;
use crate::limits::OFFLOADED_CELLS_PER_STEP;

impl Core {
    /// Schedules the freeing of every leaf of a slice that has offloaded cells.
    pub(super) fn schedule_freeing(&mut self, nsid: u32) {
        let slice = self.slices.get_mut(&nsid).expect("it was offloaded");
        let upto = slice.generations.offloaded_upto();
        let leaves = slice.leaves.iter();
        let hidden = leaves.filter(|(_, leaf)| leaf.has_generations_upto(upto));
        slice.merging.offloaded = hidden.map(|(number, _)| *number).collect();
        if !slice.merging.offloaded.is_empty() {
            self.merge.add(nsid);
            self.merge.ready = true;
        }
    }

    /// Frees scheduled leaves of a slice while `steps` lasts, and adds their extents to `freed`. Returns whether a leaf
    /// must wait for a write or a flush.
    pub(super) fn free_offloaded(
        &mut self,
        nsid: u32,
        steps: &mut usize,
        freed: &mut Vec<u32>,
    ) -> bool {
        let (mut from, mut blocked) = (0, false);
        while *steps > 0
            && let Some(slice) = self.slices.get(&nsid).filter(|s| s.removing.is_none())
            && let Some(&number) = slice.merging.offloaded.range(from..).next()
        {
            from = number + 1;
            let (leaf, upto) = (&slice.leaves[&number], slice.generations.offloaded_upto());
            let extent = slice.extent_number(number, 0);
            let extents = extent..=extent + u64::from(leaf.extents()) - 1;
            // An entry for a removed cell must not follow the entry that removes it, or replay would revive the cell.
            if leaf.has_pins_upto(upto) || self.flusher.are_pending_upto(nsid, extents, upto) {
                blocked = true;
                continue;
            }
            let counts = leaf.generation_counts().iter();
            let cells: usize = counts.map(|counts| usize::from(counts.cells)).sum();
            *steps = steps.saturating_sub(1 + cells / OFFLOADED_CELLS_PER_STEP);
            let mut extents = self.free_leaf(nsid, number, upto);
            self.on_unmapped(nsid, extents.len() as u64);
            freed.append(&mut extents);
            self.journal
                .append(&Entry::LeafFreed(LeafFreed { nsid, upto, extent }));
        }
        blocked
    }

    /// Removes the cells up to generation `upto` from a leaf, and the leaf itself if no cell remains. Releases the
    /// metadata pages, and returns the extents.
    fn free_leaf(&mut self, nsid: u32, number: u32, upto: u32) -> Vec<u32> {
        let slice = self.slices.get_mut(&nsid).expect("has the leaf");
        let leaf = slice.leaves.get_mut(&number).expect("is there");
        let extents = leaf.remove_upto(upto);
        slice.merging.offloaded.remove(&number);
        if leaf.generation_counts().is_empty() {
            self.remove_leaf(nsid, number);
        } else {
            for (page, _) in leaf.join_pages() {
                self.pages.release(page);
            }
            leaf.pages().for_each(|page| self.pages.touch(page));
        }
        extents
    }

    /// Replays the freeing of a leaf. The leaf may be missing, if none of its cells had become durable.
    pub(super) fn replay_leaf_freed(&mut self, freed: LeafFreed) -> Result<(), Corrupt> {
        let Some(slice) = self.slices.get(&freed.nsid) else {
            return Ok(());
        };
        let (number, index) = slice.locate_extent(freed.extent).ok_or(Corrupt::Value)?;
        if index != 0 || !slice.generations.is_offloaded(freed.upto) {
            return Err(Corrupt::Value);
        }
        if slice.leaves.contains_key(&number) {
            self.free_leaf(freed.nsid, number, freed.upto);
        }
        Ok(())
    }
}
