//! Keeps the TLS credentials of the reactors in step with the host's certificate and the policy that the host's state
//! machine has decided on.
//!
//! Nothing is saved. clientd attaches no volume before it has reached metad, which sends the policy and the tickets.

use control_api::client::MetadClient;
use host::Event;
use reactor_tls::{Credentials, Policy};
use std::sync::Arc;
use trust::Identity;
use volume::PathPolicy;

pub(crate) struct Security {
    credentials: Credentials,
    /// The identity that the state machine last heard of.
    identity: Option<Arc<Identity>>,
}

impl Security {
    pub(crate) const fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            identity: None,
        }
    }

    /// Waits for the host's first or next certificate, and returns the event for it. It is safe to cancel.
    pub(crate) async fn next_certificate(&mut self, client: &MetadClient) -> Event {
        let identity = client.next_identity(self.identity.clone()).await;
        // Key IDs are hashes, so this number changes when a key is added or dropped.
        let keys = identity.key_ids().into_iter();
        let number = keys.fold(identity.serial(), |number, key| number ^ key.0);
        self.identity = Some(identity);
        Event::Certificate(number)
    }

    /// Makes all later handshakes follow the policy. The identity comes last, because it enables the handshakes.
    pub(crate) fn apply(&self, policy: &PathPolicy) {
        let (required, encrypt) = (policy.required, policy.encrypt);
        self.credentials.set_policy(Policy { required, encrypt });
        self.credentials.set_revoked(policy.revoked.clone());
        let identity = self.identity.as_ref();
        self.credentials
            .set_identity(identity.expect("a policy follows a certificate"));
        tracing::info!(required, encrypt, "authenticating to the storage servers");
    }
}
