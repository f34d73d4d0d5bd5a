//! Decides when the host starts to authenticate to the storage servers, and under which policy.

use control_state::{DataPathPolicy, SecurityMode, WireMode};
use std::collections::BTreeMap;
use volume::PathPolicy;

#[derive(Clone, Debug, Default)]
pub(super) struct Security {
    /// metad's last policy. It arrives with the desired state, and so before the first attach.
    policy: DataPathPolicy,
    certificate: Option<u64>,
    /// The policy of the reactors. `None` while they do not use the certificate.
    applied: Option<PathPolicy>,
    /// The policy or the certificate has changed since it was last compared with `applied`.
    has_changed: bool,
}

impl Security {
    pub(super) fn on_policy(&mut self, policy: DataPathPolicy) {
        self.policy = policy.succeeding(&self.policy);
        self.has_changed = true;
    }

    pub(super) const fn on_certificate(&mut self, certificate: u64) {
        (self.certificate, self.has_changed) = (Some(certificate), true);
    }

    /// Returns a new policy for the reactors, if there is one. `have_tickets` tells whether every attached volume has
    /// a ticket. Until then the host stays with plaintext where that is allowed, because a volume without a ticket
    /// would lose each replica to which it reconnects.
    pub(super) fn advance(&mut self, have_tickets: impl FnOnce() -> bool) -> Option<PathPolicy> {
        let certificate = self.certificate.filter(|_| self.has_changed)?;
        let is_used = self.applied.is_some()
            || match self.policy.mode {
                SecurityMode::Off => false,
                SecurityMode::Optional => have_tickets(),
                SecurityMode::Required => true,
            };
        if !is_used {
            return None;
        }
        self.has_changed = false;
        let mut revoked = BTreeMap::new();
        for entry in &self.policy.revoked {
            let highest = revoked.entry(entry.uuid.into_bytes()).or_insert(0);
            *highest = entry.up_to_serial.max(*highest);
        }
        let policy = PathPolicy {
            required: self.policy.mode == SecurityMode::Required,
            encrypt: self.policy.wire == WireMode::Encrypted,
            certificate,
            revoked,
        };
        let before = self.applied.replace(policy.clone());
        (before != self.applied).then_some(policy)
    }
}
