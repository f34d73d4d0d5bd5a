//! The common deadlines of the control thread's periodic tasks.
//!
//! Each distinct deadline wakes the thread two or three times, because tokio moves a timer through the levels of its
//! timer wheel. With common deadlines, a further task adds no wake-up to an idle server.

use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// Deadlines at a fixed interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticks {
    start: Instant,
    interval: Duration,
}

impl Ticks {
    pub(crate) fn starting_now(interval: Duration) -> Self {
        assert!(!interval.is_zero());
        Self {
            start: Instant::now(),
            interval,
        }
    }

    /// Sleeps until the next deadline. A task that was busy skips the deadlines that it missed.
    pub(crate) fn next(self) -> Sleep {
        tokio::time::sleep_until(self.first_after(Instant::now()))
    }

    fn first_after(self, now: Instant) -> Instant {
        let into_interval = (now - self.start).as_nanos() % self.interval.as_nanos();
        let into_interval = u64::try_from(into_interval).expect("less than the uptime");
        now + self.interval - Duration::from_nanos(into_interval)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn tasks_that_finish_at_different_times_share_their_next_deadline() {
        let ticks = Ticks::starting_now(Duration::from_secs(5));
        let at = |ms| ticks.start + Duration::from_millis(ms);
        for (now, next) in [
            (0, 5000),
            (1, 5000),
            (4999, 5000),
            (5000, 10_000),
            (17_300, 20_000),
        ] {
            assert_eq!(ticks.first_after(at(now)), at(next), "at {now} ms");
        }
    }
}
