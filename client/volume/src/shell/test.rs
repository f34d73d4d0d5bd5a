//! Tests of the replication client's IO layer (the shell) against this project's NVMe/TCP target, over the simulated
//! network.

mod address_changes;
mod cluster;
mod fairness;
mod pauses;
mod retained_buffers;
mod scale;
mod security;
mod switchover;
mod waiting_writes;

use crate::api::{HostOp, VolumeEvent};
use crate::core::StoreState;
use cluster::{Cluster, SECOND_NS, VOLUME, range};
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::BTreeSet;

#[test]
fn reads_and_writes_are_timed_separately() {
    let mut cluster = Cluster::attached(1);
    cluster.write(0, 8, 1);
    cluster.write(8, 8, 2);
    cluster.read(0, 8);
    let timed = *cluster.app.borrow().volumes.latencies(VOLUME).unwrap();
    let counts = [timed.reads, timed.writes, timed.flushes].map(|histogram| histogram.count());
    assert_eq!(counts, [1, 2, 0]);
    assert!((1..SECOND_NS).contains(&timed.reads.sum_ns()), "{timed:?}");
}

#[test]
fn a_write_across_shards_reaches_every_store_and_reads_back() {
    let mut cluster = Cluster::attached(1);
    cluster.write(1008, 32, 0xab);
    let before = cluster
        .app
        .borrow()
        .volumes
        .status(VOLUME)
        .unwrap()
        .counters;
    assert!(cluster.read(1008, 32).iter().all(|b| *b == 0xab));
    cluster.write(1016, 8, 0xcd);
    cluster.submit(7, HostOp::Flush);
    cluster.submit(
        8,
        HostOp::Discard {
            range: range(1010, 2),
        },
    );
    let after = cluster
        .app
        .borrow()
        .volumes
        .status(VOLUME)
        .unwrap()
        .counters;
    assert_eq!(
        after.admin_commands, before.admin_commands,
        "steady IO needs no admin command"
    );
    assert_eq!(after.metad_requests, 0);
    let got = cluster.read(1008, 16);
    let expected = [
        0xab, 0xab, 0, 0, 0xab, 0xab, 0xab, 0xab, 0xcd, 0xcd, 0xcd, 0xcd,
    ];
    for (block, fill) in expected.into_iter().enumerate() {
        assert!(
            got[block * 4096..][..4096].iter().all(|b| *b == fill),
            "block {block}"
        );
    }
    let media = cluster.media(VOLUME);
    let first = media[0].borrow().blocks.clone();
    assert_eq!(first.len(), 32);
    assert!(media.iter().all(|m| m.borrow().blocks == first));
}

#[test]
fn a_killed_store_is_removed_and_receives_only_the_blocks_it_missed() {
    let mut cluster = Cluster::attached(2);
    (0..20).for_each(|i| cluster.write(i * 64, 16, 1));
    let node = cluster.servers[1];
    cluster.submit(5, HostOp::Flush);
    cluster.world.crash(node);
    (0..5).for_each(|i| cluster.write(i * 64, 16, 2));
    let status = cluster.app.borrow().volumes.status(VOLUME).unwrap();
    assert_eq!(status.isr, BTreeSet::from([ReplicaId(10), ReplicaId(12)]));
    assert_eq!(status.stores[&ReplicaId(11)].state, StoreState::Out);
    cluster.boot_server(1);
    let event = cluster.wait(|e| matches!(e, VolumeEvent::Resilvered { .. }));
    let VolumeEvent::Resilvered { record, .. } = event else {
        unreachable!()
    };
    assert_eq!(
        (record.store, record.bytes_missed),
        (ReplicaId(11), 5 * 16 * 4096)
    );
    assert_eq!(record.bytes_moved, record.bytes_missed);
    let media = cluster.media(VOLUME);
    let first = media[0].borrow().blocks.clone();
    assert!(media.iter().all(|m| m.borrow().blocks == first));
}

#[test]
fn volumes_that_share_associations_do_not_mix_when_a_store_restarts_under_all_of_them() {
    const VOLUMES: u8 = 6;
    let mut cluster = Cluster::with_volumes(6, VOLUMES);
    let volumes = cluster.volumes();
    // Every volume writes the same blocks with its own bytes while the store dies.
    let node = cluster.servers[1];
    for round in 0..2_u8 {
        if round == 1 {
            cluster.world.crash(node);
        }
        for (n, volume) in (0..).zip(&volumes) {
            let op = cluster.write_op(1020, 8, 10 * (round + 1) + n);
            cluster.begin(*volume, u64::from(n), op);
        }
        let last = u64::from(VOLUMES) - 1;
        let mut left: BTreeSet<u64> = (0..=last).collect();
        while !left.is_empty() {
            let event = cluster.wait(|e| matches!(e, VolumeEvent::HostDone { .. }));
            let VolumeEvent::HostDone { id, result, .. } = event else {
                unreachable!()
            };
            assert_eq!(result, Ok(()));
            assert!(left.remove(&id), "{id} ended twice");
        }
    }
    cluster.boot_server(1);
    let mut out: BTreeSet<VolumeId> = volumes.iter().copied().collect();
    while !out.is_empty() {
        let event = cluster.wait(|e| matches!(e, VolumeEvent::Resilvered { .. }));
        let VolumeEvent::Resilvered { volume, record } = event else {
            unreachable!()
        };
        assert_eq!(record.bytes_moved, 8 * 4096, "{volume}");
        assert!(out.remove(&volume), "{volume} twice");
    }
    for (n, volume) in (0..).zip(&volumes) {
        for medium in cluster.media(*volume) {
            let medium = medium.borrow();
            assert_eq!(medium.blocks.len(), 8);
            let own = |bytes: &Vec<u8>| bytes.iter().all(|b| *b == 20 + n);
            assert!(medium.blocks.values().all(own), "{volume}");
        }
    }
}

#[test]
fn write_intent_bits_are_read_page_by_page_until_none_are_left() {
    let mut cluster = Cluster::attached(5);
    [0, 1024, 3072]
        .iter()
        .for_each(|start| cluster.write(*start, 1, 1));
    cluster.submit(5, HostOp::Flush);
    let node = cluster.servers[1];
    cluster.world.crash(node);
    cluster.write(0, 1, 2);
    cluster.boot_server(1);
    cluster.wait(|e| matches!(e, VolumeEvent::Resilvered { .. }));
    assert_eq!(cluster.media(VOLUME)[0].borrow().marks_asked, [0, 1, 3]);
    let target = cluster.media(VOLUME)[1].borrow();
    let added: Vec<u32> = target.marks_added.iter().map(|r| r.0).collect();
    assert_eq!(added, [0, 1, 3], "the target inherits every page");
}

#[test]
fn reads_fail_over_at_once_when_their_store_is_killed() {
    let mut cluster = Cluster::attached(3);
    cluster.write(0, 32, 9);
    for node in cluster.servers.clone().into_iter().take(2) {
        cluster.world.crash(node);
        for _ in 0..4 {
            assert!(cluster.read(0, 32).iter().all(|b| *b == 9));
        }
        cluster.write(40, 1, 1);
    }
}

#[test]
fn a_detached_volume_leaves_nothing_behind() {
    let mut cluster = Cluster::attached(4);
    cluster.write(0, 1, 1);
    let app = cluster.app.clone();
    let client = cluster.client;
    cluster.world.on(client, |io| {
        assert!(app.borrow_mut().volumes.detach(io, VOLUME))
    });
    cluster.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
    let idle = cluster
        .world
        .run_to(SECOND_NS, |_| app.borrow().volumes.is_idle());
    assert!(idle, "associations are gone too");
    let in_use = cluster.world.on(client, |io| io.arena().in_use_bytes());
    assert_eq!(in_use, 0);
}

#[test]
fn an_ended_attachment_fails_only_when_a_request_has_stalled() {
    let mut cluster = Cluster::attached(1);
    let is_serving_after_check = |cluster: &mut Cluster| {
        cluster.world.run_for(6 * SECOND_NS);
        let (app, client) = (cluster.app.clone(), cluster.client);
        cluster.world.on(client, |io| {
            app.borrow_mut()
                .volumes
                .fence_if_stalled(io, VOLUME, 10_000);
        });
        app.borrow().volumes.status(VOLUME).unwrap().serving
    };
    assert!(is_serving_after_check(&mut cluster), "it is idle");
    for node in cluster.servers.clone() {
        cluster.world.crash(node);
    }
    let op = cluster.write_op(0, 1, 1);
    cluster.begin(VOLUME, 1, op);
    assert!(is_serving_after_check(&mut cluster), "the write is recent");
    assert!(!is_serving_after_check(&mut cluster));
    cluster.wait(|e| {
        matches!(
            e,
            VolumeEvent::HostDone {
                id: 1,
                result: Err(_),
                ..
            }
        )
    });
}

#[test]
fn the_detach_of_an_ended_attachment_times_out_if_its_flush_stalls() {
    let mut cluster = Cluster::attached(1);
    let (app, client) = (cluster.app.clone(), cluster.client);
    cluster.world.run_for(11 * SECOND_NS); // the time before the detach does not count
    cluster.write(0, 1, 1);
    for node in cluster.servers.clone() {
        cluster.world.crash(node);
    }
    cluster.world.on(client, |io| {
        assert!(app.borrow_mut().volumes.detach(io, VOLUME));
    });
    for _ in 0..2 {
        cluster.world.run_for(6 * SECOND_NS);
        assert!(
            app.borrow().volumes.status(VOLUME).is_some(),
            "the flush still waits"
        );
        cluster.world.on(client, |io| {
            app.borrow_mut()
                .volumes
                .fence_if_stalled(io, VOLUME, 10_000);
        });
    }
    cluster.wait(|e| matches!(e, VolumeEvent::Failed { .. }));
    cluster.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
}
