//! Passes the blocks that crash peers may have lost from one client to the next, through the store (rule I5).
//! The store also names the blocks that its earlier peers still hold (rule I8).
//!
//! This is a step in opening a session. It therefore precedes any flush, removal or takeover that relies on the store.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::{Replica, Session};
use crate::core::{Command, Members, Position, Replicator, SessionStep, Step};
use shardmap::dirty::BlockSet;
use shardmap::units::Lba;
use slice::recovery::{PeerBlocks, UnflushedBlocks};

impl Replica {
    /// Returns those of the store's crash peers that may have lost the last write to a block.
    pub(in crate::core) fn maybe_stale_peers(&self, block: Lba) -> Members {
        match self.peer_blocks.unflushed.contains(block) {
            true => self.status.crash_peers,
            false => Members::EMPTY,
        }
    }

    /// Returns the command that reads the undecided blocks, if the store can have any.
    fn read_undecided(&self) -> Option<Command> {
        (!self.status.earlier_peers.is_empty()).then_some(Command::ReadUnflushed)
    }
}

impl Replicator {
    /// Reads the blocks from a member that names crash peers. An unchecked member that names none has crashed under
    /// this client, and is told the blocks. A suspect is not, because the client never relies on it.
    pub(super) fn exchange_unflushed(&mut self, at: Position, step: &mut Step) {
        self.replicas[at].peer_blocks = PeerBlocks::default();
        let replica = &self.replicas[at];
        let has_doubts = replica.status.tracks_blocks && replica.status.unchecked;
        let what = if !has_doubts || !self.membership.may_be_member(at) {
            None
        } else if !replica.status.crash_peers.is_empty() {
            Some(Command::ReadUnflushed)
        } else {
            let blocks = self.unflushed_on(replica.status.stamp_isr.without(at));
            (!replica.suspect && !blocks.is_empty())
                .then(|| Command::SetUnflushed(UnflushedBlocks::covering(&blocks)))
                .or_else(|| replica.read_undecided())
        };
        let Some(what) = what else {
            return self.learn_marks(at, step);
        };
        self.replicas[at].session = Session::Unflushed;
        self.ask_session(at, SessionStep::Unflushed, what, step);
    }

    /// Continues to open the session. `found` is the answer to a ReadUnflushed.
    pub(in crate::core) fn on_unflushed_exchanged(
        &mut self,
        at: Position,
        found: Option<PeerBlocks>,
        step: &mut Step,
    ) {
        let replica = &mut self.replicas[at];
        assert_eq!(replica.session, Session::Unflushed);
        if let (None, Some(what)) = (&found, replica.read_undecided()) {
            return self.ask_session(at, SessionStep::Unflushed, what, step);
        }
        replica.peer_blocks = found.unwrap_or_default();
        self.learn_marks(at, step);
    }

    /// Returns the blocks whose current version is not known to be durable on all of these stores.
    fn unflushed_on(&self, stores: Members) -> BlockSet {
        let mut blocks = BlockSet::new();
        for at in stores.and(self.layout.occupied()).iter() {
            let replica = &self.replicas[at];
            blocks.merge(&replica.flushes.unflushed());
            for todo in [&replica.missed.todo, &replica.missed.undecided] {
                blocks.merge(&todo.blocks);
                blocks.merge(&todo.to_compare);
            }
            blocks.merge(&replica.missed.refused);
        }
        blocks
    }
}
