//! Tests of the copies and socket operations that requests cost, and of payloads that are received in place.

use super::client::*;
use super::rig::{Rig, SECOND_NS};
use crate::{Outcome, Piece, Transport};
use rustix::net::sockopt::{set_socket_send_buffer_size, socket_send_buffer_size};
use std::os::unix::net::UnixStream;

const PIECE: usize = 128 << 10;
const HEADER: usize = 28;

fn pattern(len: usize) -> Vec<u8> {
    (0_u32..).flat_map(u32::to_be_bytes).take(len).collect()
}

/// Opens a connection whose counts exclude the handshake.
fn open_counted(rig: &mut Rig) -> usize {
    let socket = rig.open("disk", true);
    rig.io.sockets[socket].receives.clear();
    rig.io.sockets[socket].sends = 0;
    socket
}

/// Returns, for each write at the backend, how many of its bytes no receive has put there.
fn copied_bytes(rig: &Rig, socket: usize) -> Vec<usize> {
    let mut copied = Vec::new();
    for (_, piece) in &rig.memory.pending {
        let Piece::Write { data, .. } = piece else {
            panic!("{piece:?}")
        };
        let (start, len) = (data.bytes().as_ptr().addr(), data.bytes().len());
        let receives = rig.io.sockets[socket].receives.iter();
        let in_place = receives.filter(|filled| (start..start + len).contains(&filled.start));
        copied.push(len - in_place.map(|filled| filled.len()).sum::<usize>());
    }
    copied
}

#[test]
fn of_a_series_of_large_writes_only_the_first_piece_is_copied() {
    for pieces in [1, 8] {
        let mut rig = Rig::new();
        let socket = open_counted(&mut rig);
        rig.send(
            socket,
            &write(1, 0, &pattern(pieces * PIECE)).repeat(16 / pieces),
        );
        rig.run();
        let copied = copied_bytes(&rig, socket);
        assert_eq!((copied.len(), copied[0]), (16, PIECE - HEADER));
        assert!(
            copied[1..].iter().all(|bytes| *bytes <= HEADER),
            "{copied:?}"
        );
        assert_eq!(rig.io.sockets[socket].receives.len(), 17);
        rig.finish();
    }
}

#[test]
fn a_queue_of_small_requests_takes_one_receive_and_one_send() {
    let mut rig = Rig::new();
    let socket = open_counted(&mut rig);
    let pair = [write(1, 0, &[1; 4096]), request(READ, 0, 2, 4096, 4096)];
    rig.send(socket, &pair.concat().repeat(16));
    rig.run();
    for (id, piece) in rig.memory.pending.drain(..) {
        if let Piece::Read { into, .. } = piece {
            rig.server.complete(id, Ok(Outcome::Read(into)));
        } else {
            rig.server.complete(id, Ok(Outcome::Done));
        }
    }
    rig.sleep(0);
    let replies = rig.replies(socket, |cookie| (cookie == 2).then_some((4096, 4096)));
    let counts = &rig.io.sockets[socket];
    assert_eq!(
        (replies.len(), counts.receives.len(), counts.sends),
        (32, 1, 1)
    );
    rig.finish();
}

#[test]
fn payloads_are_intact_wherever_a_receive_ends() {
    let lens = [PIECE, 512, 2 * PIECE + 512, PIECE / 2 + 512, PIECE];
    let data = pattern(lens.iter().sum());
    for receive_bytes in [
        27,
        4099,
        PIECE / 2 + 14,
        PIECE - 1,
        PIECE,
        PIECE + 1,
        usize::MAX,
    ] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", true);
        rig.io.receive_bytes = receive_bytes;
        let mut at = 0;
        for len in lens {
            rig.send(socket, &write(1, at as u64, &data[at..at + len]));
            at += len;
        }
        rig.serve();
        assert_eq!(rig.replies(socket, |_| None).len(), lens.len());
        let stored = rig.memory.sectors.values().flatten();
        assert!(stored.eq(&data), "{receive_bytes} bytes at a time");
        rig.finish();
    }
}

#[test]
fn an_unfinished_large_write_is_dropped_with_its_buffer() {
    for hangs_up in [false, true] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", true);
        rig.io.receive_bytes = 4096;
        rig.send(socket, &write(1, 0, &pattern(PIECE))[..PIECE]);
        rig.run();
        rig.io.sockets[socket].client_closed = hangs_up;
        rig.sleep(29 * SECOND_NS);
        assert_eq!(rig.is_closed(socket), hangs_up);
        rig.sleep(SECOND_NS);
        assert!(rig.is_closed(socket) && rig.memory.pending.is_empty());
        rig.finish();
    }
}

#[test]
fn a_complete_payload_waits_for_a_busy_export_without_a_timeout() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    let bytes = write(1, 0, &pattern(PIECE));
    rig.send(socket, &bytes[..4096]);
    rig.run();
    for _ in 0..8 {
        let other = rig.open("disk", true);
        rig.send(other, &request(FLUSH, 0, 1, 0, 0).repeat(125));
        rig.run();
    }
    rig.send(socket, &bytes[4096..]);
    rig.run();
    rig.sleep(100 * SECOND_NS);
    assert_eq!(rig.memory.pending.len(), 1000);
    rig.serve();
    assert_eq!(rig.replies(socket, |_| None)[0].error, 0);
    rig.finish();
}

#[test]
fn only_a_unix_socket_gets_a_fixed_send_buffer() {
    for transport in [Transport::Unix, Transport::Tcp] {
        let mut rig = Rig::new();
        let (accepted, expected) = UnixStream::pair().unwrap();
        if transport == Transport::Unix {
            set_socket_send_buffer_size(&expected, 1 << 20).unwrap();
        }
        let socket = rig.dial(transport);
        rig.io.sockets[socket].descriptor = Some(accepted.try_clone().unwrap().into());
        rig.run();
        assert_eq!(
            socket_send_buffer_size(accepted),
            socket_send_buffer_size(expected)
        );
    }
}
