//! The records of the replicated state.
//!
//! Only `apply` changes them. All maps are ordered, so that iteration is the same on every member.

use super::command::{ClientId, EventRecord, Reply};
use super::limits;
use super::marks::{SliceMark, VolumeMark};
use super::schedule::{RunRecord, Schedule, SnapshotOwner};
use super::table::Table;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
pub use shardmap::generations::Rollback;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::layer::Layer;
use shardmap::level::{Level, Since};
use shardmap::map::{NOBODY, Place, VolumeMap};
use shardmap::units::{Epoch, Generation, Life, MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

/// A client host, minted by metad, never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Wire,
)]
pub struct HostId(pub u32);

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host-{}", self.0)
    }
}

/// A stride set of the catalogue, minted by metad, never reused.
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
    /// Identity; `None` until `InitCluster`.
    pub cluster: Option<Cluster>,
    /// Log index of the last applied entry.
    pub applied_index: u64,
    pub servers: BTreeMap<ServerId, Server>,
    pub stores: BTreeMap<StoreId, Store>,
    pub hosts: BTreeMap<HostId, Host>,
    /// The catalogue of stride sets.
    pub sets: BTreeMap<SetId, StrideSet>,
    /// Volumes, also those being deleted.
    pub volumes: Table<VolumeId, Volume>,
    pub slices: Table<Nsid, Slice>,
    /// Last ids handed out.
    pub minted: Minted,
    /// Snapshots that are to be of one moment and are pending, by group.
    pub groups: BTreeMap<u64, BTreeMap<VolumeId, Generation>>,
    /// What was answered to whom, so that a repeated command is not carried out twice.
    pub clients: Table<ClientId, ClientMemory>,
    /// The last [`limits::EVENTS_MAX`] transitions, oldest first.
    pub events: VecDeque<EventRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Chosen when the first member booted.
    pub uuid: Uuid,
    /// For people.
    pub name: String,
    /// Which history this is: 1, and one more after each disaster restore. High bits of epochs.
    pub lineage: u16,
    /// How everything is written, and what commands do.
    pub level: Level,
    /// How far stores may be filled.
    pub space: SpaceLimits,
    /// What commands have said of members of metad, by id. Whoever is not here takes part if he does, or if the
    /// configurations say so.
    #[serde(with = "Since::<12>")]
    pub members: BTreeMap<u64, MemberWish>,
    /// The named schedules, by name.
    #[serde(with = "Since::<13>")]
    pub schedules: BTreeMap<String, Schedule>,
    /// When the current lineage began with a restore; 0 in the first lineage. Read it with [`State::restored_unix_ms`].
    #[serde(with = "Since::<13>")]
    pub restored_unix_ms: u64,
}

/// What is wanted of a member of metad.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberWish {
    /// Where it is to take part; empty: nowhere.
    pub address: String,
    /// Its lives up to this one may be over: a directory of them does not come back once the log has forgotten it.
    pub over: u16,
}

/// How far stores may be filled, in percent of their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// Thin promises a store may make.
    pub overcommit_percent: u32,
    /// In use: from there on a store is given no new slices.
    pub high_water_percent: u32,
    /// How long volumes that are deleted are kept, in seconds, unless who deletes them says otherwise; 0: not at all.
    #[serde(with = "Since::<12>")]
    pub keep_deleted_s: u64,
    /// How long a store may be away until others take its place, in seconds; 0: for ever.
    #[serde(with = "Since::<12>")]
    pub replace_after_s: u64,
    /// Volumes move until stores are filled evenly.
    #[serde(with = "Since::<12>")]
    pub even_out: bool,
}

impl SpaceLimits {
    /// What a level adds begins as a new cluster has it.
    pub(super) fn reach(&mut self, before: Level, now: Level) {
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

/// Last ids handed out; ids start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minted {
    pub server: u32,
    pub store: u32,
    pub host: u32,
    /// Stride sets.
    pub set: u32,
    /// Slices.
    pub nsid: u32,
    pub event: u64,
    /// Groups of snapshots.
    pub group: u64,
}

/// What the operator wants of a server, or of a store.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire,
)]
pub enum Standing {
    /// Takes new slices.
    #[default]
    Active,
    /// Keeps what it has, takes nothing new.
    Cordoned,
    /// Volumes move away from it. Known from level 12 on.
    Draining,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Its own identity, from its data directory.
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// Failure-domain and other labels.
    pub labels: BTreeMap<String, String>,
    pub standing: Standing,
    /// When what its storaged should do last changed: the log index, past all of earlier lineages.
    pub desired_index: u64,
    /// The level was raised without it: nobody uses its stores until a program that knows the level
    /// registers it.
    #[serde(with = "Since::<12>")]
    pub left_out: bool,
    /// Until when somebody works on it, milliseconds since 1970; 0: nobody does.
    #[serde(with = "Since::<12>")]
    pub paused_until_unix_ms: u64,
}

impl Server {
    /// What is wanted of it: while somebody works on it, it takes nothing new, and nothing of it is replaced.
    fn standing(&self) -> Standing {
        let is_paused = self.paused_until_unix_ms > 0;
        let least = if is_paused {
            Standing::Cordoned
        } else {
            Standing::Active
        };
        self.standing.max(least)
    }
}

/// One backing device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// From its superblock.
    pub uuid: Uuid,
    /// The server it was last seen in.
    pub server: ServerId,
    pub size_bytes: u64,
    /// The last life that it has told; zero: none.
    #[serde(with = "Since::<12>")]
    pub life: Life,
    /// What the operator wants of it, beside what he wants of its server.
    #[serde(with = "Since::<12>")]
    pub standing: Standing,
    /// Where it is reached, if not at its server's address: its server has several reactors.
    #[serde(with = "Since::<12>")]
    pub address: Option<SocketAddr>,
}

/// What the NQN of a clientd begins with; its UUID follows. No other host may be called so.
pub const CLIENTD_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:clientd:";
/// What the NQN begins with under which a storaged connects to others; its UUID follows.
pub const STORAGED_HOST_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:storaged-host:";

/// NQN under which the storaged of a server connects to others, to bring volumes up to date.
pub fn storaged_host_nqn(server: Uuid) -> String {
    format!("{STORAGED_HOST_NQN_PREFIX}{server}")
}

/// What the NQN begins with under which `ubsctl` reads snapshots; the cluster's UUID follows.
pub const READER_HOST_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:reader:";

/// NQN under which snapshots of a cluster are read from its storageds.
pub fn reader_host_nqn(cluster: Uuid) -> String {
    format!("{READER_HOST_NQN_PREFIX}{cluster}")
}

/// A client host: one clientd, or a standard NVMe host that uses open-access volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its own identity.
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub host_nqn: String,
    /// When what its clientd should do last changed: the log index, past all of earlier lineages.
    pub desired_index: u64,
}

impl Host {
    /// Whether it is a standard NVMe host: no clientd, attaches nothing, reports to nobody.
    pub fn is_standard(&self) -> bool {
        !self.host_nqn.starts_with(CLIENTD_NQN_PREFIX)
    }
}

/// What must differ between two stores of a stride set.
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
    /// The rule it was made under.
    pub domain: Domain,
}

/// Where a volume is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Phase {
    /// Some slice has not been confirmed by its storaged.
    Creating,
    /// All slices are there.
    Ready,
    /// Slices are being removed; the volume goes with the last one.
    Deleting,
    /// Ready for nobody but a storaged, which writes what a snapshot shows: see [`Rollback`].
    RollingBack,
}

/// Who holds a volume. Its epoch is the volume's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub host: HostId,
    /// Minted for this attachment.
    pub epoch: Epoch,
    /// The epoch with which the host began to hold it. Since then nobody else has, so a device that
    /// the host's clientd left in the kernel under this or a later epoch may be taken over.
    pub since: Epoch,
}

/// A storaged that brings a volume up to date while nobody uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    pub server: ServerId,
    /// While it is at work: minted for it, the volume's epoch.
    pub epoch: Option<Epoch>,
    /// Log index of the last change that may let it succeed where it has failed.
    pub due_index: u64,
    /// An in-sync store has lost its slice, as its storaged says: somebody has to open the stores and see.
    pub blank: bool,
}

/// What a volume is known to hold, for who formats it: only [`Content::Unmade`] may be formatted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Content {
    /// Whatever somebody put there.
    #[default]
    Unknown,
    /// Nobody has ever been given it to write to.
    Unmade,
    /// This file system.
    Ext4,
    /// This file system.
    Xfs,
    /// Written to as a block device.
    Raw,
    /// This file system, in LUKS.
    LuksExt4,
    /// This file system, in LUKS.
    LuksXfs,
    /// What somebody has written to a block device, in LUKS.
    LuksRaw,
}

/// A snapshot of a volume: a generation that has ended, or is about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Unique among the snapshots of the volume.
    pub name: String,
    /// The leader's wall clock when it was asked for, milliseconds since 1970; for people only.
    pub created_unix_ms: u64,
    pub state: SnapshotState,
    /// While it is pending with those of other volumes.
    pub part: Option<Part>,
    /// It is not of one moment with the others of its group: it goes as soon as it is at an end.
    pub abandoned: bool,
    #[serde(with = "Since::<12>")]
    pub content: Content,
    /// The volume's sector size when the snapshot was taken. Clones, views, backups and rollbacks use it.
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    #[serde(with = "Since::<13>")]
    pub owner: SnapshotOwner,
}

/// What a snapshot is in the group that it is pending with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub group: u64,
    /// Who may speak for the volume: its holder when the group was made, or else the first one before the
    /// cut. If there was none, whoever ends it.
    pub holder: Option<Epoch>,
    pub step: PartStep,
}

/// How far a part of a group is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PartStep {
    /// Writes of the volume may still belong to the snapshot.
    Waiting,
    /// No write begins.
    Held,
    /// All were held: writes begin again, and do not belong to the snapshot.
    Cut,
    /// Complete on the stores.
    Whole,
}

/// A snapshot that a view shows, or that a clone begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub volume: VolumeId,
    pub generation: Generation,
}

/// A volume that was deleted and can be had back. Times are the leader's wall clock, milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trash {
    pub since_unix_ms: u64,
    /// From then on it may be removed for good.
    pub until_unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Unique among volumes that are not deleted.
    pub name: String,
    pub map: VolumeMap,
    /// The stride set it took its stores from.
    pub set: SetId,
    /// Size in blocks that it will have when every slice has it.
    pub growing_to: Option<u64>,
    /// Slices, one for each seat that is taken, in that order.
    pub slices: Vec<Nsid>,
    /// Below this many in-sync replicas of a shard, clientd holds IO.
    pub min_in_sync: u8,
    /// Any known host may do IO on the single slice without a session (standard NVMe hosts).
    pub open_access: bool,
    pub phase: Phase,
    /// Which host should have it.
    pub desired: Option<HostId>,
    pub attachment: Option<Attachment>,
    /// The last epoch minted; `Epoch(0)` before the first attach.
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<StoreId>,
    /// The membership is the newest there ever was. False after a disaster restore, until a clientd
    /// has asked the stores for their stamps.
    pub verified: bool,
    /// Which storaged should bring it up to date; `None` while a host has it or should have it, and
    /// once it is whole and no snapshot is pending.
    pub maintenance: Option<Maintenance>,
    /// The generation that takes the writes; only grows.
    pub head: Generation,
    /// The generations before the head that are kept. Those that are missing were deleted.
    pub snapshots: BTreeMap<Generation, Snapshot>,
    /// It is a view of this snapshot: read-only, without slices of its own.
    pub origin: Option<Origin>,
    /// It is a clone of this snapshot: its slices begin with what those of the other volume show.
    pub clone_of: Option<Origin>,
    /// Snapshots that were deleted, and that clones still show or a store is being given.
    pub kept: BTreeMap<Generation, Snapshot>,
    /// It was taken from a host, which may go on writing until the stores are opened by somebody else. Known
    /// to be over when a snapshot is complete.
    pub forsaken: bool,
    /// While it is being rolled back.
    pub rollback: Option<Rollback>,
    /// Stores that were set back to an older state and have not left the in-sync set yet.
    #[serde(with = "Since::<12>")]
    pub set_back: BTreeSet<StoreId>,
    /// Stores that will never answer, as long as the membership is not verified.
    #[serde(with = "Since::<12>")]
    pub given_up: BTreeSet<StoreId>,
    /// What people note of it, to find it by.
    #[serde(with = "Since::<12>")]
    pub labels: BTreeMap<String, String>,
    /// It was deleted, and is kept for a while: nobody can use it.
    #[serde(with = "Since::<12>")]
    pub trash: Option<Trash>,
    /// It was deleted, and its snapshots are still wanted: it goes with the last one.
    #[serde(with = "Since::<12>")]
    pub retired: bool,
    #[serde(with = "Since::<12>")]
    pub content: Content,
    /// Where whoever deals out volumes wants it, whatever an operator has done since.
    #[serde(with = "Since::<12>")]
    pub published: Option<HostId>,
    /// Stores that it moves away from, and that it does not need any more. None of them stays.
    #[serde(with = "Since::<12>")]
    pub leaving: BTreeSet<StoreId>,
    /// Stores that are to have replicas that were lacking, and have never been in sync.
    #[serde(with = "Since::<12>")]
    pub coming: BTreeSet<StoreId>,
    /// What it has called each store last that came later, or that it has left. The next name comes after that one: who has
    /// the volume may not have heard, and still speak of what was there before.
    #[serde(with = "Since::<12>")]
    pub left: BTreeMap<StoreId, StoreId>,
    /// While it is restored from a backup.
    #[serde(with = "Since::<12>")]
    pub arriving: Option<Arriving>,
    /// Its backups, by the name of the bucket's file.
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
    /// The last in-sync replica of some of its data was reverted to an old image, and may lack snapshots. Cleared when the
    /// operator's acceptance has finished, or when a holder shows that the replicas work.
    #[serde(with = "Since::<13>")]
    pub reverted: bool,
}

/// Backups of a volume to one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// Seconds from one to the next; 0: none are made by themselves.
    pub every_s: u64,
    /// Points that stay; 0: all.
    pub keep: u32,
    /// When they were scheduled, by the leader's wall clock, milliseconds since 1970.
    pub since_unix_ms: u64,
    /// Number of the last point; 0: there is none.
    pub last_point: u32,
    /// When what it shows was.
    pub last_unix_ms: u64,
}

/// A backup of which a volume does not have all yet. Its first snapshot shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arriving {
    /// Where it is: see [`Command::RestoreVolume`](super::Command::RestoreVolume).
    pub backup: String,
    /// Stores that lack some of it.
    pub stores: BTreeSet<StoreId>,
}

impl Volume {
    /// Deleted, whether it can still be had back or not: others may have its name.
    pub fn is_deleted(&self) -> bool {
        self.phase == Phase::Deleting || self.is_put_away()
    }

    /// Deleted, and all of it is still there.
    pub fn is_put_away(&self) -> bool {
        self.trash.is_some() || self.retired
    }

    /// Whether metad was restored and still has to learn the volume's state from its stores. An open-access volume has
    /// one replica and no snapshots, so it is never verified and never waits for that.
    pub const fn awaits_verification(&self) -> bool {
        !self.verified && !self.open_access
    }

    /// The host that has the volume attached or has been asked to attach it.
    pub fn user(&self) -> Option<HostId> {
        self.attachment.map(|held| held.host).or(self.desired)
    }

    /// Whether this epoch may change the membership: that of a host that has the volume, or of a
    /// storaged that brings it up to date.
    pub fn is_held_under(&self, epoch: Epoch) -> bool {
        self.holder_epoch() == Some(epoch)
    }

    /// The epoch of who has the volume, if anybody has.
    pub fn holder_epoch(&self) -> Option<Epoch> {
        let maintained = self.maintenance.and_then(|m| m.epoch);
        self.attachment.map(|a| a.epoch).or(maintained)
    }

    /// The epoch to mint next, of the present lineage.
    pub fn next_epoch(&self, lineage: u16) -> Epoch {
        let floor = Epoch::new(lineage, 0).expect("counter zero fits");
        self.epoch.max(floor).next()
    }

    /// Head and snapshots as the data path knows them: with those that are kept for clones.
    pub fn generations(&self) -> VolumeGenerations {
        let snapshots = self.snapshots.iter().chain(&self.kept);
        VolumeGenerations {
            head: self.head,
            snapshots: snapshots.map(|(g, s)| (*g, s.state)).collect(),
            hold: self.pending_part().is_some_and(|p| p.step < PartStep::Cut),
        }
    }

    /// The snapshot that is not complete yet: the newest, if any.
    pub fn pending_snapshot(&self) -> Option<(Generation, &Snapshot)> {
        let newest = self.snapshots.last_key_value();
        newest
            .filter(|(_, s)| s.state == SnapshotState::Pending)
            .map(|(g, s)| (*g, s))
    }

    /// What the pending snapshot is in its group.
    pub fn pending_part(&self) -> Option<Part> {
        self.pending_snapshot().and_then(|(_, s)| s.part)
    }

    /// Whether there is a snapshot that who has the volume must bring to an end.
    pub fn has_unfinished_snapshot(&self) -> bool {
        let whole = self
            .pending_part()
            .is_some_and(|p| p.step == PartStep::Whole);
        self.pending_snapshot().is_some() && !whole
    }

    pub fn snapshot_named(&self, name: &str) -> Option<(Generation, &Snapshot)> {
        let mut all = self.snapshots.iter();
        all.find(|(_, s)| s.name == name).map(|(g, s)| (*g, s))
    }

    /// One store for each place, as if it did not move: one that is in sync, and stays if there is such. Nobody where all
    /// are leaving for good.
    fn resting(&self) -> BTreeMap<Place, StoreId> {
        let mut resting = BTreeMap::new();
        for (seat, store) in self.map.seats() {
            let worth = |s: &StoreId| (self.isr.contains(s), !self.leaving.contains(s));
            let best = resting.entry(self.map.place_of(seat)).or_insert(store);
            if worth(&store) >= worth(best) {
                *best = store;
            }
        }
        resting.retain(|place, _| !self.is_left(*place));
        resting
    }

    /// Its map with one store for each position of the first layer, as if it did not move.
    pub fn resting_map(&self) -> VolumeMap {
        let resting = self.resting();
        let at = |position| {
            let layer = Layer::FIRST;
            resting.get(&Place { layer, position }).copied()
        };
        let positions = 0..self.map.shape.stride;
        VolumeMap {
            stores: positions.map(|p| at(p).unwrap_or(NOBODY)).collect(),
            layers: Vec::new(),
            ..self.map.clone()
        }
    }

    /// The same of all layers, with the stores where they are: what a clone lies on.
    pub fn resting_seats(&self) -> VolumeMap {
        let resting: BTreeSet<StoreId> = self.resting().into_values().collect();
        let mut map = self.map.clone();
        for (seat, store) in self.map.seats() {
            if !resting.contains(&store) {
                map.free(seat);
            }
        }
        map.trim();
        map
    }

    /// Whether all who are at a place are leaving for good.
    pub fn is_left(&self, place: Place) -> bool {
        let mut there = self.map.stores_at(place);
        there.all(|store| self.leaving.contains(&store))
    }

    /// What another volume calls the part that lies beside this one: of a clone, or of what it looks through to.
    pub fn beside(&self, store: StoreId, other: &Self) -> Option<StoreId> {
        let place = self.map.place_of_store(store)?;
        let mut there = other.map.stores_at(place);
        there.find(|theirs| theirs.disk() == store.disk())
    }

    /// What a store is called that has parts of it, once for each.
    pub fn parts_on(&self, disk: StoreId) -> impl Iterator<Item = StoreId> + '_ {
        let stores = self.map.seats().map(|(_, store)| store);
        stores.filter(move |store| store.disk() == disk)
    }

    /// Its slices, unless it is being deleted: seat, store and number.
    pub fn parts(&self) -> impl Iterator<Item = (u16, StoreId, Nsid)> + '_ {
        let seats = self.map.seats().zip(&self.slices);
        seats.map(|((seat, store), nsid)| (seat, store, *nsid))
    }

    /// Whether whoever brings it up to date has nothing to do but to copy.
    pub fn lacks_copies_alone(&self) -> bool {
        self.verified
            && !self.has_unfinished_snapshot()
            && self.rollback.is_none()
            && self.set_back.is_empty()
            && self.maintenance.is_none_or(|m| !m.blank)
            && self.leaving.is_disjoint(&self.isr)
    }

    /// Stores that are not in the in-sync set.
    pub fn out_of_sync(&self) -> impl Iterator<Item = StoreId> + '_ {
        let stores = self.map.seats().map(|(_, store)| store);
        stores.filter(|s| !self.isr.contains(s))
    }
}

/// The part of one volume that one store holds: an NVMe namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub volume: VolumeId,
    /// The store, as the volume calls it.
    pub store: StoreId,
    /// Its seat.
    pub position: u16,
    /// Bytes it can grow to.
    pub promised_bytes: u64,
    /// It is there, says its storaged, or who has brought it up to date.
    pub confirmed: bool,
    /// Blocks of the volume that it reaches to, as its storaged said last.
    pub size_blocks: u64,
    /// The volume has moved away; the storaged removes what is left.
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

impl State {
    /// The cluster's level; the first one before it has an identity.
    pub fn level(&self) -> Level {
        self.cluster.as_ref().map_or(Level::FIRST, |c| c.level)
    }

    /// When metad was last restored; 0 if it never was. Below level 13 the time is known only while the event log
    /// still has the event.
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

    /// The volume of a name; one that is deleted only if no other has the name.
    pub fn volume_named(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        let mut named = self.volumes.with(VolumeMark::Name(name.to_owned()));
        let first = named.next()?;
        let best = if first.1.is_deleted() {
            named.find(|(_, v)| !v.is_deleted()).unwrap_or(first)
        } else {
            first
        };
        Some((*best.0, best.1))
    }

    /// The named schedules, in the order of their names.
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

    /// Snapshots of all volumes, with those that are kept for clones.
    pub fn snapshot_count(&self) -> usize {
        let of = |v: &Volume| v.snapshots.len() + v.kept.len();
        self.volumes.values().map(of).sum()
    }

    /// Names of the volumes of a group whose part is at most that far, and not whole.
    pub fn behind_in_group(&self, group: u64, step: PartStep) -> impl Iterator<Item = &String> {
        let members = self.groups.get(&group).into_iter().flatten();
        let volumes = members.filter_map(|(id, _)| self.volumes.get(id));
        let far = move |v: &&Volume| {
            let part = v.pending_part();
            part.is_some_and(|p| p.step <= step && p.step < PartStep::Whole)
        };
        volumes.filter(far).map(|v| &v.name)
    }

    /// Clones of a snapshot, or of any of the volume; also those that are being deleted.
    pub fn clones_of(
        &self,
        volume: VolumeId,
        generation: Option<Generation>,
    ) -> impl Iterator<Item = &Volume> {
        let begins = move |o: Origin| {
            o.volume == volume && generation.is_none_or(|wanted| wanted == o.generation)
        };
        let volumes = self.volumes.with(VolumeMark::Origin(volume));
        let volumes = volumes.map(|(_, v)| v);
        volumes.filter(move |v| v.clone_of.is_some_and(begins))
    }

    /// Whether a store has made its slice of a volume. That of a clone is made when what it begins with is whole there.
    pub fn has_slice(&self, volume: &Volume, store: StoreId) -> bool {
        let mut parts = volume.parts();
        parts.any(|(_, s, nsid)| s == store && self.slices[&nsid].confirmed)
    }

    /// Whether the stores are to let go of a volume: it is being deleted, and its clones are gone.
    pub fn is_to_go(&self, id: VolumeId) -> bool {
        let deleting = |v: &Volume| v.phase == Phase::Deleting;
        self.volumes.get(&id).is_some_and(deleting) && self.clones_of(id, None).next().is_none()
    }

    /// A store, whichever part of a volume is meant.
    pub fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.get(&id.disk())
    }

    /// What must differ between the stores of a volume.
    pub fn domain_of(&self, volume: &Volume) -> Option<&Domain> {
        self.sets.get(&volume.set).map(|set| &set.domain)
    }

    /// What is wanted of a store: as of its server, unless more is wanted of it alone.
    pub fn standing_of(&self, store: &Store) -> Standing {
        let server = self.servers.get(&store.server);
        server.map_or(store.standing, |s| s.standing().max(store.standing))
    }

    /// Where a store is reached; `None`: its server is forgotten.
    pub fn address_of(&self, store: &Store) -> Option<SocketAddr> {
        let server = self.servers.get(&store.server)?;
        Some(store.address.unwrap_or(server.address))
    }

    /// Bytes promised to slices, by store; stores without slices are absent.
    pub fn promised_bytes(&self) -> BTreeMap<StoreId, u64> {
        let of_store = |(mark, bytes)| match mark {
            SliceMark::Store(store) => Some((store, bytes)),
            SliceMark::LeftBy(_) => None,
        };
        self.slices.totals().filter_map(of_store).collect()
    }

    /// How far stores may be filled.
    pub fn space_limits(&self) -> SpaceLimits {
        self.cluster.as_ref().map(|c| c.space).unwrap_or_default()
    }

    /// Bytes a store of this size may promise.
    pub fn promisable_bytes(&self, size_bytes: u64) -> u64 {
        let percent = self.space_limits().overcommit_percent;
        u64::try_from(u128::from(size_bytes) * u128::from(percent) / 100).unwrap_or(u64::MAX)
    }
}
