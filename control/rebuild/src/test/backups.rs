//! Tests the rebuild of volumes whose slices read from a backup (rule T27).

use super::*;
use control_state::S3Backup;

fn s3_slice(nsid: u32, stride: u16, slot: u16, stamp: Stamp) -> Slice {
    Slice {
        s3: true,
        backup: Some(S3Backup {
            address: "site:job".into(),
            generation: Generation(1),
        }),
        head: Generation(2),
        snapshots: [Generation(1)].into(),
        ..slice(nsid, shape(stride, 1), slot, stamp)
    }
}

#[test]
fn a_volume_whose_s3_replica_alone_is_in_sync_is_recovered() {
    let full = slice(1, shape(1, 1), 0, stamp(3, &[0, 1], &[0, 1]));
    let s3 = s3_slice(2, 1, 1, stamp(4, &[1], &[0, 1]));
    let state = state_of(&spread([full, s3.clone()]));
    let volume = &state.volumes[&VOL];
    assert_eq!((in_sync(&state), volume.map.replicas()), (vec![2], 1));
    assert_eq!(volume.s3_replica.as_ref().unwrap().newest, s3.backup);
}

#[test]
fn a_shard_that_has_only_its_s3_slice_gets_a_blank_replica_on_another_server() {
    let last = stamp(4, &[2, 3], &[0, 1, 2, 3]);
    let state = state_of(&spread([
        s3_slice(3, 2, 2, last.clone()),
        s3_slice(4, 2, 3, last),
    ]));
    let volume = &state.volumes[&VOL];
    assert_eq!((in_sync(&state), volume.map.replicas()), (vec![3, 4], 1));
    let slices = volume
        .slices_by_slot()
        .map(|(slot, store, nsid)| (slot, store.real_id().0, nsid.0));
    assert_eq!(
        Vec::from_iter(slices),
        [(2, 1, 3), (3, 2, 4), (4, 2, 5), (5, 1, 6)]
    );
}

#[test]
fn an_s3_slice_that_is_older_than_its_backup_is_not_used() {
    let mut s3 = s3_slice(2, 1, 1, stamp(4, &[0, 1], &[0, 1]));
    s3.backup.as_mut().unwrap().generation = s3.head;
    assert_eq!(
        obstacle(&spread([s3]), true),
        Obstacle::OnlyS3Replica(ShardIndex(0))
    );
}

#[test]
fn an_unfinished_instant_restore_is_recovered_unless_its_slices_disagree() {
    let mut slices = [0, 1].map(|slot| Slice {
        s3: false,
        restoring: true,
        ..s3_slice(u32::from(slot) + 1, 2, slot, stamp(1, &[0, 1], &[0, 1]))
    });
    let state = state_of(&spread(slices.clone()));
    for server in state.servers.keys() {
        assert_eq!(slices_of_server(&state, *server)[0].backup, "site:job");
    }
    slices[1].backup.as_mut().unwrap().address = "site:other".into();
    assert_eq!(
        obstacle(&spread(slices), true),
        Obstacle::Contradiction("backups")
    );
}
