//! Chooses the reactor that serves a volume. A reactor is an IO thread with its own buffers and its own connections to
//! the storage servers.
//!
//! The choice lasts as long as the device and is not saved. The host asks for a new device only after the previous
//! reactor has reported the end of the old one, so two reactors never have the same volume.

use std::num::NonZeroUsize;

/// Returns the reactor with the fewest volumes, and the first of those if several are equal. `in_use` yields the
/// reactor of each attached volume, including those that take no new volumes.
pub(crate) fn least_loaded(reactors: NonZeroUsize, in_use: impl Iterator<Item = usize>) -> usize {
    let mut volumes = vec![0_usize; reactors.get()];
    let candidates = in_use.filter(|reactor| *reactor < reactors.get());
    candidates.for_each(|reactor| volumes[reactor] += 1);
    let least = (0..reactors.get()).min_by_key(|reactor| volumes[*reactor]);
    least.expect("a host has a reactor")
}
