//! Tests draining a server of a small cluster whose volumes use all servers. Its shards are split among the others.

use super::{cloned, copies, in_sync, lab, lab_of, settle, settle_for};
use crate::placement::moves::{Move, MoveStatus, PlanInput, Usage, moves};
use crate::test::{TestCluster, VOL, server, store, stores, volume};
use crate::{AdminState, Command, Domain, NewVolume, RefusalCode, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ReplicaId, ServerId, StoreId};

fn change_admin_state(it: &mut TestCluster, server: u32, admin_state: AdminState) {
    let server = ServerId(server);
    it.run(Command::SetServerAdminState {
        server,
        admin_state,
    });
}

/// Asserts that every shard has `replicas` replicas, and that the stores in `empty` hold none.
fn check(it: &TestCluster, replicas: usize, empty: &[u32]) {
    let of_shards = in_sync(&it.state);
    assert!(
        of_shards.iter().all(|has| *has == (replicas, replicas)),
        "{of_shards:?}"
    );
    for volume in it.state.volumes.values() {
        let mut stores = volume.map.slots().map(|(_, store)| store.real_id().0);
        assert!(!stores.any(|store| empty.contains(&store)), "{volume:?}");
        assert_eq!(volume.fewest_replicas(), replicas, "{volume:?}");
    }
}

#[test]
fn servers_are_emptied_one_after_the_other_until_there_is_one_for_each_replica() {
    for (servers, replicas) in [(3, 2), (4, 2), (4, 3), (5, 3), (6, 3), (7, 4), (9, 5)] {
        for has_clone in [false, true] {
            let mut it = lab(servers, replicas);
            assert_eq!(it.state.volumes[&VOL].map.slots().count(), servers as usize);
            if has_clone {
                cloned(&mut it);
            }
            let emptied: Vec<u32> = (1..=servers - u32::from(replicas)).collect();
            for server in &emptied {
                change_admin_state(&mut it, *server, AdminState::Draining);
                settle(&mut it);
                check(&it, replicas.into(), &emptied[..*server as usize]);
            }
            change_admin_state(&mut it, servers, AdminState::Draining);
            let planned = moves(&it.state, &PlanInput::default());
            let mut ours = planned.iter().filter(|m| m.volume == VOL);
            assert!(
                ours.all(|m| matches!(m.step, MoveStatus::Stuck(_))),
                "{planned:?}"
            );
        }
    }
}

/// Position 9 has only five slots: one for its draining replica, and four for the pieces.
#[test]
fn all_replicas_of_a_shard_are_split_at_once_although_that_takes_its_last_slot() {
    let new = NewVolume {
        replicas: 4,
        stride: Some(11),
        size_bytes: 11 << 22,
        shard_bytes: 1 << 22,
        ..volume("v")
    };
    let mut it = lab_of(11, new);
    let stores = it.state.volumes[&VOL].map.stores.clone();
    let emptied = [9, 10, 0, 1].map(|position| stores[position].real_id().0);
    for server in emptied {
        change_admin_state(&mut it, server, AdminState::Draining);
    }
    // A split that has begun continues, although other stores could take whole replicas.
    let shard_group = ShardGroup {
        replica_set: ReplicaSet(1),
        position: 9,
    };
    let change = VolumeChange::Split {
        from: stores[0],
        shard_group,
        to: stores[5],
    };
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    it.confirm_all();
    settle(&mut it);
    check(&it, 4, &emptied);
}

/// Release 0.4 does so, and its members apply the same log during an upgrade.
#[test]
fn a_split_recreates_the_divergent_replica_of_a_clone_at_level_14() {
    let mut it = TestCluster::at_level(Level(14), 5);
    it.ready_volume();
    let clone = cloned(&mut it);
    let stores = it.state.volumes[&VOL].map.stores.clone();
    let record = it.state.volumes.get_mut(&clone).unwrap();
    record.isr.remove(&stores[2]);
    record.divergent.insert(stores[2]);
    let change = VolumeChange::Split {
        from: stores[0],
        shard_group: ShardGroup {
            replica_set: ReplicaSet(1),
            position: 0,
        },
        to: stores[4],
    };
    let volume = VOL;
    assert_eq!(
        it.run(Command::ChangeVolume { volume, change }),
        Reply::Done
    );
    assert_eq!(it.state.volumes[&VOL].joining.len(), 1);
    assert!(it.state.volumes[&clone].divergent.is_empty());
}

#[test]
fn no_more_is_copied_than_the_server_had() {
    let mut it = lab(5, 3);
    change_admin_state(&mut it, 2, AdminState::Draining);
    let had = it.state.provisioned_bytes()[&StoreId(2)];
    let thorough = PlanInput {
        thorough: true,
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &thorough);
    assert!(planned.iter().all(|m| m.from == ReplicaId(2) && m.is_piece));
    assert_eq!(planned.iter().map(|m| m.bytes).sum::<u64>(), had);
    assert_eq!(settle(&mut it), 3);
}

#[test]
fn two_of_five_servers_drain_at_once_whether_in_sync_or_lost() {
    for (other, are_lost) in [(2, false), (3, false), (2, true), (3, true)] {
        let mut it = lab(5, 3);
        cloned(&mut it);
        for server in [1, other] {
            if are_lost {
                it.run(Command::DeclareStoreLost {
                    store: StoreId(server),
                });
            }
            change_admin_state(&mut it, server, AdminState::Draining);
        }
        settle(&mut it);
        check(&it, 3, &[1, other]);
    }
}

/// The drain is cancelled, or a server is added that can take the whole replica.
#[test]
fn an_interrupted_split_leaves_no_surplus_replica() {
    for (steps, is_taken_back) in (0..16).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut it = lab(4, 3);
        cloned(&mut it);
        change_admin_state(&mut it, 2, AdminState::Draining);
        settle_for(&mut it, steps);
        if is_taken_back {
            change_admin_state(&mut it, 2, AdminState::Active);
        } else {
            it.run(server(5));
            it.run(store(5, 5));
        }
        settle(&mut it);
        check(&it, 3, if is_taken_back { &[] } else { &[2] });
    }
}

#[test]
fn a_piece_without_capacity_is_reported_as_stuck() {
    let mut it = lab(4, 3);
    let fill = Usage {
        used: 1 << 30,
        ..Usage::default()
    };
    let full = PlanInput {
        usage: [1, 3, 4].map(|id| (StoreId(id), fill.clone())).into(),
        ..PlanInput::default()
    };
    change_admin_state(&mut it, 2, AdminState::Draining);
    let planned = moves(&it.state, &full);
    let is_stuck = |m: &Move| m.from == ReplicaId(2) && matches!(m.step, MoveStatus::Stuck(_));
    assert!(
        planned.len() == 3 && planned.iter().all(is_stuck),
        "{planned:?}"
    );
}

#[test]
fn replicas_that_are_added_later_are_split_too() {
    let mut it = lab(5, 3);
    change_admin_state(&mut it, 2, AdminState::Draining);
    for replicas in [3, 4, 3] {
        it.run(copies(replicas, Domain::Server));
        settle(&mut it);
        check(&it, replicas.into(), &[2]);
    }
}

/// Of six servers, only the one opposite in the ring could take the whole shard group.
#[test]
fn a_cordoned_server_does_not_prevent_a_split() {
    let mut it = lab(6, 3);
    change_admin_state(&mut it, 4, AdminState::Cordoned);
    change_admin_state(&mut it, 1, AdminState::Draining);
    settle(&mut it);
    check(&it, 3, &[1]);
}

#[test]
fn a_piece_leaves_a_store_that_it_has_filled() {
    let mut it = lab(5, 3);
    change_admin_state(&mut it, 2, AdminState::Draining);
    settle_for(&mut it, 1);
    let to = *it.state.volumes[&VOL]
        .joining
        .first()
        .expect("one has begun");
    let full = PlanInput {
        full: stores(&[to.real_id().0]),
        ..PlanInput::default()
    };
    let planned = moves(&it.state, &full);
    let given_back = planned.iter().find(|m| m.from == to).and_then(Move::change);
    assert_eq!(
        given_back,
        Some(VolumeChange::RemoveReplica(to)),
        "{planned:?}"
    );
}

/// With a stride of 22, the positions 20 and 21 have two replica slots.
#[test]
fn a_split_leaves_a_slot_for_the_next_move_of_every_position() {
    let wide = NewVolume {
        replicas: 3,
        stride: Some(22),
        ..volume("v")
    };
    let mut it = lab_of(22, wide);
    let map = it.state.volumes[&VOL].map.clone();
    let server_at = |position: usize| map.stores[position].real_id().0;
    // Each of the other stores shares a shard with the last one.
    for position in 2..19 {
        change_admin_state(&mut it, server_at(position), AdminState::Cordoned);
    }
    change_admin_state(&mut it, server_at(21), AdminState::Draining);
    let planned = moves(&it.state, &PlanInput::default());
    let is_stuck =
        |m: &Move| matches!(&m.step, MoveStatus::Stuck(why) if why.code == RefusalCode::Limit);
    assert!(planned.iter().all(is_stuck), "{planned:?}");
    let piece = planned.iter().find(|m| m.shard_group.position == 20);
    let change = VolumeChange::Split {
        from: map.stores[21],
        shard_group: piece.expect("it has a shard of the last store").shard_group,
        to: map.stores[1],
    };
    let split = Command::ChangeVolume {
        volume: VOL,
        change,
    };
    assert_eq!(it.refused(split), RefusalCode::Limit);

    change_admin_state(&mut it, server_at(10), AdminState::Active);
    settle(&mut it);
    check(&it, 3, &[server_at(21)]);
}
