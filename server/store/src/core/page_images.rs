//! Encodes the state of a slice as the metadata pages that a checkpoint writes.

use super::Core;
use super::cell::uniform;
use super::format::NO_EXTENT;
use super::format::page::{ABSENT, MARK_REGIONS, PageImage, PageKind};
use super::slice::Slice;

/// The store's UUID, the number of a page, and that of the checkpoint that writes it.
type PageId = ([u8; 16], u32, u64);

impl Core {
    pub(super) fn slice_image(&self, (store, page, checkpoint): PageId, nsid: u32) -> Vec<u8> {
        let slice = &self.slices[&nsid];
        let generations = slice.generations_on_disk();
        let mut head = slice.page_head(PageKind::Slice, generations.head(), (0, 0));
        head.offloaded = generations.offloaded();
        let mut image = PageImage::new(store, page, checkpoint, &head);
        image.set_integrity_record(&self.integrity.record_of(nsid));
        if self.sb.checksum_journal {
            image.set_reserved_bytes(slice.reserved_bytes);
        }
        for (slot, (snapshot, pending)) in generations.snapshots().iter().enumerate() {
            image.set_snapshot(slot, *snapshot, *pending);
        }
        image.finish()
    }
}

impl Slice {
    pub(super) fn layer_image(&self, (store, page, checkpoint): PageId, number: u32) -> Vec<u8> {
        let leaf = &self.leaves[&number];
        let head = self.page_head(PageKind::Layer, leaf.base(), self.shard_and_part(number));
        let mut image = PageImage::new(store, page, checkpoint, &head);
        for index in 0..leaf.extents() {
            let key = (index, leaf.base());
            let cell = leaf.get(key);
            let physical = cell.physical.filter(|_| !leaf.is_provisional(key));
            let physical = physical.unwrap_or(NO_EXTENT);
            image.set_extent(usize::from(index), physical, cell.states);
        }
        image.finish()
    }

    pub(super) fn cells_image(&self, (store, page, checkpoint): PageId, number: u32) -> Vec<u8> {
        let head = self.page_head(PageKind::Cells, 0, self.shard_and_part(number));
        let mut image = PageImage::new(store, page, checkpoint, &head);
        let leaf = &self.leaves[&number];
        let cells = leaf.cells_of(page).iter().copied().filter_map(|mut cell| {
            if leaf.is_provisional((cell.index, cell.generation)) {
                cell.physical = NO_EXTENT;
            }
            (cell.physical != NO_EXTENT || cell.states != uniform(ABSENT)).then_some(cell)
        });
        for (slot, cell) in cells.enumerate() {
            image.set_cell(slot, &cell);
        }
        image.finish()
    }

    pub(super) fn marks_image(&self, (store, page, checkpoint): PageId, window: u32) -> Vec<u8> {
        let head = self.page_head(PageKind::Marks, self.generations.head(), (0, window));
        let mut image = PageImage::new(store, page, checkpoint, &head);
        let first = window * MARK_REGIONS;
        let regions = first..=first + (MARK_REGIONS - 1);
        let pending = self.marking.range(regions.clone()).map(|(r, _)| *r);
        for region in self.marks.range(regions).chain(pending) {
            image.set_mark(region - first);
        }
        image.finish()
    }
}
