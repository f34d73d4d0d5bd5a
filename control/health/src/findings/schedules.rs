//! Finds scheduled backups and snapshots that are late or have failed.

use super::finding::{Finding, Level};
use crate::schedules::overdue::{reason_with_events, start_scheduler};
use crate::schedules::{Activity, Observation, Status, Task};
use crate::text::{count_of, seconds, time};
use control_state::EventRecord;
use std::collections::BTreeMap;

/// Returns one finding for each schedule that needs attention. A schedule without a name is reported per volume.
pub(super) fn late(observation: &Observation, events: &[EventRecord]) -> Vec<Finding> {
    let now = observation.leader_unix_ms;
    let activity = Activity::new(&observation.tasks, now);
    let mut groups: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    for task in observation
        .tasks
        .iter()
        .filter(|task| activity.needs_attention(task))
    {
        let volume = task.name.is_none().then_some(task.volume);
        groups
            .entry((&task.record.schedule, volume))
            .or_default()
            .push(task);
    }
    let finding = |tasks: Vec<&Task>| {
        let failed = tasks.iter().find(|task| !task.record.failure.is_empty());
        let task = *failed.unwrap_or(&tasks[0]);
        let last = match task.record.succeeded_unix_ms {
            0 => "there is none yet".to_owned(),
            last => format!("the last one is from {}", time(last)),
        };
        let reason = reason_with_events(task, activity.status(task), events, now);
        let reason = reason
            .map(|reason| format!("; {reason}"))
            .unwrap_or_default();
        let others = match tasks.len() - 1 {
            0 => String::new(),
            count => format!(
                "; the schedule is also late for {}",
                count_of(count, "other volume")
            ),
        };
        let show = task.name.as_ref().map_or_else(
            || "backup schedule".into(),
            |name| format!("schedule show {name}"),
        );
        let check = if task.bucket().is_some() {
            "backup"
        } else {
            "snapshot"
        };
        let remedy = format!(
            "see `ubsctl {show}`, and `systemctl status ubs-backups` on the machines that run schedules"
        );
        Finding::new(
            Level::Warning,
            check,
            format!("{task} is late: {last}{reason}{others}"),
            remedy,
        )
        .needs(format!("one every {}", seconds(task.timing.period_s())))
    };
    let late = groups.into_values().map(finding);
    late.chain(no_scheduler(&observation.tasks, &activity))
        .collect()
}

/// Warns before a run is missed. A task that is late already has a finding with the same remedy.
fn no_scheduler(tasks: &[Task], activity: &Activity<'_>) -> Option<Finding> {
    let is_unattended = |task: &&Task| {
        let is_waiting = matches!(activity.status(task), Status::NoScheduler | Status::Overdue);
        task.lacks_scheduler && is_waiting && !activity.needs_attention(task)
    };
    let task = tasks.iter().find(is_unattended)?;
    let found = format!("no scheduler runs, so {task} will not be made");
    Some(Finding::new(
        Level::Warning,
        "scheduler",
        found,
        start_scheduler(task),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::volume;
    use crate::schedules::tasks;
    use control_api::{BackupView, SchedulesView, VolumeView};
    use control_state::{Retention, RunRecord, Schedule, ScheduleAction, Selector, Timing};
    use jiff::tz::TimeZone;

    fn findings(list: &[Schedule], volumes: &[VolumeView], now_unix_ms: u64) -> Vec<Finding> {
        let schedules = SchedulesView {
            level: shardmap::level::Level::NEWEST,
            now_unix_ms,
            list: list.to_vec(),
            ..SchedulesView::default()
        };
        let tasks = tasks(&schedules, volumes, |_| Some(TimeZone::UTC));
        late(
            &Observation {
                tasks,
                leader_unix_ms: now_unix_ms,
            },
            &[],
        )
    }

    #[test]
    fn a_schedule_without_a_name_is_late_after_two_intervals() {
        let mut all = [volume([true; 3])];
        all[0].backups = vec![BackupView {
            bucket: "site".into(),
            every_s: 60,
            keep: 0,
            since_unix_ms: 1_000_000,
            last_backup: 0,
            last_unix_ms: 0,
            idle: false,
        }];
        assert_eq!(findings(&[], &all, 1_120_000), []);
        let found = findings(&[], &all, 1_120_001).remove(0);
        assert_eq!(found.level, Level::Warning);
        assert!(
            found
                .found
                .contains("volume v to bucket site is late: there is none yet; no scheduler")
        );
        all[0].backups[0].every_s = 0;
        assert_eq!(findings(&[], &all, 9_000_000), []);
    }

    #[test]
    fn a_nightly_label_schedule_is_one_finding_soon_after_its_time() {
        let mut list = [Schedule {
            name: "nightly".into(),
            action: ScheduleAction::Snapshot,
            selector: Selector::Labels(BTreeMap::new()),
            timing: Timing::Daily {
                minute: 60,
                weekdays: Timing::EVERY_DAY,
            },
            time_zone: "UTC".into(),
            retention: Retention::default(),
            paused: false,
        }];
        let runs = vec![RunRecord {
            schedule: "nightly".into(),
            since_unix_ms: 1,
            ..RunRecord::default()
        }];
        let volumes = vec![
            VolumeView {
                runs,
                ..volume([true; 3])
            };
            3
        ];
        assert_eq!(findings(&list, &volumes, 69 * 60_000), []);
        let found = findings(&list, &volumes, 71 * 60_000);
        assert_eq!(found.len(), 1);
        assert!(
            found[0]
                .found
                .starts_with("the snapshot of volume v (schedule nightly) is late")
        );
        assert!(found[0].found.ends_with("also late for 2 other volumes"));
        list[0].paused = true;
        assert_eq!(findings(&list, &volumes, 9_000 * 60_000), []);
    }
}
