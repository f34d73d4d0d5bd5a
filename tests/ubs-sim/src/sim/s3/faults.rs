//! The faults and operator actions that are specific to S3 replicas. The faults of every seed continue beside them.

use super::backup_runner::BackupJob;
use super::bucket_client;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::VOLUME;
use crate::sim::task::{BucketUser, S3Task, Task};
use bucket::memory::Faults;
use control_state::{Command, Reply, VolumeChange};
use shardmap::units::Generation;

const SECOND_NS: u64 = 1_000_000_000;
const PAUSE_NS: (u64, u64) = (SECOND_NS, 30 * SECOND_NS);
/// The time until a server returns with a blank disk.
const BLANK_DISK_NS: (u64, u64) = (SECOND_NS / 100, 20 * SECOND_NS);

type InjectFn = fn(&mut Sim);

/// The kinds of fault. Each entry is equally likely.
const KINDS: &[InjectFn] = &[
    Sim::take_bucket_offline,
    Sim::cut_gateway_from_bucket,
    Sim::inject_bucket_errors,
    Sim::prune_without_gateway,
    Sim::interrupt_full_replica,
    Sim::lose_full_replica,
    Sim::lose_full_replica,
    Sim::lose_gateway,
    Sim::toggle_s3_replica,
    Sim::toggle_s3_replica,
];

impl Sim {
    pub(super) fn schedule_s3_fault(&mut self) {
        let pause_ns = self.s3_mut().prng.within(PAUSE_NS.0, PAUSE_NS.1);
        self.schedule(pause_ns, Task::S3(S3Task::Fault));
    }

    pub(super) fn on_s3_fault(&mut self) {
        if !self.faults_ended {
            KINDS[index(&mut self.s3_mut().prng, KINDS.len())](self);
            self.schedule_s3_fault();
        }
    }

    pub(crate) fn end_s3_faults(&mut self) {
        if let Some(s3) = &self.s3 {
            s3.bucket.end_all_faults();
        }
    }

    /// Returns the bays of the main volume's S3 slices, or of its full slices.
    fn bays_of_slices(&self, is_s3: bool) -> Vec<Bay> {
        let volume = self.main_volume();
        let members = volume.map.slots().map(|(_, store)| store);
        let members = members.filter(|store| volume.map.is_s3_store(*store) == is_s3);
        members.map(|store| self.bay_of(store)).collect()
    }

    pub(super) fn gateway_bays(&self) -> Vec<Bay> {
        self.bays_of_slices(true)
    }

    /// Picks the bay of an S3 slice, or of a full slice.
    pub(super) fn any_slice_bay(&mut self, is_s3: bool) -> Option<Bay> {
        let bays = self.bays_of_slices(is_s3);
        (!bays.is_empty()).then(|| bays[index(&mut self.s3_mut().prng, bays.len())])
    }

    /// Cuts one machine or all machines off from the bucket, for at most `most_s` seconds.
    fn begin_bucket_outage(&mut self, user: Option<BucketUser>, most_s: u64) {
        self.log_fault(format_args!("the bucket is offline for {user:?}"));
        self.rare.note(Rare::BucketOffline);
        let s3 = self.s3_mut();
        s3.bucket.set_cut_off(user, true);
        let duration_ns = s3.prng.within(SECOND_NS, most_s * SECOND_NS);
        self.schedule(duration_ns, Task::S3(S3Task::EndOutage(user)));
    }

    pub(super) fn end_bucket_outage(&mut self, user: Option<BucketUser>) {
        // The final checks have an outage of their own.
        if !self.faults_ended {
            self.log(format_args!("the bucket is online for {user:?}"));
            self.s3().bucket.set_cut_off(user, false);
        }
    }

    fn take_bucket_offline(&mut self) {
        self.begin_bucket_outage(None, 60);
    }

    /// The gateway stays in sync on its old backups, while newer ones are made and the old ones expire.
    fn cut_gateway_from_bucket(&mut self) {
        if let Some(bay) = self.any_slice_bay(true) {
            self.begin_bucket_outage(Some(BucketUser::Server(bay.server)), 40);
            self.request_backup_and_prune();
        }
    }

    fn inject_bucket_errors(&mut self) {
        let s3 = self.s3_mut();
        let mut percent = || [0, 5, 30][index(&mut s3.prng, 3)];
        let faults = Faults {
            busy: percent(),
            lost: percent(),
            empty_pages: percent(),
            ..Faults::default()
        };
        let is_slow = s3.prng.chance(1, 3);
        s3.bucket.set_faults(faults, is_slow);
        let duration_ns = s3.prng.within(SECOND_NS, 60 * SECOND_NS);
        self.log_fault(format_args!("the bucket has {faults:?}, slow {is_slow}"));
        self.schedule(duration_ns, Task::S3(S3Task::EndBucketErrors));
    }

    pub(super) fn end_bucket_errors(&mut self) {
        self.s3().bucket.set_faults(Faults::default(), false);
    }

    fn request_backup_and_prune(&mut self) {
        let s3 = self.s3_mut();
        let full = s3.prng.chance(1, 2);
        s3.runner.request(BackupJob::Create(VOLUME, full, None));
        s3.runner.request(BackupJob::Prune(VOLUME));
    }

    fn cut_power_for(&mut self, bay: Bay, most_s: u64) {
        self.log_fault(format_args!("server {}: power cut", bay.server));
        self.cut_server(bay.server);
        self.restart_server(bay.server, (5 * SECOND_NS, most_s * SECOND_NS));
    }

    fn prune_without_gateway(&mut self) {
        if let Some(bay) = self.any_slice_bay(true) {
            self.cut_power_for(bay, 30);
            self.request_backup_and_prune();
        }
    }

    /// Makes the hosts, the backups and the user read through the gateway.
    fn interrupt_full_replica(&mut self) {
        if let Some(bay) = self.any_slice_bay(false) {
            self.cut_power_for(bay, 20);
            self.read_any_snapshot();
        }
    }

    fn lose_full_replica(&mut self) {
        if self.lose_disk_of(false, BLANK_DISK_NS) {
            self.read_any_snapshot();
        }
    }

    fn lose_gateway(&mut self) {
        self.lose_disk_of(true, BLANK_DISK_NS);
    }

    /// Replaces the disk of an S3 slice or of a full slice with a blank one. Returns false if none may be lost now.
    pub(super) fn lose_disk_of(&mut self, is_s3: bool, back_ns: (u64, u64)) -> bool {
        let has_s3 = !self.gateway_bays().is_empty();
        let bay = self.any_slice_bay(is_s3);
        let is_lost = has_s3 && bay.is_some_and(|bay| self.wipe(bay, back_ns));
        let rare = if is_s3 {
            Rare::GatewayLost
        } else {
            Rare::FullReplicaLost
        };
        self.rare.add(rare, is_lost.into());
        is_lost
    }

    /// Adds the S3 replica if the volume has none, and sometimes removes it. metad refuses what is not allowed now.
    fn toggle_s3_replica(&mut self) {
        let removes = self.wants_s3_replica();
        let s3 = self.s3_mut();
        if s3.plan.is_toggled && (!removes || s3.prng.chance(1, 2)) && self.metad.up {
            self.set_s3_replica(!removes);
        }
    }

    pub(super) fn set_s3_replica(&mut self, is_wanted: bool) -> Reply {
        let bucket = if is_wanted { bucket_client::NAME } else { "" }.to_owned();
        let (volume, change) = (VOLUME, VolumeChange::S3Replica { bucket });
        self.log_fault(format_args!("the operator requests {change:?}"));
        let reply = self.execute(Command::ChangeVolume { volume, change });
        let rare = if is_wanted {
            Rare::S3ReplicaAdded
        } else {
            Rare::S3ReplicaRemoved
        };
        self.rare.add(rare, (reply == Reply::Done).into());
        reply
    }

    /// Handles a backup of the main volume that metad has just recorded. Sometimes the user deletes its snapshot before
    /// a gateway can offload to it.
    pub(super) fn on_s3_backup_recorded(&mut self, generation: Generation) {
        self.s3_mut().is_removal_advised = false;
        let is_possible =
            self.main_volume().verified && self.deletable_snapshots().contains(&generation);
        if !self.faults_ended
            && is_possible
            && self.s3_mut().prng.chance(1, 8)
            && let Some(bay) = self.any_slice_bay(true)
        {
            self.begin_bucket_outage(Some(BucketUser::Server(bay.server)), 10);
            self.rare.note(Rare::DeletedBeforeOffload);
            self.delete_snapshot(generation);
            if self.s3_mut().prng.chance(1, 2) {
                self.drop_retained_snapshot(generation);
                // The gateway should return to the bucket before there is a newer backup.
                self.schedule(0, Task::S3(S3Task::KillRunner));
            }
        }
    }

    /// Drops the retained snapshot of the newest backup, as the leader does when the store of a full replica is full.
    pub(super) fn drop_retained_snapshot(&mut self, generation: Generation) {
        self.log_fault(format_args!("metad does not retain {generation}"));
        let (volume, change) = (VOLUME, VolumeChange::DropRetained(generation));
        self.commit(Command::ChangeVolume { volume, change });
        let is_dropped = !self.main_volume().retained.contains_key(&generation);
        self.rare.add(Rare::DroppedBeforeOffload, is_dropped.into());
    }
}
