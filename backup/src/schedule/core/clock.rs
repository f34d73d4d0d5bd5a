//! Decides how far retention may trust the leader's wall clock.
//!
//! A backup that is dated years ahead would take a slot in every retention tier and displace real history. Retention
//! therefore uses the earliest of three times: the leader's clock, this machine's clock, and the time that the
//! leader's clock would show had it not jumped forward.

use super::planner::ClockReading;
use super::retention::CLOCK_TOLERANCE_MS;
use std::time::Duration;

/// A forward jump is accepted once the clock has stayed ahead for this long.
const PROBATION: Duration = Duration::from_hours(24);

#[derive(Debug, Default)]
pub(super) struct TrustedClock {
    /// The last reading that was accepted.
    accepted: Option<ClockReading>,
}

impl TrustedClock {
    pub(super) fn read(&mut self, now: ClockReading) -> u64 {
        let expected = self.accepted.and_then(|then| {
            let passed = now.elapsed.saturating_sub(then.elapsed);
            let passed_ms = u64::try_from(passed.as_millis()).ok()?;
            (passed < PROBATION).then_some(then.leader_unix_ms.saturating_add(passed_ms))
        });
        let jumped =
            |expected: &u64| now.leader_unix_ms > expected.saturating_add(CLOCK_TOLERANCE_MS);
        let leader = expected.filter(jumped).unwrap_or_else(|| {
            self.accepted = Some(now);
            now.leader_unix_ms
        });
        leader.min(now.local_unix_ms)
    }
}
