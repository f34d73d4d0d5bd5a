//! Tests the handover of connections between the servers of two reactors.

use super::client::{CLIENT_FLAGS, READ, go, hello, option, request, string, write};
use super::rig::{Rig, SECOND_NS, SIZE_BYTES};
use crate::{ExportId, ExportSpec, Server, SharedExports, Transport};
use reactor::{Arena, ArenaConfig};

const ACK: u32 = 1;
const UNKNOWN_EXPORT: u32 = 1 << 31 | 6;

/// Two servers. Clients connect to `front`, which has the usual exports. `back` has only the export "far", and too few
/// large buffers to receive into one.
struct Pair {
    front: Rig,
    back: Rig,
    far: ExportId,
}

impl Pair {
    fn new() -> Self {
        let shared = SharedExports::default();
        let arena = |slots| Arena::new(&ArenaConfig::of(slots)).unwrap();
        let front = Rig::sharing(arena([64, 64, 64]), Some(shared.clone()));
        let mut back = Rig::with(arena([64, 64, 4]));
        back.server = Server::new(1);
        back.server.share_exports(&mut back.io, shared).unwrap();
        let far = back.server.add_export(ExportSpec {
            name: "far".to_owned(),
            aliases: vec!["far@1".to_owned(), "id-of-far".to_owned()],
            transport: Transport::Unix,
            size_bytes: SIZE_BYTES,
            sector_bytes: 512,
            read_only: false,
        });
        Self { front, back, far }
    }

    fn finish(self) {
        self.front.finish();
        self.back.finish();
    }
}

/// Lets a server adopt the connection that was handed over to it. Returns its socket there.
fn adopt(rig: &mut Rig) -> usize {
    let socket = rig.io.sockets.len();
    rig.run();
    assert_eq!(rig.io.sockets.len(), socket + 1, "no connection arrived");
    socket
}

fn last_reply(rig: &mut Rig, socket: usize, bytes: &[u8]) -> u32 {
    rig.negotiate(socket, bytes).pop().unwrap().0
}

#[test]
fn the_server_of_the_export_continues_the_handshake_with_what_was_negotiated() {
    for (name, receive_bytes) in [("far", usize::MAX), ("id-of-far", 1)] {
        let mut pair = Pair::new();
        pair.front.io.receive_bytes = receive_bytes;
        let first = pair.front.greet(Transport::Unix);
        // Only the option for structured replies is answered here.
        assert_eq!(pair.front.negotiate(first, &hello(name, true)).len(), 1);
        assert!(pair.front.is_closed(first));
        let rest = Vec::from(std::mem::take(&mut pair.front.io.sockets[first].to_server));
        let socket = adopt(&mut pair.back);
        assert_eq!(last_reply(&mut pair.back, socket, &rest), ACK);
        pair.back.send(socket, &request(READ, 0, 1, 0, 512));
        pair.back.serve();
        assert_eq!(pair.back.take(socket)[..4], [0x66, 0x8e, 0x33, 0xef]);
        let users = pair.back.server.remove_export(&pair.back.io, pair.far);
        assert_eq!(users, Err(vec![format!("process {first}")]));
        pair.finish();
    }
}

#[test]
fn requests_that_were_received_with_the_handshake_move_with_the_connection() {
    let mut pair = Pair::new();
    let first = pair.front.greet(Transport::Unix);
    // More than fits into the receive buffer of the other server.
    let data: Vec<u8> = (0..=250).cycle().take(64 << 10).collect();
    let bytes = [&CLIENT_FLAGS[..], &option(1, b"far"), &write(7, 0, &data)].concat();
    pair.front.send(first, &bytes);
    pair.front.run();
    assert!(pair.front.io.sockets[first].to_server.is_empty());
    let socket = adopt(&mut pair.back);
    assert_eq!(pair.back.take(socket)[..8], SIZE_BYTES.to_be_bytes());
    pair.back.serve();
    assert_eq!(pair.back.replies(socket, |_| None)[0].cookie, 7);
    let read = pair.back.call(socket, &request(READ, 0, 8, 0, 64 << 10));
    assert!(read.data == data && pair.front.memory.sectors.is_empty());
    pair.finish();
}

#[test]
fn a_connection_moves_only_after_its_earlier_replies_were_sent() {
    let mut pair = Pair::new();
    let first = pair.front.greet(Transport::Unix);
    pair.front.io.sockets[first].is_stalled = true;
    assert_eq!(pair.front.negotiate(first, &hello("far", true)), []);
    assert!(!pair.front.is_closed(first) && !pair.back.run_once());
    pair.front.io.sockets[first].is_stalled = false;
    assert_eq!(last_reply(&mut pair.front, first, &[]), ACK);
    let socket = adopt(&mut pair.back);
    assert_eq!(last_reply(&mut pair.back, socket, &[]), ACK);
    pair.finish();
}

#[test]
fn a_client_that_inspects_two_exports_moves_twice_and_keeps_its_deadline() {
    let mut pair = Pair::new();
    pair.back.sleep(100 * SECOND_NS);
    let info = |name| option(6, &[string(name), vec![0, 0]].concat());
    let first = pair.front.greet(Transport::Unix);
    pair.front.sleep(4 * SECOND_NS);
    let bytes = [&CLIENT_FLAGS[..], &info("far")].concat();
    assert_eq!(pair.front.negotiate(first, &bytes), []);
    let second = adopt(&mut pair.back);
    assert_eq!(last_reply(&mut pair.back, second, &[]), ACK);
    pair.back.sleep(4 * SECOND_NS);
    assert_eq!(pair.back.negotiate(second, &info("disk")), []);
    let third = adopt(&mut pair.front);
    assert_eq!(last_reply(&mut pair.front, third, &[]), ACK);
    pair.front.sleep(SECOND_NS);
    assert!(!pair.front.is_closed(third));
    pair.front.sleep(SECOND_NS);
    assert!(pair.front.is_closed(third));
    pair.finish();
}

#[test]
fn the_exports_of_both_servers_are_listed_and_only_on_their_own_transport() {
    let mut pair = Pair::new();
    let socket = pair.front.greet(Transport::Unix);
    let list = [&CLIENT_FLAGS[..], &option(3, &[])].concat();
    let mut replies = pair.front.negotiate(socket, &list);
    replies.pop();
    let names: Vec<_> = replies.into_iter().map(|(_, name)| name).collect();
    assert_eq!(names, ["disk", "other", "large", "view", "far"].map(string));
    let remote = pair.front.greet(Transport::Tcp);
    let refusal = last_reply(&mut pair.front, remote, &hello("far", false));
    assert_eq!(refusal, UNKNOWN_EXPORT);
    pair.finish();
}

#[test]
fn an_export_that_is_removed_during_a_handover_is_refused() {
    let mut pair = Pair::new();
    let first = pair.front.greet(Transport::Unix);
    assert_eq!(pair.front.negotiate(first, &hello("far", false)), []);
    let removed = pair.back.server.remove_export(&pair.back.io, pair.far);
    assert_eq!(removed, Ok(()));
    let socket = adopt(&mut pair.back);
    assert_eq!(last_reply(&mut pair.back, socket, &[]), UNKNOWN_EXPORT);
    let later = pair.front.greet(Transport::Unix);
    let bytes = [&CLIENT_FLAGS[..], &go("far")].concat();
    assert_eq!(last_reply(&mut pair.front, later, &bytes), UNKNOWN_EXPORT);
    pair.finish();
}
