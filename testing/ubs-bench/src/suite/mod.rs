//! `ubs-bench suite`: measures the performance targets (budgets) T1 to T15, as far as this machine allows.
//! docs/internals/benchmarks.md describes them.

mod backups;
mod chart;
mod child;
mod cluster;
mod commits;
mod guest;
mod idle;
mod native;
mod paired;
mod progress;
mod reactors;
mod report;
mod scale;
mod spdk;
mod store;

use anyhow::{Context, Result};
pub(crate) use backups::{BucketOptions, run as run_bucket};
use child::Sampling;
use clap::{Args, ValueEnum};
use progress::progress;
use report::Budget;
pub(crate) use scale::{MockDaemonOptions, ScaleOptions, run as run_scale, run_mock_daemons};
use serde_json::{Value, json};
use spdk::Spdk;
use std::path::{Path, PathBuf};
pub(crate) use store::{OpenOptions, StoreOptions, open as open_store, run as run_store};

/// The options of `ubs-bench suite`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SuiteOptions {
    /// Take fewer and shorter samples, to finish in under two minutes
    #[arg(long)]
    quick: bool,
    /// Write the report to this file
    #[arg(long, default_value = "target/bench/report.json")]
    output: PathBuf,
    /// Skip the benchmarks that need a VM
    #[arg(long)]
    no_vm: bool,
    /// Run only this benchmark
    #[arg(long)]
    only: Option<Standalone>,
    /// Put temporary files in this directory. It should be in memory, so that no disk affects the results
    #[arg(long, default_value = "/dev/shm")]
    scratch: PathBuf,
}

/// The benchmarks that can run alone, because they do not depend on the state that others leave behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "upper")]
enum Standalone {
    /// The cost of idle volumes
    T5,
    /// The commit rate of metad
    T11,
    /// Two reactors compared with one
    T15,
}

/// A directory that is deleted on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(reason) = std::fs::remove_dir_all(&self.0) {
            eprintln!("ubs-bench: {}: {reason}", self.0.display());
        }
    }
}

/// Measures, writes the report and prints the table.
pub(crate) fn run(options: &SuiteOptions) -> Result<()> {
    let began = std::time::Instant::now();
    let spdk = Spdk::find()?;
    let sampling = if options.quick {
        Sampling {
            pairs_count: 1,
            runtime: 0.5,
            ramp_time: 0.2,
        }
    } else {
        Sampling {
            pairs_count: if spdk.is_some() { 5 } else { 3 },
            runtime: 1.0,
            ramp_time: 0.3,
        }
    };
    let into = options.output.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(into).with_context(|| into.display().to_string())?;
    let dir = options
        .scratch
        .join(format!("ubs-bench-{}", std::process::id()));
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    let scratch = Scratch(dir);
    let size = if options.quick { 128 << 20 } else { 512 << 20 };
    let standalone = |budget: Standalone| match budget {
        Standalone::T5 => idle::run(sampling, &scratch.0),
        Standalone::T11 => commits::run(sampling, into),
        Standalone::T15 => reactors::run(sampling, &scratch.0, size / 2),
    };
    let mut found = native::Native::default();
    if let Some(budget) = options.only {
        found.budgets.push(standalone(budget));
    } else {
        found = native::run(sampling, &scratch.0, size, spdk.as_ref())?;
        let others = cluster::run(sampling, &scratch.0, spdk.as_ref());
        found.budgets.extend(others);
        found
            .budgets
            .extend(Standalone::value_variants().iter().copied().map(standalone));
        found.budgets.extend(in_guest(options, into));
    }
    let mut budgets = found.budgets;
    budgets.sort_by_key(|budget| budget.key[1..].parse::<u32>().unwrap_or(u32::MAX));
    let about = about(
        options,
        sampling,
        &found.foreign,
        began.elapsed().as_secs_f64(),
    );
    let document = report::document(&budgets, about.clone());
    let text = serde_json::to_string_pretty(&document)?;
    std::fs::write(&options.output, text + "\n")
        .with_context(|| options.output.display().to_string())?;
    let machine = machine_line(&about);
    let chart = options.output.with_extension("svg");
    std::fs::write(&chart, chart::draw(&budgets, &machine))
        .with_context(|| chart.display().to_string())?;
    println!("{}", report::markdown(&budgets));
    println!(
        "{machine}\n{}\n{}",
        options.output.display(),
        chart.display()
    );
    Ok(())
}

fn in_guest(options: &SuiteOptions, into: &Path) -> Vec<Budget> {
    let absent = |reason: &str| {
        let against = "md-raid1 over 3 nvme-tcp legs";
        vec![
            Budget::absent("T7", "/dev/ublkb0, 3 replicas, in the VM", against, reason),
            Budget::absent("T8", "dirty tracking", "itself without", reason),
        ]
    };
    if options.no_vm {
        return absent("skipped because of --no-vm");
    }
    progress("block devices in the VM");
    let (rounds, seconds) = if options.quick { (1, 1) } else { (3, 2) };
    let header = format!("rounds={rounds} seconds={seconds}");
    let script = |name: &str| Path::new("tests/vm/bench").join(name);
    let with_cluster = guest::run(&script("cluster.sh"), into, &header);
    let (output, why_not_ours) = match with_cluster {
        Ok(output) => (output, None),
        Err(reason) => {
            let reason = format!("cannot measure a ublkstor device: {reason:#}");
            progress(&reason);
            match guest::run(&script("peers.sh"), into, &header) {
                Ok(output) => (output, Some(reason)),
                Err(reason) => return absent(&format!("{reason:#}")),
            }
        }
    };
    guest::budgets(&guest::parse(&output), why_not_ours.as_deref())
}

fn about(options: &SuiteOptions, sampling: Sampling, foreign: &[f64], seconds: f64) -> Value {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpuinfo = read("/proc/cpuinfo");
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name"));
    let (target, load) = child::processors();
    json!({
        "unix_s": std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(0, |since| since.as_secs()),
        "quick": options.quick,
        "seconds": seconds,
        "pairs": sampling.pairs_count,
        "sample_s": sampling.runtime,
        "cpu": model.map(|rest| rest.trim_start_matches(['\t', ' ', ':'])),
        "processors": crate::cpu::processors().unwrap_or(0),
        "target_on": target,
        "load_on": load,
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "tcp_congestion_control": read("/proc/sys/net/ipv4/tcp_congestion_control").trim(),
        "loadavg": read("/proc/loadavg").trim(),
        "foreign_share": {
            "median": paired::median(foreign),
            "max": foreign.iter().copied().fold(0.0, f64::max),
        },
    })
}

fn machine_line(about: &Value) -> String {
    let of = |key: &str| about[key].as_str().unwrap_or("unknown");
    format!(
        "Measured in {:.0} s on {} processors ({}), kernel {}. Foreign load: {}.",
        about["seconds"].as_f64().unwrap_or_default(),
        about["processors"],
        of("cpu"),
        of("kernel"),
        foreign_load(&about["foreign_share"])
    )
}

fn foreign_load(share: &Value) -> String {
    // Some benchmarks do not measure foreign load, for example because they run several loads at once.
    let Some(median) = share["median"].as_f64() else {
        return "not measured; see `loadavg` in the report".into();
    };
    let most = share["max"].as_f64().unwrap_or_default();
    let verdict = if median > report::FOREIGN_SHARE_MAX {
        ": figures are indicative only"
    } else {
        ""
    };
    let (median, most) = (median * 100.0, most * 100.0);
    format!("median {median:.0} %, at most {most:.0} % of the machine{verdict}")
}
