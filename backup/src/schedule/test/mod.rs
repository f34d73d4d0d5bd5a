//! Tests of the real planner, runner and metad state machine, in virtual time.

mod s3_replica;
mod world;

use super::Runner;
use super::core::{Activity, Status};
use control_state::model::Countdown;
use control_state::{
    Command, Retention, Schedule, ScheduleAction, Selector, SnapshotOwner, Timing, VolumeChange,
};
use futures::future::{join, join3, pending, select};
use shardmap::level::Level;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use world::{Machine, START_UNIX_MS, World, id};

const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const YEAR_MS: i64 = 365 * 86_400_000;

fn schedule(name: &str, bucket: Option<&str>, timing: Timing, retention: Retention) -> Schedule {
    Schedule {
        name: name.into(),
        action: bucket.map_or(ScheduleAction::Snapshot, |b| {
            ScheduleAction::Backup(b.into())
        }),
        selector: Selector::Labels(BTreeMap::new()),
        timing,
        time_zone: "Europe/Berlin".into(),
        retention,
        paused: false,
    }
}

fn last(last: u32) -> Retention {
    Retention {
        last,
        ..Retention::default()
    }
}

fn hourly(name: &str, bucket: Option<&str>, keep: u32) -> Schedule {
    schedule(name, bucket, Timing::Every(3600), last(keep))
}

impl World {
    fn create(&self, schedule: Schedule) {
        self.apply(Command::SetSchedule {
            schedule,
            update: false,
        })
        .unwrap();
    }

    fn schedule_unnamed(&self, bucket: &str, keep: u32) {
        let change = VolumeChange::Schedule {
            bucket: bucket.into(),
            every_s: 3600,
            keep,
        };
        self.change(id(1), change).unwrap();
    }

    const fn machine(&self, name: &'static str) -> Machine<'_> {
        Machine {
            world: self,
            name,
            has_bucket_files: true,
            is_leader: false,
        }
    }

    /// Runs one scheduler, and stops it cleanly.
    fn run_for(&self, time: Duration) {
        self.time.run(serve(&self.machine("alpha"), time));
    }

    fn events(&self, kind: &str) -> Vec<String> {
        let state = self.state.borrow();
        let events = state.events.iter().filter(|event| event.kind == kind);
        events.map(|event| event.text.clone()).collect()
    }

    /// Returns the status of each task, and whether it needs attention.
    fn statuses(&self) -> Vec<(String, bool)> {
        let seen = self.observe(None);
        let activity = Activity::new(&seen.tasks, seen.leader_unix_ms);
        let word = |status: Status<'_>| format!("{status:?}").split('(').next().unwrap().to_owned();
        seen.tasks
            .iter()
            .map(|task| (word(activity.status(task)), activity.needs_attention(task)))
            .collect()
    }

    /// Returns the minutes since the start at which the backups of the first volume began.
    fn minutes(&self, bucket: &str) -> Vec<u64> {
        self.backups_of(id(1), bucket)
            .iter()
            .map(|b| b.at.as_secs() / 60)
            .collect()
    }

    fn remaining(&self, bucket: &str) -> Vec<u32> {
        let all = self.backups_of(id(1), bucket);
        all.iter()
            .filter(|b| !b.deleted)
            .map(|b| b.number)
            .collect()
    }
}

async fn serve(machine: &Machine<'_>, time: Duration) {
    Runner::new(machine).run(machine.world.sleep(time)).await;
}

/// Runs a scheduler that is killed and restarted at random.
async fn serve_with_crashes(machine: &Machine<'_>, until: Duration) {
    let world = machine.world;
    while world.now() < until {
        let life = Duration::from_secs(60 + world.draw(7200)).min(until - world.now());
        let runner = Runner::new(machine);
        select(pin!(runner.run(pending())), pin!(world.sleep(life))).await;
        world.sleep(Duration::from_secs(world.draw(120))).await;
    }
}

#[test]
fn a_nightly_backup_runs_once_a_day_across_daylight_saving() {
    let world = World::new(1, Level::NEWEST, 1);
    let timing = Timing::Daily {
        minute: 150,
        weekdays: Timing::EVERY_DAY,
    };
    world.create(schedule(
        "nightly",
        Some("site"),
        timing,
        Retention {
            daily: 2,
            ..Retention::default()
        },
    ));
    world.run_for(72 * HOUR);
    // 02:30 CET on Saturday, 03:30 CEST on Sunday, 02:30 CEST on Monday.
    assert_eq!(world.minutes("site"), [810, 810 + 24 * 60, 810 + 47 * 60]);
    assert_eq!(world.remaining("site"), [2, 3]);
}

#[test]
fn missed_runs_are_made_up_once_and_reported_meanwhile() {
    let world = World::new(1, Level::NEWEST, 1);
    world.create(hourly("hourly", Some("site"), 9));
    world.run_for(30 * MINUTE);
    assert_eq!(world.statuses(), [("OnTime".into(), false)]);
    world.time.run(world.sleep(45 * MINUTE));
    assert_eq!(world.statuses(), [("Overdue".into(), true)]);
    world.time.run(world.sleep(5 * HOUR));
    world.run_for(HOUR);
    assert_eq!(world.minutes("site"), [0, 375, 420]);
}

#[test]
fn a_schedule_for_all_volumes_waits_until_a_restore_is_complete() {
    let world = World::new(1, Level::NEWEST, 1);
    world
        .change(id(1), VolumeChange::Rename("restoring-data".into()))
        .unwrap();
    world.create(hourly("hourly", Some("site"), 9));
    world.run_for(10 * MINUTE);
    world
        .change(id(1), VolumeChange::Rename("data".into()))
        .unwrap();
    world.run_for(10 * MINUTE);
    assert_eq!(world.minutes("site"), [10]);
}

#[test]
fn several_machines_make_each_backup_and_snapshot_once() {
    for seed in 0..8 {
        let world = World::new(seed, Level::NEWEST, 3);
        world.backup_s.set(900);
        world.create(hourly("backups", Some("site"), 2));
        world.create(hourly("snapshots", None, 9));
        world.schedule_unnamed("old", 2);
        let [a, b, c] = ["a", "b", "c"].map(|name| world.machine(name));
        let time = 4 * HOUR - MINUTE;
        world
            .time
            .run(join3(serve(&a, time), serve(&b, time), serve(&c, time)));
        for volume in (1..=3).map(id) {
            let hours: Vec<u64> = world
                .backups_of(volume, "site")
                .iter()
                .map(|b| b.at.as_secs() / 3600)
                .collect();
            assert_eq!(hours, [0, 1, 2, 3], "seed {seed}");
            let snapshots = world.snapshots(volume);
            assert_eq!(
                snapshots
                    .iter()
                    .filter(|s| s.name.starts_with("snapshots-"))
                    .count(),
                4,
                "seed {seed}"
            );
        }
        assert_eq!(world.remaining("old"), [3, 4], "seed {seed}");
        assert_eq!(*world.warnings.borrow(), [""; 0], "seed {seed}");
    }
}

#[test]
fn dead_buckets_delay_neither_a_healthy_bucket_nor_snapshots() {
    let world = World::new(1, Level::NEWEST, 6);
    for bucket in ["dead1", "dead2", "dead3", "dead4"] {
        world.dead_buckets.borrow_mut().insert(bucket.into());
        world.create(hourly(bucket, Some(bucket), 1));
    }
    world.create(hourly("healthy", Some("site"), 1));
    world.create(hourly("snapshots", None, 1));
    let script = async {
        world.sleep(MINUTE / 2).await;
        assert!((1..=6).all(|v| {
            world
                .snapshots(id(v))
                .iter()
                .any(|s| s.name.starts_with("snapshots-"))
        }));
        // No request to a dead bucket has timed out yet.
        assert!(!world.backups_of(id(1), "site").is_empty());
        world.sleep(2 * MINUTE).await;
        assert!((1..=6).all(|v| world.backups_of(id(v), "site").len() == 1));
        assert!(
            world.statuses().iter().all(|(word, _)| word != "Overdue"),
            "a scheduler is running"
        );
        world.sleep(50 * MINUTE).await;
        assert!(
            world.attempts.borrow()["dead1"] <= 14,
            "{:?}",
            world.attempts
        );
        assert_eq!(
            world
                .statuses()
                .iter()
                .filter(|(_, attention)| *attention)
                .count(),
            4 * 6
        );
        world.dead_buckets.borrow_mut().clear();
    };
    world
        .time
        .run(join(serve(&world.machine("alpha"), 80 * MINUTE), script));
    assert_eq!(world.statuses(), vec![("OnTime".into(), false); 6 * 6]);
}

#[test]
fn a_volume_that_failed_once_is_retried_by_a_busy_scheduler() {
    let world = World::new(1, Level::NEWEST, 8);
    world.backup_s.set(7200);
    world.create(hourly("hourly", Some("site"), 1));
    world.dead_buckets.borrow_mut().insert("site".into());
    let recover = async {
        world.sleep(MINUTE / 2).await;
        world.dead_buckets.borrow_mut().clear();
    };
    world
        .time
        .run(join(serve(&world.machine("alpha"), 24 * HOUR), recover));
    assert_eq!(world.events("ScheduleFailed").len(), 2);
    let counts = Vec::from_iter((1..=8).map(|v| world.backups_of(id(v), "site").len()));
    assert!(counts.iter().all(|count| *count >= 3), "{counts:?}");
}

#[test]
fn single_passes_do_not_always_begin_with_the_volumes_that_failed() {
    let world = World::new(1, Level::NEWEST, 4);
    world.create(hourly("hourly", Some("site"), 1));
    world.dead_buckets.borrow_mut().insert("site".into());
    let alpha = world.machine("alpha");
    for _ in 0..2 {
        let runner = Runner::new(&alpha);
        let summary = world.time.run(runner.run_once(None, pending()));
        assert_eq!(summary.unwrap().unwrap().succeeded, 0);
    }
    assert_eq!(world.statuses(), vec![("Failed".into(), true); 4]);
}

/// metad may have lost a command that lengthened the retention.
#[test]
fn retention_keeps_items_from_before_a_metad_restore_for_a_week() {
    let world = World::new(1, Level::NEWEST, 1);
    for (name, bucket) in [("local", None), ("remote", Some("site"))] {
        world.create(schedule(name, bucket, Timing::Every(86_400), last(2)));
    }
    let counts = || {
        let mut snapshots = world.snapshots(id(1));
        snapshots.retain(|s| s.name.starts_with("local-"));
        let backups = world.backups_of(id(1), "site");
        (
            snapshots.len(),
            backups.iter().filter(|b| !b.deleted).count(),
        )
    };
    world.run_for(72 * HOUR + 30 * MINUTE);
    assert_eq!(counts(), (2, 2));
    world.note_restore();
    world.run_for(6 * 24 * HOUR);
    assert_eq!(counts(), (4, 4), "two from before, and two new ones");
    world.run_for(2 * 24 * HOUR);
    assert_eq!(counts(), (2, 2));
}

#[test]
fn a_clock_that_is_60_days_behind_at_a_metad_restore_does_not_end_the_hold() {
    let world = World::new(1, Level::NEWEST, 1);
    world.create(hourly("remote", Some("site"), 2));
    world.run_for(90 * MINUTE);
    world.skew_ms.set(-60 * 86_400_000);
    world.note_restore();
    world
        .state
        .borrow_mut()
        .cluster
        .as_mut()
        .unwrap()
        .restore_hold = Countdown::new(1);
    for skew_days in [-60, 0] {
        world.skew_ms.set(skew_days * 86_400_000);
        world.run_for(3 * HOUR);
        assert_eq!(world.remaining("site")[..2], [1, 2]);
    }
}

#[test]
fn backups_and_snapshots_survive_a_clock_that_is_60_days_ahead_or_behind() {
    for (skew_days, is_leader) in [(-60, false), (-60, true), (60, false), (60, true)] {
        let world = World::new(1, Level::NEWEST, 1);
        let retention = Retention {
            hourly: 6,
            ..Retention::default()
        };
        for (name, bucket) in [("local", None), ("remote", Some("site"))] {
            world.create(schedule(name, bucket, Timing::Every(3600), retention));
        }
        let machine = Machine {
            is_leader,
            ..world.machine("alpha")
        };
        world.run_for(8 * HOUR + 30 * MINUTE);
        for days in [skew_days, 0] {
            world.skew_ms.set(days * 86_400_000);
            world.time.run(serve(&machine, 2 * HOUR));
            let mut backups = world.backups_of(id(1), "site");
            let is_recent = |at: Duration| at + 6 * HOUR > world.now();
            assert!(
                backups.iter().all(|b| !b.deleted || !is_recent(b.at)),
                "{skew_days}, {is_leader}"
            );
            backups.retain(|b| !b.deleted);
            let mut snapshots = world.snapshots(id(1));
            snapshots.retain(|s| s.name.starts_with("local-"));
            assert_eq!(snapshots.len(), backups.len());
        }
    }
}

#[test]
fn retention_deletes_only_what_its_own_schedule_made() {
    let world = World::new(1, Level::NEWEST, 1);
    world
        .snapshot(id(1), "short-20260101-000000", SnapshotOwner::User)
        .unwrap();
    world.create(hourly("short", None, 1));
    world.create(hourly("long", None, 3));
    world.create(hourly("few", Some("site"), 1));
    world.create(hourly("many", Some("site"), 3));
    world.schedule_unnamed("site", 2);
    world.run_for(5 * HOUR + 30 * MINUTE);
    let count = |prefix: &str| {
        world
            .snapshots(id(1))
            .iter()
            .filter(|s| s.name.starts_with(prefix))
            .count()
    };
    assert_eq!(
        (
            count("short-20260101"),
            count("short-202603"),
            count("long-")
        ),
        (1, 1, 3)
    );
    let backups = world.backups_of(id(1), "site");
    for (name, kept) in [(Some("few"), 1), (Some("many"), 3), (None, 2)] {
        let own = backups.iter().filter(|b| b.schedule.as_deref() == name);
        let deleted: Vec<bool> = own.map(|b| b.deleted).collect();
        assert_eq!(
            deleted,
            (0..6).map(|nth| nth < 6 - kept).collect::<Vec<_>>(),
            "{name:?}"
        );
    }
}

#[test]
fn a_failed_verification_is_a_failure_and_another_machine_makes_a_full_backup() {
    let world = World::new(1, Level::NEWEST, 1);
    world.create(hourly("hourly", Some("site"), 1));
    world.run_for(HOUR - MINUTE);
    world.backups.borrow_mut()[0].corrupt = true;
    world.time.run(world.sleep(2 * MINUTE));
    let alpha = world.machine("alpha");
    let summary = world
        .time
        .run(Runner::new(&alpha).run_once(None, pending()))
        .unwrap()
        .unwrap();
    assert_eq!((summary.succeeded, summary.failures.len()), (0, 1));
    assert_eq!(world.statuses(), [("Failed".into(), true)]);
    assert!(world.events("ScheduleFailed")[0].contains("v1@2 failed verification"));
    assert_eq!(
        (world.events("BackupMade").len(), world.remaining("site")),
        (1, vec![1, 2])
    );
    world.time.run(serve(&world.machine("beta"), MINUTE));
    let repaired = world.backups_of(id(1), "site").pop().unwrap();
    assert!(repaired.full && !repaired.corrupt);
    assert_eq!(
        (world.statuses(), world.remaining("site")),
        (vec![("OnTime".into(), false)], vec![3])
    );
}

#[test]
fn level_12_runs_and_repairs_the_schedules_of_release_0_2() {
    let world = World::new(1, Level(12), 1);
    world.schedule_unnamed("site", 2);
    let damage = async {
        world.sleep(90 * MINUTE).await;
        world.backups.borrow_mut()[1].corrupt = true;
    };
    world
        .time
        .run(join(serve(&world.machine("alpha"), 150 * MINUTE), damage));
    let full: Vec<bool> = world
        .backups_of(id(1), "site")
        .iter()
        .map(|b| b.full)
        .collect();
    assert_eq!(full, [true, false, false, true]);
    assert_eq!(world.events("BackupMade").len(), 3);
    assert!(
        world.events("Noted")[0]
            .starts_with("no backup to bucket site from alpha: backup v1@3 failed verification")
    );
}

#[test]
fn a_machine_without_the_bucket_file_reports_only_when_no_other_machine_runs() {
    let world = World::new(1, Level::NEWEST, 8);
    world.backup_s.set(600);
    world.create(hourly("hourly", Some("site"), 1));
    let unable = Machine {
        has_bucket_files: false,
        ..world.machine("unable")
    };
    world.time.run(join(
        serve(&unable, 55 * MINUTE),
        serve(&world.machine("able"), 55 * MINUTE),
    ));
    assert_eq!(
        (
            world.events("ScheduleFailed").len(),
            world.backups.borrow().len()
        ),
        (0, 8)
    );
    world.time.run(serve(&unable, 10 * MINUTE));
    assert!(world.events("ScheduleFailed")[0].ends_with("on unable: there is no site.toml"));
}

#[test]
fn a_stopped_scheduler_releases_its_runs_and_a_paused_schedule_does_not_run() {
    let world = World::new(1, Level::NEWEST, 1);
    world.backup_s.set(100_000);
    world.create(hourly("hourly", Some("site"), 1));
    world.create(Schedule {
        paused: true,
        ..hourly("paused", None, 1)
    });
    world.run_for(MINUTE / 2);
    assert_eq!(world.attempts.borrow()["site"], 1);
    assert_eq!(
        world.statuses(),
        [("OnTime".into(), false), ("Paused".into(), false)]
    );
    assert!(world.snapshots(id(1)).is_empty());
}

#[test]
fn a_wrong_clock_causes_no_flood_of_backups_and_deletes_no_history() {
    for seed in 0..8 {
        let world = World::new(seed, Level::NEWEST, 1);
        let retention = Retention {
            hourly: 30,
            yearly: 1,
            ..Retention::default()
        };
        world.create(schedule(
            "hourly",
            Some("site"),
            Timing::Every(3600),
            retention,
        ));
        // The scheduler has a correct clock in half of the seeds, and the leader's in the others.
        let machine = Machine {
            is_leader: seed % 2 == 0,
            ..world.machine("alpha")
        };
        let faults = async {
            world.sleep(25 * HOUR + 30 * MINUTE).await;
            while world.now() < 29 * HOUR {
                let years = i64::try_from(world.draw(30)).unwrap() + 1;
                let jitter_ms = i64::try_from(world.draw(3_600_000)).unwrap();
                world
                    .skew_ms
                    .set(if seed % 4 < 2 { years } else { -years } * YEAR_MS + jitter_ms);
                world.sleep(Duration::from_secs(10 + world.draw(60))).await;
            }
            world.skew_ms.set(0);
        };
        world
            .time
            .run(join(serve(&machine, 31 * HOUR + 30 * MINUTE), faults));
        let backups = world.backups_of(id(1), "site");
        assert!(
            backups.len() <= 26 + 16,
            "seed {seed}: {} backups",
            backups.len()
        );
        assert!(backups[..26].iter().all(|b| !b.deleted), "seed {seed}");
        let newest = backups.last().unwrap();
        assert_eq!(
            (newest.created_unix_ms - START_UNIX_MS) / 3_600_000,
            31,
            "seed {seed}"
        );
    }
}

#[test]
fn schedules_recover_from_crashes_outages_and_corruption() {
    for seed in 0..16 {
        let world = World::new(seed, Level::NEWEST, 3);
        world.backup_s.set(300);
        world.create(hourly("site", Some("site"), 3));
        world.create(hourly("snapshots", None, 3));
        world.schedule_unnamed("old", 2);
        let faults = async {
            while world.now() < 7 * HOUR {
                let length = Duration::from_secs(world.draw(1800));
                match world.draw(4) {
                    0 => world.metad_is_down.set(true),
                    1 => drop(world.dead_buckets.borrow_mut().insert("site".into())),
                    2 => world
                        .backups
                        .borrow_mut()
                        .iter_mut()
                        .rev()
                        .take(1)
                        .for_each(|b| b.corrupt = true),
                    _ => {}
                }
                world.sleep(length).await;
                world.metad_is_down.set(false);
                world.dead_buckets.borrow_mut().clear();
            }
        };
        let [a, b] = ["a", "b"].map(|name| world.machine(name));
        world.time.run(join3(
            serve_with_crashes(&a, 8 * HOUR),
            serve_with_crashes(&b, 8 * HOUR),
            faults,
        ));
        world.run_for(2 * HOUR + 45 * MINUTE);
        let statuses = world.statuses();
        assert!(
            statuses.iter().all(|(_, attention)| !attention),
            "seed {seed}: {statuses:?}"
        );
        for volume in (1..=3).map(id) {
            let backups = world.backups_of(volume, "site");
            assert!(
                backups.len() <= 20,
                "seed {seed}: {} backups",
                backups.len()
            );
            assert_eq!(
                backups.iter().filter(|b| !b.deleted).count(),
                3,
                "seed {seed}"
            );
            assert!(
                backups.last().is_some_and(|b| !b.corrupt && !b.deleted),
                "seed {seed}"
            );
            let snapshots = world.snapshots(volume);
            assert_eq!(
                snapshots
                    .iter()
                    .filter(|s| s.name.starts_with("snapshots-"))
                    .count(),
                3,
                "seed {seed}"
            );
        }
    }
}
