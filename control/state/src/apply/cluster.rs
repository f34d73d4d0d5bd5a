//! Applies the commands that initialise the cluster, change its settings, register servers, stores and hosts, set their
//! admin state (such as cordoned or draining), and add notes to the event log.

use super::super::command::{Change, NewHost, NewServer, NewSpaceLimits, NewStore, Reply, Subject};
use super::super::limits;
use super::super::model::{
    AdminState, CLIENTD_NQN_PREFIX, Cluster, Host, HostId, READER_HOST_NQN_PREFIX,
    STORAGED_HOST_NQN_PREFIX, Server, SpaceLimits, Store,
};
use super::super::refusal::{Refusal, RefusalCode};
use super::change_volume::{check_retention, check_time};
use super::{Step, check_limit, check_name, check_nqn};
use crate::model::Recovery;
use crate::security::{Role, Security};
use crate::wording::text;
use shardmap::level::Level;
use shardmap::units::{OpenId, ServerId, StoreId};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use uuid::Uuid;

impl Step<'_> {
    pub(super) fn init_cluster(
        &mut self,
        uuid: Uuid,
        name: String,
        level: Level,
    ) -> Result<Reply, Refusal> {
        if let Some(cluster) = &self.state.cluster {
            return self.same_cluster(uuid, || format!("cluster {}", cluster.name));
        }
        check_name("cluster", &name)?;
        let mut space = SpaceLimits::default();
        space.apply_level_defaults(Level::FIRST, level);
        self.state.cluster = Some(Cluster {
            uuid,
            name,
            lineage: 1,
            level,
            space,
            members: BTreeMap::new(),
            schedules: BTreeMap::new(),
            restored_unix_ms: 0,
            restore_hold: Default::default(),
            security: Security::default(),
            recovery: Recovery::default(),
        });
        self.emit(Change::ClusterInitialised);
        Ok(Reply::Done)
    }

    fn same_cluster(&self, theirs: Uuid, what: impl Fn() -> String) -> Result<Reply, Refusal> {
        let ours = self.state.cluster.as_ref().map_or(Uuid::nil(), |c| c.uuid);
        if theirs == ours {
            return Ok(Reply::Done);
        }
        Err(Refusal::new(
            RefusalCode::WrongCluster,
            format!(
                "{} belongs to cluster {theirs}, this is cluster {ours}",
                what()
            ),
            "connect it to its own cluster, or wipe it and prepare it for this one",
        ))
    }

    /// Changes the space limits. Space that is already provisioned or used is not affected.
    pub(super) fn set_space_limits(&mut self, new: NewSpaceLimits) -> Result<Reply, Refusal> {
        check_percent(
            "overcommitment",
            new.overcommit_percent,
            &limits::OVERCOMMIT_PERCENT_RANGE,
        )?;
        check_percent(
            "the high-water mark",
            new.high_water_percent,
            &limits::HIGH_WATER_PERCENT_RANGE,
        )?;
        if let Some(s) = new.keep_deleted_s {
            check_retention(s)?;
        }
        if let Some(s) = new.replace_after_s {
            check_time(text!("a replacement timeout of"), s)?;
        }
        let now = self.state.space_limits();
        let wanted = SpaceLimits {
            overcommit_percent: new.overcommit_percent.unwrap_or(now.overcommit_percent),
            high_water_percent: new.high_water_percent.unwrap_or(now.high_water_percent),
            keep_deleted_s: new.keep_deleted_s.unwrap_or(now.keep_deleted_s),
            replace_after_s: new.replace_after_s.unwrap_or(now.replace_after_s),
            even_out: new.even_out.unwrap_or(now.even_out),
        };
        if wanted != now {
            let cluster = self.state.cluster.as_mut();
            cluster.expect("it has an identity").space = wanted;
            self.emit(Change::SpaceLimits(wanted));
            if wanted.keep_deleted_s > now.keep_deleted_s && self.state.level() >= Level(15) {
                self.wake_servers(); // their newer lists reveal a metad that has lost this command (rule T25)
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn register_server(&mut self, new: NewServer) -> Result<Reply, Refusal> {
        check_name("server", &new.name)?;
        check_nqn(&new.subsystem_nqn)?;
        check_labels(&new)?;
        if let Some(cluster) = new.cluster {
            self.same_cluster(cluster, || format!("server {}", new.name))?;
        }
        let known = self
            .state
            .servers
            .iter()
            .find(|(_, s)| s.uuid == new.uuid)
            .map(|(id, _)| *id);
        if let Some((id, _)) = self.state.server_named(&new.name)
            && Some(id) != known
        {
            let mut taken = name_taken("server", &new.name);
            if self.state.level() >= Level(12) {
                taken.remedy = text!(
                    "choose another name; if this is the same server after a reinstallation, start it under another \
                     name, and rename it after `ubsctl server rm {name}`",
                    name = new.name
                );
            }
            return Err(taken);
        }
        self.check_identity_name(Role::Storage, new.uuid, &new.name)?;
        if let Some(id) = known {
            self.rename_identity(Role::Storage, new.uuid, &new.name);
            self.update_server(id, new);
            return Ok(Reply::Server(id));
        }
        check_limit("server", self.state.servers.len(), limits::SERVERS_MAX)?;
        self.rename_identity(Role::Storage, new.uuid, &new.name);
        self.state.last_ids.server += 1;
        let id = ServerId(self.state.last_ids.server);
        let server = Server {
            uuid: new.uuid,
            name: new.name,
            address: new.address,
            subsystem_nqn: new.subsystem_nqn,
            labels: new.labels,
            admin_state: AdminState::Active,
            desired_index: self.desired_index(),
            left_out: false,
            maintenance_until_unix_ms: 0,
        };
        self.state.servers.insert(id, server);
        self.emit(Change::ServerRegistered(id));
        self.wake_servers();
        Ok(Reply::Server(id))
    }

    fn update_server(&mut self, id: ServerId, new: NewServer) {
        let server = self.state.servers.get_mut(&id).expect("found by uuid");
        let back = std::mem::take(&mut server.left_out);
        let moved =
            back || server.address != new.address || server.subsystem_nqn != new.subsystem_nqn;
        if !moved && server.name == new.name && server.labels == new.labels {
            return;
        }
        server.name = new.name;
        server.address = new.address;
        server.subsystem_nqn = new.subsystem_nqn;
        server.labels = new.labels;
        self.emit(Change::ServerChanged(id));
        if moved {
            self.wake_users_of_server(id);
        }
        // This may be the delayed registration of a process that has exited, which its successor then corrects.
        if moved && self.state.level() >= Level(14) {
            self.wake_server(id);
        }
    }

    /// Wakes the hosts of volumes with a slice on the server, so that they learn its new address.
    pub(super) fn wake_users_of_server(&mut self, id: ServerId) {
        let stores = self.state.stores.iter();
        let stores: Vec<StoreId> = stores
            .filter(|(_, s)| s.server == id)
            .map(|(s, _)| *s)
            .collect();
        for store in stores {
            self.wake_users_of(store);
        }
    }

    /// Wakes the hosts of volumes with a slice on the store, so that they learn its new address.
    fn wake_users_of(&mut self, store: StoreId) {
        for volume in self.volumes_on(store) {
            self.wake_holders(volume);
        }
    }

    pub(super) fn register_store(&mut self, new: NewStore) -> Result<Reply, Refusal> {
        self.same_cluster(new.cluster, || format!("store {}", new.uuid))?;
        if !self.state.servers.contains_key(&new.server) {
            return Err(Refusal::not_found("server", new.server));
        }
        if new.size_bytes == 0 {
            return Err(Refusal::invalid(
                format!("store {} has a size of 0 bytes", new.uuid),
                "prepare it again on a larger device",
            ));
        }
        let known = self
            .state
            .stores
            .iter()
            .find(|(_, s)| s.uuid == new.uuid)
            .map(|(id, _)| *id);
        let Some(id) = known else {
            check_limit("store", self.state.stores.len(), limits::STORES_MAX)?;
            self.state.last_ids.store += 1;
            let id = StoreId(self.state.last_ids.store);
            let store = Store {
                uuid: new.uuid,
                server: new.server,
                size_bytes: new.size_bytes,
                open_id: OpenId::default(),
                admin_state: AdminState::Active,
                address: new.address,
                evacuated_as_slow: false,
                pool: new.pool,
            };
            self.state.stores.insert(id, store);
            self.emit(Change::StoreRegistered(id));
            return Ok(Reply::Store(id));
        };
        let store = self.state.stores.get_mut(&id).expect("found by uuid");
        let moved = store.server != new.server;
        let elsewhere = moved || store.address != new.address;
        if elsewhere || store.size_bytes != new.size_bytes {
            (store.server, store.size_bytes) = (new.server, new.size_bytes);
            store.address = new.address;
            self.emit(Change::StoreChanged(id));
        }
        if moved {
            self.wake_store(id);
            self.security_mut().allowed_store_moves.remove(&id);
            let volumes = self.volumes_on(id).into_iter();
            volumes.for_each(|volume| self.on_access_changed(volume));
        }
        if elsewhere {
            self.wake_users_of(id);
        }
        // As in `update_server`, the running process corrects the delayed registration of one that has exited.
        if elsewhere && self.state.level() >= Level(14) {
            self.wake_store(id);
        }
        self.set_store_pool(id, &new.pool);
        self.retry_offline_resilvers_on(id);
        Ok(Reply::Store(id))
    }

    pub(super) fn register_host(&mut self, new: NewHost) -> Result<Reply, Refusal> {
        check_name("host", &new.name)?;
        check_nqn(&new.host_nqn)?;
        let known = self
            .state
            .hosts
            .iter()
            .find(|(_, h)| h.uuid == new.uuid)
            .map(|(id, _)| *id);
        self.check_host_is_free(&new, known)?;
        self.check_identity_name(Role::Client, new.uuid, &new.name)?;
        let Some(id) = known else {
            return self.new_host(new);
        };
        self.rename_identity(Role::Client, new.uuid, &new.name);
        let host = self.state.hosts.get_mut(&id).expect("found by uuid");
        if host.name != new.name || host.host_nqn != new.host_nqn {
            host.name = new.name;
            host.host_nqn = new.host_nqn;
            self.emit(Change::HostChanged(id));
            self.wake_servers();
        }
        Ok(Reply::Host(id))
    }

    /// Adds a standard NVMe host at the operator's request. Repeating the request has no effect.
    pub(super) fn add_host(&mut self, new: NewHost) -> Result<Reply, Refusal> {
        check_name("host", &new.name)?;
        check_nqn(&new.host_nqn)?;
        if new.host_nqn.starts_with(CLIENTD_NQN_PREFIX) {
            return Err(Refusal::invalid(
                text!("{nqn} is the NQN of a clientd", nqn = new.host_nqn),
                text!(
                    "start clientd on that host, and it registers itself; for a standard host, use the NQN in \
                     /etc/nvme/hostnqn"
                ),
            ));
        }
        let ours = [STORAGED_HOST_NQN_PREFIX, READER_HOST_NQN_PREFIX];
        if ours.iter().any(|prefix| new.host_nqn.starts_with(prefix)) {
            return Err(Refusal::invalid(
                text!(
                    "{nqn} is the NQN of a storaged or a snapshot reader",
                    nqn = new.host_nqn
                ),
                text!(
                    "these NQNs are admitted automatically; for a standard host, use the NQN in /etc/nvme/hostnqn"
                ),
            ));
        }
        let same = |h: &Host| h.name == new.name && h.host_nqn == new.host_nqn;
        if let Some((id, _)) = self.state.hosts.iter().find(|(_, h)| same(h)) {
            return Ok(Reply::Host(*id));
        }
        self.check_host_is_free(&new, None)?;
        self.check_identity_name(Role::Client, new.uuid, &new.name)?;
        self.new_host(new)
    }

    /// Checks that no other host has the name or the NQN.
    fn check_host_is_free(&self, new: &NewHost, known: Option<HostId>) -> Result<(), Refusal> {
        let mut others = self
            .state
            .hosts
            .iter()
            .filter(|(id, _)| Some(**id) != known);
        match others.find(|(_, h)| h.name == new.name || h.host_nqn == new.host_nqn) {
            None => Ok(()),
            Some((_, other)) if other.name == new.name => Err(name_taken("host", &new.name)),
            Some((_, other)) => Err(Refusal::new(
                RefusalCode::NameTaken,
                format!("host {} has the NQN {} already", other.name, new.host_nqn),
                format!("remove it first (`ubsctl host rm {}`)", other.name),
            )),
        }
    }

    fn new_host(&mut self, new: NewHost) -> Result<Reply, Refusal> {
        check_limit("host", self.state.hosts.len(), limits::HOSTS_MAX)?;
        self.rename_identity(Role::Client, new.uuid, &new.name);
        self.state.last_ids.host += 1;
        let id = HostId(self.state.last_ids.host);
        let host = Host {
            uuid: new.uuid,
            name: new.name,
            host_nqn: new.host_nqn,
            desired_index: self.desired_index(),
        };
        self.state.hosts.insert(id, host);
        self.emit(Change::HostRegistered(id));
        self.wake_servers();
        Ok(Reply::Host(id))
    }

    /// Wakes all storageds, because their desired state includes the NQNs of the hosts and storageds to admit.
    pub(super) fn wake_servers(&mut self) {
        let desired_index = self.desired_index();
        self.woken.admissions = true;
        for server in self.state.servers.values_mut() {
            server.desired_index = desired_index;
        }
    }

    pub(super) fn set_server_admin_state(
        &mut self,
        server: ServerId,
        admin_state: AdminState,
    ) -> Result<Reply, Refusal> {
        let Some(found) = self.state.servers.get_mut(&server) else {
            return Err(Refusal::not_found("server", server));
        };
        if found.admin_state != admin_state {
            found.admin_state = admin_state;
            self.emit(Change::ServerAdminState(server, admin_state));
        }
        Ok(Reply::Done)
    }

    pub(super) fn set_store_admin_state(
        &mut self,
        store: StoreId,
        admin_state: AdminState,
    ) -> Result<Reply, Refusal> {
        let Some(found) = self.state.stores.get_mut(&store) else {
            return Err(Refusal::not_found("store", store));
        };
        found.evacuated_as_slow = false;
        if std::mem::replace(&mut found.admin_state, admin_state) != admin_state {
            self.emit(Change::StoreAdminState(store, admin_state));
        }
        Ok(Reply::Done)
    }

    pub(super) fn note(&mut self, subject: Subject, text: String) -> Result<Reply, Refusal> {
        if text.len() > limits::NOTE_BYTES_MAX {
            return Err(Refusal::invalid(
                text!("a note of {bytes} bytes is too long", bytes = text.len()),
                format!("use at most {} bytes", limits::NOTE_BYTES_MAX),
            ));
        }
        self.emit(Change::Noted(subject, text));
        Ok(Reply::Done)
    }
}

pub(super) fn name_taken(kind: &str, name: &str) -> Refusal {
    Refusal::new(
        RefusalCode::NameTaken,
        format!("another {kind} is called {name}"),
        format!("choose another name, or remove the other {kind} (`ubsctl {kind} rm {name}`)"),
    )
}

fn check_percent(
    what: &str,
    percent: Option<u32>,
    range: &RangeInclusive<u32>,
) -> Result<(), Refusal> {
    match percent {
        Some(percent) if !range.contains(&percent) => Err(Refusal::invalid(
            text!(
                "{setting} of {percent} % is out of range",
                setting = what,
                percent
            ),
            format!("use {} to {}", range.start(), range.end()),
        )),
        Some(_) | None => Ok(()),
    }
}

fn check_labels(new: &NewServer) -> Result<(), Refusal> {
    check_labels_of(&format!("server {}", new.name), &new.labels)
}

/// Checks the number, keys and values of labels. `owner` names their owner in the refusal.
pub fn check_labels_of(owner: &str, labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    if labels.len() > limits::LABELS_MAX {
        return Err(Refusal::invalid(
            format!("{owner} has {} labels", labels.len()),
            format!("use at most {}", limits::LABELS_MAX),
        ));
    }
    for (key, value) in labels {
        check_name("label", key)?;
        check_name("label value", value)?;
    }
    Ok(())
}
