//! Issues tickets (ADR 0051). They are added to answers after the commit, so the replicated state never contains one.

use crate::access::Caller;
use control_state::{
    AttachGrant, Command, DesiredAttachment, DesiredOfflineResilver, Refusal, RefusalCode, Role,
    State, VolumeChange,
};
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

    /// Refuses a clientd that reclaims a volume without proof that it held that epoch. A restored metad has no record
    /// of that, so any host could otherwise take any unverified volume.
    ///
    /// No proof is needed while metad `accepts_plaintext`: the attach may predate the migration to security, and the
    /// host could also ask without its certificate.
    pub fn check_reclaim(&self, command: &Command, accepts_plaintext: bool) -> Result<(), Refusal> {
        let Command::ChangeVolume {
            volume,
            change:
                VolumeChange::Reclaim {
                    host,
                    epoch,
                    ticket,
                    ..
                },
        } = command
        else {
            return Ok(());
        };
        let Caller::Certified(own) = self.caller else {
            return Ok(());
        };
        let expected = TicketClaims {
            kind: TicketKind::Hold { epoch: epoch.0 },
            volume: volume.0,
            bearer: Name {
                role: trust::Role::Client,
                uuid: own.uuid,
            },
        };
        let claims = self
            .ring
            .and_then(|ring| ring.ticket_verifier().verify(ticket).ok());
        let is_requested = self
            .state
            .volumes
            .get(volume)
            .is_some_and(|v| v.user() == Some(*host));
        if own.role == Role::Admin || is_requested || accepts_plaintext || claims == Some(expected)
        {
            return Ok(());
        }
        let (name, host) = (self.state.volume_name(*volume), self.state.host_name(*host));
        Err(Refusal::new(
            RefusalCode::NotDesired,
            format!("{host} has no valid ticket for volume {name} under {epoch}"),
            format!(
                "if the volume is in use there, run `ubsctl volume attach {name} --on {host}`, with --vm for a guest's disk"
            ),
        ))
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

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{certified, secured};
    use control_state::desired_state::{attachments_of_host, offline_resilvers_of_server};
    use control_state::fixtures::{VOL, replicas, requests};
    use control_state::{HostId, Origin};
    use shardmap::units::Generation;
    use uuid::Uuid;

    fn name(role: trust::Role, uuid: u128) -> Name {
        let uuid = Uuid::from_u128(uuid);
        Name { role, uuid }
    }

    #[test]
    fn a_host_reclaims_a_volume_only_with_its_own_ticket_or_a_request() {
        let (mut it, ring) = secured();
        let mut restored = it.clone();
        restored.restore(2);
        let mut grant = it.attach(1);
        Issuer::new(&it.state, Some(&ring), certified(Role::Client, 2001)).sign_grant(&mut grant);
        let accepts = |state: &State, host: u32, epoch, ticket: &[u8]| {
            let caller = certified(Role::Client, 2000 + u128::from(host));
            let command = requests::reclaim(VOL, host, epoch, ticket);
            Issuer::new(state, Some(&ring), caller)
                .check_reclaim(&command, false)
                .is_ok()
        };
        assert!(accepts(&restored.state, 1, grant.epoch, &grant.ticket));
        assert!(!accepts(&restored.state, 2, grant.epoch, &grant.ticket));
        assert!(!accepts(
            &restored.state,
            1,
            grant.epoch.next(),
            &grant.ticket
        ));
        assert!(!accepts(&restored.state, 1, grant.epoch, &[]));
        let issuer = Issuer::new(&restored.state, Some(&ring), certified(Role::Client, 2001));
        let without_ticket = requests::reclaim(VOL, 1, grant.epoch, &[]);
        assert_eq!(issuer.check_reclaim(&without_ticket, true), Ok(()));
        restored.run(requests::attach_for_vm(VOL, 1, false));
        assert!(accepts(&restored.state, 1, grant.epoch, &[]));
    }

    #[test]
    fn only_the_proved_holder_gets_a_ticket() {
        let (mut it, ring) = secured();
        let (grant, holder) = (it.attach(1), certified(Role::Client, 2001));
        let ticket = |state: &State, caller| {
            let mut grant = grant.clone();
            Issuer::new(state, Some(&ring), caller).sign_grant(&mut grant);
            grant.ticket
        };
        let claims = TicketClaims {
            kind: TicketKind::Hold {
                epoch: grant.epoch.0,
            },
            volume: VOL.0,
            bearer: name(trust::Role::Client, 2001),
        };
        let issued = ticket(&it.state, holder);
        assert_eq!(ring.ticket_verifier().verify(&issued), Ok(claims));
        for other in [
            Caller::Plaintext,
            certified(Role::Client, 2002),
            certified(Role::Storage, 2001),
            certified(Role::Admin, 0),
        ] {
            assert!(ticket(&it.state, other).is_empty(), "{other:?}");
        }
        it.run(Command::ForceDetach { volume: VOL });
        assert!(ticket(&it.state, holder).is_empty(), "a repeated reply");
    }

    #[test]
    fn a_view_gets_a_read_ticket_for_the_volume_that_it_shows() {
        let (mut it, ring) = secured();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "s"));
        it.run(requests::complete(VOL, epoch, 1));
        let (id, volume, generation) = (VolumeId([9; 16]), VOL, Generation(1));
        let origin = Origin { volume, generation };
        it.run(Command::CreateView {
            id,
            name: "view".into(),
            origin,
        });
        it.attach_volume(id, 2);
        let mut desired = attachments_of_host(&it.state, HostId(2));
        Issuer::new(&it.state, Some(&ring), certified(Role::Client, 2002))
            .sign_attachments(&mut desired);
        let claims = ring.ticket_verifier().verify(&desired[0].ticket).unwrap();
        let (number, generation) = ((1 << 48) + 1, 1);
        assert_eq!(
            (claims.kind, claims.volume),
            (TicketKind::Read { number, generation }, VOL.0)
        );
    }

    #[test]
    fn a_storaged_gets_a_ticket_once_its_offline_resilver_has_begun() {
        let (mut it, ring) = secured();
        let (volume, epoch) = (VOL, it.attach(1).epoch);
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1])));
        it.run(Command::ClearDesiredAttachment { volume });
        it.run(Command::Detach { volume, epoch });
        let server = it.state.volumes[&VOL].offline_resilver.unwrap().server;
        let ticket = |state: &State| {
            let mut desired = offline_resilvers_of_server(state, server);
            Issuer::new(state, Some(&ring), certified(Role::Storage, 1))
                .sign_offline_resilvers(&mut desired);
            desired.remove(0).ticket
        };
        assert!(ticket(&it.state).is_empty());
        let epoch = it
            .granted(requests::begin_offline_resilver(VOL, server))
            .epoch
            .0;
        let claims = ring.ticket_verifier().verify(&ticket(&it.state)).unwrap();
        assert_eq!(
            (claims.kind, claims.bearer),
            (TicketKind::Hold { epoch }, name(trust::Role::Storage, 1))
        );
    }
}
