//! Connects the access decisions of [`AccessControl`] to the NVMe target: converts identities and refusals, and answers
//! ShowTicket.

use super::Slices;
use super::replies::status_reply;
use crate::nvme_status::{status_of_malformed, status_of_refusal};
use crate::refusal_log::RefusalLog;
use nvmf::proto::status::Status;
use nvmf::target::{Admission, AssociationId, ChapSecret, CommandId, HostProof};
use reactor::PeerIdentity;
use shardmap::units::{Moment, Nsid};
use storaged_core::access::{
    AccessControl, AccessUpdate, Admitted, Operation, Peer, Proof, Refusal,
};
use trust::{HostSecret, Name, Role};
use uuid::Uuid;

impl Slices {
    pub const fn access(&self) -> &AccessControl {
        &self.access
    }

    pub const fn refusals(&self) -> &RefusalLog {
        &self.refusals
    }

    /// Applies new rules. The caller must then have the target review its associations.
    pub(crate) fn update_access(&mut self, update: AccessUpdate) {
        self.access.update(update);
        self.plaintext_peers_changed = true;
    }

    /// Returns true once after each change that may have altered the plaintext peers. It never does without security.
    pub(crate) fn take_plaintext_peers_changed(&mut self) -> bool {
        std::mem::take(&mut self.plaintext_peers_changed)
    }

    pub(super) fn decide_admission(&self, host_nqn: &str, peer: Option<PeerIdentity>) -> Admission {
        let known = peer.map(|peer| peer_of(peer).ok_or(Refusal::Role));
        let admitted = known
            .transpose()
            .and_then(|peer| self.access.admit(host_nqn, peer));
        let chap = |&HostSecret { host, controller }| ChapSecret { host, controller };
        match admitted {
            Ok(Admitted::Now) => Admission::Admit,
            Ok(Admitted::WithSecret(all)) => Admission::Challenge(all.iter().map(chap).collect()),
            Err(refusal) => {
                let name = peer.and_then(peer_of).map(|peer| peer.name);
                self.record(refusal, host_nqn, name, None);
                Admission::Refuse
            }
        }
    }

    pub(super) fn begin_association(&mut self, id: AssociationId, nqn: &str, proof: HostProof) {
        let proof = match proof {
            HostProof::None => Proof::None,
            HostProof::Certificate(peer) => {
                Proof::Certificate(peer_of(peer).expect("an unknown role is not admitted"))
            }
            HostProof::Secret => Proof::Secret,
        };
        self.access.on_association(id.0, nqn, proof);
        self.note_plaintext_peer(id);
    }

    pub(super) fn end_association(&mut self, id: AssociationId) {
        self.note_plaintext_peer(id);
        self.access.on_association_ended(id.0);
    }

    fn note_plaintext_peer(&mut self, id: AssociationId) {
        let is_plaintext = matches!(self.access.host(id.0), Some((_, Proof::None)));
        self.plaintext_peers_changed |= is_plaintext && !self.access.is_off();
    }

    /// Answers at once, so that the next command of the admin queue already has the ticket's permissions.
    pub(super) fn show_ticket(
        &mut self,
        now: Moment,
        (id, association, nsid): (CommandId, AssociationId, u32),
        cdw10_15: [u32; 6],
        data: &[u8],
    ) -> Result<(), Status> {
        let ticket =
            slice::show_ticket::decode_request(cdw10_15, data).map_err(status_of_malformed)?;
        let shown = self
            .access
            .show_ticket(now, association.0, Nsid(nsid), ticket);
        shown.map_err(|refusal| self.refuse(refusal, association, nsid))?;
        self.replies.push(status_reply(id, Status::SUCCESS));
        Ok(())
    }

    /// Checks that an association may perform an operation. It must precede everything that has an effect.
    pub(super) fn authorize(
        &self,
        association: AssociationId,
        nsid: u32,
        operation: Operation,
    ) -> Result<(), Status> {
        let checked = self.access.check(association.0, Nsid(nsid), operation);
        checked.map_err(|refusal| self.refuse(refusal, association, nsid))
    }

    pub(super) fn refuse(&self, refusal: Refusal, association: AssociationId, nsid: u32) -> Status {
        let (host_nqn, proof) = self.access.host(association.0).unwrap_or(("", Proof::None));
        let name = match proof {
            Proof::Certificate(peer) => Some(peer.name),
            Proof::None | Proof::Secret => None,
        };
        self.record(refusal, host_nqn, name, Some(Nsid(nsid)));
        status_of_refusal(refusal)
    }

    fn record(&self, refusal: Refusal, host_nqn: &str, name: Option<Name>, nsid: Option<Nsid>) {
        self.refusals.count(refusal);
        if !self.access.is_off() {
            self.refusals.describe(refusal, host_nqn, name, nsid);
        }
    }
}

/// Returns `None` for a role that this release does not know.
fn peer_of(peer: PeerIdentity) -> Option<Peer> {
    let role = Role::ALL
        .into_iter()
        .find(|role| *role as u8 == peer.role)?;
    let uuid = Uuid::from_bytes(peer.uuid);
    Some(Peer {
        name: Name { role, uuid },
        serial: peer.serial,
        encrypted: peer.encrypted,
    })
}
