//! Distributes the cells of a leaf over its cells pages.

use super::chunk::Chunk;
use super::{CellKey, Leaf, key_of};
use crate::core::format::page::PAGE_CELLS;
use std::collections::BTreeMap;

impl Leaf {
    /// Returns whether `cells` new cells fit at a key without adding a page.
    pub(in crate::core) fn has_space(&self, key: CellKey, cells: usize) -> bool {
        let chunk = self.chunks.range(..=key).next_back();
        key.1 == self.base || chunk.is_some_and(|(_, c)| c.cells.len() + cells <= PAGE_CELLS)
    }

    /// Returns the minimum number of additional pages needed for `cells` new cells outside the base generation.
    pub(in crate::core) fn pages_needed(&self, cells: usize) -> usize {
        let existing: usize = self.chunks.values().map(|chunk| chunk.cells.len()).sum();
        let needed = (existing + cells).div_ceil(PAGE_CELLS);
        needed.saturating_sub(self.chunks.len())
    }

    /// Returns an upper bound on the pages that are added when new cells with these keys are set, in any order.
    pub(in crate::core) fn pages_for(&self, keys: impl Iterator<Item = CellKey>) -> usize {
        let mut cells_by_page: BTreeMap<Option<CellKey>, usize> = BTreeMap::new();
        for key in keys.filter(|key| key.1 != self.base) {
            let chunk = self.chunks.range(..=key).next_back();
            let existing = chunk.map_or(0, |(_, chunk)| chunk.cells.len());
            let start = chunk.map(|(start, _)| *start);
            *cells_by_page.entry(start).or_insert(existing) += 1;
        }
        // A split leaves both pages half full.
        let splits = |cells: &usize| cells.saturating_sub(PAGE_CELLS).div_ceil(PAGE_CELLS / 2);
        let first_page = usize::from(cells_by_page.contains_key(&None));
        first_page + cells_by_page.values().map(splits).sum::<usize>()
    }

    /// Adds a cells page to make space at `key`, and moves half of the cells of the full page into it. Returns the page
    /// that was split, if there was one.
    pub(in crate::core) fn add_page(&mut self, key: CellKey, page: u32) -> Option<u32> {
        let Some((_, full)) = self.chunks.range_mut(..=key).next_back() else {
            let cells = Vec::new();
            self.chunks.insert((0, 0), Chunk { page, cells });
            return None;
        };
        let split = full.page;
        let cells = full.cells.split_off(full.cells.len().div_ceil(2));
        full.cells.shrink_to_fit();
        let middle = cells.first().expect("half of the cells of a full page");
        self.chunks.insert(key_of(middle), Chunk { page, cells });
        Some(split)
    }

    /// Joins neighbouring cells pages that together fill at most half a page, and removes empty pages. Returns
    /// `(freed page, page that grew)` for each.
    pub(in crate::core) fn join_pages(&mut self) -> Vec<(u32, Option<u32>)> {
        let mut joined = Vec::new();
        let mut kept: BTreeMap<CellKey, Chunk> = BTreeMap::new();
        for (start, mut chunk) in std::mem::take(&mut self.chunks) {
            let fit = |last: &Chunk| {
                let (cells, more) = (last.cells.len(), chunk.cells.len());
                cells == 0 || more == 0 || cells + more <= PAGE_CELLS / 2
            };
            match kept.last_entry() {
                Some(mut last) if fit(last.get()) => {
                    let grew = (!chunk.cells.is_empty()).then(|| last.get().page);
                    last.get_mut().cells.append(&mut chunk.cells);
                    joined.push((chunk.page, grew));
                }
                Some(_) | None => {
                    kept.insert(start, chunk);
                }
            }
        }
        if kept.len() == 1 && kept.values().all(|c| c.cells.is_empty()) {
            joined.extend(kept.pop_first().map(|(_, c)| (c.page, None)));
        }
        kept.values_mut().for_each(|c| c.cells.shrink_to_fit());
        self.chunks = kept;
        joined
    }

    /// Returns whether the cells would fit into fewer pages.
    pub(in crate::core) fn has_spare_page(&self) -> bool {
        let cells: usize = self.chunks.values().map(|chunk| chunk.cells.len()).sum();
        cells.div_ceil(PAGE_CELLS) < self.chunks.len()
    }

    /// Fills the cells pages completely, and returns the pages that are no longer used. With `gap`, it leaves space for
    /// a new cell at that key, which must fit into the existing pages.
    pub(in crate::core) fn pack_pages(&mut self, gap: Option<CellKey>) -> Vec<u32> {
        let old = std::mem::take(&mut self.chunks);
        let records = || old.values().flat_map(|chunk| &chunk.cells);
        let mut keys: Vec<CellKey> = records().map(key_of).chain(gap).collect();
        keys.sort_unstable();
        let (mut pages, mut records) = (old.values().map(|chunk| chunk.page), records());
        for (nth, keys) in keys.chunks(PAGE_CELLS).enumerate() {
            let count = keys.iter().filter(|key| Some(**key) != gap).count();
            let cells = records.by_ref().take(count).copied().collect();
            let page = pages.next().expect("the cells fit");
            let start = if nth == 0 { (0, 0) } else { keys[0] };
            self.chunks.insert(start, Chunk { page, cells });
        }
        pages.collect()
    }
}
