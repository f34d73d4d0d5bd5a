//! Write-intent bits (`marks`), which record the regions that may differ between replicas.
//!
//! A region's bit is durable before the first data write to the region (rule M1). It is cleared when the client reports
//! that all replicas agree and the region has not been written since (rule M2).
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::errors::StoreFault;
use super::format::entry::{Entry, runs_of};
use super::format::page::MARK_REGIONS;
use super::io::{CommandId, Outbox};
use super::journal::Ticket;
use super::pages::PageOf;
use super::slice::Slice;
use super::{Core, Waiter};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Generation, Nsid};
use std::collections::btree_map;

impl Slice {
    pub(super) fn enter_region(&mut self, region: u32) {
        let activity = self.regions.entry(region).or_default();
        activity.last_tick = self.tick;
        activity.in_flight += 1;
    }

    pub(super) fn leave_region(&mut self, region: u32) {
        let activity = self.regions.get_mut(&region).expect("noted at admission");
        activity.in_flight -= 1;
    }

    /// Returns whether the region's write-intent bit may be cleared: no write is in flight, and the last one was before
    /// tick `before`.
    fn is_settled(&self, region: u32, before: u64) -> bool {
        self.regions
            .get(&region)
            .is_none_or(|n| n.in_flight == 0 && (n.last_tick < before || !enabled(Mechanism::Tick)))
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
            match slice.mark_pages.entry(window) {
                btree_map::Entry::Occupied(page) => self.pages.touch(*page.get()),
                btree_map::Entry::Vacant(entry) => {
                    let page = self.pages.allocate(PageOf::Marks(nsid, window));
                    let pages = self.pages.count();
                    entry.insert(page.ok_or(StoreFault::NoPages { pages })?);
                }
            }
        }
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

    /// Returns the regions whose write-intent bits may be cleared: those last written before `before`, with no write in
    /// flight. If more than `keep_max` bits would remain, adds the coldest regions that were last written before
    /// `tick`.
    pub(super) fn settled_regions(
        &self,
        nsid: u32,
        before: u64,
        tick: u64,
        keep_max: u32,
    ) -> Vec<u32> {
        let slice = &self.slices[&nsid];
        let (mut settled, hot): (Vec<u32>, Vec<u32>) = slice
            .marks
            .iter()
            .partition(|r| slice.is_settled(*r, before));
        let excess = hot.len().saturating_sub(keep_max as usize);
        if excess > 0 {
            let mut older: Vec<(u64, u32)> = hot
                .into_iter()
                .filter(|r| slice.is_settled(*r, tick))
                .map(|r| (slice.regions.get(&r).map_or(0, |n| n.last_tick), r))
                .collect();
            older.sort_unstable();
            settled.extend(older.into_iter().take(excess).map(|(_, region)| region));
            settled.sort_unstable();
        }
        settled
    }

    /// Clears the write-intent bits of the `settled` regions (ascending) that are still marked and have not been
    /// written since `tick`. Returns the journal ticket to wait for and the number of bits that remain.
    pub(super) fn unmark(
        &mut self,
        nsid: u32,
        mut settled: Vec<u32>,
        tick: u64,
    ) -> (Option<Ticket>, u64) {
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        settled.retain(|r| slice.marks.contains(*r) && slice.is_settled(*r, tick));
        self.counts.unmarked += settled.len() as u64;
        for region in &settled {
            slice.marks.remove(*region);
            slice.regions.remove(region);
        }
        // Also drop the entries of regions that never got a write-intent bit here, such as after a zero that changed
        // nothing.
        slice.regions.retain(|r, n| {
            n.in_flight > 0 || slice.marks.contains(*r) || slice.marking.contains_key(r)
        });
        let mut windows: Vec<u32> = settled.iter().map(|r| r / MARK_REGIONS).collect();
        windows.dedup();
        for window in windows {
            self.pages.touch(slice.mark_pages[&window]);
        }
        let left = slice.marks.len() + slice.marking.len() as u64;
        let mut ticket = None;
        let head = Generation(slice.generations.head());
        for runs in runs_of(settled) {
            ticket = Some(
                self.journal
                    .append(&Entry::Unmarked(Nsid(nsid), head, runs)),
            );
        }
        (ticket, left)
    }
}
