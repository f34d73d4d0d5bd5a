//! Detects slow stores in the in-sync set (*members*), which are removed like failed ones (rule D1).
//!
//! A member is slow if it leaves a write or flush unanswered for [`Config::slow_ms`](crate::core::Config::slow_ms)
//! while another member of each of its shards keeps up. If no member keeps up, the cause is not the store. The timer is
//! armed only while such commands are outstanding. `write_lag.rs` detects shorter but persistent delays.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::{Eviction, Outstanding, Replica, Replicas};
use crate::core::latency::Latencies;
use crate::core::{Members, Position, Purpose, Replicator, Step, Timer};
use shardmap::units::Moment;

/// A store that is removed within this time after joining waits longer before it may rejoin.
const HYSTERESIS_MS: u64 = 60_000;

pub(super) fn is_timed(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::HostWrite(_) | Purpose::Flush)
}

impl Replica {
    pub(in crate::core) fn note_joined(&mut self, now: Moment) {
        self.joined_at = Some(now);
        self.missed.start_tracking();
        self.lag.restart(); // the copies may have caused the lag
        self.has_lagged_as_target = false;
    }

    pub(super) fn joined_before(&self, now: Moment, ms: u64) -> bool {
        self.joined_at
            .is_some_and(|joined| now >= joined.plus_ms(ms))
    }
}

impl Replicas {
    /// Returns whether a removal now would follow too soon after the store's last join.
    pub(in crate::core) fn is_flapping(&self, at: Position, now: Moment) -> bool {
        self[at].joined_at.is_some() && !self[at].joined_before(now, HYSTERESIS_MS)
    }

    pub(super) fn arm_slow(&mut self, purpose: Purpose, step: &mut Step) {
        if self.slow_due.is_none() && self.config.slow_ms > 0 && is_timed(purpose) {
            self.arm_slow_at(step.now.plus_ms(self.config.slow_ms), step);
        }
    }

    fn arm_slow_at(&mut self, at: Moment, step: &mut Step) {
        self.slow_due = Some(at);
        step.arm(Timer::Slow, at);
    }

    fn timed(&self) -> impl Iterator<Item = &Outstanding> {
        self.commands.values().filter(|c| is_timed(c.purpose))
    }

    /// Returns when the next command can become late. A command that is already late, but whose store is not at fault,
    /// is checked again after a short interval.
    fn next_check(&self, now: Moment) -> Option<Moment> {
        let again = now.plus_ms((self.config.slow_ms / 4).max(1));
        let due = self.timed().map(|c| c.sent_at.plus_ms(self.config.slow_ms));
        due.map(|at| if at > now { at } else { again }).min()
    }

    fn late(&self, now: Moment, limit_ns: u64) -> Members {
        let late = |c: &&Outstanding| {
            let current = self[c.to].is_open() && self.is_current(c);
            current && now.since_ns(c.sent_at) >= limit_ns
        };
        self.timed().filter(late).map(|c| c.to).collect()
    }
}

impl Replicator {
    pub fn store_latencies(&self, at: Position) -> &Latencies {
        &self.replicas[at].latencies
    }

    /// Records the latency of a successful command.
    pub(in crate::core) fn note_latency(&mut self, command: &Outstanding, step: &mut Step) {
        let took_ns = step.now.since_ns(command.sent_at);
        let latencies = &mut self.replicas[command.to].latencies;
        if let Purpose::HostRead(_) = command.purpose {
            latencies.reads.record(took_ns);
        } else if let Purpose::HostWrite(_) = command.purpose {
            latencies.writes.record(took_ns);
        } else if command.purpose == Purpose::Flush {
            latencies.flushes.record(took_ns);
        }
        if is_timed(command.purpose) {
            self.note_write_time(command.to, command.sent_at, step);
        } else if let Purpose::CopyRead(..) | Purpose::CopyWrite(..) | Purpose::DigestCheck(_) =
            command.purpose
        {
            self.replicas[command.to].lag.note_copy();
        }
    }

    pub(in crate::core) fn on_slow_timer(&mut self, step: &mut Step) {
        let Some(due) = self.replicas.slow_due.take() else {
            return;
        };
        if !self.phase.serves() || self.replicas.timed().next().is_none() {
            return; // the next command arms the timer again
        }
        let (now, slow_ms) = (step.now, self.config.slow_ms);
        let limit_ns = slow_ms.saturating_mul(1_000_000);
        if now.since_ns(due) > limit_ns / 2 {
            // This process was stalled, so answers may be waiting unread.
            return self.replicas.arm_slow_at(now.plus_ms(slow_ms), step);
        }
        let late = self.replicas.late(now, limit_ns);
        late.iter().for_each(|at| self.on_late(at, late, step));
        if let Some(at) = self.replicas.next_check(now) {
            self.replicas.arm_slow_at(at, step);
        }
    }

    fn on_late(&mut self, at: Position, late: Members, step: &mut Step) {
        let quick = self.replicas.usable(self.membership.isr().minus(late));
        let mut quick = quick.minus(self.replicas.evicted(quick));
        if self.membership.ack_set().minus(self.layout.s3()).has(at) {
            quick = quick.minus(self.layout.s3()); // reads from the bucket would be slower still (rule X3)
        }
        let needed = |set: Members| set.and(quick).is_empty();
        if self.layout.replica_sets_with(at).any(needed) {
            return;
        }
        self.replicas[at].report_slow(step);
        if self.membership.ack_set().has(at) {
            self.replicas[at].evict(Eviction::Slow);
        } else if !self.is_below_minimum(at) {
            self.replicas.begin_probation(at, Eviction::Slow, step.now);
            self.abort_catch_up(step);
            self.abort_resilver(step);
        }
    }
}
