//! Tests the commands for the buckets whose secrets metad holds.

use crate::fixtures::s3_replica::{BUCKET, change};
use crate::fixtures::{TestCluster, VOL};
use crate::*;
use shardmap::level::{self, Level};

const OLD: KeyId = KeyId(1);
const NEW: KeyId = KeyId(2);

fn accept(it: &mut TestCluster, change: SecurityChange) {
    assert_eq!(it.run(Command::Security(change)), Reply::Done);
}

fn refuse(it: &mut TestCluster, change: SecurityChange) -> RefusalCode {
    it.refused(Command::Security(change))
}

fn secured(mut it: TestCluster) -> TestCluster {
    accept(&mut it, SecurityChange::Begin { key: OLD });
    accept(&mut it, SecurityChange::Require { force: true });
    it
}

/// Returns a cluster at revision 1, whose only bucket has backup key 7.
fn with_bucket() -> TestCluster {
    let mut it = secured(TestCluster::with_servers(3));
    accept(&mut it, set(BUCKET, 7, OLD, 0));
    it
}

fn buckets(it: &TestCluster) -> &SharedBuckets {
    &it.state.security().buckets
}

fn sealed(key: KeyId) -> Sealed {
    let bytes = key.0.to_le_bytes().into();
    Sealed { key, bytes }
}

fn set(name: &str, backup_key: u64, key: KeyId, if_revision: u64) -> SecurityChange {
    let (name, location, secrets) = (name.into(), "s3/b/p".into(), sealed(key));
    let bucket = SharedBucket {
        location,
        backup_key,
        secrets,
    };
    SecurityChange::SetBucket {
        name,
        bucket,
        if_revision,
    }
}

fn reseal(key: KeyId, if_revision: u64) -> SecurityChange {
    let (name, secrets) = (BUCKET.into(), sealed(key));
    SecurityChange::ResealBucket {
        name,
        secrets,
        if_revision,
    }
}

fn remove(name: &str) -> SecurityChange {
    SecurityChange::RemoveBucket(name.into())
}

#[test]
fn buckets_need_level_15_and_tls() {
    let saved = SecurityChange::RecoveryFileSaved(0);
    for change in [
        set(BUCKET, 7, OLD, 0),
        reseal(OLD, 0),
        remove(BUCKET),
        saved,
    ] {
        assert_eq!(
            Command::Security(change).required_level(),
            SharedBuckets::SINCE
        );
    }
    let mut it = secured(TestCluster::with_servers(0));
    accept(&mut it, SecurityChange::Relax);
    assert_eq!(
        refuse(&mut it, set(BUCKET, 7, OLD, 0)),
        RefusalCode::NotReady
    );
}

#[test]
fn credentials_are_replaced_but_a_backup_key_never_is() {
    let mut it = with_bucket();
    for other_key in [0, 8] {
        let refused = refuse(&mut it, set(BUCKET, other_key, OLD, 1));
        assert_eq!(refused, RefusalCode::StillUsed);
    }
    assert_eq!(
        refuse(&mut it, set(BUCKET, 7, OLD, 0)),
        RefusalCode::NotReady
    );
    it.woken = Woken::default();
    accept(&mut it, set(BUCKET, 7, OLD, 1));
    assert!(it.woken.security, "the servers fetch the new credentials");
}

#[test]
fn a_rotation_ends_only_after_every_bucket_is_under_the_new_key() {
    let mut it = with_bucket();
    accept(&mut it, SecurityChange::AddKey { key: NEW });
    let finish = SecurityChange::FinishRekey { force: true };
    // A deposed leader may propose the last three.
    for early in [
        finish.clone(),
        set(BUCKET, 7, OLD, 2),
        reseal(OLD, 2),
        reseal(NEW, 1),
    ] {
        assert_eq!(refuse(&mut it, early), RefusalCode::NotReady);
    }
    accept(&mut it, reseal(NEW, 2));
    accept(&mut it, finish);
    let bucket = &buckets(&it).by_name[BUCKET];
    assert_eq!((bucket.backup_key, &bucket.secrets), (7, &sealed(NEW)));
}

#[test]
fn new_credentials_and_a_new_cluster_key_make_the_recovery_file_outdated() {
    let mut it = with_bucket();
    let changes = [set(BUCKET, 7, OLD, 1), SecurityChange::AddKey { key: NEW }];
    for (revision, change) in (1..).zip(changes) {
        let saved = SecurityChange::RecoveryFileSaved(revision);
        accept(&mut it, saved.clone());
        assert!(buckets(&it).is_recovery_file_current());
        accept(&mut it, change);
        assert!(!buckets(&it).is_recovery_file_current());
        assert_eq!(refuse(&mut it, saved), RefusalCode::NotReady);
    }
}

#[test]
fn a_bucket_is_not_removed_with_the_only_copy_of_its_backup_key() {
    let mut it = with_bucket();
    assert_eq!(refuse(&mut it, remove(BUCKET)), RefusalCode::StillUsed);
    let mut unreadable = it.clone();
    unreadable.state.cluster.as_mut().unwrap().security.keys = vec![NEW];
    accept(&mut unreadable, remove(BUCKET));

    accept(&mut it, SecurityChange::RecoveryFileSaved(1));
    accept(&mut it, set(BUCKET, 7, OLD, 1));
    accept(&mut it, set("plain", 0, OLD, 2));
    assert_eq!(buckets(&it).for_metadata.as_deref(), Some(BUCKET));
    accept(&mut it, remove(BUCKET));
    assert_eq!(buckets(&it).for_metadata.as_deref(), Some("plain"));
    accept(&mut it, remove("plain"));
    assert_eq!(buckets(&it).for_metadata, None);
}

#[test]
fn a_bucket_is_not_removed_while_a_volume_uses_it() {
    let mut scheduled = TestCluster::with_servers(3);
    scheduled.ready_volume();
    let (bucket, every_s, keep) = (BUCKET.into(), 86_400, 0);
    let schedule = change(
        VOL,
        VolumeChange::Schedule {
            bucket,
            every_s,
            keep,
        },
    );
    assert_eq!(scheduled.run(schedule), Reply::Done);
    for mut it in [scheduled, TestCluster::with_s3_replica(2)].map(secured) {
        accept(&mut it, set(BUCKET, 0, OLD, 0));
        assert_eq!(refuse(&mut it, remove(BUCKET)), RefusalCode::StillUsed);
    }
}

#[test]
fn a_snapshot_has_the_buckets_and_level_14_has_none_even_after_a_rotation() {
    let mut older = secured(TestCluster::at_level(Level(14), 3));
    accept(&mut older, SecurityChange::AddKey { key: NEW });
    for it in [with_bucket(), older] {
        let bytes = level::at(it.level, || postcard::to_vec(&it.state)).unwrap();
        let read = level::at(it.level, || postcard::from_bytes::<State>(&bytes));
        assert_eq!(read.unwrap().security(), it.state.security());
    }
}

#[test]
fn a_key_that_has_encrypted_a_bucket_is_not_replaced() {
    let mut it = with_bucket();
    accept(&mut it, SecurityChange::Relax);
    let begin = SecurityChange::Begin { key: NEW };
    assert_eq!(refuse(&mut it, begin), RefusalCode::StillUsed);
}
