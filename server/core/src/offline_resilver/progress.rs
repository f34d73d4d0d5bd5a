//! Tells from the status of an attached volume how far its offline resilver has come, and what it waits for.

use shardmap::units::{BLOCK_BYTES, ReplicaId};
use std::collections::BTreeMap;
use volume::{StoreState, VolumeStatus};

/// A volume is small until a store is found to have missed more than this many blocks, which are 256 MiB.
pub(super) const SMALL_BLOCKS_MAX: u64 = 65_536;
/// After this many consecutive failed attempts to resilver a store, the volume yields its slot to another volume. The
/// store does not accept the missing data, for example because it is full.
pub(super) const FAILED_ATTEMPTS_MAX: u32 = 3;

/// The parts of a volume's status whose change counts as progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProgressMarker {
    serving: bool,
    regions_to_reconcile: u64,
    moves: u64,
    stores: BTreeMap<ReplicaId, StoreState>,
}

impl ProgressMarker {
    pub(super) fn of(status: &VolumeStatus) -> Self {
        let stores = status.stores.iter();
        Self {
            serving: status.serving,
            regions_to_reconcile: status.regions_to_reconcile,
            moves: status.resilver_steps,
            stores: stores.map(|(id, s)| (*id, s.state)).collect(),
        }
    }
}

/// Returns whether all in-sync stores are reconciled and have completed all snapshots.
pub(super) fn is_reconciled(status: &VolumeStatus) -> bool {
    let complete = status.generations.pending().is_none();
    status.serving && status.regions_to_reconcile == 0 && complete
}

pub(super) fn is_in_sync(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.all(|s| s.state == StoreState::InSync)
}

pub(super) fn has_disconnected_member(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.any(|s| s.state == StoreState::Disconnected)
}

/// Returns whether a store is being resilvered.
pub(super) fn is_resilvering(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.any(|s| s.state == StoreState::Resilvering)
}

/// Returns whether a store that is being resilvered has missed too much for a slot of small volumes.
pub(super) fn is_large(status: &VolumeStatus) -> bool {
    let mut stores = status.stores.values();
    stores.any(|s| s.state == StoreState::Resilvering && s.dirty_blocks > SMALL_BLOCKS_MAX)
}

/// Returns whether there are out-of-sync stores and none of them could be opened.
pub(super) fn lacks_targets(status: &VolumeStatus) -> bool {
    let stores = status.stores.iter();
    let mut behind = stores
        .filter(|(id, _)| !status.isr.contains(*id))
        .peekable();
    behind.peek().is_some() && behind.all(|(_, s)| s.incarnation.is_none())
}

/// Returns whether the out-of-sync stores keep refusing the data that they lack.
pub(super) fn store_refuses_data(status: &VolumeStatus) -> bool {
    status.failed_attempts >= FAILED_ATTEMPTS_MAX && !is_resilvering(status)
}

/// Returns whether a store is being resilvered and accepts the data. A mere attempt copies almost nothing.
pub(super) fn store_accepts_data(status: &VolumeStatus) -> bool {
    status.failed_attempts < FAILED_ATTEMPTS_MAX && is_resilvering(status)
}

/// Returns whether the attachment has changed the in-sync set, and has copied so little that ending it loses no work.
pub(super) const fn has_done_quick_work(status: &VolumeStatus) -> bool {
    let counters = &status.counters;
    counters.metad_requests > 0
        && counters.resilvered_bytes <= SMALL_BLOCKS_MAX * BLOCK_BYTES as u64
}
