//! The job that creates a full or incremental backup of a volume.

mod late_backups;

use super::find::StoredVolume;
use super::prune::{DeletedBackups, after_backup};
use super::s3_replica::{publish, remove_stale_pins};
use super::{
    Cluster, JobError, Owner, Progress, Repository, Retention, Runtime, SnapshotInfo, encryption,
    snapshots,
};
use crate::format::{
    BackupBase, BackupError, BackupRecord, Checkpoint, Cipher, Claim, ClaimRecord,
    CompactionPolicy, Lease, LostObject, SizeLimits, Snapshot, SnapshotBackup, StoredBackup,
    UploadPlan, Volume, VolumePrefix, upload, with_heartbeats,
};
use crate::mechanism::{Mechanism, enabled};
use bucket::{Bucket, Fault};
use futures::TryFutureExt as _;
use futures::future::{Either, FutureExt as _, LocalBoxFuture, pending, ready, select};
use shardmap::generations::SNAPSHOTS_MAX;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use uuid::Uuid;

/// With [`CreateOptions::hourly_sweep`], only the first backup in each period of this length frees space.
const SWEEP_PERIOD_MS: u64 = 3_600_000;

pub struct CreateOptions<'a> {
    pub volume: Uuid,
    /// Sends all data, so that the backup does not depend on earlier ones.
    pub full: bool,
    /// Allows a backup without encryption, or with another key, after encrypted ones.
    pub allow_key_change: bool,
    /// See [`UploadPlan::skip_unreadable`].
    pub skip_unreadable: bool,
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
    /// Frees the space of deleted backups only once an hour, because a sweep lists every pack.
    pub hourly_sweep: bool,
}

impl CreateOptions<'_> {
    /// Returns the options for an incremental backup without retention.
    pub fn new(volume: Uuid) -> Self {
        Self {
            volume,
            full: false,
            allow_key_change: false,
            skip_unreadable: false,
            retention: None,
            still_wanted: ready(Ok(true)).boxed_local(),
            interrupt: pending().boxed_local(),
            sizes: SizeLimits::default(),
            schedule: None,
            record: true,
            hourly_sweep: false,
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
    /// `false` if [`CreateOptions::hourly_sweep`] leaves the sweep to a later backup.
    pub sweep_due: bool,
    /// What retention deleted. The backup is complete even if this is an error.
    pub pruned: Result<DeletedBackups, JobError>,
}

/// Takes a snapshot of a volume and uploads it. If the volume has an S3 replica in this bucket, its older snapshots get
/// a backup first.
pub async fn create<B: Bucket>(
    repository: &Repository<B>,
    cluster: &impl Cluster,
    runtime: &impl Runtime,
    mut options: CreateOptions<'_>,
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
    let s3_replica = volume.s3_replica_in(&repository.name);
    if options.skip_unreadable && s3_replica.is_some() {
        return Err(s3_replica_needs_all_blocks(
            &volume.record,
            &repository.name,
        ));
    }
    let run = RunState::default();
    // Each job but the last has backed up an older snapshot, or has found that one was deleted.
    for _ in 0..=2 * SNAPSHOTS_MAX {
        let taken = Lease::take_with(&repository.bucket, prefix, &claim, number_above, runtime);
        let lease = match taken.await {
            Err(BackupError::Busy(holder)) => return Ok(Outcome::Busy(holder)),
            lease => {
                lease.map_err(|reason| with_remedy(reason.into(), repository, &volume.record))?
            }
        };
        let job = CreateJob {
            repository,
            cluster,
            runtime,
            lease,
            prefix,
            volume: volume.record.clone(),
            last_recorded,
            has_s3_replica: s3_replica.is_some(),
            run: &run,
            borrowed: RefCell::default(),
            is_late: Cell::new(false),
        };
        if let Some(outcome) = job.run(&mut options).await? {
            return Ok(outcome);
        }
    }
    Err(JobError::Failed(format!(
        "the backups of the older snapshots of volume {} keep disappearing from bucket {}; check the bucket's \
         lifecycle rules, and that no release 0.2 prunes it",
        volume.record.name, repository.name
    )))
}

fn s3_replica_needs_all_blocks(volume: &Volume, bucket: &str) -> JobError {
    JobError::Unsafe(format!(
        "the S3 replica of volume {} serves the backups in bucket {bucket}, so they must have every block; use \
         --skip-unreadable with another bucket, or with `ubsctl volume export`",
        volume.name
    ))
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
    /// The volume has an S3 replica in this bucket.
    has_s3_replica: bool,
    run: &'a RunState,
    /// The older snapshots that this job reads or compares with, and that the run does not own.
    borrowed: RefCell<Vec<Snapshot>>,
    /// This job uploads an older snapshot.
    is_late: Cell<bool>,
}

/// What the jobs of one run share. A run has one job, plus one for each late backup.
#[derive(Default)]
struct RunState {
    /// The snapshot that the run has created.
    snapshot: RefCell<Option<SnapshotInfo>>,
    /// The number of the run's first job.
    first_number: Cell<u32>,
    /// The snapshots of earlier runs that are needed until this one is complete.
    obsolete_snapshots: RefCell<Vec<Snapshot>>,
    /// The first object that the bucket was found to have lost.
    loss: RefCell<Option<LostObject>>,
    left_garbage: Cell<bool>,
}

/// The backup or checkpoint of an earlier job that this job builds on.
struct ChosenBase {
    start: BackupBase,
    /// The number of the backup in [`BackupBase::Incremental`].
    base_number: Option<u32>,
}

/// The snapshot that a job uploads, with the fields of its [`BackupRecord`] that an S3 replica needs.
struct Target {
    snapshot: SnapshotInfo,
    late: bool,
    older_snapshots: Option<Vec<SnapshotBackup>>,
}

impl<B: Bucket, C: Cluster, R: Runtime> CreateJob<'_, B, C, R> {
    /// Returns `None` if the run continues with another job.
    async fn run(self, options: &mut CreateOptions<'_>) -> Result<Option<Outcome>, JobError> {
        let mut interrupt = std::mem::replace(&mut options.interrupt, pending().boxed_local());
        let (result, interrupted) = {
            let heartbeat = async || self.lease.heartbeat().await;
            let backup = with_heartbeats(self.runtime, heartbeat, self.back_up(options));
            let work = pin!(backup.and_then(|created| self.confirm_commit(created)));
            match select(work, &mut interrupt).await {
                Either::Left((result, _)) => (result, false),
                Either::Right(_) => (Err(self.interrupted_error()), true),
            }
        };
        options.interrupt = interrupt;
        match result {
            Ok(Some(created)) if created.record.late => {
                self.finish_lease().await;
                Ok(None)
            }
            Ok(Some(created)) => {
                let created = self.clean_up(created, options).await;
                Ok(Some(Outcome::CreatedBackup(Box::new(created))))
            }
            Ok(None) => {
                self.abort().await;
                Ok(Some(Outcome::NotWanted))
            }
            Err(error) => {
                let may_continue = !interrupted && !self.lease.may_have_committed();
                if may_continue && matches!(self.deleted_borrowed_snapshot().await, Ok(Some(_))) {
                    self.lease.abandon().await?;
                    return Ok(None);
                }
                let error = with_remedy(error, self.repository, &self.volume);
                self.abort().await;
                Err(error)
            }
        }
    }

    async fn confirm_commit(
        &self,
        created: Option<CreatedBackup>,
    ) -> Result<Option<CreatedBackup>, JobError> {
        if created.is_some() {
            self.lease.confirm_commit(self.runtime).await?;
        }
        Ok(created)
    }

    fn interrupted_error(&self) -> JobError {
        JobError::Failed(match self.lease.may_have_committed() {
            true => "interrupted during the commit".into(),
            false => format!(
                "interrupted: volume {} has no new backup; its earlier backups are unchanged",
                self.volume.name
            ),
        })
    }

    /// Chooses a snapshot, uploads it and commits the backup. Returns `None` if the backup is no longer wanted.
    async fn back_up(
        &self,
        options: &mut CreateOptions<'_>,
    ) -> Result<Option<CreatedBackup>, JobError> {
        let still_wanted =
            std::mem::replace(&mut options.still_wanted, ready(Ok(true)).boxed_local());
        if !still_wanted.await? {
            return Ok(None);
        }
        let backups = self.lease.summaries(&self.repository.cipher).await?;
        let cipher = self.repository.cipher.for_next_backup(&backups);
        let taken = self.run.snapshot.borrow().clone();
        let (snapshot, base) = match taken {
            Some(snapshot) => (snapshot, None),
            None => {
                self.check_earlier_backups(&backups, options).await?;
                let begun = self.begin_run(&backups, options.full).await?;
                options.full |= self.is_s3_replica_damaged().await?;
                begun
            }
        };
        let (target, base) = match base {
            Some(base) => {
                let target = Target {
                    snapshot,
                    late: false,
                    older_snapshots: None,
                };
                (target, base)
            }
            None => {
                let number_min = if options.full {
                    self.run.first_number.get()
                } else {
                    0
                };
                let (target, base) = self
                    .next_for_s3_replica(snapshot, &backups, number_min)
                    .await?;
                self.sweep_failed_jobs(&base).await;
                (target, base)
            }
        };
        let mut created = self.upload(target, base, &cipher, options).await?;
        let period = |record: &BackupRecord| record.snapshot.created_unix_ms / SWEEP_PERIOD_MS;
        let previous = backups.iter().rev().find(|backup| !backup.is_late());
        let previous = previous.and_then(|backup| backup.record.as_ref().ok());
        created.sweep_due =
            !options.hourly_sweep || previous.map(period) != Some(period(&created.record));
        Ok(Some(created))
    }

    /// Removes stale pins, refuses a change of the key, and warns if the previous backup has disappeared.
    async fn check_earlier_backups(
        &self,
        backups: &[StoredBackup],
        options: &CreateOptions<'_>,
    ) -> Result<(), JobError> {
        let Repository { name, bucket, .. } = self.repository;
        let pins = self.lease.pins();
        let pins = remove_stale_pins(bucket, self.cluster, self.runtime, self.prefix, pins).await?;
        if !pins.all.is_empty() {
            encryption::check_key_of_pinned(name, &self.volume.name, backups)?;
        }
        if !options.allow_key_change && enabled(Mechanism::KeyCheck) {
            encryption::check_key_unchanged(self.repository, self.prefix, backups).await?;
        }
        if backups.last().map_or(0, |newest| newest.job.number) < self.last_recorded {
            self.runtime.warning(&format!(
                "the previous backup, {}@{}, is no longer in bucket {name}; unless you deleted it, check the \
                 bucket's lifecycle rules",
                self.volume.name, self.last_recorded
            ));
        }
        Ok(())
    }

    /// Takes the run's snapshot. Also returns its base, unless the volume has an S3 replica, whose jobs each choose
    /// their own.
    async fn begin_run(
        &self,
        backups: &[StoredBackup],
        full: bool,
    ) -> Result<(SnapshotInfo, Option<ChosenBase>), JobError> {
        self.run.first_number.set(self.lease.number());
        let base = self.choose_incremental_base(backups, full).await?;
        if let Some(base) = &base {
            self.sweep_failed_jobs(base).await;
        }
        Ok((self.take_snapshot(backups).await?, base))
    }

    /// The run must ask this after it has taken its snapshot, because metad counts the backup as the repair of all
    /// damage that was reported before the snapshot.
    async fn is_s3_replica_damaged(&self) -> Result<bool, JobError> {
        if !self.has_s3_replica {
            return Ok(false);
        }
        let volume = self.cluster.volume(self.prefix.volume).await?;
        let replica = volume.s3_replica_in(&self.repository.name);
        Ok(replica.is_some_and(|replica| replica.damaged))
    }

    /// Deletes the data of failed jobs, which must not use up the quota that this one needs.
    async fn sweep_failed_jobs(&self, base: &ChosenBase) {
        if !matches!(base.start, BackupBase::Resume(_))
            && self.lease.has_failed_jobs()
            && let Err(reason) = self
                .lease
                .sweep(&self.repository.cipher, self.runtime)
                .await
        {
            let text = format!("cannot delete the data of failed backups: {reason}");
            self.runtime.warning(&text);
        }
    }

    async fn upload(
        &self,
        target: Target,
        base: ChosenBase,
        cipher: &Cipher,
        options: &CreateOptions<'_>,
    ) -> Result<CreatedBackup, JobError> {
        let Target {
            snapshot,
            late,
            older_snapshots,
        } = target;
        self.is_late.set(late);
        let opening = self
            .cluster
            .open_snapshot(self.prefix.volume, &snapshot.record);
        let (mut volume, source) = opening.await?;
        volume.sector_size = snapshot.sector_size;
        // A chain never shrinks. Its base can be larger if that snapshot had no recorded size.
        volume.size_blocks = volume.size_blocks.max(match &base.start {
            BackupBase::Full => 0,
            BackupBase::Incremental(record) => record.volume.size_blocks,
            BackupBase::Resume(checkpoint) => checkpoint.record.volume.size_blocks,
        });
        let size_blocks = volume.size_blocks;
        let progress = |block, sent_bytes| {
            self.runtime.progress(Progress {
                block,
                size_blocks,
                sent_bytes,
            });
        };
        let resumed = matches!(base.start, BackupBase::Resume(_));
        let plan = UploadPlan {
            volume,
            snapshot: snapshot.record.clone(),
            base: base.start,
            sizes: options.sizes,
            skip_unreadable: options.skip_unreadable,
            compaction: match self.has_s3_replica {
                true => CompactionPolicy::S3_REPLICA,
                false => CompactionPolicy::ORDINARY,
            },
        };
        let uploaded = upload(&self.lease, cipher, plan, &source, &progress).await;
        let (uploaded, report) = self.name_late_snapshot(uploaded, &snapshot).await?;
        self.check_borrowed_snapshots().await?;
        if !late {
            self.check_still_exists(&snapshot.record).await?;
        }
        let uploaded = uploaded
            .with_schedule(options.schedule.clone())
            .with_late(late);
        let record = uploaded
            .with_older_snapshots(older_snapshots)
            .commit()
            .await?;
        let run = self.run;
        run.left_garbage
            .set(run.left_garbage.get() || report.compacted || report.restarted);
        let repaired = run.loss.take().or(report.loss);
        run.loss.replace(repaired.clone());
        Ok(CreatedBackup {
            prefix: self.prefix,
            job: self.lease.job(),
            record,
            base_number: base.base_number.filter(|_| !report.restarted),
            resumed: resumed && !report.restarted,
            repaired,
            sweep_due: true,
            pruned: Ok(DeletedBackups::default()),
        })
    }

    /// Chooses the base of an incremental or resumed backup, and deletes the snapshots that earlier jobs left behind.
    /// With an S3 replica it only deletes them, and returns `None`.
    async fn choose_incremental_base(
        &self,
        backups: &[StoredBackup],
        full: bool,
    ) -> Result<Option<ChosenBase>, JobError> {
        let name = &self.repository.name;
        let cipher = &self.repository.cipher.for_next_backup(backups);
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
            // An S3 replica would need a complete backup of the snapshot of an incomplete one.
            let is_excluded = if self.has_s3_replica {
                record.is_incomplete()
            } else {
                record.late
            };
            let is_usable = backup.same_key && !is_excluded;
            (is_usable && exists(&record.snapshot)).then_some((backup.job, &record.snapshot))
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
        self.run.obsolete_snapshots.replace(retained);
        if self.has_s3_replica {
            return Ok(None);
        }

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
        Ok(Some(ChosenBase {
            start,
            base_number: base,
        }))
    }

    async fn take_snapshot(&self, backups: &[StoredBackup]) -> Result<SnapshotInfo, JobError> {
        let (volume, bucket) = (self.prefix.volume, &self.repository.name);
        let existing = self.cluster.snapshots(volume).await?;
        let name = snapshots::unused_name(bucket, self.lease.number(), &existing);
        let snapshot = self.cluster.create_snapshot(volume, &name, bucket).await?;
        self.run.snapshot.replace(Some(snapshot.clone()));
        if snapshot.owner == Owner::Unrecorded {
            // If this job is killed, the checkpoint proves to the next one that it may delete the snapshot.
            let checkpoint = Checkpoint::empty(self.volume.clone(), snapshot.record.clone());
            let cipher = &self.repository.cipher.for_next_backup(backups);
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
        self.run.snapshot.replace(None);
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
        let snapshot = self.run.snapshot.take().map(|snapshot| snapshot.record);
        let unused = snapshot.filter(|_| self.is_late.get() || !self.lease.is_resumable());
        snapshots::delete_all(self.cluster, self.runtime, self.prefix.volume, &unused).await;
        if let Err(reason) = self.lease.abandon().await {
            let text = format!("cannot release the lease; the next job takes it over: {reason}");
            self.runtime.warning(&text);
        }
    }

    async fn finish_lease(&self) {
        if let Err(reason) = self.lease.finish().await {
            let text = format!(
                "the backup is complete, but its temporary objects were not deleted: {reason}"
            );
            self.runtime.warning(&text);
        }
    }

    /// Records the backup, deletes obsolete snapshots and applies retention. This runs after the commit, so an error
    /// here does not make the backup fail.
    async fn clean_up(
        &self,
        mut created: CreatedBackup,
        options: &CreateOptions<'_>,
    ) -> CreatedBackup {
        let (volume, bucket) = (self.prefix.volume, &self.repository.name);
        let warn = |what: &str, reason: JobError| {
            let text = format!("the backup is complete, but {what}: {reason}");
            self.runtime.warning(&text);
        };
        if let Err(reason) = self.lease.mark_uploaded().await {
            warn("a loss of its record would not be detected", reason.into());
        }
        self.finish_lease().await;
        if options.record
            && let Err(reason) = publish(self.cluster, bucket, &created).await
        {
            warn("the S3 replica cannot use it", reason);
        }
        let (number, time) = (created.job.number, created.record.snapshot.created_unix_ms);
        // An incomplete backup must not end the warning that a backup is overdue.
        if options.record
            && !created.record.is_incomplete()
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
        // If an S3 replica has offloaded to one of these, metad retains it until it has recorded a newer backup.
        let obsolete = self.run.obsolete_snapshots.take();
        snapshots::delete_all(self.cluster, self.runtime, volume, &obsolete).await;
        let (retention, sweep) = (options.retention, created.sweep_due);
        let has_garbage = self.run.left_garbage.get() || self.lease.has_leftovers();
        if retention.is_some() || (sweep && has_garbage) {
            let target = StoredVolume::new(self.prefix, self.volume.name.clone());
            let (repository, cluster) = (self.repository, self.cluster);
            match after_backup(repository, cluster, self.runtime, &target, retention, sweep).await {
                Err(reason) if retention.is_none() => {
                    warn("unused objects were not deleted", reason)
                }
                pruned => created.pruned = pruned,
            }
        }
        created
    }
}
