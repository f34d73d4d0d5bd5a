//! The pacing of the scrub. It reads a few extents and then pauses, so that a pass takes about the configured period
//! without exceeding the rate limit. An empty store causes no reads.

use super::{Body, Owner, Slot, Store};
use crate::api::StoreEvent;
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event as CoreEvent, Local, LocalResponse, Response};
use crate::core::status::Scrubbed;
use crate::counters::{OpKind, ScrubCounters};
use crate::limits::{SCRUB_EXTENTS_AT_ONCE, SCRUB_PAUSE_MAX};
use reactor::{BufMut, Driver, TimerId, Token};
use shardmap::units::{EXTENT_BYTES, Nsid};
use std::time::Duration;

/// `Token::value` of the timer.
const SCRUB: u64 = u64::MAX - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubPace {
    /// The target duration of one pass over all data.
    pub period: Duration,
    /// The rate limit in bytes per second. It applies even if a pass then takes longer than `period`.
    pub bytes_per_s_max: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Scrub {
    pace: Option<ScrubPace>,
    timer: Option<TimerId>,
    /// Extents to be read before the next pause.
    left: u32,
    running: bool,
    /// The next extent is to be read.
    wanted: bool,
}

impl ScrubPace {
    /// Returns the pause after reading `bytes`, in a store with `used_bytes` in use.
    fn pause(self, bytes: u64, used_bytes: u64) -> Duration {
        let period_s = self.period.as_secs().max(1);
        let rate = (used_bytes / period_s).clamp(1, self.bytes_per_s_max.max(1));
        let pause = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        pause.min(SCRUB_PAUSE_MAX)
    }
}

impl Store {
    /// Starts scrubbing, which continues until the store stops. Bad blocks are reported by [`StoreEvent::Corrupt`].
    pub fn scrub(&mut self, io: &mut dyn Driver, pace: ScrubPace) {
        self.scrub.pace = Some(pace);
        if self.scrub.timer.is_none() && !self.scrub.running {
            self.pause_scrub(io, u64::from(SCRUB_EXTENTS_AT_ONCE * EXTENT_BYTES));
        }
    }

    pub const fn scrub_counters(&self) -> ScrubCounters {
        self.counters.scrub
    }

    fn pause_scrub(&mut self, io: &mut dyn Driver, bytes: u64) {
        let Some(pace) = self.scrub.pace else {
            return;
        };
        let usage = self.usage();
        let used_bytes = usage.capacity_bytes - usage.free_bytes;
        let pause = u64::try_from(pace.pause(bytes, used_bytes).as_nanos()).unwrap_or(u64::MAX);
        let token = Token {
            owner: self.token_owner,
            index: self.index,
            value: SCRUB,
        };
        self.scrub.timer = Some(io.arm(token, io.now_ns().saturating_add(pause)));
    }

    pub(crate) fn stop_scrub(&mut self, io: &mut dyn Driver) {
        self.scrub.pace = None;
        if let Some(timer) = self.scrub.timer.take() {
            io.disarm(timer);
        }
    }

    /// Handles the store's only timer, which resumes the scrub.
    pub(crate) fn on_timer(
        &mut self,
        io: &mut dyn Driver,
        token: Token,
        out: &mut Vec<StoreEvent>,
    ) {
        if token.value != SCRUB {
            return;
        }
        self.scrub.timer = None;
        if self.scrub.pace.is_some() && !self.scrub.running {
            self.scrub.left = SCRUB_EXTENTS_AT_ONCE;
            self.scrub.wanted = true;
            self.continue_scrub(io, out);
        }
    }

    /// Scrubs the next extent. The result arrives with a completion, or immediately at the end of a pass.
    fn scrub_next(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        let Some(rest) = self.buffers.scrub.take() else {
            return;
        };
        self.scrub.running = true;
        let slot = Slot {
            owner: Owner::Scrub,
            kind: OpKind::Control,
            bytes: 0,
            since_ns: io.now_ns(),
            body: Body::read(rest),
        };
        let id = self.reserve_unchecked(slot);
        let event = CoreEvent::Submitted {
            id,
            nsid: Nsid(0),
            association: 0,
            command: Command::Local(Local::Scrub),
        };
        self.step(io, event, out);
    }

    /// Records the result for a scrubbed extent, takes the buffer back, and schedules the next read.
    pub(crate) fn on_scrubbed(
        &mut self,
        io: &mut dyn Driver,
        result: Result<Response, StoreFault>,
        buffer: BufMut,
        out: &mut Vec<StoreEvent>,
    ) {
        self.buffers.scrub = Some(buffer);
        self.scrub.running = false;
        let totals = match result {
            Ok(Response::Local(LocalResponse::Scrubbed(totals))) => totals,
            // The store is stopping or busy, so try again later.
            Ok(_) | Err(_) => {
                return self.pause_scrub(io, EXTENT_BYTES.into());
            }
        };
        let Some(totals) = totals else {
            self.counters.scrub.passes += 1;
            self.counters.scrub.pass_blocks = 0;
            return self.pause_scrub(io, EXTENT_BYTES.into());
        };
        self.note_scrubbed(&totals, out);
        self.scrub.left -= 1;
        if self.scrub.left == 0 {
            self.pause_scrub(io, u64::from(SCRUB_EXTENTS_AT_ONCE * EXTENT_BYTES));
        } else {
            self.scrub.wanted = true;
        }
    }

    /// Starts the next scrub read. It runs outside the core step that finished the previous extent.
    pub(crate) fn continue_scrub(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        while std::mem::take(&mut self.scrub.wanted) {
            self.scrub_next(io, out);
        }
    }

    fn note_scrubbed(&mut self, totals: &Scrubbed, out: &mut Vec<StoreEvent>) {
        let c = &mut self.counters.scrub;
        c.blocks += totals.blocks;
        c.pass_blocks += totals.blocks;
        c.unknown += totals.unknown;
        c.unreadable += totals.unreadable;
        c.corrupt += totals.corrupt;
        if totals.bad != 0 {
            let blocks = totals.bad_blocks().collect();
            out.push(StoreEvent::Corrupt { blocks });
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_pass_takes_its_period_unless_that_exceeds_the_rate_limit() {
        let pace = ScrubPace {
            period: Duration::from_secs(1000),
            bytes_per_s_max: 4 << 20,
        };
        let mib = |n: u64| n << 20;
        // 1000 MiB in 1000 s.
        assert_eq!(pace.pause(mib(1), mib(1000)), Duration::from_secs(1));
        assert_eq!(pace.pause(mib(1), mib(100_000)), Duration::from_millis(250));
        assert_eq!(pace.pause(mib(1), 0), SCRUB_PAUSE_MAX);
    }
}
