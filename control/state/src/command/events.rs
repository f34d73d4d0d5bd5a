//! The changes that a command reports. `apply/event.rs` turns them into the texts of the event log.

use crate::durable_checksums::DurableChecksums;
use crate::model::{AdminState, Domain, HostId, SpaceLimits, Subject};
use crate::pool::Pool;
use crate::reservation::Reservation;
use crate::schedule::SnapshotOwner;
use crate::stride::WideningEffect;
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::units::{Epoch, MembershipSeq, ReplicaId, ServerId, StoreId, VolumeId};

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
    Pair(VolumeId, HostId, PairEvent),
}

/// What happened to one host of a live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairEvent {
    Joined,
    /// The host was asked to detach the volume.
    Leaving,
    /// The other host has left the pair.
    Remains,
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
    DurableChecksums(DurableChecksums),
    /// The volume has begun to move into this pool.
    Pool(Pool),
    /// All replicas of the volume and of its clones are in this pool.
    PoolReached(Pool),
    /// The volume now has these limits on operations and on bytes per second. 0 means no limit.
    Limits(u64, u64),
    /// metad may widen the stride from now on.
    AutoStride,
    /// metad has chosen a wider stride.
    Widened(WideningEffect),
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
