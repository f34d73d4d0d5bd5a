//! Tests the limits on what one peer can occupy in the target or in the initiator.

use super::client::{self, Client};
use super::fixture::{Fixture, icreq};
use super::rig::*;
use super::sockets::Machine;
use super::wire::*;
use crate::proto::controller::limits::{CONNECTIONS_MAX, DISCOVERY_ASSOCIATIONS_MAX};
use crate::proto::cqe::Cqe;
use crate::proto::fabrics::{CNTLID_DYNAMIC, DISCOVERY_NQN};
use crate::proto::host::LostReason;
use crate::proto::log::lid;
use crate::proto::pdu::{Framing, Header, R2t};
use crate::proto::sqe::{Sgl, Sqe, admin, io};
use crate::proto::status::Status;
use crate::target::limits::{QUEUED_BYTES_MAX, STALL_NS, UNADMITTED_MAX};

const LARGE_BYTES: u32 = 128 * 1024;
const SMALLEST_SLOTS: [u32; 3] = [64, 16, 16];

fn large_capsule() -> Vec<u8> {
    let sqe = transfer(io::WRITE, 32).with_sgl(Sgl::in_capsule(LARGE_BYTES));
    capsule(sqe, &vec![0; LARGE_BYTES as usize])
}

fn r2t_data(r2t: &R2t) -> Vec<u8> {
    h2c_data(Framing::default(), r2t, 0, &[0; 4096])
}

#[test]
fn silent_peers_hold_limited_memory_and_do_not_lock_out_hosts() {
    for (slots, limit) in [(DEFAULT_SLOTS, UNADMITTED_MAX), ([256, 64, 32], 32)] {
        let mut fixture = Fixture::new(slots);
        (0..600).for_each(|_| _ = fixture.dial());
        fixture.sleep(100 * MS_NS);
        assert_eq!(
            fixture.rig.server.borrow().peak_bytes,
            limit as u64 * CONNECTION_BYTES
        );
        assert_eq!(
            fixture.rig.counters().connections_evicted,
            600 - limit as u64
        );
        fixture.expect_service();
        fixture.finish();
    }
}

#[test]
fn a_standard_host_can_open_all_its_io_queues_before_connect_with_the_smallest_arena() {
    let mut fixture = Fixture::new(SMALLEST_SLOTS);
    fixture.associate(SUBSYSTEM, STANDARD_HOST, 0);
    (0..16).for_each(|_| _ = fixture.dial());
    fixture.sleep(100 * MS_NS);
    assert_eq!(fixture.rig.connections(), 1 + 16);
}

#[test]
fn a_flood_from_one_address_does_not_evict_a_new_connection_from_another() {
    let mut fixture = Fixture::new(SMALLEST_SLOTS);
    let slow_host = fixture.dial();
    fixture.sleep(MS_NS);
    let other = Machine::new(&mut fixture.rig.world);
    let flood = |fixture: &mut Fixture| {
        (0..100).for_each(|_| _ = other.connect(&mut fixture.rig.world, fixture.rig.at));
        fixture.sleep(600 * MS_NS);
        fixture.machine.socket(slow_host).has_ended
    };
    assert_eq!(
        [(); 3].map(|()| flood(&mut fixture)),
        [false, false, true],
        "it has one second"
    );
}

#[test]
fn a_full_set_of_clients_connects_at_once_from_one_address() {
    for (medium_slots, silent_peers) in [(512, 0), (1024, 0), (1024, 500)] {
        let mut fixture = Fixture::new([4096, medium_slots, 256]);
        (0..silent_peers).for_each(|_| _ = fixture.dial());
        fixture.sleep(SECOND_NS + 100 * MS_NS);
        let Rig { world, at, .. } = &mut fixture.rig;
        let client = Client::new(world, client::config(OWN_HOST));
        let all: Vec<_> = (0..256).map(|_| client.start(world, *at)).collect();
        world.run_for(100 * MS_NS);
        assert!(
            all.iter()
                .all(|id| client.history(*id).was_ready && client.history(*id).lost.is_none())
        );
        assert_eq!(fixture.rig.counters().connections_evicted, silent_peers);

        // Admitted hosts are never evicted. A further connection waits until one of them leaves.
        let waiting = fixture.dial();
        fixture.send(waiting, &icreq());
        assert_eq!(
            (fixture.rig.connections(), fixture.take_pdus(waiting).len()),
            (CONNECTIONS_MAX, 0)
        );
        client.disconnect(&mut fixture.rig.world);
        assert_eq!(fixture.take_pdus(waiting).len(), 1);
        fixture.finish();
    }
}

#[test]
fn four_reactors_of_200_hosts_connect_at_once_and_take_no_buffer_of_the_arena() {
    let mut fixture = Fixture::with_further_associations(SMALLEST_SLOTS);
    let Rig {
        world, at, node, ..
    } = &mut fixture.rig;
    let clients = [(); 4].map(|()| Client::new(world, client::config(OWN_HOST)));
    let each = clients.iter().flat_map(|client| [client; 200]);
    let all: Vec<_> = each.map(|it| (it, it.start(world, *at))).collect();
    world.run_for(100 * MS_NS);
    let is_ready = |history: &client::History| history.was_ready && history.lost.is_none();
    assert!(all.iter().all(|(it, id)| is_ready(&it.history(*id))));
    assert_eq!(world.on(*node, |io| io.arena().in_use_bytes()), 0);
    assert_eq!(fixture.rig.counters().connections_evicted, 0);
    assert_eq!(fixture.rig.connections(), 1600);
    fixture.expect_service();
}

#[test]
fn unknown_hosts_get_32_discovery_associations_and_yield_them_to_admitted_hosts() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let mut discover = |host_nqn| {
        let (socket, cqe) = fixture.connect(DISCOVERY_NQN, host_nqn, CNTLID_DYNAMIC, 0);
        (socket, cqe.status())
    };
    let mut unknown = Vec::new();
    for host_nqn in [UNKNOWN_HOST, STANDARD_HOST] {
        for _ in 0..DISCOVERY_ASSOCIATIONS_MAX {
            let (socket, status) = discover(host_nqn);
            assert_eq!(status, Status::SUCCESS);
            unknown.extend((host_nqn == UNKNOWN_HOST).then_some(socket));
        }
        assert_eq!(discover(UNKNOWN_HOST).1, Status::CONNECT_CONTROLLER_BUSY);
    }
    assert_eq!(discover(STANDARD_HOST).1, Status::CONNECT_CONTROLLER_BUSY);
    assert!(
        unknown
            .iter()
            .all(|socket| fixture.machine.socket(*socket).has_ended)
    );
    // Discovery does not count towards the limit of the IO subsystem.
    (0..256).for_each(|_| _ = fixture.associate(SUBSYSTEM, OWN_HOST, 0));
    let (_, cqe) = fixture.connect(SUBSYSTEM, OWN_HOST, CNTLID_DYNAMIC, 0);
    assert_eq!(cqe.status(), Status::CONNECT_CONTROLLER_BUSY);
    fixture.finish();
}

#[test]
fn discovery_gets_no_buffer_for_data_and_one_reply_at_a_time() {
    let mut fixture = Fixture::new([256, 128, 32]);
    for _ in 0..DISCOVERY_ASSOCIATIONS_MAX {
        let socket = fixture.associate(DISCOVERY_NQN, UNKNOWN_HOST, 0)[0];
        let with_data = Sqe::new(admin::SET_FEATURES, 1, 0).with_sgl(Sgl::transport(LARGE_BYTES));
        assert_eq!(
            fixture.call(socket, &capsule(with_data, &[])).status(),
            Status::INVALID_FIELD
        );
        fixture.flood(socket, get_log(lid::DISCOVERY, LARGE_BYTES), 1000);
    }
    assert!(fixture.rig.server.borrow().target.unsent_bytes() < 33 * u64::from(LARGE_BYTES));
    assert_eq!(
        fixture.rig.payload_bytes(),
        24 * u64::from(LARGE_BYTES),
        "a quarter stays free"
    );
    fixture.expect_service();
    fixture.finish();
}

#[test]
fn unread_replies_stop_the_parsing_of_admin_commands_until_they_are_read() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let socket = fixture.associate(SUBSYSTEM, STANDARD_HOST, 0)[0];
    fixture.flood(socket, get_log(lid::HEALTH, LARGE_BYTES), 200);
    assert!(
        fixture.rig.server.borrow().target.unsent_bytes()
            < QUEUED_BYTES_MAX + 2 * u64::from(LARGE_BYTES)
    );
    fixture.machine.socket(socket).is_stalled = false;
    fixture.send(socket, &[]);
    fixture.sleep(SECOND_NS);
    assert_eq!(fixture.take_pdus(socket).len(), 2 * 200);
    fixture.finish();
}

#[test]
fn an_association_that_reads_no_replies_holds_only_its_share_and_times_out() {
    for (blocks, share) in [(32, 128), (4, 256), (1, 1024)] {
        let mut fixture = Fixture::new(DEFAULT_SLOTS);
        for socket in &fixture.associate(SUBSYSTEM, STANDARD_HOST, 16)[1..] {
            fixture.flood(*socket, transfer(io::READ, blocks), 200);
        }
        fixture.sleep(3 * SECOND_NS);
        assert_eq!(
            fixture.rig.payload_bytes(),
            share * u64::from(blocks) * 4096
        );
        fixture.expect_service();
        assert_eq!(fixture.stalled(), 0);
        fixture.sleep(17 * STALL_NS);
        assert_eq!((fixture.rig.payload_bytes(), fixture.stalled()), (0, 16));
        fixture.finish();
    }
}

#[test]
fn commands_beyond_the_share_complete_when_the_host_reads() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let queues = fixture.associate(SUBSYSTEM, STANDARD_HOST, 3);
    for socket in &queues[1..] {
        fixture.flood(*socket, transfer(io::READ, 5), 100);
    }
    assert!(fixture.rig.counters().commands_admitted < 300);
    queues
        .iter()
        .for_each(|socket| fixture.machine.socket(*socket).is_stalled = false);
    fixture.send(queues[0], &[]);
    fixture.sleep(100 * MS_NS);
    assert!(
        queues[1..]
            .iter()
            .all(|socket| fixture.take_pdus(*socket).len() == 2 * 100)
    );
    fixture.finish();
}

#[test]
fn the_full_queue_of_a_client_never_waits_for_its_share() {
    let mut rig = Rig::new(0, DEFAULT_SLOTS);
    let client = Client::new(&mut rig.world, client::config(OWN_HOST));
    let association = client.connect(&mut rig.world, rig.at);
    rig.on_server(|server, _| server.backend.is_hung = true);
    while client.submit(&mut rig.world, association, |arena| {
        client::read(arena, 0, 32)
    }) {}
    rig.world.run_for(10 * MS_NS);
    assert_eq!(
        (
            rig.counters().commands_admitted,
            rig.counters().buffer_waits
        ),
        (127, 0)
    );
}

#[test]
fn a_connection_that_holds_buffers_without_progress_is_closed_after_30_s() {
    let stalls: [fn(&mut Fixture, usize); 3] = [
        |fixture, socket| fixture.flood(socket, transfer(io::READ, 32), 5),
        |fixture, socket| _ = fixture.request_r2ts(socket, 1),
        |fixture, socket| fixture.send(socket, &large_capsule()[..1000]),
    ];
    for (nth, stall) in stalls.into_iter().enumerate() {
        let mut fixture = Fixture::new(DEFAULT_SLOTS);
        let socket = fixture.io_queue();
        fixture.sleep(100 * SECOND_NS);
        stall(&mut fixture, socket);
        fixture.sleep(STALL_NS - SECOND_NS);
        // These bytes are another command, or more of the capsule. Neither counts as progress.
        fixture.send(socket, &capsule(Sqe::new(io::FLUSH, 1, 1), &[]));
        assert!(
            fixture.stalled() == 0 && fixture.rig.payload_bytes() > 0,
            "{nth}"
        );
        fixture.sleep(SECOND_NS);
        assert_eq!(
            (fixture.stalled(), fixture.rig.payload_bytes()),
            (1, 0),
            "{nth}"
        );
        assert_eq!(fixture.rig.connections(), 1, "the admin queue stays");
    }
}

#[test]
fn a_slow_host_is_not_closed_and_an_idle_one_causes_no_wake_up() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let queues = fixture.associate(SUBSYSTEM, OWN_HOST, 1);
    for r2t in fixture.request_r2ts(queues[1], 5) {
        fixture.sleep(STALL_NS - SECOND_NS);
        assert_eq!(
            fixture.call(queues[1], &r2t_data(&r2t)).status(),
            Status::SUCCESS
        );
    }
    fixture.sleep(STALL_NS);
    fixture.call(queues[0], &capsule(Sqe::new(admin::KEEP_ALIVE, 1, 0), &[]));
    let iterations = fixture.rig.server.borrow().iterations;
    fixture.sleep(100 * STALL_NS);
    assert_eq!(
        (fixture.rig.server.borrow().iterations, fixture.stalled()),
        (iterations, 0)
    );
}

/// The data for the R2T is behind a capsule, which waits for a buffer that the backend has.
#[test]
fn a_host_is_not_closed_for_the_time_that_the_backend_hangs() {
    let mut fixture = Fixture::new(SMALLEST_SLOTS);
    let socket = fixture.io_queue();
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = true);
    let r2t = fixture.request_r2ts(socket, 1)[0];
    fixture.send(socket, &large_capsule().repeat(17));
    fixture.sleep(10 * STALL_NS);
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = false);
    fixture.sleep(STALL_NS - SECOND_NS);
    fixture.send(socket, &r2t_data(&r2t));
    assert_eq!(
        (fixture.take_pdus(socket).len(), fixture.stalled()),
        (18, 0)
    );
}

#[test]
fn a_host_is_not_closed_for_the_time_that_the_target_was_suspended() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (socket, capsule) = (fixture.io_queue(), large_capsule());
    fixture.send(socket, &capsule[..1000]);
    fixture.rig.world.suspend(fixture.rig.node);
    fixture.sleep(2 * STALL_NS);
    fixture.rig.world.resume(fixture.rig.node);
    fixture.sleep(SECOND_NS);
    assert_eq!(
        fixture.call(socket, &capsule[1000..]).status(),
        Status::SUCCESS
    );
}

/// The initiator repeats its Asynchronous Event Request after each answer, and the identifiers are predictable.
#[test]
fn the_initiator_disconnects_a_controller_that_answers_commands_without_reading_them() {
    let Fixture { mut rig, machine } = Fixture::new(DEFAULT_SLOTS);
    let world = &mut rig.world;
    let at = std::net::SocketAddr::new(world.ip(machine.node), 4420);
    let listener = world.on(machine.node, |io| io.listen(at)).unwrap();
    let relayed = [(); 2].map(|()| {
        (
            machine.accept(world, listener),
            machine.connect(world, rig.at),
        )
    });
    let mut config = client::config(OWN_HOST);
    config.header_digest = Some(false); // the test reads and forges PDUs
    let client = Client::new(world, config);
    let association = client.start(world, at);
    let mut last_command = Vec::new();
    for _ in 0..100 {
        for (host, target) in relayed {
            let [commands, replies] =
                [host, target].map(|from| std::mem::take(&mut machine.socket(from).received));
            machine.send(world, target, &commands);
            machine.send(world, host, &replies);
            if commands.len() == 72 {
                last_command = commands;
            }
        }
        world.run_for(MS_NS);
    }
    assert!(client.history(association).was_ready && last_command[8] == admin::ASYNC_EVENT);
    let (admin_queue, slot, generation) = (relayed[0].0, last_command[10], last_command[11]);
    machine.socket(admin_queue).is_stalled = true;
    let generations = (0..0xff).cycle().skip(generation.into()).take(30_000);
    let events = generations.flat_map(|generation| {
        let cqe = Cqe::new(
            u16::from_le_bytes([slot, generation]),
            0,
            Status::SUCCESS,
            0,
        );
        pdu(Framing::default(), &Header::CapsuleResp(cqe), &[])
    });
    machine.send(world, admin_queue, &events.collect::<Vec<_>>());
    world.run_for(SECOND_NS);
    let lost = client.history(association).lost;
    assert!(
        matches!(lost, Some(LostReason::UnreadCommands { .. })),
        "{lost:?}"
    );
    client.disconnect(world);
}

#[test]
fn small_r2ts_leave_a_large_slot_for_the_capsule_in_front_of_their_data() {
    let mut fixture = Fixture::new([256, 64, 32]);
    let queue = fixture.io_queue();
    fixture.send(queue, &capsule(transfer(io::WRITE, 4), &[]).repeat(120));
    fixture.send(queue, &large_capsule());
    fixture.sleep(100 * MS_NS);
    let pdus = fixture.take_pdus(queue);
    assert!(pdus.iter().any(|pdu| as_completion(pdu).is_some()));
    fixture.finish();
}
