//! Runs *canaries*: simulations in which one safety mechanism of the code under test is deliberately disabled. The
//! simulator must then find a violation, which shows that its checks are strict enough.
//!
//! A canary counts as caught only if a guarantee is violated. A hang or a panic does not count, because it would also
//! be found without checking any guarantee. A seed that also fails with all mechanisms enabled does not count either.

mod search;

use self::search::{Finding, Search};
use crate::cost_plan::cost_seeds;
use crate::plan::{FIRST_PAIR_SEED, FIRST_POOL_SEED};
use crate::sim::run::run;
use crate::sim::s3::s3_seeds;
use crate::sim::security::FIRST_SECURE_SEED;
use anyhow::{Context, Result, bail};
use clap::Args;
use shardmap::canary::{Mechanism, disable};
use std::collections::BTreeMap;

/// The canaries that only seeds with security can catch.
const SECURITY_CANARIES: [&str; 3] = ["ticket", "proved-name", "revoked"];
/// The canaries that only seeds with pools and rate limits can catch.
const POOL_CANARIES: [&str; 3] = [
    "pool-in-replacement",
    "domain-across-pools",
    "admit-before-buffer",
];
/// The canaries that only seeds with pairs can catch.
const PAIR_CANARIES: [&str; 5] = [
    "switchover-flush",
    "equal-used-twice",
    "released-record",
    "switchover-partial-write",
    "resume-point",
];
/// The canaries that cost seeds must catch.
const COST_CANARIES: [&str; 17] = [
    "move-slots",
    "join-flush",
    "suspect-read",
    "lost-again",
    "reconcile-drain",
    "compare-first",
    "resilver-share",
    "remove-slow",
    "keep-checksums",
    "checksum-intent",
    "doubtful-heal",
    "recent-after-crash",
    "record-copy",
    "proven-first",
    "crash-peers",
    "settle-drain",
    "unsettled-blocks",
];

/// Choose the canaries to run and the seeds to try.
#[derive(Clone, Debug, Args)]
pub(crate) struct Canary {
    /// Disable this mechanism; without a name or --all, list the mechanisms
    name: Option<String>,
    /// Run all canaries
    #[arg(long, conflicts_with_all = ["name", "seed"])]
    all: bool,
    /// Try at most this many seeds for each canary
    #[arg(long, default_value_t = 200)]
    seeds: usize,
    /// Start at this seed; the canaries of S3 replicas add 10^13, those of cost 6 * 10^13, those of security 7 * 10^13, those of pools 14 * 10^13, and those of pairs 28 * 10^13
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Run only this seed
    #[arg(long, requires = "name")]
    seed: Option<u64>,
    /// Print the seed's timeline in virtual time
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Try the seeds in this file first; each line has a canary's name and seeds that are known to catch it
    #[arg(long)]
    known: Option<std::path::PathBuf>,
    /// Use this many threads [default: one per core]
    #[arg(long)]
    jobs: Option<usize>,
}

impl Canary {
    /// Returns the seeds that may be tried for a mechanism. An offload occurs only in seeds with S3 replicas.
    fn seeds_for(&self, mechanism: Mechanism) -> Vec<u64> {
        if mechanism.name().starts_with("offload-") {
            s3_seeds(self.first).take(self.seeds).collect()
        } else if COST_CANARIES.contains(&mechanism.name()) {
            cost_seeds(self.first).take(self.seeds).collect()
        } else if POOL_CANARIES.contains(&mechanism.name()) {
            (FIRST_POOL_SEED + self.first..).take(self.seeds).collect()
        } else if PAIR_CANARIES.contains(&mechanism.name()) {
            (FIRST_PAIR_SEED + self.first..).take(self.seeds).collect()
        } else if SECURITY_CANARIES.contains(&mechanism.name()) {
            (FIRST_SECURE_SEED + self.first..)
                .take(self.seeds)
                .collect()
        } else {
            (self.first..).take(self.seeds).collect()
        }
    }

    fn load_known_seeds(&self) -> Result<BTreeMap<Mechanism, Vec<u64>>> {
        let Some(path) = &self.known else {
            return Ok(BTreeMap::new());
        };
        let text = std::fs::read_to_string(path);
        let text = text.with_context(|| format!("cannot read {}", path.display()))?;
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let known: Result<_> = lines.map(|line| self.parse_known_seeds(line)).collect();
        known.with_context(|| path.display().to_string())
    }

    /// Parses a canary's name and the seeds that are known to catch it. They get no special allowance, so they must be
    /// among the seeds that would be tried anyway.
    fn parse_known_seeds(&self, line: &str) -> Result<(Mechanism, Vec<u64>)> {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        let Some(mechanism) = Mechanism::ALL.iter().find(|m| m.name() == name) else {
            bail!("{name:?} is not a known canary");
        };
        let allowed = self.seeds_for(*mechanism);
        let parse = |word: &str| {
            let seed = word.parse();
            let seed = seed.with_context(|| format!("{word:?} is not a valid seed"))?;
            if !allowed.contains(&seed) {
                bail!(
                    "{name}: seed {seed} is not among the {} seeds that start at {}; choose one of them",
                    allowed.len(),
                    allowed.first().unwrap_or(&self.first)
                );
            }
            Ok(seed)
        };
        Ok((*mechanism, words.map(parse).collect::<Result<_>>()?))
    }
}

/// Runs the chosen canaries. Returns true if all were caught.
pub(crate) fn run_canaries(canary: &Canary) -> Result<bool> {
    let known = canary.load_known_seeds()?;
    let is_chosen = |m: &Mechanism| canary.all || Some(m.name()) == canary.name.as_deref();
    let chosen: Vec<Mechanism> = Mechanism::ALL.iter().copied().filter(is_chosen).collect();
    if chosen.is_empty() {
        let names: Vec<_> = Mechanism::ALL.iter().map(|m| m.name()).collect();
        bail!(
            "specify --all or one of these canaries: {}",
            names.join(", ")
        );
    }
    // The known seeds come first. They usually catch their canaries, so no thread runs another seed in vain.
    let (mut known_trials, mut other_trials) = (Vec::new(), Vec::new());
    for mechanism in chosen.iter().copied() {
        let is_known = |seed| known.get(&mechanism).is_some_and(|k| k.contains(&seed));
        let seeds = canary.seed.map(|seed| vec![seed]);
        for seed in seeds.unwrap_or_else(|| canary.seeds_for(mechanism)) {
            if is_known(seed) {
                known_trials.push((mechanism, seed));
            } else {
                other_trials.push((mechanism, seed));
            }
        }
    }
    let search = Search::new(|disabled, seed| simulate(disabled, seed, canary.trace));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let trials = [known_trials, other_trials].concat();
    search.run(&trials, canary.jobs.unwrap_or(cores).max(1));
    let caught = chosen.iter().filter(|m| search.conclude(**m)).count();
    println!("{caught} of {} canaries caught", chosen.len());
    Ok(caught == chosen.len())
}

/// Runs a seed on this thread. Only a run with a disabled mechanism prints its timeline.
fn simulate(disabled: Option<Mechanism>, seed: u64, trace: bool) -> Option<Finding> {
    disable(disabled);
    let outcome = run(seed, trace && disabled.is_some());
    let summary = outcome.finding?.lines().next().unwrap_or_default().into();
    let kind = outcome.kind;
    Some(Finding { kind, summary })
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::sim::s3::FIRST_S3_SEED;

    #[test]
    fn a_known_seed_must_be_among_the_seeds_of_its_canary() {
        let canary = Canary {
            name: None,
            all: true,
            seeds: 200,
            first: 1,
            seed: None,
            trace: false,
            known: Some(concat!(env!("CARGO_MANIFEST_DIR"), "/canaries.txt").into()),
            jobs: None,
        };
        let is_valid =
            |name, seed: u64| canary.parse_known_seeds(&format!("{name} {seed}")).is_ok();
        assert!(is_valid("mark", 200));
        assert!(!is_valid("mark", 201));
        assert!(!is_valid("mark", FIRST_S3_SEED + 1));
        assert!(is_valid("offload-pin", FIRST_S3_SEED + 1));
        assert!(!is_valid("offload-pin", 1));
        assert!(is_valid("ticket", FIRST_SECURE_SEED + 1));
        assert!(!is_valid("ticket", 1));
        assert!(is_valid("pool-in-replacement", FIRST_POOL_SEED + 1));
        assert!(!is_valid("pool-in-replacement", 1));
        for name in PAIR_CANARIES {
            assert!(is_valid(name, FIRST_PAIR_SEED + 1));
        }
        canary.load_known_seeds().unwrap();
    }
}
