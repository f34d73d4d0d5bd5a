//! `cargo xtask tla`: checks the models in `tla/` with TLC, several configurations at a time.
//!
//! A configuration is a line of `tla/checks.txt`, which overrides some lines of the module's `.cfg` file. It passes if
//! TLC finds what the line expects: either no error, or a violation of exactly the named invariant. A configuration
//! that expects a violation fails if TLC finds none.
//!
//! The runner checks two configurations at a time if the cores and the memory allow it, and divides the cores among
//! them. These runs get a fixed number of workers:
//!
//! - An expected violation gets one, because several workers could find another violation first.
//! - A liveness check gets one, because results with several workers have been compared only for invariants.
//! - Trace validation gets one, because workers do not share the registers that hold the progress of a trace.
//! - A resumed run keeps its number, because the checkpoint has a file for each worker.
//!
//! All models terminate, so the runner passes `-deadlock`. TLC 2.15 has no `CHECK_DEADLOCK` or `POSTCONDITION`.

mod checker;
mod checkpoint;
mod checks;
mod generator;
mod long_runs;
mod outcome;
mod pairs;
mod recording;
pub(crate) mod trace;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;

use checker::{Checker, Job, TlcRun};
use checks::{Check, Expected, Set};
use outcome::{Outcome, Report, outcome_of};

/// The Java heap size of one configuration, for the small and the long set.
const SMALL_HEAP_MB: u64 = 1_500;
const LONG_HEAP_MB: u64 = 5_000;
/// The default time limit of a small configuration. A long one has none.
const SMALL_LIMIT_S: u64 = 600;
/// Memory that is left free for other processes.
const MEMORY_RESERVED_MB: u64 = 1_024;
const JOBS_MAX: usize = 2;
const NO_PANIC: &str = "no worker panics while it holds the lock";

#[derive(Debug, Args)]
pub(crate) struct TlaArgs {
    /// Check the large configurations instead of the small ones. Resume interrupted runs, and reuse passed ones.
    #[arg(long)]
    long: bool,
    /// Check only configurations whose module or name contains one of these texts.
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    only: Vec<String>,
    /// Check this many configurations in parallel.
    #[arg(long, value_name = "N", default_value_t = JOBS_MAX)]
    jobs: usize,
    /// Use this many TLC threads for each configuration. By default, the parallel configurations share all cores.
    /// Liveness checks and expected violations use one thread, and a resumed run keeps its number.
    #[arg(long, value_name = "N")]
    workers: Option<NonZeroUsize>,
    /// Limit each configuration to this many seconds. By default, only the small configurations have a limit.
    #[arg(long, value_name = "S")]
    limit_s: Option<u64>,
}

/// Checks a set of configurations. Returns true if each had its expected result.
pub(crate) fn run(root: &Path, args: &TlaArgs) -> Result<bool> {
    let set = if args.long { Set::Long } else { Set::Small };
    let mut checks = checks::read(root)?;
    pairs::check(root, &checks)?;
    checks.retain(|c| c.set == set);
    if !args.only.is_empty() {
        let matches = |c: &Check, text: &String| c.module.contains(text) || c.name.contains(text);
        checks.retain(|c| args.only.iter().any(|text| matches(c, text)));
    }
    ensure!(
        !checks.is_empty(),
        "no configuration in tla/checks.txt matches"
    );
    let (heap_mb, limit_s) = match set {
        Set::Small => (SMALL_HEAP_MB, args.limit_s.unwrap_or(SMALL_LIMIT_S)),
        Set::Long => (LONG_HEAP_MB, args.limit_s.unwrap_or(u64::MAX)),
    };
    let jobs = jobs_that_fit(args.jobs.min(checks.len()), heap_mb)?;
    let cores = std::thread::available_parallelism()?.get();
    let workers = args.workers.map_or(cores / jobs, NonZeroUsize::get);
    let checker = Checker::find(root, heap_mb, Duration::from_secs(limit_s))?;
    println!("{}", Report::HEADING);
    let reports = run_in_parallel(jobs, &checks, |check| {
        let report = match set {
            Set::Small => run_one(root, &checker, check, workers)?,
            Set::Long => run_unless_recorded(root, &checker, check, workers)?,
        };
        println!("{report}");
        Ok(report)
    })?;
    let failed: Vec<_> = reports.iter().filter(|r| !r.as_expected()).collect();
    for report in &failed {
        report.explain();
    }
    println!(
        "{} passed, {} failed",
        reports.len() - failed.len(),
        failed.len()
    );
    if args.long {
        println!("the finished runs are in {}; commit it", long_runs::PATH);
    }
    Ok(failed.is_empty())
}

fn run_unless_recorded(
    root: &Path,
    checker: &Checker,
    check: &Check,
    workers: usize,
) -> Result<Report> {
    // The model may be edited during the run, which must then not count for the new text.
    let input = long_runs::Input::of(root, check)?;
    let report = match long_runs::find(root, &input)? {
        Some(figures) => Report::passed(check, &output_dir(root).join(check.dir_name()), figures),
        None => run_one(root, checker, check, workers)?,
    };
    long_runs::update(root, input, report.finished())?;
    Ok(report)
}

/// Returns the finished or interrupted run of a configuration, unless its model or constants have changed since.
fn earlier_run(root: &Path, check: &Check) -> Result<Option<TlcRun>> {
    let dir = output_dir(root).join(check.dir_name());
    let (model, config) = (check.read_model(root)?, check.read_config(root)?);
    let is_current = checkpoint::has_same_input(&dir, &check.module, &model, &config)?;
    is_current.then(|| TlcRun::load(&dir)).transpose()
}

/// Runs `work` on the items in order, on `jobs` threads. Returns the results in order of completion.
fn run_in_parallel<T: Sync, R: Send>(
    jobs: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let one_job = || -> Result<()> {
            while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                let result = work(item)?;
                results.lock().expect(NO_PANIC).push(result);
            }
            Ok(())
        };
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(one_job)).collect();
        workers
            .into_iter()
            .try_for_each(|w| w.join().expect("a worker does not panic"))
    })?;
    Ok(results.into_inner().expect(NO_PANIC))
}

fn run_one(root: &Path, checker: &Checker, check: &Check, workers: usize) -> Result<Report> {
    let name = check.dir_name();
    let dir = output_dir(root).join(&name);
    let config = check.read_config(root)?;
    let long = check.set == Set::Long;
    // Resumption has been verified only for invariants, not for the graph of a liveness check.
    let resumable = long && !checks::has_liveness(&config);
    let mut workers = check.usable_workers(&config, workers);
    let mut resumes = false;
    if long && let Some(earlier) = earlier_run(root, check)? {
        if outcome_of(&earlier) == Outcome::Passed {
            return Ok(Report::new(check, &dir, &earlier));
        }
        resumes = resumable
            && checkpoint::latest(&earlier.output).is_some_and(|path| dir.join(path).is_dir());
        if resumes {
            workers = checkpoint::workers(&earlier.output).with_context(|| {
                format!(
                    "cannot resume {}: tlc.out lacks the number of workers; delete the directory",
                    dir.display()
                )
            })?;
        }
    }
    if !resumes {
        fresh_dir(root, &name)?;
        std::fs::write(dir.join(format!("{}.cfg", check.module)), config)?;
    }
    let done = checker.run(&Job {
        dir: dir.clone(),
        module: check.module.clone(),
        keep_going: false,
        // In a small configuration, an expected violation appears within the first states.
        short: check.set == Set::Small && check.expected != Expected::Pass,
        resumable,
        workers,
    })?;
    Ok(Report::new(check, &dir, &done))
}

fn output_dir(root: &Path) -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR");
    let target = target.map_or_else(|| root.join("target"), PathBuf::from);
    target.join("tla")
}

/// Recreates a directory under `target/tla`, and copies all TLA+ modules into it. Fails if TLC is running there.
fn fresh_dir(root: &Path, name: &str) -> Result<PathBuf> {
    let dir = output_dir(root).join(name);
    if dir.exists() {
        let _lock = checkpoint::lock_output(&dir)?;
        std::fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    for entry in std::fs::read_dir(root.join("tla"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "tla") {
            let name = path
                .file_name()
                .expect("a path with an extension has a file name");
            std::fs::copy(&path, dir.join(name))?;
        }
    }
    Ok(dir)
}

fn jobs_that_fit(wanted: usize, heap_mb: u64) -> Result<usize> {
    let cores = std::thread::available_parallelism()?.get();
    let info = std::fs::read_to_string("/proc/meminfo").context("/proc/meminfo")?;
    let available = info.lines().find_map(|l| l.strip_prefix("MemAvailable:"));
    let kib = available.and_then(|l| l.trim().trim_end_matches(" kB").parse::<u64>().ok());
    let free_mb = kib.context("no MemAvailable in /proc/meminfo")? / 1_024;
    let fit = free_mb.saturating_sub(MEMORY_RESERVED_MB) / heap_mb;
    let fit = usize::try_from(fit).unwrap_or(usize::MAX);
    Ok(wanted.min(cores).min(fit).max(1))
}
