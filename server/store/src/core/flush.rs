//! Executes flush commands. Each *flush run* flushes the device, and then journals the changes to the extent map whose
//! data is now durable. A run with only a few first writes journals them with their data instead, and then flushes
//! the device, which saves one durable step (see `journaled_data.rs`).
//!
//! Only one run is active at a time, and later flush commands wait together for the next one. A flush that arrives
//! after the device flush was submitted joins the active run only if no write has completed in between.

use super::checksum_cache::Span;
use super::format::NO_EXTENT;
use super::format::block_data::BlockData;
use super::format::entry::{Entry, ExtentChange};
use super::io::{CommandId, Effect, IoKind, Outbox, Response};
use super::reclaim::Destination;
use super::{Core, Phase, Waiter};
use crate::limits::CHANGES_UNFLUSHED_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{EXTENT_BLOCKS, Generation, Lba, Nsid};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Slice, extent of the volume, and generation.
pub(super) type ExtentKey = (u32, u64, u32);

/// What changed in an extent since its last journal entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Change {
    pub(super) physical: u32,
    pub(super) present: u16,
    /// The blocks that were zeroed, even if they are present again. Replay skips the present blocks if the page has a
    /// later extent, and must still undo what older entries have mapped.
    pub(super) zero: u16,
}

impl Change {
    pub(super) fn add(&mut self, physical: u32, present: u16, zero: u16) {
        assert!(present & zero == 0 && (present == 0 || physical != NO_EXTENT));
        self.physical = physical;
        self.present = (self.present & !zero) | present;
        self.zero |= zero;
        assert!(
            physical != NO_EXTENT || self.present == 0,
            "present blocks lost their extent"
        );
    }
}

type Changes = BTreeMap<ExtentKey, Change>;

#[derive(Debug)]
struct Run {
    waiters: Vec<CommandId>,
    changes: Changes,
    freed: Vec<(u32, Destination)>,
    /// The number of writes that had completed when the run began.
    covers: u64,
    /// The end of the checksum log when the run began, or zero if the run leaves writes in the device's cache.
    checksums: u64,
    /// The failed-block list's clock when the run began. Repairs up to that time are durable when the run ends.
    repaired: u64,
}

/// The state of flush processing.
#[derive(Debug, Default)]
pub(super) struct Flusher {
    /// Map changes whose data may not be durable yet.
    open: Changes,
    /// Extents that these changes free.
    pub(super) freed: Vec<(u32, Destination)>,
    /// The number of completed device writes that needed a flush to become durable.
    completed: u64,
    /// How many of those writes a flush has covered.
    flushed: u64,
    run: Option<Run>,
    /// The number of runs that have ended.
    runs: u64,
    waiting: Vec<CommandId>,
    wanted: bool,
    /// A failed block was repaired since the last run began.
    repaired: bool,
}

impl Flusher {
    /// Records a completed write whose data may still be in the device's cache.
    pub(super) const fn note_write(&mut self) {
        self.completed += 1;
    }

    /// Records that a failed block was overwritten or unmapped.
    pub(super) const fn note_repaired(&mut self) {
        self.repaired = true;
    }

    /// Requests a flush run although no command is waiting for one.
    pub(super) const fn want(&mut self) {
        self.wanted = true;
    }

    /// Returns the number of the next run to begin, which covers all changes that were recorded so far.
    pub(super) fn next_run(&self) -> u64 {
        self.runs + u64::from(self.run.is_some())
    }

    pub(super) const fn has_ended(&self, run: u64) -> bool {
        run < self.runs
    }

    /// Records a change of the extent map. The data of the `present` blocks has already been written.
    pub(super) fn record(&mut self, key: ExtentKey, physical: u32, present: u16, zero: u16) {
        let change = self.open.entry(key).or_default();
        change.add(physical, present, zero);
    }

    /// Returns whether the extent has a map change that is not yet durable in the journal.
    pub(super) fn is_pending(&self, nsid: u32, extent: u64) -> bool {
        self.are_pending(nsid, extent..=extent)
    }

    /// Like `is_pending`, but for one cell.
    pub(super) fn is_changing(&self, key: ExtentKey) -> bool {
        let in_run = self
            .run
            .as_ref()
            .is_some_and(|r| r.changes.contains_key(&key));
        in_run || self.open.contains_key(&key)
    }

    /// Returns whether any of these extents, in any generation, has a map change that is not yet durable.
    pub(super) fn are_pending(&self, nsid: u32, extents: RangeInclusive<u64>) -> bool {
        let keys = (nsid, *extents.start(), 0)..=(nsid, *extents.end(), u32::MAX);
        let some = |changes: &Changes| changes.range(keys.clone()).next().is_some();
        some(&self.open) || self.run.as_ref().is_some_and(|r| some(&r.changes))
    }

    /// Returns the run that makes the pending changes of these extents durable, and requests it if it has not begun.
    /// The deletion of another slice cannot leave that run without work.
    pub(super) fn want_extents(&mut self, nsid: u32, extents: RangeInclusive<u64>) -> Option<u64> {
        let keys = (nsid, *extents.start(), 0)..=(nsid, *extents.end(), u32::MAX);
        if self.open.range(keys).next().is_some() {
            self.want();
            return Some(self.next_run());
        }
        self.are_pending(nsid, extents).then_some(self.runs)
    }

    /// Like `are_pending`, but only for the generations up to `upto`.
    pub(super) fn are_pending_upto(
        &self,
        nsid: u32,
        extents: RangeInclusive<u64>,
        upto: u32,
    ) -> bool {
        let keys = (nsid, *extents.start(), 0)..=(nsid, *extents.end(), u32::MAX);
        let some = |changes: &Changes| changes.range(keys.clone()).any(|((.., g), _)| *g <= upto);
        some(&self.open) || self.run.as_ref().is_some_and(|r| some(&r.changes))
    }

    /// Returns whether any extent of a generation has a map change that is not yet durable.
    pub(super) fn is_pending_in(&self, nsid: u32, generation: u32) -> bool {
        let keys = (nsid, 0, 0)..=(nsid, u64::MAX, u32::MAX);
        let some = |changes: &Changes| {
            changes
                .range(keys.clone())
                .any(|((.., g), _)| *g == generation)
        };
        some(&self.open) || self.run.as_ref().is_some_and(|r| some(&r.changes))
    }

    /// Returns whether a block was zeroed, in any generation, by a change that a power cut could still undo.
    pub(super) fn has_zeroed(&self, nsid: u32, lba: Lba) -> bool {
        let (extent, block) = (
            lba.0 / u64::from(EXTENT_BLOCKS),
            lba.0 % u64::from(EXTENT_BLOCKS),
        );
        let keys = (nsid, extent, 0)..=(nsid, extent, u32::MAX);
        let zeroed = |changes: &Changes| {
            let mut changes = changes.range(keys.clone());
            changes.any(|(_, change)| (change.zero & !change.present) >> block & 1 == 1)
        };
        zeroed(&self.open) || self.run.as_ref().is_some_and(|r| zeroed(&r.changes))
    }

    /// Iterates over the extents that changes free which are not durable yet.
    pub(super) fn freed_extents(&self) -> impl Iterator<Item = u32> + '_ {
        let running = self.run.iter().flat_map(|run| &run.freed);
        running.chain(&self.freed).map(|(extent, _)| *extent)
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.open.len() >= 4 * CHANGES_UNFLUSHED_MAX
    }

    /// Returns whether all completed writes and map changes are durable.
    pub(super) fn is_settled(&self) -> bool {
        self.run.is_none() && !self.has_work()
    }

    fn has_work(&self) -> bool {
        let changed = !self.open.is_empty() || !self.freed.is_empty();
        self.completed > self.flushed || changed || self.repaired
    }

    /// Returns whether there is work that the current run does not cover.
    pub(super) fn has_new_work(&self) -> bool {
        let covered = self.run.as_ref().map_or(self.flushed, |run| run.covers);
        self.completed > covered || !self.open.is_empty() || !self.freed.is_empty() || self.repaired
    }

    /// Requests a run for such work. Returns whether the request is new.
    pub(super) fn want_new_work(&mut self) -> bool {
        self.has_new_work() && !std::mem::replace(&mut self.wanted, true)
    }

    /// Returns the run after which all completed writes and map changes are durable, unless they already are.
    pub(super) fn covering_run(&self) -> Option<u64> {
        match self.has_new_work() {
            true => Some(self.next_run()),
            false => self.run.as_ref().map(|_| self.runs),
        }
    }

    /// Returns whether the current run makes the data of the checksum changes before `end` durable.
    pub(super) fn covers_checksums(&self, end: u64) -> bool {
        self.run.as_ref().is_some_and(|run| run.checksums >= end)
    }

    fn wants_run(&self) -> bool {
        !self.waiting.is_empty()
            || self.wanted && self.has_work()
            || self.open.len() >= CHANGES_UNFLUSHED_MAX
    }

    /// Discards the pending changes of a deleted slice, which no longer need to be journaled.
    pub(super) fn forget_slice(&mut self, nsid: u32) {
        self.open.retain(|(n, ..), _| *n != nsid);
        if let Some(run) = &mut self.run {
            run.changes.retain(|(n, ..), _| *n != nsid);
        }
    }
}

impl Core {
    /// Returns whether the store assumes that completed writes may be lost without a device flush.
    pub const fn has_volatile_cache(&self) -> bool {
        self.config.volatile_cache
    }

    /// Starts flushing a device whose write cache was enabled while the store was in service. The first flush is sent
    /// at once, because the cache may hold writes that the store has reported as durable.
    pub(super) const fn on_cache_enabled(&mut self) {
        if matches!(self.phase, Phase::Serving) && !self.config.volatile_cache {
            self.config.volatile_cache = true;
            self.flusher.note_write();
            self.flusher.want();
        }
    }

    /// Completes a command once all writes that have completed so far are durable.
    pub(super) fn join_flush(&mut self, id: CommandId, out: &mut Outbox) {
        let flusher = &mut self.flusher;
        let nothing_new = flusher.open.is_empty() && flusher.freed.is_empty() && !flusher.repaired;
        let has_work = flusher.has_work();
        match &mut flusher.run {
            Some(run) if nothing_new && run.covers == flusher.completed => run.waiters.push(id),
            None if !has_work => self.finish(id, Ok(Response::Done), out),
            Some(_) | None => flusher.waiting.push(id),
        }
    }

    pub(super) fn start_flush_run(&mut self, out: &mut Outbox) {
        let flusher = &mut self.flusher;
        if flusher.run.is_some() || !flusher.wants_run() {
            return;
        }
        (flusher.wanted, flusher.repaired) = (false, false);
        let run = Run {
            waiters: std::mem::take(&mut flusher.waiting),
            changes: std::mem::take(&mut flusher.open),
            freed: std::mem::take(&mut flusher.freed),
            covers: flusher.completed,
            checksums: if flusher.completed > flusher.flushed || !self.config.volatile_cache {
                self.checksum_log.end()
            } else {
                0
            },
            repaired: self.failed.now(),
        };
        let needs_flush = flusher.completed > flusher.flushed && enabled(Mechanism::DeviceFlush);
        let data = self.take_data_of(&run).filter(|_| needs_flush);
        self.journaled_data.discard_copies();
        self.flusher.run = Some(run);
        if let Some(data) = data {
            self.commit_with_data(data);
        } else if needs_flush {
            self.flush_device(out);
        } else {
            self.flusher.flushed = self.flusher.completed;
            self.commit_run(out);
            // The run may now wait only for a shorter failed-block list. No IO is in flight whose end would write it.
            self.start_list(out);
        }
    }

    /// Returns the data of all blocks that a run maps, if its record can hold them and that saves a command time.
    fn take_data_of(&mut self, run: &Run) -> Option<Vec<BlockData>> {
        // While another record is in flight, a separate flush overlaps with it.
        let is_journal_free = self.journal.is_idle() && !self.journal.is_filling();
        if !is_journal_free || run.waiters.is_empty() || run.changes.is_empty() {
            return None;
        }
        let mut data = Vec::new();
        for change in run.changes.values() {
            if change.present == 0 || change.zero != 0 {
                return None;
            }
            let first = Span::of_extent(change.physical).first;
            for index in (0..EXTENT_BLOCKS).filter(|index| change.present >> index & 1 == 1) {
                data.push(self.take_block_data(first + u64::from(index))?);
            }
        }
        Some(data)
    }

    /// Journals the run's map changes with their data. The run's device flush follows the write of that record.
    fn commit_with_data(&mut self, data: Vec<BlockData>) {
        self.append_checksums();
        let run = self.flusher.run.as_ref().expect("running");
        let map = entries_of(&run.changes).collect();
        let ticket = self.append_with_data(data, map);
        self.wait_for(ticket, Waiter::Flushed);
        self.pump_again = true;
    }

    pub(super) fn flush_device(&mut self, out: &mut Outbox) {
        self.counts.flushes += 1;
        let io = self.ios.start(IoKind::Flush);
        out.push(Effect::Flush { io });
    }

    pub(super) fn on_flushed(&mut self, out: &mut Outbox) {
        if matches!(self.phase, Phase::Poisoned(_)) {
            return;
        }
        let run = self.flusher.run.as_ref().expect("the flush is in flight");
        self.flusher.flushed = run.covers;
        self.advance.on_change();
        if self.journal.awaits_flush() {
            self.checksum_log.cover(run.checksums);
            self.on_journal_part(out);
        } else {
            self.commit_run(out);
        }
    }

    /// Journals the run's map changes, now that their data is durable.
    fn commit_run(&mut self, out: &mut Outbox) {
        let run = self.flusher.run.as_ref().expect("running");
        self.checksum_log.cover(run.checksums);
        if !run.changes.is_empty() {
            self.append_checksums();
        }
        let run = self.flusher.run.as_ref().expect("running");
        for entry in entries_of(&run.changes) {
            self.journal.append(&entry);
        }
        // Also wait for entries that were appended elsewhere: an extent freed with its slice needs the slice's entry.
        match self.journal.newest_pending() {
            Some(ticket) if !run.changes.is_empty() || !run.freed.is_empty() => {
                self.wait_for(ticket, Waiter::Flushed);
            }
            Some(_) | None => self.finish_flush_run(out),
        }
    }

    /// Ends the run once its journal entries are durable, unless repaired blocks must first be removed from the
    /// failed-block list.
    pub(super) fn finish_flush_run(&mut self, out: &mut Outbox) {
        let run = self.flusher.run.as_ref().expect("running");
        if !self.failed.unlist_durable(run.repaired) {
            self.end_flush_run(out);
        }
    }

    pub(super) fn end_flush_run(&mut self, out: &mut Outbox) {
        let run = self.flusher.run.take().expect("running");
        self.flusher.runs += 1;
        for id in run.waiters {
            self.finish(id, Ok(Response::Done), out);
        }
        for destination in [Destination::Device, Destination::Pool] {
            let freed = run.freed.iter().filter(|(_, to)| *to == destination);
            let freed: Vec<u32> = freed.map(|(extent, _)| *extent).collect();
            self.quarantine(freed.into(), destination, out);
        }
        self.merge.ready = true;
        self.retry_parked(out);
    }
}

/// Converts map changes into journal entries. Consecutive extents that were entirely zeroed share one entry.
fn entries_of(changes: &Changes) -> impl Iterator<Item = Entry> + '_ {
    let mut rest = changes.iter().peekable();
    std::iter::from_fn(move || {
        let ((nsid, extent, generation), change) = rest.next()?;
        let whole = |c: &Change| c.physical == NO_EXTENT && c.zero == u16::MAX;
        if !whole(change) {
            return Some(Entry::Extent(ExtentChange {
                nsid: *nsid,
                generation: *generation,
                extent: *extent,
                physical: change.physical,
                present: change.present,
                zero: change.zero,
            }));
        }
        let mut count = 1u32;
        while rest
            .next_if(|((n, e, g), c)| {
                (n, g) == (nsid, generation) && *e == extent + u64::from(count) && whole(c)
            })
            .is_some()
        {
            count += 1;
        }
        Some(Entry::ZeroRun {
            nsid: Nsid(*nsid),
            generation: Generation(*generation),
            extent: *extent,
            count,
        })
    })
}
