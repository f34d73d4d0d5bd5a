//! The state of one association (one controller): a host's admin queue and the IO queues connected
//! to it. Also the state of a queue that is about to create or join one.

use super::super::chap::{ChapSecret, Transaction};
use super::super::fabrics::ConnectCommand;
use super::limits::KEEP_ALIVE_GRACE_MS;
use super::{AssociationId, HostProof};
use reactor::PeerIdentity;
use std::collections::BTreeMap;

/// A Connect whose parameters are valid by themselves.
#[derive(Clone, Debug)]
pub(super) struct ConnectRequest {
    pub(super) command: ConnectCommand,
    pub(super) discovery: bool,
    pub(super) host_nqn: String,
    /// Whether the backend knows the host NQN. Only discovery is possible without that.
    pub(super) host_allowed: bool,
    pub(super) host_id: [u8; 16],
    /// The controller that an IO queue names, or the one that is reserved for an admin queue.
    pub(super) cntlid: u16,
    pub(super) peer: Option<PeerIdentity>,
    /// What the host will have proved when the queue is created.
    pub(super) proof: HostProof,
}

/// The DH-HMAC-CHAP state of one queue.
#[derive(Debug)]
pub(super) struct Authentication {
    pub(super) request: ConnectRequest,
    pub(super) transaction: Transaction,
    /// The secret that the host has proved most recently on this queue.
    pub(super) secret: Option<ChapSecret>,
    /// Whether the first attempt has failed, so that the queue can never be created.
    pub(super) has_failed: bool,
}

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
    pub(super) proof: HostProof,
    pub(super) host_id: [u8; 16],
    /// The limit on in-capsule data on its IO queues, which Identify reports as IOCCSZ.
    pub(super) in_capsule_bytes_max: u32,
    /// Connection of the admin queue.
    pub(super) admin: u32,
    /// Connections of the IO queues, by qid.
    pub(super) queues: BTreeMap<u16, u32>,
    /// The number of IO queues that the host may connect. Set Features reports it.
    pub(super) queues_granted: u16,
    /// Whether the host asked for only one of them, so that the target may refuse or evict the others.
    pub(super) has_extra_grant: bool,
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
    /// The notice of a stop, until the host has acknowledged it.
    pub(super) stop_notice: Option<StopNotice>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopNotice {
    /// Waits for an event request.
    Due,
    Sent,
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

    /// Returns the connections of the extra IO queues.
    pub(super) fn extra_queues(&self) -> impl Iterator<Item = u32> {
        let extra = self.queues.range(2..).filter(move |_| self.has_extra_grant);
        extra.map(|(_, connection)| *connection)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.csts & super::super::fabrics::CSTS_READY != 0
    }
}
