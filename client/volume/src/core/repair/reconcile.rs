//! Reconciliation after a crash or a failed write (rules C1 to C6). A block that may differ between members, or may be
//! doubtful on one, is made equal and durable before the host reads it.
//!
//! This file decides when blocks get their vote: at once if a request waits for them, and otherwise in turns with the
//! host. `reconcile/vote.rs` carries out a vote, and `reconcile/source.rs` has its rules.
//!
//! The numbered rules are in `docs/internals/replication-io.md` and `replication-integrity.md`.

mod kept_copies;
mod source;
mod survey;
mod vote;

use super::throttle::{Activity, Throttle};
use crate::core::{FlushFor, Members, Position, Replicator, Step, Timer, TraceEvent};
use crate::limits::{
    GUESS_WAIT_MS, IO_BLOCKS_MAX, UNREADABLE_WAIT_MS, VOTE_WINDOW_BLOCKS, VOTES_MAX,
    VOTES_QUEUED_MAX,
};
use kept_copies::KeptCopies;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Moment};
use slice::recovery::INSPECT_BLOCKS_MAX;
use std::collections::BTreeMap;
use survey::Survey;
use vote::{Stage, Vote};

/// The first interval at which deferred blocks are retried. It doubles with each retry.
const RETRY_MS: u64 = 500;
/// The interval at which they are retried after the wait of rule Q4, while devices may still recover (rule C2).
const DEVICE_RETRY_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(in crate::core) struct Reconcile {
    /// The blocks that wait for a vote.
    todo: BlockSet,
    votes: BTreeMap<u64, Vote>,
    /// The blocks whose vote found too many others waiting for writes (rule C5).
    postponed: BlockSet,
    /// The blocks whose vote needs a store that is missing or cannot read them (rule Q4).
    deferred: BlockSet,
    pub(in crate::core) kept: KeptCopies,
    /// The blocks that have restarted the wait, because several devices fail to read them (rule C2).
    unreadable: BlockSet,
    /// When the last of them was added.
    unreadable_since: Moment,
    deferred_since: Option<Moment>,
    retry_at: Option<Moment>,
    /// The end of a resilver's own wait for the deferred blocks, which begins when its store returns.
    resilver_deadline: Option<Moment>,
    /// When that deadline is discarded. It is set while no store to resilver is open.
    resilver_deadline_expiry: Option<Moment>,
    /// The offline stores that the deferred blocks wait for, and those that have been reported.
    awaited: Members,
    reported: Members,
    /// The undecided blocks of the writes that each member has failed. It is preferred as their source, because it might fail a
    /// write again, and because its copy undoes a write that it had no space for.
    failed: BTreeMap<Position, BlockSet>,
    /// The end of the reconciliation has not been reported yet.
    is_running: bool,
    flushing: bool,
    flushed: bool,
    /// The last number that was given to a vote or to one of its rounds.
    last_number: u64,
    /// The last vote found so little data that the next ones may cover more blocks.
    is_sparse: bool,
    survey: Survey,
    throttle: Throttle,
}

impl Reconcile {
    pub(in crate::core) fn is_empty(&self) -> bool {
        self.todo.is_empty()
            && self.votes.is_empty()
            && self.postponed.is_empty()
            && self.deferred.is_empty()
    }

    /// Returns the number of blocks that remain, without those that only a missing store can still decide.
    pub(in crate::core) fn blocks_left(&self) -> u64 {
        let voting = self.votes.values().map(|v| u64::from(v.range.blocks().0));
        let retried = self.retry_at.map_or(0, |_| self.deferred.len_blocks());
        self.todo.len_blocks() + self.postponed.len_blocks() + voting.sum::<u64>() + retried
    }

    /// Returns whether part of the range is not known to be equal on all members.
    pub(in crate::core) fn touches(&self, range: BlockRange) -> bool {
        self.is_running
            && (self.todo.intersects(range)
                || self.postponed.intersects(range)
                || self.deferred.intersects(range)
                || self.votes.values().any(|vote| vote.range.overlaps(range)))
    }

    /// Returns the blocks that are not known to be equal on all members.
    fn undecided(&self) -> BlockSet {
        let mut blocks = self.todo.clone();
        blocks.merge(&self.postponed);
        blocks.merge(&self.deferred);
        self.votes.values().for_each(|v| blocks.insert(v.range));
        blocks
    }

    /// Like `undecided`, but only within a range.
    pub(in crate::core) fn undecided_in(&self, range: BlockRange) -> BlockSet {
        let mut blocks = BlockSet::new();
        self.votes.values().for_each(|v| blocks.insert(v.range));
        let mut blocks = blocks.take(range);
        for set in [&self.todo, &self.postponed, &self.deferred] {
            set.runs_in(range).for_each(|run| blocks.insert(run));
        }
        blocks
    }

    /// Returns whether nothing needs reconciliation, or it waits only for the locks of writes that may themselves be
    /// waiting for a resilver.
    pub(in crate::core) fn awaits_only_writes(&self) -> bool {
        self.deferred.is_empty() && self.is_idle()
    }

    /// Like `awaits_only_writes`, but blocks may be deferred.
    fn is_idle(&self) -> bool {
        self.todo.is_empty() && self.count(Stage::BehindWrite) == self.votes.len()
    }

    fn count(&self, stage: Stage) -> usize {
        self.votes
            .values()
            .filter(|vote| vote.stage == stage)
            .count()
    }

    pub(in crate::core) fn on_flushed(&mut self, step: &mut Step) {
        (self.flushing, self.flushed) = (false, true);
        step.wake_waiting = true;
    }

    /// Wakes the votes that queued behind a write before it had its generation.
    pub(in crate::core) fn on_write_started(&self, range: BlockRange, step: &mut Step) {
        let mut votes = self.votes.values();
        step.wake_waiting |=
            votes.any(|vote| vote.stage == Stage::Queued && vote.range.overlaps(range));
    }

    /// Records that every member has completed a write, so that its blocks need no vote.
    pub(in crate::core) fn on_overwritten(&mut self, range: BlockRange, step: &mut Step) {
        if self.is_running {
            let was_deferred = self.deferred.intersects(range);
            self.todo.remove(range);
            self.postponed.remove(range);
            self.deferred.remove(range);
            self.unreadable.remove(range);
            self.kept.on_overwritten(range);
            self.forget_failed(range);
            step.wake_waiting |= was_deferred || self.todo.is_empty();
        }
    }

    /// Records the members that have failed a write to blocks that wait for a vote. Those of an earlier write keep their
    /// precedence, because the others may hold that write.
    pub(in crate::core) fn on_write_failed(&mut self, range: BlockRange, failed: Members) {
        let mut blocks = self.undecided_in(range);
        self.failed.values().for_each(|set| blocks.subtract(set));
        for at in failed.iter() {
            self.failed.entry(at).or_default().merge(&blocks);
        }
    }

    fn forget_failed(&mut self, range: BlockRange) {
        self.failed.values_mut().for_each(|set| set.remove(range));
    }

    fn failed_on(&self, block: BlockRange) -> Members {
        let failed = self.failed.iter().filter(|(_, set)| set.intersects(block));
        failed.map(|(at, _)| *at).collect()
    }

    /// Gives the deferred blocks another vote.
    pub(in crate::core) fn retry_deferred(&mut self) {
        self.todo.merge(&std::mem::take(&mut self.deferred));
        (self.retry_at, self.awaited) = (None, Members::EMPTY);
    }

    /// Defers the blocks of a vote. They are retried if that vote began during the wait, even if it has outlasted it.
    fn defer(&mut self, blocks: &BlockSet, began: Moment, now: Moment) {
        if blocks.is_empty() {
            return;
        }
        self.deferred.merge(blocks);
        let since = *self.deferred_since.get_or_insert(now);
        if self.may_wait(began) {
            let retry_at = now.plus_ms(RETRY_MS + now.since_ns(since) / 1_000_000);
            self.retry_at
                .get_or_insert(retry_at.min(since.plus_ms(GUESS_WAIT_MS)));
        } else if let Some(end) = self.device_wait_end(began) {
            self.retry_at
                .get_or_insert(now.plus_ms(DEVICE_RETRY_MS).min(end));
        }
    }

    /// Returns when a copy that a device fails to read may be overwritten, if that time is still to come (rule C2).
    fn device_wait_end(&self, now: Moment) -> Option<Moment> {
        let end = self.unreadable_since.plus_ms(UNREADABLE_WAIT_MS.1);
        (now < end && !self.unreadable.is_empty()).then_some(end)
    }

    /// Returns whether even a block that is needed may still wait for a store.
    fn may_wait(&self, now: Moment) -> bool {
        self.deferred_since
            .is_none_or(|since| now < since.plus_ms(GUESS_WAIT_MS))
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Iterates over the running votes: those that a request waits for, or the others.
    fn running(&self, is_wanted: bool) -> impl Iterator<Item = &Vote> {
        let votes = self.votes.values();
        votes.filter(move |vote| vote.is_running() && vote.is_wanted == is_wanted)
    }

    /// Returns the blocks of the next background vote, if there is room for one.
    fn next_in_background(&self) -> Option<BlockRange> {
        let sizes = self
            .running(false)
            .map(|v| v.range.blocks().0.min(IO_BLOCKS_MAX));
        let has_room = sizes.sum::<u32>() < VOTE_WINDOW_BLOCKS
            && self.running(false).count() < VOTES_MAX
            && self.count(Stage::Queued) < VOTES_QUEUED_MAX;
        let blocks_max = if self.is_sparse {
            INSPECT_BLOCKS_MAX
        } else {
            IO_BLOCKS_MAX
        };
        has_room.then(|| self.todo.first_run(Lba(0), blocks_max))?
    }
}

impl Replicator {
    /// Schedules blocks for reconciliation.
    pub(in crate::core) fn reconcile_blocks(&mut self, blocks: &BlockSet, step: &mut Step) {
        if blocks.is_empty() {
            return;
        }
        self.reconcile.todo.merge(blocks);
        self.reconcile.survey.cancel();
        self.reconcile.is_running = true;
        // A member may hold a block only in its cache. It must be durable before that member is the source.
        self.reconcile.flushed = false;
        if std::mem::take(&mut self.reconcile.flushing) {
            self.flushes.cancel(FlushFor::Reconcile);
        }
        self.reconcile_snapshot_again();
        step.wake_waiting = true;
    }

    /// Schedules a range for reconciliation, because a failed write has left its contents unknown.
    pub(in crate::core) fn reconcile_again(&mut self, range: BlockRange, step: &mut Step) {
        let mut blocks = BlockSet::new();
        blocks.insert(range);
        self.reconcile_blocks(&blocks, step);
    }

    pub(in crate::core) fn advance_reconcile(&mut self, step: &mut Step) {
        if !self.phase.serves() || !self.reconcile.is_running {
            return;
        }
        self.admit_parked(step);
        if self.reconcile.is_empty() {
            return self.finish_reconcile(step);
        }
        if !self.reconcile.flushed {
            if !std::mem::replace(&mut self.reconcile.flushing, true) {
                // This also releases the retained writes, which must not undo the result of a vote (rule L4).
                let over = match self.retains_writes() {
                    true => self.write_set(),
                    false => self.membership.ack_set(),
                };
                self.start_flush(FlushFor::Reconcile, over, true, step);
            }
            return;
        }
        let resilver_waits_until = self.time_resilver_wait();
        let is_overdue = !self.reconcile.may_wait(step.now)
            && self.reconcile.device_wait_end(step.now).is_none()
            && self.are_all_blocks_needed()
            && (self.reconcile.deferred.is_empty() || self.is_blocked_by_deferred());
        if is_overdue || self.reconcile.retry_at.is_some_and(|at| at <= step.now) {
            self.reconcile.retry_deferred();
        }
        if self.reconcile.count(Stage::BehindWrite) < VOTES_QUEUED_MAX / 2 {
            let postponed = std::mem::take(&mut self.reconcile.postponed);
            self.reconcile.todo.merge(&postponed);
        }
        self.report_awaited_stores(step);
        let votes: Vec<u64> = self.reconcile.votes.keys().copied().collect();
        votes.into_iter().for_each(|id| self.advance_vote(id, step));
        for range in self.host.parked_ranges() {
            self.start_wanted_votes(range, step);
        }
        let paused_until = self.start_background_votes(step);
        if let Some(at) = paused_until
            .into_iter()
            .chain(self.reconcile.retry_at)
            .chain(resilver_waits_until)
            .min()
        {
            step.arm(Timer::Reconcile, at);
        }
    }

    /// Returns whether a snapshot or a resilver waits for the end of the reconciliation.
    fn is_reconcile_awaited(&self) -> bool {
        self.snapshots.draining().is_some() || self.has_store_to_resilver()
    }

    fn has_store_to_resilver(&self) -> bool {
        !self.stores_to_resilver().is_empty()
    }

    fn stores_to_resilver(&self) -> Members {
        self.replicas.open(self.out_of_sync())
    }

    /// Returns the members that have crashed, while the votes that need the other members' copies are running.
    pub(in crate::core) fn members_awaiting_votes(&self) -> Members {
        if self.reconcile.is_idle() {
            return Members::EMPTY;
        }
        let usable = self.replicas.usable(self.membership.isr());
        self.replicas
            .filter(usable, |r| r.status().unchecked || r.history.is_compared)
    }

    pub(in crate::core) fn reconcile_allows_resilver(&self) -> bool {
        self.reconcile.is_idle() && !self.is_blocked_by_deferred()
    }

    /// Discards the wait of a resilver whose store has been offline for a full wait. The next store starts a new one.
    fn expire_resilver_wait(&mut self) {
        if self.reconcile.resilver_deadline.is_none() {
            return;
        }
        let has_store = self.has_store_to_resilver();
        let reconcile = &mut self.reconcile;
        let expiry = reconcile.resilver_deadline_expiry.take();
        let expiry = expiry.unwrap_or_else(|| self.now.plus_ms(GUESS_WAIT_MS));
        if expiry <= self.now {
            (reconcile.resilver_deadline, reconcile.reported) = (None, Members::EMPTY);
        } else if !has_store {
            reconcile.resilver_deadline_expiry = Some(expiry);
        }
    }

    /// Starts the wait of a resilver. Returns its end, if that is still to come and blocks are deferred.
    fn time_resilver_wait(&mut self) -> Option<Moment> {
        self.expire_resilver_wait();
        if !self.has_store_to_resilver() {
            return None;
        }
        let deadline = &mut self.reconcile.resilver_deadline;
        let deadline = *deadline.get_or_insert(self.now.plus_ms(GUESS_WAIT_MS));
        (self.now < deadline && !self.reconcile.deferred.is_empty()).then_some(deadline)
    }

    /// Returns whether a snapshot waits, or a resilver has waited long enough to justify a guess (rule Q4).
    fn are_all_blocks_needed(&self) -> bool {
        let deadline = self.reconcile.resilver_deadline;
        self.snapshots.draining().is_some()
            || self.has_store_to_resilver() && deadline.is_some_and(|at| at <= self.now)
    }

    /// Returns when a deferred block will be guessed, if a request, a snapshot or a resilver waits for one.
    fn guess_deadline(&self) -> Option<Moment> {
        let reconcile = &self.reconcile;
        let earliest = reconcile.deferred_since?.plus_ms(GUESS_WAIT_MS);
        let mut parked = self.host.parked_ranges().into_iter();
        if parked.any(|range| reconcile.deferred.intersects(range)) || self.are_all_blocks_needed()
        {
            return Some(earliest);
        }
        let deadline = reconcile.resilver_deadline?.max(earliest);
        self.has_store_to_resilver().then_some(deadline)
    }

    /// Reports each offline store once, as soon as the wait for it delays a request, a snapshot or a resilver.
    fn report_awaited_stores(&mut self, step: &mut Step) {
        let stores = self.reconcile.awaited.minus(self.reconcile.reported);
        if !stores.is_empty()
            && let Some(deadline) = self.guess_deadline().filter(|at| step.now < *at)
        {
            self.reconcile.reported = self.reconcile.reported.or(stores);
            let left_ms = deadline.since_ns(step.now) / 1_000_000;
            for at in stores.and(self.replica_slots()).iter() {
                let store = self.replicas[at].store;
                step.trace(TraceEvent::AwaitsStore { store, left_ms });
            }
        }
    }

    fn start_wanted_votes(&mut self, range: BlockRange, step: &mut Step) {
        let reconcile = &mut self.reconcile;
        reconcile.todo.merge(&reconcile.postponed.take(range));
        let awaits_device =
            self.snapshots.draining().is_some() && reconcile.device_wait_end(step.now).is_some();
        if !reconcile.may_wait(step.now) && !awaits_device {
            reconcile.todo.merge(&reconcile.deferred.take(range));
        }
        while self.reconcile.running(true).count() < VOTES_MAX {
            let Some(run) = self.reconcile.todo.runs_in(range).next() else {
                return;
            };
            self.start_vote(run, true, step);
        }
    }

    /// Starts the votes that no request waits for. Returns when to continue, if it is the host's turn.
    fn start_background_votes(&mut self, step: &mut Step) -> Option<Moment> {
        let has_enough = |set| self.membership.has_enough(set, &self.layout);
        let share = match self.config.resilver_share_percent {
            _ if !self.layout.replica_sets().all(has_enough) => 100,
            share if self.is_reconcile_awaited() => share,
            share => share.div_ceil(2), // no replica is missing meanwhile
        };
        self.reconcile.throttle.set_share(share);
        while self.serves_or_drains() {
            let run = self.reconcile.next_in_background()?;
            if let Some(at) = self.reconcile.throttle.delayed_until(step.now) {
                return Some(at);
            }
            if self.awaits_survey(run, step) {
                return None;
            }
            self.start_vote(run, false, step);
        }
        None
    }

    /// Tells the throttle what is in flight until the next event, and notices the loss of a store to resilver.
    pub(in crate::core) fn observe_votes(&mut self) {
        if self.reconcile.is_running {
            let activity = Activity {
                host: self.is_host_busy(),
                resilver: self.reconcile.running(false).next().is_some(),
            };
            self.reconcile.throttle.observe(self.now, activity);
            self.expire_resilver_wait();
        }
    }

    fn finish_reconcile(&mut self, step: &mut Step) {
        self.flushes.cancel(FlushFor::Reconcile);
        self.reconcile = Reconcile {
            last_number: self.reconcile.last_number,
            ..Reconcile::default()
        };
        step.trace(TraceEvent::Reconciled);
        self.on_last_writes_compared();
        self.marks.note_marks(step);
        step.wake_waiting = true;
    }

    /// Records the blocks that are not yet reconciled as missed by a store that receives no writes.
    pub(in crate::core) fn note_unreconciled(&mut self, at: Position) {
        self.reconcile.failed.remove(&at);
        self.reconcile.kept.forget_store(at);
        if !self.reconcile.is_empty() {
            let missed = &mut self.replicas[at].missed;
            missed.insert_changed(at, self.reconcile.undecided(), &self.layout);
        }
    }
}
