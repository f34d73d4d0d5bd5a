//! Named schedules for backups and snapshots, and the record of their runs on each volume.
//!
//! metad stores schedules and grants each run to one scheduler at a time. The scheduler in the `backup` crate decides
//! when a run is due, and performs it.

use super::limits;
use super::model::Volume;
use serde::{Deserialize, Serialize};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use ubs_capnp::Wire;

/// The creator of a snapshot, which may therefore delete it automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum SnapshotOwner {
    /// The operator or the CSI driver. Below level 13, every snapshot has this owner.
    #[default]
    User,
    /// The backups to the bucket of this name. The snapshot is the base of the next incremental backup.
    Backup(String),
    /// The snapshot schedule of this name.
    Schedule(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Schedule {
    pub name: String,
    pub action: ScheduleAction,
    pub selector: Selector,
    pub timing: Timing,
    /// The IANA name of the time zone for [`Timing::Daily`] and for the days of [`Retention`].
    pub time_zone: String,
    pub retention: Retention,
    /// A paused schedule does not run and is never overdue.
    pub paused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire)]
pub enum ScheduleAction {
    Snapshot,
    /// Back up to the bucket of this name.
    Backup(String),
}

/// The volumes that a schedule covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Selector {
    Volume(VolumeId),
    /// Every volume that has all of these labels. An empty map selects all volumes.
    Labels(BTreeMap<String, String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Timing {
    /// At every multiple of this number of seconds since 1970.
    Every(u64),
    Daily {
        /// Minutes after local midnight.
        minute: u16,
        /// Bit 0 is Monday and bit 6 is Sunday.
        weekdays: u8,
    },
}

/// How many backups or snapshots each tier keeps. If all tiers are zero, everything is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

/// The progress of one schedule on one volume. All times are from the leader's wall clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct RunRecord {
    /// The name of the schedule, or [`unnamed_schedule`].
    pub schedule: String,
    /// Increases when a run begins and when it ends, so that a scheduler cannot act on an outdated record.
    pub version: u64,
    /// When the schedule began to cover the volume, was resumed, or was given a new timing.
    pub since_unix_ms: u64,
    /// When the last successful run began; 0 if there was none.
    pub succeeded_unix_ms: u64,
    /// When the latest run began; 0 if there was none.
    pub started_unix_ms: u64,
    /// When the scheduler last renewed its lease on the run; 0 once the run has ended.
    pub renewed_unix_ms: u64,
    /// The machine of the latest run.
    pub machine: String,
    /// Why the last completed run failed; empty if it succeeded.
    pub failure: String,
    /// See [`Backups::idle`](crate::Backups::idle).
    pub idle: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum RunOutcome {
    /// Holds the number of the backup, or 0 for a snapshot.
    Succeeded(u32),
    Failed(String),
    /// The run did nothing, and the schedule is still due.
    Cancelled,
}

/// Returns the key under which runs of a `ubsctl backup schedule` schedule are recorded. It cannot collide with a named
/// schedule, because no schedule name contains a colon.
pub fn unnamed_schedule(bucket: &str) -> String {
    format!("{UNNAMED_PREFIX}{bucket}")
}

pub(crate) const UNNAMED_PREFIX: &str = "bucket:";

impl Selector {
    /// Returns whether the selector covers a volume. Views and open-access volumes have no snapshots, so they are never
    /// covered.
    pub fn covers(&self, id: VolumeId, volume: &Volume) -> bool {
        let selected = match self {
            Self::Volume(only) => *only == id,
            Self::Labels(labels) => labels.iter().all(|(k, v)| volume.labels.get(k) == Some(v)),
        };
        selected && volume.origin.is_none() && !volume.open_access
    }
}

impl Timing {
    /// The value of `weekdays` that selects all seven days.
    pub const EVERY_DAY: u8 = 0x7f;

    /// Returns the longest time between two runs, in seconds, without regard to daylight saving time.
    pub fn period_s(self) -> u64 {
        match self {
            Self::Every(seconds) => seconds,
            Self::Daily { weekdays, .. } => {
                let runs_on = |day: &u64| weekdays >> (day % 7) & 1 == 1;
                let gap_after = |day: u64| (day + 1..=day + 7).find(runs_on).map(|next| next - day);
                let longest = (0..7).filter(runs_on).filter_map(gap_after).max();
                longest.unwrap_or(7) * 86_400
            }
        }
    }
}

impl Retention {
    /// Returns the name and count of each tier, from the finest to the coarsest.
    pub const fn tiers(&self) -> [(&'static str, u32); 6] {
        [
            ("last", self.last),
            ("hourly", self.hourly),
            ("daily", self.daily),
            ("weekly", self.weekly),
            ("monthly", self.monthly),
            ("yearly", self.yearly),
        ]
    }

    pub fn keeps_all(&self) -> bool {
        *self == Self::default()
    }
}

impl RunRecord {
    /// Returns whether a scheduler holds the lease on a run. A clock step in either direction can end the lease.
    pub const fn is_running(&self, now_unix_ms: u64) -> bool {
        self.renewed_unix_ms > 0
            && self.renewed_unix_ms.abs_diff(now_unix_ms) < limits::RUN_LEASE_MS
    }

    /// Returns the time since the last successful run, or since `since_unix_ms` if that is later. A time that is more
    /// than one period in the future was recorded while the clock was wrong, and is ignored. The age is zero
    /// while the volume is idle.
    pub fn age_ms(&self, now_unix_ms: u64, timing: Timing) -> u64 {
        if self.idle {
            return 0;
        }
        let latest = now_unix_ms.saturating_add(timing.period_s() * 1000);
        let times = [self.succeeded_unix_ms, self.since_unix_ms].into_iter();
        now_unix_ms.saturating_sub(times.filter(|at| *at <= latest).max().unwrap_or_default())
    }
}
