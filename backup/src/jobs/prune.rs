//! The jobs that delete backups, either individually or by applying a retention policy.

use super::find::{self, BackupName, ClusterVolumes, StoredVolume, format_time};
use super::{BackupTime, Cluster, JobError, Repository, Retention, Runtime, snapshots};
use crate::format::{
    ActiveReader, BackupError, Job, Lease, Snapshot, StoredBackup, SweepResult, with_heartbeats,
};
use crate::mechanism::{Mechanism, enabled};
use bucket::Bucket;
use std::collections::BTreeSet;

/// The backups that a job deleted, and the space that it freed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedBackups {
    /// The name of the volume.
    pub volume: String,
    pub numbers: Vec<u32>,
    pub freed_objects: u64,
    pub freed_bytes: u64,
}

impl DeletedBackups {
    /// Returns the names of the deleted backups, such as `data@12`.
    pub fn names(&self) -> Vec<String> {
        let name = |number| format!("{}@{number}", self.volume);
        self.numbers.iter().map(name).collect()
    }
}

/// Which backups a job deletes.
#[derive(Clone, Copy)]
enum Selection<'a> {
    /// The job only deletes objects that no backup needs.
    Nothing,
    One(&'a BackupName),
    /// The backups that retention does not keep. The job is refused if an instant restore reads one of them.
    Expired(Retention<'a>),
    /// Like `Expired`, but skips the backups that an instant restore reads.
    ExpiredAndUnused(Retention<'a>),
}

/// Deletes one backup. `cluster` is `None` if no cluster can be reached.
pub async fn delete<C: Cluster>(
    repository: &Repository<impl Bucket>,
    cluster: Option<&C>,
    runtime: &impl Runtime,
    name: &BackupName,
) -> Result<DeletedBackups, JobError> {
    let known = match cluster {
        Some(cluster) => Some(ClusterVolumes::of(cluster).await?),
        None => None,
    };
    let volume = find::volume_for_deletion(repository, &name.volume, known.as_ref()).await?;
    volume.check_unambiguous(&repository.bucket, name).await?;
    let job = DeleteJob {
        repository,
        cluster: cluster.zip(known.as_ref()),
        runtime,
        volume: &volume,
    };
    job.run("backup delete", Selection::One(name)).await
}

/// Deletes the backups of a volume that `retention` does not keep. `volume` is a name or a UUID.
pub async fn prune(
    repository: &Repository<impl Bucket>,
    cluster: &impl Cluster,
    runtime: &impl Runtime,
    volume: &str,
    retention: Retention<'_>,
) -> Result<DeletedBackups, JobError> {
    let known = ClusterVolumes::of(cluster).await?;
    let volume = find::volume_for_deletion(repository, volume, Some(&known)).await?;
    let job = DeleteJob {
        repository,
        cluster: Some((cluster, &known)),
        runtime,
        volume: &volume,
    };
    job.run("backup prune", Selection::Expired(retention)).await
}

/// Applies retention, if there is any, and deletes the objects that no backup needs.
pub(crate) async fn after_backup(
    repository: &Repository<impl Bucket>,
    cluster: &impl Cluster,
    runtime: &impl Runtime,
    volume: &StoredVolume,
    retention: Option<Retention<'_>>,
) -> Result<DeletedBackups, JobError> {
    let known = ClusterVolumes::of(cluster).await?;
    let job = DeleteJob {
        repository,
        cluster: Some((cluster, &known)),
        runtime,
        volume,
    };
    let selection = retention.map_or(Selection::Nothing, Selection::ExpiredAndUnused);
    job.run("backup prune", selection).await
}

struct DeleteJob<'a, B, C, R> {
    repository: &'a Repository<B>,
    cluster: Option<(&'a C, &'a ClusterVolumes)>,
    runtime: &'a R,
    volume: &'a StoredVolume,
}

impl<B: Bucket, C: Cluster, R: Runtime> DeleteJob<'_, B, C, R> {
    async fn run(
        &self,
        command: &str,
        selection: Selection<'_>,
    ) -> Result<DeletedBackups, JobError> {
        let (bucket, claim) = (&self.repository.bucket, self.runtime.claim(command));
        let lease = Lease::take_to_delete(bucket, self.volume.prefix, &claim, self.runtime).await?;
        let heartbeat = async || lease.heartbeat().await;
        let deleted =
            with_heartbeats(self.runtime, heartbeat, self.delete(&lease, selection)).await;
        // The lease is released after an error too, or the next job would have to wait for it.
        let released = lease.release().await;
        let deleted = deleted?;
        released?;
        Ok(deleted)
    }

    async fn delete(
        &self,
        lease: &Lease<'_, B>,
        selection: Selection<'_>,
    ) -> Result<DeletedBackups, JobError> {
        let cipher = &self.repository.cipher;
        let backups = lease.summaries(cipher).await?;
        let jobs = self.select(lease, &backups, selection).await?;
        let snapshots = self.snapshots_of(lease, &backups, &jobs).await?;
        lease.mark_deleted(jobs.iter().copied()).await?;
        if let Some((cluster, _)) = self.cluster {
            let volume = self.volume.prefix.volume;
            snapshots::delete_all(cluster, self.runtime, volume, &snapshots).await;
        }
        let swept = match lease.sweep(cipher, self.runtime).await {
            Err(reason @ BackupError::Corrupt { .. }) => {
                return Err(JobError::Failed(format!(
                    "no space was freed, because a remaining backup cannot be read: {reason}; find it with `ubsctl \
                     backup ls` and remove it with `ubsctl backup delete`"
                )));
            }
            swept => swept?,
        };
        self.report_retained_data(&swept);
        Ok(DeletedBackups {
            volume: self.volume.name.clone(),
            numbers: jobs.iter().map(|job| job.number).collect(),
            freed_objects: swept.objects,
            freed_bytes: swept.bytes,
        })
    }

    async fn select(
        &self,
        lease: &Lease<'_, B>,
        backups: &[StoredBackup],
        selection: Selection<'_>,
    ) -> Result<Vec<Job>, JobError> {
        let jobs = match selection {
            Selection::Nothing => Vec::new(),
            Selection::One(name) => {
                vec![name.select(&lease.complete_jobs(), &self.repository.name)?]
            }
            Selection::Expired(retention) => self.expired(lease, backups, retention).await?,
            Selection::ExpiredAndUnused(retention) => {
                let mut jobs = self.expired(lease, backups, retention).await?;
                jobs.retain(|job| self.restored_volume(*job).is_none());
                jobs
            }
        };
        for job in &jobs {
            if let Some(restored) = self.restored_volume(*job) {
                return Err(JobError::Unsafe(format!(
                    "volume {restored} is being restored from {}@{}, and would lose the data that it has not \
                     fetched yet; `ubsctl resilver ls` shows the progress",
                    self.volume.name, job.number
                )));
            }
        }
        Ok(jobs)
    }

    /// Returns the backups that retention does not keep. Fails if there are any and the newest backup cannot be
    /// restored.
    async fn expired(
        &self,
        lease: &Lease<'_, B>,
        backups: &[StoredBackup],
        retention: Retention<'_>,
    ) -> Result<Vec<Job>, JobError> {
        let Some((newest, older)) = backups.split_last() else {
            return Ok(Vec::new());
        };
        let keep = retained(lease, backups, retention).await?;
        let expired = older.iter().map(|backup| backup.job);
        let expired: Vec<Job> = expired.filter(|job| !keep.contains(&job.number)).collect();
        if expired.is_empty() || !enabled(Mechanism::NewestCheck) {
            return Ok(expired);
        }
        let problem = match &newest.record {
            Ok(_) => lease.find_loss(newest.job, &self.repository.cipher).await?,
            Err(reason) => Some(reason.to_string()),
        };
        problem.map_or(Ok(expired), |problem| {
            Err(JobError::Unsafe(format!(
                "nothing was deleted, because the newest backup, {}@{}, cannot be restored: {problem}; make a \
                 new backup first, or delete single backups with `ubsctl backup delete`",
                self.volume.name, newest.job.number
            )))
        })
    }

    /// Returns the volume that an instant restore fills from this backup. Volumes in the trash count, because they can
    /// be undeleted.
    fn restored_volume(&self, job: Job) -> Option<&str> {
        let (_, known) = self.cluster?;
        let restored = known.volumes.iter().find(|volume| {
            let from = volume.restores_from.as_ref();
            from.is_some_and(|from| (from.prefix, from.job) == (self.volume.prefix, job))
        });
        restored.map(|volume| volume.record.name.as_str())
    }

    /// Returns the snapshots that are no longer needed once these backups and all checkpoints are deleted.
    async fn snapshots_of(
        &self,
        lease: &Lease<'_, B>,
        backups: &[StoredBackup],
        jobs: &[Job],
    ) -> Result<Vec<Snapshot>, JobError> {
        let prefix = self.volume.prefix;
        let Some((cluster, _)) = self.cluster.filter(|(_, known)| known.has(prefix)) else {
            return Ok(Vec::new());
        };
        let complete = lease.complete_jobs();
        let mut checkpoints = lease.checkpoints(&self.repository.cipher).await?;
        checkpoints.retain(|saved| !complete.contains(&saved.job));
        let deleted = backups.iter().filter(|backup| jobs.contains(&backup.job));
        let records = deleted.filter_map(|backup| backup.record.as_ref().ok());
        let records = records.chain(checkpoints.iter().map(|saved| &saved.record));
        let recorded: Vec<&Snapshot> = records.map(|record| &record.snapshot).collect();
        let mut all = cluster.snapshots(prefix.volume).await?;
        all.retain(|snapshot| {
            recorded.contains(&&snapshot.record)
                && snapshots::is_owned(&self.repository.name, snapshot, &recorded)
        });
        Ok(all.into_iter().map(|snapshot| snapshot.record).collect())
    }

    fn report_retained_data(&self, swept: &SweepResult) {
        let name = &self.volume.name;
        for active in &swept.active_readers {
            self.runtime.warning(&still_read_warning(name, active));
        }
        if let Some(job) = swept.other_key {
            self.runtime.warning(&format!(
                "{name}@{} is encrypted with a key that this machine does not use, so the data of all older \
                 backups stays until it is deleted",
                job.number
            ));
        }
    }
}

/// Returns the numbers of the backups that retention keeps. If a backup's record cannot be read, its claim supplies the
/// time and the schedule.
async fn retained(
    lease: &Lease<'_, impl Bucket>,
    backups: &[StoredBackup],
    retention: Retention<'_>,
) -> Result<BTreeSet<u32>, JobError> {
    let mut times = Vec::new();
    for backup in backups {
        let (created_unix_ms, schedule) = match &backup.record {
            Ok(backup_record) => (
                Some(backup_record.snapshot.created_unix_ms),
                backup_record.schedule.clone(),
            ),
            Err(_) => match lease.claim_of(backup.job).await? {
                Some(record) => (Some(record.claim.began_unix_ms), record.schedule),
                None => (None, None),
            },
        };
        times.push(BackupTime {
            number: backup.job.number,
            created_unix_ms,
            schedule,
        });
    }
    // If the claim cannot be read either, the backup may belong to any of the volume's schedules.
    let has_schedules = times.iter().any(|backup| backup.schedule.is_some());
    let (unknown, known): (Vec<_>, Vec<_>) = times
        .into_iter()
        .partition(|backup| has_schedules && backup.created_unix_ms.is_none());
    let mut keep = retention(&known);
    keep.extend(unknown.iter().map(|backup| backup.number));
    Ok(keep)
}

/// Explains why a deleted backup still takes space.
fn still_read_warning(volume: &str, active: &ActiveReader) -> String {
    let reader = active.reader.as_ref();
    let reader = reader.map_or_else(|| "another process".into(), ToString::to_string);
    let until = match active.until_unix_ms {
        0 => String::new(),
        ms => format!(
            ", or after {} if the reader does not renew its hold",
            format_time(ms)
        ),
    };
    format!(
        "{reader} still reads the deleted backup {volume}@{}; a later backup or prune frees its data when the \
         reader has finished{until}",
        active.job.number
    )
}
