//! Benchmark S7: measures what durable checksums cost an overwrite, with and without a volatile write cache. The speeds
//! are meaningful only if the scratch directory is on a disk.

use super::fixture::{self, Access, StoreFixture};
use super::observed_disk::ObservedDisk;
use super::rows::{iops_row, steps_row};
use super::workload::{GIB, RandomBlocks, SLICE, SLICE_BLOCKS};
use crate::suite::paired::{self, Side};
use crate::suite::progress;
use crate::suite::report::Budget;
use anyhow::Result;
use std::path::Path;
use std::time::Duration;

/// The journal of a large disk. A smaller one needs more checkpoints.
const JOURNAL_BYTES: u64 = 256 << 20;

pub(super) fn measure(dir: &Path, quick: bool) -> Result<Budget> {
    let mut rows = Vec::new();
    for (disk, has_cache) in [("volatile cache", true), ("no volatile cache", false)] {
        let path = dir.join("durable-checksums");
        fixture::prepare_with(&path, GIB, true, Some(JOURNAL_BYTES))?;
        fixture::allocate(&path)?;
        let (mut fixture, _) = StoreFixture::open_on(&path, Some(ObservedDisk::new(has_cache)))?;
        fixture.create(SLICE, SLICE_BLOCKS)?;
        fixture.write(SLICE, (0..SLICE_BLOCKS / 32).map(|i| i * 32), 32)?;
        for (load, access, depth) in [
            ("flushed", Access::FlushedOverwrite, 1),
            ("unflushed", Access::Overwrite, 32),
        ] {
            let name = format!("{disk}, {load} overwrites 4k QD{depth}");
            progress(&name);
            let (pairs, time_ms) = if quick { (4, 200) } else { (6, 1000) };
            let mut blocks = RandomBlocks(17);
            let found = paired::measure(pairs, |side| {
                fixture.create_with(SLICE, SLICE_BLOCKS, side == Side::A)?;
                fixture.run(SLICE, access, depth, Duration::from_millis(time_ms), || {
                    blocks.next(SLICE_BLOCKS)
                })
            })?;
            let steps = steps_row(format!("{name}: disk operations in turn"), &found);
            rows.extend([iops_row(name, &found), steps]);
        }
        fixture.stop()?;
        std::fs::remove_file(path)?;
    }
    Ok(Budget::of(
        "S7",
        "durable checksums",
        "the same without them",
        rows,
    ))
}
