//! Performs one scheduled backup or snapshot of one volume: takes the lease on the run, creates the backup or snapshot,
//! applies retention, and records the outcome.

use super::core::{Job, Policy, RunResult, Task, TaskKey};
use super::{Environment, Event, RunError};
use crate::jobs::BackupCheck;
use control_api::client::MetadError;
use control_health::schedules::overdue::failure_note_prefix;
use control_state::{
    Command, RefusalCode, RunOutcome, S3Check, SnapshotOwner, Subject, VolumeChange, limits,
};
use futures::future::{Either, select};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

const RENEW_EVERY: Duration = Duration::from_millis(limits::RUN_LEASE_MS / 4);

/// The versions of the runs that this scheduler holds.
#[derive(Debug, Default)]
pub(super) struct Leases(RefCell<BTreeMap<TaskKey, u64>>);

impl Leases {
    pub(super) async fn release_all(&self, env: &impl Environment) {
        let held: Vec<TaskKey> = self.0.borrow().keys().cloned().collect();
        for key in held {
            if let Err(reason) = self.end(env, key, RunOutcome::Cancelled).await {
                let text = format!("cannot release a run, so its lease has to expire: {reason}");
                return env.report(Event::Warning(&text));
            }
        }
    }

    async fn end(
        &self,
        env: &impl Environment,
        key: TaskKey,
        outcome: RunOutcome,
    ) -> Result<(), MetadError> {
        let Some(version) = self.0.borrow_mut().remove(&key) else {
            return Ok(());
        };
        let (volume, schedule) = key;
        let change = VolumeChange::EndRun {
            schedule,
            version,
            outcome,
        };
        match env.command(Command::ChangeVolume { volume, change }).await {
            // The schedule or the volume was deleted during the run.
            Err(reason) if reason.refusal() == Some(RefusalCode::NotFound) => Ok(()),
            ended => ended,
        }
    }
}

pub(super) struct Run<'a, E> {
    pub(super) env: &'a E,
    pub(super) leases: &'a Leases,
    pub(super) job: Job,
    pub(super) leader_unix_ms: u64,
    /// The time that retention takes as the present.
    pub(super) trusted_unix_ms: u64,
}

/// A backup or snapshot that was made.
struct RunOutput {
    /// The number of the backup; 0 for a snapshot.
    number: u32,
    retention: Result<(), RunError>,
}

impl<E: Environment> Run<'_, E> {
    /// Performs the run. If the run succeeds but its retention fails, returns the message for that failure.
    pub(super) async fn perform(&self) -> Result<Option<String>, RunError> {
        let task = &self.job.task;
        self.begin().await?;
        let output = match select(pin!(self.work()), pin!(self.renew())).await {
            Either::Left((output, _)) => output,
            Either::Right(((), work)) => work.await,
        };
        let outcome = match &output {
            Ok(output) => RunOutcome::Succeeded(output.number),
            Err(error) if error.run_result == RunResult::Skipped => RunOutcome::Cancelled,
            Err(error) => RunOutcome::Failed(truncate_note(&error.message)),
        };
        if let (RunOutcome::Failed(reason), Some(bucket), false) =
            (&outcome, task.bucket(), task.is_leased)
        {
            let (prefix, machine) = (failure_note_prefix(bucket), self.env.machine());
            self.record_event(&format!("{prefix}{machine}: {reason}"))
                .await;
        }
        if let (Err(error), None) = (&output, self.obstacle()) {
            self.record_failure(error).await;
        }
        let ended = self.leases.end(self.env, task.key(), outcome).await;
        let output = output?;
        ended.map_err(|reason| {
            RunError::new(
                RunResult::Failed,
                format!("metad has not recorded the run: {reason}"),
            )
        })?;
        let Err(reason) = output.retention else {
            return Ok(None);
        };
        let text = format!("{task} succeeded, but its retention failed: {reason}");
        self.record_event(&text).await;
        Ok(Some(text))
    }

    /// Checks the backups of an S3 replica, and reports a lost object. It takes no lease, because it changes nothing.
    pub(super) async fn check(&self) -> Result<BackupCheck, RunError> {
        let task = &self.job.task;
        let result = self.env.check_s3_backups(task).await;
        match &result {
            Ok(BackupCheck::Damaged(loss)) => {
                self.record_check(S3Check::Damaged(truncate_note(loss)))
                    .await
            }
            Ok(BackupCheck::Current) => self.record_check(S3Check::Reachable).await,
            Ok(BackupCheck::Outdated) => {} // the backup that follows shows whether the bucket works
            Err(error) => self.record_failure(error).await,
        }
        let result = result?;
        if let BackupCheck::Damaged(loss) = &result {
            let text = format!(
                "a backup of the S3 replica of volume {} is damaged, and the next backup will be full: {loss}; check \
                 the bucket's lifecycle rules",
                task.volume_name
            );
            self.env.report(Event::Warning(&text));
            self.record_event(&text).await;
        }
        Ok(result)
    }

    /// Tells metad about a failure that puts the volume's S3 replica in doubt.
    async fn record_failure(&self, error: &RunError) {
        let text = truncate_note(&error.message);
        match error.run_result {
            RunResult::BucketFailed => self.record_check(S3Check::Unreachable(text)).await,
            RunResult::Corrupt => self.record_check(S3Check::Damaged(text)).await,
            RunResult::Succeeded | RunResult::Skipped | RunResult::Failed => {}
        }
    }

    /// Sends the result of a check to metad, unless metad knows it already.
    async fn record_check(&self, outcome: S3Check) {
        let task = &self.job.task;
        let Some((has_failure, bucket)) = task.has_bucket_failure.zip(task.bucket()) else {
            return;
        };
        let is_new = match outcome {
            S3Check::Reachable => has_failure,
            S3Check::Unreachable(_) => !has_failure,
            S3Check::Damaged(_) => true,
        };
        let bucket = bucket.to_owned();
        if is_new
            && let Err(reason) = self
                .change(VolumeChange::S3Checked { bucket, outcome })
                .await
        {
            let text = format!("cannot record the check of {task}: {reason}");
            self.env.report(Event::Warning(&text));
        }
    }

    async fn change(&self, change: VolumeChange) -> Result<(), MetadError> {
        let volume = self.job.task.volume;
        self.env
            .command(Command::ChangeVolume { volume, change })
            .await
    }

    async fn begin(&self) -> Result<(), RunError> {
        let task = &self.job.task;
        if !task.is_leased {
            return Ok(());
        }
        let (schedule, version) = (task.record.schedule.clone(), task.record.version);
        let machine = self.env.machine();
        match self
            .change(VolumeChange::BeginRun {
                schedule,
                version,
                machine,
            })
            .await
        {
            Ok(()) => {
                self.leases.0.borrow_mut().insert(task.key(), version + 1);
                Ok(())
            }
            Err(reason)
                if matches!(
                    reason.refusal(),
                    Some(RefusalCode::StillUsed | RefusalCode::NotFound)
                ) =>
            {
                Err(RunError::new(RunResult::Skipped, reason))
            }
            Err(reason) => Err(reason.into()),
        }
    }

    /// Renews the lease until it is lost. The work then continues, because the lease in the bucket also protects a
    /// backup.
    async fn renew(&self) {
        let task = &self.job.task;
        if !task.is_leased {
            return;
        }
        loop {
            self.env.sleep(RENEW_EVERY).await;
            let (schedule, version) = (task.record.schedule.clone(), task.record.version + 1);
            if let Err(reason) = self
                .change(VolumeChange::RenewRun { schedule, version })
                .await
            {
                self.env.report(Event::Warning(&format!(
                    "cannot renew the lease on {task}: {reason}"
                )));
                if reason.refusal().is_some() {
                    return;
                }
            }
        }
    }

    /// Returns why this machine cannot perform the run. That says nothing about the bucket.
    fn obstacle(&self) -> Option<String> {
        self.job
            .obstacle
            .clone()
            .or_else(|| self.job.task.zone_error())
    }

    async fn work(&self) -> Result<RunOutput, RunError> {
        let task = &self.job.task;
        if let Some(reason) = self.obstacle() {
            return Err(RunError::new(RunResult::BucketFailed, reason));
        }
        match task.bucket() {
            Some(bucket) => self.back_up(bucket).await,
            None => self.snapshot().await,
        }
    }

    async fn back_up(&self, bucket: &str) -> Result<RunOutput, RunError> {
        let task = &self.job.task;
        let (backup, number, at_unix_ms) = self.env.create_backup(&self.job).await?;
        if let Err(error) = self.env.verify(&backup).await {
            let name = format!("{}@{number}", task.volume_name);
            let message = if error.run_result == RunResult::Corrupt {
                self.discard_base(bucket).await;
                format!(
                    "backup {name} failed verification, and the next backup will be full: {error}"
                )
            } else {
                format!("backup {name} could not be verified: {error}")
            };
            return Err(RunError::new(error.run_result, message));
        }
        self.env.publish(&backup).await?;
        self.check_after_loss(&backup).await;
        if task.name.is_none() {
            let (bucket, record) = (bucket.to_owned(), number);
            self.change(VolumeChange::BackedUp {
                bucket,
                point: record,
                at_unix_ms,
            })
            .await?;
        }
        let policy = self.current_policy().await;
        let usable = policy.as_ref().ok().and_then(Option::as_ref);
        let pruned = self.env.finish_backup(task, backup, usable).await;
        let retention = policy.and(pruned);
        Ok(RunOutput { number, retention })
    }

    /// Checks the backups of an S3 replica if the new one has found a lost object. That backup has repaired only
    /// itself, and the backups of older snapshots may still need the object.
    async fn check_after_loss(&self, backup: &E::Backup) {
        let task = &self.job.task;
        let metad_records_checks = task.has_bucket_failure.is_some();
        if metad_records_checks
            && self.env.has_found_loss(backup)
            && let Err(reason) = self.check().await
        {
            let text = format!("cannot check the backups of {task} after a lost object: {reason}");
            self.env.report(Event::Warning(&text));
        }
    }

    /// Deletes the base snapshot, so that the next backup is full whichever machine or command makes it.
    async fn discard_base(&self, bucket: &str) {
        let (volume, owner) = (
            self.job.task.volume,
            SnapshotOwner::Backup(bucket.to_owned()),
        );
        let discard = async {
            let snapshots = self.env.snapshots(volume).await?;
            for base in snapshots.iter().filter(|s| s.owner == owner && !s.pending) {
                let generation = base.generation;
                self.env
                    .command(Command::DeleteSnapshot { volume, generation })
                    .await?;
            }
            Ok::<(), MetadError>(())
        };
        if let Err(reason) = discard.await {
            let text = format!("cannot delete the base snapshot of a corrupt backup: {reason}");
            self.env.report(Event::Warning(&text));
        }
    }

    async fn snapshot(&self) -> Result<RunOutput, RunError> {
        let task = &self.job.task;
        let existing = self.env.snapshots(task.volume).await?;
        let taken: Vec<&str> = existing.iter().map(|s| s.name.as_str()).collect();
        let name = task.snapshot_name(self.leader_unix_ms, &taken);
        self.env.create_snapshot(task, &name).await?;
        let mut deleted = Vec::new();
        let retention = self.prune_snapshots(&mut deleted).await;
        let (name, deleted) = (&name, &deleted);
        self.env.report(Event::Snapshot {
            task,
            name,
            deleted,
        });
        Ok(RunOutput {
            number: 0,
            retention,
        })
    }

    async fn prune_snapshots(&self, deleted: &mut Vec<String>) -> Result<(), RunError> {
        let Some(policy) = self.current_policy().await? else {
            return Ok(());
        };
        let (volume, schedule) = self.job.task.key();
        let owner = SnapshotOwner::Schedule(schedule);
        let mut own = self.env.snapshots(volume).await?;
        own.retain(|snapshot| snapshot.owner == owner && !snapshot.pending);
        let times: Vec<u64> = own.iter().map(|s| s.created_unix_ms).collect();
        let expired = own
            .into_iter()
            .zip(policy.keeps(&times))
            .filter(|(_, keep)| !keep);
        let mut result = Ok(());
        for (snapshot, _) in expired {
            let generation = snapshot.generation;
            match self
                .env
                .command(Command::DeleteSnapshot { volume, generation })
                .await
            {
                Ok(()) => deleted.push(snapshot.name),
                Err(reason) if reason.refusal().is_none() => return Err(reason.into()),
                // A view or a rollback uses it, or it is already deleted. A later run tries again.
                Err(reason)
                    if matches!(
                        reason.refusal(),
                        Some(RefusalCode::StillUsed | RefusalCode::NotFound)
                    ) => {}
                Err(reason) => result = Err(reason.into()),
            }
        }
        result
    }

    /// Reads the current retention policy, which may have changed during a run of several hours. Returns `None` if
    /// nothing is to be deleted.
    async fn current_policy(&self) -> Result<Option<Policy>, RunError> {
        let key = self.job.task.key();
        let tasks = self.env.observe(Some(key.0)).await?.tasks;
        let prunes = |task: &Task| !task.retention.keeps_all() && task.unknown_zone.is_none();
        let current = tasks
            .into_iter()
            .find(|task| task.key() == key)
            .filter(prunes);
        Ok(current.map(|task| Policy {
            retention: task.retention,
            zone: task.zone,
            now_unix_ms: self.trusted_unix_ms,
            keep_before_unix_ms: task.keep_before_unix_ms,
            interval_ms: Some(task.timing.period_s() * 1000),
        }))
    }

    async fn record_event(&self, text: &str) {
        let (subject, text) = (Subject::Volume(self.job.task.volume), truncate_note(text));
        if let Err(reason) = self.env.command(Command::Note { subject, text }).await {
            self.env
                .report(Event::Warning(&format!("cannot record an event: {reason}")));
        }
    }
}

fn truncate_note(text: &str) -> String {
    text[..text.floor_char_boundary(limits::NOTE_BYTES_MAX)].to_owned()
}
