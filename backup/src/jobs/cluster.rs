//! The interface through which backup jobs access a cluster.

use super::JobError;
use crate::format::{BackupAddress, BackupSource, Snapshot, Volume};
use shardmap::device::SectorSize;
use shardmap::units::Nsid;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeInfo {
    /// What a backup stores about the volume.
    pub record: Volume,
    /// The volume is in the trash or is being deleted.
    pub deleted: bool,
    /// Why the volume cannot be backed up, if it cannot.
    pub unsupported: Option<String>,
    /// The backup that an instant restore of this volume still reads.
    pub restores_from: Option<BackupAddress>,
    /// For each bucket, the number of the last backup that metad has recorded.
    pub last_backups: BTreeMap<String, u32>,
    pub s3_replica: Option<S3ReplicaInfo>,
}

impl VolumeInfo {
    /// Returns the volume's S3 replica if it is in this bucket.
    pub(super) fn s3_replica_in(&self, bucket: &str) -> Option<&S3ReplicaInfo> {
        self.s3_replica
            .as_ref()
            .filter(|replica| replica.bucket == bucket)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3ReplicaInfo {
    pub bucket: String,
    /// The snapshot of the newest backup that metad has recorded for the replica, or 0.
    pub generation: u32,
    /// A gateway has found a lost or corrupt object, so the next run uploads everything again.
    pub damaged: bool,
}

/// What metad records about the creator of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A user created the snapshot, or a backup did while the cluster was below level 13.
    Unrecorded,
    /// A backup to the bucket of this name.
    Backup(String),
    /// Another feature, such as a snapshot schedule.
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// What a backup stores about the snapshot.
    pub record: Snapshot,
    pub pending: bool,
    pub owner: Owner,
    pub sector_size: SectorSize,
}

/// The cluster operations that backup jobs use. Volumes are identified by their UUIDs.
pub trait Cluster {
    type Source: BackupSource<Error = JobError>;

    fn uuid(&self) -> impl Future<Output = Result<Uuid, JobError>>;

    /// Returns all volumes, including those in the trash.
    fn volumes(&self) -> impl Future<Output = Result<Vec<VolumeInfo>, JobError>>;

    fn volume(&self, volume: Uuid) -> impl Future<Output = Result<VolumeInfo, JobError>>;

    fn snapshots(&self, volume: Uuid) -> impl Future<Output = Result<Vec<SnapshotInfo>, JobError>>;

    /// Returns the deleted snapshots that the stores still have, if the volume has an S3 replica.
    fn retained_snapshots(
        &self,
        volume: Uuid,
    ) -> impl Future<Output = Result<Vec<SnapshotInfo>, JobError>>;

    /// Returns the slices of a volume; a volume that does not exist has none. Returns `None` if metad was restored and
    /// may not know all of them.
    fn slices(
        &self,
        volume: Uuid,
    ) -> impl Future<Output = Result<Option<BTreeSet<Nsid>>, JobError>>;

    /// Starts a snapshot for a backup to `bucket`. The result may still be pending.
    fn create_snapshot(
        &self,
        volume: Uuid,
        name: &str,
        bucket: &str,
    ) -> impl Future<Output = Result<SnapshotInfo, JobError>>;

    /// Waits until a snapshot is complete, and opens it. The returned record has the size that the source covers.
    fn open_snapshot(
        &self,
        volume: Uuid,
        snapshot: &Snapshot,
    ) -> impl Future<Output = Result<(Volume, Self::Source), JobError>>;

    fn delete_snapshot(
        &self,
        volume: Uuid,
        snapshot: &Snapshot,
    ) -> impl Future<Output = Result<(), JobError>>;

    /// Records the number and the time of the volume's latest backup in `bucket`.
    fn record_backup(
        &self,
        volume: Uuid,
        bucket: &str,
        number: u32,
        created_unix_ms: u64,
    ) -> impl Future<Output = Result<(), JobError>>;

    /// Records the backup to which the volume's S3 replica offloads next. `generation` is that of its snapshot.
    fn record_s3_backup(
        &self,
        volume: Uuid,
        address: &BackupAddress,
        generation: u32,
    ) -> impl Future<Output = Result<(), JobError>>;

    /// Adds an entry to `ubsctl events`.
    fn raise_event(&self, volume: Uuid, text: &str) -> impl Future<Output = Result<(), JobError>>;
}
