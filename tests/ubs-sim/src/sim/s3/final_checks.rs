//! Checks the guarantees of an S3 replica after the faults have ended: it recovers, it causes no GET while the full
//! replica is in sync, and the volume survives the loss of the bucket, of the gateway and of the full replica.

use super::backup_runner::BackupJob;
use super::s3_slices_of;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::task::{BucketUser, Party, S3Task, Task};
use crate::sim::workload::runs_of;
use control_api::S3ReplicaState;
use control_state::Reply;
use shardmap::units::{Generation, Nsid, ShardIndex, VolumeId};
use std::collections::BTreeSet;
use storaged_core::offload::PROOF_MS;

const SECOND_NS: u64 = 1_000_000_000;
/// The virtual seconds within which a snapshot must be read, or a job must end.
const STEP_S: u64 = 300;
/// The virtual seconds within which a gateway repeats a step that has failed, and completes it.
const GATEWAY_RETRY_S: u64 = 45;
/// The virtual seconds within which the operator deletes an unreadable snapshot, and a gateway frees its space.
const SNAPSHOT_DELETION_S: u64 = 60;
/// The virtual seconds after which a corrupt block that no replica can supply counts as lost.
const CORRUPT_UNTIL_LOST_S: u64 = 600;
/// The number of writes that are in flight when the client is killed.
const WRITES: usize = 8;

impl Sim {
    /// Returns whether a volume's S3 replica is in sync, has no problem, and has offloaded all its data. This is also
    /// true for a volume that has none.
    pub(crate) fn s3_replica_is_settled(&self, volume: VolumeId) -> bool {
        let Some(s3) = &self.s3 else { return true };
        // Waits call this after every event, so the cheap condition comes first.
        if !s3.runner.is_idle() && !self.has_moves() {
            return false;
        }
        let Some(view) = self.s3_replica_view(volume) else {
            return s3.runner.is_idle();
        };
        // The operator may have drained or cordoned all other stores.
        if view.state == S3ReplicaState::Unplaced && self.has_moves() {
            let may_be_blocked =
                self.leaves_too_few_stores() || self.stride_leaves_no_server(volume);
            return may_be_blocked && self.blocked_move_with_target().is_none();
        }
        let is_offloaded = !view.changed && s3.runner.is_idle();
        view.state == S3ReplicaState::InSync
            && view.problem.is_empty()
            && !view.unproved
            && is_offloaded
    }

    fn leaves_too_few_stores(&self) -> bool {
        let state = &self.metad.state;
        let mut stores = state.stores.values();
        stores.any(|store| state.admin_state_of(store) != control_state::AdminState::Active)
    }

    /// Returns whether the full replicas of some S3 slice's shards occupy all servers, because their stride is wider.
    fn stride_leaves_no_server(&self, volume: VolumeId) -> bool {
        let map = &self.metad.state.volumes[&volume].map;
        (0..map.shard_count()).any(|shard| {
            let s3 = map.s3_group_of(ShardIndex(shard));
            let overlapping = map.slots().filter(|(slot, _)| {
                let group = map.group_of_slot(*slot);
                group.replica_set.stride_factor() > 1 && map.need_distinct_domains(s3, group)
            });
            let servers = overlapping.map(|(_, store)| self.bay_of(store).server);
            servers.collect::<BTreeSet<_>>().len() == self.servers.len()
        })
    }

    /// Rewrites the unreadable blocks of the head, because they make backups fail. A gateway without space refuses
    /// these writes while it is the only member, so the operator repeats them when a full replica is in sync. It may
    /// still be full then, until the operator has deleted the unreadable snapshots that keep it from offloading.
    pub(crate) fn clear_unreadable_blocks(&mut self) {
        if self.s3.is_none() {
            return;
        }
        let errors = self.failed_requests;
        self.rewrite_failed_blocks();
        if self.failed_requests == errors {
            return;
        }
        let blocks = self.failed_blocks(Generation(0));
        let seconds = STEP_S + self.plan.resilver_s() * (1 + self.snapshot_count());
        self.wait_for(seconds, "a full replica is in sync", |sim| {
            let volume = sim.main_volume();
            blocks.iter().all(|block| {
                replicas_of(volume, *block)
                    .any(|(store, _)| volume.isr.contains(&store) && !volume.map.is_s3_store(store))
            })
        });
        // A holder that is detaching refuses all requests.
        self.wait_for(seconds, "a host serves the volume", |sim| {
            let status = sim.holder().and_then(|host| sim.status_of(host));
            blocks.is_empty() || status.is_some_and(|status| status.serving)
        });
        let errors = self.failed_requests;
        self.rewrite_failed_blocks();
        if self.failed_requests > errors {
            self.run_for(SNAPSHOT_DELETION_S);
            self.rewrite_failed_blocks();
        }
    }

    /// Applies the last remedy for a retained snapshot that is still unreadable when the full replicas are in sync.
    /// Backups must then succeed again.
    fn replace_s3_replica_if_advised(&mut self) {
        if !self.s3().is_removal_advised || !self.wants_s3_replica() {
            return;
        }
        self.set_s3_replica(false);
        let seconds = self.s3_removal_s();
        self.wait_for(seconds, "the S3 replica is removed as advised", |sim| {
            sim.main_volume().s3_replica.is_none()
        });
        let reply = self.set_s3_replica(true);
        if reply == Reply::Done {
            self.wait_for(STEP_S, "the new S3 replica has a backup", |sim| {
                !sim.s3().is_removal_advised
            });
        } else if !self.leaves_too_few_stores() {
            self.fail(format!("cannot add the S3 replica again: {reply:?}"));
        }
    }

    /// Runs the final scenarios, each on a healthy volume.
    pub(crate) fn check_s3_guarantees(&mut self) {
        if self.s3.is_none() || self.finding.is_some() {
            return;
        }
        self.replace_s3_replica_if_advised();
        if !self.wants_s3_replica()
            && !self.has_moves()
            && let Reply::Refused(refusal) = self.set_s3_replica(true)
        {
            return self.fail(format!("cannot add the S3 replica: {refusal}"));
        }
        self.check_becomes_healthy("the S3 replica has offloaded all its data");
        if !self.gateway_bays().is_empty() {
            // The older backups of a new S3 replica may have the only good copy of a block.
            self.check_corruption_is_healed(VOLUME);
            self.check_reads_cause_no_get();
            self.check_bucket_may_be_lost();
            self.check_disk_may_be_lost(true);
            self.check_disk_may_be_lost(false);
            self.check_dropped_snapshot_is_not_offloaded();
            self.check_idle_outage_is_reported();
        }
    }

    /// Stops the backups and removes the S3 replica. Its slices and their pins must disappear.
    pub(crate) fn check_s3_replica_is_removed(&mut self) {
        if self.s3.is_none() || self.finding.is_some() {
            return;
        }
        self.pause_backups();
        self.check_needed_backups_exist();
        let slices: Vec<Nsid> = s3_slices_of(self.main_volume())
            .map(|(_, nsid)| nsid)
            .collect();
        if let Reply::Refused(refusal) = self.set_s3_replica(false) {
            return self.fail(format!("cannot remove the S3 replica: {refusal}"));
        }
        self.wait_for(self.s3_removal_s(), "the S3 replica is removed", |sim| {
            sim.main_volume().s3_replica.is_none() && sim.all_members_are_in_sync()
        });
        self.wait_for(STEP_S, "the gateways remove their pins", |sim| {
            sim.pins().iter().all(|pin| !slices.contains(&pin.nsid))
        });
    }

    /// Returns the virtual seconds within which the S3 replica must be removed. The leader keeps it while it may have a
    /// block that is corrupt on the full replica.
    fn s3_removal_s(&self) -> u64 {
        match self.has_reportable_corruption(VOLUME) {
            true => STEP_S + CORRUPT_UNTIL_LOST_S,
            false => STEP_S,
        }
    }

    /// Waits for the running job, and starts no other.
    fn pause_backups(&mut self) {
        self.s3_mut().runner.is_paused = true;
        self.wait_for(STEP_S, "the backup ends", |sim| {
            !sim.s3().runner.is_busy && sim.main_volume().pending_snapshot().is_none()
        });
    }

    /// Reads the head and every snapshot. No read may fail, except for blocks whose writes have failed.
    fn check_everything_is_readable(&mut self, when: &str) {
        let errors = self.failed_requests;
        self.read_everything();
        if self.failed_requests > errors && self.failed_blocks(Generation(0)).is_empty() {
            self.fail(format!("a request fails {when}"));
        }
        self.pause_backups();
        for generation in self.deletable_snapshots() {
            let result = self.read_snapshot(generation, &self.failed_blocks(generation));
            self.wait_for(STEP_S, "a snapshot is read", |_| result.get().is_some());
            if result.get() == Some(false) {
                self.fail(format!("{generation} cannot be read {when}"));
            }
        }
        self.s3_mut().runner.is_paused = false;
    }

    /// Returns whether every S3 slice has offloaded to the newest backup, if its snapshot still exists.
    fn gateways_use_newest_backup(&self) -> bool {
        let volume = self.main_volume();
        s3_slices_of(volume).all(|(store, nsid)| {
            self.offloaded_of(store, nsid).map(|it| it.generation) >= volume.s3_base()
        })
    }

    fn check_reads_cause_no_get(&mut self) {
        // An offload reads the record of its backup, even for a slice that has no local data.
        self.pause_backups();
        let what = "the gateways have offloaded to the newest backup";
        self.wait_for(STEP_S, what, Self::gateways_use_newest_backup);
        let counts = |sim: &Self| {
            (
                sim.s3().gateways.main_volume_reads,
                i128::from(sim.s3().bucket.gateway_gets()) - i128::from(sim.s3().gateways.probes),
            )
        };
        let before = counts(self);
        self.check_everything_is_readable("while the volume is healthy");
        let after = counts(self);
        // The gateways of clones may be offloading.
        if after.0 > before.0 || after.1 > before.1 && self.clones.count() == 0 {
            self.fail(format!(
                "the full replica is in sync, and {} reads caused {} GETs",
                after.0 - before.0,
                after.1 - before.1
            ));
        }
        self.rare.note(Rare::ReadWithoutGet);
    }

    /// Starts writes to blocks that were written before. Returns the host.
    fn start_some_writes(&mut self) -> Option<usize> {
        let host = self.holder().filter(|_| self.finding.is_none())?;
        let (era, blocks) = (self.oracle.era(), Vec::from_iter(self.write_log.touched()));
        for (start, _) in runs_of(&blocks).into_iter().take(WRITES) {
            self.start_io(host, era, Kind::Write { fua: false }, (start, start + 1));
        }
        Some(host)
    }

    /// Overwrites some blocks and waits for the result. Returns the host.
    fn write_some_blocks(&mut self) -> Option<usize> {
        let host = self.start_some_writes()?;
        self.wait_briefly("the writes complete", |sim| sim.hosts[host].ops.is_empty());
        Some(host)
    }

    /// Checks that the client can be killed and IO continues while the bucket is offline. In half of the runs the
    /// bucket then returns empty, and the S3 replica must be rebuilt.
    fn check_bucket_may_be_lost(&mut self) {
        self.log_fault(format_args!("the bucket is offline"));
        self.s3().bucket.set_cut_off(None, true);
        let Some(host) = self.start_some_writes() else {
            return;
        };
        let errors = self.failed_requests;
        let until_ns = self.world.now_ns() + self.s3_mut().prng.within(0, 2_000_000);
        self.schedule(until_ns - self.world.now_ns(), Task::S3(S3Task::Timer));
        self.run_to(1, |sim| sim.world.now_ns() >= until_ns);
        self.log_fault(format_args!("host {host}: killed"));
        self.crash_host(host, false);
        self.schedule(SECOND_NS / 10, Task::Boot(Party::Host(host)));
        let what = "the replicas are reconciled and the writes complete without the bucket";
        self.wait_for(STEP_S, what, Self::all_members_are_in_sync);
        if self.failed_requests > errors {
            self.fail("a write fails while the bucket is offline".into());
        }
        self.check_everything_is_readable("while the bucket is offline");
        self.rare.note(Rare::ReconciledWithoutBucket);
        self.s3().bucket.end_all_faults();
        if self.clones.count() == 0 && self.s3_mut().prng.chance(1, 2) {
            self.erase_bucket();
        }
        self.check_becomes_healthy("the volume is healthy after the loss of the bucket");
        self.check_all_replicas("after the loss of the bucket");
    }

    /// Deletes all objects. The oracle cannot see offloaded data until a gateway has offloaded to a new backup.
    fn erase_bucket(&mut self) {
        self.pause_backups();
        self.log_fault(format_args!("the bucket loses all objects"));
        self.rare.note(Rare::BucketErased);
        let head = self.main_volume().head;
        let s3 = self.s3_mut();
        s3.bucket.erase();
        s3.offloaded.erased_below = head;
        s3.runner.is_paused = false;
        self.start_some_writes();
        self.wait_for(2 * STEP_S, "the S3 replica has new backups", |sim| {
            let view = sim.s3_replica_view(VOLUME);
            view.is_some_and(|s3| s3.offloaded >= head)
        });
    }

    /// Checks that all data can be read while the disk of an S3 slice or of a full slice is lost, and that the volume
    /// recovers when a blank disk replaces it.
    fn check_disk_may_be_lost(&mut self, is_s3: bool) {
        let lost = if is_s3 {
            "the gateway"
        } else {
            "the full replica"
        };
        // Some data is only on the gateway's disk, and the rest only in the bucket.
        if let Some(host) = self.write_some_blocks() {
            self.start_io(host, self.oracle.era(), Kind::Flush, (0, 0));
        }
        self.run_to(STEP_S, |sim| {
            sim.all_members_are_in_sync() && sim.may_lose_a_disk()
        });
        // The whole server is off meanwhile. A volume waits for it if it needs two replicas in sync, or has both there.
        let back_s = if self.plan.options.min_in_sync > 1 || self.replicas_share_a_server() {
            1
        } else {
            40
        };
        if self.finding.is_some() || !self.lose_disk_of(is_s3, (SECOND_NS, back_s * SECOND_NS)) {
            return;
        }
        self.check_everything_is_readable(&format!("after the loss of {lost}"));
        self.run_for(back_s);
        self.check_becomes_healthy(&format!("the volume is healthy after the loss of {lost}"));
        self.check_all_replicas(&format!("after the loss of {lost}"));
    }

    /// Checks that the gateways keep the writes that follow a backup whose snapshot was dropped before they could
    /// offload to it. No other backup runs meanwhile, because its offload would repair the loss.
    fn check_dropped_snapshot_is_not_offloaded(&mut self) {
        self.check_late_flattens_end();
        self.log_fault(format_args!("the bucket is offline for the gateways"));
        for bay in self.gateway_bays() {
            let user = BucketUser::Server(bay.server);
            self.s3().bucket.set_cut_off(Some(user), true);
        }
        let head = self.main_volume().head;
        self.write_some_blocks();
        self.s3_mut()
            .runner
            .request(BackupJob::Create(VOLUME, false, None));
        self.wait_for(STEP_S, "there is a new backup", |sim| {
            sim.main_volume().s3_base() >= Some(head)
        });
        self.pause_backups();
        let Some(base) = self
            .main_volume()
            .s3_base()
            .filter(|_| self.finding.is_none())
        else {
            return;
        };
        if self.deletable_snapshots().contains(&base) {
            self.delete_snapshot(base);
        }
        self.drop_retained_snapshot(base);
        self.check_generations_equal();
        self.write_some_blocks();
        self.s3().bucket.end_all_faults();
        self.run_for(GATEWAY_RETRY_S);
        self.check_all_replicas("after the snapshot of the newest backup was dropped");
        self.s3_mut().runner.is_paused = false;
        self.check_becomes_healthy("the S3 replica offloads to the next backup");
    }

    /// Takes the bucket offline while no backup and no read needs it, for long enough that [`Self::check_health`] stops
    /// counting the S3 replica.
    fn check_idle_outage_is_reported(&mut self) {
        self.pause_backups();
        self.log_fault(format_args!(
            "the bucket is offline while the volume is idle"
        ));
        self.s3().bucket.set_cut_off(None, true);
        self.run_for(PROOF_MS / 1000 + GATEWAY_RETRY_S);
        self.s3().bucket.end_all_faults();
        self.s3_mut().runner.is_paused = false;
        self.check_becomes_healthy("the S3 replica counts again after the outage");
    }

    fn check_all_replicas(&mut self, when: &str) {
        self.check_replicas_equal();
        if self.finding.is_none() {
            self.check_snapshots(when);
            self.check_needed_backups_exist();
        }
    }
}
