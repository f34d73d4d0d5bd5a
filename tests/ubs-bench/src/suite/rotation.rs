//! Benchmark T19: the cost of rotating snapshots, for a full volume that receives scattered overwrites.

use super::child::Sampling;
use super::cluster::{Cluster, REPLICAS, TIMEOUT_S};
use super::paired::{self, Side, median};
use super::plan::Plan;
use super::prerequisites::require_space;
use super::replication::load;
use super::report::{Bound, Budget, Figures, Row};
use crate::outcome::float;
use anyhow::{Result, ensure};

/// The aim for the blocks that a deletion writes, divided by the blocks written since the snapshot was taken.
const AMPLIFICATION_AIM: f64 = 1.5;
/// One in this many blocks is overwritten between two snapshots. That is one block in every eighth extent.
const OVERWRITTEN_DIVISOR: u64 = 128;
/// The space for the load with snapshots, in sizes of its volume. Each sample leaves a snapshot behind.
const LOAD_VOLUMES: u64 = 12;
const SAMPLE_S: f64 = 2.0;
const SNAPSHOT_EVERY_S: &str = "0.5";

pub(super) fn run(plan: &Plan) -> Budget {
    let against = "the writes since the snapshot; the same load without snapshots";
    Budget::measured("T19", "rotating snapshots", against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let (bytes, load_bytes) = plan.quick_or((64 << 20, 32 << 20), (512 << 20, 128 << 20));
    let store_bytes = 2 * bytes + LOAD_VOLUMES * load_bytes;
    require_space(&plan.scratch, REPLICAS * store_bytes)?;
    let cluster = Cluster::with_sparse_stores_of(store_bytes, &plan.scratch.join("rotation"))?;
    cluster.create_full_volume("rotated", bytes, &[])?;
    super::progress("deleting snapshots after scattered overwrites");
    let mut rotation = Rotation {
        cluster: &cluster,
        writes: bytes / 4096 / OVERWRITTEN_DIVISOR,
        free_bytes: cluster.wait_until_idle()?.free_bytes,
        round: 0,
    };
    let rounds = paired::measure(plan.sampling.pairs_count, |side| {
        rotation.round(side == Side::A)
    })?;
    let client_blocks = float(REPLICAS * rotation.writes);
    let mut rows = Vec::new();
    for (which, rounds) in [("older of two", rounds.a), ("only snapshot", rounds.b)] {
        rows.extend(amplification_rows(which, &rounds, client_blocks));
    }
    rows.push(under_load(&cluster, load_bytes, plan.sampling)?);
    Ok(rows)
}

/// The blocks that all stores wrote to their devices in one round.
struct Round {
    by_overwrites: f64,
    by_deletion: f64,
}

struct Rotation<'a> {
    cluster: &'a Cluster,
    /// The number of blocks that each round overwrites.
    writes: u64,
    /// The free space of the stores while the volume has no snapshot.
    free_bytes: u64,
    round: u32,
}

impl Rotation<'_> {
    /// Takes a snapshot, overwrites scattered blocks, and deletes the snapshot. With `takes_next`, the next snapshot is
    /// taken before the deletion, as a schedule does. The round leaves no snapshot behind.
    fn round(&mut self, takes_next: bool) -> Result<Round> {
        self.round += 1;
        let cluster = self.cluster;
        let [older, newer] = ["older", "newer"].map(|name| format!("rotated@{name}{}", self.round));
        let snapshot = |verb, name| cluster.ctl(&["snapshot", verb, name, "--timeout", TIMEOUT_S]);
        snapshot("create", &older)?;
        let taken = cluster.wait_until_idle()?;
        // The blocks of a working set are evenly spaced, so no two of them share an extent.
        let (writes, seed) = (self.writes.to_string(), self.round.to_string());
        let pattern = [
            "--rw",
            "randwrite",
            "--no-repeat",
            "--once",
            "--iodepth",
            "32",
        ];
        let blocks = ["--working-set", &writes, "--seed", &seed];
        cluster.counted_sample("rotated", &[&pattern[..], &blocks].concat())?;
        let written = cluster.wait_until_idle()?;
        ensure!(
            written.free_bytes < self.free_bytes,
            "the snapshot holds no space"
        );
        if takes_next {
            snapshot("create", &newer)?;
        }
        let before = cluster.wait_until_idle()?;
        snapshot("delete", &older)?;
        let what = "the space of the deleted snapshot to be freed";
        let after = cluster.wait_until_idle_with(what, |now| now.free_bytes >= self.free_bytes)?;
        if takes_next {
            snapshot("delete", &newer)?;
        }
        Ok(Round {
            by_overwrites: float(written.since(&taken).device_blocks()),
            by_deletion: float(after.since(&before).device_blocks()),
        })
    }
}

/// Builds the rows for one kind of deletion. `client_blocks` is the data that all replicas received in one round.
fn amplification_rows(which: &str, rounds: &[Round], client_blocks: f64) -> [Row; 2] {
    let deletions: Vec<f64> = rounds.iter().map(|round| round.by_deletion).collect();
    let row = |divisor: &str, blocks: Vec<f64>, aim| {
        let value = |of: &[f64]| Some(Figures::from([("value", median(of)?)]));
        Row {
            ours: value(&deletions),
            peer: value(&blocks),
            ratio: paired::ratio(&deletions, &blocks),
            bound: Bound::AtMost,
            ..Row::new(
                format!("{which}: blocks written by its deletion / {divisor}"),
                aim,
                None,
            )
        }
    };
    let overwrites = rounds.iter().map(|round| round.by_overwrites).collect();
    [
        row("since it was taken", overwrites, Some(AMPLIFICATION_AIM)),
        row(
            "the client's data alone",
            vec![client_blocks; rounds.len()],
            None,
        ),
    ]
}

/// Compares random overwrites during a rotation with the same load on a volume without snapshots.
fn under_load(cluster: &Cluster, bytes: u64, sampling: Sampling) -> Result<Row> {
    for volume in ["loaded", "plain"] {
        cluster.create_full_volume(volume, bytes, &[])?;
    }
    super::progress("overwrites while snapshots rotate");
    let what = load("4k", 32, "randwrite");
    let plain = what.options(Sampling {
        runtime: SAMPLE_S,
        ..sampling
    });
    let mut rotating = plain.clone();
    rotating.extend(["--snapshot-every", SNAPSHOT_EVERY_S].map(str::to_owned));
    let samples = paired::measure(sampling.pairs_count, |side| match side {
        Side::A => {
            let outcome = cluster.counted_sample("loaded", &rotating)?;
            ensure!(
                outcome.snapshots.is_some(),
                "no snapshot was completed during the load"
            );
            Ok(outcome)
        }
        Side::B => cluster.counted_sample("plain", &plain),
    })?;
    let name = format!("{}, a snapshot every {SNAPSHOT_EVERY_S} s", what.name());
    Ok(super::native::compared(name, what, &samples, None))
}
