//! Tests of writes that wait for space at the backend.

use super::client::*;
use super::rig::{Rig, SECOND_NS};
use crate::limits::{
    CONNECTION_WAITING_PIECES_MAX, EXPORT_PIECES_MAX, EXPORT_SPARE_PIECES,
    SERVER_WAITING_PIECES_MAX,
};
use crate::{Fault, Piece};

const PIECE: usize = 128 << 10;
const WAITING_MAX: usize = CONNECTION_WAITING_PIECES_MAX as usize;

fn small_writes(count: usize) -> Vec<u8> {
    let writes = (0..count as u64).flat_map(|nth| write(nth + 10, 0, &[1; 512]));
    writes.collect()
}

/// Reports every pending write as waiting, as the backend does after each retry, and drops its buffer.
fn let_writes_wait(rig: &mut Rig) {
    for _ in 0..10 {
        rig.run();
        for (id, piece) in &mut rig.memory.pending {
            *piece = Piece::Flush;
            rig.server.on_waiting(*id);
        }
        rig.sleep(SECOND_NS / 4);
    }
}

fn fail_pending(rig: &mut Rig) {
    while !rig.memory.pending.is_empty() {
        rig.complete(0, Err(Fault::NoSpace));
        rig.run();
    }
}

#[test]
fn a_read_passes_more_waiting_writes_than_its_connection_has_buffers_for() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.send(socket, &write(1, 0, &vec![1; 100 * PIECE]));
    let_writes_wait(&mut rig);
    rig.sleep(100 * SECOND_NS);
    rig.send(socket, &request(READ, 0, 2, 0, 512));
    rig.run();
    rig.complete(100, Ok(()));
    rig.run();
    assert_eq!(rig.replies(socket, |_| Some((0, 512)))[0].cookie, 2);
    assert_eq!(rig.memory.cancelled, []);
    fail_pending(&mut rig);
    assert_eq!(rig.replies(socket, |_| None)[0].error, 28);
    rig.finish();
}

#[test]
fn a_discard_passes_the_maximum_number_of_waiting_writes() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.send(socket, &small_writes(WAITING_MAX));
    let_writes_wait(&mut rig);
    rig.send(socket, &request(TRIM, 0, 2, 0, 4096));
    rig.run();
    assert_eq!(rig.memory.pending.len(), WAITING_MAX + 1);
    rig.complete(WAITING_MAX, Ok(()));
    rig.run();
    assert_eq!(rig.replies(socket, |_| None)[0].cookie, 2);
    fail_pending(&mut rig);
    rig.finish();
}

#[test]
fn a_discard_on_another_connection_passes_any_number_of_waiting_writes() {
    let mut rig = Rig::new();
    for _ in 0..2 {
        let socket = rig.open("disk", true);
        rig.send(socket, &small_writes(EXPORT_PIECES_MAX as usize));
    }
    let_writes_wait(&mut rig);
    let writes = (EXPORT_PIECES_MAX - EXPORT_SPARE_PIECES) as usize;
    assert_eq!(rig.memory.pending.len(), writes);
    let socket = rig.open("disk", true);
    rig.send(socket, &request(TRIM, 0, 2, 0, 4096));
    rig.run();
    rig.complete(writes, Ok(()));
    rig.run();
    assert_eq!(rig.replies(socket, |_| None)[0].cookie, 2);
    fail_pending(&mut rig);
    rig.finish();
}

#[test]
fn the_waiting_writes_of_all_exports_have_a_limit() {
    let mut rig = Rig::new();
    for name in ["disk", "other", "large"] {
        let socket = rig.open(name, true);
        let writes = (0..WAITING_MAX as u64).flat_map(|nth| write(nth, 0, &[1; 4096]));
        rig.send(socket, &writes.collect::<Vec<u8>>());
        let_writes_wait(&mut rig);
    }
    assert_eq!(rig.memory.pending.len(), SERVER_WAITING_PIECES_MAX);
    fail_pending(&mut rig);
    rig.finish();
}

#[test]
fn waiting_writes_are_cancelled_when_a_client_leaves_a_connection_that_is_not_being_read() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.send(socket, &small_writes(2 * WAITING_MAX));
    let_writes_wait(&mut rig);
    rig.sleep(100 * SECOND_NS);
    assert!(!rig.is_closed(socket), "the client is not at fault");
    assert_eq!(
        (rig.memory.pending.len(), rig.memory.cancelled.len()),
        (WAITING_MAX, 0)
    );

    rig.io.sockets[socket].client_closed = true;
    rig.sleep(SECOND_NS / 4);
    assert_eq!(rig.memory.cancelled.len(), WAITING_MAX);
    (0..WAITING_MAX).for_each(|_| rig.complete(0, Err(Fault::NoSpace)));
    rig.run();
    assert!(rig.memory.pending.is_empty(), "the unread rest is dropped");
    rig.finish();
}

#[test]
fn a_request_to_disconnect_cancels_the_waiting_writes() {
    let mut rig = Rig::new();
    let socket = rig.open("disk", true);
    rig.send(socket, &write(1, 0, &[1; 512]));
    let_writes_wait(&mut rig);
    rig.send(socket, &request(DISC, 0, 2, 0, 0));
    rig.run();
    assert_eq!(rig.memory.cancelled.len(), 1);
    fail_pending(&mut rig);
    assert!(rig.is_closed(socket));
    rig.finish();
}

#[test]
fn waiting_writes_are_cancelled_before_a_receive_reports_the_close() {
    for pieces in [1, 2 * WAITING_MAX] {
        let mut rig = Rig::new();
        let socket = rig.open("disk", true);
        rig.send(socket, &small_writes(pieces));
        let_writes_wait(&mut rig);
        rig.io.sockets[socket].client_closed = true;
        // The backend retries its writes directly after this call.
        rig.server.on_iteration_end(&mut rig.io, &mut rig.memory);
        assert_eq!(rig.memory.cancelled.len(), pieces.min(WAITING_MAX));
        fail_pending(&mut rig);
        rig.finish();
    }
}
