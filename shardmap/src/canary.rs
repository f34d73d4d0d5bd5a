//! Defines test switches (*canaries*) that each disable one safety mechanism in the state machines (cores). A run with
//! a mechanism disabled proves that the simulator detects the resulting fault.
//!
//! Only builds with debug assertions (tests and the simulator) have the switches. In a release build [`enabled`], which
//! returns whether a mechanism is enabled, is a constant, so the compiler removes the checks.
//!
//! The switches are the only global state of the cores. They are thread-local, because each simulated cluster runs on
//! its own thread.

macro_rules! mechanisms {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal;)*) => {
        /// A mechanism that can be disabled. `Model` names the constant that disables the same mechanism in `tla/`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mechanism {
            $($(#[doc = $doc])* $variant,)*
        }

        impl Mechanism {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

mechanisms! {
    /// Hazard: a superseded client opens sessions again. Model: `FFence`.
    EpochFence = "epoch-fence";
    /// Hazard: a store admits commands from a session that has ended. Model: `FSession`.
    SessionFence = "session-fence";
    /// Hazard: a session opens while commands of the previous session are still in flight to the device.
    OpenDrain = "open-drain";
    /// Hazard: a write is acknowledged without a member before metad has recorded the removal of that member.
    /// Model: `FWitness`.
    DegradeBeforeAck = "witness";
    /// Hazard: a write without a durable write-intent bit is not reconciled. Model: `FMark`.
    Mark = "mark";
    /// Hazard: an attach ignores the write-intent bits.
    AttachMarks = "attach-marks";
    /// Hazard: a write-intent bit is cleared although its region was written after the tick. Model: `FTick`.
    Tick = "tick";
    /// Hazard: write-intent bits are cleared while a member is out of sync. Model: `FSticky`.
    StickyMarks = "sticky-marks";
    /// Hazard: a store that lost its volatile state is trusted. Model: `FInc`.
    Incarnation = "incarnation";
    /// Hazard: a resilver copies over a newer write. Model: `FLock`.
    CopyLock = "copy-lock";
    /// Hazard: copies from an abandoned reconcile source land after the copies from the next source. Model: `FDrain`.
    ReconcileDrain = "reconcile-drain";
    /// Hazard: a resilver target misses the writes that are in flight when its resilver begins, because neither the
    /// copies nor the stream of new writes include them. Model: `FInflight`.
    InflightWrites = "inflight-writes";
    /// Hazard: an out-of-sync store loses acknowledged writes with its cache, and rejoins without them. Model: `FLost`.
    RecopyLostWrites = "lost-again";
    /// Hazard: a resilver target keeps data that no other replica has, because only the target marked that region.
    /// Model: `FOwn`.
    OwnMarks = "own-marks";
    /// Hazard: a blank resilver target keeps data that no other replica has, because the blocks are present only there.
    /// Model: `FOwnPresence`.
    OwnPresence = "own-presence";
    /// Hazard: data that an earlier resilver attempt left on the target is assumed to match the source.
    CompareExisting = "kept-digests";
    /// Hazard: a resilver copies every region with a write-intent bit, although only a few of its blocks differ.
    CompareFirst = "compare-first";
    /// Hazard: a busy host slows a resilver down so much that the volume stays degraded for days.
    ResilverShare = "resilver-share";
    /// Hazard: one slow replica delays every write for as long as it is slow.
    RemoveSlow = "remove-slow";
    /// Hazard: a resilver target joins the in-sync set while the copied data is only in its cache. Model: `FJoinFl`.
    JoinFlush = "join-flush";
    /// Hazard: a blank store is mistaken for one that has all the data. Model: `FBlank`.
    Incomplete = "incomplete";
    /// Hazard: a store that has silently lost its data stays in the in-sync set, and the intact store is removed.
    /// Model: `FHear`.
    ProbeBeforeRemove = "hear";
    /// Hazard: a write is acknowledged before the last replica has it.
    AckAll = "ack-all";
    /// Hazard: a flush takes credit for writes that completed after it was sent.
    FlushCredit = "flush-credit";
    /// Hazard: a flush is sent to only one member.
    FlushAll = "flush-all";
    /// Hazard: a FUA write is sent as an ordinary write, but counts as durable.
    Fua = "fua";
    /// Hazard: a store on a write-through device answers that a write is durable before its map change is journaled.
    /// Model: `FDurable`.
    DurableAnswer = "durable-answer";
    /// Hazard: overlapping writes land in different orders on different replicas.
    RangeLock = "range-lock";
    /// Hazard: a read is served by a store that has lost acknowledged writes.
    SuspectRead = "suspect-read";
    /// Hazard: a resilver omits blocks that were written while its target was offline.
    FineBitmap = "fine-bitmap";
    /// Hazard: a store flush does not flush the device, so the extent map refers to data that never became durable.
    DeviceFlush = "device-flush";
    /// Hazard: discarded or zeroed data reappears when its store restarts.
    ZeroEntry = "zero-entry";
    /// Hazard: a backward merge maps copied blocks that a power cut can still lose. Model: `FBackFlush`.
    MergeFlush = "merge-flush";
    /// Hazard: a blank store that has executed a zero command is assumed to match the other replicas in that region.
    /// Model: `FZeroMark`.
    ZeroMark = "zero-mark";
    /// Hazard: a corrupt block is overwritten with data that was not compared with its checksum.
    HealCompare = "heal-compare";
    /// Hazard: a read returns what a failed write left on the device as valid data.
    FailedList = "failed-list";
    /// Hazard: a clone is created on an incomplete parent, and reads zeroes instead of the parent's data.
    CloneParent = "clone-parent";
    /// Hazard: a flatten copies the parent's data into the head, and the clone's snapshots lose it.
    FlattenOldest = "flatten-oldest";
    /// Hazard: a store that was reverted to an older image is treated as up to date.
    RevertDetection = "lives";
    /// Hazard: a store that was reverted to an image of its running server still has the newest open ID.
    AdvanceOpenId = "advance-open-id";
    /// Hazard: the superblock refers to metadata that a store growth has written but a power cut can still lose.
    GrowthFlush = "growth-flush";
    /// Hazard: a rollback is reported as complete, and a power cut then undoes part of it.
    RollbackFlush = "rollback-flush";
    /// Hazard: a rollback keeps blocks that were first written after the snapshot.
    RollbackZero = "rollback-zero";
    /// Hazard: writes carry a generation that a store has not begun, so the store applies them to the previous one.
    BeginAll = "begin-all";
    /// Hazard: in a group snapshot, one volume contains a write while another lacks the earlier write that caused it.
    GroupHold = "group-hold";
    /// Hazard: a snapshot is declared complete while writes to it are in flight.
    SnapshotDrain = "snapshot-drain";
    /// Hazard: a snapshot is declared complete while some of its data is only in volatile caches.
    SnapshotFlush = "snapshot-flush";
    /// Hazard: regions that may differ are reconciled in the head, but stay different in the pending snapshot.
    SnapshotReconcile = "snapshot-reconcile";
    /// Hazard: a store that was out of sync completes snapshots that lack the writes it missed.
    CatchUp = "catch-up";
    /// Hazard: a restored metad is trusted about a membership that the stores know to be outdated. Model: `FStamp`.
    Stamps = "stamps";
    /// Hazard: a store joins and becomes the only in-sync member before an older member has recorded the join. A
    /// restored metad and that older member then agree on a membership without it. Model: `FVouch`.
    StampOlderMember = "vouch";
    /// Hazard: a restored metad serves a volume at the size that it had in the metadata backup. Model: `FSize`.
    RestoredSize = "restored-size";
    /// Hazard: a restored metad deletes a volume that has left the trash since the metadata backup. Model: `FTrash`.
    RestoredTrash = "restored-trash";
    /// Hazard: a server removes and confirms its pending slices again with every new list, so N deletions cost N² log
    /// entries.
    RemoveOnce = "remove-once";
    /// Hazard: the leader writes a refused deletion to the log in every round while a clone keeps its parent in the
    /// trash.
    ClonesExpireFirst = "clones-first";
    /// Hazard: the leader deletes a volume that the operator has just restored from the trash.
    ExpiryGuard = "expiry-guard";
    /// Hazard: a restored metad abandons a group snapshot that has completed since the metadata backup.
    RestoredGroup = "restored-group";
    /// Hazard: a clientd takes over a device and trusts a store whose restart it did not observe.
    TakeoverIncarnations = "remembered";
    /// Hazard: the read-modify-write of a partial block undoes a concurrent write to other sectors of that block.
    RmwLock = "rmw-lock";
    /// Hazard: moves that cannot make progress occupy all slots of a store, and no other volume is repaired.
    /// Model: `FProgress`.
    MoveSlots = "move-slots";
    /// Hazard: a volume stays `creating` forever, because one of its stores failed before it created its slice.
    /// Model: `FPlaceAgain`.
    PlaceAgain = "place-again";
    /// Hazard: the replicas of a permanently lost store are never created elsewhere.
    Replacement = "replacement";
    /// Hazard: a store that returns for a moment before each timeout is never replaced.
    OutageSum = "outage-sum";
    /// Hazard: a move or a replacement puts two replicas of a shard into one failure domain.
    FailureDomains = "failure-domains";
    /// Hazard: a move or a replacement puts a replica on a store of another pool.
    PoolInReplacement = "pool-in-replacement";
    /// Hazard: while a volume changes its pool, a new replica shares a failure domain with one in the old pool.
    DomainAcrossPools = "domain-across-pools";
    /// Hazard: requests that wait for the rate limit of their volume hold the buffers that other volumes need.
    AdmitBeforeBuffer = "admit-before-buffer";
    /// Hazard: a detached volume is reported as healthy although the server of an in-sync replica is down.
    ReplicaLiveness = "replica-liveness";
    /// Hazard: a server may stop because of a replica that cannot be read, and a volume becomes unavailable.
    StopCheck = "stop-check";
    /// Hazard: an idle volume is reported as healthy although its gateway cannot read the bucket.
    OffloadProbe = "offload-probe";
    /// Hazard: an S3 slice offloads a deleted snapshot, whose extents the head has since overwritten in place.
    /// Model: `FDeleted`.
    OffloadDeleted = "offload-deleted";
    /// Hazard: an S3 slice reads an offloaded extent that is not freed yet, and returns older data. Model: `FHide`.
    OffloadHide = "offload-hide";
    /// Hazard: a discard on an S3 slice leaves the data of the backup visible. Model: `FZero`.
    OffloadZero = "offload-zero";
    /// Hazard: a prune deletes a backup that an S3 slice reads from. Model: `FPin`.
    OffloadPin = "offload-pin";
    /// Hazard: a host uses a volume without a valid ticket for it.
    Ticket = "ticket";
    /// Hazard: a host connects under the NQN of another host.
    ProvedName = "proved-name";
    /// Hazard: a host connects, or stays connected, with a revoked certificate.
    Revoked = "revoked";
    /// Hazard: a crash discards the checksums of marked regions, and a corrupt block is served. Model: `FKeep`.
    KeepChecksums = "keep-checksums";
    /// Hazard: a power cut leaves intact blocks doubtful although the volume has durable checksums. Model: `FIntent`.
    ChecksumIntent = "checksum-intent";
    /// Hazard: a doubtful block is healed from a stale replica that matches its old checksum. Model: `FNoHeal`.
    DoubtfulHeal = "doubtful-heal";
    /// Hazard: a store that has crashed reports no recent blocks, and replicas stay different. Model: `FCoarse`.
    RecentAfterCrash = "recent-after-crash";
    /// Hazard: a corrupt journal record looks torn, and flushed data disappears.
    RecordCopy = "record-copy";
    /// Hazard: a doubtful copy overwrites a proven one. Model: `FProven`.
    ProvenFirst = "proven-first";
    /// Hazard: the first server to boot guesses, and overwrites the good copies of the others. Model: `FPeers`.
    CrashPeers = "crash-peers";
    /// Hazard: a member forgets a write that another member never receives. Model: `FDrain`.
    SettleDrain = "settle-drain";
    /// Hazard: the last writes to a store that has crashed count as corrupt. Model: `FUnsettled`.
    UnsettledBlocks = "unsettled-blocks";
    /// Hazard: a holder releases a volume without a flush, and no host notices that a store loses acknowledged writes.
    /// Model: `FRelFlush`.
    SwitchoverFlush = "switchover-flush";
    /// Hazard: a later grant repeats that the replicas are equal, although a holder has written since.
    /// Model: `FEqualOnce`.
    EqualUsedTwice = "equal-used-twice";
    /// Hazard: a restarted holder trusts an outdated "released" record, and forgets its unflushed writes.
    ReleasedRecord = "released-record";
    /// Hazard: a switchover splits the read-modify-write of a partial block, which then undoes the other host's write.
    SwitchoverPartialWrite = "switchover-partial-write";
    /// Hazard: the next holder resumes a resilver beyond a write that the target has missed. Model: `FPointLowered`.
    LowerResumePoint = "resume-point";
    /// Hazard: a member that lost its cache is trusted without receiving the retained writes again. Model: `FResend`.
    Resend = "resend";
}

#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn enabled(_mechanism: Mechanism) -> bool {
    true
}

#[cfg(debug_assertions)]
thread_local! {
    static DISABLED: std::cell::Cell<Option<Mechanism>> = const { std::cell::Cell::new(None) };
}

#[cfg(debug_assertions)]
#[inline]
pub fn enabled(mechanism: Mechanism) -> bool {
    DISABLED.get() != Some(mechanism)
}

/// Disables one mechanism on this thread and enables all others. `None` enables all of them.
#[cfg(debug_assertions)]
pub fn disable(mechanism: Option<Mechanism>) {
    DISABLED.set(mechanism);
}
