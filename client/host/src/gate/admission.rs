//! Decides when a front end may take a buffer for a request. It runs the rate limiters of a reactor's volumes, with one
//! timer that is armed only for a request that waits or a switchover that is due.

use super::Gate;
use crate::core::rate_limit::{Cost, RateLimiter, RateLimits};
use reactor::Driver;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Moment, VolumeId};

impl Gate {
    /// Returns true if no volume of this reactor can make a request wait. A front end may then skip [`Self::admit`].
    #[inline]
    pub fn admits_all(&self) -> bool {
        self.limiters.is_empty() && self.paused.is_empty()
    }

    /// Returns whether a request may take its buffer and go on to [`Self::submit`]. A request is admitted once.
    ///
    /// The front end keeps a refused request, and asks again at the end of each reactor iteration. The gate wakes the
    /// reactor when the answer changes. `queue` identifies the device or connection within the volume. Later requests
    /// of that queue wait behind the refused one, except that a [`Cost::Free`] request may ask at any time.
    pub fn admit(&mut self, io: &mut dyn Driver, volume: VolumeId, queue: u64, cost: Cost) -> bool {
        if cost != Cost::Free && self.is_paused(volume) {
            let disk = self.switchovers.get_mut(&volume).expect("only disks pause");
            disk.on_refused(queue);
            // Requests that were charged during the pause would start together with the next full burst.
            if let Some(limiter) = self.limiters.get_mut(&volume) {
                limiter.withdraw_all();
            }
            return false;
        }
        let Some(limiter) = self.limiters.get_mut(&volume) else {
            return true;
        };
        if !enabled(Mechanism::AdmitBeforeBuffer) || limiter.admit(Moment(io.now_ns()), queue, cost)
        {
            return true;
        }
        let due = limiter.next_due().expect("a request waits");
        self.wake_by(io, due);
        false
    }

    /// Forgets the refused request of a queue that has been closed, if it has one.
    pub fn withdraw(&mut self, volume: VolumeId, queue: u64) {
        if let Some(disk) = self.switchovers.get_mut(&volume) {
            disk.withdraw(queue);
        }
        if let Some(limiter) = self.limiters.get_mut(&volume) {
            limiter.withdraw(queue);
        }
    }

    /// Returns the time since the attach in which at least one request has waited for a limit.
    pub fn throttled_ns(&self, volume: VolumeId) -> u64 {
        let limiter = self.limiters.get(&volume);
        limiter.map_or(0, RateLimiter::throttled_ns)
    }

    pub(crate) fn set_limits(&mut self, io: &mut dyn Driver, volume: VolumeId, limits: RateLimits) {
        if limits == RateLimits::default() && !self.limiters.contains_key(&volume) {
            return;
        }
        let limiter = self.limiters.entry(volume).or_default();
        limiter.set_limits(limits);
        if let Some(due) = limiter.next_due() {
            self.wake_by(io, due);
        }
    }

    /// Handles the timer. Waiting requests are admitted only here, so the front ends always ask again afterwards.
    pub(crate) fn on_admission_timer(&mut self, io: &mut dyn Driver) {
        if let Some((_, timer)) = self.admission_timer.take() {
            io.disarm(timer);
        }
        let now = Moment(io.now_ns());
        for limiter in self.limiters.values_mut() {
            limiter.on_due(now);
        }
        let due = self.limiters.values().filter_map(RateLimiter::next_due);
        if let Some(due) = due.min() {
            self.wake_by(io, due);
        }
    }

    pub(super) fn wake_by(&mut self, io: &mut dyn Driver, due: Moment) {
        match self.admission_timer {
            Some((armed_for, _)) if armed_for <= due => return,
            Some((_, timer)) => io.disarm(timer),
            None => {}
        }
        let at_ns = due.0.max(io.now_ns());
        self.admission_timer = Some((due, io.arm(self.admission_token, at_ns)));
    }
}
