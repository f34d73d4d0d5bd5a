//! Tests of how long IO pauses, in simulated time, when a server freezes or announces its stop.

use super::cluster::{Cluster, SECOND_NS, VOLUME, range};
use crate::api::{HostBuffer, HostOp, VolumeEvent};
use crate::core::TraceEvent;

const MS: u64 = SECOND_NS / 1_000;

#[test]
fn reads_move_from_a_frozen_server_whose_late_answers_are_discarded() {
    const READS: u8 = 200;
    let mut cluster = Cluster::attached(1);
    (0..READS).for_each(|n| cluster.write(n.into(), 1, n));
    cluster.world.suspend(cluster.servers[0]);
    cluster.world.suspend(cluster.servers[1]);
    let began_ns = cluster.world.now_ns();
    for id in 0..READS.into() {
        let into = cluster
            .world
            .on(cluster.client, |io| io.arena().take(4096).unwrap());
        cluster.begin(
            VOLUME,
            id,
            HostOp::Read {
                range: range(id, 1),
                into,
            },
        );
    }
    for _ in 0..READS {
        let done = cluster.wait(|event| matches!(event, VolumeEvent::HostDone { .. }));
        let VolumeEvent::HostDone {
            id,
            result: Ok(()),
            buffer: HostBuffer::Read(data),
            ..
        } = done
        else {
            panic!("{done:?}")
        };
        assert!(data.bytes().iter().all(|byte| u64::from(*byte) == id));
    }
    assert!(cluster.world.now_ns() - began_ns < 200 * MS);
    cluster.world.resume(cluster.servers[0]);
    cluster.world.resume(cluster.servers[1]);
    cluster.write(0, 1, 255);
    let counters = cluster
        .app
        .borrow()
        .volumes
        .status(VOLUME)
        .unwrap()
        .counters;
    assert!(
        counters.reads_repeated > 100 && counters.read_failovers == 0,
        "{counters:?}"
    );
    assert_eq!(cluster.breaks, [].into());
}

#[test]
fn a_stopping_server_serves_until_every_volume_has_removed_it() {
    let mut cluster = Cluster::with_volumes(2, 2);
    let (node, server) = (cluster.servers[1], cluster.server_apps.remove(&1).unwrap());
    cluster.write(0, 1, 1);
    cluster
        .world
        .on(node, |io| server.borrow_mut().target.announce_stop(io));
    // metad answers only while the test waits for an event.
    for _ in 0..2 {
        cluster.world.run_for(100 * MS);
        assert!(server.borrow().target.awaits_hosts());
        cluster.wait(|event| matches!(event, VolumeEvent::AskMetad(_)));
    }
    let began_ns = cluster.world.now_ns();
    cluster.wait(|event| {
        matches!(
            event,
            VolumeEvent::Transition {
                what: TraceEvent::Learn { .. },
                ..
            }
        )
    });
    assert!(
        cluster
            .world
            .run_to(SECOND_NS, |_| !server.borrow().target.awaits_hosts())
    );
    cluster
        .world
        .on(node, |io| server.borrow_mut().target.stop(io));
    cluster.write(0, 1, 2);
    assert!(cluster.world.now_ns() - began_ns < 50 * MS);
}
