//! Decides which due backups and snapshots one scheduler starts, how many at once, and when it retries after a failure.

use super::clock::TrustedClock;
use super::retention::CLOCK_TOLERANCE_MS;
use crate::jobs::BackupCheck;
use control_health::schedules::{Activity, EARLY_GAP_MS, S3Demand, Status, Task, TaskKey};
use control_state::{ScheduleAction, Timing};
use std::collections::BTreeMap;
use std::time::Duration;

/// Snapshots are cheap, and have their own limit so that no backup delays them.
const SNAPSHOTS_AT_ONCE: usize = 8;
/// A bucket gets a second job only below this total. Its first job is never limited, so that dead buckets cannot use
/// up the slots of a healthy one.
const BACKUPS_AT_ONCE: usize = 4;
/// A full upload can take hours, and must leave slots for the incremental backups of other volumes.
const FULL_UPLOADS_PER_BUCKET: usize = 2;
/// How often the backups of an S3 replica are compared with a listing of the bucket.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// The first delay after a failure. It doubles with each further failure, up to the limit for the kind of failure.
const RETRY_FIRST: Duration = Duration::from_secs(30);
const RETRY_BUCKET_MAX: Duration = Duration::from_mins(5);
const RETRY_TASK_MAX: Duration = Duration::from_mins(15);
/// Each retry after a failed verification is a full backup.
const RETRY_CORRUPT_MAX: Duration = Duration::from_hours(6);

/// One reading of the three clocks that a scheduler has.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The wall clock of metad's leader, which decides what is due.
    pub leader_unix_ms: u64,
    pub local_unix_ms: u64,
    /// This machine's monotonic clock.
    pub elapsed: Duration,
}

/// A run to perform.
#[derive(Clone, Debug)]
pub struct Job {
    pub task: Task,
    /// The last verification failed, so the backup must not depend on earlier ones.
    pub full: bool,
    /// The job only checks the backups of an S3 replica. The caller reports its end to [`Planner::finish_check`].
    pub is_check: bool,
    /// Such a check has found that a backup is needed, whether it is due or not.
    pub is_forced: bool,
    /// Why this machine cannot perform the run. No other machine has performed it, so the job records this as the
    /// failure.
    pub obstacle: Option<String>,
}

impl Job {
    fn is_full_upload(&self) -> bool {
        let is_first = self.task.record.succeeded_unix_ms == 0;
        let for_s3 = self
            .task
            .s3_replica
            .is_some_and(|s3| s3.damaged || !s3.has_backup);
        !self.is_check && (self.full || is_first || for_s3)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunResult {
    Succeeded,
    /// Another scheduler or a manual command is doing the work.
    Skipped,
    /// The bucket is unreachable or refuses requests, which affects all of its tasks.
    BucketFailed,
    /// The backup was made, and failed verification.
    Corrupt,
    Failed,
}

#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    failures: u32,
    retry_at: Duration,
}

impl Backoff {
    fn fail(&mut self, elapsed: Duration, longest: Duration) {
        let delay = RETRY_FIRST.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.retry_at = elapsed + delay.min(longest);
    }
}

/// Returns the longest delay before a retry. The gateway of an S3 replica fills until a backup succeeds, so that backup
/// is retried at least twice in each interval.
fn longest_delay(task: &Task, limit: Duration) -> Duration {
    match task.s3_replica {
        Some(_) => limit.min(Duration::from_secs(task.timing.period_s() / 2)),
        None => limit,
    }
}

/// What this scheduler remembers about a task.
#[derive(Debug)]
struct TaskHistory {
    timing: Timing,
    since_unix_ms: u64,
    started_unix_ms: u64,
    succeeded_unix_ms: u64,
    /// A monotonic time just before the latest run started.
    before_start: Duration,
    /// The monotonic time before which the next run cannot really be due, whatever the leader's clock says.
    not_before: Duration,
    backoff: Backoff,
    needs_full: bool,
    /// A check has found that the backups of the S3 replica are outdated or damaged.
    needs_run: bool,
    /// The monotonic time of the next check, and the size of the volume at the last one.
    next_check: (Duration, u64),
    /// A run was due when the current check was queued.
    due_after_check: bool,
}

impl TaskHistory {
    fn new(task: &Task) -> Self {
        Self {
            timing: task.timing,
            since_unix_ms: task.record.since_unix_ms,
            started_unix_ms: task.record.started_unix_ms,
            succeeded_unix_ms: task.record.succeeded_unix_ms,
            before_start: Duration::ZERO,
            not_before: Duration::ZERO,
            backoff: Backoff::default(),
            needs_full: false,
            needs_run: false,
            next_check: (Duration::ZERO, 0),
            due_after_check: false,
        }
    }

    fn note_success(&mut self) {
        (self.backoff, self.needs_full, self.needs_run) = (Backoff::default(), false, false);
    }

    fn is_check_due(&self, task: &Task, elapsed: Duration) -> bool {
        let (at, size_blocks) = self.next_check;
        let is_due =
            |s3: S3Demand| s3.has_backup && (elapsed >= at || s3.size_blocks != size_blocks);
        !self.needs_run && task.s3_replica.is_some_and(is_due)
    }

    fn is_run_due(&self, task: &Task, now: ClockReading) -> bool {
        let not_before = match task.is_early() {
            true => self
                .not_before
                .min(self.before_start + Duration::from_millis(EARLY_GAP_MS)),
            false => self.not_before,
        };
        self.needs_run || (task.is_due(now.leader_unix_ms) && now.elapsed >= not_before)
    }

    /// Returns when a due task joined the queue. After a failure it rejoins at the back, so that it neither blocks
    /// other tasks nor starves behind them.
    fn queued_unix_ms(&self, task: &Task, now: ClockReading) -> u64 {
        let due = task.due_unix_ms(now.leader_unix_ms);
        if self.backoff.failures > 0 {
            let waited = now.elapsed.saturating_sub(self.backoff.retry_at);
            let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
            return due.max(now.leader_unix_ms.saturating_sub(waited_ms));
        }
        // The failure may be that of another process, such as the previous `backup run --once`.
        let record = &task.record;
        if !record.failure.is_empty() && record.started_unix_ms <= now.leader_unix_ms {
            return due.max(record.started_unix_ms);
        }
        due
    }

    /// Updates the history from the task's record. `previous` is the monotonic time of the previous observation.
    fn update(&mut self, task: &Task, previous: Duration) {
        let record = &task.record;
        if record.started_unix_ms != self.started_unix_ms {
            (self.started_unix_ms, self.before_start) = (record.started_unix_ms, previous);
        }
        let was_edited = (task.timing, record.since_unix_ms) != (self.timing, self.since_unix_ms);
        if record.succeeded_unix_ms != self.succeeded_unix_ms {
            self.succeeded_unix_ms = record.succeeded_unix_ms;
            let gap_ms = task.due_after(self.succeeded_unix_ms) - self.succeeded_unix_ms;
            let gap_ms = gap_ms.min(task.timing.period_s() * 1000);
            self.not_before = self.before_start + Duration::from_millis(gap_ms - gap_ms / 100);
            self.note_success();
        } else if was_edited {
            self.not_before = Duration::ZERO;
        }
        (self.timing, self.since_unix_ms) = (task.timing, record.since_unix_ms);
    }
}

#[derive(Debug, Default)]
pub struct Planner {
    histories: BTreeMap<TaskKey, TaskHistory>,
    buckets: BTreeMap<String, Backoff>,
    /// The jobs that were due at the last observation and have not started, most urgent first.
    queue: Vec<Job>,
    running: Vec<Job>,
    observed_at: Duration,
    clock: TrustedClock,
    /// The time that retention may take as the present, and whether that is well before the leader's.
    trusted: (u64, bool),
}

impl Planner {
    /// Takes the current tasks of the cluster. `obstacle` says why this machine cannot perform a due task.
    pub fn observe(
        &mut self,
        tasks: &[Task],
        now: ClockReading,
        mut obstacle: impl FnMut(&Task) -> Option<String>,
    ) {
        self.update_histories(tasks, now);
        let activity = Activity::new(tasks, now.leader_unix_ms);
        for task in tasks {
            let history = self.histories.get_mut(&task.key()).expect("just updated");
            let is_run_due = history.is_run_due(task, now);
            let is_check_due = history.is_check_due(task, now.elapsed);
            let status = activity.status(task);
            if !(is_run_due || is_check_due)
                || status == Status::Running
                || now.elapsed < history.backoff.retry_at
            {
                continue;
            }
            history.due_after_check = is_run_due;
            // Another machine may have the bucket file or time zone that this one lacks, so give it time to begin the
            // run.
            match obstacle(task) {
                None => self.enqueue(task, None, is_check_due),
                obstacle if is_run_due && status == Status::Overdue => {
                    self.enqueue(task, obstacle, false)
                }
                Some(_) => {}
            }
        }
        let histories = &self.histories;
        self.queue
            .sort_by_cached_key(|job| histories[&job.task.key()].queued_unix_ms(&job.task, now));
    }

    /// Queues all of the tasks, whether they are due or not. Otherwise it works like [`Self::observe`].
    pub fn force(&mut self, tasks: &[Task], now: ClockReading) {
        self.update_histories(tasks, now);
        tasks
            .iter()
            .for_each(|task| self.enqueue(task, None, false));
    }

    fn update_histories(&mut self, tasks: &[Task], now: ClockReading) {
        let mut known = std::mem::take(&mut self.histories);
        for task in tasks {
            let mut history = known
                .remove(&task.key())
                .unwrap_or_else(|| TaskHistory::new(task));
            history.update(task, self.observed_at);
            self.histories.insert(task.key(), history);
        }
        self.buckets
            .retain(|name, _| tasks.iter().any(|task| task.bucket() == Some(name)));
        self.queue.clear();
        self.observed_at = now.elapsed;
        let trusted = self.clock.read(now);
        self.trusted = (trusted, now.leader_unix_ms - trusted > CLOCK_TOLERANCE_MS);
    }

    fn enqueue(&mut self, task: &Task, obstacle: Option<String>, is_check: bool) {
        let key = task.key();
        if self.running.iter().all(|other| other.task.key() != key) {
            let history = &self.histories[&key];
            self.queue.push(Job {
                task: task.clone(),
                full: history.needs_full,
                is_check,
                is_forced: history.needs_run,
                obstacle,
            });
        }
    }

    /// Returns the time that retention may take as the present.
    pub const fn trusted_unix_ms(&self) -> u64 {
        self.trusted.0
    }

    /// Returns whether the leader's clock is far ahead of what this machine expects. Retention then keeps all new
    /// items.
    pub const fn distrusts_leader_clock(&self) -> bool {
        self.trusted.1
    }

    /// Takes the next job that may start now from the queue. The caller reports its end to [`Self::finish`].
    pub fn start(&mut self, elapsed: Duration) -> Option<Job> {
        let index = self
            .queue
            .iter()
            .position(|job| self.has_slot(job, elapsed))?;
        let job = self.queue.remove(index);
        self.running.push(job.clone());
        Some(job)
    }

    /// Returns the jobs that wait for a slot or for a bucket's back-off.
    pub fn waiting(&self) -> &[Job] {
        &self.queue
    }

    fn has_slot(&self, job: &Job, elapsed: Duration) -> bool {
        let task = &job.task;
        let same = || {
            self.running
                .iter()
                .filter(|other| other.task.action == task.action)
        };
        if same().any(|other| other.task.volume == task.volume) {
            return false;
        }
        let Some(bucket) = task.bucket() else {
            return same().count() < SNAPSHOTS_AT_ONCE;
        };
        let backoff = self.buckets.get(bucket).copied().unwrap_or_default();
        let backups = self
            .running
            .iter()
            .filter(|other| other.task.action != ScheduleAction::Snapshot);
        let full_uploads = same().filter(|other| other.is_full_upload()).count();
        match same().count() {
            0 => elapsed >= backoff.retry_at,
            // A failing bucket is probed with one job at a time.
            _ => {
                backoff.failures == 0
                    && (!job.is_full_upload() || full_uploads < FULL_UPLOADS_PER_BUCKET)
                    && backups.count() < BACKUPS_AT_ONCE
            }
        }
    }

    /// Takes the result of a check, or `None` if it failed. Queues the task's run if that is needed or due.
    pub fn finish_check(&mut self, task: &Task, result: Option<&BackupCheck>, elapsed: Duration) {
        let key = task.key();
        self.running.retain(|other| other.task.key() != key);
        let Some(history) = self.histories.get_mut(&key) else {
            return;
        };
        let delay = result.map_or(RETRY_BUCKET_MAX, |_| CHECK_INTERVAL);
        history.next_check = (
            elapsed + delay,
            task.s3_replica.map_or(0, |s3| s3.size_blocks),
        );
        match result {
            Some(BackupCheck::Current) | None => {}
            Some(BackupCheck::Outdated) => history.needs_run = true,
            Some(BackupCheck::Damaged(_)) => (history.needs_run, history.needs_full) = (true, true),
        }
        if history.needs_run || history.due_after_check {
            self.enqueue(task, None, false);
        }
    }

    pub fn finish(&mut self, task: &Task, run_result: RunResult, elapsed: Duration) {
        let key = task.key();
        self.running.retain(|other| other.task.key() != key);
        if let Some(bucket) = task.bucket() {
            if run_result == RunResult::BucketFailed {
                let backoff = self.buckets.entry(bucket.to_owned()).or_default();
                backoff.fail(elapsed, longest_delay(task, RETRY_BUCKET_MAX));
            } else if run_result == RunResult::Succeeded {
                self.buckets.remove(bucket);
            }
        }
        let Some(history) = self.histories.get_mut(&key) else {
            return;
        };
        match run_result {
            RunResult::Succeeded => history.note_success(),
            RunResult::Skipped => {}
            RunResult::BucketFailed => history
                .backoff
                .fail(elapsed, longest_delay(task, RETRY_BUCKET_MAX)),
            RunResult::Failed => history
                .backoff
                .fail(elapsed, longest_delay(task, RETRY_TASK_MAX)),
            RunResult::Corrupt => {
                history.needs_full = true;
                history.backoff.fail(elapsed, RETRY_CORRUPT_MAX);
            }
        }
    }
}
