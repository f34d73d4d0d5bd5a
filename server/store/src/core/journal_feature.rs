//! Gives a store the checksum journal (J1 to J4) once no program of release 0.3 or earlier may open it any more.
//!
//! One checkpoint sets the feature bit. It rewrites every page, so that no spare copy holds a mirror of an earlier store
//! on this device. A second checkpoint frees the journal records that were written meanwhile, which have one copy.

use super::Core;
use super::checkpoint::Repair;
use super::phase::Phase;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalFeature {
    /// The store keeps its format, with or without the feature.
    Unchanged,
    /// The store is discarding the checksums that an earlier crash has made untrustworthy.
    Wanted,
    /// The next checkpoint sets the feature.
    Ready,
}

impl Core {
    pub const fn has_checksum_journal(&self) -> bool {
        self.sb.checksum_journal
    }

    /// Returns whether the creation of a slice must wait for the feature. Only an empty store waits, because it gains
    /// the feature at once.
    pub(super) fn awaits_journal_feature(&self) -> bool {
        let is_wanted = self.journal_feature != JournalFeature::Unchanged;
        is_wanted && !self.sb.checksum_journal && self.slices.is_empty()
    }

    pub(super) fn continue_journal_feature(&mut self) {
        if self.journal_feature == JournalFeature::Unchanged || self.checkpoint.is_some() {
            return;
        }
        self.journal_feature = if self.sb.checksum_journal || !matches!(self.phase, Phase::Serving)
        {
            JournalFeature::Unchanged
        } else if self.prepare_checksum_journal() {
            JournalFeature::Ready
        } else {
            JournalFeature::Wanted
        };
    }

    /// Returns whether the checkpoint that is starting sets the feature, and prepares it if so.
    pub(super) fn begin_journal_feature_update(&mut self) -> bool {
        if self.journal_feature != JournalFeature::Ready {
            return false;
        }
        for structure in self.stored_structures().collect::<Vec<_>>() {
            self.rewrite_from_memory(structure);
        }
        true
    }

    /// Starts to use the feature, now that both copies of the superblock have it.
    pub(super) fn finish_journal_feature_update(&mut self) {
        self.sb.checksum_journal = true;
        self.on_checksum_journal_committed();
        self.journal_reservations();
        self.pages.enable_overflow();
        self.schedule_reclaim_of_all();
        self.journal_feature = JournalFeature::Unchanged;
        if self.journal.head().sequence > self.sb.tail_sequence {
            self.repairs.insert(Repair::Plain);
        }
    }
}
