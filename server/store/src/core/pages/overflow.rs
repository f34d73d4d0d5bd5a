//! The part of the page table that describes overflow pages, and the extents that hold them.

use super::{PageOf, Pages, Slot};
use crate::core::format::directory::PageCopy;
use crate::core::format::entry::OverflowExtent;
use crate::core::format::overflow::{
    DIRECTORY_ENTRIES, ENTRIES_MAX, EXTENT_PAGES, entry_of, pages_of,
};
use crate::limits::{OVERFLOW_DIRECTORIES_DIVISOR, OVERFLOW_SPARE_PAGES};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(super) struct Entry {
    extent: u32,
    pub(super) slots: [Slot; 2],
}

#[derive(Debug, Default)]
pub(super) struct Overflow {
    is_enabled: bool,
    /// The page of each overflow directory.
    pub(super) directories: BTreeMap<u32, u32>,
    pub(super) entries: BTreeMap<u32, Entry>,
    /// The entries from this one on have never been used.
    end: u32,
    /// The entries below `end` that have no extent.
    vacant: BTreeSet<u32>,
    pub(super) free: BTreeSet<u32>,
    /// The entries whose pages are both free.
    unused: BTreeSet<u32>,
    /// The entries that the running checkpoint removes. Their pages are neither free nor in use.
    retiring: BTreeSet<u32>,
}

impl Overflow {
    /// Records whether an overflow page is free.
    pub(super) fn set_free(&mut self, page: u32, is_free: bool) {
        let entry = entry_of(page).expect("an overflow page");
        if is_free {
            self.free.insert(page);
        } else {
            self.free.remove(&page);
        }
        if pages_of(entry).iter().all(|page| self.free.contains(page)) {
            self.unused.insert(entry);
        } else {
            self.unused.remove(&entry);
        }
    }

    fn insert(&mut self, OverflowExtent { entry, extent }: OverflowExtent) {
        self.vacant.extend(self.end..entry);
        self.vacant.remove(&entry);
        self.end = self.end.max(entry + 1);
        let slots = [Slot::FREE; 2];
        self.entries.insert(entry, Entry { extent, slots });
        for page in pages_of(entry) {
            self.set_free(page, true);
        }
    }
}

impl Pages {
    /// Allows overflow pages, because the store has the checksum journal.
    pub(in crate::core) const fn enable_overflow(&mut self) {
        self.overflow.is_enabled = true;
    }

    pub(super) const fn may_overflow(&self) -> bool {
        self.overflow.is_enabled
    }

    fn directories_max(&self) -> usize {
        let most = self.slots.len() / OVERFLOW_DIRECTORIES_DIVISOR;
        most.min((ENTRIES_MAX / DIRECTORY_ENTRIES) as usize) * usize::from(self.may_overflow())
    }

    /// Returns how many fixed pages are kept for future overflow directories.
    pub(super) fn kept_for_directories(&self) -> usize {
        self.directories_max()
            .saturating_sub(self.overflow.directories.len())
    }

    /// Returns how many more extents the overflow directories can list.
    pub(in crate::core) fn addable_extents(&self) -> u64 {
        let Overflow {
            directories,
            entries,
            ..
        } = &self.overflow;
        // A crash can leave a later directory without an earlier one, and the earlier one is filled first.
        let last = directories.last_key_value();
        let has_gaps = last.is_some_and(|(index, _)| *index as usize >= directories.len());
        let existing = if has_gaps { 0 } else { directories.len() };
        let possible = self.directories_max().min(existing + self.free.len());
        (possible * DIRECTORY_ENTRIES as usize).saturating_sub(entries.len()) as u64
    }

    /// Returns the entry for the next extent.
    pub(in crate::core) fn next_entry(&self) -> u32 {
        let vacant = self.overflow.vacant.first();
        vacant.copied().unwrap_or(self.overflow.end)
    }

    fn has_directory_for(&self, entry: u32) -> bool {
        self.overflow
            .directories
            .contains_key(&(entry / DIRECTORY_ENTRIES))
    }

    /// Adds an extent with two free pages, unless the entry already has it. Returns `None` if the entry has another
    /// extent, or no overflow directory can list it.
    pub(in crate::core) fn add_extent(&mut self, added: OverflowExtent) -> Option<()> {
        if let Some(entry) = self.overflow.entries.get(&added.entry) {
            return (entry.extent == added.extent).then_some(());
        }
        let index = added.entry / DIRECTORY_ENTRIES;
        if index as usize >= self.directories_max() {
            return None;
        }
        if !self.has_directory_for(added.entry) {
            let page = *self.free.first()?;
            self.occupy(page, PageOf::OverflowDirectory(index));
            self.overflow.directories.insert(index, page);
        }
        self.touch(self.overflow.directories[&index]);
        self.overflow.insert(added);
        Some(())
    }

    /// Registers an overflow directory that was read while the store opens. Returns `None` if it is impossible.
    pub(in crate::core) fn load_directory(
        &mut self,
        index: u32,
        page: u32,
        extents: impl Iterator<Item = OverflowExtent>,
    ) -> Option<()> {
        let is_new = self.overflow.directories.insert(index, page).is_none();
        let is_possible = is_new && (index as usize) < self.directories_max();
        is_possible.then(|| extents.for_each(|extent| self.overflow.insert(extent)))
    }

    /// Returns the extent that holds a page, or `None` for a page in the fixed area.
    pub(in crate::core) fn extent_of(&self, page: u32) -> Option<u32> {
        Some(self.overflow.entries[&entry_of(page)?].extent)
    }

    /// Returns the overflow directory that lists a page, or `None` for a page in the fixed area.
    pub(in crate::core) fn directory_of(&self, page: u32) -> Option<u32> {
        Some(self.overflow.directories[&(entry_of(page)? / DIRECTORY_ENTRIES)])
    }

    /// Iterates over the extents that an overflow directory lists after the next checkpoint.
    pub(in crate::core) fn listed_in(
        &self,
        index: u32,
    ) -> impl Iterator<Item = OverflowExtent> + '_ {
        let first = index * DIRECTORY_ENTRIES;
        let entries = self
            .overflow
            .entries
            .range(first..first + DIRECTORY_ENTRIES);
        let entries = entries.filter(|(entry, _)| !self.overflow.retiring.contains(entry));
        entries.map(|(&entry, &Entry { extent, .. })| OverflowExtent { entry, extent })
    }

    pub(in crate::core) fn extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.overflow.entries.values().map(|entry| entry.extent)
    }

    /// Returns the number of extents whose pages are free or in use.
    pub(in crate::core) fn extent_count(&self) -> u32 {
        let count = self.overflow.entries.len() - self.overflow.retiring.len();
        u32::try_from(count).expect("at most the extents of the store")
    }

    /// Returns how many extents can return to the data space, so that some spare pages remain.
    pub(in crate::core) fn surplus_extents(&self) -> usize {
        let surplus = self.free_for_leaves().saturating_sub(OVERFLOW_SPARE_PAGES);
        self.overflow
            .unused
            .len()
            .min(surplus / EXTENT_PAGES as usize)
    }

    /// Withdraws the surplus extents, so that the checkpoint that is starting removes them. Returns their number.
    pub(in crate::core) fn retire_surplus(&mut self) -> usize {
        let count = self.surplus_extents();
        for _ in 0..count {
            let entry = self.overflow.unused.pop_last().expect("counted");
            for page in pages_of(entry) {
                self.overflow.set_free(page, false);
            }
            self.overflow.retiring.insert(entry);
            self.touch(self.overflow.directories[&(entry / DIRECTORY_ENTRIES)]);
        }
        count
    }

    /// Removes the entries that a committed checkpoint no longer lists, and returns their extents.
    pub(in crate::core) fn take_retired(&mut self) -> Vec<u32> {
        let overflow = &mut self.overflow;
        let retired = std::mem::take(&mut overflow.retiring)
            .into_iter()
            .map(|number| {
                let entry = overflow.entries.remove(&number).expect("retiring");
                assert!(entry.slots.iter().all(|slot| slot.copy == PageCopy::Free));
                overflow.vacant.insert(number);
                entry.extent
            });
        retired.collect()
    }
}
