//! Tests the adoption of slices that read from a backup (rule T27).

use super::*;
use control_state::S3Backup;
use shardmap::replica_set::ReplicaSet;

fn backup() -> S3Backup {
    S3Backup {
        address: "site:job".into(),
        generation: Generation(1),
    }
}

fn read_from_backup(slice: &mut Slice) {
    (slice.head, slice.snapshots) = (Generation(2), [Generation(1)].into());
    slice.backup = Some(backup());
}

#[test]
fn a_recorded_volume_adopts_the_s3_replica_that_alone_is_in_sync() {
    let mut lab = Lab::restored();
    lab.put(VOL, 5, &[(4, 4, 3), (5, 5, 4), (4, 6, 5)]);
    for (_, slice) in &mut lab.disks {
        (slice.s3, slice.shape) = (true, slice.shape.of_replica_set(ReplicaSet::S3));
        read_from_backup(slice);
    }
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&ALL);
    let volume = &lab.it.state.volumes[&VOL];
    assert_eq!(volume.isr, volume.map.s3_stores().collect());
    assert_eq!((volume.map.replicas(), volume.backups["site"].keep), (3, 0));
    assert_eq!(
        slices_of_server(&lab.it.state, ServerId(5))[0].s3,
        Some(backup())
    );
    assert_eq!(lab.plan(&ALL), []);
}

#[test]
fn an_adopted_instant_restore_continues_on_the_stores_that_have_not_finished() {
    let mut lab = Lab::with_new_volume(10);
    for (store, slice) in &mut lab.disks {
        slice.restoring = *store != 1;
        read_from_backup(slice);
    }
    lab.report(&ALL);
    assert_eq!(lab.members(NEW), Some(vec![1, 2, 3]));
    let restore = lab.it.state.volumes[&NEW].instant_restore.clone().unwrap();
    assert_eq!(
        (restore.backup, restore.stores),
        (backup().address, replicas(&[2, 3]))
    );
}
