//! Adaptive busy polling: decides whether to poll for completions before sleeping.
//!
//! Polling helps while completions arrive within about the time that a sleeping thread needs to
//! wake, and no other thread needs the CPU. Both conditions are inferred from earlier polls. An
//! unsuccessful poll makes polling less frequent, down to one in [`SKIPPED_WAITS_MAX`] waits, and a
//! successful poll makes it more frequent again.

/// The maximum number of waits that skip polling after an unsuccessful poll.
const SKIPPED_WAITS_MAX: u32 = 1024;

/// The state of adaptive busy polling.
#[derive(Debug)]
pub(super) struct Spin {
    /// The maximum duration of a poll. Zero disables polling.
    spin_ns: u64,
    /// The duration of the last wait, including both polling and sleeping.
    waited_ns: u64,
    /// The number of upcoming waits that skip polling.
    skipped_waits: u32,
    /// The backoff level. An unsuccessful poll roughly doubles it and copies it to `skipped_waits`; a
    /// successful poll decrements it.
    backoff: u32,
}

impl Spin {
    pub(super) fn new(spin_us: u32) -> Self {
        Self {
            spin_ns: u64::from(spin_us) * 1000,
            waited_ns: u64::MAX,
            skipped_waits: 0,
            backoff: 0,
        }
    }

    /// Returns how long to poll in this wait, or `None` to sleep immediately. There is no poll
    /// after a long wait, so an idle reactor does not spin.
    pub(super) fn begin(&mut self) -> Option<u64> {
        if self.spin_ns == 0 || self.waited_ns > 2 * self.spin_ns {
            return None;
        }
        if self.skipped_waits > 0 {
            self.skipped_waits -= 1;
            return None;
        }
        Some(self.spin_ns)
    }

    /// Records the outcome of a poll. A poll that exceeded its time limit was preempted by another
    /// thread that needs the CPU, so it counts as unsuccessful.
    pub(super) fn record_poll(&mut self, found: bool, took_ns: u64) {
        if found && took_ns <= self.spin_ns {
            self.backoff = self.backoff.saturating_sub(1);
        } else {
            self.backoff = (2 * self.backoff + 2).min(SKIPPED_WAITS_MAX);
            self.skipped_waits = self.backoff;
        }
    }

    pub(super) fn waited(&mut self, ns: u64) {
        self.waited_ns = ns;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Simulates `waits` waits and returns how many of them polled. `ends` gives each poll's
    /// outcome.
    fn polls(spin: &mut Spin, waits: u32, mut ends: impl FnMut(u32) -> (bool, u64)) -> u32 {
        let mut polls = 0;
        for _ in 0..waits {
            if spin.begin().is_some() {
                let (found, took_ns) = ends(polls);
                spin.record_poll(found, took_ns);
                polls += 1;
            }
            spin.waited(30_000);
        }
        polls
    }

    #[test]
    fn there_is_no_polling_after_a_long_wait() {
        let mut spin = Spin::new(20);
        assert_eq!(spin.begin(), None, "nothing is known yet");
        spin.waited(40_000);
        assert_eq!(spin.begin(), Some(20_000));
        spin.waited(40_001);
        assert_eq!(spin.begin(), None);
        let mut off = Spin::new(0);
        off.waited(0);
        assert_eq!(off.begin(), None);
    }

    #[test]
    fn successful_polling_continues_and_unsuccessful_polling_backs_off() {
        let mut spin = Spin::new(20);
        spin.waited(0);
        assert_eq!(polls(&mut spin, 10_000, |_| (true, 9_000)), 10_000);
        // Polling continues if only one poll in ten is unsuccessful.
        let most = polls(&mut spin, 10_000, |nth| (nth % 10 != 0, 9_000));
        assert!(most > 5_000, "{most}");
        assert!(polls(&mut spin, 10_000, |_| (false, 20_000)) < 30);
        // These polls find a completion, but only after being preempted.
        assert!(polls(&mut spin, 10_000, |_| (true, 3_000_000)) < 30);
        assert!(
            polls(&mut spin, 10_000, |_| (true, 9_000)) > 1_000,
            "polling resumes when it succeeds again"
        );
    }
}
