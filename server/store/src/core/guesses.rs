//! Records the blocks whose content was accepted without proof, until the operator has cleared them (rules Q4, Q5 and
//! I6 in `docs/internals/replication-integrity.md`). A block gets its new checksum only when its guess is durable.
//!
//! ```text
//! guessed --> unreported --metad records it--> retained --the operator clears it--> forgotten
//!                 ^-------metad is restored-------'
//! ```
//!
//! That record has a fixed size and becomes approximate, so the exact blocks also go to the log.

use super::block_decisions::GuessedBlock;
use super::block_states::VerifiedBlock;
use super::checksum_cache::{Check, Sums};
use super::errors::StoreFault;
use super::format::integrity_record::{
    ALL_GUESSED_RUNS_MAX, GUESSED_RUNS_MAX, GuessedRun, RetainedGuesses,
};
use super::io::{CommandId, Effect, Outbox, Response};
use super::status::{GuessChange, GuessUpdate};
use super::{Core, Phase, Waiter};
use shardmap::units::{Generation, Lba, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The guessed blocks of a volume are logged in batches, because journald drops the lines of a service that logs more
/// than 10 000 in 30 s.
const LOG_BATCH_BLOCKS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Guessing {
    /// The verifications that are repeated when their guesses are durable.
    pub(super) checks: VecDeque<(Check, Sums)>,
    /// How many of the last ones have no journal entry yet.
    unappended: usize,
    /// The batch of each volume that is not full yet.
    unlogged: BTreeMap<VolumeId, BTreeSet<Lba>>,
    /// The batches that the shell logs after this event.
    to_log: Vec<(VolumeId, BTreeSet<Lba>)>,
}

impl Guessing {
    fn add_to_batch(&mut self, volume: VolumeId, lba: Lba) {
        let batch = self.unlogged.entry(volume).or_default();
        batch.insert(lba);
        if batch.len() == LOG_BATCH_BLOCKS {
            self.to_log.extend(self.unlogged.remove_entry(&volume));
        }
    }

    fn end_batches(&mut self) {
        self.to_log.extend(std::mem::take(&mut self.unlogged));
    }
}

impl GuessedRun {
    const fn end(self) -> u64 {
        self.start.0 + self.blocks
    }

    /// Returns the smallest run that covers both.
    fn join(self, other: Self, generation: Generation) -> Self {
        let start = self.start.min(other.start);
        let blocks = self.end().max(other.end()) - start.0;
        Self {
            generation,
            start,
            blocks,
        }
    }
}

/// Adds a run to a list that is sorted by address, and that may have `runs_max` runs.
fn insert(runs: &mut Vec<GuessedRun>, mut run: GuessedRun, runs_max: usize) {
    runs.retain(|other| {
        let touches = other.start.0 <= run.end() && run.start.0 <= other.end();
        let joins = touches && other.generation == run.generation;
        if joins {
            run = run.join(*other, run.generation);
        }
        !joins
    });
    runs.insert(runs.partition_point(|other| other.start < run.start), run);
    coarsen(runs, runs_max);
}

/// Merges the two closest runs into one approximate run, until at most `runs_max` remain.
fn coarsen(runs: &mut Vec<GuessedRun>, runs_max: usize) {
    while runs.len() > runs_max {
        let gaps = runs
            .windows(2)
            .map(|pair| pair[1].start.0.saturating_sub(pair[0].end()));
        let (_, at) = gaps.zip(0..).min().expect("several runs");
        let next = runs.remove(at + 1);
        runs[at] = runs[at].join(next, Generation(0));
    }
}

impl Core {
    /// Iterates over the slices that have guesses which metad has not recorded.
    pub fn guesses(&self) -> impl Iterator<Item = (Nsid, &[GuessedRun])> {
        let all = self.integrity.guesses.iter();
        all.map(|(nsid, runs)| (Nsid(*nsid), runs.as_slice()))
    }

    pub fn retained_guesses(&self, nsid: Nsid) -> Option<&RetainedGuesses> {
        self.integrity.retained_guesses.get(&nsid.0)
    }

    pub(super) fn guesses_recorded_index(&self, nsid: Nsid) -> Option<u64> {
        self.retained_guesses(nsid).map(|it| it.recorded_index)
    }

    /// Takes the guessed blocks that must be logged now.
    pub(crate) fn take_guesses_to_log(&mut self) -> Vec<(VolumeId, BTreeSet<Lba>)> {
        if !matches!(self.phase, Phase::Serving) {
            self.guessing.end_batches();
        }
        std::mem::take(&mut self.guessing.to_log)
    }

    /// Records the guess of a block that a slice reads. The guess belongs to the parent if the block does.
    pub(super) fn record_guess(&mut self, nsid: u32, lba: Lba, block: &VerifiedBlock) {
        let location = self.location_of_block(nsid, lba, block.number);
        let head = Generation(self.slices[&nsid].generations.head());
        let (nsid, generation) = location.map_or((nsid, head), |at| (at.nsid.0, at.generation));
        let run = GuessedRun {
            generation,
            start: lba,
            blocks: 1,
        };
        self.add_unreported_guess(nsid, run);
        let volume = self.slices[&nsid].spec.volume;
        self.guessing.add_to_batch(volume, lba);
        if let Some(decisions) = &mut self.decisions {
            decisions.guessed.push(GuessedBlock {
                nsid: Nsid(nsid),
                volume,
                lba,
                checksum: block.read,
            });
        }
        self.counts.blocks_guessed += 1;
        self.touch_integrity_record(nsid);
    }

    /// The retained runs make way for the new one, so that they do not make a report approximate.
    fn add_unreported_guess(&mut self, nsid: u32, run: GuessedRun) {
        let unreported = self.integrity.guesses.entry(nsid).or_default();
        insert(unreported, run, GUESSED_RUNS_MAX);
        if let Some(retained) = self.integrity.retained_guesses.get_mut(&nsid) {
            coarsen(&mut retained.runs, ALL_GUESSED_RUNS_MAX - unreported.len());
        }
    }

    /// Repeats a verification when the guesses that it has recorded are durable.
    pub(super) fn wait_for_guesses(&mut self, check: Check, sums: &[u32]) {
        // A full journal waits for a checkpoint, which may need the space in the cache.
        self.checksums_mut().unpin(check.span);
        self.guessing.checks.push_back((check, Sums::from(sums)));
        self.guessing.unappended += 1;
    }

    /// Journals the guesses and findings of this event.
    pub(super) fn append_guesses(&mut self) {
        let ticket = self.append_integrity_records();
        let checks = std::mem::take(&mut self.guessing.unappended);
        if checks > 0 {
            self.wait_for(ticket, Waiter::Guessed(checks));
        }
    }

    pub(super) fn on_guesses_durable(&mut self, checks: usize, out: &mut Outbox) {
        for (check, sums) in self.guessing.checks.drain(..checks).collect::<Vec<_>>() {
            self.checksums_mut().pin(check.span, true);
            self.check(check, &sums, out);
        }
    }

    /// Follows metad's record of a slice's guesses. If a crash undoes the update, storaged repeats it.
    pub(super) fn update_guesses(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        update: GuessUpdate,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.guessing.end_batches(); // the operator can now see the report
        self.slice_of(nsid)?;
        let current_index = self.guesses_recorded_index(nsid);
        let has_guesses = current_index.is_some() || self.integrity.guesses.contains_key(&nsid.0);
        if has_guesses && update.expected_index == current_index {
            let retained = self.integrity.retained_guesses.remove(&nsid.0);
            let retained = retained.map(|it| it.runs).unwrap_or_default();
            match update.change {
                GuessChange::Recorded { runs, index } => {
                    self.retain_guesses(nsid.0, retained, &runs, index);
                }
                GuessChange::Cleared => {}
                GuessChange::ReportAgain => {
                    for run in retained {
                        self.add_unreported_guess(nsid.0, run);
                    }
                }
            }
            self.touch_integrity_record(nsid.0);
        }
        out.push(Effect::respond(id, Ok(Response::Done)));
        Ok(())
    }

    /// Moves the `recorded` runs to the retained ones. A run that has grown since the report also stays unreported.
    fn retain_guesses(
        &mut self,
        nsid: u32,
        mut runs: Vec<GuessedRun>,
        recorded: &[GuessedRun],
        recorded_index: u64,
    ) {
        let mut unreported = self.integrity.guesses.remove(&nsid).unwrap_or_default();
        unreported.retain(|run| !recorded.contains(run));
        for run in recorded {
            insert(&mut runs, *run, ALL_GUESSED_RUNS_MAX - unreported.len());
        }
        if !unreported.is_empty() {
            self.integrity.guesses.insert(nsid, unreported);
        }
        let retained = RetainedGuesses {
            recorded_index,
            runs,
        };
        self.integrity.retained_guesses.insert(nsid, retained);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn guesses_are_coarsened_only_above_the_limit_and_never_dropped(
            generations in prop::sample::select(vec![1, 3, 1000]),
            blocks in prop::collection::vec((0u32..1000, 0u64..900), 0..300)
        ) {
            let blocks: Vec<_> = blocks.iter().map(|(g, lba)| (1 + g % generations, *lba)).collect();
            let mut runs = Vec::new();
            for &(generation, lba) in &blocks {
                let run = GuessedRun { generation: Generation(generation), start: Lba(lba), blocks: 1 };
                insert(&mut runs, run, GUESSED_RUNS_MAX);
            }
            prop_assert!(runs.len() <= GUESSED_RUNS_MAX && runs.is_sorted_by_key(|run| run.start));
            for (generation, lba) in &blocks {
                let mut own = runs.iter().filter(|run| [0, *generation].contains(&run.generation.0));
                prop_assert!(own.any(|run| (run.start.0..run.end()).contains(lba)));
            }
            let distinct = BTreeSet::from_iter(blocks).len();
            let covered: u64 = runs.iter().map(|run| run.blocks).sum();
            prop_assert!(distinct > GUESSED_RUNS_MAX || covered == distinct as u64);
        }
    }
}
