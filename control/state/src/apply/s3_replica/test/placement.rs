//! Tests where S3 slices are placed, and that adding or removing them never reduces redundancy.

use super::*;
use crate::desired_state::slice_addresses;
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use std::collections::BTreeSet;

/// Returns the lowest number of servers that have an in-sync replica of some shard.
fn redundancy(it: &TestCluster) -> usize {
    let volume = volume_of(it);
    let servers = |shard| {
        let in_sync = volume
            .map
            .stores_of(shard)
            .filter(|s| volume.isr.contains(s));
        in_sync
            .map(|s| it.state.store(s.real_id()).unwrap().server)
            .collect::<BTreeSet<_>>()
            .len()
    };
    volume.map.period().map(servers).min().unwrap()
}

/// Lets the leader do all it can while no resilver finishes, and asserts that nothing is leaving.
fn assert_nothing_leaves(it: &mut TestCluster) {
    for _ in 0..3 {
        it.advance_moves(&PlanInput::default());
    }
    assert_eq!(volume_of(it).leaving, replicas(&[]));
}

fn drain(it: &mut TestCluster, server: u32) {
    let (server, admin_state) = (ServerId(server), AdminState::Draining);
    it.run(Command::SetServerAdminState {
        server,
        admin_state,
    });
}

#[test]
fn the_slice_is_placed_after_the_first_backup_on_another_server_and_reserves_a_tenth() {
    let mut it = TestCluster::awaiting_backup(2);
    it.run(store(3, 1));
    assert_eq!(moves(&it.state, &PlanInput::default()), []);
    it.back_up(VOL);
    let shard_group = ShardGroup {
        replica_set: ReplicaSet::S3,
        position: 0,
    };
    let beside = VolumeChange::AddReplica {
        shard_group,
        to: ReplicaId(3),
    };
    assert_eq!(it.refused(change(VOL, beside)), RefusalCode::Invalid);
    it.settle(&PlanInput::default());
    assert_eq!((it.disks_of(VOL), redundancy(&it)), ((vec![1], vec![2]), 2));
    assert_eq!(it.state.provisioned_bytes()[&StoreId(2)], (1 << 30) / 10);
    it.run(Command::GrowVolume {
        volume: VOL,
        size_bytes: 10 << 30,
    });
    assert_eq!(it.state.provisioned_bytes()[&StoreId(2)], 1 << 30);
}

#[test]
fn a_server_that_has_the_bucket_file_is_preferred() {
    for preferred in 2..=4 {
        let mut it = TestCluster::awaiting_backup(4);
        it.back_up(VOL);
        let gateways = [(BUCKET.to_owned(), stores(&[1, preferred]))].into();
        it.settle(&PlanInput {
            gateways,
            ..PlanInput::default()
        });
        assert_eq!(it.disks_of(VOL).1, [preferred]);
    }
}

#[test]
fn two_full_replicas_become_one_and_an_s3_replica_and_back_on_two_servers() {
    let mut it = with_replicas(2, 2);
    assert_eq!(it.run(replication_with_s3(1, BUCKET)), Reply::Done);
    assert_nothing_leaves(&mut it);
    it.back_up(VOL);
    assert_nothing_leaves(&mut it);
    it.settle(&PlanInput::default());
    assert_eq!(
        (it.disks_of(VOL), redundancy(&it)),
        ((vec![1], vec![2, 2]), 2)
    );

    assert_eq!(it.run(replication_with_s3(2, "")), Reply::Done);
    assert_nothing_leaves(&mut it);
    assert!(volume_of(&it).s3_replica.is_some());
    it.settle(&PlanInput::default());
    assert_eq!(
        (it.disks_of(VOL), redundancy(&it)),
        ((vec![1, 2], vec![]), 2)
    );
    assert_eq!(volume_of(&it).s3_replica, None);
}

#[test]
fn the_replica_count_and_the_s3_replica_can_be_changed_in_either_order() {
    for is_reversed in [false, true] {
        let mut it = with_replicas(4, 2);
        for mut commands in [
            [replication(1, 0), set_s3_replica(VOL, BUCKET)],
            [replication(2, 0), set_s3_replica(VOL, "")],
        ] {
            if is_reversed {
                commands.reverse();
            }
            for command in commands {
                assert_eq!(it.run(command), Reply::Done);
            }
            assert_nothing_leaves(&mut it);
            it.back_up(VOL);
            it.settle(&PlanInput::default());
            assert_eq!(redundancy(&it), 2);
            assert!(
                volume_of(&it).has_desired_replication() || volume_of(&it).s3_replica.is_some()
            );
            assert_eq!(moves(&it.state, &PlanInput::default()), []);
        }
        assert_eq!(volume_of(&it).s3_replica, None);
    }
}

#[test]
fn the_removal_of_a_full_replica_pauses_when_the_s3_replica_stops_protecting_it() {
    let is_told = |it: &TestCluster| {
        slice_addresses(&it.state, volume_of(it))
            .iter()
            .any(|s| s.leaving)
    };
    let mut it = with_replicas(2, 2);
    let epoch = it.attach(1).epoch;
    it.run(replication(1, 0));
    it.advance_moves(&PlanInput::default());
    assert!(is_told(&it));
    it.run(set_s3_replica(VOL, BUCKET));
    assert!(!is_told(&it), "the S3 replica is not placed");

    it.back_up(VOL);
    it.advance_moves(&PlanInput::default());
    assert!(!is_told(&it), "the S3 replica is not in sync");
    let all: BTreeSet<ReplicaId> = volume_of(&it).map.slots().map(|(_, store)| store).collect();
    it.woken = Woken::default();
    it.run(requests::set_isr(VOL, epoch, 1, all));
    assert!(is_told(&it) && !it.woken.hosts.is_empty());

    it.woken = Woken::default();
    it.run(status("the bucket does not answer", false));
    assert!(!is_told(&it) && !it.woken.hosts.is_empty());
    it.attach(1);
    assert_nothing_leaves(&mut it);
    it.run(status("", false));
    let unreachable = stores(&[2]);
    it.advance_moves(&PlanInput {
        unreachable,
        ..PlanInput::default()
    });
    assert!(!is_told(&it), "the gateway does not answer");
    it.advance_moves(&PlanInput::default());
    assert!(is_told(&it));
}

#[test]
fn a_drain_keeps_both_kinds_apart() {
    for (drained, after) in [(1, (vec![3], vec![2])), (2, (vec![1], vec![3]))] {
        let mut it = TestCluster::with_s3_replica(2);
        drain(&mut it, drained);
        let planned = moves(&it.state, &PlanInput::default());
        assert!(
            matches!(planned[..], [ref only] if matches!(only.step, MoveStatus::Stuck(_))),
            "{planned:?}"
        );
        it.run(server(3));
        it.run(store(3, 3));
        it.settle(&PlanInput::default());
        assert_eq!(it.disks_of(VOL), after);
    }
}

/// Copies the full replica from store 1 to store 2, and then places the S3 slice on store 1.
fn place_s3_slice_beside_replaced_replica(it: &mut TestCluster) {
    let (from, to) = (ReplicaId(1), ReplicaId(2));
    assert_eq!(
        it.run(change(VOL, VolumeChange::Move { from, to })),
        Reply::Done
    );
    it.confirm_all();
    it.run_offline_resilver(VOL, |isr| isr.insert(to));
    let shard_group = ShardGroup {
        replica_set: ReplicaSet::S3,
        position: 0,
    };
    let beside = VolumeChange::AddReplica {
        shard_group,
        to: from,
    };
    assert_eq!(it.run(change(VOL, beside)), Reply::Done);
    it.confirm_all();
}

#[test]
fn a_move_that_the_clones_do_not_follow_ends_after_the_s3_slice_has_left_the_old_server() {
    let mut it = TestCluster::awaiting_backup(2);
    it.back_up(VOL);
    assert_eq!(it.run(create(CLONE, "c", VOL, 1)), Reply::Volume(CLONE));
    it.confirm_all();
    place_s3_slice_beside_replaced_replica(&mut it);
    it.run(server(3));
    it.run(store(3, 3));
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL), (vec![1], vec![3]));
}

#[test]
fn a_reversed_move_ends_after_the_s3_slice_has_left_the_old_server() {
    let mut it = TestCluster::awaiting_backup(2);
    it.back_up(VOL);
    place_s3_slice_beside_replaced_replica(&mut it);
    drain(&mut it, 2);
    it.run(store(3, 1));
    it.settle(&PlanInput::default()); // the other disk of that server is no target
    it.run(server(3));
    it.run(store(4, 3));
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL), (vec![1], vec![4]));
}

#[test]
fn a_rebalance_moves_no_full_replica_to_its_gateway() {
    let mut it = TestCluster::with_servers(2);
    let admin_state = |admin_state| Command::SetServerAdminState {
        server: ServerId(2),
        admin_state,
    };
    it.run(admin_state(AdminState::Cordoned));
    let ids = [1, 2, 3, 4].map(|id| VolumeId([id; 16]));
    for id in ids {
        let (name, size_bytes) = (format!("v{}", id.0[0]), 16 << 30);
        it.run(Command::CreateVolume(NewVolume {
            id,
            name,
            size_bytes,
            ..new_volume()
        }));
        it.confirm_all();
        it.back_up(id);
    }
    it.run(admin_state(AdminState::Active));
    it.settle(&PlanInput::default());
    let rebalance = PlanInput {
        rebalance: true,
        ..PlanInput::default()
    };
    assert_eq!(moves(&it.state, &rebalance), []);
    it.run(store(3, 1));
    it.settle(&rebalance);
    let mut disks = ids.map(|id| it.disks_of(id));
    disks.sort();
    assert_eq!(disks, [1, 1, 3, 3].map(|full| (vec![full], vec![2])));
}

#[test]
fn a_clone_inherits_the_setting_and_gets_s3_slices_of_its_own() {
    let mut it = TestCluster::with_s3_replica(2);
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    assert_eq!(it.disks_of(CLONE), (vec![1], vec![]));
    assert_eq!(it.state.volumes[&CLONE].backups[BUCKET].every_s, 300);
    it.back_up(CLONE);
    it.settle(&PlanInput::default());
    let on_gateway = slices_of_server(&it.state, ServerId(2));
    assert_eq!(
        on_gateway
            .iter()
            .filter(|s| s.s3.is_some() && s.parent.is_none())
            .count(),
        2
    );

    // The parent's S3 slice moves on its own, although the clone's stays on the same store.
    it.run(server(3));
    it.run(store(3, 3));
    it.run(change(
        VOL,
        VolumeChange::Move {
            from: ReplicaId(2),
            to: ReplicaId(3),
        },
    ));
    it.settle(&PlanInput::default());
    assert_eq!([VOL, CLONE].map(|id| it.disks_of(id).1), [[3], [2]]);

    // The parent's full replica can go only to the clone's gateway, so the clone's S3 slice makes way.
    drain(&mut it, 1);
    it.settle(&PlanInput::default());
    assert_eq!(
        [VOL, CLONE].map(|id| it.disks_of(id)),
        [(vec![2], vec![3]), (vec![2], vec![3])]
    );
}

#[test]
fn an_s3_slice_is_not_placed_beside_a_full_replica_whose_move_was_reversed() {
    let mut it = TestCluster::awaiting_backup(3);
    it.back_up(VOL);
    let (old, new) = (ReplicaId(1), ReplicaId(2));
    let move_replica = |from, to| change(VOL, VolumeChange::Move { from, to });
    assert_eq!(it.run(move_replica(old, new)), Reply::Done);
    it.confirm_all();
    it.run_offline_resilver(VOL, |isr| isr.insert(new));
    assert_eq!(it.run(move_replica(new, old)), Reply::Done);
    assert!(it.state.volumes[&VOL].leaving.contains(&new));

    let shard_group = it.state.volumes[&VOL].missing_s3_groups().next().unwrap();
    let add = |to| change(VOL, VolumeChange::AddReplica { shard_group, to });
    assert_eq!(it.refused(add(old)), RefusalCode::Invalid);
    assert_eq!(it.run(add(ReplicaId(3))), Reply::Done);
}
