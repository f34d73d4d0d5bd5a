//! The table of metadata pages: what each page holds, which copy is current, and which pages are dirty.

use super::format::directory::PageCopy;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageOf {
    Slice(u32),
    /// The base generation of a leaf, by slice and leaf number.
    Leaf(u32, u32),
    /// Cells of a leaf, by slice and leaf number.
    Cells(u32, u32),
    /// Write-intent bits, by slice and window.
    Marks(u32, u32),
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    of: Option<PageOf>,
    copy: PageCopy,
}

#[derive(Debug)]
pub(super) struct Pages {
    slots: Vec<Slot>,
    free: BTreeSet<u32>,
    dirty: BTreeSet<u32>,
    /// Pages reserved for slices and write-intent bits. A store whose extent maps have used all other pages must still
    /// accept write-intent bits and stamps.
    reserve: usize,
}

impl Pages {
    pub(super) fn new(count: u32) -> Self {
        Self {
            slots: vec![
                Slot {
                    of: None,
                    copy: PageCopy::Free
                };
                count as usize
            ],
            free: (0..count).collect(),
            dirty: BTreeSet::new(),
            reserve: reserve(count),
        }
    }

    /// Grows the table to `count` pages. The new pages are free.
    pub(super) fn grow(&mut self, count: u32) {
        let before = self.count();
        let slot = Slot {
            of: None,
            copy: PageCopy::Free,
        };
        self.slots.resize(count as usize, slot);
        self.free.append(&mut (before..count).collect());
        self.reserve = reserve(count);
    }

    /// Registers a page that was read while the store opens. It holds `of`, and its current copy is `place`.
    pub(super) fn load(&mut self, page: u32, of: PageOf, copy: PageCopy) {
        assert!(self.free.remove(&page), "page {page} loaded twice");
        self.slots[page as usize] = Slot { of: Some(of), copy };
    }

    /// Returns how many pages are still available for extent maps.
    pub(super) fn free_for_leaves(&self) -> usize {
        self.free.len().saturating_sub(self.reserve)
    }

    /// Returns the page that will be allocated next.
    pub(super) fn next_free(&self) -> Option<u32> {
        self.free.first().copied()
    }

    pub(super) fn allocate(&mut self, of: PageOf) -> Option<u32> {
        let page = self.free.pop_first()?;
        self.slots[page as usize].of = Some(of);
        self.dirty.insert(page);
        Some(page)
    }

    pub(super) fn release(&mut self, page: u32) {
        assert!(
            self.slots[page as usize].of.take().is_some(),
            "page {page} freed twice"
        );
        self.free.insert(page);
        self.dirty.insert(page);
    }

    pub(super) fn touch(&mut self, page: u32) {
        assert!(
            self.slots[page as usize].of.is_some(),
            "page {page} is free"
        );
        self.dirty.insert(page);
    }

    /// Like [`Self::touch`], for a page that may have been freed since the last checkpoint.
    pub(super) fn mark_dirty(&mut self, page: u32) {
        self.dirty.insert(page);
    }

    /// Returns the pages that a checkpoint starting now must write or free.
    pub(super) fn dirty(&self) -> Vec<u32> {
        self.dirty.iter().copied().collect()
    }

    /// Marks a page as clean because a checkpoint is capturing it, and returns what it holds.
    pub(super) fn capture(&mut self, page: u32) -> Option<PageOf> {
        self.dirty.remove(&page);
        self.slots[page as usize].of
    }

    pub(super) fn current_copy(&self, page: u32) -> PageCopy {
        self.slots[page as usize].copy
    }

    pub(super) fn set_current_copy(&mut self, page: u32, copy: PageCopy) {
        self.slots[page as usize].copy = copy;
    }

    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.slots.len()).expect("made from a u32")
    }

    pub(super) fn used(&self) -> u32 {
        self.count() - u32::try_from(self.free.len()).expect("part of the count")
    }
}

fn reserve(count: u32) -> usize {
    (count as usize / 16).max(8)
}
