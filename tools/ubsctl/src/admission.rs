//! Finds the servers and hosts that metad refuses because of their certificates, so that `status`, `doctor` and
//! `volume explain` do not mistake them for stopped daemons.

use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use control_api::{Liveness, SecurityView};
use control_state::{RefusalCode, Role, SecurityMode};
use shardmap::level::Level;
use uuid::Uuid;

/// A server or host that is not online, and whose certificate metad does not accept.
#[derive(Debug)]
pub(crate) struct Lockout {
    pub(crate) role: Role,
    pub(crate) name: String,
    /// If false, it has no certificate under a current cluster key.
    pub(crate) is_revoked: bool,
}

impl Lockout {
    fn of(view: &SecurityView, role: Role, uuid: Uuid, name: String) -> Option<Self> {
        let identity = view.identities.iter().find(|i| i.uuid == uuid);
        let is_revoked = identity.is_some_and(|i| i.revoked);
        let is_outdated = identity.is_some_and(|i| !view.keys.contains(&i.key));
        let is_missing = view.without_certificate.iter().any(|d| d.uuid == uuid);
        let is_required = view.mode == SecurityMode::Required;
        (is_revoked || (is_required && (is_outdated || is_missing))).then_some(Self {
            role,
            name,
            is_revoked,
        })
    }

    /// Returns the cause, as a clause about the server or host.
    pub(crate) const fn cause(&self) -> &'static str {
        if self.is_revoked {
            "its identity is revoked"
        } else {
            "it has no valid certificate"
        }
    }

    pub(crate) fn remedy(&self) -> String {
        let (role, name) = (self.role, &self.name);
        format!(
            "to admit {name} again, run `ubsctl token {role} --for {name}`, then run `ubsctl join --again` with that \
             token on {name} and restart its daemon"
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Whether the cluster has a key.
    pub(crate) is_secure: bool,
    pub(crate) lockouts: Vec<Lockout>,
    /// The daemons that are not online and may be locked out, if the caller's role may not read the identities.
    pub(crate) unchecked: Vec<String>,
}

impl Admission {
    pub(crate) async fn fetch(context: &Context) -> Result<Self, Failure> {
        let client = &context.client;
        let is_secure = client.cluster().await?.level >= Level(13)
            && client.data_path_policy().await?.mode != SecurityMode::Off;
        let mut admission = Self {
            is_secure,
            ..Self::default()
        };
        if is_secure {
            admission.find_lockouts(context).await?;
        }
        Ok(admission)
    }

    async fn find_lockouts(&mut self, context: &Context) -> Result<(), Failure> {
        let daemons = daemons_not_online(context).await?;
        if daemons.is_empty() {
            return Ok(());
        }
        match context.client.security().await {
            Ok(view) => {
                let lockout = |(role, uuid, name)| Lockout::of(&view, role, uuid, name);
                self.lockouts = daemons.into_iter().filter_map(lockout).collect();
            }
            Err(error) if error.refusal() == Some(RefusalCode::Forbidden) => {
                self.unchecked = daemons.into_iter().map(|(_, _, name)| name).collect();
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns a clause to put after the advice to start a daemon, if the caller cannot see whether metad refuses it.
    pub(crate) fn unchecked_advice(&self, name: &str) -> &'static str {
        if !self.unchecked.iter().any(|unchecked| unchecked == name) {
            return "";
        }
        " (if it is running, metad may refuse its certificate; run this command as an admin or a viewer to check)"
    }

    fn find(&self, role: Role, name: &str) -> Option<&Lockout> {
        let mut all = self.lockouts.iter();
        all.find(|lockout| lockout.role == role && lockout.name == name)
    }

    pub(crate) fn server(&self, name: &str) -> Option<&Lockout> {
        self.find(Role::Storage, name)
    }

    pub(crate) fn host(&self, name: &str) -> Option<&Lockout> {
        self.find(Role::Client, name)
    }

    /// Returns a clause to put before the remedy for an unavailable store, or nothing in a cluster without a key. metad
    /// records a refused move only as an event, so the advice is conditional.
    pub(crate) fn moved_disk_advice(&self, store: &dyn std::fmt::Display) -> String {
        if !self.is_secure {
            return String::new();
        }
        format!(
            "if you moved the disk to another server, confirm that with `ubsctl security allow-move {store} --to \
             SERVER`, as `ubsctl events` then suggests; otherwise, "
        )
    }
}

async fn daemons_not_online(context: &Context) -> Result<Vec<(Role, Uuid, String)>, Failure> {
    let mut not_online = Vec::new();
    for server in context.client.servers(named("")).await?.list {
        if server.liveness != Liveness::Online {
            not_online.push((Role::Storage, server.uuid, server.name));
        }
    }
    for host in context.client.hosts(named("")).await?.list {
        if !host.standard && host.liveness != Liveness::Online {
            not_online.push((Role::Client, host.uuid, host.name));
        }
    }
    Ok(not_online)
}
