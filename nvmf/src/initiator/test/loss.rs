//! Tests of how the initiator handles a lost or failed connection to a target. Every request must be returned once.

use super::*;
use crate::proto::pdu::FatalError;
use proptest::prelude::*;
use slice::wire::Frame;
use std::net::TcpListener;

/// Fills the queue with reads and writes, and returns their number.
fn fill(world: &mut World, id: AssociationId) -> u64 {
    let mut count = 0;
    while world.inbox.initiator.has_capacity(id) {
        let request = match count % 3 {
            0 => world.read(count, 32),
            1 => world.write(count, 32, 1),
            _ => world.write(count, 2, 1),
        };
        world
            .inbox
            .initiator
            .submit(&mut world.io, id, count, request)
            .unwrap();
        count += 1;
    }
    count
}

/// Collects events until `Lost`, and checks that every request is returned once before it, with its
/// whole buffer.
fn collect(world: &mut World, count: u64) -> (LostReason, u64) {
    let (reason, failures) = collect_any(world, count);
    assert!(
        failures
            .iter()
            .all(|failure| *failure == Failure::ConnectionLost)
    );
    (reason, failures.len() as u64)
}

fn collect_any(world: &mut World, count: u64) -> (LostReason, Vec<Failure>) {
    let mut back = BTreeMap::new();
    let mut failures = Vec::new();
    let reason = loop {
        match world.next() {
            InitiatorEvent::Done {
                user,
                request,
                result,
                ..
            } => {
                match &request {
                    Request::Read { blocks, into, .. } => {
                        assert_eq!(into.len_bytes(), blocks * 4096);
                    }
                    Request::Write { blocks, data, .. } => {
                        assert_eq!(data.len_bytes(), blocks * 4096);
                    }
                    other => panic!("{other:?}"),
                }
                failures.extend(result.err());
                assert!(
                    back.insert(user, ()).is_none(),
                    "request {user} came back twice"
                );
            }
            InitiatorEvent::Lost { reason, .. } => break reason,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        back.len() as u64,
        count,
        "all requests are returned before the loss is reported"
    );
    assert!(world.inbox.events.is_empty() && world.inbox.initiator.is_idle());
    assert_eq!(world.io.arena().in_use_bytes(), 0, "windows were kept");
    (reason, failures)
}

#[test]
fn killing_the_target_during_io_returns_every_request_once() {
    for close_at in [1, 2, 3, 7, 20, 31] {
        let model = MockTarget::start(MockOptions {
            close_at,
            c2h_bytes: 7000,
            ..MockOptions::default()
        });
        let (mut world, id) = World::ready(config(), &model);
        let count = fill(&mut world, id);
        assert_eq!(count, 32);
        let (reason, failed) = collect(&mut world, count);
        assert!(
            matches!(
                reason,
                LostReason::PeerClosed { .. } | LostReason::Socket { .. }
            ),
            "{reason:?}"
        );
        assert!(failed >= 1);
    }
}

#[test]
fn an_unresponsive_target_loses_the_association_at_the_deadline() {
    let model = MockTarget::start(MockOptions {
        silent_after: 5,
        ..MockOptions::default()
    });
    let short = Config {
        command_deadline_ms: 50,
        ..config()
    };
    let (mut world, id) = World::ready(short, &model);
    let count = fill(&mut world, id);
    let (reason, failed) = collect(&mut world, count);
    assert!(
        matches!(
            reason,
            LostReason::Deadline {
                queue: QueueId::Io,
                ..
            }
        ),
        "{reason:?}"
    );
    // On a slow machine, the deadline may pass before the first five requests complete.
    assert!(failed >= 27);
}

#[test]
fn an_abort_returns_every_request_once() {
    let model = MockTarget::start(MockOptions {
        silent_after: 0,
        ..MockOptions::default()
    });
    let (mut world, id) = World::ready(config(), &model);
    let count = fill(&mut world, id);
    world.inbox.on_iteration_end(&mut world.io);
    world.inbox.initiator.abort(&mut world.io, id);
    world.inbox.initiator.abort(&mut world.io, id);
    let request = world.read(0, 1);
    assert!(
        world
            .inbox
            .initiator
            .submit(&mut world.io, id, 0, request)
            .is_err()
    );
    assert_eq!(collect(&mut world, count), (LostReason::Aborted, count));
}

#[test]
fn an_abort_during_setup_ends_the_association() {
    let model = MockTarget::start(MockOptions::default());
    for generations in 0..12 {
        let mut world = World::new(config());
        let id = world.connect(&model);
        for _ in 0..generations {
            if world.inbox.events.is_empty() {
                world.io.run_once(&mut world.inbox);
            }
        }
        world.inbox.initiator.abort(&mut world.io, id);
        let mut last = world.next();
        if matches!(last, InitiatorEvent::Ready { .. }) {
            last = world.next();
        }
        assert!(matches!(
            last,
            InitiatorEvent::Lost {
                reason: LostReason::Aborted,
                ..
            }
        ));
        assert_eq!(world.io.arena().in_use_bytes(), 0);
    }
}

#[test]
fn a_refused_connection_is_reported_with_its_errno() {
    // No other test uses this address, so the port stays closed.
    let at = TcpListener::bind("127.63.0.2:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let mut world = World::new(config());
    world.inbox.initiator.connect(&mut world.io, at, NQN);
    let reason = world.lost();
    let LostReason::OpenFailed {
        queue: QueueId::Admin,
        errno,
    } = reason
    else {
        panic!("{reason:?}");
    };
    assert_eq!(errno, reactor::Errno::CONNECTION_REFUSED.0);
}

#[test]
fn a_silent_listener_causes_a_connect_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut world = World::new(Config {
        connect_timeout_ms: 50,
        ..config()
    });
    world
        .inbox
        .initiator
        .connect(&mut world.io, listener.local_addr().unwrap(), NQN);
    assert!(matches!(world.lost(), LostReason::ConnectTimeout { .. }));
}

#[test]
fn a_target_that_disconnects_during_setup_ends_the_association() {
    for opcode in [0x06, 0x09] {
        let model = MockTarget::start(MockOptions {
            disconnect_on: Some(opcode),
            ..MockOptions::default()
        });
        let mut world = World::new(config());
        world.connect(&model);
        let reason = world.lost();
        let queue = QueueId::Admin;
        assert_eq!(reason, LostReason::PeerClosed { queue });
        assert_eq!(world.io.arena().in_use_bytes(), 0);
    }
}

#[test]
fn a_protocol_violation_during_setup_ends_the_association() {
    let model = MockTarget::start(MockOptions {
        maxh2cdata: 4,
        ..MockOptions::default()
    });
    let mut world = World::new(config());
    world.connect(&model);
    let (queue, fatal) = (QueueId::Admin, FatalError::field(12));
    assert_eq!(world.lost(), LostReason::ProtocolViolation { queue, fatal });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// If a target answers with arbitrary bytes, every request is still returned once and the loss
    /// is reported. That happens at the deadline if the bytes are a prefix of a valid PDU.
    #[test]
    fn garbage_returns_every_request_once(
        kind in 0u8..12,
        cid in prop_oneof![0x100u16..0x103, 0u16..40, any::<u16>()],
        mut bytes in prop::collection::vec(any::<u8>(), 8..600),
        lawful_frame in any::<bool>(),
    ) {
        if lawful_frame {
            let data = if kind == 7 { bytes.len().saturating_sub(24) } else { 0 };
            let hlen = if kind <= 1 { 128 } else { 24 };
            let plen = u32::try_from(usize::from(hlen) + data).unwrap();
            bytes[..4].copy_from_slice(&[kind, 0, hlen, if data > 0 { 24 } else { 0 }]);
            bytes[4..8].copy_from_slice(&plen.to_le_bytes());
            let at = if kind == 5 { 20 } else { 8 };
            if bytes.len() > at + 2 {
                bytes[at..at + 2].copy_from_slice(&cid.to_le_bytes());
            }
        }
        let model = MockTarget::start(MockOptions { override_reply: Some(bytes), ..MockOptions::default() });
        let short = Config { command_deadline_ms: 40, queue_depth: 6, ..config() };
        let (mut world, id) = World::ready(short, &model);
        let count = fill(&mut world, id);
        collect_any(&mut world, count);
    }
}

/// A CapsuleResp for a cid that is not in flight.
const FOREIGN_CID: &[u8] = &[
    5, 0, 24, 0, 24, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x77, 0x77, 0, 0,
];
/// An R2T for cid 0100h, which is the read: it reuses slot 0 after Connect.
const R2T_FOR_A_READ: &[u8] = &[
    9, 0, 24, 0, 24, 0, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0,
];
/// A header with an undefined PDU type.
const UNKNOWN_TYPE: &[u8] = &[8, 0, 24, 0, 24, 0, 0, 0];
/// A CapsuleResp with the wrong HLEN for its type.
const WRONG_HLEN: &[u8] = &[5, 0, 255, 0, 255, 0, 0, 0];
/// C2HTermReq.
const TERMINATE: &[u8] = &[
    3, 0, 24, 0, 24, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
];

#[test]
fn a_protocol_violation_gets_a_terminate_request_and_ends_only_its_association() {
    let cases: [(&'static [u8], (u16, u32)); 4] = [
        (FOREIGN_CID, (1, 20)),
        (R2T_FOR_A_READ, (2, 0)),
        (UNKNOWN_TYPE, (1, 0)),
        (WRONG_HLEN, (1, 2)),
    ];
    for (bytes, term) in cases {
        let model = MockTarget::start(MockOptions {
            override_reply: Some(bytes.to_vec()),
            ..MockOptions::default()
        });
        let healthy = MockTarget::start(MockOptions::default());
        let (mut world, bystander) = World::ready(config(), &healthy);
        let id = world.connect(&model);
        assert!(matches!(world.next(), InitiatorEvent::Ready { .. }));
        let read = world.read(0, 1);
        let (_, result) = world.call(id, read);
        assert_eq!(result, Err(Failure::ConnectionLost));
        let reason = world.lost();
        assert!(
            matches!(
                reason,
                LostReason::ProtocolViolation {
                    queue: QueueId::Io,
                    ..
                }
            ),
            "{reason:?}"
        );
        // The terminate request was sent before the socket was closed and `Lost` was reported, but
        // the mock target's thread may not have read it yet.
        let seen = std::iter::repeat_with(|| {
            std::thread::yield_now();
            model.terminated()
        });
        let seen = seen.take(1_000_000).find(|seen| !seen.is_empty());
        assert_eq!(seen.as_deref(), Some(&[term][..]));
        let read = world.read(0, 1);
        assert!(world.call(bystander, read).1.is_ok());
    }
}

#[test]
fn a_terminate_request_is_not_answered_with_one() {
    let model = MockTarget::start(MockOptions {
        override_reply: Some(TERMINATE.to_vec()),
        ..MockOptions::default()
    });
    let (mut world, id) = World::ready(config(), &model);
    let read = world.read(0, 1);
    assert_eq!(world.call(id, read).1, Err(Failure::ConnectionLost));
    assert_eq!(world.lost(), LostReason::PeerTerminated { fes: 2, fei: 0 });
    assert_eq!(model.terminated(), []);
}

#[test]
fn an_exhausted_arena_backpressures_commands_and_fails_new_connections() {
    let model = MockTarget::start(MockOptions::default());
    let (mut world, id) = World::ready(config(), &model);
    let taken: Vec<_> = std::iter::from_fn(|| world.io.arena().take(4096)).collect();
    let request = Request::Vendor {
        nsid: 1,
        frame: Frame {
            opcode: 0xc1,
            cdw10_15: [0; 6],
            data: Some(vec![1]),
            reply_len_bytes: 0,
        },
    };
    let refused = world.inbox.initiator.submit(&mut world.io, id, 1, request);
    let request = refused.expect_err("no memory for the data");
    world.connect(&model);
    assert_eq!(
        world.lost(),
        LostReason::NoBuffers {
            queue: QueueId::Admin
        }
    );
    drop(taken);
    assert!(world.call(id, request).1.is_ok());
    world.end(id);
}
