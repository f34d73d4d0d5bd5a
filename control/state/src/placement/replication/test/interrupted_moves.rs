//! Tests that moves finish although a drain or the loss of a store interrupts them.

use super::cloned_as;
use super::model::{Model, Operation, rebalancing, with_family};
use crate::placement::moves::{Move, MoveStatus};
use crate::test::{TestCluster, VOL, stores, volume};
use crate::{AdminState, Command, NewVolume, Reply, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// A volume is moving to another store. One of its two clones has followed it when both stores begin to drain.
fn with_split_clones(level: Level) -> Model {
    let mut it = TestCluster::at_level(level, 3);
    it.run(Command::CreateVolume(NewVolume {
        replicas: 1,
        stride: Some(1),
        ..volume("v")
    }));
    it.confirm_all();
    let clones = [1, 2].map(|id| VolumeId([id; 16]));
    cloned_as(&mut it, &clones);
    let from = it.state.volumes[&VOL].map.stores[0];
    let to = ReplicaId(from.0 % 3 + 1);
    let mut run_move = |volume| {
        let change = VolumeChange::Move { from, to };
        let reply = it.run(Command::ChangeVolume { volume, change });
        assert_eq!(reply, Reply::Done);
        it.confirm_all();
        let leaving = it.state.volumes[&volume].leaving.clone();
        it.run_offline_resilver(volume, |isr| {
            *isr = &(&*isr | &BTreeSet::from([to])) - &leaving
        });
    };
    [VOL, clones[0], clones[0]]
        .into_iter()
        .for_each(&mut run_move);
    let mut model = Model::of(it);
    for store in [from, to] {
        model.change_admin_state(store.real_id(), AdminState::Draining);
    }
    model
}

#[test]
fn a_drain_finishes_although_clones_are_split_between_two_draining_stores() {
    for level in [Level(13), Level::NEWEST] {
        let mut model = with_split_clones(level);
        model.rest();
        assert!(model.plan().is_empty(), "{model}");
        model.end();
    }
}

#[test]
fn clones_gather_although_every_store_is_draining() {
    let mut model = with_split_clones(Level(13));
    for store in 1..=3 {
        model.change_admin_state(StoreId(store), AdminState::Draining);
    }
    model.rest();
    assert_eq!(model.it.state.volumes[&VOL].isr.len(), 1, "{model}");
}

/// A volume with a clone and a clone of that has arrived on the second of four stores, and its first store drains.
fn arrived_before_its_clones() -> Model {
    let mut model = with_family(4, 1, &[0, 1]);
    model.change_admin_state(StoreId(1), AdminState::Draining);
    model.perform(&Operation::Work(vec![0; 2]));
    assert_eq!(model.it.state.volumes[&VOL].isr.len(), 2, "{model}");
    model
}

fn stores_of_family(model: &Model) -> BTreeSet<StoreId> {
    let slots = model
        .it
        .state
        .volumes
        .values()
        .flat_map(|it| it.map.slots());
    slots.map(|(_, store)| store.real_id()).collect()
}

#[test]
fn no_member_leaves_the_source_before_all_are_in_sync_on_the_target() {
    let mut model = arrived_before_its_clones();
    assert_eq!(model.it.state.volumes[&VOL].destinations.len(), 1);
    while model.work(0) {
        let volumes = || model.it.state.volumes.values();
        let has_left = volumes().any(|it| !it.stays_in_sync(ReplicaId(1)));
        assert!(
            !has_left || volumes().all(|it| it.isr.iter().any(|s| s.real_id() != StoreId(1))),
            "{model}"
        );
    }
    assert_eq!(model.it.state.volumes[&VOL].destinations, []);
}

/// Store 2 is lost while a family moves from store 1 to store 4, and store 1 becomes active again. The holders keep
/// store 1 until store 2 has been replaced, and only store 1 can replace it.
fn degraded_during_move(replicas: u8) -> Model {
    let mut model = with_family(3, replicas, &[0, 1]);
    model.add();
    if replicas == 2 {
        model.lose(StoreId(3));
    }
    model.change_admin_state(StoreId(1), AdminState::Draining);
    while model
        .it
        .state
        .volumes
        .values()
        .any(|it| !it.isr.contains(&ReplicaId(4)))
    {
        assert!(model.work(0), "{model}");
    }
    model.lose(StoreId(2));
    model.change_admin_state(StoreId(1), AdminState::Active);
    model
}

#[test]
fn a_repair_uses_the_failure_domain_that_a_family_is_leaving() {
    for (replicas, remaining) in [(2, &[1, 4][..]), (3, &[1, 3, 4])] {
        let mut model = degraded_during_move(replicas);
        model.rest();
        assert!(model.plan().is_empty(), "{model}");
        assert_eq!(stores_of_family(&model), stores(remaining), "{model}");
        model.end();
    }
}

/// The leader may keep the source until the lost store has been replaced (rule V27).
#[test]
fn a_repair_does_not_wait_for_the_removal_of_a_copied_replica() {
    let mut model = with_family(3, 3, &[]);
    model.add();
    model.change_admin_state(StoreId(1), AdminState::Draining);
    while !model.it.state.volumes[&VOL].isr.contains(&ReplicaId(4)) {
        assert!(model.work(0), "{model}");
    }
    model.lose(StoreId(2));
    model.change_admin_state(StoreId(1), AdminState::Active);
    let is_repair = |it: &Move| it.from == ReplicaId(2) && matches!(it.step, MoveStatus::Next(_));
    assert!(model.plan().iter().any(is_repair), "{model}");
    model.end();
}

#[test]
fn a_drain_does_not_return_a_volume_to_a_store_that_has_got_another_replica() {
    let mut model = with_family(3, 3, &[]);
    model.add();
    model.change_admin_state(StoreId(1), AdminState::Draining);
    while !model.it.state.volumes[&VOL].isr.contains(&ReplicaId(4)) {
        assert!(model.work(0), "{model}");
    }
    model.change_admin_state(StoreId(1), AdminState::Active);
    model.change_admin_state(StoreId(2), AdminState::Draining);
    let repair = model.plan().into_iter().find(|it| it.from == ReplicaId(2));
    let (volume, change) = (VOL, repair.and_then(|it| it.change()).unwrap());
    let reply = model.it.run(Command::ChangeVolume { volume, change });
    assert_eq!(reply, Reply::Done, "{model}");
    model.change_admin_state(StoreId(4), AdminState::Draining);
    model.rest();
    assert_eq!(stores_of_family(&model), stores(&[1, 3, 4]), "{model}");
    model.end();
}

#[test]
fn a_family_that_returns_to_the_failure_domain_of_its_repair_is_separated_again() {
    for steps in 1..12 {
        let mut model = degraded_during_move(3);
        model.perform(&Operation::Work(vec![0; steps]));
        model.lose(StoreId(4));
        model.end();
    }
}

#[test]
fn a_family_chooses_again_if_its_target_fills_up_before_the_clones_have_arrived() {
    for steps in 0..3 {
        let mut model = arrived_before_its_clones();
        let target = model.it.state.volumes[&VOL].destinations[0].store;
        model.perform(&Operation::Work(vec![0; steps]));
        model.space.others_percent.insert(target, 100);
        model.rest();
        let stores = stores_of_family(&model);
        assert!(
            stores.len() == 1 && !stores.contains(&target) && !stores.contains(&StoreId(1)),
            "{model}"
        );
    }
}

#[test]
fn a_split_family_leaves_two_full_stores_for_a_third() {
    let mut model = with_split_clones(Level::NEWEST);
    let full = stores_of_family(&model);
    model
        .space
        .others_percent
        .extend(full.iter().map(|store| (*store, 100)));
    model.rest();
    assert!(stores_of_family(&model).is_disjoint(&full), "{model}");
}

#[test]
fn clones_return_to_the_store_that_their_attached_parent_is_leaving_if_the_target_is_lost() {
    let mut model = with_family(2, 1, &[0]);
    model.change_admin_state(StoreId(1), AdminState::Draining);
    while model.it.state.volumes[&VOL].leaving.is_empty() {
        assert!(model.work(0), "{model}");
    }
    let epoch = model.it.attach(1).epoch;
    let seq = model.it.state.volumes[&VOL].seq;
    model.it.run(crate::test::requests::set_isr(
        VOL,
        epoch,
        seq.0,
        crate::test::replicas(&[1]),
    ));
    model.change_admin_state(StoreId(1), AdminState::Active);
    model.change_admin_state(StoreId(2), AdminState::Draining);
    let next = model
        .plan()
        .into_iter()
        .find(|m| m.volume == VOL && m.change().is_some());
    let to = next.map(|m| m.step);
    assert_eq!(
        to,
        Some(MoveStatus::Next(ReplicaId(1))),
        "it gets a new replica there{model}"
    );
}

#[test]
fn a_clone_whose_target_was_lost_gathers_on_a_draining_store() {
    let mut model = with_family(4, 2, &[0, 0, 1, 1]);
    let history = [
        Operation::Add,
        Operation::SetAdminState(0, AdminState::Draining),
        Operation::Work(vec![0, 0, 0, 0, 0, 0, 2, 0, 0, 0]),
        Operation::Add,
        Operation::Outage(0, 0),
        Operation::Work(vec![0, 0, 2]),
        Operation::Lose(4),
        Operation::Work(vec![0; 3]),
        Operation::SetAdminState(4, AdminState::Draining),
    ];
    history.iter().for_each(|step| model.perform(step));
    let is_leaving = |volume: &Volume| !volume.leaving.is_empty();
    assert!(model.it.state.volumes.values().any(is_leaving), "{model}");
    model.end();
}

#[test]
fn at_level_12_split_clones_are_reported() {
    let mut model = with_split_clones(Level(12));
    model.rest();
    assert!(model.to_string().contains("uncordon it"), "{model}");
}

#[test]
fn clones_return_to_the_store_that_their_parent_was_leaving_if_the_target_is_lost() {
    let mut model = rebalancing(2);
    model.perform(&Operation::Clone(2));
    model.perform(&Operation::Work(vec![0; 8]));
    model.lose(StoreId(4));
    let is_leaving = |volume: &Volume| !volume.leaving.is_empty();
    assert!(model.it.state.volumes.values().any(is_leaving), "{model}");
    model.end();
}

#[test]
fn a_rebalance_ends_although_a_store_is_lost_while_the_clone_follows() {
    let mut model = rebalancing(2);
    model.perform(&Operation::Work(vec![0; 6]));
    model.perform(&Operation::Lose(19));
    model.perform(&Operation::Work(vec![20]));
    model.end();
}

#[test]
fn the_replacement_of_a_lost_store_stays_during_a_rebalance() {
    let mut model = rebalancing(3);
    model.add();
    model.perform(&Operation::Work(vec![0; 7]));
    model.perform(&Operation::Lose(5));
    model.perform(&Operation::Work(vec![0, 0]));
    let moves_off = |m: &Move| m.from.real_id() == StoreId(5);
    assert!(!model.plan().iter().any(moves_off), "{model}");
    model.end();
}

#[test]
fn a_leaving_replica_does_not_stay_on_a_server_that_has_got_another_one() {
    let mut model = rebalancing(3);
    model.lose(StoreId(1));
    model.change_admin_state(StoreId(4), AdminState::Cordoned);
    model.work(0);
    let change = VolumeChange::Move {
        from: ReplicaId(4),
        to: ReplicaId(3),
    };
    model.it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    model.lose(StoreId(3));
    assert!(model.to_string().contains("@4-leaves"), "{model}");
    model.end();
}

#[test]
fn a_full_replica_stays_until_the_s3_slice_that_moves_beside_it_is_in_sync() {
    let mut model = Model::new(2, 1);
    model.perform(&Operation::S3Replica(0, 1, true));
    model.perform(&Operation::Clone(0));
    model.perform(&Operation::Clone(0));
    model.lose(StoreId(2));
    model.change_admin_state(StoreId(1), AdminState::Draining);
    model.add();
    model.perform(&Operation::Work(vec![0; 10]));
    model.change_admin_state(StoreId(1), AdminState::Cordoned);
    model.end();
}

#[test]
fn a_full_replica_stays_until_every_s3_slice_of_its_shards_is_apart_from_its_successor() {
    let mut model = Model::new(3, 2);
    model.perform(&Operation::S3Replica(0, 1, true));
    model.lose(StoreId(1));
    model.perform(&Operation::Clone(0));
    for store in [2, 3] {
        model.change_admin_state(StoreId(store), AdminState::Draining);
    }
    model.work(20);
    model.add();
    model.rest();
    model.lose(StoreId(3));
    model.change_admin_state(StoreId(2), AdminState::Cordoned);
    model.end();
}

#[test]
fn an_s3_slice_does_not_move_beside_a_leaving_replica_that_is_needed_again() {
    let mut model = Model::new(5, 2);
    model.perform(&Operation::S3Replica(0, 1, true));
    model.perform(&Operation::Work(vec![0, 0, 0, 50, 0, 10, 39]));
    model.change_admin_state(StoreId(3), AdminState::Draining);
    model.perform(&Operation::Replicas(0, 2));
    model.lose(StoreId(5));
    assert!(model.to_string().contains("@2-leaves"), "{model}");
    model.end();
}
