//! Enumerates all short histories of one cell, with the real [`Change::add`] and [`Leaf::replay`].
//!
//! The cell has two blocks, and the store has two extents, so that it reuses them at once. Any number of flush runs,
//! checkpoints and crashes lie between the host's requests. In every state, the cell that an open would produce must
//! be legal.

use crate::core::cell::{Cell, present_mask, with_state};
use crate::core::flush::Change;
use crate::core::format::NO_EXTENT;
use crate::core::format::entry::ExtentChange;
use crate::core::format::page::{PRESENT, ZERO};
use crate::core::leaf::Leaf;
use std::collections::HashSet;

const BLOCKS: u32 = 2;
const EXTENTS: u32 = 2;

/// The changes that one flush run journals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Run {
    change: Option<Change>,
    /// A bit for each extent that the change frees.
    freed: u32,
    /// The [`locations`] that the blocks have had since the previous run began.
    locations: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Checkpoint {
    #[default]
    None,
    /// The entries after the checkpoint's tail.
    Started(Vec<Change>),
    /// The result of replaying those entries on the captured page.
    Captured(Cell),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    memory: Cell,
    /// The cell that an open would produce.
    stored: Cell,
    /// The block of the first write in flight, as a mask.
    writing: u16,
    open: Run,
    running: Option<Run>,
    checkpoint: Checkpoint,
}

/// Returns a byte for each block, in which one bit says whether it is absent, zero, or present in a certain extent.
fn locations(cell: Cell) -> u32 {
    let bit = |block: u32| match cell.states >> (2 * block) & 3 {
        PRESENT => 4 + cell.physical.unwrap(),
        state => state,
    };
    (0..BLOCKS).map(|block| 1 << (8 * block + bit(block))).sum()
}

fn extent_bit(cell: Cell) -> u32 {
    cell.physical.map_or(0, |extent| 1 << extent)
}

fn replay(cell: Cell, change: &Change) -> Cell {
    let (mut leaf, key) = (Leaf::new(0, 1, 1), (0, 1));
    let Change {
        physical,
        present,
        zero,
    } = *change;
    leaf.set(key, cell);
    leaf.replay(
        key,
        &ExtentChange {
            nsid: 1,
            generation: 1,
            extent: 0,
            physical,
            present,
            zero,
        },
    );
    leaf.get(key)
}

/// Each transition returns `None` if it is not possible.
impl State {
    fn opened(stored: Cell) -> Self {
        let mut state = Self {
            memory: stored,
            stored,
            ..Self::default()
        };
        state.open.locations = locations(stored);
        state
    }

    fn held_extents(&self) -> u32 {
        extent_bit(self.memory) | self.open.freed | self.running.unwrap_or_default().freed
    }

    fn free_extent(&self) -> Option<u32> {
        Some(self.held_extents().trailing_ones()).filter(|extent| *extent < EXTENTS)
    }

    fn is_journaled(&self) -> bool {
        self.writing == 0 && self.open.change.is_none() && self.running.is_none()
    }

    fn record(mut self, named: Option<u32>, present: u16, zero: u16) -> Self {
        self.memory.states =
            with_state(with_state(self.memory.states, zero, ZERO), present, PRESENT);
        self.open
            .change
            .get_or_insert_default()
            .add(named.unwrap_or(NO_EXTENT), present, zero);
        self.open.locations |= locations(self.memory);
        self
    }

    fn replace_extent(&mut self, extent: Option<u32>) {
        self.open.freed |= extent_bit(self.memory);
        self.memory.physical = extent;
    }

    fn start_write(mut self, block: u16) -> Option<Self> {
        self.memory.physical = Some(self.memory.physical.or(self.free_extent())?);
        let is_first = self.writing == 0 && present_mask(self.memory.states) & block == 0;
        self.writing = block;
        is_first.then_some(self)
    }

    /// Follows `Core::finish_first_write`.
    fn end_write(mut self, succeeded: bool) -> Option<Self> {
        let (block, extent) = (std::mem::take(&mut self.writing), self.memory.physical);
        if block == 0 {
            None
        } else if succeeded {
            Some(self.record(extent, block, 0))
        } else if present_mask(self.memory.states) == 0 {
            self.replace_extent(None);
            Some(self.record(None, 0, 0))
        } else {
            Some(self)
        }
    }

    /// Follows `Core::zero_extent`.
    fn discard(mut self, block: u16) -> Option<Self> {
        let has_data = present_mask(self.memory.states) & !block != 0;
        if !has_data && self.writing == 0 {
            self.replace_extent(None);
        }
        let named = self.memory.physical.filter(|_| has_data);
        (self.writing != block).then(|| self.record(named, 0, block))
    }

    fn preallocate(mut self, block: u16) -> Option<Self> {
        let extent = Some(self.memory.physical.or(self.free_extent())?);
        self.memory.physical = extent;
        (self.writing != block).then(|| self.record(extent, 0, block))
    }

    /// Follows `Core::move_cell`, which captures the page first.
    fn relocate(mut self) -> Option<Self> {
        let is_captured = !matches!(self.checkpoint, Checkpoint::Started(_));
        self.memory
            .physical
            .filter(|_| self.is_journaled() && is_captured)?;
        let (target, present) = (self.free_extent(), present_mask(self.memory.states));
        self.replace_extent(target);
        Some(self.record(target, present, 0))
    }

    /// Starts a flush run, or makes its entry durable.
    fn advance_journal(mut self) -> Option<Self> {
        let Some(run) = self.running.take() else {
            self.open.change?;
            self.running = Some(std::mem::take(&mut self.open));
            self.open.locations = locations(self.memory);
            return Some(self);
        };
        let change = run.change.unwrap();
        self.stored = replay(self.stored, &change);
        match &mut self.checkpoint {
            Checkpoint::None => {}
            Checkpoint::Started(entries) => entries.push(change),
            Checkpoint::Captured(cell) => *cell = replay(*cell, &change),
        }
        Some(self)
    }

    fn advance_checkpoint(mut self) -> Self {
        match std::mem::take(&mut self.checkpoint) {
            Checkpoint::None => self.checkpoint = Checkpoint::Started(Vec::new()),
            Checkpoint::Started(entries) => {
                self.checkpoint = Checkpoint::Captured(entries.iter().fold(self.memory, replay));
            }
            Checkpoint::Captured(cell) => self.stored = cell,
        }
        self
    }

    fn after_requests(&self) -> impl Iterator<Item = Self> {
        let of_block = |block: u32| {
            [Self::start_write, Self::discard, Self::preallocate]
                .map(|request| request(self.clone(), 1 << block))
        };
        (0..BLOCKS)
            .flat_map(of_block)
            .chain([self.clone().relocate()])
            .flatten()
    }

    fn after_other_steps(&self) -> impl Iterator<Item = Self> {
        let steps = [
            self.clone().end_write(true),
            self.clone().end_write(false),
            self.clone().advance_journal(),
            Some(self.clone().advance_checkpoint()),
            Some(Self::opened(self.stored)),
        ];
        steps.into_iter().flatten()
    }

    fn check(&self) {
        let legal = self.open.locations | self.running.unwrap_or_default().locations;
        assert!(
            locations(self.stored) & !legal == 0,
            "an open finds an outdated block: {self:?}"
        );
        assert!(
            extent_bit(self.stored) & !self.held_extents() == 0,
            "an open finds a freed extent: {self:?}"
        );
        assert!(
            !self.is_journaled() || self.stored == self.memory,
            "an open finds another cell: {self:?}"
        );
    }
}

#[test]
fn every_short_history_of_a_cell_replays_correctly() {
    let is_deep = proptest::prelude::ProptestConfig::default().cases > 256;
    let mut seen = HashSet::new();
    let mut unvisited = vec![State::opened(Cell::default())];
    for requests_left in (0..=5 + u32::from(is_deep)).rev() {
        let mut later = Vec::new();
        while let Some(state) = unvisited.pop() {
            if seen.insert(state.clone()) {
                state.check();
                unvisited.extend(state.after_other_steps());
                if requests_left > 0 {
                    later.extend(state.after_requests());
                }
            }
        }
        unvisited = later;
    }
    println!("{} states", seen.len());
    assert!(seen.len() > 100_000);
}
