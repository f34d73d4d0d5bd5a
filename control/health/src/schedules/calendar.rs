//! Converts the timing of a schedule into the times at which it runs.

use control_state::Timing;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// Converts a Unix time to the given time zone. Times beyond the year 9999 are clamped to its end.
pub fn zoned(unix_ms: u64, zone: &TimeZone) -> ZonedDateTime {
    let time = i64::try_from(unix_ms).ok();
    let time = time.and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX)
        .to_zoned_datetime(zone.clone())
}

/// Returns the first scheduled time that is later than `unix_ms`.
///
/// A local time that daylight saving time skips is shifted by the length of the gap. A local time that occurs twice
/// counts only the first time. Each selected day therefore has exactly one run.
pub(super) fn next_after(timing: Timing, zone: &TimeZone, unix_ms: u64) -> u64 {
    match timing {
        Timing::Every(seconds) => {
            let interval_ms = seconds.saturating_mul(1000).max(1);
            (unix_ms / interval_ms + 1).saturating_mul(interval_ms)
        }
        Timing::Daily { minute, weekdays } => {
            next_time_of_day(minute, weekdays, zone, unix_ms).unwrap_or(u64::MAX)
        }
    }
}

fn next_time_of_day(minute: u16, weekdays: u8, zone: &TimeZone, unix_ms: u64) -> Option<u64> {
    let (hour, minute) = (
        i8::try_from(minute / 60).ok()?,
        i8::try_from(minute % 60).ok()?,
    );
    let time = jiff::civil::Time::new(hour, minute, 0, 0).ok()?;
    // A gap at the end of yesterday can shift yesterday's run into today.
    let yesterday = zoned(unix_ms, zone).date().yesterday().ok()?;
    let days = std::iter::successors(Some(yesterday), |day| day.tomorrow().ok()).take(9);
    days.filter(|day| weekdays >> day.weekday().to_monday_zero_offset() & 1 == 1)
        .filter_map(|day| zone.to_timestamp(day.to_datetime(time)).ok())
        .filter_map(|at| u64::try_from(at.as_millisecond()).ok())
        .find(|at| *at > unix_ms)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{berlin, ms};

    fn assert_runs(timing: Timing, from: &str, expected: &[&str]) {
        let mut at = ms(from);
        for time in expected {
            at = next_after(timing, &berlin(), at);
            assert_eq!(at, ms(time), "{} instead of {time}", zoned(at, &berlin()));
        }
    }

    const fn at_half_past_two(weekdays: u8) -> Timing {
        Timing::Daily {
            minute: 150,
            weekdays,
        }
    }

    #[test]
    fn a_time_that_daylight_saving_skips_runs_an_hour_later() {
        let expected = [
            "2026-03-28T02:30+01",
            "2026-03-29T03:30+02",
            "2026-03-30T02:30+02",
        ];
        assert_runs(
            at_half_past_two(Timing::EVERY_DAY),
            "2026-03-27T12:00Z",
            &expected,
        );
    }

    #[test]
    fn a_time_that_occurs_twice_runs_once() {
        let expected = ["2026-10-25T02:30+02", "2026-10-26T02:30+01"];
        assert_runs(
            at_half_past_two(Timing::EVERY_DAY),
            "2026-10-24T12:00Z",
            &expected,
        );
    }

    #[test]
    fn only_selected_weekdays_run() {
        let sundays = ["2026-06-07T02:30+02", "2026-06-14T02:30+02"];
        assert_runs(at_half_past_two(0b100_0000), "2026-06-01T12:00Z", &sundays);
        let monday_and_friday = ["2026-06-05T02:30+02", "2026-06-08T02:30+02"];
        assert_runs(
            at_half_past_two(0b001_0001),
            "2026-06-01T12:00Z",
            &monday_and_friday,
        );
    }

    #[test]
    fn intervals_do_not_drift() {
        let expected = ["2026-06-01T12:00Z", "2026-06-01T18:00Z"];
        assert_runs(Timing::Every(6 * 3600), "2026-06-01T06:00:19Z", &expected);
    }

    #[test]
    fn extreme_times_do_not_panic() {
        for timing in [Timing::Every(60), at_half_past_two(1)] {
            assert_eq!(next_after(timing, &berlin(), u64::MAX), u64::MAX);
            assert!(next_after(timing, &berlin(), 0) > 0);
        }
    }
}
