//! Tests of the rates in the host's reports.

use super::*;
use crate::core::rates::{Durations, Totals, Traffic};
use control_api::VolumeRates;

/// Returns the totals after this many equal intervals.
fn totals(intervals: u64) -> Totals {
    Totals {
        reads: Traffic {
            requests: 500 * intervals,
            bytes: 5_000_000 * intervals,
        },
        writes: Traffic {
            requests: intervals,
            bytes: 0,
        },
        read_durations: Durations {
            count: 500 * intervals,
            sum_ns: 100_000_000 * intervals,
        },
        write_durations: Durations::default(),
        throttled_ns: 1_000_000_000 * intervals,
    }
}

#[test]
fn rates_cover_the_last_interval_and_an_idle_volume_has_none() {
    let expected = VolumeRates {
        read_iops: 100,
        write_iops: 1,
        read_bytes_per_s: 1_000_000,
        read_latency_us: 200,
        throttled_ms_per_s: 200,
        ..VolumeRates::default()
    };
    let since = |before| totals(3).rates_since(&totals(before), 5_000_000_000);
    assert_eq!((since(2), since(3)), (Some(expected), None));
}

#[test]
fn rates_are_reported_until_the_volume_is_idle_or_detached() {
    let rates = totals(1).rates_since(&totals(0), 1_000_000_000);
    for end in [
        Event::Rates(vec![(VOLUME, None)]),
        Event::Volume(VOLUME, VolumeEvent::Detached),
    ] {
        let mut fixture = Fixture::serving();
        fixture.step(Event::Rates(vec![(VOLUME, rates)]));
        assert_eq!(fixture.report().rates, rates);
        fixture.step(end);
        assert_eq!(fixture.report().rates, None);
    }
}
