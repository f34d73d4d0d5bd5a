//! Resilver (rules S1 to S12): copies the missed blocks to an out-of-sync store while the host continues its IO, and
//! then adds the store to the in-sync set.
//!
//! ```text
//! Marks --> [Presence] --> Copying <--> Flushing --> Inheriting --> Completing [<--> Dropping] --> Joining
//!   any failure of the target: abort, close its session, and later resume with the blocks still missing
//! ```
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::Copy;
use super::discards::WindowData;
use crate::core::empty_ranges::EmptyRanges;
use crate::core::missed_blocks::Todo;
use crate::core::replicas::Eviction;
use crate::core::{
    Command, CopyFor, FlushFor, Members, Phase, Position, PresentBlocks, Purpose, Replicator,
    ResilverStep, Resilvered, Step, Timer, TraceEvent,
};
use crate::limits::MARKS_PER_COMMAND_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Moment, RegionIndex};
use slice::StoreSpace;

/// The interval at which a target is asked whether it has dropped the snapshots that it did not receive.
const DROP_POLL_MS: u64 = 250;
/// More discarded blocks than this are not replayed without asking the target whether it has them.
const REPLAYED_DISCARDS_MAX: u64 = (64 << 20) / BLOCK_BYTES as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResilverPhase {
    /// Reads the write-intent bits of every source, and the changed blocks unless the client knows them.
    Marks,
    /// Asks the stores which blocks they hold. This is needed unless the client knows exactly what the target has
    /// missed, and if there are snapshots, whose blocks need not be copied again.
    Presence,
    Copying,
    Flushing,
    Inheriting,
    Completing,
    /// Waits until the target has dropped the deleted snapshots that it did not receive (rule N11). Once the target has
    /// listed its generations, this holds the time at which its slice is completed again, which retries the drops.
    Dropping(Option<Moment>),
    /// metad was asked to add the target to the in-sync set.
    Joining,
}

#[derive(Debug)]
pub(in crate::core) struct Resilver {
    pub(super) target: Position,
    phase: ResilverPhase,
    /// The stores that have not yet answered the current query.
    awaiting: Members,
    /// The write-intent bits of the sources. The target inherits them, because they record what a third store still
    /// lacks. Bits are removed from here as they are sent.
    inherited: RegionSet,
    /// A command that prepares the join is in flight to the target. The next must wait, or it could overtake this one.
    awaits_target: bool,
    presence_next: RegionIndex,
    /// Where the stores have reported no blocks. The target receives all later writes, so these ranges need no copy.
    empty: EmptyRanges,
    /// The blocks that the stores have reported for the current window.
    present: BlockSet,
    data: WindowData,
    /// The regions of the window in which the target already has blocks.
    held: Vec<BlockRange>,
    /// A snapshot that was copied to the target while it was pending. Later changes to it reach the target only as host
    /// writes.
    pub(in crate::core) snapshot: Option<Generation>,
    /// That snapshot has changed by other means than a host write, so the resilver must restart.
    outdated: bool,
    /// The target joins with doubtful blocks, so its slice was only stamped (rule Q6).
    stays_unchecked: bool,
    blocks_missed: u64,
}

impl Resilver {
    /// Cancels the join, because metad can no longer add the target.
    pub(in crate::core) fn cancel_join(&mut self) {
        self.phase = ResilverPhase::Copying;
    }

    /// Returns whether this store's answer about the window at `from` is still awaited.
    pub(in crate::core) fn awaits_presence(&self, from: RegionIndex, at: Position) -> bool {
        let asks = self.phase == ResilverPhase::Presence && self.presence_next == from;
        asks && self.awaiting.has(at)
    }

    /// Panics if an invariant is broken. `pending` is the in-sync set that was requested from metad.
    pub(in crate::core) fn check(&self, isr: Members, pending: Option<Members>) {
        assert!(!isr.has(self.target), "a member is being resilvered");
        let asked = pending.is_some_and(|p| p.has(self.target));
        assert_eq!(
            self.phase == ResilverPhase::Joining,
            asked,
            "a join must have a pending request"
        );
    }
}

impl Replicator {
    pub(in crate::core) fn target(&self) -> Members {
        let resilver = self.resilver.as_ref();
        resilver.map_or(Members::EMPTY, |r| Members::one(r.target))
    }

    fn resilver_phase(&self) -> Option<ResilverPhase> {
        self.resilver.as_ref().map(|r| r.phase)
    }

    pub(in crate::core) fn resilver_mut(&mut self) -> &mut Resilver {
        self.resilver.as_mut().expect("a resilver is running")
    }

    /// Returns whether metad was asked to add the target to the in-sync set.
    pub(in crate::core) fn is_joining(&self) -> bool {
        self.resilver_phase() == Some(ResilverPhase::Joining)
    }

    /// Returns whether this store is the target, and may still get discards that free space on it. An S3 slice waits for
    /// its next offload instead (rule X9).
    pub(in crate::core) fn may_free_space_on(&self, at: Position) -> bool {
        let may_discard = |rs: &Resilver| match rs.phase {
            ResilverPhase::Marks | ResilverPhase::Presence => true,
            ResilverPhase::Copying => !self.todo().discarded.is_empty(),
            ResilverPhase::Flushing
            | ResilverPhase::Inheriting
            | ResilverPhase::Completing
            | ResilverPhase::Dropping(_)
            | ResilverPhase::Joining => false,
        };
        self.target().minus(self.layout.s3()).has(at)
            && self.resilver.as_ref().is_some_and(may_discard)
    }

    pub(in crate::core) fn advance_resilver(&mut self, step: &mut Step) {
        if !self.wants_resilver() {
            return;
        }
        if self.resilver.as_ref().is_some_and(|r| r.outdated) && !self.is_joining() {
            return self.abort_resilver(step);
        }
        match self.resilver_phase() {
            None => self.start_resilver(step),
            Some(ResilverPhase::Marks) => self.await_marks(step),
            Some(ResilverPhase::Presence) => self.ask_presence(step),
            Some(ResilverPhase::Copying) => self.copy_more(step),
            Some(
                ResilverPhase::Flushing | ResilverPhase::Inheriting | ResilverPhase::Completing,
            ) => {
                self.back_to_copying(step);
            }
            Some(ResilverPhase::Dropping(until)) => {
                if !self.back_to_copying(step) && until.is_some_and(|until| until <= step.now) {
                    self.resilver_mut().phase = ResilverPhase::Completing;
                    self.complete_target(step);
                }
            }
            Some(ResilverPhase::Joining) => {}
        }
    }

    /// Returns whether a resilver should run. It continues during a detach while requests are outstanding, because they
    /// may need it to reach the in-sync minimum or to remove a member.
    pub(super) fn wants_resilver(&self) -> bool {
        let needed = self.phase == Phase::Serving || self.host.len() > 0;
        self.serves_or_drains() && needed
    }

    /// Marks the resilver for a restart, because the pending snapshot has changed by other means than a write that the
    /// target receives.
    pub(in crate::core) fn invalidate_resilver(&mut self, snapshot: Generation, step: &mut Step) {
        let resilver = self.resilver.as_mut();
        if let Some(rs) = resilver.filter(|r| r.snapshot == Some(snapshot)) {
            rs.outdated = true;
            step.wake_waiting = true;
        }
    }

    /// Returns whether a resilver may start. Suspects must be removed first, no membership change may be pending, and
    /// every member must have a session.
    pub(super) fn may_resilver(&self, now: Moment) -> bool {
        // A member that only failed a write which is still held is a valid source, because the blocks that it lacks are
        // locked and were never acknowledged. So is one that failed a read or a repair. The removal of either may depend
        // on the target joining first.
        let is_source = |at: Position| {
            let eviction = self.replicas[at].eviction();
            matches!(
                eviction,
                None | Some(Eviction::Diverged | Eviction::Refused | Eviction::Leaving)
            )
        };
        let isr = self.membership.isr();
        self.membership.is_settled()
            && self.replicas.usable(isr) == isr
            && isr.iter().all(is_source)
            && self.reconcile_allows_resilver()
            && self
                .snapshots
                .allows_resilver(now, self.config.snapshot_stuck_ms)
    }

    /// Starts to resilver the first out-of-sync store that is open and has all snapshots. Model: `StartRs`.
    fn start_resilver(&mut self, step: &mut Step) {
        if self.catch_up.is_some() || !self.may_resilver(step.now) {
            return;
        }
        if let Some(target) = self.next_to_resilver()
            && self.record_resilver(target, step)
        {
            self.begin_resilver(target, None, step);
        }
    }

    pub(super) fn next_to_resilver(&self) -> Option<Position> {
        let head = self.snapshots.tag();
        let ready =
            |at: &Position| self.replicas[*at].generations.head == head && self.has_caught_up(*at);
        let outside = self.replicas.open(self.out_of_sync());
        self.layout.full_replicas_first(outside).find(ready)
    }

    /// Starts the resilver of a store, which receives all writes from now on. `snapshot` is a pending snapshot that was
    /// copied to it, if any.
    pub(super) fn begin_resilver(
        &mut self,
        at: Position,
        snapshot: Option<Generation>,
        step: &mut Step,
    ) {
        self.abort_clearing(step);
        let store = self.replicas[at].store;
        self.transfer
            .restart(store, step.now, self.config.resilver_bytes_per_s_max);
        self.transfer.unreadable.begin(self.snapshots.tag(), true);
        self.replicas[at].former_member = None;
        self.resilver = Some(Resilver {
            target: at,
            phase: ResilverPhase::Marks,
            awaiting: Members::EMPTY,
            inherited: RegionSet::new(),
            awaits_target: false,
            presence_next: RegionIndex(0),
            empty: EmptyRanges::default(),
            present: BlockSet::new(),
            data: WindowData::default(),
            held: Vec::new(),
            snapshot,
            outdated: false,
            stays_unchecked: false,
            blocks_missed: 0,
        });
        step.trace(TraceEvent::StartRs { store });
        if !enabled(Mechanism::InflightWrites) {
            self.host.pretend_completed(at);
        }
        self.advance_requests(step);
        let sources = self.membership.isr();
        let purpose = Purpose::Resilver(ResilverStep::Marks);
        let from = RegionIndex(0);
        let what = Command::ReadMarks { from };
        self.replicas.ask(sources, purpose, what, step);
        self.resilver_mut().awaiting = sources;
        self.await_marks(step);
    }

    fn ask_resilver(&mut self, at: Position, asked: ResilverStep, what: Command, step: &mut Step) {
        self.replicas.send(at, Purpose::Resilver(asked), what, step);
    }

    /// Plans the resilver once the sources have sent their write-intent bits, and the missed blocks are known.
    fn await_marks(&mut self, step: &mut Step) {
        let Resilver {
            target, awaiting, ..
        } = *self.resilver_mut();
        let replica = &self.replicas[target];
        let is_known = replica.missed.is_known || replica.is_blank(self.membership.seq());
        if (is_known || self.read_changed_blocks(target, step)) && awaiting.is_empty() {
            self.plan(step);
        }
    }

    pub(in crate::core) fn on_resilver_marks(
        &mut self,
        at: Position,
        marks: &RegionSet,
        more: Option<RegionIndex>,
        step: &mut Step,
    ) {
        let asked = |r: &&mut Resilver| r.phase == ResilverPhase::Marks && r.awaiting.has(at);
        let Some(rs) = self.resilver.as_mut().filter(asked) else {
            return;
        };
        rs.inherited.merge(marks);
        if let Some(from) = more {
            let what = Command::ReadMarks { from };
            return self.ask_resilver(at, ResilverStep::Marks, what, step);
        }
        rs.awaiting.remove(at);
        step.wake_waiting = true;
    }

    /// Narrows the missed blocks down to those that a store holds. If the target is blank or no bits were kept for it,
    /// scans all blocks of the sources.
    fn plan(&mut self, step: &mut Step) {
        let rs = self.resilver.as_mut().expect("a resilver is running");
        let target = &self.replicas[rs.target];
        let blank = target.is_blank(self.membership.seq());
        // The stores' records do not say which of the changed blocks were discarded.
        let needs_discards =
            target.missed.is_from_bits && target.status().space != StoreSpace::Ample;
        let todo = &target.missed.todo;
        let is_exact = !blank
            && !needs_discards
            && todo.to_compare.is_empty()
            && todo.discarded.len_blocks() <= REPLAYED_DISCARDS_MAX;
        if is_exact && self.snapshots.newest_complete() == Generation(0) {
            return self.planned(step);
        }
        if !blank {
            // Blocks that are added to the missed set from now on stay in it, whatever the answers say.
            let missed = &mut self.replicas[rs.target].missed;
            missed.undecided.merge(&std::mem::take(&mut missed.todo));
        }
        rs.phase = ResilverPhase::Presence;
        self.ask_presence(step);
    }

    /// Asks the target and one source of the shard for their blocks, one window of regions at a time.
    fn ask_presence(&mut self, step: &mut Step) {
        let rs = self.resilver.as_mut().expect("a resilver is running");
        if !rs.awaiting.is_empty() {
            return;
        }
        let now = self.membership.seq();
        let blank = self.replicas[rs.target].is_blank(now);
        while let Some(window) = self.layout.window(rs.presence_next) {
            let replicas = self.layout.replica_set(window.range);
            let undecided = &mut self.replicas[rs.target].missed.undecided;
            if !replicas.has(rs.target) || !blank && !undecided.intersects(window.range) {
                rs.presence_next = window.next();
                continue;
            }
            let sources = self.membership.read_set();
            let sets = self.layout.sets_to_compare(rs.target, sources);
            match rs.empty.skip(window.from.0.into(), sets) {
                None if blank => break,
                Some(next) if blank && next > window.from => {
                    rs.presence_next = next;
                    continue;
                }
                next if !blank && next.is_none_or(|next| next >= window.next()) => {
                    undecided.remove(window.range); // neither side has a block here
                    rs.presence_next = window.next();
                    continue;
                }
                None | Some(_) => {}
            }
            let readable = replicas.and(sources);
            let rotation = self.transfer.meter.started.0;
            let source = self
                .replicas
                .choose_reader(readable, Members::EMPTY, rotation);
            let Some(source) = source else {
                return;
            };
            rs.present.clear();
            rs.awaiting = Members::one(source).with(rs.target);
            let purpose = Purpose::Resilver(ResilverStep::Presence(window.from));
            let after = self.snapshots.newest_complete();
            let with_parents =
                self.replicas[source].needs_parents_listed(&self.replicas[rs.target], after);
            rs.empty.set_with_parents(with_parents);
            let what = window.presence(after, Generation(0), with_parents);
            self.replicas.ask(rs.awaiting, purpose, what, step);
            return;
        }
        let target = &mut self.replicas[rs.target];
        let unasked = std::mem::take(&mut target.missed.undecided);
        target.missed.todo.merge(&unasked);
        target.missed.planned_for = target.incarnation();
        target.missed.todo.optimize();
        self.planned(step);
    }

    /// Handles a store's blocks in a window. The target's own blocks count too, because an earlier attempt may have
    /// copied blocks that the sources have since lost with their caches.
    pub(in crate::core) fn on_presence(
        &mut self,
        at: Position,
        from: RegionIndex,
        found: &PresentBlocks,
        step: &mut Step,
    ) {
        let blocks = &found.blocks;
        let asked = |r: &&mut Resilver| r.awaits_presence(from, at);
        let Some(rs) = self.resilver.as_mut().filter(asked) else {
            return;
        };
        rs.awaiting.remove(at);
        if at != rs.target || enabled(Mechanism::OwnPresence) {
            rs.present.merge(blocks);
        }
        let window = self.layout.window(from).expect("inside the volume");
        rs.empty.record(at, window.next().0.into(), found.next);
        if at == rs.target {
            rs.held = window.parts_with(blocks).collect();
            rs.data.on_target = found.data();
        } else {
            rs.data.on_source = found.data();
        }
        if !rs.awaiting.is_empty() {
            return;
        }
        self.copies.note_window();
        rs.presence_next = window.next();
        let held = std::mem::take(&mut rs.held);
        let mut present = std::mem::take(&mut rs.present);
        let (target, data) = (rs.target, std::mem::take(&mut rs.data));
        let resume_from = self.resume_from(target, None);
        let (target, now) = (&mut self.replicas[target], self.membership.seq());
        let mut planned = if !target.is_blank(now) {
            let asked = target.missed.undecided.take(window.range);
            asked.restricted_to(present, &held)
        } else if target.predates_restore(now) {
            target.missed.unmarked.merge(&window.regions_with(&present));
            Todo::of_blank(present, &[])
        } else {
            present.remove_before(resume_from);
            Todo::of_blank(present, &held)
        };
        planned.find_discards(window.range, &data);
        target.missed.todo.merge(&planned);
        step.wake_waiting = true;
    }

    fn planned(&mut self, step: &mut Step) {
        let target = self.resilver_mut().target;
        let is_resumed = self.resume_point_of(target).is_some_and(|it| it.next.0 > 0);
        let rs = self.resilver.as_mut().expect("a resilver is running");
        let replica = &mut self.replicas[rs.target];
        let missed = &mut replica.missed;
        if !enabled(Mechanism::FineBitmap) {
            missed.todo = Todo::default();
        }
        if rs.snapshot.is_some() {
            missed.todo.skip_comparison(); // a pending snapshot still changes
        }
        missed.todo.to_compare.subtract(&missed.todo.blocks);
        // In-flight writes that the target has completed need no copy, and they still hold their locks.
        let taken = self.host.completed_on(rs.target);
        taken.for_each(|range| missed.todo.remove(range));
        let is_own = |region| self.layout.replica_set_of_region(region).has(rs.target);
        debug_assert!(
            missed.todo.blocks.regions().all(is_own)
                && missed.todo.to_compare.regions().all(is_own),
            "a resilver plans blocks of a shard that its target does not hold"
        );
        missed.is_known = true;
        rs.blocks_missed = missed.todo.len_blocks();
        rs.phase = ResilverPhase::Copying;
        step.trace(TraceEvent::Planned {
            store: replica.store,
            bytes_missed: rs.blocks_missed * u64::from(BLOCK_BYTES),
            is_resumed,
        });
        step.wake_waiting = true;
    }

    /// Keeps copies in flight, and flushes the target when nothing is left to copy. Model: `RsCopy`, `RsFlush`.
    fn copy_more(&mut self, step: &mut Step) {
        self.drop_obsolete_copies(step);
        let at = self.resilver_mut().target;
        self.skip_kept_copies(at);
        let has_refused = !self.replicas[at].missed.refused.is_empty();
        if has_refused && !self.may_free_space_on(at) {
            return self.abort_resilver(step);
        }
        let copied = self.transfer_more(CopyFor::Resilver, at, self.snapshots.tag(), step);
        let must_wait = self.membership.pending().is_some() || self.resilver_mut().awaits_target;
        if !copied || has_refused || must_wait {
            return;
        }
        self.resilver_mut().phase = ResilverPhase::Flushing;
        let (store, target) = (self.replicas[at].store, Members::one(at));
        step.trace(TraceEvent::RsFlush { store });
        if enabled(Mechanism::JoinFlush) {
            self.start_flush(FlushFor::Resilver, target, true, step);
        } else {
            self.on_resilver_flushed(step);
        }
    }

    /// Drops waiting copies whose blocks a host write has already delivered to the target. Waiting for that write could
    /// deadlock: the write may wait for a member's removal, and the removal for the target's join.
    fn drop_obsolete_copies(&mut self, step: &mut Step) {
        let target = self.resilver_mut().target;
        let missed = &self.replicas[target].missed.todo.blocks;
        let obsolete = |c: &Copy| c.waits_for_writes() && !missed.contains_all(c.range);
        for id in self.copies.ids(obsolete) {
            self.end_copy(id, step);
        }
    }

    pub(super) fn resilver_copied(&mut self, range: BlockRange, step: &mut Step) {
        self.todo_mut().remove(range);
        self.report_progress(step);
    }

    pub(in crate::core) fn on_resilver_flushed(&mut self, step: &mut Step) {
        if self.back_to_copying(step) {
            return;
        }
        let rs = self.resilver.as_mut().expect("a resilver is running");
        let (target, layout) = (rs.target, &self.layout);
        rs.inherited.merge(&self.replicas[target].missed.unmarked);
        rs.inherited
            .retain(|r| layout.replica_set_of_region(r).has(target));
        rs.phase = ResilverPhase::Inheriting;
        self.add_marks(step);
    }

    /// Sends the target as many inherited bits as fit in one command. Once it has all of them, completes its slice.
    fn add_marks(&mut self, step: &mut Step) {
        let rs = self.resilver_mut();
        let some: RegionSet = rs.inherited.iter().take(MARKS_PER_COMMAND_MAX).collect();
        if some.is_empty() {
            rs.phase = ResilverPhase::Completing;
            return self.complete_target(step);
        }
        rs.inherited.retain(|r| !some.contains(r));
        self.ask_target(ResilverStep::AddMarks, Command::AddMarks(some), step);
    }

    fn ask_target(&mut self, asked: ResilverStep, what: Command, step: &mut Step) {
        let rs = self.resilver_mut();
        assert!(!std::mem::replace(&mut rs.awaits_target, true));
        let target = rs.target;
        self.ask_resilver(target, asked, what, step);
    }

    /// Completes the target's slice. A snapshot that was pending when the resilver began may be complete on the members
    /// by now. It is then completed on the target first, so that the target joins in the same state.
    fn complete_target(&mut self, step: &mut Step) {
        let target = self.resilver_mut().target;
        if let Some(snapshot) = self.unsealed(target) {
            let what = Command::CompleteGeneration(snapshot);
            return self.ask_target(ResilverStep::Seal(snapshot), what, step);
        }
        // This stamp does not name the target, so the target cannot vouch for its own membership.
        let stamp = self.membership.stamp(self.layout.occupied());
        self.replicas[target].stamp_with(stamp);
        let stays_unchecked = self.has_kept_copies(target);
        self.resilver_mut().stays_unchecked = stays_unchecked;
        let what = match stays_unchecked {
            true => Command::Stamp(stamp),
            false => Command::CompleteSlice(stamp),
        };
        self.ask_target(ResilverStep::Complete, what, step);
    }

    /// Returns a snapshot that is complete on the members but still pending on the target.
    fn unsealed(&self, target: Position) -> Option<Generation> {
        let slice = &self.replicas[target].generations.snapshots;
        let pending = |s: &Generation| slice.get(s) == Some(&SnapshotState::Pending);
        self.snapshots.known().complete().find(pending)
    }

    /// Returns to the copying phase if the target is dirty again, after a failed write or a vote. Returns true in that
    /// case.
    fn back_to_copying(&mut self, step: &mut Step) -> bool {
        let rs = self.resilver.as_mut().expect("a resilver is running");
        let again = !self.replicas[rs.target].missed.todo.is_empty();
        if again {
            rs.phase = ResilverPhase::Copying;
            self.flushes.cancel(FlushFor::Resilver);
            step.wake_waiting = true;
        }
        again
    }

    /// Handles the target's answer to inherited bits, or to the completion of a snapshot or of its slice.
    pub(in crate::core) fn on_target_answered(
        &mut self,
        at: Position,
        what: ResilverStep,
        step: &mut Step,
    ) {
        if let ResilverStep::Seal(snapshot) = what {
            self.on_sealed(at, snapshot, step);
        }
        let Some(rs) = self.resilver.as_mut() else {
            return;
        };
        rs.awaits_target = false;
        match (what, rs.phase) {
            (ResilverStep::AddMarks, ResilverPhase::Inheriting) => self.add_marks(step),
            (ResilverStep::Seal(_), ResilverPhase::Completing) => self.complete_target(step),
            (ResilverStep::Complete, ResilverPhase::Completing) => self.join(step),
            (_, _) => step.wake_waiting = true, // the resilver went back to copying
        }
    }

    pub(in crate::core) fn on_target_generations(
        &mut self,
        at: Position,
        listed: &VolumeGenerations,
        step: &mut Step,
    ) {
        if self.resilver_phase() != Some(ResilverPhase::Dropping(None)) {
            return; // a late answer; the resilver went back to copying
        }
        self.forget_skipped(at, listed);
        let mut until = step.now;
        if !self.skipped_at(at).is_empty() {
            until = step.now.plus_ms(DROP_POLL_MS);
            step.arm(Timer::Resilver, until);
        }
        self.resilver_mut().phase = ResilverPhase::Dropping(Some(until));
        step.wake_waiting = true;
    }

    /// Asks metad to add the target, which now has all data, to the in-sync set. Model: `Join`.
    fn join(&mut self, step: &mut Step) {
        let target = self.resilver_mut().target;
        if !self.resilver_mut().stays_unchecked {
            self.replicas[target].complete();
        }
        if self.back_to_copying(step) {
            return;
        }
        let has_record = self
            .membership
            .has_current_record(self.replicas[target].status());
        if self.unsealed(target).is_some() || !has_record {
            return self.complete_target(step);
        }
        if !self.skipped_at(target).is_empty() {
            self.resilver_mut().phase = ResilverPhase::Dropping(None);
            let what = Command::ReadGenerations;
            return self.ask_resilver(target, ResilverStep::Generations, what, step);
        }
        if self.membership.pending().is_some() {
            // A member is being removed. Flush again and request the join after that change is settled.
            self.resilver_mut().phase = ResilverPhase::Copying;
            return;
        }
        let refused = &self.replicas[target].missed.refused;
        assert!(
            refused.is_empty(),
            "a target joins without a write that it refused"
        );
        self.resilver_mut().phase = ResilverPhase::Joining;
        let store = self.replicas[target].store;
        let isr = self.membership.isr().with(target);
        step.trace(TraceEvent::Join { store, isr });
        self.ask_metad(isr, step);
    }

    /// Finishes the resilver after metad has added the target to the in-sync set.
    pub(in crate::core) fn resilver_joined(&mut self, at: Position, step: &mut Step) {
        let rs = self.resilver.take();
        let rs = rs.expect("only a resilver makes a store join");
        self.copies.note_success();
        self.transfer.unreadable = Default::default();
        self.digest_check.forget(); // writes may have outrun a comparison; its digests do not apply to the next store
        let replica = &mut self.replicas[at];
        let complete = replica.missed.todo.is_empty() || replica.is_suspect();
        assert!(rs.target == at && complete, "joined with blocks missing");
        let of_snapshots = std::mem::take(&mut replica.missed.snapshot_blocks);
        let meter = &self.transfer.meter;
        let missed = rs.blocks_missed.saturating_sub(meter.blocks_equal);
        step.trace(TraceEvent::Resilvered(Resilvered {
            store: replica.store,
            bytes_missed: (of_snapshots + missed) * u64::from(BLOCK_BYTES),
            bytes_moved: (of_snapshots + meter.blocks_moved) * u64::from(BLOCK_BYTES),
            duration_ms: step.now.since_ns(meter.started) / 1_000_000,
        }));
    }

    /// Handles the end of a session. If it is the target's, the resilver is aborted, unless metad may already have
    /// added the target. If it is a source's, the presence query is repeated. While write-intent bits are being read,
    /// any lost session aborts the resilver.
    pub(in crate::core) fn resilver_session_lost(&mut self, at: Position, step: &mut Step) {
        let Some(rs) = self.resilver.as_mut() else {
            return;
        };
        let lost = match rs.phase {
            ResilverPhase::Marks => true,
            ResilverPhase::Joining => false,
            ResilverPhase::Presence
            | ResilverPhase::Copying
            | ResilverPhase::Flushing
            | ResilverPhase::Inheriting
            | ResilverPhase::Completing
            | ResilverPhase::Dropping(_) => at == rs.target,
        };
        if lost {
            self.abort_resilver(step);
        } else if rs.awaiting.has(at) {
            rs.awaiting = Members::EMPTY; // the window is queried again
        }
    }

    /// Aborts the resilver. It is retried later. Model: `DropRs`.
    pub(in crate::core) fn abort_resilver(&mut self, step: &mut Step) {
        let Some(rs) = self.resilver.take() else {
            return;
        };
        assert!(
            rs.phase != ResilverPhase::Joining,
            "a resilver cannot be aborted while its join is pending"
        );
        self.copies.note_failed_attempt();
        self.digest_check.forget();
        let at = rs.target;
        self.reconcile.kept.on_resilver_aborted(at);
        let missed = &mut self.replicas[at].missed;
        missed.todo.merge(&std::mem::take(&mut missed.undecided));
        if !missed.refused.is_empty() {
            missed
                .todo
                .blocks
                .merge(&std::mem::take(&mut missed.refused));
            self.host.forget_completed(at);
        }
        self.end_copies_for(CopyFor::Resilver, step);
        self.flushes.cancel(FlushFor::Resilver);
        self.drop_session(at, step);
        self.leave_write_set(at, step);
        self.note_unreconciled(at);
        let store = self.replicas[at].store;
        step.trace(TraceEvent::DropRs { store });
    }
}
