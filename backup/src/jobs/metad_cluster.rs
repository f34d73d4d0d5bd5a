//! Implements [`Cluster`] for a real cluster: metad provides the metadata, and the snapshot reader provides the data.

use super::{Cluster, JobError, Owner, S3ReplicaInfo, SnapshotInfo, VolumeInfo};
use crate::format::{BackupAddress, BackupSource, Snapshot, Volume, VolumeOptions};
use crate::snapshot_reader::SnapshotReader;
use control_api::client::MetadClient;
use control_api::{Filter, S3ReplicaView, SnapshotView, VolumeView};
use control_state::limits::RESTORE_HOLD_S;
use control_state::{Command, S3Backup, SnapshotOwner, Subject, VolumeChange};
use futures::stream::{Stream, TryStreamExt as _};
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Lba, Nsid, VolumeId};
use std::collections::BTreeSet;
use std::time::Duration;
use uuid::Uuid;

/// The longest text that metad accepts for an event.
const EVENT_BYTES_MAX: usize = 512;

#[derive(Clone)]
pub struct MetadCluster {
    pub client: MetadClient,
    /// The longest wait for a snapshot to complete, and for the storage servers to answer.
    pub timeout: Duration,
}

impl std::fmt::Debug for MetadCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MetadCluster")
    }
}

fn id(volume: Uuid) -> VolumeId {
    VolumeId(volume.into_bytes())
}

fn filter(volume: Uuid, version: u64) -> Filter {
    let name = id(volume).to_string();
    Filter { name, version }
}

fn snapshot_deleted(name: &str) -> JobError {
    JobError::Failed(format!(
        "snapshot {name} was deleted before the backup could read it; run the backup again"
    ))
}

impl MetadCluster {
    async fn volume_view(&self, volume: Uuid) -> Result<VolumeView, JobError> {
        let found = self.client.volumes(filter(volume, 0)).await?.list;
        found.into_iter().next().ok_or_else(|| {
            JobError::NotFound(format!(
                "there is no volume {volume}; see `ubsctl volume ls`"
            ))
        })
    }

    async fn retained(&self, volume: Uuid) -> Result<Vec<SnapshotView>, JobError> {
        let replica = self.volume_view(volume).await?.s3_replica;
        Ok(replica.map_or_else(Vec::new, |replica| replica.retained))
    }

    async fn wait_until_complete(
        &self,
        volume: Uuid,
        snapshot: &Snapshot,
    ) -> Result<SnapshotView, JobError> {
        let mut version = 0;
        loop {
            let seen = self.client.snapshots(filter(volume, version)).await?;
            version = seen.version;
            let mut all = seen.list.into_iter();
            let is_wanted = |view: &SnapshotView| SnapshotInfo::from(view).record == *snapshot;
            let found = match all.find(is_wanted) {
                None => self.retained(volume).await?.into_iter().find(is_wanted),
                found => found,
            };
            let found = found.ok_or_else(|| snapshot_deleted(&snapshot.name))?;
            if !found.pending {
                return Ok(found);
            }
        }
    }
}

impl Cluster for MetadCluster {
    type Source = SnapshotSource;

    async fn uuid(&self) -> Result<Uuid, JobError> {
        Ok(self.client.cluster().await?.uuid)
    }

    async fn volumes(&self) -> Result<Vec<VolumeInfo>, JobError> {
        let all = self.client.volumes(Filter::default()).await?.list;
        all.iter().map(VolumeInfo::try_from).collect()
    }

    async fn volume(&self, volume: Uuid) -> Result<VolumeInfo, JobError> {
        VolumeInfo::try_from(&self.volume_view(volume).await?)
    }

    async fn snapshots(&self, volume: Uuid) -> Result<Vec<SnapshotInfo>, JobError> {
        let all = self.client.snapshots(filter(volume, 0)).await?.list;
        Ok(all.iter().map(SnapshotInfo::from).collect())
    }

    async fn retained_snapshots(&self, volume: Uuid) -> Result<Vec<SnapshotInfo>, JobError> {
        let all = self.retained(volume).await?;
        Ok(all.iter().map(SnapshotInfo::from).collect())
    }

    async fn slices(&self, volume: Uuid) -> Result<Option<BTreeSet<Nsid>>, JobError> {
        let found = self.client.volumes(filter(volume, 0)).await?.list;
        let times = self.client.schedules().await?;
        let trusted_from = times.restored_unix_ms.saturating_add(RESTORE_HOLD_S * 1000);
        let is_trusted = times.now_unix_ms >= trusted_from
            && !times.holds_after_restore
            && found.iter().all(|view| view.unverified.is_none());
        let slices = found.iter().flat_map(|view| &view.slices);
        Ok(is_trusted.then(|| slices.map(|slice| slice.nsid).collect()))
    }

    async fn create_snapshot(
        &self,
        volume: Uuid,
        name: &str,
        bucket: &str,
    ) -> Result<SnapshotInfo, JobError> {
        let owner = SnapshotOwner::Backup(bucket.to_owned());
        self.client
            .create_owned_snapshot(id(volume), name.to_owned(), owner)
            .await?;
        let mut all = self.snapshots(volume).await?.into_iter();
        all.find(|snapshot| snapshot.record.name == name)
            .ok_or_else(|| snapshot_deleted(name))
    }

    async fn open_snapshot(
        &self,
        volume: Uuid,
        snapshot: &Snapshot,
    ) -> Result<(Volume, SnapshotSource), JobError> {
        let complete =
            tokio::time::timeout(self.timeout, self.wait_until_complete(volume, snapshot));
        let complete = complete.await;
        // The volume may have grown during the wait.
        let view = self.volume_view(volume).await?;
        let Ok(complete) = complete else {
            return Err(JobError::Failed(format!(
                "snapshot {0}@{1} is still pending, so nothing was sent; see `ubsctl volume explain {0}`, and run the \
                 backup again",
                view.name, snapshot.name
            )));
        };
        let complete = complete?;
        let reader = SnapshotReader::open(&self.client, self.timeout, &view, &complete).await?;
        let record = Volume {
            size_blocks: complete.blocks(&view),
            ..volume_record(&view)
        };
        Ok((record, SnapshotSource(reader)))
    }

    async fn delete_snapshot(&self, volume: Uuid, snapshot: &Snapshot) -> Result<(), JobError> {
        let generation = Generation(snapshot.generation);
        Ok(self.client.delete_snapshot(id(volume), generation).await?)
    }

    async fn record_backup(
        &self,
        volume: Uuid,
        bucket: &str,
        number: u32,
        created_unix_ms: u64,
    ) -> Result<(), JobError> {
        let change = VolumeChange::BackedUp {
            bucket: bucket.to_owned(),
            point: number,
            at_unix_ms: created_unix_ms,
        };
        Ok(self.client.change_volume(id(volume), change).await?)
    }

    async fn record_s3_backup(
        &self,
        volume: Uuid,
        address: &BackupAddress,
        generation: u32,
    ) -> Result<(), JobError> {
        let change = VolumeChange::S3BackedUp {
            bucket: address.bucket.clone(),
            backup: S3Backup {
                address: address.to_string(),
                generation: Generation(generation),
            },
        };
        Ok(self.client.change_volume(id(volume), change).await?)
    }

    async fn raise_event(&self, volume: Uuid, text: &str) -> Result<(), JobError> {
        let text = text[..text.floor_char_boundary(EVENT_BYTES_MAX)].to_owned();
        let subject = Subject::Volume(id(volume));
        self.client.command(Command::Note { subject, text }).await?;
        Ok(())
    }
}

/// A snapshot that is read from the storage servers.
#[derive(Debug)]
pub struct SnapshotSource(SnapshotReader);

impl BackupSource for SnapshotSource {
    type Error = JobError;

    fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, JobError>> {
        let changes = self.0.changed_blocks(after, from);
        changes.map_ok(|item| item.blocks).map_err(JobError::from)
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, JobError> {
        self.0.read(range).await.map_err(|reason| {
            if let crate::snapshot_reader::Fault::Unreadable(_) = reason {
 return reason.into(); }
            let (offset, bytes) = (range.offset_bytes(), range.blocks().0 * BLOCK_BYTES);
            JobError::Failed(format!(
                "no backup was made, because {bytes} bytes at offset {offset} of the volume cannot be read: \
                 {reason}; run the backup again"
            ))
        })
    }
}

impl TryFrom<&VolumeView> for VolumeInfo {
    type Error = JobError;

    fn try_from(view: &VolumeView) -> Result<Self, JobError> {
        let name = &view.name;
        let unsupported = if !view.shows.is_empty() {
            Some(format!(
                "{name} is a view of {}; back up that volume",
                view.shows
            ))
        } else if view.open_access {
            Some(format!(
                "{name} is open to standard NVMe hosts and has no snapshots; back it up where it is mounted"
            ))
        } else {
            None
        };
        let restores_from = (!view.restores_from.is_empty()).then(|| view.restores_from.parse());
        Ok(Self {
            record: volume_record(view),
            deleted: view.is_deleted(),
            unsupported,
            restores_from: restores_from.transpose().map_err(JobError::Failed)?,
            last_backups: view
                .backups
                .iter()
                .map(|b| (b.bucket.clone(), b.last_backup))
                .collect(),
            s3_replica: view.s3_replica.as_ref().map(S3ReplicaInfo::from),
        })
    }
}

impl From<&S3ReplicaView> for S3ReplicaInfo {
    fn from(view: &S3ReplicaView) -> Self {
        Self {
            bucket: view.bucket.clone(),
            generation: view.generation.0,
            damaged: view.needs_full_backup(),
        }
    }
}

fn volume_record(view: &VolumeView) -> Volume {
    let shape = view.map.shape;
    Volume {
        id: Uuid::from_bytes(view.id.0),
        name: view.name.clone(),
        size_blocks: view.map.size_blocks,
        replicas: view.map.replicas(),
        shard_bytes: u64::from(shape.shard_blocks) * u64::from(BLOCK_BYTES),
        sector_size: view.sector_size,
        options: VolumeOptions {
            domain: Some(view.domain.clone()),
            stride: (!view.auto_stride).then_some(shape.stride),
            min_in_sync: Some(view.min_in_sync),
            layout: Some(shape.layout),
            labels: view.labels.clone(),
            pool: view.pool.clone(),
            iops_max: (view.iops_max > 0).then_some(view.iops_max),
            bytes_per_s_max: (view.bytes_per_s_max > 0).then_some(view.bytes_per_s_max),
        },
    }
}

impl From<&SnapshotView> for SnapshotInfo {
    fn from(view: &SnapshotView) -> Self {
        Self {
            record: Snapshot {
                name: view.name.clone(),
                generation: view.generation.0,
                created_unix_ms: view.created_unix_ms,
            },
            pending: view.pending,
            owner: match &view.owner {
                SnapshotOwner::User => Owner::Unrecorded,
                SnapshotOwner::Backup(bucket) => Owner::Backup(bucket.clone()),
                SnapshotOwner::Schedule(_) => Owner::Other,
            },
            sector_size: view.sector_size,
        }
    }
}
