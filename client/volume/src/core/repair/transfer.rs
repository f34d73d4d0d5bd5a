//! Starts the copies and comparisons of a resilver or snapshot catch-up, as far as the throttle and the window allow.

use super::changed_blocks::ChangedQuery;
use super::copy_window::{CopyWindow, InFlight};
use super::failed_copy::FailedCopy;
use super::progress::Meter;
use super::throttle::{Activity, Throttle};
use super::unreadable_blocks::UnreadableBlocks;
use crate::core::missed_blocks::Todo;
use crate::core::{CopyFor, CopyId, Intent, Members, Position, Replicator, Step, Timer};
use crate::limits::{LAST_COPY_SHARE_PERCENT, S3_COPIES_BUSY_MAX, S3_COPIES_MAX};
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Lba, Moment, REGION_BLOCKS, ReplicaId};
use std::collections::BTreeMap;

/// The state of one attempt of a resilver or catch-up. Only one runs at a time.
#[derive(Debug, Default)]
pub(in crate::core) struct Transfer {
    pub(super) throttle: Throttle,
    pub(super) window: CopyWindow,
    target: Option<ReplicaId>,
    /// The target's waits for unreadable blocks.
    pub(super) unreadable: UnreadableBlocks,
    /// The waits of earlier targets, for their next attempts.
    suspended: BTreeMap<ReplicaId, UnreadableBlocks>,
    /// The last write that a target has failed. It outlives the attempt.
    failed: Option<FailedCopy>,
    pub(super) meter: Meter,
    pub(super) changed: Option<ChangedQuery>,
    /// The end of the copy that was started last.
    cursor: Lba,
}

impl Transfer {
    /// Begins a new attempt.
    pub(super) fn restart(&mut self, target: ReplicaId, now: Moment, limit_bytes_per_s: u64) {
        let mut last = std::mem::take(self);
        last.suspended
            .extend(last.target.map(|it| (it, last.unreadable)));
        last.suspended.retain(|_, waits| {
            waits.forget_overdue(now);
            !waits.is_empty()
        });
        *self = Self {
            target: Some(target),
            unreadable: last.suspended.remove(&target).unwrap_or_default(),
            suspended: last.suspended,
            failed: last.failed,
            throttle: Throttle::new(now, limit_bytes_per_s),
            meter: Meter::new(now),
            ..Self::default()
        };
    }

    pub(in crate::core) fn on_overwritten(&mut self, range: BlockRange, generation: Generation) {
        if self.unreadable.is_empty() && self.suspended.is_empty() {
            return;
        }
        for waits in self.suspended.values_mut().chain([&mut self.unreadable]) {
            waits.on_overwritten(range, generation);
        }
    }

    /// Starts from the first block again, for another snapshot.
    pub(super) fn rewind(&mut self, snapshot: Generation) {
        self.cursor = Lba(0);
        self.unreadable.begin(snapshot, false);
    }
}

impl Replicator {
    /// Returns whether a resilver or catch-up is running.
    pub fn is_resilvering(&self) -> bool {
        (self.resilver.is_some() || self.catch_up.is_some()) && self.phase.serves()
    }

    /// Returns the blocks that the target of the resilver or catch-up still needs.
    pub(super) fn todo(&self) -> &Todo {
        match (&self.resilver, &self.catch_up) {
            (Some(resilver), _) => &self.replicas[resilver.target].missed.todo,
            (None, catch_up) => &catch_up.as_ref().expect("one is running").todo,
        }
    }

    pub(super) fn todo_mut(&mut self) -> &mut Todo {
        match (&self.resilver, &mut self.catch_up) {
            (Some(resilver), _) => &mut self.replicas[resilver.target].missed.todo,
            (None, catch_up) => &mut catch_up.as_mut().expect("one is running").todo,
        }
    }

    /// Tells the throttle what is in flight until the next event.
    pub(in crate::core) fn observe_activity(&mut self) {
        if self.is_resilvering() {
            let activity = Activity {
                host: self.is_host_busy(),
                resilver: self.copies.to_target().next().is_some()
                    || self.digest_check.is_running(),
            };
            self.transfer.throttle.observe(self.now, activity);
        }
    }

    /// Keeps copies and comparisons in flight. Returns true once the target has all blocks of the generation.
    pub(super) fn transfer_more(
        &mut self,
        purpose: CopyFor,
        target: Position,
        generation: Generation,
        step: &mut Step,
    ) -> bool {
        self.advance_copies(step);
        let (share, s3_copies) = self.allowance(target);
        self.transfer.throttle.set_share(share);
        let host = InFlight::of(self.host.ranges());
        // A copy that finds no readable source ends the attempt.
        while self.is_resilvering() && self.replicas[target].is_usable() {
            let copies = InFlight::of(self.copies.to_target());
            let has_room = match s3_copies {
                Some(max) => copies.count < max as usize,
                None => self.transfer.window.has_room(copies, host, self.resilvers),
            };
            if self.todo().is_empty() || !has_room {
                break;
            }
            if let Some(at) = self.transfer.throttle.delayed_until(step.now) {
                step.arm(Timer::Resilver, at);
                break;
            }
            if let Some(range) = self.take_next_run(target, copies) {
                self.copy(purpose, range, generation, None, Members::one(target), step);
                continue;
            }
            let next = self.next_comparison();
            if !next.is_some_and(|range| self.compare_range(range, target, generation, step)) {
                if let Some(at) = self.transfer.unreadable.next_retry(step.now) {
                    step.arm(Timer::Resilver, at);
                }
                break;
            }
        }
        let is_done =
            self.is_resilvering() && self.todo().is_empty() && self.copies.count(purpose) == 0;
        self.transfer
            .failed
            .take_if(|failed| is_done && failed.target == target);
        is_done
    }

    /// Records a copy that its target could not write, for the next attempt.
    pub(in crate::core) fn on_copy_unwritable(&mut self, id: CopyId, at: Position) {
        if let Some(copy) = self.copies.all.get(&id).filter(|it| it.is_to_target()) {
            self.transfer.failed = Some(FailedCopy::new(at, copy.next_write().0));
        }
    }

    /// Returns the next run that is not being copied, and charges it. It lies in one shard. Data waits until all
    /// discards are applied.
    fn take_next_run(&mut self, target: Position, copies: InFlight) -> Option<BlockRange> {
        let todo = self.todo();
        let has_discards = !todo.discarded.is_empty();
        let data_run = |from| {
            let run = self
                .transfer
                .unreadable
                .first_run(self.now, &todo.blocks, from);
            run.filter(|run| !self.awaits_comparison(run.start()))
        };
        let failed = self.transfer.failed;
        let failed = failed.filter(|it| it.target == target && it.delays(&todo.blocks));
        let first_run = |from| match failed {
            _ if has_discards => todo.discarded.first_run(from, REGION_BLOCKS),
            Some(failed) => failed.first_run(from, data_run),
            None => data_run(from),
        };
        let cursor = self.transfer.cursor;
        // A second copy of a block would still be in flight, and could fail, after the block has left `todo`.
        let is_free = |run: &BlockRange| !self.copies.to_target().any(|copy| copy.overlaps(*run));
        let is_skipped = |run: BlockRange| run.start() < cursor && is_free(&run);
        let must_rewind = self.transfers_in_order() && first_run(Lba(0)).is_some_and(is_skipped);
        let from = if must_rewind { Lba(0) } else { cursor };
        let run = std::iter::successors(first_run(from), |run| first_run(run.end())).find(is_free);
        let run = match run {
            None if copies.count == 0 => first_run(Lba(0)),
            run => run,
        }?;
        let shard_blocks = self.layout.map().shape.shard_blocks;
        let run = run.split_at_multiples(shard_blocks).next()?;
        self.transfer.cursor = run.end();
        let bytes = if has_discards {
            BLOCK_BYTES.into()
        } else {
            run.len_bytes()
        };
        self.charge_transfer(bytes);
        Some(run)
    }

    /// Charges bytes against the speed limit. The volumes that a storaged resilvers share one limit.
    pub(super) fn charge_transfer(&mut self, bytes: u64) {
        let sharing = match self.config.intent {
            Intent::Repair => self.resilvers as u64,
            Intent::Use | Intent::Rewrite(_) => 1,
        };
        self.transfer.throttle.charge(self.now, bytes * sharing);
    }

    /// Returns the share of the time that a transfer to this store may use, in percent. If an S3 slice is the only source
    /// of a shard, also returns how many of its reads the copies get, which replaces the window.
    fn allowance(&self, target: Position) -> (u8, Option<u32>) {
        let full = self.membership.read_set().minus(self.layout.s3());
        let sets = || self.layout.replica_sets_with(target);
        let host_waits = sets().any(|set| !self.membership.has_enough(set, &self.layout));
        let share = self.config.resilver_share_percent;
        match sets().map(|set| set.and(full).count()).min() {
            Some(0) if self.is_host_busy() => (100, Some(S3_COPIES_BUSY_MAX)),
            Some(0) => (100, Some(S3_COPIES_MAX)),
            _ if host_waits => (100, None),
            Some(1) => (share.saturating_add(LAST_COPY_SHARE_PERCENT), None),
            _ => (share, None),
        }
    }
}
