//! Decides when the process exits after a stop request: once every attached volume is ready, or after a timeout.

use super::event::Effect;
use shardmap::units::{Moment, VolumeId};
use std::collections::BTreeSet;

/// How long a stop waits for the volumes to clear their write-intent bits, in milliseconds. IO pauses meanwhile.
/// systemd, Kubernetes and `ubsctl dev` allow 30 s for a stop.
pub const STOP_TIMEOUT_MS: u64 = 10_000;

#[derive(Clone, Debug)]
pub(crate) struct PlannedStop {
    /// `None` once the exit has been requested.
    deadline: Option<Moment>,
    /// The volumes that are not ready for the exit yet.
    waiting: BTreeSet<VolumeId>,
}

impl PlannedStop {
    pub(crate) fn new(now: Moment, waiting: BTreeSet<VolumeId>) -> Self {
        let deadline = Some(now.plus_ms(STOP_TIMEOUT_MS));
        Self { deadline, waiting }
    }

    pub(crate) const fn deadline(&self) -> Option<Moment> {
        self.deadline
    }

    pub(crate) fn on_ready(&mut self, volume: VolumeId) {
        self.waiting.remove(&volume);
    }

    /// Requests the exit, only once, when no volume is left or the deadline has passed.
    pub(crate) fn advance(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let is_over = |deadline: &mut Moment| self.waiting.is_empty() || *deadline <= now;
        if self.deadline.take_if(is_over).is_some() {
            let timed_out = self.waiting.iter().copied().collect();
            out.push(Effect::Exit { timed_out });
        }
    }
}
