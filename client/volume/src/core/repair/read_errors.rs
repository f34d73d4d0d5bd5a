//! Handles the read errors of copies (rule S7). A copy tries the other members, and then narrows its range down
//! to a block that none of them can read.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::unreadable_blocks::{Decision, TargetCopy};
use super::{Content, CopyStage};
use crate::core::{Command, CopyFor, CopyId, Fault, Members, Position, Purpose, Replicator, Step};
use shardmap::units::{BlockRange, Blocks, Generation};
use slice::recovery::{BlockReport, BlockState};

/// Returns whether the target's block is of no use to a member that cannot read its own. If either of them inherits
/// the block from an older generation, recording it as lost in this one takes nothing away from the healer. A member
/// that has lost the checksum accepts no copy that may be outdated, and its guess may be waiting for this resilver to
/// replace an offline store.
fn cannot_heal(target: BlockReport, member: BlockReport) -> bool {
    let has_checksum = member.state == BlockState::Corrupt
        || member.state == BlockState::Unreadable && member.checksum != 0;
    let expects_other =
        has_checksum && target.state.has_digest() && member.checksum != target.checksum;
    expects_other
        || member.state == BlockState::ChecksumLost
        || [target.state, member.state].contains(&BlockState::Unwritten)
}

/// Returns whether reads of a block fail although its disk works.
const fn is_bad(block: BlockReport) -> bool {
    matches!(block.state, BlockState::Corrupt | BlockState::Lost) || block.state.needs_confirm()
}

impl Replicator {
    /// Handles a read error on the source by trying another source, if there is one.
    pub(in crate::core) fn on_copy_unreadable(
        &mut self,
        id: CopyId,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        if copy.is_to_target() && copy.targets.has(at) {
            // Only an inspection tells a corrupt block from an error of the disk.
            let can_ask =
                self.replicas[at].status().tracks_blocks && !copy.reports.contains_key(&at);
            let is_useless = fault == Fault::Lost || fault == Fault::Medium && !can_ask;
            return self.on_target_read(id, !is_useless, step);
        }
        if copy.content == Content::Zeroes {
            return self.copy_as_data(id, step);
        }
        if copy.purpose == CopyFor::Reconcile {
            self.reconcile
                .on_copy_abandoned(copy.range, Some((at, fault)));
            return self.end_copy(id, step);
        }
        copy.tried.insert(at);
        if fault == Fault::Lost {
            copy.lost.insert(at);
        } else if fault == Fault::Medium && !self.layout.s3().has(at) {
            copy.unreadable.insert(at); // the error of an S3 slice may concern its whole bucket
        }
        copy.stage = CopyStage::Sourcing;
        self.advance_copy(id, step);
    }

    /// Handles a copy without a usable source: either the possible sources are offline, or all have failed the read.
    /// The latter can also become true later, when an offline member is removed.
    pub(super) fn on_no_source(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        let members = copy.replicas.and(self.membership.ack_set());
        let all_bad = !members.is_empty() && copy.lost.or(copy.unreadable).covers(members);
        let readable = copy.replicas.and(self.membership.read_set());
        let all_failed = !copy.tried.is_empty() && copy.tried.covers(readable);
        match copy.purpose {
            CopyFor::Repair => self.end_copy(id, step),
            CopyFor::Resilver | CopyFor::CatchUp if all_bad => {
                self.bisect_copy(id, step);
            }
            CopyFor::Resilver | CopyFor::CatchUp if all_failed => {
                // An S3 slice can tell a corrupt block on its disk from a problem with its bucket.
                let unexplained = copy.tried.minus(copy.lost.or(copy.unreadable));
                if !self.inspect_on_next(id, unexplained.and(self.layout.s3()), step) {
                    self.abort_transfer(step);
                }
            }
            CopyFor::Resilver | CopyFor::CatchUp | CopyFor::Reconcile => {}
        }
    }

    fn abort_transfer(&mut self, step: &mut Step) {
        self.abort_resilver(step);
        self.abort_catch_up(step);
    }

    /// Halves a copy in which every member has a bad block, to find that block by bisection. The other half is copied
    /// later.
    fn bisect_copy(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        let range = copy.range;
        let Some(half) = BlockRange::new(range.start(), Blocks(range.blocks().0 / 2)) else {
            return self.on_bad_block(id, step);
        };
        copy.range = half;
        (copy.tried, copy.lost, copy.unreadable, copy.corrupt) = Default::default();
        copy.reports.clear();
        self.advance_copy(id, step);
    }

    /// Handles a block that no member can read. The targets record it as lost, at once if all members have done so.
    fn on_bad_block(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        if copy.unreadable.is_empty() {
            return self.record_as_lost(id, step);
        }
        if self.transfer.unreadable.has_waited(copy.range.start())
            && self.inspect_on_next(id, copy.unreadable, step)
        {
            return;
        }
        let copy = &self.copies.all[&id];
        let may_have_it = copy.targets.iter().any(|at| {
            let target = &self.replicas[at];
            let is_unknown = target.missed.is_from_bits
                || target.missed.maybe_kept.intersects(copy.range)
                || target.predates_restore(self.membership.seq());
            is_unknown && !target.status().incomplete
        });
        let target = match may_have_it {
            true => TargetCopy::Unknown,
            false => TargetCopy::Useless,
        };
        self.retry_or_record(id, target, step);
    }

    /// Continues with a bad block once it is known whether the target has data there. Such data may be stale or the
    /// last good copy, which only the checksums can tell.
    pub(super) fn on_target_read(&mut self, id: CopyId, has_data: bool, step: &mut Step) {
        if has_data {
            self.inspect_bad_block(id, step);
        } else {
            self.retry_or_record(id, TargetCopy::Useless, step);
        }
    }

    /// Asks the target about the block. The transfer continues only if its data cannot heal any member.
    fn inspect_bad_block(&mut self, id: CopyId, step: &mut Step) {
        let copy = &self.copies.all[&id];
        if self.inspect_on_next(id, copy.targets, step) {
            return;
        }
        let copy = &self.copies.all[&id];
        let report_of = |at| copy.reports.get(&at).copied().flatten();
        let target = copy.targets.iter().next().and_then(report_of);
        let mut pairs = copy.unreadable.iter().map(|at| target.zip(report_of(at)));
        if pairs.all(|pair| pair.is_some_and(|(target, member)| cannot_heal(target, member)))
            || target.is_some_and(is_bad)
        {
            self.retry_or_record(id, TargetCopy::Useless, step);
        } else if target.is_some_and(|it| it.state == BlockState::Unreadable) {
            self.retry_or_record(id, TargetCopy::Unreadable, step);
        } else {
            self.abort_for_bad_block(step);
        }
    }

    /// Aborts the transfer because the data may still exist. The next attempt gives the servers a new wait to heal it.
    fn abort_for_bad_block(&mut self, step: &mut Step) {
        self.transfer.unreadable = Default::default();
        self.abort_transfer(step);
    }

    /// Inspects the range on one of these stores. Returns false if all that can answer have been asked.
    fn inspect_on_next(&mut self, id: CopyId, stores: Members, step: &mut Step) -> bool {
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        let is_due = |at: &Position| {
            self.replicas[*at].status().tracks_blocks && !copy.reports.contains_key(at)
        };
        let Some(at) = self.replicas.usable(stores).iter().find(is_due) else {
            return false;
        };
        copy.reports.insert(at, None);
        let generation = copy.generation;
        self.inspect_on(id, at, generation, step);
        true
    }

    fn inspect_on(&mut self, id: CopyId, at: Position, generation: Generation, step: &mut Step) {
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        (copy.stage, copy.inspected) = (CopyStage::Reading(at), generation);
        let what = Command::Inspect(copy.range, generation);
        self.replicas
            .send(at, Purpose::CopyRead(id, copy.purpose), what, step);
    }

    /// Handles a store's reports. A member that inherits a block is asked about its snapshots, newest first.
    pub(in crate::core) fn on_bad_block_inspected(
        &mut self,
        id: CopyId,
        at: Position,
        reports: &[BlockReport],
        step: &mut Step,
    ) {
        let Some(copy) = self.copies.all.get_mut(&id) else {
            return;
        };
        if copy.inspected == copy.generation {
            copy.reports.insert(at, reports.first().copied());
        }
        if copy.targets.has(at) {
            return self.inspect_bad_block(id, step);
        }
        let has = |state| reports.iter().any(|it| it.state == state);
        let replica = &self.replicas[at];
        if has(BlockState::Corrupt) || has(BlockState::ChecksumLost) {
            copy.unreadable.insert(at);
            copy.corrupt.insert(at);
        } else if has(BlockState::Unwritten)
            && let Some((&older, _)) = replica
                .generations
                .snapshots
                .range(..copy.inspected)
                .next_back()
            && older > replica.status().offloaded
        {
            return self.inspect_on(id, at, older, step);
        }
        copy.stage = CopyStage::Sourcing;
        self.advance_copy(id, step);
    }

    fn retry_or_record(&mut self, id: CopyId, target: TargetCopy, step: &mut Step) {
        let (copy, unreadable) = (&self.copies.all[&id], &mut self.transfer.unreadable);
        let is_corrupt = copy.corrupt.covers(copy.unreadable);
        match unreadable.on_failed(step.now, copy.range.start(), target, is_corrupt) {
            Decision::RetryLater => {
                self.copies.steps += 1; // the wait is bounded, so it counts as progress
                self.report_progress(step);
                self.end_copy(id, step);
            }
            Decision::ReadTarget => match self.replicas.usable(copy.targets).iter().next() {
                Some(target) => self.read_copy_from(id, target, step),
                None => self.abort_transfer(step),
            },
            Decision::RecordAsLost => self.record_as_lost(id, step),
            Decision::Abort => self.abort_for_bad_block(step),
        }
    }

    fn record_as_lost(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get_mut(&id).expect("just seen");
        copy.stage = CopyStage::Writing;
        copy.content = Content::Lost;
        copy.targets = copy.targets.minus(copy.lost);
        self.advance_copy(id, step);
    }
}
