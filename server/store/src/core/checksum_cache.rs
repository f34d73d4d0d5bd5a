//! The checksum cache. It tracks which block checksums are known, which are being changed by writes in flight, and
//! which changes have been persisted (ADR 0009).
//!
//! It maintains these invariants:
//!
//! - *On disk*, together with the journal, the checksum of a present block in an unmarked region matches its content or
//!   is unknown. All changed checksums of a region must therefore be durable before its write-intent bit is cleared:
//!   in the checksum journal, or without that feature in their checksum blocks ([`Batch`]).
//! - *In memory*, a checksum matches the last successful write to the block. Without the checksum journal, it is
//!   unknown if writes overlapped. The content after a failed write is undefined (see the failed-block list). A read is
//!   verified only if no write to the block was in flight during it.

mod backlog;
mod damage;
mod resident;
#[cfg(test)]
mod test;

use self::backlog::Backlog;
use self::damage::DamagedBlocks;
use self::resident::{Resident, ResidentBlocks};
use super::checksum_log::ChecksumLog;
use super::format::checksum_changes::BlockChecksum;
use super::format::checksums::{CHECKSUM_EXTENTS, CHECKSUMS, Checksums as Values, UNKNOWN, encode};
use super::in_flight::InFlightExtents;
use super::io::CommandId;
use crate::limits::{
    CHECKSUM_BACKGROUND_READS_MAX, CHECKSUM_BATCH_STEP_BLOCKS_MAX, CHECKSUM_READ_TRIES_MAX,
    CHECKSUM_READS_MAX, CHECKSUM_WRITES_MAX,
};
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{EXTENT_BLOCKS, Lba};
use slice::recovery::Confirmation;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The blocks of the data area that one device operation reads or writes. They all belong to one checksum block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    /// The number of the first block in the data area.
    pub(super) first: u64,
    pub(super) blocks: u32,
}

/// Returns the checksum block that covers a block of the data area, and the index in it.
fn position(block: u64) -> (u32, usize) {
    let slot = usize::try_from(block % CHECKSUMS as u64).expect("below the unit");
    (Span::of_block(block).checksum_block(), slot)
}

impl Span {
    pub(super) const fn of_block(first: u64) -> Self {
        Self { first, blocks: 1 }
    }

    pub(super) fn of_extent(extent: u32) -> Self {
        Self {
            first: u64::from(extent) * u64::from(EXTENT_BLOCKS),
            blocks: EXTENT_BLOCKS,
        }
    }

    /// Returns whether the span begins at one of these blocks of an extent.
    pub(super) fn begins_in(self, extent: u32, mask: u16) -> bool {
        *self.extents().start() == extent
            && mask >> (self.first % u64::from(EXTENT_BLOCKS)) & 1 == 1
    }

    pub(super) fn numbers(self) -> std::ops::Range<u64> {
        self.first..self.first + u64::from(self.blocks)
    }

    /// Returns the number of the checksum block that covers the span.
    pub(super) fn checksum_block(self) -> u32 {
        u32::try_from(self.first / CHECKSUMS as u64).expect("fewer than extents")
    }

    /// Iterates over the blocks. Yields the index in the span, the extent, the index in the extent, and the index in
    /// the checksum block.
    fn each(self) -> impl Iterator<Item = (usize, u32, usize, usize)> {
        (0..self.blocks as usize).map(move |nth| {
            let block = self.first + nth as u64;
            let extent = u32::try_from(block / u64::from(EXTENT_BLOCKS)).expect("an extent");
            let rest = |unit: u64| usize::try_from(block % unit).expect("below the unit");
            let (within, slot) = (rest(EXTENT_BLOCKS.into()), rest(CHECKSUMS as u64));
            (nth, extent, within, slot)
        })
    }

    pub(super) fn extents(self) -> std::ops::RangeInclusive<u32> {
        let extent = |block| u32::try_from(block / u64::from(EXTENT_BLOCKS)).expect("an extent");
        extent(self.first)..=extent(self.first + u64::from(self.blocks) - 1)
    }
}

/// The checksums of the blocks that a read returned, in order. They are kept until the stored checksums are loaded.
pub(super) type Sums = SmallVec<u32, 32>;

/// A read whose blocks are to be verified against the stored checksums.
#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub(super) requester: Requester,
    pub(super) span: Span,
    /// The cache's clock when the read began.
    pub(super) since: u64,
    /// One bit per block of the span, set if a guess has been recorded for it.
    pub(super) guessed: u32,
}

impl Check {
    pub(super) const fn new(requester: Requester, span: Span, since: u64) -> Self {
        Self {
            requester,
            span,
            since,
            guessed: 0,
        }
    }
}

/// The operation that is waiting for a verification.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// A command whose device read begins at block `lba`.
    Read {
        id: CommandId,
        lba: Lba,
        learn: bool,
    },
    Heal(CommandId),
    Confirm(CommandId, Confirmation),
    /// The copy of a merge or a flatten.
    Copy {
        to: Span,
    },
}

impl Requester {
    pub(super) const fn command(self) -> Option<CommandId> {
        match self {
            Self::Read { id, .. } | Self::Heal(id) | Self::Confirm(id, _) => Some(id),
            Self::Copy { .. } => None,
        }
    }
}

/// A checksum block that is being loaded.
#[derive(Debug, Default)]
struct Loading {
    pins: u32,
    /// Its read is in flight.
    reading: bool,
    /// It has been added to the urgent queue.
    urgent: bool,
    /// The number of failed attempts to read it.
    failures: u32,
    /// Checksum changes from writes that finished during the load, in order.
    changes: Vec<(usize, u32)>,
    checks: Vec<(Check, Sums)>,
}

/// The action to take once a batch of checksum blocks has been written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterWrite {
    /// Clear the write-intent bits of the command's regions.
    Unmark(CommandId),
    /// Record the blocks that a merge has copied in the extent map.
    Copied,
    /// Record the copies of a flatten in the map.
    Flattened,
    /// Record the blocks restored from a backup in the extent map.
    Restored(CommandId),
    /// Continue the checkpoint.
    Checkpoint,
    /// Respond to a Confirm.
    Confirmed(CommandId),
    /// Continue the clean stop.
    Stop,
    /// Persist the failed-block list with the blocks of a failed write.
    List(CommandId),
    /// Nothing waits for the repair of a damaged checksum block.
    Repaired,
}

/// Checksum blocks that must be written before an action can proceed.
#[derive(Debug)]
struct Batch {
    /// The blocks that are not written yet, each with the minimum version that is needed.
    left: BTreeMap<u32, u64>,
    /// The blocks that move to `left` as it shrinks.
    later: RoaringBitmap,
    /// Set if the batch must be durable: the number of completed checksum writes that a flush must cover.
    flush: Option<u64>,
    then: AfterWrite,
}

impl Batch {
    fn is_written(&self) -> bool {
        self.left.is_empty() && self.later.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct Checksums {
    /// The maximum number of cached checksum blocks.
    limit: usize,
    resident: ResidentBlocks,
    /// The resident blocks whose latest version has not been written.
    dirty: RoaringBitmap,
    loading: BTreeMap<u32, Loading>,
    /// The blocks to load for which a read of data is waiting, and the others. The queues take turns, so that a backlog
    /// from writes does not delay reads. A block may be in both.
    urgent: VecDeque<u32>,
    queue: VecDeque<u32>,
    urgent_was_last: bool,
    reads: usize,
    /// The blocks that batches need written. They take turns with evictions, so that neither kind is starved.
    wanted: BTreeSet<u32>,
    eviction_was_last: bool,
    writes: usize,
    /// Writes of checksum blocks that have completed, and how many of them a flush has covered.
    completed: u64,
    flushed: u64,
    /// The number of checksum writes that the flush in flight covers.
    flushing: Option<u64>,
    batches: Vec<Batch>,
    pub(super) backlog: Backlog,
    pub(super) damaged: DamagedBlocks,
    /// The batch of a checkpoint starts when the backlog is empty, and no write with an intent delays it.
    checkpoint_waits: bool,
    /// Extents whose on-disk checksums may be stale. These checksums are discarded when they are loaded.
    untrusted: RoaringBitmap,
    /// Blocks of those extents whose on-disk checksums are still trusted.
    trusted: BTreeMap<u32, u16>,
    in_flight: InFlightExtents,
    /// A logical clock that advances when a write finishes or a checksum block changes.
    clock: u64,
}

impl Checksums {
    /// Creates an empty cache that holds at most `limit` checksum blocks.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    pub(super) const fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns the number of cached checksum blocks, and its limit.
    pub(super) fn blocks_and_limit(&self) -> (usize, usize) {
        (self.resident.len(), self.limit)
    }

    /// Keeps trusting the on-disk checksums of these blocks, even if their extent is untrusted.
    pub(super) fn keep_trusting(&mut self, blocks: BTreeMap<u32, u16>) {
        self.trusted = blocks;
    }

    /// Marks the on-disk checksums of an extent as untrusted.
    pub(super) fn distrust(&mut self, extent: u32) {
        self.untrusted.insert(extent);
    }

    pub(super) fn is_untrusted(&self, extent: u32) -> bool {
        self.untrusted.contains(extent)
    }

    pub(super) fn has_untrusted(&self) -> bool {
        !self.untrusted.is_empty()
    }

    /// Loads the next few checksum blocks with untrusted checksums in the background, which discards those.
    pub(super) fn load_some_untrusted(&mut self) {
        for extent in self.untrusted.iter().take(CHECKSUMS) {
            self.backlog.add(extent / CHECKSUM_EXTENTS);
        }
    }

    /// Schedules [`AfterWrite::Checkpoint`] for when the checksum blocks include every change made so far.
    pub(super) const fn start_checkpoint(&mut self) {
        self.checkpoint_waits = true;
    }

    /// Returns the number of blocks that are outdated on the device.
    pub(super) fn unwritten_blocks(&self) -> u64 {
        self.dirty.len() + self.backlog.len()
    }

    /// Returns how many blocks a checkpoint is waiting for now, and an estimate of how many it will write after those.
    pub(super) fn checkpoint_work(&self) -> (u64, u64) {
        if self.checkpoint_waits {
            return (self.backlog.len(), self.unwritten_blocks());
        }
        let batch = self
            .batches
            .iter()
            .find(|b| b.then == AfterWrite::Checkpoint);
        (batch.map_or(0, |b| b.left.len() as u64 + b.later.len()), 0)
    }

    pub(super) fn continue_backlog(&mut self, delays_checkpoint: impl FnOnce() -> bool) {
        while let Some(checksum_block) = self.backlog.next_load(CHECKSUM_BACKGROUND_READS_MAX) {
            self.load(checksum_block);
        }
        if self.checkpoint_waits && self.backlog.is_empty() && !delays_checkpoint() {
            self.checkpoint_waits = false;
            self.start_batch_of_all(false, AfterWrite::Checkpoint);
        }
    }

    /// Returns whether a write to any block of the span is in flight. The span lies within one extent.
    pub(super) fn is_being_written(&self, span: Span) -> bool {
        let in_flight = self.in_flight.get(*span.extents().start());
        in_flight.is_some_and(|extent| {
            span.each()
                .any(|(_, _, within, _)| extent.writing[within] > 0)
        })
    }

    /// Records the start of a device operation, and returns the current clock.
    pub(super) fn begin(&mut self, span: Span, writes: bool) -> u64 {
        span.extents()
            .for_each(|extent| self.in_flight.enter(extent));
        for (_, extent, within, _) in span.each().filter(|_| writes) {
            let in_flight = self.in_flight.at_mut(extent);
            in_flight.writing[within] += 1;
            if in_flight.writing[within] > 1 {
                in_flight.overlapped |= 1 << within;
            }
        }
        self.pin(span, !writes);
        self.clock
    }

    /// Loads the checksums of a span, and keeps them in memory.
    pub(super) fn pin(&mut self, span: Span, urgent: bool) {
        let checksum_block = span.checksum_block();
        self.resident.remove_if_unreadable(checksum_block);
        if let Some(resident) = self.resident.get_mut(checksum_block) {
            resident.pins += 1;
            resident.used = true;
        } else if urgent {
            let loading = self.loading.entry(checksum_block).or_default();
            loading.pins += 1;
            if !std::mem::replace(&mut loading.urgent, true) {
                self.urgent.push_back(checksum_block);
            }
        } else {
            self.load(checksum_block).pins += 1;
        }
    }

    fn load(&mut self, checksum_block: u32) -> &mut Loading {
        self.loading.entry(checksum_block).or_insert_with(|| {
            self.queue.push_back(checksum_block);
            Loading::default()
        })
    }

    /// Records that a device operation no longer needs its checksums.
    pub(super) fn end(&mut self, span: Span) {
        span.extents()
            .for_each(|extent| self.in_flight.leave(extent));
        self.unpin(span);
    }

    pub(super) fn unpin(&mut self, span: Span) {
        let checksum_block = span.checksum_block();
        let pins = match self.resident.get_mut(checksum_block) {
            Some(resident) => &mut resident.pins,
            None => &mut self.loading.get_mut(&checksum_block).expect("pinned").pins,
        };
        *pins -= 1;
    }

    /// Records the end of a write and stores its checksums. After a failed write (`None`) the old checksums are kept,
    /// so that a read can tell whether the old content is intact.
    pub(super) fn end_write(&mut self, span: Span, sums: Option<&[u32]>, log: &mut ChecksumLog) {
        self.clock += 1;
        for (nth, extent, within, _) in span.each() {
            let in_flight = self.in_flight.at_mut(extent);
            in_flight.writing[within] -= 1;
            in_flight.ended[within] = self.clock;
            let overlapped = in_flight.overlapped >> within & 1 == 1;
            if in_flight.writing[within] == 0 {
                in_flight.overlapped &= !(1 << within);
            }
            let value = match sums {
                Some(sums) if !overlapped => sums[nth],
                None if !overlapped && enabled(Mechanism::FailedList) => continue,
                Some(_) | None => UNKNOWN,
            };
            self.set(span.first + nth as u64, value, log);
        }
        self.end(span);
    }

    /// Returns the checksum of the first block of a span, if it is known and cached.
    pub(super) fn known(&self, span: Span) -> Option<u32> {
        let resident = self.resident.get(span.checksum_block())?;
        let (.., slot) = span.each().next()?;
        Some(resident.values[slot]).filter(|value| *value != UNKNOWN)
    }

    /// Changes the checksum of a block, and adds the change to the log.
    pub(super) fn set(&mut self, block: u64, checksum: u32, log: &mut ChecksumLog) {
        self.clock += 1;
        log.push(block, checksum);
        let (checksum_block, slot) = position(block);
        if checksum == UNKNOWN {
            self.damaged.on_checksum_discarded(checksum_block);
        }
        match self.resident.get_mut(checksum_block) {
            Some(resident) => {
                if resident.is_clean() {
                    self.dirty.insert(checksum_block);
                }
                (resident.values[slot], resident.version) = (checksum, self.clock);
            }
            None => self.load(checksum_block).changes.push((slot, checksum)),
        }
    }

    /// Returns whether the span's checksums are cached, so that it can be verified now. If not, call
    /// [`wait`](Self::wait).
    pub(super) fn is_resident(&self, span: Span) -> bool {
        self.resident.get(span.checksum_block()).is_some()
    }

    pub(super) fn wait(&mut self, check: Check, sums: &[u32]) {
        let loading = self.loading.get_mut(&check.span.checksum_block());
        let waiting = (check, Sums::from(sums));
        loading.expect("pinned").checks.push(waiting);
    }

    /// Aborts all verifications that are waiting for a checksum block, and returns them.
    pub(super) fn abort_waiting(&mut self) -> Vec<Check> {
        let all = self.loading.values_mut();
        let waiting = all.flat_map(|l| std::mem::take(&mut l.checks));
        let checks: Vec<Check> = waiting.map(|(check, _)| check).collect();
        checks.iter().for_each(|check| self.end(check.span));
        checks
    }

    /// Iterates over the stored checksums of the blocks of a read. Yields `None` for a block with a concurrent write.
    pub(super) fn stored(&self, check: Check) -> impl Iterator<Item = Option<u32>> + '_ {
        let resident = self.resident.get(check.span.checksum_block());
        let resident = resident.expect("pinned and loaded");
        check.span.each().map(move |(_, extent, within, slot)| {
            let in_flight = self.in_flight.at(extent);
            let concurrent = in_flight.writing[within] > 0 || in_flight.ended[within] > check.since;
            (!concurrent).then_some(resident.values[slot])
        })
    }

    /// Returns the next checksum block to read, if one is needed and the cache has space for it.
    pub(super) fn next_read(&mut self) -> Option<u32> {
        if self.reads >= CHECKSUM_READS_MAX {
            return None;
        }
        let has_begun = |block: &u32| self.loading.get(block).is_none_or(|l| l.reading);
        for queue in [&mut self.urgent, &mut self.queue] {
            while queue.front().is_some_and(has_begun) {
                queue.pop_front();
            }
        }
        if self.urgent.is_empty() && self.queue.is_empty() {
            return None;
        }
        if self.resident.len() + self.reads >= self.limit && !self.resident.evict_one() {
            return None;
        }
        let urgent = self.queue.is_empty() || !self.urgent.is_empty() && !self.urgent_was_last;
        self.urgent_was_last = urgent;
        let queue = if urgent {
            &mut self.urgent
        } else {
            &mut self.queue
        };
        let checksum_block = queue.pop_front().expect("not empty");
        self.loading
            .get_mut(&checksum_block)
            .expect("queued")
            .reading = true;
        self.reads += 1;
        Some(checksum_block)
    }

    /// Handles a failed read of a checksum block, and returns whether the read will be retried. A transient error must
    /// not leave 4 MiB of data unverified.
    pub(super) fn retry_read(&mut self, checksum_block: u32) -> bool {
        let loading = self.loading.get_mut(&checksum_block).expect("being read");
        loading.failures += 1;
        let again = loading.failures < CHECKSUM_READ_TRIES_MAX;
        if again {
            self.reads -= 1;
            loading.reading = false;
            self.urgent.push_front(checksum_block);
        }
        again
    }

    /// Returns the checksums of a block that was just read for which the journal has only older values, because a crash
    /// lost their entries. The arguments are those of [`Self::on_read`].
    pub(super) fn unjournaled(
        &self,
        checksum_block: u32,
        values: &Values,
        next_change: u64,
    ) -> Vec<BlockChecksum> {
        let Some(loading) = self.loading.get(&checksum_block) else {
            return Vec::new();
        };
        let mut newer = self.backlog.overtaken(checksum_block, next_change, values);
        newer.retain(|it| {
            loading
                .changes
                .iter()
                .all(|(slot, _)| *slot != position(it.block).1)
        });
        newer
    }

    /// Caches a checksum block that was read, given with the number of the first change that it lacks. `None` means
    /// that all of its checksums are unknown. Returns the verifications that were waiting for it.
    pub(super) fn on_read(
        &mut self,
        checksum_block: u32,
        values: Option<(Box<Values>, u64)>,
    ) -> Vec<(Check, Sums)> {
        self.reads -= 1;
        let Some(loading) = self.loading.remove(&checksum_block) else {
            return Vec::new();
        };
        let is_stored = values.is_some();
        self.damaged.on_loaded(checksum_block, is_stored);
        if self.backlog.discards_checksum(checksum_block)
            || loading.changes.iter().any(|(_, value)| *value == UNKNOWN)
        {
            self.damaged.on_checksum_discarded(checksum_block);
        }
        let (mut values, next_change) =
            values.unwrap_or_else(|| (Box::new([UNKNOWN; CHECKSUMS]), 0));
        let mut changed = self.backlog.apply(checksum_block, next_change, &mut values);
        self.backlog.on_loaded(checksum_block);
        let first = checksum_block * CHECKSUM_EXTENTS;
        for nth in 0..CHECKSUM_EXTENTS {
            if self.untrusted.remove(first + nth) {
                let trusted = self.trusted.get(&(first + nth)).copied().unwrap_or(0);
                let at = (nth * EXTENT_BLOCKS) as usize;
                let all = values[at..at + EXTENT_BLOCKS as usize].iter_mut();
                for (value, _) in all.zip(0..).filter(|(_, block)| trusted >> block & 1 == 0) {
                    *value = UNKNOWN;
                }
                changed = true;
            }
        }
        for (slot, value) in loading.changes {
            values[slot] = value;
            changed = true;
        }
        if changed {
            self.clock += 1;
            self.dirty.insert(checksum_block);
        }
        let resident = Resident {
            values,
            version: if changed { self.clock } else { 0 },
            written: 0,
            writing: None,
            is_stored,
            was_unreadable: loading.failures >= CHECKSUM_READ_TRIES_MAX,
            pins: loading.pins,
            used: false,
        };
        self.resident.insert(checksum_block, resident);
        for batch in &mut self.batches {
            if !changed {
                batch.left.remove(&checksum_block);
            } else if batch.left.contains_key(&checksum_block) {
                self.wanted.insert(checksum_block);
            }
        }
        loading.checks
    }

    /// Returns the next checksum block to write, with its encoded bytes.
    pub(super) fn next_write(
        &mut self,
        store: [u8; 16],
        next_change: u64,
    ) -> Option<(u32, Vec<u8>)> {
        if self.writes >= CHECKSUM_WRITES_MAX {
            return None;
        }
        let eviction = self.resident.next_to_write();
        let wanted = if eviction.is_none() || self.eviction_was_last {
            self.next_wanted()
        } else {
            None
        };
        let checksum_block = wanted.or(eviction)?;
        self.eviction_was_last = wanted.is_none();
        let resident = self.resident.get_mut(checksum_block).expect("dirty");
        resident.writing = Some(resident.version);
        self.writes += 1;
        Some((
            checksum_block,
            encode(store, checksum_block, next_change, &resident.values),
        ))
    }

    /// Takes the next dirty block that a batch needs and that is not being written.
    fn next_wanted(&mut self) -> Option<u32> {
        loop {
            let all = &self.resident;
            let idle = |block: &u32| all.get(*block).is_none_or(|r| r.writing.is_none());
            let checksum_block = self.wanted.iter().copied().find(idle)?;
            self.wanted.remove(&checksum_block);
            if all.get(checksum_block).is_some_and(|r| !r.is_clean()) {
                return Some(checksum_block);
            }
        }
    }

    pub(super) fn on_written(&mut self, checksum_block: u32) {
        self.writes -= 1;
        self.completed += 1;
        self.damaged.on_written(checksum_block);
        let resident = self
            .resident
            .get_mut(checksum_block)
            .expect("a block is not evicted while it is written");
        let written = resident.writing.take().expect("it was being written");
        resident.written = written;
        resident.is_stored = true;
        if resident.is_clean() {
            self.dirty.remove(checksum_block);
            for batch in &mut self.batches {
                batch.later.remove(checksum_block);
            }
        }
        self.resident.on_written(checksum_block);
        for batch in &mut self.batches {
            let satisfied = batch
                .left
                .get(&checksum_block)
                .is_some_and(|need| *need <= written);
            if satisfied {
                batch.left.remove(&checksum_block);
            }
        }
    }

    /// Schedules `then` for when the checksums of these extents have been written and, if `durable`, flushed.
    pub(super) fn start_batch(
        &mut self,
        extents: impl Iterator<Item = u32>,
        durable: bool,
        then: AfterWrite,
    ) {
        self.push_batch(RoaringBitmap::new(), durable, then);
        for extent in extents {
            let checksum_block = extent / CHECKSUM_EXTENTS;
            if self.untrusted.contains(extent) && self.resident.get(checksum_block).is_none() {
                self.load(checksum_block);
            }
            self.add_to_batch(self.batches.len() - 1, checksum_block);
        }
    }

    fn push_batch(&mut self, later: RoaringBitmap, durable: bool, then: AfterWrite) {
        self.batches.push(Batch {
            left: BTreeMap::new(),
            later,
            flush: durable.then_some(u64::MAX),
            then,
        });
    }

    /// Makes a batch wait for the current version of a block, unless that has been written.
    fn add_to_batch(&mut self, batch: usize, checksum_block: u32) {
        let left = &mut self.batches[batch].left;
        if let Some(resident) = self.resident.get(checksum_block) {
            if !resident.is_clean() && left.insert(checksum_block, resident.version).is_none() {
                self.wanted.insert(checksum_block);
            }
        } else if self.loading.contains_key(&checksum_block) {
            // Version 0 is enough, because any write of this block happens after it was loaded.
            left.insert(checksum_block, 0);
        }
    }

    /// Queues the next few blocks of each batch that covers the whole cache.
    pub(super) fn continue_batches(&mut self) {
        for batch in 0..self.batches.len() {
            while self.batches[batch].left.len() < CHECKSUM_BATCH_STEP_BLOCKS_MAX
                && let Some(checksum_block) = self.batches[batch].later.min()
            {
                self.batches[batch].later.remove(checksum_block);
                self.add_to_batch(batch, checksum_block);
            }
        }
    }

    /// Returns the version on the device of a cached block, unless it was never stored or is being written.
    pub(super) fn stored_version(&self, checksum_block: u32) -> Option<u64> {
        let resident = self.resident.get(checksum_block)?;
        (resident.is_stored && resident.writing.is_none()).then_some(resident.written)
    }

    /// Durably writes a cached block whose copy on the device is damaged.
    pub(super) fn rewrite(&mut self, checksum_block: u32) {
        self.clock += 1;
        let resident = self.resident.get_mut(checksum_block).expect("cached");
        (resident.version, resident.is_stored) = (self.clock, false);
        self.dirty.insert(checksum_block);
        let extent = std::iter::once(checksum_block * CHECKSUM_EXTENTS);
        self.start_batch(extent, true, AfterWrite::Repaired);
    }

    /// Schedules `then` for when all cached checksums have been written and, if `durable`, flushed.
    pub(super) fn start_batch_of_all(&mut self, durable: bool, then: AfterWrite) {
        let mut blocks = self.dirty.clone();
        blocks.extend(self.loading.keys());
        self.push_batch(blocks, durable, then);
    }

    /// Removes the next completed batch and returns its action.
    pub(super) fn next_done(&mut self) -> Option<AfterWrite> {
        let written = self.batches.iter_mut().filter(|b| b.is_written());
        for covers in written.filter_map(|b| b.flush.as_mut()) {
            *covers = (*covers).min(self.completed);
        }
        let durable = |b: &Batch| b.flush.is_none_or(|covers| covers <= self.flushed);
        let done = |b: &Batch| b.is_written() && durable(b);
        let at = self.batches.iter().position(done)?;
        Some(self.batches.remove(at).then)
    }

    /// Returns whether a device flush must start now, and if so records which checksum writes it covers.
    pub(super) fn start_flush(&mut self) -> bool {
        let waits = |b: &Batch| b.is_written() && b.flush.is_some_and(|c| c > self.flushed);
        let wanted = self.flushing.is_none() && self.batches.iter().any(waits);
        if wanted {
            self.flushing = Some(self.completed);
        }
        wanted
    }

    pub(super) fn on_flushed(&mut self) {
        self.flushed = self.flushing.take().expect("the flush is in flight");
    }

    /// Returns whether no IO, load or batch is in progress.
    pub(super) fn is_idle(&self) -> bool {
        let quiet = self.loading.is_empty() && self.in_flight.is_empty();
        quiet && self.writes == 0 && self.flushing.is_none() && self.batches.is_empty()
    }
}
