//! Tests of writes that wait for space (rule Y5).

use super::cluster::{Cluster, SECOND_NS, VOLUME, range};
use crate::api::{HostOp, VolumeEvent};
use crate::core::HostFault;

const WAITING: u64 = 1 << 40;

/// Returns a volume whose stores are full, with block 0 written and a write to block 64 waiting.
fn with_waiting_write() -> Cluster {
    let mut cluster = Cluster::attached(1);
    cluster.write(0, 1, 1);
    set_full(&cluster, true);
    let in_use = |cluster: &mut Cluster| {
        let client = cluster.client;
        cluster.world.on(client, |io| io.arena().in_use_bytes())
    };
    let before = in_use(&mut cluster);
    let op = cluster.write_op(64, 32, 7);
    cluster.begin(VOLUME, WAITING, op);
    cluster.wait(|e| matches!(e, VolumeEvent::WaitsForSpace { id: WAITING, .. }));
    assert!(
        in_use(&mut cluster) < before + (128 << 10),
        "it holds no buffer"
    );
    cluster
}

fn set_full(cluster: &Cluster, is_full: bool) {
    for medium in cluster.media(VOLUME) {
        medium.borrow_mut().is_full = is_full;
    }
}

/// Returns the result of the waiting write, and the seconds until it came.
fn result(cluster: &mut Cluster) -> (Result<(), HostFault>, u64) {
    let began = cluster.world.now_ns();
    let event = cluster.wait(|e| matches!(e, VolumeEvent::HostDone { id: WAITING, .. }));
    let VolumeEvent::HostDone { result, .. } = event else {
        unreachable!()
    };
    (result, (cluster.world.now_ns() - began) / SECOND_NS)
}

fn assert_never_lands(cluster: &mut Cluster) {
    set_full(cluster, false);
    cluster.world.run_for(60 * SECOND_NS);
    for medium in cluster.media(VOLUME) {
        assert!(!medium.borrow().blocks.contains_key(&64));
    }
}

#[test]
fn a_waiting_write_delays_no_other_request_and_lands_when_space_returns() {
    let mut cluster = with_waiting_write();
    cluster.write(0, 1, 2);
    assert!(cluster.read(64, 32).iter().all(|byte| *byte == 0));
    cluster.submit(1, HostOp::Discard { range: range(0, 1) });
    cluster.submit(2, HostOp::Flush);
    let status = cluster.app.borrow().volumes.status(VOLUME).unwrap();
    assert_eq!((status.waiting_writes, status.isr.len()), (1, 3));
    assert!(status.stores.values().any(|store| store.full));

    set_full(&cluster, false);
    assert_eq!(result(&mut cluster), (Ok(()), 0));
    for medium in cluster.media(VOLUME) {
        assert!((64..96).all(|block| medium.borrow().blocks[&block] == [7; 4096]));
    }
}

#[test]
fn a_write_fails_when_its_wait_ends() {
    let mut cluster = with_waiting_write();
    assert_eq!(result(&mut cluster), (Err(HostFault::NoSpace), 40));
    assert_never_lands(&mut cluster);
}

#[test]
fn a_cancelled_write_fails_at_once() {
    let mut cluster = with_waiting_write();
    let (app, client) = (cluster.app.clone(), cluster.client);
    cluster.world.on(client, |io| {
        app.borrow_mut().volumes.cancel_wait(io, VOLUME, WAITING);
    });
    assert_eq!(result(&mut cluster), (Err(HostFault::NoSpace), 0));
    assert_never_lands(&mut cluster);
}

#[test]
fn a_detach_does_not_wait_for_space() {
    let mut cluster = with_waiting_write();
    let (app, client) = (cluster.app.clone(), cluster.client);
    cluster
        .world
        .on(client, |io| app.borrow_mut().volumes.detach(io, VOLUME));
    assert_eq!(result(&mut cluster), (Err(HostFault::NoSpace), 0));
    cluster.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
    assert_never_lands(&mut cluster);
}
