//! Coverage counters for rare paths. A simulator that never reaches a path proves nothing about it.
//!
//! The names are keys of the JSON summary, so they do not change.

use std::collections::BTreeMap;

macro_rules! rare {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal, $must:literal;)*) => {
        /// A rare path whose occurrences are counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Rare {
            $($(#[doc = $doc])* $variant,)*
        }

        impl Rare {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns whether a run of many seeds fails if this path is never taken. Some paths are too rare for that,
            /// and are only counted.
            pub(crate) const fn must_happen(self) -> bool {
                match self {
                    $(Self::$variant => $must,)*
                }
            }
        }
    };
}

rare! {
    Moved = "moved to another store", true;
    Drained = "moved off a store that is to be empty", true;
    /// The leader replaced an offline store, or moved a clone after its parent.
    MovedByLeader = "moved by the leader without a drain", true;
    LeaderChanged = "change of leader", true;
    /// A restarted daemon had to wait, because the leader still considered its previous process alive.
    RegistrationDeferred = "registration deferred by the leader", true;
    /// The leader deferred the report of a reverted store, because no other store served the newer data yet.
    RevertReportDeferred = "report of a reverted store deferred by the leader", false;
    BatchDeleted = "log entries of a batch of volumes counted", true;
    ExpiryDelayed = "expiry delayed by a clone in the trash", true;
    TrashExpired = "volume expired in the trash", true;
    /// No single store could take over all the shards of a slice.
    Split = "moved off a store in pieces", true;
    /// The operator requested a different number of replicas.
    ReplicasChanged = "other number of replicas wanted", true;
    /// The operator requested a larger stride.
    StrideIncreased = "more stores wanted", true;
    /// A storaged was told to continue without a lost in-sync store.
    DeclaredLost = "brought up to date without a lost store", true;
    /// A client asked for a smaller in-sync set.
    Degraded = "degraded", true;
    DegradedWithoutMetad = "degraded while metad was down", true;
    /// A store lost writes that it had acknowledged.
    Suspect = "a store became suspect", true;
    Resilvered = "resilvered", true;
    PartialWrite = "a write of part of a block", true;
    ResilverAborted = "resilver dropped", true;
    /// An aborted resilver restarted in the same attachment.
    ResilverRestarted = "resilver dropped and begun again", true;
    /// Another member was removed while a resilver ran.
    SecondFailure = "a second replica failed during a resilver", true;
    Joined = "asked to join the in-sync set", true;
    Reconciling = "attached with regions to reconcile", true;
    Reconciled = "reconciled", true;
    ReconcileInterrupted = "reconcile interrupted", true;
    MarksCleared = "marks cleaned", true;
    /// A client was told that it is superseded.
    Fenced = "a client learnt that it is fenced", true;
    /// A superseded client resumed after a suspension.
    SupersededResumed = "a superseded client went on", true;
    /// A write of that client failed.
    SupersededWriteRefused = "a superseded client's write was refused", true;
    /// A device failed because every in-sync copy of a shard had lost acknowledged writes.
    DataLost = "device failed: unflushed data lost everywhere", true;
    /// A host request failed with a media error.
    MediumFault = "host request failed: medium", true;
    /// A host had as many outstanding requests as a host under real load.
    DeepQueue = "32 requests outstanding", true;
    /// A host had more requests than it may have in flight to a server.
    ShortQueue = "more requests outstanding than a server's queue takes", true;
    /// A request had to wait because all buffers were in use.
    NoBuffer = "request without a buffer", true;
    ReadFailover = "read of another replica after a failure", true;
    /// An attach failed and was retried.
    AttachFailed = "attach failed and tried again", true;
    /// A host served more than one volume.
    SeveralVolumes = "host with several volumes", true;
    /// A host served as many volumes as a hypervisor would.
    ManyVolumes = "host with ten volumes", true;
    /// A volume was grown while one of its online replicas was out of sync.
    GrownInResilver = "volume grown during a resilver", true;
    DeletedInResilver = "volume deleted during a resilver", true;
    /// A request waited for a block of an instant restore.
    RestoreWait = "a block of a restored volume awaited", true;
    /// metad committed a group snapshot.
    GroupCreated = "snapshot of several volumes made", true;
    GroupComplete = "snapshot of several volumes complete", true;
    /// At least two of the group's volumes were attached when it was taken.
    GroupInUse = "snapshot of several attached volumes complete", true;
    /// A group snapshot was aborted, because a holder did not hold its writes until all others did.
    GroupAborted = "snapshot of several volumes given up", true;
    /// A part of a group snapshot was cloned for hosts to use.
    NeighbourCloned = "clone of a snapshot of several volumes made", true;
    CloneGrown = "clone grown", false;
    /// A volume of 256 GiB or more was used, on small stores.
    HugeVolume = "request to a volume of 256 GiB or more", true;
    /// A discard crossed a shard boundary of a volume that is far larger than its stores.
    DiscardAcrossShards = "discard over the border of large shards", true;
    /// A volume had more replicas than small clusters use.
    LargeCluster = "volume with 4 or 5 replicas on 6 servers or more", true;
    /// A server had more than one disk.
    SeveralStores = "servers with several stores", true;
    /// Several replicas of a shard were on one server.
    ReplicasTogether = "replicas on one server", true;
    Detached = "detached in order", true;
    /// A volume was attached within 100 ms after a clean detach.
    ReattachedSoon = "attached again within 100 ms", true;
    /// A neighbour was attached within 100 ms after a clean detach.
    NeighbourReattachedSoon = "one of several volumes attached again within 100 ms", true;
    /// A grant reached its host after the attachment had been ended by force.
    GrantLate = "grant of an attachment that is over", false;
    /// A volume was force-detached and requested on the same host again before that host was notified.
    EndedAndWanted = "attachment ended by force and wanted again at once", false;
    /// Requests of an attachment that metad had ended waited for a change that only metad could make.
    StuckWhenEnded = "clientd restarted, as its ended attachment could not end", false;
    /// A clientd was killed while it served the volume.
    ClientKilled = "client killed", true;
    DeviceTakenOver = "device taken over from a killed client", true;
    /// A request that the killed clientd had not answered was reissued.
    Reissued = "request of a killed client issued again", true;
    /// A takeover failed, because unflushed data was lost in the meantime or the volume was attached elsewhere.
    DeviceLost = "device of a killed client lost", true;
    StoreKilled = "store killed", true;
    PowerLost = "store lost power", true;
    /// All storage servers lost power at once.
    PowerLostEverywhere = "all stores lost power", true;
    /// All machines started at once, and metad last.
    PoweredOnTogether = "everything powered on at once, metad last", true;
    StoreStopped = "store stopped in order", true;
    /// Stores of a server were served by its second reactor.
    SecondReactor = "served by a second reactor", true;
    /// A storaged returned at another address.
    ServerReaddressed = "server back under another address", true;
    /// A disk returned in another server.
    DiskMoved = "disk put into another server", true;
    SlicesMoved = "attached volume told of another address", true;
    /// A store went out of service because it could no longer be trusted.
    StorePoisoned = "store poisoned", true;
    /// A disk failed while other stores of its server kept serving.
    DiskFailed = "one disk of several died", true;
    /// A failed disk was replaced by a blank one while its server was running.
    DiskReplaced = "one disk of several replaced while its server ran", true;
    /// A failed disk returned in another server.
    OneDiskMoved = "one disk of several put into another server", true;
    /// A disk was unresponsive for so long that its store was given no more requests.
    DiskUnresponsive = "disk silent", false;
    /// A store failed to open and was retried.
    StoreNotOpened = "store not opened", false;
    StoreWiped = "store wiped", true;
    /// A store returned with its disk reverted to an older image.
    StoreReverted = "store set back", true;
    /// A store grew into its enlarged disk.
    StoreGrown = "store grown", true;
    /// A store grew, and was killed before it could report that.
    GrowthUnreported = "store grown, its word lost", false;
    SnapshotCreated = "snapshot made", true;
    /// A snapshot was complete on every in-sync store.
    SnapshotComplete = "snapshot complete", true;
    /// A snapshot was completed by a later attachment than the one in which it was begun.
    SnapshotResumed = "snapshot completed after its client had gone", true;
    /// An out-of-sync store received a snapshot that it had missed.
    SnapshotCaughtUp = "snapshot given to a store that was out", true;
    /// The copying of missed snapshots was interrupted by the loss of the store or the client.
    CatchUpInterrupted = "a store was lost while it was given snapshots", true;
    /// A snapshot was deleted while one of its stores was offline or out of sync.
    SnapshotDeletedWithoutAll = "snapshot deleted while a store was away", true;
    /// Extents of a deleted snapshot were merged into the next generation.
    Merged = "extents of deleted snapshots merged", true;
    /// A storaged was granted a detached volume for an offline resilver.
    OfflineBegan = "maintenance began", true;
    OfflineReconciled = "maintenance reconciled", true;
    /// An offline resilver completed a replica.
    OfflineResilvered = "maintenance resilvered", true;
    /// An offline resilver removed a member that reported its slice as incomplete.
    OfflineRemovedBlank = "maintenance removed a blank member", true;
    /// A storaged proposed a smaller in-sync set while a snapshot was pending and a member was offline.
    OfflineDegraded = "maintenance degraded for a snapshot", false;
    OfflineSnapshot = "maintenance completed a snapshot", true;
    OfflineDetached = "maintenance let go", true;
    /// A storaged verified a volume against its stores after a restore of metad.
    OfflineVerified = "maintenance verified a membership", true;
    /// A storaged learned from the stores or from metad that the volume has another holder.
    OfflineFenced = "maintenance fenced", true;
    /// A host was granted the volume during an offline resilver.
    OfflineTakenOver = "host granted a volume under maintenance", true;
    /// An offline resilver event was dropped on its way to the control thread.
    OfflineEventLost = "news of maintenance lost on the way to control", true;
    OfflineFailed = "maintenance ended for lack of a member", true;
    /// An offline resilver was reassigned because its server was offline.
    OfflineReassigned = "maintenance given to another server", true;
    /// A superseded client's write was refused after a storaged had opened the stores.
    OfflineFencedWrite = "a write of a client superseded by maintenance was refused", true;
    /// metad was restored to an earlier state.
    MetadRestored = "metad restored from a backup", true;
    /// The stores confirmed the membership in the backup.
    FoundAsInBackup = "restored membership confirmed by the stores", true;
    /// The stores knew a newer membership.
    FoundNewer = "newer membership than restored found on the stores", true;
    GrowthLost = "a restore lost the growth of a volume", true;
    MoveLost = "a restore lost the removal of a replica", true;
    UntrashLost = "a restore put a volume that is in use back into the trash", true;
    DeletionLost = "a restore brought back a deleted volume", true;
    CloneRestored = "a restore with clones", true;
    /// The source of a reconciliation was lost while copies from it were queued in the target's disk.
    SourceAbandoned = "source lost while its copies waited in a disk", true;
    /// All older members were lost just after a store had joined, and metad was then restored to before the join.
    LeftAlone = "left alone just after joining", true;
    /// Only one store had applied a write when all were lost, and it rejoined the others later.
    Stranded = "back with a write that no other store has", true;
    /// A zeroing reached a blank store that was about to join, but not its sources.
    ZeroedWhileJoining = "zeroed on a blank store only, which then joined", true;
    /// A block whose write had failed was rewritten during the final checks.
    FailedBlockRewritten = "a block whose write had failed written again in the end", false;
    /// A store lost its disk while the volume was detached.
    WipedWhileDetached = "store wiped while nobody had the volume", true;
    /// A rollback completed.
    RolledBack = "rolled back to a snapshot", true;
    /// A rollback that had begun to write was replaced by another.
    RollbackReplaced = "rollback replaced by another", false;
    /// metad was restored during a rollback.
    RollbackAbandoned = "rollback abandoned by a restore", false;
    Cloned = "clone of a snapshot made", true;
    /// A snapshot of a clone was cloned.
    CloneOfClone = "clone of a clone made", true;
    CloneDeepest = "clone with eight volumes under it made", true;
    CloneSnapshot = "snapshot of a clone complete", true;
    CloneWritten = "clone written to", true;
    /// A clone's client died without detaching.
    CloneWriterDied = "clone left by a client that died", true;
    /// A clone's slice was resilvered on a store that had been offline.
    CloneResilvered = "clone brought up to date on a store that was away", true;
    /// A snapshot was deleted while it had a clone.
    RetainedForClone = "snapshot with clones deleted", true;
    RetainedForResilver = "deleted snapshot kept for a store that is out", true;
    /// A restored metad learned of an unknown snapshot from the stores.
    SnapshotFound = "snapshot found on the stores after a restore", true;
    /// A recovered snapshot turned out to be deleted, according to a store that had not answered at first.
    SnapshotGoneAgain = "snapshot found that had been deleted", false;
    /// A store was resilvered although failed writes had made a block unreadable on all others.
    LostCopied = "a lost block copied as lost", true;
    ClockJumped = "a clock jumped ahead", true;
    Corrupted = "a block spoiled on its disk", true;
    BitFlip = "a block spoiled by a bit", true;
    /// A write was misdirected, so its intended block kept the old contents.
    LostWrite = "a block spoiled by its older content", true;
    /// A misdirected write overwrote another block.
    MisdirectedWrite = "a block spoiled by another one's content", true;
    SnapshotCorrupted = "a block of a snapshot spoiled", true;
    /// A storaged rewrote a corrupt block from another server's replica.
    Healed = "spoiled block healed from another replica", true;
    /// A host overwrote a corrupt block while another replica was being read to heal it.
    HealRaced = "spoiled block written over while it was to be healed", true;
    /// Another replica's data did not match the checksum of a corrupt block.
    HealRefused = "another replica's content refused for healing", false;
    ServerLost = "server lost for good", true;
    /// A lost server restarted briefly. Each of its outages was shorter than `--replace-after`.
    LostServerFlapped = "lost server reported for a moment", true;
    HostLost = "host lost for good", true;
    LeaderChangedAfterLoss = "leader changed after a permanent loss", true;
    /// A one-replica volume lost its data, and was reported as unavailable while all others were repaired.
    OnlyReplicaLost = "only replica of a volume lost for good", true;
    DetachedFromLostHost = "volume detached from a lost host and repaired", true;
    /// A server was lost before it had created its slice of a new volume.
    LostDuringCreation = "server lost for good while a volume was created", true;
    LostDuringGrowth = "server lost for good while a volume was grown", true;
    CutDuringCreation = "power cut while a volume was created", true;
    CutDuringGrowth = "power cut while a volume was grown", true;
    CreatedByRack = "replica of a new volume placed by rack", true;
    MovedByRack = "replica moved, replaced or added by rack", true;
    /// A replica was missing when the reported health was checked.
    ReportedDegraded = "volume correctly reported as degraded", true;
    ReportedUnavailable = "volume without a replica reported as unavailable", true;
    ReplyLost = "answer of metad lost", true;
    /// A command reached metad more than once.
    RequestRepeated = "metad asked again", true;
}

/// The counters of one run, or the sum of many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts(BTreeMap<Rare, u64>);

impl Counts {
    pub(crate) fn note(&mut self, what: Rare) {
        self.add(what, 1);
    }

    pub(crate) fn add(&mut self, what: Rare, count: u64) {
        *self.0.entry(what).or_default() += count;
    }

    pub(crate) fn of(&self, what: Rare) -> u64 {
        self.0.get(&what).copied().unwrap_or(0)
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(what, n)| self.add(*what, *n));
    }

    /// Returns the required paths that were never taken.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let never = Rare::ALL
            .iter()
            .filter(|r| r.must_happen() && self.of(**r) == 0);
        never.map(|r| r.name()).collect()
    }
}
