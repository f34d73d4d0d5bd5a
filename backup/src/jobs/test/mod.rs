//! Runs the real backup jobs against a model cluster and an in-memory bucket, in virtual time.
//!
//! Each test in this file injects one fault. [`seeded`] combines the faults at random.

mod damaged_backups;
mod model;
mod oracle;
mod s3_replica;
mod seeded;
mod short_intervals;
mod unreadable;
mod world;

use super::{BackupTime, CreateOptions, CreatedBackup, JobError, Owner, keep_newest};
use crate::format::{BackupAddress, Cipher, LossKind, Object};
use crate::mechanism::{DISABLED, Mechanism};
use crate::virtual_time::locked;
use bucket::memory::Faults;
use futures::FutureExt as _;
use model::{Model, PAGE};
use std::collections::BTreeSet;
use world::{Damage, World};

const DATA_BYTES: u64 = 3 * 64 * 4096;

/// Creates a world whose volume has data in three map pages.
fn world() -> World {
    let world = World::new(1);
    world
        .cluster
        .write((0..3).flat_map(|page| page * PAGE..page * PAGE + 64));
    world
}

impl World {
    /// Creates a backup and checks that it reads back.
    fn back_up_with(&self, options: CreateOptions<'_>) -> CreatedBackup {
        let created = self.time.run(self.create(options)).unwrap();
        self.verify(created.job).unwrap();
        created
    }

    fn back_up(&self) -> CreatedBackup {
        self.back_up_with(self.options())
    }

    fn back_up_keeping(&self, count: u32) -> CreatedBackup {
        let newest = keep_newest(count);
        self.back_up_with(CreateOptions {
            retention: Some(&newest),
            ..self.options()
        })
    }

    fn back_up_for(&self, schedule: &str) -> CreatedBackup {
        self.back_up_with(CreateOptions {
            schedule: Some(schedule.to_owned()),
            ..self.options()
        })
    }

    fn numbers(&self) -> Vec<u32> {
        self.backups().iter().map(|job| job.number).collect()
    }
}

fn assert_unsafe<T: std::fmt::Debug>(result: Result<T, JobError>, part: &str) {
    let refused = matches!(&result, Err(JobError::Unsafe(reason)) if reason.contains(part));
    assert!(refused, "{result:?}");
}

#[test]
fn only_the_blocks_of_a_lost_pack_are_sent_again() {
    let kinds = [LossKind::Missing, LossKind::Truncated, LossKind::Archived];
    for (damage, kind) in Damage::ALL.into_iter().zip(kinds) {
        let world = world();
        let name = world.prefix().name(world.back_up().job, Object::Pack(1));
        world.damage(&name, damage);
        let created = world.back_up();
        assert_eq!(created.repaired.unwrap().kind, kind);
        assert_eq!(created.base_number, Some(1));
        assert!(created.record.sent_bytes < DATA_BYTES / 4, "{damage:?}");
        assert!(world.back_up().repaired.is_none());
        let events = world.cluster.state().events.clone();
        assert!(events.len() == 1 && events[0].contains(&name), "{events:?}");
    }
}

#[test]
fn a_deleted_backup_is_reported_and_its_number_is_not_used_again() {
    let world = world();
    world.back_up();
    let last = world.back_up().job.number;
    let bucket = world.repository.name.clone();
    world.cluster.state().info.last_backups.insert(bucket, last);
    let name = format!("{}@{last}", world.cluster.id());
    world.time.run(world.delete(&name)).unwrap();
    assert_eq!(world.back_up().job.number, last + 1);
    let warnings = locked(&world.machine.warnings).join("\n");
    assert!(warnings.contains("is no longer in bucket"), "{warnings}");
}

#[test]
fn a_corrupt_record_does_not_hide_older_backups_of_the_name() {
    let world = world();
    let first = world.back_up();
    let second = world.back_up();
    let record = world.prefix().name(second.job, Object::Record);
    world.damage(&record, Damage::Truncate);
    let name = super::find::full_name(&first.record, first.job.number);
    let name = name.parse().unwrap();
    let found = super::find::backup(&world.repository, &name, &[]);
    assert_eq!(world.time.run(found).unwrap().1.job, first.job);
}

#[test]
fn a_lost_map_leads_to_a_full_backup() {
    for damage in Damage::ALL {
        let world = world();
        world.damage(
            &world.prefix().name(world.back_up().job, Object::Map(1)),
            damage,
        );
        let created = world.back_up();
        assert!(created.base_number.is_none() && created.repaired.is_some());
    }
}

#[test]
fn a_corrupt_map_does_not_block_compaction() {
    let world = world();
    let name = world.prefix().name(world.back_up().job, Object::Map(0));
    let mut map = world.memory.objects()[&name].to_vec();
    map[70] ^= 1;
    world.memory.tamper(&name, Some(map.into()));
    world.cluster.write(PAGE..PAGE + 100);
    assert_eq!(world.back_up().repaired.unwrap().kind, LossKind::Corrupt);
}

#[test]
fn a_full_backup_needs_no_earlier_object() {
    let world = world();
    world.back_up();
    let old = world.objects();
    let created = world.back_up_with(CreateOptions {
        full: true,
        ..world.options()
    });
    old.iter()
        .for_each(|name| world.damage(name, Damage::Delete));
    assert_eq!(
        (created.base_number, world.verify(created.job)),
        (None, Ok(()))
    );
    assert_eq!(world.cluster.state().snapshot_names(), ["backup-site-2"]);
}

#[test]
fn a_small_increment_reads_no_map() {
    let world = world();
    let first = world.back_up().job;
    // Reading this map would fail.
    let name = world.prefix().name(first, Object::Map(0));
    let length = world.memory.objects()[&name].len();
    world.memory.tamper(&name, Some(vec![0; length].into()));
    world.cluster.write([5]);
    let created = world.time.run(world.create(world.options())).unwrap();
    assert!(created.repaired.is_none() && created.record.sent_bytes < 5_000);
}

#[test]
fn encryption_is_dropped_or_changed_only_on_request() {
    for other in [Cipher::default(), Cipher::with_key(&[2; 32])] {
        let mut world = world();
        world.back_up();
        world.repository.cipher = Cipher::with_key(&[1; 32]);
        assert_eq!(
            world.back_up().base_number,
            None,
            "turning encryption on needs no option"
        );
        world.repository.cipher = other;
        let before = world.objects();
        assert_unsafe(
            world.time.run(world.create(world.options())),
            "--allow-key-change",
        );
        assert_unsafe(world.time.run(world.prune("data", 1)), "encrypted");
        assert_eq!(world.objects(), before);
        world.back_up_with(CreateOptions {
            allow_key_change: true,
            ..world.options()
        });
        // The backup with the old key stays readable while retention keeps it.
        assert_eq!(world.back_up_keeping(3).pruned.unwrap().numbers, [1]);
        let other = std::mem::replace(&mut world.repository.cipher, Cipher::with_key(&[1; 32]));
        world.verify(world.backups()[0]).unwrap();
        world.repository.cipher = other;
        world.back_up_keeping(1).pruned.unwrap();
        assert!(world.stored_bytes() < DATA_BYTES * 11 / 10);
    }
}

/// Returns a key as `echo` writes it, and the key of the same file after it has lost its newline.
fn original_and_saved_key() -> (Cipher, Cipher) {
    let line = "0123456789abcdef0123456789abcdef\n";
    let saved = trust::BackupKey::parse(line.trim().as_bytes()).unwrap();
    (Cipher::with_key(line.as_bytes()), Cipher::from(&saved))
}

#[test]
fn a_key_file_that_was_saved_again_continues_the_backups_with_the_original_key() {
    let (original, saved) = original_and_saved_key();
    let mut world = world();
    world.repository.cipher = original.clone();
    world.back_up();
    world.repository.cipher = saved;
    world.cluster.write([5]);
    let created = world.back_up_keeping(1);
    assert_eq!(created.base_number, Some(1));
    assert_eq!(created.pruned.unwrap().numbers, [1]);
    world.repository.cipher = original;
    world.verify(created.job).unwrap();
}

#[test]
fn a_new_volume_is_not_uploaded_unencrypted_beside_encrypted_ones() {
    let mut world = world();
    world.repository.cipher = Cipher::with_key(&[1; 32]);
    world.back_up();
    world.repository.cipher = Cipher::default();
    world.cluster = Model::new(&world.time, 1, "new");
    world.cluster.state().info.record.id = uuid::Uuid::from_u128(99);
    assert_unsafe(
        world.time.run(world.create(world.options())),
        "other volumes",
    );
}

/// Kills a first backup three times, and returns the backup that completes it.
fn back_up_after_kills(has_owners: bool) -> CreatedBackup {
    let mut world = World::new(1);
    world.cluster.state().has_owners = has_owners;
    world.cluster.state().info.record.size_blocks = 24 * PAGE;
    world
        .cluster
        .write((0..24).flat_map(|page| page * PAGE..page * PAGE + 16));
    // One page takes 13 s, and the volume more than five minutes.
    world.repository.bucket.bytes_per_ms = 5;
    for (round, life_ms) in [(0, 100_000), (1, 160_000), (2, 160_000)] {
        assert!(
            world
                .run_for(life_ms, world.create(world.options()))
                .is_none()
        );
        world.cluster.write([round, 23 * PAGE]);
        world.cluster.state().set(PAGE + round, None);
    }
    let created = world.back_up();
    let state = world.cluster.state();
    assert_eq!(
        state.history[&created.record.snapshot.generation],
        state.contents
    );
    assert_eq!(state.snapshot_names(), ["backup-site-4"]);
    created
}

#[test]
fn an_interrupted_first_backup_is_resumed() {
    let all_bytes = 24 * 16 * 4096;
    for has_owners in [false, true] {
        let created = back_up_after_kills(has_owners);
        assert!(
            created.resumed && created.record.sent_bytes < all_bytes * 2 / 3,
            "{}",
            created.record.sent_bytes
        );
    }
    DISABLED.set(Some(Mechanism::Resume));
    assert!(back_up_after_kills(true).record.sent_bytes > all_bytes * 9 / 10);
    DISABLED.set(None);
}

#[test]
fn an_interrupt_leaves_no_backup_and_no_snapshot() {
    let world = world();
    let interrupt = world.time.sleep(1_000).boxed_local();
    let options = CreateOptions {
        interrupt,
        ..world.options()
    };
    let error = world.time.run(world.create(options)).unwrap_err();
    assert!(error.to_string().starts_with("interrupted"), "{error}");
    assert!(world.backups().is_empty() && world.cluster.state().snapshots.is_empty());
    world.time.run(world.prune("data", 1)).unwrap();
    assert_eq!(world.objects(), [""; 0]);
}

/// As soon as the record exists, a concurrent `prune --keep 1` may delete all other backups.
#[test]
fn a_job_that_fails_after_its_commit_leaves_the_backup() {
    for is_outage in [false, true] {
        let world = world();
        let interrupt = async {
            while !world.objects().iter().any(|name| name.ends_with("/point")) {
                world.time.sleep(1).await;
            }
            if is_outage {
                // Long enough that reading the record back and confirming the lease both fail.
                world.memory.set_offline(true);
                world.time.sleep(90).await;
                world.memory.set_offline(false);
                futures::future::pending::<()>().await;
            }
        };
        let options = CreateOptions {
            interrupt: interrupt.boxed_local(),
            ..world.options()
        };
        world.time.run(world.create(options)).unwrap_err();
        world.memory.set_offline(false);
        assert_eq!(world.numbers(), [1]);
        world.verify(world.backups()[0]).unwrap();
        assert_eq!(world.back_up().base_number, Some(1));
    }
}

#[test]
fn a_users_snapshot_with_the_name_of_a_backup_stays() {
    for has_owners in [false, true] {
        let world = world();
        world.cluster.state().has_owners = has_owners;
        for name in ["backup-site-1", "backup-site-20261226"] {
            world.cluster.state().snapshot(name, Owner::Unrecorded);
        }
        assert_eq!(world.back_up().job.number, 1);
        assert_eq!(world.back_up().base_number, Some(1));
        let names = world.cluster.state().snapshot_names();
        assert_eq!(
            names,
            ["backup-site-1", "backup-site-20261226", "backup-site-2"]
        );
    }
}

#[test]
fn one_backup_takes_at_most_one_and_a_half_times_its_data() {
    let mut random = fastrand::Rng::with_seed(1);
    for writes in [4, 20, 200] {
        let world = world();
        for round in 0..16 {
            let mut scattered = || random.u64(..3) * PAGE + random.u64(..64);
            world.cluster.write((0..writes).map(|_| scattered()));
            if round == 12 {
                (0..2 * PAGE)
                    .step_by(2)
                    .filter(|lba| lba % PAGE < 64)
                    .for_each(|lba| world.cluster.state().set(lba, None));
            }
            world.back_up_keeping(1).pruned.unwrap();
            let live_bytes = world.cluster.state().contents.len() as u64 * 4096;
            assert!(
                world.stored_bytes() <= live_bytes * 3 / 2,
                "{writes} writes, round {round}"
            );
        }
    }
}

#[test]
fn a_full_bucket_can_be_pruned_and_then_takes_backups_again() {
    let world = world();
    let overwrite = || {
        world
            .cluster
            .write((0..3).flat_map(|page| page * PAGE..page * PAGE + 64))
    };
    for _ in 0..3 {
        overwrite();
        world.back_up();
    }
    let quota_bytes = Some(DATA_BYTES * 5 / 2);
    world.memory.set_faults(Faults {
        quota_bytes,
        ..Faults::default()
    });
    overwrite();
    let error = world.time.run(world.create(world.options())).unwrap_err();
    assert!(
        error.to_string().contains("ubsctl backup prune data"),
        "{error}"
    );
    assert_eq!(
        world.time.run(world.prune("data", 1)).unwrap().numbers,
        [1, 2]
    );
    world.verify(world.backups()[0]).unwrap();
    world.back_up();
}

#[test]
fn retention_deletes_nothing_if_the_newest_backup_is_corrupt() {
    for damage in Damage::ALL {
        let world = world();
        world.back_up();
        world.cluster.write([1]);
        world.damage(
            &world.prefix().name(world.back_up().job, Object::Pack(0)),
            damage,
        );
        assert_unsafe(world.time.run(world.prune("data", 1)), "data@2");
        assert_eq!(world.numbers(), [1, 2]);
    }
}

#[test]
fn retention_sees_numbers_and_times_and_never_deletes_the_newest_backup() {
    let world = world();
    for _ in 0..3 {
        world.back_up();
    }
    let second = |all: &[BackupTime]| {
        let seen = Vec::from_iter(all.iter().map(|b| (b.number, b.created_unix_ms.unwrap())));
        assert_eq!(seen, [(1, 1_000), (2, 2_000), (3, 3_000), (4, 4_000)]);
        BTreeSet::from([2])
    };
    world.back_up_with(CreateOptions {
        retention: Some(&second),
        ..world.options()
    });
    assert_eq!(world.numbers(), [2, 4]);
}

#[test]
fn a_backup_with_an_old_key_still_belongs_to_its_schedule() {
    let mut world = world();
    world.repository.cipher = Cipher::with_key(&[1; 32]);
    world.back_up_for("yearly");
    world.back_up();
    world.repository.cipher = Cipher::with_key(&[2; 32]);
    let newest = keep_newest(1);
    let retention = |all: &[BackupTime]| {
        let schedules = Vec::from_iter(all.iter().map(|backup| backup.schedule.as_deref()));
        assert_eq!(schedules, [Some("yearly"), None, None]);
        newest(all)
    };
    world.back_up_with(CreateOptions {
        allow_key_change: true,
        retention: Some(&retention),
        ..world.options()
    });
    assert_eq!(world.numbers(), [1, 3]);
}

#[test]
fn retention_keeps_an_archived_backup_that_may_belong_to_a_schedule() {
    for archived in [&[Object::Record][..], &[Object::Record, Object::Claim]] {
        let world = world();
        let old = world.back_up_for("yearly").job;
        world.back_up_for("yearly");
        world.back_up();
        for object in archived {
            world.damage(&world.prefix().name(old, *object), Damage::Archive);
        }
        let error = world.back_up_keeping(1).pruned.unwrap_err();
        assert!(error.to_string().contains("archive"), "{error}");
        assert_eq!(world.numbers(), [1, 2, 4]);
    }
}

#[test]
fn a_backup_that_an_instant_restore_reads_is_kept() {
    let world = world();
    let (bucket, prefix, job) = ("site".into(), world.prefix(), world.back_up().job);
    world.cluster.state().info.restores_from = Some(BackupAddress {
        bucket,
        prefix,
        job,
    });
    world.back_up();
    assert_unsafe(
        world.time.run(world.prune("data", 1)),
        "restored from data@1",
    );
    assert_unsafe(
        world.time.run(world.delete("data@1")),
        "restored from data@1",
    );
    assert_eq!(world.back_up_keeping(1).pruned.unwrap().numbers, [2]);
}

#[test]
fn a_corrupt_claim_of_a_dead_job_does_not_block_backups() {
    let world = world();
    assert!(world.run_for(500, world.create(world.options())).is_none());
    let claim = world
        .objects()
        .into_iter()
        .find(|name| name.ends_with("/claim"));
    world.damage(&claim.unwrap(), Damage::Truncate);
    world.back_up();
}

#[test]
fn backups_succeed_in_a_bucket_that_refuses_deletions() {
    let world = world();
    world.memory.set_faults(Faults {
        undeletable: true,
        ..Faults::default()
    });
    world.back_up();
    let created = world.back_up_keeping(1);
    assert!(
        created
            .pruned
            .unwrap_err()
            .to_string()
            .contains("AccessDenied")
    );
    assert_eq!(world.back_up().base_number, Some(created.job.number));
    let warnings = locked(&world.machine.warnings);
    assert!(
        warnings.iter().any(|text| text.contains("not deleted")),
        "{warnings:?}"
    );
}
