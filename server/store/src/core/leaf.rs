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

mod cells_pages;
mod chunk;
mod invariants;
mod offloaded_cells;
#[cfg(test)]
mod test;

use self::chunk::Chunk;
use super::cell::{
    Cell, inherited, known_lanes, lanes, overlay, present_lanes, present_mask, uniform, with_state,
};
use super::format::NO_EXTENT;
use super::format::entry::ExtentChange;
use super::format::page::{ABSENT, CellRecord, PRESENT, ZERO};
use crate::limits::PACK_WINDOW_EXTENTS;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use zerocopy::little_endian::U32;

/// An entry with no physical extent in which all blocks are zero. Used only in memory.
const ZEROED: u32 = NO_EXTENT - 1;

/// Identifies a cell by the extent's index in the leaf and the generation.
pub(super) type CellKey = (u16, u32);

const fn key_of(record: &CellRecord) -> CellKey {
    (record.index, record.generation)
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

/// The first writes in flight to one cell.
#[derive(Debug, Default)]
struct Pin {
    writes: u16,
    /// The cell has its extent only for these writes, and not because it was preallocated.
    is_provisional: bool,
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
    /// A pinned cell must keep its physical extent.
    pins: BTreeMap<CellKey, Pin>,
    /// Generations that have cells here, ascending.
    generation_counts: Vec<GenerationCounts>,
    /// The number of present blocks in all cells.
    written_blocks: u32,
    /// Some cells may share a physical extent.
    pub(super) is_packed: bool,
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
            written_blocks: 0,
            is_packed: false,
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
            leaf.written_blocks += present_lanes(states.get()).count_ones();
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

    pub(super) const fn written_blocks(&self) -> u32 {
        self.written_blocks
    }

    /// Returns the extents of the window that begins at `first`. Only cells of one window share a physical extent.
    pub(super) fn window(&self, first: u16) -> Range<u16> {
        first..self.extents().min(first + PACK_WINDOW_EXTENTS)
    }

    /// Returns the number of cells that have a physical extent, across all generations.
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
        self.written_blocks += present_lanes(states).count_ones();
        self.written_blocks -= present_lanes(before.states).count_ones();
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
        self.written_blocks += records()
            .map(|c| present_lanes(c.states).count_ones())
            .sum::<u32>();
        generation_counts.append(&mut self.generation_counts);
        generation_counts.sort_unstable_by_key(|l| l.generation);
        generation_counts.shrink_to_fit();
        self.generation_counts = generation_counts;
    }

    pub(super) fn pin(&mut self, key: CellKey) {
        self.pins.entry(key).or_default().writes += 1;
    }

    pub(super) fn unpin(&mut self, key: CellKey) {
        let pin = self.pins.get_mut(&key).expect("pinned before");
        pin.writes -= 1;
        if pin.writes == 0 {
            self.pins.remove(&key);
        }
    }

    /// Records whether a cell has its extent only for the first writes in flight, if it has any.
    pub(super) fn set_provisional(&mut self, key: CellKey, is_provisional: bool) {
        if let Some(pin) = self.pins.get_mut(&key) {
            pin.is_provisional = is_provisional;
        }
    }

    /// Returns whether a checkpoint must omit the extent of a cell, because a crash would leave it allocated but unused.
    pub(super) fn is_provisional(&self, key: CellKey) -> bool {
        self.pins.get(&key).is_some_and(|pin| pin.is_provisional)
            && present_lanes(self.get(key).states) == 0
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

    /// Lists the cells whose physical extent is selected, each as that extent, its index and its present blocks.
    pub(super) fn cells_in(&self, is_selected: impl Fn(u32) -> bool) -> Vec<(u32, u16, u16)> {
        let mut found = Vec::new();
        for (index, &extent) in (0..).zip(&self.entries) {
            if extent < ZEROED && is_selected(extent) {
                found.push((extent, index, present_mask(self.base_cell(index).states)));
            }
        }
        for cell in self.chunks.values().flat_map(|chunk| &chunk.cells) {
            if cell.physical != NO_EXTENT && is_selected(cell.physical) {
                found.push((cell.physical, cell.index, present_mask(cell.states)));
            }
        }
        found
    }

    pub(super) fn physical(&self) -> impl Iterator<Item = u32> + '_ {
        let base = self.entries.iter().copied().filter(|e| *e < ZEROED);
        let others = self.chunks.values().flat_map(|c| &c.cells);
        base.chain(others.map(|c| c.physical).filter(|e| *e != NO_EXTENT))
    }
}
