//! Keeps a backup schedule on every volume with an S3 replica, because its gateways fill up without one. Also records
//! that such a volume is idle, in which case its schedules count as on time although they make no backups.

use crate::apply::Step;
use crate::command::{Change, VolumeEvent};
use crate::limits::{S3_BACKUP_EVERY_S, S3_BACKUPS_KEPT};
use crate::model::{State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use crate::schedule::{Schedule, ScheduleAction};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

impl Step<'_> {
    /// Adds the default schedule to a volume with an S3 replica, unless some schedule backs it up to that bucket.
    pub(crate) fn ensure_s3_schedule(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let Some(bucket) = bucket_without_own_schedule(volume).map(str::to_owned) else {
            return;
        };
        if self
            .state
            .schedules()
            .any(|s| backs_up(s, id, volume, &bucket))
        {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let backups = volume.backups.entry(bucket.clone()).or_default();
        (backups.every_s, backups.keep) = (S3_BACKUP_EVERY_S, S3_BACKUPS_KEPT);
        backups.since_unix_ms = self.at_unix_ms;
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::Scheduled(bucket, true),
        ));
    }

    /// Marks the schedules of the S3 replica's bucket as idle or not. When the volume stops being idle, they start
    /// again from now, like a schedule that is resumed.
    pub(super) fn set_idle(&mut self, id: VolumeId, idle: bool) {
        let (volume, now) = (&self.state.volumes[&id], self.at_unix_ms);
        let Some(bucket) = volume.s3_replica.as_ref().map(|s3| s3.bucket.clone()) else {
            return;
        };
        let ours: Vec<String> = self
            .state
            .s3_runs(volume)
            .map(|run| run.schedule.clone())
            .collect();
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        let runs = volume
            .runs
            .values_mut()
            .filter(|run| ours.contains(&run.schedule));
        let runs = runs.map(|run| (&mut run.idle, &mut run.since_unix_ms));
        let backups = volume
            .backups
            .get_mut(&bucket)
            .map(|b| (&mut b.idle, &mut b.since_unix_ms));
        for (was_idle, since_unix_ms) in runs.chain(backups) {
            if std::mem::replace(was_idle, idle) && !idle {
                *since_unix_ms = now;
            }
        }
    }
}

fn backs_up(schedule: &Schedule, id: VolumeId, volume: &Volume, bucket: &str) -> bool {
    matches!(&schedule.action, ScheduleAction::Backup(to) if to == bucket)
        && !schedule.paused
        && schedule.selector.covers(id, volume)
}

/// Returns the bucket of the volume's S3 replica, if only a named schedule can back the volume up to it.
fn bucket_without_own_schedule(volume: &Volume) -> Option<&str> {
    let bucket = &volume.wanted_s3_replica()?.bucket;
    let has_own = volume.backups.get(bucket).is_some_and(|b| b.every_s > 0);
    (!has_own && !volume.is_deleted()).then_some(bucket)
}

fn needs_schedule(volume: &Volume, bucket: &str) -> Refusal {
    let name = &volume.name;
    Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "the S3 replica of volume {name} needs a schedule that backs it up to bucket {bucket}"
        ),
        format!(
            "remove the S3 replica first (`ubsctl volume set {name} --no-s3-replica`), or add another schedule"
        ),
    )
}

/// Refuses to end the volume's own schedule for a bucket if its S3 replica has no other one.
pub(crate) fn check_may_unschedule(
    state: &State,
    id: VolumeId,
    bucket: &str,
) -> Result<(), Refusal> {
    let volume = &state.volumes[&id];
    let is_needed = !volume.is_deleted()
        && volume
            .wanted_s3_replica()
            .is_some_and(|s3| s3.bucket == bucket);
    match is_needed && !state.schedules().any(|s| backs_up(s, id, volume, bucket)) {
        true => Err(needs_schedule(volume, bucket)),
        false => Ok(()),
    }
}

/// Refuses to delete, pause or narrow a named schedule that is the only one of some S3 replica.
pub(crate) fn check_may_replace_schedule(
    state: &State,
    name: &str,
    new: Option<&Schedule>,
) -> Result<(), Refusal> {
    let covered = state
        .volumes
        .iter()
        .filter(|(_, v)| v.runs.contains_key(name));
    for (id, volume) in covered {
        let mut remaining = state.schedules().filter(|s| s.name != name).chain(new);
        if let Some(bucket) = bucket_without_own_schedule(volume)
            && !remaining.any(|s| backs_up(s, *id, volume, bucket))
        {
            return Err(needs_schedule(volume, bucket));
        }
    }
    Ok(())
}

/// Refuses labels with which no schedule would select a volume that has an S3 replica.
pub(crate) fn check_labels_keep_schedule(
    state: &State,
    id: VolumeId,
    labels: &BTreeMap<String, String>,
) -> Result<(), Refusal> {
    let volume = &state.volumes[&id];
    let Some(bucket) = bucket_without_own_schedule(volume) else {
        return Ok(());
    };
    let relabelled = Volume {
        labels: labels.clone(),
        ..volume.clone()
    };
    match state
        .schedules()
        .any(|s| backs_up(s, id, &relabelled, bucket))
    {
        true => Ok(()),
        false => Err(needs_schedule(volume, bucket)),
    }
}
