//! Clearing write-intent bits (marks; rules M2 to M4). A region needs no bit once its writes are durable on all
//! replicas.
//!
//! The bits follow the working set: a pass clears only the regions that were not written since the previous pass. If
//! the working set exceeds the configured limit, passes run early. The second pass after the last write clears all
//! bits, so an idle volume has no timer. No pass holds back a write.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{
    Command, Config, FlushFor, Members, Phase, Position, Purpose, Replicator, Step, Timer,
    TraceEvent,
};
use crate::limits::{CLEAR_INTERVAL_MIN_MS, OPEN_ID_WAIT_MS};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::RegionSet;
use shardmap::units::{BlockRange, Moment, REGION_BYTES, WriteTick};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PassStage {
    Ticking,
    /// Waits for the writes that were in flight when the ticks were taken.
    Draining,
    Flushing,
    /// Until this time, the pass waits for the open IDs that cover the flushed writes (rule Z8).
    AwaitingOpenIds(Moment),
    Clearing,
}

#[derive(Debug)]
struct Pass {
    /// The number of the pass. Answers to an earlier pass are ignored.
    number: u64,
    stage: PassStage,
    awaiting: Members,
    ticks: Vec<(Position, WriteTick)>,
    /// The writes up to this start number must end before the flush.
    barrier: u64,
    /// The largest number of bits that a store has reported as remaining.
    left: u64,
    /// If this pass continues an unfinished one, the number of bits that the earlier pass left.
    left_before: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    /// The interval between passes. Zero disables periodic passes.
    period_ms: u64,
    /// The number of bits above which passes run early.
    limit: u32,
    due: Option<Moment>,
    rounds_left: u8,
    passes: u64,
    pass: Option<Pass>,
    began: Moment,
    /// The regions written since the last pass began.
    written: RegionSet,
    /// The regions written since the pass before it began. The last pass did not clear their bits.
    recent: RegionSet,
    /// The estimated number of bits: those of `recent`, and any others that the last pass left.
    estimate: u64,
}

/// The number of passes after the last write that clears all bits. A region that was written since the previous pass
/// keeps its bit, so that a hot region costs no metadata IO.
const ROUNDS: u8 = 2;
const HOT_TICKS: u32 = 1;

impl Marks {
    pub(super) fn new(config: &Config) -> Self {
        // To a store, a limit of zero means no limit.
        let regions = (config.write_intent_bytes_max / REGION_BYTES).max(1);
        Self {
            period_ms: config.stable_period_ms,
            limit: u32::try_from(regions).unwrap_or(u32::MAX),
            ..Self::default()
        }
    }

    pub(super) fn is_clearing(&self) -> bool {
        self.pass.is_some()
    }

    pub(super) fn awaits_open_ids(&self) -> bool {
        let pass = self.pass.as_ref();
        pass.is_some_and(|p| matches!(p.stage, PassStage::AwaitingOpenIds(_)))
    }

    /// Returns whether the periodic passes have cleared the bits of all writes.
    pub(super) fn is_idle(&self) -> bool {
        self.period_ms > 0 && self.rounds_left == 0 && self.estimate == 0
    }

    /// Returns whether the current pass waits for the write with this start number.
    pub(super) fn waits_for(&self, start_no: u64) -> bool {
        let pass = self.pass.as_ref();
        pass.is_some_and(|p| p.stage == PassStage::Draining && start_no <= p.barrier)
    }

    pub(super) fn note_write(&mut self, range: BlockRange, step: &mut Step) {
        if self.period_ms == 0 {
            return;
        }
        for region in range.regions() {
            if self.written.insert(region) && self.recent.insert(region) {
                self.estimate += 1;
            }
        }
        self.note_marks(step);
        if self.estimate > u64::from(self.limit) && !self.is_clearing() {
            let soonest = self.began.plus_ms(CLEAR_INTERVAL_MIN_MS);
            self.arm(soonest.max(step.now), step);
        }
    }

    pub(super) fn note_marks(&mut self, step: &mut Step) {
        if self.period_ms > 0 {
            self.rounds_left = ROUNDS;
            self.arm(step.now.plus_ms(self.period_ms), step);
        }
    }

    fn arm(&mut self, at: Moment, step: &mut Step) {
        if self.due.is_none_or(|due| at < due) {
            self.due = Some(at);
            step.arm(Timer::Stable, at);
        }
    }

    /// Returns the current pass if it has this number and is in this stage.
    fn current_pass(&mut self, number: u64, stage: PassStage) -> Option<&mut Pass> {
        let asked = |p: &&mut Pass| p.number == number && p.stage == stage;
        self.pass.as_mut().filter(asked)
    }
}

impl Replicator {
    pub(super) fn on_marks_timer(&mut self, step: &mut Step) {
        self.marks.due = None;
        if self.phase != Phase::Serving || self.marks.rounds_left == 0 {
            return;
        }
        if !self.marks.is_clearing() {
            self.marks.rounds_left -= 1;
            if self.may_clear_marks() {
                self.clear_marks(step);
            }
        }
        if self.marks.rounds_left > 0 {
            let next = step.now.plus_ms(self.marks.period_ms);
            self.marks.arm(next, step);
        }
    }

    /// Returns the stores that must be in sync before bits are cleared: every store with a replica slot.
    fn stores_to_clear(&self) -> Members {
        if enabled(Mechanism::StickyMarks) {
            self.replica_slots()
        } else {
            self.membership.isr()
        }
    }

    /// Returns whether bits may be cleared. All stores must be in sync, open and trusted, and no resilver or
    /// reconciliation may be running. So a bit that an out-of-sync store still needs is never cleared.
    pub(super) fn may_clear_marks(&self) -> bool {
        let stores = self.stores_to_clear();
        self.membership.isr().covers(stores)
            && self.membership.is_settled()
            && self.resilver.is_none()
            && self.reconcile.is_empty()
            && self.replicas.usable(stores) == stores
            && self.replicas.evicted(stores).is_empty()
    }

    /// Returns whether every bit should be cleared, because the volume is being detached, is stopping or is idle.
    fn clears_all_marks(&self) -> bool {
        self.phase == Phase::Detaching
            || self.planned_stop.is_active()
            || self.marks.rounds_left == 0
    }

    pub(super) fn clear_marks(&mut self, step: &mut Step) {
        self.start_pass(None, step);
    }

    /// Starts a pass by taking a tick from every store. Model: `Stable`, with the tick taken first.
    fn start_pass(&mut self, left_before: Option<u64>, step: &mut Step) {
        assert!(self.may_clear_marks() && !self.marks.is_clearing());
        let awaiting = self.stores_to_clear();
        let marks = &mut self.marks;
        marks.passes += 1;
        marks.began = step.now;
        marks.recent = std::mem::take(&mut marks.written);
        let number = marks.passes;
        marks.pass = Some(Pass {
            number,
            stage: PassStage::Ticking,
            awaiting,
            ticks: Vec::new(),
            barrier: 0,
            left: 0,
            left_before,
        });
        let purpose = Purpose::Tick(number);
        self.replicas.ask(awaiting, purpose, Command::Tick, step);
    }

    pub(super) fn on_tick(&mut self, at: Position, pass: u64, tick: WriteTick, step: &mut Step) {
        let Some(pass) = self.marks.current_pass(pass, PassStage::Ticking) else {
            return;
        };
        if pass.awaiting.has(at) {
            pass.awaiting.remove(at);
            pass.ticks.push((at, tick));
        }
        if pass.awaiting.is_empty() {
            pass.stage = PassStage::Draining;
            pass.barrier = self.host.last_start();
            step.wake_waiting = true;
        }
    }

    pub(super) fn advance_marks(&mut self, step: &mut Step) {
        let Some(pass) = self.marks.pass.as_mut() else {
            return;
        };
        match pass.stage {
            PassStage::Draining if !self.host.has_writes_up_to(pass.barrier) => {
                pass.stage = PassStage::Flushing;
                self.start_flush(FlushFor::Marks, self.stores_to_clear(), false, step);
            }
            PassStage::AwaitingOpenIds(deadline) => {
                if !self.lacks_last_open_ids() {
                    self.send_clears(step);
                } else if step.now >= deadline {
                    self.abort_clearing(step);
                }
            }
            PassStage::Ticking
            | PassStage::Draining
            | PassStage::Flushing
            | PassStage::Clearing => {}
        }
    }

    pub(super) fn on_clearing_flushed(&mut self, step: &mut Step) {
        let Some(pass) = self.marks.pass.as_mut() else {
            return;
        };
        assert_eq!(pass.stage, PassStage::Flushing);
        pass.stage = PassStage::AwaitingOpenIds(step.now.plus_ms(OPEN_ID_WAIT_MS));
        self.request_last_open_ids(step);
        self.advance_marks(step);
    }

    fn send_clears(&mut self, step: &mut Step) {
        let (idle_ticks, keep_max) = if self.clears_all_marks() {
            (0, 0)
        } else {
            (HOT_TICKS, self.marks.limit)
        };
        let pass = self.marks.pass.as_mut().expect("the pass has flushed");
        pass.stage = PassStage::Clearing;
        pass.awaiting = pass.ticks.iter().map(|(at, _)| *at).collect();
        for (at, tick) in &pass.ticks {
            let purpose = Purpose::ClearMarks(pass.number);
            let what = Command::ClearMarks {
                tick: *tick,
                idle_ticks,
                keep_max,
            };
            self.replicas.send(*at, purpose, what, step);
        }
    }

    pub(super) fn on_marks_cleared(
        &mut self,
        at: Position,
        pass: u64,
        marks_left: u64,
        step: &mut Step,
    ) {
        let Some(pass) = self.marks.current_pass(pass, PassStage::Clearing) else {
            return;
        };
        pass.awaiting.remove(at);
        pass.left = pass.left.max(marks_left);
        if !pass.awaiting.is_empty() {
            return;
        }
        let (left, left_before) = (pass.left, pass.left_before);
        self.marks.pass = None;
        self.marks.estimate = left.max(self.marks.recent.len_regions());
        step.wake_waiting = true;
        self.planned_stop.on_pass_completed(left);
        step.trace(TraceEvent::Stable);
        // A store limits the time that it spends on one command. If no later pass is due, continue while that helps.
        let is_unfinished = left > 0 && left_before.is_none_or(|before| left < before);
        if is_unfinished && self.clears_all_marks() && self.may_clear_marks() {
            self.start_pass(Some(left), step);
        }
    }

    /// Aborts the current pass. The remaining bits stay set.
    pub(super) fn abort_clearing(&mut self, step: &mut Step) {
        if self.marks.pass.take().is_none() {
            return;
        }
        self.flushes.cancel(FlushFor::Marks);
        self.detach.on_clearing_aborted();
        step.wake_waiting = true;
        if self.phase == Phase::Serving {
            self.marks.note_marks(step);
        }
    }
}
