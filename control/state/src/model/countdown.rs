//! Defines `Countdown`, the part of a retention period that the leaders have not yet measured (ADR 0084).

use serde::{Deserialize, Serialize};

/// It decreases only by time that has passed on a leader's monotonic clock, so no wall clock can shorten it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Countdown {
    pub remaining_ms: u64,
    /// Whether it existed at the previous count. Otherwise it began at an unknown time within the counted interval.
    was_counted: bool,
}

impl Countdown {
    pub const fn new(remaining_ms: u64) -> Self {
        Self {
            remaining_ms,
            was_counted: false,
        }
    }

    pub const fn is_running(self) -> bool {
        self.remaining_ms > 0
    }

    pub(crate) const fn count(&mut self, elapsed_ms: u64) {
        if self.was_counted {
            self.remaining_ms = self.remaining_ms.saturating_sub(elapsed_ms);
        }
        self.was_counted = self.is_running();
    }
}
