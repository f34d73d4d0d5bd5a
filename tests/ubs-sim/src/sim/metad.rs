//! Simulates metad: the real state machine on a single copy of the state, reached through messages that are delayed,
//! lost and repeated. Every command passes the real leader first (`leader.rs`). An outage loses the leader's memory,
//! but no state.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::{Party, Task};
use control_state::{
    Change, ClientId, Command, Envelope, HostId, RefusalCode, Reply, SnapshotEvent, State, Volume,
    apply, apply_restore,
};
use host::PairCall;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, Lba, Nsid, ReplicaId, ServerId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

#[derive(Default)]
pub(crate) struct Metad {
    pub(crate) state: State,
    pub(crate) up: bool,
    /// The state is an old copy, and no new lineage has begun.
    pub(crate) is_reverted: bool,
    pub(crate) lossy: bool,
    pub(crate) unreachable_from: BTreeSet<Party>,
    pub(crate) index: u64,
    /// How many of those entries record the open ID of a store.
    pub(crate) open_id_entries: u64,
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
        self.open_id_entries += u64::from(matches!(command, Command::RecordOpenId { .. }));
        let envelope = Envelope {
            level: Level::NEWEST,
            client,
            sequence,
            at_unix_ms: now_ns / 1_000_000,
            command,
        };
        match matches!(envelope.command, Command::BeginLineage { .. }) {
            true => apply_restore(&mut self.state, self.index, envelope),
            false => apply(&mut self.state, self.index, envelope),
        }
    }
}

/// The refusals that clientd treats like an unreachable metad.
pub(crate) const TEMPORARY: [RefusalCode; 3] = [
    RefusalCode::NotReady,
    RefusalCode::Limit,
    RefusalCode::TooOld,
];

/// Tests whether a reply is a refusal with one of the expected codes.
pub(crate) trait Refused {
    fn is_refused(&self, codes: &[RefusalCode]) -> bool;
}

impl Refused for Reply {
    fn is_refused(&self, codes: &[RefusalCode]) -> bool {
        matches!(self, Self::Refused(refusal) if codes.contains(&refusal.code))
    }
}

/// The purpose of a request, which determines how its reply is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A server's request about itself or its stores.
    ServerRequest,
    RegisterHost,
    Attach,
    Detach(Epoch),
    /// A host's reclaim of the main volume.
    Reclaim,
    /// A host's call for the guest's disk.
    Pair(PairCall),
    /// A change of the in-sync set, with the volume's own ID for the request.
    Isr(u64),
    Snapshot,
    RolledBack,
    OfflineResilver,
    Operator,
}

/// A request to metad that has not been answered yet.
#[derive(Clone, Debug)]
pub(crate) struct MetadRequest {
    pub(crate) party: Party,
    client: ClientId,
    /// The client's sequence number, or `None` while an older request must be answered first.
    sequence: Option<u64>,
    pub(crate) command: Command,
    pub(crate) purpose: Purpose,
}

impl MetadRequest {
    const fn is_registration(&self) -> bool {
        matches!(
            self.command,
            Command::RegisterServer(_) | Command::RegisterHost(_)
        )
    }
}

/// The pause before a daemon repeats a registration that the leader has refused.
const REGISTER_RETRY_NS: u64 = 2_000_000_000;
/// How long a party waits for a reply before it repeats the request.
const REPLY_TIMEOUT_NS: (u64, u64) = (1_000_000_000, 2_000_000_000);

impl Sim {
    /// Returns the generation of a snapshot that has just been completed. The names that the user and a restored metad
    /// choose contain it, and those of backups do not.
    pub(crate) fn generation_of(&self, volume: VolumeId, name: &str) -> Generation {
        let number = name.strip_prefix("restored-").or(name.strip_prefix('s'));
        let in_name = number.and_then(|n| n.parse().ok()).map(Generation);
        let mut snapshots = self.metad.state.volumes[&volume].snapshots.iter();
        let found = in_name.or_else(|| snapshots.find(|(_, it)| it.name == name).map(|(g, _)| *g));
        found.expect("metad has the snapshot")
    }

    /// Sends a command to metad, and repeats it until it is answered or the party's process ends.
    pub(crate) fn send_to_metad(&mut self, party: Party, purpose: Purpose, command: Command) {
        let id = self.next_request;
        self.next_request += 1;
        let request = MetadRequest {
            party,
            client: self.client_of(party),
            sequence: None,
            command,
            purpose,
        };
        self.requests.insert(id, request);
        self.send_request(id);
    }

    /// Returns the identity under which a party's current process sends commands.
    pub(crate) fn client_of(&self, party: Party) -> ClientId {
        let number = match party {
            Party::Operator => 0,
            Party::Server(i) => 1_000 + i as u128,
            Party::Host(i) => 2_000 + i as u128,
        };
        let boot_id = u128::from(self.boot_id_of(party));
        ClientId(Uuid::from_u128(number << 64 | boot_id << 32 | 7))
    }

    pub(crate) fn reaches_metad(&self, party: Party) -> bool {
        self.metad.up && !self.metad.unreachable_from.contains(&party)
    }

    fn send_request(&mut self, id: u64) {
        let request = self.requests.get_mut(&id).expect("not answered yet");
        if request.sequence.is_none() {
            request.sequence = self.sequences.entry(request.client).or_default().begin();
        }
        let request = request.clone();
        let (delay_ns, timeout_ns) = (
            self.control_delay_ns(),
            self.control_prng
                .within(REPLY_TIMEOUT_NS.0, REPLY_TIMEOUT_NS.1),
        );
        if request.sequence.is_some() {
            self.schedule(delay_ns, Task::RequestArrives(id, Box::new(request)));
        }
        self.schedule(timeout_ns, Task::RequestTimeout(id));
    }

    pub(crate) fn control_delay_ns(&mut self) -> u64 {
        // A bound on a pause can hold only while metad answers promptly.
        let slow = self.control_prng.chance(1, 20) && self.plan.cost.is_none();
        self.control_prng
            .within(200_000, if slow { 300_000_000 } else { 5_000_000 })
    }

    pub(crate) fn on_request_arrives(&mut self, id: u64, request: MetadRequest) {
        if !self.reaches_metad(request.party) {
            return;
        }
        let reply = self.answer_request(request);
        if self.metad.lossy && self.control_prng.chance(1, 2) {
            self.rare.note(Rare::ReplyLost);
            return;
        }
        let back = self.control_delay_ns();
        self.schedule(back, Task::ReplyArrives(id, Box::new(reply)));
    }

    fn answer_request(&mut self, mut request: MetadRequest) -> Reply {
        if let Some(denial) = self.deny(request.party, request.client, &request.command) {
            return denial;
        }
        if let Err(refusal) = self.admit(request.client, &mut request.command) {
            return Reply::Refused(refusal);
        }
        let sequence = request.sequence.expect("it was sent");
        let mut reply = self.apply_command(request.client, sequence, request.command);
        if let Reply::Granted(grant) = &mut reply {
            self.issuer(self.uuid_of(request.party)).sign_grant(grant);
        }
        reply
    }

    fn apply_command(&mut self, client: ClientId, sequence: u64, command: Command) -> Reply {
        let now_ns = self.world.now_ns();
        let minted = self.metad.state.last_ids.nsid;
        let adopted = self.check_adoption(&command);
        if let Some(pools) = &mut self.pools {
            pools.observe(&self.metad.state, &command);
        }
        self.note_forced_detach(&command);
        let (reply, changes) = self.metad.apply(now_ns, client, sequence, command);
        self.check_failure_domains(minted, &changes);
        self.check_pools(minted);
        self.record_applied(&reply, &changes);
        self.check_verification(&changes);
        let verified = |c: &Change| matches!(c, Change::MembershipVerified { volume: VOLUME, .. });
        if changes.iter().any(verified) {
            self.on_generations_found();
        }
        let was_withdrawn = changes.contains(&Change::DesiredAttachment(VOLUME, None));
        let is_unfinished =
            changes.iter().any(verified) && !self.main_volume().unfinished.is_nothing();
        for change in changes {
            self.timeline.log(now_ns, format_args!("metad: {change:?}"));
            if let Change::Snapshot(volume, name, outcome) = &change {
                self.on_snapshot_change(*volume, name, *outcome);
            }
            if let Change::Detached(VOLUME, _) = &change {
                self.on_clean_detach();
            } else if let Change::Detached(other, host) = &change {
                self.on_neighbour_detached(*other, *host);
            }
            if let Change::Rollback(VOLUME, _, outcome) = &change {
                self.on_rollback_change(*outcome);
            }
            if let Change::IsrChanged { volume, joined, .. } = &change {
                self.on_isr_change(*volume, joined);
            }
        }
        if is_unfinished {
            self.accept_unfinished(was_withdrawn);
        }
        if let Some(volume) = adopted.filter(|_| reply == Reply::Done) {
            self.on_adopted(volume);
        }
        self.notify_watchers();
        reply
    }

    fn on_snapshot_change(&mut self, volume: VolumeId, name: &str, outcome: SnapshotEvent) {
        if volume == VOLUME && outcome == SnapshotEvent::Completed {
            self.on_snapshot_complete(self.generation_of(volume, name));
        }
        if self.clones.has(volume) {
            self.on_clone_snapshot(volume, name, outcome);
        } else if self.neighbours.has(volume) {
            match outcome {
                SnapshotEvent::Completed => self.on_group_complete(name),
                SnapshotEvent::Aborted => self.on_group_aborted(name),
                SnapshotEvent::Begun
                | SnapshotEvent::Found
                | SnapshotEvent::RetainedForClones
                | SnapshotEvent::RetainedForResilver
                | SnapshotEvent::RetainedForS3Replica
                | SnapshotEvent::ReleasedByResilver
                | SnapshotEvent::Released
                | SnapshotEvent::Deleted => {}
            }
        }
        let kept = u64::from(outcome == SnapshotEvent::RetainedForClones);
        self.rare.add(Rare::RetainedForClone, kept);
        let kept = u64::from(outcome == SnapshotEvent::RetainedForResilver);
        self.rare.add(Rare::RetainedForResilver, kept);
    }

    fn on_isr_change(&mut self, volume: VolumeId, joined: &[ReplicaId]) {
        if volume == VOLUME {
            self.script_on_join(joined);
        } else if !self.neighbours.has(volume) && !self.is_guest_disk(volume) {
            let joined = joined.len() as u64;
            self.rare.add(Rare::CloneResilvered, joined);
        }
    }

    /// Sends a command that reaches the leader at once.
    pub(crate) fn execute(&mut self, mut command: Command) -> Reply {
        match self.admit(self.client_of(Party::Operator), &mut command) {
            Ok(()) => self.commit(command),
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// Appends a command to the log, and applies it.
    pub(crate) fn commit(&mut self, command: Command) -> Reply {
        let (client, sequence) = (ClientId(Uuid::from_u128(1)), self.metad.index + 1);
        self.apply_command(client, sequence, command)
    }

    /// Removes a request, so that it is no longer repeated.
    fn end_request(&mut self, id: u64) -> Option<MetadRequest> {
        let request = self.requests.remove(&id)?;
        if let (Some(number), Some(sequence)) =
            (request.sequence, self.sequences.get_mut(&request.client))
        {
            sequence.end(number);
        }
        Some(request)
    }

    pub(crate) fn on_reply_arrives(&mut self, id: u64, reply: Reply) {
        let Some(request) = self.end_request(id) else {
            return;
        };
        if request.is_registration() && reply.is_refused(&[RefusalCode::StillUsed]) {
            return self.register_again(request);
        }
        match request.party {
            Party::Operator => self.on_operator_reply(&reply),
            Party::Server(index) => self.on_server_reply(index, &request, reply),
            Party::Host(index) => self.on_host_reply(index, request, reply),
        }
    }

    /// Retries a registration, as `MetadClient` does, because the leader still considers the daemon's previous process
    /// alive.
    fn register_again(&mut self, mut request: MetadRequest) {
        self.log(format_args!("{:?}: is not registered yet", request.party));
        self.rare.note(Rare::RegistrationDeferred);
        let id = self.next_request;
        self.next_request += 1;
        request.sequence = None;
        self.requests.insert(id, request);
        self.schedule(REGISTER_RETRY_NS, Task::RequestTimeout(id));
    }

    pub(crate) fn on_request_timeout(&mut self, id: u64) {
        let Some(pending) = self.requests.get(&id) else {
            return;
        };
        self.rare.note(Rare::RequestRepeated);
        if let (Purpose::Pair(call), Party::Host(index)) = (pending.purpose, pending.party)
            && self.control_prng.chance(1, 2)
        {
            self.end_request(id);
            return self.on_pair_call_failed(index, call, "metad does not answer".into());
        }
        // Sometimes report an unknown outcome instead. The volume then retries by itself, possibly with a different
        // request.
        if let (Purpose::Isr(request), party) = (pending.purpose, pending.party)
            && let Command::SetIsr { volume, epoch, .. }
            | Command::VerifyMembership { volume, epoch, .. } = pending.command
            && self.control_prng.chance(1, 2)
        {
            self.end_request(id);
            let unknown = volume::MetadVerdict::Unknown;
            return match party {
                Party::Host(index) => self.answer_isr(index, volume, epoch, request, unknown),
                Party::Server(index) => {
                    self.answer_storaged(index, volume, epoch, request, unknown);
                }
                Party::Operator => unreachable!("the operator attaches no volumes"),
            };
        }
        self.send_request(id);
    }

    /// Returns whether a request to change an in-sync set is in flight.
    pub(crate) fn membership_is_changing(&self) -> bool {
        let isr = |request: &MetadRequest| matches!(request.purpose, Purpose::Isr(_));
        self.requests.values().any(isr) || self.messages_to_metad().any(isr)
    }

    /// Drops the pending requests of a party whose process has ended.
    pub(crate) fn drop_requests(&mut self, party: Party) {
        self.requests.retain(|_, request| request.party != party);
        self.end_reports(party);
    }

    /// Schedules the notification of servers and hosts whose desired state has changed.
    fn notify_watchers(&mut self) {
        let state = &self.metad.state;
        let mut due = Vec::new();
        for (index, server) in self.servers.iter_mut().enumerate() {
            let has_changed = server.control.as_ref().is_some_and(|control| {
                let known = control.id().and_then(|id| state.servers.get(&id));
                known.is_some_and(|s| s.desired_index > control.desired_index())
            });
            if has_changed && !server.update_due {
                server.update_due = true;
                due.push((Party::Server(index), server.boot_id));
            }
        }
        for (index, host) in self.hosts.iter_mut().enumerate() {
            let known = host.id.and_then(|id| state.hosts.get(&id));
            if known.is_some_and(|h| h.desired_index > host.seen_index) && !host.update_due {
                host.update_due = true;
                due.push((Party::Host(index), host.boot_id));
            }
        }
        for (party, boot_id) in due {
            let delay = self.control_delay_ns();
            self.schedule(delay, Task::DesiredState(party, boot_id));
        }
    }

    /// Schedules the delivery of a party's desired state.
    pub(crate) fn send_desired_soon(&mut self, party: Party) {
        match party {
            Party::Server(index) => self.servers[index].update_due = true,
            Party::Host(index) => self.hosts[index].update_due = true,
            Party::Operator => return,
        }
        let (delay, boot_id) = (self.control_delay_ns(), self.boot_id_of(party));
        self.schedule(delay, Task::DesiredState(party, boot_id));
    }

    pub(crate) fn on_desired_state(&mut self, party: Party) {
        if !self.reaches_metad(party) {
            let boot_id = self.boot_id_of(party);
            return self.schedule(500_000_000, Task::DesiredState(party, boot_id));
        }
        match party {
            Party::Server(index) => self.on_server_desired_state(index),
            Party::Host(index) => self.on_host_desired_state(index),
            Party::Operator => {}
        }
    }

    pub(crate) fn main_volume(&self) -> &Volume {
        &self.metad.state.volumes[&self.volume]
    }
}

/// Returns the slices that should hold a block of a volume.
pub(crate) fn replicas_of(
    volume: &Volume,
    block: u64,
) -> impl Iterator<Item = (ReplicaId, Nsid)> + '_ {
    let map = &volume.map;
    let shard = map.shape.shard_of(Lba(block));
    let parts = volume
        .slices_by_slot()
        .filter(move |(slot, ..)| map.holds(map.group_of_slot(*slot), shard));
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
