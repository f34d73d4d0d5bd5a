//! Prepares a volume for a planned exit of the client process: holds back new requests, waits for the outstanding ones,
//! and clears all write-intent bits, so that the next client has no region to compare.
//!
//! This is not a step of the protocol. The stores see an ordinary pass (rules M2 to M4 in
//! `docs/internals/replication-io.md`) and then a crash of the client, so the process may exit at any point.

use super::{HostFault, HostOpKind, OpId, Phase, Replicator, Step, TraceEvent};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StopStage {
    /// Requests are served normally.
    #[default]
    Inactive,
    /// Waits for the outstanding requests, and for a periodic pass that is running.
    Draining,
    /// `cleared` says whether the last completed pass left no bit.
    Clearing { cleared: bool },
    /// The result has been reported. Requests stay held until the process exits.
    Finished,
}

#[derive(Debug, Default)]
pub(super) struct PlannedStop {
    stage: StopStage,
    /// The requests that have arrived since the stop began. The caller's limit on outstanding requests bounds them.
    held: Vec<(OpId, HostOpKind)>,
}

impl PlannedStop {
    pub(super) fn is_active(&self) -> bool {
        self.stage != StopStage::Inactive
    }

    pub(super) fn hold(&mut self, op: OpId, what: HostOpKind) {
        self.held.push((op, what));
    }

    pub(super) fn on_pass_completed(&mut self, marks_left: u64) {
        if let StopStage::Clearing { cleared } = &mut self.stage {
            *cleared = marks_left == 0;
        }
    }

    /// Fails the held requests, because the device has failed.
    pub(super) fn fail_all(&mut self, step: &mut Step) {
        for (op, _) in self.cancel(step) {
            step.complete(op, Err(HostFault::Failed));
        }
    }

    /// Reports the result, if a stop is in progress.
    fn finish(&mut self, cleared: bool, step: &mut Step) {
        if matches!(self.stage, StopStage::Draining | StopStage::Clearing { .. }) {
            self.stage = StopStage::Finished;
            step.trace(TraceEvent::ReadyToExit { cleared });
        }
    }

    /// Ends the stop and returns the held requests.
    fn cancel(&mut self, step: &mut Step) -> Vec<(OpId, HostOpKind)> {
        self.finish(false, step);
        std::mem::take(self).held
    }
}

impl Replicator {
    /// Returns whether the bits may be cleared, and the outstanding requests are not suspended for lack of replicas.
    fn can_clear_before_exit(&self) -> bool {
        let has_enough = |set| self.membership.has_enough(set, &self.layout);
        self.phase == Phase::Serving
            && self.may_clear_marks()
            && self.layout.replica_sets().all(has_enough)
    }

    pub(super) fn on_prepare_exit(&mut self, step: &mut Step) {
        if self.planned_stop.is_active() {
            return;
        }
        if self.can_clear_before_exit() {
            self.planned_stop.stage = StopStage::Draining;
            step.wake_waiting = true;
        } else {
            step.trace(TraceEvent::ReadyToExit { cleared: false });
        }
    }

    pub(super) fn advance_planned_stop(&mut self, step: &mut Step) {
        match self.planned_stop.stage {
            StopStage::Inactive | StopStage::Finished => {}
            StopStage::Clearing { cleared: true } => self.planned_stop.finish(true, step),
            // Holding the requests is of no use if the bits must stay.
            _ if !self.can_clear_before_exit() => self.cancel_planned_stop(step),
            _ if self.is_host_busy() || self.marks.is_clearing() => {}
            StopStage::Draining if self.marks.is_idle() => self.planned_stop.finish(true, step),
            StopStage::Draining => {
                self.planned_stop.stage = StopStage::Clearing { cleared: false };
                self.clear_marks(step);
            }
            StopStage::Clearing { cleared: false } => self.planned_stop.finish(false, step),
        }
    }

    /// Ends a planned stop, if there is one, and starts the requests that it has held.
    pub(super) fn cancel_planned_stop(&mut self, step: &mut Step) {
        for (op, what) in self.planned_stop.cancel(step) {
            self.on_host(op, what, step);
        }
    }
}
