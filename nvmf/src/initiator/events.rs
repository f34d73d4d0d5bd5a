//! What the initiator reports to its owner: events and counters.

use super::request::{Failure, Reply, Request};
use crate::proto::host::{AssociationInfo, LostReason};
use std::fmt;

/// Identifies an association. The ID of a lost association never becomes valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AssociationId {
    /// Slot in the initiator's table.
    pub index: u32,
    /// The slot's generation: how many times it has been reused.
    pub generation: u32,
}

impl fmt::Display for AssociationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.generation)
    }
}

#[derive(Debug)]
pub enum InitiatorEvent {
    Ready {
        association: AssociationId,
        info: AssociationInfo,
    },
    Done {
        association: AssociationId,
        /// As given to [`super::Initiator::submit`].
        user: u64,
        request: Request,
        result: Result<Reply, Failure>,
    },
    /// The association has ended, and its ID is now invalid. All its requests have already been returned.
    Lost {
        association: AssociationId,
        reason: LostReason,
    },
    /// The controller reported that its namespaces have changed.
    NamespacesChanged { association: AssociationId },
    /// The target has announced that it is about to stop. It serves until [`super::Initiator::acknowledge_stop`], but
    /// for at most two seconds. Reported only with [`super::Config::reports_stop`].
    Stopping { association: AssociationId },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub commands: u64,
    /// Requests that ended with a status other than success.
    pub failed_commands: u64,
    /// Requests that were refused because the queue was full, the arena was exhausted, or the association was not
    /// ready.
    pub refused_commands: u64,
    pub pdus_sent: u64,
    pub pdus_received: u64,
    /// Sends submitted; each carries many PDUs.
    pub sends: u64,
    pub receives: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// The received bytes that were copied from the staging buffer instead of being received in place.
    pub staged_bytes: u64,
    /// Commands and associations that failed because of a wrong digest, in either direction.
    pub wrong_digests: u64,
    pub violations: u64,
    pub associations_ready: u64,
    pub associations_lost: u64,
}
