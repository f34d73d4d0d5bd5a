//! Tests that a client that misbehaves, stalls or disappears harms neither other clients nor its own later writes.

use super::client::*;
use super::rig::{Rig, SECOND_NS};
use crate::Transport;
use reactor::{Arena, ArenaConfig};

#[test]
fn malformed_input_closes_that_connection_only() {
    let mut rig = Rig::new();
    let good = rig.open("disk", true);
    let after_hello = |bytes: &[u8]| [&hello("disk", true), bytes].concat();
    for bytes in [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![0, 0, 0, 0],
        [&CLIENT_FLAGS[..], &[0; 16]].concat(),
        [&CLIENT_FLAGS[..], &option(7, &[0; 4097])].concat(),
        [&CLIENT_FLAGS[..], &option(1, b"missing")].concat(),
        after_hello(&[0; 28]),
        after_hello(&request(WRITE, 0, 1, 0, (32 << 20) + 512)),
    ] {
        let bad = rig.greet(Transport::Unix);
        rig.send(bad, &bytes);
        rig.run();
        assert!(rig.is_closed(bad), "{bytes:?}");
        assert_eq!(rig.call(good, &write(1, 0, &[1; 512])).error, 0);
    }
    rig.finish();
}

#[test]
fn clients_that_read_no_replies_leave_buffers_to_other_exports_and_are_closed() {
    let mut rig = Rig::new();
    let stalled: Vec<usize> = (0..16).map(|_| rig.open("disk", true)).collect();
    let good = rig.open("other", true);
    let idle_bytes = rig.io.arena.in_use_bytes();
    for &socket in &stalled {
        rig.io.sockets[socket].is_stalled = true;
        (0..100).for_each(|cookie| rig.send(socket, &request(READ, 0, cookie, 0, 1 << 20)));
    }
    rig.serve();
    assert_eq!(
        rig.io.arena.in_use_bytes() - idle_bytes,
        8 << 20,
        "a quarter of the large buffers"
    );
    assert_eq!(
        rig.call(good, &request(READ, 0, 1, 0, 32 << 20)).data.len(),
        32 << 20
    );
    rig.sleep(29 * SECOND_NS);
    assert!(!stalled.iter().any(|socket| rig.is_closed(*socket)));
    rig.sleep(SECOND_NS);
    assert!(stalled.iter().any(|socket| rig.is_closed(*socket)) && !rig.is_closed(good));
    rig.finish();
}

#[test]
fn unread_replies_without_payload_stop_the_reading_of_requests() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", false);
    rig.io.sockets[socket].is_stalled = true;
    rig.send(socket, &request(99, 0, 1, 0, 0).repeat(50_000));
    rig.serve();
    assert!(rig.io.sockets[socket].to_server.len() > 28 * 40_000);
    rig.io.sockets[socket].is_stalled = false;
    rig.serve();
    assert_eq!(rig.replies(socket, |_| None).len(), 50_000);
}

#[test]
fn an_unfinished_write_is_dropped_after_30_s_and_a_slow_backend_is_waited_for() {
    let mut rig = Rig::new();
    let (unfinished, waiting) = (rig.open("disk", true), rig.open("disk", true));
    rig.sleep(100 * SECOND_NS);
    rig.send(unfinished, &write(1, 0, &[1; 1024])[..600]);
    rig.send(waiting, &write(1, 4096, &vec![2; 8 << 20]));
    rig.run();
    rig.sleep(29 * SECOND_NS);
    assert!(!rig.is_closed(unfinished));
    rig.sleep(3600 * SECOND_NS);
    assert!(rig.is_closed(unfinished) && !rig.is_closed(waiting));
    rig.serve();
    assert_eq!(rig.replies(waiting, |_| None)[0].error, 0);
    assert!(!rig.memory.sectors.contains_key(&0));
}

/// The old connection has requests at the backend, and more in its socket. The server has not seen the end of the
/// stream.
#[test]
fn a_write_of_a_closed_connection_never_lands_after_a_write_of_the_next() {
    for name in ["disk", "remote"] {
        let mut rig = Rig::new();
        let old = rig.open(name, true);
        (0..300).for_each(|cookie| rig.send(old, &write(cookie, 0, &[1; 4096])));
        rig.run();
        rig.io.sockets[old].client_closed = true;
        let new = rig.open(name, true);
        rig.send(new, &write(1, 0, &[2; 4096]));
        rig.run();
        while let Some(newest) = rig.memory.pending.len().checked_sub(1) {
            rig.complete(newest, Ok(()));
            rig.run();
        }
        assert_eq!(rig.replies(new, |_| None).len(), 1);
        assert_eq!(rig.memory.sectors[&0], [2; 512]);
        rig.finish();
    }
}

/// Linux does this after a timeout: it closes one connection, and repeats the requests on another one that is open.
#[test]
fn a_waiting_write_of_a_closed_connection_never_lands_after_its_retry() {
    let mut rig = Rig::new();
    let [hog, second_hog, old, other] = [true; 4].map(|structured| rig.open("disk", structured));
    for socket in [hog, second_hog] {
        rig.send(socket, &request(READ, 0, 1, 1 << 20, 4 << 20));
    }
    rig.run();
    rig.send(
        old,
        &[write(1, 0, &[1; 128 << 10]), write(2, 0, &[1; 4096])].concat(),
    );
    rig.run();
    rig.io.sockets[old].client_closed = true;
    rig.send(other, &write(1, 0, &[2; 4096]));
    rig.run();
    rig.serve();
    assert_eq!(rig.memory.sectors[&0], [2; 512]);
    rig.finish();
}

#[test]
fn an_export_gets_a_buffer_even_if_stalled_exports_have_used_up_the_share() {
    let mut rig = Rig::with(Arena::new(&ArenaConfig::of([8, 16, 4])).unwrap());
    for name in ["disk", "large"] {
        let socket = rig.open(name, true);
        rig.io.sockets[socket].is_stalled = true;
        rig.send(socket, &request(READ, 0, 1, 0, 4 << 20));
        rig.serve();
    }
    let good = rig.open("other", true);
    assert_eq!(
        rig.call(good, &request(READ, 0, 1, 0, 1 << 20)).data.len(),
        1 << 20
    );
}

#[test]
fn silent_tcp_peers_do_not_lock_out_clients() {
    // The limit is 256 connections with the first arena, and 16 with the second.
    for (slots, limit) in [([8, 1024, 8], 256), ([8, 64, 8], 16)] {
        let mut rig = Rig::with(Arena::new(&ArenaConfig::of(slots)).unwrap());
        let established = rig.open("disk", true);
        let oldest = rig.greet(Transport::Tcp);
        rig.sleep(SECOND_NS);
        let silent: Vec<usize> = (2..limit).map(|_| rig.greet(Transport::Tcp)).collect();
        rig.sleep(SECOND_NS);
        let local = rig.open("other", true);
        assert!(rig.is_closed(oldest) && !silent.iter().any(|socket| rig.is_closed(*socket)));
        (0..2 * limit).for_each(|_| _ = rig.dial(Transport::Tcp));
        rig.run();
        let remote = rig.open("remote", true);
        for socket in [established, local, remote] {
            assert_eq!(rig.call(socket, &write(1, 0, &[1; 512])).error, 0);
        }
        let open = rig.io.sockets[2..].iter().filter(|s| !s.server_closed);
        assert_eq!(open.count(), limit);
        rig.finish();
    }
}
