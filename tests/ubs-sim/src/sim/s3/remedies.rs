//! Simulates an operator who reads the error of a failed backup or rollback, and applies the remedy of the manual.
//! The operator knows only that text and what metad lists.

use super::backup_runner::BackupJob;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use control_state::{Command, NewSpaceLimits};
use shardmap::units::{Generation, VolumeId};

impl Sim {
    pub(super) fn apply_backup_remedy(&mut self, job: BackupJob, error: &str) {
        let BackupJob::Create(volume, ..) = job else {
            return;
        };
        if !error.contains("no replica can read the block")
            || !self.metad.up
            || !self.main_volume().verified
        {
            return;
        }
        if self.is_guest_disk(volume) {
            return self.delete_unreadable_snapshots(volume, error);
        }
        if volume != VOLUME {
            return self.abandon_clone(volume);
        }
        self.s3_mut().is_removal_advised = error.contains("remove the S3 replica and add it again");
        for generation in self.snapshots_named_in(VOLUME, error) {
            if error.contains("its clones") {
                self.abandon_clones_of(VOLUME, Some(generation));
            }
            if error.contains("delete that snapshot")
                && self.deletable_snapshots().contains(&generation)
            {
                self.log(format_args!(
                    "the operator deletes the unreadable {generation}"
                ));
                self.rare.note(Rare::BackupObstacleDeleted);
                self.delete_snapshot(generation);
                self.s3_mut().runner.request(job);
            }
        }
        self.remove_damaged_s3_replica_if_advised();
    }

    /// Removes an S3 replica that has lost its backup and cannot get another one. Its slices cannot be resilvered, so
    /// this remedy must not wait until the volume has recovered.
    fn remove_damaged_s3_replica_if_advised(&mut self) {
        if !self.faults_ended || !self.s3().is_removal_advised || !self.wants_s3_replica() {
            return;
        }
        let volume = self.main_volume();
        let is_in_sync = volume.out_of_sync().all(|s| volume.map.is_s3_store(s));
        let view = self.s3_replica_view(VOLUME);
        if is_in_sync && view.is_some_and(|view| view.damaged) {
            self.set_s3_replica(false);
        }
    }

    /// Removes the S3 replica if a rollback does not fit into the small store of its gateway. The volume has one full
    /// replica, so only the operator may remove the second copy. Grows that store instead if it has the only copy.
    pub(crate) fn apply_rollback_remedy(&mut self, error: &str) {
        let is_paused = error.contains("not rolled back") && error.contains("is full");
        if !is_paused || !self.faults_ended || !self.has_small_gateway() {
            return;
        }
        let volume = self.main_volume();
        if volume.fewest_in_sync(|store| !volume.map.is_s3_store(store)) == 0 {
            self.grow_full_store(self.gateway_bays()[0]);
        } else if self.wants_s3_replica() {
            self.set_s3_replica(false);
        }
    }

    /// Doubles the overcommit limit if `ubsctl moves` says that it keeps an S3 replica off the small store of the only
    /// gateway. Each clone provisions its own S3 replica there.
    pub(super) fn apply_overcommit_remedy(&mut self) {
        if !self.faults_ended || !self.has_small_gateway() {
            return;
        }
        let moves = self.plan_of_moves();
        if moves
            .iter()
            .any(|it| it.note.contains("would exceed its overcommit limit"))
        {
            let percent = self
                .metad
                .state
                .space_limits()
                .overcommit_percent
                .saturating_mul(2);
            self.log(format_args!(
                "operator: raises the overcommit limit to {percent}%"
            ));
            self.execute_or_fail(Command::SetSpaceLimits(NewSpaceLimits {
                overcommit_percent: Some(percent),
                ..NewSpaceLimits::default()
            }));
        }
    }

    /// Applies the remedy to a volume whose snapshots the oracle does not follow. A refused deletion is repeated when
    /// the next backup fails.
    fn delete_unreadable_snapshots(&mut self, volume: VolumeId, error: &str) {
        if !error.contains("delete that snapshot") {
            return;
        }
        for generation in self.snapshots_named_in(volume, error) {
            let reply = self.execute(Command::DeleteSnapshot { volume, generation });
            self.log(format_args!(
                "the operator deletes the unreadable {generation} of {volume}: {reply:?}"
            ));
        }
    }

    fn snapshots_named_in(&self, volume: VolumeId, error: &str) -> Vec<Generation> {
        let volume = &self.metad.state.volumes[&volume];
        let all = volume.snapshots.iter().chain(&volume.retained);
        let named = all.filter(|(_, it)| error.contains(&format!("{}@{},", volume.name, it.name)));
        named.map(|(generation, _)| *generation).collect()
    }
}
