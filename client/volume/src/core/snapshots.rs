//! Taking a crash-consistent snapshot (rules N1 to N11): one generation ends and the next begins, without pausing IO.
//!
//! ```text
//! Beginning --all members have begun the head--> Draining --older writes have ended, regions are reconciled-->
//! Flushing --the writes are durable--> Completing --all members have completed it--> reported to metad
//! ```
//!
//! For a group snapshot of several volumes (ADR 0012), new writes are held in between and get no generation yet:
//!
//! ```text
//! Beginning --all members have begun the head--> Holding --all volumes hold, or timeout--> Draining
//! ```
//!
//! A write is tagged with the generation that was the head when it got its lock. Locks order overlapping writes, so no
//! block is written in an older generation after a newer one. A write that completed before another began is in every
//! snapshot that contains the other.
//!
//! After a crash the next attach resumes the snapshot. Every member begins the head before IO is served, the marked
//! regions are reconciled in both generations, and the snapshot is completed. If one member has already completed it,
//! all members have all of its data.
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use super::replicas::Replica;
use super::{
    Command, Config, Effect, FailReason, Fault, FlushFor, Members, Phase, Position, Purpose,
    Replicator, Step, Timer, TraceEvent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::generations::{SnapshotState, SnapshotStep, VolumeGenerations};
use shardmap::units::{Generation, Moment};

/// The retry interval when a store has no capacity for another snapshot.
const NO_SPACE_RETRY_MS: u64 = 1_000;
/// The interval between reports that a store lacks a snapshot which metad has not deleted.
const DROPPED_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Beginning,
    Holding,
    Draining,
    Flushing,
    Completing,
}

#[derive(Clone, Copy, Debug)]
struct Barrier {
    snapshot: Generation,
    stage: Stage,
    /// The stores that were sent the command of the current stage and have not answered.
    asked: Members,
    /// An earlier client began the snapshot. Its writes may be unflushed, so the flush must not be skipped.
    inherited: bool,
    since: Moment,
    /// The snapshot is part of a group, and metad has not yet recorded that all of its volumes hold their writes.
    hold: bool,
    /// Writes were held until metad recorded the cut.
    held: bool,
}

impl Barrier {
    fn new(snapshot: Generation, hold: bool, inherited: bool) -> Self {
        Self {
            snapshot,
            stage: Stage::Beginning,
            asked: Members::EMPTY,
            inherited,
            since: Moment::default(),
            hold,
            held: false,
        }
    }
}

/// The volume's generations as this client knows them.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The generation that new writes are tagged with.
    tag: Generation,
    /// metad's generations, except that a snapshot which this client has completed counts as complete.
    known: VolumeGenerations,
    barrier: Option<Barrier>,
    /// The report to metad about the last snapshot that this client completed.
    reported: Option<(Generation, SnapshotStep)>,
    /// The generations found on the stores after a restore of metad, as sent for verification.
    found: VolumeGenerations,
    /// An update of the generations that arrived before metad's answer to the verification.
    early: Option<VolumeGenerations>,
}

impl Snapshots {
    pub(super) fn new(mut known: VolumeGenerations) -> Self {
        assert!(known.is_valid(), "{known:?}");
        let hold = std::mem::take(&mut known.hold);
        let pending = known.pending();
        Self {
            tag: pending.unwrap_or(known.head),
            known,
            barrier: pending.map(|snapshot| Barrier::new(snapshot, hold, true)),
            reported: None,
            found: VolumeGenerations::default(),
            early: None,
        }
    }

    pub(super) const fn tag(&self) -> Generation {
        self.tag
    }

    pub(super) const fn found(&self) -> &VolumeGenerations {
        &self.found
    }

    pub(super) const fn known(&self) -> &VolumeGenerations {
        &self.known
    }

    /// Returns the newest complete snapshot, or zero if there is none.
    pub(super) fn newest_complete(&self) -> Generation {
        self.known.complete().next_back().unwrap_or_default()
    }

    /// Returns the pending snapshot while its in-flight writes drain and new writes already go to the head.
    pub(super) fn draining(&self) -> Option<Generation> {
        let draining = self.barrier.filter(|b| b.stage == Stage::Draining);
        draining.map(|b| b.snapshot)
    }

    /// Returns whether writes are held for a group snapshot.
    pub(super) fn is_holding(&self) -> bool {
        self.barrier.is_some_and(|b| b.stage == Stage::Holding)
    }

    /// Returns whether a pending snapshot is not yet durable on all members.
    pub(super) fn is_unsealed(&self) -> bool {
        self.barrier.is_some_and(|b| b.stage != Stage::Completing)
    }

    /// Returns whether an out-of-sync store may be resilvered now. While a snapshot is pending, that is allowed only if
    /// its writes may be waiting for the store, because it costs the store extra space.
    pub(super) fn allows_resilver(&self, now: Moment, stuck_ms: u64) -> bool {
        self.barrier
            .is_none_or(|b| b.stage == Stage::Draining && now >= b.since.plus_ms(stuck_ms))
    }

    /// Returns the generation in which to reconcile a block first, and the one to reconcile next, if any.
    pub(super) fn to_reconcile(&self) -> (Generation, Option<Generation>) {
        let pending = self
            .barrier
            .filter(|b| matches!(b.stage, Stage::Holding | Stage::Draining));
        let pending = pending.filter(|_| enabled(Mechanism::SnapshotReconcile));
        pending.map_or((self.tag, None), |b| (b.snapshot, Some(self.known.head)))
    }

    /// Forgets the command to a store, after it was answered or its session has ended.
    pub(super) fn forget_asked(&mut self, at: Position) {
        if let Some(barrier) = &mut self.barrier {
            barrier.asked.remove(at);
        }
    }

    /// Returns the stores that have not been sent the command of the current stage, and records them as sent.
    fn ask(&mut self, among: Members) -> Members {
        let barrier = self.barrier_mut();
        let ask = among.minus(barrier.asked);
        barrier.asked = barrier.asked.or(ask);
        ask
    }

    pub(super) fn on_timer(&mut self, step: &mut Step) {
        if let Some(barrier) = &mut self.barrier {
            barrier.asked = Members::EMPTY; // the commands are idempotent
            step.wake_waiting = true;
        }
    }

    fn barrier_mut(&mut self) -> &mut Barrier {
        self.barrier.as_mut().expect("a snapshot is pending")
    }

    /// Returns whether an in-sync store can have these generations.
    pub(super) fn are_consistent(&self, slice: &VolumeGenerations) -> bool {
        let pending = self.barrier.map(|b| b.snapshot);
        let behind = |(snapshot, state): (&Generation, &SnapshotState)| {
            let known = self.known.snapshots.contains_key(snapshot);
            *state == SnapshotState::Pending && known && pending != Some(*snapshot)
        };
        let head = slice.head == self.known.head || pending == Some(slice.head);
        head && !slice.snapshots.iter().any(behind)
    }

    /// Returns whether `new` can follow from the known generations.
    fn leads_to(&self, new: &VolumeGenerations) -> bool {
        let next = new.pending() == Some(self.known.head) && self.barrier.is_none();
        new.is_valid() && (new.head == self.known.head || next)
    }

    /// Enters the given stage, and tags new writes with the head from now on.
    fn switch(&mut self, stage: Stage, config: &Config, step: &mut Step) {
        self.tag = self.known.head;
        let barrier = self.barrier_mut();
        (barrier.stage, barrier.since) = (stage, step.now);
        step.trace(TraceEvent::HeadBegun { head: self.tag });
        step.arm(Timer::Snapshot, step.now.plus_ms(config.snapshot_stuck_ms));
        step.wake_waiting = true;
    }

    pub(super) fn check(&self) {
        assert!(self.known.is_valid());
        let begun = |b: &Barrier| !matches!(b.stage, Stage::Beginning | Stage::Holding);
        let carried = self.barrier.filter(|b| !begun(b)).map(|b| b.snapshot);
        assert_eq!(self.tag, carried.unwrap_or(self.known.head));
        assert_eq!(self.known.pending(), self.barrier.map(|b| b.snapshot));
    }
}

impl Replicator {
    /// Handles metad's update after a snapshot was created or deleted.
    pub(super) fn on_generations(&mut self, new: VolumeGenerations, step: &mut Step) {
        if self.membership.is_being_verified() {
            self.snapshots.early = Some(new);
            return;
        }
        self.on_cut(&new, step);
        // A detaching client needs updates too. Its outstanding requests may wait for a resilver, which can copy only
        // snapshots that still exist.
        let live = matches!(self.phase, Phase::New | Phase::Attaching) || self.serves_or_drains();
        if !live || !self.snapshots.leads_to(&new) {
            return;
        }
        let unfinished = self.snapshots.barrier.map(|b| b.snapshot);
        if unfinished.is_some_and(|s| !new.snapshots.contains_key(&s)) {
            // Only complete snapshots are deleted, so a newer client must have completed this one.
            return self.fail(FailReason::Fenced, step);
        }
        let known = &mut self.snapshots.known.snapshots;
        let gone = known.extract_if(.., |s, _| !new.snapshots.contains_key(s));
        let gone: Vec<_> = gone.map(|(snapshot, _)| snapshot).collect();
        // A store that had already dropped these snapshots can now catch up on the others.
        step.wake_waiting |= !gone.is_empty();
        for snapshot in gone {
            self.on_snapshot_deleted(snapshot, step);
        }
        if new.head > self.snapshots.known.head {
            return self.begin_snapshot(new.head, new.hold, step);
        }
        let reported = self.snapshots.reported;
        if let Some((snapshot, how)) = reported.filter(|(s, _)| new.pending() == Some(*s)) {
            step.push(Effect::Snapshot(snapshot, how));
        }
    }

    fn begin_snapshot(&mut self, head: Generation, hold: bool, step: &mut Step) {
        let snapshot = self.snapshots.known.head;
        self.snapshots.known.begin(head);
        self.snapshots.barrier = Some(Barrier::new(snapshot, hold, false));
        // The resilver resumes later where it stopped. A catch-up that is running copies this snapshot next.
        if !self.target().is_empty() && !self.is_joining() {
            self.replicas.limit_backoff(self.target());
            self.abort_resilver(step);
        }
        step.wake_waiting = true;
    }

    pub(super) fn advance_snapshot(&mut self, step: &mut Step) {
        let live = self.serves_or_drains();
        let Some(barrier) = self.snapshots.barrier.filter(|_| live) else {
            return;
        };
        match barrier.stage {
            Stage::Beginning => {
                if self.begin_on_members(step) {
                    self.hold_or_drain(step);
                }
            }
            Stage::Holding | Stage::Flushing => {}
            Stage::Draining => {
                if self.has_drained(barrier.snapshot) {
                    self.snapshots.barrier_mut().stage = Stage::Flushing;
                    if !enabled(Mechanism::SnapshotFlush) {
                        return self.on_snapshot_flushed(step);
                    }
                    let over = self.write_set();
                    self.start_flush(FlushFor::Snapshot, over, barrier.inherited, step);
                }
            }
            Stage::Completing => self.complete_members(barrier.snapshot, step),
        }
    }

    /// Returns whether every required store has durably begun the head, and sends the command to those that have not.
    /// Returns true if no snapshot is pending.
    pub(super) fn begin_on_members(&mut self, step: &mut Step) -> bool {
        if self.snapshots.barrier.is_none() {
            return true;
        }
        let head = self.snapshots.known.head;
        let members = self.membership.ack_set();
        let missing = self.replicas.filter(members, |r| r.generations.head < head);
        let ask = self.snapshots.ask(self.replicas.usable(missing));
        let what = Command::BeginGeneration(head);
        self.replicas.ask(ask, Purpose::Begin(head), what, step);
        missing.is_empty() || !enabled(Mechanism::BeginAll)
    }

    /// Continues after every member has begun the head: holds writes for a group snapshot, or else drains the old
    /// writes.
    fn hold_or_drain(&mut self, step: &mut Step) {
        let barrier = self.snapshots.barrier_mut();
        if !barrier.hold {
            return self.snapshots.switch(Stage::Draining, &self.config, step);
        }
        barrier.stage = Stage::Holding;
        let hold_ms = self.config.snapshot_hold_ms;
        step.arm(Timer::Hold, step.now.plus_ms(hold_ms));
        step.push(Effect::Snapshot(barrier.snapshot, SnapshotStep::Held));
    }

    /// Releases the held writes once metad has recorded the group's cut or aborted the group. This also runs during a
    /// detach, which waits for those writes.
    fn on_cut(&mut self, new: &VolumeGenerations, step: &mut Step) {
        let cut = |b: &&mut Barrier| b.hold && !new.hold && new.head.0 > b.snapshot.0;
        let Some(barrier) = self.snapshots.barrier.as_mut().filter(cut) else {
            return;
        };
        barrier.hold = false;
        if barrier.stage == Stage::Holding {
            barrier.held = true;
            self.release_writes(step);
        }
    }

    /// Releases the held writes, because the other volumes of the group have taken too long.
    pub(super) fn on_hold_timer(&mut self, step: &mut Step) {
        if self.snapshots.is_holding() {
            self.release_writes(step);
        }
    }

    fn release_writes(&mut self, step: &mut Step) {
        self.snapshots.switch(Stage::Draining, &self.config, step);
        self.start_held_requests(step);
    }

    /// Resumes a snapshot that an earlier client did not complete. Called just before the volume serves IO, when every
    /// member has begun the head.
    pub(super) fn resume_snapshot(&mut self, step: &mut Step) {
        let Some(barrier) = self.snapshots.barrier else {
            return;
        };
        // If any member has completed the snapshot, it was already durable on every member.
        let isr = self.membership.isr();
        if self.incomplete_at(isr, barrier.snapshot) == isr {
            self.hold_or_drain(step);
        } else {
            self.snapshots.switch(Stage::Completing, &self.config, step);
        }
    }

    /// Returns the stores that have not completed the snapshot. A store whose session is being reopened may be
    /// included, because its generations are not known yet.
    pub(super) fn incomplete_at(&self, among: Members, snapshot: Generation) -> Members {
        let incomplete = |r: &Replica| {
            let state = r.generations.snapshots.get(&snapshot);
            state != Some(&SnapshotState::Complete)
        };
        self.replicas.filter(among, incomplete)
    }

    /// Returns whether no write or repair of the snapshot's generation is in flight, and all blocks are reconciled.
    fn has_drained(&self, snapshot: Generation) -> bool {
        self.reconcile.is_empty()
            && (!self.host.writes_to(snapshot) || !enabled(Mechanism::SnapshotDrain))
            && !self.copies.repairs_in(snapshot)
    }

    /// Makes a snapshot wait for reconciliation again, if a member has crashed before it completed the snapshot.
    /// Completing it there would turn its doubtful blocks into corrupt ones.
    pub(super) fn reconcile_snapshot_again(&mut self) {
        let has_drained = |b: &Barrier| matches!(b.stage, Stage::Flushing | Stage::Completing);
        let Some(barrier) = self.snapshots.barrier.filter(has_drained) else {
            return;
        };
        let pending = self.incomplete_at(self.membership.ack_set(), barrier.snapshot);
        if pending
            .iter()
            .any(|at| self.replicas[at].status().unchecked)
        {
            self.flushes.cancel(FlushFor::Snapshot);
            self.snapshots.barrier_mut().stage = Stage::Draining;
        }
    }

    pub(super) fn on_snapshot_flushed(&mut self, step: &mut Step) {
        let barrier = self.snapshots.barrier_mut();
        assert_eq!(barrier.stage, Stage::Flushing);
        barrier.stage = Stage::Completing;
        step.wake_waiting = true;
        step.trace(TraceEvent::SnapshotDurable {
            snapshot: barrier.snapshot,
        });
    }

    /// Completes the snapshot on every required store, and reports it to metad once all have done so durably.
    fn complete_members(&mut self, snapshot: Generation, step: &mut Step) {
        let missing = self.incomplete_at(self.membership.ack_set(), snapshot);
        let ask = self.snapshots.ask(self.replicas.usable(missing));
        let what = Command::CompleteGeneration(snapshot);
        self.replicas.ask(ask, Purpose::Seal(snapshot), what, step);
        if missing.is_empty() && self.membership.is_stamped() {
            let snapshots = &mut self.snapshots;
            let held = snapshots.barrier_mut().held;
            let how = SnapshotStep::Complete { held };
            snapshots.known.set_complete(snapshot);
            snapshots.barrier = None;
            snapshots.reported = Some((snapshot, how));
            self.copies.note_success();
            step.wake_waiting = true;
            step.push(Effect::Snapshot(snapshot, how));
        }
    }

    /// Records that a store has durably begun the head.
    pub(super) fn on_begun(&mut self, at: Position, head: Generation, step: &mut Step) {
        self.replicas[at].generations.begin(head);
        self.snapshots.forget_asked(at);
        step.wake_waiting = true;
    }

    /// Records that a store has durably completed the snapshot.
    pub(super) fn on_sealed(&mut self, at: Position, snapshot: Generation, step: &mut Step) {
        self.replicas[at].generations.set_complete(snapshot);
        self.snapshots.forget_asked(at);
        step.wake_waiting = true;
    }

    /// Handles a refused snapshot command. A store without capacity for another snapshot is retried, because dropping a
    /// deleted snapshot frees some. After any other error the store is scheduled for removal. So is an S3 slice
    /// without space that is not the last replica, because it needs the backup of this snapshot to free its space
    /// (rule X9).
    pub(super) fn on_snapshot_refused(&mut self, at: Position, fault: Fault, step: &mut Step) {
        let others = self.replicas.usable(self.membership.isr().without(at));
        let may_leave =
            self.layout.s3().has(at) && self.layout.uncovered_replica_set(others).is_none();
        if fault == Fault::NoSpace && !may_leave {
            step.arm(Timer::Snapshot, step.now.plus_ms(NO_SPACE_RETRY_MS));
        } else {
            self.fail_store(at, step);
        }
    }

    /// Returns whether a newer client has used the store. Only the holder of a volume begins generations, so one that
    /// this client does not know comes from a successor.
    pub(super) fn is_superseded_at(&self, at: Position) -> bool {
        let newest = self.snapshots.known.head;
        self.phase.serves() && self.replicas[at].generations.head > newest
    }

    /// Marks a member as suspect if its generations are impossible for an in-sync store.
    pub(super) fn check_generations(&mut self, at: Position) {
        let member = self.membership.is_verified() && self.membership.ack_set().has(at);
        let replica = &mut self.replicas[at];
        if member && replica.is_open() && !self.snapshots.are_consistent(&replica.generations) {
            replica.mark_suspect();
        }
    }

    /// Determines the generations on the stores after a restore of metad. Returns false if they cannot follow from
    /// metad's record.
    pub(super) fn find_generations(&mut self, isr: Members) -> bool {
        let all = self.layout.occupied();
        let open = self.replicas.open(all);
        let of = |among: Members| -> Vec<_> {
            let answered = among.and(open).iter();
            answered.map(|at| &self.replicas[at].generations).collect()
        };
        let found = VolumeGenerations::from_stores(&of(isr), &of(all.minus(isr)), open == all);
        self.snapshots.found = found;
        let Snapshots { known, found, .. } = &self.snapshots;
        known.merge_found(found).is_valid()
    }

    /// Adopts the generations that were found on the stores, after metad has recorded them.
    pub(super) fn adopt_generations(&mut self, step: &mut Step) {
        let early = self.snapshots.early.take();
        let Snapshots { known, found, .. } = &self.snapshots;
        // The first release repeats the generations of its backup while a snapshot is pending, so ignore such an
        // update. If it was a real one, another follows when the snapshot is complete.
        let early = early.filter(|early| early != known || early.pending().is_none());
        self.snapshots = Snapshots::new(known.merge_found(found));
        if let Some(now) = early {
            self.on_generations(now, step);
        }
    }

    /// Returns the complete snapshots that a store has dropped although it has later generations. They were deleted
    /// before metad was restored from a backup, and the in-sync stores had not learned of the deletion (rule T8).
    ///
    /// A snapshot that is pending on the store below a complete one counts as dropped. A catch-up skips only deleted
    /// snapshots, and it cannot copy one after its successor (rule N7).
    pub(super) fn dropped_at(&self, at: Position) -> Vec<Generation> {
        let slice = &self.replicas[at].generations;
        let is_skipped = |s: &Generation| {
            slice.snapshots.get(s) == Some(&SnapshotState::Pending)
                && slice
                    .complete()
                    .next_back()
                    .is_some_and(|newest| *s < newest)
        };
        let known = self.snapshots.known.complete();
        if self.epoch.lineage() <= 1 {
            debug_assert_eq!(
                known.filter(is_skipped).count(),
                0,
                "only a deleted snapshot is skipped"
            );
            return Vec::new();
        }
        let is_missing = |s: &Generation| *s < slice.head && !slice.snapshots.contains_key(s);
        let dropped = known.filter(|s| is_missing(s) || is_skipped(s));
        dropped.collect()
    }

    /// Asks metad to delete the snapshots that a store has dropped. metad retains those that have clones.
    pub(super) fn report_dropped(&self, at: Position, step: &mut Step) {
        for snapshot in self.dropped_at(at) {
            step.push(Effect::Snapshot(snapshot, SnapshotStep::Deleted));
            step.arm(Timer::Dropped, step.now.plus_ms(DROPPED_MS));
        }
    }

    /// Reports the dropped snapshots that metad still lists, so that it ends their retention, or recreates the replicas
    /// that lack them (rule T16). The report waits while an in-sync store is offline or has lost data.
    pub(super) fn on_dropped_timer(&mut self, step: &mut Step) {
        let isr = self.membership.isr();
        let may_report = self.serves_or_drains() && self.replicas.usable(isr) == isr;
        for at in self.replicas.open(self.replica_slots().minus(isr)).iter() {
            let missing = SnapshotStep::Missing(self.replicas[at].store);
            for snapshot in self.dropped_at(at) {
                step.arm(Timer::Dropped, step.now.plus_ms(DROPPED_MS));
                if may_report {
                    step.push(Effect::Snapshot(snapshot, SnapshotStep::Deleted));
                    step.push(Effect::Snapshot(snapshot, missing));
                }
            }
        }
    }

    /// Returns the deleted snapshots that are still pending on a store. No resilver copies them, so their contents
    /// there may be wrong (rule N11).
    pub(super) fn skipped_at(&self, at: Position) -> Vec<Generation> {
        let known = &self.snapshots.known.snapshots;
        let all = self.replicas[at].generations.snapshots.iter();
        let skipped =
            all.filter(|(s, state)| **state == SnapshotState::Pending && !known.contains_key(s));
        skipped.map(|(snapshot, _)| *snapshot).collect()
    }

    /// Records which of those snapshots a store has durably dropped, given the generations that it lists now.
    pub(super) fn forget_skipped(&mut self, at: Position, listed: &VolumeGenerations) {
        for snapshot in self.skipped_at(at) {
            if !listed.snapshots.contains_key(&snapshot) {
                self.replicas[at].generations.snapshots.remove(&snapshot);
            }
        }
    }

    /// Returns whether a store has a newer head than metad. metad commits a snapshot before any store begins a
    /// generation, so this means that metad has silently lost commits.
    pub(super) fn store_has_newer_head(&self) -> bool {
        let newest = self.snapshots.known.head;
        let newer = |r: &Replica| r.is_open() && r.generations.head > newest;
        !self
            .replicas
            .filter(self.layout.occupied(), newer)
            .is_empty()
    }
}
