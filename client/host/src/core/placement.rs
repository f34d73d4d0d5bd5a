//! Chooses the reactor that serves a volume. A reactor is an IO thread with its own buffers and its own connections to
//! the storage servers.
//!
//! The choice lasts as long as the device and is not saved. The host asks for a new device only after the previous
//! reactor has reported the end of the old one, so two reactors never have the same volume.

use control_api::VolumeRates;
use std::num::NonZeroUsize;

/// The traffic that weighs as much as an idle volume, which may become busy later. Each takes about 1 % of a core.
const IOPS_PER_WEIGHT: u64 = 1000;
const BYTES_PER_S_PER_WEIGHT: u64 = 8 << 20;

fn weight(rates: Option<VolumeRates>) -> u64 {
    let traffic =
        |it: VolumeRates| it.iops() / IOPS_PER_WEIGHT + it.bytes_per_s() / BYTES_PER_S_PER_WEIGHT;
    1 + rates.map_or(0, traffic)
}

/// Returns the reactor with the least load, and the first of those if several are equal. `in_use` yields the reactor
/// and the recent rates of each attached volume, including those on reactors that take no new volumes.
pub(crate) fn least_loaded(
    reactors: NonZeroUsize,
    in_use: impl Iterator<Item = (usize, Option<VolumeRates>)>,
) -> usize {
    let mut loads = vec![0_u64; reactors.get()];
    let candidates = in_use.filter(|(reactor, _)| *reactor < reactors.get());
    candidates.for_each(|(reactor, rates)| loads[reactor] += weight(rates));
    let least = (0..reactors.get()).min_by_key(|reactor| loads[*reactor]);
    least.expect("a host has a reactor")
}
