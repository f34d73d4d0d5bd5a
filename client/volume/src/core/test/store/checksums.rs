//! The checksums of a fake store (rules J and I). They are journaled as late as the rules allow.

use super::{Cell, FakeStore, Release, blocks, region_of};
use crate::core::{Answer, Fault, Members};
use shardmap::units::{BlockRange, Epoch, Generation, Lba};
use slice::recovery::{BlockReport, BlockState, Confirmation, PeerBlocks, UnflushedBlocks};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the value that the host wrote. Corruption changes only the upper half of a value.
pub(in crate::core::test) const fn intact(value: u64) -> u64 {
    value & u32::MAX as u64
}

/// Every seventh block contains its own checksum, so all of its intact versions have the same one.
fn checksum(block: u64, value: u64) -> u32 {
    if block % 7 == 6 && value == intact(value) {
        return 1;
    }
    u32::try_from(value.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).unwrap() | 2
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checksums {
    journaled: BTreeMap<Cell, u32>,
    /// The checksums that a crash loses.
    pending: BTreeMap<Cell, u32>,
    /// What the corrupt cells held before.
    originals: BTreeMap<Cell, u64>,
    /// The corrupt cells that the store has found (rule I4).
    found: BTreeSet<Cell>,
    /// `Some` while the slice is unchecked.
    unchecked: Option<BTreeSet<Cell>>,
    crash_peers: Members,
    /// The crash peers that a stamp has removed, and those of them that the store had when it opened.
    removed_peers: Members,
    pub(super) earlier_peers: Members,
    crash_epoch: Epoch,
    unflushed: Option<UnflushedBlocks>,
    /// Rule I8.
    undecided: BTreeSet<u64>,
}

impl Checksums {
    pub(super) fn on_write(&mut self, cell: Cell, value: u64) {
        self.pending.insert(cell, checksum(cell.0, value));
        self.found.remove(&cell);
        self.undecided.remove(&cell.0);
        self.end_doubt(|other| other == cell);
    }

    /// Records that a value has reached the disk. Unless it overwrites data in place, it is mapped with its checksum.
    pub(super) fn on_durable(&mut self, cell: Cell, before: Option<u64>, value: u64) {
        self.originals.remove(&cell);
        if before.unwrap_or(0) == 0 || value == 0 {
            self.journaled.insert(cell, checksum(cell.0, value));
        }
    }

    pub(super) fn end_doubt(&mut self, is_checked: impl Fn(Cell) -> bool) {
        if let Some(cells) = &mut self.unchecked {
            cells.retain(|cell| !is_checked(*cell));
        }
    }

    pub(super) fn end_unchecked(&mut self) {
        (self.unchecked, self.crash_peers) = (None, Members::EMPTY);
        (self.removed_peers, self.earlier_peers) = (Members::EMPTY, Members::EMPTY);
        self.unflushed = None;
        self.undecided.clear();
    }

    pub(super) fn on_stamp(&mut self, isr: Members) {
        self.removed_peers = self.removed_peers.or(self.crash_peers.minus(isr));
    }

    pub(super) fn crash_peers(&self, epoch: Epoch) -> Members {
        match epoch == self.crash_epoch {
            true => Members::EMPTY,
            false => self.crash_peers,
        }
    }

    pub(super) fn set_unflushed(&mut self, epoch: Epoch, blocks: &UnflushedBlocks) -> Answer {
        self.undecided.retain(|block| !blocks.contains(Lba(*block)));
        if epoch == self.crash_epoch {
            self.unflushed.get_or_insert_with(|| blocks.clone());
        }
        Answer::Done
    }

    pub(super) fn read_unflushed(&self) -> Answer {
        Answer::Unflushed(PeerBlocks {
            unflushed: self.unflushed.clone().unwrap_or_default(),
            undecided: self.undecided.iter().map(|it| *it..it + 1).collect(),
        })
    }

    fn on_inspected(&mut self, block: u64, state: BlockState, writes_only_head: bool) {
        if state == BlockState::Proven {
            self.undecided.remove(&block);
        } else if state == BlockState::Doubtful
            && writes_only_head
            && !self.removed_peers.is_empty()
            && self.crash_peers.covers(self.earlier_peers)
            && self
                .unflushed
                .as_ref()
                .is_none_or(|it| !it.contains(Lba(block)))
        {
            self.undecided.insert(block);
        }
    }

    /// Forgets the cells up to a generation, which a backup replaces.
    pub(super) fn forget_up_to(&mut self, newest: Generation) {
        self.journaled.retain(|cell, _| cell.1 > newest.0);
        self.pending.retain(|cell, _| cell.1 > newest.0);
        self.originals.retain(|cell, _| cell.1 > newest.0);
    }

    fn stored(&self, cell: Cell) -> Option<u32> {
        self.pending
            .get(&cell)
            .or(self.journaled.get(&cell))
            .copied()
    }
}

impl FakeStore {
    pub(in crate::core::test) fn forget_checksums(&mut self) {
        self.checksums = Checksums::default();
    }

    pub(in crate::core::test) const fn is_unchecked(&self) -> bool {
        self.checksums.unchecked.is_some()
    }

    /// Makes these cells durable, and journals their checksums.
    pub(super) fn journal(&mut self, which: impl Fn(Cell) -> bool) {
        if self.release == Release::Current {
            self.flush_cells(&which);
        }
        let Checksums {
            journaled, pending, ..
        } = &mut self.checksums;
        journaled.extend(pending.extract_if(.., |cell, _| which(*cell)));
    }

    /// Opens the slice after an unclean stop (rules I1 and I5).
    pub(super) fn doubt_marked(&mut self) {
        let sums = &mut self.checksums;
        let removed_peers = sums.removed_peers;
        sums.pending.clear();
        let undecided = std::mem::take(&mut sums.undecided);
        sums.end_unchecked();
        let is_marked = |cell: &Cell| self.marks.contains_key(&region_of(cell.0));
        if self.release != Release::Current {
            return sums.journaled.retain(|cell, _| !is_marked(cell));
        }
        if !self.marks.is_empty() {
            let complete = self
                .generations
                .complete()
                .next_back()
                .filter(|_| !self.incomplete);
            let cells = self.durable.keys().copied().filter(is_marked);
            sums.unchecked = Some(
                cells
                    .filter(|cell| cell.1 > complete.map_or(0, |g| g.0))
                    .collect(),
            );
            (sums.crash_peers, sums.crash_epoch) = (self.stamp.1, self.epoch);
            (sums.removed_peers, sums.earlier_peers) = (removed_peers, removed_peers);
            sums.undecided = undecided;
        }
    }

    fn state_of(&self, cell: Cell) -> BlockState {
        let sums = &self.checksums;
        let is_unchecked = sums
            .unchecked
            .as_ref()
            .is_some_and(|cells| cells.contains(&cell));
        match (self.content(cell), sums.stored(cell)) {
            (None, _) => BlockState::Unwritten,
            (Some(0), _) => BlockState::Proven,
            _ if self.unreadable.contains(&cell.0) => BlockState::Unreadable,
            (_, None) => BlockState::Unverified,
            (Some(value), Some(stored)) if stored == checksum(cell.0, value) => BlockState::Proven,
            _ if is_unchecked && !sums.found.contains(&cell) => BlockState::Doubtful,
            _ => BlockState::Corrupt,
        }
    }

    /// Returns the state of the copy that a read in this generation would return.
    pub(in crate::core::test) fn state_in(&self, block: u64, generation: Generation) -> BlockState {
        self.visible(block, generation)
            .map_or(BlockState::Unwritten, |cell| self.state_of(cell))
    }

    /// Returns the state of a cell, and remembers it (rules I3 and I4).
    fn verify(&mut self, cell: Cell) -> BlockState {
        let state = self.state_of(cell);
        if state == BlockState::Proven {
            self.checksums.end_doubt(|other| other == cell);
        } else if state == BlockState::Corrupt {
            self.journal(|other| other == cell);
            self.checksums.found.insert(cell);
        }
        state
    }

    pub(in crate::core::test) fn read(
        &mut self,
        range: BlockRange,
        generation: Generation,
    ) -> Result<Vec<u64>, Fault> {
        let generation = self.readable(generation)?;
        let read = |block| {
            let Some(cell) = self.visible(block, generation) else {
                return Ok(0);
            };
            match self.verify(cell) {
                BlockState::Proven | BlockState::Unverified => Ok(self.content(cell).unwrap()),
                _ => Err(Fault::Medium),
            }
        };
        blocks(range).map(read).collect()
    }

    pub(super) fn inspect(
        &mut self,
        range: BlockRange,
        generation: Generation,
    ) -> Result<Answer, Fault> {
        let generation = self.readable(generation)?;
        let report = |block| {
            let cell = self.own_cell(block, generation);
            let state = self.verify(cell);
            let writes_only_head = !self.incomplete && self.generations.pending().is_none();
            self.checksums.on_inspected(block, state, writes_only_head);
            let (checksum, digest) = match self.content(cell).filter(|_| state.has_digest()) {
                Some(value) => (checksum(block, value), !value),
                None if state == BlockState::Unreadable => (0, 0),
                None => (self.checksums.stored(cell).unwrap_or(0), 0),
            };
            BlockReport {
                state,
                checksum,
                digest,
            }
        };
        Ok(Answer::Inspected(blocks(range).map(report).collect()))
    }

    pub(super) fn confirm(
        &mut self,
        generation: Generation,
        blocks: &[Confirmation],
    ) -> Result<Answer, Fault> {
        let generation = self.readable(generation)?;
        for block in blocks {
            self.checksums.undecided.remove(&block.lba.0);
            let cell = self.visible(block.lba.0, generation);
            let Some(cell) = cell.filter(|cell| self.state_of(*cell) == BlockState::Doubtful)
            else {
                continue;
            };
            self.checksums.journaled.insert(cell, block.checksum);
            self.checksums.end_doubt(|other| other == cell);
            if self.state_of(cell) == BlockState::Proven {
                self.checksums.originals.remove(&cell);
            }
            if block.is_guess {
                self.guesses.push((cell.0, self.durable[&cell]));
            }
        }
        Ok(Answer::Done)
    }

    /// Changes the durable data that a generation shows in a block. Returns false if there is none, or if it is
    /// corrupt already.
    pub(in crate::core::test) fn corrupt(
        &mut self,
        block: u64,
        generation: Generation,
        noise: u64,
    ) -> bool {
        let is_intact = |cell: &Cell| {
            cell.1 > self.offloaded().0 && !self.checksums.originals.contains_key(cell)
        };
        let Some(cell) = self.visible(block, generation).filter(is_intact) else {
            return false;
        };
        let Some(value) = self.durable.get_mut(&cell).filter(|value| **value != 0) else {
            return false;
        };
        self.checksums.originals.insert(cell, *value);
        *value = intact(*value) | noise << 32;
        true
    }

    /// Stands for the healer: restores the corrupt copies of a block. Returns false if one must wait (rule I2).
    pub(in crate::core::test) fn heal(&mut self, block: u64) -> bool {
        let cells = (block, 0)..(block + 1, 0);
        let corrupt: Vec<_> = self
            .checksums
            .originals
            .range(cells.clone())
            .map(|(c, v)| (*c, *v))
            .collect();
        for (cell, original) in corrupt {
            if self.state_of(cell) != BlockState::Doubtful {
                self.durable.insert(cell, original);
                self.checksums.originals.remove(&cell);
                self.checksums.found.remove(&cell);
            }
        }
        self.checksums.originals.range(cells).next().is_none()
    }

    /// Returns whether a fault has changed the copy that a read in this generation would return.
    pub(in crate::core::test) fn is_damaged(&self, block: u64, generation: Generation) -> bool {
        let cell = self.visible(block, generation);
        cell.is_some_and(|cell| {
            self.checksums.originals.contains_key(&cell) && !self.volatile.contains_key(&cell)
        })
    }
}
