//! Parses TLC's output, and formats the result of a configuration.

use std::fmt;
use std::path::{Path, PathBuf};

use super::checker::TlcRun;
use super::checkpoint::CHECKPOINT_COMPLETED;
use super::checks::{Check, Expected};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    /// This invariant was violated, or a temporal property if the name is `Temporal`.
    Violated(String),
    TimedOut,
    /// TLC rejected its input or ran out of memory.
    Error,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.pad("pass"),
            Self::Violated(what) => f.pad(what),
            Self::TimedOut => f.pad("timed out"),
            Self::Error => f.pad("error"),
        }
    }
}

pub(super) fn outcome_of(done: &TlcRun) -> Outcome {
    for line in done.output.lines() {
        if let Some(rest) = line.strip_prefix("Error: Invariant ") {
            let name = rest.split_whitespace().next().unwrap_or("?");
            return Outcome::Violated(name.to_owned());
        }
        if line.starts_with("Error: Temporal properties were violated") {
            return Outcome::Violated("Temporal".to_owned());
        }
        if line.starts_with("Error: Action property ") || line.starts_with("Error: ") {
            return Outcome::Error;
        }
        if line.starts_with("Model checking completed. No error has been found.") {
            return Outcome::Passed;
        }
    }
    if done.timed_out {
        Outcome::TimedOut
    } else {
        Outcome::Error
    }
}

/// The size and the cost of a run.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Figures {
    pub(super) states: u64,
    pub(super) distinct: u64,
    pub(super) depth: String,
    pub(super) seconds: f64,
}

#[derive(Debug)]
pub(super) struct Report {
    module: String,
    name: String,
    expected: Expected,
    outcome: Outcome,
    figures: Figures,
    dir: PathBuf,
    tail: Vec<String>,
}

impl Report {
    pub(super) const HEADING: &str = "model            configuration        expected  result         \
          states   distinct  depth   CPU s";

    pub(super) fn new(check: &Check, dir: &Path, done: &TlcRun) -> Self {
        let (states, distinct) = counts(&done.output);
        let lines: Vec<_> = done.output.lines().map(str::to_owned).collect();
        let figures = Figures {
            states,
            distinct,
            depth: depth(&done.output),
            seconds: done.seconds,
        };
        Self {
            outcome: outcome_of(done),
            tail: lines[lines.len().saturating_sub(30)..].to_vec(),
            ..Self::passed(check, dir, figures)
        }
    }

    pub(super) fn passed(check: &Check, dir: &Path, figures: Figures) -> Self {
        Self {
            module: check.module.clone(),
            name: check.name.clone(),
            expected: check.expected.clone(),
            outcome: Outcome::Passed,
            figures,
            dir: dir.to_owned(),
            tail: Vec::new(),
        }
    }

    /// Returns the figures of a run that has explored all its states.
    pub(super) fn finished(&self) -> Option<&Figures> {
        (self.outcome == Outcome::Passed).then_some(&self.figures)
    }

    pub(super) fn as_expected(&self) -> bool {
        match (&self.expected, &self.outcome) {
            (Expected::Pass, Outcome::Passed) => true,
            (Expected::Violated(want), Outcome::Violated(got)) => want == got,
            (Expected::Pass | Expected::Violated(_), _) => false,
        }
    }

    /// Prints the unexpected result, the path of the full output, and its last lines.
    pub(super) fn explain(&self) {
        println!(
            "FAILED {} {}: expected {}, got {}; the full output is in {}",
            self.module,
            self.name,
            self.expected,
            self.outcome,
            self.dir.join("tlc.out").display()
        );
        self.tail.iter().for_each(|line| println!("    {line}"));
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:<16} {:<20} {:<9} {:<12} {:>10} {:>10} {:>6} {:>7.1}{}",
            self.module,
            self.name,
            self.expected,
            self.outcome,
            self.figures.states,
            self.figures.distinct,
            self.figures.depth,
            self.figures.seconds,
            if self.as_expected() { "" } else { "  FAILED" }
        )
    }
}

/// Returns the numbers of generated and of distinct states.
///
/// A resumed TLC restarts its count of generated states at the number of states that it has recovered. Each earlier
/// attempt contributes what it had reported before its last checkpoint, so repeated work never counts twice.
fn counts(output: &str) -> (u64, u64) {
    let (mut generated, mut distinct) = (0, 0);
    let (mut checkpointed, mut earlier, mut recovered) = (0, 0, 0);
    for line in output.lines() {
        if line.starts_with(CHECKPOINT_COMPLETED) {
            checkpointed = generated;
        } else if let Some(states) = number_before(line, " states examined") {
            (generated, earlier, recovered) = (checkpointed, checkpointed, states);
        } else if let Some(states) = number_before(line, " states generated")
            && let Some(found) = number_before(line, " distinct states found")
        {
            generated = earlier + states.saturating_sub(recovered);
            distinct = found;
        }
    }
    (generated, distinct)
}

fn number_before(line: &str, words: &str) -> Option<u64> {
    let (before, _) = line.split_once(words)?;
    let number = before.split_whitespace().next_back()?;
    number.replace(',', "").parse().ok()
}

fn depth(output: &str) -> String {
    let mut lines = output.lines();
    let line = lines.rfind(|l| l.starts_with("The depth of the complete state graph search is"));
    if let Some(line) = line {
        let number = line.trim_end_matches('.').split_whitespace().next_back();
        return number.unwrap_or("-").to_owned();
    }
    // After a violation, the depth is the number of the last state in the counterexample.
    let states = output.lines().filter(|l| l.starts_with("State "));
    states
        .filter_map(|l| l.split([' ', ':']).nth(1)?.parse::<u32>().ok())
        .max()
        .map_or_else(|| "-".to_owned(), |n| n.to_string())
}

#[cfg(test)]
mod test {
    use super::*;

    fn done(output: &str, timed_out: bool) -> TlcRun {
        TlcRun {
            output: output.to_owned(),
            seconds: 0.0,
            timed_out,
        }
    }

    #[test]
    fn every_outcome_is_recognized() {
        let table = [
            (
                "Error: Invariant ReadOK is violated.",
                Outcome::Violated("ReadOK".into()),
            ),
            (
                "Error: Temporal properties were violated.",
                Outcome::Violated("Temporal".into()),
            ),
            (
                "Model checking completed. No error has been found.",
                Outcome::Passed,
            ),
            (
                "Error: The configuration file did not parse",
                Outcome::Error,
            ),
            ("nothing of the kind", Outcome::Error),
        ];
        for (text, want) in table {
            assert_eq!(outcome_of(&done(text, false)), want, "{text}");
        }
        assert_eq!(outcome_of(&done("Progress(9)", true)), Outcome::TimedOut);
    }

    #[test]
    fn work_that_a_resumed_run_repeats_counts_once() {
        let text = "Progress(3): 1,000 states generated, 100 distinct states found\n\
                    Checkpointing completed at (noon)\n\
                    Progress(4): 2,000 states generated, 210 distinct states found\n\
                    Recovery completed. 200 states examined. 9 states on queue.\n\
                    Progress(5): 400 states generated, 250 distinct states found\n\
                    Recovery completed. 200 states examined. 9 states on queue.\n\
                    700 states generated, 300 distinct states found, 0 states left on queue.\n";
        assert_eq!(counts(text), (1_500, 300));
    }

    #[test]
    fn state_counts_and_depth_are_parsed() {
        let text = "Progress(3): 9 states generated\n\
                    1,047,937 states generated, 229917 distinct states found, 0 states left on queue.\n\
                    The depth of the complete state graph search is 52.\n";
        assert_eq!(counts(text), (1_047_937, 229_917));
        assert_eq!(depth(text), "52");
        assert_eq!(
            depth("State 1: <Initial predicate>\nState 12: <Open>\n"),
            "12"
        );
    }
}
