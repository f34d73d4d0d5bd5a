//! Searches for a seed that catches each canary: one that violates a guarantee without the mechanism, and passes with
//! it.

use crate::sim::run::FindingKind;
use shardmap::canary::Mechanism;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

pub(super) struct Finding {
    pub(super) kind: FindingKind,
    pub(super) summary: String,
}

/// The results of one canary so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    caught_by: Option<u64>,
    tried: u32,
    hung_or_panicked: u32,
    failed_without_canary: u32,
}

pub(super) struct Search<F> {
    /// Runs a seed with one mechanism disabled, or with none.
    simulate: F,
    tallies: Mutex<BTreeMap<Mechanism, Tally>>,
    /// Whether each seed passes with all mechanisms enabled. Many canaries share a seed, which then runs only once.
    passes: Mutex<BTreeMap<u64, Arc<OnceLock<bool>>>>,
}

impl<F: Fn(Option<Mechanism>, u64) -> Option<Finding> + Sync> Search<F> {
    pub(super) fn new(simulate: F) -> Self {
        Self {
            simulate,
            tallies: Mutex::default(),
            passes: Mutex::default(),
        }
    }

    /// Tries each canary with its seed, in order, and skips the canaries that are caught already.
    pub(super) fn run(&self, trials: &[(Mechanism, u64)], jobs: usize) {
        let next = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    while let Some(&(mechanism, seed)) =
                        trials.get(next.fetch_add(1, Ordering::Relaxed))
                    {
                        if self.tally(mechanism).caught_by.is_none() {
                            self.try_seed(mechanism, seed);
                        }
                    }
                });
            }
        });
    }

    /// Returns whether a canary was caught, and prints the reason if it was not.
    pub(super) fn conclude(&self, mechanism: Mechanism) -> bool {
        let tally = self.tally(mechanism);
        if tally.caught_by.is_none() {
            println!(
                "NOT CAUGHT {:16} within {} seeds; {} hung or panicked, {} also failed without the canary",
                mechanism.name(),
                tally.tried,
                tally.hung_or_panicked,
                tally.failed_without_canary
            );
        }
        tally.caught_by.is_some()
    }

    fn tally(&self, mechanism: Mechanism) -> Tally {
        *locked(&self.tallies).entry(mechanism).or_default()
    }

    fn try_seed(&self, mechanism: Mechanism, seed: u64) {
        let finding = (self.simulate)(Some(mechanism), seed);
        let is_violation = |finding: &Finding| finding.kind == FindingKind::Violation;
        let is_catch = finding.as_ref().is_some_and(is_violation) && self.passes(seed);
        let mut tallies = locked(&self.tallies);
        let tally = tallies.entry(mechanism).or_default();
        tally.tried += 1;
        match finding {
            None => {}
            Some(finding) if !is_violation(&finding) => tally.hung_or_panicked += 1,
            Some(_) if !is_catch => tally.failed_without_canary += 1,
            Some(_) if tally.caught_by.is_some() => {}
            Some(Finding { summary, .. }) => {
                tally.caught_by = Some(seed);
                println!("caught     {:16} seed {seed}: {summary}", mechanism.name());
            }
        }
    }

    /// Returns whether a seed passes with all mechanisms enabled.
    fn passes(&self, seed: u64) -> bool {
        let result = Arc::clone(locked(&self.passes).entry(seed).or_default());
        *result.get_or_init(|| {
            let finding = (self.simulate)(None, seed);
            if let Some(Finding { summary, .. }) = &finding {
                println!("seed {seed} fails without a canary, so it does not count: {summary}");
            }
            finding.is_none()
        })
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    let guard = mutex.lock();
    guard.expect("no thread panics while it holds the lock")
}

#[cfg(test)]
mod test {
    use super::*;
    use FindingKind::{Panic, Stuck, Violation};
    use Mechanism::{Mark, Tick};

    /// Runs the trials in a fake simulator. Returns the tallies of `Mark` and `Tick`, and the seeds that ran without a
    /// canary.
    fn search(trials: &[(Mechanism, u64)]) -> ([Tally; 2], Vec<u64>) {
        let without_canary = Mutex::new(Vec::new());
        let search = Search::new(|disabled, seed| {
            if disabled.is_none() {
                locked(&without_canary).push(seed);
            }
            let kind = match (seed, disabled) {
                (1, _) | (2 | 5, Some(_)) => Violation,
                (2, None) => Stuck,
                (3, Some(_)) => Panic,
                _ => return None,
            };
            let summary = String::new();
            Some(Finding { kind, summary })
        });
        search.run(trials, 1);
        let tallies = [Mark, Tick].map(|mechanism| search.tally(mechanism));
        assert_eq!(search.conclude(Mark), tallies[0].caught_by.is_some());
        (tallies, without_canary.into_inner().unwrap())
    }

    #[test]
    fn a_seed_that_also_fails_without_the_canary_does_not_catch_it() {
        let ([mark, _], without_canary) = search(&[1, 2, 3, 4].map(|seed| (Mark, seed)));
        let expected = Tally {
            caught_by: None,
            tried: 4,
            hung_or_panicked: 1,
            failed_without_canary: 2,
        };
        assert_eq!((mark, without_canary), (expected, vec![1, 2]));
    }

    #[test]
    fn each_seed_runs_once_without_a_canary() {
        let trials = [(Mark, 1), (Mark, 5), (Mark, 6), (Tick, 1), (Tick, 5)];
        let (tallies, without_canary) = search(&trials);
        assert_eq!(tallies.map(|t| (t.caught_by, t.tried)), [(Some(5), 2); 2]);
        assert_eq!(without_canary, [1, 5]);
    }
}
