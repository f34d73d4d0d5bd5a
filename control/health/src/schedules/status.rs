//! Derives the status of a volume's scheduled backups or snapshots (a *task*) from the runs that metad has recorded:
//! for example, whether the next run is not yet due, the last one failed, or no scheduler is working on an overdue one.

use super::task::Task;
use control_state::{RunRecord, ScheduleAction};
use std::collections::BTreeMap;

/// A running scheduler begins a due run within this time.
const START_GRACE_MS: u64 = 60_000;
/// A due run that no scheduler is working towards needs attention after this time, which allows for a scheduler
/// restart.
const ATTENTION_GRACE_MS: u64 = 600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status<'a> {
    Paused,
    /// The next run is not due, has only just become due, or is skipped because nothing has changed.
    OnTime,
    /// Like `OnTime`, but no scheduler runs that would begin the next run.
    NoScheduler,
    Running,
    /// The last completed run failed.
    Failed,
    /// The run is due, and a scheduler is working on other volumes for the same destination.
    Queued,
    /// The run is due, and the scheduler is backing off after this failure on another volume.
    Blocked(&'a RunRecord),
    /// The run is due, and no scheduler has worked for its destination since.
    Overdue,
}

/// What the schedulers are doing for each destination.
#[derive(Debug)]
pub struct Activity<'a> {
    now_unix_ms: u64,
    /// A run in progress, or else the one that started last.
    latest: BTreeMap<&'a ScheduleAction, &'a RunRecord>,
}

impl<'a> Activity<'a> {
    pub fn new(tasks: &'a [Task], now_unix_ms: u64) -> Self {
        let rank = |record: &RunRecord| (record.is_running(now_unix_ms), record.started_unix_ms);
        let plausible = |task: &&Task| {
            task.record.started_unix_ms <= now_unix_ms.saturating_add(START_GRACE_MS)
        };
        let mut latest = BTreeMap::new();
        for task in tasks.iter().filter(plausible) {
            let best = latest.entry(&task.action).or_insert(&task.record);
            if rank(&task.record) > rank(best) {
                *best = &task.record;
            }
        }
        Self {
            now_unix_ms,
            latest,
        }
    }

    pub fn status(&self, task: &Task) -> Status<'a> {
        let now = self.now_unix_ms;
        if task.record.is_running(now) {
            return Status::Running;
        }
        if task.paused {
            return Status::Paused;
        }
        if !task.record.failure.is_empty() {
            return Status::Failed;
        }
        let waited_ms = self.waited_ms(task);
        if waited_ms < START_GRACE_MS || task.is_idle() {
            return match task.lacks_scheduler {
                true => Status::NoScheduler,
                false => Status::OnTime,
            };
        }
        let Some(&latest) = self.latest.get(&task.action) else {
            return Status::Overdue;
        };
        let idle_ms = now.saturating_sub(latest.started_unix_ms);
        if latest.is_running(now) {
            Status::Queued
        } else if !latest.failure.is_empty() && idle_ms <= waited_ms {
            Status::Blocked(latest)
        } else if idle_ms < START_GRACE_MS {
            Status::Queued
        } else {
            Status::Overdue
        }
    }

    /// Returns whether the operator should be warned about the task.
    pub fn needs_attention(&self, task: &Task) -> bool {
        let age_ms = task.record.age_ms(self.now_unix_ms, task.timing);
        let is_stalled = matches!(self.status(task), Status::Blocked(_) | Status::Overdue);
        // The last backup of an S3 replica is old after every idle period.
        let may_be_old = task.is_idle()
            || (task.s3_replica.is_some() && task.record.is_running(self.now_unix_ms));
        !task.paused
            && (!task.record.failure.is_empty()
                || (age_ms > 2 * 1000 * task.timing.period_s() && !may_be_old)
                || (is_stalled && self.waited_ms(task) > ATTENTION_GRACE_MS))
    }

    /// Returns how long the task has been due while its schedule was active.
    fn waited_ms(&self, task: &Task) -> u64 {
        let now = self.now_unix_ms;
        let since = Some(task.record.since_unix_ms).filter(|since| *since <= now);
        now.saturating_sub(task.due_unix_ms(now).max(since.unwrap_or_default()))
    }
}
