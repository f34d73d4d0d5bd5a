//! The interface of metad: its requests and responses, the [`client`] that daemons and `ubsctl` use, and the local
//! socket of a [`host`]. This crate depends on neither openraft nor LMDB.

#[cfg(test)]
#[path = "../../state/src/test/commands.rs"]
mod any_command;
pub mod changes;
pub mod client;
pub mod health;
pub mod host;
pub mod link;
mod question;
mod upgrade;
pub mod wall_clock;
mod wire;

pub use question::{
    Answer, AttachmentDesire, Filter, Listing, PlannedCommand, Question, Resilvers, SliceDesire,
    Versioned,
};
pub use upgrade::{ProgramKind, ProgramView, UpgradeView};

use control_state::{
    ClientId, Content, HostId, Origin, Phase, RunRecord, Schedule, SnapshotOwner, SpaceLimits,
    Standing, Trash,
};
use serde::Serialize;
use shardmap::device::{SectorSize, Via};
use shardmap::layer::Layer;
use shardmap::level::Level;
use shardmap::map::{Shape, VolumeMap};
use shardmap::units::{Epoch, Generation, Life, MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberAddress {
    /// Its id, from 1.
    pub id: u64,
    /// `host:port` of its RPC listener.
    pub address: String,
}

/// How far a member is in joining a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = member_facts::Stage)]
pub enum Stage {
    /// Its data directory is empty.
    #[default]
    Blank,
    /// It belongs to a cluster and has neither voted nor logged.
    Fresh,
    /// It takes part.
    Running,
}

/// What may be wrong with what a member has on its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
#[wire(name = member_facts::Doubt)]
pub enum Doubt {
    #[default]
    None,
    /// Its data directory was an older copy, and was put aside.
    SetBack,
    /// It has committed entries that the leader does not have.
    Parted,
}

/// What a member says of itself to other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberFacts {
    pub id: u64,
    pub stage: Stage,
    /// The cluster it belongs to; nil if blank.
    pub cluster: Uuid,
    /// How often it has begun anew with an empty directory.
    pub life: u16,
    /// Which history of the cluster it has; 0: its release knows nothing of lives.
    pub lineage: u16,
    /// Another number whenever its program starts: who answers with the same one at two addresses is one.
    #[serde(skip)]
    pub start: u64,
    /// Of the last entry of its log.
    #[serde(skip)]
    pub last_index: u64,
    #[serde(skip)]
    pub doubt: Doubt,
}

/// What a member knows of the cluster, without asking anybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberStatus {
    /// Id, stage, cluster.
    #[wire(flat(id, stage, cluster, life, lineage, start, last_index, doubt))]
    pub facts: MemberFacts,
    /// "leader", "follower", "candidate", "learner", or "waiting".
    pub role: String,
    pub term: u64,
    /// The leader it knows, 0: none.
    pub leader: u64,
    /// Log index of the last applied entry.
    pub applied_index: u64,
    /// Log index of the last entry known to be committed.
    pub committed_index: u64,
    pub members: Vec<MemberAddress>,
    /// Those that vote.
    pub voters: Vec<u64>,
    pub version: String,
    /// What it waits for; empty: nothing.
    pub note: String,
    /// How full the map of its log is.
    pub log_fill_percent: u8,
    /// The newest level that its program knows.
    #[wire(by = wire::knows)]
    pub knows: Level,
}

/// A member of metad as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct MemberView {
    pub id: u64,
    /// Where it is, or should be.
    pub address: String,
    /// How often it has begun anew with an empty directory.
    pub life: u16,
    /// "leader", "follower", "learner", or "waiting".
    pub role: String,
    /// What is wrong with it, or is to come; empty: nothing.
    pub note: String,
}

/// Whether a daemon was heard of lately. Unknown to a new leader until the daemon reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Wire)]
pub enum Liveness {
    /// This leader has not heard of it.
    #[default]
    Unknown,
    Online,
    /// A report is overdue, or its connection broke.
    Suspect,
    /// Nothing for long.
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
    /// Its medium failed.
    Faulted,
}

/// How a volume is, as seen by the clientd that has it.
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
    /// Whether somebody should look at it.
    pub const fn is_abnormal(self) -> bool {
        matches!(self, Self::Degraded | Self::Stalled | Self::Failed)
    }
}

/// A store as its storaged sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct StoreReport {
    pub store: StoreId,
    pub health: StoreHealth,
    pub used_bytes: u64,
    pub size_bytes: u64,
    /// A sentence for people; may be empty.
    pub note: String,
    pub scrub: ScrubReport,
    /// Of its metadata pages that are in use: each slice takes some, however little is written to it.
    pub metadata_percent: u8,
    /// Volumes that are restored at once, and whose backup does not come.
    pub not_restored: Vec<NotRestored>,
    /// The slices that hold most, as they were counted last.
    pub held: Vec<HeldSlice>,
    /// The path of its device or file. Empty if its storaged is of release 0.2 or earlier.
    pub path: String,
    /// The serial number of its disk; empty if there is none.
    pub serial: String,
    /// The number of its slices that metad has no record of. They are never deleted automatically.
    pub unknown_slices: u32,
    /// The volumes of the first few of those slices.
    pub unknown_volumes: BTreeSet<VolumeId>,
}

/// How much of a store's data is a slice's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct HeldSlice {
    pub nsid: Nsid,
    pub bytes: u64,
}

/// What keeps a store from being brought a volume's backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct NotRestored {
    pub volume: VolumeId,
    pub since_unix_ms: u64,
    /// For people: what, and after a semicolon what helps.
    pub why: String,
}

/// What the scrub of a store has done since its storaged opened it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct ScrubReport {
    /// Bytes read in the pass that is under way.
    pub pass_bytes: u64,
    /// When the last pass ended; 0: none has.
    pub passed_unix_ms: u64,
    /// Blocks that could not be read or were not what was written, healed or not.
    pub bad_blocks: u64,
}

impl StoreReport {
    /// Whether writes that need space fail, or are about to. A store refuses a write shortly before its last byte is used.
    pub fn is_full(&self) -> bool {
        const LARGEST_WRITE_BYTES: u64 = 1 << 20;
        let free_bytes = self.size_bytes.saturating_sub(self.used_bytes);
        self.size_bytes > 0 && (free_bytes <= LARGEST_WRITE_BYTES || self.used_percent() >= 99)
    }

    /// How much of its room for data is in use, rounded down.
    pub fn data_percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.size_bytes.max(1)
    }

    /// How full it is: what is used up first counts.
    pub fn used_percent(&self) -> u64 {
        self.data_percent().max(self.metadata_percent.into())
    }
}

/// A volume as who has it sees it: a clientd, or a storaged that brings it up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeReport {
    pub volume: VolumeId,
    pub health: VolumeHealth,
    /// Path of its device; empty while there is none.
    pub device: String,
    /// A sentence for people; may be empty.
    pub note: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum ResilverOutcome {
    /// Not yet.
    #[default]
    Running,
    Complete,
    /// Given up; it will start again.
    Failed,
}

/// A resilver as who does it sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct ResilverReport {
    pub volume: VolumeId,
    /// Towards which store.
    pub store: StoreId,
    /// Wall clock at its start, milliseconds since 1970; with volume and store its identity.
    pub started_unix_ms: u64,
    pub done_bytes: u64,
    /// Bytes it had to look at.
    pub total_bytes: u64,
    pub bytes_per_s: u64,
    pub outcome: ResilverOutcome,
    /// Wall clock at its end, 0 while running.
    pub ended_unix_ms: u64,
    /// What the store is being given, a snapshot or the head; 0: it is not said.
    pub generation: Generation,
}

/// What a daemon reports: everything it knows, replacing what it reported before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportContents {
    pub stores: Vec<StoreReport>,
    /// Its volumes (clientd), or those it brings up to date (storaged).
    pub volumes: Vec<VolumeReport>,
    /// Running and lately ended resilvers.
    pub resilvers: Vec<ResilverReport>,
}

/// A report or a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct Report {
    pub from: Reporter,
    pub run: Uuid,
    /// As which the daemon sends commands; `None`: an older one does not say.
    pub client: Option<ClientId>,
    /// Version of the contents within the run.
    pub turn: u64,
    /// `None`: a heartbeat, the contents of `turn` stand.
    #[wire(flag = contents, flat(stores, volumes, resilvers))]
    pub contents: Option<ReportContents>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct ClusterView {
    pub uuid: Uuid,
    /// For people.
    pub name: String,
    /// Which history.
    pub lineage: u16,
    /// How everything is written, and what commands do.
    #[wire(name = schema)]
    pub level: Level,
    /// The answering leader.
    pub leader: MemberAddress,
    /// Log index of its last applied entry.
    pub applied_index: u64,
    pub members: Vec<MemberAddress>,
    /// How far stores may be filled.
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
    /// Its own identity.
    pub uuid: Uuid,
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    pub labels: BTreeMap<String, String>,
    /// What the operator wants of it.
    pub standing: Standing,
    pub liveness: Liveness,
    pub stores: u32,
    /// Until when somebody works on it, milliseconds since 1970; 0: nobody does.
    pub paused_until_unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct StoreView {
    pub id: StoreId,
    /// From its superblock.
    pub uuid: Uuid,
    pub server: ServerId,
    pub server_name: String,
    pub size_bytes: u64,
    pub promised_bytes: u64,
    pub slices: u32,
    /// Of its server.
    pub liveness: Liveness,
    /// What its storaged said last, to this leader.
    #[wire(flag = reported)]
    pub report: Option<StoreReport>,
    /// The last life that it has told, for its storaged; zero: none yet; `None`: metad keeps none, as the cluster's
    /// upgrade is not finished.
    #[serde(skip)]
    #[wire(flag = keeps_lives)]
    pub life: Option<Life>,
    /// What the operator wants of it, beside what he wants of its server.
    pub standing: Standing,
    /// Where it is reached; `None`: at its server's address, as metads say that know no other.
    pub address: Option<SocketAddr>,
    /// It is away: in so many seconds other stores take its place; 0: they do.
    #[wire(flag = is_replaced)]
    pub replaced_in_s: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct HostView {
    pub id: HostId,
    /// Its own identity.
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
    /// Its store, as the volume calls it.
    pub store: StoreId,
    pub server: ServerId,
    pub server_name: String,
    pub address: SocketAddr,
    /// Its seat: the position in the stride set, or a multiple of the stride more.
    pub position: u16,
    /// Its storaged said that it is there.
    pub confirmed: bool,
    /// Blocks of the volume that it reaches to.
    pub size_blocks: u64,
    /// Its store is in the in-sync set.
    pub in_sync: bool,
    pub leaving: bool,
    /// It is to take the place of another one, or to be one more, and is not in sync yet: no copy is missing.
    pub joining: bool,
    /// Of its seat.
    pub layer: Layer,
    /// Of the server.
    pub liveness: Liveness,
    /// See [`StoreReport::is_full`].
    pub full: bool,
    /// It still lacks data of an instant restore, and its storaged cannot fetch that from the bucket.
    pub restore_blocked: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeView {
    pub id: VolumeId,
    pub name: String,
    pub map: VolumeMap,
    /// Stride set.
    pub set: u32,
    /// Replicas below which IO is held.
    pub min_in_sync: u8,
    /// Open to standard NVMe hosts.
    pub open_access: bool,
    /// Blocks that it will have when every slice has them; 0: it does not grow.
    pub growing_to: u64,
    pub phase: Phase,
    /// Host that should have it; empty: nobody.
    pub desired_on: String,
    /// Host that has it; empty: nobody.
    pub held_by: String,
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub slices: Vec<SliceView>,
    /// What the clientd that has it, or the storaged that brings it up to date, said last, to this
    /// leader.
    #[wire(flag = reported)]
    pub report: Option<VolumeReport>,
    /// Liveness of who would report.
    pub holder_liveness: Liveness,
    /// Server whose storaged should bring it up to date while nobody has it; empty: none.
    pub maintained_by: String,
    pub head: Generation,
    pub snapshots: u32,
    /// The snapshot that is not complete yet; empty: none.
    pub pending_snapshot: String,
    /// Other volumes that it is to be of one moment with and that are not as far, comma-separated.
    pub pending_for: String,
    /// Name of the snapshot that it is being rolled back to; empty: it is not.
    pub rolls_back_to: String,
    /// It is a view of this snapshot (`VOLUME@NAME`), whose slices these are; empty: it is none.
    pub shows: String,
    /// It is a clone of this snapshot (`VOLUME@NAME`); empty: it is none.
    pub clone_of: String,
    pub labels: BTreeMap<String, String>,
    /// It was deleted, and can still be had back.
    #[wire(flat(since_unix_ms = deleted_unix_ms, until_unix_ms = kept_until_unix_ms))]
    pub trash: Option<Trash>,
    /// It was deleted, and is kept for its snapshots.
    pub retired: bool,
    pub content: Content,
    /// Host where whoever deals out volumes wants it; empty: nowhere.
    pub published_on: String,
    /// The snapshot that it is a clone of.
    #[wire(flat(generation = begins_with_generation, volume = begins_with))]
    pub begins_with: Option<Origin>,
    /// What differs between its stores: `store`, `server` or `label:KEY`.
    pub domain: String,
    /// The backup that it is restored from, while that is needed; empty: it is not.
    pub restores_from: String,
    /// Its backups.
    pub backups: Vec<BackupView>,
    /// Nobody has verified its replicas since metad was restored or recovered.
    #[wire(flag = is_doubtful)]
    pub doubt: Option<VolumeDoubt>,
    /// The front end requested for the current attachment.
    pub via: Via,
    pub sector_size: SectorSize,
    /// The progress of each schedule that covers it.
    pub runs: Vec<RunRecord>,
    /// The last in-sync replica of some of its data was reverted to an old image, and may lack snapshots.
    pub reverted: bool,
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
}

/// What keeps the replicas of a volume from being verified; nothing: it is about to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct VolumeDoubt {
    /// Stores that should know and do not answer.
    pub awaited: Vec<StoreId>,
    /// Hosts that may have it in use since before.
    pub users: Vec<String>,
}

/// Backups of a volume to one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct BackupView {
    /// Name of the bucket's file.
    pub bucket: String,
    /// Seconds from one to the next; 0: none are made by themselves.
    pub every_s: u64,
    /// Points that stay; 0: all.
    pub keep: u32,
    /// When they were scheduled, milliseconds since 1970.
    pub since_unix_ms: u64,
    /// Number of the last point; 0: there is none.
    pub last_point: u32,
    /// When what it shows was.
    pub last_unix_ms: u64,
}

impl BackupView {
    /// When the next one is due, if they are made by themselves.
    pub fn next_unix_ms(&self) -> Option<u64> {
        (self.every_s > 0).then(|| match self.last_unix_ms {
            0 => self.since_unix_ms,
            last => last.saturating_add(self.every_s * 1000),
        })
    }

    /// Since the last one, or since they were scheduled.
    pub fn age_ms(&self, now_unix_ms: u64) -> u64 {
        let known = [self.last_unix_ms, self.since_unix_ms].into_iter();
        let last = known.filter(|at| !self.is_ahead(*at, now_unix_ms)).max();
        now_unix_ms.saturating_sub(last.unwrap_or_default())
    }

    /// Whether that was noted while the clock of metad was ahead: it says nothing.
    const fn is_ahead(&self, at_unix_ms: u64, now_unix_ms: u64) -> bool {
        at_unix_ms > now_unix_ms.saturating_add(self.every_s * 1000)
    }
}

impl VolumeView {
    /// Deleted, whether it can still be had back or not: others may have its name.
    pub fn is_deleted(&self) -> bool {
        self.phase == Phase::Deleting || self.is_put_away()
    }

    /// Deleted, and can be had back.
    pub const fn is_put_away(&self) -> bool {
        self.trash.is_some() || self.retired
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct SnapshotView {
    pub volume: VolumeId,
    pub volume_name: String,
    pub name: String,
    pub generation: Generation,
    /// The leader's wall clock when it was asked for, milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Writes from before it may still be under way.
    pub pending: bool,
    pub content: Content,
    /// The volume's sector size when the snapshot was taken.
    pub sector_size: SectorSize,
    /// Always [`SnapshotOwner::User`] below level 13.
    pub owner: SnapshotOwner,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct ResilverView {
    pub volume_name: String,
    /// The store and its server.
    pub store_name: String,
    /// What its clientd said.
    pub report: ResilverReport,
}

#[derive(Clone, Debug, PartialEq, Serialize, Wire)]
#[wire(name = plan)]
pub struct PlanView {
    /// The set of the catalogue it would share, 0: a new one.
    pub reused_set: u32,
    pub shape: Shape,
    /// Stores by position.
    pub stores: Vec<StoreId>,
    pub server_names: Vec<String>,
    /// Bytes each slice can grow to.
    pub slice_bytes: Vec<u64>,
    /// Groups of stores that hold all replicas of some shard.
    pub copysets: u32,
    /// Probability of losing data with 1, 2, 3 lost servers.
    pub loss_probability: Vec<f64>,
    /// Seconds to refill the largest slice.
    pub resilver_seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Wire)]
#[wire(name = move_::Stage)]
pub enum MoveStage {
    /// The new store is being brought up to date.
    Running,
    /// It begins within seconds.
    Next,
    /// The stores that it concerns are busy with others.
    Waits,
    /// There is no place for it.
    Stuck,
}

/// A part of a volume that moves, or is to move, to another store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
#[wire(name = move_)]
pub struct MoveView {
    pub volume: VolumeId,
    pub volume_name: String,
    pub from: StoreId,
    /// With its server.
    pub from_name: String,
    /// The store that it goes to, if there is one yet.
    pub to: Option<StoreId>,
    /// With its server; empty: none.
    pub to_name: String,
    /// That the part can grow to.
    pub bytes: u64,
    pub stage: MoveStage,
    /// What keeps it, and what helps; empty: nothing.
    pub note: String,
    pub copied_bytes: u64,
    /// To be copied, as far as that is known; 0: it is not.
    pub total_bytes: u64,
    pub bytes_per_s: u64,
}

#[cfg(test)]
mod test;
