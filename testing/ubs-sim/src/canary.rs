//! Runs *canaries*: simulations in which one safety mechanism of the code under test is deliberately disabled. The
//! simulator must then find a violation, which shows that its checks are strict enough.
//!
//! A canary counts as caught only if a guarantee is violated. A hang or a panic does not count, because it would also
//! be found without checking any guarantee.

use crate::runner::run_one;
use crate::sim::run::{FindingKind, run};
use crate::sim::s3::FIRST_S3_SEED;
use anyhow::{Context, Result, bail};
use clap::Args;
use shardmap::canary::{Mechanism, disable};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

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
    seeds: u64,
    /// Start at this seed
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

/// Runs the chosen canaries. Returns true if all were caught.
pub(crate) fn run_canaries(canary: &Canary) -> Result<bool> {
    let named = |m: &&Mechanism| Some(m.name()) == canary.name.as_deref();
    let seeds = canary.first..canary.first + canary.seeds;
    let known = match &canary.known {
        Some(path) => load_known_seeds(path, &seeds)?,
        None => BTreeMap::new(),
    };
    let chosen: Vec<Mechanism> = if canary.all {
        Mechanism::ALL.to_vec()
    } else {
        Mechanism::ALL.iter().filter(named).copied().collect()
    };
    if chosen.is_empty() {
        let names: Vec<_> = Mechanism::ALL.iter().map(|m| m.name()).collect();
        bail!(
            "specify --all or one of these canaries: {}",
            names.join(", ")
        );
    }
    if let (Some(seed), [one]) = (canary.seed, &chosen[..]) {
        disable(Some(*one));
        return Ok(!run_one(seed, canary.trace));
    }
    let mut caught = 0;
    for mechanism in &chosen {
        let known_seeds = known.get(mechanism.name()).map_or(&[][..], Vec::as_slice);
        let others = seeds.clone().filter(|seed| !known_seeds.contains(seed));
        let offset = if mechanism.name().starts_with("offload-") {
            FIRST_S3_SEED
        } else {
            0
        };
        let others = others.map(|seed| seed + offset);
        let order: Vec<u64> = known_seeds.iter().copied().chain(others).collect();
        caught += usize::from(is_caught(*mechanism, &order, canary.jobs));
    }
    println!("{caught} of {} canaries caught", chosen.len());
    Ok(caught == chosen.len())
}

/// Loads the seeds that are known to catch each canary. They get no special allowance, so they must lie within `seeds`.
fn load_known_seeds(
    path: &std::path::Path,
    seeds: &Range<u64>,
) -> Result<BTreeMap<String, Vec<u64>>> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let mut words = line.split_whitespace();
            let name = words.next().unwrap_or_default();
            if !Mechanism::ALL.iter().any(|m| m.name() == name) {
                bail!("{}: {name:?} is not a known canary", path.display());
            }
            let seed = |word: &str| {
                let number = word.parse();
                let number = number
                    .with_context(|| format!("{}: {word:?} is not a valid seed", path.display()));
                let seed: u64 = number?;
                if !seeds.contains(&seed) {
                    bail!(
                        "{}: {name}: seed {seed} is outside the {} seeds that start at {}; choose \
                         a seed in that range",
                        path.display(),
                        seeds.end - seeds.start,
                        seeds.start
                    );
                }
                Ok(seed)
            };
            Ok((name.to_owned(), words.map(seed).collect::<Result<_>>()?))
        })
        .collect()
}

/// Runs the seeds in order until one finds a violated guarantee, and returns whether one did.
fn is_caught(mechanism: Mechanism, seeds: &[u64], jobs: Option<usize>) -> bool {
    let name = mechanism.name();
    let (next, others) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let caught: Mutex<Option<(u64, String)>> = Mutex::new(None);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..jobs.unwrap_or(cores).max(1) {
            scope.spawn(|| {
                disable(Some(mechanism));
                while caught
                    .lock()
                    .expect("no thread panics while it holds the lock")
                    .is_none()
                    && let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed))
                {
                    let outcome = run(*seed, false);
                    let Some(found) = outcome.finding else {
                        continue;
                    };
                    if outcome.kind == FindingKind::Violation {
                        let mut caught = caught
                            .lock()
                            .expect("no thread panics while it holds the lock");
                        caught.get_or_insert((*seed, found));
                    } else {
                        others.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    match caught
        .into_inner()
        .expect("no thread panics while it holds the lock")
    {
        Some((seed, found)) => {
            let found = found.lines().next().unwrap_or_default();
            println!("caught     {name:16} seed {seed}: {found}");
            true
        }
        None => {
            let others = others.into_inner();
            println!(
                "NOT CAUGHT {name:16} within {} seeds; {others} hung or panicked",
                seeds.len()
            );
            false
        }
    }
}
