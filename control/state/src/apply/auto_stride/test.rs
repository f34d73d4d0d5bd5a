//! Tests that creation, growth and cloning widen an automatic stride, and leave a chosen one alone.

use crate::fixtures::{TestCluster, VOL, requests, store, volume};
use crate::{Command, Domain, NewVolume, Origin, RefusalCode, Reply, StrideMode, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, VolumeId};
use std::collections::BTreeSet;

/// Builds a cluster whose servers have this many stores of 64 GiB each.
fn cluster(level: Level, servers: u32, stores: u32) -> TestCluster {
    let mut it = TestCluster::at_level(level, servers);
    for number in servers..servers * stores {
        it.run(store(number + 1, number % servers + 1));
    }
    it
}

fn create(it: &mut TestCluster, gib: u64, stride: Option<u16>) -> Reply {
    let reply = it.run(Command::CreateVolume(NewVolume {
        size_bytes: gib << 30,
        stride,
        ..volume("v")
    }));
    it.confirm_all();
    reply
}

fn grow(gib: u64) -> Command {
    Command::GrowVolume {
        volume: VOL,
        size_bytes: gib << 30,
    }
}

const fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume {
        volume: VOL,
        change,
    }
}

fn mode(it: &TestCluster) -> StrideMode {
    it.state.volumes[&VOL].stride_mode
}

#[test]
fn a_new_volume_gets_the_narrowest_stride_on_which_it_can_be_written_in_full() {
    for (gib, stride) in [(54, 3), (55, 6), (108, 6), (110, 12), (600, 12)] {
        let mut it = cluster(Level::NEWEST, 3, 4);
        assert_eq!(create(&mut it, gib, None), Reply::Volume(VOL));
        assert_eq!(it.state.volumes[&VOL].map.stride(), stride, "{gib} GiB");
        let widened = it
            .state
            .events
            .iter()
            .any(|event| event.text.contains("instead of 3"));
        assert_eq!(widened, stride > 3);
    }
    let mut it = cluster(Level(14), 3, 4);
    create(&mut it, 110, None);
    assert_eq!(
        (it.state.volumes[&VOL].map.stride(), mode(&it)),
        (3, StrideMode::Chosen)
    );
}

#[test]
fn a_new_volume_takes_more_disks_before_it_takes_more_servers() {
    let mut it = cluster(Level::NEWEST, 12, 2);
    create(&mut it, 200, None);
    let stores = it.state.volumes[&VOL].map.slots();
    let servers: BTreeSet<_> = stores
        .map(|(_, store)| it.state.stores[&store.real_id()].server)
        .collect();
    assert_eq!(
        (it.state.volumes[&VOL].map.stride(), servers.len()),
        (12, 6)
    );
    let text = &it
        .state
        .events
        .iter()
        .find(|it| it.text.contains("instead of"))
        .unwrap()
        .text;
    assert!(
        text.ends_with("if 3 of the 12 failure domains fail for good stays at 2.73 %"),
        "{text}"
    );
}

#[test]
fn a_growth_beyond_the_overcommit_limit_is_judged_by_the_widened_volume() {
    let mut it = cluster(Level::NEWEST, 3, 4);
    create(&mut it, 10, None);
    assert_eq!(
        (it.run(grow(50)), mode(&it)),
        (Reply::Done, StrideMode::Auto)
    );
    assert_eq!(it.refused(grow(700)), RefusalCode::NoRoom);
    assert_eq!(
        (it.run(grow(600)), mode(&it)),
        (Reply::Done, StrideMode::WideningDue)
    );
}

#[test]
fn a_chosen_stride_is_kept_until_the_operator_makes_it_automatic() {
    let mut it = cluster(Level::NEWEST, 3, 4);
    create(&mut it, 100, Some(3));
    let Reply::Refused(refusal) = it.run(grow(200)) else {
        panic!("it fits on no store")
    };
    assert!(
        refusal
            .remedy
            .contains("`ubsctl volume set v --stride auto`"),
        "{refusal}"
    );
    it.run(change(VolumeChange::AutoStride));
    assert_eq!(
        (mode(&it), it.run(grow(200))),
        (StrideMode::WideningDue, Reply::Done)
    );
    let replication = |stride| {
        change(VolumeChange::Replication {
            replicas: 3,
            domain: Domain::Server,
            stride,
        })
    };
    it.run(replication(0));
    assert_eq!(mode(&it), StrideMode::WideningDue);
    it.run(replication(3));
    assert_eq!(mode(&it), StrideMode::Chosen);
    it.run(replication(crate::limits::STRIDE_WIDEST));
    assert_eq!(mode(&it), StrideMode::Auto);
}

#[test]
fn a_fourth_store_makes_room_for_a_third_more_clones() {
    let clones = |servers_added| {
        let mut it = TestCluster::with_servers(3);
        create(&mut it, 12, None);
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "s"));
        it.run(requests::complete(VOL, epoch, 1));
        if servers_added {
            it.run(crate::fixtures::server(4));
            it.run(store(4, 4));
        }
        let made = (100..200).take_while(|n| {
            let (id, origin) = (
                VolumeId([*n; 16]),
                Origin {
                    volume: VOL,
                    generation: Generation(1),
                },
            );
            let (name, avoid) = (format!("c{n}"), BTreeSet::new());
            it.run(Command::CreateClone {
                id,
                name,
                origin,
                avoid,
            }) == Reply::Volume(id)
        });
        (made.count(), mode(&it))
    };
    assert_eq!(clones(false), (12, StrideMode::Auto));
    assert_eq!(clones(true), (16, StrideMode::WideningDue));
}
