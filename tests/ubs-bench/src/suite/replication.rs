//! Benchmarks T6, T9, T10 and T14: replication, resilver, snapshots and failover. They use the volume core on a local
//! cluster, without a block device.

use super::child::{Sampling, Workload, outcome_of};
use super::cluster::{Cluster, SERVERS};
use super::native::{NO_SPDK, compared};
use super::paired::{self, Pairs, Side};
use super::plan::Plan;
use super::report::{Bound, Budget, Figures, Row, iops_row};
use super::spdk::{Kind, Spdk};
use crate::outcome::{Outcome, SnapshotsOutcome};
use anyhow::{Context, Result, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

const VOLUME_BYTES: u64 = 128 << 20;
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

/// The aims for the same workloads with three replicas, relative to SPDK's mirror over three targets.
/// QD1 has none, because SPDK's client polls and ours sleeps.
const THREE_TARGETS_AIMS: [Option<f64>; 3] = [None, Some(1.15), Some(1.0)];

pub(super) const fn load(bs: &'static str, iodepth: u32, rw: &'static str) -> Workload {
    Workload { rw, bs, iodepth }
}

/// The workload of T10, and the interval between its snapshots in seconds.
const SNAPSHOT_LOAD: Workload = load("4k", 8, "randwrite");
const SNAPSHOT_EVERY: &str = "0.1";

/// The number of writes per flush, for the variant of T9 with flushes.
const FSYNC: u32 = 8;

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

/// Measures those of T6, T9, T10 and T14 that the plan selects.
pub(crate) fn run(plan: &Plan) -> Vec<Budget> {
    if !plan.wants_any(&["T6", "T9", "T10", "T14"]) {
        return Vec::new();
    }
    let cluster = Cluster::up(&plan.scratch.join("cluster"), &SERVERS).and_then(|cluster| {
        if plan.wants_any(&["T6", "T9", "T14"]) {
            cluster.create_full_volume("bench3", VOLUME_BYTES, &[])?;
        }
        Ok(cluster)
    });
    let mut budgets = Vec::new();
    let mut measure = |key, what, against, rows: &dyn Fn(&Cluster) -> Result<Vec<Row>>| {
        if plan.wants(key) {
            let cluster = cluster.as_ref().map_err(|reason| anyhow!("{reason:#}"));
            let mut budget = Budget::measured(key, what, against, cluster.and_then(rows));
            if key == "T6" && plan.spdk.is_none() {
                budget.absent.get_or_insert_with(|| NO_SPDK.into());
            }
            budgets.push(budget);
        }
    };
    let sampling = plan.sampling;
    let (what, against) = ("fan-out to 2 and 3 replicas", "its own 1 replica");
    measure("T6", what, against, &|cluster| cluster.replication(plan));
    let (what, against) = ("snapshots under load, 3 replicas", "the same load without");
    measure("T10", what, against, &|cluster| cluster.snapshots(sampling));
    let (what, against) = ("replica killed at QD32", "the configured grace");
    measure("T14", what, against, &|cluster| cluster.failover(sampling));
    let against = "md with a bitmap of 64 KiB, a raw copy";
    measure(
        "T9",
        "resilver after scattered writes",
        against,
        &|cluster| {
            if !plan.wants("T14") {
                cluster.kill_under_load(0)?;
            }
            cluster.resilver(sampling)
        },
    );
    budgets
}

/// A case of T6 that compares three replicas with SPDK.
struct MirrorCase {
    name: String,
    what: Workload,
    aim: Option<f64>,
}

/// Returns the selected cases of one comparison with SPDK.
fn mirror_cases(plan: &Plan, comparison: &str, aims: [Option<f64>; 3]) -> Vec<MirrorCase> {
    let cases = LOADS
        .into_iter()
        .zip(aims)
        .map(|((what, _), aim)| MirrorCase {
            name: format!("{}, {comparison}", what.name()),
            what,
            aim,
        });
    cases.filter(|case| plan.wants_case(&case.name)).collect()
}

impl Cluster {
    /// Measures T6.
    fn replication(&self, plan: &Plan) -> Result<Vec<Row>> {
        let mut rows = self.fan_out(plan)?;
        let Some(spdk) = &plan.spdk else {
            return Ok(rows);
        };
        let cases = mirror_cases(
            plan,
            "3 replicas / SPDK raid1 on three targets",
            THREE_TARGETS_AIMS,
        );
        rows.extend(self.compare_with_spdk(plan, spdk, &[Kind::File; 3], cases)?);
        // One polling target on memory is a single failure domain, so these cases have no aim.
        let polling = [Kind::Memory(3)];
        let cases = mirror_cases(plan, "3 replicas / SPDK raid1", [None; 3]);
        rows.extend(self.compare_with_spdk(plan, spdk, &polling, cases)?);
        let cases = mirror_cases(plan, "3 replicas on one server / SPDK raid1", [None; 3]);
        if !cases.is_empty() {
            let one = Self::up(&plan.scratch.join("one-server"), &ONE_SERVER)?;
            one.create_full_volume("bench3", VOLUME_BYTES, &["--domain", "store"])?;
            rows.extend(one.compare_with_spdk(plan, spdk, &polling, cases)?);
        }
        Ok(rows)
    }

    /// Compares two and three replicas with one.
    fn fan_out(&self, plan: &Plan) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (what, bounds) in LOADS {
            for (replicas, bounds) in ["2", "3"].into_iter().zip(bounds) {
                let name = format!("{}, {replicas} replicas", what.name());
                if !plan.wants_case(&name) {
                    continue;
                }
                if rows.is_empty() {
                    self.create_full_volume("bench1", VOLUME_BYTES, &["--replicas", "1"])?;
                    self.create_full_volume("bench2", VOLUME_BYTES, &["--replicas", "2"])?;
                }
                super::progress(&name);
                let options = what.options(plan.sampling);
                let options: Vec<&str> = options.iter().map(String::as_str).collect();
                let samples = paired::measure(plan.sampling.pairs_count, |side| match side {
                    Side::A => self.sample(&format!("bench{replicas}"), &options),
                    Side::B => self.sample("bench1", &options),
                })?;
                rows.push(compared(name, what, &samples, Some(bounds)));
            }
        }
        Ok(rows)
    }

    /// Compares three replicas with SPDK's raid1 over the three namespaces that the targets have together.
    fn compare_with_spdk(
        &self,
        plan: &Plan,
        spdk: &Spdk,
        targets: &[Kind],
        cases: Vec<MirrorCase>,
    ) -> Result<Vec<Row>> {
        if cases.is_empty() {
            return Ok(Vec::new());
        }
        let (sampling, dir) = (plan.sampling, &plan.scratch);
        let serve = |kind: &Kind| spdk.serve(*kind, dir, VOLUME_BYTES);
        let targets = targets.iter().map(serve).collect::<Result<Vec<_>>>()?;
        let compare = |MirrorCase { name, what, aim }| {
            super::progress(&name);
            let samples = paired::measure(sampling.pairs_count, |side| match side {
                Side::A => self.counted_figures("bench3", &what.options(sampling)),
                Side::B => spdk.mirror(&targets, 3 / targets.len(), dir, what, sampling),
            })?;
            Ok(iops_row(name, &samples, aim))
        };
        cases.into_iter().map(compare).collect()
    }

    /// Kills the second server under a load that flushes after every `fsync` writes.
    fn kill_under_load(&self, fsync: u32) -> Result<Outcome> {
        let kill = || self.ctl_with_dir(&["dev", "kill", "storaged2"]).map(|_| ());
        self.load_during(3.0, fsync, kill)
    }

    /// Measures T10: the duration of snapshots, and their effect on the latency of a load.
    fn snapshots(&self, sampling: Sampling) -> Result<Vec<Row>> {
        super::progress("snapshots under load");
        self.create_full_volume("snapped", VOLUME_BYTES, &[])?;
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
        let before = self.first_server_metrics()?;
        let load = std::thread::spawn(move || outcome_of(&mut command));
        let done = self.wait_for_writes_since(&before).and_then(|()| {
            // The sample begins after the ramp-up, and should contain a second of undisturbed load.
            std::thread::sleep(Duration::from_secs_f64(sampling.ramp_time + 1.0));
            meanwhile()
        });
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
        let name = "longest gap in ms, connection reset";
        rows.push(gap(name, &self.kill_under_load(0)?, GAP_MS, 1000.0));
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
            self.kill_under_load(FSYNC)?;
            rows.extend(self.restart_under_load(FSYNC)?.into_iter().map(|row| Row {
                name: format!("{}, with flushes", row.name),
                ..row
            }));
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
