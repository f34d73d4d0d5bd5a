//! Tests of requests that the backend makes wait before they take a buffer.

use super::client::*;
use super::rig::{Rig, SECOND_NS};
use crate::{Demand, Fault};

#[test]
fn a_request_that_waits_for_admission_holds_no_buffer_and_has_no_timeout() {
    let mut rig = Rig::new();
    let sockets: Vec<usize> = (0..4).map(|_| rig.open("disk", true)).collect();
    let idle_bytes = rig.io.arena.in_use_bytes();
    rig.memory.admitted_max = Some(0);
    for &socket in &sockets[1..] {
        (0..8).for_each(|cookie| rig.send(socket, &write(cookie, 0, &vec![1; 128 << 10])));
    }
    rig.send(sockets[0], &request(READ, 0, 1, 0, 4096));
    rig.run();
    rig.sleep(100 * SECOND_NS);
    assert_eq!(rig.io.arena.in_use_bytes(), idle_bytes);
    assert!(rig.memory.pending.is_empty() && rig.io.timers.is_empty());

    rig.memory.admitted_max = None;
    rig.sleep(1);
    rig.serve();
    assert_eq!(rig.replies(sockets[0], |_| Some((0, 4096))).len(), 1);
    for &socket in &sockets[1..] {
        assert_eq!(rig.replies(socket, |_| None).len(), 8);
    }
    rig.finish();
}

#[test]
fn the_largest_read_holds_no_buffer_between_its_parts() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", false);
    let idle_bytes = rig.io.arena.in_use_bytes();
    rig.send(socket, &request(READ, 0, 1, 512, 32 << 20));
    for parts in 1..=8 {
        rig.memory.admitted_max = Some(parts);
        rig.sleep(40 * SECOND_NS);
        rig.serve();
        assert_eq!(rig.memory.admitted, vec![Demand::Transfer(4 << 20); parts]);
        assert_eq!(rig.io.arena.in_use_bytes(), idle_bytes);
    }
    let replies = rig.replies(socket, |_| Some((512, 32 << 20)));
    assert_eq!(replies[0].data.len(), 32 << 20);
    rig.finish();
}

#[test]
fn a_request_is_admitted_once_however_it_is_received_or_split() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.io.receive_bytes = 1000;
    rig.send(socket, &write(1, 512, &vec![1; 256 << 10]));
    rig.send(socket, &request(TRIM, 0, 2, 0, 150 << 20));
    rig.send(socket, &request(FLUSH, 0, 3, 0, 0));
    rig.send(socket, &write(4, 0, &[1; 512]));
    rig.serve();
    let [large, small] = [256 << 10, 512].map(Demand::Transfer);
    assert_eq!(
        rig.memory.admitted,
        [large, Demand::Zero, Demand::Other, small]
    );
    rig.finish();
}

#[test]
fn a_write_that_waits_for_admission_is_dropped_when_its_client_reconnects() {
    let mut rig = Rig::new();
    let old = rig.open("disk", true);
    rig.memory.admitted_max = Some(0);
    rig.send(old, &write(1, 0, &[1; 512]));
    rig.run();
    rig.io.sockets[old].client_closed = true;
    let new = rig.open("disk", true);
    rig.send(new, &write(1, 0, &[2; 1024]));
    rig.run();
    assert_eq!(rig.memory.closed, [0]);

    rig.memory.admitted_max = None;
    rig.sleep(1);
    rig.serve();
    assert_eq!(rig.memory.admitted, [Demand::Transfer(1024)]);
    assert_eq!(rig.memory.sectors[&0], [2; 512]);
    rig.finish();
}

#[test]
fn a_read_that_has_waited_for_admission_can_fail_in_a_simple_reply() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", false);
    rig.memory.admitted_max = Some(0);
    rig.send(socket, &request(READ, 0, 1, 0, 256 << 10));
    rig.run();
    rig.memory.admitted_max = None;
    rig.sleep(1);
    for result in [Ok(()), Err(Fault::Io)] {
        rig.run();
        rig.complete(0, result);
    }
    rig.serve();
    assert!(!rig.is_closed(socket));
    assert_eq!(rig.replies(socket, |_| Some((0, 256 << 10)))[0].error, 5);
    rig.finish();
}
