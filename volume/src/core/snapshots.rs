//! Snapshots (rules N1 to N10): a generation ends and the next one begins, without a pause.
//!
//! ```text
//! Beginning --every store that counts has begun the head--> Draining --writes of before have ended,
//!   regions are equal--> Flushing --all of it is durable--> Completing --every store that counts says
//!   so--> told
//! ```
//!
//! If snapshots of several volumes are to be of one moment (ADR 0012), writes wait in between, untagged:
//!
//! ```text
//! Beginning --everybody has begun the head--> Holding --metad: all volumes hold; or the deadline--> Draining
//! ```
//!
//! A write carries the generation that was the head when it got its lock. Locks order overlapping
//! writes, so no block sees a later generation before an earlier one; and what was answered before
//! another write began is in every snapshot that has that other write.
//!
//! After a crash in between the next attach goes on: everybody begins before anything is served, marked
//! regions are made equal in both generations, and the snapshot is completed. If one member has it
//! complete already, all members have all of it.

use super::replicas::Replica;
use super::{
    Command, Config, Effect, FailReason, Fault, FlushFor, Members, Phase, Position, Purpose,
    Replicator, Step, Timer, TraceEvent,
};
use shardmap::canary::{Mechanism, stands};
use shardmap::generations::{SnapshotState, SnapshotStep, VolumeGenerations};
use shardmap::units::{Generation, Moment};

/// How long to wait for a store to have room for another snapshot.
const NO_ROOM_MS: u64 = 1_000;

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
    /// Sent the step and not answered.
    asked: Members,
    /// An earlier client's: what it had written is durable only after a flush that is not ours to spare.
    inherited: bool,
    since: Moment,
    /// metad does not know yet that all volumes of its group hold their writes.
    hold: bool,
    /// Writes waited until metad knew.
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
    /// What new writes carry.
    tag: Generation,
    /// As metad has them, and a snapshot that we have completed is complete.
    known: VolumeGenerations,
    barrier: Option<Barrier>,
    /// What metad was told of the last one that we have completed.
    told: Option<(Generation, SnapshotStep)>,
    /// What the stores of a restored volume have, as metad is told.
    found: VolumeGenerations,
    /// What metad has come to from there, if that was heard before its answer.
    early: Option<VolumeGenerations>,
}

impl Snapshots {
    pub(super) fn new(mut known: VolumeGenerations) -> Self {
        assert!(known.is_sound(), "{known:?}");
        let hold = std::mem::take(&mut known.hold);
        let pending = known.pending();
        Self {
            tag: pending.unwrap_or(known.head),
            known,
            barrier: pending.map(|snapshot| Barrier::new(snapshot, hold, true)),
            told: None,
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

    /// The newest complete snapshot; zero: there is none.
    pub(super) fn newest_complete(&self) -> Generation {
        self.known.complete().next_back().unwrap_or_default()
    }

    /// The snapshot whose writes are under way, once new ones carry the head.
    pub(super) fn draining(&self) -> Option<Generation> {
        let draining = self.barrier.filter(|b| b.stage == Stage::Draining);
        draining.map(|b| b.snapshot)
    }

    /// Whether writes wait for other volumes.
    pub(super) fn is_holding(&self) -> bool {
        self.barrier.is_some_and(|b| b.stage == Stage::Holding)
    }

    /// Whether a snapshot is not durable everywhere.
    pub(super) fn is_unsealed(&self) -> bool {
        self.barrier.is_some_and(|b| b.stage != Stage::Completing)
    }

    /// Whether a store that is out may be brought up to date now. While a snapshot is pending only if
    /// that may be what its writes wait for: it costs such a store space.
    pub(super) fn let_resilver(&self, now: Moment, stuck_ms: u64) -> bool {
        self.barrier
            .is_none_or(|b| b.stage == Stage::Draining && now >= b.since.plus_ms(stuck_ms))
    }

    /// In which generation a region is to be made equal, and in which then.
    pub(super) fn to_reconcile(&self) -> (Generation, Option<Generation>) {
        let pending = self.draining();
        let pending = pending.filter(|_| stands(Mechanism::SnapshotReconcile));
        pending.map_or((self.tag, None), |snapshot| (snapshot, Some(self.tag)))
    }

    /// The commands of an ended session are not answered.
    pub(super) fn forget_asked(&mut self, at: Position) {
        if let Some(barrier) = &mut self.barrier {
            barrier.asked.remove(at);
        }
    }

    /// Those that were not asked for the step of the pending snapshot; now they are.
    fn ask(&mut self, among: Members) -> Members {
        let barrier = self.barrier_mut();
        let ask = among.minus(barrier.asked);
        barrier.asked = barrier.asked.or(ask);
        ask
    }

    pub(super) fn on_timer(&mut self, step: &mut Step) {
        if let Some(barrier) = &mut self.barrier {
            barrier.asked = Members::EMPTY; // whoever answers twice has done it once
            step.wake_waiting = true;
        }
    }

    fn barrier_mut(&mut self) -> &mut Barrier {
        self.barrier.as_mut().expect("a snapshot is pending")
    }

    /// Whether an in-sync store can have these.
    fn fit(&self, slice: &VolumeGenerations) -> bool {
        let pending = self.barrier.map(|b| b.snapshot);
        let behind = |(snapshot, state): (&Generation, &SnapshotState)| {
            let known = self.known.snapshots.contains_key(snapshot);
            *state == SnapshotState::Pending && known && pending != Some(*snapshot)
        };
        let head = slice.head == self.known.head || pending == Some(slice.head);
        head && !slice.snapshots.iter().any(behind)
    }

    /// Whether metad can have come to this from what is known.
    fn leads_to(&self, new: &VolumeGenerations) -> bool {
        let next = new.pending() == Some(self.known.head) && self.barrier.is_none();
        new.is_sound() && (new.head == self.known.head || next)
    }

    /// From here on writes carry the head.
    fn switch(&mut self, stage: Stage, config: &Config, step: &mut Step) {
        self.tag = self.known.head;
        let barrier = self.barrier_mut();
        (barrier.stage, barrier.since) = (stage, step.now);
        step.trace(TraceEvent::Begun { head: self.tag });
        step.arm(Timer::Snapshot, step.now.plus_ms(config.snapshot_stuck_ms));
        step.wake_waiting = true;
    }

    pub(super) fn check(&self) {
        assert!(self.known.is_sound());
        let begun = |b: &Barrier| !matches!(b.stage, Stage::Beginning | Stage::Holding);
        let carried = self.barrier.filter(|b| !begun(b)).map(|b| b.snapshot);
        assert_eq!(self.tag, carried.unwrap_or(self.known.head));
        assert_eq!(self.known.pending(), self.barrier.map(|b| b.snapshot));
    }
}

impl Replicator {
    /// metad has made or deleted a snapshot.
    pub(super) fn on_generations(&mut self, new: VolumeGenerations, step: &mut Step) {
        if self.membership.is_being_verified() {
            self.snapshots.early = Some(new);
            return;
        }
        self.hear_of_cut(&new, step);
        // Operations that a leaving client still holds may need a store that can be given only
        // snapshots that there are.
        let live = matches!(self.phase, Phase::New | Phase::Attaching) || self.serves_or_drains();
        if !live || !self.snapshots.leads_to(&new) {
            return;
        }
        let unfinished = self.snapshots.barrier.map(|b| b.snapshot);
        if unfinished.is_some_and(|s| !new.snapshots.contains_key(&s)) {
            // It was deleted, so it was complete: a successor has finished it.
            return self.fail(FailReason::Fenced, step);
        }
        let known = &mut self.snapshots.known.snapshots;
        let gone = known.extract_if(.., |s, _| !new.snapshots.contains_key(s));
        let gone: Vec<_> = gone.map(|(snapshot, _)| snapshot).collect();
        // A store that has dropped them already can be given the others now.
        step.wake_waiting |= !gone.is_empty();
        for snapshot in gone {
            self.catch_up_without(snapshot, step);
        }
        if new.head > self.snapshots.known.head {
            return self.begin_snapshot(new.head, new.hold, step);
        }
        let told = self.snapshots.told;
        if let Some((snapshot, how)) = told.filter(|(s, _)| new.pending() == Some(*s)) {
            step.push(Effect::Snapshot(snapshot, how));
        }
    }

    fn begin_snapshot(&mut self, head: Generation, hold: bool, step: &mut Step) {
        let snapshot = self.snapshots.known.head;
        self.snapshots.known.begin(head);
        self.snapshots.barrier = Some(Barrier::new(snapshot, hold, false));
        // Begun again, it goes on from where it is. A store that catches up is given this one next.
        if !self.is_joining() {
            self.drop_resilver(step);
        }
        step.wake_waiting = true;
    }

    pub(super) fn snapshot_forward(&mut self, step: &mut Step) {
        let live = self.serves_or_drains();
        let Some(barrier) = self.snapshots.barrier.filter(|_| live) else {
            return;
        };
        match barrier.stage {
            Stage::Beginning => {
                if self.have_begun(step) {
                    self.hold_or_drain(step);
                }
            }
            Stage::Holding | Stage::Flushing => {}
            Stage::Draining => {
                if self.has_drained(barrier.snapshot) {
                    self.snapshots.barrier_mut().stage = Stage::Flushing;
                    if !stands(Mechanism::SnapshotFlush) {
                        return self.on_snapshot_flushed(step);
                    }
                    let over = self.write_set();
                    self.start_flush(FlushFor::Snapshot, over, barrier.inherited, step);
                }
            }
            Stage::Completing => self.complete_members(barrier.snapshot, step),
        }
    }

    /// Whether every store that counts has begun the head durably; those that have not are told to.
    /// True if no snapshot is pending.
    pub(super) fn have_begun(&mut self, step: &mut Step) -> bool {
        if self.snapshots.barrier.is_none() {
            return true;
        }
        let head = self.snapshots.known.head;
        let members = self.membership.ack_set();
        let missing = self.replicas.those(members, |r| r.generations.head < head);
        let ask = self.snapshots.ask(self.replicas.usable(missing));
        let what = Command::BeginGeneration(head);
        self.replicas.ask(ask, Purpose::Begin(head), what, step);
        missing.is_empty() || !stands(Mechanism::BeginAll)
    }

    /// Everybody has begun the head.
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

    /// metad knows that all volumes of the group hold their writes, or has given the group up. Also while
    /// the volume is detached: its last writes wait for this.
    fn hear_of_cut(&mut self, new: &VolumeGenerations, step: &mut Step) {
        let cut = |b: &&mut Barrier| b.hold && !new.hold && new.head.0 > b.snapshot.0;
        let Some(barrier) = self.snapshots.barrier.as_mut().filter(cut) else {
            return;
        };
        barrier.hold = false;
        if barrier.stage == Stage::Holding {
            barrier.held = true;
            self.let_writes_go(step);
        }
    }

    /// The others take too long.
    pub(super) fn on_hold_timer(&mut self, step: &mut Step) {
        if self.snapshots.is_holding() {
            self.let_writes_go(step);
        }
    }

    fn let_writes_go(&mut self, step: &mut Step) {
        self.snapshots.switch(Stage::Draining, &self.config, step);
        self.start_held_requests(step);
    }

    /// The volume is about to serve with a snapshot that an earlier client has not completed, begun by
    /// every member.
    pub(super) fn resume_snapshot(&mut self, step: &mut Step) {
        let Some(barrier) = self.snapshots.barrier else {
            return;
        };
        // It is complete anywhere only if it was durable on every member.
        let isr = self.membership.isr();
        if self.incomplete_at(isr, barrier.snapshot) == isr {
            self.hold_or_drain(step);
        } else {
            self.snapshots.switch(Stage::Completing, &self.config, step);
        }
    }

    /// Those that have not completed the snapshot. What a store has is not known while its session is
    /// opened again.
    fn incomplete_at(&self, among: Members, snapshot: Generation) -> Members {
        let incomplete = |r: &Replica| {
            let state = r.generations.snapshots.get(&snapshot);
            state != Some(&SnapshotState::Complete)
        };
        self.replicas.those(among, incomplete)
    }

    /// Whether nothing that carries the snapshot's number is on its way, and all members are equal in it.
    fn has_drained(&self, snapshot: Generation) -> bool {
        self.reconcile.regions().is_empty()
            && (!self.host.writes_to(snapshot) || !stands(Mechanism::SnapshotDrain))
            && !self.copies.repairs_in(snapshot)
    }

    pub(super) fn on_snapshot_flushed(&mut self, step: &mut Step) {
        let barrier = self.snapshots.barrier_mut();
        assert_eq!(barrier.stage, Stage::Flushing);
        barrier.stage = Stage::Completing;
        step.wake_waiting = true;
        step.trace(TraceEvent::Sealed {
            snapshot: barrier.snapshot,
        });
    }

    /// Tells every store that counts, and metad once all have it durably.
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
            snapshots.told = Some((snapshot, how));
            self.copies.note_success();
            step.wake_waiting = true;
            step.push(Effect::Snapshot(snapshot, how));
        }
    }

    /// A store has begun the head, durably.
    pub(super) fn on_begun(&mut self, at: Position, head: Generation, step: &mut Step) {
        self.replicas[at].generations.begin(head);
        self.snapshots.forget_asked(at);
        step.wake_waiting = true;
    }

    /// A store has completed the snapshot, durably.
    pub(super) fn on_sealed(&mut self, at: Position, snapshot: Generation, step: &mut Step) {
        self.replicas[at].generations.set_complete(snapshot);
        self.snapshots.forget_asked(at);
        step.wake_waiting = true;
    }

    /// A store has no room for another snapshot until one that was deleted is gone there; anything else
    /// that it refuses makes it useless.
    pub(super) fn on_snapshot_refused(&mut self, at: Position, fault: Fault, step: &mut Step) {
        if fault == Fault::NoSpace {
            step.arm(Timer::Snapshot, step.now.plus_ms(NO_ROOM_MS));
        } else {
            self.give_up_on(at, step);
        }
    }

    /// Only who holds the volume makes a store begin a generation: one that this client knows nothing of
    /// is a successor's.
    pub(super) fn is_succeeded_at(&self, at: Position) -> bool {
        let newest = self.snapshots.known.head;
        self.phase.serves() && self.replicas[at].generations.head > newest
    }

    /// A member whose generations cannot be those of a member is not trusted.
    pub(super) fn doubt_generations(&mut self, at: Position) {
        let member = self.membership.is_verified() && self.membership.ack_set().has(at);
        let replica = &mut self.replicas[at];
        if member && replica.is_open() && !self.snapshots.fit(&replica.generations) {
            replica.distrust();
        }
    }

    /// What the stores of a restored volume have; false if metad could not have come to it.
    pub(super) fn find_generations(&mut self, isr: Members) -> bool {
        let all = self.layout.seated();
        let open = self.replicas.open(all);
        let of = |among: Members| -> Vec<_> {
            let answered = among.and(open).iter();
            answered.map(|at| &self.replicas[at].generations).collect()
        };
        let found = VolumeGenerations::found(&of(isr), &of(all.minus(isr)), open == all);
        self.snapshots.found = found;
        let Snapshots { known, found, .. } = &self.snapshots;
        known.adopt(found).is_sound()
    }

    /// metad has recorded them.
    pub(super) fn adopt_generations(&mut self, step: &mut Step) {
        let early = self.snapshots.early.take();
        let Snapshots { known, found, .. } = &self.snapshots;
        // The first release repeats those of its backup while one is pending. If it is news, more follows when that is complete.
        let early = early.filter(|early| early != known || early.pending().is_none());
        self.snapshots = Snapshots::new(known.adopt(found));
        if let Some(now) = early {
            self.on_generations(now, step);
        }
    }

    /// Complete snapshots that a store has dropped although it has later generations: they had been deleted
    /// before metad was restored from a backup, and the stores that were asked then had not heard of it.
    pub(super) fn dropped_at(&self, at: Position) -> Vec<Generation> {
        if self.epoch.lineage() <= 1 {
            return Vec::new();
        }
        let slice = &self.replicas[at].generations;
        let known = self.snapshots.known.complete();
        let dropped = known.filter(|s| *s < slice.head && !slice.snapshots.contains_key(s));
        dropped.collect()
    }

    /// metad commits a snapshot before any store begins a generation, so a newer one means that metad
    /// has lost commits without saying so.
    pub(super) fn knows_newer_generations(&self) -> bool {
        let newest = self.snapshots.known.head;
        let newer = |r: &Replica| r.is_open() && r.generations.head > newest;
        !self.replicas.those(self.layout.seated(), newer).is_empty()
    }
}
