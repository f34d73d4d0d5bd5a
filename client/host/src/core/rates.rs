//! Computes the rates that `ubsctl top` shows from the counters of a volume.

use control_api::VolumeRates;

/// Counts the reads or the writes of a device. A discard is a write without bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
}

impl Traffic {
    pub(crate) fn count(&mut self, bytes: u32) {
        self.requests += 1;
        self.bytes += u64::from(bytes);
    }
}

/// The number and the total duration of completed operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Durations {
    pub(crate) count: u64,
    pub(crate) sum_ns: u64,
}

impl Durations {
    fn mean_us_since(self, before: Self) -> u64 {
        let mean_ns = (self.sum_ns - before.sum_ns).checked_div(self.count - before.count);
        mean_ns.unwrap_or(0).div_ceil(1_000)
    }
}

/// The counters of a volume since its attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) reads: Traffic,
    pub(crate) writes: Traffic,
    pub(crate) read_durations: Durations,
    pub(crate) write_durations: Durations,
    pub(crate) throttled_ns: u64,
}

impl Totals {
    /// Returns the rates since earlier totals of the same attachment, or `None` if the volume was idle. They are rounded
    /// up, so that a single request shows.
    pub(crate) fn rates_since(&self, before: &Self, elapsed_ns: u64) -> Option<VolumeRates> {
        let per_s = |added: u64| {
            let rate = (u128::from(added) * 1_000_000_000).div_ceil(elapsed_ns.max(1).into());
            u64::try_from(rate).unwrap_or(u64::MAX)
        };
        let throttled_ms_per_s = per_s(self.throttled_ns - before.throttled_ns) / 1_000_000;
        (self != before).then(|| VolumeRates {
            read_iops: per_s(self.reads.requests - before.reads.requests),
            write_iops: per_s(self.writes.requests - before.writes.requests),
            read_bytes_per_s: per_s(self.reads.bytes - before.reads.bytes),
            write_bytes_per_s: per_s(self.writes.bytes - before.writes.bytes),
            read_latency_us: self.read_durations.mean_us_since(before.read_durations),
            write_latency_us: self.write_durations.mean_us_since(before.write_durations),
            // A wait is counted when it ends, and may have begun in the previous interval.
            throttled_ms_per_s: throttled_ms_per_s.min(1_000),
        })
    }
}
