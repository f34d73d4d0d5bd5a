//! Snapshot catch-up (rule N7). A store that was out of sync lacks the snapshots that were taken meanwhile. They are
//! copied to it, oldest first, before it is resilvered. Snapshots never change, so the copies need no locks and the
//! store does not receive the host's writes yet.
//!
//! ```text
//! [Changed] --> Beginning --> ( Presence --> Copying --> Flushing --> Sealing ) for each --> resilver
//!   any failure of the store: abort, close its session, and later resume after the last complete snapshot
//! ```
//!
//! A pending snapshot is copied last, and only if that snapshot may be waiting for this store. The catch-up then hands
//! over directly to the resilver, which sends the store the in-flight writes.
//!
//! A snapshot is completed on a store only when its data there is correct, which implies the same for all earlier
//! snapshots. The next snapshot can then differ only in blocks that the store missed (in the head), and that the store
//! or the members wrote between the two snapshots.
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use super::discards::WindowData;
use crate::core::empty_ranges::EmptyRanges;
use crate::core::missed_blocks::Todo;
use crate::core::{
    CatchUpStep, Command, CopyFor, FlushFor, Members, Position, PresentBlocks, Purpose, Replicator,
    Step, TraceEvent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::generations::SnapshotState;
use shardmap::units::{BlockRange, Generation, RegionIndex};
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CatchUpPhase {
    Changed,
    Beginning,
    Presence,
    Copying,
    Flushing,
    Sealing,
}

/// A snapshot to copy to a store.
#[derive(Clone, Copy, Debug)]
struct MissingSnapshot {
    snapshot: Generation,
    /// The preceding snapshot, which the store has by then. Zero if there is none.
    after: Generation,
}

/// The generations that a store lacks.
#[derive(Debug, Default)]
struct CatchUpPlan {
    /// The generations to begin, in ascending order. The last one is the head.
    begins: VecDeque<Generation>,
    snapshots: VecDeque<MissingSnapshot>,
    /// The last snapshot, if it is still pending.
    pending: Option<Generation>,
}

#[derive(Debug)]
pub(in crate::core) struct CatchUp {
    pub(super) target: Position,
    phase: CatchUpPhase,
    plan: CatchUpPlan,
    /// The stores that have not yet answered the current query.
    awaiting: Members,
    /// The first region that has not been scanned.
    next: RegionIndex,
    /// Where the stores have reported no blocks of the snapshot.
    empty: EmptyRanges,
    /// The blocks that the stores have reported for the current window.
    present: BlockSet,
    data: WindowData,
    /// The regions of the window in which the target already has blocks.
    held: Vec<BlockRange>,
    /// The blocks of the current snapshot that remain to be copied.
    pub(super) todo: Todo,
    /// A write to the pending snapshot has completed, and the target may lack it.
    outdated: bool,
}

impl CatchUp {
    /// Returns whether this store's answer about the window at `from` is still awaited.
    pub(in crate::core) fn awaits_presence(&self, from: RegionIndex, at: Position) -> bool {
        self.phase == CatchUpPhase::Presence && self.next == from && self.awaiting.has(at)
    }

    /// Returns the snapshot that is being copied.
    pub(super) fn snapshot(&self) -> Generation {
        self.plan.snapshots[0].snapshot
    }

    /// Returns the snapshot before the one that is being copied. `None` if the plan has no snapshot, or a pending one.
    pub(super) fn correct_up_to(&self) -> Option<Generation> {
        let missing = self.plan.snapshots.front()?;
        self.plan.pending.is_none().then_some(missing.after)
    }

    /// Returns whether `todo` has all that the target lacks of the current snapshot.
    pub(super) fn is_planned(&self) -> bool {
        matches!(
            self.phase,
            CatchUpPhase::Copying | CatchUpPhase::Flushing | CatchUpPhase::Sealing
        )
    }

    /// Removes a deleted snapshot from the plan; its blocks now belong to the next one. Returns false if the work in
    /// progress depends on it.
    fn remove_deleted(&mut self, deleted: Generation) -> bool {
        let missing = &mut self.plan.snapshots;
        let concerns = |s: &MissingSnapshot| s.after == deleted || s.snapshot == deleted;
        let Some(at) = missing.iter().position(concerns) else {
            return true;
        };
        if at == 0 || matches!(self.phase, CatchUpPhase::Changed | CatchUpPhase::Beginning) {
            return false;
        }
        let gone = missing.remove(at).expect("just found");
        if let Some(next) = missing.get_mut(at) {
            next.after = gone.after;
        }
        true
    }
}

impl Replicator {
    fn plan_catch_up(&self, at: Position) -> CatchUpPlan {
        let (replica, known) = (&self.replicas[at], self.snapshots.known());
        let slice = &replica.generations;
        let valid_up_to = match replica.missed.caught_up {
            _ if !replica.status().incomplete => Generation(u32::MAX),
            Some((incarnation, snapshot)) if Some(incarnation) == replica.incarnation() => snapshot,
            Some(_) | None => Generation(0),
        };
        // The offloaded snapshots of an S3 slice are backups, which are correct on any slice (rule X6).
        let valid_up_to = valid_up_to.max(replica.status().offloaded);
        let inherited = self.resume_point_of(at).map(|point| point.after);
        let valid_up_to = valid_up_to.max(inherited.unwrap_or_default());
        let has = |s: &Generation| {
            *s <= valid_up_to && slice.snapshots.get(s) == Some(&SnapshotState::Complete)
        };
        let newest = known.complete().rfind(has).unwrap_or_default();
        // A snapshot drains again after a member has crashed. The store may have completed it before that.
        let pending = self.snapshots.draining().filter(|s| !has(s));
        let missing = known.complete().filter(|s| *s > newest).chain(pending);
        let missing = missing.scan(newest, |before, snapshot| {
            let after = std::mem::replace(before, snapshot);
            Some(MissingSnapshot { snapshot, after })
        });
        let all = known.snapshots.keys().copied().chain([known.head]);
        CatchUpPlan {
            snapshots: missing.collect(),
            begins: all.filter(|g| *g > slice.head).collect(),
            pending,
        }
    }

    /// Returns whether an out-of-sync store has every generation that it needs before a resilver.
    pub(super) fn has_caught_up(&self, at: Position) -> bool {
        let plan = self.plan_catch_up(at);
        plan.begins.is_empty() && plan.snapshots.is_empty() && self.dropped_at(at).is_empty()
    }

    /// Returns the target of the catch-up, if one is running.
    pub(in crate::core) fn catching_up(&self) -> Members {
        let catch_up = self.catch_up.as_ref();
        catch_up.map_or(Members::EMPTY, |c| Members::one(c.target))
    }

    pub(in crate::core) fn advance_catch_up(&mut self, step: &mut Step) {
        if !self.wants_resilver() {
            return;
        }
        let draining = self.snapshots.draining();
        let over = |c: &CatchUp| c.plan.pending.is_some() && c.plan.pending != draining;
        let outdated = |c: &CatchUp| c.outdated || over(c);
        if self.catch_up.as_ref().is_some_and(outdated) {
            return self.abort_catch_up(step);
        }
        match self.catch_up.as_ref().map(|c| c.phase) {
            None => self.start_catch_up(step),
            Some(CatchUpPhase::Changed) => self.await_changed_blocks(step),
            Some(CatchUpPhase::Presence) => self.ask_snapshot_presence(step),
            Some(CatchUpPhase::Copying) => self.copy_snapshot(step),
            Some(CatchUpPhase::Beginning | CatchUpPhase::Flushing | CatchUpPhase::Sealing) => {}
        }
    }

    fn start_catch_up(&mut self, step: &mut Step) {
        // A store that has caught up is resilvered first. Its snapshots could be deleted before another store has them.
        let is_busy = self.resilver.is_some() || self.next_to_resilver().is_some();
        if is_busy || !self.may_resilver(step.now) {
            return;
        }
        let head = self.snapshots.known().head;
        let lacks = |at: &Position| {
            // A snapshot that the store has dropped cannot be copied to it again. metad is asked to delete that
            // snapshot.
            let ours = self.replicas[*at].generations.head <= head;
            ours && self.dropped_at(*at).is_empty() && !self.has_caught_up(*at)
        };
        let outside = self.replicas.open(self.out_of_sync());
        let Some(target) = self.layout.full_replicas_first(outside).find(lacks) else {
            return;
        };
        if !self.record_resilver(target, step) {
            return;
        }
        let plan = self.plan_catch_up(target);
        let replica = &self.replicas[target];
        let snapshots = u32::try_from(plan.snapshots.len()).expect("bounded");
        let untracked = replica.is_untracked(self.membership.seq());
        let known = replica.missed.is_known || untracked;
        let store = replica.store;
        if untracked && snapshots > 0 {
            // The catch-up may overwrite correct blocks. If such a write fails and the snapshot is deleted, the head
            // inherits the damage.
            self.attach.equal.rewind_head_of(store);
            self.replicas[target].missed.planned_for = None;
        }
        self.catch_up = Some(CatchUp {
            target,
            phase: CatchUpPhase::Changed,
            plan,
            awaiting: Members::EMPTY,
            next: RegionIndex(0),
            empty: EmptyRanges::default(),
            present: BlockSet::new(),
            data: WindowData::default(),
            held: Vec::new(),
            todo: Todo::default(),
            outdated: false,
        });
        self.transfer
            .restart(store, step.now, self.config.resilver_bytes_per_s_max);
        step.trace(TraceEvent::CatchUp { store, snapshots });
        if known || snapshots == 0 {
            return self.begin_next(step);
        }
        self.await_changed_blocks(step);
    }

    fn ask_catch_up(&mut self, at: Position, asked: CatchUpStep, what: Command, step: &mut Step) {
        self.replicas.send(at, Purpose::CatchUp(asked), what, step);
    }

    /// Handles a deleted snapshot. The catch-up restarts if it is copying that snapshot or the one directly after it.
    pub(in crate::core) fn on_snapshot_deleted(&mut self, deleted: Generation, step: &mut Step) {
        let catch_up = self.catch_up.as_mut();
        if catch_up.is_some_and(|c| !c.remove_deleted(deleted)) {
            self.replicas.limit_backoff(self.catching_up());
            self.abort_catch_up(step);
        }
    }

    /// Marks the catch-up as outdated, because the pending snapshot has changed by a write that the target did not
    /// receive.
    pub(in crate::core) fn invalidate_catch_up(&mut self, snapshot: Generation) {
        let concerned = |c: &&mut CatchUp| c.plan.pending == Some(snapshot);
        if let Some(catch_up) = self.catch_up.as_mut().filter(concerned) {
            catch_up.outdated = true;
        }
    }

    fn catch_up_mut(&mut self) -> &mut CatchUp {
        self.catch_up.as_mut().expect("a catch-up is running")
    }

    fn await_changed_blocks(&mut self, step: &mut Step) {
        let target = self.catch_up_mut().target;
        if self.read_changed_blocks(target, step) {
            self.replicas[target].missed.is_known = true;
            self.begin_next(step);
        }
    }

    /// Begins the next missing generation on the target. When none is left, starts to copy the snapshots.
    fn begin_next(&mut self, step: &mut Step) {
        let catch_up = self.catch_up_mut();
        catch_up.phase = CatchUpPhase::Beginning;
        let (target, head) = (catch_up.target, catch_up.plan.begins.front().copied());
        match head {
            Some(head) => {
                let what = Command::BeginGeneration(head);
                self.ask_catch_up(target, CatchUpStep::Begin(head), what, step);
            }
            None => self.next_snapshot(step),
        }
    }

    fn next_snapshot(&mut self, step: &mut Step) {
        step.wake_waiting = true;
        let catch_up = self.catch_up_mut();
        if catch_up.plan.snapshots.is_empty() {
            let target = catch_up.target;
            self.catch_up = None;
            if !self.may_resilver(step.now) {
                let store = self.replicas[target].store;
                step.trace(TraceEvent::DropCatchUp { store });
            }
            return;
        }
        catch_up.phase = CatchUpPhase::Presence;
        catch_up.next = RegionIndex(0);
        catch_up.empty = EmptyRanges::default();
        catch_up.awaiting = Members::EMPTY;
        catch_up.todo = Todo::default();
        let snapshot = catch_up.snapshot();
        self.transfer.rewind(snapshot);
    }

    pub(in crate::core) fn on_new_head(&mut self, at: Position, head: Generation, step: &mut Step) {
        self.on_begun(at, head, step);
        let begun = self.catch_up_mut().plan.begins.pop_front();
        assert_eq!(begun, Some(head), "position {at}");
        self.begin_next(step);
    }

    /// Records that the target has durably completed a snapshot, and continues with the next one.
    pub(in crate::core) fn on_caught_up(
        &mut self,
        at: Position,
        snapshot: Generation,
        step: &mut Step,
    ) {
        self.on_sealed(at, snapshot, step);
        self.copies.note_success();
        let missing = self.catch_up_mut().plan.snapshots.pop_front();
        assert_eq!(missing.map(|g| g.snapshot), Some(snapshot), "position {at}");
        let replica = &mut self.replicas[at];
        replica.missed.caught_up = replica
            .incarnation()
            .map(|incarnation| (incarnation, snapshot));
        let store = replica.store;
        step.trace(TraceEvent::CaughtUp { store, snapshot });
        self.next_snapshot(step);
    }

    /// Asks one member and the target for the snapshot's blocks, one window of regions at a time.
    fn ask_snapshot_presence(&mut self, step: &mut Step) {
        let catch_up = self.catch_up.as_mut().expect("a catch-up is running");
        if !catch_up.awaiting.is_empty() {
            return;
        }
        let (target, missing) = (catch_up.target, catch_up.plan.snapshots[0]);
        let now = self.membership.seq();
        while let Some(window) = self.layout.window(catch_up.next) {
            let replicas = self.layout.replica_set(window.range);
            let replica = &self.replicas[target];
            let missed = replica.missed.todo.intersects(window.range);
            if !replicas.has(target) || !missed && !replica.is_untracked(now) {
                catch_up.next = window.next();
                continue;
            }
            let sources = self.membership.read_set();
            let sets = self.layout.sets_to_compare(target, sources);
            let Some(next) = catch_up.empty.skip(window.from.0.into(), sets) else {
                break;
            };
            if next > window.from {
                catch_up.next = next;
                continue;
            }
            let readable = replicas.and(sources);
            let rotation = u64::from(missing.snapshot.0);
            let source = self
                .replicas
                .choose_reader(readable, Members::EMPTY, rotation);
            let Some(source) = source else {
                return;
            };
            catch_up.present.clear();
            catch_up.awaiting = Members::one(source).with(target);
            let purpose = Purpose::CatchUp(CatchUpStep::Presence(window.from));
            let with_parents =
                self.replicas[source].needs_parents_listed(&self.replicas[target], missing.after);
            catch_up.empty.set_with_parents(with_parents);
            let what = window.presence(missing.after, missing.snapshot, with_parents);
            self.replicas.ask(catch_up.awaiting, purpose, what, step);
            return;
        }
        catch_up.todo.optimize();
        catch_up.phase = CatchUpPhase::Copying;
        step.wake_waiting = true;
    }

    pub(in crate::core) fn on_snapshot_presence(
        &mut self,
        at: Position,
        from: RegionIndex,
        found: &PresentBlocks,
        step: &mut Step,
    ) {
        let blocks = &found.blocks;
        let asked = |c: &&mut CatchUp| c.awaits_presence(from, at);
        let Some(catch_up) = self.catch_up.as_mut().filter(asked) else {
            return;
        };
        catch_up.awaiting.remove(at);
        catch_up.present.merge(blocks);
        let window = self.layout.window(from).expect("inside the volume");
        catch_up
            .empty
            .record(at, window.next().0.into(), found.next);
        if at == catch_up.target {
            catch_up.held = window.parts_with(blocks).collect();
            catch_up.data.on_target = found.data();
        } else {
            catch_up.data.on_source = found.data();
        }
        if !catch_up.awaiting.is_empty() {
            return;
        }
        self.copies.note_window();
        let (target, snapshot) = (catch_up.target, catch_up.snapshot());
        let mut present = std::mem::take(&mut catch_up.present);
        present.remove_before(self.resume_from(target, Some(snapshot)));
        let catch_up = self.catch_up.as_mut().expect("a catch-up is running");
        let target = &self.replicas[target];
        let mut held = std::mem::take(&mut catch_up.held);
        // Do not compare digests if the snapshot is pending, and so still changes, or if the slice has a history of
        // its own.
        let changes = catch_up.plan.pending == Some(snapshot);
        if changes || target.predates_restore(self.membership.seq()) {
            held.clear();
        }
        let mut planned = if target.is_untracked(self.membership.seq()) {
            Todo::of_blank(present, &held)
        } else {
            target.missed.todo.restricted_to(present, &held)
        };
        planned.find_discards(window.range, &std::mem::take(&mut catch_up.data));
        if enabled(Mechanism::CatchUp) {
            catch_up.todo.merge(&planned);
        }
        catch_up.next = window.next();
        step.wake_waiting = true;
        self.report_progress(step);
    }

    /// Keeps copies in flight, and flushes the target when nothing is left to copy.
    fn copy_snapshot(&mut self, step: &mut Step) {
        let catch_up = self.catch_up_mut();
        let (target, snapshot) = (catch_up.target, catch_up.snapshot());
        if !self.transfer_more(CopyFor::CatchUp, target, snapshot, step) {
            return;
        }
        self.digest_check.forget();
        self.transfer.unreadable.on_snapshot_copied();
        let catch_up = self.catch_up_mut();
        if catch_up.plan.pending == Some(snapshot) {
            return self.hand_over_to_resilver(snapshot, step);
        }
        catch_up.phase = CatchUpPhase::Flushing;
        self.start_flush(FlushFor::CatchUp, Members::one(target), true, step);
    }

    /// Hands the target over to the resilver. It has the pending snapshot except for the in-flight writes, which it
    /// receives now.
    fn hand_over_to_resilver(&mut self, snapshot: Generation, step: &mut Step) {
        if !self.may_resilver(step.now) {
            return self.abort_catch_up(step);
        }
        let target = self.catch_up.take().expect("a catch-up is running").target;
        self.begin_resilver(target, Some(snapshot), step);
    }

    pub(super) fn snapshot_copied(&mut self, range: BlockRange, step: &mut Step) {
        let catch_up = self.catch_up.as_mut().expect("a catch-up is running");
        catch_up.todo.remove(range);
        let missed = &mut self.replicas[catch_up.target].missed;
        missed.snapshot_blocks += u64::from(range.blocks().0);
        self.report_progress(step);
    }

    pub(in crate::core) fn on_catch_up_flushed(&mut self, step: &mut Step) {
        let catch_up = self.catch_up_mut();
        catch_up.phase = CatchUpPhase::Sealing;
        let (target, missing) = (catch_up.target, catch_up.plan.snapshots[0]);
        let what = Command::CompleteGeneration(missing.snapshot);
        self.ask_catch_up(target, CatchUpStep::Seal(missing.snapshot), what, step);
    }

    /// Handles the end of a session of the target, or of a store that was queried.
    pub(in crate::core) fn catch_up_session_lost(&mut self, at: Position, step: &mut Step) {
        let Some(catch_up) = self.catch_up.as_mut() else {
            return;
        };
        let asked = catch_up.awaiting.has(at);
        if at == catch_up.target || catch_up.phase == CatchUpPhase::Changed {
            self.abort_catch_up(step);
        } else if asked {
            catch_up.awaiting = Members::EMPTY; // the window is queried again
        }
    }

    /// Aborts the catch-up. It is retried later.
    pub(in crate::core) fn abort_catch_up(&mut self, step: &mut Step) {
        let Some(catch_up) = self.catch_up.take() else {
            return;
        };
        self.copies.note_failed_attempt();
        self.digest_check.forget();
        self.end_copies_for(CopyFor::CatchUp, step);
        self.flushes.cancel(FlushFor::CatchUp);
        self.drop_session(catch_up.target, step);
        self.on_flusher_left(catch_up.target, step);
        let store = self.replicas[catch_up.target].store;
        step.trace(TraceEvent::DropCatchUp { store });
        step.wake_waiting = true;
    }
}
