//! The ordered list of the changes of block checksums, on their way to the journal.
//!
//! ```text
//! pending ──a device flush covers the data──► covered ──► appended ──► durable ──checkpoint──► freed
//! ```
//!
//! Changes are numbered. Each stage is represented by the number of the first change that has not reached it.

use super::checkpoint_pacing::Pacing;
use super::format::checksum_changes::{BlockChecksum, CHANGES_MAX, ChecksumChanges};
use crate::limits::{
    CHECKSUMS_JOURNALED_MAX, CHECKSUMS_JOURNALED_MIN, CHECKSUMS_JOURNALED_PER_CACHE_BLOCK,
    CHECKSUMS_PENDING_MAX, CHECKSUMS_PER_RECORD,
};
use std::collections::VecDeque;

/// The space that an isolated change takes in the two copies of a journal record.
const CHANGE_BYTES: u64 = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// The store has no checksum journal, and the list stays empty.
    #[default]
    Off,
    /// The checkpoint that sets the feature is in its last stages. Changes are kept until it is committed.
    Activating,
    Active,
}

#[derive(Debug, Default)]
pub(super) struct ChecksumLog {
    pub(super) mode: Mode,
    /// The changes from `appended` on.
    changes: VecDeque<BlockChecksum>,
    /// The changes before this one are appended as soon as they are covered.
    requested: u64,
    covered: u64,
    appended: u64,
    durable: u64,
    /// The number of changes that a replay would have to keep in memory, and how many the running checkpoint frees.
    journaled: u64,
    freeing: u64,
    wants_checkpoint: bool,
    /// The capacity of the checksum cache, which is the most that a checkpoint has to write.
    pub(super) cache_blocks: usize,
    pub(super) pacing: Option<Pacing>,
}

impl ChecksumLog {
    /// Creates the list of a store whose journal has `journaled` changes, all with numbers below `first`.
    pub(super) const fn new(mode: Mode, first: u64, journaled: u64) -> Self {
        Self {
            mode,
            changes: VecDeque::new(),
            requested: first,
            covered: first,
            appended: first,
            durable: first,
            journaled,
            freeing: 0,
            wants_checkpoint: false,
            cache_blocks: 0,
            pacing: None,
        }
    }

    /// Starts collecting changes. None becomes durable before the running checkpoint is committed.
    pub(super) fn begin_activation(&mut self) {
        self.mode = Mode::Activating;
        self.pacing = Some(Pacing::new(self.end(), 4 * CHECKSUMS_PENDING_MAX));
    }

    pub(super) fn is_active(&self) -> bool {
        self.mode == Mode::Active
    }

    /// Returns the number of the next change.
    pub(super) fn end(&self) -> u64 {
        self.appended + self.changes.len() as u64
    }

    pub(super) fn push(&mut self, block: u64, checksum: u32) {
        if self.mode != Mode::Off {
            self.changes.push_back(BlockChecksum { block, checksum });
        }
    }

    /// Returns the number and the checksum of a block's newest change, unless that has been appended.
    pub(super) fn newest_change(&self, block: u64) -> Option<(u64, u32)> {
        let index = self.changes.iter().rposition(|it| it.block == block)?;
        Some((self.appended + index as u64, self.changes[index].checksum))
    }

    /// Records that the data of the changes before `end` is durable.
    pub(super) fn cover(&mut self, end: u64) {
        self.covered = self.covered.max(end);
    }

    pub(super) fn is_covered(&self) -> bool {
        self.covered == self.end()
    }

    pub(super) fn request_all(&mut self) {
        self.requested = self.end();
    }

    /// Returns the number of changes that nothing is about to append.
    pub(super) fn unrequested(&self) -> u64 {
        self.end() - self.requested.max(self.appended)
    }

    /// Returns whether the covered changes should get a journal record of their own.
    pub(super) const fn needs_record(&self) -> bool {
        self.requested > self.appended || self.covered - self.appended >= CHECKSUMS_PER_RECORD
    }

    /// Takes the next entry of covered changes.
    pub(super) fn take_entry(&mut self) -> Option<ChecksumChanges> {
        let count = (self.covered - self.appended).min(CHANGES_MAX as u64);
        if count == 0 || !self.is_active() {
            return None;
        }
        let first_number = self.appended;
        self.appended += count;
        self.journaled += count;
        let count = usize::try_from(count).expect("at most the limit");
        let changes = self.changes.drain(..count).collect();
        Some(ChecksumChanges {
            first_number,
            changes,
        })
    }

    pub(super) const fn on_durable(&mut self, end: u64) {
        self.durable = end;
    }

    /// Returns whether the changes before `end` are durable in the journal.
    pub(super) const fn is_durable(&self, end: u64) -> bool {
        end <= self.durable
    }

    pub(super) const fn request_checkpoint(&mut self) {
        self.wants_checkpoint = true;
    }

    /// Returns the number of journaled changes at which a checkpoint starts.
    fn checkpoint_threshold(&self) -> u64 {
        (self.cache_blocks as u64 * CHECKSUMS_JOURNALED_PER_CACHE_BLOCK)
            .clamp(CHECKSUMS_JOURNALED_MIN, CHECKSUMS_JOURNALED_MAX)
    }

    /// Returns the number of journaled changes at which all writes wait. It bounds the memory of a replay.
    fn journaled_limit(&self) -> u64 {
        (2 * self.checkpoint_threshold()).max(4 * CHECKSUMS_JOURNALED_MIN)
    }

    pub(super) fn needs_checkpoint(&self) -> bool {
        self.wants_checkpoint || self.durably_journaled() >= self.checkpoint_threshold()
    }

    const fn durably_journaled(&self) -> u64 {
        self.journaled - (self.appended - self.durable)
    }

    pub(super) fn on_checkpoint_started(&mut self, journal_bytes: u64) {
        let headroom = self
            .checkpoint_threshold()
            .min(journal_bytes / 2 / CHANGE_BYTES)
            .min(self.journaled_limit().saturating_sub(self.journaled));
        self.pacing = self.is_active().then(|| Pacing::new(self.end(), headroom));
        self.wants_checkpoint = false;
        self.freeing = self.durably_journaled();
    }

    pub(super) const fn on_checkpoint_finished(&mut self) {
        self.journaled -= self.freeing;
        self.pacing = None;
    }

    /// Returns whether writes must wait, because the journal or the checkpoints do not keep up with them.
    pub(super) fn is_overfull(&self) -> bool {
        self.end() - self.durable >= 4 * CHECKSUMS_PENDING_MAX
            || self.journaled >= self.journaled_limit()
            || self
                .pacing
                .as_ref()
                .is_some_and(|p| p.delays_writes(self.end()))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_covered_changes_are_appended_and_only_with_the_feature() {
        let mut log = ChecksumLog::new(Mode::Activating, 50, 0);
        (0..3).for_each(|block| log.push(block, 9));
        log.cover(52);
        assert_eq!(log.take_entry(), None);
        log.mode = Mode::Active;
        let entry = log.take_entry().unwrap();
        assert_eq!((entry.first_number, entry.changes.len()), (50, 2));
        assert_eq!(log.take_entry(), None);
    }

    #[test]
    fn checkpoints_and_records_cost_less_than_five_percent_with_a_large_cache() {
        // The default caches of 1, 16 and 64 TiB, and a cache that covers 1 TiB.
        for blocks in [8066_usize, 68_561, 262_144, 266_306] {
            // The records cost 0.5 %, which leaves 4.5 %.
            let mut log = ChecksumLog::new(Mode::Active, 0, blocks as u64 * 1000 / 45);
            log.cache_blocks = blocks;
            assert!(!log.needs_checkpoint() && !log.is_overfull(), "{blocks}");
            log.journaled = CHECKSUMS_JOURNALED_MAX;
            assert!(log.needs_checkpoint());
        }
    }

    #[test]
    fn pending_and_journaled_changes_are_bounded() {
        let pending = 4 * CHECKSUMS_PENDING_MAX;
        let mut log = ChecksumLog::new(Mode::Active, 0, CHECKSUMS_JOURNALED_MIN - pending);
        (0..pending).for_each(|block| log.push(block, 9));
        assert!(log.is_overfull() && !log.needs_checkpoint());
        log.cover(pending);
        while log.take_entry().is_some() {}
        log.on_durable(pending);
        assert!(!log.is_overfull() && log.needs_checkpoint());

        let mut log = ChecksumLog::new(Mode::Active, 0, 4 * CHECKSUMS_JOURNALED_MIN);
        log.on_checkpoint_started(256 << 20);
        assert!(log.is_overfull());
        log.on_checkpoint_finished();
        assert!(!log.is_overfull() && !log.needs_checkpoint());
    }
}
