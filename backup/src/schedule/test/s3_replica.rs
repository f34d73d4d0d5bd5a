//! Tests of the schedule of an S3 replica: skipped runs, early runs and the hourly check.

use super::world::{World, id};
use super::{HOUR, MINUTE, hourly, serve};
use crate::jobs::BackupCheck;
use control_api::S3ReplicaView;
use control_state::{S3Check, SnapshotOwner, VolumeChange};
use futures::future::join;
use shardmap::level::Level;
use std::time::Duration;

/// Creates an idle volume with an S3 replica that has one backup.
fn world() -> World {
    world_at(Level(13))
}

fn world_at(level: Level) -> World {
    let world = World::new(1, level, 1);
    let bucket = "site".to_owned();
    world.s3_replica.replace(Some(S3ReplicaView {
        bucket: bucket.clone(),
        ..S3ReplicaView::default()
    }));
    world
        .change(
            id(1),
            VolumeChange::Schedule {
                bucket,
                every_s: 300,
                keep: 24,
            },
        )
        .unwrap();
    world.backup_s.set(5);
    world.run_for(MINUTE);
    assert_eq!(world.minutes("site"), [0]);
    world
}

impl World {
    fn edit_replica(&self, edit: impl FnOnce(&mut S3ReplicaView)) {
        edit(self.s3_replica.borrow_mut().as_mut().unwrap());
    }

    /// Runs a scheduler for two hours, calls `event` after ten minutes, and returns the minutes of all backups.
    fn minutes_after(&self, event: impl FnOnce()) -> Vec<u64> {
        let delayed = async {
            self.sleep(10 * MINUTE).await;
            event();
        };
        self.time
            .run(join(serve(&self.machine("alpha"), 2 * HOUR), delayed));
        self.minutes("site")
    }
}

#[test]
fn an_idle_volume_is_on_time_without_snapshots_backups_or_log_entries() {
    let world = world();
    let index = world.state.borrow().applied_index;
    world.checks.set(0);
    world.run_for(HOUR + 10 * MINUTE);
    assert_eq!(world.attempts.borrow()["site"], 1);
    assert_eq!(world.state.borrow().applied_index, index);
    assert_eq!(world.checks.get(), 2);
    assert_eq!(world.statuses(), [("OnTime".to_owned(), false)]);
}

#[test]
fn a_changing_volume_is_backed_up_at_each_interval() {
    let world = world();
    world.edit_replica(|view| view.changed = true);
    world.run_for(17 * MINUTE);
    assert_eq!(world.minutes("site"), [0, 5, 10, 15]);
}

#[test]
fn a_new_snapshot_of_an_idle_volume_is_backed_up() {
    let world = world();
    let snapshot = || {
        world
            .snapshot(id(1), "monday", SnapshotOwner::User)
            .unwrap()
    };
    assert_eq!(world.minutes_after(snapshot), [0, 11]);
}

#[test]
fn the_growth_of_an_idle_volume_is_backed_up() {
    let world = world();
    let grow = || {
        world.empty_view.borrow_mut().map.size_blocks += 1;
        world.check_result.replace(BackupCheck::Outdated);
    };
    assert_eq!(world.minutes_after(grow), [0, 11]);
    assert!(!world.backups_of(id(1), "site")[1].full);
}

#[test]
fn a_lost_object_of_an_idle_volume_causes_an_event_and_a_full_backup() {
    let world = world();
    let lose = || {
        drop(
            world
                .check_result
                .replace(BackupCheck::Damaged("p7 is missing".into())),
        )
    };
    assert_eq!(world.minutes_after(lose), [0, 61]);
    assert!(world.backups_of(id(1), "site")[1].full);
    assert!(
        world
            .state
            .borrow()
            .events
            .iter()
            .any(|event| event.text.contains("p7 is missing"))
    );
}

#[test]
fn a_lost_object_that_a_backup_finds_is_reported_before_the_hourly_check() {
    let world = world_at(Level::NEWEST);
    let loss = "p7 is missing";
    let lose = async {
        world.sleep(10 * MINUTE).await;
        world
            .check_result
            .replace(BackupCheck::Damaged(loss.into()));
        world.edit_replica(|view| view.changed = true);
    };
    let machine = world.machine("alpha");
    world.time.run(join(serve(&machine, 20 * MINUTE), lose));
    assert_eq!(*world.reported.borrow(), [S3Check::Damaged(loss.into())]);
}

#[test]
fn damage_that_a_gateway_reports_starts_a_run_at_once() {
    let world = world();
    world.edit_replica(|view| view.damaged = true);
    world.run_for(HOUR);
    assert_eq!(world.minutes("site"), [0, 1]);
}

#[test]
fn early_runs_are_half_a_minute_apart_and_need_a_change() {
    let world = world();
    world.edit_replica(|view| view.wants_backup = true);
    world.run_for(10 * MINUTE);
    assert_eq!(world.minutes("site"), [0]);
    world.edit_replica(|view| view.changed = true);
    world.run_for(4 * MINUTE);
    let backups = world.backups_of(id(1), "site");
    assert!(backups.len() >= 6, "{backups:?}");
    assert!(
        backups
            .windows(2)
            .all(|two| two[1].at - two[0].at >= Duration::from_secs(30))
    );
}

#[test]
fn a_backup_follows_within_two_intervals_after_an_outage_of_the_bucket() {
    for outage in (10..20).map(|minutes| minutes * MINUTE) {
        let world = world();
        let change = VolumeChange::Schedule {
            bucket: "site".into(),
            every_s: 60,
            keep: 24,
        };
        world.change(id(1), change).unwrap();
        world.edit_replica(|view| view.changed = true);
        world.dead_buckets.borrow_mut().insert("site".into());
        let recover = async {
            world.sleep(outage).await;
            world.dead_buckets.borrow_mut().clear();
        };
        let machine = world.machine("alpha");
        world
            .time
            .run(join(serve(&machine, outage + 2 * MINUTE), recover));
        assert!(world.minutes("site").len() > 1, "after {outage:?}");
    }
}

#[test]
fn a_named_schedule_does_not_skip_an_idle_volume() {
    let world = world();
    world.create(hourly("hourly", Some("site"), 5));
    world.run_for(2 * HOUR + 10 * MINUTE);
    assert_eq!(world.minutes("site").len(), 4);
}

#[test]
fn four_backups_run_at_once_but_only_two_first_uploads() {
    let world = World::new(1, Level(13), 6);
    world.create(hourly("hourly", Some("site"), 5));
    world.backup_s.set(600);
    let started_together = |time| {
        let before = world.attempts.borrow().get("site").copied().unwrap_or(0);
        let count = async {
            world.sleep(Duration::from_secs(1)).await;
            world.attempts.borrow()["site"] - before
        };
        world
            .time
            .run(join(serve(&world.machine("alpha"), time), count))
            .1
    };
    assert_eq!(started_together(40 * MINUTE), 2);
    world.time.run(world.sleep(2 * HOUR));
    assert_eq!(started_together(MINUTE), 4);
}

#[test]
fn a_named_schedule_reports_a_failure_of_the_bucket_of_the_s3_replica() {
    for (bucket, is_reported) in [("site", true), ("other", false)] {
        let world = World::new(1, Level::NEWEST, 1);
        world.s3_replica.replace(Some(S3ReplicaView {
            bucket: "site".into(),
            ..S3ReplicaView::default()
        }));
        world.create(hourly("hourly", Some(bucket), 5));
        world.dead_buckets.borrow_mut().insert(bucket.into());
        world.run_for(5 * MINUTE);
        let failure = S3Check::Unreachable("timed out".into());
        assert_eq!(world.reported.borrow().contains(&failure), is_reported);
    }
}
