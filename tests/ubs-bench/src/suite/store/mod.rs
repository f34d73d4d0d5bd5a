//! `ubs-bench store`: measures snapshots, checksums, startup time and memory in a single store (S1 to S7).

mod checksums;
mod durable_checksums;
mod fixture;
mod generations;
mod observed_disk;
mod opening;
mod rows;
mod workload;

use super::paired::{self, Side, median};
use super::report::{self, Bound, Budget, Figures, Row};
use super::{Scratch, progress};
use anyhow::{Context, Result};
use clap::Args;
use fixture::StoreFixture;
use hdrhistogram::Histogram;
pub(crate) use opening::{OpenOptions, memory, open};
use rows::value;
use std::path::{Path, PathBuf};
use std::time::Instant;
use workload::{BLOCK, GIB, RandomBlocks, SLICE, SLICE_BLOCKS};

const EXTENT_BLOCKS: u64 = 16;
/// The number of snapshots that are timed on each slice.
const SNAPSHOT_PAIRS: usize = 40;

/// The options of `ubs-bench store`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreOptions {
    /// Use less data and fewer samples
    #[arg(long)]
    quick: bool,
    /// Write the report to this file
    #[arg(long, default_value = "target/bench/store.json")]
    output: PathBuf,
    /// Put the stores in this directory. Except for S7, it should be in memory, so that no disk affects the results
    #[arg(long, default_value = "/dev/shm")]
    scratch: PathBuf,
    /// Run only these benchmarks
    #[arg(long, value_delimiter = ',', value_parser = ["S1", "S2", "S3", "S4", "S5", "S6", "S7"])]
    only: Vec<String>,
}

/// A benchmark. Its arguments are the scratch directory and the `--quick` flag.
type Measure = fn(&Path, bool) -> Result<Budget>;

/// Measures, writes the report and prints the table.
pub(crate) fn run(options: &StoreOptions) -> Result<()> {
    let dir = options
        .scratch
        .join(format!("ubs-bench-store-{}", std::process::id()));
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    let scratch = Scratch(dir);
    let measures: [(&str, Measure); 7] = [
        ("S1", snapshots),
        ("S2", overwrites),
        ("S3", generations::measure),
        ("S4", opening::measure),
        ("S5", checksums::measure),
        ("S6", recycling),
        ("S7", durable_checksums::measure),
    ];
    let is_wanted = |key: &str| options.only.is_empty() || options.only.iter().any(|o| o == key);
    let wanted = measures.into_iter().filter(|(key, _)| is_wanted(key));
    let budgets = wanted.map(|(_, measure)| measure(&scratch.0, options.quick));
    let budgets: Vec<Budget> = budgets.collect::<Result<_>>()?;
    let about = serde_json::json!({
        "quick": options.quick,
        "kernel": std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
    });
    let text = serde_json::to_string_pretty(&report::document(&budgets, about))?;
    if let Some(into) = options.output.parent() {
        std::fs::create_dir_all(into).with_context(|| into.display().to_string())?;
    }
    std::fs::write(&options.output, text + "\n")
        .with_context(|| options.output.display().to_string())?;
    println!("{}", report::markdown(&budgets));
    println!("{}", options.output.display());
    Ok(())
}

/// Measures S1: snapshots of a small and of a huge slice that contain the same amount of data.
fn snapshots(dir: &Path, _quick: bool) -> Result<Budget> {
    progress("snapshots of a small and of a huge slice");
    let path = dir.join("snapshots");
    fixture::prepare(&path, 2 * GIB)?;
    let (mut fixture, _) = StoreFixture::open(&path)?;
    let sizes = [(1, GIB), (2, 100 << 40)];
    for (slice, bytes) in sizes {
        fixture.create(slice, bytes / BLOCK)?;
        fixture.write(slice, (0..256).map(|i| i * EXTENT_BLOCKS), 1)?;
    }
    let mut heads = [1, 1];
    let mut rows = idle_snapshots(&mut fixture, &mut heads)?;
    rows.extend(loaded_snapshots(&mut fixture, &mut heads)?);
    fixture.stop()?;
    std::fs::remove_file(&path)?;
    let against = "the same of a slice of 1 GiB";
    Ok(Budget::of("S1", "snapshot of a slice", against, rows))
}

/// Returns the slice of a side, and the head generation that its next snapshot starts.
fn next_head(heads: &mut [u32; 2], side: Side) -> (u32, u32) {
    let slice = if side == Side::A { 2 } else { 1 };
    let head = &mut heads[slice as usize - 1];
    *head += 1;
    (slice, *head)
}

fn time_row(name: &str, found: &paired::Pairs<f64>) -> Row {
    let figures = |of: &[f64]| Some(Figures::from([("p50_us", median(of).unwrap_or_default())]));
    Row {
        ours: figures(&found.a),
        peer: figures(&found.b),
        ratio: paired::ratio(&found.a, &found.b),
        bound: Bound::AtMost,
        ..Row::new(name, Some(1.2), Some(2.0))
    }
}

/// Measures snapshots without concurrent IO.
fn idle_snapshots(fixture: &mut StoreFixture, heads: &mut [u32; 2]) -> Result<Vec<Row>> {
    let mut journal_bytes = Vec::new();
    let mut random_blocks = RandomBlocks(7);
    let found = paired::measure(SNAPSHOT_PAIRS, |side| {
        let (slice, head) = next_head(heads, side);
        let some: Vec<u64> = (0..16)
            .map(|_| random_blocks.next(256) * EXTENT_BLOCKS)
            .collect();
        fixture.write(slice, some.into_iter(), 1)?;
        let before = fixture.store().usage().journal_used_bytes;
        let began = Instant::now();
        fixture.snapshot(slice, head)?;
        let took_us = began.elapsed().as_secs_f64() * 1e6;
        let used = fixture.store().usage().journal_used_bytes;
        // Skip the sample if a checkpoint has reduced the journal's usage in the meantime.
        journal_bytes.extend(used.checked_sub(before).map(crate::outcome::float));
        Ok::<f64, anyhow::Error>(took_us)
    })?;
    Ok(vec![
        time_row("time, 100 TiB thin", &found),
        Row {
            ours: value(median(&journal_bytes).unwrap_or_default()),
            ..Row::new("metadata bytes per snapshot", None, None)
        },
    ])
}

/// Measures snapshots during overwrites, and the latency of those overwrites.
fn loaded_snapshots(fixture: &mut StoreFixture, heads: &mut [u32; 2]) -> Result<Vec<Row>> {
    const DEPTH: usize = 8;
    let mut random_blocks = RandomBlocks(23);
    let mut latencies_ns = [Histogram::new(3)?, Histogram::new(3)?];
    let found = paired::measure(SNAPSHOT_PAIRS, |side| {
        let (slice, head) = next_head(heads, side);
        let latencies_ns = &mut latencies_ns[usize::from(side == Side::B)];
        let next_block = || random_blocks.next(256) * EXTENT_BLOCKS;
        let took = fixture.snapshot_under_load(slice, head, DEPTH, next_block, latencies_ns)?;
        Ok::<f64, anyhow::Error>(took.as_secs_f64() * 1e6)
    })?;
    let us = |of: &Histogram<u64>, p| crate::outcome::float(of.value_at_percentile(p)) / 1e3;
    let figures = |of| {
        Some(Figures::from([
            ("p50_us", us(of, 50.0)),
            ("p99_us", us(of, 99.0)),
        ]))
    };
    Ok(vec![
        time_row(&format!("time under overwrites, QD{DEPTH}"), &found),
        Row {
            ours: figures(&latencies_ns[0]),
            peer: figures(&latencies_ns[1]),
            ..Row::new("latency of these meanwhile", None, None)
        },
    ])
}

/// Measures S2: overwrites of existing blocks must not write to the journal.
fn overwrites(dir: &Path, _quick: bool) -> Result<Budget> {
    progress("overwrites");
    let path = dir.join("overwrites");
    fixture::prepare(&path, GIB)?;
    let (mut fixture, _) = StoreFixture::open(&path)?;
    fixture.create(SLICE, SLICE_BLOCKS)?;
    fixture.write(SLICE, (0..4096 / 32).map(|i| i * 32), 32)?;
    let before = fixture.store().counters().core.journal_commits;
    let mut random_blocks = RandomBlocks(3);
    let some: Vec<u64> = (0..20_000).map(|_| random_blocks.next(4096)).collect();
    fixture.write(SLICE, some.into_iter(), 1)?;
    let commits = fixture.store().counters().core.journal_commits - before;
    fixture.stop()?;
    std::fs::remove_file(&path)?;
    let commits = crate::outcome::float(commits);
    Ok(Budget::of(
        "S2",
        "steady overwrites",
        "zero",
        vec![Row {
            ours: value(commits),
            checked_value: Some(commits),
            bound: Bound::AtMost,
            ..Row::new(
                "journal commits in 20 000 overwrites and a flush",
                Some(0.0),
                Some(0.0),
            )
        }],
    ))
}

/// Measures S6: the share of newly allocated extents that were recycled from deleted snapshots, with daily snapshots
/// that are retained for a week.
fn recycling(dir: &Path, quick: bool) -> Result<Budget> {
    const RETAINED: u32 = 7;
    /// The day by which the retained data has stopped growing.
    const STEADY: u32 = 30;
    let days = if quick { 45 } else { 90 };
    progress(&format!("{days} daily snapshots"));
    let path = dir.join("daily");
    fixture::prepare(&path, 2 * GIB)?;
    let (mut fixture, _) = StoreFixture::open(&path)?;
    fixture.create(SLICE, SLICE_BLOCKS)?;
    fixture.write(SLICE, (0..SLICE_BLOCKS / 32).map(|i| i * 32), 32)?;
    let mut random_blocks = RandomBlocks(19);
    let mut steady = (0, 0);
    for day in 1..=days {
        fixture.snapshot(SLICE, day + 1)?;
        // About 2 % of the blocks change each day: most at random addresses, and some in contiguous runs.
        let scattered: Vec<u64> = (0..SLICE_BLOCKS / 80)
            .map(|_| random_blocks.next(SLICE_BLOCKS))
            .collect();
        fixture.write(SLICE, scattered.into_iter(), 1)?;
        let runs: Vec<u64> = (0..16)
            .map(|_| random_blocks.next(SLICE_BLOCKS / 32) * 32)
            .collect();
        fixture.write(SLICE, runs.into_iter(), 32)?;
        if let Some(oldest) = day.checked_sub(RETAINED).filter(|day| *day > 0) {
            fixture.drop_snapshot(SLICE, oldest)?;
        }
        if day == STEADY {
            let counts = &fixture.store().counters().core;
            steady = (counts.extents_allocated, counts.extents_recycled);
        }
    }
    let counts = &fixture.store().counters().core;
    let allocated = crate::outcome::float(counts.extents_allocated - steady.0);
    let recycled = crate::outcome::float(counts.extents_recycled - steady.1);
    fixture.stop()?;
    std::fs::remove_file(&path)?;
    let share = recycled / allocated;
    Ok(Budget::of(
        "S6",
        "extents used again in a cycle of daily snapshots",
        "all that are allocated",
        vec![Row {
            ours: value(share),
            checked_value: Some(share),
            ..Row::new(
                format!("share, days {STEADY} to {days}, {RETAINED} kept"),
                Some(0.9),
                Some(0.7),
            )
        }],
    ))
}
