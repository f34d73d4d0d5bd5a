//! Records the events of a one-block simulation as a trace for `tla/TraceShard.tla`. It covers the stores and all
//! clients, including superseded ones.

use super::resilver_trace::set;
use super::{SentCommand, World};
use crate::core::{Command, CommandId, HostOpKind, Payload, Position, TraceEvent};
use shardmap::units::{BlockRange, Lba, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// The trace ends after this many clients, because each one enlarges the state of the model checker.
const CLIENTS_MAX: u64 = 6;

/// The trace recorder. It is off unless a test enables it.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    on: bool,
    lines: Vec<Line>,
    /// The trace lines of executed commands whose answer has not reached the client, by client and command.
    unheard: BTreeMap<(u64, CommandId), usize>,
    /// The written values, in the order in which they were first sent. A value that was never sent appears in no trace.
    sent: Vec<u64>,
    /// Clients that serve the block.
    serve: BTreeSet<u64>,
    /// Clients that wait for metad.
    asked: BTreeSet<u64>,
    /// The client that attached last.
    newest: u64,
    /// The number of events of superseded clients (`of_superseded`), and of their commands that stores refused
    /// (`refused`).
    of_superseded: usize,
    refused: usize,
    /// The trace has ended, and no more events are recorded.
    ended: bool,
}

#[derive(Debug)]
struct Line {
    text: String,
    /// For a command: whether its client received the answer, and whether the store had no unflushed write of the block
    /// then.
    answer: Option<(bool, bool)>,
}

impl Recorder {
    pub(super) const fn is_on(&self) -> bool {
        self.on
    }

    /// Returns the number of the write of a value. Zero means that it was never written.
    fn number(&self, value: u64) -> usize {
        let at = self.sent.iter().position(|v| *v == value);
        at.map_or(0, |n| n + 1)
    }

    fn log(&mut self, action: &str, client: u64, fields: &str) {
        if !self.on || self.ended {
            return;
        }
        self.newest = self.newest.max(client);
        self.of_superseded += usize::from(client > 0 && client < self.newest);
        let mut text = format!("[a |-> \"{action}\", e |-> {client}");
        if !fields.is_empty() {
            write!(text, ", {fields}").expect("writing to a string");
        }
        self.lines.push(Line { text, answer: None });
    }

    /// Records an executed command, whose answer may still be lost.
    fn log_command(&mut self, action: &str, sent: &SentCommand, fields: &str) {
        let before = self.lines.len();
        let store = format!("s |-> \"s{}\"{fields}", sent.at);
        self.log(action, sent.client, &store);
        if let Some(line) = self.lines.get_mut(before) {
            line.answer = Some((false, false));
            self.unheard.insert((sent.client, sent.id), before);
        }
    }
}

impl World {
    /// Enables recording, which limits each client to one block and one request at a time.
    pub(in crate::core::test) fn record_shard(&mut self) {
        self.shard.on = true;
    }

    /// Returns the trace up to the first event that the model does not describe, the number of events of superseded
    /// clients, and the number of their commands that were refused.
    pub(in crate::core::test) fn recorded_shard(self) -> (Vec<String>, usize, usize) {
        let truth = |is: bool| if is { "TRUE" } else { "FALSE" };
        let line = |line: Line| match line.answer {
            None => line.text + "]",
            Some((heard, covers)) => {
                let (heard, covers) = (truth(heard), truth(covers));
                line.text + &format!(", h |-> {heard}, c |-> {covers}]")
            }
        };
        let lines = self.shard.lines.into_iter().map(line).collect();
        (lines, self.shard.of_superseded, self.shard.refused)
    }

    /// Returns the number of the client that is running.
    fn client_no(&self) -> Option<u64> {
        self.client.as_ref().map(|c| c.client_no)
    }

    pub(super) fn shard_attach(&mut self) {
        self.shard.ended |= self.clients > CLIENTS_MAX;
        self.shard.log("attach", self.clients, "");
    }

    pub(super) fn shard_gone(&mut self) {
        let Some(client_no) = self.client_no() else {
            return;
        };
        self.shard.serve.remove(&client_no);
        self.shard.asked.remove(&client_no);
        self.shard.log("gone", client_no, "");
    }

    /// Records a release. To the model, one that precedes the reconciliation of the block is a crash.
    pub(super) fn shard_released(&mut self, is_equal: bool) {
        let client_no = self.client_no().expect("it releases");
        if is_equal {
            self.shard_serves(client_no); // the last vote may have ended in this step
            self.shard.log("release", client_no, "equal |-> TRUE");
            self.shard.log("switch", client_no, "");
        } else if self.shard.serve.contains(&client_no) {
            self.shard.log("release", client_no, "equal |-> FALSE");
        } else {
            self.shard_gone();
        }
    }

    pub(super) fn shard_crash(&mut self, at: Position) {
        let value = self.shard.number(self.stores[at.index()].value(0));
        let fields = format!("s |-> \"s{at}\", v |-> {value}");
        self.shard.log("crash", 0, &fields);
    }

    pub(super) fn shard_loss(&mut self, at: Position) {
        self.shard.log("loss", 0, &format!("s |-> \"s{at}\""));
    }

    /// Records that metad has committed a new membership.
    pub(super) fn shard_commit(&mut self, client: u64) {
        let members = set(self.metad.isr);
        self.shard.log("commit", client, &members);
    }

    /// Records a host write when its first command is sent.
    pub(super) fn shard_sent(&mut self, value: u64) {
        if self.shard.on && self.shard.number(value) == 0 {
            self.shard.sent.push(value);
            let client_no = self.client_no().expect("it sends");
            if self.shard.serve.insert(client_no) {
                self.shard.log("early", client_no, "");
            }
            let value = self.shard.number(value);
            self.shard
                .log("write", client_no, &format!("v |-> {value}"));
        }
    }

    pub(super) fn shard_refused(&mut self, client: u64) {
        let counts = self.shard.on && !self.shard.ended && client < self.clients;
        self.shard.refused += usize::from(counts);
    }

    /// Records a command that a store has executed. `marked` says whether the region's write-intent bit was set before.
    pub(super) fn shard_performed(&mut self, sent: &SentCommand, marked: bool) {
        if !self.shard.on {
            return;
        }
        let message = &sent.message;
        let first = |range: &BlockRange| range.start() == Lba(0);
        let value = self
            .shard
            .number(message.data.first().copied().unwrap_or(0));
        let value = format!(", v |-> {value}");
        let (what, fields) = match &message.what {
            Command::OpenSlice { .. } => ("opens", String::new()),
            Command::Write {
                from: Payload::Host { .. },
                fua,
                ..
            } => (if *fua { "WF" } else { "W" }, value),
            Command::Write { range, fua, .. } | Command::Zero { range, fua, .. }
                if first(range) =>
            {
                (if *fua { "C" } else { "copy" }, value)
            }
            Command::Flush => ("F", String::new()),
            Command::Stamp(stamp) => ("stamp", format!(", q |-> {}", stamp.seq.0)),
            Command::CompleteSlice(_) => ("complete", String::new()),
            Command::ClearMarks { .. } => {
                let store = &self.stores[sent.at.index()];
                if !marked || store.marks.contains_key(&0) {
                    return;
                }
                ("M", String::new())
            }
            _ => return,
        };
        self.shard.log_command(what, sent, &fields);
    }

    /// Records an answer that is about to reach its client.
    pub(super) fn shard_heard(&mut self, at: Position, id: CommandId, ok: bool) {
        let client = self.client.as_ref().expect("a client runs");
        let Some(line) = self.shard.unheard.remove(&(client.client_no, id)) else {
            return;
        };
        let machine = &client.machine;
        if ok && machine.replicas.awaited(id).is_some() {
            let covers = !machine.replicas[at].flushes.needs_flush();
            self.shard.lines[line].answer = Some((true, covers));
        }
    }

    pub(super) fn shard_done(&mut self, what: HostOpKind, value: Option<u64>, ok: bool) {
        self.shard.ended |= !ok;
        let client_no = self.client_no().expect("it completes");
        if self.shard.on && matches!(what, HostOpKind::Read(_)) {
            self.shard_serves(client_no); // a read waits only for the vote on its own block
        }
        let value = || format!("v |-> {}", self.shard.number(value.expect("it has data")));
        let (what, fields) = match what {
            HostOpKind::Write { .. } => ("ack", value()),
            HostOpKind::Flush => ("flushed", String::new()),
            HostOpKind::Read(_) => ("read", value()),
            HostOpKind::Zero { .. } | HostOpKind::MarkLost(_) | HostOpKind::Changes { .. } => {
                return;
            }
        };
        self.shard.log(what, client_no, &fields);
    }

    pub(super) fn shard_trace(&mut self, event: TraceEvent) {
        let Some(client_no) = self.client_no().filter(|_| self.shard.on) else {
            return;
        };
        self.shard.ended |= self.detaching;
        let position = |id: ReplicaId| {
            let at = self.map.stores.iter().position(|s| *s == id);
            Position::new(at.expect("of the map"))
        };
        let store = |id| format!("s |-> \"s{}\"", position(id));
        match event {
            TraceEvent::Open { store: id, .. } => {
                let client = self.client.as_ref().expect("it opens");
                let suspect = client.machine.replicas[position(id)].is_suspect();
                let suspect = if suspect { "TRUE" } else { "FALSE" };
                let fields = format!("{}, sus |-> {suspect}", store(id));
                self.shard.log("open", client_no, &fields);
            }
            TraceEvent::ConnBreak { store: id } => self.shard.log("break", client_no, &store(id)),
            TraceEvent::StartRs { store: id } => {
                let target = store(id);
                self.shard_serves(client_no); // the last vote may have ended in this step
                self.shard.log("resilver", client_no, &target);
            }
            TraceEvent::DropRs { store: id } => self.shard.log("drop", client_no, &store(id)),
            TraceEvent::Propose { isr } => {
                // The model has no request that replaces another one.
                self.shard.ended |= !self.shard.asked.insert(client_no);
                self.shard.log("propose", client_no, &set(isr));
            }
            TraceEvent::Join { store: id, .. } => {
                self.shard.asked.insert(client_no);
                self.shard.log("join", client_no, &store(id));
            }
            TraceEvent::Learn { isr, .. } => {
                self.shard.asked.remove(&client_no);
                self.shard.log("learn", client_no, &set(isr));
            }
            TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled => {
                self.shard_serves(client_no);
            }
            TraceEvent::Establish { .. }
            | TraceEvent::Sent(_)
            | TraceEvent::Answered(_)
            | TraceEvent::Suspect { .. }
            | TraceEvent::Planned { .. }
            | TraceEvent::Stable
            | TraceEvent::ReadyToExit { .. }
            | TraceEvent::Synced(_)
            | TraceEvent::Stamp { .. }
            | TraceEvent::RsFlush { .. }
            | TraceEvent::Verify { .. }
            | TraceEvent::Slow { .. }
            | TraceEvent::NoLongerSlow { .. }
            | TraceEvent::Full { .. }
            | TraceEvent::NoLongerFull { .. }
            | TraceEvent::Differed { .. }
            | TraceEvent::LeftUndecided { .. }
            | TraceEvent::AwaitsStore { .. }
            | TraceEvent::Resent { .. }
            | TraceEvent::ResendFailed { .. }
            | TraceEvent::Repaired { .. }
            | TraceEvent::Lost { .. }
            | TraceEvent::HeadBegun { .. }
            | TraceEvent::SnapshotDurable { .. }
            | TraceEvent::CatchUp { .. }
            | TraceEvent::DropCatchUp { .. }
            | TraceEvent::CaughtUp { .. }
            | TraceEvent::ViewSource { .. }
            | TraceEvent::Resilvered(_) => {}
        }
    }

    /// Records that the block is equal on all members, with its value.
    fn shard_serves(&mut self, client_no: u64) {
        if !self.shard.serve.insert(client_no) {
            return;
        }
        let machine = &self.client.as_ref().expect("it serves").machine;
        // A member may have lost its disk a moment ago.
        let isr = machine.membership.isr();
        let usable = machine.replicas.usable(isr);
        let first = usable.iter().chain(isr.iter()).next();
        let first = first.expect("never empty");
        let value = self.shard.number(self.stores[first.index()].value(0));
        self.shard
            .log("serve", client_no, &format!("v |-> {value}"));
    }
}
