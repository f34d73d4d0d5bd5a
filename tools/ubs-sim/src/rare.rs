//! How often the rare paths were taken. A simulator that never gets there proves nothing.

use std::collections::BTreeMap;

macro_rules! rare {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal, $must:literal;)*) => {
        /// A path that must be taken now and then.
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

            /// Whether many seeds that never take it are a failure. Some are too rare for that, and only counted.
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
    /// A restarted daemon had to wait, because the leader still took its previous process for alive.
    RegistrationDeferred = "registration deferred by the leader", true;
    /// No other store served the newer data yet.
    SetBackDeferred = "report of a reverted store deferred by the leader", false;
    BatchDeleted = "log entries of a batch of volumes counted", true;
    ExpiryDelayed = "expiry delayed by a clone in the trash", true;
    TrashExpired = "volume expired in the trash", true;
    /// No store could take all that it had.
    Split = "moved off a store in pieces", true;
    /// The volume was to have another number of replicas.
    Copies = "other number of replicas wanted", true;
    /// Its replicas were to lie on more stores each.
    Spread = "more stores wanted", true;
    /// A storaged was told that an in-sync store is lost.
    GivenUp = "brought up to date without a lost store", true;
    /// A client asked for a smaller in-sync set.
    Degraded = "degraded", true;
    DegradedWithoutMetad = "degraded while metad was down", true;
    /// A store lost writes that it had acknowledged.
    Suspect = "a store became suspect", true;
    Resilvered = "resilvered", true;
    PartialWrite = "a write of part of a block", true;
    ResilverDropped = "resilver dropped", true;
    /// A dropped resilver began again in the same attachment.
    ResilverAgain = "resilver dropped and begun again", true;
    /// Another member was removed while a resilver ran.
    SecondFailure = "a second replica failed during a resilver", true;
    Joined = "asked to join the in-sync set", true;
    Reconciling = "attached with regions to reconcile", true;
    Reconciled = "reconciled", true;
    ReconcileInterrupted = "reconcile interrupted", true;
    Stable = "marks cleaned", true;
    /// A client was told that it is superseded.
    Fenced = "a client learnt that it is fenced", true;
    /// A superseded client went on after a stop.
    ZombieWokeUp = "a superseded client went on", true;
    /// What it wrote then ended with an error.
    ZombieRefused = "a superseded client's write was refused", true;
    /// A device failed because every in-sync copy of a shard had lost acknowledged writes.
    DataLost = "device failed: unflushed data lost everywhere", true;
    /// A host request ended with an error of the medium.
    MediumFault = "host request failed: medium", true;
    /// A host had as many requests outstanding as hosts under load have.
    DeepQueue = "32 requests outstanding", true;
    /// It had more than it may have in flight to a server.
    ShortQueue = "more requests outstanding than a server's queue takes", true;
    /// One of its requests had to wait, as others had all buffers.
    NoBuffer = "request without a buffer", true;
    ReadFailover = "read of another replica after a failure", true;
    /// A volume was not attached and tried again.
    AttachFailed = "attach failed and tried again", true;
    /// A host served more than one volume.
    SeveralVolumes = "host with several volumes", true;
    /// It served as many as a host of virtual machines.
    ManyVolumes = "host with ten volumes", true;
    /// A volume was to grow while a replica that was there was out of sync.
    GrownInResilver = "volume grown during a resilver", true;
    DeletedInResilver = "volume deleted during a resilver", true;
    /// Somebody waited for a block of a volume that was being restored.
    Awaited = "a block of a restored volume awaited", true;
    /// metad committed a snapshot of several volumes.
    GroupMade = "snapshot of several volumes made", true;
    GroupComplete = "snapshot of several volumes complete", true;
    /// At least two of these volumes were attached when it was made.
    GroupInUse = "snapshot of several attached volumes complete", true;
    /// It was given up, as somebody did not hold his writes until all others did.
    GroupAbandoned = "snapshot of several volumes given up", true;
    /// A clone was made of one of these volumes, for hosts to use.
    NeighbourCloned = "clone of a snapshot of several volumes made", true;
    CloneGrown = "clone grown", false;
    /// A volume of 256 GiB or more was used, on small stores.
    VastVolume = "request to a volume of 256 GiB or more", true;
    /// Of a volume that is far larger than its stores.
    DiscardOverBorder = "discard over the border of large shards", true;
    /// A volume had more replicas than small clusters keep.
    LargeCluster = "volume with 4 or 5 replicas on 6 servers or more", true;
    /// A server had more than one disk.
    SeveralStores = "servers with several stores", true;
    /// Several replicas of a shard were on one server.
    ReplicasTogether = "replicas on one server", true;
    Detached = "detached in order", true;
    /// A volume was attached within 100 ms after it was detached in order.
    AttachedAgainSoon = "attached again within 100 ms", true;
    /// The same, while its host had others.
    BesideAgainSoon = "one of several volumes attached again within 100 ms", true;
    /// A grant reached its host when the attachment had been ended by force.
    GrantLate = "grant of an attachment that is over", false;
    /// A host had lost the volume by force and was to have it again before it heard of that.
    EndedAndWanted = "attachment ended by force and wanted again at once", false;
    /// Operations of an attachment that metad had ended waited for what only metad could do.
    StuckWhenEnded = "clientd restarted, as its ended attachment could not end", false;
    /// A clientd process was killed while it had the volume.
    ClientKilled = "client killed", true;
    DeviceTakenOver = "device taken over from a killed client", true;
    /// A request that the killed one had not answered was issued again.
    Reissued = "request of a killed client issued again", true;
    /// It could not, because unflushed data was lost meanwhile, or the volume was elsewhere.
    DeviceLost = "device of a killed client lost", true;
    StoreKilled = "store killed", true;
    PowerLost = "store lost power", true;
    /// All storage servers lost power at once.
    PowerLostEverywhere = "all stores lost power", true;
    /// All machines started at once, metad's last.
    PoweredOnTogether = "everything powered on at once, metad last", true;
    StoreStopped = "store stopped in order", true;
    /// Stores of a server were served by its second reactor.
    SecondReactor = "served by a second reactor", true;
    /// A storaged came back under another address.
    ServerReaddressed = "server back under another address", true;
    /// A disk came back in another server.
    DiskMoved = "disk put into another server", true;
    SlicesMoved = "attached volume told of another address", true;
    /// A store went out of service because it could not be trusted any more.
    StorePoisoned = "store poisoned", true;
    /// A disk died, and other stores of its server served on.
    DiskDied = "one disk of several died", true;
    /// A blank one took its place meanwhile.
    DiskReplaced = "one disk of several replaced while its server ran", true;
    /// It came back in another server.
    OneDiskMoved = "one disk of several put into another server", true;
    /// A disk did not answer for so long that its store was given nothing more.
    DiskSilent = "disk silent", false;
    /// A store did not open and was tried again.
    StoreNotOpened = "store not opened", false;
    StoreWiped = "store wiped", true;
    /// A store came back with an older image of its disk.
    StoreSetBack = "store set back", true;
    /// A store took in what its disk had become larger by.
    StoreGrown = "store grown", true;
    /// It did, and was killed before anybody heard of it.
    GrownUnheard = "store grown, its word lost", false;
    SnapshotMade = "snapshot made", true;
    /// One was complete on every in-sync store.
    SnapshotComplete = "snapshot complete", true;
    /// It was completed by another attachment than the one in which it was made.
    SnapshotResumed = "snapshot completed after its client had gone", true;
    /// A store that was out was given a snapshot that it had missed.
    SnapshotCaughtUp = "snapshot given to a store that was out", true;
    /// A store that was being given snapshots was lost, or who gave them.
    CatchUpInterrupted = "a store was lost while it was given snapshots", true;
    /// A snapshot was deleted while a store that had it was down or out.
    SnapshotDeletedWithoutAll = "snapshot deleted while a store was away", true;
    /// Extents of a deleted snapshot went over to the next generation.
    Merged = "extents of deleted snapshots merged", true;
    /// A storaged was given a volume that nobody had.
    Maintained = "maintenance began", true;
    MaintenanceReconciled = "maintenance reconciled", true;
    /// It brought a replica up to date.
    MaintenanceResilvered = "maintenance resilvered", true;
    /// It removed a member that said itself that its slice was incomplete.
    MaintenanceRemovedBlank = "maintenance removed a blank member", true;
    /// A storaged proposed a smaller in-sync set while a snapshot was pending and a member was offline.
    MaintenanceDegraded = "maintenance degraded for a snapshot", false;
    MaintenanceSnapshot = "maintenance completed a snapshot", true;
    MaintenanceLetGo = "maintenance let go", true;
    /// It found on the stores what a restored metad did not know.
    MaintenanceVerified = "maintenance verified a membership", true;
    /// It learnt from the stores, or from metad, that another one has the volume.
    MaintenanceFenced = "maintenance fenced", true;
    /// A host was granted the volume while a storaged was at work.
    MaintenanceTakenOver = "host granted a volume under maintenance", true;
    /// Control had no room for what the reactor told of it.
    MaintenanceNewsLost = "news of maintenance lost on the way to control", true;
    MaintenanceFailed = "maintenance ended for lack of a member", true;
    /// Its server was gone, and another one was to go on.
    MaintenanceMoved = "maintenance given to another server", true;
    /// A superseded client's write after a storaged had opened the stores was refused.
    ZombieRefusedByUpkeep = "a write of a client superseded by maintenance was refused", true;
    /// metad came back as it had been some time before.
    Restored = "metad restored from a backup", true;
    /// The stores knew of the membership that was in it.
    FoundAsInBackup = "restored membership confirmed by the stores", true;
    /// They knew of a newer one.
    FoundNewer = "newer membership than restored found on the stores", true;
    GrowthLost = "a restore lost the growth of a volume", true;
    MoveLost = "a restore lost the removal of a replica", true;
    UntrashLost = "a restore put a volume that is in use back into the trash", true;
    DeletionLost = "a restore brought back a deleted volume", true;
    CloneRestored = "a restore with clones", true;
    /// A source was lost while copies of it waited in the target's disk.
    ChoiceAbandoned = "source lost while its copies waited in a disk", true;
    /// All older members were lost when it had joined, and metad then came back as it had been before.
    LeftAlone = "left alone just after joining", true;
    /// A store alone had got to a write when all were lost, and joined the others later.
    Stranded = "back with a write that no other store has", true;
    /// Zeroes came while a blank store was about to join, and its sources did not get to them.
    ZeroedWhileJoining = "zeroed on a blank store only, which then joined", true;
    /// What had failed to be written was written again in the end.
    WrittenAgain = "a block whose write had failed written again in the end", false;
    /// A store lost its medium while nobody had the volume.
    ReplacedWithNobody = "store wiped while nobody had the volume", true;
    /// The volume shows what one of its snapshots shows.
    RolledBack = "rolled back to a snapshot", true;
    /// Another rollback took the place of one that had begun to write.
    RollbackReplaced = "rollback replaced by another", false;
    /// metad was restored while one was under way.
    RollbackAbandoned = "rollback abandoned by a restore", false;
    Cloned = "clone of a snapshot made", true;
    /// It was a snapshot of a clone.
    CloneOfClone = "clone of a clone made", true;
    CloneDeepest = "clone with eight volumes under it made", true;
    CloneSnapshot = "snapshot of a clone complete", true;
    CloneWritten = "clone written to", true;
    /// Who did was gone without a detach.
    CloneWriterDied = "clone left by a client that died", true;
    /// A store that had not been there got a clone's slice brought up to date.
    CloneResilvered = "clone brought up to date on a store that was away", true;
    /// A snapshot went while a clone showed it.
    KeptForClone = "snapshot with clones deleted", true;
    KeptForCopy = "deleted snapshot kept for a store that is out", true;
    /// A restored metad learnt from the stores of a snapshot that it knew nothing of.
    SnapshotFound = "snapshot found on the stores after a restore", true;
    /// It had been deleted, as a store knew that had not answered.
    SnapshotGoneAgain = "snapshot found that had been deleted", false;
    /// A store was brought up to date although writes had lost a block on all others.
    LostCopied = "a lost block copied as lost", true;
    ClockJumped = "a clock jumped ahead", true;
    Spoiled = "a block spoiled on its disk", true;
    SpoiledBit = "a block spoiled by a bit", true;
    /// A write went astray: the place that it was for keeps what it had.
    SpoiledByOld = "a block spoiled by its older content", true;
    /// The place where it landed.
    SpoiledByAnother = "a block spoiled by another one's content", true;
    SpoiledSnapshot = "a block of a snapshot spoiled", true;
    /// Its storaged wrote it again, from another server's replica.
    Healed = "spoiled block healed from another replica", true;
    /// A host wrote to it while another replica was read for it.
    HealRaced = "spoiled block written over while it was to be healed", true;
    /// Another replica had something else than what was written.
    HealRefused = "another replica's content refused for healing", false;
    ServerLost = "server lost for good", true;
    /// Each of its outages was shorter than `--replace-after`.
    LostServerFlapped = "lost server reported for a moment", true;
    HostLost = "host lost for good", true;
    LeaderChangedAfterLoss = "leader changed after a permanent loss", true;
    /// A one-replica volume lost its data, and was reported as unavailable while all others were repaired.
    OnlyReplicaLost = "only replica of a volume lost for good", true;
    DetachedFromLostHost = "volume detached from a lost host and repaired", true;
    /// The server had not created its slice yet.
    LostDuringCreation = "server lost for good while a volume was created", true;
    LostDuringGrowth = "server lost for good while a volume was grown", true;
    CutDuringCreation = "power cut while a volume was created", true;
    CutDuringGrowth = "power cut while a volume was grown", true;
    CreatedByRack = "replica of a new volume placed by rack", true;
    MovedByRack = "replica moved, replaced or added by rack", true;
    /// A replica was missing when the reported health was checked.
    ReportedDegraded = "volume correctly reported as degraded", true;
    ReportedUnavailable = "volume without a replica reported as unavailable", true;
    AnswerLost = "answer of metad lost", true;
    /// A command reached metad more than once.
    AskedAgain = "metad asked again", true;
}

/// The counts of a run, or of many.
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

    /// Paths that were never taken and must be.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let never = Rare::ALL
            .iter()
            .filter(|r| r.must_happen() && self.of(**r) == 0);
        never.map(|r| r.name()).collect()
    }
}
