//! Drops the leaves of the extent map that discards have emptied, so that their metadata pages return.
//!
//! Without a parent, a restore or a backup below the slice, a zero block reads like an absent one unless it hides data.
//! A resilver still needs the zeroes while the leaf has a write-intent bit. Dropping a leaf is a merge step (see
//! `merge.rs`), so it never overlaps a checkpoint.

use super::Core;
use super::format::Corrupt;
use super::format::entry::Entry;
use super::slice::Slice;
use shardmap::units::{Nsid, REGION_BLOCKS};

impl Slice {
    fn leaf_regions(&self) -> u32 {
        self.leaf_blocks() / REGION_BLOCKS
    }

    fn may_drop_leaf(&self, number: u32) -> bool {
        let spec = &self.spec;
        let is_alone = spec.parent.is_none() && !spec.restoring && !spec.s3 && !self.incomplete;
        let first = number * self.leaf_regions();
        let regions = first..=first + (self.leaf_regions() - 1);
        is_alone
            && self
                .leaves
                .get(&number)
                .is_some_and(|leaf| leaf.allocated() == 0)
            && self.marks.range_cardinality(regions.clone()) == 0
            && self.marking.range(regions).next().is_none()
    }
}

impl Core {
    pub(super) fn may_drop_leaf(&self, nsid: u32, number: u32) -> bool {
        self.sb.checksum_journal && self.slices[&nsid].may_drop_leaf(number)
    }

    /// Has the merge drop those of these leaves that are no longer needed.
    pub(super) fn schedule_drops(&mut self, nsid: u32, mut leaves: Vec<u32>) {
        leaves.dedup();
        leaves.retain(|number| self.may_drop_leaf(nsid, *number));
        if !leaves.is_empty() {
            let slice = self.slices.get_mut(&nsid).expect("has the leaves");
            slice.merging.leaves.extend(leaves);
            self.merge.add(nsid);
            self.merge.ready = true;
        }
    }

    /// Does the same for the leaves of regions whose write-intent bits were cleared.
    pub(super) fn schedule_drops_in(&mut self, nsid: u32, regions: impl Iterator<Item = u32>) {
        let per_leaf = self.slices[&nsid].leaf_regions();
        self.schedule_drops(nsid, regions.map(|region| region / per_leaf).collect());
    }

    /// Schedules the work that a slice may have become eligible for, because its state or the store's has changed.
    pub(super) fn schedule_reclaim(&mut self, nsid: u32) {
        self.schedule_drops(nsid, self.slices[&nsid].leaves.keys().copied().collect());
        self.schedule_packing(nsid, .., 1);
    }

    pub(super) fn schedule_reclaim_of_all(&mut self) {
        for nsid in Vec::from_iter(self.slices.keys().copied()) {
            self.schedule_reclaim(nsid);
        }
    }

    /// Drops a leaf that has no pending change.
    pub(super) fn drop_leaf(&mut self, nsid: u32, number: u32) {
        let extent = self.slices[&nsid].extent_number(number, 0);
        self.remove_leaf(nsid, number);
        self.journal.append(&Entry::LeafDropped(Nsid(nsid), extent));
        self.counts.leaves_dropped += 1;
    }

    /// Removes a leaf from memory, if it exists, and releases its pages.
    pub(super) fn remove_leaf(&mut self, nsid: u32, number: u32) {
        let slice = self.slices.get_mut(&nsid).expect("had the leaf");
        if let Some(leaf) = slice.leaves.remove(&number) {
            leaf.pages().for_each(|page| self.pages.release(page));
            slice.merging.forget_leaf(number);
        }
    }

    pub(super) fn replay_leaf_dropped(&mut self, nsid: u32, extent: u64) -> Result<(), Corrupt> {
        let Some(slice) = self.slices.get(&nsid) else {
            return Ok(());
        };
        let (number, 0) = slice.locate_extent(extent).ok_or(Corrupt::Value)? else {
            return Err(Corrupt::Value);
        };
        self.remove_leaf(nsid, number);
        Ok(())
    }
}
