//! Keeps the daemons informed of the policy of the data path and of the access to slices, and numbers the read tickets
//! of views. None of this has an effect while security is off.

use super::Step;
use crate::data_path::RevokedCertificate;
use crate::desired_state::LOG_INDEX_BITS;
use crate::indexes::VolumeKey;
use crate::security::{Role, SecurityMode, WireMode};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use uuid::Uuid;

impl Step<'_> {
    pub(super) fn is_secured(&self) -> bool {
        self.state.security().mode != SecurityMode::Off
    }

    /// Wakes all daemons, because the mode, the wire, the keys or the revoked servers have changed.
    pub(super) fn on_policy_changed(&mut self) {
        self.woken.security = true;
        self.wake_servers();
        let hosts: Vec<_> = self.state.hosts.keys().copied().collect();
        hosts.into_iter().for_each(|host| self.wake_host(host));
    }

    /// Sends a volume's slices to their storageds again, because their access may have changed.
    pub(super) fn on_access_changed(&mut self, id: VolumeId) {
        // `get_mut` records the volume as changed, which incremental updates rely on.
        if self.is_secured() && self.state.volumes.get_mut(&id).is_some() {
            self.wake_stores(id);
        }
    }

    /// Gives every slice its access when security begins, and every attached view a read number.
    pub(super) fn begin_access_control(&mut self) {
        let volumes: Vec<_> = self.state.volumes.keys().copied().collect();
        for id in volumes {
            if self.state.volumes[&id].attachment.is_some() {
                self.begin_read(id);
            }
            self.on_access_changed(id);
        }
    }

    /// Gives a newly attached view the next read number of the volume that it shows. Does nothing for other volumes.
    pub(super) fn begin_read(&mut self, view: VolumeId) {
        let Some(shown) = self.state.volumes[&view]
            .origin
            .filter(|_| self.is_secured())
        else {
            return;
        };
        let lineage = self.state.cluster.as_ref().map_or(0, |c| c.lineage);
        let Some(owner) = self.state.volumes.get_mut(&shown.volume) else {
            return;
        };
        let number = owner.reads.last.max(u64::from(lineage) << LOG_INDEX_BITS) + 1;
        owner.reads.last = number;
        let view = self.state.volumes.get_mut(&view).expect("just read");
        view.reads.last = number;
    }

    /// Ends the ticket of a volume's or a view's previous holder.
    pub(super) fn end_ticket(&mut self, id: VolumeId) {
        let shown = self.state.volumes[&id].origin.filter(|_| self.is_secured());
        if let Some(owner) = shown.and_then(|shown| self.state.volumes.get_mut(&shown.volume)) {
            owner.reads.lowest = owner.reads.last + 1;
        }
        self.on_access_changed(shown.map_or(id, |shown| shown.volume));
    }

    /// Ends the read tickets from before a restore of metad, for a volume or for the one that a view shows. Their numbers
    /// are not known, so they end together: when the volume is verified, and no host may still use such a ticket for a
    /// view that is assigned to it.
    pub(super) fn end_reads_of_lost_lineages(&mut self, id: VolumeId) {
        let lineage = self.state.lineage();
        if self.state.level() < Level(14) || lineage <= 1 || !self.is_secured() {
            return;
        }
        let id = self.state.volumes[&id]
            .origin
            .map_or(id, |shown| shown.volume);
        let floor = u64::from(lineage) << LOG_INDEX_BITS;
        let volumes = &self.state.volumes;
        let is_due = volumes
            .get(&id)
            .is_some_and(|v| v.verified && v.reads.lowest < floor);
        let is_needed = volumes
            .by_key(VolumeKey::Origin(id))
            .any(|(_, v)| v.origin.is_some() && v.desired.is_some() && v.reads.last < floor);
        if is_due && !is_needed {
            let owner = self.state.volumes.get_mut(&id).expect("just read");
            owner.reads.lowest = floor;
            self.on_access_changed(id);
        }
    }

    /// Updates the floors of the volumes that a daemon holds, after it was revoked or has joined again.
    pub(super) fn on_identity_changed(&mut self, uuid: Uuid) {
        let hosts = self.state.hosts.iter().filter(|(_, h)| h.uuid == uuid);
        let servers = self.state.servers.iter().filter(|(_, s)| s.uuid == uuid);
        let keys = hosts
            .map(|(id, _)| VolumeKey::Host(*id))
            .chain(servers.map(|(id, _)| VolumeKey::ResilverServer(*id)));
        let held = keys.flat_map(|key| self.state.volumes.by_key(key));
        let held: Vec<VolumeId> = held.map(|(id, _)| *id).collect();
        held.into_iter().for_each(|id| self.on_access_changed(id));
    }

    /// Returns false if a UUID is known to belong to another role than that of a storaged.
    pub(super) fn may_be_server(&self, uuid: Uuid) -> bool {
        let security = self.state.security();
        let identity = security.identities.get(&uuid);
        let known = identity.map(|identity| identity.role == Role::Storage);
        let known = known.or_else(|| Some(security.revoked.get(&uuid)?.may_be_server));
        known.unwrap_or_else(|| !self.state.hosts.values().any(|host| host.uuid == uuid))
    }

    pub(super) fn set_wire(&mut self, wire: WireMode) {
        if std::mem::replace(&mut self.security_mut().wire, wire) == wire {
            return;
        }
        self.on_policy_changed();
        let text = match wire {
            WireMode::Clear => "the data path is authenticated, but not encrypted",
            WireMode::Encrypted => "the data path is encrypted",
        };
        self.security_event("WireChanged", text.into());
    }

    /// Adds the revocations that a server has kept over a restore of metad. They never affect a certificate that was
    /// issued after the restore.
    pub(super) fn recover_revocations(
        &mut self,
        server: Uuid,
        revoked: &[RevokedCertificate],
        mut is_last: bool,
    ) {
        if !self.state.awaits_revocations_of(server) {
            return;
        }
        let restored = self.state.restored_unix_ms();
        let (mut added, mut dropped) = (0, 0);
        for one in revoked.iter().filter(|one| !one.uuid.is_nil()) {
            let serial = one.up_to_serial.min(restored);
            if !self.state.security().is_revoked(one.uuid, serial) {
                match self.revoke_up_to(one.uuid, serial) {
                    Ok(()) => added += 1,
                    Err(_) => dropped += 1,
                }
            }
        }
        if added + dropped > 0 {
            let name = self.state.identity_name(server).unwrap_or("a server");
            let mut text = format!("{added} lost revocations were recovered from {name}");
            if dropped > 0 {
                text.push_str(", and the others were dropped because the list is full");
                is_last = true;
            }
            self.security_event("RevocationsRecovered", text);
        }
        if is_last {
            let recovered = &mut self.security_mut().revocations_recovered_from;
            recovered.insert(server);
            let found = self.state.servers.iter().find(|(_, s)| s.uuid == server);
            if let Some(id) = found.map(|(id, _)| *id) {
                self.wake_server(id);
            }
        }
    }
}

#[cfg(test)]
mod test;
