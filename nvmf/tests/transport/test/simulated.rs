//! Tests of the target and the initiator in simulation, for behaviour that takes hours or depends on rare timing.

use super::both_ends::{BothEnds, NQN};
use crate::ram::NSID;
use nvmf::initiator::{AssociationId, Config, Failure, InitiatorEvent, Request};
use nvmf::target::Status;
use reactor::sim::{NodeId, SimConfig, SimWorld};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

const SECOND_NS: u64 = 1_000_000_000;

struct Pair {
    world: SimWorld,
    nodes: (NodeId, NodeId),
    server: Rc<RefCell<BothEnds>>,
    client: Rc<RefCell<BothEnds>>,
}

/// Returns a server and a client that is connected to it.
fn pair(seed: u64) -> Pair {
    pair_with(seed, BothEnds::config())
}

fn pair_with(seed: u64, config: Config) -> Pair {
    let mut world = SimWorld::new(SimConfig::seeded(seed));
    let nodes = (world.add_node(), world.add_node());
    let at = SocketAddr::new(world.ip(nodes.0), 4420);
    let server = world.boot(nodes.0, |io| {
        let mut inside = BothEnds::new(BothEnds::config());
        inside.target.listen(io, at).unwrap();
        inside
    });
    let client = world.boot(nodes.1, |io| {
        let mut inside = BothEnds::new(config);
        inside.initiator.connect(io, at, NQN);
        inside
    });
    let ready = |client: &BothEnds| matches!(client.events[..], [InitiatorEvent::Ready { .. }]);
    assert!(world.run_to(SECOND_NS, |_| ready(&client.borrow())));
    Pair {
        world,
        nodes,
        server,
        client,
    }
}

#[test]
fn an_idle_association_lives_for_hours() {
    let mut pair = pair(1);
    pair.world.run_for(6 * 3600 * SECOND_NS);
    assert_eq!(
        pair.server
            .borrow()
            .target
            .connection_and_association_counts(),
        (2, 1)
    );
    assert_eq!(pair.client.borrow().events.len(), 1, "nothing but Ready");
}

#[test]
fn a_silent_host_is_disconnected_after_kato() {
    let mut pair = pair(2);
    pair.world.run_for(60 * SECOND_NS);
    pair.world.partition(pair.nodes.0, pair.nodes.1);
    // The host's last Keep Alive was at most KATO/2 (7.5 s) ago, so the association lasts between 7.5 s and 17 s
    // longer.
    pair.world.run_for(7 * SECOND_NS);
    assert_eq!(
        pair.server
            .borrow()
            .target
            .connection_and_association_counts()
            .1,
        1
    );
    pair.world.run_for(11 * SECOND_NS);
    let server = pair.server.borrow();
    assert_eq!(server.target.connection_and_association_counts(), (0, 0));
    assert!(
        server.ram.associations.is_empty(),
        "the backend was notified"
    );
}

#[test]
fn a_crashed_host_leaves_nothing_behind() {
    let mut pair = pair(3);
    pair.world.crash(pair.nodes.1);
    pair.world.run_for(SECOND_NS);
    assert_eq!(
        pair.server
            .borrow()
            .target
            .connection_and_association_counts(),
        (0, 0)
    );
}

/// A connection borrows a staging slot while it is busy. Reclaiming the slot must not harm the connection in any
/// state, or leave behind anything that wakes an idle server.
#[test]
fn an_idle_connection_returns_its_borrowed_staging_slot() {
    for seed in 0..20 {
        let mut pair = pair(seed);
        let association = ready(&pair);
        let server = pair.nodes.0;
        let in_use = |pair: &mut Pair| pair.world.on(server, |io| io.arena().in_use_bytes());
        let idle_bytes = in_use(&mut pair);
        let mut most_bytes = 0;
        // Pause up to 0.3 s between bursts and then stop, so that the reclaim timer fires both under load and when
        // idle.
        for round in 0..8 {
            write_together(&mut pair, association, 64);
            most_bytes = most_bytes.max(in_use(&mut pair));
            pair.world.run_for(SECOND_NS / 10 * (round % 4));
        }
        assert!(most_bytes > idle_bytes, "seed {seed}: nothing was lent");
        pair.world.run_for(3 * SECOND_NS);
        assert_eq!(in_use(&mut pair), idle_bytes, "seed {seed}");
        let before = pair.world.on(server, |io| io.counters().ops);
        pair.world.run_for(60 * SECOND_NS);
        let ops = pair.world.on(server, |io| io.counters().ops) - before;
        assert!(ops < 60, "seed {seed}: {ops} ops beside keep-alives");
        write_together(&mut pair, association, 64);
    }
}

fn ready(pair: &Pair) -> AssociationId {
    match pair.client.borrow_mut().events.remove(0) {
        InitiatorEvent::Ready { association, .. } => association,
        InitiatorEvent::Done { .. }
        | InitiatorEvent::Lost { .. }
        | InitiatorEvent::NamespacesChanged { .. }
        | InitiatorEvent::Stopping { .. } => panic!("not ready"),
    }
}

/// Submits `count` single-block writes in one event loop iteration, and waits for all of them.
fn write_together(pair: &mut Pair, association: AssociationId, count: u64) {
    let client = pair.client.clone();
    pair.world.on(pair.nodes.1, |io| {
        for slba in 0..count {
            let data = io.arena().take(4096).unwrap().freeze();
            let request = Request::Write {
                nsid: NSID,
                slba,
                blocks: 1,
                fua: false,
                data,
                tag: 0,
            };
            let initiator = &mut client.borrow_mut().initiator;
            initiator.submit(io, association, slba, request).unwrap();
        }
    });
    let all = |_: &mut SimWorld| client.borrow().events.len() as u64 == count;
    assert!(pair.world.run_to(SECOND_NS, all));
    for event in client.borrow_mut().events.drain(..) {
        let InitiatorEvent::Done { result, .. } = event else {
            panic!("{event:?}");
        };
        assert!(result.is_ok(), "{result:?}");
    }
}

/// Each seed segments the TCP streams differently. Reads must always return the written data.
#[test]
fn data_survives_every_way_of_cutting_the_stream() {
    for seed in 0..40 {
        let mut pair = pair(seed);
        let association = ready(&pair);
        for (index, blocks) in [1u32, 4, 5, 17, 32].into_iter().enumerate() {
            let slba = 100 * index as u64;
            let fill = u8::try_from(seed).unwrap() + 1;
            for reading in [false, true] {
                let client = pair.client.clone();
                pair.world.on(pair.nodes.1, |io| {
                    let mut buffer = io.arena().take(blocks * 4096).unwrap();
                    let request = if reading {
                        Request::Read {
                            nsid: NSID,
                            slba,
                            blocks,
                            into: buffer,
                            tag: 0,
                        }
                    } else {
                        buffer.bytes_mut().fill(fill);
                        let data = buffer.freeze();
                        Request::Write {
                            nsid: NSID,
                            slba,
                            blocks,
                            fua: true,
                            data,
                            tag: 0,
                        }
                    };
                    let mut client = client.borrow_mut();
                    client
                        .initiator
                        .submit(io, association, 1, request)
                        .unwrap();
                });
                let has_event = |_: &mut SimWorld| !client.borrow().events.is_empty();
                assert!(pair.world.run_to(SECOND_NS, has_event), "seed {seed}");
                let event = client.borrow_mut().events.remove(0);
                let InitiatorEvent::Done {
                    request, result, ..
                } = event
                else {
                    panic!("seed {seed}: {event:?}");
                };
                assert!(result.is_ok(), "seed {seed}: {result:?}");
                if let Request::Read { into, .. } = request {
                    assert!(into.bytes().iter().all(|byte| *byte == fill), "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn a_stopping_target_waits_only_for_hosts_that_prepare_and_at_most_two_seconds() {
    let own = BothEnds::config().host_nqn;
    for (host_nqn, reports_stop, waits) in [
        (&own[..], true, true),
        (&own, false, false),
        ("nqn.test:standard", true, false),
    ] {
        let mut pair = pair_with(
            1,
            Config {
                host_nqn: host_nqn.into(),
                reports_stop,
                ..BothEnds::config()
            },
        );
        ready(&pair);
        let server = pair.server.clone();
        pair.world.on(pair.nodes.0, |io| {
            server.borrow_mut().target.announce_stop(io)
        });
        for (ms, awaits) in [(10, waits), (1_980, waits), (20, false)] {
            pair.world.run_for(ms * 1_000_000);
            assert_eq!(server.borrow().target.awaits_hosts(), awaits, "{host_nqn}");
        }
        assert_eq!(
            matches!(
                pair.client.borrow().events[..],
                [InitiatorEvent::Stopping { .. }]
            ),
            waits
        );
    }
}

/// Cancels a read at every point of its transfer, while the network delivers nothing more.
#[test]
fn a_cancelled_read_returns_its_whole_buffer_and_leaves_the_stream_intact() {
    let mut within_payload = 0;
    for (seed, steps) in (0..6).flat_map(|seed| (0..25).map(move |steps| (seed, steps))) {
        let mut pair = pair(seed);
        let (association, client, (there, here)) = (ready(&pair), pair.client.clone(), pair.nodes);
        pair.world.on(here, |io| {
            let into = io.arena().take(32 * 4096).unwrap();
            let request = Request::Read {
                nsid: NSID,
                slba: 0,
                blocks: 32,
                into,
                tag: 0,
            };
            client
                .borrow_mut()
                .initiator
                .submit(io, association, 1, request)
                .unwrap();
        });
        (0..steps).for_each(|_| _ = pair.world.step());
        if !client.borrow().events.is_empty() {
            continue;
        }
        pair.world.partition(there, here);
        pair.world.on(here, |io| {
            let BothEnds {
                initiator, events, ..
            } = &mut *client.borrow_mut();
            initiator.cancel_read(io, association, 1, events);
            within_payload += u32::from(events.is_empty());
        });
        pair.world.run_for(SECOND_NS / 100);
        let event = client.borrow_mut().events.pop();
        let Some(InitiatorEvent::Done {
            request: Request::Read { mut into, .. },
            result,
            ..
        }) = event
        else {
            panic!("seed {seed}, {steps} steps: {event:?}");
        };
        assert_eq!(result, Err(Failure::Status(Status::ABORTED_BY_REQUEST)));
        into.bytes_mut().fill(7);
        pair.world.heal_partition(there, here);
        pair.world.run_for(SECOND_NS);
        write_together(&mut pair, association, 2);
        assert_eq!(client.borrow().initiator.cancelled_reads(association), 0);
        assert!(into.bytes() == [7; 32 * 4096]);
    }
    assert!(within_payload > 0);
}
