//! The commands that change the record of one volume.

use crate::durable_checksums::DurableChecksums;
use crate::guesses::{GuessedRange, HeadGuesses};
use crate::model::{Content, Destination, Domain, HostId, Rollback};
use crate::pool::Pool;
use crate::reservation::Reservation;
use crate::revision::{GuardedChange, Revision};
use crate::s3_replica::{S3Backup, S3Check};
use crate::schedule::{RunOutcome, SnapshotOwner};
use crate::stride::Widening;
use serde::{Deserialize, Serialize};
use shardmap::device::{SectorSize, Via};
use shardmap::grant::Equal;
use shardmap::level::Since;
use shardmap::map::ShardGroup;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use ubs_capnp::Wire;

/// The change that [`crate::Command::ChangeVolume`] makes. Append new variants.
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
    /// Ask the given host to detach the volume, if it has it. This also undoes [`Self::Publish`].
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
    /// Like [`crate::Command::SetDesiredAttachment`], with a specific front end.
    AttachVia { host: HostId, via: Via },
    /// Change the logical sector size of a volume that is not in use.
    SectorSize(SectorSize),
    /// Like [`crate::Command::CreateSnapshot`] for one volume, with an owner.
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
        /// The oldest generation with one of the blocks, or 0 if that is unknown.
        #[serde(with = "Since::<15>")]
        oldest: Generation,
    },
    /// Clear the record of guessed blocks, if it still has this revision.
    ClearGuesses(u64),
    /// Start an offline resilver of a detached volume that has an unchecked slice or stays corrupt. The leader proposes this.
    CheckAfterCrash,
    /// Like [`crate::Command::CompleteRollback`], for a rollback that has recorded unreadable blocks as lost.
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
    /// A storaged reports that this slice durably holds the stamp of this membership, or a newer one.
    SliceStamped { nsid: Nsid, seq: MembershipSeq },
    /// Like [`Self::Retire`], but ignore the cluster's trash retention.
    RetireWithoutTrash,
    /// Count a slice of a volume in the trash with the bytes that it uses. The leader proposes this.
    TrashUsage { nsid: Nsid, bytes: u64 },
    /// Move the volume and its clones into this pool. With its current pool, move the replicas whose stores have left it.
    Pool(Pool),
    /// Change the limits on the volume's IO. `None` keeps a limit, and 0 removes it.
    Limits {
        #[wire(flag = sets_iops)]
        iops_max: Option<u64>,
        #[wire(flag = sets_bytes)]
        bytes_per_s_max: Option<u64>,
    },
    /// A storaged reports that the holder of this slice knows an open ID that the store lacks, but has no proof (rule
    /// B8). The reply `Kept` lists the slice if it is the last copy. `Done` means that metad cannot decide yet.
    SliceReverted(Nsid),
    /// Request an attachment as the disk of a virtual machine.
    AttachForVm(VmRequest),
    /// The standby asks for the volume, because a request waits on its device.
    RequestSwitchover { host: HostId, assignment: u64 },
    /// The holder has flushed and released the volume, and keeps its device.
    SwitchOver {
        epoch: Epoch,
        #[wire(flag = has_equal_stores)]
        equal: Option<Equal>,
        /// The standby is not reporting, so the sender attaches again. The leader fills this in.
        stay: bool,
    },
    /// A host that has no epoch and was asked to leave its pair reports that its device is gone.
    LeavePair { host: HostId, assignment: u64 },
    /// Like a forced [`Self::Release`], even if the host is still reporting.
    ForceRelease(HostId),
    /// A host asks for a new epoch for a device whose attachment a restore of metad has ended. The reply is a grant.
    Reclaim {
        host: HostId,
        /// The newest epoch that the host was granted.
        epoch: Epoch,
        via: Via,
        /// The ticket of that epoch, or empty. The leader checks it, and the log does not store it.
        #[serde(skip)]
        ticket: Vec<u8>,
        /// The first epoch of the attachment, or 0 for the disk of a virtual machine.
        #[serde(with = "Since::<15>")]
        held_since: Epoch,
    },
    /// Allow a held replica to be kept although other replicas have other data in some of its shards (rule B24).
    KeepHeld,
    /// Set whether the stores make a block's new checksum durable before they overwrite the block.
    DurableChecksums(DurableChecksums),
    /// The host has durably overwritten the guessed blocks of the head, except for those that remain.
    GuessesOverwritten {
        epoch: Epoch,
        remaining: HeadGuesses,
    },
    /// End every attachment, migration and rollback of the volume, and request it on this host.
    AttachForRecovery(HostId),
    /// Continue with out-of-sync replicas, because the last in-sync replica of some data is lost (rule D14). The volume
    /// counts as reverted until [`Self::EndRevert`].
    AcceptStale(StaleAcceptance),
    /// Let metad widen the stride of the volume and of its clones when their data needs that.
    AutoStride,
    /// Give the volume a replica of a shard group on a store unless it has one there, and keep its other replicas. For
    /// the first volume of a family, also record that all members move there (rule V8). The leader proposes this.
    SetDestination(Destination),
    /// Widen an automatic stride (rule V24). The leader proposes this.
    Widen(Widening),
    /// Delete or roll back the volume, unless it has left this revision.
    IfRevision {
        revision: Revision,
        change: GuardedChange,
    },
}

/// The arguments of [`VolumeChange::AcceptStale`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct StaleAcceptance {
    /// The epoch of the sender, which has attached the volume.
    pub epoch: Epoch,
    /// The membership on which the sender has based its choice.
    pub seq: MembershipSeq,
    /// The new in-sync set.
    pub members: BTreeSet<ReplicaId>,
    /// The other replicas that have nothing newer than those members. All remaining replicas are recreated.
    pub older: BTreeSet<ReplicaId>,
    /// The complete snapshots that a member lacks.
    pub lost_snapshots: BTreeSet<Generation>,
    /// The rollback, import or restore that was running when a member fell out of sync.
    pub unfinished: Unfinished,
}

/// The arguments of [`VolumeChange::AttachForVm`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct VmRequest {
    pub host: HostId,
    /// [`Via::Auto`] accepts the front end of a volume that is in use.
    pub via: Via,
    /// If another host has the volume, form a pair with it.
    pub migrate: bool,
    /// The request comes from an orchestrator, like [`VolumeChange::Publish`].
    pub publish: bool,
    /// The volume's offline stores. The leader fills this in.
    pub offline: BTreeSet<StoreId>,
}

impl VmRequest {
    pub const fn new(host: HostId) -> Self {
        Self {
            host,
            via: Via::Auto,
            migrate: false,
            publish: false,
            offline: BTreeSet::new(),
        }
    }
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
