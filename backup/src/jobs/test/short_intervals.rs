//! Measures what frequent backups cost in bucket space, uploads and requests. Run with `--no-capture` for the figures.

use super::model::PAGE;
use super::s3_replica::SLICE;
use super::world::World;
use crate::format::SizeLimits;
use crate::format::pin::unpin;
use crate::jobs::{BackupCheck, CreateOptions, CreatedBackup, keep_newest};

const DATA_BLOCKS: u64 = 4096;
/// The number of blocks that each interval overwrites: 1 % of the data.
const CHANGED_BLOCKS: usize = 41;

/// Creates a volume with 16 MiB of data and an S3 replica, whose snapshots are five minutes apart.
fn filled_world() -> World {
    let world = World::new(1);
    world.add_s3_replica();
    world.cluster.state().snapshot_interval_ms = 300_000;
    world.cluster.write(0..DATA_BLOCKS);
    world
}

/// Makes a backup with the default schedule's options. The packs are small in proportion to the volume.
fn scheduled_run(world: &World) -> CreatedBackup {
    let retention = keep_newest(24);
    let options = CreateOptions {
        retention: Some(&retention),
        hourly_sweep: true,
        sizes: SizeLimits {
            pack_bytes: 256 << 10,
            ..SizeLimits::default()
        },
        ..world.options()
    };
    world.time.run(world.create(options)).unwrap()
}

/// Overwrites some blocks in each interval. Returns the peak size of the bucket as a percentage of the data, and
/// the uploaded bytes as a percentage of the changed bytes.
fn measure(name: &str, intervals: u64, mut next_block: impl FnMut() -> u64) -> (u64, u64) {
    let world = filled_world();
    let mut newest = scheduled_run(&world).job;
    world.pin(newest);
    let (before, sent_before) = (world.memory.requests(), world.sent_bytes());
    let (mut peak_bytes, mut sweeps) = (0, 0);
    for _ in 0..intervals {
        let mut blocks = std::collections::BTreeSet::new();
        while blocks.len() < CHANGED_BLOCKS {
            blocks.insert(next_block());
        }
        world.cluster.write(blocks);
        let created = scheduled_run(&world);
        let freed_bytes = created.pruned.unwrap().freed_bytes;
        assert!(created.sweep_due || freed_bytes == 0);
        sweeps += u64::from(created.sweep_due);
        peak_bytes = peak_bytes.max(world.stored_bytes() + freed_bytes);
        world.pin(created.job);
        let (bucket, prefix) = (&world.repository.bucket, world.prefix());
        world
            .time
            .run(unpin(bucket, &prefix, newest, SLICE))
            .unwrap();
        newest = created.job;
    }
    assert_eq!((sweeps, world.backups().len()), (intervals / 12, 24));
    world.verify(newest).unwrap();
    let after = world.memory.requests();
    let bucket = peak_bytes * 100 / (DATA_BLOCKS * 4096);
    let upload =
        (world.sent_bytes() - sent_before) * 100 / (intervals * CHANGED_BLOCKS as u64 * 4096);
    println!(
        "{name}: bucket {bucket} % of the data, upload {upload} % of the changes; per run {} PUT, {} GET, {} LIST (10 \
         names per page), {} DELETE",
        (after.puts - before.puts) / intervals,
        (after.gets - before.gets) / intervals,
        (after.lists - before.lists) / intervals,
        (after.deletes - before.deletes) / intervals,
    );
    (bucket, upload)
}

#[test]
fn a_hundred_intervals_with_hot_data_stay_within_the_bounds() {
    let mut random = fastrand::Rng::with_seed(1);
    let next_block = || match random.u32(..10) {
        0 => random.u64(..DATA_BLOCKS),
        _ => random.u64(..DATA_BLOCKS / 10),
    };
    let (bucket, upload) = measure(
        "1 % per interval, 90 % of it in a tenth of the data",
        100,
        next_block,
    );
    assert!(bucket <= 220 && upload <= 130);
}

#[test]
fn a_hundred_intervals_of_sequential_writes_stay_within_the_bounds() {
    let mut blocks = (0..DATA_BLOCKS).cycle();
    let (bucket, upload) = measure("1 % per interval, sequential", 100, || {
        blocks.next().unwrap()
    });
    assert!(bucket <= 220 && upload <= 130);
}

#[test]
fn a_hundred_intervals_of_uniformly_random_writes_stay_within_the_bounds() {
    let mut random = fastrand::Rng::with_seed(1);
    let (bucket, upload) = measure("1 % per interval, uniform", 100, || {
        random.u64(..DATA_BLOCKS)
    });
    assert!(bucket <= 220 && upload <= 130);
}

/// This is the worst case for compaction, because all packs lose their live data at the same rate.
#[test]
fn the_cost_of_uniformly_random_writes_stays_bounded_in_the_long_run() {
    let mut random = fastrand::Rng::with_seed(1);
    let (bucket, upload) = measure("1 % per interval, uniform, 400 intervals", 400, || {
        random.u64(..DATA_BLOCKS)
    });
    assert!(bucket <= 240 && upload <= 150);
}

#[test]
fn the_hourly_check_of_an_idle_volume_takes_no_snapshot_and_writes_nothing() {
    let world = filled_world();
    scheduled_run(&world);
    let (before, snapshots) = (world.memory.requests(), world.cluster.state().history.len());
    assert_eq!(world.check(), BackupCheck::Current);
    let after = world.memory.requests();
    assert_eq!((after.puts, after.deletes), (before.puts, before.deletes));
    assert_eq!(world.cluster.state().history.len(), snapshots);
    println!(
        "idle hour: {} GET, {} LIST",
        after.gets - before.gets,
        after.lists - before.lists
    );
}

#[test]
fn small_increments_are_merged_without_the_lowest_layer() {
    let world = World::new(1);
    world.cluster.write((0..3 * PAGE - 16).step_by(32));
    let lowest = world.back_up().record.layers.remove(0);
    for round in 0..12 {
        // A zeroed block must keep hiding the lowest layer, and block 0 makes whole packs obsolete.
        world.cluster.state().set(PAGE + 32 * round, None);
        world.cluster.write([0]);
        let created = world.back_up();
        assert_eq!(created.repaired, None);
        assert!(created.record.layers.len() <= 4);
        assert_eq!(created.record.layers.last(), Some(&lowest));
    }
    // Many small writes make the upper layers large, but leave little garbage.
    let merges_all = (0..8).any(|round| {
        let blocks = (0..3 * PAGE - 16).step_by(16 * 32);
        world
            .cluster
            .write(blocks.map(|block| block + 16 + 32 * round));
        world.back_up().record.layers.last() != Some(&lowest)
    });
    assert!(merges_all);
}
