//! Tests of backups of a volume with blocks that no replica can read.

use super::model::{PAGE, block};
use super::world::{Damage, World};
use super::{assert_unsafe, world};
use crate::format::{BackupError, BackupReader, Object};
use crate::jobs::{CreateOptions, CreatedBackup, Owner};
use crate::restore::CachedReader;

impl World {
    fn make_unreadable(&self, lba: u64) {
        let mut state = self.cluster.state();
        let seed = state.contents[&lba];
        state.unreadable.insert(seed);
    }

    fn skipping(&self) -> CreateOptions<'_> {
        CreateOptions {
            skip_unreadable: true,
            ..self.options()
        }
    }

    /// Makes a backup, and checks that it lacks exactly these blocks, and that no reader gets zeroes for them.
    fn back_up_without(&self, missing: &[u64]) -> CreatedBackup {
        let created = self.time.run(self.create(self.skipping())).unwrap();
        assert_eq!(
            Vec::from_iter(created.record.unreadable.iter().map(|lba| lba.0)),
            missing
        );
        let contents = self.cluster.state().contents.clone();
        let (prefix, job, cipher) = (self.prefix(), created.job, &self.repository.cipher);
        self.inspect(async |bucket| {
            let refused = BackupReader::open(bucket, prefix, job, cipher).await;
            assert!(matches!(refused, Err(BackupError::Incomplete)));
            let reader = BackupReader::open_incomplete(bucket, prefix, job, cipher).await;
            let mut reader = CachedReader::new(bucket, reader.unwrap());
            for (lba, seed) in contents {
                let expected = (!missing.contains(&lba)).then(|| Some(block(seed).into()));
                assert!(reader.block(lba).await.ok() == expected, "block {lba}");
            }
        });
        created
    }

    fn assert_backup_fails_at(&self, lba: u64) {
        let error = self
            .time
            .run(self.create(self.options()))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("offset {} ", lba * 4096)),
            "{error}"
        );
        assert!(error.contains("recover its data"), "{error}");
        assert!(error.contains("--skip-unreadable"), "{error}");
    }
}

#[test]
fn an_increment_reads_the_blocks_that_its_base_lacks() {
    let world = world();
    let bad = [5, 6, PAGE + 17];
    bad.into_iter().for_each(|lba| world.make_unreadable(lba));
    world.assert_backup_fails_at(5);
    let first = world.back_up_without(&bad);
    assert_eq!(first.record.unreadable.byte_ranges()[0], 5 * 4096..7 * 4096);
    world.cluster.write([5, 40]);
    world.assert_backup_fails_at(6);
    let second = world.back_up_without(&bad[1..]);
    assert_eq!(second.base_number, Some(first.job.number));
    // A replica with the data returns, so the blocks are readable without having changed.
    world.cluster.state().unreadable.clear();
    assert_eq!(world.back_up().base_number, Some(second.job.number));
}

#[test]
fn an_unreadable_block_matters_only_if_the_bucket_lacks_it() {
    let world = world();
    let first = world.back_up();
    world.make_unreadable(5);
    world.cluster.write([4, 6]);
    world.back_up();
    world.damage(
        &world.prefix().name(first.job, Object::Pack(0)),
        Damage::Delete,
    );
    world.back_up_without(&[5]);
}

#[test]
fn retention_keeps_the_newest_complete_backup() {
    let world = world();
    world.back_up();
    world.back_up();
    world.cluster.write([5]);
    world.make_unreadable(5);
    world.back_up_without(&[5]);
    world.back_up_without(&[5]);
    world.time.run(world.prune("data", 1)).unwrap();
    assert_eq!(world.numbers(), [2, 4]);
}

#[test]
fn retention_keeps_a_complete_backup_before_each_retained_incomplete_one() {
    let world = world();
    world.back_up();
    for _ in 0..2 {
        world.cluster.write([5]);
        world.make_unreadable(5);
        world.back_up_without(&[5]);
        world.cluster.write([5]);
        world.back_up();
    }
    for (keep, left) in [(4, &[1, 2, 3, 4, 5][..]), (2, &[3, 4, 5]), (1, &[5])] {
        world.time.run(world.prune("data", keep)).unwrap();
        assert_eq!(world.numbers(), left);
    }
}

#[test]
fn a_resumed_backup_does_not_forget_a_skipped_block() {
    let mut world = world();
    world.repository.bucket.bytes_per_ms = 4;
    world.make_unreadable(5);
    assert!(
        world
            .run_for(180_000, world.create(world.skipping()))
            .is_none()
    );
    world.repository.bucket.bytes_per_ms = 1_000;
    world.back_up_without(&[5]);
}

#[test]
fn an_s3_replica_never_uses_an_incomplete_backup() {
    let world = world();
    world.make_unreadable(5);
    world.back_up_without(&[5]);
    world.add_s3_replica();
    assert_unsafe(world.time.run(world.create(world.skipping())), "S3 replica");
    // A clone retains the snapshot of the incomplete backup.
    let snapshots = world.cluster.state().snapshots.clone();
    world.cluster.state().retained = snapshots;
    world.cluster.write([5]);
    world.assert_backup_fails_at(5);
    assert!(world.cluster.state().s3_backup.is_none());
    world.cluster.state().retained.clear();
    assert_eq!(world.back_up().record.older_snapshots, Some(Vec::new()));
}

#[test]
fn the_error_asks_for_the_deletion_of_an_older_snapshot_only_if_it_exists() {
    let world = world();
    world.add_s3_replica();
    world.make_unreadable(5);
    world.cluster.state().snapshot("monday", Owner::Unrecorded);
    let error = || {
        world
            .time
            .run(world.create(world.options()))
            .unwrap_err()
            .to_string()
    };
    assert!(error().contains("@monday, so delete that snapshot"));
    let monday = world.cluster.state().snapshots.remove(0);
    world.cluster.state().retained.push(monday);
    assert!(error().contains("@monday, which is deleted but is retained"));
}
