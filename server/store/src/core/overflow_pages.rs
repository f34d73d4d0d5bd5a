//! Takes metadata pages from the free data space, and returns it when they are no longer needed (ADR 0061).
//!
//! Adding an extent needs no IO, because only a checkpoint writes pages. Its journal entry precedes all entries that
//! need its pages, so replay has as many pages as the store had. A checkpoint removes unused extents, and they are free
//! once it is committed.

use super::format::Corrupt;
use super::format::directory::PageCopy;
use super::format::entry::{Entry, OverflowExtent};
use super::format::overflow;
use super::free_space::Use;
use super::io::Outbox;
use super::pages::PageOf;
use super::reclaim::Destination;
use super::{Core, Phase};
use crate::limits::{OVERFLOW_REFILL_EXTENTS_MAX, OVERFLOW_SURPLUS_EXTENTS};

impl Core {
    /// Returns the byte offset of copy 0 or 1 of a metadata page.
    pub(super) fn page_offset(&self, page: u32, copy: u8) -> u64 {
        match self.pages.extent_of(page) {
            None => self.sb.geometry.page_offset(page, copy),
            Some(extent) => self.extent_offset(extent) + overflow::offset_in_extent(page, copy),
        }
    }

    /// Turns a free extent into overflow pages. The caller has checked that this is possible.
    pub(super) fn add_overflow_extent(&mut self) {
        let added = OverflowExtent {
            entry: self.pages.next_entry(),
            extent: self.space.allocate(None).expect("counted before").extent,
        };
        self.pages.add_extent(added).expect("counted before");
        self.journal.append(&Entry::PagesAdded(added));
        self.counts.overflow_extents_added += 1;
    }

    /// Replaces the reserved pages that discards, slices and write-intent bits have used.
    pub(super) fn refill_page_reserve(&mut self) {
        for _ in 0..OVERFLOW_REFILL_EXTENTS_MAX {
            let may_add = matches!(self.phase, Phase::Serving)
                && self.pages.lacks_reserve()
                && self.pages.addable_extents() > 0
                && self.space.free() > 0
                && self.available(None, Use::Host).extents > 0;
            if !may_add {
                return;
            }
            self.add_overflow_extent();
        }
    }

    /// Returns whether a checkpoint that starts now may remove extents. Entries that are still queued would be replayed
    /// after it, and might need their pages.
    fn may_retire_overflow_extents(&self) -> bool {
        matches!(self.phase, Phase::Serving) && !self.journal.has_queued_entries()
    }

    /// Returns whether enough extents are unused to justify a checkpoint.
    pub(super) fn has_overflow_surplus(&self) -> bool {
        self.pages.surplus_extents() >= OVERFLOW_SURPLUS_EXTENTS
            && self.may_retire_overflow_extents()
    }

    /// Makes the checkpoint that is starting remove the surplus extents.
    pub(super) fn retire_overflow_extents(&mut self) {
        if self.may_retire_overflow_extents() {
            self.reclaim.waiting += self.pages.retire_surplus() as u64;
        }
    }

    /// Frees the extents that the committed checkpoint has removed.
    pub(super) fn free_overflow_extents(&mut self, out: &mut Outbox) {
        let extents = self.pages.take_retired();
        self.counts.overflow_extents_freed += extents.len() as u64;
        self.quarantine(extents.into(), Destination::Pool, out);
    }

    pub(super) fn load_overflow_directory(
        &mut self,
        page: u32,
        copy: u8,
        bytes: &[u8],
    ) -> Result<(), Corrupt> {
        let (index, entries) = overflow::decode(bytes, self.sb.store, page)?;
        let extents = entries.iter().map(|(listed, _)| *listed);
        if extents
            .clone()
            .any(|listed| listed.extent >= self.sb.geometry.extents())
        {
            return Err(Corrupt::Value);
        }
        self.pages
            .load_directory(index, page, extents)
            .ok_or(Corrupt::Value)?;
        self.pages
            .load(page, PageOf::OverflowDirectory(index), PageCopy::At(copy));
        self.opening().pages_read += 1;
        for (listed, copies) in entries {
            for (page, copy) in overflow::pages_of(listed.entry).into_iter().zip(copies) {
                self.pages.set_current_copy(page, copy);
                self.opening().copies.insert(page, copy);
            }
        }
        Ok(())
    }

    pub(super) fn replay_pages_added(&mut self, added: OverflowExtent) -> Result<(), Corrupt> {
        if added.extent >= self.sb.geometry.extents() {
            return Err(Corrupt::Value);
        }
        self.pages.add_extent(added).ok_or(Corrupt::Value)
    }
}
