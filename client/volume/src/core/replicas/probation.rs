//! Decides when a store that was removed for being slow may return (rules D9 and D11), and for how long a store is
//! reported as slow.
//!
//! A store on *probation* has a session but is not resilvered. It is regularly sent the stamp that it already holds,
//! which changes nothing but takes a journal write. The timer is armed only while a store is slow or on probation.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::write_lag::LONG_NS;
use super::{Eviction, Outstanding, Replica, Replicas};
use crate::core::{
    Command, Members, Phase, Position, Purpose, Replicator, Step, Timer, TraceEvent,
};
use shardmap::units::Moment;

/// The interval after a fast probe, and the limit to which it doubles after slow ones.
const PROBE_INTERVAL_MS: (u64, u64) = (1_000, 8_000);
/// How long all probes must be fast.
const FAST_MS: u64 = 10_000;
/// The minimum interval between two probes of a member, which show how long a journal write normally takes.
const REFERENCE_INTERVAL_MS: u64 = 3_000;
/// How long a store that the volume keeps is reported as slow after it last lagged.
const REPORT_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Probation {
    reason: Eviction,
    /// The earliest time of the return, which is later after every removal (rule D9).
    return_at: Moment,
    probe_at: Moment,
    interval_ms: u64,
    /// When the first of an unbroken series of fast probes was sent.
    pub(super) fast_since: Option<Moment>,
}

/// The latency of the last probe of a member.
#[derive(Debug, Default)]
pub(super) struct Reference {
    took_ns: u64,
    probe_at: Moment,
}

impl Replica {
    pub(super) fn report_slow(&mut self, step: &mut Step) {
        if self.slow_at.replace(step.now).is_none() {
            step.trace(TraceEvent::Slow { store: self.store });
        }
        step.wake_waiting = true;
    }

    pub(super) fn end_slow_report(&mut self, step: &mut Step) {
        if self.slow_at.take().is_some() {
            step.trace(TraceEvent::NoLongerSlow { store: self.store });
        }
    }

    /// Returns whether a probe is in flight. The store gets no other stamp meanwhile, because the probe could undo it.
    pub(in crate::core) fn has_stamp_probe(&self) -> bool {
        self.has_stamp_probe
    }
}

impl Replicas {
    /// Delays the return of a slow store. The delay doubles each time, unless the store had been in sync for long.
    pub(in crate::core) fn begin_probation(&mut self, at: Position, reason: Eviction, now: Moment) {
        let (first, longest) = self.config.slow_return_ms;
        let replica = &mut self[at];
        let was_stable = replica.joined_before(now, longest.saturating_mul(2));
        replica.slow_exits = if was_stable {
            1
        } else {
            replica.slow_exits + 1
        };
        let pause = first.saturating_mul(1 << (replica.slow_exits - 1).min(16));
        replica.probation = Some(Probation {
            reason,
            return_at: now.plus_ms(pause.min(longest)),
            probe_at: now,
            interval_ms: PROBE_INTERVAL_MS.0,
            fast_since: None,
        });
    }

    fn probe_journal(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self[at];
        if !std::mem::replace(&mut replica.has_stamp_probe, true) {
            let stamp = replica.status.stamp();
            self.send(at, Purpose::StampProbe, Command::Stamp(stamp), step);
        }
    }
}

impl Replicator {
    /// Returns whether a store is reported as slow.
    pub fn is_slow(&self, at: Position) -> bool {
        self.replicas[at].slow_at.is_some()
    }

    /// Returns the stores in `among` to which a resilver may start.
    pub(in crate::core) fn may_return(&self, among: Members) -> Members {
        let ready = self
            .replicas
            .filter(among, |r| !r.is_stopping && !r.has_stamp_probe);
        ready.iter().filter(|at| !self.is_held_back(*at)).collect()
    }

    /// Returns whether the IO of one of the store's shards is suspended for lack of replicas.
    pub(super) fn is_below_minimum(&self, at: Position) -> bool {
        self.layout
            .replica_sets_with(at)
            .any(|set| !self.membership.has_enough(set, &self.layout))
    }

    /// Returns whether a store must stay out. One that the volume needs is exempt from the probes, but not from the
    /// delay after `slow_ms`, because every attempt may then stall the writes for that long.
    fn is_held_back(&self, at: Position) -> bool {
        self.replicas[at].probation.is_some_and(|probation| {
            let is_delayed = probation.reason == Eviction::Slow && self.now < probation.return_at;
            is_delayed && !self.is_below_minimum(at)
                || self.detects_lag() && !self.needs_slow_store(at)
        })
    }

    /// Sends the probes that are due, and ends the reports that have expired.
    pub(in crate::core) fn advance_probations(&mut self, step: &mut Step) {
        if !self.serves_or_drains() {
            return;
        }
        let slow = self.replicas.filter(self.layout.occupied(), |r| {
            r.slow_at.is_some() || r.probation.is_some()
        });
        let due = slow
            .iter()
            .filter_map(|at| self.advance_probation(at, step))
            .min();
        let armed = std::mem::replace(&mut self.replicas.probe_due, due);
        if let Some(at) = due.filter(|_| due != armed) {
            step.arm(Timer::Probe, at);
        }
    }

    /// Returns when the store must be checked again.
    fn advance_probation(&mut self, at: Position, step: &mut Step) -> Option<Moment> {
        let has_returned = self.write_set().or(self.catching_up()).has(at);
        let (is_held_back, probes) = (self.is_held_back(at), self.detects_lag());
        let replica = &mut self.replicas[at];
        let ended = replica.probation.take_if(|_| has_returned);
        if ended.is_some_and(|ended| ended.fast_since.is_some() || !probes) {
            replica.end_slow_report(step);
        }
        let is_ready = replica.is_open() && !replica.has_stamp_probe;
        let Some(probation) = &mut replica.probation else {
            let until = replica.slow_at?.plus_ms(REPORT_MS);
            if step.now >= until {
                replica.end_slow_report(step);
            }
            return replica.slow_at.and(Some(until));
        };
        if !is_held_back || !is_ready {
            return None;
        }
        if !probes {
            return Some(probation.return_at);
        }
        if step.now < probation.probe_at {
            return Some(probation.probe_at);
        }
        probation.probe_at = step.now.plus_ms(PROBE_INTERVAL_MS.0);
        self.replicas.probe_journal(at, step);
        None
    }

    pub(in crate::core) fn on_stamp_probe(&mut self, probe: &Outstanding, step: &mut Step) {
        let took_ns = step.now.since_ns(probe.sent_at);
        let is_fast = took_ns <= LONG_NS + 2 * self.replicas.reference.took_ns;
        let replica = &mut self.replicas[probe.to];
        replica.has_stamp_probe = false;
        step.wake_waiting = true;
        let Some(probation) = &mut replica.probation else {
            self.replicas.reference.took_ns = took_ns;
            return;
        };
        if is_fast {
            probation.interval_ms = PROBE_INTERVAL_MS.0;
            let since = *probation.fast_since.get_or_insert(probe.sent_at);
            if step.now >= since.plus_ms(FAST_MS).max(probation.return_at) {
                replica.probation = None;
                return replica.end_slow_report(step);
            }
        } else {
            probation.fast_since = None;
            probation.probe_at = probe.sent_at.plus_ms(probation.interval_ms);
            probation.interval_ms = (2 * probation.interval_ms).min(PROBE_INTERVAL_MS.1);
            replica.report_slow(step);
        }
        if took_ns > LONG_NS {
            self.probe_member(step);
        }
    }

    /// Measures a journal write on a member, so that a store can return in a cluster whose disks are all slow.
    fn probe_member(&mut self, step: &mut Step) {
        let is_due = step.now >= self.replicas.reference.probe_at;
        if !is_due || self.phase != Phase::Serving || !self.membership.is_settled() {
            return;
        }
        let members = self.replicas.filter(self.membership.isr(), |r| {
            r.is_usable() && r.slow_at.is_none()
        });
        if let Some(at) = members.iter().next() {
            self.replicas.reference.probe_at = step.now.plus_ms(REFERENCE_INTERVAL_MS);
            self.replicas.probe_journal(at, step);
        }
    }
}
