//! Decides whether an S3 replica needs the damaged objects that a verification has found. Backups share objects, so the
//! age of the verified backup does not answer that.

use super::s3_replica::{all_snapshots, backup_of};
use super::{Cluster, JobError, Repository, SnapshotInfo};
use crate::format::{
    BackupError, Job, Object, StoredBackup, VolumePrefix, list_backups, read_backup,
};
use bucket::{Bucket, Fault};
use std::collections::BTreeSet;

/// The lost, corrupt or archived objects of one backup.
#[derive(Debug)]
pub struct DamagedObjects {
    pub prefix: VolumePrefix,
    objects: BTreeSet<(Job, Object)>,
}

impl DamagedObjects {
    pub const fn new(prefix: VolumePrefix) -> Self {
        Self {
            prefix,
            objects: BTreeSet::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Adds the object that an error names. A wrong key or a failure of the bucket is not damage.
    pub fn add(&mut self, error: &BackupError) {
        if let BackupError::Corrupt { object, .. }
        | BackupError::Bucket(Fault::NotFound(object) | Fault::Archived(object)) = error
        {
            self.objects.extend(self.prefix.parse(object));
        }
    }

    /// Returns the name of one of the objects that the volume's S3 replica needs, if there is one.
    pub async fn needed_by_s3_replica(
        &self,
        repository: &Repository<impl Bucket>,
        cluster: &impl Cluster,
    ) -> Result<Option<String>, JobError> {
        let Repository {
            name,
            bucket,
            cipher,
        } = repository;
        let prefix = &self.prefix;
        let volume = cluster.volume(prefix.volume).await?;
        let generation = volume.s3_replica_in(name).map_or(0, |s3| s3.generation);
        if generation == 0 || cluster.uuid().await? != prefix.cluster {
            return Ok(None);
        }
        let snapshots = all_snapshots(cluster, prefix.volume).await?;
        let backups = list_backups(bucket, prefix, cipher).await?;
        let jobs = backups_in_use(&backups, &snapshots, generation);
        if let Some(job) = jobs
            .iter()
            .find(|job| self.objects.contains(&(**job, Object::Record)))
        {
            return Ok(Some(prefix.name(*job, Object::Record)));
        }
        for job in jobs {
            let Some(backup) = read_backup(bucket, prefix, job, cipher).await? else {
                continue; // it was deleted after the listing
            };
            let record = backup.record?;
            let mut objects = self.objects.iter();
            if let Some((owner, object)) =
                objects.find(|(owner, object)| record.refers_to(*owner, *object))
            {
                return Ok(Some(prefix.name(*owner, *object)));
            }
        }
        Ok(None)
    }
}

/// Returns the backup of `generation`, which metad has recorded, and the backups of the snapshots that still exist.
fn backups_in_use(
    backups: &[StoredBackup],
    snapshots: &[SnapshotInfo],
    generation: u32,
) -> BTreeSet<Job> {
    let mut jobs: BTreeSet<Job> = snapshots
        .iter()
        .filter_map(|s| backup_of(backups, &s.record))
        .collect();
    let recorded = backups.iter().rev().find_map(|backup| {
        let record = backup.record.as_ref().ok()?;
        let older = record.older_snapshots.as_ref()?;
        (record.snapshot.generation == generation).then_some((backup.job, older))
    });
    if let Some((job, older)) = recorded {
        let exists = |wanted: u32| snapshots.iter().any(|s| s.record.generation == wanted);
        jobs.insert(job);
        jobs.extend(older.iter().filter(|b| exists(b.generation)).map(|b| b.job));
    } else {
        // Any backup whose record is unreadable may be the recorded one.
        jobs.extend(backups.iter().filter(|b| b.record.is_err()).map(|b| b.job));
    }
    jobs
}
