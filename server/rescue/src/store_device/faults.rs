//! Chooses the requests that a drill delays or fails.

use super::transfer::{Fault, Kind};
use std::time::Duration;

/// The faults that the operator has requested.
#[derive(Clone, Debug)]
pub struct Faults {
    /// The kinds of request that are affected.
    kinds: Vec<Kind>,
    delay: Duration,
    fail_percent: u32,
    /// Each request adds `fail_percent`, and fails when the sum reaches 100. Failures are therefore evenly spaced.
    accumulated_percent: u32,
}

impl Faults {
    pub fn new(kinds: Vec<Kind>, delay: Duration, fail_percent: u8) -> Self {
        Self {
            kinds,
            delay,
            fail_percent: u32::from(fail_percent).min(100),
            accumulated_percent: 0,
        }
    }

    /// Returns the fault for the next request.
    pub fn choose(&mut self, kind: Kind) -> Fault {
        if !self.kinds.contains(&kind) {
            return Fault::default();
        }
        self.accumulated_percent += self.fail_percent;
        let fails = self.accumulated_percent >= 100;
        self.accumulated_percent %= 100;
        Fault {
            delay: self.delay,
            fails,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn exactly_the_requested_share_of_the_selected_requests_fails() {
        let delay = Duration::from_millis(5);
        for percent in [0, 1, 33, 100] {
            let mut faults = Faults::new(vec![Kind::Write], delay, percent);
            let mut failed = 0;
            for _ in 0..100 {
                assert_eq!(faults.choose(Kind::Read), Fault::default());
                let fault = faults.choose(Kind::Write);
                assert_eq!(fault.delay, delay);
                failed += u8::from(fault.fails);
            }
            assert_eq!(failed, percent);
        }
    }
}
