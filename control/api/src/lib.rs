//! Defines the interface of metad, the metadata service: its requests and responses, the [`client`] that daemons and
//! `ubsctl` use, and the local socket of a [`host`]. This crate depends on neither openraft nor LMDB.

#[cfg(test)]
#[path = "../../state/src/test/commands.rs"]
mod any_command;
mod buckets;
pub mod client;
pub mod connection_errors;
mod credentials;
mod daemon_clock;
mod flatten;
mod guesses;
mod health_summary;
pub mod host;
mod host_capacity;
pub mod identity_file;
pub mod incremental_updates;
pub mod key_files;
mod leftovers;
pub mod link;
pub mod machine;
mod pools;
mod question;
mod rates;
pub mod relay;
pub mod resolver;
mod s3_replica;
mod security;
mod slow_stores;
mod store_space;
mod upgrade;
mod vm;
pub mod wall_clock;
mod wire;

pub use buckets::{BucketFile, BucketSecrets, BucketView, BucketsView, NewBucket};
pub use control_state::{CorruptSlice, DurableChecksums, Pool, SliceCounters};
pub use daemon_clock::{CLOCK_DIFFERENCE_MS_MAX, DaemonClock};
pub use flatten::{FlattenReport, FlattenView};
pub use guesses::GuessesView;
pub use health_summary::HealthSummary;
pub use host_capacity::HostCapacity;
pub use leftovers::{LeftoverState, LeftoverView, Leftovers};
pub use pools::PoolView;
pub use question::{
    Answer, BATCH_COMMANDS_MAX, Filter, HostDesiredState, Listing, PlannedCommand, Question,
    Resilvers, ServerDesiredState, Versioned,
};
pub use rates::VolumeRates;
pub use s3_replica::{S3ReplicaState, S3ReplicaView, S3SliceReport};
pub use security::{
    DaemonView, DataPathPeer, DataPathReport, HostSecrets, IdentityView, Issued, NewToken,
    PlaintextDataPeer, PlaintextPeer, Secret, SecurityView,
};
pub use slow_stores::{SlowReplica, SlowStoreView};
pub use store_space::{FreeSpace, VolumeOnStore};
pub use upgrade::{ProgramKind, ProgramView, UpgradeView};

use control_state::inventory::InventoryPage;
use control_state::{
    AdminState, ClientId, Content, HostId, Origin, Phase, Reservation, RunRecord, Schedule,
    SnapshotOwner, SpaceLimits, Trash,
};
use serde::Serialize;
use shardmap::device::{SectorSize, Via};
use shardmap::level::Level;
use shardmap::map::{Shape, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    BLOCK_BYTES, Epoch, Generation, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId,
    VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberAddress {
    /// The member's ID, starting at 1.
    pub id: u64,
    /// `host:port` of its RPC listener.
    pub address: String,
}

/// How far a member has got in joining a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = member_facts::Stage)]
pub enum Stage {
    /// Its data directory is empty.
    #[default]
    Blank,
    /// It belongs to a cluster, but has neither voted nor written a log entry.
    Fresh,
    /// It takes part in Raft.
    Running,
}

/// A reason to distrust the data on a member's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = member_facts::Doubt)]
pub enum DirectoryState {
    #[default]
    #[serde(rename = "None")]
    #[wire(name = None)]
    Normal,
    /// Its data directory was reverted to an old image, and was moved aside.
    #[serde(rename = "SetBack")]
    #[wire(name = SetBack)]
    Reverted,
    /// Its log has diverged: it has committed entries that the leader does not have.
    #[serde(rename = "Parted")]
    #[wire(name = Parted)]
    Diverged,
}

/// The status that a member reports to other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = member_facts)]
pub struct MemberInfo {
    pub id: u64,
    pub stage: Stage,
    /// The cluster that it belongs to, or nil if it is blank.
    pub cluster: Uuid,
    /// Its incarnation, which increases each time it starts again with an empty directory.
    #[serde(rename = "life")]
    #[wire(name = life)]
    pub incarnation: u16,
    /// Its lineage. 0 means that its release does not support incarnations.
    pub lineage: u16,
    /// A number that changes each time the process starts. The same number at two addresses means one process.
    #[serde(skip)]
    pub start: u64,
    /// The index of its last log entry.
    #[serde(skip)]
    pub last_index: u64,
    #[serde(skip)]
    #[wire(name = doubt)]
    pub directory_state: DirectoryState,
}

/// A member's local view of the cluster, which it gives without contacting other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberStatus {
    /// The member's identity and stage.
    #[wire(
        name = facts,
        flat(id, stage, cluster, incarnation = life, lineage, start, last_index, directory_state = doubt)
    )]
    #[serde(rename = "facts")]
    pub info: MemberInfo,
    /// "leader", "follower", "candidate", "learner", or "waiting".
    pub role: String,
    pub term: u64,
    /// The ID of the leader, or 0 if the member knows none.
    pub leader: u64,
    /// Log index of the last applied entry.
    pub applied_index: u64,
    /// Log index of the last entry known to be committed.
    pub committed_index: u64,
    pub members: Vec<MemberAddress>,
    /// The IDs of the voters.
    pub voters: Vec<u64>,
    pub version: String,
    /// What the member is waiting for, or empty.
    pub note: String,
    /// How full the LMDB map of its log is, in percent.
    pub log_fill_percent: u8,
    /// The newest level that its program supports.
    #[wire(name = knows, by = wire::knows)]
    #[serde(rename = "knows")]
    pub max_level: Level,
    /// The [boot ID](machine::boot_id) of its machine. Releases up to 0.3 report nil.
    #[serde(skip)]
    pub boot_id: Uuid,
    /// Whether it has a bucket for metadata backups. Releases up to 0.3 report false.
    #[serde(skip)]
    pub makes_metadata_backups: bool,
    /// Whether it refuses plaintext only because it is catching up. Releases up to 0.3 report false.
    #[serde(skip)]
    pub is_relax_pending: bool,
    /// On the leader, the age of the oldest change that is in no metadata backup.
    #[serde(skip)]
    pub metadata_backup_lag_s: u64,
    /// Its wall clock. Releases up to 0.4 report 0.
    #[serde(skip)]
    pub unix_ms: u64,
}

/// A member of metad as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberView {
    pub id: u64,
    /// Its actual or requested address.
    pub address: String,
    /// Its incarnation, which increases each time it starts again with an empty directory.
    #[serde(rename = "life")]
    #[wire(name = life)]
    pub incarnation: u16,
    /// "leader", "follower", "learner", or "waiting".
    pub role: String,
    /// A problem or a pending change, or empty.
    pub note: String,
}

/// Whether a daemon has reported recently. A new leader does not know this until the daemon reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Wire)]
pub enum Liveness {
    /// The daemon has not reported to this leader yet.
    #[default]
    Unknown,
    Online,
    /// A report is overdue, or its connection broke.
    Suspect,
    /// The daemon has not reported within the offline timeout.
    Offline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Wire)]
pub enum Reporter {
    /// The storaged of a server.
    Server(ServerId),
    /// The clientd of a host.
    Host(HostId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum StoreHealth {
    #[default]
    Online,
    /// Recovering after a start.
    Opening,
    /// The store's device has failed.
    Faulted,
}

/// The state of a volume, as its holder sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum VolumeHealth {
    #[default]
    Attaching,
    /// All replicas in sync.
    Online,
    Degraded,
    Stalled,
    Failed,
    Detaching,
}

impl VolumeHealth {
    /// Returns whether the state needs the operator's attention.
    pub const fn is_abnormal(self) -> bool {
        matches!(self, Self::Degraded | Self::Stalled | Self::Failed)
    }
}

/// The kind of disk that holds a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum Medium {
    /// The kernel does not report it, or the storaged is of release 0.3 or earlier.
    #[default]
    Unknown,
    SolidState,
    Rotating,
}

/// A store as its storaged sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct StoreReport {
    pub store: StoreId,
    pub health: StoreHealth,
    pub used_bytes: u64,
    pub size_bytes: u64,
    /// A message for the operator. It may be empty.
    pub note: String,
    pub scrub: ScrubReport,
    /// The percentage of metadata pages in use. Each slice uses some, however little is written to it.
    pub metadata_percent: u8,
    /// Instant restores whose backup the storaged cannot fetch.
    pub not_restored: Vec<NotRestored>,
    /// The largest slices by usage, as last counted.
    pub held: Vec<HeldSlice>,
    /// The path of its device or file. Empty if its storaged is of release 0.2 or earlier.
    pub path: String,
    /// The serial number of its disk; empty if there is none.
    pub serial: String,
    /// The number of its slices that metad has no record of. They are never deleted automatically.
    pub unknown_slices: u32,
    /// The volumes of the first few of those slices.
    pub unknown_volumes: BTreeSet<VolumeId>,
    pub s3_slices: Vec<S3SliceReport>,
    /// The names of the bucket files on its server. S3 replicas are preferably placed where their bucket's file is.
    pub buckets: BTreeSet<String>,
    /// The first few slices that are being flattened.
    pub flattens: Vec<FlattenReport>,
    /// The slices that no client has reconciled since the store crashed. A long list is truncated.
    #[serde(skip)]
    pub unchecked_slices: BTreeSet<Nsid>,
    /// Whether it has the format in which checksums survive a crash.
    pub checksum_journal: bool,
    /// Whether it can allocate. Read it with [`Self::free_space`].
    pub space: FreeSpace,
    /// The space that its slices have reserved and not allocated yet.
    pub reserved_free_bytes: u64,
    /// The reserved bytes of each slice that has any.
    #[serde(skip)]
    pub reservations: Vec<HeldSlice>,
    /// The slices in which a read or the scrub has found blocks that are not repaired yet.
    #[serde(skip)]
    pub corrupt_slices: Vec<CorruptSlice>,
    /// `None` until the store has passed the checks for a reverted disk, and if metad was never restored and knows all
    /// its slices.
    #[serde(skip)]
    #[wire(flag = has_inventory)]
    pub inventory: Option<InventoryPage>,
    /// The slices that were opened or stamped last.
    #[serde(skip)]
    pub counters: Vec<SliceCounters>,
    pub medium: Medium,
}

/// The space that one slice uses or reserves on its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct HeldSlice {
    pub nsid: Nsid,
    pub bytes: u64,
}

/// The reason why a store cannot fetch the backup of an instant restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct NotRestored {
    pub volume: VolumeId,
    pub since_unix_ms: u64,
    /// A message for the operator: the problem, a semicolon, and the remedy.
    #[serde(rename = "why")]
    #[wire(name = why)]
    pub reason: String,
}

/// The progress of a store's scrub since its storaged opened the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct ScrubReport {
    /// The bytes read in the current pass.
    pub pass_bytes: u64,
    /// When the last pass ended, or 0 if none has.
    pub passed_unix_ms: u64,
    /// The number of unreadable or corrupt blocks that were found, whether healed or not.
    pub bad_blocks: u64,
    /// The store has gained the checksum journal, but no pass has shown yet that all its blocks have checksums.
    pub initial: bool,
    /// The store has not yet read the corrupt and lost blocks that it had recorded, so its counts may be too low.
    #[serde(skip)]
    pub rechecking: bool,
}

/// The state of a volume as its holder reports it. The holder is a clientd, or a storaged that runs an offline
/// resilver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeReport {
    pub volume: VolumeId,
    pub health: VolumeHealth,
    /// The path of its device, or empty while there is none.
    pub device: String,
    /// A message for the operator. It may be empty.
    pub note: String,
    /// The in-sync stores that have refused a write for lack of space, and have not had space since.
    pub full_stores: BTreeSet<ReplicaId>,
    /// `None` if the volume was idle, or if its clientd is of release 0.3 or earlier.
    #[wire(flag = has_rates)]
    pub rates: Option<VolumeRates>,
    /// The host has a device, or prepares one, without an epoch.
    pub standby: bool,
    /// The clients of its NBD export.
    pub clients: Vec<ExportClient>,
}

/// A process that uses an NBD export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct ExportClient {
    /// 0 if the process is not known.
    pub pid: u32,
    /// The name of its command, or its address.
    pub name: String,
    /// The size of the export when it connected, or 0 if that is not known.
    pub size_bytes: u64,
    /// False if the process is running, but has not reconnected since clientd restarted.
    pub connected: bool,
}

impl ExportClient {
    /// The maximum number of clients in the report about one volume.
    pub const REPORTED_MAX: usize = 16;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum ResilverOutcome {
    /// The resilver has not ended yet.
    #[default]
    Running,
    Complete,
    /// The resilver was aborted, and will start again.
    Failed,
}

/// The progress of a resilver, as the daemon that runs it reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct ResilverReport {
    pub volume: VolumeId,
    /// The target store.
    pub store: ReplicaId,
    /// The start time, in milliseconds since 1970. Together with the volume and the store, it identifies the resilver.
    pub started_unix_ms: u64,
    pub done_bytes: u64,
    /// The number of bytes to examine.
    pub total_bytes: u64,
    pub bytes_per_s: u64,
    pub outcome: ResilverOutcome,
    /// The end time, or 0 while the resilver is running.
    pub ended_unix_ms: u64,
    /// The generation that is being copied, which is a snapshot or the head. 0 means that it was not reported.
    pub generation: Generation,
}

/// The contents of a daemon's report. They are complete, and replace the previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportContents {
    pub stores: Vec<StoreReport>,
    /// The volumes that a clientd has attached, or that a storaged is resilvering.
    pub volumes: Vec<VolumeReport>,
    /// Running and recently ended resilvers.
    pub resilvers: Vec<ResilverReport>,
    pub data_path: DataPathReport,
    /// The slow stores of the volumes that a clientd has attached.
    pub slow_replicas: Vec<SlowReplica>,
    pub capacity: HostCapacity,
}

/// A report or a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct Report {
    pub from: Reporter,
    pub run: Uuid,
    /// The client ID with which the daemon sends commands. Older releases do not report it.
    pub client: Option<ClientId>,
    /// Version of the contents within the run.
    #[wire(name = turn)]
    pub version: u64,
    /// `Normal` for a heartbeat, which confirms that the contents of this version are still current.
    #[wire(flag = contents, flat(stores, volumes, resilvers, data_path, slow_replicas, capacity))]
    pub contents: Option<ReportContents>,
    /// The [boot ID](machine::boot_id) of the daemon's machine. Releases up to 0.3 report nil.
    pub boot_id: Uuid,
    /// The daemon's wall clock. Releases up to 0.4 report 0.
    pub unix_ms: u64,
    pub history: SeenHistory,
}

/// What a storaged remembers of metad, also across its restarts. Hosts and releases up to 0.4 report zeroes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct SeenHistory {
    /// The highest index of a desired state that it has received (rule T25).
    pub list_index: u64,
    /// The highest level that the cluster has had (rule T26).
    pub level: Level,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct ClusterView {
    pub uuid: Uuid,
    /// The cluster's display name.
    pub name: String,
    /// Increases with each restore or recovery of metad.
    pub lineage: u16,
    /// Determines how records are encoded and how commands behave.
    #[wire(name = schema)]
    pub level: Level,
    /// The answering leader.
    pub leader: MemberAddress,
    /// Log index of its last applied entry.
    pub applied_index: u64,
    pub members: Vec<MemberAddress>,
    /// The cluster's space limits.
    #[wire(flat(
        overcommit_percent,
        high_water_percent,
        keep_deleted_s,
        replace_after_s,
        even_out
    ))]
    pub space: SpaceLimits,
    /// When metad was last restored; 0 if it never was, or if the time is not known.
    pub restored_unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct ServerView {
    pub id: ServerId,
    /// The server's own identity.
    pub uuid: Uuid,
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    pub labels: BTreeMap<String, String>,
    /// Its admin state.
    #[serde(rename = "standing")]
    #[wire(name = standing)]
    pub admin_state: AdminState,
    pub liveness: Liveness,
    pub stores: u32,
    /// When its maintenance mode expires, in milliseconds since 1970. 0 means that it is not in maintenance mode.
    #[serde(rename = "paused_until_unix_ms")]
    #[wire(name = paused_until_unix_ms)]
    pub maintenance_until_unix_ms: u64,
    /// The [boot ID](machine::boot_id) in its last report to this leader, or nil.
    #[serde(skip)]
    pub boot_id: Uuid,
    /// The index of its newest desired state.
    #[serde(skip)]
    pub list_index: u64,
    /// Its last report was gathered after it had received the desired state with this index. 0 if that is not known.
    #[serde(skip)]
    pub reported_list_index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct StoreView {
    pub id: StoreId,
    /// From its superblock.
    pub uuid: Uuid,
    pub server: ServerId,
    pub server_name: String,
    pub size_bytes: u64,
    #[serde(rename = "promised_bytes")]
    #[wire(name = promised_bytes)]
    pub provisioned_bytes: u64,
    pub slices: u32,
    /// The liveness of its server.
    pub liveness: Liveness,
    /// Its storaged's last report to this leader.
    #[wire(flag = reported)]
    pub report: Option<StoreReport>,
    /// The last open ID that the store reported, for its storaged to check. Zero means none yet. `Normal` means that
    /// metad does not record open IDs, because the cluster's upgrade is not finished.
    #[serde(skip)]
    #[wire(name = life, flag = keeps_lives)]
    pub open_id: Option<OpenId>,
    /// The store's own admin state. That of its server also applies.
    #[serde(rename = "standing")]
    #[wire(name = standing)]
    pub admin_state: AdminState,
    /// The store's address. An older metad sends `Normal`, which means the server's address.
    pub address: Option<SocketAddr>,
    /// For an offline store, the seconds until its replicas are replaced. 0 means that the replacement has begun.
    #[wire(flag = is_replaced)]
    pub replaced_in_s: Option<u64>,
    #[wire(flag = is_slow)]
    pub slow: Option<SlowStoreView>,
    /// The few volumes that take the most space on it, the largest first.
    pub largest: Vec<VolumeOnStore>,
    /// The number of volumes that may still adopt leftover slices on it.
    pub pending_adoptions: u32,
    pub pool: Pool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct HostView {
    pub id: HostId,
    /// The host's own identity.
    pub uuid: Uuid,
    pub name: String,
    pub host_nqn: String,
    pub liveness: Liveness,
    pub volumes: u32,
    /// A standard NVMe host, without clientd; its liveness is never known.
    pub standard: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct SliceView {
    pub nsid: Nsid,
    /// The store, by the alias that the volume uses for it.
    pub store: ReplicaId,
    pub server: ServerId,
    pub server_name: String,
    pub address: SocketAddr,
    /// The replica slot: the position in the stride set, plus a multiple of the stride.
    pub position: u16,
    /// Its storaged has confirmed that the slice exists.
    pub confirmed: bool,
    /// The volume size that the slice covers, in blocks.
    pub size_blocks: u64,
    /// Its store is in the in-sync set.
    pub in_sync: bool,
    pub leaving: bool,
    /// It is a replacement or an additional replica that is not in sync yet. This does not mean that a replica was
    /// lost.
    pub joining: bool,
    /// The replica set of its slot.
    pub layer: ReplicaSet,
    /// The liveness of its server. A faulted store is offline.
    pub liveness: Liveness,
    /// Its store [is full](StoreReport::is_full), and the slice has no reserved space left.
    pub full: bool,
    /// It still lacks data of an instant restore, and its storaged cannot fetch that from the bucket.
    pub restore_blocked: bool,
    /// For a [divergent](control_state::Volume::divergent) replica, why it is not recreated yet, and the remedy. Its
    /// address is then unreachable. Empty for any other replica.
    pub recreation_obstacle: String,
    /// Set if its store was reverted, until the replica is discarded or the operator has accepted its old data.
    #[wire(flag = has_hold)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<control_state::SliceHold>,
    /// See [`CorruptSlice`].
    pub corrupt_blocks: u32,
    pub lost_blocks: u32,
    pub has_needed_blocks: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeView {
    pub id: VolumeId,
    pub name: String,
    pub map: VolumeMap,
    /// The ID of its stride set.
    pub set: u32,
    /// IO is held while a shard has fewer in-sync replicas than this.
    pub min_in_sync: u8,
    /// Open to standard NVMe hosts.
    pub open_access: bool,
    /// During a growth, the size in blocks that the volume gets when every slice has grown. Otherwise 0.
    pub growing_to: u64,
    pub phase: Phase,
    /// The name of the host that should attach it, or empty.
    pub desired_on: String,
    /// The name of the host that has attached it, or empty.
    pub held_by: String,
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub slices: Vec<SliceView>,
    /// The last report to this leader from the volume's clientd, or from the storaged that resilvers it.
    #[wire(flag = reported)]
    pub report: Option<VolumeReport>,
    /// The liveness of the daemon that should send that report.
    pub holder_liveness: Liveness,
    /// The name of the server that is assigned its offline resilver, or empty.
    #[serde(rename = "maintained_by")]
    #[wire(name = maintained_by)]
    pub resilver_server: String,
    pub head: Generation,
    pub snapshots: u32,
    /// The name of the pending snapshot, or empty.
    pub pending_snapshot: String,
    /// The other volumes of a group snapshot that the pending snapshot waits for, separated by commas.
    pub pending_for: String,
    /// The name of the snapshot that it is being rolled back to, or empty.
    pub rolls_back_to: String,
    /// For a view, the snapshot (`VOLUME@NAME`) that it shows and whose slices are listed. Otherwise empty.
    pub shows: String,
    /// For a clone, the snapshot (`VOLUME@NAME`) that it started from. Otherwise empty.
    pub clone_of: String,
    pub labels: BTreeMap<String, String>,
    /// Set while the volume is in the trash.
    #[wire(flat(since_unix_ms = deleted_unix_ms, until_unix_ms = kept_until_unix_ms))]
    pub trash: Option<Trash>,
    /// It was deleted, and is kept for its snapshots.
    pub retired: bool,
    pub content: Content,
    /// The name of the host on which an orchestrator such as the CSI driver wants it, or empty.
    pub published_on: String,
    /// For a clone, the parent's volume and generation.
    #[wire(flat(generation = begins_with_generation, volume = begins_with))]
    pub begins_with: Option<Origin>,
    /// Its failure domain: `store`, `server` or `label:KEY`.
    pub domain: String,
    /// During an instant restore, the backup that is still needed. Otherwise empty.
    pub restores_from: String,
    /// Its schedule and latest backup in each bucket.
    pub backups: Vec<BackupView>,
    /// Set while the volume is unverified after a restore or recovery of metad.
    #[wire(name = doubt, flag = is_doubtful)]
    #[serde(rename = "doubt")]
    pub unverified: Option<VerificationBlockers>,
    /// The front end requested for the current attachment.
    pub via: Via,
    pub sector_size: SectorSize,
    /// The progress of each schedule that covers it.
    pub runs: Vec<RunRecord>,
    /// The last in-sync replica of some of its data was reverted to an old image, and may lack snapshots.
    pub reverted: bool,
    #[wire(flag = has_s3_replica)]
    pub s3_replica: Option<S3ReplicaView>,
    /// The number of parent volumes in its chain. 0 means that it is not a clone.
    pub clone_depth: u8,
    /// Set while a clone is being flattened.
    #[wire(flag = is_flattening)]
    pub flatten: Option<FlattenView>,
    /// Whether the volume keeps a replica that is much slower than the others, such as a distant one.
    pub keep_slow_replicas: bool,
    /// Whether metad widens the stride when the data needs that.
    pub auto_stride: bool,
    /// How often it was renamed, or restored from the trash.
    pub renames: u32,
    /// The unfinished operation that was found on the stores after metad was restored or rebuilt.
    pub unfinished: Unfinished,
    /// The stores that its host reports as slow, whether they are still in sync or not.
    pub slow_stores: BTreeSet<StoreId>,
    pub guesses: GuessesView,
    pub reservation: Reservation,
    pub durable_checksums: DurableChecksums,
    /// The stores that have not reported their share of the reservation yet.
    pub unreserved_stores: BTreeSet<StoreId>,
    pub pool: Pool,
    /// Its replicas in other pools are moving into `pool`.
    pub changing_pool: bool,
    /// Its stores that are in another pool.
    pub outside_pool: BTreeSet<StoreId>,
    /// The limit on operations per second, or 0 if there is none.
    pub iops_max: u64,
    /// The limit on bytes per second, or 0 if there is none.
    pub bytes_per_s_max: u64,
    /// It is attached as the disk of a virtual machine.
    pub vm: bool,
    /// Set during a live migration. The fields above then describe the host that is not the standby.
    #[wire(flag = is_paired)]
    pub pair: Option<PairView>,
}

/// The two hosts of a live migration, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct PairView {
    pub source: String,
    pub target: String,
    pub standby: String,
    /// The hosts that were asked to detach the volume.
    pub leaving: Vec<String>,
    /// The hosts on which an orchestrator such as the CSI driver wants it.
    pub published_on: Vec<String>,
    /// The standby has asked for a switchover.
    pub requested: bool,
    pub since_unix_ms: u64,
    pub switchovers: u64,
    pub standby_liveness: Liveness,
    #[wire(flag = reported)]
    pub standby_report: Option<VolumeReport>,
}

/// The named schedules of the cluster. Their progress is in [`VolumeView::runs`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct SchedulesView {
    /// The cluster's level.
    pub level: Level,
    /// The leader's wall clock, against which all schedulers decide what is due.
    pub now_unix_ms: u64,
    pub list: Vec<Schedule>,
    /// See [`ClusterView::restored_unix_ms`].
    pub restored_unix_ms: u64,
    /// Whether the leaders are still measuring the hold after that restore. Always false below level 15.
    #[serde(skip)]
    pub holds_after_restore: bool,
    /// Some of the daemons whose clocks differ from the leader's.
    #[serde(skip)]
    pub daemon_clocks: Vec<DaemonClock>,
    /// For how many seconds the leader has missed a scheduler. 0 if one runs, and below level 15.
    #[serde(skip)]
    pub no_scheduler_s: u64,
}

/// The name under which `ubsctl backup run` connects, so that the leader knows that the schedules are run.
pub const SCHEDULER_PROGRAM: &str = "ubsctl-scheduler";
/// The same with `--once`, which a timer starts.
pub const PERIODIC_SCHEDULER_PROGRAM: &str = "ubsctl-scheduler-once";

/// What prevents the verification of a volume. If all fields are empty, it is about to be verified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = volume_doubt)]
pub struct VerificationBlockers {
    /// Stores whose stamps are needed, and that do not answer.
    pub awaited: Vec<StoreId>,
    /// Hosts that may still be using the volume from before the restore.
    pub users: Vec<String>,
    /// Why the record cannot be matched with the inventories of the stores, and the remedy. It may be empty.
    pub adoption: String,
    /// The slices that are recorded as in sync, and that their stores report as missing or incomplete.
    #[serde(skip)]
    pub absent: BTreeSet<Nsid>,
}

/// The schedule and the latest backup of a volume in one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct BackupView {
    /// The name of the bucket's configuration file.
    pub bucket: String,
    /// The interval between automatic backups, in seconds. 0 means that there is no schedule.
    pub every_s: u64,
    /// The number of backups to retain. 0 retains all.
    pub keep: u32,
    /// When the schedule was created, in milliseconds since 1970.
    pub since_unix_ms: u64,
    /// The number of the latest backup, or 0 if there is none.
    #[serde(rename = "last_point")]
    #[wire(name = last_point)]
    pub last_backup: u32,
    /// When the snapshot of the latest backup was taken.
    pub last_unix_ms: u64,
    /// The volume's S3 replica shows that nothing has changed since that backup, so the schedule is on time.
    pub idle: bool,
}

impl BackupView {
    /// Returns when the next backup is due, if there is a schedule.
    pub fn next_unix_ms(&self) -> Option<u64> {
        (self.every_s > 0).then(|| match self.last_unix_ms {
            0 => self.since_unix_ms,
            last => last.saturating_add(self.every_s * 1000),
        })
    }

    /// Returns the time since the latest backup, or since the schedule was created if that is later. The age is
    /// zero while the volume is idle.
    pub fn age_ms(&self, now_unix_ms: u64) -> u64 {
        if self.idle {
            return 0;
        }
        let known = [self.last_unix_ms, self.since_unix_ms].into_iter();
        let last = known.filter(|at| !self.is_ahead(*at, now_unix_ms)).max();
        now_unix_ms.saturating_sub(last.unwrap_or_default())
    }

    /// Returns whether a time is more than one interval in the future. It was then recorded by a wrong clock, and is
    /// ignored.
    const fn is_ahead(&self, at_unix_ms: u64, now_unix_ms: u64) -> bool {
        at_unix_ms > now_unix_ms.saturating_add(self.every_s * 1000)
    }
}

/// The names of the copies of `snapshot mount` and `backup mount` begin with this. The udev rules know it too.
pub const TEMPORARY_COPY_PREFIX: &str = "temporary-mount-";

impl VolumeView {
    pub const fn revision(&self) -> control_state::Revision {
        control_state::Revision {
            epoch: self.epoch,
            head: self.head,
            renames: self.renames,
            attached: !self.held_by.is_empty(),
        }
    }

    pub fn is_temporary_copy(&self) -> bool {
        self.name.starts_with(TEMPORARY_COPY_PREFIX)
    }

    /// Returns the current rates, or `None` if no host has attached the volume or its host is not reporting.
    pub fn rates(&self) -> Option<VolumeRates> {
        let is_current = !self.held_by.is_empty() && self.holder_liveness == Liveness::Online;
        let report = self.report.as_ref().filter(|_| is_current)?;
        Some(report.rates.unwrap_or_default())
    }

    /// Returns the reserved bytes of each full replica.
    pub fn reserved_bytes(&self) -> u64 {
        let size_blocks = self.map.size_blocks.max(self.growing_to);
        self.reservation.bytes(size_blocks * u64::from(BLOCK_BYTES))
    }

    pub const fn has_durable_checksums(&self) -> bool {
        self.durable_checksums.is_enabled(self.map.replicas())
    }

    /// Returns an in-sync slice whose store does not hold the reservation yet. A store that is out of sync may be
    /// offline, so it is not awaited.
    pub fn slice_awaiting_reservation(&self) -> Option<&SliceView> {
        let mut in_sync = self.slices.iter().filter(|s| s.in_sync);
        in_sync.find(|s| self.unreserved_stores.contains(&s.store.real_id()))
    }

    /// Returns whether the volume is deleted, even if it can still be restored. Another volume may then use its name.
    pub fn is_deleted(&self) -> bool {
        self.phase == Phase::Deleting || self.is_restorable()
    }

    /// Returns whether the volume is in the trash or retired, so that it can be restored.
    pub const fn is_restorable(&self) -> bool {
        self.trash.is_some() || self.retired
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct SnapshotView {
    pub volume: VolumeId,
    pub volume_name: String,
    pub name: String,
    pub generation: Generation,
    /// The leader's wall clock when the snapshot was requested, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// The snapshot is not complete yet, so writes that began before it may still be in flight.
    pub pending: bool,
    pub content: Content,
    /// The volume's sector size when the snapshot was taken.
    pub sector_size: SectorSize,
    /// Always [`SnapshotOwner::User`] below level 13.
    pub owner: SnapshotOwner,
    /// The recorded size, or 0 if there is none. See [`Self::blocks`].
    pub size_blocks: u64,
}

impl SnapshotView {
    /// Returns the size of the snapshot. One without a recorded size is as large as its volume.
    pub const fn blocks(&self, volume: &VolumeView) -> u64 {
        match self.size_blocks {
            0 => volume.map.size_blocks,
            recorded => recorded,
        }
    }

    /// Like [`Self::blocks`], in bytes.
    pub fn bytes(&self, volume: &VolumeView) -> u64 {
        self.blocks(volume) * u64::from(BLOCK_BYTES)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct ResilverView {
    pub volume_name: String,
    /// The store and its server.
    pub store_name: String,
    /// The last report of the daemon that runs it.
    pub report: ResilverReport,
}

#[derive(Clone, Debug, PartialEq, Serialize, Wire)]
#[wire(name = plan)]
pub struct PlanView {
    /// The existing stride set that the volume would share, or 0 if it would get a new one.
    pub reused_set: u32,
    pub shape: Shape,
    /// Stores by position.
    pub stores: Vec<StoreId>,
    pub server_names: Vec<String>,
    /// The provisioned size of each slice, in bytes.
    pub slice_bytes: Vec<u64>,
    /// The number of distinct copysets: sets of stores that hold all replicas of some shard.
    pub copysets: u32,
    /// Probability of losing data with 1, 2, 3 lost servers.
    pub loss_probability: Vec<f64>,
    /// The estimated time to resilver the largest slice, in seconds.
    pub resilver_seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
#[wire(name = move_::Stage)]
pub enum MoveStage {
    /// The target store is being resilvered.
    Running,
    /// The move begins within seconds.
    Next,
    /// The move waits for other moves, for example because its stores are busy.
    Waits,
    /// No store can take the replica, or the volume cannot move.
    Stuck,
}

/// A replica that is moving, or should move, to another store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
#[wire(name = move_)]
pub struct MoveView {
    pub volume: VolumeId,
    pub volume_name: String,
    pub from: StoreId,
    /// The source store and its server.
    pub from_name: String,
    /// The target store, if one has been chosen.
    pub to: Option<StoreId>,
    /// The target store and its server, or empty.
    pub to_name: String,
    /// The provisioned size of the replica, in bytes.
    pub bytes: u64,
    pub stage: MoveStage,
    /// What the move is waiting for and the remedy, or empty.
    pub note: String,
    pub copied_bytes: u64,
    /// The number of bytes to copy, or 0 if that is not known.
    pub total_bytes: u64,
    pub bytes_per_s: u64,
}

#[cfg(test)]
mod test;
