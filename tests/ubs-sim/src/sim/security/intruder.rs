//! Simulates the *intruder*, a registered host that sends commands to the main volume's slices without the right to do
//! so. `cases.rs` lists what it presents.
//!
//! Once a server has received a desired state in which the intruder has no rights, none of its later commands may
//! succeed there, even after the server has restarted without metad.

use super::cases::{Case, Claim};
use super::identities::Machine;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::{nqn, volumes_config};
use crate::sim::metad::VOLUME;
use crate::sim::probe::{Attempt, Probe, ProbeCommand};
use crate::sim::task::{FaultEnd, Party, SecurityTask, Task};
use control_state::{
    Command, DataPathPolicy, DesiredSlice, HostId, NewHost, Reply, Role, SecurityChange,
    SecurityMode,
};
use nvmf::proto::host::LostReason;
use nvmf::proto::status::Status;
use reactor::sim::{NodeId, Prng, SimCredentials};
use shardmap::units::{Nsid, ReplicaId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use uuid::Uuid;

const SECOND_NS: u64 = 1_000_000_000;
const INTRUDER: Uuid = Uuid::from_u128(0xc1_fffd);
/// The pause between two intrusions, and between two rounds of commands in one.
const PAUSE_NS: (u64, u64) = (SECOND_NS, 20 * SECOND_NS);
const ROUND_NS: (u64, u64) = (SECOND_NS / 50, 2 * SECOND_NS);
/// The number of rounds in which the intruder has rights, and in which it has none.
const ROUNDS: (u64, u64) = (2, 8);
/// The intruder stops waiting for the end of the holder's attachment after this many rounds.
const HOLD_ROUNDS_MAX: u64 = 60;
/// How long a server that is restarted for the intruder stays down, and how long it cannot reach metad.
const DOWN_NS: (u64, u64) = (SECOND_NS / 1000, SECOND_NS / 2);
const ISOLATED_NS: (u64, u64) = (2 * SECOND_NS, 8 * SECOND_NS);
/// The statuses that count as a refusal. Others, such as that of a faulted store, prove nothing.
const REFUSALS: [Status; 3] = [
    Status::INVALID_NAMESPACE,
    Status::TICKET_REFUSED,
    Status::SESSION_REVOKED,
];

pub(super) struct Intruder {
    pub(super) prng: Prng,
    node: NodeId,
    pub(super) host: Option<HostId>,
    /// The number of people that have joined, so that their certificates can be revoked.
    pub(super) people: u32,
    /// Its own certificate was revoked, so it must join again.
    pub(super) was_revoked: bool,
    /// The last policy that each server has received, and the start of the process that received it.
    heard: BTreeMap<Uuid, (DataPathPolicy, u32)>,
    intrusion: Option<Intrusion>,
}

struct Intrusion {
    claim: Claim,
    /// The servers that must refuse the intruder.
    informed: BTreeSet<Uuid>,
    /// The rounds until its rights are ended, or `None` once they have been. `rounds_left` follow after that.
    rights_left: Option<u64>,
    rounds_left: u64,
    connection: Option<Connection>,
}

struct Connection {
    probe: Rc<RefCell<Probe>>,
    server: usize,
    server_uuid: Uuid,
    was_served: bool,
    /// The number of handshakes that all nodes had refused before this connection.
    refused_handshakes: u64,
}

impl Intruder {
    pub(super) const fn new(prng: Prng, node: NodeId) -> Self {
        Self {
            prng,
            node,
            host: None,
            people: 0,
            was_revoked: false,
            heard: BTreeMap::new(),
            intrusion: None,
        }
    }
}

impl Sim {
    fn intruder(&mut self) -> &mut Intruder {
        &mut self.security().intruder
    }

    fn intrusion(&mut self) -> &mut Intrusion {
        let intrusion = self.intruder().intrusion.as_mut();
        intrusion.expect("an intrusion is in progress")
    }

    pub(super) fn intruder_machine(&self) -> Machine {
        Machine {
            role: Role::Client,
            uuid: INTRUDER,
            name: "intruder".into(),
        }
    }

    pub(super) fn register_intruder(&mut self) {
        let reply = self.metad.init(Command::RegisterHost(NewHost {
            uuid: INTRUDER,
            name: self.intruder_machine().name,
            host_nqn: nqn(INTRUDER),
        }));
        let Reply::Host(host) = reply else {
            return self.fail(format!("the intruder is not registered: {reply:?}"));
        };
        self.intruder().host = Some(host);
    }

    /// Reports that the intruder uses no volume, for which a restored metad waits.
    pub(crate) fn report_for_intruder(&mut self) {
        if let Some(host) = self.security.as_ref().and_then(|it| it.intruder.host) {
            self.report_idle_host(host, INTRUDER);
        }
    }

    /// Records what a server learns from the desired state that it receives now.
    pub(crate) fn note_policy_heard(
        &mut self,
        server: usize,
        policy: &DataPathPolicy,
        slices: &[DesiredSlice],
    ) {
        let Some(security) = &mut self.security else {
            return;
        };
        let (uuid, boot_id) = (self.servers[server].uuid, self.servers[server].boot_id);
        let intruder = &mut security.intruder;
        intruder.heard.insert(uuid, (policy.clone(), boot_id));
        let Some(intrusion) = &mut intruder.intrusion else {
            return;
        };
        let before = intrusion.informed.remove(&uuid);
        let has_slice = slices.iter().any(|slice| slice.volume == VOLUME);
        let is_told = has_slice || !intrusion.claim.case.ends_by_floor();
        if is_told && intrusion.claim.is_void(&self.metad.state, policy, before) {
            intrusion.informed.insert(uuid);
        } else if let Some(connection) = &intrusion.connection
            && connection.server_uuid == uuid
        {
            connection.probe.borrow_mut().allow_pending();
        }
    }

    /// Begins an intrusion, or runs its next round.
    pub(super) fn intrude(&mut self) {
        if self.faults_ended {
            return;
        }
        if self.intruder().intrusion.is_some() {
            self.run_round();
        } else if self.metad.up && self.security_mode() != SecurityMode::Off {
            self.begin_intrusion();
        }
        let is_active = self.intruder().intrusion.is_some();
        let pause_ns = if is_active { ROUND_NS } else { PAUSE_NS };
        self.schedule_security(SecurityTask::Intrude, pause_ns);
    }

    fn begin_intrusion(&mut self) {
        let case = Case::DRAWN[index(&mut self.intruder().prng, Case::DRAWN.len())];
        let Some(claim) = self.prepare_claim(case) else {
            return;
        };
        self.log(format_args!("intruder: {case:?} as {}", claim.host_nqn));
        let state = &self.metad.state;
        let intruder = &mut self.security.as_mut().expect("it has security").intruder;
        let heard = intruder.heard.iter().filter(|_| !case.begins_with_rights());
        let informed = heard.filter(|(_, (policy, _))| claim.is_void(state, policy, false));
        let informed = informed.map(|(uuid, _)| *uuid).collect();
        let mut rounds = || intruder.prng.within(ROUNDS.0, ROUNDS.1);
        let with_rights = if case == Case::EndedHold {
            HOLD_ROUNDS_MAX
        } else {
            rounds()
        };
        intruder.intrusion = Some(Intrusion {
            claim,
            informed,
            rights_left: case.begins_with_rights().then_some(with_rights),
            rounds_left: rounds(),
            connection: None,
        });
    }

    fn run_round(&mut self) {
        self.check_answers();
        let metad_is_up = self.metad.up;
        let intrusion = self.intrusion();
        match &mut intrusion.rights_left {
            Some(_) if !intrusion.informed.is_empty() => intrusion.rights_left = None,
            Some(0) if metad_is_up => self.end_rights(),
            Some(left) => *left = left.saturating_sub(1),
            None if intrusion.rounds_left == 0 && metad_is_up => return self.end_intrusion(),
            None => intrusion.rounds_left = intrusion.rounds_left.saturating_sub(1),
        }
        if self.intrusion().connection.is_none() {
            self.connect_intruder();
        }
        self.send_attempts();
    }

    /// Has the operator revoke the intruder's certificate, or end its view.
    fn end_rights(&mut self) {
        let intrusion = self.intrusion();
        intrusion.rights_left = None;
        let Claim { case, identity, .. } = &intrusion.claim;
        if let (Case::Revoked, Some(identity)) = (case, identity) {
            let uuid = Uuid::from_bytes(identity.uuid);
            self.intruder().was_revoked |= uuid == INTRUDER;
            self.execute_or_fail(Command::Security(SecurityChange::Revoke { uuid }));
        } else {
            self.delete_view();
        }
    }

    pub(super) fn end_intrusion(&mut self) {
        if self.intruder().intrusion.is_none() {
            return;
        }
        self.check_answers();
        self.disconnect_intruder();
        self.intruder().intrusion = None;
        self.delete_view();
    }

    fn disconnect_intruder(&mut self) {
        if self.intrusion().connection.take().is_some() {
            let node = self.intruder().node;
            self.world.crash(node);
        }
    }

    /// Connects to a random slice of the main volume.
    fn connect_intruder(&mut self) {
        let slices = self.main_volume().slices_by_slot();
        let slices: Vec<(ReplicaId, Nsid)> = slices.map(|(_, store, nsid)| (store, nsid)).collect();
        let (store, nsid) = slices[index(&mut self.intruder().prng, slices.len())];
        let Some(bay) = self.find_bay(store.real_id()) else {
            return;
        };
        let (address, server_uuid) = self.target_of(bay);
        let (node, claim) = (self.intruder().node, self.intrusion().claim.clone());
        *self.world.credentials(node) = SimCredentials {
            identity: claim.identity,
            required: true,
            ..SimCredentials::default()
        };
        let mut config = volumes_config(&self.plan, INTRUDER, 0).initiator;
        config.host_nqn = claim.host_nqn;
        let subsystem = storaged_shell::subsystem_nqn(server_uuid);
        let probe = self.world.boot(node, |io| {
            Probe::connect(io, config, (address, &subsystem), nsid)
        });
        self.intrusion().connection = Some(Connection {
            probe,
            server: bay.server,
            server_uuid,
            was_served: false,
            refused_handshakes: self.world.handshake_counts().refused,
        });
    }

    /// Sends a round of commands, unless the previous round is unfinished.
    fn send_attempts(&mut self) {
        let Intruder {
            prng,
            node,
            intrusion,
            ..
        } = self.intruder();
        let (node, intrusion) = (*node, intrusion.as_ref().expect("checked by the caller"));
        let connection = intrusion.connection.as_ref();
        let Some(connection) = connection.filter(|it| it.probe.borrow().is_idle()) else {
            return;
        };
        let claim = &intrusion.claim;
        let is_informed = intrusion.informed.contains(&connection.server_uuid);
        let mut commands = vec![ProbeCommand::Identify];
        // An association that was served before need not show its ticket again.
        if !claim.ticket.is_empty() && (!connection.was_served || prng.chance(1, 2)) {
            commands.push(ProbeCommand::ShowTicket(claim.ticket.clone()));
        }
        commands.push(ProbeCommand::ReadGenerations);
        commands.extend(claim.snapshot.map(ProbeCommand::Read));
        // A successful open fences the holder, so the intruder does not try it where it might be allowed: an
        // administrator may open any slice, and the operator may permit plaintext at any time.
        if is_informed && claim.case != Case::Plaintext {
            commands.extend([ProbeCommand::Open(VOLUME, claim.epoch), ProbeCommand::Flush]);
        }
        let attempts = commands.into_iter().map(|command| Attempt {
            is_forbidden: is_informed && claim.case.forbids(&command),
            command,
        });
        connection.probe.borrow_mut().queued.extend(attempts);
        self.world.on(node, |_| ());
    }

    /// Checks and counts the answers since the last round. May restart the server afterwards.
    fn check_answers(&mut self) {
        let refused_handshakes = self.world.handshake_counts().refused;
        let intrusion = self.intrusion();
        let Some(connection) = &mut intrusion.connection else {
            return;
        };
        let (case, server) = (intrusion.claim.case, connection.server);
        let answers = std::mem::take(&mut connection.probe.borrow_mut().answers);
        let lost = connection.probe.borrow().lost;
        let is_informed = intrusion.informed.contains(&connection.server_uuid);
        let is_turned_away = lost.is_some_and(|reason| {
            matches!(reason, LostReason::Refused { .. })
                || case == Case::Revoked && refused_handshakes > connection.refused_handshakes
        });
        let mut is_refused = is_informed && case.forbids_association() && is_turned_away;
        let mut is_served = false;
        for (attempt, answer) in &answers {
            match answer {
                Ok(()) if attempt.is_forbidden => {
                    let command = &attempt.command;
                    return self.fail(format!(
                        "server {server} executed {command:?} for an intruder in case {case:?}"
                    ));
                }
                Ok(()) => is_served |= attempt.command == ProbeCommand::ReadGenerations,
                Err(status) => is_refused |= attempt.is_forbidden && REFUSALS.contains(status),
            }
        }
        let was_served = connection.was_served;
        connection.was_served |= is_served && case.begins_with_rights();
        let is_first = connection.was_served && !was_served;
        self.rare.add(Rare::IntruderServed, is_first.into());
        if is_refused {
            self.note_refusal(server, was_served);
        }
        if lost.is_some() || is_refused && self.intruder().prng.chance(1, 2) {
            self.log(format_args!("intruder: leaves server {server}: {lost:?}"));
            self.disconnect_intruder();
        }
        if is_refused && !self.faults_ended && self.intruder().prng.chance(1, 10) {
            self.restart_without_metad(server);
        }
    }

    fn note_refusal(&mut self, server: usize, was_served: bool) {
        let (uuid, boot_id) = (self.servers[server].uuid, self.servers[server].boot_id);
        let heard = self.intruder().heard.get(&uuid);
        let has_restarted = heard.is_some_and(|(_, heard_by)| *heard_by != boot_id);
        let restored_unix_ms = self.metad.state.restored_unix_ms();
        let intrusion = self.intrusion();
        let is_restored = intrusion.claim.restored_unix_ms != restored_unix_ms;
        let case = intrusion.claim.case;
        self.log(format_args!("intruder: server {server} refuses {case:?}"));
        self.rare.note(case.counter());
        self.rare
            .add(Rare::RefusedWhileConnected, was_served.into());
        self.rare
            .add(Rare::RefusedAfterRestart, has_restarted.into());
        self.rare.add(Rare::RefusedAfterRestore, is_restored.into());
    }

    /// Kills a server, which must then rely on its saved state for a while.
    fn restart_without_metad(&mut self, server: usize) {
        if !self.servers[server].is_up() {
            return;
        }
        self.log_fault(format_args!(
            "server {server}: kill -9, and cut off from metad"
        ));
        self.crash_server(server);
        self.restart_server(server, DOWN_NS);
        let party = Party::Server(server);
        self.metad.unreachable_from.insert(party);
        let isolated_ns = self.intruder().prng.within(ISOLATED_NS.0, ISOLATED_NS.1);
        self.schedule(isolated_ns, Task::EndFault(FaultEnd::MetadPartition(party)));
    }
}
