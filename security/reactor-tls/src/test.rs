//! Identities, and a blocking interface to a secured reactor, for the tests of this crate.

mod fuzz;
mod interruptions;
mod nvme;
mod refusals;
mod scheduling;
mod stock_peer;
mod streams;
mod workers;

use crate::{Credentials, Policy, Secured};
use reactor::{
    AnyDriver, App, ArenaConfig, Completion, Done, Driver, DriverKind, Errno, Event, Handle, Op,
    OpId, PeerIdentity, Side, Token, UringConfig,
};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread::Scope;
use trust::{ClusterKey, Identity, KeyRing, Name, PrivateKey, Role};
use uuid::Uuid;

const DRIVERS: [DriverKind; 2] = [DriverKind::Uring, DriverKind::Poll];
const SERVER: Name = Name {
    role: Role::Storage,
    uuid: Uuid::from_u128(0x5e),
};
const HOST: Name = Name {
    role: Role::Client,
    uuid: Uuid::from_u128(0xc1),
};
const TO_SERVER: Side = Side::Client {
    server: SERVER.uuid.into_bytes(),
};
const SERIAL: u64 = 5;
const LOOPBACK: &str = "127.0.0.1:0";
/// Ends a test that hangs.
const WATCHDOG: Token = Token::of(9);
const WATCHDOG_NS: u64 = 120_000_000_000;

/// Returns a ring of fixed keys, one for each byte.
fn ring(keys: &[u8]) -> KeyRing {
    let key = |byte: &u8| ClusterKey::from_secret([*byte; 32]);
    let first = KeyRing::new(key(&keys[0]));
    let add = |ring: KeyRing, byte| ring.with_key(key(byte)).unwrap();
    keys[1..].iter().fold(first, add)
}

fn identity(keys: &[u8], name: Name) -> Identity {
    let key = PrivateKey::generate();
    let issued = ring(keys).issue(&key.request(), name, SERIAL);
    Identity::new(key, &issued).unwrap()
}

fn credentials_of(keys: &[u8], name: Name) -> Credentials {
    let credentials = Credentials::new();
    credentials.set_identity(&identity(keys, name));
    credentials
}

fn credentials(name: Name, encrypt: bool) -> Credentials {
    let credentials = credentials_of(&[1], name);
    let required = true;
    credentials.set_policy(Policy { required, encrypt });
    credentials
}

fn proved(name: Name, encrypted: bool) -> Option<PeerIdentity> {
    Some(PeerIdentity {
        role: name.role as u8,
        uuid: name.uuid.into_bytes(),
        serial: SERIAL,
        encrypted,
    })
}

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

fn driver(kind: DriverKind, slot_counts: [u32; 3]) -> AnyDriver {
    driver_with(kind, slot_counts, true)
}

fn driver_with(kind: DriverKind, slot_counts: [u32; 3], zero_copy_sends: bool) -> AnyDriver {
    // One test has 1024 sockets, which is the default limit of an ordinary user.
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let config = UringConfig {
        ops_max: 4096,
        zero_copy_sends,
        arena: ArenaConfig::of(slot_counts),
        ..UringConfig::default()
    };
    let mut driver = AnyDriver::new(kind, config).unwrap();
    driver.arm(WATCHDOG, WATCHDOG_NS);
    driver
}

/// The completed ops, with the values of their tokens.
#[derive(Default)]
struct Inbox {
    done: Vec<(u64, Op, Result<Done, Errno>)>,
    is_finished: bool,
}

impl App for Inbox {
    fn on_completion(&mut self, _: &mut dyn Driver, completion: Completion) {
        assert_ne!(completion.token, WATCHDOG, "the test hangs");
        if let Event::Op { op, result } = completion.event {
            self.done.push((completion.token.value, op, result));
        }
    }

    fn on_iteration_end(&mut self, _: &mut dyn Driver) {}

    fn is_finished(&self) -> bool {
        self.is_finished
    }
}

const fn token(value: u64) -> Token {
    Token {
        value,
        ..Token::of(1)
    }
}

/// A reactor. Its methods run the event loop until their op has completed.
struct End {
    driver: AnyDriver,
    secured: Secured<Inbox>,
}

impl End {
    /// Creates a reactor without zero-copy sends, so that no buffer may outlive its socket.
    fn new(kind: DriverKind, credentials: &Credentials) -> Self {
        Self {
            driver: driver_with(kind, [80, 4, 72], false),
            secured: Secured::new(Inbox::default(), credentials.clone()),
        }
    }

    fn io<R>(&mut self, call: impl FnOnce(&mut dyn Driver) -> R) -> R {
        self.secured.with_io(&mut self.driver, |_, io| call(io))
    }

    fn submit(&mut self, value: u64, op: Op) -> OpId {
        self.io(|io| io.submit(token(value), op))
    }

    fn wait(&mut self, value: u64) -> (Op, Result<Done, Errno>) {
        loop {
            let done = &mut self.secured.app_mut().done;
            if let Some(at) = done.iter().position(|(found, ..)| *found == value) {
                let (_, op, result) = done.remove(at);
                return (op, result);
            }
            self.driver.run_once(&mut self.secured);
        }
    }

    /// Runs one iteration, even if nothing happens.
    fn iterate(&mut self) {
        let at_ns = self.driver.now_ns() + 100_000;
        let timer = self.driver.arm(token(0), at_ns);
        self.driver.run_once(&mut self.secured);
        self.driver.disarm(timer);
    }

    fn run(&mut self, op: Op) -> Result<Done, Errno> {
        self.submit(0, op);
        self.wait(0).1
    }

    fn open(&mut self, op: Op) -> Handle {
        let Ok(Done::Socket { handle, .. }) = self.run(op) else {
            panic!("no socket")
        };
        handle
    }

    fn listen(&mut self) -> (Handle, SocketAddr) {
        let listener = self.driver.listen(LOOPBACK.parse().unwrap()).unwrap();
        (listener, self.driver.local_addr(listener).unwrap())
    }

    /// Returns the accepted and the connected end of a connection within this reactor.
    fn socket_pair(&mut self) -> [Handle; 2] {
        let (listener, to) = self.listen();
        let connected = self.open(Op::Connect { to });
        [self.open(Op::Accept { listener }), connected]
    }

    fn secure(&mut self, socket: Handle, side: Side) -> Result<Option<PeerIdentity>, Errno> {
        let Done::Secured(peer) = self.run(Op::Secure { socket, side })? else {
            panic!("not the result of a handshake")
        };
        Ok(peer)
    }

    fn send_op(&self, socket: Handle, bytes: &[u8], part_bytes: usize) -> Op {
        let part = |chunk: &[u8]| {
            let len_bytes = u32::try_from(chunk.len()).unwrap();
            let mut window = self.driver.arena().take(len_bytes).unwrap();
            window.bytes_mut().copy_from_slice(chunk);
            window.freeze()
        };
        let parts = bytes.chunks(part_bytes).map(part).collect();
        Op::Send { socket, parts }
    }

    fn send(&mut self, socket: Handle, bytes: &[u8]) -> Result<Done, Errno> {
        self.run(self.send_op(socket, bytes, 128 * 1024))
    }

    /// Returns a receive of `len` bytes, in two windows if possible.
    fn recv_op(&self, socket: Handle, len: usize) -> Op {
        let len_bytes = u32::try_from(len.min(128 * 1024)).unwrap();
        let mut second = self.driver.arena().take(len_bytes).unwrap();
        let first = second.split_to(len_bytes.div_ceil(3));
        let into = (first, Some(second).filter(|window| !window.is_empty()));
        Op::Recv { socket, into }
    }

    fn receive(&mut self, socket: Handle, len: usize) -> Result<Vec<u8>, Errno> {
        self.submit(0, self.recv_op(socket, len));
        received(self.wait(0))
    }

    /// Receives `len` bytes, at most `window` at a time.
    fn receive_all(&mut self, socket: Handle, len: usize, window: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while all.len() < len {
            let bytes = self.receive(socket, window.min(len - all.len())).unwrap();
            assert!(!bytes.is_empty(), "the stream ends after {}", all.len());
            all.extend(bytes);
        }
        all
    }

    /// Asserts that the wrapper has no connection, timer or buffer.
    fn assert_empty(&self) {
        let sockets = &self.secured.sockets;
        assert_eq!(sockets.connections_and_timer(), (0, false));
        assert_eq!(sockets.shared.pool.in_use_bytes(), 0);
    }
}

fn received((op, result): (Op, Result<Done, Errno>)) -> Result<Vec<u8>, Errno> {
    let (Op::Recv { into, .. }, Done::Bytes(len)) = (op, result?) else {
        panic!("not a receive")
    };
    let windows = std::iter::once(&into.0).chain(&into.1);
    let mut bytes = windows
        .map(|window| window.bytes())
        .collect::<Vec<_>>()
        .concat();
    bytes.truncate(len as usize);
    Ok(bytes)
}

/// What a relay between the two ends does to the bytes.
#[derive(Clone, Copy)]
enum Relay {
    None,
    /// Forwards at most this many bytes per segment.
    Split(usize),
    /// Flips a bit of the client's stream at this offset.
    Flip(usize),
}

impl Relay {
    /// Starts the relay, and returns the address to which the client connects.
    fn start<'scope>(self, scope: &'scope Scope<'scope, '_>, server: SocketAddr) -> SocketAddr {
        let (chunk, flip_at) = match self {
            Self::None => return server,
            Self::Split(chunk) => (chunk, None),
            Self::Flip(at) => (4096, Some(at)),
        };
        let listener = TcpListener::bind(LOOPBACK).unwrap();
        let address = listener.local_addr().unwrap();
        scope.spawn(move || {
            let (client, _) = listener.accept().unwrap();
            let server = TcpStream::connect(server).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| forward(&client, &server, chunk, flip_at));
                forward(&server, &client, chunk, None);
            });
        });
        address
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, chunk: usize, flip_at: Option<usize>) {
    to.set_nodelay(true).unwrap();
    let (mut buffer, mut offset) = (vec![0; chunk], 0);
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        if let Some(at) = flip_at.filter(|at| (offset..offset + len).contains(at)) {
            buffer[at - offset] ^= 1;
        }
        offset += len;
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    // The other end may have reset the connection already.
    drop(to.shutdown(Shutdown::Write));
}

/// Runs a server and a client on two reactors. Each gets its end of one TCP connection.
fn connect<S: Send, C>(
    kind: DriverKind,
    [server, client]: [&Credentials; 2],
    relay: Relay,
    serve: impl FnOnce(&mut End, Handle) -> S + Send,
    call: impl FnOnce(&mut End, Handle) -> C,
) -> (S, C) {
    std::thread::scope(|scope| {
        let (listening, address) = mpsc::channel();
        let served = scope.spawn(move || {
            let mut end = End::new(kind, server);
            let (listener, at) = end.listen();
            listening.send(at).unwrap();
            let socket = end.open(Op::Accept { listener });
            let result = serve(&mut end, socket);
            end.run(Op::close(socket)).unwrap();
            end.assert_empty();
            result
        });
        let to = relay.start(scope, address.recv().unwrap());
        let mut end = End::new(kind, client);
        let socket = end.open(Op::Connect { to });
        let result = call(&mut end, socket);
        end.run(Op::close(socket)).unwrap();
        end.assert_empty();
        (served.join().unwrap(), result)
    })
}

type Handshaken = Result<Option<PeerIdentity>, Errno>;

/// Returns the results of a handshake at the server and at the client.
fn handshake(kind: DriverKind, ends: [&Credentials; 2]) -> (Handshaken, Handshaken) {
    connect(
        kind,
        ends,
        Relay::None,
        |end, socket| end.secure(socket, Side::Server),
        |end, socket| end.secure(socket, TO_SERVER),
    )
}
