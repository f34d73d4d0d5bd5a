//! Handles a store that has restarted without its cache (rules L2 and L6). If the client has retained what a member
//! may have lost, it sends that again. Otherwise the member is suspect.
//!
//! The resend is the last step in opening a session. It therefore precedes every read, write, flush and Settle on that
//! store, and any removal or takeover that relies on it. The store has accepted the client's epoch by then.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::{Replica, Session};
use crate::core::retained_writes::Resending;
use crate::core::{Fault, Position, Purpose, Replicator, Step, TraceEvent};
use crate::limits::{RESEND_FAILURES_MAX, RESENDS_MAX};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{Generation, Incarnation};
use std::collections::VecDeque;

impl Replica {
    /// Returns the blocks that the store may have lost in a restart. They no longer count as unflushed.
    fn take_lost(&mut self) -> BlockSet {
        let mut lost = self.flushes.take_lost();
        if self.status.tracks_blocks && !self.flushes.has_inherited() {
            lost.intersect(&self.unsettled.at_restart); // settled writes are durable (rule P2)
        }
        if let Some(resending) = &self.resending {
            lost.merge(&resending.lost);
        }
        lost
    }

    /// Leaves the lost blocks of a member to its resilver. Returns the incarnation that had them.
    pub(in crate::core) fn cancel_resend(&mut self) -> Option<Incarnation> {
        let resending = self.resending.take()?;
        self.missed.on_cache_lost(&resending.lost);
        Some(resending.was)
    }

    fn suspect_of_loss(&mut self, was: Incarnation, step: &mut Step) {
        self.mark_suspect();
        step.trace(TraceEvent::Suspect {
            store: self.store,
            was,
            now: self.incarnation.unwrap_or_default(),
        });
    }
}

impl Replicator {
    /// Handles a store that had the incarnation `was` in its last session, and has another one now.
    pub(super) fn on_store_restarted(&mut self, at: Position, was: Incarnation, step: &mut Step) {
        let in_sync = self.membership.may_be_member(at);
        let suspected = in_sync && enabled(Mechanism::Incarnation);
        let is_retained =
            self.retains_writes() && self.phase.serves() && self.membership.isr().has(at);
        self.host.forget_failures(at);
        let replica = &mut self.replicas[at];
        replica.unsettled.on_restart();
        replica.history.on_restart();
        let lost = replica.take_lost();
        let earlier = replica.resending.take();
        if suspected && (replica.inherited || !lost.is_empty()) {
            if is_retained && !replica.suspect && !replica.flushes.has_inherited() {
                replica.flushes.restore(&lost);
                replica.resending = Some(Resending {
                    lost,
                    was: earlier.as_ref().map_or(was, |it| it.was),
                    failures: earlier.map_or(0, |it| it.failures),
                    queue: VecDeque::new(),
                    round: (Generation::default(), false),
                    in_flight: 0,
                    blocks: 0,
                });
                return;
            }
            replica.suspect_of_loss(was, step);
        }
        if suspected || !in_sync && enabled(Mechanism::RecopyLostWrites) {
            replica.missed.on_cache_lost(&lost);
        }
        if let Some(former) = &mut replica.former_member {
            former.on_cache_lost(&lost);
        }
    }

    /// Sends a member what it has lost, if anything. The session is ready after that.
    pub(super) fn resend_lost_writes(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        // A blank or reverted store lacks more than its cache.
        let lacks_more = replica.suspect
            || replica.status.incomplete
            || !self.snapshots.are_consistent(&replica.generations);
        if lacks_more && let Some(was) = replica.cancel_resend() {
            replica.suspect_of_loss(was, step);
        }
        let Some(resending) = &mut replica.resending else {
            return self.session_ready(at, step);
        };
        if enabled(Mechanism::Resend) {
            resending.queue = self.retained.resends(&resending.lost);
        }
        (resending.in_flight, resending.blocks) = (0, 0);
        replica.session = Session::Resending;
        self.advance_resend(at, step);
    }

    fn resending_mut(&mut self, at: Position) -> &mut Resending {
        let resending = self.replicas[at].resending.as_mut();
        resending.expect("the session ends before the resend is cancelled")
    }

    fn advance_resend(&mut self, at: Position, step: &mut Step) {
        while let resending = self.resending_mut(at)
            && let Some(&next) = resending.queue.front()
            && resending.in_flight < RESENDS_MAX
            && (resending.in_flight == 0 || resending.round == next.round)
        {
            resending.queue.pop_front();
            if let Some(what) = self.retained.command(next) {
                let resending = self.resending_mut(at);
                resending.round = next.round;
                resending.in_flight += 1;
                resending.blocks += u64::from(next.range.blocks().0);
                self.marks.note_write(next.range, step);
                self.replicas.send(at, Purpose::Resend, what, step);
            }
        }
        let replica = &mut self.replicas[at];
        if let Some(done) = replica.resending.take_if(|it| it.in_flight == 0) {
            if replica.status.tracks_blocks {
                replica.unsettled.current.merge(&done.lost); // the next crash can lose them again
            }
            let (store, blocks) = (replica.store, done.blocks);
            step.trace(TraceEvent::Resent { store, blocks });
            self.session_ready(at, step);
        }
    }

    pub(in crate::core) fn on_resent(&mut self, at: Position, step: &mut Step) {
        self.resending_mut(at).in_flight -= 1;
        self.advance_resend(at, step);
    }

    /// Ends the session of a member that has failed a resend. It is removed if the volume has another replica.
    /// Otherwise the next session tries again: without a limit while the store lacks space or waits for a bucket.
    pub(in crate::core) fn on_resend_fault(&mut self, at: Position, fault: Fault, step: &mut Step) {
        let resending = self.resending_mut(at);
        resending.failures += u32::from(!matches!(fault, Fault::NoSpace | Fault::NotRestoredYet));
        let is_last_attempt = resending.failures >= RESEND_FAILURES_MAX;
        let replica = &mut self.replicas[at];
        let store = replica.store;
        step.trace(TraceEvent::ResendFailed { store, fault });
        if is_last_attempt && let Some(was) = replica.cancel_resend() {
            replica.suspect_of_loss(was, step);
        }
        self.fail_store(at, step);
    }
}
