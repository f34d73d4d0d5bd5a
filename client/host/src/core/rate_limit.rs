//! Limits the operations and the bytes per second of one volume, with two token buckets. Requests that exceed a limit
//! wait, and are admitted in arrival order.

use shardmap::units::Moment;
use std::collections::VecDeque;

const SECOND_NS: u64 = 1_000_000_000;
/// A full bucket holds the tokens of this much time.
const BURST_NS: u64 = SECOND_NS;
/// A read or write counts as one operation for each part of up to this size.
const OPERATION_BYTES: u32 = 128 << 10;

/// The limits of a volume. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    pub iops_max: u64,
    pub bytes_per_s_max: u64,
}

/// How a request counts against the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// A flush or an allocation query. A flush covers only completed writes, so it may pass those that wait.
    Free,
    /// A discard or a write of zeroes, which is one operation without bytes.
    Discard,
    /// A read or write of this many bytes.
    Transfer(u32),
}

impl Cost {
    /// Returns the operations and the bytes.
    const fn tokens(self) -> (u32, u32) {
        match self {
            Self::Free => (0, 0),
            Self::Discard => (1, 0),
            Self::Transfer(bytes) => (bytes.div_ceil(OPERATION_BYTES), bytes),
        }
    }
}

/// A token bucket. It stores the time at which it is full again, so it needs no periodic refill.
#[derive(Debug, Default)]
struct Bucket {
    /// Zero means unlimited.
    tokens_per_s: u64,
    full_at_ns: u64,
}

impl Bucket {
    fn refill_ns(&self, tokens: u32) -> u64 {
        match self.tokens_per_s {
            0 => 0,
            rate => (u64::from(tokens) * SECOND_NS).div_ceil(rate),
        }
    }

    /// Returns when the tokens are available.
    fn ready_at(&self, tokens: u32) -> Moment {
        Moment((self.full_at_ns + self.refill_ns(tokens)).saturating_sub(BURST_NS))
    }

    fn take(&mut self, now: Moment, tokens: u32) {
        self.full_at_ns = self.full_at_ns.max(now.0) + self.refill_ns(tokens);
    }
}

/// The limiter of one volume. It knows only the first request of each *queue*, such as a device or an NBD connection, so
/// the number of queues bounds its lists.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    operations: Bucket,
    bytes: Bucket,
    /// The queues whose first request waits, oldest first.
    waiting: VecDeque<(u64, Cost)>,
    /// The queues whose first request has been charged, and which have not asked again yet.
    admitted: Vec<u64>,
    /// The time in which a request has waited, up to `counted_until`.
    throttled_ns: u64,
    counted_until: Moment,
}

impl RateLimiter {
    /// Changes the limits, also for the waiting requests. Each bucket keeps its filled fraction.
    pub(crate) fn set_limits(&mut self, limits: RateLimits) {
        self.operations.tokens_per_s = limits.iops_max;
        self.bytes.tokens_per_s = limits.bytes_per_s_max;
    }

    /// Returns whether the first request of a queue may start. Otherwise it waits for [`Self::on_due`].
    pub(crate) fn admit(&mut self, now: Moment, queue: u64, cost: Cost) -> bool {
        if cost == Cost::Free {
            return true;
        }
        if let Some(index) = self.admitted.iter().position(|other| *other == queue) {
            self.admitted.swap_remove(index);
            return true;
        }
        if self.waiting.is_empty() && self.try_charge(now, cost) {
            return true;
        }
        if self.waiting.iter().all(|(other, _)| *other != queue) {
            self.count_wait(now);
            self.waiting.push_back((queue, cost));
        }
        false
    }

    /// Ends the limits and the counter with an attachment. The buckets stay, so that a switchover does not refill them.
    pub(crate) fn end_attachment(&mut self) {
        self.set_limits(RateLimits::default());
        self.waiting.clear();
        self.throttled_ns = 0;
    }

    /// Forgets the request of a queue that has been closed.
    pub(crate) fn withdraw(&mut self, queue: u64) {
        self.waiting.retain(|(other, _)| *other != queue);
        self.admitted.retain(|other| *other != queue);
    }

    /// Forgets all requests. Each is charged when its queue asks again.
    pub(crate) fn withdraw_all(&mut self) {
        self.waiting.clear();
        self.admitted.clear();
    }

    /// Returns when the caller must call [`Self::on_due`], or `None` if no request waits.
    pub(crate) fn next_due(&self) -> Option<Moment> {
        self.waiting.front().map(|(_, cost)| self.ready_at(*cost))
    }

    /// Admits the waiting requests for which there are tokens. A queue that is slow to ask again delays no other.
    pub(crate) fn on_due(&mut self, now: Moment) {
        self.count_wait(now);
        while let Some(&(queue, cost)) = self.waiting.front()
            && self.try_charge(now, cost)
        {
            self.waiting.pop_front();
            self.admitted.push(queue);
        }
    }

    pub(crate) const fn throttled_ns(&self) -> u64 {
        self.throttled_ns
    }

    fn count_wait(&mut self, now: Moment) {
        if !self.waiting.is_empty() {
            self.throttled_ns += now.since_ns(self.counted_until);
        }
        self.counted_until = now;
    }

    fn ready_at(&self, cost: Cost) -> Moment {
        let (operations, bytes) = cost.tokens();
        let for_operations = self.operations.ready_at(operations);
        for_operations.max(self.bytes.ready_at(bytes))
    }

    fn try_charge(&mut self, now: Moment, cost: Cost) -> bool {
        if now < self.ready_at(cost) {
            return false;
        }
        let (operations, bytes) = cost.tokens();
        self.operations.take(now, operations);
        self.bytes.take(now, bytes);
        true
    }
}
