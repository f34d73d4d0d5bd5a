//! Records the events that the successive clients of a simulated volume observe, as a trace that is validated against
//! the TLA+ model of resilvering (`tla/TraceResilver.tla`).
//!
//! A trace ends at a failed write, and before a superseded client that keeps running.

use super::Recorder;
use super::trace::{ClientEvent, Trace, UNREADABLE};
use super::view::{Ended, FlushState, Request, Requests};
use crate::sim::Sim;
use shardmap::units::ReplicaId;
use std::collections::{BTreeMap, BTreeSet};
use volume::{CommandKind, CommandTrace};

#[derive(Debug, Default)]
struct Client {
    host: usize,
    isr: BTreeSet<ReplicaId>,
    /// The smaller in-sync set that the client has requested, if any.
    proposed: Option<BTreeSet<ReplicaId>>,
    open: BTreeSet<ReplicaId>,
    /// The in-sync set when the reconciliation began.
    reconciling: BTreeSet<ReplicaId>,
    /// The client serves the block.
    attached: bool,
    requests: Requests,
    target: Option<ReplicaId>,
    flush_states: BTreeMap<ReplicaId, FlushState>,
}

/// The recorder for `TraceResilver`.
#[derive(Debug)]
pub(crate) struct ResilverRecorder {
    pub(super) trace: Trace,
    client: Option<Client>,
}

impl ResilverRecorder {
    pub(super) const fn new(trace: Trace) -> Self {
        Self {
            trace,
            client: None,
        }
    }

    fn attached(&mut self) -> Option<&mut Client> {
        self.client.as_mut().filter(|c| c.attached)
    }

    /// Records a change of the membership.
    fn members(&mut self, isr: BTreeSet<ReplicaId>) {
        let Some(client) = &mut self.client else {
            return;
        };
        client.proposed = None;
        let was = std::mem::replace(&mut client.isr, isr.clone());
        if !client.attached {
            return;
        }
        if !was.is_subset(&isr) {
            let set = self.trace.set(&isr);
            self.trace.log("exclude", &set);
        }
        for store in isr.difference(&was) {
            self.trace.store("join", *store);
        }
    }

    fn propose(&mut self, isr: BTreeSet<ReplicaId>) {
        let Some(client) = self.client.as_mut().filter(|c| c.isr != isr) else {
            return; // the change concerns only other shards
        };
        client.proposed = Some(isr.clone());
        if client.attached {
            let set = self.trace.set(&isr);
            self.trace.log("propose", &set);
        }
    }

    fn disconnected(&mut self, store: ReplicaId) {
        let Some(client) = &mut self.client else {
            return;
        };
        client.open.remove(&store);
        client
            .flush_states
            .entry(store)
            .or_default()
            .on_disconnect();
        if client.attached {
            self.trace.store("break", store);
        }
    }

    fn sent_flush(&mut self, store: ReplicaId) {
        if let Some(client) = &mut self.client {
            client.flush_states.entry(store).or_default().sends_flush();
        }
    }

    fn flush_answered(&mut self, store: ReplicaId) {
        let Some(client) = &mut self.client else {
            return;
        };
        let flush_state = client.flush_states.entry(store).or_default();
        let is_relevant = flush_state.unflushed || client.target == Some(store);
        let covers = flush_state.flushed();
        if client.attached && is_relevant {
            let (name, covers) = (
                self.trace.name(store),
                if covers { "TRUE" } else { "FALSE" },
            );
            self.trace
                .log("flush", &format!("s |-> {name}, c |-> {covers}"));
        }
    }

    fn gone(&mut self) {
        if self.client.take().is_some_and(|c| c.attached) {
            self.trace.log("gone", "");
        }
    }
}

impl Sim {
    fn resilver(&mut self) -> Option<&mut ResilverRecorder> {
        match self.recorder.as_deref_mut() {
            Some(Recorder::Resilver(it)) if it.trace.ended.is_none() => Some(it),
            Some(Recorder::Resilver(_) | Recorder::Shard(_)) | None => None,
        }
    }

    /// Returns the recorder if the client that it follows is on this host.
    fn followed(&mut self, host: usize) -> Option<&mut ResilverRecorder> {
        self.resilver()
            .filter(|r| r.client.as_ref().is_some_and(|c| c.host == host))
    }

    pub(super) fn resilver_grant(&mut self, host: usize, isr: &BTreeSet<ReplicaId>) {
        let stores = self.stores_of_block();
        let Some(recorder) = self.resilver() else {
            return;
        };
        if recorder.client.as_ref().is_some_and(|c| c.attached) {
            return recorder.trace.end("a superseded client keeps running");
        }
        recorder.trace.stores = stores;
        let isr = isr
            .iter()
            .copied()
            .filter(|s| recorder.trace.stores.contains(s));
        recorder.client = Some(Client {
            host,
            isr: isr.collect(),
            ..Client::default()
        });
    }

    pub(super) fn resilver_gone(&mut self, host: usize) {
        if let Some(recorder) = self.followed(host) {
            recorder.gone();
        }
    }

    pub(super) fn resilver_crash(&mut self, store: ReplicaId, value: usize) {
        if let Some(ResilverRecorder { trace, .. }) = self.resilver() {
            let name = trace.name(store);
            trace.log("crash", &format!("s |-> {name}, v |-> {value}"));
        }
    }

    pub(super) fn resilver_loss(&mut self, store: ReplicaId) {
        if let Some(recorder) = self.resilver() {
            recorder.trace.store("loss", store);
        }
    }

    pub(super) fn resilver_done(&mut self, host: usize, request: &Request<'_>) {
        let Some(ResilverRecorder { trace, client }) = self.followed(host) else {
            return;
        };
        let client = client.as_mut().filter(|c| c.attached);
        match client.and_then(|c| c.requests.end(trace, request)) {
            Some(Ended::Failed) => trace.end("a write failed"),
            Some(Ended::Foreign) => trace.end("a read returned foreign data"),
            Some(Ended::Ack { number, durable }) => {
                trace.log("ack", &format!("v |-> {number}"));
                if durable {
                    trace.log("flushed", "");
                }
            }
            Some(Ended::Read(number)) => trace.log("read", &format!("v |-> {number}")),
            Some(Ended::Flushed) => trace.log("flushed", ""),
            None => {}
        }
    }

    pub(super) fn resilver_on_event(&mut self, host: usize, seen: &ClientEvent) {
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let client = recorder.client.as_mut().expect("checked above");
        let attached = client.attached;
        match seen {
            ClientEvent::Opened(store) => {
                client.open.insert(*store);
                if attached {
                    self.record_open(host, *store);
                }
            }
            ClientEvent::Disconnected(store) => recorder.disconnected(*store),
            ClientEvent::Learned(isr) => recorder.members(isr.clone()),
            ClientEvent::Proposes(isr) => recorder.propose(isr.clone()),
            ClientEvent::Reconciles => client.reconciling.clone_from(&client.isr),
            ClientEvent::Serves => self.record_attached(host, "attach"),
            ClientEvent::StartsResilver(store) => {
                self.record_attached(host, "attach");
                if let Some(recorder) = self.followed(host) {
                    recorder.client.as_mut().expect("checked above").target = Some(*store);
                    recorder.trace.store("resilver", *store);
                }
            }
            ClientEvent::Planned(store) => recorder.trace.store("planned", *store),
            ClientEvent::DropsTarget(store) => recorder.trace.store("drop", *store),
            ClientEvent::Stable if attached => recorder.trace.log("stable", ""),
            ClientEvent::Sent(command) => self.record_sent(host, command),
            ClientEvent::Answered(command) => self.record_answered(host, command),
            ClientEvent::ProposesJoin(..) | ClientEvent::Stable => {}
        }
    }

    fn record_sent(&mut self, host: usize, command: &CommandTrace) {
        let Some(recorder) = self.followed(host) else {
            return;
        };
        if command.what == CommandKind::Flush {
            return recorder.sent_flush(command.store);
        }
        if command.what != CommandKind::Write || !recorder.trace.covers_block(command.range) {
            return;
        }
        self.record_attached(host, "early");
        let id = command
            .request
            .expect("every write belongs to a host request");
        let op = self.hosts[host].ops.get(&id).copied();
        let Some(ResilverRecorder { trace, client }) = self.followed(host) else {
            return;
        };
        let client = client.as_mut().expect("checked above");
        if let Some(action) = client.requests.write(trace, id, op.as_ref()) {
            trace.log(action, &format!("v |-> {}", trace.number(id)));
        }
    }

    fn record_answered(&mut self, host: usize, command: &CommandTrace) {
        let next_op = self.next_op;
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let hit = recorder.trace.covers_block(command.range);
        let store = command.store;
        if command.what == CommandKind::Flush {
            return recorder.flush_answered(store);
        }
        if recorder.attached().is_none() {
            return;
        }
        let what = match command.what {
            CommandKind::Write if hit => "land",
            CommandKind::Marks => "marks",
            CommandKind::Presence if hit => "presence",
            CommandKind::CopyRead if hit => "source",
            CommandKind::CopyWrite if hit => "copied",
            CommandKind::Complete => "complete",
            // These concern other blocks, or are part of another step in the model.
            CommandKind::Write
            | CommandKind::Presence
            | CommandKind::CopyRead
            | CommandKind::CopyWrite
            | CommandKind::ReconcileWrite
            | CommandKind::Stable
            | CommandKind::Flush => return,
        };
        recorder.trace.store(what, store);
        if matches!(what, "land" | "copied") {
            let client = recorder.client.as_mut().expect("attached");
            client.requests.quiet_from = next_op;
            let flush_state = client.flush_states.entry(store).or_default();
            flush_state.answered(command.durable);
            if command.durable {
                let name = recorder.trace.name(store);
                recorder
                    .trace
                    .log("flush", &format!("s |-> {name}, c |-> TRUE"));
            }
        }
    }

    fn record_open(&mut self, host: usize, store: ReplicaId) {
        let Some(suspect) = self.suspects(host, store) else {
            return;
        };
        if let Some(recorder) = self.resilver() {
            let name = recorder.trace.name(store);
            recorder
                .trace
                .log("open", &format!("s |-> {name}, sus |-> {suspect}"));
        }
    }

    /// Records the members and their value: as `attach` once the block is reconciled, or as `early` if a write comes
    /// first.
    fn record_attached(&mut self, host: usize, action: &str) {
        let next_op = self.next_op;
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let client = recorder.client.as_mut().expect("checked above");
        if std::mem::replace(&mut client.attached, true) {
            return;
        }
        client.requests.quiet_from = next_op;
        let (isr, open, asked) = (
            client.isr.clone(),
            client.open.clone(),
            client.proposed.clone(),
        );
        let left = &client.reconciling - &isr;
        let first = isr.first().copied();
        let value = self.value_on(first);
        let Some(recorder) = self.resilver() else {
            return;
        };
        let Some(value) = value else {
            return recorder.trace.end(UNREADABLE);
        };
        let fields = format!("{}, v |-> {value}", recorder.trace.set(&isr));
        recorder.trace.log(action, &fields);
        for store in left {
            recorder.trace.store("left", store);
        }
        // A store whose removal was requested had no session at that moment, but may have one by now.
        let smaller = asked.filter(|to| to.is_subset(&isr));
        let stay = smaller.clone().unwrap_or_else(|| isr.clone());
        for store in isr
            .iter()
            .filter(|s| !open.contains(s) || !stay.contains(s))
        {
            recorder.trace.store("break", *store);
        }
        if let Some(smaller) = smaller {
            let set = recorder.trace.set(&smaller);
            recorder.trace.log("propose", &set);
        }
        for store in open.difference(&stay) {
            self.record_open(host, *store);
        }
    }
}
