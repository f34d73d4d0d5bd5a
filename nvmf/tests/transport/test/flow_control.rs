//! Tests of the target's flow control in simulation: batches of commands, large capsules, and the sharing of buffers.

use super::flow_rig::{Io, OWN_HOST, Rig, SECOND_NS, STANDARD_HOST, capsule, write};
use nvmf::proto::sqe::{Sgl, Sqe, io as opcode};
use nvmf::target::limits::{BATCH_COMMANDS_FIRST, BATCH_COMMANDS_MAX};

const LARGE_BYTES: u32 = 128 * 1024;
const BATCH: usize = BATCH_COMMANDS_FIRST as usize;

fn flushes(count: usize) -> Vec<u8> {
    capsule(Sqe::new(opcode::FLUSH, 1, 1), 0).repeat(count)
}

/// Returns a large write in a capsule, without its last block.
fn partial_capsule() -> Vec<u8> {
    let mut bytes = capsule(write(Sgl::in_capsule(LARGE_BYTES)), LARGE_BYTES);
    bytes.truncate(bytes.len() - 4096);
    bytes
}

#[test]
fn a_full_queue_is_admitted_in_batches_with_replies_in_between() {
    // One receive holds all reads, so their batches grow, but large reads also wait for buffers. A receive holds
    // too few writes for a second full batch.
    let most = BATCH_COMMANDS_MAX as usize;
    let cases = [
        (Io::Read(1), most..=most),
        (Io::Write(1), BATCH..=BATCH),
        (Io::Read(32), BATCH..=most),
    ];
    for (seed, (kind, largest)) in (0..).zip(cases) {
        let mut rig = Rig::new(seed, 256, true);
        let client = rig.client(OWN_HOST);
        let sends = rig.counters().sends;
        rig.submit(&client, kind, 120);
        rig.finish(&client, 120);
        let found = rig.server.borrow().largest_batch;
        assert!(largest.contains(&found), "{kind:?}: {found}");
        assert!(rig.counters().sends - sends > 1, "{kind:?}");
    }
}

#[test]
fn a_pause_does_not_wait_for_the_backend() {
    let mut rig = Rig::new(0, 16, true);
    let client = rig.client(OWN_HOST);
    rig.server.borrow_mut().replies_allowed = 0;
    rig.submit(&client, Io::Read(1), 120);
    rig.world.run_for(SECOND_NS / 100);
    assert_eq!(rig.counters().commands_admitted, 120);
}

#[test]
fn an_idle_target_does_not_wake_up() {
    let mut rig = Rig::new(0, 16, true);
    let client = rig.client(OWN_HOST);
    rig.submit(&client, Io::Read(32), 120);
    rig.finish(&client, 120);
    let counters = rig.counters();
    assert!(counters.batch_pauses > 0 && counters.buffer_waits > 0);
    rig.world.run_for(SECOND_NS / 100);
    let iterations = rig.server.borrow().iterations;
    rig.world.run_for(5 * SECOND_NS); // less than the interval of keep-alives
    assert_eq!(rig.server.borrow().iterations, iterations);
}

#[test]
fn a_protocol_violation_behind_a_pause_ends_the_connection() {
    let mut rig = Rig::new(0, 16, true);
    let peer = rig.peer(OWN_HOST);
    let bytes = [flushes(BATCH + 1), vec![0x0a; 8], flushes(BATCH)].concat();
    rig.send(&peer, peer.io_queue, &bytes);
    rig.world.run_for(SECOND_NS);
    let counters = rig.counters();
    assert_eq!(counters.commands_admitted, BATCH as u64 + 1);
    assert_eq!(counters.violations.iter().sum::<u64>(), 1);
}

#[test]
fn a_stopped_target_does_not_resume_a_paused_connection() {
    let mut rig = Rig::new(0, 16, true);
    let peer = rig.peer(OWN_HOST);
    rig.send(&peer, peer.io_queue, &flushes(200));
    let server = rig.server.clone();
    let paused = |_: &mut _| server.borrow().target.counters().batch_pauses > 0;
    assert!(rig.world.run_to(SECOND_NS, paused));
    let admitted = rig.counters().commands_admitted;
    rig.on_server(|server, io| server.target.stop(io));
    rig.world.run_for(SECOND_NS);
    assert!(server.borrow().target.is_stopped());
    assert_eq!(rig.counters().commands_admitted, admitted);
    assert_eq!(rig.in_use_bytes(), 0);
}

/// The loss of the admin queue closes the IO queue at a different point for each seed.
#[test]
fn the_number_of_a_connection_that_closed_while_paused_can_be_reused() {
    let mut interrupted = 0;
    for seed in 0..40 {
        let mut rig = Rig::new(seed, 16, true);
        let peer = rig.peer(OWN_HOST);
        rig.world.set_net_delay((1_000, 10_000));
        rig.send(&peer, peer.io_queue, &flushes(200));
        rig.world.run_for(seed * 1_000);
        rig.reset(&peer, peer.admin_queue);
        let client = rig.client(OWN_HOST);
        let counters = rig.counters();
        interrupted += u32::from(counters.batch_pauses > 0 && counters.commands_admitted < 200);
        rig.submit(&client, Io::Write(1), 100);
        rig.finish(&client, 100);
        let admitted = rig.counters().commands_admitted;
        assert_eq!(admitted, counters.commands_admitted + 100, "seed {seed}");
    }
    assert!(interrupted > 0);
}

#[test]
fn only_standard_hosts_and_older_servers_need_r2ts() {
    let cases = [
        (OWN_HOST, true, [0, 0, 0]),
        (STANDARD_HOST, true, [0, 1, 1]),
        (OWN_HOST, false, [0, 1, 1]),
    ];
    for (host_nqn, large_capsules, r2ts_per_write) in cases {
        let mut rig = Rig::new(0, 16, large_capsules);
        let client = rig.client(host_nqn);
        for (blocks, r2ts) in [4, 5, 32].into_iter().zip(r2ts_per_write) {
            let before = rig.counters().r2ts;
            rig.submit(&client, Io::Write(blocks), 50);
            rig.finish(&client, 50);
            assert_eq!(rig.counters().r2ts - before, 50 * r2ts, "{host_nqn}");
        }
    }
}

#[test]
fn large_capsules_borrow_no_staging_slot() {
    let mut rig = Rig::new(0, 16, true);
    let client = rig.client(OWN_HOST);
    rig.submit(&client, Io::Write(32), 1);
    rig.finish(&client, 1);
    rig.world.run_for(3 * SECOND_NS);
    let idle_bytes = rig.in_use_bytes();
    rig.submit(&client, Io::Write(32), 50);
    rig.finish(&client, 50);
    assert_eq!(rig.in_use_bytes(), idle_bytes);
}

/// The data for the R2Ts would follow the capsule, so the capsule must get a buffer without it.
#[test]
fn a_capsule_behind_unanswered_r2ts_gets_a_buffer() {
    for len_bytes in [5 * 4096, LARGE_BYTES] {
        let mut rig = Rig::new(0, 16, true);
        let peer = rig.peer(OWN_HOST);
        let by_r2t = capsule(write(Sgl::transport(len_bytes)), 0).repeat(40);
        let in_capsule = capsule(write(Sgl::in_capsule(LARGE_BYTES)), LARGE_BYTES);
        rig.send(&peer, peer.io_queue, &[by_r2t, in_capsule].concat());
        rig.world.run_for(SECOND_NS);
        let counters = rig.counters();
        assert_eq!((counters.r2ts, counters.commands_admitted), (8, 1));
    }
}

#[test]
fn hosts_that_stall_in_a_capsule_leave_buffers_for_others_and_time_out() {
    let mut rig = Rig::new(0, 16, true);
    let client = rig.client(OWN_HOST);
    let idle_bytes = rig.in_use_bytes();
    let peers: Vec<_> = (0..20).map(|_| rig.peer(OWN_HOST)).collect();
    let mut peers = peers.into_iter();
    let mut stall = |rig: &mut Rig, count| {
        for peer in peers.by_ref().take(count) {
            rig.send(&peer, peer.io_queue, &partial_capsule());
        }
        rig.world.run_for(SECOND_NS / 100);
    };
    stall(&mut rig, 7);
    rig.submit(&client, Io::Write(32), 50);
    rig.finish(&client, 50);
    // There are now more stalled hosts than large buffers.
    stall(&mut rig, 13);
    for kind in [Io::Read(32), Io::Write(4)] {
        rig.submit(&client, kind, 50);
        rig.finish(&client, 50);
    }
    rig.submit(&client, Io::Write(32), 50);
    rig.world.run_for(SECOND_NS);
    assert_eq!(client.completed(), 0);
    rig.world.run_for(10 * SECOND_NS);
    rig.finish(&client, 50);
    assert_eq!(rig.in_use_bytes(), idle_bytes);
}

#[test]
fn a_blocked_connection_stays_alive_and_does_not_block_small_commands_of_others() {
    let mut rig = Rig::new(0, 16, true);
    let (blocked, other) = (rig.client(OWN_HOST), rig.client(OWN_HOST));
    rig.server.borrow_mut().replies_allowed = 0;
    rig.submit(&blocked, Io::Write(32), 50);
    // The target does not see these commands, so they must not replace the keep-alives.
    for _ in 0..60 {
        rig.world.run_for(SECOND_NS);
        rig.submit(&blocked, Io::Write(1), 1);
    }
    assert_eq!(rig.counters().commands_admitted, 16);
    rig.submit(&other, Io::Write(4), 10);
    rig.submit(&other, Io::Read(4), 10);
    rig.world.run_for(SECOND_NS / 100);
    assert_eq!(rig.counters().commands_admitted, 36);
    rig.on_server(|server, _| server.replies_allowed = usize::MAX);
    rig.finish(&blocked, 110);
    rig.finish(&other, 20);
}

/// The backend keeps the first reads, as a hung disk does.
#[test]
fn a_host_that_connects_while_large_buffers_are_scarce_is_not_blocked_by_its_large_writes() {
    for held in [12, 16] {
        let mut rig = Rig::new(0, 16, true);
        let first = rig.client(OWN_HOST);
        rig.server.borrow_mut().replies_allowed = 0;
        rig.submit(&first, Io::Read(32), held);
        rig.world.run_for(SECOND_NS / 100);
        let late = rig.client(OWN_HOST);
        rig.submit(&late, Io::Write(32), 5);
        rig.submit(&late, Io::Write(1), 10);
        rig.world.run_for(SECOND_NS / 100);
        assert_eq!(rig.counters().commands_admitted, 16 + 10, "{held}");
        rig.on_server(|server, _| server.replies_allowed = usize::MAX);
        rig.finish(&late, 15);
        assert_eq!(rig.counters().r2ts, 5);

        let after_recovery = rig.client(OWN_HOST);
        rig.submit(&after_recovery, Io::Write(32), 5);
        rig.finish(&after_recovery, 5);
        assert_eq!(rig.counters().r2ts, 5);
    }
}

#[test]
fn a_staging_loan_does_not_take_the_buffer_that_a_capsule_needs() {
    let mut rig = Rig::new(0, 16, true);
    let client = rig.client(OWN_HOST);
    rig.server.borrow_mut().replies_allowed = 0;
    rig.submit(&client, Io::Read(32), 15);
    rig.submit(&client, Io::Write(1), 40);
    rig.submit(&client, Io::Write(32), 1);
    rig.world.run_for(SECOND_NS / 100);
    assert_eq!(rig.counters().commands_admitted, 56);
}

#[test]
fn capsules_reads_and_r2ts_take_turns_for_scarce_buffers() {
    let mut rig = Rig::new(0, 16, true);
    rig.server.borrow_mut().replies_allowed = 0;
    let loads = [
        (OWN_HOST, Io::Read(32)),
        (STANDARD_HOST, Io::Write(32)),
        (OWN_HOST, Io::Write(32)),
        (OWN_HOST, Io::Write(32)),
    ];
    let loads = loads.map(|(host_nqn, kind)| (rig.client(host_nqn), kind));
    let clients = loads.map(|(client, kind)| {
        rig.submit(&client, kind, 100);
        rig.world.run_for(SECOND_NS / 100);
        client
    });
    // The first 16 reads have all buffers. Each further command gets the buffer of one that was answered.
    for _ in 0..16 + 60 {
        rig.on_server(|server, _| server.replies_allowed = 1);
        rig.world.run_for(SECOND_NS / 100);
    }
    let completed = clients.each_ref().map(|client| client.completed());
    assert_eq!(completed, [16 + 20, 20, 10, 10]);
    rig.on_server(|server, _| server.replies_allowed = usize::MAX);
    for client in &clients {
        rig.finish(client, 100);
    }
}
