//! Tests of requests and their replies.

use super::client::*;
use super::rig::{Rig, SIZE_BYTES};
use crate::{ExportSpec, Fault, Piece, Transport};

const MIB: u32 = 1 << 20;

#[test]
fn the_largest_requests_pass_through_four_mib_of_buffers() {
    let data: Vec<u8> = (0..8 * MIB).flat_map(u32::to_be_bytes).collect();
    for structured in [false, true] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", structured);
        let idle_bytes = rig.io.arena.in_use_bytes();
        rig.send(socket, &write(1, 512, &data));
        rig.run();
        assert_eq!(rig.io.arena.in_use_bytes() - idle_bytes, u64::from(4 * MIB));
        rig.serve();
        assert_eq!(rig.replies(socket, |_| None)[0].error, 0);
        assert!(rig.call(socket, &request(READ, 0, 2, 512, 32 * MIB)).data == data);
        rig.finish();
    }
}

#[test]
fn an_invalid_request_gets_its_error_and_the_connection_continues() {
    for structured in [false, true] {
        let mut rig = Rig::new();
        let (large, view) = (rig.open("large", structured), rig.open("view", structured));
        for (socket, bytes, error) in [
            (large, write(1, 256, &[1; 4096]), 22),
            (large, write(1, 0, &[1; 256]), 22),
            (large, write(1, SIZE_BYTES - 4096, &[1; 8192]), 28),
            (large, request(WRITE_ZEROES, 0, 1, SIZE_BYTES, 4096), 28),
            (large, request(READ, 0, 1, u64::MAX - 4095, 8192), 22),
            (large, request(READ, 0, 1, 0, 0), 22),
            (large, request(READ, 0, 1, 0, 33 * MIB), 22),
            (large, request(READ, 4, 1, 0, 4096), 22),
            (large, request(TRIM, 0, 1, SIZE_BYTES, 4096), 22),
            (large, request(99, 0, 1, 0, 4096), 22),
            (view, write(1, 0, &[1; 512]), 1),
            (view, request(TRIM, 0, 1, 0, 512), 1),
            (view, request(WRITE_ZEROES, 0, 1, 0, 512), 1),
        ] {
            assert_eq!(rig.call(socket, &bytes).error, error, "{:?}", &bytes[..28]);
            assert_eq!(rig.call(socket, &request(FLUSH, 0, 2, 0, 0)).error, 0);
        }
        assert!(rig.memory.sectors.is_empty());
        rig.finish();
    }
}

#[test]
fn writes_and_trims_are_durable_on_tcp_and_on_request() {
    for (name, flags, expected) in [("disk", 0, false), ("disk", 1, true), ("remote", 0, true)] {
        let mut rig = Rig::new();
        let socket = rig.open(name, true);
        rig.send(
            socket,
            &[request(WRITE, flags, 1, 0, 512), vec![1; 512]].concat(),
        );
        rig.send(socket, &request(TRIM, flags, 2, 0, 512));
        rig.send(socket, &request(WRITE_ZEROES, flags | 2, 3, 0, 512));
        rig.run();
        let pieces: Vec<&Piece> = rig.memory.pending.iter().map(|(_, piece)| piece).collect();
        let [
            Piece::Write { fua: a, .. },
            Piece::Zero {
                fua: b,
                no_hole: false,
                ..
            },
            Piece::Zero {
                fua: c,
                no_hole: true,
                ..
            },
        ] = pieces[..]
        else {
            panic!("{pieces:?}")
        };
        assert_eq!([*a, *b, *c], [expected; 3]);
    }
}

#[test]
fn block_status_describes_holes_and_data_up_to_the_end_of_a_piece() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.call(socket, &write(1, 4096, &[1; 8192]));
    let mut extents = |flags, offset, len| {
        rig.call(socket, &request(BLOCK_STATUS, flags, 2, offset, len))
            .extents
    };
    assert_eq!(
        extents(0, 512, 100 * MIB),
        [(3584, 3), (8192, 0), (64 * MIB - 12_288, 3)]
    );
    assert_eq!(extents(8, 0, MIB), [(4096, 3)]);
    assert_eq!(extents(8, 8192, 512), [(512, 0)]);
}

#[test]
fn one_failed_piece_fails_its_request() {
    for structured in [false, true] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", structured);
        for bytes in [
            write(1, 0, &vec![1; MIB as usize]),
            request(READ, 0, 1, 0, MIB),
        ] {
            rig.send(socket, &bytes);
            rig.run();
            rig.complete(0, Ok(()));
            rig.complete(3, Err(Fault::NoSpace));
            rig.serve();
            assert_eq!(rig.replies(socket, |_| Some((0, MIB)))[0].error, 28);
        }
        rig.finish();
    }
}

#[test]
fn a_streamed_read_that_fails_late_never_looks_like_a_success() {
    for structured in [false, true] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", structured);
        rig.send(socket, &request(READ, 0, 1, 0, 8 * MIB));
        rig.run();
        rig.complete(0, Ok(()));
        rig.complete(0, Err(Fault::Io));
        rig.serve();
        if structured {
            assert_eq!(rig.replies(socket, |_| Some((0, 8 * MIB)))[0].error, 5);
        } else {
            assert!(rig.is_closed(socket) && rig.take(socket).len() < MIB as usize);
        }
        rig.finish();
    }
}

#[test]
fn requests_before_a_disconnect_are_answered() {
    let mut rig = Rig::new();
    let [socket, _] = [false; 2].map(|structured| rig.open("disk", structured));
    rig.send(
        socket,
        &[write(1, 0, &[7; 512]), request(DISC, 0, 2, 0, 0)].concat(),
    );
    rig.io.sockets[socket].client_sends_no_more = true;
    rig.run();
    assert!(!rig.is_closed(socket));
    rig.serve();
    assert_eq!(rig.replies(socket, |_| None).len(), 1);
    assert!(rig.is_closed(socket));
}

#[test]
fn an_export_with_large_sectors_serves_requests_of_512_bytes() {
    let mut rig = Rig::new();
    let socket = rig.open("large", false);
    assert_eq!(rig.call(socket, &write(1, 1024, &[7; 512])).error, 0);
    let read = rig.call(socket, &request(READ, 0, 2, 1024, 1024));
    assert_eq!(read.data, [[7; 512], [0; 512]].concat());
    rig.finish();
}

#[test]
fn the_kernel_needs_no_handshake_has_no_deadline_and_sees_growth() {
    let mut rig = Rig::new();
    let export = rig.server.add_export(ExportSpec {
        name: "device".to_owned(),
        aliases: Vec::new(),
        transport: Transport::Unix,
        size_bytes: 4096,
        sector_bytes: 4096,
        read_only: false,
    });
    let (socket, placeholder) = (rig.io.sockets.len(), std::io::pipe().unwrap().0);
    let served = rig
        .server
        .serve_kernel(&mut rig.io, export, placeholder.into());
    assert_eq!(served, Ok(()));
    rig.server.on_iteration_end(&mut rig.io, &mut rig.memory);
    let beyond = write(1, 4096, &[7; 4096]);
    assert_eq!(rig.call(socket, &beyond).error, 28);
    rig.server.grow(export, 8192);
    assert_eq!(rig.call(socket, &beyond).error, 0);

    rig.send(socket, &beyond[..100]);
    rig.run();
    assert!(rig.io.timers.is_empty());
    rig.io.sockets[socket].client_closed = true;
    rig.serve();
    assert_eq!(rig.memory.unused, [export]);
}
