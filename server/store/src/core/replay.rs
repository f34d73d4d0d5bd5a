//! Applies the entries of journal records after a restart or crash.

use super::Core;
use super::format::entry::{Entry, ExtentChange, Merge};
use super::format::page::MARK_REGIONS;
use super::format::{Corrupt, NO_EXTENT};
use super::generations::Change;
use super::leaf::{CellKey, Leaf};
use super::pages::{PageOf, Pages};
use super::slice::Slice;
use super::status::SliceSpec;

/// Packs the cells pages of a leaf (see [`Leaf::pack_pages`]), and frees those that it no longer uses.
fn pack_pages(leaf: &mut Leaf, gap: Option<CellKey>, pages: &mut Pages) {
    for page in leaf.pack_pages(gap) {
        pages.release(page);
    }
    leaf.cells_pages().for_each(|page| pages.touch(page));
}

impl Core {
    pub(super) fn replay_entries(&mut self, mut bytes: &[u8]) -> Result<(), Corrupt> {
        while !bytes.is_empty() {
            self.replay(Entry::decode(&mut bytes)?)?;
        }
        Ok(())
    }

    fn replay(&mut self, entry: Entry) -> Result<(), Corrupt> {
        match entry {
            Entry::Slice { spec, incomplete } => self.replay_spec(spec, incomplete)?,
            Entry::SliceRemoved(nsid) => self.replay_removal(nsid.0),
            Entry::Epoch(nsid, epoch) => {
                self.replay_slice(nsid.0, |slice| slice.epoch = epoch);
            }
            Entry::Stamp(nsid, stamp) => {
                self.replay_slice(nsid.0, |slice| slice.stamp = stamp);
            }
            Entry::Incomplete(nsid, incomplete) => {
                self.replay_slice(nsid.0, |slice| slice.incomplete = incomplete);
            }
            Entry::Held(nsid, held) => self.replay_slice(nsid.0, |slice| slice.held = held),
            Entry::Reserved(nsid, bytes) => {
                self.replay_slice(nsid.0, |slice| slice.reserved_bytes = bytes);
            }
            Entry::Extent(change) => self.replay_extent(&change)?,
            Entry::ZeroRun {
                nsid,
                generation,
                extent,
                count,
            } => {
                self.replay_zeroes(nsid.0, generation.0, extent, count)?;
            }
            Entry::GenerationBegun(nsid, generation) => {
                self.replay_change(nsid.0, &Change::Begin(generation.0));
            }
            Entry::GenerationCompleted(nsid, generation) => {
                self.replay_change(nsid.0, &Change::Complete(generation.0));
            }
            Entry::GenerationDropped(nsid, generation) => {
                self.replay_change(nsid.0, &Change::Drop(generation.0));
            }
            Entry::Offloaded(nsid, offload) => {
                self.replay_change(nsid.0, &Change::Offload(offload))
            }
            Entry::LeafDropped(nsid, extent) => self.replay_leaf_dropped(nsid.0, extent)?,
            Entry::PagesAdded(added) => self.replay_pages_added(added)?,
            Entry::LeafFreed(freed) => self.replay_leaf_freed(freed)?,
            Entry::WrittenSaved(nsid) => self.replay_written(nsid.0, None),
            Entry::WrittenChunk(nsid, chunk) => self.replay_written(nsid.0, Some(chunk)),
            Entry::Checksums(changes) => self.replay_checksums(&changes)?,
            Entry::Intent(intent) => self.replay_intent(&intent)?,
            Entry::Data(data) => self.replay_data(data)?,
            Entry::Integrity(nsid, record) => self.replay_integrity_record(nsid.0, record),
            Entry::Merged(merge) => self.replay_merge(&merge)?,
            Entry::Marked(nsid, _, runs) => {
                let regions = runs.iter().flat_map(|r| r.start..r.start + r.count);
                self.replay_marks(nsid.0, regions, true)?;
            }
            Entry::Unmarked(nsid, _, runs) => {
                let regions = runs.iter().flat_map(|r| r.start..r.start + r.count);
                self.replay_marks(nsid.0, regions, false)?;
            }
        }
        Ok(())
    }

    fn replay_spec(&mut self, spec: SliceSpec, incomplete: bool) -> Result<(), Corrupt> {
        if let Some(slice) = self.slices.get_mut(&spec.nsid.0) {
            slice.spec = spec;
            self.pages.touch(slice.page);
        } else {
            self.release_orphans(spec.nsid.0);
            let page = self.replay_page(PageOf::Slice(spec.nsid.0))?;
            let mut slice = Slice::new(spec, page, 0);
            slice.incomplete = incomplete;
            self.slices.insert(spec.nsid.0, slice);
        }
        Ok(())
    }

    fn replay_removal(&mut self, nsid: u32) {
        self.release_orphans(nsid);
        self.integrity.forget_slice(nsid);
        if let Some(slice) = self.slices.remove(&nsid) {
            let leaves = slice.leaves.values().flat_map(Leaf::pages);
            let marks = slice.mark_pages.values().copied();
            for page in leaves.chain(marks).chain([slice.page]) {
                self.pages.release(page);
            }
        }
    }

    fn replay_zeroes(
        &mut self,
        nsid: u32,
        generation: u32,
        first: u64,
        count: u32,
    ) -> Result<(), Corrupt> {
        for extent in first..first.checked_add(count.into()).ok_or(Corrupt::Value)? {
            self.replay_extent(&ExtentChange {
                nsid,
                generation,
                extent,
                physical: NO_EXTENT,
                present: 0,
                zero: u16::MAX,
            })?;
        }
        Ok(())
    }

    /// Applies a change to a slice. Entries for a slice that no longer exists have no effect.
    fn replay_slice(&mut self, nsid: u32, change: impl FnOnce(&mut Slice)) {
        if let Some(slice) = self.slices.get_mut(&nsid) {
            change(slice);
            self.pages.touch(slice.page);
        }
    }

    fn replay_extent(&mut self, change: &ExtentChange) -> Result<(), Corrupt> {
        let Some(slice) = self.slices.get_mut(&change.nsid) else {
            return Ok(());
        };
        let (number, index) = slice.locate_extent(change.extent).ok_or(Corrupt::Value)?;
        let named = change.physical != NO_EXTENT;
        if named && change.physical >= self.sb.geometry.extents() {
            return Err(Corrupt::Value);
        }
        if !slice.leaves.contains_key(&number) {
            let extents = slice.leaf_extents();
            let page = self.replay_page(PageOf::Leaf(change.nsid, number))?;
            let slice = self.slices.get_mut(&change.nsid).expect("just seen");
            let leaf = Leaf::new(page, extents, change.generation);
            slice.leaves.insert(number, leaf);
        }
        let key = (index, change.generation);
        self.replay_make_space(change.nsid, number, key)?;
        let slice = self.slices.get_mut(&change.nsid).expect("just seen");
        let leaf = slice.leaves.get_mut(&number).expect("just made");
        leaf.replay(key, change);
        self.pages.touch(leaf.page_of(key));
        Ok(())
    }

    fn replay_make_space(&mut self, nsid: u32, number: u32, key: CellKey) -> Result<(), Corrupt> {
        let leaf = &self.slices[&nsid].leaves[&number];
        if leaf.has_space(key, 1) || !leaf.get(key).is_empty() {
            return Ok(());
        }
        if self.find_page().is_ok() {
            self.make_space(nsid, number, key);
            return Ok(());
        }
        // No page is left for a split, but another page of this leaf may have space.
        let slice = self.slices.get_mut(&nsid).expect("just seen");
        let leaf = slice.leaves.get_mut(&number).expect("just seen");
        if leaf.pages_needed(1) > 0 {
            return Err(Corrupt::Value);
        }
        pack_pages(leaf, Some(key), &mut self.pages);
        Ok(())
    }

    fn replay_page(&mut self, of: PageOf) -> Result<u32, Corrupt> {
        self.find_page()?;
        self.pages.allocate(of).ok_or(Corrupt::Value)
    }

    /// Ensures that a metadata page is free. Before the restart, pages freed by merges were reused immediately. Replay
    /// frees those pages only when it needs one. It also adds cells in a different order, which can leave pages less
    /// full than they were, so as a last resort it packs them.
    fn find_page(&mut self) -> Result<(), Corrupt> {
        if self.pages.free_for_slices() == 0 {
            self.compact_all_pages();
        }
        if self.pages.free_for_slices() == 0 {
            let leaves = self.slices.values_mut().flat_map(|s| s.leaves.values_mut());
            for leaf in leaves.filter(|leaf| leaf.has_spare_page()) {
                pack_pages(leaf, None, &mut self.pages);
            }
        }
        self.pages.next_free().map(|_| ()).ok_or(Corrupt::Value)
    }

    /// Replays a change of a slice's generations. The number of snapshots is checked when replay has finished, because
    /// an offload that is older than the slice's page can bring back snapshots that later entries delete again.
    fn replay_change(&mut self, nsid: u32, change: &Change) {
        self.replay_slice(nsid, |slice| slice.generations.apply(change));
    }

    /// Replays a merge step. It sees exactly the cells that the original step saw, so a mismatch means corruption.
    fn replay_merge(&mut self, merge: &Merge) -> Result<(), Corrupt> {
        let (nsid, from, to) = (merge.nsid, merge.from, merge.to);
        let Some(slice) = self.slices.get(&nsid) else {
            return Ok(());
        };
        let located = slice.locate_extent(merge.extent).ok_or(Corrupt::Value)?;
        let (number, first) = located;
        let extents = slice.leaf_extents();
        if merge.count == 0 || u32::from(first) + merge.count > extents || from >= to {
            return Err(Corrupt::Value);
        }
        let leaf = slice.leaves.get(&number).ok_or(Corrupt::Value)?;
        if merge.count == extents && leaf.extents_of_both(from, to).is_empty() {
            if !leaf.generation_counts_in(&(from + 1..=to - 1)).is_empty() {
                return Err(Corrupt::Value);
            }
            self.move_cells(nsid, number, from, to);
            return Ok(());
        }
        let last = first + u16::try_from(merge.count - 1).expect("in the leaf");
        for index in first..=last {
            self.replay_make_space(nsid, number, (index, to))?;
            let slice = self.slices.get_mut(&nsid).expect("just seen");
            let leaf = slice.leaves.get_mut(&number).expect("just seen");
            leaf.merge(index, from, to).map_err(|()| Corrupt::Value)?;
            leaf.pages().for_each(|page| self.pages.touch(page));
        }
        Ok(())
    }

    fn replay_marks(
        &mut self,
        nsid: u32,
        regions: impl Iterator<Item = u32>,
        on: bool,
    ) -> Result<(), Corrupt> {
        for region in regions {
            let Some(slice) = self.slices.get_mut(&nsid) else {
                return Ok(());
            };
            let blocks_max = slice.spec.size_blocks;
            let first = u64::from(region) * u64::from(shardmap::units::REGION_BLOCKS);
            if first >= blocks_max {
                return Err(Corrupt::Value);
            }
            if on {
                slice.marks.insert(region);
            } else {
                slice.marks.remove(region);
            }
            let window = region / MARK_REGIONS;
            if let Some(page) = slice.mark_pages.get(&window) {
                self.pages.touch(*page);
                continue;
            }
            let page = self.replay_page(PageOf::Marks(nsid, window))?;
            let slice = self.slices.get_mut(&nsid).expect("just seen");
            slice.mark_pages.insert(window, page);
        }
        Ok(())
    }
}
