//! Decides when a resilver may copy (rule S4). It takes turns with a busy host, and keeps the configured rate limit.
//!
//! While copies and host requests are in flight together, the resilver owes the host time. It pauses once it owes
//! [`OWED_BEFORE_PAUSE_NS`], until the host has had that time to itself. Time that the host does not use counts several
//! times over, so the pauses beside a light load are short, and there are none beside an idle host.
//!
//! The throttle measures no latency. Its share therefore holds however noisy the disks and the network are.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use shardmap::canary::{Mechanism, enabled};
use shardmap::units::Moment;

const MS: u64 = 1_000_000;
const OWED_BEFORE_PAUSE_NS: u64 = 50 * MS;
/// The longest pause after the last copy has ended. It also ends a pause in which a copy is stuck.
const PAUSE_MS_MAX: u64 = 500;
/// The minimum interval at which the end of a pause is checked.
const CHECK_NS_MIN: u64 = 2 * MS;
/// How many times over the time counts that the host does not use.
const IDLE_WEIGHT: u64 = 8;
/// How long the host counts as busy after its last request. It covers the way to the application and back.
const TURNAROUND_NS: u64 = 250_000;
/// How far the rate limit lets copies make up for a late timer.
const BURST_NS: u64 = 10 * MS;
/// Comparing this many bytes is charged like copying one byte.
pub(super) const COMPARED_SHARE: u64 = 4;

/// What is in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    pub(super) host: bool,
    pub(super) resilver: bool,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The configured limit. Zero means unlimited.
    limit_bytes_per_s: u64,
    /// When the limit allows the next copy.
    next_copy_at: Moment,
    /// The time that the host is due for each 100 ns of the resilver.
    due_ns_per_100: u64,
    /// The activity since `observed_at`.
    activity: Activity,
    observed_at: Moment,
    host_busy_until: Moment,
    owed_ns: u64,
    paused_at: Option<Moment>,
}

impl Throttle {
    pub(super) fn new(now: Moment, limit_bytes_per_s: u64) -> Self {
        Self {
            limit_bytes_per_s,
            next_copy_at: now,
            observed_at: now,
            ..Self::default()
        }
    }

    /// Sets the share of the time in which copies run beside a host that is always busy.
    pub(super) fn set_share(&mut self, percent: u8) {
        let percent = u64::from(percent.clamp(1, 100));
        self.due_ns_per_100 = (100 - percent) * 100 / percent;
    }

    /// Accounts for the time since the last call, and records the activity from now on.
    pub(super) fn observe(&mut self, now: Moment, activity: Activity) {
        if self.activity.host {
            self.host_busy_until = Moment(now.0.saturating_add(TURNAROUND_NS));
        }
        let busy_ns = self.host_busy_until.min(now).since_ns(self.observed_at);
        let idle_ns = now.since_ns(self.observed_at) - busy_ns;
        let owed_ns = if self.activity.resilver {
            self.owed_ns + busy_ns.saturating_mul(self.due_ns_per_100) / 100
        } else {
            self.owed_ns.saturating_sub(busy_ns)
        };
        let owed_ns = owed_ns.min(PAUSE_MS_MAX * MS);
        self.owed_ns = owed_ns.saturating_sub(idle_ns.saturating_mul(IDLE_WEIGHT));
        (self.activity, self.observed_at) = (activity, now);
    }

    /// Returns when to ask again, if no copy or comparison may start now.
    pub(super) fn delayed_until(&mut self, now: Moment) -> Option<Moment> {
        self.observe(now, self.activity);
        let limited = Some(self.next_copy_at).filter(|at| *at > now);
        self.paused_until(now).max(limited)
    }

    fn paused_until(&mut self, now: Moment) -> Option<Moment> {
        if self.owed_ns >= OWED_BEFORE_PAUSE_NS {
            self.paused_at.get_or_insert(now);
        }
        let latest = self.paused_at?.plus_ms(PAUSE_MS_MAX);
        if now >= latest || self.owed_ns == 0 && enabled(Mechanism::ResilverShare) {
            (self.paused_at, self.owed_ns) = (None, 0);
            return None;
        }
        let at_best_ns = (self.owed_ns / IDLE_WEIGHT).max(CHECK_NS_MIN);
        Some(Moment(now.0.saturating_add(at_best_ns)).min(latest))
    }

    /// Restarts the limit of a pause. On a slow disk, the copies in flight would otherwise use most of it.
    pub(super) const fn on_copied(&mut self, now: Moment) {
        if let Some(paused_at) = &mut self.paused_at {
            *paused_at = now;
        }
    }

    /// Counts bytes towards the rate limit.
    pub(super) fn charge(&mut self, now: Moment, bytes: u64) {
        let cost_ns = bytes.saturating_mul(1_000_000_000);
        if let Some(cost_ns) = cost_ns.checked_div(self.limit_bytes_per_s) {
            let from = self.next_copy_at.0.max(now.0.saturating_sub(BURST_NS));
            self.next_copy_at = Moment(from.saturating_add(cost_ns));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const TICK_NS: u64 = 100_000;
    const TICKS: u64 = 100_000;

    /// Runs for 10 s. `is_busy` gets the tick and whether copies run. Returns the percentage of the time in which they
    /// ran, and their longest pause in milliseconds.
    fn run(share: u8, is_busy: impl Fn(u64, bool) -> bool) -> (u64, u64) {
        let mut throttle = Throttle::new(Moment(0), 0);
        throttle.set_share(share);
        let (mut ran, mut last, mut longest, mut timer) = (0, 0, 0, None);
        for tick in 0..TICKS {
            let now = Moment(tick * TICK_NS);
            if timer.is_none_or(|at| at <= now) {
                timer = throttle.delayed_until(now);
            }
            let resilver = timer.is_none();
            let host = is_busy(tick, resilver);
            throttle.observe(now, Activity { host, resilver });
            longest = longest.max(tick - last);
            if resilver {
                (ran, last) = (ran + 1, tick);
            }
        }
        (ran * 100 / TICKS, longest * TICK_NS / MS)
    }

    #[test]
    fn copies_never_pause_beside_an_idle_host() {
        assert_eq!(run(30, |_, _| false), (100, 0));
    }

    #[test]
    fn copies_get_their_share_beside_a_host_that_is_always_busy() {
        for share in [5, 30, 50, 100] {
            let (percent, _) = run(share, |_, _| true);
            assert!(percent.abs_diff(share.into()) <= 1, "{percent} of {share}");
        }
    }

    #[test]
    fn a_host_that_waits_for_each_request_counts_as_always_busy() {
        assert_eq!(run(30, |tick, _| tick % 3 == 0).0, run(30, |_, _| true).0);
    }

    #[test]
    fn a_light_host_leaves_most_of_the_time_even_if_copies_delay_it() {
        let (percent, _) = run(30, |tick, copying| copying || tick % 20 == 0);
        assert!((65..90).contains(&percent), "{percent}");
    }

    #[test]
    fn nothing_is_owed_for_copies_beside_an_idle_host() {
        let (_, pause_ms) = run(30, |tick, _| tick > TICKS * 9 / 10);
        assert!((50..55).contains(&pause_ms), "{pause_ms}");
    }

    #[test]
    fn a_stuck_copy_does_not_prolong_a_pause() {
        let mut throttle = Throttle::new(Moment(0), 0);
        throttle.set_share(30);
        let (host, resilver) = (true, true);
        throttle.observe(Moment(0), Activity { host, resilver });
        let paused = Moment(1_000 * MS);
        assert!(throttle.delayed_until(paused).is_some());
        assert_eq!(throttle.delayed_until(paused.plus_ms(PAUSE_MS_MAX)), None);
    }

    #[test]
    fn copies_that_end_late_do_not_shorten_a_pause() {
        let mut throttle = Throttle::new(Moment(0), 0);
        throttle.set_share(30);
        let activity = |resilver| Activity {
            host: true,
            resilver,
        };
        throttle.observe(Moment(0), activity(true));
        assert!(throttle.delayed_until(Moment(30 * MS)).is_some());
        let ended = Moment(400 * MS);
        throttle.on_copied(ended);
        throttle.observe(ended, activity(false));
        assert!(
            throttle
                .delayed_until(ended.plus_ms(PAUSE_MS_MAX - 1))
                .is_some()
        );
        assert_eq!(throttle.delayed_until(ended.plus_ms(PAUSE_MS_MAX)), None);
    }

    #[test]
    fn the_rate_limit_is_reached_with_late_timers() {
        let mut throttle = Throttle::new(Moment(0), 4_096_000);
        let mut blocks = 0;
        for now in (0..=200).map(|n| Moment(n * 5 * MS)) {
            while throttle.delayed_until(now).is_none() {
                throttle.charge(now, 4096);
                blocks += 1;
            }
        }
        assert_eq!(blocks, 1_001);
    }
}
