//! Decides which stores a restarted clientd may trust when it takes over a block device that outlived the previous
//! process (rules K1 to K4). A store is trusted only if it still has every write that the device acknowledged.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use shardmap::device::Via;
use shardmap::grant::AttachGrant;
use shardmap::units::Epoch;
use volume::TrustedReplicas;

/// The takeover state that a process saves for its successor while it serves a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeoverState {
    pub epoch: Epoch,
    /// The stores that hold every acknowledged write, each with the incarnation that holds them.
    pub stores: TrustedReplicas,
}

/// Returns the stores that may be trusted when a device is taken over. The host has held the volume without
/// interruption since the epoch `held_since`. Returns `None` if the saved state is older than that; the device must
/// then fail.
pub fn trusted(saved: &TakeoverState, held_since: Epoch) -> Option<&TrustedReplicas> {
    (saved.epoch >= held_since).then_some(&saved.stores)
}

/// Returns whether a device's "released" record is valid, so that the device relies on no unflushed write. With another
/// assignment number the host has lost the volume meanwhile, which may since have been rolled back.
pub(crate) fn is_released(record: Option<u64>, assignment: Option<u64>) -> bool {
    record.is_some() && record == assignment
}

/// The newest grant for a device. A restarted clientd needs it if metad was restored meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastGrant {
    pub epoch: Epoch,
    pub via: Via,
    /// Empty if there is none.
    pub ticket: Vec<u8>,
    /// The first epoch of the attachment, or 0 for the disk of a virtual machine.
    pub held_since: Epoch,
}

impl LastGrant {
    /// Returns `None` for a view, which keeps working without an attachment.
    pub fn of(grant: &AttachGrant, is_vm: bool) -> Option<Self> {
        grant.view.is_none().then(|| Self {
            epoch: grant.epoch,
            via: grant.via,
            ticket: grant.ticket.clone(),
            held_since: if is_vm { Epoch(0) } else { grant.held_since },
        })
    }
}
