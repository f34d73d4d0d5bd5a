//! The benchmarks that need a local cluster but no VM: replication, snapshots, failover and resilver. They use the
//! volume core without a block device.

use super::child::{Sampling, Workload, outcome_of, processors};
use super::native::{compared, rates};
use super::paired::{self, Pairs, Side};
use super::report::{Bound, Budget, Figures, Row};
use super::spdk::{Kind, Spdk};
use crate::outcome::{Outcome, SnapshotsOutcome};
use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The size of each store. It holds four volumes of size [`VOLUME`], and T10's snapshots of one until they are merged.
const STORE_BYTES: u64 = 2 << 30;
const VOLUME: &str = "128MiB";
/// The target for the IO pause after a replica's connection breaks: the grace period plus a margin.
const GAP_MS: f64 = 300.0 + 50.0;
/// The target for the IO pause when a replica stops responding: the timeout for slow writes plus the same margin.
const UNRESPONSIVE_GAP_MS: f64 = 3000.0 + 50.0;

/// The workloads of T6, with aim and floor for two and for three replicas.
const LOADS: [(Workload, [(f64, f64); 2]); 3] = [
    (load("4k", 1, "randwrite"), [(0.75, 0.6), (0.65, 0.45)]),
    (load("4k", 32, "randwrite"), [(0.60, 0.55), (0.42, 0.34)]),
    (load("128k", 16, "write"), [(0.5, 0.45), (0.35, 0.30)]),
];

const fn load(bs: &'static str, iodepth: u32, rw: &'static str) -> Workload {
    Workload { rw, bs, iodepth }
}

/// The workload of T10, and the interval between its snapshots in seconds.
const SNAPSHOT_LOAD: Workload = load("4k", 8, "randwrite");
const SNAPSHOT_EVERY: &str = "0.1";

/// The number of writes per flush, for the variant of T9 with flushes.
const FSYNC: u32 = 8;

/// The `ubsctl dev up` options for the cluster of T5, T6, T9, T10 and T14.
pub(super) const SERVERS: [&str; 5] = ["--metads", "1", "--storageds", "3", "--no-clientd"];

/// One server with three stores, which matches SPDK's mirror over three namespaces of one target.
const ONE_SERVER: [&str; 7] = [
    "--metads",
    "1",
    "--storageds",
    "1",
    "--stores",
    "3",
    "--no-clientd",
];

/// Measures T6, T9, T10 and T14. A benchmark that fails is reported as absent, with the reason.
pub(crate) fn run(sampling: Sampling, scratch: &Path, spdk: Option<&Spdk>) -> Vec<Budget> {
    let (fan_out, killed) = ("fan-out to 2 and 3 replicas", "replica killed at QD32");
    let (itself, deadline) = ("its own 1 replica", "the configured grace");
    let resilver = "resilver after scattered writes";
    let (snapshots, without) = ("snapshots under load, 3 replicas", "the same load without");
    let md = "md with a bitmap of 64 KiB, a raw copy";
    let measured = Cluster::up(&scratch.join("cluster"), &SERVERS).and_then(|cluster| {
        cluster.make_volumes()?;
        let mut fan_out = cluster.fan_out(sampling)?;
        if let Some(spdk) = spdk {
            let target = spdk.serve(Kind::Memory(3), scratch, 128 << 20)?;
            let mirror = |load: Workload| spdk.mirror(&target, 3, scratch, load, sampling);
            fan_out.extend(cluster.compare_with_spdk(&mirror, "3 replicas", sampling)?);
            let one = Cluster::up(&scratch.join("one-server"), &ONE_SERVER)?;
            one.make_volume("bench3", &["--replicas", "3", "--domain", "store"])?;
            fan_out.extend(one.compare_with_spdk(&mirror, "3 replicas on one server", sampling)?);
        }
        let snapshots = cluster.snapshots(sampling);
        let lost = cluster.failover(sampling);
        Ok((fan_out, snapshots, lost, cluster.resilver(sampling)))
    });
    let budget = |key, what, against, found: Result<Vec<Row>>| match found {
        Ok(rows) => Budget::of(key, what, against, rows),
        Err(reason) => Budget::absent(key, what, against, &format!("{reason:#}")),
    };
    match measured {
        Ok((t6, t10, t14, t9)) => vec![
            budget("T6", fan_out, itself, Ok(t6)),
            budget("T10", snapshots, without, t10),
            budget("T14", killed, deadline, t14),
            budget("T9", resilver, md, t9),
        ],
        Err(reason) => {
            let reason = format!("{reason:#}");
            vec![
                Budget::absent("T6", fan_out, itself, &reason),
                Budget::absent("T10", snapshots, without, &reason),
                Budget::absent("T14", killed, deadline, &reason),
                Budget::absent("T9", resilver, md, &reason),
            ]
        }
    }
}

/// A local cluster whose daemons are pinned to the target CPU.
pub(super) struct Cluster {
    ubsctl: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) metad: String,
    storageds: Vec<String>,
}

impl Cluster {
    /// Starts a cluster in `dir`. Dropping the result stops the daemons and deletes their data.
    pub(super) fn up(dir: &Path, shape: &[&str]) -> Result<Self> {
        Self::with_stores_of(STORE_BYTES, dir, shape)
    }

    pub(super) fn with_stores_of(store_bytes: u64, dir: &Path, shape: &[&str]) -> Result<Self> {
        super::progress(&format!("a cluster: {}", shape.join(" ")));
        let ubsctl = std::env::current_exe()?.with_file_name("ubsctl");
        if !ubsctl.exists() {
            bail!("{} is not built", ubsctl.display());
        }
        let mut cluster = Self {
            ubsctl,
            dir: dir.to_owned(),
            metad: String::new(),
            storageds: Vec::new(),
        };
        let size = store_bytes.to_string();
        let options = ["--store-bytes", &size, "--timeout", "60"];
        let up = [&["dev", "up"], shape, &options[..]].concat();
        // The daemons inherit the CPU affinity that this process has when it starts them.
        crate::cpu::pinned(processors().0, || cluster.ctl_with_dir(&up))??;
        cluster.metad = members(&cluster.daemons()?, "metad", "address").join(",");
        cluster.storageds = members(&cluster.daemons()?, "storaged", "pid");
        Ok(cluster)
    }

    /// Creates and fills a volume each with one, two and three replicas.
    fn make_volumes(&self) -> Result<()> {
        for replicas in ["1", "2", "3"] {
            self.make_volume(&format!("bench{replicas}"), &["--replicas", replicas])?;
        }
        Ok(())
    }

    fn make_volume(&self, name: &str, options: &[&str]) -> Result<()> {
        let create = ["volume", "create", name, "--size", VOLUME, "--wait"];
        self.ctl(&[&create[..], options].concat())?;
        let fill = ["--rw", "write", "--bs", "128k", "--iodepth", "16", "--once"];
        self.sample(name, &fill).map(|_| ())
    }

    /// Returns every daemon as NAME=PID.
    pub(super) fn processes(&self) -> Result<Vec<String>> {
        let status = self.daemons()?;
        let items = status["items"].as_array().map_or(&[][..], Vec::as_slice);
        items
            .iter()
            .map(|item| {
                let name = item["name"].as_str().context("a daemon without a name")?;
                let pid = item["pid"].as_u64().context("a daemon that does not run")?;
                Ok(format!("{name}={pid}"))
            })
            .collect()
    }

    pub(super) fn ctl(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.ubsctl);
        command.args(words).stdin(Stdio::null());
        if !self.metad.is_empty() {
            command.env("UBS_METAD", &self.metad);
        }
        let done = command.output().context("cannot start ubsctl")?;
        if !done.status.success() {
            let message = String::from_utf8_lossy(&done.stderr).into_owned();
            bail!("ubsctl {}: {}", words.join(" "), message.trim());
        }
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    pub(super) fn ctl_with_dir(&self, words: &[&str]) -> Result<String> {
        let dir = self.dir.to_str().context("the path is not valid UTF-8")?;
        self.ctl(&[words, &["--dir", dir]].concat())
    }

    pub(super) fn daemons(&self) -> Result<Value> {
        let text = self.ctl_with_dir(&["dev", "status", "-o", "json"])?;
        serde_json::from_str(&text).context("ubsctl's JSON")
    }

    pub(super) fn command(&self, volume: &str, options: &[&str]) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "volume",
            "--metad",
            &self.metad,
            "--volume",
            volume,
            "--json",
        ]);
        command.args(["--cpu", &processors().1.to_string()]);
        command.args(options);
        Ok(command)
    }

    pub(super) fn sample(&self, volume: &str, options: &[&str]) -> Result<Outcome> {
        let mut command = self.command(volume, options)?;
        for pid in &self.storageds {
            command.args(["--peer-pid", pid]);
        }
        outcome_of(&mut command)
    }

    fn fan_out(&self, sampling: Sampling) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (what, bounds) in LOADS {
            for (replicas, bounds) in ["2", "3"].into_iter().zip(bounds) {
                let name = format!("{}, {replicas} replicas", what.name());
                super::progress(&name);
                let options = what.options(sampling);
                let options: Vec<&str> = options.iter().map(String::as_str).collect();
                let samples = paired::measure(sampling.pairs_count, |side| match side {
                    Side::A => self.sample(&format!("bench{replicas}"), &options),
                    Side::B => self.sample("bench1", &options),
                })?;
                rows.push(compared(name, what, &samples, Some(bounds)));
            }
        }
        Ok(rows)
    }

    /// Compares three replicas with SPDK's raid1 over three in-memory namespaces of a polling target.
    fn compare_with_spdk(
        &self,
        mirror: &dyn Fn(Workload) -> Result<f64>,
        what_ours: &str,
        sampling: Sampling,
    ) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (what, _) in LOADS {
            let name = format!("{}, {what_ours} / SPDK raid1", what.name());
            super::progress(&name);
            let options = what.options(sampling);
            let options: Vec<&str> = options.iter().map(String::as_str).collect();
            let samples = paired::measure(sampling.pairs_count, |side| match side {
                Side::A => self.sample("bench3", &options).map(|found| found.iops),
                Side::B => mirror(what),
            })?;
            rows.push(rates(name, &samples, (1.0, 0.7)));
        }
        Ok(rows)
    }

    /// Measures T10: the duration of snapshots, and their effect on the latency of a load.
    fn snapshots(&self, sampling: Sampling) -> Result<Vec<Row>> {
        super::progress("snapshots under load");
        self.make_volume("snapped", &["--replicas", "3"])?;
        let longer = Sampling {
            runtime: sampling.runtime * 4.0,
            ..sampling
        };
        let options = SNAPSHOT_LOAD.options(longer);
        let plain: Vec<&str> = options.iter().map(String::as_str).collect();
        let snapped = [&plain[..], &["--snapshot-every", SNAPSHOT_EVERY]].concat();
        let samples = paired::measure(sampling.pairs_count, |side| match side {
            Side::A => self.sample("snapped", &snapped),
            Side::B => self.sample("snapped", &plain),
        })?;
        snapshot_rows(&samples)
    }

    /// Runs a load on the volume with three replicas for `runtime` seconds, with a flush after every `fsync` writes.
    /// Calls `meanwhile` after the ramp-up.
    fn load_during(
        &self,
        runtime: f64,
        fsync: u32,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<Outcome> {
        let sampling = Sampling {
            runtime,
            ramp_time: 0.3,
            pairs_count: 1,
        };
        let mut options = load("4k", 32, "randwrite").options(sampling);
        options.extend(["--fsync".into(), fsync.to_string()]);
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let mut command = self.command("bench3", &options)?;
        let load = std::thread::spawn(move || outcome_of(&mut command));
        std::thread::sleep(Duration::from_secs_f64(sampling.ramp_time + 1.2));
        let done = meanwhile();
        let Ok(outcome) = load.join() else {
            bail!("the load's thread panicked")
        };
        done.and(outcome)
    }

    /// Measures T14: the longest IO pause under load when a server stops responding, and when one is killed. Leaves the
    /// second server stopped.
    fn failover(&self, sampling: Sampling) -> Result<Vec<Row>> {
        let gap = |name, outcome: &Outcome, aim, floor| Row {
            ours: Some(Figures::from([("value", outcome.longest_gap_ms)])),
            checked_value: Some(outcome.longest_gap_ms),
            bound: Bound::AtMost,
            ..Row::new(name, Some(aim), Some(floor))
        };
        let mut rows = Vec::new();
        if sampling.pairs_count > 1 {
            super::progress("a storage server stops responding");
            let third: i32 = self.storageds[2].parse().context("a process id")?;
            let third = Pid::from_raw(third).context("a process id")?;
            let silent = self.load_during(8.0, 0, || Ok(kill_process(third, Signal::STOP)?));
            kill_process(third, Signal::CONT)?;
            let name = "longest gap in ms, server silent";
            rows.push(gap(
                name,
                &silent?,
                UNRESPONSIVE_GAP_MS,
                UNRESPONSIVE_GAP_MS + 450.0,
            ));
            self.wait_for_resilver()?;
        }
        super::progress("a storage server is killed");
        let kill = || self.ctl_with_dir(&["dev", "kill", "storaged2"]).map(|_| ());
        let name = "longest gap in ms, connection reset";
        rows.push(gap(name, &self.load_during(3.0, 0, kill)?, GAP_MS, 1000.0));
        Ok(rows)
    }

    /// Attaches the volume again and reads for three seconds, which gives stale replicas time to resilver.
    fn wait_for_resilver(&self) -> Result<()> {
        let options = ["--rw", "randread", "--runtime", "3"];
        self.sample("bench3", &options).map(|_| ())
    }

    /// Measures T9: the resilver under load after the killed server restarts. Except in a quick run, repeats it under a
    /// load with flushes.
    fn resilver(&self, sampling: Sampling) -> Result<Vec<Row>> {
        super::progress("the storage server restarts");
        let mut rows = self.restart_under_load(0)?;
        if sampling.pairs_count > 1 {
            super::progress("the same with flushes");
            let kill = || self.ctl_with_dir(&["dev", "kill", "storaged2"]).map(|_| ());
            let found = self.load_during(3.0, FSYNC, kill);
            match found.and_then(|_| self.restart_under_load(FSYNC)) {
                Ok(flushed) => rows.extend(flushed.into_iter().map(|row| Row {
                    name: format!("{}, with flushes", row.name),
                    ..row
                })),
                Err(reason) => super::progress(&format!("not measured: {reason:#}")),
            }
        }
        Ok(rows)
    }

    fn restart_under_load(&self, fsync: u32) -> Result<Vec<Row>> {
        let restart = || {
            self.ctl_with_dir(&["dev", "start", "storaged2"])
                .map(|_| ())
        };
        // The interval between attempts to reconnect backs off to 5 s.
        let outcome = self.load_during(12.0, fsync, restart)?;
        let Some(found) = outcome.resilver else {
            bail!("the restarted server was not in sync again in time");
        };
        let row = |name: &str, value: f64, bound, (aim, floor)| Row {
            ours: Some(Figures::from([("value", value)])),
            checked_value: Some(value),
            bound,
            ..Row::new(name, Some(aim), Some(floor))
        };
        Ok(vec![
            row(
                "bytes moved / bytes missed",
                ratio_of(found.bytes_moved, found.bytes_missed),
                Bound::AtMost,
                (1.05, 1.1),
            ),
            row(
                "foreground IOPS during / after",
                found.iops_during / found.iops_after,
                Bound::AtLeast,
                (0.7, 0.5),
            ),
            row(
                "foreground p99 during / after",
                found.p99_us_during / found.p99_us_after,
                Bound::AtMost,
                (2.0, 4.0),
            ),
        ])
    }
}

/// Builds the rows of T10. Each figure is the median of the samples.
fn snapshot_rows(samples: &Pairs<Outcome>) -> Result<Vec<Row>> {
    let found: Option<Vec<SnapshotsOutcome>> = samples.a.iter().map(|o| o.snapshots).collect();
    let found = found.context("no snapshot was completed in time")?;
    let middle = |of: &dyn Fn(&SnapshotsOutcome) -> f64| {
        paired::median(&found.iter().map(of).collect::<Vec<_>>())
    };
    let writes = |outcome: &Outcome| outcome.write_us.unwrap_or_default();
    let p99s: Vec<f64> = samples.b.iter().map(|o| writes(o).p99).collect();
    let p99_9s: Vec<f64> = samples.b.iter().map(|o| writes(o).p99_9).collect();
    let row = |name: &str, value: Option<f64>, bounds: Option<(f64, f64)>| Row {
        ours: value.map(|value| Figures::from([("value", value)])),
        checked_value: value.filter(|_| bounds.is_some()),
        bound: Bound::AtMost,
        ..Row::new(
            name,
            bounds.map(|(aim, _)| aim),
            bounds.map(|(_, floor)| floor),
        )
    };
    let (took, p99) = (middle(&|s| s.p50_ms), middle(&|s| s.p99_us_during));
    let stall = middle(&|s| s.max_us_during);
    let over = |us: Option<f64>, of: &[f64]| Some(us? / paired::median(of).filter(|us| *us > 0.0)?);
    let (slower, stalls) = (over(p99, &p99s), over(stall, &p99_9s));
    Ok(vec![
        row("ms until every store has it", took, Some((5.0, 20.0))),
        row("p99 in µs while one is made", p99, None),
        row("that / p99 without", slower, Some((2.0, 4.0))),
        row(
            "longest meanwhile / p99.9 without",
            stalls,
            Some((2.0, 8.0)),
        ),
    ])
}

fn ratio_of(a: u64, b: u64) -> f64 {
    crate::outcome::float(a) / crate::outcome::float(b.max(1))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(reason) = self.ctl_with_dir(&["dev", "down", "--wipe"]) {
            eprintln!("ubs-bench: {reason:#}");
        }
    }
}

/// Returns `field`, as text, for each daemon that runs `program`.
fn members(status: &Value, program: &str, field: &str) -> Vec<String> {
    let items = status["items"].as_array().map_or(&[][..], Vec::as_slice);
    let ours = items.iter().filter(|item| item["program"] == program);
    ours.map(|item| {
        let value = &item[field];
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    })
    .collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn daemons_are_found_by_their_program() {
        let status = serde_json::json!({"items": [
            {"name": "metad1", "program": "metad", "pid": 7, "address": "127.0.0.1:1"},
            {"name": "storaged1", "program": "storaged", "pid": 8, "address": "127.0.0.1:2"},
        ]});
        assert_eq!(members(&status, "metad", "address"), ["127.0.0.1:1"]);
        assert_eq!(members(&status, "storaged", "pid"), ["8"]);
        assert!(members(&Value::Null, "metad", "pid").is_empty());
    }
}
