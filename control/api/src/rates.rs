//! The IO rates that a host reports for a busy volume.

use serde::Serialize;
use ubs_capnp::Wire;

/// The means over the host's last report interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeRates {
    pub read_iops: u64,
    pub write_iops: u64,
    pub read_bytes_per_s: u64,
    pub write_bytes_per_s: u64,
    pub read_latency_us: u64,
    pub write_latency_us: u64,
    /// The part of each second in which a request waited for the volume's limits, from 0 to 1000.
    pub throttled_ms_per_s: u64,
}

impl VolumeRates {
    pub const fn iops(&self) -> u64 {
        self.read_iops.saturating_add(self.write_iops)
    }

    pub const fn bytes_per_s(&self) -> u64 {
        self.read_bytes_per_s.saturating_add(self.write_bytes_per_s)
    }

    /// Returns the mean latency of reads and writes together, or 0 if there were none.
    pub fn latency_us(&self) -> u64 {
        let reads = self.read_latency_us.saturating_mul(self.read_iops);
        let writes = self.write_latency_us.saturating_mul(self.write_iops);
        reads.saturating_add(writes) / self.iops().max(1)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_mean_latency_is_weighted_by_operations() {
        let rates = VolumeRates {
            read_iops: 900,
            read_latency_us: 100,
            write_iops: 100,
            write_latency_us: 1100,
            ..VolumeRates::default()
        };
        assert_eq!(rates.latency_us(), 200);
        assert_eq!(VolumeRates::default().latency_us(), 0);
    }
}
