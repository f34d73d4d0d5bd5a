//! Detects a store that persistently lags behind the other replicas on writes and flushes (rule D10).
//!
//! Latencies are summed per store and window. The first answer after the end of a window evaluates it, so no timer is
//! needed.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::{Members, Position, Replicator, Step};
use shardmap::units::Moment;

/// The length of a window. A partial window and [`WINDOWS_UNTIL_SLOW`] full ones end within 12 s.
const WINDOW_MS: u64 = 4_000;
const WINDOWS_UNTIL_SLOW: u32 = 2;
/// A command is *long* if it takes more than this. Shorter ones never make a store slow.
pub(super) const LONG_NS: u64 = 10_000_000;
/// How many times the mean latency of a lagging store exceeds that of its peer.
const LATENCY_FACTOR: u64 = 8;
/// Long commands are persistent if they cover this much of a window.
const LONG_TOTAL_NS_MIN: u64 = 1_500_000_000;
/// Under a light load, they are also persistent if they are frequent and this many of them did not overlap.
const DELAYS_MIN: u32 = 3;

/// The writes and flushes that one store has completed in a window.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    commands: u64,
    latency_sum_ns: u64,
    /// The time during which at least one command was outstanding.
    busy_ns: u64,
    long_commands: u64,
    /// The time during which at least one long command was outstanding.
    long_ns: u64,
    /// The number of long commands that did not overlap. One stall counts once, however many commands it delays.
    delays: u32,
    /// The store has also served copies between replicas.
    has_copies: bool,
}

impl Window {
    fn is_active(&self) -> bool {
        self.commands > 0 || self.busy_ns > 0
    }

    fn mean_ns(&self) -> Option<u64> {
        self.latency_sum_ns.checked_div(self.commands)
    }

    fn has_persistent_delays(&self) -> bool {
        // The client's own copies delay writes too, but not those that fall into the pauses between them.
        if self.has_copies && self.long_commands * 10 < self.commands * 9 {
            return false;
        }
        let are_frequent = self.delays >= DELAYS_MIN && self.long_commands * 4 >= self.commands;
        are_frequent || self.long_ns >= LONG_TOTAL_NS_MIN
    }

    /// Returns whether the peer was much faster and had capacity to spare. Latency alone would mislead: under
    /// saturation the whole queue collects at the slowest store, however small the difference is.
    fn lags_behind(&self, peer: &Self) -> bool {
        let means = self.mean_ns().zip(peer.mean_ns());
        means.is_some_and(|(own, other)| own / LATENCY_FACTOR > other)
            && peer.busy_ns <= self.busy_ns / 4 * 3
    }
}

/// Measures the writes and flushes of one store.
#[derive(Debug, Default)]
pub(super) struct WriteLag {
    window: Window,
    outstanding: u32,
    /// The time up to which `busy_ns` is counted.
    counted_until: Moment,
    /// When the last long command ended, and the last one that counted as a delay.
    long_until: Moment,
    delay_until: Moment,
    /// The number of successive windows in which the store has lagged.
    lagging_windows: u32,
}

impl WriteLag {
    pub(super) fn on_sent(&mut self, now: Moment) {
        self.count_busy(now);
        self.outstanding += 1;
    }

    pub(super) fn on_ended(&mut self, now: Moment) {
        self.count_busy(now);
        self.outstanding -= 1;
    }

    fn count_busy(&mut self, now: Moment) {
        if self.outstanding > 0 {
            self.window.busy_ns += now.since_ns(self.counted_until);
        }
        self.counted_until = now;
    }

    fn record(&mut self, sent_at: Moment, now: Moment) {
        let (window, took_ns) = (&mut self.window, now.since_ns(sent_at));
        window.commands += 1;
        window.latency_sum_ns += took_ns;
        if took_ns > LONG_NS {
            window.long_commands += 1;
            window.long_ns += now.since_ns(sent_at.max(self.long_until));
            self.long_until = now;
            if sent_at >= self.delay_until {
                window.delays += 1;
                self.delay_until = now;
            }
        }
    }

    pub(super) fn note_copy(&mut self) {
        self.window.has_copies = true;
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.lagging_windows >= WINDOWS_UNTIL_SLOW
    }

    /// Discards the measurements so far.
    pub(super) fn restart(&mut self) {
        (self.window, self.lagging_windows) = (Window::default(), 0);
    }
}

impl Replicator {
    pub(super) fn detects_lag(&self) -> bool {
        self.config.remove_slow && self.config.slow_ms > 0
    }

    /// Records a successful write or flush. It only measures: any removal follows when waiting work is retried.
    pub(super) fn note_write_time(&mut self, at: Position, sent_at: Moment, step: &mut Step) {
        if step.now >= self.replicas.window_end {
            self.end_window(step);
        }
        self.replicas[at].lag.record(sent_at, step.now);
    }

    fn end_window(&mut self, step: &mut Step) {
        let (all, next_end) = (
            self.layout.occupied(),
            self.replicas.window_end.plus_ms(WINDOW_MS),
        );
        if step.now >= next_end || !self.detects_lag() {
            // Measurements from before a pause in the writes are outdated.
            self.replicas.window_end = step.now.plus_ms(WINDOW_MS);
            return all.iter().for_each(|at| self.replicas[at].lag.restart());
        }
        self.replicas.window_end = next_end;
        all.iter()
            .for_each(|at| self.replicas[at].lag.count_busy(step.now));
        let active = self.replicas.filter(self.write_set(), |r| {
            r.is_open() && r.lag.window.is_active()
        });
        for at in active.iter() {
            let lags = self.lags(at, active);
            let replica = &mut self.replicas[at];
            replica.lag.lagging_windows = if lags {
                replica.lag.lagging_windows + 1
            } else {
                0
            };
            if replica.lag.is_persistent() {
                replica.report_slow(step);
            }
        }
        all.iter()
            .for_each(|at| self.replicas[at].lag.window = Window::default());
    }

    /// Returns whether a store has lagged behind most of its peers, and behind one in every shard that has any. Its
    /// peers are the `active` full replicas with which it shares a shard.
    fn lags(&self, at: Position, active: Members) -> bool {
        let own = &self.replicas[at].lag.window;
        let others = active.without(at).minus(self.layout.s3());
        let sets = || self.layout.replica_sets_with(at).map(|set| set.and(others));
        let peers = sets().fold(Members::EMPTY, Members::or);
        let faster = self
            .replicas
            .filter(peers, |peer| own.lags_behind(&peer.lag.window));
        own.has_persistent_delays()
            && faster.count() * 2 > peers.count()
            && sets().all(|set| set.is_empty() || !set.and(faster).is_empty())
    }
}
