//! Benchmark T27: random IO on a store whose checksum cache covers 3 % of its data, compared with one whose cache covers
//! all of it. Most other benchmarks have so little data that they never miss the cache.

use super::cluster::Cluster;
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::require_space;
use super::replication::load;
use super::report::{Budget, Row, figures, iops_row};
use anyhow::{Context, Result, ensure};
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};

/// The server of each side, which is also the name of its volume, and the size of its cache. A MiB covers about a GiB.
const SIDES: [(&str, &str); 2] = [("storaged2", "1MiB"), ("storaged3", "64MiB")];
const STORE_BYTES: u64 = 48 << 30;
/// The space for the journals and the other metadata of all stores.
const METADATA_BYTES: u64 = 1 << 30;
const SAMPLE_S: f64 = 2.0;

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = ("a small checksum cache", "a cache that covers the store");
    Budget::measured("T27", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let gib: u64 = plan.quick_or(4, 32);
    // One block in each extent allocates the whole volume, while the store's file stays sparse.
    let blocks = (gib << 30) / u64::from(EXTENT_BYTES);
    require_space(
        &plan.scratch,
        2 * blocks * u64::from(BLOCK_BYTES) + METADATA_BYTES,
    )?;
    let mut cluster = Cluster::with_sparse_stores_of(STORE_BYTES, &plan.scratch.join("cache"))?;
    let blocks = blocks.to_string();
    let working_set = ["--working-set", &blocks];
    for (server, cache) in SIDES {
        cluster.create_volume(server, gib << 30, &["--replicas", "1", "--server", server])?;
        cluster.restart_store_with(server, &format!("checksum_cache_bytes = \"{cache}\""))?;
        let fill = ["--rw", "write", "--iodepth", "32", "--once"];
        cluster.sample(server, &[&fill[..], &working_set].concat())?;
    }
    let metrics: Vec<String> = cluster.metrics.iter().map(ToString::to_string).collect();
    let sampling = plan.sampling_of(SAMPLE_S);
    let mut rows = Vec::new();
    for rw in ["randread", "randwrite"] {
        let what = load("4k", 32, rw);
        let name = format!("{}, {} % cached", what.name(), 100 / gib);
        super::progress(&name);
        let options = what.options(sampling);
        let mut options: Vec<&str> = options.iter().map(String::as_str).collect();
        options.extend(working_set);
        // A detach clears the write-intent bits.
        options.extend((rw == "randwrite").then_some("--warm-up"));
        options.extend(metrics.iter().flat_map(|at| ["--peer-metrics", at]));
        let samples = paired::measure(sampling.pairs_count, |side| {
            cluster.wait_until_idle()?;
            let (volume, _) = SIDES[usize::from(side == Side::B)];
            figures(&[cluster.sample(volume, &options)?]).context("a sample has figures")
        })?;
        let [small, full] = [&samples.a, &samples.b].map(|side| side[0]["device_reads_per_io"]);
        ensure!(
            small > full + 0.1,
            "the load did not miss the small cache: {small:.2} device reads per request, and {full:.2} with the full one"
        );
        rows.push(iops_row(name, &samples, None));
    }
    Ok(rows)
}
