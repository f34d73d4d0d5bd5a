//! The records of the replicated state: the cluster, servers, stores, hosts, volumes, snapshots and slices.
//!
//! Only `apply` changes them. All maps are ordered, so that iteration is the same on every member.

mod countdown;
mod ids;
mod pair;
mod recovery;
mod volume;

pub use countdown::Countdown;
pub use ids::{HostId, SetId};
pub use pair::{Pair, PairHost};
pub use recovery::{Approval, InventoryCheck, Recovery};
pub use volume::{
    Attachment, Backups, Content, DISCOVERED_SNAPSHOT_PREFIX, Destination, GroupPart, GroupStep,
    InstantRestore, OfflineResilver, Origin, Phase, Snapshot, Trash, Volume,
};

use super::indexes::{SliceKey, VolumeKey};
use super::limits;
use super::refusal::Refusal;
use super::schedule::Schedule;
use super::security::Security;
use super::table::Table;
use crate::pool::Pool;
use serde::{Deserialize, Serialize};
pub use shardmap::generations::Rollback;
use shardmap::grant::AttachGrant;
use shardmap::level::{Level, Since};
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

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
    /// What remains of [`limits::RESTORE_HOLD_S`] after that restore.
    #[serde(with = "Since::<15>")]
    pub restore_hold: Countdown,
    #[serde(with = "Since::<13>")]
    pub security: Security,
    #[serde(with = "Since::<14>")]
    pub recovery: Recovery,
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
    pub fn admin_state(&self) -> AdminState {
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
    /// The leader set it to draining because it was slow. Cleared when the operator sets its admin state.
    #[serde(with = "Since::<14>")]
    pub evacuated_as_slow: bool,
    /// The pool in its last registration.
    #[serde(with = "Since::<14>")]
    pub pool: Pool,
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
    pub stores: Vec<ReplicaId>,
    /// The failure domain that the set was chosen for.
    pub domain: Domain,
}

/// The part of one volume that one store holds: an NVMe namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub volume: VolumeId,
    /// The replica of the volume that this slice stores.
    pub store: ReplicaId,
    /// The replica slot.
    pub position: u16,
    /// The provisioned size: the number of bytes that the slice can grow to.
    pub provisioned_bytes: u64,
    /// The slice exists: its storaged confirmed it, or a holder added it to the in-sync set. A slice that has missed a
    /// growth must be confirmed again.
    pub confirmed: bool,
    /// The volume size that the slice covers, in blocks, as last reported by its storaged.
    pub size_blocks: u64,
    /// The volume has left the store, and the storaged should remove the slice.
    #[serde(with = "Since::<12>")]
    pub dropped: bool,
    /// If not zero, the dropped slice is kept until an in-sync slice has a stamp with at least this seq (rule V23).
    #[serde(with = "Since::<14>")]
    pub awaited_stamp: MembershipSeq,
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
        isr: BTreeSet<ReplicaId>,
    },
    Refused(Refusal),
    /// The slices of a reverted store that keep their data.
    Kept(BTreeSet<Nsid>),
    /// The guesses were recorded at this position, which is counted like a `desired_index`.
    GuessesRecorded(u64),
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

impl EventRecord {
    /// The words that distinguish the event `BlocksLost` of a flatten from that of a rollback. No name contains a space.
    pub const IN_FLATTEN: &str = "bytes in its flatten";

    /// Returns whether the event reports the blocks that a flatten could not copy.
    pub fn is_flatten_loss(&self) -> bool {
        self.kind == "BlocksLost" && self.text.contains(Self::IN_FLATTEN)
    }
}

impl State {
    /// Returns the cluster's level, or the first level if the cluster is not initialised yet.
    pub fn level(&self) -> Level {
        self.cluster.as_ref().map_or(Level::FIRST, |c| c.level)
    }

    /// Returns the current lineage, or 0 if the cluster is not initialised yet.
    pub fn lineage(&self) -> u16 {
        self.cluster.as_ref().map_or(0, |c| c.lineage)
    }

    pub fn recovery(&self) -> &Recovery {
        self.cluster
            .as_ref()
            .map_or(Recovery::NONE, |c| &c.recovery)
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
    pub fn has_slice(&self, volume: &Volume, store: ReplicaId) -> bool {
        let mut parts = volume.slices_by_slot();
        parts.any(|(_, s, nsid)| s == store && self.slices[&nsid].confirmed)
    }

    /// Returns whether the stores should remove a volume's slices: it is being deleted, and its clones are gone.
    pub fn should_remove_slices(&self, id: VolumeId) -> bool {
        let deleting = |v: &Volume| v.phase == Phase::Deleting;
        self.volumes.get(&id).is_some_and(deleting) && self.clones_of(id, None).next().is_none()
    }

    /// Finds a store. The ID may come from a request: see [`StoreId::normalized`].
    pub fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.get(&id.normalized())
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

    /// Returns the usage in bytes at which a store of this size reaches the high-water mark.
    pub fn high_water_bytes(&self, size_bytes: u64) -> u64 {
        size_bytes / 100 * u64::from(self.space_limits().high_water_percent)
    }

    /// Returns how many bytes may be provisioned on a store of this size.
    pub fn provisionable_bytes(&self, size_bytes: u64) -> u64 {
        let percent = self.space_limits().overcommit_percent;
        u64::try_from(u128::from(size_bytes) * u128::from(percent) / 100).unwrap_or(u64::MAX)
    }
}
