//! Tests backup and snapshot schedules: which volumes they cover, the lease on each run, and what happens to
//! automatically created snapshots when their volume is deleted.

use crate::test::{TestCluster, VOL, requests, volume};
use crate::*;
use shardmap::level::Level;
use shardmap::units::{Generation, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

fn lab() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it
}

fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume {
        volume: VOL,
        change,
    }
}

fn gold(value: &str) -> BTreeMap<String, String> {
    [("tier".to_owned(), value.to_owned())].into()
}

fn hourly(selector: Selector) -> Schedule {
    Schedule {
        name: "hourly".into(),
        action: ScheduleAction::Snapshot,
        selector,
        timing: Timing::Every(3600),
        time_zone: "UTC".into(),
        retention: Retention {
            last: 3,
            ..Retention::default()
        },
        paused: false,
    }
}

fn create(schedule: Schedule) -> Command {
    Command::SetSchedule {
        schedule,
        update: false,
    }
}

fn begin(version: u64) -> Command {
    let (schedule, machine) = ("hourly".into(), "alpha".into());
    change(VolumeChange::BeginRun {
        schedule,
        version,
        machine,
    })
}

fn end(version: u64, outcome: RunOutcome) -> Command {
    let schedule = "hourly".into();
    change(VolumeChange::EndRun {
        schedule,
        version,
        outcome,
    })
}

/// Applies a command at a given time of the leader's clock. Returns whether it was accepted.
fn accepted_at(it: &mut TestCluster, at_unix_ms: u64, command: Command) -> bool {
    let index = it.state.applied_index + 1;
    let client = ClientId(Uuid::from_u128(77));
    let envelope = Envelope {
        level: it.level,
        client,
        sequence: index,
        at_unix_ms,
        command,
    };
    apply(&mut it.state, index, envelope).0 == Reply::Done
}

/// Creates and completes a snapshot of the detached volume.
fn snapshot(it: &mut TestCluster, create: Command) -> Generation {
    let generation = it.state.volumes[&VOL].head;
    assert_eq!(it.run(create), Reply::Done);
    let epoch = it.attach(1).epoch;
    it.run(requests::complete(VOL, epoch, generation.0));
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    it.run(Command::Detach { volume: VOL, epoch });
    generation
}

fn owned(name: &str, owner: SnapshotOwner) -> Command {
    change(VolumeChange::OwnedSnapshot {
        name: name.into(),
        owner,
    })
}

fn of_backup() -> Command {
    owned("base", SnapshotOwner::Backup("site".into()))
}

fn of_schedule() -> Command {
    owned("hourly-1", SnapshotOwner::Schedule("hourly".into()))
}

fn phase(it: &TestCluster) -> Phase {
    it.state.volumes[&VOL].phase
}

#[test]
fn run_records_follow_labels_and_schedules() {
    let mut it = lab();
    let covered = |it: &TestCluster, id| {
        it.state.volumes[&id]
            .runs
            .keys()
            .cloned()
            .collect::<Vec<_>>()
    };
    it.run(create(hourly(Selector::Labels(gold("gold")))));
    assert!(covered(&it, VOL).is_empty());
    assert!(accepted_at(
        &mut it,
        500,
        change(VolumeChange::Label(gold("gold")))
    ));
    assert_eq!(it.state.volumes[&VOL].runs["hourly"].since_unix_ms, 500);
    it.run(create(Schedule {
        name: "all".into(),
        ..hourly(Selector::Labels(BTreeMap::new()))
    }));
    let second = it.second_volume();
    assert_eq!(covered(&it, second), ["all"]);
    it.run(change(VolumeChange::Label(gold("silver"))));
    assert_eq!(covered(&it, VOL), ["all"]);
    it.run(Command::DeleteSchedule { name: "all".into() });
    assert!(covered(&it, VOL).is_empty() && covered(&it, second).is_empty());
}

#[test]
fn a_schedule_for_one_volume_is_deleted_with_the_volume() {
    let mut it = lab();
    it.run(create(hourly(Selector::Volume(VOL))));
    it.run(change(VolumeChange::Trash {
        with_snapshots: false,
        keep_s: 60,
    }));
    assert_eq!(it.state.schedules().count(), 1, "the volume may come back");
    assert_eq!(it.refused(begin(0)), RefusalCode::NotFound);
    it.delete(VOL);
    assert_eq!(it.state.schedules().count(), 0);
}

#[test]
fn one_scheduler_at_a_time_holds_a_run() {
    let mut it = lab();
    it.run(create(hourly(Selector::Volume(VOL))));
    let renew = |version| {
        change(VolumeChange::RenewRun {
            schedule: "hourly".into(),
            version,
        })
    };
    let lease = limits::RUN_LEASE_MS;
    assert!(accepted_at(&mut it, 1000, begin(0)));
    assert!(!accepted_at(&mut it, 1001, begin(0)), "outdated");
    assert!(accepted_at(&mut it, lease, renew(1)));
    assert!(
        !accepted_at(&mut it, 2 * lease - 1, begin(1)),
        "still leased"
    );
    assert!(
        accepted_at(&mut it, 2 * lease, begin(1)),
        "the lease has expired"
    );
    assert!(!accepted_at(&mut it, 2 * lease, renew(1)));
    assert!(!accepted_at(
        &mut it,
        2 * lease,
        end(1, RunOutcome::Succeeded(0))
    ));
    assert!(accepted_at(
        &mut it,
        2 * lease + 9,
        end(2, RunOutcome::Succeeded(0))
    ));
    assert_eq!(
        it.state.volumes[&VOL].runs["hourly"].succeeded_unix_ms,
        2 * lease
    );
    assert!(
        !accepted_at(&mut it, 9 * lease, begin(2)),
        "decided before the run ended"
    );
}

#[test]
fn a_repeated_failure_raises_one_event_and_a_success_clears_it() {
    let mut it = lab();
    it.run(create(hourly(Selector::Volume(VOL))));
    for version in [0, 2] {
        it.run(begin(version));
        it.run(end(version + 1, RunOutcome::Failed("no space".into())));
    }
    let failures = it
        .state
        .events
        .iter()
        .filter(|e| e.kind == "ScheduleFailed");
    assert_eq!(failures.count(), 1);
    let record = |it: &TestCluster| it.state.volumes[&VOL].runs["hourly"].clone();
    assert_eq!(
        (record(&it).succeeded_unix_ms, &*record(&it).failure),
        (0, "no space")
    );
    it.run(begin(4));
    it.run(end(5, RunOutcome::Succeeded(0)));
    assert_eq!(
        (record(&it).succeeded_unix_ms, &*record(&it).failure),
        (1, "")
    );
}

#[test]
fn invalid_schedules_are_refused() {
    let mut it = lab();
    let edits: [fn(&mut Schedule); 11] = [
        |s| s.name = "a:b".into(),
        |s| s.name = "n".repeat(41),
        |s| s.timing = Timing::Every(59),
        |s| s.timing = Timing::Every(u64::MAX),
        |s| {
            s.timing = Timing::Daily {
                minute: 1440,
                weekdays: 1,
            }
        },
        |s| {
            s.timing = Timing::Daily {
                minute: 0,
                weekdays: 0,
            }
        },
        |s| s.time_zone = "../etc".into(),
        |s| s.retention = Retention::default(),
        |s| s.retention.yearly = u32::MAX,
        |s| s.action = ScheduleAction::Backup("a/b".into()),
        |s| s.selector = Selector::Labels(gold("")),
    ];
    for edit in edits {
        let mut schedule = hourly(Selector::Volume(VOL));
        edit(&mut schedule);
        assert_eq!(it.refused(create(schedule)), RefusalCode::Invalid);
    }
    let unknown = hourly(Selector::Volume(VolumeId([9; 16])));
    assert_eq!(it.refused(create(unknown)), RefusalCode::NotFound);
    for (selector, most) in [
        (Selector::Volume(VOL), limits::VOLUME_SCHEDULES_MAX),
        (Selector::Labels(gold("gold")), limits::LABEL_SCHEDULES_MAX),
    ] {
        let nth = |n| {
            create(Schedule {
                name: format!("s{most}-{n}"),
                ..hourly(selector.clone())
            })
        };
        (0..most).for_each(|n| assert_eq!(it.run(nth(n)), Reply::Done));
        assert_eq!(it.refused(nth(most)), RefusalCode::Limit);
    }
}

#[test]
fn the_period_is_the_longest_gap_between_runs() {
    let days = |weekdays| {
        Timing::Daily {
            minute: 0,
            weekdays,
        }
        .period_s()
            / 86_400
    };
    assert_eq!(
        [Timing::EVERY_DAY, 0b001_1111, 0b100_0000, 0b000_1001].map(days),
        [1, 3, 7, 4]
    );
}

#[test]
fn only_the_snapshots_of_backups_are_deleted_with_a_volume_without_asking() {
    let mut it = lab();
    snapshot(&mut it, of_backup());
    let scheduled = snapshot(&mut it, of_schedule());
    assert_eq!(
        it.refused(requests::delete(VOL, false)),
        RefusalCode::StillUsed
    );
    it.run(requests::delete_snapshot(VOL, scheduled.0));
    assert_eq!(it.run(requests::delete(VOL, false)), Reply::Done);
}

#[test]
fn owned_snapshots_do_not_keep_the_volume_of_a_deleted_claim() {
    let mut it = lab();
    snapshot(&mut it, of_backup());
    snapshot(&mut it, of_schedule());
    let mut with_trash = it.clone();
    let mut with_user = it.clone();
    it.run(change(VolumeChange::Retire));
    assert_eq!(phase(&it), Phase::Deleting);

    let keep_deleted_s = Some(60);
    with_trash.run(Command::SetSpaceLimits(NewSpaceLimits {
        keep_deleted_s,
        ..NewSpaceLimits::default()
    }));
    with_trash.run(change(VolumeChange::Retire));
    let trashed = &with_trash.state.volumes[&VOL];
    assert!(trashed.trash.is_some() && !trashed.retired && trashed.snapshots.len() == 2);

    let users = snapshot(&mut with_user, requests::snapshot(&[VOL], "mine"));
    with_user.run(change(VolumeChange::Retire));
    assert_eq!(phase(&with_user), Phase::Ready);
    with_user.run(requests::delete_snapshot(VOL, users.0));
    assert_eq!(phase(&with_user), Phase::Deleting);
}

#[test]
fn a_view_or_clone_of_an_owned_snapshot_keeps_the_volume_until_it_is_gone() {
    let (id, name) = (VolumeId([9; 16]), "other".to_owned());
    let origin = Origin {
        volume: VOL,
        generation: Generation(1),
    };
    let view = Command::CreateView {
        id,
        name: name.clone(),
        origin,
    };
    let clone = Command::CreateClone {
        id,
        name,
        origin,
        avoid: BTreeSet::new(),
    };
    for user in [view, clone] {
        let mut it = lab();
        snapshot(&mut it, of_schedule());
        assert_eq!(it.run(user), Reply::Volume(id));
        assert_eq!(it.run(change(VolumeChange::Retire)), Reply::Done);
        assert_eq!(phase(&it), Phase::Ready);
        it.delete(id);
        assert_eq!(phase(&it), Phase::Deleting);
    }
}

#[test]
fn raising_the_level_adopts_only_the_snapshot_of_the_last_backup() {
    let mut it = TestCluster::at_level(Level(12), 3);
    it.run(Command::CreateVolume(volume("v")));
    it.confirm_all();
    for command in [of_backup(), begin(0), create(hourly(Selector::Volume(VOL)))] {
        assert_eq!(command.required_level(), Level(13));
    }
    for name in ["backup-site-20261226", "backup-site-4", "backup-other-4"] {
        snapshot(&mut it, requests::snapshot(&[VOL], name));
    }
    // The fixture creates snapshots at time 1, so the one called backup-other-4 is not that backup's.
    for (bucket, at_unix_ms) in [("site", 1), ("other", 2)] {
        it.run(change(VolumeChange::BackedUp {
            bucket: bucket.into(),
            point: 4,
            at_unix_ms,
        }));
    }
    it.level = Level(13);
    it.run(Command::SetLevel {
        level: Level(13),
        without: BTreeSet::new(),
        without_members: BTreeSet::new(),
    });
    let owners: Vec<_> = it.state.volumes[&VOL]
        .snapshots
        .values()
        .map(|s| s.owner.clone())
        .collect();
    assert_eq!(
        owners,
        [
            SnapshotOwner::User,
            SnapshotOwner::Backup("site".into()),
            SnapshotOwner::User
        ]
    );
}
