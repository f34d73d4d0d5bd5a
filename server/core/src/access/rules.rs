//! The access rules of one server, and how a desired state from metad changes them.

use control_state::desired_state::lineage_of;
use control_state::{DataPathPolicy, DesiredSlice, SecurityMode, SliceAccess};
use shardmap::units::{Epoch, VolumeId};
use slice::wire::OWN_NQN_PREFIX;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use trust::{HostSecret, TicketVerifier};

/// Everything that a server needs to decide access while metad is down. The default value means that security is off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRules {
    pub policy: DataPathPolicy,
    /// The NQNs that may connect, each with the last lineage in which metad listed it.
    pub hosts: BTreeMap<String, u64>,
    pub volumes: BTreeMap<VolumeId, VolumeAccess>,
    pub host_secrets: HostSecrets,
}

/// Who may use the slices of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeAccess {
    /// The last lineage in which metad listed the volume for this server.
    pub lineage: u64,
    pub access: SliceAccess,
}

/// The DH-HMAC-CHAP secrets of the standard hosts, by NQN. A host has two during a key rotation.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct HostSecrets(BTreeMap<String, Vec<HostSecret>>);

impl HostSecrets {
    pub fn of(&self, host_nqn: &str) -> &[HostSecret] {
        self.0.get(host_nqn).map_or(&[], Vec::as_slice)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &HostSecret)> {
        let hosts = self.0.iter();
        hosts.flat_map(|(nqn, secrets)| secrets.iter().map(move |secret| (nqn.as_str(), secret)))
    }
}

impl FromIterator<(String, HostSecret)> for HostSecrets {
    fn from_iter<I: IntoIterator<Item = (String, HostSecret)>>(secrets: I) -> Self {
        let mut all = Self::default();
        for (nqn, secret) in secrets {
            all.0.entry(nqn).or_default().push(secret);
        }
        all
    }
}

impl fmt::Debug for HostSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// What the control thread sends to each reactor when the rules or the server's certificate change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessUpdate {
    /// `None` if the server has a certificate but has neither saved rules nor heard from metad. It then admits no host.
    pub rules: Option<Arc<AccessRules>>,
    /// `None` while the server has no certificate.
    pub verifier: Option<TicketVerifier>,
    /// How often the server's certificate has changed since the process started.
    pub certificate: u64,
}

impl Default for AccessUpdate {
    /// Returns the state of a server in a cluster without security.
    fn default() -> Self {
        Self {
            rules: Some(Arc::default()),
            verifier: None,
            certificate: 0,
        }
    }
}

impl AccessRules {
    /// Returns the rules that follow these when metad sends a desired state with this index.
    ///
    /// A restored or rebuilt metad has forgotten recent hosts and volumes, which may still be in use. Their entries are
    /// kept. An entry is removed only when metad drops it in the lineage in which it listed it.
    pub(crate) fn followed_by(
        &self,
        index: u64,
        policy: DataPathPolicy,
        (slices, host_nqns): (&[DesiredSlice], &[String]),
        mut host_secrets: HostSecrets,
    ) -> Self {
        if policy.mode == SecurityMode::Off {
            return Self::default();
        }
        let lineage = lineage_of(index);
        let mut hosts = self.hosts.clone();
        // The secrets of a forgotten standard host are gone, and it has no certificate that the operator could revoke.
        hosts.retain(|nqn, listed| *listed != lineage && nqn.starts_with(OWN_NQN_PREFIX));
        hosts.extend(host_nqns.iter().map(|nqn| (nqn.clone(), lineage)));
        // A leader that lacks a cluster key sends no secrets. That must not disconnect the standard hosts.
        for (nqn, secrets) in &self.host_secrets.0 {
            if hosts.contains_key(nqn) && !host_secrets.0.contains_key(nqn) {
                host_secrets.0.insert(nqn.clone(), secrets.clone());
            }
        }
        let known = self.volumes.iter();
        let forgotten = known.filter(|(_, volume)| volume.lineage != lineage);
        let mut volumes: BTreeMap<_, _> = forgotten.map(|(id, v)| (*id, v.clone())).collect();
        for slice in slices {
            let mut access = slice.access.clone();
            if let Some(previous) = self.volumes.get(&slice.volume) {
                keep_lost_floors(&mut access, &previous.access, lineage);
            }
            volumes.insert(slice.volume, VolumeAccess { lineage, access });
        }
        Self {
            policy: policy.succeeding(&self.policy),
            hosts,
            volumes,
            host_secrets,
        }
    }

    /// Returns the access to a volume, or `None` if metad has never listed it for this server.
    pub(super) fn access_to(&self, volume: VolumeId) -> Option<&SliceAccess> {
        self.volumes.get(&volume).map(|known| &known.access)
    }
}

/// A restored metad sends floors of zero, because it does not know which tickets are still in use. The server does, and
/// keeps its floors. They are from an earlier lineage, so every ticket that metad issues now is above them.
fn keep_lost_floors(access: &mut SliceAccess, previous: &SliceAccess, lineage: u64) {
    if access.lowest_epoch == Epoch(0) && previous.lowest_epoch.lineage() < lineage {
        access.lowest_epoch = previous.lowest_epoch;
    }
    // A read number has its lineage in the same bits as an epoch.
    if access.lowest_read == 0 && Epoch(previous.lowest_read).lineage() < lineage {
        access.lowest_read = previous.lowest_read;
        access.open_reads.clone_from(&previous.open_reads);
    }
}
