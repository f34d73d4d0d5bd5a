//! Relates identities to the servers and hosts that they belong to.

use crate::model::State;
use crate::security::{Role, Security};
use uuid::Uuid;

impl State {
    pub fn security(&self) -> &Security {
        let cluster = self.cluster.as_ref();
        cluster.map_or(Security::off(), |cluster| &cluster.security)
    }

    /// Iterates over the role, UUID and name of every registered storaged and clientd.
    pub fn daemons(&self) -> impl Iterator<Item = (Role, Uuid, &str)> {
        let servers = self.servers.values();
        let servers = servers.map(|s| (Role::Storage, s.uuid, s.name.as_str()));
        let hosts = self.hosts.values().filter(|h| !h.is_standard());
        servers.chain(hosts.map(|h| (Role::Client, h.uuid, h.name.as_str())))
    }

    /// Iterates over the daemons that have never been issued a certificate, except those that were revoked.
    pub fn daemons_without_certificate(&self) -> impl Iterator<Item = (Role, Uuid, &str)> {
        let security = self.security();
        self.daemons().filter(|(_, uuid, _)| {
            !security.identities.contains_key(uuid) && !security.revoked.contains_key(uuid)
        })
    }

    /// Returns the UUID of the identity, server or host that has this role and name.
    pub fn uuid_named(&self, role: Role, name: &str) -> Option<Uuid> {
        let identity = self.security().identity_named(role, name);
        identity.map(|(uuid, _)| uuid).or_else(|| {
            let mut daemons = self.daemons().filter(|(_, uuid, _)| !uuid.is_nil());
            daemons.find_map(|(r, uuid, n)| (r == role && n == name).then_some(uuid))
        })
    }

    /// Returns the time up to which tokens for a name are no longer valid, in milliseconds since 1970, or 0.
    pub fn tokens_spent_until(&self, role: Role, name: &str) -> u64 {
        let security = self.security();
        let spent = security.spent_tokens.get(&(role, name.to_owned())).copied();
        let last = self
            .uuid_named(role, name)
            .map(|uuid| security.last_serial(uuid));
        spent.max(last).unwrap_or(0)
    }

    /// Returns the name of the identity, server or host with this UUID.
    pub fn identity_name(&self, uuid: Uuid) -> Option<&str> {
        let identity = self.security().identities.get(&uuid);
        identity.map(|identity| identity.name.as_str()).or_else(|| {
            let mut daemons = self.daemons();
            daemons.find_map(|(_, other, name)| (other == uuid).then_some(name))
        })
    }
}
