//! Tests how a volume's health, and the cause reported for it, follow from the state of its replicas.

use super::*;
use Liveness::{Offline, Online, Suspect, Unknown};
use control_api::{VerificationBlockers, VolumeReport};
use control_state::{Retention, ScheduleAction, Selector, Timing};
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{Nsid, ReplicaId, ServerId};

/// Builds a detached volume with three replicas, on as many stores as are given. All slices are in sync.
fn volume(stores: &[Liveness]) -> VolumeView {
    let slice = |(position, liveness): (u16, &Liveness)| SliceView {
        nsid: Nsid(u32::from(position) + 1),
        store: ReplicaId(u32::from(position) + 1),
        server: ServerId(u32::from(position) + 1),
        server_name: String::new(),
        address: ([127, 0, 0, 1], 4420).into(),
        position,
        confirmed: true,
        size_blocks: 1 << 20,
        in_sync: true,
        leaving: false,
        joining: false,
        layer: ReplicaSet::FIRST,
        liveness: *liveness,
        full: false,
        restore_blocked: false,
        recreation_obstacle: String::new(),
        hold: None,
        corrupt_blocks: 0,
        lost_blocks: 0,
        has_needed_blocks: false,
    };
    let slices: Vec<SliceView> = (0..).zip(stores).map(slice).collect();
    let shape = Shape {
        shard_blocks: 16_384,
        stride: stores.len().try_into().unwrap(),
        replicas: 3,
        layout: Layout::Ring,
    };
    VolumeView {
        map: VolumeMap {
            size_blocks: 1 << 20,
            shape,
            stores: slices.iter().map(|s| s.store).collect(),
            replica_sets: Vec::new(),
            desired_replicas: 0,
            desired_stride_factor: 0,
            strides_apart: false,
        },
        min_in_sync: 1,
        phase: Phase::Ready,
        slices,
        ..VolumeView::default()
    }
}

fn cause(volume: &VolumeView) -> Option<Cause> {
    assess(volume).unwrap().cause
}

#[test]
fn health_follows_the_replicas_that_answer_of_the_worst_shard() {
    use Health::{Degraded, Healthy, Unavailable};
    let cases: [(&[Liveness], u8, Health); 8] = [
        (&[Online; 3], 3, Healthy),
        (&[Online; 5], 3, Healthy),
        (&[Online, Online, Suspect], 2, Degraded),
        (&[Offline; 3], 0, Unavailable),
        (
            &[Offline, Online, Offline, Online, Offline, Online],
            1,
            Degraded,
        ),
        (
            &[Offline, Offline, Offline, Online, Online, Online],
            0,
            Unavailable,
        ),
        (&[Unknown; 3], 0, Degraded),
        (&[Online, Online, Unknown], 2, Degraded),
    ];
    for (stores, available, health) in cases {
        let found = assess(&volume(stores)).unwrap();
        assert_eq!(
            (found.available, found.wanted, found.health()),
            (available, 3, health),
            "{stores:?}"
        );
    }
}

#[test]
fn a_replica_that_answers_counts_only_if_it_is_in_sync() {
    let mut v = volume(&[Online, Online, Offline]);
    v.slices[0].in_sync = false;
    assert_eq!(cause(&v), Some(Cause::ReplicasMissing));
    v.min_in_sync = 2;
    assert_eq!(cause(&v), Some(Cause::BelowMinInSync));
    v.slices[1].in_sync = false;
    assert_eq!(cause(&v), Some(Cause::NoReplica));
}

#[test]
fn a_move_does_not_degrade_a_volume() {
    let mut v = volume(&[Online; 3]);
    let joining = SliceView {
        store: ReplicaId(4),
        position: 3,
        in_sync: false,
        joining: true,
        ..v.slices[0].clone()
    };
    v.slices[0].leaving = true;
    v.slices.push(joining);
    assert_eq!(cause(&v), None);
    v.slices[3].in_sync = true;
    v.slices[1].liveness = Offline;
    assert_eq!(
        assess(&v).unwrap().available,
        2,
        "both ends of a move are one replica"
    );
}

#[test]
fn the_report_of_a_host_counts_while_the_host_is_online() {
    let mut v = volume(&[Online; 3]);
    v.held_by = "h".into();
    for (health, expected) in [
        (VolumeHealth::Online, None),
        (VolumeHealth::Stalled, Some(Cause::StalledOnHost)),
        (VolumeHealth::Failed, Some(Cause::FailedOnHost)),
    ] {
        v.report = Some(VolumeReport {
            volume: v.id,
            health,
            device: String::new(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        });
        v.holder_liveness = Online;
        assert_eq!(cause(&v), expected);
        for silent in [Liveness::Unknown, Liveness::Suspect, Offline] {
            v.holder_liveness = silent;
            assert_eq!(cause(&v), Some(Cause::HostSilent));
        }
    }
}

#[test]
fn a_volume_is_unavailable_while_its_online_host_reports_a_full_store() {
    let mut v = volume(&[Online; 3]);
    (v.held_by, v.holder_liveness) = ("h".into(), Online);
    v.report = Some(VolumeReport {
        volume: v.id,
        health: VolumeHealth::Online,
        device: String::new(),
        note: String::new(),
        full_stores: [v.slices[1].store].into(),
        rates: None,
        standby: false,
        clients: Vec::new(),
    });
    let found = assess(&v).unwrap();
    assert_eq!(
        (found.cause, found.health(), found.available),
        (Some(Cause::OutOfSpace), Health::Unavailable, 3)
    );
    v.holder_liveness = Offline;
    assert_eq!(cause(&v), Some(Cause::HostSilent));
}

#[test]
fn an_unverified_volume_is_unavailable_once_opening_it_has_failed() {
    for (health, note, expected) in [
        (VolumeHealth::Failed, "no store", Cause::VerificationFailed),
        (
            VolumeHealth::Attaching,
            "no store",
            Cause::VerificationFailed,
        ),
        (VolumeHealth::Attaching, "", Cause::Unverified),
        (
            VolumeHealth::Degraded,
            "a host has not reported",
            Cause::Unverified,
        ),
    ] {
        let mut v = volume(&[Online; 3]);
        (v.unverified, v.holder_liveness) = (Some(VerificationBlockers::default()), Online);
        v.report = Some(VolumeReport {
            volume: v.id,
            health,
            device: String::new(),
            note: note.into(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        });
        assert_eq!(cause(&v), Some(expected), "{health:?} {note}");
        v.unverified = None;
        assert_eq!(cause(&v), None);
    }
}

#[test]
fn full_stores_unverified_replicas_and_a_blocked_creation_are_not_healthy() {
    let mut v = volume(&[Online; 3]);
    v.unverified = Some(VerificationBlockers::default());
    assert_eq!(cause(&v), Some(Cause::Unverified));
    (v.unverified, v.slices[0].full) = (None, true);
    assert_eq!(cause(&v), Some(Cause::StoreFull));
    v.shows = "v@monday".into();
    assert_eq!(cause(&v), None, "a view is never written");
    v.restores_from = "site".into();
    assert_eq!(cause(&v), Some(Cause::Restoring));

    let mut v = volume(&[Online; 3]);
    (v.phase, v.slices[0].confirmed) = (Phase::Creating, false);
    assert_eq!(cause(&v), None);
    v.slices[0].liveness = Suspect;
    assert_eq!(cause(&v), Some(Cause::CreationBlocked));
}

#[test]
fn the_summary_counts_all_volumes_and_lists_the_worst() {
    let named = |name: String, stores| VolumeView {
        name,
        ..volume(stores)
    };
    let mut all: Vec<_> = (0..100)
        .rev()
        .map(|i| named(format!("a{i:02}"), &[Online; 3]))
        .collect();
    all.push(named("y".into(), &[Online, Online, Offline]));
    all.push(named("z".into(), &[Offline; 3]));
    all.push(VolumeView {
        phase: Phase::Deleting,
        ..volume(&[Offline; 3])
    });
    all.push(VolumeView {
        retired: true,
        ..volume(&[Offline; 3])
    });
    let summary = summarize(all, &[], 0);
    assert_eq!(
        [summary.healthy, summary.degraded, summary.unavailable],
        [100, 1, 1]
    );
    let names: Vec<&str> = summary.worst.iter().map(|v| v.name.as_str()).collect();
    assert_eq!(
        (&names[..3], names.len()),
        (&["z", "y", "a00"][..], SUMMARY_VOLUMES_MAX)
    );
}

#[test]
fn the_summary_counts_volumes_whose_schedule_has_missed_two_periods() {
    let mut v = volume(&[Online; 3]);
    v.runs.push(RunRecord {
        schedule: "s".into(),
        succeeded_unix_ms: 1_000,
        ..RunRecord::default()
    });
    let schedule = |paused| Schedule {
        name: "s".into(),
        action: ScheduleAction::Snapshot,
        selector: Selector::Volume(v.id),
        timing: Timing::Every(60),
        time_zone: "UTC".into(),
        retention: Retention::default(),
        paused,
    };
    let late = |paused, now| summarize([v.clone()], &[schedule(paused)], now).late;
    assert_eq!(
        [
            late(false, 121_000),
            late(false, 121_001),
            late(true, 121_001)
        ],
        [0, 1, 0]
    );
}

#[test]
fn a_growth_that_waits_for_an_offline_store_is_the_cause() {
    let mut v = volume(&[Online, Online, Offline]);
    v.growing_to = 2 << 20;
    assert_eq!(cause(&v), Some(Cause::GrowthBlocked));
    v.slices[2].size_blocks = v.growing_to;
    assert_eq!(cause(&v), Some(Cause::ReplicasMissing));
}

#[test]
fn a_volume_is_not_healthy_while_its_attach_fails() {
    let mut v = crate::fixtures::volume([true; 3]);
    v.report.as_mut().unwrap().health = VolumeHealth::Attaching;
    assert_eq!(cause(&v), None);
    v.report.as_mut().unwrap().note = "no in-sync store answers".into();
    assert_eq!(cause(&v), Some(Cause::AttachFails));
    v.desired_on.clear();
    assert_eq!(cause(&v), None);
}

#[test]
fn a_volume_is_attaching_until_its_host_has_a_device() {
    for (health, word) in [
        (VolumeHealth::Online, "online"),
        (VolumeHealth::Degraded, "degraded"),
    ] {
        let mut v = crate::fixtures::volume([true; 3]);
        v.report.as_mut().unwrap().health = health;
        assert_eq!(state(&v), word);
        v.report.as_mut().unwrap().device.clear();
        assert_eq!(state(&v), "attaching");
        // A server that resilvers a detached volume never has a device.
        v.desired_on.clear();
        assert_eq!(state(&v), word);
    }
}
