//! The commands of metad's replicated state machine, its replies, and the changes that it reports as events.

mod arguments;
mod events;
mod levels;
mod volume_change;

pub use super::model::{ClientId, EventRecord, Reply, Subject};
pub use arguments::{NewHost, NewServer, NewSpaceLimits, NewStore, NewVolume};
pub use events::{Change, PairEvent, RollbackEvent, ScheduleEvent, SnapshotEvent, VolumeEvent};
pub use shardmap::grant::{AttachGrant, SliceAddress};
pub use volume_change::{Replication, StaleAcceptance, VmRequest, VolumeChange};

use super::adoption::RecoveryChange;
use super::held::HeldReport;
use super::model::{AdminState, HostId, Origin, Rollback};
use super::schedule::Schedule;
use super::security::{KeyId, SecurityChange};
use super::wire;
use serde::{Deserialize, Serialize};
use shardmap::generations::{SnapshotReport, SnapshotStep};
use shardmap::grant::StoreFindings;
use shardmap::level::{Level, Since};
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeSet;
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
        /// Refuse the command if an earlier one has added the member at another address.
        #[serde(with = "Since::<14>")]
        if_not_exists: bool,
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
    /// Reduce the countdowns of the trash and of the hold after a restore. The leader proposes this.
    CountRetention {
        /// The time on the leader's monotonic clock since its previous count, or since its term began.
        elapsed_ms: u64,
    },
    /// Record that a reverted store holds all its slices. From level 15, the leader proposes this instead of
    /// [`Self::ReportReverted`].
    HoldSlices {
        store: StoreId,
    },
    /// Decide on a held slice. The reply `Kept` lists it unless it must be discarded. `Done` means that it stays held.
    DecideHeldSlice(Box<HeldReport>),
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
