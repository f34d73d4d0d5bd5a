//! Copies blocks between replicas, for resilver, snapshot catch-up, reconciliation after a crash and read repair. Each
//! copy reads one replica and writes to others, under the range lock.
//!
//! `repair/corrupt_blocks.rs` repairs a corrupt block that a read has found. The other modules bring replicas back in
//! sync.
//!
//! If no member can read a block, the target records it as lost. Such a block holds up neither the rest of the copy nor
//! the target's join. Extents that hold only zeroes are zeroed instead of written, so they take no space.
//!
//! A copy is sent only to its targets. There it counts as an ordinary write, which is unflushed until a flush of that
//! store covers it.

pub(super) mod catch_up;
mod changed_blocks;
pub(super) mod compare;
mod copy_window;
mod corrupt_blocks;
mod discards;
mod failed_copy;
mod progress;
mod read_errors;
pub(super) mod reconcile;
pub(super) mod resilver;
mod resilver_record;
mod resume_point;
mod throttle;
pub(super) mod transfer;
mod unreadable_blocks;

use super::range_lock::Holder;
use super::{
    Command, CopyFor, CopyId, Effect, Members, Payload, Position, Purpose, Replicator, Step,
    TraceEvent,
};
use crate::limits::S3_READS_MAX;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Generation, Moment};
use slice::recovery::BlockReport;
use std::collections::BTreeMap;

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
    /// The data is in the copy's buffer. Each bit stands for a block of the range that is all zeroes.
    Data { zero_blocks: u32 },
    /// Discarded blocks. The source's extent map is read instead of its data.
    Zeroes,
    /// A single block that no source can read.
    Lost,
}

#[derive(Debug)]
struct Copy {
    purpose: CopyFor,
    /// The blocks that remain to be written.
    range: BlockRange,
    began: Moment,
    /// The store to read. With `None`, any member will do, except that a vote then records the block as lost.
    source: Option<Position>,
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
    /// The sources in `tried` that have a corrupt or unreadable block in the range.
    unreadable: Members,
    /// The stores that were asked about a range that no member can read, and their answers.
    reports: BTreeMap<Position, Option<BlockReport>>,
    /// The generation of the last inspection. It is an older one if the store inherits the block.
    inspected: Generation,
    /// The sources in `unreadable` whose disk has answered, with data that is corrupt or has lost its checksum.
    corrupt: Members,
    content: Content,
}

impl Copy {
    /// Returns the blocks of the next write, and whether they are all zeroes. The write ends before the first extent of
    /// the other kind.
    fn next_write(&self) -> (BlockRange, bool) {
        let Content::Data { zero_blocks } = self.content else {
            return (self.range, self.content == Content::Zeroes);
        };
        let start = self.range.start();
        let is_zero = |part: &BlockRange| {
            (zero_blocks >> (part.start().0 - start.0)).trailing_ones() >= part.blocks().0
        };
        let mut parts = self.range.split_at_multiples(EXTENT_BLOCKS).peekable();
        let zeroes = parts.peek().is_some_and(is_zero);
        let same = parts.take_while(|part| is_zero(part) == zeroes);
        let blocks = Blocks(same.map(|part| part.blocks().0).sum());
        (BlockRange::new(start, blocks).expect("never empty"), zeroes)
    }

    /// Continues behind a completed write. Returns false if that was the last one.
    fn skip(&mut self, written: BlockRange) -> bool {
        let left = Blocks(self.range.blocks().0 - written.blocks().0);
        let rest = BlockRange::new(written.end(), left);
        let (Some(rest), Content::Data { zero_blocks }) = (rest, &mut self.content) else {
            return false;
        };
        *zero_blocks >>= written.blocks().0;
        (self.range, self.sent, self.done) = (rest, Members::EMPTY, Members::EMPTY);
        true
    }

    /// Returns whether the copy belongs to a resilver or catch-up.
    const fn is_to_target(&self) -> bool {
        matches!(self.purpose, CopyFor::Resilver | CopyFor::CatchUp)
    }

    /// Returns whether only a store's answer can advance the copy.
    fn awaits_answer(&self) -> bool {
        matches!(self.stage, CopyStage::Reading(_)) || self.is_to_target() && !self.sent.is_empty()
    }

    /// Returns whether the copy has neither data to deliver nor a command in flight.
    fn is_idle(&self) -> bool {
        self.stage == CopyStage::Sourcing || self.content == Content::Lost && self.sent.is_empty()
    }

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

    /// Returns the ranges that the resilver or catch-up is copying.
    fn to_target(&self) -> impl Iterator<Item = BlockRange> {
        let copies = self.all.values().filter(|copy| copy.is_to_target());
        copies.map(|copy| copy.range)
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
        source: Option<Position>,
        targets: Members,
        step: &mut Step,
    ) -> CopyId {
        let id = CopyId(self.copies.next_id);
        self.copies.next_id += 1;
        let data = match purpose {
            CopyFor::Resilver | CopyFor::CatchUp if self.todo().discarded.intersects(range) => {
                Content::Zeroes
            }
            CopyFor::Resilver | CopyFor::CatchUp | CopyFor::Reconcile | CopyFor::Repair => {
                Content::Data { zero_blocks: 0 }
            }
        };
        let (stage, content) = match purpose {
            CopyFor::Resilver | CopyFor::Repair => (CopyStage::Locking, data),
            CopyFor::Reconcile if source.is_none() => (CopyStage::Writing, Content::Lost),
            CopyFor::Reconcile | CopyFor::CatchUp => (CopyStage::Sourcing, data),
        };
        let copy = Copy {
            purpose,
            range,
            began: step.now,
            source,
            replicas: self.layout.replica_set(range),
            generation,
            stage,
            targets,
            sent: Members::EMPTY,
            done: Members::EMPTY,
            tried: Members::EMPTY,
            lost: Members::EMPTY,
            unreadable: Members::EMPTY,
            reports: BTreeMap::new(),
            inspected: generation,
            corrupt: Members::EMPTY,
            content,
        };
        self.copies.all.insert(id, copy);
        self.advance_copy(id, step);
        id
    }

    pub(super) fn advance_copies(&mut self, step: &mut Step) {
        let all = self.copies.ids(|copy| !copy.awaits_answer()).into_iter();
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
        let source = if copy.source.is_some() {
            copy.source.filter(|at| self.replicas[*at].is_usable())
        } else {
            let readable = copy.replicas.and(self.membership.read_set());
            self.replicas.choose_reader(readable, copy.tried, id.0)
        };
        let Some(at) = source.filter(|at| self.replicas[*at].accepts_read(S3_READS_MAX)) else {
            return self.on_no_source(id, step);
        };
        if copy.content == Content::Zeroes {
            return self.check_zeroes(id, at, step);
        }
        self.read_copy_from(id, at, step);
    }

    fn read_copy_from(&mut self, id: CopyId, at: Position, step: &mut Step) {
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

    pub(super) fn on_copy_read(&mut self, id: CopyId, zero_blocks: u32, step: &mut Step) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        let CopyStage::Reading(from) = copy.stage else {
            unreachable!("nothing was read")
        };
        if copy.is_to_target() && copy.targets.has(from) {
            return self.on_target_read(id, zero_blocks & 1 == 0, step);
        }
        copy.stage = CopyStage::Writing;
        copy.content = Content::Data { zero_blocks };
        if copy.is_to_target() {
            let has_data = zero_blocks.trailing_ones() < copy.range.blocks().0;
            self.transfer.unreadable.on_read(copy.range, has_data);
        } else if copy.targets.is_empty() {
            self.reconcile
                .on_zeroes_found(copy.range, from, zero_blocks);
        }
        self.write_targets(id, step);
    }

    fn write_targets(&mut self, id: CopyId, step: &mut Step) {
        let may_write = self.write_set().or(self.catching_up());
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        let targets = copy.targets.and(may_write);
        if copy.done.covers(targets) {
            return self.on_all_written(id, step);
        }
        let ((range, zeroes), generation) = (copy.next_write(), copy.generation);
        let fua = copy.purpose.is_durable();
        let asked = copy.sent.or(copy.done);
        for at in self.replicas.usable(targets).minus(asked).iter() {
            copy.sent.insert(at);
            let what = match copy.content {
                Content::Data { .. } if !zeroes => Command::Write {
                    range,
                    from: Payload::Copy(id),
                    fua,
                    generation,
                },
                Content::Data { .. } | Content::Zeroes => Command::Zero {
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
        let ((range, _), durable) = (copy.next_write(), copy.purpose.is_durable());
        self.note_written(at, range, durable, step);
        self.advance_copy(id, step);
    }

    /// Handles a member that has no space for a copy of a vote. The vote is repeated, and then prefers that member's
    /// copy (rule Y3). A member that only cannot record a block as lost stays too, because its resilver would stop at
    /// the same block (rule C2).
    pub(super) fn on_vote_target_full(&mut self, id: CopyId, at: Position, step: &mut Step) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        if copy.content == Content::Lost {
            self.reconcile.on_lost_refused(copy.range, at);
        } else if !self.reconcile.on_copy_refused(copy.next_write().0, at) {
            return self.fail_store(at, step);
        }
        copy.sent.remove(at);
        copy.targets.remove(at);
        self.advance_copy(id, step);
    }

    /// Returns whether a vote reads this store because it has no space for the copy of another.
    pub(super) fn is_undoing_from(&self, id: CopyId, at: Position) -> bool {
        self.copies.all.get(&id).is_some_and(|copy| {
            copy.purpose == CopyFor::Reconcile
                && (self.is_full(at) || self.reconcile.has_refused(copy.range, at))
        })
    }

    fn on_all_written(&mut self, id: CopyId, step: &mut Step) {
        self.copies.steps += 1;
        let copy = &self.copies.all[&id];
        let ((range, zeroes), done) = (copy.next_write(), copy.done);
        if copy.is_to_target() && copy.content != Content::Zeroes {
            self.transfer.meter.blocks_moved += u64::from(range.blocks().0);
            if !zeroes {
                let took_ns = step.now.since_ns(copy.began);
                self.transfer.window.on_copied(range, took_ns);
                self.transfer.throttle.on_copied(step.now);
            }
        }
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
        if self.copies.all.get_mut(&id).expect("just seen").skip(range) {
            self.write_targets(id, step);
        } else {
            self.end_copy(id, step);
        }
    }

    /// Aborts a copy whose read will get no valid answer. Its blocks remain to be copied.
    pub(super) fn abandon_copy(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get(&id);
        if let Some(copy) = copy.filter(|c| matches!(c.stage, CopyStage::Reading(_))) {
            if copy.purpose == CopyFor::Reconcile {
                self.reconcile.on_copy_abandoned(copy.range, None);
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
