//! Benchmark S3: measures how much many snapshots slow down reads from a store. The baseline is the same data without
//! snapshots.

use super::fixture::{self, Access, Rate, StoreFixture};
use super::rows::{cpu_row, iops_row};
use super::workload::{GIB, RandomBlocks, SLICE, SLICE_BLOCKS, SNAPSHOTS, WRITES_BETWEEN};
use crate::suite::paired::{self, Pairs, Side};
use crate::suite::progress;
use crate::suite::report::{Budget, Row};
use anyhow::Result;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const EXTENT_BLOCKS: u64 = 16;

/// Where the writes go that follow the initial fill of the slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaterWrites {
    /// Each batch of writes goes into a new generation.
    Generations,
    InPlace,
    /// Each batch goes into new extents of a larger slice with a single generation. The data then has the same layout
    /// on the device as with `Generations` before packing.
    NewExtents,
}

/// A store under test, and the address in its slice of the newest contents of each block.
struct TestStore {
    fixture: StoreFixture,
    newest: Vec<u64>,
}

impl TestStore {
    fn new(path: &Path, later: LaterWrites, snapshots: u32) -> Result<Self> {
        fixture::prepare(path, 8 * GIB)?;
        let (mut fixture, _) = StoreFixture::open(path)?;
        let more = u64::from(snapshots) * WRITES_BETWEEN * EXTENT_BLOCKS;
        fixture.create(SLICE, SLICE_BLOCKS + more)?;
        fixture.write(SLICE, (0..SLICE_BLOCKS / 32).map(|i| i * 32), 32)?;
        let mut newest: Vec<u64> = (0..SLICE_BLOCKS).collect();
        let (mut random_blocks, mut next) = (RandomBlocks(11), SLICE_BLOCKS);
        for head in 2..snapshots + 2 {
            if later == LaterWrites::Generations {
                fixture.snapshot(SLICE, head)?;
            }
            let mut new_extents = BTreeMap::new();
            let mut some = Vec::new();
            for _ in 0..WRITES_BETWEEN {
                let block = random_blocks.next(SLICE_BLOCKS);
                if later == LaterWrites::NewExtents {
                    let extent = *new_extents.entry(block / EXTENT_BLOCKS).or_insert(next);
                    next = next.max(extent + EXTENT_BLOCKS);
                    newest[usize::try_from(block)?] = extent + block % EXTENT_BLOCKS;
                }
                some.push(newest[usize::try_from(block)?]);
            }
            fixture.write(SLICE, some.into_iter(), 1)?;
        }
        fixture.finish_packing()?;
        Ok(Self { fixture, newest })
    }

    fn read(
        &mut self,
        depth: u32,
        time: Duration,
        random_blocks: &mut RandomBlocks,
    ) -> Result<Rate> {
        let newest = &self.newest;
        let place = || newest[usize::try_from(random_blocks.next(SLICE_BLOCKS)).expect("small")];
        self.fixture.run(SLICE, Access::Read, depth, time, place)
    }
}

/// Compares reads from a slice with many snapshots with reads from a slice that has the same data in one generation.
pub(super) fn measure(dir: &Path, quick: bool) -> Result<Budget> {
    let (snapshots, pairs, time) = if quick {
        (SNAPSHOTS / 10, 8, Duration::from_millis(100))
    } else {
        (SNAPSHOTS, 40, Duration::from_millis(125))
    };
    progress(&format!("reads after {snapshots} snapshots"));
    let store = |name, later| TestStore::new(&dir.join(name), later, snapshots);
    let mut many = store("many", LaterWrites::Generations)?;
    let mut rows = Vec::new();
    // Contiguous data is faster because of CPU caches, regardless of the map. Only the comparison with the same layout
    // therefore has an aim.
    for (name, later, has_aim) in [
        ("", LaterWrites::NewExtents, true),
        (", one in place", LaterWrites::InPlace, false),
    ] {
        let mut one = store("one", later)?;
        for depth in [1, 32] {
            let mut random_blocks = RandomBlocks(13);
            let found = paired::measure(pairs, |side| {
                let store = if side == Side::A { &mut many } else { &mut one };
                store.read(depth, time, &mut random_blocks)
            })?;
            rows.extend(read_rows(&format!("QD{depth}{name}"), &found, has_aim));
        }
        one.fixture.stop()?;
        std::fs::remove_file(dir.join("one"))?;
    }
    many.fixture.stop()?;
    std::fs::remove_file(dir.join("many"))?;
    rows.extend(walks(&dir.join("walk"), snapshots, pairs, time)?);
    let against = "the same data in one generation";
    Ok(Budget::of("S3", "reads after snapshots", against, rows))
}

/// Measures the worst case: every generation has written to an extent, but only the first has the block that is read.
fn walks(path: &Path, snapshots: u32, pairs: usize, time: Duration) -> Result<[Row; 2]> {
    fixture::prepare(path, GIB)?;
    let (mut fixture, _) = StoreFixture::open(path)?;
    fixture.create(SLICE, 2 * EXTENT_BLOCKS)?;
    fixture.write(SLICE, std::iter::once(0), 32)?;
    for head in 2..snapshots + 2 {
        fixture.snapshot(SLICE, head)?;
        let other = 1 + u64::from(head) % (EXTENT_BLOCKS - 1);
        fixture.write(SLICE, std::iter::once(other), 1)?;
    }
    let found = paired::measure(pairs, |side| {
        let place = if side == Side::A { 0 } else { EXTENT_BLOCKS };
        fixture.run(SLICE, Access::Read, 32, time, || place)
    })?;
    fixture.stop()?;
    std::fs::remove_file(path)?;
    let name = "QD32, of a block that all later generations have written beside";
    Ok(read_rows(name, &found, false))
}

fn read_rows(name: &str, found: &Pairs<Rate>, has_aim: bool) -> [Row; 2] {
    let with_aim = |wanted: f64| has_aim.then_some(wanted);
    let iops = iops_row(format!("randread 4k {name}"), found);
    let cpu = cpu_row(format!("processor µs for each {name}"), found);
    [
        Row {
            aim: with_aim(0.95),
            floor: with_aim(0.9),
            ..iops
        },
        Row {
            aim: with_aim(1.05),
            floor: with_aim(1.11),
            ..cpu
        },
    ]
}
