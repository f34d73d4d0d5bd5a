//! Benchmark T16: random overwrites of a 512 GiB volume, compared with the same number of blocks in a 1 GiB volume.

use super::cluster::{Cluster, REPLICAS};
use super::native::compared;
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::{memory_bytes, require_space};
use super::replication::load;
use super::report::{Budget, Figures, Row};
use crate::outcome::{Outcome, float};
use anyhow::Result;

const VOLUMES: [(&str, u64); 2] = [("large", 512 << 30), ("small", 1 << 30)];
/// The size of the sparse stores, which hold both volumes without overcommit.
const STORE_BYTES: u64 = 640 << 30;
/// The space for the journal and the other metadata of a store.
const METADATA_BYTES: u64 = 512 << 20;
/// The working set has one block in every 4 MiB of the large volume.
const BLOCKS: u64 = 131_072;
const BLOCKS_QUICK: u64 = 8192;
/// The duration of a sample. It exceeds the 2 s between two early passes that clear write-intent bits.
const SAMPLE_S: f64 = 3.0;
/// The duration of the one long sample. It includes the regular pass that clears write-intent bits every 45 s.
const LONG_SAMPLE_S: f64 = 55.0;
const RATIO_AIM: f64 = 0.9;
const STALL_AIM_MS: f64 = 50.0;

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = ("overwrites of 512 GiB", "as many blocks in 1 GiB");
    Budget::measured("T16", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let blocks = plan.quick_or(BLOCKS_QUICK, BLOCKS);
    let needed = REPLICAS * (2 * blocks * 4096 + METADATA_BYTES);
    require_space(&plan.scratch, needed)?;
    let cluster = Cluster::with_sparse_stores_of(STORE_BYTES, &plan.scratch.join("large"))?;
    let blocks = blocks.to_string();
    let working_set = ["--working-set", &blocks];
    for (name, bytes) in VOLUMES {
        cluster.create_volume(name, bytes, &[])?;
        let fill = ["--rw", "write", "--iodepth", "32", "--once"];
        cluster.sample(name, &[&fill[..], &working_set].concat())?;
    }
    super::progress("overwrites of a large and of a small volume");
    let (what, sampling) = (load("4k", 32, "randwrite"), plan.sampling_of(SAMPLE_S));
    let options_for = |sampling| {
        let mut options = what.options(sampling);
        options.extend(working_set.map(str::to_owned));
        // A detach clears the write-intent bits, so every sample needs its own warm-up.
        options.push("--warm-up".into());
        options
    };
    let options = options_for(sampling);
    let samples = paired::measure(sampling.pairs_count, |side| {
        let (volume, _) = VOLUMES[usize::from(side == Side::B)];
        cluster.counted_sample(volume, &options)
    })?;
    let long_options = options_for(plan.sampling_of(LONG_SAMPLE_S));
    let long = cluster.counted_sample(VOLUMES[0].0, &long_options)?;
    let stall_ms = longest_stall_ms(&samples.a).max(longest_stall_ms(&[long]));
    let status = format!("/proc/{}/status", cluster.storageds[0]);
    let peak_mb = float(memory_bytes(&status, "VmHWM:")?) / 1e6;
    Ok(vec![
        Row {
            aim: Some(RATIO_AIM),
            ..compared(what.name(), what, &samples, None)
        },
        Row {
            peer: Some(Figures::from([("value", longest_stall_ms(&samples.b))])),
            ..Row::at_most("longest stall in ms", stall_ms, Some(STALL_AIM_MS))
        },
        Row::at_most("peak memory of one storaged in MB", peak_mb, None),
    ])
}

/// Returns the highest latency of any write in any sample.
fn longest_stall_ms(samples: &[Outcome]) -> f64 {
    let latencies = samples.iter().filter_map(|sample| sample.write_us);
    latencies.map(|us| us.max / 1e3).fold(0.0, f64::max)
}
