//! `ubs-bench suite`: measures the performance targets (budgets) T1 to T22 and T24 to T31, as far as this machine
//! allows. docs/internals/benchmarks.md describes them.

mod backups;
mod chart;
mod checksum_cache;
mod child;
mod cluster;
mod commits;
mod delay_proxy;
mod fio;
mod first_writes;
mod flushes;
mod idle;
mod interrupt;
mod large_volume;
mod native;
mod nbd;
mod paired;
mod plan;
mod poll_driver;
mod prerequisites;
mod progress;
mod reactors;
mod repair;
mod replication;
mod report;
mod rotation;
mod scale;
mod security;
mod spdk;
mod store;

use anyhow::{Context, Result, ensure};
pub(crate) use backups::{BucketOptions, run as run_bucket};
use child::Sampling;
use plan::Plan;
pub(crate) use plan::SuiteOptions;
use progress::progress;
use report::Budget;
pub(crate) use scale::{MockDaemonOptions, ScaleOptions, run as run_scale, run_mock_daemons};
use serde_json::{Value, json};
use spdk::Spdk;
use std::path::{Path, PathBuf};
pub(crate) use store::{OpenOptions, StoreOptions, open as open_store, run as run_store};

/// A directory that is deleted on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn create(dir: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        Ok(Self(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(reason) = std::fs::remove_dir_all(&self.0) {
            eprintln!("ubs-bench: {}: {reason}", self.0.display());
        }
    }
}

/// Measures, writes the report and prints the table. Returns an error afterwards if a benchmark has failed.
pub(crate) fn run(options: &SuiteOptions) -> Result<()> {
    let began = std::time::Instant::now();
    let spdk = Spdk::find()?;
    let sampling = if options.quick {
        Sampling {
            pairs_count: options.pairs.map_or(1, usize::from),
            runtime: 0.5,
            ramp_time: 0.2,
        }
    } else {
        Sampling {
            pairs_count: options.pairs.map_or(5, usize::from),
            runtime: 1.0,
            ramp_time: 0.3,
        }
    };
    let into = options.output.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(into).with_context(|| into.display().to_string())?;
    let name = format!("ubs-bench-{}", std::process::id());
    let scratch = Scratch::create(options.scratch.join(&name))?;
    let disk = options.disk.as_deref().unwrap_or(into);
    let disk = Scratch::create(disk.join(name + "-disk"))?;
    let plan = Plan {
        options: options.clone(),
        sampling,
        scratch: scratch.0.clone(),
        disk: disk.0.clone(),
        spdk,
    };
    let found = measure(&plan)?;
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
    let failed: Vec<&str> = budgets.iter().filter(|b| b.failed).map(|b| b.key).collect();
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    let has_result = |budget: &Budget| !budget.rows.is_empty() || budget.absent.is_some();
    ensure!(budgets.iter().any(has_result), "no case matches --case");
    Ok(())
}

/// Runs the benchmarks that the plan selects.
fn measure(plan: &Plan) -> Result<native::Native> {
    let (sampling, size) = (plan.sampling, plan.quick_or(128 << 20, 512 << 20));
    let mut found = native::run(plan, size)?;
    found.budgets.extend(replication::run(plan));
    let independent: [(&str, &dyn Fn() -> Budget); 13] = [
        ("T5", &|| idle::run(sampling, &plan.scratch)),
        ("T11", &|| commits::run(sampling, &plan.disk)),
        ("T15", &|| reactors::run(sampling, &plan.scratch, size / 2)),
        ("T16", &|| large_volume::run(plan)),
        ("T17", &|| flushes::run(plan)),
        ("T18", &|| first_writes::run(plan)),
        ("T19", &|| rotation::run(plan)),
        ("T21", &|| store::memory(&plan.scratch, plan.options.quick)),
        ("T22", &|| poll_driver::run(plan)),
        ("T24", &|| security::run(plan)),
        ("T25", &|| repair::resilver_rate(plan)),
        ("T26", &|| repair::slow_server(plan)),
        ("T27", &|| checksum_cache::run(plan)),
    ];
    let wanted = independent.into_iter().filter(|(key, _)| plan.wants(key));
    found.budgets.extend(wanted.map(|(_, run)| run()));
    found.budgets.extend(nbd::run(plan)?);
    for key in ["T7", "T8"].into_iter().filter(|key| plan.wants(key)) {
        let reason = "retired; tests/cost/count.py compares /dev/ublkbN with md-raid1";
        let budget = Budget::absent(key, "a block device in the VM", "md-raid1", reason);
        found.budgets.push(budget);
    }
    if found.foreign.is_empty() {
        let rows = found.budgets.iter().flat_map(|budget| &budget.rows);
        let shares = rows.filter_map(|row| row.ours.as_ref()?.get("foreign_share"));
        found.foreign.extend(shares);
    }
    Ok(found)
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
