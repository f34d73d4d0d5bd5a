//! The records of the replicated state: the cluster, servers, stores, hosts, volumes, snapshots and slices.
//!
//! Only `apply` changes them. All maps are ordered, so that iteration is the same on every member.

use super::data_path::ReadNumbers;
use super::indexes::{SliceKey, VolumeKey};
use super::limits;
use super::refusal::Refusal;
use super::s3_replica::S3Replica;
use super::schedule::{RunRecord, Schedule, SnapshotOwner};
use super::security::Security;
use super::table::Table;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
pub use shardmap::generations::Rollback;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::AttachGrant;
use shardmap::level::{Level, Since};
use shardmap::map::{FREE_SLOT, ShardGroup, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, OpenId, ServerId, StoreId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

/// The ID of a client host. metad assigns it and never reuses it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Wire,
)]
pub struct HostId(pub u32);

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host-{}", self.0)
    }
}

/// The ID of a stride set in the catalogue. metad assigns it and never reuses it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SetId(pub u32);

impl fmt::Display for SetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "set-{}", self.0)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster's identity and settings, or `None` before `InitCluster`.
    pub cluster: Option<Cluster>,
    /// Log index of the last applied entry.
    pub applied_index: u64,
    pub servers: BTreeMap<ServerId, Server>,
    pub stores: BTreeMap<StoreId, Store>,
    pub hosts: BTreeMap<HostId, Host>,
    /// The catalogue of stride sets.
    pub sets: BTreeMap<SetId, StrideSet>,
    /// All volumes, including those being deleted.
    pub volumes: Table<VolumeId, Volume>,
    pub slices: Table<Nsid, Slice>,
    /// The last ID that was assigned of each kind.
    pub last_ids: LastIds,
    /// The pending group snapshots, by group number.
    pub groups: BTreeMap<u64, BTreeMap<VolumeId, Generation>>,
    /// Recent replies to each client, so that a retried command is not applied twice.
    pub clients: Table<ClientId, ClientMemory>,
    /// The last [`limits::EVENTS_MAX`] events, oldest first.
    pub events: VecDeque<EventRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Chosen when the first member booted.
    pub uuid: Uuid,
    /// The cluster's display name.
    pub name: String,
    /// Starts at 1 and increases with each restore or recovery of metad. It forms the high bits of epochs.
    pub lineage: u16,
    /// Determines how records are encoded and how commands behave.
    pub level: Level,
    /// The space limits, trash retention, replacement timeout and rebalancing.
    pub space: SpaceLimits,
    /// The desired state of metad members, by ID, as set by commands. A member without an entry stays in the group if
    /// it is already in it, and joins if the configuration files list it.
    #[serde(with = "Since::<12>")]
    pub members: BTreeMap<u64, DesiredMember>,
    /// The named schedules, by name.
    #[serde(with = "Since::<13>")]
    pub schedules: BTreeMap<String, Schedule>,
    /// When the current lineage began with a restore; 0 in the first lineage. Read it with [`State::restored_unix_ms`].
    #[serde(with = "Since::<13>")]
    pub restored_unix_ms: u64,
    #[serde(with = "Since::<13>")]
    pub security: Security,
}

/// The desired state of a metad member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredMember {
    /// The address at which it should be a member, or empty if it should be removed.
    pub address: String,
    /// Its incarnations up to this one may have ended. A data directory of such an incarnation cannot rejoin once the
    /// Raft membership no longer lists it.
    pub last_incarnation: u16,
}

/// The cluster's settings for space: limits, trash retention, replacement and rebalancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// The limit on provisioned space, in percent of a store's size.
    pub overcommit_percent: u32,
    /// The usage, in percent, at which a store stops receiving new slices.
    pub high_water_percent: u32,
    /// The default trash retention, in seconds. 0 disables the trash.
    #[serde(with = "Since::<12>")]
    pub keep_deleted_s: u64,
    /// How long a store may be offline before its replicas are replaced, in seconds. 0 disables automatic replacement.
    #[serde(with = "Since::<12>")]
    pub replace_after_s: u64,
    /// Whether volumes are rebalanced until the stores are evenly filled.
    #[serde(with = "Since::<12>")]
    pub even_out: bool,
}

impl SpaceLimits {
    /// Gives the settings that a level adds the defaults of a new cluster, when the cluster reaches that level.
    pub(super) fn apply_level_defaults(&mut self, before: Level, now: Level) {
        if before < Level(12) && now >= Level(12) {
            self.replace_after_s = limits::REPLACE_AFTER_S_DEFAULT;
        }
    }
}

impl Default for SpaceLimits {
    fn default() -> Self {
        Self {
            overcommit_percent: limits::OVERCOMMIT_PERCENT_DEFAULT,
            high_water_percent: limits::HIGH_WATER_PERCENT_DEFAULT,
            keep_deleted_s: 0,
            replace_after_s: 0,
            even_out: false,
        }
    }
}

/// The last ID that was assigned of each kind. IDs start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastIds {
    pub server: u32,
    pub store: u32,
    pub host: u32,
    /// Stride sets.
    pub set: u32,
    /// Slices.
    pub nsid: u32,
    pub event: u64,
    /// Group snapshots.
    pub group: u64,
}

/// The admin state of a server or store.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire,
)]
#[wire(name = Standing)]
pub enum AdminState {
    /// Accepts new slices.
    #[default]
    Active,
    /// Keeps its slices, but accepts no new ones.
    Cordoned,
    /// Its replicas move to other stores. Available from level 12.
    Draining,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The server's own identity, from its data directory.
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// Failure-domain and other labels.
    pub labels: BTreeMap<String, String>,
    pub admin_state: AdminState,
    /// When the desired state of its storaged last changed: the log index, with the lineage in the high bits.
    pub desired_index: u64,
    /// The level was raised without this server. Its stores are not used until a storaged that supports the level
    /// registers it again.
    #[serde(with = "Since::<12>")]
    pub left_out: bool,
    /// When its maintenance mode expires, in milliseconds since 1970. 0 means that it is not in maintenance mode.
    #[serde(with = "Since::<12>")]
    pub maintenance_until_unix_ms: u64,
}

impl Server {
    /// Returns the effective admin state. A server in maintenance mode is at least cordoned, so it receives no new
    /// slices and its replicas are not replaced.
    fn admin_state(&self) -> AdminState {
        let is_in_maintenance = self.maintenance_until_unix_ms > 0;
        let least = if is_in_maintenance {
            AdminState::Cordoned
        } else {
            AdminState::Active
        };
        self.admin_state.max(least)
    }
}

/// One backing device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// From its superblock.
    pub uuid: Uuid,
    /// The server that last registered the store.
    pub server: ServerId,
    pub size_bytes: u64,
    /// The last open ID that the store reported, or zero if it has reported none.
    #[serde(with = "Since::<12>")]
    pub open_id: OpenId,
    /// The store's own admin state. That of its server also applies.
    #[serde(with = "Since::<12>")]
    pub admin_state: AdminState,
    /// The store's own address, if it differs from its server's because the server has several reactors.
    #[serde(with = "Since::<12>")]
    pub address: Option<SocketAddr>,
}

/// The prefix of a clientd's NQN, which is followed by its UUID. No other host may use this prefix.
pub const CLIENTD_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:clientd:";
/// The prefix of the NQN with which a storaged connects to other storageds. It is followed by the server's UUID.
pub const STORAGED_HOST_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:storaged-host:";

/// Returns the NQN with which a server's storaged connects to other storageds, for example for an offline resilver.
pub fn storaged_host_nqn(server: Uuid) -> String {
    format!("{STORAGED_HOST_NQN_PREFIX}{server}")
}

/// The prefix of the NQN with which `ubsctl` reads snapshots. It is followed by the cluster's UUID.
pub const READER_HOST_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:reader:";

/// Returns the NQN with which snapshots of a cluster are read from its storageds.
pub fn reader_host_nqn(cluster: Uuid) -> String {
    format!("{READER_HOST_NQN_PREFIX}{cluster}")
}

/// A client host: one clientd, or a standard NVMe host that uses open-access volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The host's own identity.
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub host_nqn: String,
    /// When the desired state of its clientd last changed: the log index, with the lineage in the high bits.
    pub desired_index: u64,
}

impl Host {
    /// Returns whether this is a standard NVMe host, which has no clientd, attaches no volumes and sends no reports.
    pub fn is_standard(&self) -> bool {
        !self.host_nqn.starts_with(CLIENTD_NQN_PREFIX)
    }
}

/// The failure domain: what must differ between the stores that hold replicas of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire)]
pub enum Domain {
    Store,
    #[default]
    Server,
    /// The value of a server label ("rack", "zone"); servers without it are not used.
    Label(String),
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store => f.write_str("store"),
            Self::Server => f.write_str("server"),
            Self::Label(key) => write!(f, "label:{key}"),
        }
    }
}

/// A set of stores that volumes share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrideSet {
    pub stores: Vec<StoreId>,
    /// The failure domain that the set was chosen for.
    pub domain: Domain,
}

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
    /// A storaged reported that an in-sync store has lost its slice, so a holder must open the stores and check.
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
    /// When the retention expires and the volume may be deleted permanently.
    pub until_unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Unique among volumes that are not deleted.
    pub name: String,
    pub map: VolumeMap,
    /// The stride set it took its stores from.
    pub set: SetId,
    /// During a growth, the size in blocks that the volume gets when every slice has grown.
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
    pub isr: BTreeSet<StoreId>,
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
    pub reverted_stores: BTreeSet<StoreId>,
    /// Stores that were declared lost while the volume is unverified.
    #[serde(with = "Since::<12>")]
    pub declared_lost: BTreeSet<StoreId>,
    /// Labels by which operators and schedules select the volume.
    #[serde(with = "Since::<12>")]
    pub labels: BTreeMap<String, String>,
    /// Set while the deleted volume is in the trash, where it cannot be used.
    #[serde(with = "Since::<12>")]
    pub trash: Option<Trash>,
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
    pub leaving: BTreeSet<StoreId>,
    /// Stores that are receiving missing replicas and have never been in sync.
    #[serde(with = "Since::<12>")]
    pub joining: BTreeSet<StoreId>,
    /// The last alias of each store that the volume has added or left. A new replica on the store gets a later alias,
    /// because the holder may not know of the change yet and may still refer to the old replica.
    #[serde(with = "Since::<12>")]
    pub last_alias: BTreeMap<StoreId, StoreId>,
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
    /// The location of the backup. See [`Command::RestoreVolume`](super::Command::RestoreVolume).
    pub backup: String,
    /// Stores that have not fetched all of the backup yet.
    pub stores: BTreeSet<StoreId>,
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

    /// Returns the host that has the volume attached or has been asked to attach it.
    pub fn user(&self) -> Option<HostId> {
        self.attachment.map(|held| held.host).or(self.desired)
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

    pub fn snapshot_named(&self, name: &str) -> Option<(Generation, &Snapshot)> {
        let mut all = self.snapshots.iter();
        all.find(|(_, s)| s.name == name).map(|(g, s)| (*g, s))
    }

    /// Picks one store for each shard group, ignoring moves in progress. Prefers a store that is in sync, and then one
    /// that is not leaving. Omits shard groups whose stores are all leaving.
    fn settled_stores(&self) -> BTreeMap<ShardGroup, StoreId> {
        let mut settled_stores = BTreeMap::new();
        for (slot, store) in self.map.slots() {
            let rank = |s: &StoreId| (self.isr.contains(s), !self.leaving.contains(s));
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
        let settled_stores: BTreeSet<StoreId> = self.settled_stores().into_values().collect();
        let mut map = self.map.clone();
        for (slot, store) in self.map.slots() {
            if !settled_stores.contains(&store) {
                map.free_slot(slot);
            }
        }
        map.trim();
        map
    }

    /// Returns whether all stores of a shard group are leaving.
    pub fn is_group_leaving(&self, shard_group: ShardGroup) -> bool {
        let mut there = self.map.stores_of_group(shard_group);
        there.all(|store| self.leaving.contains(&store))
    }

    /// Returns the alias under which `other`, a clone or the parent, has the same shard group on the same disk as
    /// `store`. An S3 slice has no such counterpart, because it has neither a parent nor clones.
    pub fn alias_in(&self, store: StoreId, other: &Self) -> Option<StoreId> {
        let shard_group = self.map.group_of_store(store);
        let shard_group = shard_group.filter(|group| !group.replica_set.is_s3())?;
        let mut there = other.map.stores_of_group(shard_group);
        there.find(|theirs| theirs.real_id() == store.real_id())
    }

    /// Iterates over the aliases under which a disk holds replicas of the volume.
    pub fn aliases_on(&self, disk: StoreId) -> impl Iterator<Item = StoreId> + '_ {
        let stores = self.map.slots().map(|(_, store)| store);
        stores.filter(move |store| store.real_id() == disk)
    }

    /// Iterates over the replica slot, store and NSID of each slice. The result is not valid while the volume is being
    /// deleted.
    pub fn slices_by_slot(&self) -> impl Iterator<Item = (u16, StoreId, Nsid)> + '_ {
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

    /// Iterates over the volume's stores that are not in the in-sync set.
    pub fn out_of_sync(&self) -> impl Iterator<Item = StoreId> + '_ {
        let stores = self.map.slots().map(|(_, store)| store);
        stores.filter(|s| !self.isr.contains(s))
    }
}

/// The part of one volume that one store holds: an NVMe namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub volume: VolumeId,
    /// The store, by the alias that the volume uses for it.
    pub store: StoreId,
    /// The replica slot.
    pub position: u16,
    /// The provisioned size: the number of bytes that the slice can grow to.
    pub provisioned_bytes: u64,
    /// The slice exists: its storaged confirmed it, or a holder added it to the in-sync set.
    pub confirmed: bool,
    /// The volume size that the slice covers, in blocks, as last reported by its storaged.
    pub size_blocks: u64,
    /// The volume has left the store, and the storaged should remove the slice.
    #[serde(with = "Since::<12>")]
    pub dropped: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientMemory {
    /// Log index of the last command.
    pub last_index: u64,
    /// By sequence number; at most [`limits::REPLIES_PER_CLIENT_MAX`].
    pub replies: BTreeMap<u64, (u64, Reply)>,
}

/// Identifies one run of a client program. Each run numbers its commands from 1.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Wire,
)]
pub struct ClientId(pub Uuid);

/// The state machine's reply to a command. Append new variants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Reply {
    /// The command was applied, or the state was already as requested.
    #[default]
    Done,
    Server(ServerId),
    Store(StoreId),
    Host(HostId),
    Volume(VolumeId),
    /// The attach succeeded, and the sender may use the volume.
    Granted(Box<AttachGrant>),
    /// The membership is now as requested, and has this version.
    IsrSet(MembershipSeq),
    /// The sender's epoch is no longer the holder's.
    Fenced {
        epoch: Epoch,
    },
    /// The sender's membership is out of date.
    Stale {
        seq: MembershipSeq,
        isr: BTreeSet<StoreId>,
    },
    Refused(Refusal),
    /// The slices of a reverted store that keep their data.
    Kept(BTreeSet<Nsid>),
}

/// The object that an event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire)]
pub enum Subject {
    /// The cluster as a whole.
    Cluster,
    Server(ServerId),
    Store(StoreId),
    Host(HostId),
    Volume(VolumeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(name = event)]
pub struct EventRecord {
    /// The number of the event. Events are numbered from 1, without gaps.
    pub index: u64,
    /// The leader's wall clock, milliseconds since 1970.
    pub at_unix_ms: u64,
    pub subject: Subject,
    /// The stable name of the event's kind, for scripts.
    pub kind: String,
    /// One sentence that describes the event, with the names that objects had at the time.
    pub text: String,
}

impl State {
    /// Returns the cluster's level, or the first level if the cluster is not initialised yet.
    pub fn level(&self) -> Level {
        self.cluster.as_ref().map_or(Level::FIRST, |c| c.level)
    }

    /// Returns when metad was last restored, or 0 if it never was. Below level 13 the time is known only while the
    /// event log still has the event.
    pub fn restored_unix_ms(&self) -> u64 {
        match &self.cluster {
            Some(cluster) if cluster.lineage > 1 && cluster.level < Level(13) => {
                let began = self.events.iter().rfind(|e| e.kind == "LineageBegan");
                began.map_or(0, |event| event.at_unix_ms)
            }
            Some(cluster) => cluster.restored_unix_ms,
            None => 0,
        }
    }

    /// Finds a volume by name. Returns a deleted volume only if no live one has the name.
    pub fn volume_named(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        let mut named = self.volumes.by_key(VolumeKey::Name(name.to_owned()));
        let first = named.next()?;
        let best = if first.1.is_deleted() {
            named.find(|(_, v)| !v.is_deleted()).unwrap_or(first)
        } else {
            first
        };
        Some((*best.0, best.1))
    }

    /// Iterates over the named schedules, in the order of their names.
    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        self.cluster.iter().flat_map(|c| c.schedules.values())
    }

    pub fn schedule(&self, name: &str) -> Option<&Schedule> {
        self.cluster.as_ref()?.schedules.get(name)
    }

    pub fn host_named(&self, name: &str) -> Option<(HostId, &Host)> {
        self.hosts
            .iter()
            .find(|(_, h)| h.name == name)
            .map(|(id, h)| (*id, h))
    }

    pub fn server_named(&self, name: &str) -> Option<(ServerId, &Server)> {
        self.servers
            .iter()
            .find(|(_, s)| s.name == name)
            .map(|(id, s)| (*id, s))
    }

    /// Counts the snapshots of all volumes, including retained snapshots.
    pub fn snapshot_count(&self) -> usize {
        let of = |v: &Volume| v.snapshots.len() + v.retained.len();
        self.volumes.values().map(of).sum()
    }

    /// Iterates over the names of a group's volumes whose part is incomplete and not past `step`.
    pub fn behind_in_group(&self, group: u64, step: GroupStep) -> impl Iterator<Item = &String> {
        let members = self.groups.get(&group).into_iter().flatten();
        let volumes = members.filter_map(|(id, _)| self.volumes.get(id));
        let is_behind = move |v: &&Volume| {
            let part = v.pending_part();
            part.is_some_and(|p| p.step <= step && p.step < GroupStep::Complete)
        };
        volumes.filter(is_behind).map(|v| &v.name)
    }

    /// Iterates over the clones of one snapshot, or of all snapshots of the volume. Includes clones that are being
    /// deleted.
    pub fn clones_of(
        &self,
        volume: VolumeId,
        generation: Option<Generation>,
    ) -> impl Iterator<Item = &Volume> {
        let starts_from = move |o: Origin| {
            o.volume == volume && generation.is_none_or(|wanted| wanted == o.generation)
        };
        let volumes = self.volumes.by_key(VolumeKey::Origin(volume));
        let volumes = volumes.map(|(_, v)| v);
        volumes.filter(move |v| v.clone_of.is_some_and(starts_from))
    }

    /// Returns whether a store has created its slice of a volume. A clone's slice is created only when the parent's
    /// snapshot is complete on that store.
    pub fn has_slice(&self, volume: &Volume, store: StoreId) -> bool {
        let mut parts = volume.slices_by_slot();
        parts.any(|(_, s, nsid)| s == store && self.slices[&nsid].confirmed)
    }

    /// Returns whether the stores should remove a volume's slices: it is being deleted, and its clones are gone.
    pub fn should_remove_slices(&self, id: VolumeId) -> bool {
        let deleting = |v: &Volume| v.phase == Phase::Deleting;
        self.volumes.get(&id).is_some_and(deleting) && self.clones_of(id, None).next().is_none()
    }

    /// Finds a store by its ID or by one of its aliases.
    pub fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.get(&id.real_id())
    }

    /// Returns the failure domain of a volume.
    pub fn domain_of(&self, volume: &Volume) -> Option<&Domain> {
        self.sets.get(&volume.set).map(|set| &set.domain)
    }

    /// Returns a store's effective admin state: the stricter of its own and its server's.
    pub fn admin_state_of(&self, store: &Store) -> AdminState {
        let server = self.servers.get(&store.server);
        server.map_or(store.admin_state, |s| {
            s.admin_state().max(store.admin_state)
        })
    }

    /// Returns a store's address, or `None` if its server was removed.
    pub fn address_of(&self, store: &Store) -> Option<SocketAddr> {
        let server = self.servers.get(&store.server)?;
        Some(store.address.unwrap_or(server.address))
    }

    /// Returns the provisioned bytes of each store. Stores without slices are omitted.
    pub fn provisioned_bytes(&self) -> BTreeMap<StoreId, u64> {
        let of_store = |(key, bytes)| match key {
            SliceKey::Store(store) => Some((store, bytes)),
            SliceKey::LeftBy(_) => None,
        };
        self.slices.totals().filter_map(of_store).collect()
    }

    /// Returns the cluster's space limits.
    pub fn space_limits(&self) -> SpaceLimits {
        self.cluster.as_ref().map(|c| c.space).unwrap_or_default()
    }

    /// Returns how many bytes may be provisioned on a store of this size.
    pub fn provisionable_bytes(&self, size_bytes: u64) -> u64 {
        let percent = self.space_limits().overcommit_percent;
        u64::try_from(u128::from(size_bytes) * u128::from(percent) / 100).unwrap_or(u64::MAX)
    }
}
