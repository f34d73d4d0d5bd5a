//! Keeps a backup schedule on every volume with an S3 replica, because its gateways fill up without one. Also records
//! that such a volume is idle, in which case that schedule counts as on time although it makes no backups.
//!
//! The schedule is always the volume's own, that of `ubsctl backup schedule`. A named schedule for the same bucket is
//! no substitute, because it neither starts a backup early nor checks the backups, and it is never idle.

use crate::apply::Step;
use crate::command::{Change, VolumeEvent};
use crate::limits::{S3_BACKUP_EVERY_S, S3_BACKUPS_KEPT};
use crate::model::Volume;
use crate::refusal::{Refusal, RefusalCode};
use crate::schedule::unnamed_schedule;
use shardmap::units::VolumeId;

impl Step<'_> {
    /// Adds the default schedule to a volume with an S3 replica, unless it has a schedule of its own for that bucket.
    pub(crate) fn ensure_s3_schedule(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let is_scheduled = |bucket: &str| volume.backups.get(bucket).is_some_and(|b| b.every_s > 0);
        let missing = bucket_that_needs_schedule(volume).filter(|bucket| !is_scheduled(bucket));
        let Some(bucket) = missing.map(str::to_owned) else {
            return;
        };
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let backups = volume.backups.entry(bucket.clone()).or_default();
        (backups.every_s, backups.keep) = (S3_BACKUP_EVERY_S, S3_BACKUPS_KEPT);
        backups.since_unix_ms = self.at_unix_ms;
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::Scheduled(bucket, true),
        ));
    }

    /// Marks the schedule of the S3 replica as idle or not. When the volume stops being idle, the schedule starts again
    /// from now, like one that is resumed.
    pub(super) fn set_idle(&mut self, id: VolumeId, idle: bool) {
        let (volume, now) = (&self.state.volumes[&id], self.at_unix_ms);
        let Some(bucket) = volume.s3_replica.as_ref().map(|s3| s3.bucket.clone()) else {
            return;
        };
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let run = volume.runs.get_mut(&unnamed_schedule(&bucket));
        let run = run.map(|run| (&mut run.idle, &mut run.since_unix_ms));
        let backups = volume.backups.get_mut(&bucket);
        let backups = backups.map(|b| (&mut b.idle, &mut b.since_unix_ms));
        for (was_idle, since_unix_ms) in run.into_iter().chain(backups) {
            if std::mem::replace(was_idle, idle) && !idle {
                *since_unix_ms = now;
            }
        }
    }
}

/// Returns the bucket of the volume's S3 replica, unless the volume or the replica is being deleted.
fn bucket_that_needs_schedule(volume: &Volume) -> Option<&str> {
    let s3 = volume.wanted_s3_replica()?;
    (!volume.is_deleted()).then_some(&s3.bucket)
}

/// Refuses to end the schedule that the volume's S3 replica needs.
pub(crate) fn check_may_unschedule(volume: &Volume, bucket: &str) -> Result<(), Refusal> {
    if bucket_that_needs_schedule(volume) != Some(bucket) {
        return Ok(());
    }
    let name = &volume.name;
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "the S3 replica of volume {name} needs this schedule of backups to bucket {bucket}"
        ),
        format!("remove the S3 replica first (`ubsctl volume set {name} --no-s3-replica`)"),
    ))
}
