//! Benchmark T5: measures the CPU time and the wake-ups that idle volumes cost.

use super::child::Sampling;
use super::cluster::{Cluster, SERVERS};
use super::report::{Bound, Budget, Figures, Row};
use crate::idle::Idle;
use anyhow::{Context, Result, bail};
use std::path::Path;
use std::process::Stdio;

/// The wake-ups per second for keep-alives to three storage servers: a timer and a response per server every 7.5 s.
const KEEP_ALIVES_PER_S: f64 = 3.0 * 2.0 / 7.5;

/// Measures T5.
pub(crate) fn run(sampling: Sampling, scratch: &Path) -> Budget {
    let (volumes, seconds, what) = if sampling.pairs_count > 1 {
        (100, 60, "idle, 100 volumes, 60 s")
    } else {
        (10, 8, "idle, 10 volumes, 8 s")
    };
    let rows = rows(volumes, seconds, &scratch.join("idle"));
    Budget::measured("T5", what, "zero", rows)
}

fn rows(volumes: u32, seconds: u32, dir: &Path) -> Result<Vec<Row>> {
    let cluster = Cluster::up(dir, &SERVERS)?;
    // Each small volume is provisioned with a whole shard on every server.
    cluster.ctl(&["cluster", "limits", "--overcommit-percent", "1000"])?;
    super::progress(&format!("{volumes} idle volumes"));
    let names: Vec<String> = (1..=volumes).map(|n| format!("idle{n}")).collect();
    for name in &names {
        cluster.ctl(&["volume", "create", name, "--size", "4MiB", "--wait"])?;
    }
    let found = measure(&cluster, &names, seconds)?;
    let all: f64 = found.processes.values().map(|cost| cost.cpu_s).sum();
    let mut rows = vec![Row {
        bound: Bound::AtMost,
        ..value_row(
            "processor time of all daemons, % of a core",
            100.0 * all / found.seconds,
            (Some(0.1), Some(0.5)),
        )
    }];
    for (name, cost) in &found.processes {
        let per_s = crate::outcome::float(cost.voluntary_switches) / found.seconds;
        let ours = name == "volumes";
        let bounds = if ours {
            (Some(KEEP_ALIVES_PER_S), Some(2.0 * KEEP_ALIVES_PER_S))
        } else {
            (None, None)
        };
        rows.push(Row {
            bound: Bound::AtMost,
            ..value_row(&format!("wake-ups per second, {name}"), per_s, bounds)
        });
    }
    Ok(rows)
}

fn value_row(name: &str, value: f64, (aim, floor): (Option<f64>, Option<f64>)) -> Row {
    Row {
        ours: Some(Figures::from([("value", value)])),
        checked_value: Some(value),
        ..Row::new(name, aim, floor)
    }
}

pub(super) fn measure(cluster: &Cluster, names: &[String], seconds: u32) -> Result<Idle> {
    let mut command = cluster.ubs_bench("idle")?;
    command.args(["--volumes", &names.join(",")]);
    command.args(["--seconds", &seconds.to_string()]);
    command.args(["--peers", &cluster.processes()?.join(",")]);
    let done = command.stdin(Stdio::null()).output();
    let done = done.context("cannot start `ubs-bench idle`")?;
    if !done.status.success() {
        bail!("{}", String::from_utf8_lossy(&done.stderr).trim());
    }
    serde_json::from_slice(&done.stdout).context("`ubs-bench idle` printed no report")
}
