//! Decides when the node plugin trims a file system, and in which steps.

use shardmap::units::VolumeId;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The first trim is within this time after a mount, so that short-lived pods and plugins get one too.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(3600);
/// A step covers a multiple of this, and therefore whole block groups of ext4.
const STEP_BYTES: u64 = 1 << 30;
/// XFS can discard all of a free extent in each step that overlaps it, so many small steps would multiply the work.
const STEPS_MAX: u64 = 64;

/// The trims of one mounted file system. Times are measured from the start of the plugin.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    interval: Duration,
    due: Duration,
    /// The device's count of written sectors before the last complete trim.
    written: Option<u64>,
}

impl Schedule {
    /// The delay depends on the volume, so that volumes that are mounted together are not trimmed together.
    pub fn new(volume: VolumeId, now: Duration, interval: Duration) -> Self {
        let delay_s = xxh3_64(&volume.0) % interval.min(FIRST_DELAY_MAX).as_secs().max(1);
        Self {
            interval,
            due: now + Duration::from_secs(delay_s),
            written: None,
        }
    }

    /// A file system that has written nothing has freed nothing. `written` is `None` if the device does not count.
    pub fn is_due(&self, now: Duration, written: Option<u64>) -> bool {
        now >= self.due && (written.is_none() || written != self.written)
    }

    /// `written` is the count from before the trim, or `None` if the trim has failed.
    pub fn on_end(&mut self, now: Duration, written: Option<u64>) {
        (self.due, self.written) = (now + self.interval, written);
    }
}

/// Returns the offset and the length of each step. The last has no length, because the size that a file system reports
/// excludes its metadata.
pub fn steps(size_bytes: u64) -> impl Iterator<Item = (u64, Option<u64>)> {
    let length = size_bytes
        .div_ceil(STEPS_MAX)
        .max(1)
        .next_multiple_of(STEP_BYTES);
    let count = size_bytes.div_ceil(length);
    (0..count).map(move |step| (step * length, (step + 1 < count).then_some(length)))
}

#[cfg(test)]
mod test {
    use super::*;
    use std::collections::BTreeSet;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn the_first_trims_are_spread_over_an_hour() {
        let minute = |id| {
            Schedule::new(VolumeId([id; 16]), Duration::ZERO, DAY)
                .due
                .as_secs()
                / 60
        };
        let minutes: BTreeSet<u64> = (0..100).map(minute).collect();
        assert!(
            minutes.len() > 30 && minutes.last() < Some(&60),
            "{minutes:?}"
        );
    }

    #[test]
    fn a_trim_is_repeated_after_the_interval_unless_the_volume_was_idle() {
        let mut schedule = Schedule::new(VolumeId([1; 16]), Duration::ZERO, DAY);
        assert!(schedule.is_due(DAY, Some(8)));
        schedule.on_end(DAY, Some(8));
        assert!(!schedule.is_due(DAY + DAY / 2, Some(9)));
        assert!(!schedule.is_due(DAY * 2, Some(8)));
        assert!(schedule.is_due(DAY * 2, Some(9)));
        schedule.on_end(DAY * 2, None);
        assert!(schedule.is_due(DAY * 3, Some(8)) && schedule.is_due(DAY * 3, None));
    }

    #[test]
    fn a_limited_number_of_steps_covers_the_file_system() {
        for size in [1, STEP_BYTES, STEP_BYTES + 1, (64 << 30) + 1, 1 << 54] {
            let mut next = Some(0);
            for (offset, length) in steps(size) {
                assert!(next == Some(offset) && offset < size, "{size}");
                next = length.map(|length| offset + length);
            }
            assert!(next.is_none() && steps(size).count() <= 64, "{size}");
        }
    }
}
