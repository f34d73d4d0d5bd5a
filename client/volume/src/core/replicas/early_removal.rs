//! Removes a store that still answers, because it lags (rule D11), has announced its stop (rule D13) or is full
//! (rule Y4).
//!
//! Unlike the removal of a failed store, this one is optional. It is decided again after every change, and is cancelled
//! if the volume needs the store.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::Eviction;
use crate::core::{Members, Phase, Position, Replicator, Step};
use shardmap::canary::{Mechanism, enabled};

/// How long a server serves after it has announced its stop.
const NOTICE_MS: u64 = 2_000;

impl Eviction {
    pub(in crate::core) const fn is_optional(self) -> bool {
        matches!(self, Self::Lagging | Self::Stopping | Self::Full)
    }
}

impl Replicator {
    pub(in crate::core) fn on_stopping(&mut self, stopping: Members, step: &mut Step) {
        for at in stopping.iter() {
            let replica = &mut self.replicas[at];
            replica.is_stopping = replica.has_path;
            replica.stop_announced_at = Some(step.now);
        }
        step.wake_waiting = true;
    }

    /// Returns whether a store that has announced its stop should keep serving, because its removal is in progress.
    pub fn delays_stop(&self, at: Position) -> bool {
        self.phase == Phase::Serving && self.replicas[at].eviction == Some(Eviction::Stopping)
    }

    /// Returns whether the members in `among` are enough for an optional removal of this store.
    pub(in crate::core) fn can_spare(
        &self,
        at: Position,
        reason: Eviction,
        among: Members,
    ) -> bool {
        let others = among
            .and(self.membership.read_set())
            .without(at)
            .minus(self.layout.s3());
        let remaining = self.replicas.filter(others, |r| {
            r.is_usable() && r.eviction.is_none() && !r.is_stopping
        });
        self.layout.replica_sets_with(at).all(|set| {
            let stops_alone = reason == Eviction::Stopping && !self.follows_another_stop(at, set);
            let full_min = if stops_alone { 1 } else { 2 };
            let set = set.and(remaining);
            self.layout.count_independent(set) >= full_min
                && self.membership.has_enough(set, &self.layout)
        })
    }

    /// Returns whether another store of the set has announced its stop at about the same time, as when the whole cluster
    /// is shut down.
    fn follows_another_stop(&self, at: Position, set: Members) -> bool {
        let mut others = set
            .without(at)
            .iter()
            .filter_map(|other| self.replicas[other].stop_announced_at);
        others.any(|other| Some(other.plus_ms(NOTICE_MS)) > self.replicas[at].stop_announced_at)
    }

    /// Returns whether a stopping member is removed now. A long grace period says that writes should wait for restarts.
    fn is_removable_for_stop(&self, at: Position) -> bool {
        self.replicas[at].is_stopping
            && self.config.degrade_grace_ms <= NOTICE_MS
            && self.can_spare(at, Eviction::Stopping, self.membership.ack_set())
    }

    /// Returns whether the volume needs a store even if it is slow: too few replicas would remain, its slice is being
    /// filled, or a leaving member waits for it.
    pub(super) fn needs_slow_store(&self, at: Position) -> bool {
        let leaving = self.leaving_stores().without(at);
        !self.can_spare(at, Eviction::Lagging, self.membership.isr())
            || self.replicas[at].status.incomplete
            || self
                .layout
                .replica_sets_with(at)
                .any(|set| !set.and(leaving).is_empty())
    }

    fn is_removable_for_lag(&self, at: Position) -> bool {
        self.replicas[at].lag.is_persistent()
            && self.detects_lag()
            && !self.needs_slow_store(at)
            && enabled(Mechanism::RemoveSlow)
    }

    pub(super) fn removes_optionally(&self) -> bool {
        self.phase == Phase::Serving && self.config.may_shrink
    }

    pub(in crate::core) fn advance_early_removals(&mut self, step: &mut Step) {
        let members = self.membership.ack_set();
        for at in members.iter() {
            self.replicas[at]
                .eviction
                .take_if(|reason| reason.is_optional());
        }
        if !self.removes_optionally() {
            return;
        }
        for at in self.replicas.open(members).iter() {
            if self.is_removable_for_stop(at) {
                self.replicas[at].evict(Eviction::Stopping);
            } else if self.membership.isr().has(at) && self.is_removable_for_lag(at) {
                self.replicas[at].evict(Eviction::Lagging);
            } else if self.is_removable_for_space(at) {
                self.replicas[at].evict(Eviction::Full);
            }
        }
        for at in self.target().minus(members).iter() {
            if self.replicas[at].is_stopping {
                self.abort_resilver(step);
            } else if !self.replicas[at].has_lagged_as_target && self.is_removable_for_lag(at) {
                self.replicas[at].has_lagged_as_target = true;
                self.replicas
                    .begin_probation(at, Eviction::Lagging, step.now);
                self.abort_resilver(step);
            }
        }
    }
}
