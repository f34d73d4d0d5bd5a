//! Which hosts may connect, what an association has proved about its host, and the review of existing associations
//! after the backend's rules have changed.

use super::super::chap::ChapSecret;
use super::association::Association;
use super::{AssociationId, CloseReason, Core, Effect};
use reactor::PeerIdentity;

/// How the host of an association has proved its identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostProof {
    /// The host NQN is only a claim.
    None,
    /// The peer presented this certificate in the TLS handshake of every queue.
    Certificate(PeerIdentity),
    /// The host completed DH-HMAC-CHAP on every queue.
    Secret,
}

/// The backend's answer to a Connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    Refuse,
    Admit,
    /// The host must prove one of these secrets with DH-HMAC-CHAP. There are two during a key rotation. An empty list
    /// refuses the host.
    Challenge(Vec<ChapSecret>),
}

impl Admission {
    /// Returns `Admit` if the condition holds, and `Refuse` otherwise.
    pub const fn admit_if(condition: bool) -> Self {
        if condition { Self::Admit } else { Self::Refuse }
    }

    pub(super) fn secrets(&self) -> &[ChapSecret] {
        match self {
            Self::Refuse | Self::Admit => &[],
            Self::Challenge(secrets) => secrets,
        }
    }
}

impl Core {
    /// Ends an association and resets its connections. Does nothing if it has already ended.
    pub fn close_association(&mut self, now_ns: u64, id: AssociationId, out: &mut Vec<Effect>) {
        self.now_ns = now_ns;
        if let Some(found) = self.associations.iter().flatten().find(|a| a.id == id) {
            self.detach_and_reset(found.admin, CloseReason::AccessEnded, out);
        }
    }

    /// Ends every association with the IO subsystem whose proof `admission` no longer accepts.
    pub fn review_admission(
        &mut self,
        now_ns: u64,
        admission: &dyn Fn(&str, Option<PeerIdentity>) -> Admission,
        out: &mut Vec<Effect>,
    ) {
        let refused: Vec<AssociationId> = (self.associations.iter().flatten())
            .filter(|a| !a.discovery && !self.is_admitted(a, &admission(&a.host_nqn, a.peer)))
            .map(|a| a.id)
            .collect();
        for id in refused {
            self.close_association(now_ns, id, out);
        }
    }

    /// Returns the connection of an association's admin queue.
    pub fn admin_connection(&self, id: AssociationId) -> Option<u32> {
        let found = self.associations.iter().flatten().find(|a| a.id == id)?;
        Some(found.admin)
    }

    fn is_admitted(&self, association: &Association, admission: &Admission) -> bool {
        let has_valid_secret = |connection: &u32| {
            let authentication = self.connection(*connection).authentication.as_ref();
            let secret = authentication.and_then(|authentication| authentication.secret);
            secret.is_some_and(|secret| admission.secrets().contains(&secret))
        };
        let mut queues = association.queues.values().chain([&association.admin]);
        *admission == Admission::Admit || queues.all(has_valid_secret)
    }
}
