//! Tests of the initiator over real sockets, against a mock target that can also misbehave.

use super::*;
use crate::proto::status::Status;
use mock_target::{MockOptions, MockTarget};
use reactor::uring::{UringConfig, UringDriver};
use reactor::{App, ArenaConfig, Token};
use std::collections::BTreeMap;

mod io;
mod loss;
mod mock_target;

const OWNER: u8 = 3;
const WATCHDOG: u8 = 9;
const NQN: &str = "nqn.2026-01.io.ublkstor:storaged:test";

/// The test's reactor app: an initiator and the events that it has produced.
struct Inbox {
    initiator: Initiator,
    events: Vec<InitiatorEvent>,
}

impl App for Inbox {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        assert_ne!(
            completion.token.owner, WATCHDOG,
            "nothing happened for half a minute"
        );
        self.initiator
            .on_completion(io, completion, &mut self.events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        self.initiator.is_idle()
    }
}

/// A reactor with an initiator on it.
struct World {
    io: UringDriver,
    inbox: Inbox,
}

fn config() -> Config {
    let mut config = Config::new(
        OWNER,
        "nqn.2026-01.io.ublkstor:clientd:test".into(),
        [9; 16],
    );
    config.queue_depth = 32;
    (config.header_digest, config.data_digest) = (Some(false), Some(false));
    config
}

impl World {
    fn new(config: Config) -> Self {
        let arena = ArenaConfig::of([256, 64, 80]);
        let io = UringDriver::new(UringConfig {
            arena,
            ..UringConfig::default()
        })
        .unwrap();
        let initiator = Initiator::new(config);
        Self {
            io,
            inbox: Inbox {
                initiator,
                events: Vec::new(),
            },
        }
    }

    /// Returns a world with a ready association to the given mock target.
    fn ready(config: Config, model: &MockTarget) -> (Self, AssociationId) {
        let mut world = Self::new(config);
        let id = world.connect(model);
        match world.next() {
            InitiatorEvent::Ready { association, .. } if association == id => (world, id),
            other => panic!("not ready: {other:?}"),
        }
    }

    fn connect(&mut self, model: &MockTarget) -> AssociationId {
        self.inbox.initiator.connect(&mut self.io, model.at, NQN)
    }

    /// Runs the event loop until there is an event, and returns it.
    fn next(&mut self) -> InitiatorEvent {
        let at_ns = self.io.now_ns() + 30_000_000_000;
        let token = Token::of(WATCHDOG);
        let watchdog = self.io.arm(token, at_ns);
        // Send the requests that were submitted outside the event loop.
        self.inbox.on_iteration_end(&mut self.io);
        while self.inbox.events.is_empty() {
            self.io.run_once(&mut self.inbox);
        }
        self.io.disarm(watchdog);
        self.inbox.events.remove(0)
    }

    fn submit(&mut self, to: AssociationId, user: u64, request: Request) {
        let taken = self.inbox.initiator.submit(&mut self.io, to, user, request);
        taken.unwrap_or_else(|request| panic!("refused: {request:?}"));
    }

    fn call(&mut self, to: AssociationId, request: Request) -> (Request, Result<Reply, Failure>) {
        self.submit(to, 7, request);
        match self.next() {
            InitiatorEvent::Done {
                association,
                user: 7,
                request,
                result,
            } => {
                assert_eq!(association, to);
                (request, result)
            }
            other => panic!("not done: {other:?}"),
        }
    }

    fn lost(&mut self) -> LostReason {
        match self.next() {
            InitiatorEvent::Lost { reason, .. } => reason,
            other => panic!("not lost: {other:?}"),
        }
    }

    fn read(&self, slba: u64, blocks: u32) -> Request {
        let into = self.io.arena().take(blocks * 4096).unwrap();
        Request::Read {
            nsid: 1,
            slba,
            blocks,
            into,
            tag: 0,
        }
    }

    /// Builds a write request whose blocks hold the `pattern` for `seed`.
    fn write(&self, slba: u64, blocks: u32, seed: u64) -> Request {
        let mut data = self.io.arena().take(blocks * 4096).unwrap();
        for (at, block) in (slba..).zip(data.bytes_mut().chunks_mut(4096)) {
            block.copy_from_slice(&pattern(at, seed));
        }
        let data = data.freeze();
        Request::Write {
            nsid: 1,
            slba,
            blocks,
            fua: false,
            data,
            tag: 0,
        }
    }

    /// Aborts the association and checks that all buffers are freed.
    fn end(mut self, id: AssociationId) {
        self.inbox.initiator.abort(&mut self.io, id);
        assert_eq!(self.lost(), LostReason::Aborted);
        assert!(self.inbox.initiator.is_idle());
        assert_eq!(self.io.arena().in_use_bytes(), 0, "windows were kept");
    }
}

/// Returns a block's content, which encodes its LBA and seed and differs in every word.
fn pattern(lba: u64, seed: u64) -> [u8; 4096] {
    let mut block = [0; 4096];
    for (word, bytes) in (0u64..).zip(block.chunks_mut(8)) {
        let value = (lba << 20 ^ seed << 9 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bytes.copy_from_slice(&value.to_le_bytes());
    }
    block
}
