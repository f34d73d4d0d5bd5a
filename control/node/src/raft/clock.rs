//! Measures monotonic time since the start of this metad member, and converts between `Instant` and `Moment`.

use shardmap::units::Moment;
use std::time::{Duration, Instant};

/// Counts from the start of the member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(self) -> Moment {
        self.moment(Instant::now())
    }

    pub(crate) fn moment(self, at: Instant) -> Moment {
        let elapsed = at.saturating_duration_since(self.0);
        Moment(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX))
    }

    pub(crate) fn instant(self, at: Moment) -> Instant {
        self.0 + Duration::from_nanos(at.0)
    }
}
