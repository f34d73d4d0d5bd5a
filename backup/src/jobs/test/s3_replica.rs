//! Tests of the backups of a volume that has an S3 replica.

use super::model::PAGE;
use super::world::{Damage, World};
use super::{assert_unsafe, world};
use crate::format::pin::{Pin, list_pins, pin};
use crate::format::{BackupError, BackupRecord, Cipher, Job, Lease, Object, read_backup};
use crate::jobs::{
    self, BackupCheck, CreateOptions, CreatedBackup, DamagedObjects, DeletedBackups, JobError,
    Owner, Runtime as _, S3ReplicaInfo, check_s3_backups, find,
};
use control_api::S3ReplicaView;
use futures::future::join;
use shardmap::units::{Generation, Nsid};

pub(super) const SLICE: Nsid = Nsid(7);
const DATA_BYTES: u64 = super::DATA_BYTES;

impl World {
    pub(super) fn add_s3_replica(&self) {
        let mut state = self.cluster.state();
        state.slices = Some([SLICE].into());
        state.info.s3_replica = Some(S3ReplicaInfo {
            bucket: "site".into(),
            generation: 0,
            damaged: false,
        });
    }

    fn user_snapshot(&self, name: &str, blocks: std::ops::Range<u64>) {
        self.cluster.write(blocks);
        self.cluster.state().snapshot(name, Owner::Unrecorded);
    }

    fn delete_snapshot(&self, name: &str) {
        self.cluster
            .state()
            .snapshots
            .retain(|s| s.record.name != name);
    }

    pub(super) fn pin(&self, job: Job) {
        let (prefix, claim) = (self.prefix(), self.machine.claim("gateway"));
        self.time
            .run(pin(&self.repository.bucket, &prefix, job, SLICE, &claim))
            .unwrap();
    }

    fn pins(&self) -> Vec<Pin> {
        Vec::from_iter(
            self.inspect(async |bucket| list_pins(bucket, &self.prefix()).await.unwrap()),
        )
    }

    fn record(&self, job: Job) -> BackupRecord {
        let (prefix, cipher) = (self.prefix(), &self.repository.cipher);
        let found = self.inspect(async |bucket| read_backup(bucket, &prefix, job, cipher).await);
        found.unwrap().unwrap().record.unwrap()
    }

    /// Verifies the backups that a backup lists, and returns the names of their snapshots.
    fn listed(&self, created: &CreatedBackup) -> Vec<String> {
        let older = created.record.older_snapshots.iter().flatten();
        let names = older.map(|older| {
            self.verify(older.job).unwrap();
            let snapshot = self.record(older.job).snapshot;
            assert_eq!(snapshot.generation, older.generation);
            snapshot.name
        });
        names.collect()
    }

    pub(super) fn check(&self) -> BackupCheck {
        let check = check_s3_backups(&self.repository, &self.cluster, self.cluster.id());
        self.time.run(check).unwrap()
    }

    /// Returns whether a verification that finds this object corrupt reports it to metad.
    fn s3_replica_needs(&self, job: Job, object: Object) -> bool {
        let mut damage = DamagedObjects::new(self.prefix());
        damage.add(&BackupError::Corrupt {
            object: self.prefix().name(job, object),
            what: "wrong digest".into(),
        });
        let needed = damage.needed_by_s3_replica(&self.repository, &self.cluster);
        self.time.run(needed).unwrap().is_some()
    }

    fn unpin_and_delete(&self, name: &str) -> Result<DeletedBackups, JobError> {
        let name = name.parse().unwrap();
        self.time.run(jobs::delete(
            &self.repository,
            Some(&self.cluster),
            &self.machine,
            &name,
            true,
        ))
    }
}

fn s3_world() -> World {
    let world = world();
    world.add_s3_replica();
    world
}

#[test]
fn every_older_snapshot_gets_one_backup_and_shared_data_is_sent_once() {
    let world = s3_world();
    world.user_snapshot("monday", 0..2);
    world.user_snapshot("cloned", 2..4);
    let cloned = world.cluster.state().snapshots.pop().unwrap();
    world.cluster.state().retained.push(cloned);
    world.cluster.write(4..6);
    let first = world.back_up();
    assert_eq!(world.listed(&first), ["monday", "cloned"]);
    let late = world
        .backups()
        .into_iter()
        .map(|job| world.record(job).late);
    assert_eq!(Vec::from_iter(late), [true, true, false]);
    assert!(world.stored_bytes() < DATA_BYTES * 5 / 4);
    assert_eq!(
        world.cluster.state().s3_backup.as_ref().unwrap().job,
        first.job
    );

    world.user_snapshot("tuesday", 6..8);
    let second = world.back_up();
    assert_eq!(
        world.listed(&second),
        ["monday", "cloned", "backup-site-1", "tuesday"]
    );
    assert_eq!(world.numbers(), [1, 2, 3, 4, 5]);
    assert_eq!(
        world.cluster.state().snapshot_names(),
        ["monday", "tuesday", "backup-site-4"]
    );
}

#[test]
fn an_older_snapshot_that_cannot_be_read_is_named() {
    let world = s3_world();
    world.user_snapshot("monday", 0..2);
    world.cluster.state().reads_fail = true;
    let failure = || {
        let created = world.time.run(world.create(world.options()));
        created.unwrap_err().to_string()
    };
    assert!(failure().contains("older snapshot data@monday"));
    world.delete_snapshot("monday");
    assert_eq!(failure(), "no store answers");
}

#[test]
fn a_backup_to_another_bucket_is_an_ordinary_one() {
    let world = s3_world();
    world
        .cluster
        .state()
        .info
        .s3_replica
        .as_mut()
        .unwrap()
        .bucket = "other".into();
    world.user_snapshot("monday", 0..2);
    assert_eq!(world.back_up().record.older_snapshots, None);
    assert_eq!(world.numbers(), [1]);
    assert_eq!(world.cluster.state().s3_backup, None);
}

#[test]
fn a_late_backup_is_never_the_newest_and_is_deleted_with_its_snapshot() {
    let world = world();
    world.user_snapshot("old", 0..2);
    world.cluster.write(0..4);
    let ordinary = world.back_up().job;
    world.add_s3_replica();
    // Interrupt the run once it has made the late backup.
    let late_backup = async {
        while world.backups().len() < 2 {
            world.time.sleep(50).await;
        }
    };
    let interrupt = Box::pin(late_backup);
    world
        .time
        .run(world.create(CreateOptions {
            interrupt,
            ..world.options()
        }))
        .unwrap_err();
    assert!(world.record(world.backups()[1]).late);
    let name = "data".parse().unwrap();
    let found = world.time.run(find::backup(&world.repository, &name, &[]));
    assert_eq!(found.unwrap().1.job, ordinary);
    assert_eq!(
        world.time.run(world.prune("data", 1)).unwrap().numbers,
        [0; 0]
    );
    world.delete_snapshot("old");
    assert_eq!(world.time.run(world.prune("data", 5)).unwrap().numbers, [2]);
    assert_eq!(world.back_up().base_number, Some(ordinary.number));
}

#[test]
fn a_run_continues_if_an_older_snapshot_is_deleted_at_any_time() {
    for (name, left) in [("monday", "tuesday"), ("tuesday", "monday")] {
        for delay_ms in (0..9_000).step_by(600) {
            let world = s3_world();
            world.user_snapshot("monday", 0..2);
            world.user_snapshot("tuesday", 1..3);
            world.cluster.write(2..4);
            let delete = async {
                world.time.sleep(delay_ms).await;
                world.delete_snapshot(name);
            };
            let created = world
                .time
                .run(join(world.create(world.options()), delete))
                .0
                .unwrap();
            assert!(world.listed(&created).contains(&left.to_owned()));
            world
                .backups()
                .into_iter()
                .for_each(|job| world.verify(job).unwrap());
        }
    }
}

#[test]
fn retention_keeps_pinned_backups_and_those_that_a_gateway_may_pin() {
    let world = s3_world();
    world.user_snapshot("monday", 0..2);
    let pinned = world.back_up().job;
    world.pin(pinned);
    for _ in 0..4 {
        world.cluster.write(0..64);
        world.back_up_keeping(1).pruned.unwrap();
    }
    // The snapshot's backup, the pinned one, the newest, and its predecessor, which the newest lists.
    assert_eq!(world.numbers(), [1, 2, 5, 6]);
    for job in world.backups() {
        world.verify(job).unwrap();
        let name = format!("data@{}", job.number);
        assert_unsafe(world.time.run(world.delete(&name)), "--no-s3-replica");
        assert_unsafe(world.unpin_and_delete(&name), "--no-s3-replica");
    }
    assert_eq!(world.pins().len(), 1);
}

#[test]
fn a_run_removes_stale_pins_unless_metad_was_restored() {
    let world = s3_world();
    world.pin(world.back_up().job);
    for (slices, pins) in [
        (Some([SLICE].into()), 1),
        (None, 1),
        (Some([Nsid(8)].into()), 0),
    ] {
        world.cluster.state().slices = slices;
        world.back_up();
        assert_eq!(world.pins().len(), pins);
    }
}

#[test]
fn unpin_deletes_a_backup_of_a_lost_cluster_even_if_an_older_release_has_marked_it() {
    for is_marked in [false, true] {
        let world = world();
        let job = world.back_up().job;
        world.pin(job);
        world.cluster.state().slices = None;
        world.back_up_with(CreateOptions {
            full: true,
            ..world.options()
        });
        if is_marked {
            let (bucket, claim) = (&world.repository.bucket, world.machine.claim("prune"));
            world.time.run(async {
                let lease = Lease::take(bucket, world.prefix(), &claim, 0, &world.machine);
                let lease = lease.await.unwrap();
                lease.mark_deleted([job]).await.unwrap();
                lease.release().await.unwrap();
            });
        }
        world.time.run(world.prune("data", 1)).unwrap();
        assert_unsafe(world.time.run(world.delete("data@1")), "--unpin");
        world.verify(job).unwrap();
        assert!(world.unpin_and_delete("data@1").unwrap().freed_bytes > DATA_BYTES);
        assert!(world.pins().is_empty());
    }
}

#[test]
fn the_key_cannot_change_while_a_backup_is_pinned() {
    let key = |byte| Cipher::with_key(&[byte; 32]);
    for (before, after) in [
        (Cipher::default(), key(1)),
        (key(1), key(2)),
        (key(1), Cipher::default()),
    ] {
        let mut world = s3_world();
        world.repository.cipher = before;
        world.pin(world.back_up().job);
        world.repository.cipher = after;
        let options = || CreateOptions {
            allow_key_change: true,
            ..world.options()
        };
        assert_unsafe(world.time.run(world.create(options())), "has pinned");
        world.cluster.state().slices = Some([].into());
        world.back_up_with(options());
    }
}

#[test]
fn a_key_file_that_was_saved_again_keeps_the_backups_of_snapshots() {
    let (original, saved) = super::original_and_saved_key();
    let mut world = s3_world();
    world.repository.cipher = original.clone();
    world.user_snapshot("monday", 0..2);
    world.pin(world.back_up().job);
    world.repository.cipher = saved;
    world.cluster.write([5]);
    let created = world.back_up_keeping(1);
    assert_eq!(created.base_number, Some(2));
    assert_eq!(world.numbers(), [1, 2, 3]);
    world.repository.cipher = original;
    world.verify(created.job).unwrap();
}

#[test]
fn after_damage_all_snapshots_are_uploaded_again() {
    let world = s3_world();
    world.user_snapshot("monday", 0..2);
    world.back_up();
    // A listing does not reveal a changed byte.
    let name = world.prefix().name(world.backups()[0], Object::Pack(1));
    let mut pack = world.memory.objects()[&name].to_vec();
    pack[1000] ^= 1;
    world.memory.tamper(&name, Some(pack.into()));
    world.verify(world.backups()[0]).unwrap_err();
    world
        .cluster
        .state()
        .info
        .s3_replica
        .as_mut()
        .unwrap()
        .damaged = true;
    let repaired = world.back_up();
    assert_eq!(world.listed(&repaired), ["monday", "backup-site-1"]);
    assert!(world.stored_bytes() < DATA_BYTES * 9 / 4);
}

#[test]
fn a_report_of_damage_is_ignored_until_the_gateway_has_seen_the_newest_backup() {
    for (offloaded, damaged) in [(0, true), (4, false), (5, true)] {
        let view = S3ReplicaView {
            generation: Generation(5),
            offloaded: Generation(offloaded),
            damaged: true,
            ..S3ReplicaView::default()
        };
        assert_eq!(S3ReplicaInfo::from(&view).damaged, damaged);
    }
}

#[test]
fn the_check_finds_growth_and_a_lost_pack_that_only_an_older_snapshot_needs() {
    for damage in Damage::ALL {
        let world = s3_world();
        world.user_snapshot("monday", 0..2);
        world
            .cluster
            .write((0..3).flat_map(|page| page * PAGE..page * PAGE + 64));
        let newest = world.back_up().job;
        assert_eq!(world.check(), BackupCheck::Current);
        world.cluster.state().info.record.size_blocks += 1;
        assert_eq!(world.check(), BackupCheck::Outdated);
        world.damage(
            &world.prefix().name(world.backups()[0], Object::Pack(1)),
            damage,
        );
        world.verify(newest).unwrap();
        assert!(matches!(world.check(), BackupCheck::Damaged(_)));
        world.back_up_with(CreateOptions {
            full: true,
            ..world.options()
        });
        assert_eq!(world.check(), BackupCheck::Current);
    }
}

#[test]
fn a_damaged_pack_counts_while_a_later_backup_shares_it() {
    let world = s3_world();
    let first = world.back_up().job;
    world.cluster.write([5]);
    world.back_up();
    assert!(world.s3_replica_needs(first, Object::Pack(1)));
    assert!(
        !world.s3_replica_needs(first, Object::Record),
        "its snapshot is deleted"
    );
}

#[test]
fn a_superseded_backup_does_not_count_although_its_snapshot_exists() {
    let world = s3_world();
    world.user_snapshot("monday", 0..2);
    world.back_up();
    let of_monday = world.backups()[0];
    assert!(world.s3_replica_needs(of_monday, Object::Pack(1)));
    world.back_up_with(CreateOptions {
        full: true,
        ..world.options()
    });
    assert!(!world.s3_replica_needs(of_monday, Object::Pack(1)));
}

#[test]
fn a_corrupt_record_of_the_newest_backup_or_of_a_snapshot_counts() {
    for index in [0, 1] {
        let world = s3_world();
        world.user_snapshot("monday", 0..2);
        world.back_up();
        let job = world.backups()[index];
        world.damage(&world.prefix().name(job, Object::Record), Damage::Truncate);
        assert!(world.s3_replica_needs(job, Object::Record));
    }
}

#[test]
fn damage_that_is_reported_just_before_the_snapshot_makes_the_backup_full() {
    let world = s3_world();
    let first = world.back_up().job;
    let report = async {
        world
            .cluster
            .state()
            .info
            .s3_replica
            .as_mut()
            .unwrap()
            .damaged = true;
        Ok::<_, JobError>(true)
    };
    let created = world.back_up_with(CreateOptions {
        still_wanted: Box::pin(report),
        ..world.options()
    });
    assert!(!world.record(created.job).refers_to(first, Object::Pack(1)));
}
