//! Coverage counters for rare paths. A simulator that never reaches a path proves nothing about it.
//!
//! The names appear in the summary of a run. They are not a stable interface.

use std::collections::BTreeMap;

/// A kind of seed. Some rare paths occur only in one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeedKind {
    WithoutS3Replicas,
    WithS3Replicas,
    /// A seed with security is also of one of the other kinds.
    WithSecurity,
    /// The same holds for a seed with pools and rate limits.
    WithPools,
    /// The same holds for a seed that migrates a virtual machine.
    WithPairs,
}

macro_rules! rare {
    ($(@$kind:ident $($(#[doc = $doc:literal])* $variant:ident = $name:literal, $must:literal;)*)*) => {
        /// A rare path whose occurrences are counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Rare {
            $($($(#[doc = $doc])* $variant,)*)*
        }

        impl Rare {
            pub(crate) const ALL: &[Self] = &[$($(Self::$variant,)*)*];

            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $($(Self::$variant => $name,)*)*
                }
            }

            /// Returns whether a run of many seeds fails if this path is never taken. Some paths are too rare for that,
            /// and are only counted.
            pub(crate) const fn must_happen(self) -> bool {
                match self {
                    $($(Self::$variant => $must,)*)*
                }
            }

            /// Returns the kind of seed that is expected to take this path.
            pub(crate) const fn seed_kind(self) -> SeedKind {
                match self {
                    $($(Self::$variant)|* => SeedKind::$kind,)*
                }
            }
        }
    };
}

rare! {
    @WithoutS3Replicas
    Moved = "replica moved to another store", true;
    StoreFilled = "store filled during moves and faults", false;
    Widened = "stride widened automatically", false;
    WidenedInTurns = "stride widened without a second copy", false;
    Drained = "replica moved off a draining store", true;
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
    Split = "slice split across several stores by a move", true;
    /// The operator requested a different number of replicas.
    ReplicasChanged = "replica count changed", true;
    /// The operator requested a larger stride.
    StrideIncreased = "stride increased", true;
    /// A storaged was told to continue without a lost in-sync store.
    DeclaredLost = "resilver continued after a store was declared lost", true;
    /// A client asked for a smaller in-sync set.
    Degraded = "degraded", true;
    DegradedWithoutMetad = "degraded while metad was down", true;
    /// A store lost writes that it had acknowledged.
    Suspect = "a store became suspect", true;
    Resilvered = "resilvered", true;
    PartialWrite = "a write of part of a block", true;
    ResilverAborted = "resilver aborted", true;
    /// An aborted resilver restarted in the same attachment.
    ResilverRestarted = "resilver aborted and restarted", true;
    /// Another member was removed while a resilver ran.
    SecondFailure = "a second replica failed during a resilver", true;
    Joined = "asked to join the in-sync set", true;
    Reconciling = "attached with regions to reconcile", true;
    Reconciled = "reconciled", true;
    ReconcileInterrupted = "reconcile interrupted", true;
    MarksCleared = "write-intent bits cleared", true;
    /// A client was told that it is superseded.
    Fenced = "a client learnt that it is fenced", true;
    /// A superseded client resumed after a suspension.
    SupersededResumed = "a superseded client resumed", true;
    /// A write of that client failed.
    SupersededWriteRefused = "a superseded client's write was refused", true;
    /// A device failed because every in-sync copy of a shard had lost acknowledged writes.
    DataLost = "device failed: unflushed data lost everywhere", true;
    /// A member that had lost its cache was sent unflushed writes again.
    Resent = "unflushed writes sent again", true;
    /// It failed one of them.
    ResendFailed = "a write that was sent again failed", false;
    /// A host request failed with a media error.
    MediumFault = "host request failed with a media error", true;
    /// A host had as many outstanding requests as a host under real load.
    DeepQueue = "32 requests outstanding", true;
    /// A host had more requests than it may have in flight to a server.
    ShortQueue = "more requests outstanding than a server's queue depth", true;
    /// A request had to wait because all buffers were in use.
    NoBuffer = "request waited for a buffer", true;
    ReadFailover = "read failed over to another replica", true;
    /// An attach failed and was retried.
    AttachFailed = "attach failed and was retried", true;
    /// A host served more than one volume.
    SeveralVolumes = "host with several volumes", true;
    /// A host served as many volumes as a hypervisor would.
    ManyVolumes = "host with ten volumes", true;
    /// A volume was grown while one of its online replicas was out of sync.
    GrownInResilver = "volume grown during a resilver", true;
    DeletedInResilver = "volume deleted during a resilver", true;
    /// A request waited for a block of an instant restore.
    RestoreWait = "request waited for a block of an instant restore", true;
    /// metad committed a group snapshot.
    GroupCreated = "group snapshot created", true;
    GroupComplete = "group snapshot complete", true;
    /// At least two of the group's volumes were attached when it was taken.
    GroupInUse = "group snapshot of attached volumes complete", true;
    /// A group snapshot was aborted, because a holder did not hold its writes until all others did.
    GroupAborted = "group snapshot aborted", true;
    /// A part of a group snapshot was cloned for hosts to use.
    NeighbourCloned = "clone of a group snapshot created", true;
    BothReactorsServed = "both reactors of a host served volumes", true;
    /// The volumes of a group snapshot were on different reactors of one host when it became complete.
    GroupAcrossReactors = "group snapshot across the reactors of a host", false;
    CloneGrown = "clone grown", false;
    /// A volume of 256 GiB or more was used, on small stores.
    HugeVolume = "request to a volume of 256 GiB or more", true;
    /// A discard crossed a shard boundary of a volume that is far larger than its stores.
    DiscardAcrossShards = "discard across a boundary of large shards", true;
    /// A volume had more replicas than small clusters use.
    LargeCluster = "volume with 4 or 5 replicas on 6 servers or more", true;
    /// A server had more than one disk.
    SeveralStores = "servers with several stores", true;
    /// Several replicas of a shard were on one server.
    ReplicasTogether = "replicas on one server", true;
    Detached = "detached cleanly", true;
    /// A volume was attached within 100 ms after a clean detach.
    ReattachedSoon = "attached again within 100 ms", true;
    /// A neighbour was attached within 100 ms after a clean detach.
    NeighbourReattachedSoon = "one of several volumes attached again within 100 ms", true;
    /// A grant reached its host after the attachment had been ended by force.
    GrantLate = "grant arrived after its attachment had ended", false;
    /// A volume was force-detached and requested on the same host again before that host was notified.
    EndedAndWanted = "volume force-detached and immediately requested again", false;
    /// Requests of an attachment that metad had ended waited for a change that only metad could make.
    DetachTimedOut = "detach of an ended attachment timed out", false;
    /// A clientd was killed while it served the volume.
    ClientKilled = "client killed", true;
    /// A clientd that was asked to stop left no write-intent bits for its successor.
    StopCleared = "planned stop of a client cleared all write-intent bits", true;
    StopTimedOut = "planned stop of a client timed out", false;
    DeviceTakenOver = "device taken over from a killed client", true;
    /// A request that the killed clientd had not answered was reissued.
    Reissued = "request of a killed client reissued", true;
    /// A takeover failed, because unflushed data was lost in the meantime or the volume was attached elsewhere.
    DeviceLost = "device of a killed client lost", true;
    StoreKilled = "store killed", true;
    PowerLost = "store lost power", true;
    /// All storage servers lost power at once.
    PowerLostEverywhere = "all stores lost power", true;
    /// All machines started at once, and metad last.
    PoweredOnTogether = "everything powered on at once, metad last", true;
    StoreStopped = "store stopped cleanly", true;
    LateDisk = "disk slow until the faults end", true;
    FoundSlow = "store found to be slow", true;
    FastAgain = "store no longer slow", true;
    MemberFull = "member refused a write for lack of space", false;
    MemberHasSpace = "full member has space again", false;
    CellsPacked = "cells of snapshots moved by packing", true;
    ExtentsUnpacked = "packed cell given its own extent", false;
    /// Stores of a server were served by its second reactor.
    SecondReactor = "served by a second reactor", true;
    /// A storaged returned at another address.
    ServerReaddressed = "server returned at another address", true;
    /// A disk returned in another server.
    DiskMoved = "disk moved to another server", true;
    SlicesMoved = "attached volume notified of a new address", true;
    /// A store went out of service because it could no longer be trusted.
    StorePoisoned = "store poisoned", true;
    /// A disk failed while other stores of its server kept serving.
    DiskFailed = "one disk of several failed", true;
    /// A failed disk was replaced by a blank one while its server was running.
    DiskReplaced = "one disk of several replaced while its server ran", true;
    /// A failed disk returned in another server.
    OneDiskMoved = "one disk of several moved to another server", true;
    /// A disk was unresponsive for so long that its store was given no more requests.
    DiskUnresponsive = "disk unresponsive", false;
    /// A store failed to open and was retried.
    StoreNotOpened = "store failed to open", false;
    StoreWiped = "store wiped", true;
    /// A store returned with its disk reverted to an older image.
    StoreReverted = "store reverted to an older image", true;
    RevertedToLiveImage = "server reverted to an image of its running store", false;
    /// A store grew into its enlarged disk.
    StoreGrown = "store grown", true;
    /// A store grew, and was killed before it could report that.
    GrowthUnreported = "store killed before it reported its growth", false;
    SnapshotCreated = "snapshot created", true;
    /// A snapshot was complete on every in-sync store.
    SnapshotComplete = "snapshot complete", true;
    /// A snapshot was completed by a later attachment than the one in which it was begun.
    SnapshotResumed = "snapshot completed by a later attachment", true;
    /// An out-of-sync store received a snapshot that it had missed.
    SnapshotCaughtUp = "missed snapshot copied to an out-of-sync store", true;
    /// The copying of missed snapshots was interrupted by the loss of the store or the client.
    CatchUpInterrupted = "copying of missed snapshots interrupted", true;
    /// A snapshot was deleted while one of its stores was offline or out of sync.
    SnapshotDeletedWithoutAll = "snapshot deleted while a store was offline or out of sync", true;
    /// Extents of a deleted snapshot were merged into the next generation.
    Merged = "extents of deleted snapshots merged", true;
    /// The blocks of a newer generation were copied into the extent of a deleted snapshot.
    MergedBackward = "extents of deleted snapshots merged backward", true;
    CommitWithData = "journal records with the data of first writes", true;
    BlockRedone = "blocks that an open wrote from the journal", false;
    CombinedRead = "combined reads of fragmented data", true;
    CombinedReadFailed = "combined reads that were repeated separately", false;
    /// A storaged was granted a detached volume for an offline resilver.
    OfflineBegan = "offline resilver started", true;
    OfflineReconciled = "offline resilver reconciled a volume", true;
    /// An offline resilver completed a replica.
    OfflineResilvered = "offline resilver completed a replica", true;
    /// An offline resilver removed a member that reported its slice as incomplete.
    OfflineRemovedBlank = "offline resilver removed a blank member", true;
    /// A storaged proposed a smaller in-sync set while a snapshot was pending and a member was offline.
    OfflineDegraded = "offline resilver degraded a volume for a snapshot", false;
    OfflineSnapshot = "offline resilver completed a snapshot", true;
    OfflineDetached = "offline resilver released its volume", true;
    /// A storaged verified a volume against its stores after a restore of metad.
    OfflineVerified = "offline resilver verified a membership", true;
    /// A storaged learned from the stores or from metad that the volume has another holder.
    OfflineFenced = "offline resilver fenced", true;
    /// A host was granted the volume during an offline resilver.
    OfflineTakenOver = "host granted a volume during an offline resilver", true;
    /// An offline resilver event was dropped on its way to the control thread.
    OfflineEventLost = "offline resilver event dropped before the control thread", true;
    OfflineFailed = "offline resilver failed because a member was unavailable", true;
    /// An offline resilver was reassigned because its server was offline.
    OfflineReassigned = "offline resilver reassigned to another server", true;
    /// A superseded client's write was refused after a storaged had opened the stores.
    OfflineFencedWrite = "write refused after an offline resilver superseded its client", true;
    /// metad was restored to an earlier state.
    MetadRestored = "metad restored from a backup", true;
    /// The stores confirmed the membership in the backup.
    FoundAsInBackup = "restored membership confirmed by the stores", true;
    /// The stores knew a newer membership.
    FoundNewer = "stores had a newer membership than the restored metad", true;
    GrowthLost = "a restore lost the growth of a volume", true;
    MoveLost = "a restore lost the removal of a replica", true;
    ReplicaAdopted = "a restored metad adopted newer replicas of a volume", true;
    VolumeAdopted = "a restored metad adopted a newer volume", true;
    RestoredDuringAdoption = "metad restored while an adoption was pending", false;
    StaleAccepted = "the operator adopted a volume with --accept-stale", false;
    MetadRebuilt = "metad rebuilt from the stores", true;
    CloneRebuilt = "a rebuild recovered a clone", false;
    MetadReverted = "a reverted metad stopped and was recovered", true;
    LastReplicaLost = "the operator accepted a stale replica", true;
    RevertAccepted = "the operator accepted a reverted last replica", true;
    HeldSliceAccepted = "the operator accepted the last copy of only some shards", false;
    RevertedToRecentImage = "a server was rolled back by only its last writes", true;
    HeldAcrossRestore = "metad was restored between a revert and its repair", false;
    LeftoversDeleted = "the operator deleted leftover slices", true;
    UntrashLost = "a restore put a volume that is in use back into the trash", true;
    DeletionLost = "a restore lost the deletion of a volume", true;
    CloneRestored = "a restore with clones", true;
    /// The source of a reconciliation was lost while copies from it were queued in the target's disk.
    SourceAbandoned = "reconcile source lost while its copies were queued on a disk", true;
    /// All older members were lost just after a store had joined, and metad was then restored to before the join.
    LeftAlone = "all older members lost just after a store joined", true;
    /// Only one store had applied a write when all were lost, and it rejoined the others later.
    Stranded = "store returned with a write that no other store has", true;
    /// A zeroing reached a blank store that was about to join, but not its sources.
    ZeroedWhileJoining = "zeroed on a blank store only, which then joined", true;
    /// A block whose write had failed was rewritten during the final checks.
    FailedBlockRewritten = "failed block rewritten during the final checks", false;
    /// A store lost its disk while the volume was detached.
    WipedWhileDetached = "store wiped while the volume was detached", true;
    /// A rollback completed.
    RolledBack = "rolled back to a snapshot", true;
    RollbackLostBlocks = "rollback recorded unreadable blocks as lost", false;
    BackupObstacleDeleted = "snapshot or clone deleted because a backup could not read it", false;
    /// A rollback that had begun to write was replaced by another.
    RollbackReplaced = "rollback replaced by another", false;
    /// metad was restored during a rollback.
    RollbackAbandoned = "rollback abandoned by a restore", false;
    Cloned = "clone of a snapshot created", true;
    /// A snapshot of a clone was cloned.
    CloneOfClone = "clone of a clone created", true;
    CloneDeepest = "clone with eight ancestors created", true;
    CloneFlattened = "clone flattened", true;
    CloneSnapshot = "snapshot of a clone complete", true;
    CloneWritten = "clone written to", true;
    /// A clone's client died without detaching.
    CloneWriterDied = "client of a clone died without detaching", true;
    /// A clone's slice was resilvered on a store that had been offline.
    CloneResilvered = "clone resilvered on a store that was offline", true;
    /// A snapshot was deleted while it had a clone.
    RetainedForClone = "snapshot with clones deleted", true;
    RetainedForResilver = "deleted snapshot retained for an out-of-sync store", true;
    /// A restored metad learned of an unknown snapshot from the stores.
    SnapshotFound = "snapshot found on the stores after a restore", true;
    /// A recovered snapshot turned out to be deleted, according to a store that had not answered at first.
    SnapshotGoneAgain = "recovered snapshot turned out to be deleted", false;
    /// A store was resilvered although failed writes had made a block unreadable on all others.
    LostCopied = "unreadable block resilvered as unreadable", true;
    ClockJumped = "a clock jumped ahead", true;
    DataCorrupted = "data corrupted on disk", true;
    ChecksumsCorrupted = "checksum block corrupted", true;
    JournalCorrupted = "journal corrupted", true;
    MetadataCorrupted = "metadata corrupted", true;
    StoppedDiskCorrupted = "disk of a stopped server corrupted", true;
    CorruptedAfterUpgrade = "disk corrupted after an upgrade", true;
    CorruptEverywhere = "block corrupted on every replica", true;
    PayloadCorrupted = "payload corrupted on the wire", true;
    UnfinishedAccepted = "unfinished rollback accepted after a restore of metad", false;
    Confirmed = "doubtful block confirmed by another replica", true;
    GuessedRight = "intact block accepted by a guess", true;
    GuessedWrong = "damaged block accepted by a guess", true;
    EqualDamage = "damaged block accepted, because two disks agree on it", false;
    ReadWithoutGoodCopy = "read failed without a reachable good copy", true;
    SectorOverwritten = "block corrupted by an overwritten sector", true;
    BitFlip = "block corrupted by a bit flip", true;
    /// A write was misdirected, so its intended block kept the old contents.
    LostWrite = "block corrupted by a lost write", true;
    /// A misdirected write overwrote another block.
    MisdirectedWrite = "block corrupted by a misdirected write", true;
    SnapshotCorrupted = "block of a snapshot corrupted", true;
    /// A storaged rewrote a corrupt block from another server's replica.
    Healed = "corrupt block healed from another replica", true;
    /// A host overwrote a corrupt block while another replica was being read to heal it.
    HealRaced = "corrupt block overwritten while it was being healed", true;
    /// Another replica's data did not match the checksum of a corrupt block.
    HealRefused = "another replica's data rejected for healing", false;
    ServerLost = "server lost permanently", true;
    /// A lost server restarted briefly. Each of its outages was shorter than `--replace-after`.
    LostServerFlapped = "lost server restarted briefly", true;
    HostLost = "host lost permanently", true;
    LeaderChangedAfterLoss = "leader changed after a permanent loss", true;
    /// A one-replica volume lost its data, and was reported as unavailable while all others were repaired.
    OnlyReplicaLost = "only replica of a volume lost permanently", true;
    DetachedFromLostHost = "volume detached from a lost host and repaired", true;
    /// A server was lost before it had created its slice of a new volume.
    LostDuringCreation = "server lost permanently while a volume was created", true;
    LostDuringGrowth = "server lost permanently while a volume was grown", true;
    CutDuringCreation = "power cut while a volume was created", true;
    CutDuringGrowth = "power cut while a volume was grown", true;
    CreatedByRack = "replica of a new volume placed by rack", true;
    MovedByRack = "replica moved, replaced or added by rack", true;
    /// A replica was missing when the reported health was checked.
    ReportedDegraded = "volume correctly reported as degraded", true;
    ReportedUnavailable = "volume without a replica reported as unavailable", true;
    ReplyLost = "reply from metad lost", true;
    /// A command reached metad more than once.
    RequestRepeated = "request to metad repeated", true;

    @WithS3Replicas
    /// A gateway's store was far smaller than the volume.
    SmallGateway = "S3 replica on a small store", true;
    S3ReplicaAdded = "S3 replica added to a volume in use", true;
    S3ReplicaRemoved = "S3 replica removed", true;
    Offloaded = "S3 slice offloaded", true;
    OffloadRefused = "offload refused by the store", false;
    /// The user deleted the snapshot of the newest backup before a gateway had offloaded to it.
    DeletedBeforeOffload = "snapshot deleted before its offload", true;
    /// metad did not retain that snapshot, so the stores dropped it.
    DroppedBeforeOffload = "snapshot dropped before its offload", true;
    CloneBackedUp = "backup for the S3 replica of a clone", true;
    ReadFromBucket = "blocks read from the bucket", true;
    /// A gateway compared two backups for a resilver or a backup.
    ChangesFromBucket = "changed blocks listed from the bucket", true;
    BucketReadRepeated = "read repeated because the bucket was offline", false;
    BucketReadDamaged = "read failed because a backup was damaged", false;
    BucketOffline = "bucket offline", true;
    BucketErased = "bucket lost permanently", true;
    GatewayLost = "disk of a gateway lost", true;
    FullReplicaLost = "full replica lost beside an S3 replica", true;
    /// The backup machine read a whole snapshot for the user.
    SnapshotRead = "snapshot read through a view", true;
    BackupFailed = "backup job failed", true;
    BackupKilled = "backup job killed", true;
    BackupPruned = "backup deleted by retention", true;
    PrunedWithoutGateway = "backups pruned while a gateway was offline", true;
    ReadWithoutGet = "volume with an S3 replica read without a GET", true;
    ReconciledWithoutBucket = "client killed while the bucket was offline", true;

    @WithSecurity
    SecureFromStart = "security required from the start", true;
    SecurityBegun = "security begun while a volume was attached", true;
    SecurityRequired = "security required after a migration", true;
    SecurityRelaxed = "security relaxed", true;
    WireChanged = "wire mode changed", true;
    Rekeyed = "key rotation finished", true;
    StoreMoveAllowed = "move of a disk confirmed", false;
    SecureRestore = "metad restored with security", true;
    SecureRebuild = "metad rebuilt with security", true;
    HandshakeEncrypted = "handshake for an encrypted wire", true;
    HandshakeClear = "handshake for a clear wire", true;
    HandshakeFailed = "handshake failed", true;
    PlaintextFallback = "fallback to plaintext", true;
    /// The intruder's commands succeeded while its rights were valid, so their later refusal has a meaning.
    IntruderServed = "intruder served before its rights ended", true;
    ForeignNqnRefused = "refused: NQN of another machine", true;
    PlaintextRefused = "refused: plaintext", true;
    NoTicketRefused = "refused: no ticket", true;
    ForeignTicketRefused = "refused: ticket of another host", true;
    ForgedTicketRefused = "refused: ticket signed with another key", true;
    MadeUpEpochRefused = "refused: epoch that the ticket does not name", true;
    EndedHoldRefused = "refused: ticket of an ended attachment", true;
    EndedViewRefused = "refused: ticket of an ended view", true;
    RevokedRefused = "refused: revoked certificate", true;
    RefusedWhileConnected = "refused on an association that was served before", true;
    /// The server had not heard from metad since its start.
    RefusedAfterRestart = "refused from the saved state after a restart", true;
    RefusedAfterRestore = "refused after a restore of metad", false;

    @WithPools
    MovedToPool = "replica placed during a change of pool", true;
    MovedWithinPool = "replica moved, replaced or added within its pool", true;
    CloneChangedPool = "replica of a clone placed during a change of pool", true;
    PoolChangeReversed = "change of pool reversed halfway", true;
    PoolReached = "change of pool finished", true;
    Throttled = "request delayed by a rate limit", true;
    LimitChangedInWait = "rate limit changed while requests waited", true;

    @WithPairs
    GuestMigrated = "guest migrated", true;
    SwitchedOver = "switchover", true;
    SwitchedDegraded = "switchover while a replica was out of sync", true;
    SwitchedWithS3 = "switchover with an S3 replica", true;
    SwitchedSecurely = "switchover with security", true;
    EqualGranted = "grant with a report of equal replicas", true;
    ResilverResumed = "resilver resumed after a switchover", false;
    NotResumed = "attach of a released device failed", true;
    ReleaseNotRecorded = "record of a release could not be written", true;
    GuestNotAdmitted = "guest's request waited without a buffer", true;
    GuestWriteHeld = "guest's write waited in the gate with its payload", true;
    GuestInterrupted = "guest's attachment ended by a fenced membership change", true;
    HolderRestarted = "guest's device taken over by the holder", true;
    StandbyRestarted = "guest's device taken over by the standby", true;
    GuestKeptDevice = "detach refused under a running guest", true;
    ForcedFromPair = "host removed from a pair by force", true;
    ResumedAfterLoss = "standby resumed after the loss of the holder", true;
    GuestReclaimed = "guest kept its disk through a restore of metad", true;
    DeviceReclaimed = "open device kept through a restore of metad", true;
    ReclaimRefused = "reclaim of an open device refused", false;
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
    pub(crate) fn missing(&self) -> impl Iterator<Item = Rare> {
        let all = Rare::ALL.iter().copied();
        all.filter(|path| path.must_happen() && self.of(*path) == 0)
    }
}
