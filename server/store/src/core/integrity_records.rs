//! Loads and journals the integrity records of the slices, whose content `findings`, `guesses`, `unchecked`,
//! `undecided` and `flatten_copy` maintain.

use super::Core;
use super::findings::Findings;
use super::format::entry::Entry;
use super::format::integrity_record::{GuessedRun, IntegrityRecord, RetainedGuesses};
use super::journal::Ticket;
use shardmap::units::{BlockRange, Nsid};
use slice::Members;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct IntegrityRecords {
    /// The slices that were unchecked at the last clean stop.
    pub(super) stopped_unchecked: BTreeSet<u32>,
    /// The unreported guesses of the slices that have any, in ascending order.
    pub(super) guesses: BTreeMap<u32, Vec<GuessedRun>>,
    pub(super) retained_guesses: BTreeMap<u32, RetainedGuesses>,
    pub(super) findings: Findings,
    /// The crash peers that a stamp has removed, for the slices that have any.
    pub(super) removed_peers: BTreeMap<u32, Members>,
    /// The number of lost blocks that a flatten has recorded only with the filler, for the slices that have any.
    pub(super) blocks_filled: BTreeMap<u32, u64>,
    /// The undecided blocks of the slices that have any, in ascending order.
    pub(super) undecided: BTreeMap<u32, Vec<BlockRange>>,
    /// The newest journal entry that has changed them.
    pub(super) undecided_ticket: Ticket,
    /// The slices whose record has changed during this event.
    changed: BTreeSet<u32>,
    /// The newest journal entry of any record.
    pub(super) ticket: Ticket,
}

impl IntegrityRecords {
    pub(super) fn record_of(&self, nsid: u32) -> IntegrityRecord {
        IntegrityRecord {
            stopped_unchecked: self.stopped_unchecked.contains(&nsid),
            guesses: self.guesses.get(&nsid).cloned().unwrap_or_default(),
            corrupt: self.findings.recorded(nsid),
            removed_peers: self.removed_peers_of(nsid),
            blocks_filled: self.blocks_filled_of(nsid),
            retained_guesses: self.retained_guesses.get(&nsid).cloned(),
            undecided: self.undecided.get(&nsid).cloned().unwrap_or_default(),
        }
    }

    pub(super) fn blocks_filled_of(&self, nsid: u32) -> u64 {
        self.blocks_filled.get(&nsid).copied().unwrap_or_default()
    }

    pub(super) fn removed_peers_of(&self, nsid: u32) -> Members {
        self.removed_peers.get(&nsid).copied().unwrap_or_default()
    }

    pub(super) fn load(&mut self, nsid: u32, record: IntegrityRecord) {
        self.forget_slice(nsid);
        if record.stopped_unchecked {
            self.stopped_unchecked.insert(nsid);
        }
        if !record.guesses.is_empty() {
            self.guesses.insert(nsid, record.guesses);
        }
        if let Some(retained) = record.retained_guesses {
            self.retained_guesses.insert(nsid, retained);
        }
        if !record.removed_peers.is_empty() {
            self.removed_peers.insert(nsid, record.removed_peers);
        }
        if record.blocks_filled > 0 {
            self.blocks_filled.insert(nsid, record.blocks_filled);
        }
        if !record.undecided.is_empty() {
            self.undecided.insert(nsid, record.undecided);
        }
        self.findings.load(nsid, &record.corrupt);
    }

    pub(super) fn forget_slice(&mut self, nsid: u32) {
        self.stopped_unchecked.remove(&nsid);
        self.guesses.remove(&nsid);
        self.retained_guesses.remove(&nsid);
        self.removed_peers.remove(&nsid);
        self.blocks_filled.remove(&nsid);
        self.undecided.remove(&nsid);
        self.findings.forget_slice(nsid);
        self.changed.remove(&nsid);
    }
}

impl Core {
    pub(super) fn replay_integrity_record(&mut self, nsid: u32, record: IntegrityRecord) {
        if let Some(slice) = self.slices.get(&nsid) {
            self.pages.touch(slice.page);
            self.integrity.load(nsid, record);
        }
    }

    /// Schedules a journal entry with the slice's record. The changes of one event share an entry.
    pub(super) fn touch_integrity_record(&mut self, nsid: u32) {
        assert!(
            self.checksum_log.is_active(),
            "earlier releases cannot read the record"
        );
        self.integrity.changed.insert(nsid);
        self.pump_again = true;
    }

    /// Appends the records that have changed, and returns the ticket with which all records are durable.
    pub(super) fn append_integrity_records(&mut self) -> Ticket {
        while let Some(nsid) = self.integrity.changed.pop_first() {
            self.pages.touch(self.slices[&nsid].page);
            let entry = Entry::Integrity(Nsid(nsid), self.integrity.record_of(nsid));
            self.integrity.ticket = self.journal.append(&entry);
        }
        self.integrity.ticket
    }

    /// Records which slices must open as after a crash, although the store stops cleanly.
    pub(super) fn record_unchecked_slices(&mut self) {
        let unchecked: BTreeSet<u32> = self.unchecked.keys().copied().collect();
        for nsid in &unchecked ^ &self.integrity.stopped_unchecked {
            self.touch_integrity_record(nsid);
        }
        self.integrity.stopped_unchecked = unchecked;
        self.append_integrity_records();
    }
}
