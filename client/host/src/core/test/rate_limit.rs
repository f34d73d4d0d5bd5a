//! Tests of the rate limiter, and of how the host passes limits to a volume.

use super::*;
use crate::core::rate_limit::{Cost, RateLimiter, RateLimits};

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;
const SMALL: Cost = Cost::Transfer(4096);
const LARGE: Cost = Cost::Transfer(4 << 20);

const fn limits(iops_max: u64, bytes_per_s_max: u64) -> RateLimits {
    RateLimits {
        iops_max,
        bytes_per_s_max,
    }
}

fn limiter(limits: RateLimits) -> RateLimiter {
    let mut limiter = RateLimiter::default();
    limiter.set_limits(limits);
    limiter
}

/// Returns a limiter of 100 IOPS whose burst was used up at time zero.
fn exhausted() -> RateLimiter {
    let mut limiter = limiter(limits(100, 0));
    assert!((0..100).all(|_| limiter.admit(Moment(0), 0, SMALL)));
    assert_eq!(limiter.next_due(), None);
    limiter
}

/// Keeps a queue full for 10 s after an idle hour, with a timer that is 3 ms late. Returns the times of admission.
fn saturate(limits: RateLimits, cost: Cost) -> Vec<u64> {
    let (mut limiter, mut times) = (limiter(limits), Vec::new());
    let mut now = Moment(3_600 * SECOND);
    while now.0 <= 3_610 * SECOND && times.len() < 100_000 {
        if limiter.admit(now, 0, cost) {
            times.push(now.0);
        } else {
            now = limiter.next_due().unwrap().max(now).plus_ms(3);
            limiter.on_due(now);
        }
    }
    times
}

#[test]
fn a_full_queue_gets_the_rate_of_the_stricter_limit() {
    for (limits, cost, per_s) in [
        (limits(1_000, 0), SMALL, 1_000),
        (limits(1_000, u64::MAX), Cost::Transfer(128 << 10), 1_000),
        (limits(1_000, 0), Cost::Transfer(129 << 10), 500),
        (limits(1_000, 20 << 20), Cost::Transfer(128 << 10), 160),
        (limits(0, 8 << 20), LARGE, 2),
        (limits(100, 8 << 20), Cost::Discard, 100),
    ] {
        let (count, most) = (saturate(limits, cost).len(), 11 * per_s);
        let expected = most * 99 / 100..=most;
        assert!(expected.contains(&count), "{limits:?} {cost:?}: {count}");
    }
}

#[test]
fn no_interval_exceeds_the_rate_plus_the_burst() {
    let times = saturate(limits(100, 0), SMALL);
    for (first, start) in times.iter().enumerate() {
        for (count, end) in (1..).zip(&times[first..]) {
            assert!((end - start) / (10 * MS) + 100 >= count);
        }
    }
}

#[test]
fn only_a_flush_passes_a_request_that_waits() {
    let mut limiter = exhausted();
    assert!(!limiter.admit(Moment(0), 1, LARGE));
    assert!(!limiter.admit(Moment(300 * MS), 2, SMALL));
    assert!(limiter.admit(Moment(300 * MS), 1, Cost::Free));
    assert_eq!(limiter.next_due(), Some(Moment(320 * MS)));
    limiter.on_due(Moment(320 * MS));
    assert!(!limiter.admit(Moment(320 * MS), 2, SMALL));
    limiter.on_due(Moment(330 * MS));
    assert!(limiter.admit(Moment(330 * MS), 2, SMALL));
    assert!(limiter.admit(Moment(330 * MS), 1, LARGE));
    assert_eq!(limiter.next_due(), None);
    limiter.on_due(Moment(SECOND));
    assert_eq!(limiter.throttled_ns(), 330 * MS);
}

#[test]
fn a_closed_queue_leaves_neither_its_request_nor_its_admission_behind() {
    let mut limiter = exhausted();
    assert!(!limiter.admit(Moment(0), 1, LARGE));
    assert!(!limiter.admit(Moment(0), 2, SMALL));
    limiter.withdraw(1);
    limiter.on_due(Moment(10 * MS));
    assert_eq!(limiter.next_due(), None);
    limiter.withdraw(2);
    assert!(!limiter.admit(Moment(10 * MS), 2, LARGE));
}

#[test]
fn a_changed_limit_applies_to_a_waiting_request_and_grants_no_new_burst() {
    let mut limiter = exhausted();
    assert!(!limiter.admit(Moment(0), 0, SMALL));
    for (iops_max, due_ms) in [(1_000, 1), (200, 5), (0, 0)] {
        limiter.set_limits(limits(iops_max, 0));
        assert_eq!(limiter.next_due(), Some(Moment(due_ms * MS)));
    }
}

#[test]
fn limits_are_passed_with_the_attach_and_after_each_change_until_the_volume_fails() {
    let mut fixture = Fixture::new(true);
    fixture.desired.iops_max = 100;
    fixture.send_desired();
    let passed = fixture.requests(VolumeEvent::Granted(Box::new(granted())));
    assert_eq!(passed.last(), Some(&Request::Limits(limits(100, 0))));
    assert_eq!(fixture.send_desired(), []);

    (fixture.desired.wanted, fixture.desired.iops_max) = (false, 0);
    assert_eq!(
        requests(fixture.send_desired()),
        [Request::Detach, Request::Limits(limits(0, 0))]
    );
    fixture.on(VolumeEvent::Failed("fenced".into()));
    fixture.desired.iops_max = 200;
    assert_eq!(requests(fixture.send_desired()), [Request::Detach]);
}
