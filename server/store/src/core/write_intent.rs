//! Write-intent bits (`marks`), which record the regions that may differ between replicas.
//!
//! A region's bit is durable before the first data write to the region (rule M1). It is cleared when the client reports
//! that all replicas agree and the region has not been written since (rule M2).
//!
//! Clearing a bit requires a walk through the region's part of the extent map, to find its checksums. A command
//! therefore clears bits in steps of a bounded size, and other commands run while a step waits for the device.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::checksum_cache::AfterWrite;
use super::errors::StoreFault;
use super::format::entry::{Entry, runs_of};
use super::format::page::MARK_REGIONS;
use super::io::{CommandId, Outbox, Response};
use super::journal::Ticket;
use super::pages::PageOf;
use super::slice::Slice;
use super::{Core, Kind, Waiter};
use crate::limits::{UNMARK_MS_MAX, UNMARK_STEP_REGIONS_MAX};
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{
    BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, Nsid, REGION_BLOCKS, WriteTick,
};

impl Slice {
    pub(super) fn enter_region(&mut self, region: u32) {
        self.writes.enter(region, self.tick);
    }

    pub(super) fn leave_region(&mut self, region: u32) {
        self.writes.leave(region);
    }

    /// Returns those of `regions` that are still marked, have no write in flight and were last written before `tick`.
    fn clearable(&self, regions: RoaringBitmap, tick: u64) -> RoaringBitmap {
        self.writes.settled(regions & &self.marks, tick)
    }

    /// Returns the region that a sequential writer is about to enter: the next one, if a write ends in the last extent
    /// of its region. A slice that is still being filled has none, because its copies do not wait for each other.
    fn region_ahead_of(&self, range: BlockRange) -> Option<u32> {
        let next = range.end().0.next_multiple_of(REGION_BLOCKS.into());
        if next - range.end().0 >= u64::from(EXTENT_BLOCKS) || self.incomplete {
            return None;
        }
        let first_block = BlockRange::new(Lba(next), Blocks(1))?;
        let region = first_block.regions().next()?.0;
        let has_page = self.mark_pages.contains_key(&(region / MARK_REGIONS));
        (has_page && self.check_range(first_block, 1).is_ok()).then_some(region)
    }

    /// Returns how many bits one step clears. It is at most half of the volume, so that small volumes, such as those of
    /// the simulator, take several steps just as large ones do.
    fn unmark_step_regions(&self) -> usize {
        let half = self.spec.size_blocks.div_ceil(2 * u64::from(REGION_BLOCKS));
        usize::try_from(half.min(UNMARK_STEP_REGIONS_MAX)).expect("at most the limit")
    }
}

impl Core {
    /// Registers a write to the regions and ensures that their write-intent bits are set. Returns the journal ticket to
    /// wait for, if any. Fails without registering the write if no metadata page is free for the bits.
    pub(super) fn require_marks(
        &mut self,
        nsid: u32,
        regions: &[u32],
    ) -> Result<Option<Ticket>, StoreFault> {
        let wait = if enabled(Mechanism::Mark) {
            self.mark(nsid, regions.iter().copied())?
        } else {
            None
        };
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        regions
            .iter()
            .for_each(|region| slice.enter_region(*region));
        Ok(wait)
    }

    /// Sets the next region's bit while a sequential writer finishes its region, so that its first write there does not
    /// wait for the journal. A spare bit is safe, and is cleared like any other.
    pub(super) fn mark_ahead(&mut self, nsid: u32, range: BlockRange) {
        let ahead = self.slices[&nsid].region_ahead_of(range);
        if let Some(region) = ahead.filter(|_| enabled(Mechanism::Mark)) {
            let marked = self.mark(nsid, std::iter::once(region));
            marked.expect("the bit's metadata page exists");
            // The bit lasts as long as that of the written region (rule M4).
            let slice = self.slices.get_mut(&nsid).expect("admitted");
            slice.writes.record(region, slice.tick);
        }
    }

    /// Sets the write-intent bits of the regions. Returns the journal ticket to wait for if a bit is not durable yet.
    pub(super) fn mark(
        &mut self,
        nsid: u32,
        regions: impl Iterator<Item = u32>,
    ) -> Result<Option<Ticket>, StoreFault> {
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        let mut wait = None;
        let mut fresh = Vec::new();
        for region in regions {
            if slice.marks.contains(region) {
                continue;
            }
            match slice.marking.get(&region) {
                Some(ticket) => wait = wait.max(Some(*ticket)),
                None => fresh.push(region),
            }
        }
        if fresh.is_empty() {
            return Ok(wait);
        }
        for region in &fresh {
            let window = region / MARK_REGIONS;
            if let Some(page) = self.slices[&nsid].mark_pages.get(&window) {
                self.pages.touch(*page);
            } else {
                let page = self.allocate_slice_page(PageOf::Marks(nsid, window))?;
                let slice = self.slices.get_mut(&nsid).expect("admitted");
                slice.mark_pages.insert(window, page);
            }
        }
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        let mut ticket = Ticket(0);
        let head = Generation(slice.generations.head());
        for runs in runs_of(fresh.iter().copied()) {
            ticket = self.journal.append(&Entry::Marked(Nsid(nsid), head, runs));
        }
        slice.marking.extend(fresh.iter().map(|r| (*r, ticket)));
        self.counts.marks += fresh.len() as u64;
        self.wait_for(
            ticket,
            Waiter::Marked {
                nsid,
                regions: fresh,
            },
        );
        Ok(Some(ticket))
    }

    pub(super) fn on_marked(&mut self, nsid: u32, regions: &[u32]) {
        let Some(slice) = self.slices.get_mut(&nsid) else {
            return;
        };
        for region in regions {
            let ticket = slice.marking.remove(region);
            assert!(ticket.is_some_and(|t| self.journal.is_durable(t)));
            slice.marks.insert(*region);
        }
    }

    /// Begins a write or zero, either immediately or when its write-intent bits are durable.
    pub(super) fn begin_after(&mut self, id: CommandId, wait: Option<Ticket>, out: &mut Outbox) {
        match wait {
            Some(ticket) if !self.journal.is_durable(ticket) => {
                self.wait_for(ticket, Waiter::Begin(id));
            }
            Some(_) | None => self.begin(id, out),
        }
    }

    /// Admits a command that clears the bits of regions that were last written more than `idle_ticks` before `tick`. If
    /// more than `keep_max` bits would remain, it also clears the coldest that were last written before `tick`.
    pub(super) fn clear_marks(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        tick: WriteTick,
        idle_ticks: u32,
        keep_max: u32,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid.0];
        let first = slice.session.map_or(self.first_tick, |s| s.first_tick);
        if tick.0 < first || tick.0 > slice.tick {
            return Err(StoreFault::UnknownTick {
                nsid,
                requested: tick,
            });
        }
        let before = tick.0.saturating_sub(idle_ticks.into());
        let keep_max = u64::from(if keep_max == 0 { u32::MAX } else { keep_max });
        let kind = Kind::ClearMarks {
            step: RoaringBitmap::new(),
            rest: slice.writes.select(&slice.marks, before, tick.0, keep_max),
            tick: tick.0,
            deadline: self.now.plus_ms(UNMARK_MS_MAX),
        };
        self.activate(id, nsid.0, kind);
        self.begin_unmark_step(id, out);
        Ok(())
    }

    /// Takes the regions of the next step, and makes their checksums durable. Ends the command if no region is left.
    fn begin_unmark_step(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active[id.0 as usize].as_mut().expect("admitted");
        let slice = &self.slices[&active.nsid];
        let Kind::ClearMarks {
            step, rest, tick, ..
        } = &mut active.kind
        else {
            unreachable!("admitted as such")
        };
        *rest = slice.clearable(std::mem::take(rest), *tick);
        *step = rest.iter().take(slice.unmark_step_regions()).collect();
        *rest -= &*step;
        if step.is_empty() {
            return self.finish_clear_marks(id, out);
        }
        if self.checksum_log.is_active() {
            if !self.wait_for_checksums(Waiter::Unmark(id)) {
                self.unmark_step(id, out);
            }
            return;
        }
        match &mut self.checksums {
            Some(checksums) => {
                let extents = step.iter().flat_map(|region| slice.physical_of(region));
                checksums.start_batch(extents, true, AfterWrite::Unmark(id));
            }
            None => self.unmark_step(id, out),
        }
    }

    /// Clears the bits of the current step, whose checksums are durable. A region that was written in the meantime
    /// keeps its bit.
    pub(super) fn unmark_step(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active[id.0 as usize].as_ref().expect("admitted");
        let Kind::ClearMarks { step, tick, .. } = &active.kind else {
            unreachable!("admitted as such")
        };
        let nsid = Nsid(active.nsid);
        let regions = self.slices[&nsid.0].clearable(step.clone(), *tick);
        let has_discarded = self.discard_unreadable_checksums(nsid.0, |block| {
            u32::try_from(block.lba.0 / u64::from(REGION_BLOCKS)).is_ok_and(|r| regions.contains(r))
        });
        if has_discarded && self.wait_for_checksums(Waiter::Unmark(id)) {
            return;
        }
        let slice = self.slices.get_mut(&nsid.0).expect("admitted");
        self.counts.unmarked += regions.len();
        slice.marks -= &regions;
        slice.written.remove_regions(&regions);
        let mut windows: Vec<u32> = regions.iter().map(|r| r / MARK_REGIONS).collect();
        windows.dedup();
        for window in windows {
            self.pages.touch(slice.mark_pages[&window]);
        }
        let mut ticket = None;
        let head = Generation(slice.generations.head());
        self.end_unchecked_regions(nsid.0, &regions, out);
        self.schedule_drops_in(nsid.0, regions.iter());
        for runs in runs_of(regions) {
            ticket = Some(self.journal.append(&Entry::Unmarked(nsid, head, runs)));
        }
        match ticket {
            Some(ticket) => self.wait_for(ticket, Waiter::Unmarked(id)),
            // A new step must not begin here: the checksum cache has already started its IO for this event, and no
            // further event may follow. The next command clears the rest.
            None => self.finish_clear_marks(id, out),
        }
    }

    /// Begins the next step, unless the command's time is up or a session change, a snapshot or a deletion is waiting
    /// for the command. The response tells the client how many bits remain.
    pub(super) fn continue_clear_marks(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active[id.0 as usize].as_ref().expect("admitted");
        let Kind::ClearMarks { deadline, .. } = active.kind else {
            unreachable!("admitted as such")
        };
        let is_awaited = self.slices[&active.nsid].drain.has_ended(active.interval);
        if is_awaited || self.now >= deadline {
            self.finish_clear_marks(id, out);
        } else {
            self.begin_unmark_step(id, out);
        }
    }

    fn finish_clear_marks(&mut self, id: CommandId, out: &mut Outbox) {
        let nsid = self.active_mut(id).nsid;
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        let mut marked = slice.marks.clone();
        marked.extend(slice.marking.keys());
        slice.writes.retain(&marked);
        self.finish(id, Ok(Response::MarksLeft(marked.len())), out);
    }
}
