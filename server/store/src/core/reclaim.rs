//! Space reclamation. An extent is first freed in memory, then durably in the journal, and then waits for the IO in
//! flight to finish. After that it goes into the reuse pool or is trimmed, and can be allocated again.

use super::checksum_cache::Span;
use super::freed::Freed;
use super::io::{Effect, IoKind, Outbox};
use super::{Core, Phase};
use crate::limits::{TRIM_EXTENTS_MAX, TRIM_SORTED_MAX, TRIMS_MAX};
use shardmap::units::EXTENT_BYTES;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// What happens to a freed extent once no IO can reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    /// A host discarded the extent, so it is trimmed on the device.
    Device,
    /// A merge, a deletion or packing freed the extent. It goes into the pool, because the next generation will need extents. If
    /// the pool is full, it is trimmed.
    Pool,
}

/// The state of space reclamation.
#[derive(Debug, Default)]
pub(super) struct Reclaim {
    /// The number of freed extents that cannot be allocated yet, in any stage.
    pub(super) waiting: u64,
    /// Extents that are durably freed, but on which device operations of the given drain interval may still be in
    /// flight.
    draining: VecDeque<(u64, Freed, Destination)>,
    /// Extents that no IO can reach. They are released in batches, as the trim queue has space.
    releasing: VecDeque<(Freed, Destination)>,
    trim: BTreeSet<u32>,
    trims: usize,
    /// Free extents below this one may be untrimmed, because an earlier run of the store can end with extents in the
    /// trim queue or the pool. `None` means that no sweep is needed.
    sweep: Option<u32>,
}

impl Reclaim {
    pub(super) const fn is_trimming(&self) -> bool {
        self.trims > 0
    }

    /// Iterates over the extents that are durably freed, but not released yet.
    pub(super) fn quarantined(&self) -> impl Iterator<Item = u32> + '_ {
        let draining = self.draining.iter().map(|(_, freed, _)| freed);
        let releasing = self.releasing.iter().map(|(freed, _)| freed);
        draining.chain(releasing).flat_map(Freed::remaining)
    }

    pub(super) fn trim_queue(&self) -> impl Iterator<Item = u32> + '_ {
        self.trim.iter().copied()
    }

    /// Returns the number of extents in the trim queue.
    #[cfg(test)]
    pub(super) fn sorted(&self) -> usize {
        self.trim.len()
    }
}

impl Core {
    pub(super) const fn not_yet_free(&self) -> u64 {
        self.reclaim.waiting
    }

    /// Holds durably freed extents until the device operations that began earlier have finished.
    pub(super) fn quarantine(&mut self, freed: Freed, destination: Destination, out: &mut Outbox) {
        if freed.is_empty() {
            return;
        }
        let interval = self.data.next_interval();
        self.reclaim
            .draining
            .push_back((interval, freed, destination));
        self.release_drained(out);
    }

    pub(super) fn release_drained(&mut self, out: &mut Outbox) {
        while let Some((interval, ..)) = self.reclaim.draining.front() {
            if !self.data.is_drained(*interval) {
                break;
            }
            let (_, freed, destination) = self.reclaim.draining.pop_front().expect("just seen");
            self.reclaim.releasing.push_back((freed, destination));
        }
        self.continue_releasing(out);
    }

    /// Releases the next batch of freed extents. Called after every event.
    pub(super) fn continue_releasing(&mut self, out: &mut Outbox) {
        if !self.reclaim.releasing.is_empty() && self.release_batch() {
            self.retry_parked(out);
        }
    }

    /// Releases a bounded batch of extents, stopping while the trim queue is full. Returns whether any extent became
    /// allocatable.
    fn release_batch(&mut self) -> bool {
        let (mut released, mut steps) = (false, 0);
        while self.reclaim.trim.len() < TRIM_SORTED_MAX
            && steps < TRIM_SORTED_MAX
            && let Some((extents, destination)) = self.reclaim.releasing.front_mut()
        {
            let destination = *destination;
            steps += 1;
            match extents.next() {
                Some(extent) => released |= self.release_extent(extent, destination),
                None => drop(self.reclaim.releasing.pop_front()),
            }
        }
        released
    }

    /// Puts one extent into the pool, the trim queue or the free bitmap. Returns whether it is now allocatable, or
    /// is left to one cell.
    fn release_extent(&mut self, extent: u32, destination: Destination) -> bool {
        if self.shared.release(extent) {
            let is_exclusive = !self.shared.contains(extent);
            self.merge.ready |= is_exclusive;
            return is_exclusive;
        }
        self.unlist_extent(extent, u16::MAX);
        self.retire_findings(Span::of_extent(extent), &[]);
        if destination == Destination::Pool && self.space.pool_has_space() {
            self.space.recycle(extent);
        } else if self.config.can_trim {
            self.reclaim.trim.insert(extent);
            return false;
        } else {
            self.space.release(extent);
        }
        self.reclaim.waiting -= 1;
        true
    }

    /// Starts the sweep that trims all free space once after the store was opened.
    pub(super) fn start_sweep(&mut self) {
        let extents = self.sb.geometry.extents();
        self.reclaim.sweep = self.config.can_sweep.then_some(extents);
    }

    /// Queues the next piece of the sweep if the store is idle. The sweep works from the end of the device, because
    /// writes allocate from the start. It takes at most half of the free space, so that writes need not wait.
    fn continue_sweep(&mut self) {
        let idle = self.active_count == 0 && matches!(self.phase, Phase::Serving);
        if !idle || self.reclaim.is_trimming() || !self.reclaim.trim.is_empty() {
            return;
        }
        if let Some(upto) = self.reclaim.sweep {
            let most = TRIM_EXTENTS_MAX.min(self.space.free() / 2);
            let piece = self.space.take_last(upto, most);
            self.reclaim.sweep = (!piece.is_empty()).then_some(piece.start);
            self.reclaim.waiting += piece.len() as u64;
            self.reclaim.trim.extend(piece);
        }
    }

    /// Freed extents are reused without a trim from now on.
    pub const fn disable_trims(&mut self) {
        self.config.can_trim = false;
    }

    /// Returns how many trims may be in flight now.
    fn trims_max(&self) -> usize {
        if !self.config.trim_blocks_io {
            return TRIMS_MAX;
        }
        // Extents cannot be allocated until they are trimmed. A resilver runs out first, because it may not use the
        // reserve.
        let is_short = u64::from(self.space.free_above_reserve()) < self.reclaim.waiting;
        // A busy store may have millions of holes left to punch, and a clean stop must not wait for them.
        let is_due = matches!(self.phase, Phase::Serving) && (self.active_count == 0 || is_short);
        usize::from(is_due || !self.parked.is_empty())
    }

    pub(super) fn start_trims(&mut self, out: &mut Outbox) {
        self.continue_sweep();
        while !self.reclaim.trim.is_empty() && self.reclaim.trims < self.trims_max() {
            let first = self.reclaim.trim.pop_first().expect("not empty");
            let mut count = 1;
            while count < TRIM_EXTENTS_MAX
                && self.reclaim.trim.contains(&(first + count))
                && self.sb.geometry.follows_previous_extent(first + count)
            {
                self.reclaim.trim.remove(&(first + count));
                count += 1;
            }
            self.reclaim.trims += 1;
            let io = self.ios.start(IoKind::Trim { first, count });
            let offset_bytes = self.sb.geometry.extent_offset(first);
            let len_bytes = u64::from(count) * u64::from(EXTENT_BYTES);
            out.push(Effect::Discard {
                io,
                offset_bytes,
                len_bytes,
            });
        }
    }

    /// Frees the extents of a finished trim. A trim is only a hint, so a failure is merely counted.
    pub(super) fn on_trimmed(
        &mut self,
        extents: Range<u32>,
        result: Result<(), i32>,
        out: &mut Outbox,
    ) {
        self.reclaim.trims -= 1;
        self.counts.trims += 1;
        self.counts.trims_failed += u64::from(result.is_err());
        for extent in extents {
            self.space.release(extent);
            self.reclaim.waiting -= 1;
        }
        self.release_batch();
        self.retry_parked(out);
    }
}
