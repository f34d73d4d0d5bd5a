//! Tests volumes with an S3 replica whose stores are lost, reverted or stopped, and a restore of metad.

use super::*;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::StoreFindings;
use shardmap::unfinished::Unfinished;

/// Declares a store lost, and returns the planner's input for its replacement.
fn lose(it: &mut TestCluster, disk: u32) -> PlanInput {
    assert_eq!(
        it.run(Command::DeclareStoreLost {
            store: StoreId(disk)
        }),
        Reply::Done
    );
    let lost = stores(&[disk]);
    PlanInput {
        avoid: lost.clone(),
        to_drain: lost.clone(),
        lost,
        ..PlanInput::default()
    }
}

/// Reports a revert, and returns the number of slices that the store keeps.
fn kept(it: &mut TestCluster, store: u32, gateways: &[u32]) -> usize {
    let (store, gateways) = (StoreId(store), stores(gateways));
    let reply = it.run(Command::ReportRevertedWithGateways { store, gateways });
    let Reply::Kept(kept) = reply else {
        panic!("{reply:?}")
    };
    kept.len()
}

#[test]
fn two_servers_rebuild_either_replica_on_a_replacement_disk() {
    for (disk, after) in [(1, (vec![3], vec![2])), (2, (vec![1], vec![3]))] {
        let mut it = TestCluster::with_s3_replica(2);
        it.run(create(CLONE, "c", VOL, 1));
        it.confirm_all();
        it.back_up(CLONE);
        it.settle(&PlanInput::default());
        let input = lose(&mut it, disk);
        let other = 3 - disk;
        assert_eq!(
            volume_of(&it).offline_resilver.unwrap().server,
            ServerId(other)
        );
        assert_eq!(
            it.refused(Command::DeclareStoreLost {
                store: StoreId(other)
            }),
            RefusalCode::LastReplica
        );
        assert!(!it.advance_moves(&input), "the other server is no target");
        it.run(store(3, disk));
        it.settle(&input);
        for id in [VOL, CLONE] {
            assert_eq!(it.disks_of(id), after);
            assert_eq!(it.state.volumes[&id].out_of_sync().next(), None);
        }
    }
}

#[test]
fn an_s3_slice_that_is_the_last_copy_is_not_removed_and_cannot_be_cloned() {
    let mut it = TestCluster::with_s3_replica(2);
    let input = lose(&mut it, 1);
    assert_eq!(
        it.refused(create(CLONE, "c", VOL, 1)),
        RefusalCode::NotReady
    );
    it.run(set_s3_replica(VOL, ""));
    it.run(store(3, 1));
    it.advance_moves(&input);
    it.advance_moves(&input);
    assert_eq!(
        it.refused(change(VOL, VolumeChange::RemoveReplica(ReplicaId(2)))),
        RefusalCode::LastReplica
    );
    assert_eq!(kept(&mut it, 2, &[]), 1);
    it.settle(&input);
    assert_eq!(it.disks_of(VOL), (vec![3], vec![]));
}

#[test]
fn the_s3_replica_can_be_removed_during_a_rollback() {
    let mut it = TestCluster::with_s3_replica(2);
    let (volume, to, keep_as) = (VOL, it.back_up(VOL), "before".to_owned());
    assert_eq!(
        it.run(Command::RollBack {
            volume,
            to,
            keep_as
        }),
        Reply::Done
    );
    assert_eq!(it.run(set_s3_replica(VOL, "")), Reply::Done);
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL), (vec![1], vec![]));
    assert!(it.state.volumes[&VOL].rollback.is_some());
}

#[test]
fn the_server_of_a_full_replica_runs_the_offline_resilver() {
    for id in [0, 1].map(|id| VolumeId([id; 16])) {
        let mut it = TestCluster::with_servers(2);
        it.run(Command::CreateVolume(NewVolume { id, ..new_volume() }));
        it.confirm_all();
        it.back_up(id);
        it.settle(&PlanInput::default());
        it.run(requests::snapshot(&[id], "mon"));
        assert_eq!(
            it.state.volumes[&id].offline_resilver.unwrap().server,
            ServerId(1)
        );
    }
}

#[test]
fn a_reverted_replica_is_discarded_if_the_other_one_is_intact() {
    for store in [1, 2] {
        assert_eq!(kept(&mut TestCluster::with_s3_replica(2), store, &[]), 0);
    }
}

/// Each server has the full replica of one volume and is the gateway of the other.
#[test]
fn if_both_stores_are_reverted_the_full_replicas_survive_in_either_order() {
    for [first, second] in [[1, 2], [2, 1]] {
        let mut it = TestCluster::with_s3_replica(2);
        it.run(Command::CreateVolume(NewVolume {
            id: CLONE,
            name: "w".into(),
            ..new_volume()
        }));
        it.confirm_all();
        it.back_up(CLONE);
        it.settle(&PlanInput::default());
        assert_eq!(it.disks_of(CLONE), (vec![2], vec![1]));
        assert_eq!(
            [
                kept(&mut it, first, &[second]),
                kept(&mut it, second, &[]),
                kept(&mut it, first, &[])
            ],
            [1; 3]
        );
        assert_eq!(
            [VOL, CLONE].map(|id| it.state.volumes[&id].reverted_stores.clone()),
            [replicas(&[2]), replicas(&[1])]
        );
    }
}

#[test]
fn accepting_a_reverted_full_replica_replaces_the_s3_slices_after_a_new_backup() {
    let mut it = TestCluster::with_s3_replica(2);
    let old = volume_of(&it).slices[1];
    assert_eq!(kept(&mut it, 1, &[2]), 1);
    it.run(change(
        VOL,
        VolumeChange::AcceptReverted([Generation(1)].into()),
    ));
    it.run(change(VOL, VolumeChange::EndRevert));
    it.settle(&PlanInput::default());
    assert!(it.state.slices[&old].dropped);
    assert_eq!(
        it.disks_of(VOL).1,
        [0; 0],
        "the backup belongs to the lost history"
    );
    it.back_up(VOL);
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL).1, [2]);
}

#[test]
fn a_clone_keeps_its_last_s3_slice_although_its_parent_discards_its_own() {
    let mut it = TestCluster::with_s3_replica(2);
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it.back_up(CLONE);
    it.settle(&PlanInput::default());
    let grant = it.attach_volume(CLONE, 1);
    let gateway = grant.map.s3_stores().collect();
    it.run(requests::set_isr(CLONE, grant.epoch, grant.seq.0, gateway));
    assert_eq!(kept(&mut it, 2, &[]), 1);
}

#[test]
fn an_s3_replica_without_a_problem_allows_maintenance_of_the_full_replica() {
    let maintenance = |server| Command::SetMaintenanceMode {
        server: ServerId(server),
        until_unix_ms: 1,
        silent: [].into(),
        unreadable: [].into(),
    };
    let mut it = TestCluster::with_s3_replica(2);
    it.run(status("the bucket does not answer", false));
    assert_eq!(it.refused(maintenance(1)), RefusalCode::LastReplica);
    it.run(status("", false));
    assert_eq!(it.run(maintenance(1)), Reply::Done);
    assert_eq!(it.refused(maintenance(2)), RefusalCode::LastReplica);
}

#[test]
fn a_restored_metad_starts_no_slice_from_a_backup_whose_snapshot_is_gone() {
    let mut it = TestCluster::with_s3_replica(2);
    it.run(Command::BeginLineage { lineage: 2 });
    let told = slices_of_server(&it.state, ServerId(2)).remove(0);
    assert!(told.s3.is_some() && told.generations.is_none());
    assert_eq!(
        it.refused(backed_up(VOL, Generation(1), "other")),
        RefusalCode::NotReady
    );

    let grant = it.attach(1);
    let snapshots = [(Generation(5), SnapshotState::Complete)].into();
    let generations = VolumeGenerations {
        head: Generation(6),
        snapshots,
        hold: false,
    };
    let found = StoreFindings {
        seq: grant.seq,
        generations,
        size_blocks: 0,
        unfinished: Unfinished::Nothing,
    };
    let (volume, epoch, seq, isr) = (VOL, grant.epoch, grant.seq, grant.isr);
    it.run(Command::VerifyMembership {
        volume,
        epoch,
        seq,
        found,
        isr,
    });
    it.run(Command::ForceDetach { volume });
    let input = lose(&mut it, 2);
    it.run(store(3, 2));
    let planned = moves(&it.state, &input);
    assert!(
        matches!(&planned[0].step, MoveStatus::Stuck(why) if why.sentence.contains("no backup")),
        "{planned:?}"
    );
    it.back_up(VOL);
    it.settle(&input);
    assert_eq!(it.disks_of(VOL).1, [3]);
}
