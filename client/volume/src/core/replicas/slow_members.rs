//! Detects slow stores in the in-sync set (*members*), which are removed like failed ones (rules D1 and D9).
//!
//! A member is slow if it leaves a write or flush unanswered for [`Config::slow_ms`](crate::core::Config::slow_ms)
//! while another member of each of its shards keeps up. If no member keeps up, the cause is not the store. The timer is
//! armed only while such commands are outstanding.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::{Eviction, Outstanding, Replica, Replicas};
use crate::core::{Members, Position, Purpose, Replicator, Step, Timer, TraceEvent};
use crate::latency::Latencies;
use shardmap::units::Moment;

/// A store that is removed within this time after joining waits longer before it may rejoin.
const HYSTERESIS_MS: u64 = 60_000;

fn is_timed(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::HostWrite(_) | Purpose::Flush)
}

impl Replica {
    pub(in crate::core) fn note_joined(&mut self, now: Moment) {
        self.joined_at = Some(now);
        self.missed.start_tracking();
    }

    fn joined_before(&self, now: Moment, ms: u64) -> bool {
        self.joined_at
            .is_some_and(|joined| now >= joined.plus_ms(ms))
    }
}

impl Replicas {
    /// Returns whether a removal now would follow too soon after the store's last join.
    pub(in crate::core) fn is_flapping(&self, at: Position, now: Moment) -> bool {
        self[at].joined_at.is_some() && !self[at].joined_before(now, HYSTERESIS_MS)
    }

    /// Delays the return of a slow store. The delay doubles each time, unless the store had been in sync for long.
    pub(in crate::core) fn delay_return(&mut self, at: Position, now: Moment) {
        let (first, longest) = self.config.slow_return_ms;
        let replica = &mut self[at];
        let was_stable = replica.joined_before(now, longest.saturating_mul(2));
        replica.slow_exits = if was_stable {
            1
        } else {
            replica.slow_exits + 1
        };
        let pause = first.saturating_mul(1 << (replica.slow_exits - 1).min(16));
        replica.retry_at = replica.retry_at.max(now.plus_ms(pause.min(longest)));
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
    pub fn is_slow(&self, at: Position) -> bool {
        self.replicas[at].eviction == Some(Eviction::Slow)
    }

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
        if !self.membership.ack_set().has(at) {
            self.replicas.delay_return(at, step.now);
            self.abort_catch_up(step);
            return self.abort_resilver(step);
        }
        let replica = &mut self.replicas[at];
        if replica.eviction.is_none() {
            replica.eviction = Some(Eviction::Slow);
            let store = replica.store;
            step.wake_waiting = true;
            step.trace(TraceEvent::Slow { store });
        }
    }
}
