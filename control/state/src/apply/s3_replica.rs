//! Adds and removes a volume's S3 replica, and records its backups and its status. The move planner places its slices.
//!
//! ```text
//! S3Replica(bucket):  the volume gets the record, and a backup schedule
//! S3BackedUp:         there is a backup to start from ──► the slices are added like any missing replica
//! S3Replica(""):      removing ──► the slices leave once the full replicas are in sync ──► the record is deleted
//! ```
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

mod checks;
mod schedule;

pub(super) use checks::{check_new_volume, check_not_needed_for_s3};
pub(super) use schedule::check_may_unschedule;

use super::super::command::{Change, Replication, Reply, Subject, VolumeEvent};
use super::super::limits;
use super::super::model::Phase;
use super::super::refusal::{Refusal, RefusalCode};
use super::super::s3_replica::{S3Backup, S3Check, S3Replica};
use super::Step;
use super::checks::not_verified;
use crate::placement::replication::{check_with_s3, s3_replica::check_layout};
use crate::query::shard_without;
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    pub(super) fn set_s3_replica(
        &mut self,
        id: VolumeId,
        bucket: String,
    ) -> Result<Reply, Refusal> {
        if self.check_s3_change(id, &bucket)? && !bucket.is_empty() {
            let volume = &self.state.volumes[&id];
            let domain = self.state.domain_of(volume);
            let domain = domain.ok_or_else(|| Refusal::not_found("set", volume.set))?;
            check_layout(self.state, volume, volume.map.replicas(), domain)?;
        }
        self.apply_s3_replica(id, bucket);
        Ok(Reply::Done)
    }

    pub(super) fn set_replication_with_s3(
        &mut self,
        replication: Replication,
        bucket: String,
    ) -> Result<Reply, Refusal> {
        let id = replication.volume;
        self.check_s3_change(id, &bucket)?;
        check_with_s3(self.state, &replication, !bucket.is_empty())?;
        self.apply_replication(replication)?;
        self.apply_s3_replica(id, bucket);
        Ok(Reply::Done)
    }

    /// Checks a request for an S3 replica in `bucket`, or for none. Returns false if nothing would change.
    fn check_s3_change(&mut self, id: VolumeId, bucket: &str) -> Result<bool, Refusal> {
        let volume = self.volume(id)?;
        if volume.wanted_s3_replica().map_or("", |s3| &s3.bucket) == bucket {
            return Ok(false);
        }
        checks::check_volume(self.state, &self.state.volumes[&id], bucket)?;
        if !bucket.is_empty() {
            self.may_have_backups(id, bucket)?;
        }
        Ok(true)
    }

    /// Records a checked request for an S3 replica in `bucket`, or for none if it is empty.
    pub(super) fn apply_s3_replica(&mut self, id: VolumeId, bucket: String) {
        let volume = self.state.volumes.get_mut(&id).expect("checked before");
        let event = match &mut volume.s3_replica {
            None if bucket.is_empty() => return,
            Some(s3) if s3.removing == bucket.is_empty() => return,
            Some(s3) if bucket.is_empty() => {
                s3.removing = true;
                VolumeEvent::S3ReplicaRemoved(s3.bucket.clone())
            }
            record => {
                let s3 = record.get_or_insert_with(S3Replica::default);
                (s3.bucket, s3.removing) = (bucket.clone(), false);
                VolumeEvent::S3ReplicaAdded(bucket)
            }
        };
        self.emit(Change::VolumeChanged(id, event));
        if self.state.volumes[&id].guesses.revision > 0 {
            self.outdate_backups_after_guess(id, None);
        }
        self.set_idle(id, false);
        self.ensure_s3_schedule(id);
        self.wake_holders(id); // the removal of a full replica may pause or resume
        self.touch(id);
    }

    /// Requires a full backup if a shard has no in-sync S3 slice that a healer could have asked before it guessed (rule I7).
    /// Incremental backups would keep the earlier content, and the S3 replica would differ from the full replicas.
    ///
    /// `oldest` is the oldest generation of a new report. A slice may have joined between the guess and its report, so
    /// from level 15 on a guess in a snapshot always requires the backup.
    pub(super) fn outdate_backups_after_guess(&mut self, id: VolumeId, oldest: Option<Generation>) {
        let oldest = oldest.filter(|_| self.state.level() >= Level(15));
        let volume = self.state.volumes.get_mut(&id).expect("checked before");
        let is_in_snapshot = oldest.is_some_and(|oldest| oldest < volume.head);
        let has_slice = |group| {
            volume
                .map
                .stores_of_group(group)
                .any(|s| volume.isr.contains(&s))
        };
        let is_in_sync = volume.s3_groups().all(has_slice);
        let Some(s3) = volume
            .s3_replica
            .as_mut()
            .filter(|s3| (is_in_snapshot || !is_in_sync) && !s3.removing)
        else {
            return;
        };
        let is_known = s3.awaits_full_backup();
        s3.damaged_below = volume.head;
        if !is_known {
            let text = format!(
                "the S3 replica of volume {} needs a full backup: its guessed blocks may differ from earlier backups",
                volume.name
            );
            self.emit(Change::Noted(Subject::Volume(id), text));
        }
    }

    /// Deletes the record of a removed S3 replica once it has no slices.
    pub(super) fn end_s3_removal(&mut self, id: VolumeId) {
        let has_ended = self.state.volumes.get(&id).is_some_and(|volume| {
            volume.s3_replica.as_ref().is_some_and(|s3| s3.removing)
                && volume.map.s3_stores().next().is_none()
        });
        if has_ended {
            self.state
                .volumes
                .get_mut(&id)
                .expect("just read")
                .s3_replica = None;
        }
    }

    /// Records the backup that the slices should offload to. Ignores a late report of an older backup, and a report for
    /// an S3 replica that was removed meanwhile. Another backup of the same snapshot replaces a damaged one.
    pub(super) fn s3_backed_up(
        &mut self,
        id: VolumeId,
        bucket: &str,
        backup: S3Backup,
    ) -> Result<Reply, Refusal> {
        checks::check_length(
            "backup location",
            &backup.address,
            1,
            limits::BACKUP_BYTES_MAX,
        )?;
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        let is_new = |s3: &S3Replica| {
            let is_older =
                |newest: &S3Backup| *newest != backup && newest.generation <= backup.generation;
            s3.bucket == bucket && s3.newest.as_ref().is_none_or(is_older)
        };
        if !volume.s3_replica.as_ref().is_some_and(is_new) {
            return Ok(Reply::Done);
        }
        if !volume.verified {
            return Err(not_verified(self.state, volume));
        }
        let generation = backup.generation;
        let snapshot = volume
            .snapshots
            .get(&generation)
            .or_else(|| volume.retained.get(&generation));
        let Some(snapshot) = snapshot.filter(|s| s.state == SnapshotState::Complete) else {
            return Err(Refusal::new(
                RefusalCode::NotFound,
                format!(
                    "{generation} of volume {} is not a complete snapshot",
                    volume.name
                ),
                "create another backup, and keep its snapshot until it has finished",
            ));
        };
        let created_unix_ms = snapshot.created_unix_ms;
        let s3 = self.volume(id)?.s3_replica.as_mut().expect("just read");
        (s3.newest, s3.newest_unix_ms) = (Some(backup), created_unix_ms);
        s3.bucket_failure.clear();
        self.wake_stores(id);
        self.retry_offline_resilver(id); // the gateway may have space now
        Ok(Reply::Done)
    }

    /// Records the result of a check. Ignores one for an S3 replica that was removed meanwhile.
    pub(super) fn s3_checked(
        &mut self,
        id: VolumeId,
        bucket: &str,
        outcome: S3Check,
    ) -> Result<Reply, Refusal> {
        if let S3Check::Unreachable(text) | S3Check::Damaged(text) = &outcome {
            checks::check_length("result of the check", text, 1, limits::NOTE_BYTES_MAX)?;
        }
        let volume = self.volume(id)?;
        let Some(s3) = volume.s3_replica.as_mut().filter(|s3| s3.bucket == bucket) else {
            return Ok(Reply::Done);
        };
        match outcome {
            S3Check::Reachable => s3.bucket_failure.clear(),
            S3Check::Unreachable(error) => s3.bucket_failure = error,
            // A full backup may be running, and must still count as the repair.
            S3Check::Damaged(_) if s3.awaits_full_backup() => {}
            S3Check::Damaged(damage) => {
                s3.damaged_below = volume.head;
                let text = format!(
                    "the S3 replica of volume {} needs a full backup: {damage}",
                    volume.name
                );
                self.emit(Change::Noted(Subject::Volume(id), text));
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn set_s3_status(
        &mut self,
        id: VolumeId,
        problem: String,
        idle: bool,
    ) -> Result<Reply, Refusal> {
        checks::check_length(
            "description of the problem",
            &problem,
            0,
            limits::S3_PROBLEM_BYTES_MAX,
        )?;
        let Some(s3) = &mut self.volume(id)?.s3_replica else {
            return Ok(Reply::Done);
        };
        let idle = idle && !s3.removing;
        if s3.has_problem == problem.is_empty() {
            s3.has_problem = !problem.is_empty();
            self.emit(Change::VolumeChanged(id, VolumeEvent::S3Problem(problem)));
            self.review_paused_removals(id);
            self.retry_offline_resilver(id);
        }
        self.set_idle(id, idle);
        Ok(Reply::Done)
    }

    /// Tells the holder about the leaving full replicas again, after a change that may pause or resume their removal.
    pub(super) fn review_paused_removals(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        if volume.s3_replica.is_some() && !volume.leaving.is_empty() {
            self.wake_holders(id);
        }
    }

    /// Removes the S3 slices that are not in sync, after the operator has accepted a reverted full replica. They may
    /// have offloaded to a backup of the history that was lost, which no resilver would undo (rule V17).
    pub(super) fn discard_stale_s3_slices(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let intact = &volume.isr - &volume.reverted_stores;
        let stale: BTreeSet<ReplicaId> = volume
            .map
            .s3_stores()
            .filter(|store| !intact.contains(store))
            .collect();
        if stale.is_empty()
            || volume.phase == Phase::Deleting
            || shard_without(&volume.map, &intact).is_some()
        {
            return;
        }
        self.state
            .volumes
            .get_mut(&id)
            .expect("just read")
            .leaving
            .extend(stale);
        self.wake_holders(id);
        self.retry_offline_resilver(id);
    }
}

#[cfg(test)]
mod test;
