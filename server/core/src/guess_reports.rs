//! Carries the guessed blocks of each slice to metad (rule Q4). A store retains them afterwards, until the operator
//! clears them or a restored metad needs them again (rule Q5).
//!
//! ```text
//! the slice has guesses --> pause --> read them --all are recorded--> done
//!                             ^           |--> report them --recorded--> the store retains them --> pause
//!                             |-----------+--------' refused
//!                             '-----------'--> the retained ones were cleared, or are from before a restore
//! ```
//!
//! The pause doubles, so a long recovery costs few commits.

use crate::event::Request;
use control_state::desired_state::{lineage_of, was_restored_between};
use control_state::{Command, DesiredSlice, GuessedRange, Guesses, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, Moment, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::{GuessChange, GuessUpdate, GuessedRun, SliceState};

/// The first and the longest pause before the guesses of a slice are read.
const PAUSE_MS: (u64, u64) = (1_000, 16_000);
const REFUSED_PAUSE_MS: u64 = 60_000;

/// The index of a store, and a slice on it.
type SliceKey = (usize, Nsid);

/// The slices that have guesses.
#[derive(Debug, Default)]
pub(crate) struct GuessReports {
    /// The last pause of each slice whose guesses are being read, reported or updated.
    pauses_ms: BTreeMap<SliceKey, u64>,
    due: BTreeSet<(Moment, SliceKey)>,
    /// The slices whose last report metad has refused.
    refused: BTreeSet<SliceKey>,
    /// The position at which metad recorded the retained guesses, for the slices that have any.
    retained: BTreeMap<SliceKey, u64>,
    /// The lineage of the last desired state.
    lineage: u64,
    /// Whether metad accepts the generation of a report.
    reports_generation: bool,
}

impl GuessReports {
    /// Returns whether the removal of a slice must wait, because a move may have copied its guessed blocks.
    pub(crate) fn delays_removal(&self, slice: SliceKey) -> bool {
        self.pauses_ms.contains_key(&slice) && !self.refused.contains(&slice)
    }

    pub(crate) fn on_store_opened(&mut self, store_index: usize, slices: &[SliceState]) {
        self.retained.retain(|(index, _), _| *index != store_index);
        for slice in slices {
            self.set_retained((store_index, slice.spec.nsid), slice.guesses_recorded_index);
        }
    }

    pub(crate) fn set_retained(&mut self, slice: SliceKey, recorded_index: Option<u64>) {
        match recorded_index {
            None => self.retained.remove(&slice),
            Some(index) => self.retained.insert(slice, index),
        };
    }

    pub(crate) fn set_level(&mut self, level: Level) {
        self.reports_generation = level >= Guesses::OVERWRITES_SINCE;
    }

    pub(crate) const fn set_lineage(&mut self, lineage: u64) {
        self.lineage = lineage;
    }

    /// Returns the update that the retained guesses of a slice need, if any. An outdated desired state causes none.
    fn update_for(&self, store_index: usize, slice: &DesiredSlice) -> Option<GuessUpdate> {
        let recorded = *self.retained.get(&(store_index, slice.nsid))?;
        let cleared = slice.guesses_cleared_index;
        let change = if recorded < cleared && !was_restored_between(recorded, cleared) {
            GuessChange::Cleared
        } else if lineage_of(recorded) < self.lineage {
            GuessChange::ReportAgain
        } else {
            return None;
        };
        Some(GuessUpdate {
            expected_index: Some(recorded),
            change,
        })
    }

    /// Has the guesses of a slice read at once if the retained ones need an update.
    pub(crate) fn review(&mut self, store_index: usize, slice: &DesiredSlice) {
        let key = (store_index, slice.nsid);
        if self.update_for(store_index, slice).is_some() && !self.pauses_ms.contains_key(&key) {
            self.pauses_ms.insert(key, 0);
            self.due.insert((Moment::default(), key));
        }
    }

    /// Handles a slice that has new guesses. If it is being handled already, its next read finds them.
    pub(crate) fn on_new_guesses(&mut self, now: Moment, slice: SliceKey) {
        if !self.pauses_ms.contains_key(&slice) {
            self.read_later(now, slice);
        }
    }

    /// Decides the next step after the guesses of a slice were read. `listed` is the slice's desired state. A slice
    /// that metad does not list on this store keeps its guesses.
    pub(crate) fn on_read(
        &mut self,
        now: Moment,
        (store_index, nsid): SliceKey,
        listed: Option<&DesiredSlice>,
        runs: Vec<GuessedRun>,
    ) -> Option<GuessStep> {
        let key = (store_index, nsid);
        if let Some(update) = listed.and_then(|slice| self.update_for(store_index, slice)) {
            return Some(GuessStep::Update(self.request_update(now, key, update)));
        }
        if runs.is_empty() {
            self.pauses_ms.remove(&key);
            self.refused.remove(&key);
            return None;
        }
        let Some(&DesiredSlice { volume, .. }) = listed else {
            self.read_later(now, key);
            return None;
        };
        let oldest = runs.iter().map(|run| run.generation).min();
        Some(GuessStep::Report(GuessReport {
            oldest: oldest
                .filter(|_| self.reports_generation)
                .unwrap_or_default(),
            store_index,
            nsid,
            volume,
            runs,
        }))
    }

    fn request_update(
        &mut self,
        now: Moment,
        (store_index, nsid): SliceKey,
        update: GuessUpdate,
    ) -> Request {
        self.read_later(now, (store_index, nsid));
        Request::UpdateGuesses {
            store_index,
            nsid,
            update,
        }
    }

    fn read_later(&mut self, now: Moment, slice: SliceKey) {
        let pause_ms = self.pauses_ms.entry(slice).or_default();
        *pause_ms = (*pause_ms * 2).clamp(PAUSE_MS.0, PAUSE_MS.1);
        self.due.insert((now.plus_ms(*pause_ms), slice));
    }

    pub(crate) fn next_due(&self) -> Option<Moment> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(crate) fn next_request(&mut self, now: Moment) -> Option<Request> {
        self.next_due().filter(|at| *at <= now)?;
        let (_, (store_index, nsid)) = self.due.pop_first()?;
        Some(Request::ReadGuesses { store_index, nsid })
    }

    /// Handles metad's answer to a report: the position at which it has recorded the report, or `None` if it refused.
    pub(crate) fn on_answer(
        &mut self,
        now: Moment,
        report: GuessReport,
        recorded_index: Option<u64>,
    ) -> Option<Request> {
        let (slice, runs) = ((report.store_index, report.nsid), report.runs);
        let Some(index) = recorded_index else {
            self.refused.insert(slice);
            self.due.insert((now.plus_ms(REFUSED_PAUSE_MS), slice));
            return None;
        };
        self.refused.remove(&slice);
        let expected_index = self.retained.get(&slice).copied();
        // The answer of a restored metad can overtake its desired state.
        let change = if expected_index.is_some_and(|before| was_restored_between(before, index)) {
            GuessChange::ReportAgain
        } else {
            GuessChange::Recorded { runs, index }
        };
        let update = GuessUpdate {
            expected_index,
            change,
        };
        Some(self.request_update(now, slice, update))
    }
}

/// What follows a read of a slice's guesses.
#[derive(Debug)]
pub(crate) enum GuessStep {
    Report(GuessReport),
    Update(Request),
}

/// The guesses of one slice, on their way to metad.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GuessReport {
    pub(crate) store_index: usize,
    pub(crate) nsid: Nsid,
    pub(crate) volume: VolumeId,
    pub(crate) runs: Vec<GuessedRun>,
    /// The oldest generation of the runs, or 0.
    oldest: Generation,
}

impl GuessReport {
    pub(crate) fn command(&self) -> Command {
        let ranges = self.runs.iter().map(|run| GuessedRange {
            start: run.start.0,
            blocks: run.blocks,
            is_approximate: run.generation == Generation(0),
        });
        let (volume, nsid, ranges) = (self.volume, self.nsid, ranges.collect());
        let change = VolumeChange::ReportGuesses {
            nsid,
            ranges,
            oldest: self.oldest,
        };
        Command::ChangeVolume { volume, change }
    }
}
