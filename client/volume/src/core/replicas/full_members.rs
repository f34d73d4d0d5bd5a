//! Tracks the members that refuse writes for lack of space (rules Y1 to Y4). Such a store is full, not broken: it stays
//! in sync, and receives each write before the other members, so that a refused write changes no replica.
//!
//! The numbered rules are in `docs/internals/replication-space.md`.

use super::{Eviction, Refusals, Replica, Replicas};
use crate::core::{Members, Position, Replicator, Step, Timer, TraceEvent};
use slice::StoreSpace;

/// How often the members are asked for their space while one of them is full.
const PROBE_MS: u64 = 1_000;
/// A store stays full for this long after a refusal, whatever it reports. Release 0.3 always reports ample space, and
/// a large preallocation can be refused by a store that has space for a write.
const RECENT_MS: u64 = 2_000;

impl Replicas {
    /// Returns those of the `due` stores that get a write now. Full stores get it one by one, beginning with the one
    /// that refused last, and the other stores follow together. `sent` are the stores that have yet to answer it.
    pub(in crate::core) fn next_to_write(&self, due: Members, sent: Members) -> Members {
        if self.full.is_empty() {
            return due;
        }
        if !sent.and(self.full).is_empty() {
            return Members::EMPTY;
        }
        let full = due.and(self.full).iter();
        let next = full.max_by_key(|at| self[*at].refusals.map(|it| it.last));
        next.map_or(due, Members::one)
    }

    /// Forgets the refusals of a store that has space again or is no longer a member.
    pub(in crate::core) fn forget_refusals(&mut self, at: Position) {
        self[at].refusals = None;
        self.full.remove(at);
    }
}

impl Replicator {
    /// Returns whether this member has refused a write, and has not had space since.
    pub fn is_full(&self, at: Position) -> bool {
        self.replicas.full.and(self.membership.isr()).has(at)
    }

    /// Handles a member that has refused a write of the host for lack of space.
    pub(in crate::core) fn on_write_refused(&mut self, at: Position, step: &mut Step) {
        let is_first = self.replicas.full.is_empty();
        self.replicas.full.insert(at);
        let replica = &mut self.replicas[at];
        let (store, last) = (replica.store, step.now);
        let first = replica.refusals.map(|it| it.first).unwrap_or_else(|| {
            step.trace(TraceEvent::Full { store });
            last
        });
        replica.refusals = Some(Refusals { first, last });
        if is_first {
            step.arm(Timer::Space, step.now.plus_ms(PROBE_MS));
        }
        step.wake_waiting = true;
    }

    pub(in crate::core) fn on_space_timer(&mut self, step: &mut Step) {
        let members = self.membership.ack_set();
        for at in self.replicas.full.minus(members).iter() {
            self.replicas.forget_refusals(at); // its join has failed
        }
        if self.replicas.full.is_empty() || !self.is_serving() {
            return;
        }
        let answering = self.replicas.filter(members, |r| r.pinged <= r.answered);
        self.replicas
            .ping(answering, self.replicas.next_command(), step);
        step.arm(Timer::Space, step.now.plus_ms(PROBE_MS));
    }

    /// Handles the space that a store has reported in its answer to a ping.
    pub(super) fn on_space_reported(&mut self, at: Position, space: StoreSpace, step: &mut Step) {
        let replica = &mut self.replicas[at];
        replica.status.space = space;
        let has_ended = |it: Refusals| step.now >= it.last.plus_ms(RECENT_MS);
        if space != StoreSpace::Full && replica.refusals.is_some_and(has_ended) {
            let store = replica.store;
            self.replicas.forget_refusals(at);
            step.trace(TraceEvent::NoLongerFull { store });
        }
    }

    /// Returns whether a full member is removed, so that the writes which it has refused can succeed. An S3 slice gets
    /// no grace period, because its space returns only with the next backup.
    pub(super) fn is_removable_for_space(&self, at: Position) -> bool {
        let replica = &self.replicas[at];
        let grace_ms = if replica.is_s3 {
            0
        } else {
            self.config.full_grace_ms
        };
        let is_due = |it: Refusals| self.now >= it.first.plus_ms(grace_ms);
        let has_space = |r: &Replica| r.refusals.is_none() && r.status.space == StoreSpace::Ample;
        // A preallocation that is too large for a store with ample space may fit on none of the others either.
        let is_short = replica.status.space != StoreSpace::Ample;
        replica.refusals.is_some_and(is_due)
            && self.removes_optionally()
            && replica.is_usable()
            && self.host.has_write_refused_by(at, is_short)
            && self.can_spare(
                at,
                Eviction::Full,
                self.replicas.filter(self.membership.isr(), has_space),
            )
    }

    /// Returns the full members that are on their way out of the in-sync set. A write that only they have refused waits
    /// for that instead of failing.
    pub(in crate::core) fn leaving_for_space(&self) -> Members {
        let is_leaving =
            |at: &Position| self.is_removal_requested(*at) || self.is_removable_for_space(*at);
        self.replicas.full.iter().filter(is_leaving).collect()
    }
}
