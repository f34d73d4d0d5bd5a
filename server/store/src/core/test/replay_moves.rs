//! Checks the replay of one cell's entries, including those of moves, on every page that a checkpoint can capture.

use super::device::Coin;
use crate::core::cell::{Cell, present_mask, with_state};
use crate::core::flush::Change;
use crate::core::format::NO_EXTENT;
use crate::core::format::entry::ExtentChange;
use crate::core::format::page::{PRESENT, ZERO};
use crate::core::leaf::Leaf;

const BLOCKS: usize = 3;
const GARBAGE: u32 = u32::MAX;

/// A cell with its extents and its journal. The content of a block is a version, or 0 for zeroes.
#[derive(Default)]
struct History {
    cell: Cell,
    /// The content of each extent, or `None` if it is free.
    extents: Vec<Option<[u32; BLOCKS]>>,
    open: Option<Change>,
    freed: Vec<u32>,
    journal: Vec<ExtentChange>,
    /// The versions of each block since the last flush.
    legal: [Vec<u32>; BLOCKS],
}

impl History {
    fn allocate(&mut self) -> u32 {
        self.extents.push(None);
        let at = self.extents.iter().position(Option::is_none).unwrap();
        self.extents[at] = Some([GARBAGE; BLOCKS]);
        u32::try_from(at).unwrap()
    }

    fn record(&mut self, present: u16, zero: u16) {
        let physical = self.cell.physical.unwrap_or(NO_EXTENT);
        self.open
            .get_or_insert_default()
            .add(physical, present, zero);
    }

    fn write(&mut self, block: usize, version: u32) {
        let extent = self.cell.physical.unwrap_or_else(|| self.allocate());
        self.extents[extent as usize].as_mut().unwrap()[block] = version;
        self.legal[block].push(version);
        if present_mask(self.cell.states) >> block & 1 == 0 {
            self.cell.physical = Some(extent);
            self.cell.states = with_state(self.cell.states, 1 << block, PRESENT);
            self.record(1 << block, 0);
        }
    }

    fn discard(&mut self, block: usize) {
        self.legal[block].push(0);
        self.cell.states = with_state(self.cell.states, 1 << block, ZERO);
        if present_mask(self.cell.states) == 0 {
            self.freed.extend(self.cell.physical.take());
        }
        self.record(0, 1 << block);
    }

    fn relocate(&mut self) {
        if self.open.is_some() {
            self.flush();
        }
        let Some(from) = self.cell.physical else {
            return;
        };
        let (to, mask) = (self.allocate(), present_mask(self.cell.states));
        let source = self.extents[from as usize].unwrap();
        let copy = |block: usize| {
            if mask >> block & 1 == 1 {
                source[block]
            } else {
                GARBAGE
            }
        };
        self.extents[to as usize] = Some(std::array::from_fn(copy));
        self.cell.physical = Some(to);
        self.freed.push(from);
        self.record(mask, 0);
    }

    fn flush(&mut self) {
        self.journal
            .extend(self.open.take().map(|change| ExtentChange {
                nsid: 1,
                generation: 1,
                extent: 0,
                physical: change.physical,
                present: change.present,
                zero: change.zero,
            }));
        for extent in self.freed.drain(..) {
            self.extents[extent as usize] = None;
        }
        for legal in &mut self.legal {
            legal.drain(..legal.len() - 1);
        }
    }

    fn check_replay(&self, page: Cell, tail: usize) {
        let mut leaf = Leaf::new(0, 1, 1);
        leaf.set((0, 1), page);
        self.journal[tail..]
            .iter()
            .for_each(|change| leaf.replay((0, 1), change));
        let cell = leaf.get((0, 1));
        let content = cell
            .physical
            .map(|extent| self.extents[extent as usize].expect("not free"));
        for (block, legal) in self.legal.iter().enumerate() {
            let found = content.filter(|_| present_mask(cell.states) >> block & 1 == 1);
            let found = found.map_or(0, |content| content[block]);
            assert!(
                legal.contains(&found),
                "block {block} of {cell:?} from {page:?} and {:?}",
                &self.journal[tail..]
            );
        }
    }
}

#[test]
fn replay_restores_a_legal_cell_from_any_page_that_a_checkpoint_can_capture() {
    let mut coin = Coin(11);
    for _ in 0..100_000 {
        let mut history = History {
            legal: [vec![0], vec![0], vec![0]],
            ..History::default()
        };
        // A checkpoint captures a page before its next move, so the tail is never older than the page's last move.
        let (mut pages, mut oldest_tail) = (Vec::new(), 0);
        for version in 1..=16 {
            let random = usize::try_from(coin.next() >> 40).unwrap();
            match random / BLOCKS % 8 {
                0..2 => history.write(random % BLOCKS, version),
                2..4 => history.discard(random % BLOCKS),
                4 => {
                    history.relocate();
                    oldest_tail = history.journal.len();
                }
                _ => history.flush(),
            }
            pages.push((history.cell, oldest_tail..=history.journal.len()));
        }
        pages.dedup();
        for (page, tails) in pages {
            tails.for_each(|tail| history.check_replay(page, tail));
        }
    }
}
