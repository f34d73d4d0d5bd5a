//! What all new connections of a member share: their limits, the log of refusals, and the thread for handshakes.

use super::crypto_thread::CryptoThread;
use super::limits::{Quota, Relays, Slots, Throttle};
use crate::server::CONNECTIONS_PER_DAEMON_MAX;
use crate::server::config::NodeConfig;
use std::net::SocketAddr;
use tokio::time::Instant;
use uuid::Uuid;

#[derive(Debug)]
pub(crate) struct Gate {
    pub(super) slots: Slots,
    pub(super) daemons: Quota<Uuid>,
    pub(crate) relays: Relays,
    warnings: Throttle,
    anonymous_audits: Throttle,
    pub(crate) crypto: CryptoThread,
}

impl Gate {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let slots = Slots::new();
        let addresses = config
            .members
            .iter()
            .map(|m| m.address.parse::<SocketAddr>());
        addresses.flatten().for_each(|at| slots.add_member(at.ip()));
        Self {
            slots,
            daemons: Quota::new(CONNECTIONS_PER_DAEMON_MAX),
            relays: Relays::new(),
            warnings: Throttle::default(),
            anonymous_audits: Throttle::default(),
            crypto: CryptoThread::default(),
        }
    }

    /// Logs why a connection is refused, at most once a minute for each address.
    pub(crate) fn warn(&self, peer: SocketAddr, reason: &str) {
        if self.warnings.allows(peer.ip(), Instant::now()) {
            tracing::warn!(%peer, "refused a connection: {reason}");
        }
    }

    /// Returns true at most once a minute for each address, so that an anonymous peer cannot flood the audit log.
    pub(crate) fn may_audit(&self, peer: SocketAddr) -> bool {
        self.anonymous_audits.allows(peer.ip(), Instant::now())
    }
}
