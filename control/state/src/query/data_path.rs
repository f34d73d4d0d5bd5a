//! Derives the policy of the data path, and the access to each volume's slices, from the state.

use crate::data_path::{DataPathPolicy, RevokedCertificate, SliceAccess};
use crate::indexes::VolumeKey;
use crate::model::{State, Volume};
use crate::security::{Revocation, Role, SecurityMode};
use shardmap::units::{Epoch, ReplicaId, ServerId, VolumeId};
use uuid::Uuid;

fn policy(state: &State, incomplete: bool, listed: impl Fn(&Revocation) -> bool) -> DataPathPolicy {
    let security = state.security();
    let revoked = security.revoked.iter().filter(|(_, one)| listed(one));
    let entry = |(uuid, one): (&Uuid, &Revocation)| RevokedCertificate {
        uuid: *uuid,
        up_to_serial: one.up_to_serial,
    };
    DataPathPolicy {
        mode: security.mode,
        wire: security.wire,
        revoked: revoked.map(entry).collect(),
        incomplete,
    }
}

/// Returns the policy for a server's storaged.
pub fn policy_of_server(state: &State, server: ServerId) -> DataPathPolicy {
    let server = state.servers.get(&server);
    let incomplete = server.is_some_and(|server| state.awaits_revocations_of(server.uuid));
    policy(state, incomplete, |_| true)
}

/// Returns the policy for a clientd or a tool. These only connect to storageds, so they need no other revocations.
pub fn policy_of_host(state: &State) -> DataPathPolicy {
    policy(state, false, |revocation| revocation.may_be_server)
}

impl State {
    /// Returns whether a restore of metad may have lost revocations that this server knows. That is so until it has
    /// reported them once, unless it joined after the restore.
    pub fn awaits_revocations_of(&self, server: Uuid) -> bool {
        let (security, restored) = (self.security(), self.restored_unix_ms());
        let identity = security.identities.get(&server);
        security.mode != SecurityMode::Off
            && restored > 0
            && !security.revocations_recovered_from.contains(&server)
            && identity.is_none_or(|identity| identity.serial <= restored)
    }

    /// Returns the role and UUID of the daemon that holds a volume.
    pub fn holder_identity(&self, volume: &Volume) -> Option<(Role, Uuid)> {
        if let Some(held) = volume.attachment {
            return Some((Role::Client, self.hosts.get(&held.host)?.uuid));
        }
        let running = volume.offline_resilver.filter(|m| m.epoch.is_some())?;
        Some((Role::Storage, self.servers.get(&running.server)?.uuid))
    }

    /// Returns the lowest epoch whose ticket is valid.
    fn lowest_epoch(&self, volume: &Volume) -> Epoch {
        // The holder from before a restore of metad is not on record. It continues until a new holder fences it.
        if !volume.verified {
            return Epoch(0);
        }
        let security = self.security();
        let is_revoked = self.holder_identity(volume).is_some_and(|(_, uuid)| {
            let identity = security.identities.get(&uuid);
            identity.is_some_and(|identity| security.is_revoked(uuid, identity.serial))
        });
        // A host that attaches again may still be closing the sessions of its previous epoch.
        let held_since = volume.attachment.map(|held| held.since);
        let held_since = held_since.or(volume.holder_epoch()).filter(|_| !is_revoked);
        let lineage = self.lineage();
        held_since.unwrap_or_else(|| volume.next_epoch(lineage))
    }

    /// Returns who may access the slices of a volume.
    pub(crate) fn slice_access(&self, id: VolumeId, volume: &Volume) -> SliceAccess {
        let security = self.security();
        if security.mode == SecurityMode::Off {
            return SliceAccess::default();
        }
        let lowest_read = volume.reads.lowest;
        let dependents = self.volumes.by_key(VolumeKey::Origin(id));
        let views = dependents.filter(|(_, v)| v.origin.is_some() && v.attachment.is_some());
        let numbers = views.map(|(_, view)| view.reads.last);
        let server_of = |(_, replica): (u16, ReplicaId)| {
            Some(
                self.servers
                    .get(&self.store(replica.real_id())?.server)?
                    .uuid,
            )
        };
        SliceAccess {
            lowest_epoch: self.lowest_epoch(volume),
            lowest_read,
            open_reads: numbers.filter(|number| *number < lowest_read).collect(),
            csi: security.csi_volumes.contains_key(&id),
            peers: volume.map.slots().filter_map(server_of).collect(),
        }
    }
}
