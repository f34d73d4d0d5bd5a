//! Samples the counters of a reactor's volumes once per report interval. Its timer runs only while a volume has IO.

use crate::core::rates::Totals;
use control_api::VolumeRates;
use reactor::{Driver, Token};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

#[derive(Debug)]
pub(crate) struct RateSampler {
    token: Token,
    /// `None` if the program reports no rates.
    pub(crate) interval_ms: Option<u64>,
    /// The start of the current interval, while the timer is armed.
    began_ns: Option<u64>,
    previous: BTreeMap<VolumeId, Totals>,
}

impl RateSampler {
    pub(crate) const fn new(token: Token) -> Self {
        Self {
            token,
            interval_ms: None,
            began_ns: None,
            previous: BTreeMap::new(),
        }
    }

    /// Begins an interval, unless one is running.
    #[inline]
    pub(crate) fn on_activity(&mut self, io: &mut dyn Driver) {
        if let (None, Some(interval_ms)) = (self.began_ns, self.interval_ms) {
            let now_ns = io.now_ns();
            self.began_ns = Some(now_ns);
            io.arm(self.token, now_ns + interval_ms * 1_000_000);
        }
    }

    /// Ends the interval, and returns the rates of all volumes.
    pub(crate) fn on_timer(
        &mut self,
        io: &mut dyn Driver,
        totals: BTreeMap<VolumeId, Totals>,
    ) -> Vec<(VolumeId, Option<VolumeRates>)> {
        let elapsed_ns = io.now_ns() - self.began_ns.take().expect("the timer was armed");
        let rates = totals.iter().map(|(volume, now)| {
            let before = self.previous.get(volume).copied().unwrap_or_default();
            (*volume, now.rates_since(&before, elapsed_ns))
        });
        let rates: Vec<_> = rates.collect();
        self.previous = totals;
        // One more interval must follow, which may report that the volume has become idle.
        if rates.iter().any(|(_, rates)| rates.is_some()) {
            self.on_activity(io);
        }
        rates
    }

    /// Prepares for a new attachment, whose counters start at zero.
    pub(crate) fn reset(&mut self, volume: VolumeId) {
        self.previous.remove(&volume);
    }
}
