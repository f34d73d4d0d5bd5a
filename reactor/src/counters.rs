//! Activity counters of a reactor, for benchmarks, metrics and tests.

use std::ops::Add;

/// Totals since the driver was created. They never decrease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub iterations: u64,
    /// `io_uring_enter` calls, or `epoll_wait` calls of the `poll` driver.
    pub enters: u64,
    /// Those calls that were allowed to sleep.
    pub sleeps: u64,
    /// Submission queue entries handed to the kernel.
    pub sqes: u64,
    /// Completion queue entries reaped.
    pub cqes: u64,
    /// Completions that matched no op in flight. These are expected only for ops abandoned at
    /// shutdown.
    pub stale_cqes: u64,
    /// Wake-ups by a doorbell's eventfd.
    pub wakeups: u64,
    pub ops: u64,
    /// Ops that the kernel completed partially and that were resubmitted for the remainder.
    pub continued: u64,
    /// Times the submission queue was full and an extra submit was needed.
    pub queue_full: u64,
    /// Sends that were submitted as zero-copy.
    pub zero_copy_sends: u64,
    /// Those of them that the kernel copied after all.
    pub zero_copy_copied: u64,
    /// Those of them that the kernel refused, and that were repeated as ordinary sends.
    pub zero_copy_refused: u64,
}

/// Sums the counters of several reactors.
impl Add for Counters {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            iterations: self.iterations + other.iterations,
            enters: self.enters + other.enters,
            sleeps: self.sleeps + other.sleeps,
            sqes: self.sqes + other.sqes,
            cqes: self.cqes + other.cqes,
            stale_cqes: self.stale_cqes + other.stale_cqes,
            wakeups: self.wakeups + other.wakeups,
            ops: self.ops + other.ops,
            continued: self.continued + other.continued,
            queue_full: self.queue_full + other.queue_full,
            zero_copy_sends: self.zero_copy_sends + other.zero_copy_sends,
            zero_copy_copied: self.zero_copy_copied + other.zero_copy_copied,
            zero_copy_refused: self.zero_copy_refused + other.zero_copy_refused,
        }
    }
}
