//! Resilver throttling (rule S4). The copy rate is limited so that the host's slowest requests take at most about twice
//! as long as they do without a resilver.
//!
//! The only input is the latency of host requests. A probe without copies measures the baseline. Copies then run at a
//! rate that halves when the 99th percentile is too high, and grows otherwise. The probe is repeated, because workloads
//! change.
//!
//! ```text
//! Probing --64 requests, or time is up--> Running --10 s--> Probing
//! ```
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::event::Timer;
use crate::core::step::Step;
use crate::limits::{COPIES_MAX, COPY_BLOCKS_MAX};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Moment};

/// The number of requests in a measurement window. The slowest of them approximates the 99th percentile.
const WINDOW_SAMPLES: u32 = 64;
/// The maximum duration of a window. A window with too few requests is evaluated with those that it has.
const WINDOW_MS: u64 = 250;
/// The minimum number of requests needed to set the baseline or to raise the rate.
const SAMPLES_MIN: u32 = 4;
/// How long a baseline is used before the next probe.
const RUN_MS: u64 = 10_000;
/// Comparing this many bytes is charged like copying one byte.
pub(super) const COMPARED_SHARE: u64 = 4;
/// How long the host counts as busy after a request.
const BUSY_MS: u64 = 100;
/// The initial, minimum and maximum rate, in bytes per second.
const RATE: (u64, u64, u64) = (32 << 20, 1 << 20, 8 << 30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Probing,
    Running,
}

/// Chooses the next blocks to copy, and delays copies to protect the host's latency and to keep the configured limit.
#[derive(Debug)]
pub(in crate::core) struct Throttle {
    pub(in crate::core) rate: AdaptiveRate,
    /// The configured limit. Zero means unlimited.
    limit_bytes_per_s: u64,
    next_copy_at: Moment,
    /// The size of a shard. A copy never crosses a shard boundary.
    shard_blocks: u32,
    cursor: Lba,
}

impl Throttle {
    pub(super) fn new(now: Moment, limit_bytes_per_s: u64, shard_blocks: u32) -> Self {
        Self {
            rate: AdaptiveRate::new(now),
            limit_bytes_per_s,
            next_copy_at: now,
            shard_blocks,
            cursor: Lba(0),
        }
    }

    /// Resets the cursor for a new set of blocks.
    pub(super) fn reset_cursor(&mut self) {
        self.cursor = Lba(0);
    }

    /// Returns whether digests of this many bytes may be requested now, and charges them if so. Both stores read the
    /// data, but it is not sent.
    pub(super) fn may_compare(&mut self, bytes: u64, host_busy: bool, step: &mut Step) -> bool {
        let limit = Some(self.next_copy_at).filter(|at| *at > step.now);
        if let Some(at) = self.rate.delayed_until(step.now, host_busy).max(limit) {
            step.arm(Timer::Resilver, at);
            return false;
        }
        self.count(step.now, bytes / COMPARED_SHARE);
        true
    }

    /// Returns the next run of `todo` that is not already being copied, if another copy may start now. `host_busy`
    /// says whether host requests are outstanding, which limits the copies in flight to `busy_max`.
    pub(super) fn next_copy(
        &mut self,
        todo: &BlockSet,
        in_flight: usize,
        host_busy: bool,
        busy_max: usize,
        step: &mut Step,
    ) -> Option<BlockRange> {
        if in_flight >= if host_busy { busy_max } else { COPIES_MAX } {
            return None;
        }
        let limit = Some(self.next_copy_at).filter(|at| *at > step.now);
        let delayed_until = self.rate.delayed_until(step.now, host_busy).max(limit);
        let run = match todo.first_run(self.cursor, COPY_BLOCKS_MAX) {
            None if in_flight == 0 => todo.first_run(Lba(0), COPY_BLOCKS_MAX),
            run => run,
        }?;
        let run = run.split_at_multiples(self.shard_blocks).next();
        let run = run.expect("never empty");
        if let Some(at) = delayed_until {
            self.cursor = run.start();
            step.arm(Timer::Resilver, at);
            return None;
        }
        self.cursor = run.end();
        self.count(step.now, run.len_bytes());
        Some(run)
    }

    fn count(&mut self, now: Moment, bytes: u64) {
        let cost_ns = bytes.saturating_mul(1_000_000_000);
        if let Some(cost_ns) = cost_ns.checked_div(self.limit_bytes_per_s) {
            self.next_copy_at = Moment(self.next_copy_at.max(now).0.saturating_add(cost_ns));
        }
        self.rate.on_copy(now, bytes);
    }
}

#[derive(Debug)]
pub(in crate::core) struct AdaptiveRate {
    mode: Mode,
    mode_began: Moment,
    window_began: Moment,
    samples: u32,
    slowest_ns: u64,
    /// The baseline: the highest latency during the probe. Zero before the first probe.
    baseline_ns: u64,
    rate_bytes_per_s: u64,
    next_copy_at: Moment,
    host_seen_at: Option<Moment>,
}

impl AdaptiveRate {
    fn new(now: Moment) -> Self {
        Self {
            mode: Mode::Probing,
            mode_began: now,
            window_began: now,
            samples: 0,
            slowest_ns: 0,
            baseline_ns: 0,
            rate_bytes_per_s: RATE.0,
            next_copy_at: now,
            host_seen_at: None,
        }
    }

    /// Records the latency of a host request. Returns true if the mode has changed, so that delayed copies may be able
    /// to start.
    pub(in crate::core) fn on_host_done(&mut self, now: Moment, took_ns: u64) -> bool {
        self.host_seen_at = Some(now);
        self.samples += 1;
        self.slowest_ns = self.slowest_ns.max(took_ns);
        let was = self.mode;
        self.evaluate_window(now);
        was != self.mode
    }

    /// Returns the time until which no copy may start, if any. `host_busy` says whether host requests are outstanding.
    fn delayed_until(&mut self, now: Moment, host_busy: bool) -> Option<Moment> {
        let recent = |seen: Moment| now < seen.plus_ms(BUSY_MS);
        if !host_busy && !self.host_seen_at.is_some_and(recent) {
            return None; // the host is idle
        }
        self.evaluate_window(now);
        let until = match self.mode {
            Mode::Probing => self.mode_began.plus_ms(WINDOW_MS),
            Mode::Running => self.next_copy_at,
        };
        (until > now).then_some(until)
    }

    fn on_copy(&mut self, now: Moment, bytes: u64) {
        let cost_ns = bytes.saturating_mul(1_000_000_000) / self.rate_bytes_per_s;
        self.next_copy_at = Moment(self.next_copy_at.max(now).0.saturating_add(cost_ns));
    }

    fn evaluate_window(&mut self, now: Moment) {
        let over = now >= self.window_began.plus_ms(WINDOW_MS);
        if self.samples < WINDOW_SAMPLES && !over {
            return;
        }
        match self.mode {
            Mode::Probing => {
                if self.samples >= SAMPLES_MIN {
                    self.baseline_ns = self.slowest_ns;
                }
                self.mode = Mode::Running;
                self.mode_began = now;
            }
            Mode::Running => {
                self.adjust();
                if now >= self.mode_began.plus_ms(RUN_MS) {
                    self.mode = Mode::Probing;
                    self.mode_began = now;
                }
            }
        }
        (self.samples, self.slowest_ns, self.window_began) = (0, 0, now);
    }

    /// Adjusts the rate. The threshold is below twice the baseline, so that this bound holds while the rate oscillates.
    /// A window with few requests can lower the rate too, because they may be few for being slow.
    fn adjust(&mut self) {
        let (_, least, greatest) = RATE;
        if self.baseline_ns == 0 {
            return;
        }
        let rate = self.rate_bytes_per_s;
        let limit_ns = self.baseline_ns.saturating_add(self.baseline_ns / 2);
        if self.slowest_ns > limit_ns {
            self.rate_bytes_per_s = (rate / 2).max(least);
        } else if self.samples >= SAMPLES_MIN {
            self.rate_bytes_per_s = (rate + rate / 8).min(greatest);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Issues one host request per millisecond for `ms` milliseconds. `took_ns` computes each latency from the bytes
    /// copied in that millisecond. Returns the total bytes copied.
    fn load(pace: &mut AdaptiveRate, now: &mut u64, ms: u64, took_ns: impl Fn(u64) -> u64) -> u64 {
        let (end, mut copied) = (*now + ms * MS, 0);
        while *now < end {
            let mut bytes = 0;
            while pace.delayed_until(Moment(*now), true).is_none() && bytes < 4 << 20 {
                pace.on_copy(Moment(*now), 128 << 10);
                bytes += 128 << 10;
            }
            copied += bytes;
            *now += MS;
            pace.on_host_done(Moment(*now), took_ns(bytes));
        }
        copied
    }

    #[test]
    fn copies_are_not_throttled_while_the_host_is_idle() {
        let mut pace = AdaptiveRate::new(Moment(5));
        assert_eq!(pace.delayed_until(Moment(5), false), None);
        pace.on_copy(Moment(5), 1 << 30);
        assert_eq!(pace.delayed_until(Moment(6), false), None);
    }

    #[test]
    fn no_copy_starts_until_the_baseline_latency_is_measured() {
        let mut pace = AdaptiveRate::new(Moment(0));
        let until = Moment(WINDOW_MS * MS);
        assert_eq!(pace.delayed_until(Moment(0), true), Some(until));
        for n in 1..64 {
            assert!(!pace.on_host_done(Moment(n * 1000), 100));
        }
        assert!(pace.on_host_done(Moment(64_000), 100), "the probe is done");
        assert_eq!(pace.delayed_until(Moment(64_000), true), None);
    }

    #[test]
    fn the_rate_grows_while_host_latency_is_unaffected() {
        let (mut pace, mut now) = (AdaptiveRate::new(Moment(0)), 0);
        let first = load(&mut pace, &mut now, 1_000, |_| 100_000);
        let later = load(&mut pace, &mut now, 1_000, |_| 100_000);
        assert!(later > first, "{first} and then {later}");
    }

    #[test]
    fn the_rate_drops_when_host_latency_rises_but_the_resilver_continues() {
        let (mut pace, mut now) = (AdaptiveRate::new(Moment(0)), 0);
        let suffers = |bytes: u64| 100_000 + bytes * 10;
        load(&mut pace, &mut now, 3_000, suffers);
        let copied = load(&mut pace, &mut now, 5_000, suffers);
        let rate = copied / 5;
        assert!((512 << 10..4 << 20).contains(&rate), "{rate} bytes/s");
    }

    #[test]
    fn a_few_slow_host_requests_also_lower_the_rate() {
        let (mut pace, mut now) = (AdaptiveRate::new(Moment(0)), 0);
        load(&mut pace, &mut now, 1_000, |_| 100_000);
        let before = pace.rate_bytes_per_s;
        for _ in 0..10 {
            now += 100 * MS;
            pace.on_host_done(Moment(now), 100 * MS);
        }
        assert!(pace.rate_bytes_per_s <= before / 8);
    }

    #[test]
    fn the_baseline_latency_is_measured_again() {
        let (mut pace, mut now) = (AdaptiveRate::new(Moment(0)), 0);
        load(&mut pace, &mut now, 1_000, |_| 100_000);
        let slower_load = |_: u64| 900_000;
        load(&mut pace, &mut now, RUN_MS + 1_000, slower_load);
        assert_eq!(pace.baseline_ns, 900_000);
    }
}
