//! Clean detach (rule E1): finish the outstanding requests, flush, clear all write-intent bits and close the sessions.
//! The release for a switchover (rule E4) takes the same steps, but keeps the bits.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::replicas::Replica;
use super::{
    AttachFault, Command, CopyFor, Effect, FlushFor, Members, Phase, Purpose, Replicator,
    SessionStep, Step, Timer,
};
use crate::limits::RELEASE_SNAPSHOT_WAIT_MS;
use shardmap::canary::{Mechanism, enabled};
use shardmap::grant::ResumePoint;
use shardmap::units::Moment;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DetachStage {
    #[default]
    Draining,
    Flushing,
    Flushed,
    Clearing,
    Closing,
}

#[derive(Debug, Default)]
pub(super) struct Detach {
    stage: DetachStage,
    began: Moment,
    closing: Members,
    is_release: bool,
    /// The pass that should have cleared the write-intent bits was aborted.
    keeps_marks: bool,
    /// A pending snapshot delays the flush until this time.
    snapshot_deadline: Moment,
    /// The progress of the resilver when the last flush began.
    pub(super) resume_point: Option<ResumePoint>,
}

impl Detach {
    pub(super) fn is_draining(&self) -> bool {
        self.stage == DetachStage::Draining
    }

    pub(super) fn is_closing(&self) -> bool {
        self.stage == DetachStage::Closing
    }

    /// Returns whether the detach is waiting for its last Settles. A release leaves them to the next holder.
    pub(super) fn is_settling(&self) -> bool {
        !self.is_release && self.stage == DetachStage::Flushed
    }

    pub(super) fn on_flushed(&mut self, step: &mut Step) {
        self.stage = DetachStage::Flushed;
        step.wake_waiting = true;
    }

    /// Makes the detach settle the writes whose bits remain.
    pub(super) fn on_clearing_aborted(&mut self) {
        if self.stage == DetachStage::Clearing {
            (self.stage, self.keeps_marks) = (DetachStage::Flushed, true);
        }
    }
}

impl Replicator {
    pub(super) fn on_detach(&mut self, step: &mut Step) {
        match self.phase {
            Phase::New | Phase::Failed => self.end(step),
            Phase::Attaching => self.fail_attach(AttachFault::Detached, step),
            Phase::Detaching | Phase::Ended => {}
            Phase::Serving => {
                self.cancel_planned_stop(step);
                self.phase = Phase::Detaching;
                self.detach.began = step.now;
                step.wake_waiting = true;
                self.abort_clearing(step);
                // Regions that no request waits for keep their write-intent bits. The next attach reconciles them.
            }
        }
    }

    pub(super) fn on_release(&mut self, step: &mut Step) {
        if self.phase == Phase::Serving {
            self.detach.is_release = true;
            self.detach.snapshot_deadline = step.now.plus_ms(RELEASE_SNAPSHOT_WAIT_MS);
            step.arm(Timer::Release, self.detach.snapshot_deadline);
        }
        self.on_detach(step);
    }

    pub(super) fn on_abandon(&mut self, step: &mut Step) {
        if self.phase.serves() {
            self.fail_all_requests(step);
            self.end(step);
        } else {
            self.on_detach(step);
        }
    }

    /// Returns whether the attach has succeeded, and the attachment has neither failed nor ended.
    pub fn is_established(&self) -> bool {
        self.phase.serves()
    }

    /// Returns when the running detach or release began.
    pub fn detaching_since(&self) -> Option<Moment> {
        (self.phase == Phase::Detaching).then_some(self.detach.began)
    }

    /// Returns whether host requests still make progress. A detaching client finishes its outstanding requests
    /// normally.
    pub(super) fn serves_or_drains(&self) -> bool {
        self.phase == Phase::Serving || self.phase == Phase::Detaching && self.detach.is_draining()
    }

    pub(super) fn advance_detach(&mut self, step: &mut Step) {
        if self.phase != Phase::Detaching {
            return;
        }
        match self.detach.stage {
            DetachStage::Draining => {
                let awaits_snapshot = step.now < self.detach.snapshot_deadline
                    && self.snapshots.known().pending().is_some();
                let is_busy = self.is_host_busy() || self.copies.count(CopyFor::Repair) > 0;
                if !is_busy && !awaits_snapshot {
                    self.start_last_flush(step);
                }
            }
            DetachStage::Flushing => {}
            DetachStage::Flushed if self.detach.is_release => self.finish_release(step),
            DetachStage::Flushed => {
                // The healers cannot restore a lost block while it is recent, and no client may follow this one.
                let clears = self.may_clear_marks() && !self.detach.keeps_marks;
                if !clears && self.settle_now(step) {
                    return;
                }
                self.detach.stage = DetachStage::Clearing;
                step.wake_waiting = true;
                if clears {
                    self.clear_marks(step);
                }
            }
            DetachStage::Clearing => {
                if !self.marks.is_clearing() {
                    self.close_all(step);
                }
            }
            DetachStage::Closing => {
                let closing = self.detach.closing;
                self.detach.closing = self.replicas.filter(closing, Replica::has_session);
                if self.detach.closing.is_empty() {
                    self.end(step);
                }
            }
        }
    }

    fn start_last_flush(&mut self, step: &mut Step) {
        self.detach.resume_point = self.current_resume_point();
        if !self.is_joining() {
            self.abort_resilver(step);
        }
        self.abort_catch_up(step);
        self.poll_histories(step);
        // A release also flushes members without unflushed writes. Their answers show that this client is not fenced.
        let forced = self.detach.is_release;
        if forced && !enabled(Mechanism::SwitchoverFlush) {
            return self.detach.on_flushed(step);
        }
        self.detach.stage = DetachStage::Flushing;
        self.start_flush(FlushFor::Detach, self.write_set(), forced, step);
    }

    /// Ends a release without waiting for the sessions to close, because the next attach revokes them anyway.
    /// Model: `Release`.
    fn finish_release(&mut self, step: &mut Step) {
        let equal = self.report_equal();
        self.close_all(step);
        self.phase = Phase::Ended;
        step.push(Effect::Released(equal));
    }

    fn close_all(&mut self, step: &mut Step) {
        self.detach.stage = DetachStage::Closing;
        step.wake_waiting = true;
        self.detach.closing = self.replicas.open(self.layout.occupied());
        let purpose = Purpose::Session(SessionStep::Close);
        let open = self.detach.closing;
        self.replicas.ask(open, purpose, Command::CloseSlice, step);
    }
}
