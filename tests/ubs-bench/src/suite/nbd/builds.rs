//! Benchmark T29: the IOPS, the CPU time and the disk writes of two builds, whose clusters run side by side.

use super::fixture::{Fixture, Layout};
use crate::outcome::float;
use crate::suite::cluster::REPLICAS;
use crate::suite::paired::{self, ratio};
use crate::suite::plan::Plan;
use crate::suite::prerequisites::require_space;
use crate::suite::progress::progress;
use crate::suite::report::{Budget, Figures, Row, iops_row};
use anyhow::{Context, Result};
use std::time::Duration;

/// Each sample of first writes has a new region of this size.
const REGION_BYTES: u64 = 64 << 20;
/// A store journals the checksums of a write within this time.
const JOURNAL_DELAY: Duration = Duration::from_secs(1);

struct Case {
    name: String,
    rw: &'static str,
    iodepth: u32,
    flushes: bool,
    /// The offset of the first region, if the load consists of first writes.
    unwritten: Option<u64>,
}

pub(super) fn run(plan: &Plan) -> Budget {
    Budget::measured("T29", "two builds", "the build in --baseline", rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let data_bytes = plan.quick_or(32 << 20, 1 << 30);
    let regions_bytes = REGION_BYTES * plan.sampling.pairs_count as u64;
    let used_bytes = data_bytes + 2 * regions_bytes;
    require_space(&plan.disk, 2 * REPLICAS * used_bytes + (1 << 30))?;
    let volume_bytes = used_bytes.max(3 << 30);
    let layout = Layout {
        replicas: REPLICAS,
        store_bytes: (volume_bytes / 3 * 4).next_multiple_of(1 << 30),
        volume_bytes,
        data_bytes,
    };
    let (programs, baseline) = (&plan.options.programs, &plan.options.baseline);
    Fixture::with(
        baseline.as_deref(),
        &plan.disk.join("old"),
        &layout,
        |old| {
            Fixture::with(
                programs.as_deref(),
                &plan.disk.join("new"),
                &layout,
                |new| {
                    old.fill()?;
                    new.fill()?;
                    let mut rows = Vec::new();
                    for case in cases(data_bytes, regions_bytes) {
                        rows.extend(compare(plan, [new, old], &case)?);
                    }
                    Ok(rows)
                },
            )
        },
    )
}

fn cases(data_bytes: u64, regions_bytes: u64) -> [Case; 8] {
    let (first, second) = (Some(data_bytes), Some(data_bytes + regions_bytes));
    [
        ("overwrites", "randwrite", 1, false, None),
        ("overwrites", "randwrite", 32, false, None),
        ("flushed overwrites", "randwrite", 1, true, None),
        ("flushed overwrites", "randwrite", 32, true, None),
        ("reads", "randread", 1, false, None),
        ("reads", "randread", 32, false, None),
        ("first writes", "randwrite", 32, false, first),
        ("flushed first writes", "randwrite", 1, true, second),
    ]
    .map(|(title, rw, iodepth, flushes, unwritten)| Case {
        name: format!("{title} QD{iodepth}"),
        rw,
        iodepth,
        flushes,
        unwritten,
    })
}

impl Case {
    /// Returns fio's options for a sample, separated by spaces.
    fn options(&self, seconds: u8, sample: u64) -> String {
        let (rw, iodepth, fsync) = (self.rw, self.iodepth, u8::from(self.flushes));
        let extent = match self.unwritten.map(|start| start + sample * REGION_BYTES) {
            Some(offset) => format!("--offset={offset} --size={REGION_BYTES}"),
            None => "--time_based".to_owned(),
        };
        format!("--rw={rw} --iodepth={iodepth} --fsync={fsync} --runtime={seconds} {extent}")
    }
}

/// Measures a case on both clusters. The second one is the baseline.
fn compare(plan: &Plan, sides: [&Fixture; 2], case: &Case) -> Result<Vec<Row>> {
    progress(&case.name);
    let before = [usage(sides[0])?, usage(sides[1])?];
    let (mut taken, mut requests) = ([0; 2], [0; 2]);
    let samples = paired::measure(plan.sampling.pairs_count, |side| {
        let side = side as usize;
        let options = case.options(plan.options.seconds, taken[side]);
        let result = sides[side].fio(&options.split(' ').collect::<Vec<_>>())?;
        taken[side] += 1;
        requests[side] += result.ios;
        anyhow::Ok(result.figures(1))
    })?;
    std::thread::sleep(JOURNAL_DELAY);
    let after = [usage(sides[0])?, usage(sides[1])?];
    sides.into_iter().try_for_each(Fixture::ensure_in_sync)?;
    let cost = |what: &str, of: fn(&Usage) -> u64| {
        let [ours, peer] = [0, 1]
            .map(|n| float(of(&after[n]).saturating_sub(of(&before[n]))) / float(requests[n]));
        Row {
            peer: Some(Figures::from([("value", peer)])),
            ratio: ratio(&[ours], &[peer]),
            ..Row::at_most(format!("{}: {what} per request", case.name), ours, None)
        }
    };
    let mut rows = vec![
        iops_row(&case.name, &samples, None),
        cost("CPU µs", |it| it.cpu_us),
    ];
    let written = cost("disk bytes", |it| it.written_bytes);
    // The kernel does not count writes to tmpfs.
    if case.rw == "randwrite" && written.ratio.is_some() {
        rows.push(written);
    }
    Ok(rows)
}

/// The resources that clientd and the servers have used, according to the kernel. It includes threads that have ended.
#[derive(Default)]
struct Usage {
    cpu_us: u64,
    written_bytes: u64,
}

fn usage(fixture: &Fixture) -> Result<Usage> {
    let mut sum = Usage::default();
    for pid in fixture.pids(&["clientd", "storaged"])? {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The user and the system time, in hundredths of a second.
        for ticks in stat.split(' ').skip(13).take(2) {
            sum.cpu_us += ticks.parse::<u64>()? * 10_000;
        }
        let path = format!("/proc/{pid}/io");
        let io = std::fs::read_to_string(&path).with_context(|| path.clone())?;
        let bytes = io.lines().find_map(|it| it.strip_prefix("write_bytes: "));
        let bytes = bytes.with_context(|| format!("{path} has no write_bytes"))?;
        sum.written_bytes += bytes.parse::<u64>()?;
    }
    Ok(sum)
}
