//! Applies the access rules to the associations of one reactor.

use super::grants::Grants;
use super::operation::Operation;
use super::refusal::Refusal;
use super::rules::{AccessRules, AccessUpdate};
use super::signature_budget::SignatureBudget;
use control_state::{
    CLIENTD_NQN_PREFIX, READER_HOST_NQN_PREFIX, STORAGED_HOST_NQN_PREFIX, SecurityMode,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Moment, Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use trust::{HostSecret, Name, Role};

/// The holder of a certificate that a TLS handshake has verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: Name,
    pub serial: u64,
    /// Whether the connection is encrypted after the handshake.
    pub encrypted: bool,
}

/// How the host of an association has proved its identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    None,
    Certificate(Peer),
    /// A standard host has completed DH-HMAC-CHAP.
    Secret,
}

/// The condition under which a host may connect.
#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub enum Admitted<'a> {
    Now,
    /// The host must first prove that it has one of these secrets.
    WithSecret(&'a [HostSecret]),
}

#[derive(Debug)]
struct Association {
    host_nqn: String,
    proof: Proof,
    grants: BTreeMap<VolumeId, Grants>,
}

#[derive(Clone, Copy, Debug)]
struct Slice {
    volume: VolumeId,
    open_access: bool,
}

#[derive(Debug, Default)]
pub struct AccessControl {
    current: AccessUpdate,
    /// The NQNs that metad lists now.
    hosts: BTreeSet<String>,
    slices: BTreeMap<Nsid, Slice>,
    associations: BTreeMap<u64, Association>,
    signature_budget: SignatureBudget,
}

impl AccessControl {
    /// Returns whether the cluster has no security, as far as this server knows.
    pub fn is_off(&self) -> bool {
        self.current.verifier.is_none() && self.mode() == SecurityMode::Off
    }

    pub fn requires_security(&self) -> bool {
        self.mode() == SecurityMode::Required
    }

    fn mode(&self) -> SecurityMode {
        let rules = self.current.rules.as_ref();
        rules.map_or(SecurityMode::Required, |rules| rules.policy.mode)
    }

    /// Applies new rules, which ends the tickets below their floors. The caller must then close the associations that
    /// [`Self::admit`] no longer admits.
    pub fn update(&mut self, update: AccessUpdate) {
        let previous = std::mem::replace(&mut self.current, update).rules;
        let Some(rules) = &self.current.rules else {
            return;
        };
        let was_listed = |volume| previous.iter().any(|p| p.access_to(volume).is_some());
        for association in self.associations.values_mut() {
            association.grants.retain(|volume, grants| {
                let floors = rules.access_to(*volume);
                floors.into_iter().for_each(|floors| grants.expire(floors));
                floors.is_some() || !was_listed(*volume)
            });
        }
    }

    /// Sets the hosts that metad lists. Returns true if a connected host is no longer among them.
    pub fn set_hosts(&mut self, nqns: Vec<String>) -> bool {
        self.hosts = nqns.into_iter().collect();
        let mut connected = self.associations.values();
        connected.any(|association| !self.hosts.contains(&association.host_nqn))
    }

    pub fn lists_host(&self, host_nqn: &str) -> bool {
        self.hosts.contains(host_nqn)
    }

    /// Records which volume a slice belongs to.
    pub fn set_slice(&mut self, nsid: Nsid, volume: VolumeId, open_access: bool) {
        let slice = Slice {
            volume,
            open_access,
        };
        self.slices.insert(nsid, slice);
    }

    pub fn remove_slice(&mut self, nsid: Nsid) {
        self.slices.remove(&nsid);
    }

    pub fn on_association(&mut self, id: u64, host_nqn: &str, proof: Proof) {
        let association = Association {
            host_nqn: host_nqn.to_owned(),
            proof,
            grants: BTreeMap::new(),
        };
        self.associations.insert(id, association);
    }

    pub fn on_association_ended(&mut self, id: u64) {
        self.associations.remove(&id);
    }

    /// Returns the host NQN and the proof of an association.
    pub fn host(&self, association: u64) -> Option<(&str, Proof)> {
        let found = self.associations.get(&association)?;
        Some((&found.host_nqn, found.proof))
    }

    /// Counts the open associations by how they are authenticated, with the labels for metrics.
    pub fn associations_by_kind(&self) -> [(&'static str, usize); 4] {
        let mut counts = ["encrypted", "clear", "secret", "plaintext"].map(|kind| (kind, 0));
        for association in self.associations.values() {
            let index = match association.proof {
                Proof::Certificate(peer) => usize::from(!peer.encrypted),
                Proof::Secret => 2,
                Proof::None => 3,
            };
            counts[index].1 += 1;
        }
        counts
    }

    /// Lists the associations that requiring security would close, with their host NQNs.
    pub fn plaintext_peers(&self) -> impl Iterator<Item = (u64, &str)> {
        let all = self.associations.iter();
        let plaintext = all.filter(|(_, association)| association.proof == Proof::None);
        plaintext.map(|(id, association)| (*id, association.host_nqn.as_str()))
    }

    /// Decides whether a host may connect, or stay connected. `peer` is `None` on a plaintext connection.
    pub fn admit(&self, host_nqn: &str, peer: Option<Peer>) -> Result<Admitted<'_>, Refusal> {
        let rules = self.current.rules.as_deref().ok_or(Refusal::NoRules)?;
        if let Some(peer) = peer {
            check_certificate(rules, host_nqn, peer)?;
        }
        let is_known = match rules.policy.mode {
            SecurityMode::Off => self.hosts.contains(host_nqn),
            SecurityMode::Optional | SecurityMode::Required => rules.hosts.contains_key(host_nqn),
        };
        if !is_known {
            return Err(Refusal::UnknownHost);
        }
        if peer.is_some() || rules.policy.mode != SecurityMode::Required {
            return Ok(Admitted::Now);
        }
        match rules.host_secrets.of(host_nqn) {
            [] => Err(Refusal::Plaintext),
            secrets => Ok(Admitted::WithSecret(secrets)),
        }
    }

    /// Verifies a ticket for the volume of a slice, and adds its permissions to the association. A peer that needs no
    /// ticket may show any.
    pub fn show_ticket(
        &mut self,
        now: Moment,
        association: u64,
        nsid: Nsid,
        ticket: &[u8],
    ) -> Result<(), Refusal> {
        let association = self.associations.get_mut(&association);
        let association = association.ok_or(Refusal::UnknownHost)?;
        let Proof::Certificate(Peer { name, .. }) = association.proof else {
            return Ok(());
        };
        if !matches!(name.role, Role::Client | Role::Storage) || !enabled(Mechanism::Ticket) {
            return Ok(());
        }
        let volume = self.slices.get(&nsid).ok_or(Refusal::NoTicket)?.volume;
        let rules = self.current.rules.as_ref().ok_or(Refusal::NoRules)?;
        if !self.signature_budget.take(now, name) {
            return Err(Refusal::TooManyTickets);
        }
        let verifier = self.current.verifier.as_ref();
        let claims = verifier.and_then(|verifier| verifier.verify(ticket).ok());
        let claims = claims.ok_or(Refusal::InvalidTicket)?;
        if (claims.bearer, claims.volume) != (name, volume.0) {
            return Err(Refusal::ForeignTicket);
        }
        let grants = association.grants.entry(volume).or_default();
        grants.add(claims.kind, rules.access_to(volume))
    }

    /// Decides whether an association may perform an operation on a slice. It verifies no signature and allocates
    /// nothing.
    pub fn check(&self, association: u64, nsid: Nsid, operation: Operation) -> Result<(), Refusal> {
        let reserved_for = reserved_nqn_prefix(operation);
        if self.is_off() && reserved_for.is_none() {
            return Ok(());
        }
        let association = self.associations.get(&association);
        let association = association.ok_or(Refusal::UnknownHost)?;
        match association.proof {
            Proof::Certificate(peer) => self.check_role(association, peer.name, nsid, operation),
            Proof::Secret => {
                let is_open = self.slices.get(&nsid).is_some_and(|s| s.open_access);
                let is_io = matches!(operation, Operation::ReadBlocks(_) | Operation::Write);
                require(is_open && is_io, Refusal::Role)
            }
            Proof::None => {
                require(self.mode() != SecurityMode::Required, Refusal::Plaintext)?;
                let has_prefix = |prefix| association.host_nqn.starts_with(prefix);
                require(
                    reserved_for.is_none_or(has_prefix),
                    Refusal::ReservedCommand,
                )
            }
        }
    }

    fn check_role(
        &self,
        association: &Association,
        name: Name,
        nsid: Nsid,
        operation: Operation,
    ) -> Result<(), Refusal> {
        if operation == Operation::GrowStore {
            return require(name.role == Role::Admin, Refusal::ReservedCommand);
        }
        let volume = self.slices.get(&nsid).map(|slice| slice.volume);
        let access = || self.current.rules.as_ref()?.access_to(volume?);
        match name.role {
            Role::Admin => Ok(()),
            Role::Backup => require(operation.is_for_readers(), Refusal::Role),
            Role::Csi => {
                let is_own = access().is_some_and(|access| access.csi);
                require(is_own && operation.is_for_readers(), Refusal::Role)
            }
            Role::Storage if operation == Operation::ReadReplica => {
                let has_replica = access().is_some_and(|access| access.peers.contains(&name.uuid));
                require(has_replica, Refusal::Role)
            }
            Role::Storage | Role::Client if !enabled(Mechanism::Ticket) => Ok(()),
            Role::Storage | Role::Client => {
                let grants = volume.and_then(|volume| association.grants.get(&volume));
                grants.unwrap_or(&Grants::default()).check(operation)
            }
            Role::Viewer | Role::Metad => Err(Refusal::Role),
        }
    }
}

const fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(refusal) }
}

/// Returns the NQN prefix that a plaintext peer needs for an operation. It guards against mistakes, not attacks.
const fn reserved_nqn_prefix(operation: Operation) -> Option<&'static str> {
    match operation {
        Operation::ReadReplica => Some(STORAGED_HOST_NQN_PREFIX),
        Operation::GrowStore => Some(READER_HOST_NQN_PREFIX),
        Operation::ReadStatus
        | Operation::ReadUsage
        | Operation::ReadBlocks(_)
        | Operation::DescribeBlocks(_)
        | Operation::Write
        | Operation::Open(_)
        | Operation::Close
        | Operation::Replicate
        | Operation::Local => None,
    }
}

/// Checks that a certificate is not revoked, and that its role and name allow this host NQN.
fn check_certificate(rules: &AccessRules, host_nqn: &str, peer: Peer) -> Result<(), Refusal> {
    let Name { role, uuid } = peer.name;
    if rules.policy.is_revoked(uuid, peer.serial) && enabled(Mechanism::Revoked) {
        return Err(Refusal::Revoked);
    }
    let is_own = |prefix| host_nqn == format!("{prefix}{uuid}");
    let is_reader = host_nqn.starts_with(READER_HOST_NQN_PREFIX);
    let is_allowed = match role {
        Role::Client => is_own(CLIENTD_NQN_PREFIX),
        Role::Storage => is_own(STORAGED_HOST_NQN_PREFIX),
        // An import or a restore registers a temporary host, whose NQN looks like that of a clientd.
        Role::Admin => is_reader || host_nqn.starts_with(CLIENTD_NQN_PREFIX),
        Role::Backup | Role::Csi => is_reader,
        Role::Viewer | Role::Metad => return Err(Refusal::Role),
    };
    require(
        is_allowed || !enabled(Mechanism::ProvedName),
        Refusal::WrongName,
    )
}
