//! Tests of the detection, the removal and the return of slow stores (rules D9 to D11).

use super::load::{Load, SECOND};
use super::script::{MS, Script, at, config, grant, is_write, members, range, write};
use super::store::Rng;
use crate::core::{Command, Config, Event, HostOpKind, Stamp, TraceEvent};
use shardmap::units::ReplicaId;

/// Returns a volume with three replicas that has removed store 2 for being 200 ms late.
fn removed() -> Load {
    let mut load = Load::new(Script::attached(3), 1);
    load.delay(2, 200 * MS);
    load.run(15 * SECOND);
    assert_eq!(load.isr(), members(&[0, 1]));
    load
}

fn assert_none_was_slow(load: &Load) {
    let is_slow =
        |event: &&TraceEvent| matches!(event, TraceEvent::Slow { .. } | TraceEvent::Propose { .. });
    assert_eq!(load.script.traced.iter().find(is_slow), None);
}

#[test]
fn a_late_replica_stops_delaying_writes_within_15_s() {
    for late_ms in [20, 200, 2_000, 3_500] {
        for (depth, onset_ms) in [(1, 100), (1, 2_300), (1, 3_900), (4, 1_000)] {
            let mut load = Load::new(Script::attached(3), depth);
            load.run(onset_ms * MS);
            load.delay(2, late_ms * MS);
            load.run(15 * SECOND);
            assert_eq!(
                load.run(30 * SECOND),
                MS,
                "{late_ms} ms late after {onset_ms} ms"
            );
            assert_eq!((load.isr(), load.is_slow(2)), (members(&[0, 1]), true));
        }
    }
}

#[test]
fn slow_flushes_and_repeated_freezes_make_a_store_slow() {
    let flushes = |_, what: &Command| {
        if *what == Command::Flush {
            100 * MS
        } else {
            MS
        }
    };
    let freezes = |now: u64, _: &Command| MS + (950 * MS).saturating_sub(now % SECOND);
    for latency in [flushes, freezes] {
        let mut load = Load::new(Script::attached(3), 1);
        load.request = |n| {
            if n % 3 == 0 {
                HostOpKind::Flush
            } else {
                write(0, false)
            }
        };
        load.latency = Box::new(move |now, to, what| if to == 1 { latency(now, what) } else { MS });
        load.run(15 * SECOND);
        assert_eq!(load.isr(), members(&[0, 2]));
    }
}

#[test]
fn a_slow_store_returns_after_10_s_of_fast_probes_and_leaves_no_timer() {
    let mut load = removed();
    load.script.sent.clear();
    load.pause = None;
    for (late, seconds) in [(0, 8), (200 * MS, 2), (0, 9)] {
        load.delay(2, late);
        load.run(seconds * SECOND);
        assert!(load.is_slow(2));
    }
    let mut probes: Vec<_> = load.script.sent.iter().filter(|(to, _)| *to == 2).collect();
    probes.dedup();
    assert_eq!(
        probes,
        [&(2, Command::Stamp(Stamp::default()))],
        "only the stamp that it has reported"
    );
    load.run(10 * SECOND);
    assert_eq!(load.isr(), members(&[0, 1, 2]));
    assert!(load.script.traced.contains(&TraceEvent::NoLongerSlow {
        store: ReplicaId(3)
    }));
    assert_eq!(load.script.armed, [].into());
}

#[test]
fn a_store_that_is_slow_again_stays_out_twice_as_long() {
    let mut load = Load::new(Script::attached(3), 1);
    for seconds in [10, 20, 40] {
        load.delay(2, 3_100 * MS);
        load.run(SECOND);
        load.delay(2, 0);
        load.run((1 + seconds) * SECOND);
        assert_eq!(load.isr(), members(&[0, 1]));
        load.run(8 * SECOND);
        assert_eq!(load.isr(), members(&[0, 1, 2]));
    }
}

#[test]
fn a_store_returns_if_the_members_are_as_slow() {
    let mut load = removed();
    load.latency = Box::new(|_, _, _| 40 * MS);
    load.pause = None;
    load.run(30 * SECOND);
    assert_eq!(load.isr(), members(&[0, 1, 2]));
}

#[test]
fn a_slow_store_that_the_volume_needs_is_only_reported() {
    for (stores, min_in_sync) in [(2, 1), (3, 3)] {
        let mut load = Load::new(
            Script::with(config(min_in_sync), grant(stores, 1)).attach(),
            1,
        );
        load.delay(1, 200 * MS);
        load.run(60 * SECOND);
        assert!(load.is_slow(1));
        load.pause = None;
        load.run(31 * SECOND);
        assert!(!load.is_slow(1));
        assert_eq!(
            (load.script.machine.membership().0.0, load.script.armed),
            (0, [].into())
        );
    }
}

#[test]
fn a_slow_store_is_resilvered_when_another_replica_fails() {
    let mut load = removed();
    load.disconnect(0);
    load.run(120 * SECOND);
    assert_eq!((load.isr(), load.is_slow(2)), (members(&[1, 2]), true));
    load.step(Event::PathUp(at(0)));
    load.run(120 * SECOND);
    assert_eq!(load.isr(), members(&[0, 1]));
}

#[test]
fn a_slow_resilver_target_is_dropped_once_unless_it_is_blank() {
    for blank in [false, true] {
        let config = Config {
            resilver_bytes_per_s_max: 64 << 10,
            ..config(1)
        };
        let mut load = Load::new(Script::with(config, grant(3, 1)).attach(), 1);
        load.disconnect(2);
        load.run(30 * SECOND);
        load.request = |_| write(0, false);
        load.script.stores[0].present = vec![range(0, 1024)];
        load.script.stores[1].present = vec![range(0, 1024)];
        load.script.stores[2].incomplete = blank;
        load.latency = Box::new(|_, to, what| {
            if to == 2 && is_write(what) {
                100 * MS
            } else {
                MS
            }
        });
        load.step(Event::PathUp(at(2)));
        load.run(200 * SECOND);
        let traced = &load.script.traced;
        let joined = traced
            .iter()
            .position(|event| matches!(event, TraceEvent::Resilvered(_)));
        let (before, store) = (&traced[..joined.unwrap()], ReplicaId(3));
        let drops = before
            .iter()
            .filter(|event| **event == TraceEvent::DropRs { store });
        assert!(before.contains(&TraceEvent::Slow { store }));
        assert_eq!(drops.count(), usize::from(!blank));
    }
}

#[test]
fn the_setting_brings_a_distant_replica_back_and_keeps_it() {
    let mut load = removed();
    load.step(Event::RemoveSlow(false));
    load.script.traced.clear();
    load.run(120 * SECOND);
    assert_eq!((load.isr(), load.is_slow(2)), (members(&[0, 1, 2]), false));
    assert_none_was_slow(&load);
}

#[test]
fn an_hour_of_uniform_overload_removes_no_replica() {
    let (mut load, mut rng) = (Load::new(Script::attached(3), 2), Rng::new(1));
    load.latency = Box::new(move |_, _, _| {
        let most_ms = if rng.one_in(20) { 1_000 } else { 200 };
        MS + rng.below(most_ms * MS)
    });
    load.run(3_600 * SECOND);
    assert_none_was_slow(&load);
}

#[test]
fn the_store_at_which_a_saturating_queue_collects_is_not_slow() {
    let (mut load, mut free_at) = (Load::new(Script::attached(3), 32), [0; 3]);
    load.pause = Some(0);
    load.latency = Box::new(move |now, to, _| {
        free_at[to] = free_at[to].max(now) + if to == 2 { 11 * MS } else { 10 * MS };
        free_at[to] - now
    });
    load.run(30 * SECOND);
    assert_none_was_slow(&load);
}

#[test]
fn a_single_stall_makes_no_store_slow() {
    for onset in 0..8 {
        let mut load = Load::new(Script::attached(3), 2);
        load.run(onset * SECOND / 2);
        let end = load.script.now + 2_900 * MS;
        load.latency =
            Box::new(move |now, to, _| MS + if to == 2 { end.saturating_sub(now) } else { 0 });
        load.run(13 * SECOND);
        assert_none_was_slow(&load);
    }
}
