//! The state and the document of a named schedule, with its last and next run for each volume.

use crate::unless_zero;
use control_api::{SchedulesView, VolumeView};
use control_health::schedules::overdue::reason;
use control_health::schedules::{Activity, Status, Task};
use control_state::{Retention, ScheduleAction, Selector, Timing};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The index of a day is its bit in [`Timing::Daily`].
pub const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

pub fn time_of_day(minute: u16) -> String {
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

pub fn day_names(weekdays: u8) -> Vec<&'static str> {
    let selected = (0..7).filter(|day| weekdays >> day & 1 == 1);
    selected.map(|day: usize| DAYS[day]).collect()
}

/// Returns the urgency of a status and its name.
const fn state(status: Status<'_>) -> (u8, &'static str) {
    match status {
        Status::OnTime => (0, "ok"),
        Status::Paused => (1, "paused"),
        Status::Queued => (2, "queued"),
        Status::Running => (3, "running"),
        Status::NoScheduler => (4, "no scheduler"),
        Status::Overdue | Status::Blocked(_) => (5, "overdue"),
        Status::Failed => (6, "failed"),
    }
}

#[derive(Debug)]
pub struct Listing {
    pub schedules: SchedulesView,
    pub volumes: Vec<VolumeView>,
    pub tasks: Vec<Task>,
}

impl Listing {
    pub fn activity(&self) -> Activity<'_> {
        Activity::new(&self.tasks, self.schedules.now_unix_ms)
    }

    pub fn entry<'a>(
        &'a self,
        schedule: &'a control_state::Schedule,
        activity: &'a Activity<'a>,
    ) -> Entry<'a> {
        let own = self
            .tasks
            .iter()
            .filter(|task| task.record.schedule == schedule.name);
        Entry {
            schedule,
            tasks: own.collect(),
            listing: self,
            activity,
        }
    }
}

/// A schedule with the tasks of the volumes that it covers.
#[derive(Debug)]
pub struct Entry<'a> {
    pub schedule: &'a control_state::Schedule,
    pub tasks: Vec<&'a Task>,
    pub listing: &'a Listing,
    activity: &'a Activity<'a>,
}

impl Entry<'_> {
    pub fn next(&self, task: &Task) -> Option<u64> {
        (!task.paused).then(|| task.due_unix_ms(self.listing.schedules.now_unix_ms))
    }

    /// Returns the task whose run is due first.
    pub fn first(&self) -> Option<&Task> {
        self.tasks
            .iter()
            .copied()
            .min_by_key(|task| self.next(task))
    }

    /// Returns the most urgent state of any covered volume.
    pub fn state(&self) -> &'static str {
        let states = self
            .tasks
            .iter()
            .map(|task| state(self.activity.status(task)));
        let idle = if self.schedule.paused {
            "paused"
        } else {
            "no volumes"
        };
        states.max().map_or(idle, |(_, word)| word)
    }

    pub fn bucket(&self) -> Option<&str> {
        match &self.schedule.action {
            ScheduleAction::Snapshot => None,
            ScheduleAction::Backup(bucket) => Some(bucket),
        }
    }

    pub fn run(&self, task: &Task) -> Run {
        let status = self.activity.status(task);
        Run {
            volume: task.volume_name.clone(),
            volume_id: task.volume.to_string(),
            last_unix_ms: unless_zero(task.record.succeeded_unix_ms),
            next_unix_ms: self.next(task),
            state: state(status).1,
            note: reason(task, status),
        }
    }
}

/// The runs of a schedule for one volume.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    pub volume: String,
    volume_id: String,
    /// The last successful run.
    pub last_unix_ms: Option<u64>,
    pub next_unix_ms: Option<u64>,
    /// `ok`, `paused`, `queued`, `running`, `no scheduler`, `overdue` or `failed`.
    pub state: &'static str,
    pub note: Option<String>,
}

/// How many backups or snapshots a schedule keeps: the last ones, and the newest of each hour, day, week, month and
/// year. If all numbers are 0, it keeps all.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Keep {
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
    yearly: u32,
}

impl From<Retention> for Keep {
    fn from(
        Retention {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }: Retention,
    ) -> Self {
        Self {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }
    }
}

impl From<Keep> for Retention {
    fn from(
        Keep {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }: Keep,
    ) -> Self {
        Self {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Schedule {
    name: String,
    /// `backup` or `snapshot`.
    action: &'static str,
    bucket: Option<String>,
    /// The only volume that it covers. Otherwise it covers those with all labels of `selector`.
    volume_id: Option<String>,
    selector: Option<BTreeMap<String, String>>,
    every_seconds: Option<u64>,
    /// The time of day, such as `02:30`.
    at: Option<String>,
    days: Option<Vec<&'static str>>,
    time_zone: String,
    keep: Keep,
    paused: bool,
    /// The most urgent state of its runs, or `no volumes`.
    state: &'static str,
    next_unix_ms: Option<u64>,
    volumes: Vec<Run>,
}

impl From<&Entry<'_>> for Schedule {
    fn from(entry: &Entry<'_>) -> Self {
        let schedule = entry.schedule;
        let (volume_id, selector) = match &schedule.selector {
            Selector::Volume(id) => (Some(id.to_string()), None),
            Selector::Labels(labels) => (None, Some(labels.clone())),
        };
        let (every_seconds, at, days) = match schedule.timing {
            Timing::Every(seconds) => (Some(seconds), None, None),
            Timing::Daily { minute, weekdays } => {
                (None, Some(time_of_day(minute)), Some(day_names(weekdays)))
            }
        };
        Self {
            name: schedule.name.clone(),
            action: if entry.bucket().is_some() {
                "backup"
            } else {
                "snapshot"
            },
            bucket: entry.bucket().map(str::to_owned),
            volume_id,
            selector,
            every_seconds,
            at,
            days,
            time_zone: schedule.time_zone.clone(),
            keep: schedule.retention.into(),
            paused: schedule.paused,
            state: entry.state(),
            next_unix_ms: entry.first().and_then(|task| entry.next(task)),
            volumes: entry.tasks.iter().map(|task| entry.run(task)).collect(),
        }
    }
}
