//! Simulates metad: the real state machine on a single copy of the state, reached through messages that are delayed,
//! lost and repeated. Every command passes the real leader first (`leader.rs`). An outage loses the leader's memory,
//! but no state.

use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use crate::snapshots::generation_of;
use control_state::{
    Change, ClientId, Command, Envelope, HostId, RefusalCode, Reply, SnapshotFate, State, Volume,
    apply,
};
use shardmap::level::Level;
use shardmap::units::{Epoch, Lba, Nsid, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

#[derive(Default)]
pub(crate) struct Metad {
    pub(crate) state: State,
    pub(crate) up: bool,
    pub(crate) lossy: bool,
    pub(crate) cut: BTreeSet<Party>,
    pub(crate) index: u64,
}

impl Metad {
    pub(crate) fn new() -> Self {
        Self {
            up: true,
            ..Self::default()
        }
    }

    /// Applies a setup command directly, bypassing the leader and the network.
    pub(crate) fn init(&mut self, command: Command) -> Reply {
        let client = ClientId(Uuid::from_u128(1));
        let sequence = self.index + 1;
        self.apply(0, client, sequence, command).0
    }

    fn apply(
        &mut self,
        now_ns: u64,
        client: ClientId,
        sequence: u64,
        command: Command,
    ) -> (Reply, Vec<Change>) {
        self.index += 1;
        let envelope = Envelope {
            level: Level::NEWEST,
            client,
            sequence,
            at_unix_ms: now_ns / 1_000_000,
            command,
        };
        apply(&mut self.state, self.index, envelope)
    }
}

/// Tests whether a reply is a refusal with one of the expected codes.
pub(crate) trait Refused {
    fn is_refused(&self, why: &[RefusalCode]) -> bool;
}

impl Refused for Reply {
    fn is_refused(&self, why: &[RefusalCode]) -> bool {
        matches!(self, Self::Refused(refusal) if why.contains(&refusal.code))
    }
}

/// The purpose of a request, which determines how its reply is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// A server's request about itself or its stores.
    Errand,
    RegisterHost,
    Attach,
    Detach(Epoch),
    /// A change of the in-sync set, with the volume's own ID for the request.
    Isr(u64),
    Snapshot,
    RolledBack,
    Maintain,
    Operate,
}

/// A request to metad that has not been answered yet.
#[derive(Clone, Debug)]
pub(crate) struct Ask {
    pub(crate) party: Party,
    client: ClientId,
    /// The client's sequence number, or `None` while an older request must be answered first.
    sequence: Option<u64>,
    pub(crate) command: Command,
    pub(crate) why: Why,
}

impl Ask {
    const fn is_registration(&self) -> bool {
        matches!(
            self.command,
            Command::RegisterServer(_) | Command::RegisterHost(_)
        )
    }
}

/// The pause before a daemon repeats a registration that the leader has refused.
const REGISTER_AGAIN_NS: u64 = 2_000_000_000;
/// How long a party waits for a reply before it repeats the request.
const PATIENCE_NS: (u64, u64) = (1_000_000_000, 2_000_000_000);

impl Sim {
    /// Sends a command to metad, and repeats it until it is answered or the party's process ends.
    pub(crate) fn ask(&mut self, party: Party, why: Why, command: Command) {
        let id = self.next_ask;
        self.next_ask += 1;
        let ask = Ask {
            party,
            client: self.client_of(party),
            sequence: None,
            command,
            why,
        };
        self.asks.insert(id, ask);
        self.send_ask(id);
    }

    /// Returns the identity under which a party's current process sends commands.
    pub(crate) fn client_of(&self, party: Party) -> ClientId {
        let number = match party {
            Party::Operator => 0,
            Party::Server(i) => 1_000 + i as u128,
            Party::Host(i) => 2_000 + i as u128,
        };
        let life = u128::from(self.life_of(party));
        ClientId(Uuid::from_u128(number << 64 | life << 32 | 7))
    }

    pub(crate) fn reaches_metad(&self, party: Party) -> bool {
        self.metad.up && !self.metad.cut.contains(&party)
    }

    fn send_ask(&mut self, id: u64) {
        let ask = self.asks.get_mut(&id).expect("not answered yet");
        if ask.sequence.is_none() {
            ask.sequence = self.sequences.entry(ask.client).or_default().begin();
        }
        let ask = ask.clone();
        let (there, again) = (
            self.control_delay_ns(),
            self.control.within(PATIENCE_NS.0, PATIENCE_NS.1),
        );
        if ask.sequence.is_some() {
            self.schedule(there, Task::MetadHears(id, Box::new(ask)));
        }
        self.schedule(again, Task::AskAgain(id));
    }

    pub(crate) fn control_delay_ns(&mut self) -> u64 {
        let slow = self.control.chance(1, 20);
        self.control
            .within(200_000, if slow { 300_000_000 } else { 5_000_000 })
    }

    pub(crate) fn on_metad_hears(&mut self, id: u64, mut ask: Ask) {
        if !self.reaches_metad(ask.party) {
            return;
        }
        // The network is assumed not to deliver the registration of a process after that of its successor.
        let is_over = !self.asks.contains_key(&id);
        if is_over && matches!(ask.command, Command::RegisterServer(_)) {
            return;
        }
        let reply = match self.admit(ask.client, &mut ask.command) {
            Ok(()) => {
                let sequence = ask.sequence.expect("it was sent");
                self.metad_applies(ask.client, sequence, ask.command)
            }
            Err(refusal) => Reply::Refused(refusal),
        };
        if self.metad.lossy && self.control.chance(1, 2) {
            self.rare.note(Rare::AnswerLost);
            return;
        }
        let back = self.control_delay_ns();
        self.schedule(back, Task::AskerHears(id, Box::new(reply)));
    }

    fn metad_applies(&mut self, client: ClientId, sequence: u64, command: Command) -> Reply {
        let now_ns = self.world.now_ns();
        let leaving = |sim: &Self| {
            sim.metad
                .state
                .volumes
                .get(&VOLUME)
                .map(|v| v.leaving.len())
        };
        let before = leaving(self);
        let minted = self.metad.state.minted.nsid;
        let (reply, changes) = self.metad.apply(now_ns, client, sequence, command);
        self.check_failure_domains(minted);
        if leaving(self) > before {
            self.unspoil_last_copies();
        }
        self.record_applied(&reply, &changes);
        self.check_verification(&changes);
        let verified = |c: &Change| matches!(c, Change::MembershipVerified { volume: VOLUME, .. });
        if changes.iter().any(verified) {
            self.on_generations_found();
        }
        for change in changes {
            self.timeline.say(now_ns, format_args!("metad: {change:?}"));
            if let Change::Snapshot(volume, name, fate) = &change {
                self.on_snapshot_change(*volume, name, *fate);
            }
            if let Change::Detached(VOLUME, _) = &change {
                self.on_detached_in_order();
            } else if let Change::Detached(other, host) = &change {
                self.neighbour_left(*other, *host);
            }
            if let Change::Rollback(VOLUME, _, fate) = &change {
                self.on_rollback_change(*fate);
            }
            if let Change::IsrChanged { volume, joined, .. } = &change {
                self.on_set_change(*volume, joined);
            }
        }
        self.tell_watchers();
        reply
    }

    fn on_snapshot_change(&mut self, volume: VolumeId, name: &str, fate: SnapshotFate) {
        if volume == VOLUME && fate == SnapshotFate::Completed {
            self.on_snapshot_complete(generation_of(name));
        }
        if self.clones.has(volume) {
            self.on_clone_snapshot(volume, name, fate);
        } else if self.neighbours.has(volume) {
            match fate {
                SnapshotFate::Completed => self.on_group_complete(name),
                SnapshotFate::Abandoned => self.on_group_abandoned(name),
                SnapshotFate::Begun
                | SnapshotFate::Found
                | SnapshotFate::Kept
                | SnapshotFate::KeptForCopy
                | SnapshotFate::Copied
                | SnapshotFate::Released
                | SnapshotFate::Deleted => {}
            }
        }
        let kept = u64::from(fate == SnapshotFate::Kept);
        self.rare.add(Rare::KeptForClone, kept);
        let kept = u64::from(fate == SnapshotFate::KeptForCopy);
        self.rare.add(Rare::KeptForCopy, kept);
    }

    fn on_set_change(&mut self, volume: VolumeId, joined: &[StoreId]) {
        if volume == VOLUME {
            self.script_sees_set(joined);
        } else if !self.neighbours.has(volume) {
            let joined = joined.len() as u64;
            self.rare.add(Rare::CloneResilvered, joined);
        }
    }

    /// Sends a command that reaches the leader at once.
    pub(crate) fn tell_metad(&mut self, mut command: Command) -> Reply {
        match self.admit(self.client_of(Party::Operator), &mut command) {
            Ok(()) => self.commit(command),
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// Appends a command to the log, and applies it.
    pub(crate) fn commit(&mut self, command: Command) -> Reply {
        let (client, sequence) = (ClientId(Uuid::from_u128(1)), self.metad.index + 1);
        self.metad_applies(client, sequence, command)
    }

    /// Removes a request, so that it is no longer repeated.
    fn end_ask(&mut self, id: u64) -> Option<Ask> {
        let ask = self.asks.remove(&id)?;
        if let (Some(number), Some(sequence)) = (ask.sequence, self.sequences.get_mut(&ask.client))
        {
            sequence.end(number);
        }
        Some(ask)
    }

    pub(crate) fn on_asker_hears(&mut self, id: u64, reply: Reply) {
        let Some(ask) = self.end_ask(id) else {
            return;
        };
        if ask.is_registration() && reply.is_refused(&[RefusalCode::StillUsed]) {
            return self.register_again(ask);
        }
        match ask.party {
            Party::Operator => self.on_operator_reply(&reply),
            Party::Server(index) => self.on_server_reply(index, &ask, reply),
            Party::Host(index) => self.on_host_reply(index, ask, reply),
        }
    }

    /// Retries a registration, as `MetadClient` does, because the leader still considers the daemon's previous process
    /// alive.
    fn register_again(&mut self, mut ask: Ask) {
        self.say(format_args!("{:?}: is not registered yet", ask.party));
        self.rare.note(Rare::RegistrationDeferred);
        let id = self.next_ask;
        self.next_ask += 1;
        ask.sequence = None;
        self.asks.insert(id, ask);
        self.schedule(REGISTER_AGAIN_NS, Task::AskAgain(id));
    }

    pub(crate) fn on_ask_again(&mut self, id: u64) {
        let Some(ask) = self.asks.get(&id) else {
            return;
        };
        self.rare.note(Rare::AskedAgain);
        // Sometimes report an unknown outcome instead. The volume then retries by itself, possibly with a different
        // request.
        if let (Why::Isr(request), party) = (ask.why, ask.party)
            && let Command::SetIsr { volume, epoch, .. }
            | Command::VerifyMembership { volume, epoch, .. } = ask.command
            && self.control.chance(1, 2)
        {
            self.end_ask(id);
            let unknown = volume::MetadVerdict::Unknown;
            return match party {
                Party::Host(index) => self.answer_isr(index, volume, epoch, request, unknown),
                Party::Server(index) => {
                    self.answer_storaged(index, volume, epoch, request, unknown);
                }
                Party::Operator => unreachable!("the operator attaches no volumes"),
            };
        }
        self.send_ask(id);
    }

    /// Returns whether a request to change an in-sync set is in flight.
    pub(crate) fn membership_is_asked_for(&self) -> bool {
        let isr = |ask: &Ask| matches!(ask.why, Why::Isr(_));
        self.asks.values().any(isr) || self.messages_to_metad().any(isr)
    }

    /// Drops the pending requests of a party whose process has ended.
    pub(crate) fn forget_asks(&mut self, party: Party) {
        self.asks.retain(|_, ask| ask.party != party);
        self.end_reports(party);
    }

    /// Schedules the notification of servers and hosts whose desired state has changed.
    fn tell_watchers(&mut self) {
        let state = &self.metad.state;
        let mut due = Vec::new();
        for (index, server) in self.servers.iter_mut().enumerate() {
            let news = server.control.as_ref().is_some_and(|control| {
                let known = control.id().and_then(|id| state.servers.get(&id));
                known.is_some_and(|s| s.desired_index > control.seen())
            });
            if news && !server.looking {
                server.looking = true;
                due.push((Party::Server(index), server.life));
            }
        }
        for (index, host) in self.hosts.iter_mut().enumerate() {
            let known = host.id.and_then(|id| state.hosts.get(&id));
            if known.is_some_and(|h| h.desired_index > host.seen) && !host.looking {
                host.looking = true;
                due.push((Party::Host(index), host.life));
            }
        }
        for (party, life) in due {
            let delay = self.control_delay_ns();
            self.schedule(delay, Task::Look(party, life));
        }
    }

    /// Schedules the delivery of a party's desired state.
    pub(crate) fn look_soon(&mut self, party: Party) {
        match party {
            Party::Server(index) => self.servers[index].looking = true,
            Party::Host(index) => self.hosts[index].looking = true,
            Party::Operator => return,
        }
        let (delay, life) = (self.control_delay_ns(), self.life_of(party));
        self.schedule(delay, Task::Look(party, life));
    }

    pub(crate) fn on_look(&mut self, party: Party) {
        if !self.reaches_metad(party) {
            let life = self.life_of(party);
            return self.schedule(500_000_000, Task::Look(party, life));
        }
        match party {
            Party::Server(index) => self.on_server_look(index),
            Party::Host(index) => self.on_host_look(index),
            Party::Operator => {}
        }
    }

    pub(crate) fn recorded(&self) -> &Volume {
        &self.metad.state.volumes[&self.volume]
    }
}

/// Returns the slices that should hold a block of a volume.
pub(crate) fn replicas_of(
    volume: &Volume,
    block: u64,
) -> impl Iterator<Item = (StoreId, Nsid)> + '_ {
    let map = &volume.map;
    let shard = map.shape.shard_of(Lba(block));
    let parts = volume
        .parts()
        .filter(move |(seat, ..)| map.holds(map.place_of(*seat), shard));
    parts.map(|(_, store, nsid)| (store, nsid))
}

/// The main volume, which exists in every seed.
pub(crate) const VOLUME: VolumeId = VolumeId(*b"simulated volume");

/// Returns the log index of the last change to a server's desired state.
pub(crate) fn server_index(state: &State, id: ServerId) -> u64 {
    state.servers.get(&id).map_or(0, |s| s.desired_index)
}

/// Returns the log index of the last change to a host's desired state.
pub(crate) fn host_index(state: &State, id: HostId) -> u64 {
    state.hosts.get(&id).map_or(0, |h| h.desired_index)
}
