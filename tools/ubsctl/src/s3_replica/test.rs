//! Tests of the descriptions of S3 replicas, and of the conditions that end a wait for one.

use super::*;
use control_health::fixtures::{volume, with_s3_replica};
use control_state::{RunRecord, unnamed_schedule};

fn reason(v: &VolumeView) -> String {
    obstacle(v, "site").unwrap().unwrap()
}

#[test]
fn local_data_is_shown_as_zero_only_when_the_gateway_has_confirmed_it() {
    let mut v = with_s3_replica(S3ReplicaState::InSync);
    assert_eq!(details(&v)[1].1, "0 B (0 B reserved)");
    v.s3_replica.as_mut().unwrap().changed = true;
    assert_eq!(details(&v)[1].1, "no data reported yet (0 B reserved)");
}

#[test]
fn the_first_backup_is_reported_as_not_started_running_or_failed() {
    let mut v = with_s3_replica(S3ReplicaState::WaitingForBackup);
    assert!(reason(&v).contains("no machine has started; if no machine runs backups"));
    v.runs = vec![RunRecord {
        schedule: unnamed_schedule("site"),
        machine: "alpha".into(),
        failure: "access denied".into(),
        ..RunRecord::default()
    }];
    assert!(reason(&v).ends_with("failed on alpha; access denied"));
    v.runs[0].renewed_unix_ms = unix_ms();
    assert!(reason(&v).contains("which is running on alpha"));
    v.runs[0].schedule = "nightly".into();
    assert!(reason(&v).contains("while schedule nightly runs on alpha"));
}

#[test]
fn a_wait_ends_only_when_the_replica_is_in_sync_without_a_problem() {
    let unplaced = with_s3_replica(S3ReplicaState::Unplaced);
    assert!(reason(&unplaced).contains("room for a tenth of the volume"));
    let syncing = with_s3_replica(S3ReplicaState::Syncing);
    assert!(reason(&syncing).contains("on store-3 on s3 is syncing"));
    let mut v = with_s3_replica(S3ReplicaState::InSync);
    assert_eq!(obstacle(&v, "site"), Ok(None));
    v.s3_replica.as_mut().unwrap().damaged = true;
    assert!(reason(&v).contains("`ubsctl backup create v --bucket site --full`"));
    v.s3_replica.as_mut().unwrap().problem = "s3 has no bucket file; create it".into();
    assert!(reason(&v).ends_with("has a problem: s3 has no bucket file; create it"));
}

#[test]
fn a_wait_fails_if_another_command_reverses_the_request() {
    let removing = with_s3_replica(S3ReplicaState::Removing);
    let (kept, removed) = (with_s3_replica(S3ReplicaState::InSync), volume([true; 3]));
    assert!(obstacle(&removing, "").unwrap().is_some());
    assert_eq!(obstacle(&removed, ""), Ok(None));
    for (v, bucket) in [
        (&removing, "site"),
        (&removed, "site"),
        (&kept, ""),
        (&kept, "other"),
    ] {
        assert!(obstacle(v, bucket).is_err(), "{bucket}");
    }
}
