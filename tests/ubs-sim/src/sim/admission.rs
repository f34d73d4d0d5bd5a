//! Simulates the part of a front end in which requests wait for the rate limits of their volume.
//!
//! As in ublk and NBD, a request takes its buffer when the real gate has admitted it. The meters count it at that
//! moment, on the host's clock, and share no code with the gate.

use host::{Cost, Gate, RateLimits};
use reactor::Driver;
use shardmap::units::VolumeId;
use std::collections::VecDeque;

const SECOND_NS: u128 = 1_000_000_000;
/// The burst that the manual allows, and a millisecond for rounding.
const BURST_NS: u128 = SECOND_NS + 1_000_000;
/// Each started unit of this size counts as one operation.
const OPERATION_BYTES: u32 = 128 << 10;

/// Finds an interval in which more than rate × time + burst was used.
#[derive(Debug, Default)]
struct Meter {
    at_ns: u64,
    /// The largest use beyond rate × time of any interval that ends at `at_ns`, in billionths.
    excess: u128,
}

impl Meter {
    /// Counts a use, and returns whether all intervals that end now are within the limit. Zero is no limit.
    fn allows(&mut self, now_ns: u64, amount: u32, per_s: u64) -> bool {
        let earned = u128::from(now_ns - self.at_ns) * u128::from(per_s);
        self.excess = self.excess.saturating_sub(earned) + u128::from(amount) * SECOND_NS;
        self.at_ns = now_ns;
        per_s == 0 || self.excess <= u128::from(per_s) * BURST_NS
    }
}

/// A request that may take its buffer now.
pub(crate) struct Admitted {
    pub(crate) id: u64,
    pub(crate) has_waited: bool,
    /// The limits, if this request exceeds one of them.
    pub(crate) exceeded: Option<RateLimits>,
}

/// The waiting requests of one volume on one reactor.
pub(crate) struct Admission {
    volume: VolumeId,
    limits: RateLimits,
    operations: Meter,
    bytes: Meter,
    waiting: VecDeque<(u64, Cost)>,
    notify: Box<dyn FnMut(Admitted)>,
}

impl Admission {
    pub(crate) fn new(volume: VolumeId, notify: impl FnMut(Admitted) + 'static) -> Self {
        Self {
            volume,
            limits: RateLimits::default(),
            operations: Meter::default(),
            bytes: Meter::default(),
            waiting: VecDeque::new(),
            notify: Box::new(notify),
        }
    }

    pub(crate) const fn limits(&self) -> RateLimits {
        self.limits
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Follows the limits of a volume. Only different limits allow a new burst.
    pub(crate) fn set_limits(&mut self, volume: VolumeId, limits: RateLimits) {
        if volume == self.volume && limits != self.limits {
            self.limits = limits;
            (self.operations, self.bytes) = (Meter::default(), Meter::default());
        }
    }

    pub(crate) fn offer(&mut self, io: &mut dyn Driver, gate: &mut Gate, id: u64, cost: Cost) {
        if gate.admit(io, self.volume, id, cost) {
            self.count(io.now_ns(), id, cost, false);
        } else {
            self.waiting.push_back((id, cost));
        }
    }

    /// Asks for the waiting requests again. This sets no timer, because the gate must wake the reactor.
    pub(crate) fn retry(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        while let Some((id, cost)) = self.waiting.front().copied()
            && gate.admit(io, self.volume, id, cost)
        {
            self.waiting.pop_front();
            self.count(io.now_ns(), id, cost, true);
        }
    }

    fn count(&mut self, now_ns: u64, id: u64, cost: Cost, has_waited: bool) {
        let (operations, bytes) = match cost {
            Cost::Free => (0, 0),
            Cost::Discard => (1, 0),
            Cost::Transfer(bytes) => (bytes.div_ceil(OPERATION_BYTES), bytes),
        };
        let limits = self.limits;
        let is_allowed = self.operations.allows(now_ns, operations, limits.iops_max)
            && self.bytes.allows(now_ns, bytes, limits.bytes_per_s_max);
        (self.notify)(Admitted {
            id,
            has_waited,
            exceeded: (!is_allowed).then_some(limits),
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_meter_allows_one_burst_and_the_rate_however_long_it_was_idle() {
        let (mut meter, start_ns) = (Meter::default(), 3_600_000_000_000);
        assert!(meter.allows(start_ns, 100, 100));
        assert!((1..=500).all(|nth| meter.allows(start_ns + nth * 10_000_000, 1, 100)));
        assert!(!meter.allows(start_ns + 5_005_000_000, 1, 100));
        assert!(!Meter::default().allows(start_ns, 101, 100));
        assert!(Meter::default().allows(start_ns, u32::MAX, 0));
    }
}
