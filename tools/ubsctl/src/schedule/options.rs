//! Parses the options of `ubsctl schedule create` and `set`: which volumes a schedule covers, when it runs, and how
//! many backups or snapshots it keeps.

use crate::complete;
use crate::context::Context;
use crate::duration::parse_seconds;
use control_state::{Retention, Schedule, Selector, Timing};
use operations::Failure;
use operations::schedules::{parse_days, parse_time_of_day, parse_zone, select_volume};
use std::collections::BTreeMap;

#[derive(Clone, clap::Args, Default, PartialEq)]
pub(crate) struct Settings {
    /// Apply the schedule to this volume, given by name or UUID.
    #[arg(long, add = complete::volumes(), conflicts_with_all = ["selector", "all_volumes"])]
    volume: Option<String>,
    /// Apply the schedule to every volume that has all of these labels, including volumes that get them later.
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_label, value_delimiter = ',', conflicts_with = "all_volumes")]
    selector: Vec<(String, String)>,
    /// Apply the schedule to every volume, including those that are created later.
    #[arg(long)]
    all_volumes: bool,
    /// Run at this interval, such as 15m, 6h or 1d. The first run is due immediately.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, conflicts_with_all = ["at", "days"])]
    every: Option<u64>,
    /// Run at this time of day, such as 02:30.
    #[arg(long, value_name = "HH:MM", value_parser = parse_time_of_day)]
    at: Option<u16>,
    /// Run only on these days, such as mon-fri or sat,sun [default: every day]
    #[arg(long, value_parser = parse_days)]
    days: Option<u8>,
    /// Use this time zone, such as Europe/Berlin, for --at and --days, and to decide where each hour, day, week, month
    /// and year begins for the --keep options [default: this machine's]
    #[arg(long, value_name = "ZONE", value_parser = parse_zone)]
    time_zone: Option<String>,
    #[command(flatten)]
    keep: Keep,
}

#[derive(Clone, clap::Args, Default, PartialEq)]
#[expect(
    clippy::struct_field_names,
    reason = "the fields are named after the options"
)]
pub(crate) struct Keep {
    /// Keep the N newest backups or snapshots.
    #[arg(long, value_name = "N", visible_alias = "keep")]
    keep_last: Option<u32>,
    /// Keep the newest backup or snapshot of each hour, for the last N hours that have one.
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// Keep the newest backup or snapshot of each day, for the last N days that have one.
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Keep the newest backup or snapshot of each week, for the last N weeks that have one. Weeks begin on Monday.
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Keep the newest backup or snapshot of each month, for the last N months that have one.
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Keep the newest backup or snapshot of each year, for the last N years that have one.
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,
}

impl Keep {
    /// Replaces the tiers for which an option was given.
    pub(crate) fn over(&self, old: Retention) -> Retention {
        Retention {
            last: self.keep_last.unwrap_or(old.last),
            hourly: self.keep_hourly.unwrap_or(old.hourly),
            daily: self.keep_daily.unwrap_or(old.daily),
            weekly: self.keep_weekly.unwrap_or(old.weekly),
            monthly: self.keep_monthly.unwrap_or(old.monthly),
            yearly: self.keep_yearly.unwrap_or(old.yearly),
        }
    }
}

impl Settings {
    /// Replaces the parts of the schedule for which an option was given.
    pub(super) async fn apply(
        self,
        context: &Context,
        schedule: &mut Schedule,
    ) -> Result<(), Failure> {
        schedule.timing = self.timing(schedule.timing)?;
        schedule.retention = self.keep.over(schedule.retention);
        if let Some(zone) = self.time_zone {
            schedule.time_zone = zone;
        }
        if let Some(volume) = &self.volume {
            schedule.selector = select_volume(context, volume).await?;
        } else if self.all_volumes || !self.selector.is_empty() {
            let mut labels = BTreeMap::new();
            for (key, value) in self.selector {
                if labels.insert(key.clone(), value).is_some() {
                    return Err(Failure::usage(format!(
                        "the selector names label {key} twice, but a volume must match all labels; create one schedule for each value"
                    )));
                }
            }
            schedule.selector = Selector::Labels(labels);
        }
        Ok(())
    }

    fn timing(&self, old: Timing) -> Result<Timing, Failure> {
        let (old_minute, old_days) = match old {
            Timing::Every(_) => (None, Timing::EVERY_DAY),
            Timing::Daily { minute, weekdays } => (Some(minute), weekdays),
        };
        match (self.every, self.at.or(old_minute), self.days) {
            (Some(seconds), ..) => Ok(Timing::Every(seconds)),
            (None, Some(minute), days) => Ok(Timing::Daily {
                minute,
                weekdays: days.unwrap_or(old_days),
            }),
            (None, None, Some(_)) => {
                Err(Failure::usage("--days needs a time of day; add --at HH:MM"))
            }
            (None, None, None) => Ok(old),
        }
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let pair = text
        .split_once('=')
        .filter(|(key, value)| !key.is_empty() && !value.is_empty());
    let pair = pair.map(|(key, value)| (key.to_owned(), value.to_owned()));
    pair.ok_or_else(|| format!("{text:?} is not a label; use KEY=VALUE, such as tier=gold"))
}
