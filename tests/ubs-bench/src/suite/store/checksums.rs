//! Benchmark S5: measures the cost of verifying checksums on every read and updating them on every write. It is
//! measured over the network, and in the store alone, where the checksum is the first and only code to touch the data.

use super::fixture::{self, Access, Rate, StoreFixture};
use super::rows::{cpu_row, iops_row};
use super::workload::{GIB, RandomBlocks, SLICE, SLICE_BLOCKS};
use crate::serve::Backing;
use crate::suite::child::{Sampling, Server, Workload};
use crate::suite::native::compared;
use crate::suite::paired::{self, Pairs, Side, median};
use crate::suite::progress;
use crate::suite::report::{Budget, Row};
use anyhow::{Result, bail};
use std::path::Path;
use std::time::Duration;

/// The aim and the floor for a client's throughput with checksums, relative to that without (ADR 0019).
const BOUNDS: (f64, f64) = (0.95, 0.85);

/// The aim and the floor for the store's extra CPU time per 4 KiB request, in microseconds (ADR 0019).
const BOUNDS_US: (f64, f64) = (0.5, 1.0);

pub(super) fn measure(dir: &Path, quick: bool) -> Result<Budget> {
    let mut rows = served(dir, quick)?;
    rows.extend(alone(dir, quick)?);
    let against = "the same without checksums";
    Ok(Budget::of("S5", "checksums of blocks", against, rows))
}

/// Measures throughput over the network.
fn served(dir: &Path, quick: bool) -> Result<Vec<Row>> {
    let (pairs_count, runtime) = if quick { (4, 0.3) } else { (10, 1.0) };
    let sampling = Sampling {
        pairs_count,
        runtime,
        ramp_time: 0.1,
    };
    let with = Server::start(Backing::Store, dir, GIB / 4, 0)?;
    let without = Server::start(Backing::Unchecked, dir, GIB / 4, 0)?;
    with.at().fill(&[])?;
    without.at().fill(&[])?;
    let loads = [1, 32].into_iter().flat_map(|iodepth| {
        ["randread", "randwrite"].map(|rw| Workload {
            rw,
            bs: "4k",
            iodepth,
        })
    });
    let row = |what: Workload| {
        progress(&format!("{} with and without checksums", what.name()));
        let found = paired::measure(pairs_count, |side| match side {
            Side::A => with.sample(what, sampling, &[]),
            Side::B => without.sample(what, sampling, &[]),
        })?;
        Ok(compared(what.name(), what, &found, Some(BOUNDS)))
    };
    loads.map(row).collect()
}

/// Makes a row compare the extra CPU time per request with its bounds. It is not used at QD1, where most of the CPU
/// time is spent going to sleep.
fn with_aim(row: Row, found: &Pairs<Rate>) -> Row {
    let pairs = found.a.iter().zip(&found.b);
    let more: Vec<f64> = pairs
        .map(|(with, without)| with.cpu_us - without.cpu_us)
        .collect();
    Row {
        name: format!("{}, judged by the difference", row.name),
        checked_value: median(&more),
        aim: Some(BOUNDS_US.0),
        floor: Some(BOUNDS_US.1),
        ..row
    }
}

/// Measures throughput and CPU time without a network.
fn alone(dir: &Path, quick: bool) -> Result<Vec<Row>> {
    let (pairs, time) = if quick { (4, 300) } else { (10, 1000) };
    let time = Duration::from_millis(time);
    let mut fixtures = Vec::new();
    for (name, on) in [("on", true), ("off", false)] {
        let path = dir.join(name);
        fixture::prepare_with(&path, 2 * GIB, on, None)?;
        let (mut fixture, _) = StoreFixture::open(&path)?;
        fixture.create(SLICE, SLICE_BLOCKS)?;
        fixture.write(SLICE, (0..SLICE_BLOCKS / 32).map(|i| i * 32), 32)?;
        fixtures.push(fixture);
    }
    let mut rows = Vec::new();
    for (access, depth) in [
        (Access::Read, 1),
        (Access::Read, 32),
        (Access::Overwrite, 1),
        (Access::Overwrite, 32),
    ] {
        let what = match access {
            Access::Read => "randread",
            Access::Overwrite | Access::FlushedOverwrite => "overwrites",
        };
        let name = format!("store alone, {what} 4k QD{depth}");
        progress(&name);
        let mut random_blocks = RandomBlocks(17);
        let found = paired::measure(pairs, |side| {
            let fixture = &mut fixtures[usize::from(side == Side::B)];
            fixture.run(SLICE, access, depth, time, || {
                random_blocks.next(SLICE_BLOCKS)
            })
        })?;
        rows.push(iops_row(name.clone(), &found));
        let row = cpu_row(format!("{name}: processor µs for each"), &found);
        rows.push(if depth > 1 {
            with_aim(row, &found)
        } else {
            row
        });
    }
    if fixtures[0].store().counters().core.blocks_verified == 0 {
        bail!("nothing was verified");
    }
    for (fixture, name) in fixtures.into_iter().zip(["on", "off"]) {
        fixture.stop()?;
        std::fs::remove_file(dir.join(name))?;
    }
    Ok(rows)
}
