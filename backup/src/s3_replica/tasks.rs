//! Executes the tasks of the offload decision: reads backup records, and adds and removes pins. Tasks bypass the
//! caches, so their success shows that the bucket and its bucket file work now.

use super::access::{BucketState, Buckets, backup_job_of, job_of};
use crate::format::pin::{pin, pins_of, unpin};
use crate::format::{
    BackupAddress, BackupError, BackupReader, Cipher, Claim, Job, LeaseClock, Object, VolumePrefix,
};
use crate::instant_restore::Connector;
use bucket::{Bucket, Fault};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use shardmap::units::{Generation, Nsid, VolumeId};
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;
use storaged_core::offload::{
    BackupJob, BackupSummary, BucketAction, BucketProblem, BucketReply, BucketTask, Offloaded,
};

/// The maximum number of pins that one task adds or removes concurrently.
const PINS_IN_FLIGHT_MAX: usize = 4;

pub(super) async fn execute<C: Connector, W: LeaseClock>(
    buckets: &Buckets<'_, C, W>,
    task: &BucketTask,
) -> Result<BucketReply, BucketProblem> {
    let state = buckets.named(&task.bucket);
    let (client, cipher) = buckets.connect(&state)?;
    let backups = VolumeBackups {
        state: &state,
        bucket: buckets.access(&client),
        cipher,
        prefix: buckets.prefix_of(task.volume),
        nsid: task.nsid,
    };
    match &task.action {
        BucketAction::OpenAddress(address) => backups.open(backups.job_at(address)?).await,
        BucketAction::OpenJob(job) => backups.open(job_of(*job)).await,
        BucketAction::Pin(jobs) => {
            let now = buckets.restorer.clock.now().1.duration_since(UNIX_EPOCH);
            let claim = Claim {
                command: "S3 replica".into(),
                machine: buckets.restorer.server.clone(),
                pid: 0,
                process_identity: String::new(),
                began_unix_ms: now.map_or(0, |now| now.as_secs() * 1000),
            };
            backups.pin(jobs, &claim).await
        }
        BucketAction::Unpin { keep } => backups.unpin(keep).await,
        BucketAction::FindObject { object, jobs } => backups.find_object(object, jobs).await,
    }
}

/// The backups of a volume, as one S3 slice accesses them.
struct VolumeBackups<'a, C, B> {
    state: &'a BucketState<C>,
    bucket: B,
    cipher: Cipher,
    prefix: VolumePrefix,
    nsid: Nsid,
}

impl<C, B: Bucket> VolumeBackups<'_, C, B> {
    /// Returns the job of an address. The address must be below the volume's own prefix, because a slice stores only
    /// the job.
    fn job_at(&self, address: &str) -> Result<Job, BucketProblem> {
        let parsed = address.parse::<BackupAddress>().ok();
        let own = parsed.filter(|parsed| parsed.prefix == self.prefix);
        own.map(|parsed| parsed.job).ok_or_else(|| {
            BucketProblem::new(format!(
                "{address:?} is not the address of a backup of this volume; make a new backup with \
                 `ubsctl backup create`"
            ))
        })
    }

    async fn reader(&self, job: Job) -> Result<BackupReader<'_, B>, BucketProblem> {
        let reader = BackupReader::open(&self.bucket, self.prefix, job, &self.cipher).await;
        reader.map_err(|error| self.state.problem(error))
    }

    async fn open(&self, job: Job) -> Result<BucketReply, BucketProblem> {
        let reader = self.reader(job).await?;
        let record = reader.record();
        let older_snapshots = record.older_snapshots.as_ref().map(|list| {
            let list = list.iter();
            let list = list.map(|older| (Generation(older.generation), backup_job_of(older.job)));
            list.collect()
        });
        Ok(BucketReply::Opened(BackupSummary {
            volume: VolumeId(record.volume.id.into_bytes()),
            backup: Offloaded {
                generation: Generation(record.snapshot.generation),
                job: backup_job_of(job),
            },
            older_snapshots,
        }))
    }

    async fn pin(
        &self,
        jobs: &BTreeSet<BackupJob>,
        claim: &Claim,
    ) -> Result<BucketReply, BucketProblem> {
        let pin_one = |job| async move {
            match pin(&self.bucket, &self.prefix, job, self.nsid, claim).await {
                Err(BackupError::Deleted) => Err(BucketProblem {
                    message: format!(
                        "backup {} was deleted from bucket {} before this server could protect it; make a new backup \
                         with `ubsctl backup create`",
                        job.number, self.state.name
                    ),
                    damaged_object: Some(self.prefix.name(job, Object::Record)),
                }),
                pinned => pinned.map_err(|error| self.write_problem(error)),
            }
        };
        let jobs = stream::iter(jobs).map(|job| Ok(job_of(*job)));
        jobs.try_for_each_concurrent(PINS_IN_FLIGHT_MAX, pin_one)
            .await?;
        Ok(BucketReply::Done)
    }

    async fn unpin(&self, keep: &BTreeSet<BackupJob>) -> Result<BucketReply, BucketProblem> {
        let pinned = pins_of(&self.bucket, &self.prefix, self.nsid).await;
        let mut obsolete = pinned.map_err(|error| self.state.problem(error))?;
        // A newer backup may be pinned for an offload that is still to come.
        obsolete.retain(|job| {
            let job = backup_job_of(*job);
            !keep.contains(&job) && keep.last().is_none_or(|newest| job < *newest)
        });
        let unpin_one = |job| unpin(&self.bucket, &self.prefix, job, self.nsid);
        let jobs = stream::iter(obsolete).map(Ok);
        let removed = jobs
            .try_for_each_concurrent(PINS_IN_FLIGHT_MAX, unpin_one)
            .await;
        removed.map_err(|error| self.write_problem(error))?;
        Ok(BucketReply::Done)
    }

    fn write_problem(&self, error: BackupError) -> BucketProblem {
        let is_refused = matches!(error, BackupError::Bucket(Fault::Refused { .. }));
        let mut problem = self.state.problem(error);
        if is_refused {
            problem.message += "; the gateway of an S3 replica needs an access key that may write and delete objects";
        }
        problem
    }

    async fn find_object(
        &self,
        name: &str,
        jobs: &BTreeSet<BackupJob>,
    ) -> Result<BucketReply, BucketProblem> {
        let Some((owner, object)) = self.prefix.parse(name) else {
            return Ok(BucketReply::Needed(false));
        };
        for job in jobs {
            if self
                .reader(job_of(*job))
                .await?
                .record()
                .refers_to(owner, object)
            {
                return Ok(BucketReply::Needed(true));
            }
        }
        Ok(BucketReply::Needed(false))
    }
}
