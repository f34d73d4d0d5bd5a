//! Benchmark T18: writes to blocks that were never written, compared with overwrites. A first write also allocates
//! space and changes the extent map.

use super::cluster::{Cluster, REPLICAS, SERVERS};
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::{require_disk, require_space};
use super::report::{Budget, Row, iops_row};
use anyhow::Result;
use std::path::Path;

/// The size of a store, in volumes. It holds a new volume for each pair of samples, and the one that is overwritten.
const STORE_VOLUMES: u64 = 8;

pub(super) fn run(plan: &Plan) -> Budget {
    let budget =
        |rows| Budget::measured("T18", "first writes", "overwrites of the same blocks", rows);
    let in_memory = budget(in_memory(plan).map(|row| vec![row]));
    if in_memory.failed {
        return in_memory;
    }
    // A machine that can run only one of the cases still reports that one.
    let on_disk = budget(on_disk(plan).map(|row| vec![row]));
    Budget {
        rows: [in_memory.rows, on_disk.rows].concat(),
        absent: on_disk.absent.or(in_memory.absent),
        ..on_disk
    }
}

/// Writes every block of a volume in memory once, in scattered order.
fn in_memory(plan: &Plan) -> Result<Row> {
    let bytes = plan.quick_or(32 << 20, 256 << 20);
    require_space(&plan.scratch, REPLICAS * STORE_VOLUMES * bytes)?;
    let options = ["--iodepth", "32"];
    compare(plan, "randwrite 4k QD32", &plan.scratch, bytes, &options)
}

/// Writes and flushes one block in each extent of a volume on a disk.
fn on_disk(plan: &Plan) -> Result<Row> {
    let bytes = plan.quick_or(16 << 20, 64 << 20);
    require_disk(&plan.disk, REPLICAS * STORE_VOLUMES * bytes)?;
    let extents = (bytes / u64::from(shardmap::units::EXTENT_BYTES)).to_string();
    let options = ["--fsync", "1", "--working-set", &extents];
    let name = "randwrite 4k QD1 + flush, on a disk";
    compare(plan, name, &plan.disk, bytes, &options)
}

fn compare(plan: &Plan, name: &str, dir: &Path, bytes: u64, options: &[&str]) -> Result<Row> {
    let dir = dir.join("first-writes");
    let cluster = Cluster::with_stores_of(STORE_VOLUMES * bytes, &dir, &SERVERS)?;
    super::progress(&format!("first writes: {name}"));
    let options = [&["--rw", "randwrite", "--no-repeat", "--once"], options].concat();
    cluster.create_full_volume("written", bytes, &[])?;
    let mut created = 0;
    let samples = paired::measure(plan.sampling.pairs_count, |side| match side {
        Side::A => {
            created += 1;
            let volume = format!("new{created}");
            cluster.create_volume(&volume, bytes, &[])?;
            cluster.counted_figures(&volume, &options)
        }
        Side::B => cluster.counted_figures("written", &options),
    })?;
    Ok(iops_row(name, &samples, None))
}
