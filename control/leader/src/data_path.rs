//! Evaluates what storageds report about the data path, which is the revocations that they know and their plaintext
//! peers, and derives the secrets of standard hosts.

use crate::LeaderView;
use crate::access::Caller;
use control_api::{
    DataPathPeer, HostSecrets, Liveness, PlaintextDataPeer, Question, Report, Reporter, Secret,
};
use control_state::{
    Command, Host, HostId, KeyId, Refusal, RefusalCode, Role, SecurityChange, SecurityMode, State,
    limits, list_names, storaged_host_nqn,
};
use std::collections::{BTreeMap, BTreeSet};
use trust::KeyRing;

/// Returns the command that recovers revocations from a storaged's report, after a restore of metad has lost them. The
/// driver proposes it, and calls this again with the same report until the result is `None`, because one command holds
/// a limited number.
///
/// Each server is believed once after a restore, and only about certificates that are older than the restore. At any
/// other time, a compromised server cannot revoke a certificate.
pub fn recovered_revocations(state: &State, who: Caller, report: &Report) -> Option<Command> {
    let (Caller::Certified(own), Reporter::Server(_)) = (who, report.from) else {
        return None;
    };
    let reported = report.contents.as_ref()?.data_path.revoked.as_ref()?;
    if own.role != Role::Storage || !state.awaits_revocations_of(own.uuid) {
        return None;
    }
    let (security, restored) = (state.security(), state.restored_unix_ms());
    let mut lost = reported.iter().filter(|one| {
        !one.uuid.is_nil() && !security.is_revoked(one.uuid, one.up_to_serial.min(restored))
    });
    let some = lost.by_ref().take(limits::REVOCATIONS_PER_COMMAND_MAX);
    let revoked = some.copied().collect();
    Some(Command::Security(SecurityChange::RecoverRevocations {
        server: own.uuid,
        revoked,
        is_last: lost.next().is_none(),
    }))
}

/// Returns why a request must wait, if a restore of metad may have lost the revocation of its caller, and no server has
/// reported the revocations yet. Otherwise a revoked administrator could delete volumes, or obtain a new identity.
///
/// The daemons are exempt because the recovery needs them, and root because it cannot be revoked. The wait also ends if
/// all servers are silent or a new one has joined, because an administrator must be able to replace lost servers.
pub fn awaited_revocations(
    view: &LeaderView<'_>,
    who: Caller,
    question: &Question,
) -> Option<&'static str> {
    let state = view.state;
    let Caller::Certified(own) = who else {
        return None;
    };
    let may_be_revoked =
        !own.role.is_daemon() && !own.uuid.is_nil() && own.serial <= state.restored_unix_ms();
    let is_change_or_secret = matches!(
        question,
        Question::Command { .. }
            | Question::Token(_)
            | Question::Rekey
            | Question::HostSecrets(_)
            | Question::BucketSecrets { .. }
            | Question::SetBucket(_)
    );
    let is_running = |id: &_| !view.health.is_silent(view.now, Reporter::Server(*id));
    let must_wait = may_be_revoked
        && is_change_or_secret
        && state.security().mode == SecurityMode::Required
        && state.servers.keys().any(is_running)
        && state
            .servers
            .values()
            .all(|server| state.awaits_revocations_of(server.uuid));
    must_wait.then_some(
        "metad was restored, and no storage server has reported the revoked identities yet; try again, or run \
         the command as root on a member of metad",
    )
}

fn derive_secrets(ring: &KeyRing, host: &Host) -> Vec<HostSecrets> {
    let secrets = ring.host_secrets(host.uuid.into_bytes());
    let entry = |(key, secret): (trust::KeyId, trust::HostSecret)| HostSecrets {
        host_nqn: host.host_nqn.clone(),
        key: KeyId(key.0),
        host: Secret {
            text: secret.host_text(),
        },
        controller: Secret {
            text: secret.controller_text(),
        },
    };
    ring.ids().into_iter().zip(secrets).map(entry).collect()
}

/// Returns the secrets of all standard hosts, for a storaged.
pub fn all_host_secrets(state: &State, ring: &KeyRing) -> Vec<HostSecrets> {
    let hosts = state.hosts.values().filter(|host| host.is_standard());
    hosts.flat_map(|host| derive_secrets(ring, host)).collect()
}

/// Returns the secrets of one standard host, for the operator.
pub fn secrets_of_host(
    state: &State,
    ring: &KeyRing,
    id: HostId,
) -> Result<Vec<HostSecrets>, Refusal> {
    let host = state.hosts.get(&id);
    let host = host.ok_or_else(|| Refusal::not_found("host", id))?;
    if !host.is_standard() {
        return Err(Refusal::invalid(
            format!(
                "host {} runs clientd, which has a certificate and no secret",
                host.name
            ),
            "name a standard NVMe host that was added with `ubsctl host add`",
        ));
    }
    Ok(derive_secrets(ring, host))
}

impl LeaderView<'_> {
    /// Lists the unauthenticated peers of the storageds that are not offline, while such peers are accepted.
    pub fn plaintext_data_peers(&self) -> Vec<PlaintextDataPeer> {
        if self.state.security().mode != SecurityMode::Optional {
            return Vec::new();
        }
        let (hosts, servers) = (self.state.hosts.values(), &self.state.servers);
        let hosts = hosts.map(|h| (h.host_nqn.clone(), (h.name.as_str(), h.is_standard())));
        let storageds = servers
            .values()
            .map(|s| (storaged_host_nqn(s.uuid), (s.name.as_str(), false)));
        let names: BTreeMap<_, _> = hosts.chain(storageds).collect();
        let mut all = Vec::new();
        for (id, server) in servers {
            if self.server_liveness(*id) == Liveness::Offline {
                continue;
            }
            for DataPathPeer { host_nqn, address } in self.health.plaintext_peers(*id) {
                let (name, standard) = names.get(host_nqn).copied().unwrap_or_default();
                all.push(PlaintextDataPeer {
                    server: server.name.clone(),
                    name: name.to_owned(),
                    host_nqn: host_nqn.clone(),
                    address: address.clone(),
                    standard,
                });
            }
        }
        all
    }

    /// Refuses to require security or to remove a key while a host may still have to reclaim a volume, because its
    /// ticket is missing or signed with that key, and metad cannot renew it.
    pub fn check_no_pending_reclaims(&self) -> Result<(), Refusal> {
        let volumes = self.state.volumes.iter();
        let volumes = volumes.filter(|(_, v)| v.awaits_verification() && v.attachment.is_none());
        let hosts: BTreeSet<HostId> = volumes
            .flat_map(|(id, volume)| self.possible_users(*id, volume))
            .chain(self.users_of_unadopted_volumes())
            .collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(hosts.into_iter().map(|host| self.state.host_name(host)));
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "metad was restored, and these hosts may be using volumes that are not adopted or verified yet: {}",
                list_names(&names)
            ),
            "wait until `ubsctl doctor` lists no unverified volume and no leftovers; --force can make their devices fail",
        ))
    }

    /// Refuses to require security while that would close an association, or while a new leader cannot know that.
    pub fn check_no_plaintext_data_peers(&self) -> Result<(), Refusal> {
        let peers = self.plaintext_data_peers();
        let names = |standard: bool| -> Vec<String> {
            let peers = peers.iter().filter(|peer| peer.standard == standard);
            let names = peers.map(|p| {
                if p.name.is_empty() {
                    &p.host_nqn
                } else {
                    &p.name
                }
            });
            BTreeSet::from_iter(names).into_iter().cloned().collect()
        };
        let servers = self.state.servers.iter();
        let unknown = servers.filter(|(id, _)| self.server_liveness(**id) == Liveness::Unknown);
        // Standard hosts come last, because their remedy is --force, which also skips the other checks.
        let obstacles = [
            (
                names(false),
                RefusalCode::StillUsed,
                "these still use a storaged without authentication",
                "wait until the daemons have reconnected, and stop other programs; --force disconnects them",
            ),
            (
                unknown.map(|(_, server)| server.name.clone()).collect(),
                RefusalCode::NotReady,
                "these servers have not reported their connections to the leader yet",
                "try again in a few seconds",
            ),
            (
                names(true),
                RefusalCode::StillUsed,
                "these standard hosts are connected, and authenticate only once security is required",
                "connect each one with the options from `ubsctl host secret`, and then use --force; they reconnect \
                 by themselves, but a host without its secrets loses its devices",
            ),
        ];
        match obstacles.into_iter().find(|(names, ..)| !names.is_empty()) {
            Some((names, code, problem, remedy)) => Err(Refusal::new(
                code,
                format!("{problem}: {}", list_names(&names)),
                remedy,
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod test;
