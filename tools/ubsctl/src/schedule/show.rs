//! `ubsctl schedule ls` and `show`: print the settings of named schedules, and their last and next runs.

use crate::context::Context;
use crate::output::{
    Format, Row, eprint_line, or_dash, print_detail, print_line, print_list, table,
};
use crate::volume::seconds;
use backup::schedule::core::Task;
use control_state::{Retention, Selector, Timing};
use documents::schedule::{Entry, Schedule, day_names, time_of_day};
use jiff::Timestamp;
use operations::{Failure, schedules};
use serde_json::json;

pub(super) async fn list(context: &Context) -> Result<(), Failure> {
    let listing = schedules::listing(context).await?;
    let activity = listing.activity();
    let rows = listing.schedules.list.iter().map(|schedule| {
        let entry = listing.entry(schedule, &activity);
        Row {
            name: schedule.name.clone(),
            cells: pairs(&entry).into_iter().map(|(_, value)| value).collect(),
            json: json!(Schedule::from(&entry)),
        }
    });
    let columns = &[
        "NAME", "TARGET", "SELECTS", "VOLUMES", "WHEN", "KEEPS", "NEXT", "STATE",
    ];
    print_list(context.format, "ScheduleList", columns, rows);
    if context.format == Format::Table && listing.tasks.iter().any(|task| task.name.is_none()) {
        eprint_line(
            "ubsctl: there are also schedules without a name; `ubsctl backup schedule` lists them",
        );
    }
    Ok(())
}

/// Prints a schedule. `changed` is the result of `create --if-not-exists`.
pub(super) async fn show(
    context: &Context,
    name: &str,
    changed: Option<bool>,
) -> Result<(), Failure> {
    let listing = schedules::listing(context).await?;
    let schedule = schedules::find_in(&listing.schedules.list, name)?;
    let activity = listing.activity();
    let entry = listing.entry(schedule, &activity);
    let mut pairs = pairs(&entry);
    pairs.insert(5, ("time zone", schedule.time_zone.clone()));
    let mut json = json!(Schedule::from(&entry));
    if let Some(changed) = changed {
        json["changed"] = changed.into();
    }
    print_detail(context.format, "Schedule", name, &pairs, json);
    if context.format != Format::Table {
        return Ok(());
    }
    if let Some(reason) = entry.tasks.first().and_then(|task| task.zone_error()) {
        eprint_line(&format!(
            "ubsctl: the times shown assume UTC, because {reason}"
        ));
    }
    if entry.tasks.is_empty() {
        eprint_line("ubsctl: the schedule covers no volume at present");
    } else {
        let rows: Vec<Vec<String>> = entry.tasks.iter().map(|task| cells(&entry, task)).collect();
        print_line("");
        print_line(&table(
            &["VOLUME", "LAST", "NEXT", "STATE", "NOTE"],
            rows.iter(),
        ));
    }
    Ok(())
}

/// Formats a time in the schedule's time zone, such as `2026-03-29 03:30 CEST`.
fn local_time(task: &Task, unix_ms: Option<u64>) -> String {
    let time = unix_ms.and_then(|ms| Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok());
    let zoned = time.map(|time| time.to_zoned_datetime(task.zone.clone()));
    zoned.map_or_else(
        || "-".into(),
        |time| time.strftime("%Y-%m-%d %H:%M %Z").to_string(),
    )
}

fn when(timing: Timing) -> String {
    match timing {
        Timing::Every(s) if s < 3600 && s.is_multiple_of(60) => format!("every {} min", s / 60),
        Timing::Every(s) => format!("every {}", seconds(s)),
        Timing::Daily {
            minute,
            weekdays: Timing::EVERY_DAY,
        } => format!("daily at {}", time_of_day(minute)),
        Timing::Daily { minute, weekdays } => format!(
            "{} at {}",
            day_names(weekdays).join(","),
            time_of_day(minute)
        ),
    }
}

fn keeps(retention: Retention) -> String {
    if retention.keeps_all() {
        return "all".into();
    }
    let tiers = retention
        .tiers()
        .into_iter()
        .filter(|(_, count)| *count > 0);
    let tiers: Vec<String> = tiers
        .map(|(tier, count)| format!("{tier} {count}"))
        .collect();
    tiers.join(", ")
}

fn selects(entry: &Entry<'_>) -> String {
    match &entry.schedule.selector {
        Selector::Volume(id) => {
            let volume = entry.listing.volumes.iter().find(|volume| volume.id == *id);
            volume.map_or_else(|| id.to_string(), |volume| volume.name.clone())
        }
        Selector::Labels(labels) if labels.is_empty() => "all volumes".into(),
        Selector::Labels(labels) => {
            let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
            pairs.collect::<Vec<_>>().join(",")
        }
    }
}

fn pairs(entry: &Entry<'_>) -> Vec<(&'static str, String)> {
    let target = entry
        .bucket()
        .map_or_else(|| "snapshots".into(), |bucket| format!("bucket {bucket}"));
    let next = entry
        .first()
        .map_or_else(|| "-".into(), |task| local_time(task, entry.next(task)));
    vec![
        ("name", entry.schedule.name.clone()),
        ("target", target),
        ("selects", selects(entry)),
        ("volumes", entry.tasks.len().to_string()),
        ("when", when(entry.schedule.timing)),
        ("keeps", keeps(entry.schedule.retention)),
        ("next", next),
        ("state", entry.state().into()),
    ]
}

fn cells(entry: &Entry<'_>, task: &Task) -> Vec<String> {
    let run = entry.run(task);
    vec![
        run.volume,
        local_time(task, run.last_unix_ms),
        local_time(task, run.next_unix_ms),
        run.state.into(),
        or_dash(&run.note.unwrap_or_default()),
    ]
}
