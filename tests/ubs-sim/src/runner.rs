//! Runs seeds on all cores and reports the results.

use crate::args::{Many, Record};
use crate::cost_plan::is_cost_seed;
use crate::plan::{is_pair_seed, is_pool_seed};
use crate::rare_paths::{Counts, Rare, SeedKind};
use crate::seeds::seeds_to_run;
use crate::sim::run::{Outcome, run};
use crate::sim::s3::has_s3_replicas;
use crate::sim::security::has_security;
use anyhow::Result;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// With at least this many seeds without S3 replicas, a required rare path that no seed took is a failure.
const SEEDS_FOR_COVERAGE: u64 = 200;
/// The same for the seeds with S3 replicas, and the paths that only they can take.
const S3_SEEDS_FOR_COVERAGE: u64 = 50;
/// The same for the seeds with security.
const SECURE_SEEDS_FOR_COVERAGE: u64 = 50;
/// The same for the seeds with pools and rate limits.
const POOL_SEEDS_FOR_COVERAGE: u64 = 50;
/// The same for the seeds with pairs.
const PAIR_SEEDS_FOR_COVERAGE: u64 = 50;
/// The number of seeds between two progress messages.
const PROGRESS_EVERY: u64 = 200;

/// Runs one seed and prints the result. Returns true if nothing was found.
pub(crate) fn run_one(seed: u64, trace: bool) -> bool {
    let began = Instant::now();
    let outcome = run(seed, trace);
    let verdict = match &outcome.finding {
        None => "nothing found".to_owned(),
        Some(what) => format!("FAILED, {:?}: {what}", outcome.kind),
    };
    println!(
        "seed {seed}: {verdict}; {} faults, {} ops, {:.0} virtual s, digest {:016x}, {:.2} s",
        outcome.faults,
        outcome.ops,
        seconds(outcome.virtual_ns),
        outcome.digest,
        began.elapsed().as_secs_f64()
    );
    if !trace {
        outcome.tail.iter().for_each(|line| println!("    {line}"));
    }
    outcome.finding.is_none()
}

#[allow(clippy::cast_precision_loss, reason = "the value is only displayed")]
fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

/// Prints the traces with one record per line and an empty line after each run. Diagnostics go to standard error.
/// Returns true if nothing was found.
pub(crate) fn run_recorded(record: &Record) -> Result<bool> {
    let mut passed = true;
    for seed in &record.seeds {
        match crate::sim::run::record(*seed, record) {
            Ok((lines, reason)) => {
                eprintln!("seed {seed}: {} events: {reason}", lines.len());
                lines.iter().for_each(|line| println!("{line}"));
                println!();
            }
            Err(found) => {
                eprintln!("seed {seed}: {found}");
                passed = false;
            }
        }
    }
    Ok(passed)
}

#[derive(Debug, Default)]
struct Summary {
    seeds: u64,
    /// How many of the seeds had S3 replicas.
    s3_seeds: u64,
    secure_seeds: u64,
    pool_seeds: u64,
    pair_seeds: u64,
    cost_seeds: u64,
    virtual_ns: u64,
    faults: u64,
    ops: u64,
    /// The digests of all timelines, combined regardless of their order.
    digest: u64,
    rare: Counts,
    failed: Vec<(u64, String)>,
}

impl Summary {
    fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.s3_seeds += u64::from(has_s3_replicas(outcome.seed));
        self.secure_seeds += u64::from(has_security(outcome.seed));
        self.pool_seeds += u64::from(is_pool_seed(outcome.seed));
        self.pair_seeds += u64::from(is_pair_seed(outcome.seed));
        self.cost_seeds += u64::from(is_cost_seed(outcome.seed));
        self.virtual_ns += outcome.virtual_ns;
        self.faults += outcome.faults;
        self.ops += outcome.ops;
        self.digest ^= outcome.digest;
        self.rare.merge(&outcome.rare);
        if let Some(found) = &outcome.finding {
            self.failed.push((outcome.seed, found.clone()));
        }
    }

    /// Returns the number of seeds of a kind, and how many the check of their rare paths needs.
    const fn coverage_seeds(&self, kind: SeedKind) -> (u64, u64) {
        match kind {
            SeedKind::WithoutS3Replicas => (
                self.seeds - self.s3_seeds - self.cost_seeds,
                SEEDS_FOR_COVERAGE,
            ),
            SeedKind::WithS3Replicas => (self.s3_seeds, S3_SEEDS_FOR_COVERAGE),
            SeedKind::WithSecurity => (self.secure_seeds, SECURE_SEEDS_FOR_COVERAGE),
            SeedKind::WithPools => (self.pool_seeds, POOL_SEEDS_FOR_COVERAGE),
            SeedKind::WithPairs => (self.pair_seeds, PAIR_SEEDS_FOR_COVERAGE),
        }
    }

    /// Returns the required rare paths that were never taken, although enough seeds ran.
    fn missing_paths(&self) -> Vec<&'static str> {
        let is_checked = |path: &Rare| {
            let (ran, needed) = self.coverage_seeds(path.seed_kind());
            ran >= needed
        };
        let missing = self.rare.missing().filter(is_checked);
        missing.map(Rare::name).collect()
    }
}

/// Runs many seeds and prints a summary. Returns true if nothing was found and no required rare path is missing.
pub(crate) fn run_many(many: &Many) -> Result<bool> {
    let seeds = seeds_to_run(many)?;
    let began = Instant::now();
    let next = AtomicUsize::new(0);
    let summary = Mutex::new(Summary::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = many.jobs.unwrap_or(cores).clamp(1, seeds.len().max(1));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = run(*seed, false);
                    if let Some(found) = &outcome.finding {
                        eprintln!("seed {seed}: {found}\n    replay: {}", replay(*seed));
                    }
                    let mut summary = summary
                        .lock()
                        .expect("no thread panics while it holds the lock");
                    summary.add(&outcome);
                    if summary.seeds.is_multiple_of(PROGRESS_EVERY) {
                        eprintln!("{} of {} seeds", summary.seeds, seeds.len());
                    }
                }
            });
        }
    });
    let mut summary = summary
        .into_inner()
        .expect("no thread panics while it holds the lock");
    summary.failed.sort();
    let elapsed_s = began.elapsed().as_secs_f64();
    let missing = summary.missing_paths();
    if many.json {
        print_json(&summary, &missing, elapsed_s);
    } else {
        print_text(&summary, &missing, elapsed_s);
    }
    Ok(summary.failed.is_empty() && missing.is_empty())
}

/// Returns the command that prints a seed's timeline, from the root of the repository.
fn replay(seed: u64) -> String {
    format!("cargo run -p ubs-sim -- --seed {seed} --trace")
}

fn print_text(summary: &Summary, missing: &[&str], elapsed_s: f64) {
    for what in Rare::ALL {
        println!("{:>9}  {}", summary.rare.of(*what), what.name());
    }
    for what in missing {
        println!("NEVER: {what}");
    }
    for (kind, which) in [
        (SeedKind::WithoutS3Replicas, "without S3 replicas"),
        (SeedKind::WithS3Replicas, "with S3 replicas"),
        (SeedKind::WithSecurity, "with security"),
        (SeedKind::WithPools, "with pools"),
        (SeedKind::WithPairs, "with pairs"),
    ] {
        let (ran, needed) = summary.coverage_seeds(kind);
        if ran < needed {
            println!(
                "coverage of rare paths {which} is not checked: {ran} such seeds ran, and it needs {needed}"
            );
        }
    }
    #[allow(clippy::cast_precision_loss, reason = "the value is only displayed")]
    let rate = summary.seeds as f64 / elapsed_s;
    println!(
        "{} seeds, {:.1} simulated hours, {} faults, {} ops, {rate:.2} seeds/s, {} failed",
        summary.seeds,
        seconds(summary.virtual_ns) / 3600.0,
        summary.faults,
        summary.ops,
        summary.failed.len()
    );
}

fn print_json(summary: &Summary, missing: &[&str], elapsed_s: f64) {
    let rare = Rare::ALL
        .iter()
        .map(|what| (what.name().to_owned(), summary.rare.of(*what).into()));
    let failed = summary.failed.iter().map(|(seed, found)| {
        serde_json::json!({ "seed": seed, "found": found, "replay": replay(*seed) })
    });
    let json = serde_json::json!({
        "seeds": summary.seeds,
        "s3_seeds": summary.s3_seeds,
        "secure_seeds": summary.secure_seeds,
        "pool_seeds": summary.pool_seeds,
        "pair_seeds": summary.pair_seeds,
        "cost_seeds": summary.cost_seeds,
        "simulated_s": seconds(summary.virtual_ns),
        "elapsed_s": elapsed_s,
        "faults": summary.faults,
        "ops": summary.ops,
        "digest": format!("{:016x}", summary.digest),
        "rare": serde_json::Map::from_iter(rare),
        "never": missing,
        "failed": failed.collect::<Vec<_>>(),
    });
    println!("{json:#}");
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_rare_path_is_required_once_enough_seeds_of_its_kind_have_run() {
        let is_missing = |others: u64, s3_seeds, secure_seeds| {
            let summary = Summary {
                seeds: others + s3_seeds,
                s3_seeds,
                secure_seeds,
                ..Summary::default()
            };
            [Rare::Moved, Rare::Offloaded, Rare::Rekeyed]
                .map(|path| summary.missing_paths().contains(&path.name()))
        };
        assert_eq!(is_missing(199, 49, 49), [false, false, false]);
        assert_eq!(is_missing(200, 0, 0), [true, false, false]);
        assert_eq!(is_missing(0, 200, 0), [false, true, false]);
        assert_eq!(is_missing(50, 0, 50), [false, false, true]);
    }
}
