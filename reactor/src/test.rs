//! Tests that the `uring` and `poll` drivers must both pass, against the running kernel.

/// Makes two tests of each function, one for each driver.
macro_rules! on_both_drivers {
    ($($(#[$attribute:meta])* $test:ident,)+) => {
        mod uring {
            $(#[test] $(#[$attribute])* fn $test() { super::$test(crate::DriverKind::Uring); })+
        }
        mod poll {
            $(#[test] $(#[$attribute])* fn $test() { super::$test(crate::DriverKind::Poll); })+
        }
    };
}

pub(crate) mod devices;
pub(crate) mod doorbells;
pub(crate) mod files;
mod shutdown;
pub(crate) mod sockets;
pub(crate) mod timers;

use crate::*;
use std::collections::VecDeque;
use std::net::SocketAddr;

/// Collects all completions, so that tests can wait for specific ones.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(crate) arrived: VecDeque<Completion>,
    pub(crate) finished: bool,
    pub(crate) iteration_ends: u64,
}

impl App for Inbox {
    fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
        self.arrived.push_back(completion);
    }

    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {
        self.iteration_ends += 1;
    }

    fn is_finished(&self) -> bool {
        self.finished
    }
}

fn driver(kind: DriverKind, config: UringConfig) -> AnyDriver {
    AnyDriver::new(kind, config).unwrap()
}

pub(crate) struct Bench {
    pub(crate) io: AnyDriver,
    pub(crate) inbox: Inbox,
}

/// Returns a configuration small enough that several drivers fit into an unprivileged user's
/// locked-memory limit.
pub(crate) fn config() -> UringConfig {
    UringConfig {
        sq_entries: 32,
        ops_max: 512,
        handles_max: 128,
        timers_max: 64,
        spin_us: 0,
        zero_copy_sends: true,
        arena: ArenaConfig::of([32, 8, 4]),
        drain_ms: 5000,
    }
}

pub(crate) fn token(value: u64) -> Token {
    Token {
        owner: 1,
        index: 2,
        value,
    }
}

impl Bench {
    pub(crate) fn new(kind: DriverKind) -> Self {
        Self::with(kind, config())
    }

    pub(crate) fn with(kind: DriverKind, config: UringConfig) -> Self {
        Self {
            io: driver(kind, config),
            inbox: Inbox::default(),
        }
    }

    /// Runs the event loop until the completion with this token value arrives. Other completions
    /// stay in the inbox.
    pub(crate) fn wait(&mut self, value: u64) -> Event {
        loop {
            let found = self
                .inbox
                .arrived
                .iter()
                .position(|c| c.token == token(value));
            if let Some(index) = found {
                return self.inbox.arrived.remove(index).unwrap().event;
            }
            self.io.run_once(&mut self.inbox);
        }
    }

    pub(crate) fn result(&mut self, value: u64) -> (Op, Result<Done, Errno>) {
        match self.wait(value) {
            Event::Op { op, result } => (op, result),
            other @ (Event::Timer(_) | Event::Rung) => panic!("{other:?} under token {value}"),
        }
    }

    /// Submits an op and waits for its completion.
    pub(crate) fn run(&mut self, op: Op) -> (Op, Result<Done, Errno>) {
        const VALUE: u64 = u64::MAX;
        self.io.submit(token(VALUE), op);
        self.result(VALUE)
    }

    pub(crate) fn buf(&self, bytes: &[u8]) -> Buf {
        self.window(bytes.len(), |into| into.copy_from_slice(bytes))
            .freeze()
    }

    pub(crate) fn window(&self, len: usize, fill: impl FnOnce(&mut [u8])) -> BufMut {
        let mut window = self.io.arena().take(u32::try_from(len).unwrap()).unwrap();
        fill(window.bytes_mut());
        window
    }

    /// Returns a connected pair of sockets: the connecting end and the accepting end.
    pub(crate) fn pair(&mut self) -> (Handle, Handle) {
        let listener = self.io.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let to = self.io.local_addr(listener).unwrap();
        let ends = self.pair_through(listener, to);
        self.run(Op::close(listener)).1.unwrap();
        ends
    }

    pub(crate) fn pair_through(&mut self, listener: Handle, to: SocketAddr) -> (Handle, Handle) {
        self.io.submit(token(u64::MAX - 1), Op::Accept { listener });
        let near = socket(self.run(Op::Connect { to }).1);
        let far = socket(self.result(u64::MAX - 1).1);
        assert_eq!(near.1, to);
        (near.0, far.0)
    }
}

pub(crate) fn socket(result: Result<Done, Errno>) -> (Handle, SocketAddr) {
    match result.unwrap() {
        Done::Socket { handle, peer } => (handle, peer),
        other @ (Done::Bytes(_) | Done::Secured(_) | Done::Value(_) | Done::Nothing) => {
            panic!("{other:?}")
        }
    }
}

pub(crate) fn pattern(len: usize, seed: usize) -> Vec<u8> {
    (0..len)
        .map(|i| u8::try_from((i * 31 + (i >> 8) * 7 + seed) % 251).unwrap())
        .collect()
}
