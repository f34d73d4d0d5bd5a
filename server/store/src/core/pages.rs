//! The table of metadata pages: what each page holds, which copy is current, and which pages are dirty.
//!
//! A page lies in the fixed area, or is an overflow page in the data area. The last free pages are kept for, in this
//! order: discards, slices and write-intent bits, and overflow directories.

mod overflow;

use self::overflow::Overflow;
use super::format::directory::PageCopy;
use super::format::overflow::{EXTENT_PAGES, entry_of, pages_of};
use crate::limits::{DISCARD_PAGES_DIVISOR, SLICE_PAGES_DIVISOR};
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
    OverflowDirectory(u32),
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    of: Option<PageOf>,
    copy: PageCopy,
}

impl Slot {
    const FREE: Self = Self {
        of: None,
        copy: PageCopy::Free,
    };
}

#[derive(Debug)]
pub(super) struct Pages {
    /// The pages of the fixed area.
    slots: Vec<Slot>,
    /// Those of them that are free.
    free: BTreeSet<u32>,
    overflow: Overflow,
    dirty: BTreeSet<u32>,
}

impl Pages {
    pub(super) fn new(count: u32) -> Self {
        Self {
            slots: vec![Slot::FREE; count as usize],
            free: (0..count).collect(),
            overflow: Overflow::default(),
            dirty: BTreeSet::new(),
        }
    }

    /// Grows the fixed area to `count` pages. The new pages are free.
    pub(super) fn grow(&mut self, count: u32) {
        let before = self.fixed_count();
        self.slots.resize(count as usize, Slot::FREE);
        self.free.append(&mut (before..count).collect());
    }

    /// Returns `None` for an overflow page whose extent has returned to the data space.
    fn slot(&self, page: u32) -> Option<&Slot> {
        match entry_of(page) {
            None => Some(&self.slots[page as usize]),
            Some(entry) => {
                Some(&self.overflow.entries.get(&entry)?.slots[(page % EXTENT_PAGES) as usize])
            }
        }
    }

    fn slot_mut(&mut self, page: u32) -> &mut Slot {
        let Some(entry) = entry_of(page) else {
            return &mut self.slots[page as usize];
        };
        let entry = self.overflow.entries.get_mut(&entry);
        &mut entry.expect("the page exists").slots[(page % EXTENT_PAGES) as usize]
    }

    fn occupy(&mut self, page: u32, of: PageOf) {
        let before = self.slot_mut(page).of.replace(of);
        assert!(before.is_none(), "page {page} is in use");
        if entry_of(page).is_some() {
            self.overflow.set_free(page, false);
        } else {
            self.free.remove(&page);
        }
    }

    /// Registers a page that was read while the store opens.
    pub(super) fn load(&mut self, page: u32, of: PageOf, copy: PageCopy) {
        self.occupy(page, of);
        self.set_current_copy(page, copy);
    }

    fn free_count(&self) -> usize {
        self.free.len() + self.overflow.free.len()
    }

    /// Returns how many pages are available for slices and write-intent bits. A store whose extent maps have used all
    /// other pages must still accept those.
    pub(super) fn free_for_slices(&self) -> usize {
        self.free.len().saturating_sub(self.kept_for_directories()) + self.overflow.free.len()
    }

    fn kept_for_slices(&self) -> usize {
        self.slots.len() / SLICE_PAGES_DIVISOR
    }

    /// A store without overflow pages keeps few, so that writes get as many as in release 0.3.
    fn kept_for_discards(&self) -> usize {
        match self.may_overflow() {
            true => self.slots.len() / DISCARD_PAGES_DIVISOR,
            false => self.kept_for_slices(),
        }
    }

    /// Returns how many pages are available for the cells with which discards hide older data.
    pub(super) fn free_for_discards(&self) -> usize {
        self.free_for_slices()
            .saturating_sub(self.kept_for_slices())
    }

    /// Returns how many pages are available for the extent maps of writes.
    pub(super) fn free_for_leaves(&self) -> usize {
        self.free_for_discards()
            .saturating_sub(self.kept_for_discards())
    }

    /// Returns whether some of the pages that are kept for discards are in use.
    pub(super) fn lacks_reserve(&self) -> bool {
        self.free_for_discards() < self.kept_for_discards()
    }

    /// Returns the page that will be allocated next. Fixed pages come first, so that overflow extents become unused.
    pub(super) fn next_free(&self) -> Option<u32> {
        let (fixed, overflow) = (self.free.first(), self.overflow.free.first());
        match self.free.len() > self.kept_for_directories() {
            true => fixed.copied(),
            false => overflow.or(fixed).copied(),
        }
    }

    /// Allocates any free page. The caller has checked that it may use one.
    pub(super) fn allocate(&mut self, of: PageOf) -> Option<u32> {
        let page = self.next_free()?;
        self.occupy(page, of);
        self.dirty.insert(page);
        Some(page)
    }

    pub(super) fn release(&mut self, page: u32) {
        let before = self.slot_mut(page).of.take();
        assert!(before.is_some(), "page {page} freed twice");
        if entry_of(page).is_some() {
            self.overflow.set_free(page, true);
        } else {
            self.free.insert(page);
        }
        self.dirty.insert(page);
    }

    pub(super) fn touch(&mut self, page: u32) {
        assert!(self.slot_mut(page).of.is_some(), "page {page} is free");
        self.dirty.insert(page);
    }

    /// Like [`Self::touch`], for a page that may have been freed since the last checkpoint.
    pub(super) fn mark_dirty(&mut self, page: u32) {
        self.dirty.insert(page);
    }

    /// Returns the pages that a checkpoint starting now must write or free, except for the overflow directories among
    /// them or above them, which are returned separately.
    pub(super) fn dirty(&self) -> (BTreeSet<u32>, BTreeSet<u32>) {
        let is_directory = |page: &u32| {
            let of = self.slot(*page).and_then(|slot| slot.of);
            matches!(of, Some(PageOf::OverflowDirectory(_)))
        };
        let (mut directories, pages): (BTreeSet<u32>, BTreeSet<u32>) =
            self.dirty.iter().copied().partition(is_directory);
        directories.extend(pages.iter().filter_map(|page| self.directory_of(*page)));
        (pages, directories)
    }

    /// Marks a page as clean because a checkpoint is capturing it, and returns what it holds.
    pub(super) fn capture(&mut self, page: u32) -> Option<PageOf> {
        self.dirty.remove(&page);
        self.slot_mut(page).of
    }

    pub(super) fn current_copy(&self, page: u32) -> PageCopy {
        self.slot(page).map_or(PageCopy::Free, |slot| slot.copy)
    }

    pub(super) fn set_current_copy(&mut self, page: u32, copy: PageCopy) {
        self.slot_mut(page).copy = copy;
    }

    /// Iterates over the numbers of the pages from `first` on, in ascending order.
    pub(super) fn numbers_from(&self, first: u32) -> impl Iterator<Item = u32> + '_ {
        let entries = self.overflow.entries.range(entry_of(first).unwrap_or(0)..);
        let overflow = entries.flat_map(|(entry, _)| pages_of(*entry));
        (first..self.fixed_count()).chain(overflow.filter(move |page| *page >= first))
    }

    /// Panics unless exactly the overflow directories and these pages of slices are in use, each for its owner.
    pub(super) fn verify(&self, mut owners: Vec<(u32, PageOf)>) {
        let directories = self.overflow.directories.iter();
        owners.extend(directories.map(|(index, page)| (*page, PageOf::OverflowDirectory(*index))));
        owners.sort_unstable_by_key(|(page, _)| *page);
        assert!(
            owners.is_sorted_by(|a, b| a.0 < b.0),
            "a page has two owners"
        );
        assert_eq!(
            self.used() as usize,
            owners.len(),
            "the number of used pages"
        );
        for (page, owner) in owners {
            assert_eq!(
                self.slot(page).and_then(|slot| slot.of),
                Some(owner),
                "page {page}"
            );
            let is_free = self.free.contains(&page) || self.overflow.free.contains(&page);
            assert!(!is_free, "page {page} of {owner:?} is free");
        }
    }

    pub(super) fn fixed_count(&self) -> u32 {
        u32::try_from(self.slots.len()).expect("made from a u32")
    }

    pub(super) fn count(&self) -> u32 {
        self.fixed_count() + self.extent_count() * EXTENT_PAGES
    }

    pub(super) fn used(&self) -> u32 {
        self.count() - u32::try_from(self.free_count()).expect("part of the count")
    }
}
