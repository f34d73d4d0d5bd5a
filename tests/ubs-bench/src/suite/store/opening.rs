//! Benchmarks S4 and T21: the time to open a store, and the memory that its extent map needs. Each store is opened by a
//! new process, because reused memory would hide the real usage.

use super::fixture::{self, StoreFixture};
use super::rows::value;
use super::workload::{BLOCK, GIB, RandomBlocks, SLICE, SNAPSHOTS, WRITES_BETWEEN};
use crate::outcome::float;
use crate::suite::prerequisites::{memory_bytes, require_space};
use crate::suite::progress;
use crate::suite::report::{Bound, Budget, Row};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use rustix::fs::FallocateFlags;
use serde::{Deserialize, Serialize};
use shardmap::units::{EXTENT_BLOCKS, EXTENT_BYTES};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use store::{Stamp, StoreOp};

/// The bytes that are written before the data is punched out of the file.
const CHUNK: u64 = GIB / 2;
/// The number of times that each store is opened. The fastest time is used, because noise can only add to it.
const OPENS: usize = 20;
/// The journal size for the stores whose map is measured. It is small enough not to affect the result.
const JOURNAL_BYTES: u64 = 1 << 20;
/// The journal size for the store whose journal scan is measured.
const JOURNAL_READ_BYTES: u64 = 32 << 20;
const JOURNAL_LARGE_BYTES: u64 = 256 << 20;

/// The memory per TB that release 0.2 needs for a full store, and for the same store after many snapshots, in MB.
const MEMORY_BASELINE_MB: [f64; 2] = [71.0, 137.0];
/// The factor by which later releases may exceed that.
const MEMORY_GROWTH_MAX: f64 = 1.25;

/// The costs of a store with a fully written slice, and of the same store after many snapshots with scattered writes.
struct Costs {
    blank: Opened,
    full: OpenCost,
    snapshots: u32,
    many: OpenCost,
}

fn costs(dir: &Path, quick: bool) -> Result<Costs> {
    let (size, snapshots) = if quick {
        (4 * GIB, SNAPSHOTS / 10)
    } else {
        (16 * GIB, SNAPSHOTS)
    };
    progress(&format!("opening {} GiB of extents", size / GIB));
    let path = dir.join("opening");
    fixture::prepare_with(&path, GIB, true, Some(JOURNAL_BYTES))?;
    let blank = opened(&path)?;
    std::fs::remove_file(&path)?;

    let device = size + size / 2 + GIB;
    fixture::prepare_with(&path, device, true, Some(JOURNAL_BYTES))?;
    fill(&path, size)?;
    let full = OpenCost::new(&opened(&path)?, &blank, float(size))?;
    progress(&format!("opening the same after {snapshots} snapshots"));
    let all = float(size + scatter(&path, size, snapshots)?);
    let many = OpenCost::new(&opened(&path)?, &blank, all)?;
    std::fs::remove_file(&path)?;
    Ok(Costs {
        blank,
        full,
        snapshots,
        many,
    })
}

/// Measures T21, which compares the memory figures of S4 with those of release 0.2.
pub(crate) fn memory(dir: &Path, quick: bool) -> Budget {
    let found = require_space(dir, 2 * GIB).and_then(|()| costs(dir, quick));
    let rows = found.map(|costs| {
        let after = format!("MB per TB after {} snapshots", costs.snapshots);
        let cases = [("MB per TB".to_owned(), costs.full), (after, costs.many)];
        let row = |((name, cost), baseline): ((String, OpenCost), f64)| Row {
            peer: value(baseline),
            ..Row::at_most(name, cost.mb_per_tb(), Some(baseline * MEMORY_GROWTH_MAX))
        };
        cases.into_iter().zip(MEMORY_BASELINE_MB).map(row).collect()
    });
    Budget::measured("T21", "memory of a full store", "release 0.2", rows)
}

/// Measures S4.
pub(super) fn measure(dir: &Path, quick: bool) -> Result<Budget> {
    let Costs {
        blank,
        full,
        snapshots,
        many,
    } = costs(dir, quick)?;
    let journal_s = journal_seconds(dir, &blank)?;
    let row = |name: String, found: f64, aim: Option<f64>| Row {
        ours: value(found),
        checked_value: aim.map(|_| found),
        bound: Bound::AtMost,
        ..Row::new(name, aim, aim)
    };
    let time = |found: &OpenCost| found.seconds / found.mapped_bytes * 1e13 + journal_s;
    let after = format!("after {snapshots} snapshots");
    let later_bytes =
        (many.map_bytes - full.map_bytes) / ((many.mapped_bytes - full.mapped_bytes) / 65_536.0);
    Ok(Budget::of(
        "S4",
        "a full store",
        "the budgets",
        vec![
            row(
                "memory of the map, MB per TB".into(),
                full.mb_per_tb(),
                Some(80.0),
            ),
            row(
                "time to open, s per 10 TB (clean)".into(),
                time(&full),
                Some(5.0),
            ),
            row("of these for the journal".into(), journal_s, None),
            row(format!("MB per TB {after}"), many.mb_per_tb(), Some(160.0)),
            row(format!("s per 10 TB {after}"), time(&many), Some(5.0)),
            row(
                "bytes of memory per extent of these".into(),
                later_bytes,
                Some(32.0),
            ),
        ],
    ))
}

/// The time and memory that a store needs in addition to those of an empty store.
struct OpenCost {
    seconds: f64,
    map_bytes: f64,
    /// The size of the mapped extents. Packing does not change it, so the figures of all releases are for the same data.
    mapped_bytes: f64,
}

impl OpenCost {
    fn mb_per_tb(&self) -> f64 {
        self.map_bytes / self.mapped_bytes * 1e6
    }

    fn new(opened: &Opened, blank: &Opened, mapped_bytes: f64) -> Result<Self> {
        let map_bytes = opened.resident_bytes.saturating_sub(blank.resident_bytes);
        ensure!(
            map_bytes > 0,
            "a full store used no more memory than a blank one"
        );
        Ok(Self {
            seconds: (opened.seconds - blank.seconds).max(0.0),
            map_bytes: float(map_bytes),
            mapped_bytes,
        })
    }
}

/// Cycles the journal, so that the whole map is checkpointed and little remains to replay, and stops the store.
fn finish(mut fixture: StoreFixture) -> Result<()> {
    fixture.finish_packing()?;
    write_journal(&mut fixture, JOURNAL_BYTES)?;
    fixture.stop()
}

/// Writes `bytes` of journal, using small records.
fn write_journal(fixture: &mut StoreFixture, bytes: u64) -> Result<()> {
    for _ in 0..bytes / BLOCK {
        fixture.execute(SLICE, StoreOp::Stamp(Stamp::default()))?;
    }
    Ok(())
}

/// Writes a whole slice.
fn fill(path: &Path, size: u64) -> Result<()> {
    let (mut fixture, _) = StoreFixture::open(path)?;
    fixture.create(SLICE, size / BLOCK)?;
    let capacity = fixture.store().usage().capacity_bytes;
    for from in (0..size).step_by(usize::try_from(CHUNK)?) {
        let random_blocks = (from / BLOCK..(from + CHUNK) / BLOCK).step_by(32);
        fixture.write(SLICE, random_blocks, 32)?;
        // Only the map matters, and the data would fill the machine's memory. Punch it out of the end of the file.
        let file = std::fs::File::options().write(true).open(path)?;
        let first = file.metadata()?.len() - capacity;
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, punch, first, capacity)?;
    }
    finish(fixture)
}

/// Takes snapshots, with scattered writes after each. Returns the size of the extents that these writes have mapped.
fn scatter(path: &Path, size: u64, snapshots: u32) -> Result<u64> {
    let (mut fixture, _) = StoreFixture::open(path)?;
    let (mut random_blocks, mut extents) = (RandomBlocks(29), 0);
    for head in 2..snapshots + 2 {
        fixture.snapshot(SLICE, head)?;
        let some: Vec<u64> = (0..WRITES_BETWEEN)
            .map(|_| random_blocks.next(size / BLOCK))
            .collect();
        let touched = some.iter().map(|block| block / u64::from(EXTENT_BLOCKS));
        extents += BTreeSet::from_iter(touched).len() as u64;
        fixture.write(SLICE, some.into_iter(), 1)?;
    }
    finish(fixture)?;
    Ok(extents * u64::from(EXTENT_BYTES))
}

/// Estimates how long a large store takes to scan its journal, by extrapolating from a smaller journal.
fn journal_seconds(dir: &Path, blank: &Opened) -> Result<f64> {
    let path = dir.join("journal");
    fixture::prepare_with(&path, GIB, true, Some(JOURNAL_READ_BYTES))?;
    let (mut fixture, _) = StoreFixture::open(&path)?;
    fixture.create(SLICE, GIB / BLOCK)?;
    write_journal(&mut fixture, JOURNAL_READ_BYTES)?;
    fixture.stop()?;
    let found = opened(&path)?;
    std::fs::remove_file(&path)?;
    let more = float(JOURNAL_LARGE_BYTES) / float(JOURNAL_READ_BYTES - JOURNAL_BYTES);
    Ok((found.seconds - blank.seconds).max(0.0) * more)
}

/// The measurements of a process that opened a store.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Opened {
    seconds: f64,
    resident_bytes: u64,
}

/// Opens the store in several processes, one after another, and returns the lowest time and memory.
fn opened(path: &Path) -> Result<Opened> {
    let found: Vec<Opened> = (0..OPENS).map(|_| open_once(path)).collect::<Result<_>>()?;
    let seconds = found
        .iter()
        .map(|o| o.seconds)
        .fold(f64::INFINITY, f64::min);
    let resident_bytes = found
        .iter()
        .map(|o| o.resident_bytes)
        .min()
        .context("opened")?;
    Ok(Opened {
        seconds,
        resident_bytes,
    })
}

fn open_once(path: &Path) -> Result<Opened> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("open-store").arg(path).stdin(Stdio::null());
    let done = command
        .output()
        .context("cannot start `ubs-bench open-store`")?;
    if !done.status.success() {
        bail!("{}", String::from_utf8_lossy(&done.stderr).trim());
    }
    serde_json::from_slice(&done.stdout).context("no report")
}

/// The options of the hidden subcommand `open-store`.
#[derive(Clone, Debug, Args)]
pub(crate) struct OpenOptions {
    path: PathBuf,
}

/// Runs `open-store`: opens the store, and prints the time and memory that this took.
pub(crate) fn open(options: &OpenOptions) -> Result<()> {
    let (fixture, took) = StoreFixture::open(&options.path)?;
    let found = Opened {
        seconds: took.as_secs_f64(),
        // The resident pages of the executable vary by more than the size of a small map.
        resident_bytes: memory_bytes("/proc/self/status", "RssAnon:")?,
    };
    println!("{}", serde_json::to_string(&found)?);
    fixture.stop()
}
