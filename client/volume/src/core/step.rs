//! Defines the context that each event handler of the replication state machine receives: the current time, and the
//! list of actions (effects) that the caller must perform after the step.

use super::event::{Effect, HostFault, OpId, Timer, TraceEvent};
use shardmap::units::Moment;

/// The effects of a step, in order.
#[derive(Debug, Default)]
pub struct Outbox {
    effects: Vec<Effect>,
}

impl Outbox {
    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Removes and returns all effects, in order.
    pub fn drain(&mut self) -> std::vec::Drain<'_, Effect> {
        self.effects.drain(..)
    }

    pub fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }
}

/// The context that is passed to every handler.
#[derive(Debug)]
pub(super) struct Step<'a> {
    pub(super) now: Moment,
    out: &'a mut Outbox,
    /// Something has changed that may unblock waiting work. All such work is retried before the step ends.
    ///
    /// This is one flag instead of a list of waiters, because work that was missing from such a list would hang. Only
    /// rare events set it, never a successful read or write, so unnecessary retries cost little.
    pub(super) wake_waiting: bool,
}

impl<'a> Step<'a> {
    pub(super) fn new(now: Moment, out: &'a mut Outbox) -> Self {
        Self {
            now,
            out,
            wake_waiting: false,
        }
    }

    pub(super) fn push(&mut self, effect: Effect) {
        self.out.push(effect);
    }

    pub(super) fn arm(&mut self, timer: Timer, at: Moment) {
        self.out.push(Effect::Arm { timer, at });
    }

    pub(super) fn complete(&mut self, op: OpId, result: Result<(), HostFault>) {
        self.out.push(Effect::Complete { op, result });
    }

    pub(super) fn trace(&mut self, event: TraceEvent) {
        self.out.push(Effect::Trace(event));
    }
}
