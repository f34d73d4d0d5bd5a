//! Tests the commands of S3 replicas: their refusals, backups, schedules and retained snapshots.

mod failures;
mod placement;

use crate::apply::clone::test::create;
use crate::desired_state::slices_of_server;
use crate::fixtures::s3_replica::{BUCKET, backed_up, change, new_volume, set_s3_replica};
use crate::placement::moves::{MoveStatus, PlanInput, moves};
use crate::test::{TestCluster, VOL, replicas, requests, server, store, stores, volume};
use crate::*;
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, ServerId, StoreId, VolumeId};

const CLONE: VolumeId = VolumeId([9; 16]);

fn volume_of(it: &TestCluster) -> &Volume {
    &it.state.volumes[&VOL]
}

fn with_replicas(servers: u32, replicas: u8) -> TestCluster {
    let mut it = TestCluster::with_servers(servers);
    it.run(Command::CreateVolume(NewVolume {
        replicas,
        ..volume("v")
    }));
    it.confirm_all();
    it
}

fn replication(replicas: u8, stride: u16) -> Command {
    let domain = Domain::Server;
    change(
        VOL,
        VolumeChange::Replication {
            replicas,
            domain,
            stride,
        },
    )
}

fn replication_with_s3(replicas: u8, bucket: &str) -> Command {
    let (domain, bucket) = (Domain::Server, bucket.to_owned());
    change(
        VOL,
        VolumeChange::ReplicationWithS3 {
            replicas,
            domain,
            bucket,
        },
    )
}

fn status(problem: &str, idle: bool) -> Command {
    let problem = problem.to_owned();
    change(VOL, VolumeChange::S3Status { problem, idle })
}

fn own_schedule(every_s: u64) -> Command {
    let (bucket, keep) = (BUCKET.to_owned(), 3);
    change(
        VOL,
        VolumeChange::Schedule {
            bucket,
            every_s,
            keep,
        },
    )
}

fn named_schedule(paused: bool) -> Command {
    let schedule = Schedule {
        name: "gold".into(),
        action: ScheduleAction::Backup(BUCKET.into()),
        selector: Selector::Labels([("tier".to_owned(), "gold".to_owned())].into()),
        timing: Timing::Every(60),
        time_zone: "UTC".into(),
        retention: Retention::default(),
        paused,
    };
    Command::SetSchedule {
        schedule,
        update: paused,
    }
}

fn label(tier: &str) -> Command {
    change(
        VOL,
        VolumeChange::Label([("tier".to_owned(), tier.to_owned())].into()),
    )
}

fn count_events(it: &TestCluster, kind: &str) -> usize {
    it.state.events.iter().filter(|e| e.kind == kind).count()
}

#[test]
fn s3_replicas_need_level_13() {
    let gateways = stores(&[2]);
    for command in [
        Command::CreateVolume(new_volume()),
        set_s3_replica(VOL, BUCKET),
        backed_up(VOL, Generation(1), "a"),
        replication_with_s3(1, BUCKET),
        status("", true),
        Command::ReportRevertedWithGateways {
            store: StoreId(1),
            gateways,
        },
    ] {
        assert_eq!(command.required_level(), Level(13), "{command:?}");
    }
    let old = TestCluster::at_level(Level(12), 2);
    let refusal = crate::apply::plan_volume(&old.state, &new_volume()).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::Schema);
}

#[test]
fn a_new_volume_that_cannot_have_an_s3_replica_is_refused() {
    let mut it = TestCluster::with_servers(2);
    for (new, code) in [
        (
            NewVolume {
                replicas: 0,
                ..new_volume()
            },
            RefusalCode::Invalid,
        ),
        (
            NewVolume {
                min_in_sync: 2,
                ..new_volume()
            },
            RefusalCode::Invalid,
        ),
        (
            NewVolume {
                s3_replica: "a/b".into(),
                ..new_volume()
            },
            RefusalCode::Invalid,
        ),
        (
            NewVolume {
                open_access: true,
                ..new_volume()
            },
            RefusalCode::StillUsed,
        ),
        (
            NewVolume {
                replicas: 2,
                ..new_volume()
            },
            RefusalCode::LastReplica,
        ),
    ] {
        assert_eq!(
            it.refused(Command::CreateVolume(new.clone())),
            code,
            "{new:?}"
        );
    }
    let (new, backup) = (new_volume(), "site:1".to_owned());
    assert_eq!(
        it.refused(Command::RestoreVolume { new, backup }),
        RefusalCode::StillUsed
    );
    let mut wide = TestCluster::with_servers(24);
    let new = NewVolume {
        stride: Some(24),
        ..new_volume()
    };
    assert_eq!(
        wide.refused(Command::CreateVolume(new)),
        RefusalCode::StillUsed,
        "too few slots"
    );
}

#[test]
fn an_existing_volume_that_cannot_have_an_s3_replica_is_refused() {
    let add = || set_s3_replica(VOL, BUCKET);
    let single = NewVolume {
        replicas: 1,
        ..volume("v")
    };
    for create in [
        Command::CreateVolume(NewVolume {
            open_access: true,
            ..single.clone()
        }),
        Command::RestoreVolume {
            new: single,
            backup: "site:1".into(),
        },
    ] {
        let mut it = TestCluster::with_servers(2);
        it.run(create);
        it.confirm_all();
        assert_eq!(it.refused(add()), RefusalCode::StillUsed);
    }
    let mut it = with_replicas(2, 2);
    assert_eq!(it.refused(add()), RefusalCode::LastReplica);
    assert_eq!(it.refused(set_s3_replica(VOL, "a/b")), RefusalCode::Invalid);
    it.run(change(VOL, VolumeChange::MinInSync(2)));
    assert_eq!(
        it.refused(replication_with_s3(1, BUCKET)),
        RefusalCode::Invalid
    );

    let mut it = TestCluster::with_s3_replica(2);
    let origin = Origin {
        volume: VOL,
        generation: Generation(1),
    };
    it.run(Command::CreateView {
        id: CLONE,
        name: "w".into(),
        origin,
    });
    assert_eq!(
        it.refused(set_s3_replica(CLONE, BUCKET)),
        RefusalCode::StillUsed
    );
    it.run(Command::BeginLineage { lineage: 2 });
    assert_eq!(it.refused(set_s3_replica(VOL, "")), RefusalCode::NotReady);
}

#[test]
fn the_bucket_the_stride_and_the_gateway_stay_while_there_is_an_s3_replica() {
    let mut it = TestCluster::with_s3_replica(2);
    assert_eq!(
        it.refused(set_s3_replica(VOL, "other")),
        RefusalCode::StillUsed
    );
    assert_eq!(it.refused(replication(1, 2)), RefusalCode::StillUsed);
    assert_eq!(it.refused(replication(2, 0)), RefusalCode::LastReplica);
    assert_eq!(
        it.refused(change(VOL, VolumeChange::MinInSync(2))),
        RefusalCode::Invalid
    );
    for store in [1, 2].map(ReplicaId) {
        assert_eq!(
            it.refused(change(VOL, VolumeChange::RemoveReplica(store))),
            RefusalCode::LastReplica
        );
    }
    assert_eq!(it.run(set_s3_replica(VOL, BUCKET)), Reply::Done);
    assert_eq!(count_events(&it, "S3ReplicaAdded"), 1);

    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it.run(set_s3_replica(VOL, ""));
    it.settle(&PlanInput::default());
    assert_eq!(
        it.refused(replication(1, 2)),
        RefusalCode::StillUsed,
        "the clone has one"
    );
    it.run(set_s3_replica(CLONE, ""));
    assert_eq!(it.run(replication(1, 2)), Reply::Done);
    assert_eq!(
        it.refused(set_s3_replica(VOL, BUCKET)),
        RefusalCode::StillUsed
    );
}

#[test]
fn an_s3_replica_adds_a_schedule_that_cannot_be_ended() {
    let mut it = TestCluster::awaiting_backup(2);
    let backups = volume_of(&it).backups[BUCKET];
    assert_eq!((backups.every_s, backups.keep), (300, 24));
    assert_eq!(it.refused(own_schedule(0)), RefusalCode::StillUsed);
    it.run(own_schedule(600));
    it.run(set_s3_replica(VOL, ""));
    assert_eq!(volume_of(&it).s3_replica, None, "it had no slices");
    it.run(set_s3_replica(VOL, BUCKET));
    assert_eq!(volume_of(&it).backups[BUCKET].every_s, 600);
    it.run(set_s3_replica(VOL, ""));
    assert_eq!(it.run(own_schedule(0)), Reply::Done);
}

#[test]
fn a_named_schedule_does_not_replace_the_schedule_of_an_s3_replica() {
    let mut it = with_replicas(2, 1);
    it.run(label("gold"));
    it.run(named_schedule(false));
    it.run(set_s3_replica(VOL, BUCKET));
    assert_eq!(volume_of(&it).backups[BUCKET].every_s, 300);
    assert_eq!(it.refused(own_schedule(0)), RefusalCode::StillUsed);
    let name = "gold".into();
    let delete = Command::DeleteSchedule { name };
    for command in [named_schedule(true), label("silver"), delete] {
        assert_eq!(it.run(command), Reply::Done);
    }
}

#[test]
fn a_volume_that_leaves_the_trash_has_the_schedule_of_its_s3_replica() {
    let mut it = TestCluster::awaiting_backup(2);
    it.run(change(
        VOL,
        VolumeChange::Trash {
            with_snapshots: false,
            keep_s: 9,
        },
    ));
    it.run(own_schedule(0));
    it.run(change(VOL, VolumeChange::Restore(String::new())));
    assert_eq!(volume_of(&it).backups[BUCKET].every_s, 300);
}

#[test]
fn the_gateway_is_told_the_newest_backup() {
    let mut it = TestCluster::with_s3_replica(2);
    let told = |it: &TestCluster, server| {
        slices_of_server(&it.state, ServerId(server))
            .remove(0)
            .s3
            .map(|b| b.address)
    };
    assert_eq!((told(&it, 1), told(&it, 2)), (None, Some("site:1".into())));
    let second = it.back_up(VOL);
    assert_eq!(it.run(backed_up(VOL, Generation(1), "late")), Reply::Done);
    assert_eq!(told(&it, 2).unwrap(), "site:2");
    it.woken = Woken::default();
    it.run(backed_up(VOL, second, "repaired"));
    assert_eq!(told(&it, 2).unwrap(), "repaired");
    assert!(it.woken.servers.contains(&ServerId(2)));

    it.run(requests::snapshot(&[VOL], "pending"));
    for generation in [3, 9].map(Generation) {
        assert_eq!(
            it.refused(backed_up(VOL, generation, "a")),
            RefusalCode::NotFound
        );
    }
    assert_eq!(it.refused(backed_up(VOL, second, "")), RefusalCode::Invalid);
}

#[test]
fn the_snapshot_of_the_newest_backup_is_retained_but_keeps_no_deleted_volume() {
    let mut it = TestCluster::with_s3_replica(2);
    let (first, second) = (Generation(1), it.back_up(VOL));
    it.run(create(CLONE, "c", VOL, second.0));
    it.confirm_all();
    it.run(requests::delete_snapshot(VOL, first.0));
    it.run(requests::delete_snapshot(VOL, second.0));
    it.delete(CLONE);
    assert_eq!(
        volume_of(&it).retained.keys().collect::<Vec<_>>(),
        [&second]
    );

    let third = it.back_up(VOL);
    it.run(requests::delete_snapshot(VOL, third.0));
    it.run(change(VOL, VolumeChange::DropRetained(second)));
    assert_eq!(volume_of(&it).s3_base(), Some(third));
    it.run(change(VOL, VolumeChange::Retire));
    assert_eq!(volume_of(&it).phase, Phase::Deleting);
}

#[test]
fn only_the_schedule_of_the_s3_replica_is_idle_and_it_restarts_when_the_volume_changes() {
    let mut it = TestCluster::with_s3_replica(2);
    it.run(label("gold"));
    it.run(named_schedule(false));
    let begin = VolumeChange::BeginRun {
        schedule: unnamed_schedule(BUCKET),
        version: 0,
        machine: "alpha".into(),
    };
    assert_eq!(it.run(change(VOL, begin)), Reply::Done);
    let ages_ms = |it: &TestCluster| {
        let runs = [volume_of(it).s3_run().unwrap(), &volume_of(it).runs["gold"]];
        runs.map(|run| run.age_ms(1_000_001, Timing::Every(60)))
    };
    assert_eq!(ages_ms(&it), [1_000_000; 2]);
    let events = it.state.events.len();
    it.run(status("", true));
    assert_eq!(ages_ms(&it), [0, 1_000_000]);
    assert!(volume_of(&it).backups[BUCKET].idle);
    let envelope = Envelope {
        level: Level::NEWEST,
        client: ClientId(uuid::Uuid::from_u128(5)),
        sequence: 1,
        at_unix_ms: 900_001,
        command: status("", false),
    };
    let index = it.state.applied_index + 1;
    apply(&mut it.state, index, envelope);
    assert_eq!(
        (ages_ms(&it), volume_of(&it).backups[BUCKET].since_unix_ms),
        ([100_000, 1_000_000], 900_001)
    );
    assert_eq!(it.state.events.len(), events);
    it.run(status("", true));
    it.run(set_s3_replica(VOL, ""));
    assert!(!volume_of(&it).backups[BUCKET].idle);
}

#[test]
fn a_problem_is_logged_when_it_begins_and_ends() {
    let mut it = TestCluster::with_s3_replica(2);
    for problem in ["no key", "still no key", "", ""] {
        it.run(status(problem, false));
    }
    assert_eq!(
        ["S3ReplicaProblem", "S3ReplicaRecovered"].map(|kind| count_events(&it, kind)),
        [1, 1]
    );
    assert_eq!(
        it.refused(status(&"x".repeat(2000), false)),
        RefusalCode::Invalid
    );
}

#[test]
fn fsck_finds_s3_slices_without_a_backup() {
    let mut it = TestCluster::with_s3_replica(2);
    it.state.volumes.get_mut(&VOL).unwrap().s3_replica = None;
    it.state.reindex();
    assert_eq!(
        fsck(&it.state)[0].sentence,
        "volume v has S3 slices, but no backup for them"
    );
}

fn report_guess(it: &mut TestCluster) {
    report_guess_in(volume_of(it).head, it);
}

fn report_guess_in(oldest: Generation, it: &mut TestCluster) {
    let (_, _, nsid) = volume_of(it).slices_by_slot().next().unwrap();
    let ranges = vec![GuessedRange {
        start: 7,
        blocks: 1,
        is_approximate: false,
    }];
    let reply = it.run(change(
        VOL,
        VolumeChange::ReportGuesses {
            nsid,
            ranges,
            oldest,
        },
    ));
    assert!(matches!(reply, Reply::GuessesRecorded(_)), "{reply:?}");
}

fn awaits_full_backup(it: &TestCluster) -> bool {
    volume_of(it)
        .s3_replica
        .as_ref()
        .unwrap()
        .awaits_full_backup()
}

#[test]
fn a_guess_in_a_snapshot_requires_a_full_backup_even_if_it_is_reported_after_the_join() {
    let mut it = TestCluster::awaiting_backup(2);
    let snapshot = it.back_up(VOL);
    it.settle(&PlanInput::default());
    report_guess_in(snapshot, &mut it);
    assert!(awaits_full_backup(&it));
}

#[test]
fn a_guess_in_the_head_requires_a_full_backup_only_until_the_s3_slices_are_in_sync() {
    let mut it = TestCluster::awaiting_backup(2);
    it.back_up(VOL);
    report_guess(&mut it);
    assert!(awaits_full_backup(&it));
    it.back_up(VOL);
    it.advance_moves(&PlanInput::default());
    assert!(!it.disks_of(VOL).1.is_empty() && !awaits_full_backup(&it));
    report_guess(&mut it);
    assert!(awaits_full_backup(&it));
    it.back_up(VOL);
    it.settle(&PlanInput::default());
    report_guess(&mut it);
    assert!(!awaits_full_backup(&it));
}

#[test]
fn an_s3_replica_that_is_added_after_a_guess_begins_with_a_full_backup() {
    let mut it = with_replicas(2, 1);
    report_guess(&mut it);
    assert_eq!(it.run(set_s3_replica(VOL, BUCKET)), Reply::Done);
    assert!(awaits_full_backup(&it));
}
