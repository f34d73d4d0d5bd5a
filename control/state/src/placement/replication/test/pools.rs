//! Tests that replicas stay in their volume's pool and follow a change of pool, and tests `--stride max` and `--server`.

use super::{cloned, copies, settle, settle_for};
use crate::fixtures::{TestCluster, VOL, s3_replica, store, stores, volume};
use crate::limits::STRIDE_WIDEST;
use crate::placement::moves::{MoveStatus, PlanInput, moves};
use crate::{Command, Domain, NewVolume, Origin, Pool, RefusalCode, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, StoreId, VolumeId};

fn pool(name: &str) -> Pool {
    name.parse().unwrap()
}

/// Gives each server a store in the default pool, and then each of `hdd_servers` one in the pool `hdd`.
fn cluster(servers: u32, hdd_servers: &[u32]) -> TestCluster {
    let mut it = TestCluster::with_servers(servers);
    for (number, server) in (servers + 1..).zip(hdd_servers) {
        it.run(store(number, *server));
        it.set_store_pool(number, "hdd");
    }
    it
}

fn in_hdd() -> NewVolume {
    NewVolume {
        pool: pool("hdd"),
        ..volume("v")
    }
}

fn create(it: &mut TestCluster, new: NewVolume) {
    let id = new.id;
    assert_eq!(it.run(Command::CreateVolume(new)), Reply::Volume(id));
    it.confirm_all();
}

fn set_pool(volume: VolumeId, name: &str) -> Command {
    let change = VolumeChange::Pool(pool(name));
    Command::ChangeVolume { volume, change }
}

#[track_caller]
fn assert_refused(it: &mut TestCluster, command: Command, code: RefusalCode, words: &str) {
    assert_eq!(it.refused(command.clone()), code);
    let reply = format!("{:?}", it.run(command));
    assert!(reply.contains(words), "{reply}");
}

#[track_caller]
fn assert_all_in(it: &TestCluster, name: &str) {
    for volume in it.state.volumes.values() {
        assert_eq!((volume.pool.name(), volume.changing_pool), (name, false));
        assert_eq!(it.state.stores_outside_pool(volume), stores(&[]));
    }
}

#[test]
fn a_new_volume_uses_only_its_pool() {
    let mut it = cluster(3, &[1, 2]);
    let unknown = NewVolume {
        pool: pool("hd"),
        ..in_hdd()
    };
    let large = NewVolume {
        replicas: 2,
        size_bytes: 200 << 30,
        ..in_hdd()
    };
    let with_s3 = NewVolume {
        replicas: 2,
        s3_replica: "site".into(),
        ..in_hdd()
    };
    for (new, code, words) in [
        (unknown, RefusalCode::NotFound, "default, hdd"),
        (in_hdd(), RefusalCode::TooFewServers, "pool hdd"),
        (large, RefusalCode::NoRoom, "pool hdd"),
        (with_s3, RefusalCode::LastReplica, "pool hdd"),
    ] {
        assert_refused(&mut it, Command::CreateVolume(new), code, words);
    }
    create(
        &mut it,
        NewVolume {
            replicas: 2,
            ..in_hdd()
        },
    );
    assert_all_in(&it, "hdd");
    assert_refused(
        &mut it,
        copies(3, Domain::Server),
        RefusalCode::TooFewServers,
        "pool hdd",
    );
}

#[test]
fn a_volume_starts_degraded_rather_than_in_another_pool() {
    let mut it = cluster(3, &[1, 2, 3]);
    create(
        &mut it,
        NewVolume {
            allow_degraded: true,
            offline: stores(&[6]),
            ..in_hdd()
        },
    );
    assert_all_in(&it, "hdd");
    assert_eq!(it.state.volumes[&VOL].isr.len(), 2);
}

#[test]
fn a_host_keeps_slow_replicas_while_its_volume_changes_pool() {
    let mut it = cluster(3, &[1, 2, 3]);
    create(&mut it, volume("v"));
    it.attach(1);
    let keeps = |it: &TestCluster| {
        crate::desired_state::attachments_of_host(&it.state, crate::HostId(1))[0].keep_slow_replicas
    };
    assert!(!keeps(&it));
    it.run(set_pool(VOL, "hdd"));
    assert!(keeps(&it));
}

#[test]
fn a_replacement_never_leaves_the_pool() {
    let mut it = cluster(3, &[1, 2, 3]);
    create(&mut it, in_hdd());
    let input = PlanInput {
        to_drain: stores(&[6]),
        ..PlanInput::default()
    };
    let step = moves(&it.state, &input).remove(0).step;
    assert!(
        matches!(&step, MoveStatus::Stuck(refusal) if refusal.sentence.contains("pool hdd")),
        "{step:?}"
    );
    let change = VolumeChange::Move {
        from: ReplicaId(6),
        to: ReplicaId(3),
    };
    assert_refused(
        &mut it,
        Command::ChangeVolume {
            volume: VOL,
            change,
        },
        RefusalCode::Invalid,
        "pool hdd",
    );
    it.set_store_pool(3, "hdd");
    assert_eq!(
        moves(&it.state, &input)[0].step,
        MoveStatus::Next(ReplicaId(3))
    );
}

#[test]
fn a_store_in_a_new_pool_keeps_its_replicas_until_the_operator_moves_them() {
    let mut it = cluster(3, &[]);
    create(
        &mut it,
        NewVolume {
            size_bytes: 32 << 30,
            ..volume("v")
        },
    );
    it.run(store(4, 3));
    it.set_store_pool(3, "typo");
    let input = PlanInput {
        rebalance: true,
        ..PlanInput::default()
    };
    assert_eq!(moves(&it.state, &input), []);
    assert_eq!(it.run(set_pool(VOL, "default")), Reply::Done);
    let mut corrected = it.clone();
    corrected.set_store_pool(3, "default");
    assert_all_in(&corrected, "default");
    assert_eq!(settle(&mut it), 1);
    assert_all_in(&it, "default");
}

/// With four or five servers, the three stores of the new pool can take some replicas only in pieces.
#[test]
fn a_volume_and_its_clone_change_their_pool_without_losing_a_failure_domain() {
    for servers in 3..=6 {
        let mut it = cluster(servers, &[1, 2, 3]);
        create(
            &mut it,
            NewVolume {
                iops_max: 500,
                ..volume("v")
            },
        );
        let clone = cloned(&mut it);
        assert_eq!(it.state.volumes[&clone].iops_max, 500);
        assert_refused(
            &mut it,
            set_pool(clone, "hdd"),
            RefusalCode::StillUsed,
            "clone",
        );
        assert_eq!(it.run(set_pool(VOL, "hdd")), Reply::Done);
        settle(&mut it);
        assert_all_in(&it, "hdd");
    }
}

#[test]
fn a_replica_in_the_old_pool_occupies_its_failure_domain() {
    let mut it = cluster(3, &[1, 2, 3]);
    it.ready_volume();
    it.run(set_pool(VOL, "hdd"));
    let change = VolumeChange::Move {
        from: ReplicaId(1),
        to: ReplicaId(5),
    };
    assert_refused(
        &mut it,
        Command::ChangeVolume {
            volume: VOL,
            change,
        },
        RefusalCode::Invalid,
        "failure domain",
    );
}

#[test]
fn a_change_of_pool_can_be_reversed_at_any_step() {
    let mut it = cluster(3, &[1, 2, 3]);
    it.ready_volume();
    cloned(&mut it);
    it.run(set_pool(VOL, "hdd"));
    for _ in 0..30 {
        let mut reversed = it.clone();
        assert_eq!(reversed.run(set_pool(VOL, "default")), Reply::Done);
        settle(&mut reversed);
        assert_all_in(&reversed, "default");
        settle_for(&mut it, 1);
    }
    assert_all_in(&it, "hdd");
}

#[test]
fn an_s3_slice_is_in_the_pool_of_its_volume() {
    let mut it = cluster(2, &[1, 2]);
    create(&mut it, s3_replica::new_volume());
    it.back_up(VOL);
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL), (vec![1], vec![2]));
    assert_eq!(it.run(set_pool(VOL, "hdd")), Reply::Done);
    it.settle(&PlanInput::default());
    assert_eq!(it.disks_of(VOL), (vec![3], vec![4]));
    assert_all_in(&it, "hdd");
}

#[test]
fn a_change_to_a_pool_that_cannot_hold_the_volume_is_refused() {
    let mut it = cluster(3, &[1, 2]);
    let size_bytes = 100 << 30;
    create(
        &mut it,
        NewVolume {
            size_bytes,
            ..volume("v")
        },
    );
    assert_refused(&mut it, set_pool(VOL, "hd"), RefusalCode::NotFound, "hdd");
    assert_refused(
        &mut it,
        set_pool(VOL, "hdd"),
        RefusalCode::TooFewServers,
        "pool hdd",
    );
    it.run(store(6, 3));
    it.set_store_pool(6, "hdd");
    create(
        &mut it,
        NewVolume {
            id: VolumeId([1; 16]),
            name: "w".into(),
            size_bytes,
            ..in_hdd()
        },
    );
    assert_refused(
        &mut it,
        set_pool(VOL, "hdd"),
        RefusalCode::NoRoom,
        "pool hdd",
    );
}

#[test]
fn the_empty_stores_of_another_pool_do_not_stop_a_rebalance() {
    let mut it = cluster(1, &[1; 9]);
    for n in 1..=2 {
        let new = NewVolume::new(VolumeId([n; 16]), format!("v{n}"), 16 << 30);
        create(&mut it, NewVolume { replicas: 1, ..new });
    }
    it.run(store(11, 1));
    let input = PlanInput {
        rebalance: true,
        ..PlanInput::default()
    };
    let steps: Vec<_> = moves(&it.state, &input)
        .into_iter()
        .map(|m| m.step)
        .collect();
    assert_eq!(steps, [MoveStatus::Next(ReplicaId(11))]);
}

#[test]
fn the_widest_stride_depends_on_the_pool() {
    for (disks, expected) in [(1, 3), (2, 6), (4, 12), (5, 12)] {
        let mut it = cluster(3, &[1, 2, 3].repeat(disks));
        let mut widened = it.clone();
        create(
            &mut it,
            NewVolume {
                stride: Some(STRIDE_WIDEST),
                ..in_hdd()
            },
        );
        create(&mut widened, in_hdd());
        let change = VolumeChange::Replication {
            replicas: 3,
            domain: Domain::Server,
            stride: STRIDE_WIDEST,
        };
        let command = Command::ChangeVolume {
            volume: VOL,
            change,
        };
        assert_eq!(command.required_level(), Level(14));
        assert_eq!(widened.run(command), Reply::Done);
        assert_eq!(
            [it, widened].map(|it| it.state.volumes[&VOL].map.stride()),
            [expected; 2]
        );
    }
}

/// Clones `VOL` until the stores are full, and returns the clones' share of what the cluster can provision.
fn percent_filled_by_clones(mut it: TestCluster) -> u64 {
    cloned(&mut it);
    let clone = |n: u8| Command::CreateClone {
        id: VolumeId([n; 16]),
        name: format!("c{n}"),
        origin: Origin {
            volume: VOL,
            generation: Generation(1),
        },
        avoid: stores(&[]),
    };
    let refused = (100..200).find(|n| matches!(it.run(clone(*n)), Reply::Refused(_)));
    assert_eq!(it.refused(clone(refused.unwrap())), RefusalCode::NoRoom);
    let state = &it.state;
    let of_clones = state.slices.values().filter(|slice| slice.volume != VOL);
    let provisioned: u64 = of_clones.map(|slice| slice.provisioned_bytes).sum();
    let limits = state
        .stores
        .values()
        .map(|store| state.provisionable_bytes(store.size_bytes));
    provisioned * 100 / limits.sum::<u64>()
}

#[test]
fn the_clones_of_a_template_with_the_widest_stride_fill_three_servers_with_four_stores_each() {
    let template = |stride| {
        let mut it = TestCluster::with_servers(3);
        for number in 4..=12 {
            it.run(store(number, number % 3 + 1));
        }
        create(
            &mut it,
            NewVolume {
                size_bytes: 20 << 30,
                stride,
                ..volume("v")
            },
        );
        it
    };
    let mut widened = template(None);
    let change = VolumeChange::Replication {
        replicas: 3,
        domain: Domain::Server,
        stride: STRIDE_WIDEST,
    };
    assert_eq!(
        widened.run(Command::ChangeVolume {
            volume: VOL,
            change
        }),
        Reply::Done
    );
    settle(&mut widened);
    let percent = [
        template(Some(3)),
        template(Some(STRIDE_WIDEST)),
        widened,
        template(None),
    ]
    .map(percent_filled_by_clones);
    assert!(
        percent[0] <= 25 && percent[1..].iter().all(|it| *it >= 80),
        "{percent:?}"
    );
}

#[test]
fn a_clone_that_does_not_fit_suggests_a_wider_stride() {
    let mut it = cluster(3, &[1, 2, 3, 1, 2, 3]);
    create(
        &mut it,
        NewVolume {
            size_bytes: 64 << 30,
            stride: Some(3),
            ..in_hdd()
        },
    );
    cloned(&mut it);
    assert_all_in(&it, "hdd");
    let clone = Command::CreateClone {
        id: VolumeId([99; 16]),
        name: "second".into(),
        origin: Origin {
            volume: VOL,
            generation: Generation(1),
        },
        avoid: stores(&[]),
    };
    assert_refused(
        &mut it,
        clone,
        RefusalCode::NoRoom,
        "volume set v --stride auto",
    );
}

#[test]
fn a_volume_for_one_server_is_placed_there_or_refused() {
    let mut it = cluster(3, &[1, 2]);
    let on = |server: &str, replicas| NewVolume {
        server: server.into(),
        replicas,
        ..in_hdd()
    };
    let full = NewVolume {
        avoid: stores(&[5]),
        ..on("s2", 1)
    };
    for (new, code) in [
        (on("s2", 2), RefusalCode::Invalid),
        (on("s9", 1), RefusalCode::NotFound),
        (on("s3", 1), RefusalCode::NoRoom),
        (full, RefusalCode::NoRoom),
    ] {
        assert_eq!(it.refused(Command::CreateVolume(new)), code);
    }
    create(&mut it, on("s2", 1));
    assert_eq!(it.disks_of(VOL).0, [5]);
}

#[test]
fn most_stores_determine_the_pool_of_a_recovered_volume() {
    let state = cluster(2, &[1, 2]).state;
    assert_eq!(state.pool_of_most([1, 3, 4].map(StoreId)), pool("hdd"));
    assert_eq!(state.pool_of_most([3, 1].map(StoreId)), pool("default"));
}

#[test]
fn a_restored_metad_confirms_no_pool_before_the_verification() {
    let mut it = cluster(3, &[1, 2, 3]);
    create(&mut it, in_hdd());
    it.restore(2);
    for name in ["hdd", "default"] {
        assert_refused(
            &mut it,
            set_pool(VOL, name),
            RefusalCode::NotReady,
            "not verified",
        );
    }
}
