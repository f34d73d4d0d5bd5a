//! Adds and removes a volume's S3 replica, and records the backups that it reads from.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::refusal::Refusal;
use super::super::s3_replica::{S3Backup, S3Replica};
use super::Step;
use shardmap::units::VolumeId;

impl Step<'_> {
    pub(super) fn set_s3_replica(
        &mut self,
        id: VolumeId,
        bucket: String,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let event = if bucket.is_empty() {
            volume
                .s3_replica
                .take()
                .map(|old| VolumeEvent::S3ReplicaRemoved(old.bucket))
        } else {
            volume.s3_replica = Some(S3Replica {
                bucket: bucket.clone(),
                ..S3Replica::default()
            });
            Some(VolumeEvent::S3ReplicaAdded(bucket))
        };
        self.changes
            .extend(event.map(|event| Change::VolumeChanged(id, event)));
        Ok(Reply::Done)
    }

    pub(super) fn s3_backed_up(
        &mut self,
        id: VolumeId,
        bucket: &str,
        backup: S3Backup,
    ) -> Result<Reply, Refusal> {
        if let Some(s3_replica) = self
            .volume(id)?
            .s3_replica
            .as_mut()
            .filter(|s| s.bucket == bucket)
        {
            s3_replica.newest = Some(backup);
        }
        Ok(Reply::Done)
    }
}
