//! The job that creates a full or incremental backup of a volume.

use super::find::StoredVolume;
use super::prune::{DeletedBackups, after_backup};
use super::{
    Cluster, JobError, Owner, Progress, Repository, Retention, Runtime, SnapshotInfo, encryption,
    snapshots,
};
use crate::format::{
    BackupBase, BackupError, BackupRecord, Checkpoint, Claim, ClaimRecord, Lease, LostObject,
    SizeLimits, Snapshot, StoredBackup, UploadPlan, Volume, VolumePrefix, upload, with_heartbeats,
};
use crate::mechanism::{Mechanism, enabled};
use bucket::{Bucket, Fault};
use futures::future::{Either, FutureExt as _, LocalBoxFuture, pending, ready, select};
use std::cell::RefCell;
use std::pin::pin;
use uuid::Uuid;

pub struct CreateOptions<'a> {
    pub volume: Uuid,
    /// Sends all data, so that the backup does not depend on earlier ones.
    pub full: bool,
    /// Allows a backup without encryption, or with another key, after encrypted ones.
    pub allow_key_change: bool,
    /// The retention policy to apply after the backup. `None` keeps all backups.
    pub retention: Option<Retention<'a>>,
    /// The job awaits this once it has the lease. A scheduler checks here that no other machine has just made the
    /// backup.
    pub still_wanted: LocalBoxFuture<'a, Result<bool, JobError>>,
    /// Aborts the upload when it completes.
    pub interrupt: LocalBoxFuture<'a, ()>,
    pub sizes: SizeLimits,
    /// The named schedule that makes the backup.
    pub schedule: Option<String>,
    /// Records the backup in metad. The scheduler does that itself, after it has verified the backup.
    pub record: bool,
}

impl CreateOptions<'_> {
    /// Returns the options for an incremental backup without retention.
    pub fn new(volume: Uuid) -> Self {
        Self {
            volume,
            full: false,
            allow_key_change: false,
            retention: None,
            still_wanted: ready(Ok(true)).boxed_local(),
            interrupt: pending().boxed_local(),
            sizes: SizeLimits::default(),
            schedule: None,
            record: true,
        }
    }
}

impl std::fmt::Debug for CreateOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CreateOptions({})", self.volume)
    }
}

#[derive(Debug)]
pub enum Outcome {
    CreatedBackup(Box<CreatedBackup>),
    /// Another job holds the lease on the volume's backups.
    Busy(Box<Claim>),
    /// [`CreateOptions::still_wanted`] returned `false`.
    NotWanted,
}

#[derive(Debug)]
pub struct CreatedBackup {
    pub prefix: VolumePrefix,
    pub job: crate::format::Job,
    pub record: BackupRecord,
    /// The number of the backup that this one is an increment of.
    pub base_number: Option<u32>,
    /// The job continued an interrupted full backup.
    pub resumed: bool,
    /// The first object that the bucket was found to have lost. This backup does not need it.
    pub repaired: Option<LostObject>,
    /// What retention deleted. The backup is complete even if this is an error.
    pub pruned: Result<DeletedBackups, JobError>,
}

/// Takes a snapshot of a volume and uploads it.
pub async fn create<B: Bucket>(
    repository: &Repository<B>,
    cluster: &impl Cluster,
    runtime: &impl Runtime,
    options: CreateOptions<'_>,
) -> Result<Outcome, JobError> {
    let volume = cluster.volume(options.volume).await?;
    if let Some(reason) = volume.unsupported {
        return Err(JobError::Unsafe(reason));
    }
    let prefix = VolumePrefix {
        cluster: cluster.uuid().await?,
        volume: options.volume,
    };
    let existing = cluster.snapshots(prefix.volume).await?;
    let last_recorded = volume
        .last_backups
        .get(&repository.name)
        .copied()
        .unwrap_or(0);
    // A number is not used again, even if its backup was deleted or lost.
    let number_above = snapshots::highest_number(&repository.name, &existing).max(last_recorded);
    let claim = ClaimRecord {
        claim: runtime.claim("backup create"),
        schedule: options.schedule.clone(),
    };
    let lease = match Lease::take_with(&repository.bucket, prefix, &claim, number_above, runtime)
        .await
    {
        Err(BackupError::Busy(holder)) => return Ok(Outcome::Busy(holder)),
        lease => lease.map_err(|reason| with_remedy(reason.into(), repository, &volume.record))?,
    };
    let job = CreateJob {
        repository,
        cluster,
        runtime,
        lease,
        prefix,
        volume: volume.record,
        last_recorded,
        snapshot: RefCell::new(None),
    };
    job.run(options).await
}

/// Adds to the error of a full bucket how to free space.
fn with_remedy<B>(error: JobError, repository: &Repository<B>, volume: &Volume) -> JobError {
    let JobError::Backup(BackupError::Bucket(Fault::Full(what))) = &error else {
        return error;
    };
    let bucket = &repository.name;
    JobError::Failed(format!(
        "bucket {bucket} is full ({what}); raise its quota, or free space with `ubsctl backup prune {} --bucket \
         {bucket} --keep NUMBER`",
        volume.name
    ))
}

struct CreateJob<'a, B, C, R> {
    repository: &'a Repository<B>,
    cluster: &'a C,
    runtime: &'a R,
    lease: Lease<'a, B>,
    prefix: VolumePrefix,
    volume: Volume,
    /// The number of the last backup that metad has recorded, or 0.
    last_recorded: u32,
    /// The snapshot that this job has created.
    snapshot: RefCell<Option<Snapshot>>,
}

/// The backups, checkpoints and snapshots of earlier jobs that this job uses.
struct ChosenBase {
    start: BackupBase,
    /// The number of the backup in [`BackupBase::Incremental`].
    base_number: Option<u32>,
    /// Snapshots that are needed until this backup is complete.
    retained: Vec<Snapshot>,
}

/// A complete backup, before the cleanup.
struct Committed {
    created: CreatedBackup,
    obsolete_snapshots: Vec<Snapshot>,
    left_garbage: bool,
    record: bool,
}

impl<B: Bucket, C: Cluster, R: Runtime> CreateJob<'_, B, C, R> {
    async fn run(self, mut options: CreateOptions<'_>) -> Result<Outcome, JobError> {
        let interrupt = std::mem::replace(&mut options.interrupt, pending().boxed_local());
        let retention = options.retention;
        let result = {
            let heartbeat = async || self.lease.heartbeat().await;
            let work = pin!(with_heartbeats(
                self.runtime,
                heartbeat,
                self.back_up(options)
            ));
            match select(work, interrupt).await {
                Either::Left((result, _)) => result,
                Either::Right(_) if self.lease.may_have_committed() => {
                    Err(JobError::Failed("interrupted during the commit".into()))
                }
                Either::Right(_) => Err(JobError::Failed(format!(
                    "interrupted: volume {} has no new backup; its earlier backups are unchanged",
                    self.volume.name
                ))),
            }
        };
        match result {
            Ok(Some(committed)) => {
                let created = self.clean_up(committed, retention).await;
                Ok(Outcome::CreatedBackup(Box::new(created)))
            }
            Ok(None) => {
                self.abort().await;
                Ok(Outcome::NotWanted)
            }
            Err(error) => {
                let error = with_remedy(error, self.repository, &self.volume);
                self.abort().await;
                Err(error)
            }
        }
    }

    /// Takes the snapshot, uploads it and commits the backup. Returns `None` if the backup is no longer wanted.
    async fn back_up(&self, options: CreateOptions<'_>) -> Result<Option<Committed>, JobError> {
        if !options.still_wanted.await? {
            return Ok(None);
        }
        let cipher = &self.repository.cipher;
        let backups = self.lease.summaries(cipher).await?;
        if !options.allow_key_change && enabled(Mechanism::KeyCheck) {
            encryption::check_key_unchanged(self.repository, self.prefix, &backups).await?;
        }
        if backups.last().map_or(0, |newest| newest.job.number) < self.last_recorded {
            self.runtime.warning(&format!(
                "the previous backup, {}@{}, is no longer in bucket {}; unless you deleted it, check the \
                 bucket's lifecycle rules",
                self.volume.name, self.last_recorded, self.repository.name
            ));
        }
        let previous = self.choose_incremental_base(&backups, options.full).await?;
        let resumed = matches!(previous.start, BackupBase::Resume(_));
        // The data of failed jobs must not use up the quota that this one needs.
        if !resumed
            && self.lease.has_failed_jobs()
            && let Err(reason) = self.lease.sweep(cipher, self.runtime).await
        {
            let text = format!("cannot delete the data of failed backups: {reason}");
            self.runtime.warning(&text);
        }
        let snapshot = self.take_snapshot().await?;
        let opening = self
            .cluster
            .open_snapshot(self.prefix.volume, &snapshot.record);
        let (mut volume, source) = opening.await?;
        volume.sector_size = snapshot.sector_size;
        let size_blocks = volume.size_blocks;
        let progress = |block, sent_bytes| {
            self.runtime.progress(Progress {
                block,
                size_blocks,
                sent_bytes,
            });
        };
        let plan = UploadPlan {
            volume,
            snapshot: snapshot.record.clone(),
            base: previous.start,
            sizes: options.sizes,
        };
        let (uploaded, report) = upload(&self.lease, cipher, plan, &source, &progress).await?;
        self.check_still_exists(&snapshot.record).await?;
        let created = CreatedBackup {
            prefix: self.prefix,
            job: self.lease.job(),
            record: uploaded.with_schedule(options.schedule).commit().await?,
            base_number: previous.base_number.filter(|_| !report.restarted),
            resumed: resumed && !report.restarted,
            repaired: report.loss,
            pruned: Ok(DeletedBackups::default()),
        };
        Ok(Some(Committed {
            created,
            obsolete_snapshots: previous.retained,
            left_garbage: report.compacted || report.restarted,
            record: options.record,
        }))
    }

    /// Chooses the base of an incremental or resumed backup, and deletes the snapshots that earlier jobs left behind.
    async fn choose_incremental_base(
        &self,
        backups: &[StoredBackup],
        full: bool,
    ) -> Result<ChosenBase, JobError> {
        let Repository { name, cipher, .. } = self.repository;
        let checkpoints = self.lease.checkpoints(cipher).await?;
        let records = backups.iter().filter_map(|b| b.record.as_ref().ok());
        let records = records.chain(checkpoints.iter().map(|saved| &saved.record));
        let recorded: Vec<&Snapshot> = records.map(|record| &record.snapshot).collect();
        let mut owned = self.cluster.snapshots(self.prefix.volume).await?;
        owned.retain(|snapshot| snapshots::is_owned(name, snapshot, &recorded));
        // If another job has taken over, its snapshot may be in the list.
        self.lease.confirm().await?;

        let exists = |wanted: &Snapshot| owned.iter().any(|s| !s.pending && s.record == *wanted);
        let base = backups.iter().rev().find_map(|backup| {
            let record = backup.record.as_ref().ok()?;
            (backup.same_key && exists(&record.snapshot)).then_some((backup.job, &record.snapshot))
        });
        let newest = backups.last().map(|backup| backup.job);
        let checkpoint = checkpoints.iter().rev().find(|saved| {
            saved.resumable && Some(saved.job) > newest && exists(&saved.record.snapshot)
        });
        let checkpoint = checkpoint.filter(|_| enabled(Mechanism::Resume));
        let retained = base.map(|(_, snapshot)| snapshot).into_iter();
        let retained = retained.chain(checkpoint.map(|saved| &saved.record.snapshot));
        let retained: Vec<Snapshot> = retained.cloned().collect();
        let unused = owned.iter().map(|snapshot| &snapshot.record);
        let unused = unused.filter(|snapshot| !retained.contains(snapshot));
        snapshots::delete_all(self.cluster, self.runtime, self.prefix.volume, unused).await;

        let (start, base) = match (checkpoint, base) {
            (Some(saved), _) => {
                let checkpoint = self.lease.read_checkpoint(saved, cipher).await?;
                (BackupBase::Resume(checkpoint), None)
            }
            (None, Some((job, _))) if !full => {
                let record = self.lease.read_record(job, cipher).await?;
                (BackupBase::Incremental(record), Some(job.number))
            }
            (None, _) => (BackupBase::Full, None),
        };
        Ok(ChosenBase {
            start,
            base_number: base,
            retained,
        })
    }

    async fn take_snapshot(&self) -> Result<SnapshotInfo, JobError> {
        let (volume, bucket) = (self.prefix.volume, &self.repository.name);
        let existing = self.cluster.snapshots(volume).await?;
        let name = snapshots::unused_name(bucket, self.lease.number(), &existing);
        let snapshot = self.cluster.create_snapshot(volume, &name, bucket).await?;
        self.snapshot.replace(Some(snapshot.record.clone()));
        if snapshot.owner == Owner::Unrecorded {
            // If this job is killed, the checkpoint proves to the next one that it may delete the snapshot.
            let checkpoint = Checkpoint::empty(self.volume.clone(), snapshot.record.clone());
            let cipher = &self.repository.cipher;
            self.lease.save_checkpoint(&checkpoint, cipher).await?;
        }
        Ok(snapshot)
    }

    /// Fails if the snapshot has been deleted. The stores reclaim the blocks of a deleted snapshot, so data that was
    /// read from one cannot be trusted.
    async fn check_still_exists(&self, snapshot: &Snapshot) -> Result<(), JobError> {
        let existing = self.cluster.snapshots(self.prefix.volume).await?;
        if existing.iter().any(|other| other.record == *snapshot)
            || !enabled(Mechanism::SnapshotCheck)
        {
            return Ok(());
        }
        self.snapshot.replace(None);
        Err(JobError::Failed(format!(
            "snapshot {}@{} was deleted while the backup read it; run the backup again",
            self.volume.name, snapshot.name
        )))
    }

    /// Ends a job that has failed or is not wanted. Its snapshot stays if the next job can resume from it.
    async fn abort(self) {
        if self.lease.may_have_committed() {
            // If the record is absent, the next job takes the lease over and deletes the snapshot.
            return self.runtime.warning(&format!(
                "backup {}@{} may be complete; see `ubsctl backup ls`",
                self.volume.name,
                self.lease.number()
            ));
        }
        let snapshot = self.snapshot.into_inner();
        let unused = snapshot.filter(|_| !self.lease.is_resumable());
        snapshots::delete_all(self.cluster, self.runtime, self.prefix.volume, &unused).await;
        if let Err(reason) = self.lease.abandon().await {
            let text = format!("cannot release the lease; the next job takes it over: {reason}");
            self.runtime.warning(&text);
        }
    }

    /// Records the backup, deletes obsolete snapshots and applies retention. This runs after the commit, so an error
    /// here does not make the backup fail.
    async fn clean_up(
        &self,
        committed: Committed,
        retention: Option<Retention<'_>>,
    ) -> CreatedBackup {
        let mut created = committed.created;
        let (volume, bucket) = (self.prefix.volume, &self.repository.name);
        let warn = |what: &str, reason: JobError| {
            let text = format!("the backup is complete, but {what}: {reason}");
            self.runtime.warning(&text);
        };
        if let Err(reason) = self.lease.finish().await {
            warn("its temporary objects were not deleted", reason.into());
        }
        let (number, time) = (created.job.number, created.record.snapshot.created_unix_ms);
        if committed.record
            && let Err(reason) = self
                .cluster
                .record_backup(volume, bucket, number, time)
                .await
        {
            warn("metad has not recorded it", reason);
        }
        if let Some(loss) = &created.repaired {
            let text = format!(
                "backup {}@{number} sent data again because in bucket {bucket}, {loss}; earlier backups that need this \
                 object cannot be restored. Check the bucket's lifecycle rules",
                self.volume.name
            );
            self.runtime.warning(&text);
            if let Err(reason) = self.cluster.raise_event(volume, &text).await {
                warn("no event reports the lost object", reason);
            }
        }
        let obsolete = &committed.obsolete_snapshots;
        snapshots::delete_all(self.cluster, self.runtime, volume, obsolete).await;
        if retention.is_some() || committed.left_garbage || self.lease.has_leftovers() {
            let target = StoredVolume::new(self.prefix, self.volume.name.clone());
            let (repository, cluster) = (self.repository, self.cluster);
            match after_backup(repository, cluster, self.runtime, &target, retention).await {
                Err(reason) if retention.is_none() => {
                    warn("unused objects were not deleted", reason)
                }
                pruned => created.pruned = pruned,
            }
        }
        created
    }
}
