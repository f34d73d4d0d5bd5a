//! Simulates how machines get and renew their certificates, and how metad identifies them when it issues tickets.

use crate::sim::Sim;
use crate::sim::task::{Party, SecurityTask};
use control_leader::access::Caller;
use control_leader::tickets::Issuer;
use control_state::desired_state::policy_of_host;
use control_state::{
    Certificate, Command, DataPathPolicy, KeyId, NewIdentity, Role, SecurityChange, SecurityMode,
    WireMode,
};
use reactor::sim::{NodeId, SimCredentials, SimIdentity};
use trust::{KeyRing, TicketVerifier};
use uuid::Uuid;
use volume::PathPolicy;

const SECOND_NS: u64 = 1_000_000_000;
/// The interval at which each machine may notice that it needs a certificate.
const RENEW_NS: (u64, u64) = (SECOND_NS / 100, 3 * SECOND_NS);

/// The owner of a certificate.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) role: Role,
    pub(crate) uuid: Uuid,
    pub(crate) name: String,
}

/// The certificates of one machine: one for each key that metad had when it issued them.
pub(super) struct Certificates {
    role: Role,
    serial: u64,
    ring: KeyRing,
}

const fn certified_role(role: Role) -> trust::Role {
    match role {
        Role::Metad => trust::Role::Metad,
        Role::Storage => trust::Role::Storage,
        Role::Client => trust::Role::Client,
        Role::Csi => trust::Role::Csi,
        Role::Backup => trust::Role::Backup,
        Role::Admin => trust::Role::Admin,
        Role::Viewer => trust::Role::Viewer,
    }
}

/// Converts metad's policy for a program that has no state machine to do so.
fn path_policy(policy: &DataPathPolicy) -> PathPolicy {
    let revoked = policy.revoked.iter();
    PathPolicy {
        required: policy.mode == SecurityMode::Required,
        encrypt: policy.wire == WireMode::Encrypted,
        certificate: 0,
        revoked: revoked
            .map(|it| (it.uuid.into_bytes(), it.up_to_serial))
            .collect(),
    }
}

fn apply_policy(credentials: &mut SimCredentials, policy: &PathPolicy) {
    (credentials.required, credentials.encrypt) = (policy.required, policy.encrypt);
    credentials.revoked.clone_from(&policy.revoked);
}

impl Sim {
    fn certificates(&self, uuid: Uuid) -> Option<&Certificates> {
        self.security.as_ref()?.certificates.get(&uuid)
    }

    pub(super) fn sim_identity(&self, uuid: Uuid) -> Option<SimIdentity> {
        self.certificates(uuid).map(|held| SimIdentity {
            role: certified_role(held.role) as u8,
            uuid: uuid.into_bytes(),
            serial: held.serial,
            keys: held.ring.ids().into_iter().map(|key| key.0).collect(),
        })
    }

    /// Returns what a machine proves when it connects to metad.
    pub(crate) fn caller(&self, uuid: Uuid) -> Caller {
        self.certificates(uuid).map_or(Caller::Plaintext, |held| {
            Caller::Certified(Certificate {
                uuid,
                role: held.role,
                serial: held.serial,
                key: KeyId(held.ring.newest().0),
            })
        })
    }

    /// Returns the issuer of a machine's tickets. It issues none to a machine without a certificate.
    pub(crate) fn issuer(&self, uuid: Uuid) -> Issuer<'_> {
        let ring = self.security.as_ref().map(|security| &security.ring);
        Issuer::new(&self.metad.state, ring, self.caller(uuid))
    }

    pub(crate) fn uuid_of(&self, party: Party) -> Uuid {
        match party {
            Party::Server(index) => self.servers[index].uuid,
            Party::Host(index) => self.hosts[index].uuid,
            Party::Operator => Uuid::nil(),
        }
    }

    fn machine_of(&self, party: Party) -> Machine {
        let (role, name) = match party {
            Party::Server(index) => (Role::Storage, self.servers[index].name()),
            Party::Host(index) => (Role::Client, format!("c{index}")),
            Party::Operator => unreachable!("the operator runs no daemon"),
        };
        let uuid = self.uuid_of(party);
        Machine { role, uuid, name }
    }

    /// Runs `ubsctl join` with a new token for the machine's name.
    pub(super) fn join(&mut self, machine: &Machine) {
        let last_serial = self.metad.state.security().last_serial(machine.uuid);
        // The token must be newer than the removal of a machine with this name, which may have happened just now.
        let made_unix_ms = self.time().unix_ms.max(last_serial) + 1;
        let new = NewIdentity {
            uuid: machine.uuid,
            role: machine.role,
            name: machine.name.clone(),
            public_key: made_unix_ms.to_le_bytes().into(),
            named_token_unix_ms: Some(made_unix_ms),
        };
        self.issue_certificates(machine, SecurityChange::Join(new));
    }

    fn issue_certificates(&mut self, machine: &Machine, change: SecurityChange) {
        self.execute_or_fail(Command::Security(change));
        let Some(record) = self.metad.state.security().identities.get(&machine.uuid) else {
            return self.fail(format!("{machine:?} has no identity after it has joined"));
        };
        let (role, serial) = (record.role, record.serial);
        let security = self.security();
        let ring = security.ring.clone();
        security
            .certificates
            .insert(machine.uuid, Certificates { role, serial, ring });
    }

    /// Lets a machine connect to metad, and get or renew its certificates. Returns true if they have changed.
    pub(super) fn update_certificates(&mut self, machine: &Machine) -> bool {
        let (uuid, mode) = (machine.uuid, self.security_mode());
        let Caller::Certified(own) = self.caller(uuid) else {
            let is_registered = self.metad.state.daemons().any(|(_, it, _)| it == uuid);
            let public_key = uuid.as_bytes().into();
            match mode {
                SecurityMode::Off => return false,
                SecurityMode::Optional if is_registered => {
                    self.issue_certificates(machine, SecurityChange::Claim { uuid, public_key });
                }
                SecurityMode::Optional | SecurityMode::Required => self.join(machine),
            }
            return true;
        };
        if self.metad.state.security().is_revoked(uuid, own.serial) {
            return false;
        }
        if self.metad.state.security().is_outdated_by(&own) {
            self.commit(Command::Security(SecurityChange::Observe(own)));
        }
        let security = self.security();
        let (ring, held) = (&security.ring, security.certificates.get_mut(&uuid));
        let held = held.expect("it has a certificate");
        std::mem::replace(&mut held.ring, ring.clone()).ids() != ring.ids()
    }

    /// Lets each machine that reaches metad update its certificates, at its own pace.
    pub(super) fn renew_certificates(&mut self) {
        self.schedule_security(SecurityTask::Renew, RENEW_NS);
        let servers = (0..self.servers.len()).map(Party::Server);
        for party in servers.chain((0..self.hosts.len()).map(Party::Host)) {
            let is_due = self.security().prng.chance(1, 2);
            if is_due
                && self.is_connected(party)
                && self.update_certificates(&self.machine_of(party))
            {
                self.on_new_certificates(party);
            }
        }
        if self.metad.up {
            self.update_certificates(&self.intruder_machine());
            self.secure_visitor();
            self.secure_backup_machine();
            self.secure_growth_machine();
        }
    }

    /// Lets a rebuilt metad record the certificates of the daemons, as it does when they connect.
    pub(crate) fn reconnect_certified_machines(&mut self) {
        if self.security.is_some() {
            let servers = (0..self.servers.len()).map(Party::Server);
            for party in servers.chain((0..self.hosts.len()).map(Party::Host)) {
                self.update_certificates(&self.machine_of(party));
            }
            self.register_intruder();
        }
    }

    fn is_connected(&self, party: Party) -> bool {
        let is_running = match party {
            Party::Server(index) => self.servers[index].is_registered(),
            Party::Host(index) => {
                let host = &self.hosts[index];
                host.is_up() && host.id.is_some() && !self.is_host_suspended(index)
            }
            Party::Operator => false,
        };
        is_running && self.reaches_metad(party)
    }

    /// Passes new certificates to a running daemon. It reconnects to metad, whose next answer has its tickets.
    fn on_new_certificates(&mut self, party: Party) {
        self.log(format_args!("{party:?}: has new certificates"));
        match party {
            Party::Server(index) => {
                let verifier = self.install_server_identity(index);
                let verifier = verifier.expect("it has a certificate");
                self.step_server(index, storaged_core::Event::Identity(verifier));
            }
            Party::Host(index) => self.announce_host_certificate(index),
            Party::Operator => {}
        }
        self.send_desired_soon(party);
    }

    /// Prepares the start of a daemon. In a cluster that requires security, a new machine joins first. The process then
    /// has the credentials of `reactor_tls::Credentials::new`.
    pub(crate) fn reset_credentials(&mut self, party: Party, nodes: &[NodeId]) {
        let machine = self.machine_of(party);
        if self.security_mode() == SecurityMode::Required
            && self.certificates(machine.uuid).is_none()
        {
            self.join(&machine);
        }
        for node in nodes {
            *self.world.credentials(*node) = SimCredentials {
                required: true,
                encrypt: true,
                ..SimCredentials::default()
            };
        }
    }

    /// Gives a server's reactors its certificates, and returns the verifier of tickets that belongs to them.
    pub(crate) fn install_server_identity(&mut self, index: usize) -> Option<TicketVerifier> {
        let server = &self.servers[index];
        for node in server.nodes() {
            self.world.credentials(node).identity = self.sim_identity(server.uuid);
        }
        Some(self.certificates(server.uuid)?.ring.ticket_verifier())
    }

    pub(crate) fn set_server_policy(&mut self, index: usize, policy: &DataPathPolicy) {
        for node in self.servers[index].nodes() {
            apply_policy(&mut self.world.credentials(node), &path_policy(policy));
        }
    }

    /// Tells a host's state machine about its certificates, if it has any.
    pub(crate) fn announce_host_certificate(&mut self, index: usize) {
        if self.certificates(self.hosts[index].uuid).is_some() {
            let unique = self.world.now_ns();
            self.step_host(index, host::Event::Certificate(unique));
        }
    }

    /// Makes a host's reactors use its certificates and this policy.
    pub(crate) fn secure_host(&mut self, index: usize, policy: &PathPolicy) {
        let host = &self.hosts[index];
        for (node, client) in host.nodes.into_iter().zip(host.reactors.clone()) {
            self.world.credentials(node).identity = self.sim_identity(self.hosts[index].uuid);
            apply_policy(&mut self.world.credentials(node), policy);
            self.world.on(node, |io| {
                client
                    .borrow_mut()
                    .volumes_mut()
                    .set_path_policy(io, policy.clone());
            });
        }
    }

    /// Gives a machine without a daemon current certificates and metad's policy. Returns that policy, unless security
    /// is off.
    pub(crate) fn secure_tool(&mut self, machine: &Machine, node: NodeId) -> Option<PathPolicy> {
        self.security.as_ref()?;
        self.update_certificates(machine);
        let identity = self.sim_identity(machine.uuid)?;
        let policy = PathPolicy {
            certificate: identity.keys.iter().fold(0, |all, key| all ^ key),
            ..path_policy(&policy_of_host(&self.metad.state))
        };
        let mut credentials = self.world.credentials(node);
        credentials.identity = Some(identity);
        apply_policy(&mut credentials, &policy);
        Some(policy)
    }
}
