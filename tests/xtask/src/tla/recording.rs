//! Collects the traces of a generator.
//!
//! Every change of the product alters the simulator's schedules, so no seed keeps its rare events. The seeds are
//! therefore searched in order for the runs that the validation needs. A selected run is never discarded.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Result, ensure};

use super::generator::TraceGenerator;

/// The search ends at this seed. About one seed in 60 has the rarest event that is needed.
const SEED_MAX: u64 = 1_500;
/// The first runs are selected regardless of their events, up to this number.
const RUNS_MIN: usize = 8;

/// A recorded run.
#[derive(Debug)]
pub(super) struct Run {
    /// Identifies the run in a report, for example "seed 7".
    pub(super) name: String,
    /// One TLA+ record for each event.
    pub(super) trace: Vec<String>,
}

/// The runs that were selected so far.
pub(super) struct Recording<'a> {
    pub(super) runs: Vec<Run>,
    /// The runs that the search has not examined. Each is simulated on demand.
    candidates: Box<dyn Iterator<Item = Result<Run>> + 'a>,
}

impl<'a> Recording<'a> {
    /// Records all runs of a test or example, or the first runs of the simulator.
    pub(super) fn start(root: &'a Path, generator: &TraceGenerator) -> Result<Self> {
        let program = generator.build(root)?;
        let recording = match generator.simulated_stores() {
            Some(stores) => Self::of_seeds(1..=SEED_MAX, stores, move |seed| {
                program.run(root, Some(seed))
            })?,
            None => Self::of_output(&program.run(root, None)?),
        };
        ensure!(!recording.runs.is_empty(), "the program printed no trace");
        Ok(recording)
    }

    fn of_output(output: &str) -> Self {
        let traces = output.split("\n\n").map(trace_of).filter(|t| !t.is_empty());
        let runs = traces.zip(1..).map(|(trace, number)| Run {
            name: format!("run {number}"),
            trace,
        });
        Self {
            runs: runs.collect(),
            candidates: Box::new(std::iter::empty()),
        }
    }

    fn of_seeds(
        seeds: RangeInclusive<u64>,
        stores: usize,
        simulate: impl Fn(u64) -> Result<String> + 'a,
    ) -> Result<Self> {
        let run_of = move |seed| -> Result<Option<Run>> {
            let (name, trace) = (format!("seed {seed}"), trace_of(&simulate(seed)?));
            Ok((stores_of(&trace).len() == stores).then_some(Run { name, trace }))
        };
        let mut candidates = Box::new(seeds.map(run_of).filter_map(Result::transpose));
        let runs = candidates.by_ref().take(RUNS_MIN).collect::<Result<_>>()?;
        Ok(Self { runs, candidates })
    }

    pub(super) fn traces(&self) -> impl Iterator<Item = &[String]> {
        self.runs.iter().map(|run| run.trace.as_slice())
    }

    /// Selects further runs until `count` runs meet each of the needs, or until no seed is left.
    pub(super) fn search<N: Copy>(
        &mut self,
        needs: &[N],
        count: usize,
        meets: impl Fn(N, &[String]) -> bool,
    ) -> Result<()> {
        let mut unmet = needs.to_vec();
        loop {
            unmet.retain(|need| self.traces().filter(|t| meets(*need, t)).count() < count);
            if unmet.is_empty() {
                return Ok(());
            }
            let Some(run) = self.candidates.next().transpose()? else {
                return Ok(());
            };
            if unmet.iter().any(|need| meets(*need, &run.trace)) {
                self.runs.push(run);
            }
        }
    }
}

fn trace_of(output: &str) -> Vec<String> {
    let records = output.lines().filter(|line| line.starts_with("[a |-> "));
    records.map(str::to_owned).collect()
}

/// Returns the store names in a trace, including their quotes.
pub(super) fn stores_of(trace: &[String]) -> BTreeSet<&str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '"';
    let words = trace.iter().flat_map(|line| line.split(is_separator));
    let names = words.filter(|w| {
        let number = w.strip_prefix("\"s").and_then(|w| w.strip_suffix('"'));
        number.is_some_and(|n| n.parse::<u16>().is_ok())
    });
    names.collect()
}

#[cfg(test)]
mod test {
    use super::*;

    /// Odd seeds have two stores, every 25th seed has a rare event, and seed 101 fails.
    fn simulate(seed: u64) -> Result<String> {
        ensure!(seed != 101, "a finding");
        let event = if seed.is_multiple_of(25) {
            "rare"
        } else {
            "common"
        };
        Ok(format!(
            "[a |-> \"{event}\", m |-> {{\"s0\", \"s{}\"}}]\n\n",
            seed % 2
        ))
    }

    /// Returns the runs that a search for `count` rare runs adds.
    fn found(seed_max: u64, count: usize) -> Result<Vec<String>> {
        let mut recording = Recording::of_seeds(1..=seed_max, 2, simulate)?;
        recording.search(&["common", "rare"], count, |event, trace| {
            trace[0].contains(event)
        })?;
        Ok(recording
            .runs
            .drain(RUNS_MIN..)
            .map(|run| run.name)
            .collect())
    }

    #[test]
    fn the_search_adds_only_needed_runs_with_the_right_stores() {
        assert_eq!(found(200, 1).unwrap(), ["seed 25"]);
        assert_eq!(found(200, 2).unwrap(), ["seed 25", "seed 75"]);
    }

    #[test]
    fn the_search_ends_at_the_last_seed() {
        assert_eq!(found(74, 2).unwrap(), ["seed 25"]);
    }

    #[test]
    fn a_failing_seed_fails_the_search() {
        assert_eq!(found(200, 3).unwrap_err().to_string(), "a finding");
    }
}
