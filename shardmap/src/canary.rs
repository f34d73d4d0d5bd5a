//! Switches that take single mechanisms of the cores away, to prove that the simulator would miss
//! them. Only builds with debug assertions have them: tests and the simulator. In what holds data [`stands`]
//! is a constant, and what asks it is compiled away.
//!
//! These are the one global of the cores. Each thread has its own, as a simulated cluster has its thread.

macro_rules! mechanisms {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal;)*) => {
        /// A mechanism that can be switched off. `Model` names the constant that does the same in `tla/`.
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
    /// Hazard: commands of a session that is over are admitted. Model: `FSession`.
    SessionFence = "session-fence";
    /// Hazard: a session opens while commands of its predecessor are on their way to the medium.
    OpenDrain = "open-drain";
    /// Hazard: an acknowledgement without the member that is being removed, before metad knows.
    /// Model: `FWitness`.
    Witness = "witness";
    /// Hazard: a write without a durable mark is not reconciled. Model: `FMark`.
    Mark = "mark";
    /// Hazard: an attach does not look at the marks.
    AttachMarks = "attach-marks";
    /// Hazard: a mark is cleaned although its region was written since. Model: `FTick`.
    Tick = "tick";
    /// Hazard: marks are cleaned while a member is out. Model: `FSticky`.
    StickyMarks = "sticky-marks";
    /// Hazard: a store that lost its volatile state is trusted. Model: `FInc`.
    Incarnation = "incarnation";
    /// Hazard: a resilver copies over a newer write. Model: `FLock`.
    CopyLock = "copy-lock";
    /// Hazard: copies of an abandoned choice land after those of the next. Model: `FDrain`.
    ReconcileDrain = "reconcile-drain";
    /// Hazard: neither the copies nor the stream bring a target what is being written when its resilver
    /// begins. Model: `FInflight`.
    InflightWrites = "inflight-writes";
    /// Hazard: a store that is out loses acknowledged writes with its cache, and joins without them. Model:
    /// `FLost`.
    LostAgain = "lost-again";
    /// Hazard: a target keeps what nobody else has, since only it marked that. Model: `FOwn`.
    OwnMarks = "own-marks";
    /// Hazard: the same, of a target that is blank: only it holds that. Model: `FOwnPresence`.
    OwnPresence = "own-presence";
    /// Hazard: what an earlier attempt has left on a target passes for what the source has now.
    KeptDigests = "kept-digests";
    /// Hazard: a target joins with what it copied in its cache. Model: `FJoinFl`.
    JoinFlush = "join-flush";
    /// Hazard: a blank store passes for a whole one. Model: `FBlank`.
    Incomplete = "incomplete";
    /// Hazard: a store that lost its medium unnoticed stays, and the whole one goes. Model: `FHear`.
    Hear = "hear";
    /// Hazard: acknowledged before the last replica has it.
    AckAll = "ack-all";
    /// Hazard: a flush takes credit for writes that completed after it was sent.
    FlushCredit = "flush-credit";
    /// Hazard: a flush asks one member only.
    FlushAll = "flush-all";
    /// Hazard: a durable write is sent as any other, and counts as durable.
    Fua = "fua";
    /// Hazard: overlapping writes land in different orders on different replicas.
    RangeLock = "range-lock";
    /// Hazard: a read of a store that lost acknowledged writes.
    SuspectRead = "suspect-read";
    /// Hazard: a resilver forgets what was written while its target was away.
    FineBitmap = "fine-bitmap";
    /// Hazard: a flush of the store does not flush the device, and the map names data that never
    /// reached the medium.
    DeviceFlush = "device-flush";
    /// Hazard: what was discarded or zeroed comes back with a restart of its store.
    ZeroEntry = "zero-entry";
    /// Hazard: a blank store that took a zero passes for equal there. Model: `FZeroMark`.
    ZeroMark = "zero-mark";
    /// Hazard: a rotten block is written again from bytes that nobody compared with its checksum.
    HealCompare = "heal-compare";
    /// Hazard: what a write that failed has left at the device is read, and taken for what was written.
    FailedList = "failed-list";
    /// Hazard: a clone is made over a parent that is not whole, and shows zeroes where there is data.
    CloneParent = "clone-parent";
    /// Hazard: a store that was set back to an older image passes for what it was.
    Lives = "lives";
    /// Hazard: a superblock counts on what a growth has written and a power cut takes away.
    GrowthFlush = "growth-flush";
    /// Hazard: a rollback is over, and power that is lost takes it back in part.
    RollbackFlush = "rollback-flush";
    /// Hazard: a rollback leaves what was written for the first time since the snapshot.
    RollbackZero = "rollback-zero";
    /// Hazard: writes carry a generation that a store has not begun, which takes them into the one before.
    BeginAll = "begin-all";
    /// Hazard: of a snapshot of several volumes one has an effect, and another one lacks its cause.
    GroupHold = "group-hold";
    /// Hazard: a snapshot is complete while writes to it are under way.
    SnapshotDrain = "snapshot-drain";
    /// Hazard: a snapshot is complete with some of it in caches.
    SnapshotFlush = "snapshot-flush";
    /// Hazard: doubtful regions are made equal in the head, and stay different in the pending snapshot.
    SnapshotReconcile = "snapshot-reconcile";
    /// Hazard: a store that was out completes snapshots that lack what it missed.
    CatchUp = "catch-up";
    /// Hazard: a restored metad is believed about a membership that the stores know to be old. Model:
    /// `FStamp`.
    Stamps = "stamps";
    /// Hazard: a store joins, and is left alone before an older member knows: a restored metad and that
    /// member agree on a membership without it. Model: `FVouch`.
    Vouch = "vouch";
    /// Hazard: a restored metad serves a volume at the size that it had in the metadata backup. Model: `FSize`.
    RestoredSize = "restored-size";
    /// Hazard: a restored metad deletes a volume that has left the trash since the metadata backup. Model: `FTrash`.
    RestoredTrash = "restored-trash";
    /// Hazard: a server removes and confirms its pending slices again with every new list, so N deletions cost N² log
    /// entries.
    RemoveOnce = "remove-once";
    /// Hazard: the leader writes a refused deletion to the log in every round while a clone keeps its parent in the trash.
    ClonesExpireFirst = "clones-first";
    /// Hazard: the leader deletes a volume that the operator has just restored from the trash.
    ExpiryGuard = "expiry-guard";
    /// Hazard: a restored metad abandons a group snapshot that has completed since the metadata backup.
    RestoredGroup = "restored-group";
    /// Hazard: a clientd takes over a device and trusts a store that restarted unseen.
    Remembered = "remembered";
    /// Hazard: the read-modify-write of a partial block undoes a concurrent write to other sectors of that block.
    RmwLock = "rmw-lock";
    /// Hazard: moves that cannot make progress occupy all slots of a store, and no other volume is repaired.
    /// Model: `FProgress`.
    MoveSlots = "move-slots";
    /// Hazard: a volume stays `creating` for ever, because one of its stores failed before it created its slice.
    /// Model: `FPlaceAgain`.
    PlaceAgain = "place-again";
    /// Hazard: the replicas of a store that is lost for good are never created elsewhere.
    Replacement = "replacement";
    /// Hazard: a store that returns for a moment before each timeout is never replaced.
    OutageSum = "outage-sum";
    /// Hazard: a move or a replacement puts two replicas of a shard into one failure domain.
    FailureDomains = "failure-domains";
    /// Hazard: a detached volume is reported as healthy although the server of an in-sync replica is down.
    ReplicaLiveness = "replica-liveness";
}

#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn stands(_mechanism: Mechanism) -> bool {
    true
}

#[cfg(debug_assertions)]
thread_local! {
    static OFF: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

#[cfg(debug_assertions)]
#[inline]
pub fn stands(mechanism: Mechanism) -> bool {
    OFF.get() & (1 << mechanism as u64) == 0
}

/// Switches one mechanism off on this thread and all others on; `None`: all on.
#[cfg(debug_assertions)]
pub fn switch_off(mechanism: Option<Mechanism>) {
    OFF.set(mechanism.map_or(0, |m| 1 << m as u64));
}
