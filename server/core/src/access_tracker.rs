//! Keeps the current access rules on the control thread, and decides when they are saved and sent to the reactors.

use crate::access::{AccessRules, AccessUpdate, HostSecrets};
use crate::event::{Effect, Request};
use control_state::{DataPathPolicy, DesiredSlice};
use std::sync::Arc;
use trust::TicketVerifier;

#[derive(Debug)]
pub(crate) struct AccessTracker {
    current: AccessUpdate,
}

impl AccessTracker {
    /// Starts with the saved rules. A server that has a certificate never assumes that security is off.
    pub(crate) fn begin(
        saved: Option<Arc<AccessRules>>,
        verifier: Option<TicketVerifier>,
        out: &mut Vec<Effect>,
    ) -> Self {
        let current = AccessUpdate {
            rules: saved.or_else(|| verifier.is_none().then(Arc::default)),
            verifier,
            certificate: 0,
        };
        if current != AccessUpdate::default() {
            let policy = current.rules.as_ref().map(|rules| rules.policy.clone());
            out.extend(policy.map(Effect::SetPolicy));
            out.push(Effect::Request(Request::Access(current.clone())));
        }
        Self { current }
    }

    pub(crate) fn policy(&self) -> Option<&DataPathPolicy> {
        self.current.rules.as_ref().map(|rules| &rules.policy)
    }

    pub(crate) fn on_identity(&mut self, verifier: TicketVerifier, out: &mut Vec<Effect>) {
        if self.current.verifier.replace(verifier).is_none() {
            // The first certificate can arrive before the desired state that announces security.
            out.extend(self.policy().cloned().map(Effect::SetPolicy));
        }
        self.current.certificate += 1;
        out.push(Effect::Request(Request::Access(self.current.clone())));
    }

    /// The rules are saved before they are applied, so that a restart never admits what the server has refused.
    pub(crate) fn on_desired(
        &mut self,
        index: u64,
        mut policy: DataPathPolicy,
        lists: (&[DesiredSlice], &[String]),
        host_secrets: HostSecrets,
        out: &mut Vec<Effect>,
    ) {
        let previous = self.current.rules.clone().unwrap_or_default();
        // The end of a key rotation drops the revocations under the old key. This server needs them until its own
        // certificate is renewed, because it accepts the old key until then.
        if self
            .current
            .verifier
            .as_ref()
            .is_some_and(TicketVerifier::is_in_rotation)
        {
            let partial = DataPathPolicy {
                incomplete: true,
                ..policy.clone()
            };
            policy.revoked = partial.succeeding(&previous.policy).revoked;
        }
        let rules = Arc::new(previous.followed_by(index, policy, lists, host_secrets));
        if self.current.rules.as_ref() == Some(&rules) {
            return;
        }
        out.push(Effect::SaveAccess(Arc::clone(&rules)));
        if self.policy() != Some(&rules.policy) {
            out.push(Effect::SetPolicy(rules.policy.clone()));
        }
        self.current.rules = Some(rules);
        out.push(Effect::Request(Request::Access(self.current.clone())));
    }
}
