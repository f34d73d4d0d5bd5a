//! Issues tickets (ADR 0051). They are added to answers after the commit, so the replicated state never contains one.

use crate::access::Caller;
use control_state::{AttachGrant, DesiredAttachment, DesiredOfflineResilver, Role, State};
use shardmap::units::{Epoch, VolumeId};
use trust::{KeyRing, Name, TicketClaims, TicketKind};

/// Signs the tickets of one caller. A caller gets a ticket only for a volume that it holds now, and only if a
/// certificate has proved its identity. Otherwise the ticket stays empty.
#[expect(missing_debug_implementations, reason = "it refers to the cluster key")]
pub struct Issuer<'a> {
    state: &'a State,
    ring: Option<&'a KeyRing>,
    caller: Caller,
}

impl<'a> Issuer<'a> {
    pub const fn new(state: &'a State, ring: Option<&'a KeyRing>, caller: Caller) -> Self {
        Self {
            state,
            ring,
            caller,
        }
    }

    pub fn sign_grant(&self, grant: &mut AttachGrant) {
        grant.ticket = self.ticket(grant.volume, Some(grant.epoch));
    }

    pub fn sign_attachments(&self, attachments: &mut [DesiredAttachment]) {
        for one in attachments {
            one.ticket = self.ticket(one.volume, one.epoch);
        }
    }

    pub fn sign_offline_resilvers(&self, resilvers: &mut [DesiredOfflineResilver]) {
        for one in resilvers {
            one.ticket = self.ticket(one.volume, one.epoch);
        }
    }

    fn ticket(&self, volume: VolumeId, epoch: Option<Epoch>) -> Vec<u8> {
        let signed = || Some(self.ring?.ticket(self.claims(volume, epoch?)?).into_bytes());
        signed().unwrap_or_default()
    }

    fn claims(&self, id: VolumeId, epoch: Epoch) -> Option<TicketClaims> {
        let Caller::Certified(own) = self.caller else {
            return None;
        };
        let volume = self.state.volumes.get(&id)?;
        let is_holder = volume.is_held_under(epoch)
            && self.state.holder_identity(volume) == Some((own.role, own.uuid))
            && !self.state.security().is_revoked(own.uuid, own.serial);
        if !is_holder {
            return None;
        }
        let (owner, kind) = match volume.origin {
            Some(shown) => {
                let (number, generation) = (volume.reads.last, shown.generation.0);
                (shown.volume, TicketKind::Read { number, generation })
            }
            None => (id, TicketKind::Hold { epoch: epoch.0 }),
        };
        let role = if own.role == Role::Storage {
            trust::Role::Storage
        } else {
            trust::Role::Client
        };
        let uuid = own.uuid;
        Some(TicketClaims {
            kind,
            volume: owner.0,
            bearer: Name { role, uuid },
        })
    }
}
