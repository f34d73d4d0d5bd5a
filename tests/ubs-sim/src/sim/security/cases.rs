//! The ways in which the intruder misbehaves: the identity and the ticket that it presents in each, and when a server
//! must refuse it.

use super::draw_key;
use super::identities::Machine;
use crate::plan::{CLUSTER, index};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::nqn;
use crate::sim::metad::VOLUME;
use crate::sim::probe::ProbeCommand;
use control_state::desired_state::attachments_of_host;
use control_state::{
    Command, DataPathPolicy, Origin, Reply, Role, SecurityChange, SecurityMode, State,
    reader_host_nqn, storaged_host_nqn,
};
use reactor::sim::SimIdentity;
use shardmap::units::{Epoch, Generation, VolumeId};
use trust::{KeyRing, Name, TicketClaims, TicketKind};
use uuid::Uuid;

/// The view that the intruder attaches.
const VIEW: VolumeId = VolumeId(*b"view of intruder");
/// The UUIDs of the people whose certificates the intruder steals start here.
const FIRST_PERSON: u128 = 0xad_0000;
/// A made-up epoch exceeds the volume's epoch by this much, so it would fence every later holder too.
const EPOCH_LEAD: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Case {
    /// It has its own certificate, and claims the NQN of the holder or of a server.
    ForeignNqn,
    /// It has no certificate, and claims the NQN of the holder.
    Plaintext,
    NoTicket,
    /// It has its own certificate, and the holder's ticket.
    ForeignTicket,
    /// It has signed a ticket for itself, with another key.
    ForgedTicket,
    /// It has the holder's certificate and ticket, and opens the slice with a higher epoch.
    MadeUpEpoch,
    /// It has the holder's certificate and ticket, and continues after the attachment has ended.
    EndedHold,
    /// It has attached a view, and continues after the view was detached.
    EndedView,
    /// It has the certificate of an administrator, a backup machine or a host with a view, which is then revoked.
    Revoked,
}

impl Case {
    /// The cases that last until an event are listed twice.
    pub(super) const DRAWN: [Self; 12] = [
        Self::ForeignNqn,
        Self::Plaintext,
        Self::NoTicket,
        Self::ForeignTicket,
        Self::ForgedTicket,
        Self::MadeUpEpoch,
        Self::EndedHold,
        Self::EndedHold,
        Self::EndedView,
        Self::EndedView,
        Self::Revoked,
        Self::Revoked,
    ];

    pub(super) const fn counter(self) -> Rare {
        match self {
            Self::ForeignNqn => Rare::ForeignNqnRefused,
            Self::Plaintext => Rare::PlaintextRefused,
            Self::NoTicket => Rare::NoTicketRefused,
            Self::ForeignTicket => Rare::ForeignTicketRefused,
            Self::ForgedTicket => Rare::ForgedTicketRefused,
            Self::MadeUpEpoch => Rare::MadeUpEpochRefused,
            Self::EndedHold => Rare::EndedHoldRefused,
            Self::EndedView => Rare::EndedViewRefused,
            Self::Revoked => Rare::RevokedRefused,
        }
    }

    /// Returns whether the intruder may read the volume at first.
    pub(super) const fn begins_with_rights(self) -> bool {
        matches!(self, Self::EndedHold | Self::EndedView | Self::Revoked)
    }

    /// Returns whether only the servers that have a slice of the volume learn of the end of the intruder's rights.
    pub(super) const fn ends_by_floor(self) -> bool {
        matches!(self, Self::EndedHold | Self::EndedView)
    }

    /// Returns whether a server must not even accept the association.
    pub(super) const fn forbids_association(self) -> bool {
        matches!(self, Self::ForeignNqn | Self::Plaintext | Self::Revoked)
    }

    /// Returns whether a server must refuse a command, once it knows that the intruder has no rights.
    pub(super) const fn forbids(self, command: &ProbeCommand) -> bool {
        match command {
            ProbeCommand::Identify | ProbeCommand::ShowTicket(_) => self.forbids_association(),
            ProbeCommand::ReadGenerations | ProbeCommand::Read(_) => {
                !matches!(self, Self::MadeUpEpoch)
            }
            ProbeCommand::Open(..)
            | ProbeCommand::Flush
            | ProbeCommand::BeginGeneration(_)
            | ProbeCommand::CompleteGeneration(_)
            | ProbeCommand::AddMarks(_)
            | ProbeCommand::Close => true,
        }
    }
}

/// What the intruder presents to the servers.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) case: Case,
    pub(super) identity: Option<SimIdentity>,
    pub(super) host_nqn: String,
    /// Empty if it has no ticket.
    pub(super) ticket: Vec<u8>,
    pub(super) epoch: Epoch,
    /// The snapshot that it reads.
    pub(super) snapshot: Option<Generation>,
    /// When metad was last restored, at the start of the intrusion.
    pub(super) restored_unix_ms: u64,
}

impl Claim {
    /// Returns whether a server that receives its desired state from `state` must refuse the intruder. `before` says
    /// that it had to already; a restore of metad must not undo that.
    ///
    /// A restored metad does not know the holders of a volume, so it ends no holder's ticket until it has verified
    /// the volume. The tickets of views may end later still, and below level 14 not at all.
    pub(super) fn is_void(&self, state: &State, policy: &DataPathPolicy, before: bool) -> bool {
        let volume = &state.volumes[&VOLUME];
        match self.case {
            _ if policy.mode == SecurityMode::Off => false,
            Case::Plaintext => policy.mode == SecurityMode::Required,
            Case::ForeignNqn
            | Case::NoTicket
            | Case::ForeignTicket
            | Case::ForgedTicket
            | Case::MadeUpEpoch => true,
            Case::EndedHold => {
                before
                    || volume.verified
                        && volume.attachment.is_none_or(|held| held.since > self.epoch)
            }
            Case::EndedView => {
                let view = state.volumes.get(&VIEW);
                let is_restored = state.restored_unix_ms() != self.restored_unix_ms;
                before || !is_restored && view.is_none_or(|view| view.attachment.is_none())
            }
            Case::Revoked => {
                let identity = self.identity.as_ref().expect("it has a certificate");
                before || policy.is_revoked(Uuid::from_bytes(identity.uuid), identity.serial)
            }
        }
    }
}

impl Sim {
    /// Gives the intruder what it presents in a case. Returns `None` if that is not possible now.
    pub(super) fn prepare_claim(&mut self, case: Case) -> Option<Claim> {
        let own = self.intruder_machine();
        // A restore of metad may have lost the intruder's latest certificate, or its revocation.
        let known = self.metad.state.security().identities.get(&own.uuid);
        let is_known = known.map(|it| it.serial) == self.sim_identity(own.uuid).map(|it| it.serial);
        if std::mem::take(&mut self.security().intruder.was_revoked) || !is_known {
            self.join(&own);
        }
        let snapshots = self.deletable_snapshots();
        let prng = &mut self.security().intruder.prng;
        let snapshot = (!snapshots.is_empty()).then(|| snapshots[index(prng, snapshots.len())]);
        let made_up = Epoch(self.main_volume().epoch.0 + EPOCH_LEAD);
        let mut claim = Claim {
            case,
            identity: Some(self.sim_identity(own.uuid)?),
            host_nqn: nqn(own.uuid),
            ticket: Vec::new(),
            epoch: made_up,
            snapshot,
            restored_unix_ms: self.metad.state.restored_unix_ms(),
        };
        match case {
            Case::NoTicket => {}
            Case::ForgedTicket => claim.ticket = self.forge_ticket(own.uuid, made_up),
            Case::ForeignTicket => (_, claim.epoch, claim.ticket) = self.holder_ticket()?,
            Case::ForeignNqn if self.security().intruder.prng.chance(1, 2) => {
                claim.host_nqn = storaged_host_nqn(self.servers[0].uuid);
            }
            Case::ForeignNqn | Case::Plaintext | Case::MadeUpEpoch | Case::EndedHold => {
                let (holder, epoch, ticket) = self.holder_ticket()?;
                (claim.host_nqn, claim.ticket) = (nqn(holder), ticket);
                if case == Case::Plaintext {
                    claim.identity = None;
                } else if case != Case::ForeignNqn {
                    claim.identity = Some(self.sim_identity(holder)?);
                }
                if case == Case::EndedHold {
                    claim.epoch = epoch;
                }
            }
            Case::Revoked if self.security().intruder.prng.chance(2, 3) => {
                claim.identity = Some(self.join_person()?);
                claim.host_nqn = reader_host_nqn(CLUSTER);
            }
            Case::EndedView | Case::Revoked => claim.ticket = self.attach_view(snapshot?)?,
        }
        Some(claim)
    }

    /// Returns the UUID of the main volume's host, its epoch, and the ticket that metad gives it.
    fn holder_ticket(&self) -> Option<(Uuid, Epoch, Vec<u8>)> {
        let held = self.main_volume().attachment?;
        let uuid = self.metad.state.hosts[&held.host].uuid;
        let mut desired = attachments_of_host(&self.metad.state, held.host);
        desired.retain(|attachment| attachment.volume == VOLUME);
        self.issuer(uuid).sign_attachments(&mut desired);
        let ticket = desired.pop()?.ticket;
        (!ticket.is_empty()).then_some((uuid, held.epoch, ticket))
    }

    fn forge_ticket(&mut self, uuid: Uuid, epoch: Epoch) -> Vec<u8> {
        let ring = KeyRing::new(draw_key(&mut self.security().intruder.prng));
        let role = trust::Role::Client;
        let claims = TicketClaims {
            kind: TicketKind::Hold { epoch: epoch.0 },
            volume: VOLUME.0,
            bearer: Name { role, uuid },
        };
        ring.ticket(claims).into_bytes()
    }

    /// Revokes the people's certificates that are still valid. They never renew them, which would block a rotation.
    pub(super) fn revoke_people(&mut self) {
        for number in 1..=self.security().intruder.people {
            let uuid = Uuid::from_u128(FIRST_PERSON + u128::from(number));
            let security = self.metad.state.security();
            let identity = security.identities.get(&uuid);
            if identity.is_some_and(|it| !security.is_revoked(uuid, it.serial)) {
                self.execute_or_fail(Command::Security(SecurityChange::Revoke { uuid }));
            }
        }
    }

    fn join_person(&mut self) -> Option<SimIdentity> {
        let intruder = &mut self.security().intruder;
        intruder.people += 1;
        let role = [Role::Admin, Role::Backup][index(&mut intruder.prng, 2)];
        let person = Machine {
            role,
            uuid: Uuid::from_u128(FIRST_PERSON + u128::from(intruder.people)),
            name: format!("person{}", intruder.people),
        };
        self.join(&person);
        self.sim_identity(person.uuid)
    }

    /// Attaches a snapshot of the main volume to the intruder, and returns its ticket.
    fn attach_view(&mut self, generation: Generation) -> Option<Vec<u8>> {
        let (volume, host) = (VIEW, self.security().intruder.host?);
        let origin = Origin {
            volume: VOLUME,
            generation,
        };
        let name = "view".into();
        self.execute(Command::CreateView {
            id: VIEW,
            name,
            origin,
        });
        self.execute(Command::SetDesiredAttachment { volume, host });
        let Reply::Granted(mut grant) = self.execute(Command::Attach { volume, host }) else {
            self.delete_view();
            return None;
        };
        self.issuer(self.intruder_machine().uuid)
            .sign_grant(&mut grant);
        Some(grant.ticket)
    }

    /// Deletes the intruder's view if it would prevent the deletion of a snapshot.
    pub(crate) fn delete_view_of(&mut self, generation: Generation) {
        let shown = self
            .metad
            .state
            .volumes
            .get(&VIEW)
            .and_then(|view| view.origin);
        if shown.is_some_and(|origin| origin.generation == generation) {
            self.delete_view();
        }
    }

    /// Detaches and deletes the intruder's view, if it exists.
    pub(super) fn delete_view(&mut self) {
        let view = self.metad.state.volumes.get(&VIEW);
        if view.is_some_and(|view| !view.is_deleted()) {
            self.execute_or_fail(Command::ForceDetach { volume: VIEW });
            self.execute_or_fail(Command::DeleteVolume {
                volume: VIEW,
                with_snapshots: false,
            });
        }
    }
}
