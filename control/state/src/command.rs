//! The commands of metad's replicated state machine, its replies, and the changes that it reports as events.

use super::adoption::RecoveryChange;
use super::guesses::GuessedRange;
use super::model::{AdminState, Content, Domain, HostId, Origin, Rollback, SpaceLimits};
pub use super::model::{ClientId, EventRecord, Reply, Subject};
use super::reservation::Reservation;
use super::s3_replica::{S3Backup, S3Check};
use super::schedule::{RunOutcome, Schedule, SnapshotOwner};
use super::security::{KeyId, SecurityChange};
use super::wire;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::{SnapshotReport, SnapshotStep};
use shardmap::grant::StoreFindings;
pub use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::level::{self, Level, Since};
use shardmap::map::{Layout, ShardGroup};
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

/// A command as it is stored in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The level at which the command was proposed and is encoded.
    pub level: Level,
    pub client: ClientId,
    /// The client's sequence number for this command. A retry gets the same reply as the first attempt.
    pub sequence: u64,
    /// The leader's wall clock when it proposed the command, in milliseconds since 1970. This is the state machine's
    /// only source of time, for events, trash retention and leases.
    pub at_unix_ms: u64,
    pub command: Command,
}

/// Changes to the [`SpaceLimits`]. A field that is `None` keeps its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSpaceLimits {
    /// The limit on provisioned space, in percent of a store's size.
    pub overcommit_percent: Option<u32>,
    /// The usage, in percent, at which a store stops receiving new slices.
    pub high_water_percent: Option<u32>,
    /// How long deleted volumes stay in the trash, in seconds.
    #[serde(with = "Since::<12>")]
    pub keep_deleted_s: Option<u64>,
    /// How long a store may be offline before its replicas are replaced, in seconds.
    #[serde(with = "Since::<12>")]
    pub replace_after_s: Option<u64>,
    /// Whether volumes are rebalanced until the stores are evenly filled.
    #[serde(with = "Since::<12>")]
    pub even_out: Option<bool>,
}

/// The registration of a storage server, sent by its storaged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewServer {
    /// The cluster that the server's data directory belongs to, or `None` if it has not joined one yet.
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
    /// The store's own address, if it differs from its server's.
    #[serde(with = "Since::<12>")]
    pub address: Option<SocketAddr>,
}

/// The registration of a host. A clientd registers itself, and the operator adds a standard NVMe host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewHost {
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub host_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewVolume {
    /// The volume's ID, chosen by the client.
    pub id: VolumeId,
    /// Unique name.
    pub name: String,
    /// Size in bytes, a multiple of 4096.
    pub size_bytes: u64,
    pub replicas: u8,
    /// Shard size in bytes, a power of two.
    pub shard_bytes: u64,
    pub layout: Layout,
    /// The number of stores to spread the volume over. `None` means one per failure domain, up to twice the number of
    /// replicas.
    pub stride: Option<u16>,
    /// IO is held while a shard has fewer in-sync replicas than this. The range is `1..=replicas`.
    pub min_in_sync: u8,
    /// The failure domain that must differ between the replicas of a shard.
    pub domain: Domain,
    /// Whether the volume is a single slice that standard NVMe hosts may use without a session.
    pub open_access: bool,
    /// Stores that must not receive new slices now, because they are suspect or too full. The leader fills this in.
    pub avoid: BTreeSet<StoreId>,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    /// The bucket of the volume's S3 replica, or empty if it has none.
    #[serde(with = "Since::<13>")]
    pub s3_replica: String,
    /// Whether the volume keeps a replica that is much slower than the others, such as a distant one.
    #[serde(with = "Since::<14>")]
    pub keep_slow_replicas: bool,
    #[serde(with = "Since::<14>")]
    pub reservation: Reservation,
}

impl NewVolume {
    /// Describes a volume with the default settings: three replicas on different servers.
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
            s3_replica: String::new(),
            keep_slow_replicas: false,
            reservation: Reservation::None,
        }
    }
}

/// A request to change the replicated state. Append new variants, because the log encodes them by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(also(DeleteVolumeWithSnapshots = wire::delete_volume::get_with_snapshots))]
pub enum Command {
    /// Set the cluster's UUID and name. Repeating the command with the same UUID has no effect.
    InitCluster {
        uuid: Uuid,
        name: String,
    },
    RegisterServer(NewServer),
    RegisterStore(NewStore),
    RegisterHost(NewHost),
    CreateVolume(NewVolume),
    /// Permanently delete a volume that is not attached.
    #[wire(by = wire::delete_volume)]
    DeleteVolume {
        volume: VolumeId,
        /// Also delete its snapshots. Otherwise the command is refused if the volume has any.
        with_snapshots: bool,
    },
    /// Ask a host to attach a volume.
    SetDesiredAttachment {
        volume: VolumeId,
        host: HostId,
    },
    /// Ask the volume's host to detach it.
    ClearDesiredAttachment {
        volume: VolumeId,
    },
    /// Attach the volume to a clientd. This issues a new epoch, which fences every earlier holder.
    Attach {
        volume: VolumeId,
        host: HostId,
    },
    /// Report that the holder has stopped using the volume.
    Detach {
        volume: VolumeId,
        /// The epoch under which it held the volume.
        epoch: Epoch,
    },
    /// Detach the volume from a host that does not respond. The host's unflushed writes may be lost.
    ForceDetach {
        volume: VolumeId,
    },
    SetIsr {
        volume: VolumeId,
        /// The sender's epoch.
        epoch: Epoch,
        /// The version of the membership that the sender knows.
        seq: MembershipSeq,
        /// The requested in-sync set.
        new_isr: BTreeSet<ReplicaId>,
    },
    /// Report that a storaged has created or grown a slice.
    ConfirmSlice {
        store: StoreId,
        nsid: Nsid,
        /// The volume size that the slice now covers, in blocks.
        size_blocks: u64,
    },
    /// Report that a confirmed slice is blank or incomplete, because its storaged had to create it again.
    ReportBlankSlice {
        store: StoreId,
        nsid: Nsid,
    },
    ConfirmSliceGone {
        store: StoreId,
        nsid: Nsid,
    },
    /// Set a server's admin state: active, cordoned or draining.
    #[wire(name = SetServerStanding)]
    SetServerAdminState {
        server: ServerId,
        /// The new admin state.
        #[wire(name = standing)]
        admin_state: AdminState,
    },
    /// Add an event to the event log for something outside the replicated state, such as liveness or a resilver.
    Note {
        subject: Subject,
        text: String,
    },
    /// Let a standard NVMe host use open-access volumes.
    AddHost(NewHost),
    /// Remove a host that has no volumes.
    RemoveHost {
        host: HostId,
    },
    /// Remove a store that holds no replica that is still needed.
    RemoveStore {
        store: StoreId,
    },
    /// Remove a server that has no stores.
    RemoveServer {
        server: ServerId,
    },
    /// Start a new lineage after the state was restored from a metadata backup. Its epochs are higher than any that
    /// were issued before. All attachments end, and every membership becomes unverified.
    BeginLineage {
        /// The number of the new lineage. It must be higher than the current one.
        lineage: u16,
    },
    /// Report the newest membership and the snapshots that the holder of an unverified volume found on the stores.
    VerifyMembership {
        volume: VolumeId,
        /// The sender's epoch.
        epoch: Epoch,
        /// The version of the membership in the sender's grant.
        seq: MembershipSeq,
        /// The newest membership version that was found (at least `seq`), the generations and the size.
        #[wire(flat(seq = found_seq, generations, size_blocks, unfinished))]
        found: StoreFindings,
        /// The in-sync set of that version. All of its stores have responded.
        isr: BTreeSet<ReplicaId>,
    },
    /// Attach a detached volume to a storaged for an offline resilver. This issues a new epoch.
    #[wire(name = Maintain)]
    BeginOfflineResilver {
        volume: VolumeId,
        /// The storaged's server.
        server: ServerId,
        /// Stores that the leader considers lost. If they do not respond, they are removed from the in-sync set.
        #[serde(with = "Since::<12>")]
        without: BTreeSet<StoreId>,
    },
    /// Reassign a volume's offline resilver, because the assigned server is offline.
    #[wire(name = AssignMaintenance)]
    AssignOfflineResilver {
        volume: VolumeId,
        /// The new server, which must have an in-sync store of the volume.
        server: ServerId,
    },
    /// Snapshot these volumes by ending their current generations. The snapshots are crash-consistent with each other,
    /// and either all or none of them are created.
    CreateSnapshot {
        volumes: BTreeSet<VolumeId>,
        /// The name of each snapshot.
        name: String,
    },
    /// Report that the holder has completed a snapshot: it is identical on every in-sync store, and immutable.
    CompleteSnapshot {
        volume: VolumeId,
        /// The sender's epoch.
        epoch: Epoch,
        generation: Generation,
        /// For a group snapshot: whether writes were held from [`Self::HoldSnapshot`] until the holder learned of the
        /// cut.
        held: bool,
    },
    /// Delete a snapshot. The stores free the space that only this snapshot uses. Deleting a part of a pending group
    /// snapshot aborts the whole group.
    DeleteSnapshot {
        volume: VolumeId,
        generation: Generation,
    },
    /// Create a view: a read-only volume that shows a complete snapshot.
    CreateView {
        id: VolumeId,
        name: String,
        #[wire(flat(volume, generation))]
        origin: Origin,
    },
    /// Grow a volume, which may be in use.
    GrowVolume {
        volume: VolumeId,
        /// Its new size, a multiple of 4096.
        size_bytes: u64,
    },
    /// Change the cluster's space limits, trash retention, replacement timeout or rebalancing.
    #[wire(by = wire::space_limits)]
    SetSpaceLimits(NewSpaceLimits),
    /// Create a clone: a writable volume that starts with the contents of a complete snapshot.
    CreateClone {
        id: VolumeId,
        name: String,
        #[wire(flat(volume, generation))]
        origin: Origin,
        /// Offline stores, which get their slices later. The leader fills this in.
        #[serde(with = "Since::<12>")]
        avoid: BTreeSet<StoreId>,
    },
    /// Report that the holder starts no new write until the group snapshot is cut on all of its volumes.
    HoldSnapshot {
        volume: VolumeId,
        /// The sender's epoch.
        epoch: Epoch,
        generation: Generation,
    },
    /// Roll a detached volume back to one of its complete snapshots.
    RollBack {
        volume: VolumeId,
        to: Generation,
        /// The name of the snapshot that preserves the volume's current contents.
        keep_as: String,
    },
    /// Report that a storaged has written all data of a rollback, and that the data is durable.
    CompleteRollback {
        volume: VolumeId,
        /// The sender's epoch.
        epoch: Epoch,
        #[wire(flat(to, before))]
        rollback: Rollback,
    },
    /// Raise the cluster to the next level, which all daemons support. This cannot be undone.
    SetLevel {
        level: Level,
        /// Servers that are left out of the upgrade because they are offline.
        without: BTreeSet<ServerId>,
        /// Members of metad that are left out of the upgrade.
        without_members: BTreeSet<u64>,
    },
    /// Record a store's current open ID. A store that later returns without that ID in its history was reverted.
    #[wire(name = WitnessStore)]
    RecordOpenId {
        store: StoreId,
        #[wire(name = life)]
        open_id: OpenId,
    },
    /// Report that a store was reverted to an old image. Its slices count as lost, except those that are the last
    /// in-sync replica.
    #[wire(name = ReportSetBack)]
    ReportReverted {
        store: StoreId,
    },
    /// Change a volume's record: its name, labels, placement or another property.
    ChangeVolume {
        volume: VolumeId,
        change: VolumeChange,
    },
    /// Declare a store permanently lost, so that volumes no longer wait for it.
    #[wire(name = GiveUpStore)]
    DeclareStoreLost {
        store: StoreId,
    },
    #[wire(name = SetStoreStanding)]
    SetStoreAdminState {
        store: StoreId,
        /// The new admin state.
        #[wire(name = standing)]
        admin_state: AdminState,
    },
    /// Add a metad member, change its address, or remove it.
    SetMember {
        member: u64,
        /// The member's `host:port`, or empty to remove it.
        address: String,
        /// The member's latest incarnation. The leader fills this in.
        #[wire(name = over)]
        last_incarnation: u16,
    },
    /// Put a server in maintenance mode, or take it out.
    #[wire(name = PauseServer)]
    SetMaintenanceMode {
        server: ServerId,
        /// When maintenance mode expires, in milliseconds since 1970. 0 ends it now.
        until_unix_ms: u64,
        /// Servers that are not reporting. The leader fills this in.
        silent: BTreeSet<ServerId>,
        /// In-sync slices that cannot be read although their server answers; filled in by the leader.
        #[serde(with = "Since::<13>")]
        unreadable: BTreeSet<Nsid>,
    },
    /// Start an instant restore: create a volume that is usable at once, while the storageds fetch its data from a
    /// backup.
    RestoreVolume {
        /// The settings of the new volume.
        new: NewVolume,
        /// The location of the backup, in a form that the storageds can parse.
        backup: String,
    },
    /// Report that a store needs no more data for an instant restore. Either it has fetched everything, or its slice
    /// was created again and will be resilvered.
    #[wire(name = SliceArrived)]
    SliceRestored {
        /// The reporting store.
        store: StoreId,
        /// The store's slice of the volume.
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
    /// Like [`Self::ReportReverted`], while other stores are waiting to report a revert too. The leader proposes this
    /// instead, so that a full replica is not discarded in favour of a reverted S3 replica.
    ReportRevertedWithGateways {
        store: StoreId,
        gateways: BTreeSet<StoreId>,
    },
    /// Like [`Self::InitCluster`], for a cluster that requires TLS from the start.
    InitSecureCluster {
        uuid: Uuid,
        name: String,
        key: KeyId,
    },
    /// Change the security mode, the identities or the cluster keys.
    Security(SecurityChange),
    /// Drain a store that hosts have reported as slow for too long. The leader proposes this.
    EvacuateSlowStore {
        store: StoreId,
    },
    /// Adopt or delete slices that metad has no record of.
    Recovery(RecoveryChange),
}

/// The change that [`Command::ChangeVolume`] makes. Append new variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum VolumeChange {
    /// Rename the volume.
    Rename(String),
    /// Set these labels. A label with an empty value is removed.
    Label(BTreeMap<String, String>),
    /// Move the volume to the trash.
    Trash {
        /// Its snapshots enter and leave the trash with it. Otherwise the command is refused if the volume has any.
        with_snapshots: bool,
        /// The retention, in seconds.
        keep_s: u64,
    },
    /// Restore a deleted volume under this name. An empty name means its previous name.
    Restore(String),
    /// Delete the volume, but keep its snapshots as long as they or their clones are needed. The volume itself can be
    /// restored during the cluster's trash retention.
    Retire,
    /// Hold IO while a shard has fewer in-sync replicas than this.
    MinInSync(u8),
    /// Request an attachment on this host on behalf of an orchestrator, such as the CSI driver.
    Publish(HostId),
    /// Undo [`Self::Publish`], if the volume is on the given host.
    Release {
        /// The host to release the volume from. `None` means any host.
        host: Option<HostId>,
        /// Force the detach, because the host does not respond.
        force: bool,
    },
    /// Record what the volume will contain, before its host lets applications write to it.
    Content {
        /// The sender's epoch.
        epoch: Epoch,
        content: Content,
    },
    /// Move a replica to another store. A volume that is being created is placed again instead.
    Move {
        /// A store of the volume.
        from: ReplicaId,
        /// A store that has no replica of the same shards, named by any of its replica IDs. metad chooses the ID of the
        /// new replica.
        to: ReplicaId,
    },
    /// Set the number of replicas, their failure domain and the stride.
    #[wire(name = Copies)]
    Replication {
        /// The number of replicas of each shard.
        replicas: u8,
        /// The failure domain that must differ between the replicas of a shard.
        domain: Domain,
        /// The number of stores that each replica set is spread over. 0 keeps the current stride.
        stride: u16,
    },
    /// Add a missing replica.
    #[wire(name = Fill)]
    AddReplica {
        /// A shard group that has no store.
        #[wire(flat(replica_set = layer, position))]
        shard_group: ShardGroup,
        /// The store that receives the replica, named as in [`Self::Move`].
        to: ReplicaId,
    },
    /// Remove a replica whose shards all have enough other replicas. A volume that is being created only stops waiting
    /// for the store.
    #[wire(name = Spare)]
    RemoveReplica(ReplicaId),
    /// Schedule automatic backups to a bucket.
    Schedule {
        /// The name of the bucket's configuration file.
        bucket: String,
        /// The interval between backups, in seconds. 0 ends the schedule.
        every_s: u64,
        /// The number of backups to retain. 0 retains all.
        keep: u32,
    },
    /// Record a new backup of the volume.
    BackedUp {
        /// The name of the bucket's configuration file.
        bucket: String,
        /// The number of the backup.
        point: u32,
        /// When the backup's snapshot was taken, in milliseconds since 1970.
        at_unix_ms: u64,
    },
    /// For an unverified volume: stop waiting for this store, and for stores that joined its shard group after the
    /// metadata backup and that the restored metad therefore does not know.
    #[wire(name = GiveUp)]
    DeclareLost(ReplicaId),
    /// Delete this snapshot, but retain its data because a resilver is copying it.
    #[wire(name = DeleteLater)]
    DeleteAndRetain(Generation),
    /// Drop a retained snapshot that no resilver needs any more.
    #[wire(name = DropKept)]
    DropRetained(Generation),
    /// Move some of a store's shards to another store, because no single store can take all of them.
    Split {
        /// A store of the volume.
        from: ReplicaId,
        /// A shard group that has no store.
        #[wire(flat(replica_set = layer, position))]
        shard_group: ShardGroup,
        /// A store that has no replica of these shards, named as in [`Self::Move`].
        to: ReplicaId,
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
    /// Accept what the stores have after a replica was reverted to an old image: delete these snapshots, which it
    /// lacks. The volume counts as reverted until [`Self::EndRevert`].
    AcceptReverted(BTreeSet<Generation>),
    /// The reverted replica has reached the volume's generation, so the volume can be attached again.
    EndRevert,
    /// The holder reports that this out-of-sync store has dropped a snapshot. If the snapshot has clones or views,
    /// replace the store's replica with an empty one.
    RecreateReplica {
        epoch: Epoch,
        store: ReplicaId,
        generation: Generation,
    },
    /// Give the volume an S3 replica, and a backup schedule for its bucket unless there is one.
    S3Replica {
        /// The name of the bucket's configuration file. An empty name removes the S3 replica.
        bucket: String,
    },
    /// Record a backup that the S3 replica can read from, because it lists the backups of all older snapshots.
    S3BackedUp { bucket: String, backup: S3Backup },
    /// Apply [`Self::Replication`] and [`Self::S3Replica`] in one step. The failure domains need to suffice only for
    /// the result, and no replica is removed between the two changes.
    ReplicationWithS3 {
        replicas: u8,
        domain: Domain,
        bucket: String,
    },
    /// The leader records what the gateways report about the S3 replica, whenever that changes.
    S3Status {
        /// Why a gateway cannot use the bucket or a backup, or empty.
        problem: String,
        /// The newest backup has all of the volume's data.
        idle: bool,
    },
    /// Make a clone independent of its parent. Does nothing if the volume is not a clone.
    Flatten,
    /// A storaged reports that this slice of a clone has no parent.
    SliceFlattened(Nsid),
    /// Choose whether the volume keeps a replica that is much slower than the others.
    KeepSlowReplicas(bool),
    /// Allow the use of a volume whose rollback, import or restore did not finish.
    AcceptUnfinished,
    /// A storaged reports blocks that this slice has kept although nothing could verify them.
    ReportGuesses {
        nsid: Nsid,
        ranges: Vec<GuessedRange>,
    },
    /// Clear the record of guessed blocks, if it still has this revision.
    ClearGuesses(u64),
    /// Start an offline resilver of a detached volume that has an unchecked slice. The leader proposes this.
    CheckAfterCrash,
    /// Like [`Command::CompleteRollback`], for a rollback that has recorded unreadable blocks as lost.
    RolledBackWithLoss {
        epoch: Epoch,
        #[wire(flat(to, before))]
        rollback: Rollback,
        lost_bytes: u64,
    },
    /// Like [`Self::SliceFlattened`], for a slice that has recorded unreadable blocks as lost.
    SliceFlattenedWithLoss { nsid: Nsid, lost_bytes: u64 },
    /// Set the space that the stores keep for the volume.
    Reserve(Reservation),
    /// Record the result of a check of the S3 replica's backups.
    S3Checked { bucket: String, outcome: S3Check },
}

/// The requested replication of a volume: the number of replicas, their failure domain and the stride.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replication {
    /// The number of replicas of each shard.
    pub replicas: u8,
    /// The volume to change.
    pub volume: VolumeId,
    /// The failure domain that must differ between the replicas of a shard.
    pub domain: Domain,
    /// The number of stores that each replica set is spread over. 0 keeps the current stride.
    pub stride: u16,
}

/// The number of [`Command`] variants at level 11.
const COMMANDS_AT_11: u8 = 35;
/// The number of [`Command`] variants at level 12.
const COMMANDS_AT_12: u8 = 45;
/// The number of [`VolumeChange`] variants at level 12.
const VOLUME_CHANGES_AT_12: u8 = 19;
/// The numbers of variants of [`Command`], [`VolumeChange`] and [`SecurityChange`] at level 13.
const COMMANDS_AT_13: u8 = 50;
const VOLUME_CHANGES_AT_13: u8 = 35;
const SECURITY_CHANGES_AT_13: u8 = 13;

/// Returns the index of an enum's variant, which is the first byte of its encoding. Returns `None` if a field has a
/// value that cannot be encoded at this level.
fn variant_at(level: Level, value: &impl Serialize) -> Option<u8> {
    let record = level::at(level, || postcard::to_stdvec(value)).ok()?;
    record.first().copied()
}

impl Command {
    /// Returns whether a member that supports only this level can decode the command: the variant exists at the level,
    /// and no field has a value that a later level added.
    pub fn is_known_at(&self, level: Level) -> bool {
        let Some(variant) = variant_at(level, self) else {
            return false;
        };
        match (level.0, self) {
            (..=11, Self::SetServerAdminState { admin_state, .. }) => {
                *admin_state != AdminState::Draining
            }
            (..=11, _) => variant < COMMANDS_AT_11,
            (12, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_12)
            }
            (12, _) => variant < COMMANDS_AT_12,
            (13, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_13)
            }
            (13, Self::Security(change)) => {
                variant_at(level, change).is_some_and(|change| change < SECURITY_CHANGES_AT_13)
            }
            (13, _) => variant < COMMANDS_AT_13,
            (14.., _) => true,
        }
    }

    /// Returns the lowest level at which a cluster accepts the command.
    pub fn required_level(&self) -> Level {
        let mut earlier = (Level::FIRST.0..Level::NEWEST.0).map(Level);
        let found = earlier.find(|level| self.is_known_at(*level));
        found.unwrap_or(Level::NEWEST)
    }
}

/// A change of the state. Each one produces one event and one log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    ClusterInitialised,
    ServerRegistered(ServerId),
    /// A known server's name, address, NQN or labels changed.
    ServerChanged(ServerId),
    /// The operator changed a server's admin state.
    ServerAdminState(ServerId, AdminState),
    StoreRegistered(StoreId),
    /// A known store's size, server or address changed.
    StoreChanged(StoreId),
    HostRegistered(HostId),
    /// A known host's name or NQN changed.
    HostChanged(HostId),
    /// A volume was created and waits for its slices.
    VolumeCreated(VolumeId),
    VolumeReady(VolumeId),
    VolumeDeleting(VolumeId),
    /// The volume of this name was removed completely.
    VolumeGone(VolumeId, String),
    /// The host that should attach the volume changed. `None` means that it should be detached.
    DesiredAttachment(VolumeId, Option<HostId>),
    Attached(VolumeId, HostId, Epoch),
    Detached(VolumeId, HostId),
    ForceDetached(VolumeId, HostId),
    /// Stores left or joined the in-sync set.
    IsrChanged {
        volume: VolumeId,
        seq: MembershipSeq,
        left: Vec<ReplicaId>,
        joined: Vec<ReplicaId>,
    },
    /// The state was restored, and a new lineage began.
    LineageBegan(u16),
    /// A restored membership was verified against the stores.
    MembershipVerified {
        volume: VolumeId,
        seq: MembershipSeq,
        isr: Vec<ReplicaId>,
    },
    /// An event about something outside the replicated state.
    Noted(Subject, String),
    /// The host of this name was removed.
    HostRemoved(HostId, String),
    /// The store of this name was removed.
    StoreRemoved(StoreId, String),
    /// The server of this name was removed.
    ServerRemoved(ServerId, String),
    /// An in-sync store reported that it has lost its slice of the volume.
    SliceBlank(VolumeId, StoreId),
    /// A storaged began an offline resilver.
    OfflineResilverBegan(VolumeId, ServerId, Epoch),
    /// The storaged released the volume, or the offline resilver was reassigned.
    OfflineResilverEnded(VolumeId, ServerId),
    Snapshot(VolumeId, String, SnapshotEvent),
    /// A view of a snapshot is ready.
    ViewCreated(VolumeId),
    /// The volume's slices are growing to this volume size, in bytes.
    VolumeGrowing(VolumeId, u64),
    /// The volume has grown to this size, in bytes.
    VolumeGrown(VolumeId, u64),
    /// The cluster's space limits changed.
    SpaceLimits(SpaceLimits),
    /// A clone of a snapshot waits for its slices.
    CloneCreated(VolumeId),
    /// The rollback to the snapshot of this name began or ended.
    Rollback(VolumeId, String, RollbackEvent),
    /// The cluster now runs at this level.
    LevelRaised(Level),
    VolumeChanged(VolumeId, VolumeEvent),
    /// The operator changed a store's admin state.
    StoreAdminState(StoreId, AdminState),
    /// The leader began to evacuate a slow store.
    SlowStoreDraining(StoreId),
    Schedule(String, ScheduleEvent),
    /// The security state changed: the kind of the event, and its text.
    Security(&'static str, String),
}

/// What happened to a named schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduleEvent {
    Created,
    Changed,
    Deleted,
}

/// An event about a change to a volume's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    /// The volume was renamed. This is its previous name.
    Renamed(String),
    Labelled,
    /// The volume was moved to the trash for this number of seconds.
    Trashed(u64),
    /// The deleted volume was restored.
    Restored,
    /// The volume was deleted, and its snapshots are kept.
    Retired,
    /// IO is now held while a shard has fewer in-sync replicas than this.
    MinInSync(u8),
    /// A replica began to move from the first store to the second.
    Moving(ReplicaId, ReplicaId),
    /// The volume has left this store.
    Moved(ReplicaId),
    /// The requested number of replicas, their failure domain or the stride changed.
    Replication(u8, Domain),
    /// This store is receiving a missing replica.
    AddingReplica(ReplicaId),
    /// The replica on this store is no longer needed.
    RemovingReplica(ReplicaId),
    /// The instant restore is complete, and the volume no longer needs its backup.
    InstantRestoreCompleted,
    /// Automatic backups to this bucket were enabled or disabled.
    Scheduled(String, bool),
    /// The backup with this number was made in this bucket.
    BackedUp(String, u32),
    /// Its sector size was changed to this value.
    SectorSize(SectorSize),
    /// The snapshot of this name has a new owner.
    SnapshotOwner(String, SnapshotOwner),
    /// A scheduled run failed: the schedule, the machine and the reason.
    RunFailed(String, String, String),
    /// While it was being created, its slice on the first store was assigned to the second.
    PlacedAgain(ReplicaId, ReplicaId),
    /// The operator has accepted the data of a reverted replica.
    RevertAccepted,
    /// The volume is to have an S3 replica in this bucket.
    S3ReplicaAdded(String),
    /// The operator has removed the S3 replica in this bucket.
    S3ReplicaRemoved(String),
    /// A gateway has reported this problem. It is empty when the problem has ended.
    S3Problem(String),
    /// The stores have been asked to copy the data that the clone reads from its parent.
    Flattening,
    /// The volume is no longer a clone of the snapshot with this name.
    Flattened(String),
    /// No replica can read at least this many bytes of the clone. [`Self::Flattened`] follows.
    LostInFlatten(u64),
    /// A restored metad has found that the stores no longer have the snapshot of which the volume was a clone.
    ParentMissing(String),
    /// The volume now keeps its slow replicas, or no longer does.
    KeepSlowReplicas(bool),
    /// The stores of a restored metad record that this operation did not finish.
    Unfinished(&'static str),
    /// The operator has accepted the partial contents that this operation left.
    UnfinishedAccepted(&'static str),
    /// A store has reported the first guessed blocks of a recovery.
    BlocksGuessed,
    GuessesCleared,
    /// The volume now has this reservation.
    Reservation(Reservation),
}

/// A stage of a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackEvent {
    /// The rollback began. No host can attach the volume until it ends.
    Begun,
    /// The volume has the contents of the snapshot.
    Completed,
    /// No replica could read this many bytes of the snapshot. [`Self::Completed`] follows.
    BlocksLost(u64),
    /// metad was restored from a backup, so it is unknown whether the rollback completed.
    Aborted,
}

/// A stage in the lifetime of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotEvent {
    /// The snapshot was requested and is pending.
    Begun,
    /// The snapshot was found on the stores after metad was restored from a backup that lacked it.
    Found,
    Completed,
    Deleted,
    /// The snapshot was deleted, and is retained for its clones.
    RetainedForClones,
    /// The retained snapshot was dropped, because its last clone is gone.
    Released,
    /// The group snapshot was aborted, because its volumes could not be cut at the same moment.
    Aborted,
    /// The snapshot was deleted, and is retained for a resilver that is copying it.
    RetainedForResilver,
    /// The retained snapshot was dropped, because no resilver needs it any more.
    ReleasedByResilver,
    /// The snapshot was deleted, and is retained because the S3 replica starts from its backup.
    RetainedForS3Replica,
}

impl From<SnapshotReport> for Command {
    fn from(report: SnapshotReport) -> Self {
        let SnapshotReport {
            volume,
            epoch,
            generation,
            step,
        } = report;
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
            SnapshotStep::Missing(store) => Self::ChangeVolume {
                volume,
                change: VolumeChange::RecreateReplica {
                    epoch,
                    store,
                    generation,
                },
            },
        }
    }
}
