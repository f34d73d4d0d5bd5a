//! Accumulates the events of one simulated block as TLA+ records (`Trace`), for validation against the models in
//! `tla/`. It also defines the events of the replication client that those models represent (`ClientEvent`).

use shardmap::units::{BlockRange, ReplicaId};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use volume::CommandTrace;

/// The reason for ending a trace when a store's contents cannot be read.
pub(super) const UNREADABLE: &str = "the contents of a store cannot be read";

/// A client event that the models represent, restricted to the stores of the block's shard.
#[derive(Debug)]
pub(super) enum ClientEvent {
    Opened(ReplicaId),
    Disconnected(ReplicaId),
    Proposes(BTreeSet<ReplicaId>),
    ProposesJoin(ReplicaId, BTreeSet<ReplicaId>),
    Learned(BTreeSet<ReplicaId>),
    /// The client has read the recent blocks of all members, and begins to reconcile them.
    Reconciles,
    /// All blocks are equal on all members.
    Serves,
    StartsResilver(ReplicaId),
    Planned(ReplicaId),
    DropsTarget(ReplicaId),
    Stable,
    Sent(CommandTrace),
    Answered(CommandTrace),
}

/// The trace so far, and the state that both recorders share.
#[derive(Debug)]
pub(super) struct Trace {
    pub(super) block: u64,
    pub(super) events_max: usize,
    /// The TLA+ records of the trace, without their closing bracket.
    pub(super) lines: Vec<String>,
    /// The stores of the block's shard.
    pub(super) stores: Vec<ReplicaId>,
    /// The writes, in the order in which they were first sent.
    pub(super) sent: Vec<u64>,
    pub(super) ended: Option<&'static str>,
}

impl Trace {
    pub(super) fn log(&mut self, action: &str, fields: &str) {
        if self.ended.is_some() {
            return;
        }
        let mut line = format!("[a |-> \"{action}\"");
        if !fields.is_empty() {
            write!(line, ", {fields}").expect("writing to a String cannot fail");
        }
        self.lines.push(line);
        if self.lines.len() >= self.events_max {
            self.ended = Some("the trace has the requested length");
        }
    }

    pub(super) fn end(&mut self, reason: &'static str) {
        self.ended.get_or_insert(reason);
    }

    pub(super) fn name(&self, store: ReplicaId) -> String {
        let at = self.stores.iter().position(|s| *s == store);
        format!("\"s{}\"", at.expect("the store holds the shard"))
    }

    pub(super) fn store(&mut self, action: &str, store: ReplicaId) {
        let name = self.name(store);
        self.log(action, &format!("s |-> {name}"));
    }

    pub(super) fn set(&self, members: &BTreeSet<ReplicaId>) -> String {
        let names: Vec<_> = members.iter().map(|s| self.name(*s)).collect();
        format!("m |-> {{{}}}", names.join(", "))
    }

    /// Returns the number of a write in the trace. Zero stands for an unwritten block.
    pub(super) fn number(&self, value: u64) -> usize {
        let at = self.sent.iter().position(|v| *v == value);
        at.map_or(0, |n| n + 1)
    }

    pub(super) fn covers_block(&self, range: Option<BlockRange>) -> bool {
        range.is_some_and(|r| (r.start().0..r.end().0).contains(&self.block))
    }
}
