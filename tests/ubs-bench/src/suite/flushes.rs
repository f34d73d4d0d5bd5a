//! Benchmark T17: a write and a flush at a time on a disk, which is how a database commits. The baseline is fio on
//! three plain files on the same disk. There is no aim, because the disk merges more of fio's flushes than of ours.

use super::cluster::{Cluster, REPLICAS, SERVERS};
use super::fio;
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::{require_disk, require_program};
use super::replication::load;
use super::report::{Budget, Row, iops_row};
use anyhow::Result;

const SAMPLE_S: f64 = 2.0;

/// The options for one commit at a time: fio submits a synchronous write to each of the three files at once, and waits
/// for all of them before it submits the next three.
const COMMITS: [&str; 8] = [
    "--rw=randwrite",
    "--ioengine=io_uring",
    "--direct=1",
    "--sync=dsync",
    "--file_service_type=roundrobin",
    "--iodepth=3",
    "--iodepth_batch_submit=3",
    "--iodepth_batch_complete_min=3",
];

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = ("write + flush on a disk", "fio on three plain files");
    Budget::measured("T17", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let bytes = plan.quick_or(16 << 20, 128 << 20);
    let store_bytes = 8 * bytes;
    require_program("fio")?;
    require_disk(&plan.disk, REPLICAS * (store_bytes + bytes))?;
    let cluster = Cluster::with_stores_of(store_bytes, &plan.disk.join("flushes"), &SERVERS)?;
    cluster.create_full_volume("commits", bytes, &[])?;
    // The files are deleted with the cluster's directory. In fio's paths, a colon is a separator unless it is escaped.
    let directory = format!("--directory={}", cluster.dir.display()).replace(':', "\\:");
    let filesize = format!("--filesize={bytes}");
    let files = [&directory, "--filename=plain1:plain2:plain3", &filesize];
    let fill = ["--rw=write", "--bs=1M", "--direct=1", "--end_fsync=1"];
    fio::run(&[&files[..], &fill].concat())?;

    super::progress("write + flush on a disk, and fio on three files");
    let sampling = plan.sampling_of(SAMPLE_S);
    let mut options = load("4k", 1, "randwrite").options(sampling);
    options.extend(["--fsync", "1"].map(str::to_owned));
    let commits = [&files[..], &COMMITS].concat();
    let samples = paired::measure(sampling.pairs_count, |side| match side {
        Side::A => cluster.counted_figures("commits", &options),
        Side::B => {
            cluster.wait_until_idle()?;
            Ok(fio::run_for(sampling.runtime, &commits)?.figures(REPLICAS))
        }
    })?;
    Ok(vec![iops_row("randwrite 4k QD1 + flush", &samples, None)])
}
