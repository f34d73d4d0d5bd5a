//! What an S3 replica needs from the backup jobs: which backups must stay, which pins are stale, and whether its newest
//! backup is still complete.

use super::{Cluster, CreatedBackup, JobError, Observer, Repository, SnapshotInfo};
use crate::format::pin::{Pin, unpin};
use crate::format::{
    BackupAddress, BackupError, Job, Snapshot, StoredBackup, VolumePrefix, complete_jobs,
    find_loss, newest_backup,
};
use bucket::Bucket;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns a volume's snapshots, oldest first, including the deleted ones that the stores still have.
pub(super) async fn all_snapshots(
    cluster: &impl Cluster,
    volume: Uuid,
) -> Result<Vec<SnapshotInfo>, JobError> {
    // In this order, a snapshot that is deleted and retained meanwhile is in at least one list.
    let mut all = cluster.snapshots(volume).await?;
    all.extend(cluster.retained_snapshots(volume).await?);
    all.sort_by_key(|snapshot| snapshot.record.generation);
    all.dedup_by_key(|snapshot| snapshot.record.generation);
    Ok(all)
}

/// Returns the last backup of a snapshot that has the current key and all its blocks.
pub(super) fn backup_of(backups: &[StoredBackup], snapshot: &Snapshot) -> Option<Job> {
    let is_match = |backup: &&StoredBackup| {
        let record = backup.record.as_ref();
        backup.same_key
            && !backup.is_incomplete()
            && record.is_ok_and(|record| record.snapshot == *snapshot)
    };
    backups.iter().rev().find(is_match).map(|backup| backup.job)
}

/// Returns the backups that a gateway may pin next: those of existing snapshots, the newest backup, the backup of
/// `generation`, which metad has recorded, and all that these two list.
pub(super) fn needed_backups(
    backups: &[StoredBackup],
    snapshots: &[SnapshotInfo],
    generation: u32,
) -> BTreeSet<Job> {
    let of_snapshots = snapshots.iter().map(|s| backup_of(backups, &s.record));
    let mut needed: BTreeSet<Job> = of_snapshots.flatten().collect();
    let lists = backups.iter().rev().filter_map(|backup| {
        let record = backup.record.as_ref().ok()?;
        Some((backup.job, record, record.older_snapshots.as_ref()?))
    });
    for (age, (job, record, older)) in lists.enumerate() {
        if age == 0 || record.snapshot.generation == generation {
            needed.insert(job);
            needed.extend(older.iter().map(|older| older.job));
        }
    }
    needed
}

/// The pins of a volume after the stale ones were removed.
#[derive(Debug, Default)]
pub(super) struct Pins {
    pub(super) all: BTreeSet<Pin>,
    /// metad has confirmed that the slices of these pins exist.
    pub(super) in_use: BTreeSet<Pin>,
}

/// Removes the pins of slices that no longer exist. The caller has listed `pins` before this call asks metad, so a new
/// slice cannot be mistaken for a removed one.
pub(super) async fn remove_stale_pins(
    bucket: &impl Bucket,
    cluster: &impl Cluster,
    observer: &impl Observer,
    prefix: VolumePrefix,
    pins: &BTreeSet<Pin>,
) -> Result<Pins, JobError> {
    let mut left = Pins {
        all: pins.clone(),
        in_use: BTreeSet::new(),
    };
    if pins.is_empty() || cluster.uuid().await? != prefix.cluster {
        return Ok(left);
    }
    let Some(slices) = cluster.slices(prefix.volume).await? else {
        return Ok(left);
    };
    for pin in pins {
        if slices.contains(&pin.nsid) {
            left.in_use.insert(*pin);
        } else if let Err(reason) = unpin(bucket, &prefix, pin.job, pin.nsid).await {
            let number = pin.job.number;
            observer.warning(&format!(
                "cannot remove a stale pin from backup {number}: {reason}"
            ));
        } else {
            left.all.remove(pin);
        }
    }
    Ok(left)
}

/// Tells metad that the volume's S3 replica can offload to a new backup. Does nothing for an ordinary backup.
pub(crate) async fn publish(
    cluster: &impl Cluster,
    bucket: &str,
    created: &CreatedBackup,
) -> Result<(), JobError> {
    if created.record.older_snapshots.is_none() {
        return Ok(());
    }
    let address = BackupAddress {
        bucket: bucket.to_owned(),
        prefix: created.prefix,
        job: created.job,
    };
    let generation = created.record.snapshot.generation;
    cluster
        .record_s3_backup(created.prefix.volume, &address, generation)
        .await
}

/// The result of [`check_s3_backups`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCheck {
    Current,
    /// The volume has grown or was renamed, or one of the backups was deleted. An incremental backup is needed.
    Outdated,
    /// The bucket has lost the object that the text names. A full backup is needed.
    Damaged(String),
}

/// Checks that the bucket has every object of the newest backup of an S3 replica and of the backups that it lists. The
/// check takes no lease and writes nothing to the bucket.
pub async fn check_s3_backups(
    repository: &Repository<impl Bucket>,
    cluster: &impl Cluster,
    volume: Uuid,
) -> Result<BackupCheck, JobError> {
    let Repository { bucket, cipher, .. } = repository;
    let prefix = VolumePrefix {
        cluster: cluster.uuid().await?,
        volume,
    };
    let info = cluster.volume(volume).await?;
    let Some(replica) = info.s3_replica_in(&repository.name) else {
        return Ok(BackupCheck::Current);
    };
    let (job, record) = match newest_backup(bucket, &prefix, cipher)
        .await?
        .map(|b| (b.job, b.record))
    {
        Some((job, Ok(record))) => (job, record),
        Some((_, Err(reason @ BackupError::Key { .. }))) => return Err(reason.into()),
        Some((_, Err(_))) | None => return Ok(BackupCheck::Outdated),
    };
    let older = record.older_snapshots.iter().flatten();
    let jobs: Vec<Job> = older.map(|older| older.job).chain([job]).collect();
    let loss = find_loss(bucket, &prefix, &jobs, cipher).await?;
    // Without a lease, another job may have deleted one of the backups, and its objects with it.
    let complete = complete_jobs(bucket, &prefix).await?;
    if !jobs.iter().all(|job| complete.contains(job)) {
        return Ok(BackupCheck::Outdated);
    }
    let is_current = record.snapshot.generation >= replica.generation
        && record.volume.size_blocks == info.record.size_blocks
        && record.volume.name == info.record.name;
    Ok(match loss {
        Some(loss) => BackupCheck::Damaged(loss),
        None if is_current => BackupCheck::Current,
        None => BackupCheck::Outdated,
    })
}
