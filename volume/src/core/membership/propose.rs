//! Members that are to go are removed, as far as that is safe (rules D1, D2 and D5).
//!
//! Who stays must have responded since. A connection that looks alive proves nothing: a store may have
//! lost power, and its medium, and nobody has noticed yet. If another member that holds everything fails
//! now and is removed, the blank one is all that is left. So a removal counts only on members that have
//! answered, on their current session, a question that was asked after the failure had been noticed. Who
//! does not answer loses its path in time and is not counted on.

use super::Pending;
use crate::core::replicas::{Eviction, Replica, Replicas};
use crate::core::{Members, Phase, Position, Replicator, Step, TraceEvent};

impl super::Membership {
    /// Answers to what was asked before a failure do not count for its removal.
    fn note_failures(&mut self, replicas: &Replicas) {
        let failed = replicas.evicted(self.isr);
        if !self.failed.covers(failed) {
            self.failed_since = replicas.next_command();
        }
        self.failed = failed;
    }
}

impl Replicator {
    /// Asks for the in-sync set without those that are to go, as far as that leaves every shard
    /// a connected member that lost nothing and has responded since. Model: `Propose`.
    pub(in crate::core) fn propose(&mut self, step: &mut Step) {
        if !self.membership.verified {
            return;
        }
        if let Some(pending) = self.membership.pending {
            return self.propose_again(pending, step);
        }
        let isr = self.membership.isr;
        if self.phase == Phase::Attaching && self.attach.is_due() {
            let away = isr.minus(self.replicas.open(isr)).iter();
            let goes: Members = away.filter(|at| self.need_not_wait_for(*at)).collect();
            goes.iter()
                .for_each(|at| self.replicas[at].evict(Eviction::Grace));
        }
        self.release_leavers();
        if let Some(safe) = self.remove_who_may_go(step) {
            self.ask_metad(safe, step);
        }
    }

    /// A removal that was not answered is asked for again only if those that stay still answer. If
    /// they do not and others do, those are asked for: either may then have been recorded.
    fn propose_again(&mut self, pending: Pending, step: &mut Step) {
        if !pending.due {
            return;
        }
        let since = self.membership.failed_since;
        if self.leaves_all(pending.isr, self.replicas.responded(pending.isr, since)) {
            return self.repeat_request(step);
        }
        if self.leaves_all(pending.isr, self.replicas.usable(pending.isr)) {
            return self.replicas.ping(pending.isr, since, step);
        }
        if let Some(safe) = self.remove_who_may_go(step) {
            self.membership.pending = None;
            self.ask_metad(safe, step);
            let asked = self.membership.pending.as_mut().expect("just asked");
            asked.both = pending.both.and(safe);
        }
    }

    /// A smaller set that can be asked for now. If it could be smaller still, or at all, were it known who
    /// is there, those are asked.
    fn remove_who_may_go(&mut self, step: &mut Step) -> Option<Members> {
        self.membership.note_failures(&self.replicas);
        let isr = self.membership.isr;
        let (wanted, safe) = self.smaller();
        if safe != isr {
            step.trace(TraceEvent::Propose { isr: safe });
            return Some(safe);
        }
        if wanted != isr {
            self.replicas
                .ping(wanted, self.membership.failed_since, step);
        }
        None
    }

    /// The in-sync set without those that are to go as far as possible, and as far as is safe by
    /// now: those that stay may not have responded.
    fn smaller(&self) -> (Members, Members) {
        // First trust nobody who failed a write that others took. If that leaves no way, keep one:
        // all it lacks was never acknowledged, and those writes will fail.
        let diverged = |r: &Replica| r.eviction() == Some(Eviction::Diverged);
        let usable = self.replicas.usable(self.membership.isr);
        let mut trusted = usable.minus(self.replicas.those(usable, diverged));
        let mut wanted = self.shrunk(trusted);
        if wanted == self.membership.isr {
            trusted = usable;
            wanted = self.shrunk(trusted);
        }
        let since = self.membership.failed_since;
        (wanted, self.shrunk(self.replicas.responded(trusted, since)))
    }

    /// Whether a member is removed if it does not answer.
    pub(in crate::core) fn need_not_wait_for(&self, at: Position) -> bool {
        self.config.may_shrink || self.membership.is_given_up(at) || self.may_degrade_for_snapshot()
    }

    /// Rule H3: a user waits for a pending snapshot, so it is completed without the members that are offline if the
    /// remaining ones meet the volume's minimum in every shard.
    fn may_degrade_for_snapshot(&self) -> bool {
        let remaining = self.replicas.usable(self.membership.isr);
        let has_minimum =
            |set: Members| self.membership.has_enough(set.and(remaining), &self.layout);
        self.snapshots.known().pending().is_some() && self.layout.replica_sets().all(has_minimum)
    }

    /// Whether every shard that loses somebody by the smaller set keeps one of these.
    fn leaves_all(&self, isr: Members, stay: Members) -> bool {
        let mut gone = self.membership.isr.minus(isr).iter();
        gone.all(|at| self.may_shrink_to(isr, at, stay))
    }

    /// The in-sync set without as many of those that are to go as may go, suspects first, if these are
    /// counted on.
    fn shrunk(&self, counted_on: Members) -> Members {
        let mut isr = self.membership.isr;
        let suspects = self.replicas.suspects(isr);
        let may_go = |at: &Position| {
            let replica = &self.replicas[*at];
            let spared = replica.eviction() == Some(Eviction::Spared);
            let lost = replica.is_suspect() || self.need_not_wait_for(*at);
            replica.eviction().is_some() && (lost || spared)
        };
        let evicted: Members = isr.iter().filter(may_go).collect();
        let (first, then) = (evicted.and(suspects), evicted.minus(suspects));
        for at in first.iter().chain(then.iter()) {
            if self.may_shrink_to(isr.without(at), at, counted_on) {
                isr.remove(at);
            }
        }
        isr
    }

    /// Whether every shard that `gone` holds keeps somebody in `isr` that is counted on, and one of
    /// these vouches for the membership.
    fn may_shrink_to(&self, isr: Members, gone: Position, counted_on: Members) -> bool {
        let stay = isr.and(counted_on);
        let mut concerned = self.layout.replica_sets_with(gone);
        self.is_vouched(stay) && concerned.all(|set| !set.and(stay).is_empty())
    }
}
