//! Passes the server's certificate and the cluster's policy to the TLS layer of the reactors, and collects what metad
//! needs to know about the data path.

use control_api::client::MetadClient;
use control_api::{DataPathPeer, DataPathReport};
use control_state::{DataPathPolicy, SecurityMode, WireMode};
use reactor_tls::{Credentials, Policy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use storaged_core::access::HostSecrets;
use storaged_shell::PlaintextPeer;
use trust::{HostSecret, Identity, TicketVerifier};

pub(crate) struct Security {
    credentials: Credentials,
    client: MetadClient,
    /// The identity that `credentials` has.
    identity: Option<Arc<Identity>>,
    /// The plaintext peers of each reactor.
    plaintext_peers: BTreeMap<usize, Vec<PlaintextPeer>>,
}

impl Security {
    /// Gives the reactors the identity that the client uses, if it has one.
    pub(crate) fn new(credentials: Credentials, client: MetadClient) -> Self {
        let identity = client.identity();
        if let Some(identity) = &identity {
            credentials.set_identity(identity);
        }
        Self {
            credentials,
            client,
            identity,
            plaintext_peers: BTreeMap::new(),
        }
    }

    pub(crate) fn verifier(&self) -> Option<TicketVerifier> {
        self.identity.as_deref().map(TicketVerifier::new)
    }

    /// Waits until a certificate is issued or renewed, and uses it for new connections. It is safe to cancel.
    pub(crate) async fn next_identity(&mut self) -> TicketVerifier {
        let identity = self.client.next_identity(self.identity.clone()).await;
        self.credentials.set_identity(&identity);
        TicketVerifier::new(self.identity.insert(identity))
    }

    pub(crate) fn set_policy(&self, policy: &DataPathPolicy) {
        let revoked = policy.revoked.iter();
        let revoked = revoked.map(|one| (one.uuid.into_bytes(), one.up_to_serial));
        self.credentials.set_revoked(revoked);
        self.credentials.set_policy(Policy {
            required: policy.mode == SecurityMode::Required,
            encrypt: policy.wire == WireMode::Encrypted,
        });
    }

    pub(crate) fn set_plaintext_peers(&mut self, reactor: usize, peers: Vec<PlaintextPeer>) {
        self.plaintext_peers.insert(reactor, peers);
    }

    pub(crate) fn report(&self, policy: Option<&DataPathPolicy>) -> DataPathReport {
        let peers = self.plaintext_peers.values().flatten();
        let peers = peers.map(|peer| DataPathPeer {
            host_nqn: peer.host_nqn.clone(),
            address: peer.address.map(|ip| ip.to_string()).unwrap_or_default(),
        });
        let peers: BTreeSet<_> = peers.collect();
        DataPathReport {
            revoked: policy.and_then(DataPathPolicy::revocations_to_report),
            plaintext_peers: peers.into_iter().take(DataPathReport::PEERS_MAX).collect(),
        }
    }
}

/// Decodes the secrets that metad has sent. A host whose secret cannot be decoded is refused.
pub(crate) fn host_secrets(sent: Vec<control_api::HostSecrets>) -> HostSecrets {
    let decode = |one: control_api::HostSecrets| {
        let secret = HostSecret::parse(&one.host.text, &one.controller.text);
        if secret.is_none() {
            tracing::error!(
                host = one.host_nqn,
                "metad sent a host secret in an unknown format; upgrade this storaged"
            );
        }
        Some((one.host_nqn, secret?))
    };
    sent.into_iter().filter_map(decode).collect()
}
