//! Maps the blocks of a volume to physical extents. A *leaf* is the extent map of one part of a shard (at most 64 MiB),
//! across all generations (the snapshots and the writable head).
//!
//! A *cell* describes one extent in one generation. The *base* is the generation that first wrote to the leaf. Its
//! cells take four bytes per extent, and more only for extents with mixed block states. The cells of the other
//! generations are sorted by extent and generation. All cells of one extent are therefore adjacent, and the cost of a
//! lookup does not depend on the number of snapshots.
//!
//! The cells of the other generations are kept in *cells pages*. Each page holds a range of them as an array of sixteen
//! bytes per cell, both in memory and on disk.

mod offloaded_cells;

use super::cell::{
    Cell, inherited, known_lanes, lanes, overlay, present_lanes, uniform, with_state,
};
use super::format::NO_EXTENT;
use super::format::entry::ExtentChange;
use super::format::page::{ABSENT, CellRecord, PAGE_CELLS, PRESENT, ZERO};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use zerocopy::little_endian::U32;

/// The number of cells by which the array of a cells page grows. It is small because there are many pages.
const CELLS_SPARE: usize = 16;

/// An entry with no physical extent in which all blocks are zero. Used only in memory.
const ZEROED: u32 = NO_EXTENT - 1;

/// Identifies a cell by the extent's index in the leaf and the generation.
pub(super) type CellKey = (u16, u32);

const fn key_of(record: &CellRecord) -> CellKey {
    (record.index, record.generation)
}

/// Converts a key to one number with the same ordering, which is faster to compare.
const fn rank((index, generation): CellKey) -> u64 {
    (index as u64) << 32 | generation as u64
}

fn cell_of(record: &CellRecord) -> Cell {
    Cell {
        physical: (record.physical != NO_EXTENT).then_some(record.physical),
        states: record.states,
    }
}

fn item_of(record: &CellRecord) -> (u32, Cell) {
    (record.generation, cell_of(record))
}

/// The page number and the cells of a cells page that was read.
pub(super) type CellsPage = (u32, Vec<CellRecord>);

/// A cells page and its cells, in order.
#[derive(Debug)]
struct Chunk {
    page: u32,
    cells: Vec<CellRecord>,
}

impl Chunk {
    fn find(&self, key: CellKey) -> Result<usize, usize> {
        let rank_of = |record: &CellRecord| rank(key_of(record));
        self.cells.binary_search_by_key(&rank(key), rank_of)
    }

    /// Returns the cells with keys from `first` to `last`, inclusive.
    fn between(&self, first: CellKey, last: CellKey) -> &[CellRecord] {
        let upto = &self.cells[..self.count_upto(last)];
        // An extent usually has few cells, so search backwards from the last one.
        let after = |c: &CellRecord| rank(key_of(c)) >= rank(first);
        &upto[upto.len() - count_from_end(upto, after)..]
    }

    /// Counts the cells with keys up to and including `last`. Neighbouring extents have similar numbers of cells, so
    /// the search starts at an interpolated position. It touches two or three cache lines, instead of one per step of a
    /// binary search.
    fn count_upto(&self, last: CellKey) -> usize {
        let ends = self.cells.first().zip(self.cells.last());
        let Some((lowest, highest)) = ends.map(|(a, b)| (a.index, b.index)) else {
            return 0;
        };
        let extents = usize::from(highest - lowest) + 1;
        let passed = usize::from(last.0.saturating_add(1).saturating_sub(lowest)).min(extents);
        let (before, after) = self.cells.split_at(self.cells.len() * passed / extents);
        let is_later = |c: &CellRecord| rank(key_of(c)) > rank(last);
        match count_from_end(before, is_later) {
            0 => before.len() + count_from_start(after, |c| !is_later(c)),
            later => before.len() - later,
        }
    }

    fn set(&mut self, key: CellKey, cell: Cell) {
        let record = CellRecord {
            index: key.0,
            generation: key.1,
            physical: cell.physical.unwrap_or(NO_EXTENT),
            states: cell.states,
        };
        match self.find(key) {
            Ok(at) if cell.is_empty() => {
                self.cells.remove(at);
            }
            Ok(at) => self.cells[at] = record,
            Err(_) if cell.is_empty() => {}
            Err(at) => {
                assert!(
                    self.cells.len() < PAGE_CELLS,
                    "the caller did not make space for the cell"
                );
                if self.cells.len() == self.cells.capacity() {
                    self.cells.reserve_exact(CELLS_SPARE);
                }
                self.cells.insert(at, record);
            }
        }
    }
}

/// Counts the cells at the end that satisfy `wanted`, which must hold for a suffix of `cells`. The search is
/// exponential, so it is fastest when the count is small.
fn count_from_end(cells: &[CellRecord], wanted: impl Fn(&CellRecord) -> bool) -> usize {
    let len = cells.len();
    let mut step = 1;
    while step <= len && wanted(&cells[len - step]) {
        step *= 2;
    }
    let (from, upto) = (len - step.min(len), len - step / 2);
    len - from - cells[from..upto].partition_point(|c| !wanted(c))
}

/// Like `count_from_end`, but counts the cells at the start.
fn count_from_start(cells: &[CellRecord], wanted: impl Fn(&CellRecord) -> bool) -> usize {
    let mut step = 1;
    while step <= cells.len() && wanted(&cells[step - 1]) {
        step *= 2;
    }
    let (from, upto) = (step / 2, step.min(cells.len()));
    from + cells[from..upto].partition_point(wanted)
}

/// An iterator over the cells of an extent, newest first. Every read uses it and may visit a thousand cells. It
/// therefore walks arrays directly, because a chain of iterator adapters takes eight times as long.
pub(super) struct Cells<'a> {
    leaf: &'a Leaf,
    index: u16,
    /// The remaining cells in the current page.
    run: std::slice::Iter<'a, CellRecord>,
    /// The newest generation to visit after those cells.
    upto: Option<u32>,
}

impl Cells<'_> {
    /// Returns the next cell when the current page is exhausted. It is the base's cell or lies in another page.
    fn next_page(&mut self) -> Option<(u32, Cell)> {
        while let Some(upto) = self.upto {
            if upto == self.leaf.base {
                self.upto = upto.checked_sub(1);
                let cell = self.leaf.base_cell(self.index);
                if !cell.is_empty() {
                    return Some((upto, cell));
                }
            } else {
                self.open_page(upto);
                if let Some(record) = self.run.next_back() {
                    return Some(item_of(record));
                }
            }
        }
        None
    }

    /// Selects the extent's cells in one page, from generation `upto` downwards, stopping at the base.
    fn open_page(&mut self, upto: u32) {
        let Leaf { base, chunks, .. } = self.leaf;
        let mut oldest = if upto > *base { base + 1 } else { 0 };
        let (first, last) = ((self.index, oldest), (self.index, upto));
        if let Some((start, chunk)) = chunks.range(..=last).next_back() {
            self.run = chunk.between(first, last).iter();
            if *start > first {
                oldest = start.1;
            }
        }
        self.upto = oldest.checked_sub(1);
    }
}

impl Iterator for Cells<'_> {
    type Item = (u32, Cell);

    #[inline]
    fn next(&mut self) -> Option<(u32, Cell)> {
        match self.run.next_back() {
            Some(record) => Some(item_of(record)),
            None => self.next_page(),
        }
    }

    /// Searches each page as a plain array, which keeps long walks fast.
    #[inline]
    fn find<P: FnMut(&Self::Item) -> bool>(&mut self, mut is_it: P) -> Option<Self::Item> {
        loop {
            let mut run = self.run.by_ref().map(item_of);
            if let Some(found) = run.rfind(&mut is_it) {
                return Some(found);
            }
            let next = self.next_page()?;
            if is_it(&next) {
                return Some(next);
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GenerationCounts {
    pub(super) generation: u32,
    /// The number of extents for which this generation has a cell.
    pub(super) cells: u16,
    /// How many of those cells have a physical extent.
    pub(super) allocated: u16,
}

/// The extent map of one part of a shard.
#[derive(Debug)]
pub(super) struct Leaf {
    pub(super) page: u32,
    /// The generation whose cells are in `entries`.
    base: u32,
    entries: Box<[u32]>,
    /// States of extents of the base that are neither all absent, all zero nor all present.
    mixed: BTreeMap<u16, u32>,
    /// The cells pages of the other generations, indexed by the first key that each page covers. The first page covers
    /// all keys from the start.
    chunks: BTreeMap<CellKey, Chunk>,
    /// The number of first writes in flight per cell. A pinned cell must keep its physical extent.
    pins: BTreeMap<CellKey, u16>,
    /// Generations that have cells here, ascending.
    generation_counts: Vec<GenerationCounts>,
}

impl Leaf {
    pub(super) fn new(page: u32, extents: u32, base: u32) -> Self {
        Self {
            page,
            base,
            entries: vec![NO_EXTENT; extents as usize].into_boxed_slice(),
            mixed: BTreeMap::new(),
            chunks: BTreeMap::new(),
            pins: BTreeMap::new(),
            generation_counts: Vec::new(),
        }
    }

    /// Loads a leaf from its layer page, given the physical extent (or [`NO_EXTENT`]) and the block states of each
    /// extent of the base.
    pub(super) fn load(page: u32, base: u32, physical: &[U32], states: &[U32]) -> Self {
        let mut leaf = Self::new(page, 0, base);
        // This is already correct for extents that are entirely present or entirely absent.
        leaf.entries = physical.iter().map(|physical| physical.get()).collect();
        let (mut cells, mut allocated) = (0, 0);
        for (entry, states) in leaf.entries.iter().zip(states) {
            allocated += u16::from(*entry != NO_EXTENT);
            cells += u16::from((*entry != NO_EXTENT) | (states.get() != uniform(ABSENT)));
        }
        for (index, states) in (0..).zip(states) {
            if states.get() != uniform(PRESENT) {
                let physical = Some(physical[usize::from(index)].get());
                let (physical, states) = (physical.filter(|e| *e != NO_EXTENT), states.get());
                leaf.set_base(index, Cell { physical, states });
            }
        }
        if cells > 0 {
            leaf.generation_counts.push(GenerationCounts {
                generation: base,
                cells,
                allocated,
            });
        }
        leaf
    }

    pub(super) fn extents(&self) -> u16 {
        u16::try_from(self.entries.len()).expect("at most 1 024")
    }

    pub(super) const fn base(&self) -> u32 {
        self.base
    }

    pub(super) fn generation_counts(&self) -> &[GenerationCounts] {
        &self.generation_counts
    }

    pub(super) fn generation_counts_in(
        &self,
        generations: &RangeInclusive<u32>,
    ) -> &[GenerationCounts] {
        let first = self
            .generation_counts
            .partition_point(|l| l.generation < *generations.start());
        let rest = &self.generation_counts[first..];
        &rest[..rest.partition_point(|l| l.generation <= *generations.end())]
    }

    /// Returns the number of physical extents that the leaf uses, across all generations.
    pub(super) fn allocated(&self) -> u32 {
        self.generation_counts
            .iter()
            .map(|l| u32::from(l.allocated))
            .sum()
    }

    fn base_cell(&self, index: u16) -> Cell {
        let entry = self.entries[usize::from(index)];
        let (physical, whole) = match entry {
            NO_EXTENT => (None, uniform(ABSENT)),
            ZEROED => (None, uniform(ZERO)),
            extent => (Some(extent), uniform(PRESENT)),
        };
        let states = if self.mixed.is_empty() {
            whole
        } else {
            self.mixed.get(&index).copied().unwrap_or(whole)
        };
        Cell { physical, states }
    }

    /// Returns the cell for an extent and generation, or an empty cell if there is none.
    pub(super) fn get(&self, key: CellKey) -> Cell {
        if key.1 == self.base {
            return self.base_cell(key.0);
        }
        let chunk = self.chunks.range(..=key).next_back();
        let found = chunk.and_then(|(_, c)| c.find(key).ok().map(|at| &c.cells[at]));
        found.map_or(Cell::default(), cell_of)
    }

    /// Iterates over the cells of an extent in generations up to `upto`, newest first.
    pub(super) fn cells(&self, index: u16, upto: u32) -> Cells<'_> {
        Cells {
            leaf: self,
            index,
            run: [].iter(),
            upto: Some(upto),
        }
    }

    /// Returns the newest cell of an extent within a range of generations.
    pub(super) fn newest(
        &self,
        index: u16,
        generations: RangeInclusive<u32>,
    ) -> Option<(u32, Cell)> {
        let newest = self.cells(index, *generations.end()).next();
        newest.filter(|(generation, _)| generations.contains(generation))
    }

    /// Returns whether the extent has a cell other than this one within a range of generations.
    pub(super) fn has_another(
        &self,
        (index, generation): CellKey,
        generations: RangeInclusive<u32>,
    ) -> bool {
        let cells = self.cells(index, *generations.end());
        let mut cells = cells.take_while(|(g, _)| generations.contains(g));
        cells.any(|(g, _)| g != generation)
    }

    /// Returns the block states of an extent, overlaid across a range of generations.
    pub(super) fn states(&self, index: u16, generations: &RangeInclusive<u32>) -> u32 {
        let mut states = 0;
        for (generation, cell) in self.cells(index, *generations.end()) {
            if generation < *generations.start() || known_lanes(states) == uniform(PRESENT) {
                break;
            }
            states = overlay(states, cell.states);
        }
        states
    }

    /// Sets a cell. There must be space for it: see [`Self::has_space`].
    pub(super) fn set(&mut self, key: CellKey, cell: Cell) {
        let Cell { physical, states } = cell;
        assert!(
            physical.is_some() || present_lanes(states) == 0,
            "data without an extent"
        );
        let before = self.get(key);
        self.count(key.1, before, cell);
        if key.1 == self.base {
            self.set_base(key.0, cell);
        } else if let Some((_, chunk)) = self.chunks.range_mut(..=key).next_back() {
            chunk.set(key, cell);
        } else {
            assert!(
                cell.is_empty(),
                "the caller did not make space for the cell"
            );
        }
    }

    fn set_base(&mut self, index: u16, Cell { physical, states }: Cell) {
        let (entry, whole) = match physical {
            None if states == uniform(ZERO) => (ZEROED, states),
            None => (NO_EXTENT, uniform(ABSENT)),
            Some(extent) => (extent, uniform(PRESENT)),
        };
        self.entries[usize::from(index)] = entry;
        if states != whole {
            self.mixed.insert(index, states);
        } else if !self.mixed.is_empty() {
            self.mixed.remove(&index);
        }
    }

    fn find_counts(&self, generation: u32) -> Result<usize, usize> {
        self.generation_counts
            .binary_search_by_key(&generation, |l| l.generation)
    }

    fn count(&mut self, generation: u32, before: Cell, after: Cell) {
        let at = self.find_counts(generation).unwrap_or_else(|at| {
            let (cells, allocated) = (0, 0);
            let counts = GenerationCounts {
                generation,
                cells,
                allocated,
            };
            self.generation_counts.insert(at, counts);
            at
        });
        let counts = &mut self.generation_counts[at];
        counts.cells = counts.cells + u16::from(!after.is_empty()) - u16::from(!before.is_empty());
        counts.allocated = counts.allocated + u16::from(after.physical.is_some())
            - u16::from(before.physical.is_some());
        if counts.cells == 0 {
            self.generation_counts.remove(at);
        }
    }

    /// Returns whether `cells` new cells fit at a key without adding a page.
    pub(super) fn has_space(&self, key: CellKey, cells: usize) -> bool {
        let chunk = self.chunks.range(..=key).next_back();
        key.1 == self.base || chunk.is_some_and(|(_, c)| c.cells.len() + cells <= PAGE_CELLS)
    }

    /// Returns the minimum number of additional pages needed for `cells` new cells outside the base generation.
    pub(super) fn pages_needed(&self, cells: usize) -> usize {
        let existing: usize = self.chunks.values().map(|chunk| chunk.cells.len()).sum();
        let needed = (existing + cells).div_ceil(PAGE_CELLS);
        needed.saturating_sub(self.chunks.len())
    }

    /// Adds a cells page to make space at `key`, and moves half of the cells of the full page into it. Returns the page
    /// that was split, if there was one.
    pub(super) fn add_page(&mut self, key: CellKey, page: u32) -> Option<u32> {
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
    pub(super) fn join_pages(&mut self) -> Vec<(u32, Option<u32>)> {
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
    pub(super) fn has_spare_page(&self) -> bool {
        let cells: usize = self.chunks.values().map(|chunk| chunk.cells.len()).sum();
        cells.div_ceil(PAGE_CELLS) < self.chunks.len()
    }

    /// Fills the cells pages completely, and returns the pages that are no longer used. With `gap`, it leaves space for
    /// a new cell at that key, which must fit into the existing pages.
    pub(super) fn pack_pages(&mut self, gap: Option<CellKey>) -> Vec<u32> {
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

    pub(super) fn page_of(&self, key: CellKey) -> u32 {
        if key.1 == self.base {
            return self.page;
        }
        let chunk = self.chunks.range(..=key).next_back();
        chunk.expect("the cell is here").1.page
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = u32> + '_ {
        [self.page].into_iter().chain(self.cells_pages())
    }

    pub(super) fn cells_pages(&self) -> impl Iterator<Item = u32> + '_ {
        self.chunks.values().map(|c| c.page)
    }

    pub(super) fn cells_of(&self, page: u32) -> &[CellRecord] {
        let chunk = self.chunks.values().find(|c| c.page == page);
        &chunk.expect("a page of this leaf").cells
    }

    /// Adds the cells pages that were read, each with its cells in order. Fails with the number of the first page whose
    /// cells are out of order or invalid.
    pub(super) fn load_cells(&mut self, pages: Vec<CellsPage>) -> Result<(), u32> {
        let (extents, base) = (self.entries.len(), self.base);
        let is_possible = |c: &CellRecord| {
            usize::from(c.index) < extents && c.generation != base && !cell_of(c).is_empty()
        };
        let mut last = None;
        for (page, cells) in pages {
            let first = cells.first().map(key_of).ok_or(page)?;
            if last.is_some_and(|last| last >= first) || !cells.iter().all(is_possible) {
                return Err(page);
            }
            let start = if last.is_none() { (0, 0) } else { first };
            last = cells.last().map(key_of);
            self.chunks.insert(start, Chunk { page, cells });
        }
        self.count_others();
        Ok(())
    }

    /// Counts the cells of the non-base generations in bulk. Counting them one by one would take longer than the rest
    /// of opening the store.
    fn count_others(&mut self) {
        let records = || self.chunks.values().flat_map(|c| &c.cells);
        let mut generations: Vec<u32> = records().map(|c| c.generation).collect();
        generations.sort_unstable();
        let of_one = generations.chunk_by(|a, b| a == b);
        let mut generation_counts: Vec<GenerationCounts> = of_one
            .map(|own| {
                let cells = u16::try_from(own.len()).expect("one per extent");
                GenerationCounts {
                    generation: own[0],
                    cells,
                    allocated: cells,
                }
            })
            .collect();
        for cell in records().filter(|c| c.physical == NO_EXTENT) {
            let at = generation_counts.partition_point(|l| l.generation < cell.generation);
            generation_counts[at].allocated -= 1;
        }
        generation_counts.append(&mut self.generation_counts);
        generation_counts.sort_unstable_by_key(|l| l.generation);
        generation_counts.shrink_to_fit();
        self.generation_counts = generation_counts;
    }

    pub(super) fn pin(&mut self, key: CellKey) {
        *self.pins.entry(key).or_insert(0) += 1;
    }

    pub(super) fn unpin(&mut self, key: CellKey) {
        let pins = self.pins.get_mut(&key).expect("pinned before");
        *pins -= 1;
        if *pins == 0 {
            self.pins.remove(&key);
        }
    }

    pub(super) fn is_pinned(&self, key: CellKey) -> bool {
        !self.pins.is_empty() && self.pins.contains_key(&key)
    }

    /// Replays a journaled change of a cell, unless the page is already newer than the record.
    ///
    /// A cell's physical extent changes only when no block is present. By then the record names every block that was
    /// present, as zeroed or as rewritten. So if the extent differs and a block is present that the record does not
    /// name, the page was written after the record and already includes its effect. The cell must then keep its extent:
    /// its present blocks need not appear in any later record, and the write that otherwise hides them may belong to
    /// another generation. The zeroes still apply, because a record from an earlier use of the same extent may have
    /// made their blocks present again.
    pub(super) fn replay(&mut self, key: CellKey, change: &ExtentChange) {
        let Cell {
            physical: before,
            mut states,
        } = self.get(key);
        let physical = (change.physical != NO_EXTENT).then_some(change.physical);
        if before != physical {
            let present = present_lanes(states);
            if present & !lanes(change.present | change.zero) != 0 {
                let (physical, states) = (before, with_state(states, change.zero, ZERO));
                return self.set(key, Cell { physical, states });
            }
            states = (states & !(present * 3)) | (present * ZERO);
        }
        states = with_state(states, change.zero, ZERO);
        if physical.is_some() {
            states = with_state(states, change.present, PRESENT);
        }
        self.set(key, Cell { physical, states });
    }

    /// Merges the extent's cell of generation `from` into that of `to`. Returns the physical extent that is no longer
    /// used, if any. Fails if data would be lost, because the newer cell has its own extent and lacks blocks of the
    /// older one.
    pub(super) fn merge(&mut self, index: u16, from: u32, to: u32) -> Result<Option<u32>, ()> {
        let (older, newer) = (self.get((index, from)), self.get((index, to)));
        if older.is_empty() {
            return Ok(None);
        }
        let merged = inherited(newer, older);
        let lacks = present_lanes(merged.states) != present_lanes(newer.states);
        if newer.physical.is_some() && lacks {
            return Err(());
        }
        self.set((index, from), Cell::default());
        self.set((index, to), merged);
        Ok(older.physical.filter(|_| merged.physical != older.physical))
    }

    /// Returns the extents for which a generation has a cell, in ascending order.
    pub(super) fn extents_with(&self, generation: u32) -> Vec<u16> {
        if generation == self.base {
            let all = 0..self.extents();
            return all.filter(|i| !self.base_cell(*i).is_empty()).collect();
        }
        let cells = self.chunks.values().flat_map(|c| &c.cells);
        let own = cells.filter(|c| c.generation == generation);
        own.map(|c| c.index).collect()
    }

    /// Returns the extents for which both generations have a cell, in ascending order.
    pub(super) fn extents_of_both(&self, a: u32, b: u32) -> Vec<u16> {
        // Listing the base's cells is more expensive, so list those of the other generation.
        let (listed, other) = if a == self.base { (b, a) } else { (a, b) };
        let mut both = self.extents_with(listed);
        both.retain(|index| !self.get((*index, other)).is_empty());
        both
    }

    /// Returns the pages that hold cells of either generation.
    pub(super) fn pages_with(&self, a: u32, b: u32) -> Vec<u32> {
        let with = |c: &&Chunk| c.cells.iter().any(|c| [a, b].contains(&c.generation));
        let others = self.chunks.values().filter(with).map(|c| c.page);
        let base = [a, b].contains(&self.base).then_some(self.page);
        base.into_iter().chain(others).collect()
    }

    /// Reassigns all cells of generation `from` to `to`, the next generation in this leaf. No extent may have a cell in
    /// both, and no cells page may be empty. This needs no new page, so that a store without free pages can still
    /// merge.
    pub(super) fn absorb(&mut self, from: u32, to: u32) {
        if self.base == from {
            self.absorb_into_base(to);
            self.base = to;
            if let Ok(at) = self.find_counts(from) {
                self.generation_counts[at].generation = to;
            }
        } else if self.base == to {
            self.absorb_into_base(from);
        } else {
            self.rename(from, to);
        }
    }

    /// Moves the cells of a generation into the base.
    fn absorb_into_base(&mut self, generation: u32) {
        for index in self.extents_with(generation) {
            let cell = self.get((index, generation));
            let in_base = self.base_cell(index);
            assert!(in_base.is_empty(), "two cells of one extent");
            self.set((index, generation), Cell::default());
            self.set((index, self.base), cell);
        }
    }

    /// Renames generation `from` to `to` when both are in cells pages. No cell lies between them, so the order is
    /// preserved.
    fn rename(&mut self, from: u32, to: u32) {
        let Ok(at) = self.find_counts(from) else {
            return;
        };
        let gone = self.generation_counts.remove(at);
        match self.find_counts(to) {
            Ok(at) => {
                self.generation_counts[at].cells += gone.cells;
                self.generation_counts[at].allocated += gone.allocated;
            }
            Err(at) => self.generation_counts.insert(
                at,
                GenerationCounts {
                    generation: to,
                    ..gone
                },
            ),
        }
        let mut renamed = BTreeMap::new();
        for (_, mut chunk) in std::mem::take(&mut self.chunks) {
            let old = chunk.cells.iter_mut().filter(|c| c.generation == from);
            old.for_each(|cell| cell.generation = to);
            // Recompute the page's start key, because the last cell of the previous page may now sort after the old
            // one.
            let first = key_of(chunk.cells.first().expect("no page is empty"));
            let start = if renamed.is_empty() { (0, 0) } else { first };
            renamed.insert(start, chunk);
        }
        self.chunks = renamed;
    }

    pub(super) fn has_pins(&self, generation: u32) -> bool {
        self.pins.keys().any(|(_, g)| *g == generation)
    }

    pub(super) fn physical(&self) -> impl Iterator<Item = u32> + '_ {
        let base = self.entries.iter().copied().filter(|e| *e < ZEROED);
        let others = self.chunks.values().flat_map(|c| &c.cells);
        base.chain(others.map(|c| c.physical).filter(|e| *e != NO_EXTENT))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    const PAGE: u32 = 1000;

    /// Returns a leaf of 64 extents with base generation 5 and page numbers from 1000.
    fn leaf() -> Leaf {
        Leaf::new(PAGE, 64, 5)
    }

    fn set(leaf: &mut Leaf, key: CellKey, cell: Cell, next_page: &mut u32) {
        if !leaf.has_space(key, 1) {
            *next_page += 1;
            leaf.add_page(key, *next_page);
        }
        leaf.set(key, cell);
    }

    fn cell() -> impl Strategy<Value = Cell> {
        (any::<Option<u16>>(), any::<u16>(), any::<u16>()).prop_map(|(physical, present, zero)| {
            let physical = physical.map(u32::from);
            let mut states = with_state(0, zero, ZERO);
            if physical.is_some() {
                states = with_state(states, present, PRESENT);
            }
            Cell { physical, states }
        })
    }

    proptest! {
        #[test]
        fn a_leaf_behaves_like_a_map_from_extent_and_generation_to_cell(
            ops in prop::collection::vec((0u16..64, 1u32..30, cell(), any::<bool>()), 0..1500),
            upto in 0u32..31, from in 1u32..31
        ) {
            let (mut leaf, mut model, mut next_page) = (leaf(), BTreeMap::new(), PAGE);
            for (index, generation, cell, gone) in ops {
                let cell = if gone { Cell::default() } else { cell };
                set(&mut leaf, (index, generation), cell, &mut next_page);
                model.insert((index, generation), cell);
                if gone && index == 0 {
                    leaf.join_pages();
                }
            }
            model.retain(|_, cell| !cell.is_empty());
            for index in 0..64 {
                let want: Vec<_> = model
                    .range((index, 0)..=(index, upto))
                    .rev()
                    .map(|((_, generation), cell)| (*generation, *cell))
                    .collect();
                prop_assert!(leaf.cells(index, upto).eq(want.iter().copied()));
                let older = |(generation, _): &(u32, Cell)| *generation < from;
                let found = want.iter().copied().find(older);
                prop_assert_eq!(leaf.cells(index, upto).find(older), found);
                let newest = want.first().filter(|(g, _)| *g >= from).copied();
                prop_assert_eq!(leaf.newest(index, from..=upto), newest);
                let others = want.iter().any(|(g, _)| *g >= from && *g != 5);
                prop_assert_eq!(leaf.has_another((index, 5), from..=upto), others);
                let seen = want.iter().filter(|(g, _)| *g >= from);
                let states = seen.fold(0, |s, (_, cell)| overlay(s, cell.states));
                prop_assert_eq!(leaf.states(index, &(from..=upto)), states);
            }
            let allocated = model.values().filter(|c| c.physical.is_some()).count();
            prop_assert_eq!(leaf.allocated() as usize, allocated);
            prop_assert_eq!(leaf.physical().count(), allocated);
            let cells: usize = leaf.generation_counts().iter().map(|l| usize::from(l.cells)).sum();
            prop_assert_eq!(cells, model.len());
            prop_assert!(leaf.generation_counts().is_sorted_by_key(|l| l.generation));
            // The leaf can be reloaded from its pages.
            let base: Vec<_> = (0..64).map(|index| leaf.get((index, 5))).collect();
            let words = |of: fn(&Cell) -> u32| -> Vec<U32> {
                base.iter().map(|cell| of(cell).into()).collect()
            };
            let physical = words(|cell| cell.physical.unwrap_or(NO_EXTENT));
            let states = words(|cell| cell.states);
            let mut again = Leaf::load(PAGE, 5, &physical, &states);
            let pages = leaf.cells_pages().map(|page| (page, leaf.cells_of(page).to_vec()));
            let pages: Vec<_> = pages.filter(|(_, cells)| !cells.is_empty()).collect();
            prop_assert!(pages.iter().all(|(_, cells)| cells.len() <= PAGE_CELLS));
            prop_assert_eq!(again.load_cells(pages), Ok(()));
            prop_assert_eq!(again.generation_counts(), leaf.generation_counts());
            for index in 0..64 {
                prop_assert!(again.cells(index, 99).eq(leaf.cells(index, 99)));
            }
        }

        /// The search must work even if the cells are very unevenly distributed over the extents.
        #[test]
        fn between_finds_all_cells_in_a_key_range(
            keys in prop::collection::btree_set((prop_oneof![Just(7u16), 0u16..9, any::<u16>()], 0u32..200), 0..PAGE_CELLS),
            first in (prop_oneof![5u16..9, any::<u16>()], 0u32..200), upto in 0u32..200
        ) {
            let record = |&(index, generation): &CellKey| {
                let (physical, states) = (1, uniform(PRESENT));
                CellRecord { index, generation, physical, states }
            };
            let chunk = Chunk { page: PAGE, cells: keys.iter().map(record).collect() };
            let last = (first.0, first.1.max(upto));
            let found: Vec<_> = chunk.between(first, last).iter().map(key_of).collect();
            prop_assert!(found.iter().eq(keys.range(first..=last)));
        }

        #[test]
        fn absorbing_the_previous_generation_needs_no_new_page(
            cells in prop::collection::btree_map((0u16..64, 1u32..14), cell(), 0..800), nth: prop::sample::Index
        ) {
            let (mut leaf, mut next_page) = (leaf(), PAGE);
            let mut model = cells;
            model.iter().for_each(|(key, cell)| set(&mut leaf, *key, *cell, &mut next_page));
            model.retain(|_, cell| !cell.is_empty());
            let pairs: Vec<_> = leaf.generation_counts().windows(2).map(|w| (w[0].generation, w[1].generation)).collect();
            prop_assume!(!pairs.is_empty());
            let (from, to) = *nth.get(&pairs);
            for index in leaf.extents_of_both(from, to) {
                let gone = if index % 2 == 0 { from } else { to };
                leaf.set((index, gone), Cell::default());
                model.remove(&(index, gone));
            }
            leaf.join_pages();
            let pages: Vec<u32> = leaf.pages().collect();
            leaf.absorb(from, to);
            prop_assert_eq!(pages, leaf.pages().collect::<Vec<_>>());
            let renamed = |(index, generation)| (index, if generation == from { to } else { generation });
            let model: BTreeMap<CellKey, Cell> = model.into_iter().map(|(key, cell)| (renamed(key), cell)).collect();
            for (key, cell) in &model {
                prop_assert_eq!(leaf.get(*key), *cell);
            }
            let counted: usize = leaf.generation_counts().iter().map(|l| usize::from(l.cells)).sum();
            prop_assert_eq!(counted, model.len());
            prop_assert_eq!(leaf.find_counts(from).ok(), None);
        }
    }

    #[test]
    fn sparse_pages_are_joined_and_the_last_empty_page_is_freed() {
        let (mut leaf, mut next_page) = (leaf(), PAGE);
        let full = Cell {
            physical: Some(1),
            states: uniform(PRESENT),
        };
        for i in 0..1500u32 {
            let key = (u16::try_from(i % 64).unwrap(), 6 + i / 64);
            set(&mut leaf, key, full, &mut next_page);
        }
        assert!(leaf.cells_pages().count() >= 3);
        for i in 0..1500u32 {
            let key = (u16::try_from(i % 64).unwrap(), 6 + i / 64);
            if i % 10 != 0 {
                leaf.set(key, Cell::default());
            }
        }
        assert_eq!(leaf.join_pages().len() + 1, (next_page - PAGE) as usize);
        assert_eq!(leaf.cells_pages().count(), 1);
        (0..1500u32).step_by(10).for_each(|i| {
            leaf.set(
                (u16::try_from(i % 64).unwrap(), 6 + i / 64),
                Cell::default(),
            );
        });
        assert_eq!(leaf.join_pages().len(), 1);
        assert_eq!(leaf.pages().collect::<Vec<_>>(), [PAGE]);
    }

    #[test]
    fn replaying_a_move_never_leaves_data_of_the_old_extent() {
        let change = |physical, present, zero| ExtentChange {
            nsid: 1,
            generation: 5,
            extent: 0,
            physical,
            present,
            zero,
        };
        let mut leaf = leaf();
        leaf.replay((3, 5), &change(7, 0b1000, 0));
        leaf.replay((3, 5), &change(9, 0b0001, 0b1000));
        let cell = |physical, states| Cell { physical, states };
        let moved = cell(Some(9), with_state(PRESENT, 0b1000, ZERO));
        assert_eq!(leaf.get((3, 5)), moved);
        // An older record is replayed on a page that is newer than it.
        leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b1000));
        assert_eq!(leaf.get((3, 5)), moved);
        leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b0001));
        let gone = cell(None, with_state(ZERO, 0b1000, ZERO));
        assert_eq!(leaf.get((3, 5)), gone);
        // The page has a second use of extent 9. The records of the first use and of its discard are replayed on it.
        leaf.set((3, 5), moved);
        leaf.replay((3, 5), &change(9, 0b1000, 0));
        leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b1000));
        assert_eq!(leaf.get((3, 5)), moved);
    }
}
