//! The record of a volume, with its attachment, snapshots and backups.

use super::countdown::Countdown;
use super::ids::{HostId, SetId};
use super::pair::Pair;
use super::recovery::InventoryCheck;
use crate::data_path::ReadNumbers;
use crate::durable_checksums::DurableChecksums;
use crate::guesses::Guesses;
use crate::held::SliceHold;
use crate::pool::Pool;
use crate::reservation::Reservation;
use crate::s3_replica::S3Replica;
use crate::schedule::{RunRecord, SnapshotOwner};
use crate::stride::StrideMode;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::Rollback;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::Equal;
use shardmap::level::Since;
use shardmap::map::{FREE_SLOT, ShardGroup, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use ubs_capnp::Wire;

/// The stage of a volume's lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Phase {
    /// Some slice has not been confirmed by its storaged.
    Creating,
    /// The volume can be attached.
    Ready,
    /// The slices are being removed. The volume's record is removed with the last one.
    Deleting,
    /// A storaged is writing a snapshot's contents to the volume, and no host can attach it. See [`Rollback`].
    RollingBack,
}

/// A volume's attachment to a host. Its epoch is the volume's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub host: HostId,
    /// The epoch that was issued for this attachment.
    pub epoch: Epoch,
    /// The epoch at which the host first attached the volume, with no other holder since. A device that the host's
    /// clientd left in the kernel under this or a later epoch may therefore be taken over.
    pub since: Epoch,
}

/// The offline resilver of a detached volume, and the storaged that is assigned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineResilver {
    pub server: ServerId,
    /// The epoch that was issued to the storaged, while it holds the volume. It is also the volume's epoch.
    pub epoch: Option<Epoch>,
    /// The log index of the last change that may let a failed attempt succeed.
    pub due_index: u64,
    /// A holder must open the stores, for example because an in-sync store has lost its slice or has crashed.
    pub blank: bool,
}

/// What a volume is known to contain. Only a volume that is [`Content::Empty`] may be formatted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Content {
    /// The volume may contain any data.
    #[default]
    Unknown,
    /// No host has ever been allowed to write to the volume.
    #[serde(rename = "Unmade")]
    #[wire(name = Unmade)]
    Empty,
    /// An ext4 file system.
    Ext4,
    /// An XFS file system.
    Xfs,
    /// Data that was written to the raw block device.
    Raw,
    /// An ext4 file system inside LUKS.
    LuksExt4,
    /// An XFS file system inside LUKS.
    LuksXfs,
    /// Raw block data inside LUKS.
    LuksRaw,
}

/// Begins the name of a snapshot that metad found on the stores after a restore or a rebuild.
pub const DISCOVERED_SNAPSHOT_PREFIX: &str = "restored-";

/// A snapshot of a volume: a generation that has ended, or is about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Unique among the snapshots of the volume.
    pub name: String,
    /// The leader's wall clock when the snapshot was requested, in milliseconds since 1970.
    pub created_unix_ms: u64,
    pub state: SnapshotState,
    /// Its progress in a group snapshot, while the group is pending.
    pub part: Option<GroupPart>,
    /// Its group snapshot was aborted, so it is deleted as soon as it completes.
    pub aborted: bool,
    #[serde(with = "Since::<12>")]
    pub content: Content,
    /// The volume's sector size when the snapshot was taken. Clones, views, backups and rollbacks use it.
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    #[serde(with = "Since::<13>")]
    pub owner: SnapshotOwner,
    /// The volume's size when the snapshot completed. 0 if the snapshot is pending, is older than level 14, or was
    /// found on the stores.
    #[serde(with = "Since::<14>")]
    pub size_blocks: u64,
}

/// One volume's part in a pending group snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPart {
    pub group: u64,
    /// The epoch that may hold writes and complete this part: that of the holder when the group was created, or else of
    /// the first holder before the cut. If this is `None`, any holder may complete the part.
    pub holder: Option<Epoch>,
    pub step: GroupStep,
}

/// The progress of one volume's part in a group snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GroupStep {
    /// Writes of the volume may still belong to the snapshot.
    Waiting,
    /// The holder starts no new write.
    Held,
    /// All volumes were held at once. Writes resume, and do not belong to the snapshot.
    Cut,
    /// Complete on the stores.
    Complete,
}

/// The snapshot that a view shows, or that a clone starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub volume: VolumeId,
    pub generation: Generation,
}

/// The time that a deleted volume spends in the trash. Times are from the leader's wall clock, in milliseconds since
/// 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trash {
    pub since_unix_ms: u64,
    /// The earliest time at which the volume may be deleted permanently. The leaders must also have measured the
    /// retention.
    pub until_unix_ms: u64,
}

impl Trash {
    pub const fn retention_ms(self) -> u64 {
        self.until_unix_ms.saturating_sub(self.since_unix_ms)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Unique among volumes that are not deleted.
    pub name: String,
    pub map: VolumeMap,
    /// The stride set it took its stores from.
    pub set: SetId,
    /// During a growth, the size in blocks that the volume gets when its in-sync slices have grown.
    pub growing_to: Option<u64>,
    /// One slice for each occupied replica slot, in slot order.
    pub slices: Vec<Nsid>,
    /// Below this many in-sync replicas of a shard, clientd holds IO.
    pub min_in_sync: u8,
    /// Any known host may do IO on the single slice without a session (standard NVMe hosts).
    pub open_access: bool,
    pub phase: Phase,
    /// The host that should attach the volume.
    pub desired: Option<HostId>,
    pub attachment: Option<Attachment>,
    /// The last epoch that was issued, or `Epoch(0)` before the first attach.
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<ReplicaId>,
    /// Whether the membership is known to be the newest. False after metad was restored, until a holder has read the
    /// stamps of the stores.
    pub verified: bool,
    /// The offline resilver that the volume needs. `None` while a host has or should have the volume, and when all
    /// replicas are in sync and no snapshot is pending.
    pub offline_resilver: Option<OfflineResilver>,
    /// The generation that receives writes. It only increases.
    pub head: Generation,
    /// The snapshots, by generation. A generation before the head that is missing here was deleted.
    pub snapshots: BTreeMap<Generation, Snapshot>,
    /// For a view, the snapshot that it shows. A view is read-only and has no slices of its own.
    pub origin: Option<Origin>,
    /// For a clone, the snapshot of its parent that it started from.
    pub clone_of: Option<Origin>,
    /// Retained snapshots: deleted, but still needed by a clone or a resilver.
    pub retained: BTreeMap<Generation, Snapshot>,
    /// The volume is unfenced: its previous host may still be writing until another holder opens the stores. Cleared
    /// when a snapshot completes, which shows that this has happened.
    pub unfenced: bool,
    /// The rollback that is in progress.
    pub rollback: Option<Rollback>,
    /// Stores that were reverted to an old image and have not left the in-sync set yet.
    #[serde(with = "Since::<12>")]
    pub reverted_stores: BTreeSet<ReplicaId>,
    /// Stores that were declared lost while the volume is unverified.
    #[serde(with = "Since::<12>")]
    pub declared_lost: BTreeSet<ReplicaId>,
    /// Labels by which operators and schedules select the volume.
    #[serde(with = "Since::<12>")]
    pub labels: BTreeMap<String, String>,
    /// Set while the deleted volume is in the trash, where it cannot be used.
    #[serde(with = "Since::<12>")]
    pub trash: Option<Trash>,
    /// What remains of its retention in the trash. Read it with `State::unmeasured_retention_ms`.
    #[serde(with = "Since::<15>")]
    pub trash_countdown: Countdown,
    /// The volume was deleted, but its snapshots are still needed. It is removed with the last of them.
    #[serde(with = "Since::<12>")]
    pub retired: bool,
    #[serde(with = "Since::<12>")]
    pub content: Content,
    /// The host on which an orchestrator such as the CSI driver wants the volume, even if an operator has since
    /// attached or detached it.
    #[serde(with = "Since::<12>")]
    pub published: Option<HostId>,
    /// Stores whose replicas are no longer needed and are being removed.
    #[serde(with = "Since::<12>")]
    pub leaving: BTreeSet<ReplicaId>,
    /// Stores that are receiving missing replicas and have never been in sync.
    #[serde(with = "Since::<12>")]
    pub joining: BTreeSet<ReplicaId>,
    /// The last alias of each store that the volume has added or left. A new replica on the store gets a later alias,
    /// because the holder may not know of the change yet and may still refer to the old replica.
    #[serde(with = "Since::<12>")]
    pub last_alias: BTreeMap<StoreId, ReplicaId>,
    /// The instant restore that is in progress.
    #[serde(with = "Since::<12>")]
    pub instant_restore: Option<InstantRestore>,
    /// The volume's backups, by bucket name.
    #[serde(with = "Since::<12>")]
    pub backups: BTreeMap<String, Backups>,
    /// The front end requested for the current attachment; [`Via::Auto`] while the volume is not in use.
    #[serde(with = "Since::<13>")]
    pub via: Via,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    /// The progress of each schedule that covers the volume, by [`RunRecord::schedule`].
    #[serde(with = "Since::<13>")]
    pub runs: BTreeMap<String, RunRecord>,
    /// The last in-sync replica of some of its data was reverted to an old image, and may lack snapshots. Cleared when
    /// the operator's acceptance has finished, or when a holder shows that the replicas work.
    #[serde(with = "Since::<13>")]
    pub reverted: bool,
    #[serde(with = "Since::<13>")]
    pub s3_replica: Option<S3Replica>,
    /// Set while a clone is being flattened: the slices that have reported that they no longer have a parent.
    #[serde(with = "Since::<13>")]
    pub flatten: Option<BTreeSet<Nsid>>,
    #[serde(with = "Since::<13>")]
    pub reads: ReadNumbers,
    /// Whether the volume keeps a replica that is much slower than the others, such as a distant one.
    #[serde(with = "Since::<14>")]
    pub keep_slow_replicas: bool,
    /// The unfinished operation that was found on the stores after metad was restored or rebuilt.
    #[serde(with = "Since::<14>")]
    pub unfinished: Unfinished,
    #[serde(with = "Since::<14>")]
    pub guesses: Guesses,
    /// The lost bytes of each slice in [`Self::flatten`] that has any.
    #[serde(with = "Since::<14>")]
    pub flatten_losses: BTreeMap<Nsid, u64>,
    /// Out-of-sync replicas that may have snapshots from before a restore of metad, and wait to be recreated. They are
    /// not read and never join the in-sync set (rule T17).
    /// Rule B8 adds reverted replicas, which are also in [`Self::reverted_stores`] until they leave that set.
    #[serde(with = "Since::<14>")]
    pub divergent: BTreeSet<ReplicaId>,
    /// The space that its stores keep for it. It ends when the volume is deleted, even if that can be undone.
    #[serde(with = "Since::<14>")]
    pub reservation: Reservation,
    #[serde(with = "Since::<15>")]
    pub durable_checksums: DurableChecksums,
    #[serde(with = "Since::<14>")]
    pub inventory_check: InventoryCheck,
    /// The pool that receives its new replicas. A clone or a view has its origin's pool.
    #[serde(with = "Since::<14>")]
    pub pool: Pool,
    /// Its replicas in other pools are moving into `pool`.
    #[serde(with = "Since::<14>")]
    pub changing_pool: bool,
    /// The limit on operations per second, or 0 if there is none.
    #[serde(with = "Since::<14>")]
    pub iops_max: u64,
    /// The limit on bytes per second, or 0 if there is none.
    #[serde(with = "Since::<14>")]
    pub bytes_per_s_max: u64,
    /// The hosts that were force-detached between the last restore of metad and the volume's verification.
    #[serde(with = "Since::<14>")]
    pub force_detached: BTreeSet<HostId>,
    /// The stores that have reported a revert since the last restore of metad. The volume's verification clears it.
    #[serde(with = "Since::<14>")]
    pub reverted_since_restore: BTreeSet<StoreId>,
    /// The replicas that reverted stores hold, and those that were kept. Once the volume is verified, its held members
    /// are also in [`Self::reverted_stores`].
    #[serde(with = "Since::<15>")]
    pub holds: BTreeMap<ReplicaId, SliceHold>,
    /// The volume is attached as the disk of a virtual machine. This and the following fields are reset when no host
    /// uses the volume.
    #[serde(with = "Since::<14>")]
    pub vm: bool,
    /// The assignment number of [`Self::user`]: the lineage and log index of its attach request. 0 without `vm`.
    #[serde(with = "Since::<14>")]
    pub assignment: u64,
    /// The desired host has no epoch, but may have a device from before a switchover.
    #[serde(with = "Since::<14>")]
    pub released: bool,
    /// What the last holder reported in a switchover. The next grant takes it.
    #[serde(with = "Since::<14>")]
    pub equal: Option<Equal>,
    /// The live migration that is in progress.
    #[serde(with = "Since::<14>")]
    pub pair: Option<Pair>,
    /// Who chooses the stride. The mode of the first volume of a family applies to all members.
    #[serde(with = "Since::<15>")]
    pub stride_mode: StrideMode,
    /// The stored plan of the moves that the volume and its clones have begun. Only the first volume of a family has one.
    /// It lists the shard groups that have several stores, and those that a widening has yet to place.
    #[serde(with = "Since::<15>")]
    pub destinations: Vec<Destination>,
    /// See [`crate::Revision::renames`].
    #[serde(with = "Since::<15>")]
    pub renames: u32,
}

/// The store that should hold a shard group of a volume and of its clones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Destination {
    #[wire(flat(replica_set = layer, position))]
    pub shard_group: ShardGroup,
    pub store: StoreId,
}

/// The schedule and the latest backup of a volume in one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// The interval between automatic backups, in seconds. 0 means that there is no schedule.
    pub every_s: u64,
    /// The number of backups to retain. 0 retains all.
    pub keep: u32,
    /// When the schedule was created, by the leader's wall clock, in milliseconds since 1970.
    pub since_unix_ms: u64,
    /// The number of the latest backup, or 0 if there is none.
    pub last_backup: u32,
    /// When the snapshot of the latest backup was taken.
    pub last_unix_ms: u64,
    /// The volume's S3 replica shows that nothing has changed since that backup, so the schedule is on time.
    #[serde(with = "Since::<13>")]
    pub idle: bool,
}

/// An instant restore in progress. The backup's data becomes the volume's first snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstantRestore {
    /// The location of the backup. See [`Command::RestoreVolume`](crate::Command::RestoreVolume).
    pub backup: String,
    /// Stores that have not fetched all of the backup yet.
    pub stores: BTreeSet<ReplicaId>,
}

impl Volume {
    /// Returns whether the volume is deleted, even if it can still be restored. Another volume may then use its name.
    pub fn is_deleted(&self) -> bool {
        self.phase == Phase::Deleting || self.is_restorable()
    }

    /// Returns whether the volume is in the trash or retired: deleted, but with its data kept.
    pub fn is_restorable(&self) -> bool {
        self.trash.is_some() || self.retired
    }

    /// Returns whether metad was restored and still has to learn the volume's state from its stores. An open-access
    /// volume has one replica and no snapshots, so it is never verified and never waits for that.
    pub const fn awaits_verification(&self) -> bool {
        !self.verified && !self.open_access
    }

    /// Returns whether a host may get the volume back after a restore of metad, now or later.
    pub fn is_reclaimable_by(&self, host: HostId) -> bool {
        self.awaits_verification()
            && self.phase != Phase::Deleting
            && !self.force_detached.contains(&host)
    }

    /// Returns whether an unverified volume was certainly given to its user after the restore of metad. A restore keeps
    /// only the operator's requests without `--vm`.
    pub const fn is_assigned_since_restore(&self) -> bool {
        self.attachment.is_some() || self.vm || self.published.is_some()
    }

    /// Returns whether metad was restored and does not know yet which stores have the volume.
    pub fn awaits_inventory(&self) -> bool {
        self.inventory_check == InventoryCheck::Awaited
    }

    /// Returns whether each full slice of this clone has an older slice of `parent` on its store and in its shard group.
    pub(crate) fn is_beside(&self, parent: &Self) -> bool {
        let beside = |(slot, store, nsid): (u16, ReplicaId, Nsid)| {
            let shard_group = self.map.group_of_slot(slot);
            shard_group.replica_set.is_s3()
                || parent.slices_by_slot().any(|(of_slot, other, below)| {
                    other.real_id() == store.real_id()
                        && parent.map.group_of_slot(of_slot) == shard_group
                        && below < nsid
                })
        };
        self.phase == Phase::Deleting || self.slices_by_slot().all(beside)
    }

    /// Returns the host that has the volume attached or has been asked to attach it.
    pub fn user(&self) -> Option<HostId> {
        self.attachment.map(|held| held.host).or(self.desired)
    }

    /// Returns the host of a pair that is not its [`Self::user`].
    pub fn standby(&self) -> Option<HostId> {
        self.pair.as_ref().map(|pair| pair.standby.host)
    }

    /// Iterates over the hosts that have or should have a device. The standby comes first.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        self.standby().into_iter().chain(self.user())
    }

    /// Returns the arguments with which `ubsctl volume detach` or `force-detach` takes the volume from this host.
    pub fn detach_arguments(&self, host: &str) -> String {
        if self.pair.is_some() {
            return format!("{} --from {host}", self.name);
        }
        self.name.clone()
    }

    /// Returns whether applications on this host may be using the volume.
    pub fn may_have_device(&self, host: HostId) -> bool {
        let has_started = self.attachment.is_some() || self.released;
        self.standby() == Some(host) || has_started && self.user() == Some(host)
    }

    /// Returns whether this is the epoch of the holder, which may change the membership. The holder is a host, or a
    /// storaged that runs an offline resilver.
    pub fn is_held_under(&self, epoch: Epoch) -> bool {
        self.holder_epoch() == Some(epoch)
    }

    /// Returns the holder's epoch, if the volume has a holder.
    pub fn holder_epoch(&self) -> Option<Epoch> {
        let resilver_epoch = self.offline_resilver.and_then(|m| m.epoch);
        self.attachment.map(|a| a.epoch).or(resilver_epoch)
    }

    /// Returns the next epoch to issue in the given lineage.
    pub fn next_epoch(&self, lineage: u16) -> Epoch {
        let floor = Epoch::new(lineage, 0).expect("counter zero fits");
        self.epoch.max(floor).next()
    }

    /// Returns the head and the snapshots as the data path sees them, including retained snapshots.
    pub fn generations(&self) -> VolumeGenerations {
        let snapshots = self.snapshots.iter().chain(&self.retained);
        VolumeGenerations {
            head: self.head,
            snapshots: snapshots.map(|(g, s)| (*g, s.state)).collect(),
            hold: self.pending_part().is_some_and(|p| p.step < GroupStep::Cut),
        }
    }

    /// Like [`Self::generations`], but a finished part of a pending group counts as complete. metad may delete that
    /// part at any time, so a new holder must not begin to complete it again (rule G6).
    pub fn generations_for_holder(&self) -> VolumeGenerations {
        let mut generations = self.generations();
        if let Some(part) = generations.pending()
            && !self.has_unfinished_snapshot()
        {
            generations.snapshots.insert(part, SnapshotState::Complete);
        }
        generations
    }

    /// Returns whether the stores keep a snapshot, even one that was deleted and is retained.
    pub fn has_snapshots(&self) -> bool {
        !self.snapshots.is_empty() || !self.retained.is_empty()
    }

    /// Returns the snapshot that is not complete yet. Only the newest one can be pending.
    pub fn pending_snapshot(&self) -> Option<(Generation, &Snapshot)> {
        let newest = self.snapshots.last_key_value();
        newest
            .filter(|(_, s)| s.state == SnapshotState::Pending)
            .map(|(g, s)| (*g, s))
    }

    /// Returns the volume's part in a pending group snapshot.
    pub fn pending_part(&self) -> Option<GroupPart> {
        self.pending_snapshot().and_then(|(_, s)| s.part)
    }

    /// Returns whether there is a snapshot that the holder still has to complete.
    pub fn has_unfinished_snapshot(&self) -> bool {
        let is_complete = self
            .pending_part()
            .is_some_and(|p| p.step == GroupStep::Complete);
        self.pending_snapshot().is_some() && !is_complete
    }

    /// Returns the size of a snapshot. One without a recorded size is as large as the volume.
    pub fn snapshot_blocks(&self, generation: Generation) -> u64 {
        let recorded = self.snapshots.get(&generation).map(|s| s.size_blocks);
        recorded
            .filter(|blocks| *blocks > 0)
            .unwrap_or(self.map.size_blocks)
    }

    pub fn snapshot_named(&self, name: &str) -> Option<(Generation, &Snapshot)> {
        let mut all = self.snapshots.iter();
        all.find(|(_, s)| s.name == name).map(|(g, s)| (*g, s))
    }

    /// Picks one store for each shard group, ignoring moves in progress. Prefers a store that is in sync, and then one
    /// that is not leaving. Omits shard groups whose stores are all leaving.
    fn settled_stores(&self) -> BTreeMap<ShardGroup, ReplicaId> {
        let mut settled_stores = BTreeMap::new();
        for (slot, store) in self.map.slots() {
            let rank = |s: &ReplicaId| (self.isr.contains(s), !self.leaving.contains(s));
            let best = settled_stores
                .entry(self.map.group_of_slot(slot))
                .or_insert(store);
            if rank(&store) >= rank(best) {
                *best = store;
            }
        }
        settled_stores.retain(|shard_group, _| !self.is_group_leaving(*shard_group));
        settled_stores
    }

    /// Returns the volume map with one store at each position of the first replica set, ignoring moves in progress.
    pub fn settled_map(&self) -> VolumeMap {
        let settled_stores = self.settled_stores();
        let at = |position| {
            let replica_set = ReplicaSet::FIRST;
            settled_stores
                .get(&ShardGroup {
                    replica_set,
                    position,
                })
                .copied()
        };
        let positions = 0..self.map.shape.stride;
        VolumeMap {
            stores: positions.map(|p| at(p).unwrap_or(FREE_SLOT)).collect(),
            replica_sets: Vec::new(),
            ..self.map.clone()
        }
    }

    /// Like `settled_map`, but for all replica sets and with each store in its current slot. A new clone is placed on
    /// this map.
    pub fn settled_slots(&self) -> VolumeMap {
        let settled_stores: BTreeSet<ReplicaId> = self.settled_stores().into_values().collect();
        let mut map = self.map.clone();
        for (slot, store) in self.map.slots() {
            if !settled_stores.contains(&store) {
                map.free_slot(slot);
            }
        }
        map.trim();
        map
    }

    /// Returns the store that the stored plan names for a shard group.
    pub fn destination(&self, shard_group: ShardGroup) -> Option<StoreId> {
        let mut all = self.destinations.iter();
        all.find_map(|it| (it.shard_group == shard_group).then_some(it.store))
    }

    /// Returns the replica of a shard group on a store, unless it is leaving.
    pub fn staying_on(&self, shard_group: ShardGroup, store: StoreId) -> Option<ReplicaId> {
        let mut replicas = self.map.stores_of_group(shard_group);
        replicas.find(|it| it.real_id() == store && !self.leaving.contains(it))
    }

    /// Returns the lowest number of in-sync full replicas of any shard, among those that `counts` accepts.
    pub fn fewest_in_sync(&self, counts: impl Fn(ReplicaId) -> bool) -> u8 {
        let has_replica = |group| {
            let mut replicas = self.map.stores_of_group(group);
            replicas.any(|it| self.isr.contains(&it) && counts(it))
        };
        let shards = self.map.existing_period();
        let replicas =
            shards.map(|shard| self.map.replicas_in_distinct_domains(shard, has_replica));
        u8::try_from(replicas.min().unwrap_or(0)).expect("at most one in each replica slot")
    }

    /// Returns whether all stores of a shard group are leaving.
    pub fn is_group_leaving(&self, shard_group: ShardGroup) -> bool {
        let mut there = self.map.stores_of_group(shard_group);
        there.all(|store| self.leaving.contains(&store))
    }

    /// Returns the alias under which `other`, a clone or the parent, has the same shard group on the same disk as
    /// `store`. An S3 slice has no such counterpart, because it has neither a parent nor clones.
    ///
    /// A volume that returns to a disk before it has left has two replicas there. The one that stays counts, because a
    /// clone of the other would keep it from being deleted.
    pub fn alias_in(&self, store: ReplicaId, other: &Self) -> Option<ReplicaId> {
        let there = self.aliases_in(store, other);
        there.min_by_key(|theirs| !other.isr.contains(theirs) || other.leaving.contains(theirs))
    }

    /// Iterates over all candidates for [`Self::alias_in`], in the order of their replica slots.
    pub(crate) fn aliases_in<'a>(
        &self,
        store: ReplicaId,
        other: &'a Self,
    ) -> impl Iterator<Item = ReplicaId> + use<'a> {
        let shard_group = self.map.group_of_store(store);
        let shard_group = shard_group.filter(|group| !group.replica_set.is_s3());
        let there = shard_group
            .into_iter()
            .flat_map(|group| other.map.stores_of_group(group));
        there.filter(move |theirs| theirs.real_id() == store.real_id())
    }

    /// Returns the alias for a new replica on a disk. See [`Self::last_alias`].
    pub(crate) fn next_alias(&self, disk: StoreId) -> ReplicaId {
        let last = self.last_alias.get(&disk);
        let newer = disk.replica_ids().filter(|alias| Some(alias) > last);
        let mut aliases = newer.chain(disk.replica_ids());
        aliases
            .find(|alias| self.map.slot_of(*alias).is_none())
            .expect("there are more aliases than replica slots")
    }

    /// Iterates over the aliases under which a disk holds replicas of the volume.
    pub fn aliases_on(&self, disk: StoreId) -> impl Iterator<Item = ReplicaId> + '_ {
        let stores = self.map.slots().map(|(_, store)| store);
        stores.filter(move |store| store.real_id() == disk)
    }

    /// Iterates over the replica slot, store and NSID of each slice. The result is not valid while the volume is being
    /// deleted.
    pub fn slices_by_slot(&self) -> impl Iterator<Item = (u16, ReplicaId, Nsid)> + '_ {
        let slots = self.map.slots().zip(&self.slices);
        slots.map(|((slot, store), nsid)| (slot, store, *nsid))
    }

    /// Returns whether copying data to stale replicas is the only work left for an offline resilver.
    pub fn needs_only_resilver(&self) -> bool {
        self.verified
            && !self.has_unfinished_snapshot()
            && self.rollback.is_none()
            && self.reverted_stores.is_empty()
            && self.offline_resilver.is_none_or(|m| !m.blank)
            && self.leaving.is_disjoint(&self.isr)
    }

    /// Returns the in-sync set without the stores in [`Self::reverted_since_restore`].
    pub(crate) fn members_not_reverted_since_restore(&self) -> BTreeSet<ReplicaId> {
        let mut intact = self.isr.clone();
        intact.retain(|store| !self.reverted_since_restore.contains(&store.real_id()));
        intact
    }

    /// Iterates over the volume's stores that are not in the in-sync set.
    pub fn out_of_sync(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let stores = self.map.slots().map(|(_, store)| store);
        stores.filter(|s| !self.isr.contains(s))
    }
}
