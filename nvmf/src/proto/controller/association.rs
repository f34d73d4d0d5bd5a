//! The state of one association (one controller): a host's admin queue and the IO queues connected
//! to it.

use super::AssociationId;
use super::limits::KEEP_ALIVE_GRACE_MS;
use reactor::PeerIdentity;
use std::collections::BTreeMap;

#[derive(Debug)]
pub(super) struct Association {
    pub(super) id: AssociationId,
    pub(super) cntlid: u16,
    pub(super) discovery: bool,
    pub(super) host_nqn: String,
    /// Whether the backend admitted the host NQN at Connect. Only a discovery association can exist without that.
    pub(super) host_allowed: bool,
    /// The certificate of the peer, which is the same on all queues.
    pub(super) peer: Option<PeerIdentity>,
    pub(super) host_id: [u8; 16],
    /// The limit on in-capsule data on its IO queues, which Identify reports as IOCCSZ.
    pub(super) in_capsule_bytes_max: u32,
    /// Connection of the admin queue.
    pub(super) admin: u32,
    /// Connections of the IO queues, by qid.
    pub(super) queues: BTreeMap<u16, u32>,
    /// The number of IO queues granted by Set Features.
    pub(super) queues_granted: u16,
    /// The controller configuration (CC) and status (CSTS) properties.
    pub(super) cc: u32,
    pub(super) csts: u32,
    /// The keep-alive timeout. Zero disables it.
    pub(super) kato_ms: u32,
    /// The time of the last command on any queue (traffic-based keep-alive).
    pub(super) last_command_ns: u64,
    /// Asynchronous event configuration.
    pub(super) event_config: u32,
    /// Slots of outstanding event requests on the admin queue, oldest first.
    pub(super) event_requests: Vec<u16>,
    /// Whether namespaces have changed since the host last read the changed-namespaces log.
    pub(super) namespaces_changed: bool,
    /// Whether the host was notified of that change and has not read the log yet.
    pub(super) event_sent: bool,
}

impl Association {
    /// Returns when the keep-alive timeout expires, or `None` if it is disabled.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        if self.kato_ms == 0 {
            return None;
        }
        let timeout_ms = u64::from(self.kato_ms) + KEEP_ALIVE_GRACE_MS;
        Some(self.last_command_ns.saturating_add(timeout_ms * 1_000_000))
    }

    pub(super) fn is_ready(&self) -> bool {
        self.csts & super::super::fabrics::CSTS_READY != 0
    }
}
