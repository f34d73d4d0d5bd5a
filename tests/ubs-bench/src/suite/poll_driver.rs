//! Benchmark T22: a cluster whose storageds and clientd have `io = "poll"`, compared with one that uses io_uring.
//!
//! The load is that of T20: fio over NBD, on a volume with three replicas. Only stores on a disk use worker threads.

use super::cluster::{Cluster, REPLICAS, TIMEOUT_S, ensure_replicated};
use super::nbd::{Export, IODEPTH, attach};
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::{require_disk, require_program, require_space};
use super::report::{Bound, Budget, Figures, Row, iops_row};
use crate::outcome::float;
use anyhow::{Result, ensure};
use std::path::Path;
use std::time::Duration;

const AIM: f64 = 0.5;
const SAMPLE_S: f64 = 2.0;
/// An idle cluster on `poll` should wake no more often than one on io_uring. The margin allows for heartbeats and
/// keep-alives that fall into the interval in one cluster only.
const IDLE_RATIO_MAX: f64 = 1.25;

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = ("io = \"poll\", fio over NBD", "itself on io_uring");
    Budget::measured("T22", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    require_program("fio")?;
    let needed_bytes = 2 * REPLICAS * store_bytes(plan);
    require_space(&plan.scratch, needed_bytes)?;
    require_disk(&plan.disk, needed_bytes)?;
    let mut rows = Vec::new();
    for (medium, dir) in [("memory", &plan.scratch), ("disk", &plan.disk)] {
        let poll = Subject::start(plan, dir, "poll")?;
        let uring = Subject::start(plan, dir, "uring")?;
        if medium == "disk" {
            rows.push(idle_row(&poll, &uring, plan.quick_or(15, 60))?);
        }
        poll.export.fill()?;
        uring.export.fill()?;
        let sampling = plan.sampling_of(SAMPLE_S);
        for rw in ["randwrite", "randread"] {
            super::progress(&format!("{rw} on {medium}, with poll and with io_uring"));
            let samples = paired::measure(sampling.pairs_count, |side| {
                let subject = if side == Side::A { &poll } else { &uring };
                subject.sample(rw, sampling.runtime)
            })?;
            let name = format!("{rw} 4k QD{IODEPTH}, {medium}");
            rows.push(iops_row(name, &samples, Some(AIM)));
        }
        for Subject { cluster, .. } in [poll, uring] {
            cluster.ctl(&["volume", "detach", "nbd", "--wait", "--timeout", TIMEOUT_S])?;
        }
    }
    Ok(rows)
}

fn store_bytes(plan: &Plan) -> u64 {
    plan.quick_or(256 << 20, 512 << 20)
}

/// A cluster on one driver, and its attached volume.
struct Subject {
    cluster: Cluster,
    export: Export,
}

impl Subject {
    fn start(plan: &Plan, dir: &Path, io: &str) -> Result<Self> {
        let shape = ["--metads", "1", "--storageds", "3"];
        let mut cluster = Cluster::with_stores_of(store_bytes(plan), &dir.join(io), &shape)?;
        cluster.restart_with(&format!("io = \"{io}\""), store_bytes(plan), &shape)?;
        let export = attach(&cluster, plan.quick_or(32 << 20, 256 << 20))?;
        for pid in export.pids() {
            let uses_uring = has_ring(pid)?;
            ensure!(
                uses_uring == (io == "uring"),
                "process {pid} ignores io = \"{io}\""
            );
        }
        Ok(Self { cluster, export })
    }

    fn sample(&self, rw: &str, seconds: f64) -> Result<Figures> {
        let before = self.cluster.wait_until_idle()?;
        let (figures, ios) = self.export.sample(rw, seconds)?;
        let work = self.cluster.wait_until_idle()?.since(&before);
        if rw == "randwrite" {
            ensure_replicated(&work, ios.saturating_sub(IODEPTH) * 4096)?;
        }
        Ok(figures)
    }

    fn wakeups(&self) -> Result<u64> {
        self.export.pids().map(crate::cpu::voluntary_switches).sum()
    }
}

/// Returns whether a process has an io_uring open.
fn has_ring(pid: u32) -> Result<bool> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))?;
    // A descriptor may be closed while the directory is read.
    let mut targets = descriptors.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    Ok(targets.any(|target| target.as_os_str() == "anon_inode:[io_uring]"))
}

/// Counts the wake-ups of all threads of the storageds and of clientd, in both clusters during the same interval.
fn idle_row(poll: &Subject, uring: &Subject, seconds: u64) -> Result<Row> {
    super::progress("idle, with poll and with io_uring");
    poll.cluster.wait_until_idle()?;
    uring.cluster.wait_until_idle()?;
    let before = [poll.wakeups()?, uring.wakeups()?];
    std::thread::sleep(Duration::from_secs(seconds));
    let after = [poll.wakeups()?, uring.wakeups()?];
    let [ours, peer] = [0, 1].map(|n| float(after[n].saturating_sub(before[n])) / float(seconds));
    Ok(Row {
        ours: Some(Figures::from([("value", ours)])),
        peer: Some(Figures::from([("value", peer)])),
        ratio: paired::ratio(&[ours], &[peer]),
        bound: Bound::AtMost,
        ..Row::new(
            "idle wake-ups per second, 4 daemons",
            Some(IDLE_RATIO_MAX),
            None,
        )
    })
}
