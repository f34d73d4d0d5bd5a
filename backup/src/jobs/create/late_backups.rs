//! The part of a backup run that serves an S3 replica: every older snapshot of the volume gets a backup.
//!
//! The run takes its snapshot first. Then it uploads each older snapshot that has no backup, oldest first, and its own
//! snapshot last. Each upload is a job with its own lease, so an interrupted run keeps the backups that it has
//! completed. Each is an increment of the backup of the next older snapshot, so shared data is sent only once.

use super::{ChosenBase, CreateJob, Target};
use crate::format::{BackupBase, ReadError as _, Snapshot, SnapshotBackup, StoredBackup};
use crate::jobs::s3_replica::{all_snapshots, backup_of};
use crate::jobs::{Cluster, JobError, Runtime, SnapshotInfo};
use bucket::Bucket;

impl<B: Bucket, C: Cluster, R: Runtime> CreateJob<'_, B, C, R> {
    /// Chooses the snapshot that this job uploads, and its base. `own` is the run's snapshot. Backups with a number
    /// below `number_min` are not used.
    pub(super) async fn next_for_s3_replica(
        &self,
        own: SnapshotInfo,
        backups: &[StoredBackup],
        number_min: u32,
    ) -> Result<(Target, ChosenBase), JobError> {
        let cipher = &self.repository.cipher.for_next_backup(backups);
        let mut older = all_snapshots(self.cluster, self.prefix.volume).await?;
        older.retain(|snapshot| snapshot.record.generation < own.record.generation);
        let (mut listed, mut base, mut missing) = (Vec::new(), None, None);
        for snapshot in &older {
            let found = backup_of(backups, &snapshot.record);
            let Some(job) = found.filter(|job| job.number >= number_min) else {
                missing = Some(snapshot.clone());
                break;
            };
            let generation = snapshot.record.generation;
            listed.push(SnapshotBackup { generation, job });
            base = Some((job, &snapshot.record));
        }
        let late = missing.is_some();
        let snapshot = missing.unwrap_or(own);

        let is_usable = |saved: &Snapshot| {
            saved.generation <= snapshot.record.generation
                && older.iter().any(|other| other.record == *saved)
        };
        let newest = backups.last().map(|backup| backup.job);
        let checkpoints = self.lease.checkpoints(cipher).await?;
        let checkpoint = checkpoints.iter().rev().find(|saved| {
            saved.resumable && Some(saved.job) > newest && is_usable(&saved.record.snapshot)
        });
        let (start, base_number, base_snapshot) = match (checkpoint, base) {
            (Some(saved), _) => {
                let checkpoint = self.lease.read_checkpoint(saved, cipher).await?;
                (
                    BackupBase::Resume(checkpoint),
                    None,
                    Some(&saved.record.snapshot),
                )
            }
            (None, Some((job, base))) => {
                let record = self.lease.read_record(job, cipher).await?;
                (
                    BackupBase::Incremental(record),
                    Some(job.number),
                    Some(base),
                )
            }
            (None, None) => (BackupBase::Full, None, None),
        };
        let borrowed = base_snapshot
            .into_iter()
            .chain(late.then_some(&snapshot.record));
        self.borrowed.replace(borrowed.cloned().collect());
        let target = Target {
            snapshot,
            late,
            older_snapshots: (!late).then_some(listed),
        };
        Ok((target, ChosenBase { start, base_number }))
    }

    /// Adds the name of the snapshot to the error of a late backup that could not read it. Such a snapshot makes every
    /// run fail, and no write to the volume changes it.
    pub(super) async fn name_late_snapshot<T>(
        &self,
        result: Result<T, JobError>,
        snapshot: &SnapshotInfo,
    ) -> Result<T, JobError> {
        let is_concerned =
            |error: &JobError| matches!(error, JobError::Failed(_)) || error.is_unreadable();
        let error = match result {
            Err(error) if self.is_late.get() && is_concerned(&error) => error,
            other => return other,
        };
        let remedy = match self.cluster.snapshots(self.prefix.volume).await {
            Ok(all) if all.iter().any(|other| other.record == snapshot.record) => {
                ", so delete that snapshot and its clones if it stays unreadable"
            }
            Ok(_) => {
                ", which is deleted but is retained while a clone, a resilver or the gateway needs it; if it stays \
                 unreadable, delete its clones and wait until the full replicas are in sync, and if that does not \
                 help, remove the S3 replica and add it again"
            }
            Err(_) => "", // the error of the upload is the one to report
        };
        Err(JobError::Failed(format!(
            "the S3 replica needs a backup of the older snapshot {}@{}{remedy}: {error}",
            self.volume.name, snapshot.record.name
        )))
    }

    /// Fails if an older snapshot that this job has read, or has compared with, no longer exists. A user or a schedule
    /// may delete one at any time, and the stores then merge its blocks into another generation.
    pub(super) async fn check_borrowed_snapshots(&self) -> Result<(), JobError> {
        match self.deleted_borrowed_snapshot().await? {
            None => Ok(()),
            Some(name) => Err(JobError::Failed(format!(
                "snapshot {}@{name} was deleted while the backup used it",
                self.volume.name
            ))),
        }
    }

    /// Returns the name of such a snapshot.
    pub(super) async fn deleted_borrowed_snapshot(&self) -> Result<Option<String>, JobError> {
        let borrowed = self.borrowed.borrow().clone();
        if borrowed.is_empty() {
            return Ok(None);
        }
        let existing = all_snapshots(self.cluster, self.prefix.volume).await?;
        let is_deleted = |used: &Snapshot| existing.iter().all(|other| other.record != *used);
        Ok(borrowed.into_iter().find(is_deleted).map(|used| used.name))
    }
}
