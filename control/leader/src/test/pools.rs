//! Tests that every kind of move stays inside the volume's pool, which each step of the cluster checks.

use super::running_cluster::RunningCluster;
use control_api::{MoveStage, SlowReplica, VolumeView};
use control_state::fixtures::s3_replica::change;
use control_state::fixtures::{TestCluster, VOL, server, store, stores, volume};
use control_state::{
    AdminState, Command, Domain, NewSpaceLimits, NewStore, NewVolume, Pool, Replication,
    VolumeChange,
};
use shardmap::map::FREE_SLOT;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

fn add_hard_disk(it: &mut TestCluster, number: u32, server: u32) {
    it.run(store(number, server));
    it.set_store_pool(number, "hdd");
}

/// Server N has store N in the default pool. The first servers also have store `servers` + N in the pool `hdd`.
fn two_pools(servers: u32, hard_disks: u32) -> RunningCluster {
    let mut it = TestCluster::with_servers(servers);
    (1..=hard_disks).for_each(|n| add_hard_disk(&mut it, servers + n, n));
    RunningCluster::new(it)
}

fn volume_in(pool: &str) -> NewVolume {
    NewVolume {
        pool: pool.parse().unwrap(),
        stride: Some(3),
        ..volume("v")
    }
}

fn listed(lab: &RunningCluster) -> VolumeView {
    lab.view().volume(VOL, &lab.it.state.volumes[&VOL])
}

fn run_until_empty(lab: &mut RunningCluster, what: &str, stores: [u32; 2]) {
    assert!(stores.iter().all(|store| lab.slices_on(*store) > 0));
    lab.run_until(what, |lab| {
        stores.iter().all(|store| lab.slices_on(*store) == 0)
    });
}

/// The hard disks are emptier, so a planner that ignored pools would prefer them.
#[test]
fn two_hundred_volumes_stay_in_their_pools_through_a_drain_a_replacement_and_a_rebalance() {
    let mut lab = two_pools(6, 6);
    for i in 1..=200 {
        lab.send(Command::CreateVolume(NewVolume {
            id: VolumeId([i; 16]),
            name: format!("v{i}"),
            size_bytes: 256 << 20,
            ..volume_in(if i % 5 < 2 { "hdd" } else { "default" })
        }));
    }
    lab.assert_in_pool_after(0);
    lab.step();
    lab.send(Command::SetServerAdminState {
        server: ServerId(1),
        admin_state: AdminState::Draining,
    });
    run_until_empty(&mut lab, "the drain", [1, 7]);
    lab.offline = Some(ServerId(2));
    run_until_empty(&mut lab, "the replacement", [2, 8]);

    lab.send(server(7));
    lab.send(store(13, 7));
    add_hard_disk(&mut lab.it, 14, 7);
    lab.send(Command::SetSpaceLimits(NewSpaceLimits {
        even_out: Some(true),
        ..NewSpaceLimits::default()
    }));
    lab.run_until("the rebalance", |lab| !lab.it.state.space_limits().even_out);
    assert!(lab.slices_on(13) > 0 && lab.slices_on(14) > 0);

    for i in [201, 202] {
        lab.send(Command::CreateVolume(NewVolume {
            id: VolumeId([i; 16]),
            size_bytes: 48 << 30,
            replicas: 1,
            server: "s3".into(),
            ..volume(&format!("large{i}"))
        }));
    }
    assert!(lab.store_report(StoreId(3)).is_filling(85));
    lab.run_until("the relief of store 3", |lab| {
        !lab.store_report(StoreId(3)).is_filling(85) && lab.moves().is_empty()
    });
    lab.assert_in_pool_after(0);
    assert!(
        lab.it
            .state
            .volumes
            .values()
            .all(|v| v.isr.len() == usize::from(v.map.replicas()))
    );
}

#[test]
fn a_volume_that_starts_degraded_waits_for_a_store_of_its_pool() {
    let mut lab = two_pools(4, 3);
    lab.offline = Some(ServerId(3));
    lab.run_until("the outage", |lab| lab.view().silent_stores().count() == 2);
    lab.send(Command::CreateVolume(NewVolume {
        allow_degraded: true,
        ..volume_in("hdd")
    }));
    lab.assert_in_pool_after(0);
    lab.run_until("a stuck move that names the pool", |lab| {
        let mut moves = lab.moves().into_iter();
        moves.any(|m| m.stage == MoveStage::Stuck && m.note.contains("pool hdd"))
    });
    add_hard_disk(&mut lab.it, 8, 4);
    lab.run_until("the repair", |lab| lab.moves().is_empty());
    assert_eq!([7, 8].map(|store| lab.slices_on(store)), [0, 1]);
}

#[test]
fn an_evacuation_and_a_wider_stride_use_only_the_pool() {
    let mut lab = two_pools(7, 7);
    lab.send(Command::CreateVolume(volume_in("hdd")));
    lab.step();
    let store = listed(&lab).slices[0].store.real_id();
    let admin_state = AdminState::Draining;
    lab.send(Command::SetStoreAdminState { store, admin_state });
    lab.run_until("the evacuation", |lab| lab.slices_on(store.0) == 0);
    let wider = VolumeChange::Replication {
        replicas: 3,
        domain: Domain::Server,
        stride: 6,
    };
    lab.send(change(VOL, wider));
    lab.run_until("the new stride", |lab| lab.moves().is_empty());
    let used = (8..=14).filter(|store| lab.slices_on(*store) > 0);
    assert_eq!(used.count(), 6);
}

#[test]
fn a_store_that_changes_its_pool_keeps_its_replicas_until_the_operator_moves_them() {
    let mut lab = two_pools(3, 3);
    lab.send(Command::CreateVolume(volume_in("default")));
    lab.it.set_store_pool(1, "typo");
    lab.it.set_store_pool(4, "default");
    lab.step();
    assert!(lab.moves().is_empty());
    assert_eq!(listed(&lab).outside_pool, stores(&[1]));
    lab.send(change(VOL, VolumeChange::Pool(Pool::default())));
    assert!(listed(&lab).changing_pool);
    lab.run_until("the move", |lab| !listed(lab).changing_pool);
    assert_eq!([1, 4].map(|store| lab.slices_on(store)), [0, 1]);
}

#[test]
fn a_store_is_not_evacuated_for_being_slower_than_another_pool() {
    let mut lab = two_pools(4, 0);
    lab.send(Command::CreateVolume(volume_in("default")));
    let store = listed(&lab).slices[0].store.real_id();
    lab.it.set_store_pool(store.0, "hdd");
    lab.host.slow_replicas = vec![SlowReplica { volume: VOL, store }];
    (0..100).for_each(|_| lab.step());
    let is_evacuated = |lab: &RunningCluster| lab.it.state.stores[&store].evacuated_as_slow;
    assert!(!is_evacuated(&lab));
    lab.it.set_store_pool(store.0, "default");
    lab.run_until("the evacuation", is_evacuated);
}

#[test]
fn the_capacity_for_a_new_volume_is_that_of_its_pool() {
    let mut lab = two_pools(3, 3);
    let largest = |lab: &RunningCluster| {
        ["default", "hdd", "none"]
            .map(|pool| lab.view().largest_volume_bytes(&volume_in(pool)).unwrap())
    };
    let [size_bytes, ..] = largest(&lab);
    lab.send(Command::CreateVolume(NewVolume {
        size_bytes,
        ..volume_in("hdd")
    }));
    assert_eq!(largest(&lab), [size_bytes, 0, 0]);
}

#[test]
fn a_dry_run_plans_an_added_replica_in_the_new_pool() {
    let mut lab = two_pools(3, 1);
    let Command::RegisterStore(second) = store(5, 2) else {
        unreachable!()
    };
    lab.send(Command::RegisterStore(NewStore {
        size_bytes: 1 << 30,
        pool: "hdd".parse().unwrap(),
        ..second
    }));
    lab.send(Command::CreateVolume(NewVolume {
        size_bytes: 16 << 30,
        replicas: 1,
        stride: Some(1),
        server: "s1".into(),
        ..volume("v")
    }));
    lab.step();
    let added = |lab: &RunningCluster, pool: &str| {
        let copies = Replication {
            replicas: 2,
            volume: VOL,
            domain: Domain::Server,
            stride: 0,
        };
        let pool = Some(pool.parse().unwrap());
        let moves = lab
            .view()
            .moves_in_pool(&BTreeSet::new(), false, Some(copies), pool);
        let mut moves = moves.unwrap().into_iter();
        moves.find(|m| m.from == FREE_SLOT.real_id()).unwrap()
    };
    assert_eq!(added(&lab, "default").stage, MoveStage::Next);
    let stuck = added(&lab, "hdd");
    assert_eq!(stuck.stage, MoveStage::Stuck);
    assert!(stuck.note.contains("pool hdd"), "{}", stuck.note);

    add_hard_disk(&mut lab.it, 6, 3);
    lab.step();
    assert_eq!(added(&lab, "hdd").to, Some(StoreId(6)));
}
