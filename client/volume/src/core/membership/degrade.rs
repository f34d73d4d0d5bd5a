//! Degrading a volume: removes failed members from the in-sync set when that is safe (rules D1, D2 and D5).
//!
//! The remaining members must first prove that they are alive. An open connection proves nothing, because a store may
//! have lost its power and its disk unnoticed. If another member that holds all data then fails and is removed, only
//! the blank store is left. So a removal relies only on members that have answered, on their current session, a command
//! sent after the failure was detected. A member that does not answer eventually loses its connection and is not relied
//! on.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::Pending;
use crate::core::replicas::{Eviction, Replica, Replicas};
use crate::core::{Members, Phase, Position, Replicator, Step, TraceEvent};

impl super::Membership {
    /// Discounts all earlier answers if a member has failed, or if its removal has become possible. That can be long
    /// after the failure, when a member of another shard returns.
    fn note_failures(&mut self, replicas: &Replicas, wanted: Members) {
        let (failed, removable) = (replicas.evicted(self.isr), self.isr.minus(wanted));
        if !self.failed.covers(failed) || !self.removable.covers(removable) {
            self.failed_since = replicas.next_command();
        }
        (self.failed, self.removable) = (failed, removable);
    }
}

impl Replicator {
    /// Returns whether metad may have removed a member, in a request that it has not answered yet (rule D3).
    pub fn is_removal_requested(&self, at: Position) -> bool {
        self.membership.isr.has(at) && !self.membership.read_set().has(at)
    }

    /// Asks metad to remove the evicted members, as long as every shard keeps a connected member that has lost nothing
    /// and has answered since the failure. Model: `Propose`.
    pub(in crate::core) fn propose(&mut self, step: &mut Step) {
        if !self.membership.verified {
            return;
        }
        if let Some(pending) = self.membership.pending {
            return self.propose_again(pending, step);
        }
        let isr = self.membership.isr;
        if self.phase == Phase::Attaching && self.attach.is_due() {
            let offline = isr.minus(self.replicas.open(isr)).iter();
            let removable: Members = offline.filter(|at| self.may_remove_offline(*at)).collect();
            removable
                .iter()
                .for_each(|at| self.replicas[at].evict_offline());
        }
        self.evict_leaving_stores();
        if let Some(safe) = self.safe_removal(step) {
            self.ask_metad(safe, step);
        }
    }

    /// Retries an unanswered removal, but only if the remaining members still answer. If they do not and other members
    /// do, requests that other set instead. metad may then have recorded either one.
    fn propose_again(&mut self, pending: Pending, step: &mut Step) {
        if !pending.due {
            return;
        }
        let since = self.membership.failed_since;
        let is_wanted = !self.has_better_removal(pending.isr);
        if is_wanted
            && self.covers_all_shards(pending.isr, self.replicas.responded(pending.isr, since))
        {
            return self.repeat_request(step);
        }
        if is_wanted && self.covers_all_shards(pending.isr, self.replicas.usable(pending.isr)) {
            return self.replicas.ping(pending.isr, since, step);
        }
        if let Some(safe) = self.safe_removal(step) {
            self.membership.pending = None;
            self.ask_metad(safe, step);
            let asked = self.membership.pending.as_mut().expect("just asked");
            asked.both = pending.both.and(safe);
        }
    }

    /// Returns whether a requested set would suspend IO by now, while the removal of other members would not.
    fn has_better_removal(&self, requested: Members) -> bool {
        let meets_minimum = |isr: Members| {
            let usable = self.replicas.usable(isr);
            let mut sets = self.layout.replica_sets();
            sets.all(|set| {
                self.layout.count_independent(set.and(usable)) >= self.membership.min_in_sync
            })
        };
        let (wanted, _) = self.wanted_removal();
        wanted != self.membership.isr && meets_minimum(wanted) && !meets_minimum(requested)
    }

    /// Returns a smaller in-sync set that is safe to request now. If there is none only because the remaining members
    /// have not yet proved that they are alive, pings them.
    fn safe_removal(&mut self, step: &mut Step) -> Option<Members> {
        let (wanted, trusted) = self.wanted_removal();
        // A slow member that the volume needs has not failed. If that changes, a late write evicts it again.
        for at in wanted.and(self.membership.read_set()).iter() {
            self.replicas[at].cancel_eviction(Eviction::Slow);
        }
        self.membership.note_failures(&self.replicas, wanted);
        let (isr, since) = (self.membership.isr, self.membership.failed_since);
        let safe = self.shrunk(self.replicas.responded(trusted, since));
        if safe != isr {
            step.trace(TraceEvent::Propose { isr: safe });
            return Some(safe);
        }
        if wanted != isr {
            self.replicas.ping(wanted, since, step);
        }
        None
    }

    /// Returns the in-sync set without as many evicted members as possible, and the members on which that relies.
    fn wanted_removal(&self) -> (Members, Members) {
        // At first, do not rely on a member that failed a write which others completed. If no removal is possible then,
        // rely on such members too: the writes that they lack were never acknowledged, and will fail.
        let diverged = |r: &Replica| r.eviction() == Some(Eviction::Diverged);
        let usable = self.replicas.usable(self.membership.isr);
        let mut trusted = usable.minus(self.replicas.filter(usable, diverged));
        let mut wanted = self.shrunk(trusted);
        if wanted == self.membership.isr {
            trusted = usable;
            wanted = self.shrunk(trusted);
        }
        (wanted, trusted)
    }

    /// Returns whether this member may be removed when it does not answer.
    pub(in crate::core) fn may_remove_offline(&self, at: Position) -> bool {
        self.config.may_shrink
            || self.membership.is_declared_lost(at)
            || self.may_degrade_for_snapshot()
    }

    /// Returns whether offline members may be removed to complete a pending snapshot, which a user is waiting for (rule
    /// H3). The remaining members must meet the volume's minimum in every shard.
    fn may_degrade_for_snapshot(&self) -> bool {
        let remaining = self.replicas.usable(self.membership.isr);
        let has_minimum =
            |set: Members| self.membership.has_enough(set.and(remaining), &self.layout);
        self.snapshots.known().pending().is_some() && self.layout.replica_sets().all(has_minimum)
    }

    /// Returns whether every shard that loses a member in the smaller set `isr` keeps one of the stores in `stay`.
    fn covers_all_shards(&self, isr: Members, stay: Members) -> bool {
        let mut gone = self.membership.isr.minus(isr).iter();
        gone.all(|at| self.may_shrink_to(isr, at, stay))
    }

    /// Returns the in-sync set without as many evicted members as can be removed when relying on `relied_on`. Suspects
    /// are removed first, and then S3 slices.
    fn shrunk(&self, relied_on: Members) -> Members {
        let mut isr = self.membership.isr;
        let suspects = self.replicas.suspects(isr);
        let is_removable = |at: &Position| {
            let replica = &self.replicas[*at];
            let leaving = replica.eviction() == Some(Eviction::Leaving);
            let lost = replica.is_suspect() || self.may_remove_offline(*at);
            match replica.eviction() {
                // Stamps wait for a change, and writes wait for the stamps.
                Some(reason) if reason.is_optional() => {
                    self.membership.is_stamped() && self.can_spare(*at, reason, relied_on)
                }
                reason => reason.is_some() && (lost || leaving),
            }
        };
        let evicted: Members = isr.iter().filter(is_removable).collect();
        let (first, then) = (evicted.and(suspects), evicted.minus(suspects));
        let (s3, full) = (then.and(self.layout.s3()), then.minus(self.layout.s3()));
        for at in first.iter().chain(s3.iter()).chain(full.iter()) {
            if self.may_shrink_to(isr.without(at), at, relied_on) {
                isr.remove(at);
            }
        }
        isr
    }

    /// Returns whether every shard of `gone` keeps a member that is in both `isr` and `relied_on`, and whether at
    /// least one remaining member vouches for the membership.
    fn may_shrink_to(&self, isr: Members, gone: Position, relied_on: Members) -> bool {
        let stay = isr.and(relied_on);
        let mut concerned = self.layout.replica_sets_with(gone);
        self.is_vouched(stay) && concerned.all(|set| !set.and(stay).is_empty())
    }
}
