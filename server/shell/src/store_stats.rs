//! The usage and scrub statistics of a store, which the reactor shares with the control thread.

use control_state::{CorruptSlice, SliceCounters};
use shardmap::units::{Generation, Lba, Nsid};
use slice::StoreSpace;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use storaged_core::RecentCounters;
use storaged_core::heal::{FINDINGS_MAX, Healing};
use store::{ScrubCounters, Store, StoreUsage};

/// Counts one lost block for each clone that inherits any. metad limits the length of the list.
fn add_clones(
    damage: &mut Vec<CorruptSlice>,
    store: &Store,
    lost: &BTreeSet<(Nsid, Generation, Lba)>,
) {
    if lost.is_empty() {
        return;
    }
    let own = damage.len();
    for nsid in store.clones_that_inherit(lost).take(FINDINGS_MAX) {
        match damage[..own].binary_search_by_key(&nsid, |slice| slice.nsid) {
            Ok(at) => damage[at].lost_blocks = damage[at].lost_blocks.max(1),
            Err(_) => damage.push(CorruptSlice {
                lost_blocks: 1,
                ..CorruptSlice::intact(nsid)
            }),
        }
    }
}

/// A store's usage statistics. The reactor publishes them as they change, and the control thread reads them for its
/// reports without waking the reactor.
#[derive(Debug, Default)]
pub struct StoreStats {
    used_bytes: AtomicU64,
    capacity_bytes: AtomicU64,
    reserved_free_bytes: AtomicU64,
    metadata_percent: AtomicU8,
    /// A [`StoreSpace`]: the current one, and the one that the control thread has read last.
    space: AtomicU8,
    taken_space: AtomicU8,
    /// The control thread was woken, and has not read `space` since.
    is_space_announced: AtomicBool,
    corrupt_blocks: AtomicU64,
    /// The reactor takes this lock only when the revision of its healer has changed.
    damage: Mutex<Vec<CorruptSlice>>,
    damage_revision: AtomicU64,
    /// The reactor takes this lock only when a slice is opened or stamped.
    counters: Mutex<RecentCounters>,
    /// The number of the store's device while the store relies on it being write-through, and otherwise zero.
    write_through_device: AtomicU64,
    s3_activity: AtomicU64,
    checksum_journal: AtomicBool,
    scrub: ScrubStats,
}

/// The scrub statistics that are reported to metad.
#[derive(Debug, Default)]
struct ScrubStats {
    passes: AtomicU64,
    finished_request: AtomicU64,
    pass_blocks: AtomicU64,
    bad_blocks: AtomicU64,
    damaged_metadata: AtomicU64,
    overdue: AtomicBool,
    initial: AtomicBool,
    /// False until the reactor has published the damage that the store had recorded before it opened.
    rechecked: AtomicBool,
    outvoted_blocks: AtomicU64,
}

impl StoreStats {
    /// Publishes the space usage. Called by the reactor.
    pub(crate) fn publish(&self, usage: StoreUsage) {
        // The values are only reported, and each is valid by itself, so they need no ordering.
        self.used_bytes
            .store(usage.capacity_bytes - usage.free_bytes, Ordering::Relaxed);
        self.capacity_bytes
            .store(usage.capacity_bytes, Ordering::Relaxed);
        let percent = u64::from(usage.pages_used) * 100 / u64::from(usage.pages.max(1));
        let percent = u8::try_from(percent).unwrap_or(100);
        self.metadata_percent.store(percent, Ordering::Relaxed);
        self.reserved_free_bytes
            .store(usage.reserved_free_bytes, Ordering::Relaxed);
        self.space.store(usage.space as u8, Ordering::Relaxed);
    }

    /// Returns whether the control thread must be woken to report a change of the store's space. That is needed at most
    /// once between two reports, however often the space changes. Called by the reactor.
    pub(crate) fn announce_space(&self) -> bool {
        self.space.load(Ordering::Relaxed) != self.taken_space.load(Ordering::Relaxed)
            && !self.is_space_announced.swap(true, Ordering::Relaxed)
    }

    /// Returns whether the store can allocate. The reactor announces the next change.
    pub fn take_space(&self) -> StoreSpace {
        let space = self.space.load(Ordering::Relaxed);
        self.taken_space.store(space, Ordering::Relaxed);
        self.is_space_announced.store(false, Ordering::Relaxed);
        let all = [StoreSpace::Ample, StoreSpace::Low, StoreSpace::Full];
        let found = all.into_iter().find(|known| *known as u8 == space);
        found.expect("only `publish` stores it")
    }

    /// Returns the space that the store's slices have reserved and not allocated.
    pub fn reserved_free_bytes(&self) -> u64 {
        self.reserved_free_bytes.load(Ordering::Relaxed)
    }

    /// Publishes the corrupt blocks that are not healed yet. Called by the reactor.
    pub(crate) fn publish_corrupt(&self, healing: &Healing, store_index: usize, store: &Store) {
        self.corrupt_blocks
            .store(healing.findings_of(store_index) as u64, Ordering::Relaxed);
        if self.damage_revision.load(Ordering::Relaxed) != healing.revision() {
            self.damage_revision
                .store(healing.revision(), Ordering::Relaxed);
            let mut damage = healing.damage_of(store_index);
            add_clones(
                &mut damage,
                store,
                &healing.blocks_without_source(store_index),
            );
            *self.damage.lock().unwrap_or_else(PoisonError::into_inner) = damage;
        }
    }

    pub(crate) fn recent_counters(&self) -> MutexGuard<'_, RecentCounters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the epochs and stamps of the slices that changed last.
    pub fn slice_counters(&self) -> Vec<SliceCounters> {
        self.recent_counters().report()
    }

    /// Returns the slices with corrupt blocks that are not healed yet, or that other replicas still need.
    pub fn corrupt_slices(&self) -> Vec<CorruptSlice> {
        self.damage
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Publishes the number of the device that the store does not flush, if any. Called by the reactor.
    pub(crate) fn publish_write_through(&self, device_number: Option<u64>) {
        self.write_through_device
            .store(device_number.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the number of the store's block device if the store relies on it having no volatile write cache.
    pub fn write_through_device(&self) -> Option<u64> {
        Some(self.write_through_device.load(Ordering::Relaxed)).filter(|number| *number != 0)
    }

    /// Publishes the number of store events of a reactor that has S3 slices. Called by the reactor.
    pub(crate) fn publish_s3_activity(&self, events: u64) {
        self.s3_activity.store(events, Ordering::Relaxed);
    }

    /// Returns a number that changes when the store's S3 slices may have changed. It is zero until the store's reactor
    /// has an S3 slice.
    pub fn s3_activity(&self) -> u64 {
        self.s3_activity.load(Ordering::Relaxed)
    }

    /// Publishes whether the store has the checksum journal. Called by the reactor.
    pub(crate) fn publish_checksum_journal(&self, has_journal: bool) {
        self.checksum_journal.store(has_journal, Ordering::Relaxed);
    }

    pub fn has_checksum_journal(&self) -> bool {
        self.checksum_journal.load(Ordering::Relaxed)
    }

    /// Publishes the scrub statistics. Called by the reactor.
    pub(crate) fn publish_scrub(&self, scrub: ScrubCounters) {
        let bad = scrub.unreadable + scrub.corrupt;
        self.scrub.passes.store(scrub.passes, Ordering::Relaxed);
        self.scrub
            .pass_blocks
            .store(scrub.pass_blocks, Ordering::Relaxed);
        self.scrub.bad_blocks.store(bad, Ordering::Relaxed);
        self.scrub
            .damaged_metadata
            .store(scrub.metadata_damaged, Ordering::Relaxed);
        self.scrub.overdue.store(scrub.overdue, Ordering::Relaxed);
        self.scrub
            .finished_request
            .store(scrub.finished_request, Ordering::Release);
    }

    /// Publishes the number of corrupt blocks that had no checksum. Called by the reactor.
    pub(crate) fn publish_outvoted(&self, blocks: u64) {
        self.scrub.outvoted_blocks.store(blocks, Ordering::Relaxed);
    }

    /// Publishes whether an upgraded store may still have blocks without a checksum. Called by the reactor.
    pub(crate) fn publish_initial_scrub(&self, is_needed: bool) {
        self.scrub.initial.store(is_needed, Ordering::Relaxed);
    }

    pub fn needs_initial_scrub(&self) -> bool {
        self.scrub.initial.load(Ordering::Relaxed)
    }

    /// Publishes whether the recheck runs. The reactor calls it after [`Self::publish_corrupt`].
    pub(crate) fn publish_recheck(&self, is_running: bool) {
        self.scrub.rechecked.store(!is_running, Ordering::Release);
    }

    /// Returns whether a later call of [`Self::corrupt_slices`] may lack damage that the store has recorded.
    pub fn is_rechecking(&self) -> bool {
        !self.scrub.rechecked.load(Ordering::Acquire)
    }

    /// Returns how often the store has found damaged metadata since it began to open.
    pub fn damaged_metadata(&self) -> u64 {
        self.scrub.damaged_metadata.load(Ordering::Relaxed)
    }

    /// Returns the number of the last requested pass that has finished. Statistics that are read later include it.
    pub fn finished_scrub_request(&self) -> u64 {
        self.scrub.finished_request.load(Ordering::Acquire)
    }

    pub fn is_scrub_overdue(&self) -> bool {
        self.scrub.overdue.load(Ordering::Relaxed)
    }

    /// Returns the number of completed scrub passes, of blocks read in the current pass, and of bad blocks found.
    pub fn scrub(&self) -> (u64, u64, u64) {
        let read = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let scrub = &self.scrub;
        (
            read(&scrub.passes),
            read(&scrub.pass_blocks),
            read(&scrub.bad_blocks) + read(&scrub.outvoted_blocks),
        )
    }

    /// Returns the number of corrupt blocks that are not healed yet.
    pub fn corrupt_blocks(&self) -> u64 {
        self.corrupt_blocks.load(Ordering::Relaxed)
    }

    /// Returns the percentage of the store's metadata pages that are in use.
    pub fn metadata_percent(&self) -> u8 {
        self.metadata_percent.load(Ordering::Relaxed)
    }

    pub fn used_and_capacity(&self) -> (u64, u64) {
        (
            self.used_bytes.load(Ordering::Relaxed),
            self.capacity_bytes.load(Ordering::Relaxed),
        )
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_change_of_space_is_announced_once_until_it_is_read() {
        let stats = StoreStats::default();
        let is_announced = |space: StoreSpace| {
            stats.space.store(space as u8, Ordering::Relaxed);
            stats.announce_space()
        };
        assert!(!is_announced(StoreSpace::Ample));
        assert!(is_announced(StoreSpace::Low) && !is_announced(StoreSpace::Full));
        assert_eq!(stats.take_space(), StoreSpace::Full);
        assert!(!is_announced(StoreSpace::Full) && is_announced(StoreSpace::Ample));
    }
}
