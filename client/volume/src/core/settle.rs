//! Settles writes (rules P2 and P3), which limits the recovery from a crash to the last two seconds of them.
//!
//! A write is settled on a store by the second Settle after it has completed there. An idle volume therefore has no
//! timer. No request waits for a Settle.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::replicas::Replica;
use super::unsettled::SETTLE_ROUNDS;
use super::{Command, Members, Phase, Position, Purpose, Replicator, Step, Timer};
use crate::limits::SETTLE_PERIOD_MS;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::BlockRange;
use std::mem::take;

impl Replicator {
    /// Records a write that a store has completed.
    pub(super) fn note_unsettled(&mut self, at: Position, range: BlockRange, step: &mut Step) {
        let replica = &mut self.replicas[at];
        if replica.status().tracks_blocks {
            replica.unsettled.current.insert(range);
            replica.unsettled.rounds_left = SETTLE_ROUNDS;
            if replica.history.on_change() {
                self.arm_history(step);
            }
            self.arm_settle(step);
        }
    }

    /// Handles the status of a slice at the start of a session. If its store has crashed, the blocks that it may doubt
    /// are reconciled or resilvered.
    pub(super) fn recover_unsettled(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let status = *replica.status();
        let unsettled = &mut replica.unsettled;
        unsettled.barrier = self.host.last_start();
        let has_work = status.unchecked || status.mark_count > 0 || !unsettled.current.is_empty();
        unsettled.rounds_left = if has_work { SETTLE_ROUNDS } else { 0 };
        let mut blocks = take(&mut unsettled.at_restart);
        let uncovered = take(&mut replica.history.at_restart);
        let is_trusted = self.membership.ack_set().has(at) && !replica.is_suspect();
        // A revert to an image of the last seconds looks like a crash, even like one without marked regions (rule Z3).
        let compares = replica.history.advances
            && !status.incomplete
            && (!is_trusted || self.has_intact_peers(at));
        let replica = &mut self.replicas[at];
        if compares && is_trusted {
            blocks.merge(&uncovered);
            if !blocks.is_empty() {
                replica.distrust_last_writes();
            }
        }
        if !(status.unchecked || compares) || !enabled(Mechanism::UnsettledBlocks) {
            return;
        }
        if is_trusted {
            self.reconcile_blocks(&blocks, step);
        } else if enabled(Mechanism::RecopyLostWrites) {
            replica.missed.insert_doubtful(at, blocks, &self.layout);
            if compares {
                replica.missed.insert_uncovered(uncovered);
            }
        }
    }

    /// Returns whether each shard has another member that has not crashed. Without one, a vote on a settled block could
    /// turn its corruption into a guess.
    pub(super) fn has_intact_peers(&self, at: Position) -> bool {
        let is_intact = |r: &Replica| r.is_usable() && !r.status().unchecked;
        let peers = self
            .replicas
            .filter(self.membership.isr().without(at), is_intact);
        self.layout.uncovered_replica_set(peers).is_none()
    }

    /// Settles every member again after a join, so that they can forget what the store had missed.
    pub(super) fn settle_after_join(&mut self) {
        for at in self.membership.isr().iter() {
            self.replicas[at].unsettled.rounds_left = SETTLE_ROUNDS;
        }
    }

    fn members_to_settle(&self) -> Members {
        let is_last = self.phase == Phase::Detaching && self.detach.is_settling();
        if !(self.serves_or_drains() || is_last) || !self.reconcile.is_empty() {
            return Members::EMPTY;
        }
        let is_due =
            |r: &Replica| r.is_usable() && r.status().tracks_blocks && r.unsettled.rounds_left > 0;
        self.replicas.filter(self.membership.isr(), is_due)
    }

    fn arm_settle(&mut self, step: &mut Step) {
        if !self.is_settle_armed && !self.members_to_settle().is_empty() {
            self.is_settle_armed = true;
            step.arm(Timer::Settle, step.now.plus_ms(SETTLE_PERIOD_MS));
        }
    }

    /// Settles an unchecked member without delay, because it heals nothing until then.
    pub(super) fn advance_settle(&mut self, step: &mut Step) {
        let due = self.members_to_settle();
        self.send_settles(self.replicas.filter(due, |r| r.status().unchecked), step);
        if self.is_resilvering() {
            for at in self.replicas.usable(self.membership.isr()).iter() {
                if self.replicas[at].status().unchecked && self.has_rewritten_doubtful(at) {
                    self.send_settle(at, step);
                }
            }
        }
    }

    /// Returns whether outstanding writes have replaced all blocks that a member may doubt. They may be waiting for a
    /// resilver, and the resilver for the member to heal a block. The first Settle of a session settles no write, so it
    /// need not wait for them.
    fn has_rewritten_doubtful(&self, at: Position) -> bool {
        self.reconcile.awaits_only_writes() && self.host.are_all_completed_on(at)
    }

    pub(super) fn on_settle_timer(&mut self, step: &mut Step) {
        self.is_settle_armed = false;
        self.send_settles(self.members_to_settle(), step);
    }

    /// Sends the Settles that are due without waiting for the timer. Returns whether any Settle is in flight.
    pub(super) fn settle_now(&mut self, step: &mut Step) -> bool {
        self.send_settles(self.members_to_settle(), step);
        let is_busy = |r: &Replica| r.is_usable() && r.unsettled.settling.is_some();
        let busy = self.replicas.filter(self.membership.isr(), is_busy);
        !busy.is_empty()
    }

    fn send_settles(&mut self, members: Members, step: &mut Step) {
        for at in members.iter() {
            let barrier = self.replicas[at].unsettled.barrier;
            if !self.host.has_writes_up_to(barrier) || !enabled(Mechanism::SettleDrain) {
                self.send_settle(at, step);
            }
        }
        self.arm_settle(step);
    }

    fn send_settle(&mut self, at: Position, step: &mut Step) {
        let all_in_sync = self.may_clear_marks();
        let unsettled = &mut self.replicas[at].unsettled;
        if unsettled.settling.is_none() {
            unsettled.settling = Some(take(&mut unsettled.previous));
            unsettled.previous = take(&mut unsettled.current);
            unsettled.rounds_left -= 1;
            let what = Command::Settle { all_in_sync };
            self.replicas.send(at, Purpose::Settle, what, step);
        }
    }

    pub(super) fn on_settled(&mut self, at: Position, step: &mut Step) {
        step.wake_waiting |= self.detach.is_settling();
        let replica = &mut self.replicas[at];
        let settled = replica.unsettled.settling.take().unwrap_or_default();
        replica.history.on_settled(&settled);
        replica.unsettled.barrier = self.host.last_start();
        replica.end_unchecked();
        self.arm_history(step);
    }
}
