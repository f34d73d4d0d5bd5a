//! Tests of the handshake options, and of which clients may connect to an export.

use super::client::*;
use super::rig::{Rig, SECOND_NS, SIZE_BYTES};
use crate::Transport;

const ACK: u32 = 1;
const UNSUPPORTED: u32 = 0x8000_0001;
const INVALID: u32 = 0x8000_0003;
const UNKNOWN: u32 = 0x8000_0006;

fn negotiating(rig: &mut Rig, transport: Transport) -> usize {
    let socket = rig.greet(transport);
    rig.send(socket, &CLIENT_FLAGS);
    socket
}

#[test]
fn an_export_is_listed_and_reached_on_its_own_transport_only() {
    let mut rig = Rig::new();
    let tcp = negotiating(&mut rig, Transport::Tcp);
    assert_eq!(
        rig.negotiate(tcp, &option(3, &[])),
        [(2, string("remote")), (ACK, vec![])]
    );
    assert_eq!(rig.negotiate(tcp, &go("disk"))[0].0, UNKNOWN);
    let unix = negotiating(&mut rig, Transport::Unix);
    assert_eq!(rig.negotiate(unix, &option(3, &[])).len(), 4 + 1);
    assert_eq!(rig.negotiate(unix, &go("remote"))[0].0, UNKNOWN);
    assert_eq!(rig.negotiate(unix, &go("id-of-disk")).pop().unwrap().0, ACK);
    rig.finish();
}

#[test]
fn go_reports_size_flags_and_block_sizes() {
    for (name, transport, flags, sector) in [
        ("large", Transport::Unix, 0x016d_u16, 4096_u32),
        ("view", Transport::Unix, 0x010f, 512),
        ("remote", Transport::Tcp, 0x006d, 512),
    ] {
        let mut rig = Rig::new();
        let socket = negotiating(&mut rig, transport);
        let export = [&[0, 0][..], &SIZE_BYTES.to_be_bytes(), &flags.to_be_bytes()].concat();
        let sizes = [
            &[0, 3][..],
            &sector.to_be_bytes(),
            &[0, 0, 16, 0],
            &[2, 0, 0, 0],
        ]
        .concat();
        assert_eq!(
            rig.negotiate(socket, &go(name)),
            [(3, export), (3, sizes), (ACK, vec![])]
        );
    }
}

#[test]
fn export_name_is_padded_unless_the_client_declines_that() {
    for (flags, reply_bytes) in [(1, 134), (3, 10)] {
        let mut rig = Rig::new();
        let socket = rig.greet(Transport::Unix);
        rig.send(socket, &[vec![0, 0, 0, flags], option(1, b"disk")].concat());
        rig.run();
        assert_eq!(rig.take(socket).len(), reply_bytes);
        assert_eq!(
            rig.call(socket, &request(READ, 0, 1, 0, 512)).data,
            [0; 512]
        );
    }
}

#[test]
fn a_bad_option_gets_an_error_and_the_handshake_continues() {
    let mut rig = Rig::new();
    let socket = negotiating(&mut rig, Transport::Unix);
    for (bytes, error) in [
        (option(5, &[]), UNSUPPORTED),
        (option(3, b"x"), INVALID),
        (option(7, &[0xff; 8]), INVALID),
        (option(7, &[string("disk"), vec![0, 1]].concat()), INVALID),
        (
            option(9, &[string("disk"), vec![0xff; 4]].concat()),
            INVALID,
        ),
        (select_allocation("disk"), INVALID),
        (go(""), UNKNOWN),
    ] {
        let [(kind, _)] = rig.negotiate(socket, &bytes).try_into().unwrap();
        assert_eq!(kind, error, "{bytes:?}");
    }
    assert_eq!(rig.negotiate(socket, &go("disk")).pop().unwrap().0, ACK);
}

#[test]
fn the_allocation_context_holds_only_for_the_export_that_it_was_selected_for() {
    let mut rig = Rig::new();
    let socket = negotiating(&mut rig, Transport::Unix);
    rig.negotiate(
        socket,
        &[option(8, &[]), select_allocation("other"), go("disk")].concat(),
    );
    assert_eq!(
        rig.call(socket, &request(BLOCK_STATUS, 0, 1, 0, 512)).error,
        22
    );
}

#[test]
fn a_slow_handshake_is_closed_and_an_idle_client_costs_no_timer() {
    let mut rig = Rig::new();
    let (slow, idle) = (
        negotiating(&mut rig, Transport::Unix),
        rig.open("disk", true),
    );
    rig.sleep(9 * SECOND_NS);
    rig.negotiate(slow, &option(3, &[]));
    assert!(!rig.is_closed(slow));
    rig.sleep(SECOND_NS);
    assert!(rig.is_closed(slow) && !rig.is_closed(idle));
    assert!(rig.io.timers.is_empty());
}

#[test]
fn connections_are_limited_per_export_and_in_total() {
    let mut rig = Rig::new();
    (0..16).for_each(|_| assert!(rig.try_open("disk", true).is_ok()));
    assert!(
        rig.try_open("disk", true)
            .unwrap_err()
            .contains("16 connections")
    );
    let first = rig.open("remote", true);
    assert!(
        rig.try_open("remote", true)
            .unwrap_err()
            .contains("one connection")
    );
    rig.io.sockets[first].client_closed = true;
    rig.open("remote", true);
    let sockets: Vec<usize> = (0..300).map(|_| rig.dial(Transport::Unix)).collect();
    rig.run();
    // 17 clients are connected. Of the two that were refused an export, the one on TCP is evicted.
    assert_eq!(
        sockets.iter().filter(|s| !rig.is_closed(**s)).count(),
        256 - 18
    );
    rig.finish();
}

#[test]
fn a_server_for_many_exports_has_a_connection_for_each() {
    let server = crate::Server::for_exports(1, 1000).unwrap();
    let arena = reactor::Arena::new(&reactor::ArenaConfig::of([8, 16, 8])).unwrap();
    let mut rig = Rig::serving(server, arena, None);
    let sockets: Vec<usize> = (0..1300).map(|_| rig.dial(Transport::Unix)).collect();
    rig.run();
    assert_eq!(sockets.iter().filter(|s| !rig.is_closed(**s)).count(), 1256);
    rig.finish();
}

#[test]
fn the_backend_may_refuse_a_client() {
    let mut rig = Rig::new();
    rig.memory.refusal = Some("it has failed".to_owned());
    assert_eq!(rig.try_open("disk", false), Err("it has failed".to_owned()));
}

#[test]
fn an_export_is_removed_only_when_its_clients_have_left_and_their_writes_have_ended() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.send(socket, &write(1, 0, &[1; 512]));
    rig.run();
    assert_eq!(
        rig.server.remove_export(&rig.io, rig.disk),
        Err(vec![format!("process {socket}")])
    );
    rig.io.sockets[socket].client_closed = true;
    assert_eq!(rig.server.remove_export(&rig.io, rig.disk), Ok(()));
    assert!(
        rig.try_open("disk", true)
            .unwrap_err()
            .contains("no volume")
    );
    assert_eq!(
        (rig.server.take_removed(), rig.memory.unused.len()),
        (vec![], 0)
    );
    rig.serve();
    assert_eq!(
        (rig.server.take_removed(), &rig.memory.unused),
        (vec![rig.disk], &vec![rig.disk])
    );
}
