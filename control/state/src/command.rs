//! What may be asked of the state machine, and what it answers.

use super::model::{Content, Domain, HostId, Origin, Rollback, SpaceLimits, Standing};
use super::refusal::Refusal;
use super::schedule::{RunOutcome, Schedule, SnapshotOwner};
use super::wire;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::{SnapshotNews, SnapshotStep};
use shardmap::grant::Found;
pub use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::level::{self, Level, Since};
use shardmap::map::{Layout, Place};
use shardmap::units::{Epoch, Generation, Life, MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

/// One run of a client program; it numbers its commands from 1.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Wire,
)]
pub struct ClientId(pub Uuid);

/// A command as it stands in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The level it was proposed and is written at.
    pub level: Level,
    pub client: ClientId,
    /// The client's number of this command; a repeat is answered as the first time.
    pub sequence: u64,
    /// Wall clock of the leader when it proposed, milliseconds since 1970; for event lists only.
    pub at_unix_ms: u64,
    pub command: Command,
}

/// What is to change of [`SpaceLimits`]; `None`: as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSpaceLimits {
    /// Thin promises, in percent of a store's size.
    pub overcommit_percent: Option<u32>,
    /// In use, in percent, from which on a store is given nothing new.
    pub high_water_percent: Option<u32>,
    /// How long deleted volumes are kept, in seconds.
    #[serde(with = "Since::<12>")]
    pub keep_deleted_s: Option<u64>,
    /// How long a store may be away until others take its place, in seconds.
    #[serde(with = "Since::<12>")]
    pub replace_after_s: Option<u64>,
    /// Let volumes move until stores are filled evenly.
    #[serde(with = "Since::<12>")]
    pub even_out: Option<bool>,
}

/// A storage server as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewServer {
    /// Cluster its data directory belongs to; `None` before it has joined one.
    pub cluster: Option<Uuid>,
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// Failure-domain and other labels.
    pub labels: BTreeMap<String, String>,
}

/// A store as its superblock describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewStore {
    pub cluster: Uuid,
    pub server: ServerId,
    pub uuid: Uuid,
    /// Usable size in bytes.
    pub size_bytes: u64,
    /// Where it is reached, if not at its server's address.
    #[serde(with = "Since::<12>")]
    pub address: Option<SocketAddr>,
}

/// A client host: a clientd as it describes itself, or a standard NVMe host as the operator does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewHost {
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub host_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewVolume {
    /// Its identity, chosen by who asks.
    pub id: VolumeId,
    /// Unique name.
    pub name: String,
    /// Size in bytes, a multiple of 4096.
    pub size_bytes: u64,
    pub replicas: u8,
    /// Shard size in bytes, a power of two.
    pub shard_bytes: u64,
    pub layout: Layout,
    /// Stores in its set; `None`: as many domains as there are, up to twice the replicas.
    pub stride: Option<u16>,
    /// In-sync replicas of a shard below which IO is held, 1 ..= replicas.
    pub min_in_sync: u8,
    /// What must differ between its stores.
    pub domain: Domain,
    /// A single slice that standard NVMe hosts may use without a session.
    pub open_access: bool,
    /// Stores that take nothing new now (suspect, too full); filled in by the leader.
    pub avoid: BTreeSet<StoreId>,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
}

impl NewVolume {
    /// With three replicas on different servers.
    pub fn new(id: VolumeId, name: impl Into<String>, size_bytes: u64) -> Self {
        Self {
            id,
            name: name.into(),
            size_bytes,
            replicas: 3,
            shard_bytes: 64 << 20,
            layout: Layout::Ring,
            stride: None,
            min_in_sync: 1,
            domain: Domain::Server,
            open_access: false,
            avoid: BTreeSet::new(),
            sector_size: SectorSize::default(),
        }
    }
}

/// What may be asked. New variants go to the end: the log holds them by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(also(DeleteVolumeWithSnapshots = wire::delete_volume::get_with_snapshots))]
pub enum Command {
    /// Give the cluster its identity. Repeating it with the same uuid is harmless.
    InitCluster {
        uuid: Uuid,
        name: String,
    },
    RegisterServer(NewServer),
    RegisterStore(NewStore),
    RegisterHost(NewHost),
    CreateVolume(NewVolume),
    /// Remove a volume that nobody has attached.
    #[wire(by = wire::delete_volume)]
    DeleteVolume {
        volume: VolumeId,
        /// Its snapshots go with it; otherwise a volume that has some is kept.
        with_snapshots: bool,
    },
    /// Ask a host to attach a volume.
    SetDesiredAttachment {
        volume: VolumeId,
        host: HostId,
    },
    /// Ask the host that has it to detach.
    ClearDesiredAttachment {
        volume: VolumeId,
    },
    /// A clientd takes the volume: mints an epoch that fences every earlier holder.
    Attach {
        volume: VolumeId,
        host: HostId,
    },
    /// A clientd has stopped using the volume.
    Detach {
        volume: VolumeId,
        /// The epoch it held.
        epoch: Epoch,
    },
    /// Take the volume from a holder that does not answer. Its unflushed writes may be lost.
    ForceDetach {
        volume: VolumeId,
    },
    SetIsr {
        volume: VolumeId,
        /// The epoch of the asker.
        epoch: Epoch,
        /// The membership it knows.
        seq: MembershipSeq,
        /// The in-sync set it wants.
        new_isr: BTreeSet<StoreId>,
    },
    /// A storaged made the slice, or grew it.
    ConfirmSlice {
        store: StoreId,
        nsid: Nsid,
        /// Blocks of the volume that it reaches to.
        size_blocks: u64,
    },
    /// A slice that had been confirmed is blank, or incomplete: its storaged had to make it anew.
    ReportBlankSlice {
        store: StoreId,
        nsid: Nsid,
    },
    ConfirmSliceGone {
        store: StoreId,
        nsid: Nsid,
    },
    /// Cordon or uncordon.
    SetServerStanding {
        server: ServerId,
        /// What is wanted of it.
        standing: Standing,
    },
    /// Note something that is not part of the state in the event log (liveness, resilver).
    Note {
        subject: Subject,
        text: String,
    },
    /// Let a standard NVMe host use open-access volumes.
    AddHost(NewHost),
    /// Forget a host that has no volume.
    RemoveHost {
        host: HostId,
    },
    /// Forget a store that holds nothing which is wanted.
    RemoveStore {
        store: StoreId,
    },
    /// Forget a server without stores.
    RemoveServer {
        server: ServerId,
    },
    /// This state was restored from a backup: it is a new history, whose epochs are past all that
    /// anybody can have seen. Nobody holds a volume, and every membership is to be verified.
    BeginLineage {
        /// Number of the history, above that in the state.
        lineage: u16,
    },
    /// The holder of an unverified volume has found its newest membership and its snapshots on the stores.
    VerifyMembership {
        volume: VolumeId,
        /// The epoch of the asker.
        epoch: Epoch,
        /// The membership it was granted.
        seq: MembershipSeq,
        /// The newest version, at least `seq`, the generations and the size.
        #[wire(flat(seq = found_seq, generations, size_blocks))]
        found: Found,
        /// In-sync set of that version, every member of which has answered.
        isr: BTreeSet<StoreId>,
    },
    /// A storaged takes a volume that nobody has, to bring it up to date: mints an epoch.
    Maintain {
        volume: VolumeId,
        /// The storaged's server.
        server: ServerId,
        /// Stores that are lost, as the leader says: if they do not answer, they leave the in-sync set.
        #[serde(with = "Since::<12>")]
        without: BTreeSet<StoreId>,
    },
    /// Let another server bring a volume up to date, because the one that should is gone.
    AssignMaintenance {
        volume: VolumeId,
        /// The server, of one of its in-sync stores.
        server: ServerId,
    },
    /// End the present generation of each of these volumes and keep it as a snapshot, all of one moment:
    /// all or none.
    CreateSnapshot {
        volumes: BTreeSet<VolumeId>,
        /// What each snapshot is called.
        name: String,
    },
    /// Who has the volume has brought the snapshot to an end: it is the same on every in-sync store
    /// and never changes any more.
    CompleteSnapshot {
        volume: VolumeId,
        /// The epoch of the asker.
        epoch: Epoch,
        generation: Generation,
        /// Of a group: writes waited from [`Self::HoldSnapshot`] until its cut was heard of.
        held: bool,
    },
    /// Give up a snapshot; what only it has is given back by the stores. One that is pending with those of
    /// other volumes takes these with it.
    DeleteSnapshot {
        volume: VolumeId,
        generation: Generation,
    },
    /// Make a volume that shows a complete snapshot, for reading only.
    CreateView {
        id: VolumeId,
        name: String,
        #[wire(flat(volume, generation))]
        origin: Origin,
    },
    /// Make a volume larger, while it is used.
    GrowVolume {
        volume: VolumeId,
        /// Its new size, a multiple of 4096.
        size_bytes: u64,
    },
    /// Say how far stores may be filled.
    #[wire(by = wire::space_limits)]
    SetSpaceLimits(NewSpaceLimits),
    /// Make a volume that begins with what a complete snapshot shows.
    CreateClone {
        id: VolumeId,
        name: String,
        #[wire(flat(volume, generation))]
        origin: Origin,
        /// Stores that are away, filled in by the leader: they get their slices later.
        #[serde(with = "Since::<12>")]
        avoid: BTreeSet<StoreId>,
    },
    /// Who has the volume lets no write begin until all volumes of the snapshot's group are cut.
    HoldSnapshot {
        volume: VolumeId,
        /// The epoch of the asker.
        epoch: Epoch,
        generation: Generation,
    },
    /// Let a volume that nobody has show again what a complete snapshot of it shows.
    RollBack {
        volume: VolumeId,
        to: Generation,
        /// Name of the snapshot that keeps what it shows now.
        keep_as: String,
    },
    /// A storaged has written what a rollback had to write, and it is durable.
    CompleteRollback {
        volume: VolumeId,
        /// The epoch of the asker.
        epoch: Epoch,
        #[wire(flat(to, before))]
        rollback: Rollback,
    },
    /// Everybody knows the next level: use it from now on. There is no way back.
    SetLevel {
        level: Level,
        /// Servers that do not count, because they are gone.
        without: BTreeSet<ServerId>,
        /// Members of metad that do not count.
        without_members: BTreeSet<u64>,
    },
    /// A store is in this life: if it comes back without having had it, it was set back.
    WitnessStore {
        store: StoreId,
        life: Life,
    },
    /// A store was set back to an older state: what it has is lost, but for slices that nobody else has.
    ReportSetBack {
        store: StoreId,
    },
    /// Change what is noted of a volume, and nothing of its data.
    ChangeVolume {
        volume: VolumeId,
        change: VolumeChange,
    },
    /// A store will never answer again: nobody waits for it any more.
    GiveUpStore {
        store: StoreId,
    },
    SetStoreStanding {
        store: StoreId,
        /// What is wanted of it.
        standing: Standing,
    },
    /// Say where a member of metad is to take part.
    SetMember {
        member: u64,
        /// `host:port`; empty: nowhere.
        address: String,
        /// Its last life so far; filled in by the leader.
        over: u16,
    },
    /// Somebody is about to work on a server, or has ended that.
    PauseServer {
        server: ServerId,
        /// Until when at most, milliseconds since 1970; 0: it is over.
        until_unix_ms: u64,
        /// Servers that are not heard of; filled in by the leader.
        silent: BTreeSet<ServerId>,
        /// In-sync slices that cannot be read although their server answers; filled in by the leader.
        #[serde(with = "Since::<13>")]
        unreadable: BTreeSet<Nsid>,
    },
    /// Make a volume that shows a backup, and can be used at once: the storageds bring what it holds.
    RestoreVolume {
        /// As it is to be.
        new: NewVolume,
        /// Where the backup is, in words that storageds understand.
        backup: String,
    },
    /// A store has all of the backup that a volume is restored from, or never has to: its slice was made anew.
    SliceArrived {
        /// Which store.
        store: StoreId,
        /// Its slice.
        nsid: Nsid,
    },
    /// Create or change a named schedule.
    SetSchedule {
        schedule: Schedule,
        /// Replace the existing schedule of this name. Otherwise the name must be free.
        update: bool,
    },
    /// Delete a named schedule. Its snapshots and backups are kept.
    DeleteSchedule {
        name: String,
    },
}

/// What [`Command::ChangeVolume`] changes. New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum VolumeChange {
    /// Call it so.
    Rename(String),
    /// Give it these labels; one without a value is taken away.
    Label(BTreeMap<String, String>),
    /// Delete it, and keep it for a while.
    Trash {
        /// Its snapshots go with it, and come back with it; otherwise a volume that has some stays.
        with_snapshots: bool,
        /// For how long, in seconds.
        keep_s: u64,
    },
    /// Take it back that was deleted, under this name; empty: its own.
    Restore(String),
    /// Delete it, and keep its snapshots as long as they or clones of them are wanted; it is kept itself as long as the
    /// cluster keeps deleted volumes.
    Retire,
    /// Hold IO below so many in-sync replicas of a shard.
    MinInSync(u8),
    /// Who deals out volumes wants it on this host.
    Publish(HostId),
    /// The opposite of [`Self::Publish`], if the volume is there.
    Release {
        /// From which host; `None`: from whoever has it.
        host: Option<HostId>,
        /// Take it from a host that does not answer.
        force: bool,
    },
    /// Who has the volume is about to let it be written to.
    Content {
        /// The epoch of the asker.
        epoch: Epoch,
        content: Content,
    },
    /// Let another store have what this one has of it. A volume that is being created is placed again instead.
    Move {
        /// A store of the volume.
        from: StoreId,
        /// One that has no replica of the same shards.
        to: StoreId,
    },
    /// Have so many replicas of each shard, in different domains.
    Copies {
        /// How many.
        replicas: u8,
        /// What must differ between their stores.
        domain: Domain,
        /// Stores that each of them is spread over; 0: as many as it is.
        stride: u16,
    },
    /// Let a store have what is lacking.
    Fill {
        /// Where nobody is.
        #[wire(flat(layer, position))]
        place: Place,
        /// The store.
        to: StoreId,
    },
    /// Let go of a store: others have enough replicas of all that it has. A volume that is being created only stops waiting
    /// for it.
    Spare(StoreId),
    /// Let backups be made to a bucket by themselves.
    Schedule {
        /// Name of the bucket's file.
        bucket: String,
        /// Seconds from one to the next; 0: no more.
        every_s: u64,
        /// Points that stay; 0: all.
        keep: u32,
    },
    /// A bucket has a new point of it.
    BackedUp {
        /// Name of the bucket's file.
        bucket: String,
        /// Its number.
        point: u32,
        /// When what it shows was, milliseconds since 1970.
        at_unix_ms: u64,
    },
    /// metad was restored, and has forgotten who was at the place of this store, too: nobody waits for those any more.
    GiveUp(StoreId),
    /// Delete this snapshot, and keep what it shows: a store is being given that.
    DeleteLater(Generation),
    /// No copy needs this deleted snapshot any more.
    DropKept(Generation),
    /// Let a store have some of the shards that this one has: nobody can take all of them.
    Split {
        /// A store of the volume.
        from: StoreId,
        /// Where nobody is.
        #[wire(flat(layer, position))]
        place: Place,
        /// One that has no replica of these shards.
        to: StoreId,
    },
    /// Like [`Command::SetDesiredAttachment`], with a specific front end.
    AttachVia { host: HostId, via: Via },
    /// Change the logical sector size of a volume that is not in use.
    SectorSize(SectorSize),
    /// Like [`Command::CreateSnapshot`] for one volume, with an owner.
    OwnedSnapshot { name: String, owner: SnapshotOwner },
    /// Change the owner of a snapshot.
    SnapshotOwner {
        generation: Generation,
        owner: SnapshotOwner,
    },
    /// A scheduler asks for the lease on a run. If it is granted, the run has the next version.
    BeginRun {
        schedule: String,
        /// The version of the run record on which the scheduler based its decision.
        version: u64,
        machine: String,
    },
    /// The scheduler is still working on the run of this version.
    RenewRun { schedule: String, version: u64 },
    /// The run of this version has ended.
    EndRun {
        schedule: String,
        version: u64,
        outcome: RunOutcome,
    },
    /// Accept what the stores have after a replica was reverted to an old image: delete these snapshots, which it lacks.
    /// The volume counts as reverted until [`Self::EndRevert`].
    AcceptReverted(BTreeSet<Generation>),
    /// The reverted replica has reached the volume's generation, so the volume can be attached again.
    EndRevert,
}

/// How many replicas of its shards a volume is to have, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copies {
    /// Of each shard.
    pub replicas: u8,
    /// Which volume.
    pub volume: VolumeId,
    /// What must differ between their stores.
    pub domain: Domain,
    /// Stores that each of them is spread over; 0: as many as it is.
    pub stride: u16,
}

/// The number of [`Command`] variants at level 11.
const COMMANDS_AT_11: u8 = 35;
/// The number of [`Command`] variants at level 12.
const COMMANDS_AT_12: u8 = 45;
/// The number of [`VolumeChange`] variants at level 12.
const VOLUME_CHANGES_AT_12: u8 = 19;

/// The position of an enum's variant, with which its record begins. `None` if a field has a value that
/// cannot be written at this level.
fn variant_at(level: Level, value: &impl Serialize) -> Option<u8> {
    let record = level::at(level, || postcard::to_stdvec(value)).ok()?;
    record.first().copied()
}

impl Command {
    /// Whether members that know nothing newer than this level can read it from the log: they know the
    /// variant, and no field has a value that came later.
    pub fn is_known_at(&self, level: Level) -> bool {
        let Some(variant) = variant_at(level, self) else {
            return false;
        };
        match (level.0, self) {
            (..=11, Self::SetServerStanding { standing, .. }) => *standing != Standing::Draining,
            (..=11, _) => variant < COMMANDS_AT_11,
            (12, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_12)
            }
            (12, _) => variant < COMMANDS_AT_12,
            (13.., _) => true,
        }
    }

    /// The lowest level at which a cluster accepts the command.
    pub fn required_level(&self) -> Level {
        let mut earlier = (Level::FIRST.0..Level::NEWEST.0).map(Level);
        let found = earlier.find(|level| self.is_known_at(*level));
        found.unwrap_or(Level::NEWEST)
    }
}

/// What is answered. New variants go to the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Reply {
    /// Done, or it was so already.
    #[default]
    Done,
    Server(ServerId),
    Store(StoreId),
    Host(HostId),
    Volume(VolumeId),
    /// The volume may be used.
    Granted(Box<AttachGrant>),
    /// The membership is now as asked; its version.
    IsrSet(MembershipSeq),
    /// The asker's epoch is not the holder's any more.
    Fenced {
        epoch: Epoch,
    },
    /// The asker's membership is not the current one.
    Stale {
        seq: MembershipSeq,
        isr: BTreeSet<StoreId>,
    },
    Refused(Refusal),
    /// Slices that stay as they are.
    Kept(BTreeSet<Nsid>),
}

/// What a transition is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire)]
pub enum Subject {
    /// The cluster as a whole.
    Cluster,
    Server(ServerId),
    Store(StoreId),
    Host(HostId),
    Volume(VolumeId),
}

/// A transition. Each becomes one event and one log line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    ClusterInitialised,
    ServerRegistered(ServerId),
    /// A known server has another name, address, NQN or label.
    ServerChanged(ServerId),
    /// The operator wants something else of a server.
    ServerStanding(ServerId, Standing),
    StoreRegistered(StoreId),
    /// A known store has another size or server.
    StoreChanged(StoreId),
    HostRegistered(HostId),
    /// A known host has another name or NQN.
    HostChanged(HostId),
    /// A volume waits for its slices.
    VolumeCreated(VolumeId),
    VolumeReady(VolumeId),
    VolumeDeleting(VolumeId),
    /// The volume of this name is gone.
    VolumeGone(VolumeId, String),
    /// A host should attach it (or nobody should any more).
    DesiredAttachment(VolumeId, Option<HostId>),
    Attached(VolumeId, HostId, Epoch),
    Detached(VolumeId, HostId),
    ForceDetached(VolumeId, HostId),
    /// Stores left or joined the in-sync set.
    IsrChanged {
        volume: VolumeId,
        seq: MembershipSeq,
        left: Vec<StoreId>,
        joined: Vec<StoreId>,
    },
    /// The state was restored and a new history begins.
    LineageBegan(u16),
    /// A restored membership is the newest one again.
    MembershipVerified {
        volume: VolumeId,
        seq: MembershipSeq,
        isr: Vec<StoreId>,
    },
    /// Something worth knowing that is not part of the state.
    Noted(Subject, String),
    /// The host is forgotten; what it was called.
    HostRemoved(HostId, String),
    /// The store is forgotten; what it was called.
    StoreRemoved(StoreId, String),
    /// The server is forgotten; what it was called.
    ServerRemoved(ServerId, String),
    /// An in-sync store of a volume that nobody has says that it lost its slice.
    SliceBlank(VolumeId, StoreId),
    /// A storaged took the volume to bring it up to date.
    MaintenanceBegan(VolumeId, ServerId, Epoch),
    /// It let it go, or was replaced.
    MaintenanceEnded(VolumeId, ServerId),
    Snapshot(VolumeId, String, SnapshotFate),
    /// A view of a snapshot is ready.
    ViewCreated(VolumeId),
    /// Its slices are to grow so that it can have so many bytes.
    VolumeGrowing(VolumeId, u64),
    /// It has so many bytes.
    VolumeGrown(VolumeId, u64),
    /// How far stores may be filled.
    SpaceLimits(SpaceLimits),
    /// A clone of a snapshot waits for its slices.
    CloneCreated(VolumeId),
    /// What became of the rollback to the snapshot of this name.
    Rollback(VolumeId, String, RollbackFate),
    /// Everybody writes and works at this level now.
    LevelRaised(Level),
    VolumeChanged(VolumeId, VolumeNews),
    /// The operator wants something else of a store.
    StoreStanding(StoreId, Standing),
    Schedule(String, ScheduleEvent),
}

/// What happened to a named schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleEvent {
    Created,
    Changed,
    Deleted,
}

/// What people say of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeNews {
    /// It had this name before.
    Renamed(String),
    Labelled,
    /// It was deleted, and is kept for so many seconds.
    Trashed(u64),
    /// It was deleted, and is there again.
    Restored,
    /// It was deleted, and its snapshots are kept.
    Retired,
    /// IO is held below so many in-sync replicas.
    MinInSync(u8),
    /// It moves from one store to another.
    Moving(StoreId, StoreId),
    /// It has left this store.
    Moved(StoreId),
    /// It is to have so many replicas, in different domains.
    Copies(u8, Domain),
    /// This store gets a replica that is lacking.
    Filling(StoreId),
    /// This store is not needed any more.
    Spared(StoreId),
    /// It needs the backup no more that it was restored from.
    Arrived,
    /// Backups are made to this bucket by themselves, or no more.
    Scheduled(String, bool),
    /// This bucket has this point of it.
    BackedUp(String, u32),
    /// Its sector size was changed to this value.
    SectorSize(SectorSize),
    /// The snapshot of this name has a new owner.
    SnapshotOwner(String, SnapshotOwner),
    /// A scheduled run failed: the schedule, the machine and the reason.
    RunFailed(String, String, String),
    /// While it was being created, its slice on the first store was assigned to the second.
    PlacedAgain(StoreId, StoreId),
    /// The operator has accepted the data of a reverted replica.
    RevertAccepted,
}

/// A step in the life of a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RollbackFate {
    /// Nobody can attach the volume.
    Begun,
    /// The volume shows what the snapshot shows.
    Completed,
    /// metad was restored from a backup: whether it was completed nobody knows.
    Abandoned,
}

/// A step in the life of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotFate {
    /// It is pending.
    Begun,
    /// metad was restored from a backup that did not have it, and the stores do.
    Found,
    Completed,
    Deleted,
    /// It is given up, and kept for clones.
    Kept,
    /// It was kept, and the last clone is gone.
    Released,
    /// Its volume, or another one of its group, was not cut with the others.
    Abandoned,
    /// It is given up, and kept for a store that is being given it.
    KeptForCopy,
    /// It was kept, and no copy needs it any more.
    Copied,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(name = event)]
pub struct EventRecord {
    /// Counts events from 1 without holes.
    pub index: u64,
    /// The leader's wall clock, milliseconds since 1970.
    pub at_unix_ms: u64,
    pub subject: Subject,
    /// Stable name of the kind, for scripts.
    pub kind: String,
    /// One sentence, with names as they were then.
    pub text: String,
}

impl From<SnapshotNews> for Command {
    fn from(news: SnapshotNews) -> Self {
        let SnapshotNews {
            volume,
            epoch,
            generation,
            step,
        } = news;
        match step {
            SnapshotStep::Held => Self::HoldSnapshot {
                volume,
                epoch,
                generation,
            },
            SnapshotStep::Complete { held } => Self::CompleteSnapshot {
                volume,
                epoch,
                generation,
                held,
            },
            SnapshotStep::Deleted => Self::DeleteSnapshot { volume, generation },
        }
    }
}
