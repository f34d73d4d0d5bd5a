//! Tests of the descriptions of S3 replicas, and of the conditions that end a wait for one.

use super::*;
use crate::explain::test::volume;
use crate::explain::{least_in_sync, least_usable};
use control_api::SliceView;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ServerId, StoreId};

/// Returns a volume whose third slice belongs to an S3 replica in this state.
pub(crate) fn with_s3_replica(state: S3ReplicaState) -> VolumeView {
    let mut v = volume([true; 3]);
    v.slices[2].layer = ReplicaSet::S3;
    v.s3_replica = Some(S3ReplicaView {
        bucket: "site".into(),
        state,
        gateways: vec![StoreId(3)],
        ..S3ReplicaView::default()
    });
    v
}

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

#[test]
fn an_s3_replica_stands_in_for_the_last_full_replica_while_it_can_read_the_bucket() {
    let mut v = with_s3_replica(S3ReplicaState::InSync);
    let (one, both) = ([ServerId(1)], [ServerId(1), ServerId(2)]);
    // Every shard is on the first two stores, and the S3 slices of all three positions are on the third.
    let s3_slice = v.slices.pop().unwrap();
    v.slices.extend((0..3).map(|position| SliceView {
        position,
        ..s3_slice.clone()
    }));
    assert_eq!((least_in_sync(&v, &one), least_usable(&v, &one)), (2, 1));
    assert_eq!(least_usable(&v, &both), 1);
    v.s3_replica.as_mut().unwrap().problem = "no answer".into();
    assert_eq!((least_usable(&v, &one), least_usable(&v, &both)), (1, 0));
}
