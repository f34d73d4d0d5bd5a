//! Journals the *undecided* blocks of a slice: those that a client has found doubtful after crash peers were removed, and
//! that have not been written, confirmed or proven since. No read has returned them, so the removed peers still hold
//! their legal values, however often the store restarts (rule I8 in `docs/internals/replication-integrity.md`).
//!
//! A list may always lack a block. It must durably lose a block before that block is written or can be read.

use super::Core;
use super::format::integrity_record::{UNDECIDED_RUN_BLOCKS_MAX, UNDECIDED_RUNS_MAX};
use super::journal::Ticket;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Lba};
use slice::recovery::{BlockReport, BlockState};
use std::ops::Range;

fn one_block(lba: Lba) -> BlockRange {
    BlockRange::new(lba, Blocks(1)).expect("a block of the slice")
}

impl Core {
    /// Discards the lists while the store opens, if it was written without them: by release 0.4, or in the history that
    /// a revert has lost. New lists are trusted from the first open that finds none of the old ones.
    pub(super) fn validate_undecided(&mut self) {
        if !self.sb.undecided_current || !self.unknown_open_ids().is_empty() {
            let outdated = std::mem::take(&mut self.integrity.undecided);
            self.sb.undecided_current = outdated.is_empty();
            for nsid in outdated.into_keys() {
                self.touch_integrity_record(nsid);
            }
        }
    }

    pub(super) fn undecided_runs(&self, nsid: u32) -> Vec<Range<u64>> {
        let runs = self.integrity.undecided.get(&nsid).into_iter().flatten();
        runs.map(|run| run.start().0..run.end().0).collect()
    }

    /// Updates the list after a client's inspection. Returns the journal entry that the response must wait for.
    pub(super) fn record_undecided(
        &mut self,
        nsid: u32,
        start: Lba,
        reports: &[BlockReport],
    ) -> Option<Ticket> {
        if self.integrity.removed_peers_of(nsid).is_empty() {
            return None;
        }
        // The list has no generations, so the head must have the only copy that can be doubtful.
        let slice = &self.slices[&nsid];
        let has_pending = slice.generations.snapshots().values().any(|it| *it);
        let may_add = self.sb.undecided_current && !slice.incomplete && !has_pending;
        let (mut doubtful, mut readable) = (BlockSet::new(), Vec::new());
        for (lba, report) in (start.0..).map(Lba).zip(reports) {
            if matches!(report.state, BlockState::Proven | BlockState::Unverified) {
                readable.push(lba);
            } else if report.state == BlockState::Doubtful
                && may_add
                && self.is_doubtful_beside_current_peers(nsid, lba)
                && self
                    .being_written(nsid, one_block(lba), u32::MAX)
                    .is_empty()
            {
                doubtful.insert(one_block(lba));
            }
        }
        self.forget_undecided_blocks(nsid, readable.into_iter());
        if !doubtful.is_empty() {
            self.change_undecided(nsid, |blocks| blocks.merge(&doubtful));
        }
        self.pending_undecided()
    }

    /// Removes a range that is about to be written. Returns the journal entry that the write must wait for.
    pub(super) fn forget_undecided(&mut self, nsid: u32, range: BlockRange) -> Option<Ticket> {
        if self.has_undecided(nsid, range) {
            self.change_undecided(nsid, |blocks| blocks.remove(range));
        }
        self.pending_undecided()
    }

    pub(super) fn forget_undecided_blocks(&mut self, nsid: u32, lbas: impl Iterator<Item = Lba>) {
        let listed: Vec<_> = lbas
            .map(one_block)
            .filter(|block| self.has_undecided(nsid, *block))
            .collect();
        if !listed.is_empty() {
            self.change_undecided(nsid, |blocks| {
                listed.iter().for_each(|it| blocks.remove(*it))
            });
        }
    }

    pub(super) fn forget_all_undecided(&mut self, nsid: u32) {
        self.change_undecided(nsid, BlockSet::clear);
    }

    fn has_undecided(&self, nsid: u32, range: BlockRange) -> bool {
        self.integrity.undecided.get(&nsid).is_some_and(|runs| {
            let index = runs.partition_point(|run| run.end() <= range.start());
            runs.get(index).is_some_and(|run| run.overlaps(range))
        })
    }

    fn pending_undecided(&self) -> Option<Ticket> {
        let ticket = self.integrity.undecided_ticket;
        (!self.journal.is_durable(ticket)).then_some(ticket)
    }

    /// Changes a list, and journals it ahead of everything else that this event causes.
    fn change_undecided(&mut self, nsid: u32, change: impl FnOnce(&mut BlockSet)) {
        let before = self.integrity.undecided.remove(&nsid).unwrap_or_default();
        let mut blocks = BlockSet::new();
        before.iter().for_each(|run| blocks.insert(*run));
        change(&mut blocks);
        let run_from = |from| blocks.first_run(from, UNDECIDED_RUN_BLOCKS_MAX);
        let runs = std::iter::successors(run_from(Lba(0)), |run| run_from(run.end()));
        let runs: Vec<_> = runs.take(UNDECIDED_RUNS_MAX).collect();
        let has_changed = runs != before;
        if !runs.is_empty() {
            self.integrity.undecided.insert(nsid, runs);
        }
        if has_changed {
            self.touch_integrity_record(nsid);
            self.integrity.undecided_ticket = self.append_integrity_records();
        }
    }
}
