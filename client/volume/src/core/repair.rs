//! Copies blocks between replicas, for resilver, snapshot catch-up, reconciliation after a crash and read repair. Each
//! copy reads one replica and writes to others, under the range lock.
//!
//! `repair/corrupt_blocks.rs` repairs a corrupt block that a read has found. The other modules bring replicas back in
//! sync.
//!
//! If every member has lost a block to failed writes, the target records the block as lost too. Such a block holds up
//! neither the rest of the copy nor the target's join.
//!
//! A copy is sent only to its targets. There it counts as an ordinary write, which is unflushed until a flush of that
//! store covers it.

pub(super) mod catch_up;
mod corrupt_blocks;
mod progress;
pub(super) mod reconcile;
pub(super) mod resilver;
pub(super) mod resume;
mod throttle;

use super::range_lock::Holder;
use super::{
    Command, CopyFor, CopyId, Effect, Fault, Members, Payload, Position, Purpose, Replicator, Step,
    TraceEvent,
};
use crate::limits::{COPIES_BUSY_MAX, S3_COPIES_BUSY_MAX, S3_READS_MAX};
use shardmap::units::{BlockRange, Blocks, Generation, Moment};
use std::collections::BTreeMap;
use throttle::Throttle;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyStage {
    /// Waits until no overlapping write is in flight.
    Locking,
    /// Waits for a usable source.
    Sourcing,
    Reading(Position),
    Writing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// The data is in the copy's buffer.
    Data,
    /// The range is all zeroes, so no data needs to be sent or stored.
    Zeroes,
    /// A single block that every source has lost.
    Lost,
}

#[derive(Debug)]
struct Copy {
    purpose: CopyFor,
    range: BlockRange,
    replicas: Members,
    /// The generation that is read and written.
    generation: Generation,
    stage: CopyStage,
    targets: Members,
    sent: Members,
    done: Members,
    /// The sources whose read has failed.
    tried: Members,
    /// The sources in `tried` that have permanently lost a block of the range.
    lost: Members,
    content: Content,
}

impl Copy {
    /// Returns whether the copy waits for an overlapping write to end.
    fn waits_for_writes(&self) -> bool {
        self.purpose == CopyFor::Resilver && self.stage == CopyStage::Locking
    }
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    all: BTreeMap<CopyId, Copy>,
    next_id: u64,
    /// A progress counter: the copies completed, plus the windows scanned or compared.
    steps: u64,
    /// The number of resilver or catch-up attempts that were aborted since the last lasting progress.
    failed_attempts: u32,
}

impl Copies {
    pub(super) const fn steps(&self) -> u64 {
        self.steps
    }

    pub(super) const fn failed_attempts(&self) -> u32 {
        self.failed_attempts
    }

    fn note_failed_attempt(&mut self) {
        self.failed_attempts = self.failed_attempts.saturating_add(1);
    }

    /// Records lasting progress, which resets the count of failed attempts.
    pub(super) fn note_success(&mut self) {
        self.failed_attempts = 0;
    }

    /// Records that a window was scanned or compared.
    pub(super) fn note_window(&mut self) {
        self.steps += 1;
    }

    fn ids(&self, which: impl Fn(&Copy) -> bool) -> Vec<CopyId> {
        let copies = self.all.iter().filter(|(_, copy)| which(copy));
        copies.map(|(id, _)| *id).collect()
    }

    pub(super) fn count(&self, purpose: CopyFor) -> usize {
        let copies = self.all.values();
        copies.filter(|copy| copy.purpose == purpose).count()
    }

    /// Returns whether any copy waits for an overlapping write to end.
    pub(super) fn wait_for_writes(&self) -> bool {
        self.all.values().any(Copy::waits_for_writes)
    }

    pub(super) fn overlap(&self, range: BlockRange) -> bool {
        self.all.values().any(|copy| copy.range.overlaps(range))
    }

    pub(super) fn repairs_in(&self, generation: Generation) -> bool {
        let repair = |c: &Copy| c.purpose == CopyFor::Repair && c.generation == generation;
        self.all.values().any(repair)
    }

    /// Returns whether the command belongs to a copy that has already ended.
    pub(super) fn has_ended(&self, purpose: Purpose) -> bool {
        matches!(purpose, Purpose::CopyRead(id, _) | Purpose::CopyWrite(id, _) if !self.all.contains_key(&id))
    }

    /// Discards a store's answers, so that its copy writes are sent again.
    pub(super) fn forget_answers(&mut self, at: Position) {
        for copy in self.all.values_mut() {
            copy.sent.remove(at);
            copy.done.remove(at);
        }
    }

    pub(super) fn drop_all(&mut self, step: &mut Step) {
        let copies = std::mem::take(&mut self.all).into_keys();
        copies.for_each(|id| step.push(Effect::DropCopy(id)));
    }
}

impl Replicator {
    /// Starts a copy, which may first have to wait for its lock or a source.
    fn copy(
        &mut self,
        purpose: CopyFor,
        range: BlockRange,
        generation: Generation,
        targets: Members,
        step: &mut Step,
    ) -> CopyId {
        let id = CopyId(self.copies.next_id);
        self.copies.next_id += 1;
        let stage = match purpose {
            CopyFor::Resilver | CopyFor::Repair => CopyStage::Locking,
            CopyFor::Reconcile | CopyFor::CatchUp => CopyStage::Sourcing,
        };
        let copy = Copy {
            purpose,
            range,
            replicas: self.layout.replica_set(range),
            generation,
            stage,
            targets,
            sent: Members::EMPTY,
            done: Members::EMPTY,
            tried: Members::EMPTY,
            lost: Members::EMPTY,
            content: Content::Data,
        };
        self.copies.all.insert(id, copy);
        self.advance_copy(id, step);
        id
    }

    pub(super) fn advance_copies(&mut self, step: &mut Step) {
        let all = self.copies.ids(|_| true).into_iter();
        all.for_each(|id| self.advance_copy(id, step));
    }

    /// Sends the pending commands of a copy, and ends the copy if it is done.
    fn advance_copy(&mut self, id: CopyId, step: &mut Step) {
        let Some(copy) = self.copies.all.get(&id) else {
            return;
        };
        match copy.stage {
            CopyStage::Locking if copy.purpose == CopyFor::Resilver => {
                // Start if no overlapping write is in flight. Otherwise the copy is retried later.
                if self.lock.try_ahead(Holder::Copy(id), copy.range) {
                    self.on_copy_locked(id, step);
                }
            }
            CopyStage::Locking | CopyStage::Reading(_) => {}
            CopyStage::Sourcing => self.read_source(id, step),
            CopyStage::Writing => self.write_targets(id, step),
        }
    }

    fn on_copy_locked(&mut self, id: CopyId, step: &mut Step) {
        let target = self.resilver_mut().target;
        let copy = self.copies.all.get_mut(&id).expect("just locked");
        assert_eq!(copy.stage, CopyStage::Locking);
        copy.stage = CopyStage::Sourcing;
        // Earlier host writes may already have delivered part of the range to the target.
        let (range, dirty) = (copy.range, &self.replicas[target].missed.todo.blocks);
        let run = dirty.first_run(range.start(), range.blocks().0);
        let Some(run) = run.filter(|run| run.start() < range.end()) else {
            return self.end_copy(id, step);
        };
        copy.range = clip(run, range);
        self.advance_copy(id, step);
    }

    fn read_source(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        let source = if copy.purpose == CopyFor::Reconcile && copy.tried.is_empty() {
            self.reconcile_source()
        } else {
            let readable = copy.replicas.and(self.membership.read_set());
            self.replicas.choose_reader(readable, copy.tried, id.0)
        };
        let Some(at) = source.filter(|at| self.replicas[*at].accepts_read(S3_READS_MAX)) else {
            return self.on_no_source(id, step);
        };
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        copy.stage = CopyStage::Reading(at);
        let what = Command::Read {
            range: copy.range,
            into: Payload::Copy(id),
            generation: copy.generation,
        };
        let purpose = Purpose::CopyRead(id, copy.purpose);
        self.replicas.send(at, purpose, what, step);
    }

    pub(super) fn on_copy_read(&mut self, id: CopyId, all_zero: bool, step: &mut Step) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        let CopyStage::Reading(from) = copy.stage else {
            unreachable!("nothing was read")
        };
        copy.stage = CopyStage::Writing;
        if all_zero {
            copy.content = Content::Zeroes;
        }
        if copy.purpose == CopyFor::Reconcile && !copy.tried.is_empty() {
            // The data came from another member than the one it was compared with, so all others must receive it.
            copy.targets = copy.replicas.and(self.membership.ack_set()).without(from);
        }
        self.write_targets(id, step);
    }

    fn write_targets(&mut self, id: CopyId, step: &mut Step) {
        let may_write = self.write_set().or(self.catching_up());
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        let targets = copy.targets.and(may_write);
        if copy.done.covers(targets) {
            return self.copy_done(id, step);
        }
        let (range, generation) = (copy.range, copy.generation);
        let fua = copy.purpose.is_durable();
        let asked = copy.sent.or(copy.done);
        for at in self.replicas.usable(targets).minus(asked).iter() {
            copy.sent.insert(at);
            let what = match copy.content {
                Content::Data => Command::Write {
                    range,
                    from: Payload::Copy(id),
                    fua,
                    generation,
                },
                Content::Zeroes => Command::Zero {
                    range,
                    deallocate: true,
                    fua,
                    generation,
                },
                Content::Lost => Command::MarkLost(range.start(), generation),
            };
            let purpose = Purpose::CopyWrite(id, copy.purpose);
            self.replicas.send(at, purpose, what, step);
        }
    }

    pub(super) fn on_copy_written(&mut self, id: CopyId, at: Position, step: &mut Step) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        copy.sent.remove(at);
        copy.done.insert(at);
        let (range, durable) = (copy.range, copy.purpose.is_durable());
        self.note_written(at, range, durable);
        self.advance_copy(id, step);
    }

    fn copy_done(&mut self, id: CopyId, step: &mut Step) {
        self.copies.steps += 1;
        let copy = &self.copies.all[&id];
        let (range, done) = (copy.range, copy.done);
        if copy.content == Content::Lost {
            for at in done.iter() {
                step.trace(TraceEvent::Lost {
                    store: self.replicas[at].store,
                    lba: range.start(),
                    generation: copy.generation,
                });
            }
        }
        match copy.purpose {
            CopyFor::Resilver => {
                self.copies.note_success();
                self.resilver_copied(range, step);
            }
            CopyFor::CatchUp => self.snapshot_copied(range, step),
            CopyFor::Repair => done.iter().for_each(|at| self.repaired(at, range, step)),
            CopyFor::Reconcile => {}
        }
        self.end_copy(id, step);
    }

    /// Aborts a copy whose read will get no valid answer. Its blocks remain to be copied.
    pub(super) fn abandon_copy(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get(&id);
        if let Some(copy) = copy.filter(|c| matches!(c.stage, CopyStage::Reading(_))) {
            if copy.purpose == CopyFor::Reconcile {
                self.reconcile.compare_later();
            }
            self.end_copy(id, step);
        }
    }

    /// Repeats the read of a copy.
    pub(super) fn read_copy_again(&mut self, id: CopyId, step: &mut Step) {
        if let Some(copy) = self.copies.all.get_mut(&id) {
            copy.stage = CopyStage::Sourcing;
            self.advance_copy(id, step);
        }
    }

    /// Handles a read error on the source by trying another source, if there is one.
    pub(super) fn on_copy_unreadable(
        &mut self,
        id: CopyId,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        copy.tried.insert(at);
        if fault == Fault::Lost {
            copy.lost.insert(at);
        } else if copy.purpose == CopyFor::Reconcile {
            // The digests of an S3 slice may not have revealed that it has lost a block.
            let unreadable = copy.lost.and(self.layout.s3()).with(at);
            unreadable
                .iter()
                .for_each(|at| self.reconcile.exclude_source(at));
            return self.abandon_copy(id, step);
        }
        copy.stage = CopyStage::Sourcing;
        self.advance_copy(id, step);
    }

    /// Handles a copy without a usable source: either the possible sources are offline, or all have failed the read.
    /// The latter can also become true later, when an offline member is removed.
    fn on_no_source(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        let members = copy.replicas.and(self.membership.ack_set());
        let all_lost = !members.is_empty() && copy.lost.covers(members);
        let readable = copy.replicas.and(self.membership.read_set());
        let all_failed = !copy.tried.is_empty() && copy.tried.covers(readable);
        match copy.purpose {
            CopyFor::Repair => self.end_copy(id, step),
            CopyFor::Resilver | CopyFor::CatchUp | CopyFor::Reconcile if all_lost => {
                self.bisect_copy(id, step);
            }
            CopyFor::Resilver if all_failed => self.abort_resilver(step),
            CopyFor::CatchUp if all_failed => self.abort_catch_up(step),
            CopyFor::Resilver | CopyFor::CatchUp | CopyFor::Reconcile => {}
        }
    }

    /// Halves a copy in which every member has lost a block, to find that block by bisection. The other half is copied
    /// later. Once a single block is left, the targets record it as lost too.
    fn bisect_copy(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        let range = copy.range;
        let half = Blocks(range.blocks().0 / 2);
        if let Some(half) = BlockRange::new(range.start(), half) {
            copy.range = half;
            (copy.tried, copy.lost) = (Members::EMPTY, Members::EMPTY);
            if copy.purpose == CopyFor::Reconcile {
                let rest = Blocks(range.blocks().0 - half.blocks().0);
                let rest = BlockRange::new(half.end(), rest).expect("the larger half");
                self.reconcile.requeue(rest, copy.targets);
            }
        } else {
            copy.stage = CopyStage::Writing;
            copy.content = Content::Lost;
            copy.targets = copy.targets.minus(copy.lost);
        }
        self.advance_copy(id, step);
    }

    fn end_copy(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.remove(&id).expect("ends once");
        let locks = match copy.purpose {
            CopyFor::Resilver => copy.stage != CopyStage::Locking,
            CopyFor::Repair => true, // a queued lock must be released too
            CopyFor::Reconcile | CopyFor::CatchUp => false,
        };
        if locks {
            self.lock.release(Holder::Copy(id));
        }
        step.push(Effect::DropCopy(id));
        step.wake_waiting = true;
    }

    fn end_copies(&mut self, which: impl Fn(&Copy) -> bool, step: &mut Step) {
        let ended = self.copies.ids(which).into_iter();
        ended.for_each(|id| self.end_copy(id, step));
    }

    /// Returns how many copies to this store may be in flight while the host is busy. The gateway's read-ahead needs
    /// more of them if an S3 slice is the only source of a shard.
    fn busy_copies_max(&self, target: Position) -> usize {
        let full = self.membership.read_set().minus(self.layout.s3());
        let mut sets = self.layout.replica_sets_with(target);
        if sets.any(|set| set.and(full).is_empty()) {
            S3_COPIES_BUSY_MAX as usize
        } else {
            COPIES_BUSY_MAX
        }
    }

    /// Creates the throttle for copies to an out-of-sync store.
    fn new_throttle(&self, now: Moment) -> Throttle {
        let limit = self.config.resilver_bytes_per_s_max;
        Throttle::new(now, limit, self.layout.map().shape.shard_blocks)
    }

    pub(super) fn end_copies_for(&mut self, purpose: CopyFor, step: &mut Step) {
        self.end_copies(|copy| copy.purpose == purpose, step);
    }
}

/// Returns the part of `run` that lies inside `range`.
fn clip(run: BlockRange, range: BlockRange) -> BlockRange {
    let blocks = run.end().0.min(range.end().0) - run.start().0;
    let blocks = u32::try_from(blocks).expect("inside a copy");
    BlockRange::new(run.start(), Blocks(blocks)).expect("starts inside")
}
