//! Decides which backups or snapshots a retention policy keeps.
//!
//! The tiers work as in restic. Each calendar tier keeps the newest item of each of the last N periods that have an
//! item. The tiers are evaluated independently, and an item is kept if any tier keeps it. Periods without an item use
//! no slot, so an outage deletes nothing. [`retention_tier`] allows for jumps of the clock.

use bucket::retention_tier;
use control_health::schedules::zoned;
use control_state::Retention;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

/// Clocks may differ by this much before a time counts as being in the future.
pub(super) const CLOCK_TOLERANCE_MS: u64 = 3_600_000;

/// A retention policy with the time zone and the times that are needed to apply it.
#[derive(Clone, Debug)]
pub struct Policy {
    pub retention: Retention,
    /// Days, weeks, months and years begin at midnight in this zone.
    pub zone: TimeZone,
    /// Items dated after this time were made while a clock was wrong. They are kept, and use no slot of a calendar
    /// tier.
    pub now_unix_ms: u64,
    /// Items dated before this time are kept; see [`Task::keep_before_unix_ms`](super::Task::keep_before_unix_ms).
    pub keep_before_unix_ms: u64,
    /// The longest time between two runs of the schedule. A much longer gap is an outage or a jump of the clock. `None`
    /// if gaps mean nothing.
    pub interval_ms: Option<u64>,
}

/// Identifies the period of a tier that contains a time.
type Period = fn(&ZonedDateTime) -> (i16, i16, i8, i32);

impl Policy {
    /// Takes the creation times of the items in the order in which they were made, and returns for each whether it
    /// is kept. The last item is always kept.
    pub fn keeps(&self, created_unix_ms: &[u64]) -> Vec<bool> {
        let held = self.held_count(created_unix_ms);
        let mut kept: Vec<bool> = (0..created_unix_ms.len())
            .map(|index| index < held)
            .collect();
        let last = self.retention.last.max(1) as usize;
        kept.iter_mut()
            .rev()
            .take(last)
            .for_each(|keep| *keep = true);
        let tiers = calendar_tiers(&self.retention);
        if tiers.iter().all(|(count, ..)| *count == 0) {
            return kept;
        }
        let mut dated = Vec::new();
        for (index, &created) in created_unix_ms.iter().enumerate() {
            if created > self.now_unix_ms.saturating_add(CLOCK_TOLERANCE_MS) {
                kept[index] = true;
            } else {
                dated.push((index, created));
            }
        }
        dated.reverse();
        for (count, period, hours) in tiers {
            let period_of = |unix_ms| period(&zoned(unix_ms, &self.zone));
            let gap_max = self
                .interval_ms
                .map_or(u64::MAX, |ms| hours * 3_600_000 + 2 * ms);
            for index in retention_tier::kept(&dated, count as usize, period_of, gap_max) {
                kept[index] = true;
            }
        }
        kept
    }

    /// Returns how many of the oldest items are exempt from retention.
    fn held_count(&self, created_unix_ms: &[u64]) -> usize {
        if self.retention.keeps_all() {
            return created_unix_ms.len();
        }
        if self.keep_before_unix_ms == 0 {
            return 0;
        }
        let by_date = created_unix_ms
            .iter()
            .rposition(|at| *at < self.keep_before_unix_ms);
        // If the clock was behind at the restore of metad, the older items have later dates.
        let by_order = created_unix_ms
            .windows(2)
            .rposition(|pair| pair[0] > pair[1]);
        by_date.max(by_order).map_or(0, |index| index + 1)
    }
}

/// Returns the count of each tier, its periods, and their maximum length in hours.
fn calendar_tiers(retention: &Retention) -> [(u32, Period, u64); 5] {
    // The offset distinguishes the hour that occurs twice when daylight saving time ends.
    let hour: Period = |t| (t.year(), t.day_of_year(), t.hour(), t.offset().seconds());
    let day: Period = |t| (t.year(), t.day_of_year(), 0, 0);
    let week: Period = |t| {
        let week = t.date().iso_week_date();
        (week.year(), week.week().into(), 0, 0)
    };
    let month: Period = |t| (t.year(), t.month().into(), 0, 0);
    let year: Period = |t| (t.year(), 0, 0, 0);
    [
        (retention.hourly, hour, 1),
        (retention.daily, day, 25),
        (retention.weekly, week, 7 * 24 + 1),
        (retention.monthly, month, 31 * 24 + 1),
        (retention.yearly, year, 366 * 24),
    ]
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::{berlin, ms};

    const DAY_MS: u64 = 86_400_000;

    fn kept(retention: Retention, now_unix_ms: u64, times: &[u64]) -> Vec<u64> {
        let zone = berlin();
        let keeps = Policy {
            retention,
            zone,
            now_unix_ms,
            keep_before_unix_ms: 0,
            interval_ms: None,
        }
        .keeps(times);
        let all = times.iter().zip(keeps);
        all.filter_map(|(time, keep)| keep.then_some(*time))
            .collect()
    }

    fn daily(daily: u32) -> Retention {
        Retention {
            daily,
            ..Retention::default()
        }
    }

    #[test]
    fn pruning_after_every_run_keeps_the_same_as_pruning_once() {
        let retention = Retention {
            last: 2,
            hourly: 3,
            daily: 3,
            weekly: 3,
            monthly: 3,
            yearly: 2,
        };
        let (first, now) = (ms("2025-11-01T00:00Z"), ms("2026-02-11T12:00Z"));
        let all: Vec<u64> = (first..=now).step_by(6 * 3_600_000).collect();
        let mut pruned = Vec::new();
        for &time in &all {
            pruned.push(time);
            pruned = kept(retention, time, &pruned);
        }
        let expected = [
            "2025-12-31T18:00Z", // monthly and yearly
            "2026-01-31T18:00Z", // monthly
            "2026-02-01T18:00Z", // weekly: a Sunday
            "2026-02-08T18:00Z", // weekly
            "2026-02-09T18:00Z", // daily
            "2026-02-10T18:00Z", // daily
            "2026-02-11T00:00Z", // hourly
            "2026-02-11T06:00Z", // last and hourly
            "2026-02-11T12:00Z", // every tier
        ];
        assert_eq!(pruned, expected.map(ms));
        assert_eq!(kept(retention, now, &all), pruned);
    }

    #[test]
    fn days_begin_at_local_midnight() {
        let times = [
            "2026-06-01T21:00Z",
            "2026-06-01T21:59Z",
            "2026-06-01T22:00Z",
        ]
        .map(ms);
        assert_eq!(kept(daily(5), times[2], &times), times[1..]);
    }

    #[test]
    fn an_outage_deletes_only_what_one_run_replaces() {
        let times = [1, 2, 3, 900].map(|day| day * DAY_MS);
        assert_eq!(kept(daily(3), times[3], &times), times[1..]);
    }

    #[test]
    fn items_from_a_wrong_clock_do_not_displace_history() {
        let ahead = [100, 101, 9000, 9001, 9002].map(|day| day * DAY_MS);
        assert_eq!(kept(daily(2), 102 * DAY_MS, &ahead), ahead);
        let behind = [100, 101, 1, 2, 3].map(|day| day * DAY_MS);
        assert_eq!(
            kept(daily(2), 3 * DAY_MS, &behind),
            [100, 101, 2, 3].map(|day| day * DAY_MS)
        );
        assert_eq!(kept(daily(2), 102 * DAY_MS, &behind), behind);
    }

    /// Runs a schedule twice a day. Returns the numbers of the runs that remain after each run.
    fn history(retention: Retention, clock: impl Fn(u64) -> u64) -> Vec<Vec<u64>> {
        let mut runs = Vec::new();
        let run = |number| {
            runs.push(number);
            let policy = Policy {
                retention,
                zone: TimeZone::UTC,
                now_unix_ms: clock(number),
                keep_before_unix_ms: 0,
                interval_ms: Some(DAY_MS / 2),
            };
            let times: Vec<u64> = runs.iter().map(|run| clock(*run)).collect();
            let mut keeps = policy.keeps(&times).into_iter();
            runs.retain(|_| keeps.next().unwrap());
            runs.clone()
        };
        (0..800).map(run).collect()
    }

    /// The scheduler has the same wrong clock as the leader, and has not seen it jump.
    #[test]
    fn a_clock_that_is_60_days_wrong_never_shortens_the_history() {
        let start = ms("2026-01-01T01:00Z");
        let right = |run| start + run * DAY_MS / 2;
        let weekly = Retention {
            weekly: 4,
            ..daily(7)
        };
        let monthly = Retention {
            monthly: 3,
            ..daily(7)
        };
        for retention in [daily(7), weekly, monthly] {
            let expected = history(retention, right);
            for skew_ms in [-60 * 86_400_000, 60 * 86_400_000] {
                for wrong in [201..202, 207..213, 231..260] {
                    let skew = |run| skew_ms * i64::from(wrong.contains(&run));
                    let found =
                        history(retention, |run| right(run).saturating_add_signed(skew(run)));
                    for (found, expected) in found.iter().zip(&expected) {
                        let has_days = expected.iter().rev().take(7).all(|run| found.contains(run));
                        assert!(
                            has_days && found[0] <= expected[0],
                            "{skew_ms}, {wrong:?}: {found:?}, {expected:?}"
                        );
                    }
                    assert_eq!(found.last(), expected.last(), "the surplus expires");
                }
            }
        }
    }

    #[test]
    fn keep_last_ignores_the_clock_and_an_empty_policy_keeps_everything() {
        let times = [9000 * DAY_MS, 5, 3];
        let last = Retention {
            last: 2,
            ..Retention::default()
        };
        assert_eq!(kept(last, 10, &times), [5, 3]);
        assert_eq!(kept(Retention::default(), 10, &times), times);
        assert!(kept(last, 10, &[]).is_empty());
    }
}
