//! Decides which backups or snapshots a retention policy keeps.
//!
//! The tiers work as in restic. Each calendar tier keeps the newest item of each of the last N periods that have an
//! item. The tiers are evaluated independently, and an item is kept if any tier keeps it. Periods without an item use
//! no slot, so an outage deletes nothing.

use control_health::schedules::zoned;
use control_state::Retention;
use jiff::Zoned;
use jiff::tz::TimeZone;
use std::cmp::Reverse;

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
}

/// Identifies the period of a tier that contains a time.
type Period = fn(&Zoned) -> (i16, i16, i8, i32);

impl Policy {
    /// Takes the creation times of the items in the order in which they were made, and returns for each whether it
    /// is kept. The last item is always kept.
    pub fn keeps(&self, created_unix_ms: &[u64]) -> Vec<bool> {
        let is_held = |at: &u64| self.retention.keeps_all() || *at < self.keep_before_unix_ms;
        let mut kept: Vec<bool> = created_unix_ms.iter().map(is_held).collect();
        let last = self.retention.last.max(1) as usize;
        kept.iter_mut()
            .rev()
            .take(last)
            .for_each(|keep| *keep = true);
        let tiers = calendar_tiers(&self.retention);
        if tiers.iter().all(|(count, _)| *count == 0) {
            return kept;
        }
        let mut dated = Vec::new();
        for (index, &created) in created_unix_ms.iter().enumerate() {
            if created > self.now_unix_ms.saturating_add(CLOCK_TOLERANCE_MS) {
                kept[index] = true;
            } else {
                dated.push((zoned(created, &self.zone), index));
            }
        }
        dated.sort_by_key(|(time, index)| Reverse((time.timestamp(), *index)));
        for (count, period) in tiers {
            let periods = dated.chunk_by(|(a, _), (b, _)| period(a) == period(b));
            for newest_first in periods.take(count as usize) {
                kept[newest_first[0].1] = true;
            }
        }
        kept
    }
}

fn calendar_tiers(retention: &Retention) -> [(u32, Period); 5] {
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
        (retention.hourly, hour),
        (retention.daily, day),
        (retention.weekly, week),
        (retention.monthly, month),
        (retention.yearly, year),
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
        assert_eq!(
            kept(daily(2), 102 * DAY_MS, &behind),
            [100, 101, 3].map(|day| day * DAY_MS)
        );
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
