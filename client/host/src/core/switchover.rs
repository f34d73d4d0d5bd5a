//! Decides when the requests of a virtual machine's disk wait, and when its holder releases the volume to the standby.
//! It runs on the disk's reactor. See `docs/internals/switchover.md`.
//!
//! ```text
//! Standby ──attached──► Serving ──give way──► Draining ──no request left──► Releasing ──released──► Standby
//! ```
//!
//! An ordinary device has this state only while it is reclaimed. Its release ends in `Interrupted`.

use shardmap::canary::{Mechanism, enabled};
use shardmap::units::Moment;
use std::collections::BTreeSet;

/// A holder that is asked for the volume gives way after this time without requests.
const IDLE_MS: u64 = 20;
/// A busy holder keeps the volume for this time, so that both hosts make progress.
const SERVE_MS: u64 = 200;
/// A target that has only read returns the volume after this time without requests.
const UNUSED_MS: u64 = 200;
/// A holder interrupts a repair this often before it keeps the volume for it. An ordinary migration needs fewer releases.
const INTERRUPTIONS_MAX: u32 = 8;
/// It then keeps the volume for this time, which is less than the wait at which the standby reports a stall. The time
/// does not grow for a longer repair, because the standby may run the guest.
const REPAIR_MS: u64 = 8_000;
/// It waits this long for that repair to start again. A resilver's target may open later than the members, and a release
/// before it has received the first writes would set the resilver back (rule S11).
const REPAIR_START_MS: u64 = 1_000;

/// When the holder releases the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GiveWay {
    #[default]
    Never,
    /// When it is idle, unless it has ever written. The guest then still runs on the other host.
    WhenUnused,
    /// After it has served the requests that waited.
    Soon,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Every write is flushed, and no attachment serves requests.
    #[default]
    Standby,
    Serving,
    Draining,
    Releasing,
    /// The attachment has ended without a flush. Its requests wait for a takeover.
    Interrupted,
    /// Every request fails from now on.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Make new requests wait.
    Pause,
    /// Start the waiting requests, because the volume is no longer asked for.
    Continue,
    Release,
    /// Report whether requests wait for the volume.
    Report(bool),
    /// Report that this release interrupts a repair for which the holder has already kept the volume.
    ReportUnfinishedRepair,
}

/// The counters of a disk since this process began to serve it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SwitchoverTotals {
    pub releases: u64,
    /// The time in which a request waited for the volume to come to this host. A wait counts when it ends.
    pub waited_ns: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Switchover {
    pub(crate) give_way: GiveWay,
    pub(crate) totals: SwitchoverTotals,
    /// The attachment resilvers or reconciles. The next holder would have to plan that again.
    pub(crate) is_repairing: bool,
    /// The repairs that releases have interrupted since the other host last left the volume here for long.
    interruptions: u32,
    /// The last release has interrupted a repair, and none has run here since.
    expects_repair: bool,
    /// [`Action::ReportUnfinishedRepair`] is due.
    has_unfinished_repair: bool,
    phase: Phase,
    /// When the disk last began or ceased to admit requests.
    since: Moment,
    /// The started requests. One with 512-byte sectors counts until its last write-back has completed.
    outstanding: usize,
    /// The requests are not counted, because the volume finishes them itself before it is released.
    is_uncounted: bool,
    /// The device is not the disk of a virtual machine.
    pub(crate) is_ordinary: bool,
    /// `None` if a request was outstanding at or after the last poll.
    idle_since: Option<Moment>,
    has_written: bool,
    /// The queues of the front end whose first request was not admitted.
    refused: BTreeSet<u64>,
    /// When waiting requests were reported.
    needed_since: Option<Moment>,
}

impl Switchover {
    /// Returns the state of an ordinary device that serves IO. `emulated` counts the requests in its sector emulator, if
    /// it has one.
    pub(crate) fn of_ordinary_device(now: Moment, emulated: Option<usize>) -> Self {
        Self {
            phase: Phase::Serving,
            since: now,
            outstanding: emulated.unwrap_or(0),
            is_uncounted: emulated.is_none(),
            is_ordinary: true,
            ..Self::default()
        }
    }

    pub(crate) const fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) const fn since(&self) -> Moment {
        self.since
    }

    pub(crate) fn on_refused(&mut self, queue: u64) {
        self.refused.insert(queue);
    }

    pub(crate) fn withdraw(&mut self, queue: u64) {
        self.refused.remove(&queue);
    }

    pub(crate) const fn on_started(&mut self, is_write: bool) {
        if !self.is_uncounted {
            self.outstanding += 1;
        }
        self.has_written |= is_write;
        self.idle_since = None;
    }

    pub(crate) const fn on_done(&mut self) {
        if !self.is_uncounted {
            self.outstanding -= 1;
        }
    }

    pub(crate) fn serve(&mut self, now: Moment) {
        if self.phase != Phase::Failed {
            (self.phase, self.since, self.idle_since) = (Phase::Serving, now, None);
            self.refused.clear();
        }
    }

    pub(crate) fn on_released(&mut self) {
        if self.phase == Phase::Releasing {
            self.phase = if self.is_ordinary {
                Phase::Interrupted
            } else {
                Phase::Standby
            };
            self.totals.releases += 1;
        }
    }

    pub(crate) const fn interrupt(&mut self) {
        self.phase = Phase::Interrupted;
    }

    pub(crate) const fn fail(&mut self) {
        self.phase = Phase::Failed;
    }

    /// Returns when the holder gives way, unless a request arrives before.
    pub(crate) fn next_due(&self) -> Option<Moment> {
        let idle_for = |ms| self.idle_since.map(|since| since.plus_ms(ms));
        match self.give_way {
            _ if self.phase != Phase::Serving => None,
            GiveWay::Never => None,
            GiveWay::WhenUnused => idle_for(UNUSED_MS).filter(|_| !self.has_written),
            GiveWay::Soon if self.is_repairing && self.interruptions >= INTERRUPTIONS_MAX => {
                Some(self.since.plus_ms(REPAIR_MS))
            }
            GiveWay::Soon if self.expects_repair && self.interruptions >= INTERRUPTIONS_MAX => {
                Some(self.since.plus_ms(REPAIR_START_MS))
            }
            GiveWay::Soon => {
                let served = self.since.plus_ms(SERVE_MS);
                Some(idle_for(IDLE_MS).map_or(served, |idle| idle.min(served)))
            }
        }
    }

    /// Returns the next action. Call it at the end of each reactor iteration, after the front end has offered its
    /// requests, until it returns `None`. `has_held` says whether submitted requests wait in the gate.
    pub(crate) fn poll(&mut self, now: Moment, has_held: bool) -> Option<Action> {
        let is_idle = self.outstanding == 0;
        if is_idle {
            self.idle_since.get_or_insert(now);
        }
        let has_requests = has_held || !is_idle || !self.refused.is_empty();
        let is_needed = matches!(self.phase, Phase::Standby | Phase::Interrupted) && has_requests;
        if is_needed != self.needed_since.is_some() {
            let began = std::mem::replace(&mut self.needed_since, is_needed.then_some(now));
            self.totals.waited_ns += began.map_or(0, |began| now.since_ns(began));
            return Some(Action::Report(is_needed));
        }
        if std::mem::take(&mut self.has_unfinished_repair) {
            return Some(Action::ReportUnfinishedRepair);
        }
        if self.phase == Phase::Serving && self.is_repairing {
            self.expects_repair = false;
        }
        if self.next_due().is_some_and(|due| due <= now) {
            self.expects_repair = self.is_repairing;
            if self.since.plus_ms(2 * REPAIR_MS) <= now {
                self.interruptions = 0;
            }
            self.interruptions = self.interruptions.saturating_add(self.is_repairing.into());
            self.has_unfinished_repair =
                self.is_repairing && self.interruptions > INTERRUPTIONS_MAX;
            (self.phase, self.since) = (Phase::Draining, now);
            return Some(Action::Pause);
        }
        if self.phase != Phase::Draining {
            return None;
        }
        if self.give_way != GiveWay::Never
            && (is_idle || !enabled(Mechanism::SwitchoverPartialWrite))
        {
            self.phase = Phase::Releasing;
            return Some(Action::Release);
        }
        (self.give_way != GiveWay::Soon).then(|| {
            self.serve(now);
            Action::Continue
        })
    }
}
