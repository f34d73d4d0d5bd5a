//! Tests of simulated handshakes.

use super::*;
use crate::driver::{PeerIdentity, Side};

const SERVER: [u8; 16] = [5; 16];
const CLIENT: [u8; 16] = [6; 16];

type Outcome = Result<Done, Errno>;

/// An echo server that secures its sockets if it has an identity. Without one, it answers a handshake with a byte
/// of plaintext.
#[derive(Default)]
struct SecureServer {
    outcomes: Vec<Outcome>,
}

impl App for SecureServer {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        match &completion.event {
            Event::Op {
                op: Op::Accept { listener },
                result: Ok(Done::Socket { handle, .. }),
            } if io.secures() => {
                let (socket, side, listener) = (*handle, Side::Server, *listener);
                io.submit(token(4), Op::Secure { socket, side });
                io.submit(token(0), Op::Accept { listener });
            }
            Event::Op {
                op: Op::Secure { socket, .. },
                result,
            } => {
                self.outcomes.push(*result);
                if result.is_ok() {
                    Server::recv(io, *socket);
                } else {
                    io.submit(token(3), Op::close(*socket));
                }
            }
            Event::Op {
                op: Op::Recv { socket, into },
                result: Ok(Done::Bytes(1..)),
            } if into.0.bytes()[0] == 0x16 => {
                let mut answer = io.arena().take(1).unwrap();
                answer.bytes_mut()[0] = 3;
                let (socket, parts) = (*socket, vec![answer.freeze()]);
                io.submit(token(2), Op::Send { socket, parts });
            }
            Event::Op { .. } | Event::Timer(_) | Event::Rung => {
                Server.on_completion(io, completion);
            }
        }
    }
    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
    fn is_finished(&self) -> bool {
        false
    }
}

fn identity(role: u8, uuid: [u8; 16]) -> Option<SimIdentity> {
    Some(SimIdentity {
        role,
        uuid,
        serial: 7,
        keys: [1].into(),
    })
}

fn proved(role: u8, uuid: [u8; 16], encrypted: bool) -> Outcome {
    Ok(Done::Secured(Some(PeerIdentity {
        role,
        uuid,
        serial: 7,
        encrypted,
    })))
}

/// A client and a server, both with an identity.
struct Pair {
    bench: Bench,
    server: NodeId,
    app: Rc<RefCell<SecureServer>>,
}

impl Pair {
    fn new(seed: u64) -> Self {
        let mut bench = Bench::new(seed);
        let server = bench.world.add_node();
        bench.world.credentials(server).identity = identity(2, SERVER);
        bench.world.credentials(bench.node).identity = identity(3, CLIENT);
        let app = bench.world.boot(server, |io| {
            Server::start(io);
            SecureServer::default()
        });
        Self { bench, server, app }
    }

    fn client_credentials(&self) -> RefMut<'_, SimCredentials> {
        self.bench.world.credentials(self.bench.node)
    }

    fn server_credentials(&self) -> RefMut<'_, SimCredentials> {
        self.bench.world.credentials(self.server)
    }

    fn begin(&mut self) -> Handle {
        let socket = self.bench.connect(self.server).unwrap();
        let side = Side::Client { server: SERVER };
        self.bench.submit(1, Op::Secure { socket, side });
        socket
    }

    fn outcome_within(&mut self, ns: u64) -> Option<Outcome> {
        self.bench.result_within(1, ns).map(|(_, result)| result)
    }

    fn secure(&mut self) -> (Handle, Outcome) {
        let socket = self.begin();
        (socket, self.outcome_within(SECOND).unwrap())
    }

    fn assert_echoes(&mut self, socket: Handle) {
        self.bench.send(2, socket, b"x");
        self.bench.recv(3, socket);
        let (op, result) = self.bench.result_within(3, SECOND).unwrap();
        assert_eq!(result, Ok(Done::Bytes(1)));
        assert!(matches!(op, Op::Recv { into, .. } if into.0.bytes()[0] == b'x'));
    }
}

#[test]
fn both_ends_learn_their_peer_and_either_can_ask_for_encryption() {
    for seed in 0..40 {
        let (client_asks, server_asks) = (seed & 1 != 0, seed & 2 != 0);
        let mut pair = Pair::new(seed);
        pair.client_credentials().encrypt = client_asks;
        pair.server_credentials().encrypt = server_asks;
        let (socket, outcome) = pair.secure();
        let encrypted = client_asks || server_asks;
        assert_eq!(outcome, proved(2, SERVER, encrypted));
        pair.assert_echoes(socket);
        assert_eq!(pair.app.borrow().outcomes, [proved(3, CLIENT, encrypted)]);
    }
}

#[test]
fn a_client_refuses_the_wrong_server_and_does_not_fall_back() {
    let changes: [fn(&Pair); 4] = [
        |pair| pair.server_credentials().identity = identity(2, [9; 16]),
        |pair| pair.server_credentials().identity = identity(3, SERVER),
        |pair| pair.server_credentials().identity.as_mut().unwrap().keys = [2].into(),
        |pair| pair.client_credentials().revoked = [(SERVER, 7)].into(),
    ];
    for change in changes {
        let mut pair = Pair::new(1);
        change(&pair);
        assert_eq!(pair.secure().1, Err(Errno::ACCESS_DENIED));
        pair.bench.world.run_for(SECOND);
        assert_eq!(pair.app.borrow().outcomes, []);
    }
}

#[test]
fn a_server_refuses_a_revoked_client() {
    let mut pair = Pair::new(1);
    pair.server_credentials().revoked = [(CLIENT, 7)].into();
    assert_eq!(pair.secure().1, Err(Errno::ACCESS_DENIED));
    assert_eq!(pair.app.borrow().outcomes, [Err(Errno::ACCESS_DENIED)]);
}

#[test]
fn a_newer_certificate_and_one_common_key_are_accepted() {
    let mut pair = Pair::new(1);
    pair.client_credentials().revoked = [(SERVER, 6)].into();
    pair.server_credentials().identity.as_mut().unwrap().keys = [1, 2].into();
    assert_eq!(pair.secure().1, proved(2, SERVER, false));
}

#[test]
fn a_client_falls_back_to_plaintext_only_if_security_is_not_required() {
    for seed in 0..20 {
        let mut pair = Pair::new(seed);
        pair.server_credentials().identity = None;
        assert_eq!(pair.secure().1, Err(Errno::PLAINTEXT_PEER));
        pair.client_credentials().required = true;
        assert_eq!(pair.secure().1, Err(Errno::ACCESS_DENIED));
        assert_eq!(pair.bench.world.handshake_counts().fallbacks, 1);
    }
}

#[test]
fn a_server_passes_on_a_plaintext_client_with_all_its_bytes() {
    let mut pair = Pair::new(1);
    pair.server_credentials().required = true;
    pair.client_credentials().identity = None;
    assert!(!pair.bench.world.on(pair.bench.node, |io| io.secures()));
    let socket = pair.bench.connect(pair.server).unwrap();
    pair.assert_echoes(socket);
    assert_eq!(pair.app.borrow().outcomes, [Ok(Done::Secured(None))]);
    assert_eq!(pair.secure().1, Err(Errno::NOT_SUPPORTED));
}

#[test]
fn handshakes_can_be_slow_or_fail() {
    let mut pair = Pair::new(1);
    pair.client_credentials().required = true;
    pair.bench.world.set_handshake_faults(HandshakeFaults {
        delay_ns: (SECOND, SECOND),
        fail_one_in: None,
    });
    pair.begin();
    assert_eq!(pair.outcome_within(4 * SECOND - 1), None);
    assert_eq!(pair.outcome_within(SECOND), Some(proved(2, SERVER, false)));
    pair.bench.world.set_handshake_faults(HandshakeFaults {
        delay_ns: (0, 0),
        fail_one_in: Some(1),
    });
    assert_eq!(pair.secure().1, Err(Errno::CONNECTION_RESET));
    assert_eq!(pair.app.borrow().outcomes[1], Err(Errno::BAD_MESSAGE));
}

#[test]
fn a_partition_holds_a_handshake_until_a_close_cancels_it() {
    let mut pair = Pair::new(1);
    let (client, server) = (pair.bench.node, pair.server);
    let socket = pair.begin();
    pair.bench.world.partition(client, server);
    assert_eq!(pair.outcome_within(SECOND), None);
    pair.bench.submit(2, Op::close(socket));
    assert_eq!(pair.outcome_within(SECOND), Some(Err(Errno::CANCELED)));
    pair.bench.world.heal_partition(client, server);
    pair.bench.world.run_for(SECOND);
    assert_eq!(pair.app.borrow().outcomes, [Err(Errno::CONNECTION_RESET)]);
}
