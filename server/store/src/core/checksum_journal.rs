//! Journals block checksums behind the writes (rules J1 to J3), and runs the store's timer, which makes finished writes
//! durable even if no host flushes them.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::checksum_cache::{Checksums, Span};
use super::checksum_log::{ChecksumLog, Mode};
use super::format::Corrupt;
use super::format::checksum_changes::ChecksumChanges;
use super::format::entry::Entry;
use super::io::Outbox;
use super::{Core, Phase, Waiter};
use crate::limits::{CHECKSUMS_PENDING_MAX, SYNC_DELAY_MS};
use shardmap::units::{EXTENT_BLOCKS, Moment};
use std::collections::VecDeque;

/// Stands for the writes and zeroes that had finished at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncPoint {
    /// The flush run that makes them durable, if they need one.
    run: Option<u64>,
    /// The end of the checksum log at that time.
    checksums: u64,
}

#[derive(Debug, Default)]
pub(super) struct ChecksumJournal {
    /// Actions that wait until the checksum log is durable up to a number, in ascending order.
    waiters: VecDeque<(u64, Waiter)>,
    deadline: Option<Moment>,
    /// A parked write waits for another write to one of its blocks.
    has_overlap: bool,
}

impl Core {
    /// Returns when the core needs [`Event::Timer`](super::io::Event::Timer). An idle store needs none.
    pub fn deadline(&self) -> Option<Moment> {
        let deadlines = self
            .checksum_journal
            .deadline
            .into_iter()
            .chain(self.advance_due())
            .chain(self.packing.due);
        deadlines
            .min()
            .filter(|_| matches!(self.phase, Phase::Serving))
    }

    /// Returns the point that stands for everything that has finished. It starts no IO, because the timer will.
    pub(super) fn sync_point(&self) -> SyncPoint {
        SyncPoint {
            run: self.flusher.covering_run(),
            checksums: self.checksum_log.end(),
        }
    }

    /// Returns whether everything before the point is durable, and its checksums are journaled.
    pub(super) fn is_synced(&self, point: SyncPoint) -> bool {
        // The run never starts if its only work belonged to a slice that has been deleted.
        let has_ended = |run| self.flusher.has_ended(run) || self.flusher.is_settled();
        point.run.is_none_or(has_ended) && self.checksum_log.is_durable(point.checksums)
    }

    /// Starts making everything that has finished durable, and journals its checksums.
    pub(super) fn request_sync(&mut self) {
        let log = &mut self.checksum_log;
        let has_checksums = log.unrequested() > 0;
        log.request_all();
        let is_covered = log.is_covered() || self.flusher.covers_checksums(log.end());
        if has_checksums && self.config.volatile_cache && !is_covered {
            self.flusher.note_write();
        }
        self.pump_again |= self.flusher.want_new_work() || has_checksums;
    }

    /// Defers an action until all checksums that have changed so far are journaled. Returns false, and drops the
    /// action, if they already are.
    pub(super) fn wait_for_checksums(&mut self, waiter: Waiter) -> bool {
        let end = self.checksum_log.end();
        let waits = !self.checksum_log.is_durable(end);
        if waits {
            self.checksum_journal.waiters.push_back((end, waiter));
            self.request_sync();
        }
        waits
    }

    pub(super) fn on_checksums_journaled(&mut self, end: u64, out: &mut Outbox) {
        let was_overfull = self.checksum_log.is_overfull();
        self.checksum_log.on_durable(end);
        let waiters = &mut self.checksum_journal.waiters;
        let ready = waiters.partition_point(|(number, _)| *number <= end);
        for (_, waiter) in waiters.drain(..ready).collect::<Vec<_>>() {
            self.on_durable(waiter, out);
        }
        if was_overfull {
            self.retry_parked(out);
        }
    }

    /// Starts a flush run if the timer has expired or too many checksums are pending.
    pub(super) fn sync_if_due(&mut self) {
        let deadline = &mut self.checksum_journal.deadline;
        let has_expired = deadline.take_if(|deadline| *deadline <= self.now).is_some();
        if has_expired || self.checksum_log.unrequested() >= CHECKSUMS_PENDING_MAX {
            self.request_sync();
        }
    }

    pub(super) fn update_deadline(&mut self) {
        let has_work = self.checksum_log.unrequested() > 0 || self.flusher.has_new_work();
        let deadline = &mut self.checksum_journal.deadline;
        *deadline = has_work.then(|| deadline.unwrap_or_else(|| self.now.plus_ms(SYNC_DELAY_MS)));
    }

    /// Appends the covered checksums if a record is about to be written anyway, or if they need their own.
    pub(super) fn append_checksums_if_due(&mut self) {
        if !self.config.volatile_cache {
            self.checksum_log.cover(self.checksum_log.end());
        }
        if self.checksum_log.needs_record() || self.journal.has_next_record() {
            self.append_checksums();
        }
    }

    /// Appends the checksums whose data is durable. They must precede the entries that map their blocks.
    pub(super) fn append_checksums(&mut self) {
        while let Some(entry) = self.checksum_log.take_entry() {
            let end = entry.first_number + entry.changes.len() as u64;
            let ticket = self.journal.append(&Entry::Checksums(entry));
            self.wait_for(ticket, Waiter::ChecksumsJournaled(end));
        }
    }

    /// Returns whether a write to the span must wait for another one. If both were in flight, the store could not tell
    /// which checksum is the right one.
    pub(super) fn waits_for_overlap(&mut self, span: Span) -> bool {
        let overlaps = self.checksum_log.mode != Mode::Off
            && self
                .checksums
                .as_ref()
                .is_some_and(|c| c.is_being_written(span));
        self.checksum_journal.has_overlap |= overlaps;
        overlaps
    }

    pub(super) fn retry_overlapping_writes(&mut self, out: &mut Outbox) {
        if std::mem::take(&mut self.checksum_journal.has_overlap) {
            self.retry_parked(out);
        }
    }

    pub(super) fn replay_checksums(&mut self, entry: &ChecksumChanges) -> Result<(), Corrupt> {
        self.check_blocks_exist(entry)?;
        self.close_intents(entry);
        self.checksums_mut().backlog.replay(entry);
        Ok(())
    }

    pub(super) fn check_blocks_exist(&self, entry: &ChecksumChanges) -> Result<(), Corrupt> {
        let blocks = u64::from(self.sb.geometry.extents()) * u64::from(EXTENT_BLOCKS);
        let exist = entry.changes.iter().all(|change| change.block < blocks);
        (exist && self.has_checksums())
            .then_some(())
            .ok_or(Corrupt::Value)
    }

    /// Starts the checksum log after the replay. Every open and every checkpoint advances the superblock's update
    /// count, so the new numbers exceed all earlier ones. The checksums that were recovered from intents come first.
    pub(super) fn open_checksum_log(&mut self) {
        let mode = if self.sb.checksum_journal {
            Mode::Active
        } else {
            Mode::Off
        };
        let recovered = ChecksumChanges {
            first_number: (self.sb.update + 1) << 32,
            changes: std::mem::take(&mut self.opening().intents.recovered),
        };
        let replayed = self.checksums.as_mut().map_or(0, |c| {
            c.backlog.replay(&recovered);
            c.backlog.finish_replay()
        });
        self.checksum_log = ChecksumLog::new(mode, recovered.first_number, replayed);
        for change in recovered.changes {
            self.checksum_log.push(change.block, change.checksum);
        }
        if let Some(checksums) = &self.checksums {
            self.checksum_log.cache_blocks = checksums.blocks_and_limit().1;
        }
    }

    /// Discards the untrusted checksums of an earlier crash in the background. Returns whether none is left, so that
    /// the checkpoint that sets the feature may start.
    pub(super) fn prepare_checksum_journal(&mut self) -> bool {
        let Some(checksums) = self.checksums.as_mut().filter(|c| c.has_untrusted()) else {
            return true;
        };
        if checksums.backlog.is_empty() && matches!(self.phase, Phase::Serving) {
            checksums.load_some_untrusted();
            self.pump_again = true;
        }
        false
    }

    /// Starts collecting checksums, just before the checkpoint that sets the feature writes its last checksum blocks.
    /// Until now, writes could leave blocks without a checksum, so only a store that is still empty has none of those.
    pub(super) fn begin_checksum_journal(&mut self) {
        assert!(
            !self
                .checksums
                .as_ref()
                .is_some_and(Checksums::has_untrusted)
        );
        self.checksum_log.begin_activation();
        self.sb.all_checksummed = self.slices.values().all(|slice| slice.allocated == 0);
    }

    pub(super) const fn on_checksum_journal_committed(&mut self) {
        self.checksum_log.mode = Mode::Active;
    }

    /// Starts writing the changed checksum blocks, and returns whether the checkpoint must wait for that. Its pages
    /// have been captured, so these blocks have the checksums of everything that the pages map.
    pub(super) fn write_checksums_for_checkpoint(&mut self) -> bool {
        let Some(checksums) = &mut self.checksums else {
            return false;
        };
        checksums.start_checkpoint();
        self.intents.freed_by_checkpoint = self.journal.newest_in_ring();
        self.pump_again = true;
        true
    }

    /// Journals what a clean stop must preserve. Returns whether all checksums are journaled.
    pub(super) fn stop_checksum_journal(&mut self) -> bool {
        self.record_unchecked_slices();
        self.request_sync();
        self.checksum_log.is_durable(self.checksum_log.end())
    }
}
