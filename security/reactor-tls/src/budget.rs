//! Limits the rate of handshake steps, so that a flood of handshakes cannot starve IO.

use crate::limits::{STEP_BURST, STEP_INTERVAL_NS};

/// A token bucket that holds [`STEP_BURST`] steps.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// The time at which the bucket is full again.
    full_at_ns: u64,
}

impl Budget {
    /// Returns the earliest time at which a step is allowed.
    pub(crate) fn next_step_ns(&self) -> u64 {
        self.full_at_ns
            .saturating_sub((STEP_BURST - 1) * STEP_INTERVAL_NS)
    }

    /// Charges one step, or returns false if the budget is used up.
    pub(crate) fn take(&mut self, now_ns: u64) -> bool {
        let allowed = self.next_step_ns() <= now_ns;
        if allowed {
            self.full_at_ns = self.full_at_ns.max(now_ns) + STEP_INTERVAL_NS;
        }
        allowed
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_step_per_interval() {
        let mut budget = Budget::default();
        let mut steps_at = |now_ns| (0..100).filter(|_| budget.take(now_ns)).count() as u64;
        assert_eq!(steps_at(0), STEP_BURST);
        assert_eq!(steps_at(STEP_INTERVAL_NS - 1), 0);
        assert_eq!(steps_at(STEP_INTERVAL_NS), 1);
        assert_eq!(steps_at(1000 * STEP_INTERVAL_NS), STEP_BURST);
    }
}
