//! Records the events of a one-block simulation as a trace for `tla/TraceResilver.tla`.

use super::{Client, World};
use crate::core::replicas::trace_of;
use crate::core::{
    Answer, Command, CommandId, CommandKind, Fault, HostOpKind, Members, Position, TraceEvent,
};
use shardmap::units::{Lba, ReplicaId};
use std::fmt::Write as _;

/// The trace recorder. It is off unless a test enables it.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    on: bool,
    lines: Vec<String>,
    /// The in-sync set as the client knows it.
    isr: Members,
    /// The in-sync set when the reconciliation began.
    reconciling: Members,
    open: Members,
    /// The client serves IO, and the block is reconciled or overwritten.
    attached: bool,
    writing: bool,
    /// The written values, in the order in which they were first sent. A value that was never sent appears in no trace.
    sent: Vec<u64>,
    /// The run contains an event that the model does not describe, so its trace is discarded.
    unmodelled: bool,
}

impl Recorder {
    /// Returns the number of the write of a value. Zero means that it was never written.
    fn number(&self, value: u64) -> usize {
        self.sent
            .iter()
            .position(|v| *v == value)
            .map_or(0, |n| n + 1)
    }

    fn log(&mut self, action: &str, fields: &str) {
        if !self.on {
            return;
        }
        let mut line = format!("[a |-> \"{action}\"");
        if !fields.is_empty() {
            write!(line, ", {fields}").expect("writing to a string");
        }
        self.lines.push(line + "]");
    }

    fn store(&mut self, action: &str, at: Position) {
        self.log(action, &format!("s |-> \"s{at}\""));
    }

    fn members(&mut self, isr: Members) {
        if self.attached {
            if !self.isr.minus(isr).is_empty() {
                self.log("exclude", &set(isr));
            }
            let come = isr.minus(self.isr);
            come.iter().for_each(|at| self.store("join", at));
        }
        self.isr = isr;
    }
}

pub(super) fn set(members: Members) -> String {
    let names: Vec<_> = members.iter().map(|at| format!("\"s{at}\"")).collect();
    format!("m |-> {{{}}}", names.join(", "))
}

impl World {
    /// Enables recording, which limits the host to one block and one request at a time.
    pub(in crate::core::test) fn record(&mut self) {
        self.recorder.on = true;
    }

    /// Returns the trace, unless the run contains an event that the model does not describe.
    pub(in crate::core::test) fn recorded(self) -> Option<Vec<String>> {
        (!self.recorder.unmodelled).then_some(self.recorder.lines)
    }

    pub(super) fn is_recording(&self) -> bool {
        self.recorder.on || self.shard.is_on()
    }

    pub(super) fn record_start(&mut self) {
        self.recorder.isr = self.metad.isr;
        self.recorder.reconciling = Members::EMPTY;
        self.recorder.open = Members::EMPTY;
        self.recorder.attached = false;
        self.recorder.writing = false;
    }

    pub(super) fn record_crash(&mut self, at: Position) {
        let value = self.recorder.number(self.stores[at.index()].value(0));
        self.recorder
            .log("crash", &format!("s |-> \"s{at}\", v |-> {value}"));
    }

    pub(super) fn record_loss(&mut self, at: Position) {
        self.recorder.store("loss", at);
    }

    /// Records the end of the client, including a membership change that metad has committed and the client has not
    /// learned.
    pub(super) fn record_gone(&mut self) {
        if self.recorder.attached {
            self.recorder.members(self.metad.isr);
            self.recorder.log("gone", "");
        }
        self.recorder.attached = false;
    }

    /// Records a write when its first command is sent, which means that it has its lock.
    pub(super) fn record_sent(&mut self, value: u64) {
        if self.recorder.on && !std::mem::replace(&mut self.recorder.writing, true) {
            self.record_attached("early");
            if self.recorder.number(value) == 0 {
                self.recorder.sent.push(value);
            }
            let value = self.recorder.number(value);
            self.recorder.log("write", &format!("v |-> {value}"));
        }
    }

    pub(super) fn record_answer(
        &mut self,
        id: CommandId,
        command: &Command,
        result: &Result<Answer, Fault>,
    ) {
        if !self.recorder.attached || self.detaching {
            return;
        }
        let Some(client) = self.client.as_ref().filter(|_| self.recorder.on) else {
            return;
        };
        let Some((to, purpose)) = client.machine.replicas.awaited(id) else {
            return;
        };
        let trace = trace_of(ReplicaId::default(), purpose, command);
        let (Some(trace), Ok(answer)) = (trace, result) else {
            return;
        };
        let concerned = trace.range.is_some_and(|range| range.start() == Lba(0));
        let what = match trace.what {
            CommandKind::Write => "land",
            CommandKind::Flush => "flush",
            CommandKind::Marks if matches!(answer, Answer::Marks(_, None)) => "marks",
            CommandKind::Marks if matches!(answer, Answer::Presence(page) if page.next.is_none()) => {
                "marks"
            }
            CommandKind::Presence if concerned => "presence",
            CommandKind::CopyRead if concerned => "source",
            CommandKind::CopyWrite if concerned => "copied",
            CommandKind::Complete => "complete",
            CommandKind::Marks
            | CommandKind::Presence
            | CommandKind::CopyRead
            | CommandKind::CopyWrite
            | CommandKind::ReconcileWrite
            | CommandKind::Stable => return,
        };
        if what == "flush" {
            // A write may complete while the flush of a reconciliation is in flight.
            let is_partial = client.machine.replicas[to].flushes.needs_flush();
            let covers = if is_partial { "FALSE" } else { "TRUE" };
            let fields = format!("s |-> \"s{to}\", c |-> {covers}");
            return self.recorder.log(what, &fields);
        }
        self.recorder.store(what, to);
    }

    pub(super) fn record_done(&mut self, what: HostOpKind, value: Option<u64>, ok: bool) {
        self.recorder.unmodelled |= !ok && self.client.is_some();
        match what {
            HostOpKind::Write { .. } => {
                self.recorder.writing = false;
                let value = self.recorder.number(value.expect("a write has data"));
                self.recorder.log("ack", &format!("v |-> {value}"));
            }
            HostOpKind::Flush => self.recorder.log("flushed", ""),
            HostOpKind::Read(_) => {
                self.record_attached("attach"); // a read waits only for the vote on its own block
                let value = self.recorder.number(value.expect("a read has data"));
                self.recorder.log("read", &format!("v |-> {value}"));
            }
            HostOpKind::Zero { .. } | HostOpKind::MarkLost(_) => self.recorder.unmodelled = true,
            HostOpKind::Changes { .. } => unreachable!("asked of views only"),
        }
    }

    pub(super) fn record_trace(&mut self, event: TraceEvent) {
        if !self.recorder.on || self.detaching {
            return;
        }
        let stores = &self.map.stores;
        let position =
            |id| Position::new(stores.iter().position(|s| *s == id).expect("of the map"));
        match event {
            TraceEvent::Open { store, .. } => {
                let at = position(store);
                self.recorder.open.insert(at);
                if self.recorder.attached {
                    self.record_open(at);
                }
            }
            TraceEvent::ConnBreak { store } => {
                let at = position(store);
                self.recorder.open.remove(at);
                if self.recorder.attached {
                    self.recorder.store("break", at);
                }
            }
            TraceEvent::Learn { isr, .. } => self.recorder.members(isr),
            TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled => {
                self.record_attached("attach")
            }
            TraceEvent::Propose { isr } if self.recorder.attached => {
                self.recorder.log("propose", &set(isr));
            }
            TraceEvent::StartRs { store } => {
                let target = position(store);
                self.record_attached("attach"); // the last vote may have ended in this step
                self.recorder.store("resilver", target);
            }
            TraceEvent::Planned { store, .. } => self.recorder.store("planned", position(store)),
            TraceEvent::DropRs { store } => self.recorder.store("drop", position(store)),
            TraceEvent::Stable => self.recorder.log("stable", ""),
            TraceEvent::Establish { .. } => self.recorder.reconciling = self.recorder.isr,
            TraceEvent::Sent(_)
            | TraceEvent::Answered(_)
            | TraceEvent::Propose { .. }
            | TraceEvent::Suspect { .. }
            | TraceEvent::Join { .. }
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
            | TraceEvent::ReadyToExit { .. }
            | TraceEvent::Synced(_)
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

    fn record_open(&mut self, at: Position) {
        let suspect = |c: &Client| c.machine.replicas[at].is_suspect();
        let suspect = self.client.as_ref().is_some_and(suspect);
        let suspect = if suspect { "TRUE" } else { "FALSE" };
        self.recorder
            .log("open", &format!("s |-> \"s{at}\", sus |-> {suspect}"));
    }

    /// Records the members and their value: as `attach` once the block is reconciled, or as `early` if a write comes
    /// first.
    fn record_attached(&mut self, action: &str) {
        if !self.recorder.on || std::mem::replace(&mut self.recorder.attached, true) {
            return; // a later reconciliation
        }
        let (isr, open) = (self.recorder.isr, self.recorder.open);
        let first = isr.iter().next().expect("never empty");
        let value = self.recorder.number(self.stores[first.index()].value(0));
        let fields = format!("{}, v |-> {value}", set(isr));
        self.recorder.log(action, &fields);
        let left = self.recorder.reconciling.minus(isr);
        left.iter().for_each(|at| self.recorder.store("left", at));
        // A member whose removal is pending had no session when that was requested, but may have one by now.
        let client = self.client.as_ref();
        let pending = client.and_then(|c| c.machine.membership.pending());
        let smaller = pending.filter(|to| isr.covers(*to));
        let leaving = smaller.map_or(Members::EMPTY, |to| isr.minus(to));
        let closed = isr.minus(open).or(leaving);
        closed
            .iter()
            .for_each(|at| self.recorder.store("break", at));
        if let Some(smaller) = smaller {
            self.recorder.log("propose", &set(smaller));
        }
        let opened = open.minus(isr.minus(leaving));
        opened.iter().for_each(|at| self.record_open(at));
    }
}
