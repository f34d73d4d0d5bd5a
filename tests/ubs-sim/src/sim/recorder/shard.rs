//! Records the commands that the stores execute for the clients of a simulated volume, including superseded clients.
//! The trace is validated against the TLA+ model of a shard (`tla/TraceShard.tla`).

use super::Recorder;
use super::trace::{ClientEvent, Trace, UNREADABLE};
use super::view::{Ended, FlushState, Request, Requests};
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::{VOLUME, replicas_of};
use control_state::{Change, Reply};
use shardmap::units::{Epoch, Lba, Nsid, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use storaged_shell::{ExecutedCommand, StoreAction};
use volume::{CommandKind, CommandTrace};

/// A trace ends at more clients than this, because each enlarges the model checker's state.
const CLIENTS_MAX: usize = 6;

/// A write or copy of the block that is in flight to a store.
#[derive(Clone, Copy, Debug)]
struct Sent {
    action: &'static str,
    /// For a zeroing, its number, which the store's contents cannot reveal afterwards.
    number: Option<usize>,
}

/// The commands in flight between one client and one store.
#[derive(Debug, Default)]
struct Channel {
    sent: Option<Sent>,
    /// Commands that the store has executed in this session and whose replies are in flight, with their trace lines.
    unanswered: VecDeque<(&'static str, usize)>,
    flush_state: FlushState,
}

#[derive(Debug, Default)]
struct Client {
    /// The client's epoch, as the model numbers them.
    epoch: usize,
    isr: BTreeSet<ReplicaId>,
    open: BTreeSet<ReplicaId>,
    /// The client is waiting for metad's answer to a membership change.
    proposed: bool,
    /// The client serves the block.
    serves: bool,
    target: Option<ReplicaId>,
    requests: Requests,
    /// A write has failed, which the model does not represent.
    failed: bool,
}

/// The recorder for `TraceShard`.
#[derive(Debug)]
pub(crate) struct ShardRecorder {
    pub(super) trace: Trace,
    /// The epochs that metad has granted.
    epochs: Vec<Epoch>,
    /// The in-sync set according to metad.
    isr: BTreeSet<ReplicaId>,
    /// The epoch of the client behind each association with a store.
    associations: BTreeMap<(ReplicaId, u64), usize>,
    /// The stores on which the block was written since its write-intent bit was last seen clear.
    marked: BTreeSet<ReplicaId>,
    /// Indexed by epoch rather than host, because commands outlive their clients.
    channels: BTreeMap<(usize, ReplicaId), Channel>,
    /// The clients, by host.
    clients: BTreeMap<usize, Client>,
    /// The outcome of each command's reply, by trace line.
    answers: BTreeMap<usize, Answer>,
    /// The trace line of each crash, until the store has reopened and its value can be read.
    cuts: BTreeMap<ReplicaId, usize>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Answer {
    /// The client received the reply.
    heard: bool,
    /// The block had no unflushed write on that store at the time.
    covers: bool,
}

impl ShardRecorder {
    pub(super) const fn new(trace: Trace) -> Self {
        Self {
            trace,
            epochs: Vec::new(),
            isr: BTreeSet::new(),
            associations: BTreeMap::new(),
            marked: BTreeSet::new(),
            channels: BTreeMap::new(),
            clients: BTreeMap::new(),
            answers: BTreeMap::new(),
            cuts: BTreeMap::new(),
        }
    }

    /// Completes the trace lines of commands with the outcome of their replies. Truncates the trace before the crash of
    /// any store that has not reopened, because its value is unknown.
    pub(super) fn complete(&mut self) {
        let truth = |is: bool| if is { "TRUE" } else { "FALSE" };
        for (line, Answer { heard, covers }) in std::mem::take(&mut self.answers) {
            let (heard, covers) = (truth(heard), truth(covers));
            self.trace.lines[line] += &format!(", h |-> {heard}, c |-> {covers}");
        }
        if let Some(first) = self.cuts.values().min() {
            self.trace.lines.truncate(*first);
        }
    }

    fn log(&mut self, action: &str, epoch: usize, fields: &str) {
        let comma = if fields.is_empty() { "" } else { ", " };
        let fields = format!("e |-> {epoch}{comma}{fields}");
        self.trace.log(action, &fields);
    }

    fn log_store(&mut self, action: &str, epoch: usize, store: ReplicaId) {
        let fields = format!("s |-> {}", self.trace.name(store));
        self.log(action, epoch, &fields);
    }

    /// Records a command that a store has executed. Its reply may still be lost.
    fn log_command(
        &mut self,
        action: &'static str,
        (epoch, store): (usize, ReplicaId),
        value: Option<usize>,
    ) {
        let line = self.trace.lines.len();
        let value = value.map_or_else(String::new, |v| format!(", v |-> {v}"));
        let fields = format!("s |-> {}{value}", self.trace.name(store));
        self.log(action, epoch, &fields);
        if self.trace.lines.len() > line {
            self.answers.insert(line, Answer::default());
            let channel = self.channels.entry((epoch, store)).or_default();
            channel.unanswered.push_back((action, line));
        }
    }

    /// Records a flush of a store, unless the block cannot have had an unflushed write there.
    fn flushed(&mut self, to: (usize, ReplicaId)) {
        let serves = |c: &Client| c.epoch == to.0 && c.serves && c.target != Some(to.1);
        let serves = self.clients.values().any(serves);
        let channel = self.channels.entry(to).or_default();
        if !serves || channel.flush_state.unflushed || !channel.unanswered.is_empty() {
            self.log_command("F", to, None);
        }
    }

    fn grant(&mut self, epoch: Epoch) {
        if self.epochs.contains(&epoch) {
            return; // a repeated reply
        }
        self.epochs.push(epoch);
        if self.epochs.len() > CLIENTS_MAX {
            return self.trace.end("there are too many clients");
        }
        self.log("attach", self.epochs.len(), "");
    }

    fn number_of(&self, epoch: Epoch) -> Option<usize> {
        let at = self.epochs.iter().position(|e| *e == epoch);
        at.map(|at| at + 1)
    }

    fn on_set(&mut self, isr: BTreeSet<ReplicaId>) {
        if self.isr != isr {
            let set = self.trace.set(&isr);
            self.log("commit", self.epochs.len(), &set);
            self.isr = isr;
        }
    }

    /// Records a client's request to change the in-sync set.
    fn propose(&mut self, host: usize, joins: Option<ReplicaId>, isr: &BTreeSet<ReplicaId>) {
        let client = self.clients.get_mut(&host).expect("followed");
        if client.isr == *isr {
            return; // the change concerns only other shards
        }
        let epoch = client.epoch;
        if std::mem::replace(&mut client.proposed, true) {
            return self
                .trace
                .end("a request for a membership replaces another one");
        }
        match joins {
            Some(store) => self.log_store("join", epoch, store),
            None => {
                let set = self.trace.set(isr);
                self.log("propose", epoch, &set);
            }
        }
    }

    fn learn(&mut self, host: usize, isr: &BTreeSet<ReplicaId>) {
        let client = self.clients.get_mut(&host).expect("followed");
        if client.isr == *isr {
            return;
        }
        let epoch = client.epoch;
        client.proposed = false;
        let set = self.trace.set(isr);
        client.isr.clone_from(isr);
        client.target = client.target.filter(|target| !isr.contains(target));
        self.log("learn", epoch, &set);
    }

    fn disconnected(&mut self, host: usize, store: ReplicaId) {
        let client = self.clients.get_mut(&host).expect("followed");
        client.open.remove(&store);
        let epoch = client.epoch;
        let channel = self.channels.entry((epoch, store)).or_default();
        channel.unanswered.clear();
        channel.flush_state.on_disconnect();
        self.log_store("break", epoch, store);
    }

    /// Returns the model's action for a command, or `None` if there is none or the command concerns other blocks.
    fn action_of(&self, command: &CommandTrace) -> Option<&'static str> {
        let hit = self.trace.covers_block(command.range);
        match command.what {
            CommandKind::Flush => Some("F"),
            CommandKind::Write if hit => Some(if command.durable { "WF" } else { "W" }),
            CommandKind::CopyWrite if hit => Some("copy"),
            CommandKind::ReconcileWrite if hit => Some("C"),
            CommandKind::Write
            | CommandKind::CopyWrite
            | CommandKind::ReconcileWrite
            | CommandKind::CopyRead
            | CommandKind::Marks
            | CommandKind::Presence
            | CommandKind::Complete
            | CommandKind::Stable => None,
        }
    }

    fn heard(&mut self, epoch: usize, command: &CommandTrace) {
        let Some(action) = self.action_of(command) else {
            return;
        };
        let channel = self.channels.entry((epoch, command.store)).or_default();
        if action == "F" {
            channel.flush_state.flushed();
        } else {
            channel.flush_state.answered(command.durable);
        }
        let covers = !channel.flush_state.unflushed;
        let at = channel
            .unanswered
            .iter()
            .position(|(done, _)| *done == action);
        if let Some((_, line)) = at.and_then(|at| channel.unanswered.remove(at)) {
            let heard = true;
            self.answers.insert(line, Answer { heard, covers });
        }
    }
}

impl Sim {
    fn shard(&mut self) -> Option<&mut ShardRecorder> {
        match self.recorder.as_deref_mut() {
            Some(Recorder::Shard(it)) if it.trace.ended.is_none() => Some(it),
            Some(Recorder::Resilver(_) | Recorder::Shard(_)) | None => None,
        }
    }

    /// Returns the recorder and the epoch of this host's client, if the recorder knows that client.
    fn shard_client(&mut self, host: usize) -> Option<(&mut ShardRecorder, usize)> {
        let shard = self.shard()?;
        let epoch = shard.clients.get(&host)?.epoch;
        Some((shard, epoch))
    }

    pub(crate) fn record_applied(&mut self, reply: &Reply, changes: &[Change]) {
        if self.shard().is_none() {
            return;
        }
        if let Reply::Granted(grant) = reply
            && grant.volume == VOLUME
        {
            let stores = self.stores_of_block();
            let shard = self.shard().expect("checked above");
            if shard.epochs.is_empty() {
                shard.isr = stores.iter().copied().collect();
                shard.trace.stores = stores;
            }
            shard.grant(grant.epoch);
        }
        let ours = |c: &Change| matches!(c, Change::IsrChanged { volume: VOLUME, .. });
        if changes.iter().any(ours) {
            let isr = self.main_volume().isr.clone();
            if let Some(shard) = self.shard() {
                let of_shard = isr.into_iter().filter(|s| shard.trace.stores.contains(s));
                let isr = of_shard.collect();
                shard.on_set(isr);
            }
        }
    }

    pub(super) fn shard_grant(&mut self, host: usize, isr: &BTreeSet<ReplicaId>) {
        let epoch = self.hosts[host].attached();
        let Some(shard) = self.shard() else { return };
        let epoch = epoch.and_then(|epoch| shard.number_of(epoch));
        let isr = isr.iter().copied();
        let client = Client {
            epoch: epoch.expect("metad has granted it"),
            isr: isr.filter(|s| shard.trace.stores.contains(s)).collect(),
            ..Client::default()
        };
        shard.clients.insert(host, client);
    }

    pub(super) fn shard_gone(&mut self, host: usize) {
        if let Some(shard) = self.shard()
            && let Some(client) = shard.clients.remove(&host)
        {
            shard.log("gone", client.epoch, "");
        }
    }

    /// Records that a store has stopped uncleanly.
    pub(crate) fn record_cut(&mut self, bay: Bay) {
        let store = self.disk(bay).store.map(StoreId::first_replica);
        let Some(shard) = self.shard() else { return };
        let Some(store) = store.filter(|s| shard.trace.stores.contains(s)) else {
            return;
        };
        if !shard.cuts.contains_key(&store) {
            shard.cuts.insert(store, shard.trace.lines.len());
            shard.log_store("crash", 0, store);
        }
    }

    pub(super) fn shard_crash(&mut self, store: ReplicaId, value: usize) {
        if let Some(shard) = self.shard()
            && let Some(line) = shard.cuts.remove(&store)
        {
            shard.trace.lines[line] += &format!(", v |-> {value}");
        }
    }

    /// Turns the crash that was just recorded for this store into a loss of its disk.
    pub(super) fn shard_loss(&mut self, store: ReplicaId) {
        let Some(shard) = self.shard() else { return };
        shard.marked.remove(&store);
        if let Some(line) = shard.cuts.remove(&store) {
            let crash = &mut shard.trace.lines[line];
            *crash = crash.replace("crash", "loss");
        }
    }

    /// Records a command that a store has executed for a client.
    pub(crate) fn record_executed(&mut self, server: usize, executed: &ExecutedCommand) {
        let Some(block) = self.shard().map(|shard| shard.trace.block) else {
            return;
        };
        let ours = |(store, nsid): &(ReplicaId, Nsid)| {
            self.bay_of(*store).server == server && *nsid == executed.nsid
        };
        let found = replicas_of(self.main_volume(), block).find(ours);
        let Some((store, _)) = found else {
            return; // the slice belongs to another shard or volume
        };
        let shard = self.shard().expect("checked above");
        let behind = (store, executed.association);
        if let StoreAction::Opened(epoch) = executed.action {
            let epoch = shard.number_of(epoch).expect("metad has granted it");
            shard.associations.insert(behind, epoch);
            let channel = shard.channels.entry((epoch, store)).or_default();
            channel.unanswered.clear();
            channel.sent = None;
            return shard.log_store("opens", epoch, store);
        }
        let Some(epoch) = shard.associations.get(&behind).copied() else {
            return;
        };
        let to = (epoch, store);
        match executed.action {
            StoreAction::Opened(_) => unreachable!("checked above"),
            StoreAction::Wrote(range) if shard.trace.covers_block(Some(range)) => {
                self.shard_wrote(to)
            }
            StoreAction::Wrote(_)
            | StoreAction::Settled
            | StoreAction::RecordedResilver
            | StoreAction::Accepted(_)
            | StoreAction::Guessed(_)
            | StoreAction::MovedBadBlock(_)
            | StoreAction::FailedRead(..)
            | StoreAction::NotRestored => {}
            StoreAction::Flushed => shard.flushed(to),
            StoreAction::Stamped => shard.log_store("stamp", epoch, store),
            StoreAction::Completed => shard.log_store("complete", epoch, store),
            StoreAction::Stable => {
                let marked = self.with_store(store.real_id(), |it| {
                    it.is_marked(executed.nsid, Lba(block))
                });
                if marked == Some(false)
                    && let Some(shard) = self.shard()
                    && shard.marked.remove(&store)
                {
                    shard.log_store("M", epoch, store);
                }
            }
        }
    }

    fn shard_wrote(&mut self, to: (usize, ReplicaId)) {
        let value = self.value_on(Some(to.1));
        let Some(shard) = self.shard() else { return };
        let Some(sent) = shard.channels.entry(to).or_default().sent.take() else {
            return shard.trace.end("the model has no step for this write");
        };
        let Some(value) = value else {
            return shard.trace.end(UNREADABLE);
        };
        shard.marked.insert(to.1);
        let value = Some(sent.number.unwrap_or(value));
        shard.log_command(sent.action, to, value);
    }

    pub(super) fn shard_done(&mut self, host: usize, request: &Request<'_>) {
        let Some((shard, epoch)) = self.shard_client(host) else {
            return;
        };
        let client = shard.clients.get_mut(&host).expect("checked above");
        let ended = client.requests.end(&shard.trace, request);
        match ended.filter(|_| client.serves) {
            Some(Ended::Failed) => client.failed = true,
            Some(Ended::Foreign) => shard.trace.end("a read returned foreign data"),
            Some(Ended::Ack { number, durable }) => {
                shard.log("ack", epoch, &format!("v |-> {number}"));
                if durable {
                    shard.log("flushed", epoch, "");
                }
            }
            Some(Ended::Read(number)) => shard.log("read", epoch, &format!("v |-> {number}")),
            Some(Ended::Flushed) => shard.log("flushed", epoch, ""),
            None => {}
        }
    }

    pub(super) fn shard_on_event(&mut self, host: usize, seen: &ClientEvent) {
        let Some((shard, epoch)) = self.shard_client(host) else {
            return;
        };
        let client = shard.clients.get_mut(&host).expect("checked above");
        match seen {
            ClientEvent::Opened(store) => {
                client.open.insert(*store);
                let fields = format!("s |-> {}, sus |-> ", shard.trace.name(*store));
                let Some(suspect) = self.suspects(host, *store) else {
                    return;
                };
                let shard = self.shard().expect("checked above");
                shard.log("open", epoch, &(fields + suspect));
            }
            ClientEvent::Disconnected(store) => shard.disconnected(host, *store),
            ClientEvent::Learned(isr) => shard.learn(host, isr),
            ClientEvent::Proposes(isr) => shard.propose(host, None, isr),
            ClientEvent::ProposesJoin(store, isr) => shard.propose(host, Some(*store), isr),
            ClientEvent::Serves => self.shard_serves(host),
            ClientEvent::StartsResilver(store) => {
                client.target = Some(*store);
                self.shard_serves(host);
                if let Some(shard) = self.shard() {
                    shard.log_store("resilver", epoch, *store);
                }
            }
            ClientEvent::DropsTarget(store) => {
                client.target = None;
                shard.log_store("drop", epoch, *store);
            }
            ClientEvent::Sent(command) => self.shard_sent(host, epoch, command),
            ClientEvent::Answered(command) => shard.heard(epoch, command),
            // The stores report these actions themselves.
            ClientEvent::Reconciles | ClientEvent::Planned(_) | ClientEvent::Stable => {}
        }
    }

    fn shard_sent(&mut self, host: usize, epoch: usize, command: &CommandTrace) {
        let action = self.shard().and_then(|shard| shard.action_of(command));
        let Some(action) = action else { return };
        let zero = command.request.and_then(|id| self.shard_writes(host, id));
        let Some(shard) = self.shard() else { return };
        let channel = shard.channels.entry((epoch, command.store)).or_default();
        if action == "F" {
            channel.flush_state.sends_flush();
        } else {
            channel.sent = Some(Sent {
                action,
                number: zero,
            });
        }
    }

    /// Records the start of a host's write when its first command is sent. Returns the write's number if it is a
    /// zeroing.
    fn shard_writes(&mut self, host: usize, id: u64) -> Option<usize> {
        let op = self.hosts[host].ops.get(&id).copied();
        let (shard, epoch) = self.shard_client(host)?;
        if !std::mem::replace(&mut shard.clients.get_mut(&host)?.serves, true) {
            shard.log("early", epoch, ""); // a write does not wait for the reconciliation
        }
        let client = shard.clients.get_mut(&host)?;
        if let Some(action) = client.requests.write(&mut shard.trace, id, op.as_ref()) {
            if client.failed {
                shard.trace.end("a write failed");
            }
            let fields = format!("v |-> {}", shard.trace.number(id));
            shard.log(action, epoch, &fields);
        }
        let zero = op.is_some_and(|op| op.zeroes());
        zero.then(|| shard.trace.number(id))
    }

    /// Records that the block is equal on all members, with their value.
    fn shard_serves(&mut self, host: usize) {
        let next_op = self.next_op;
        let Some((shard, epoch)) = self.shard_client(host) else {
            return;
        };
        let client = shard.clients.get_mut(&host).expect("checked above");
        if std::mem::replace(&mut client.serves, true) {
            return;
        }
        client.requests.quiet_from = next_op;
        // A member may have lost its disk a moment ago.
        let usable = client.isr.intersection(&client.open).next();
        let first = usable.or(client.isr.first()).copied();
        let value = self.value_on(first);
        let Some(shard) = self.shard() else { return };
        match value {
            Some(value) => shard.log("serve", epoch, &format!("v |-> {value}")),
            None => shard.trace.end(UNREADABLE),
        }
    }
}
