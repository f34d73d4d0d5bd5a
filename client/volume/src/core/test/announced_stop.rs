//! Tests of the removal of a store whose server has announced its stop (rule D13).

use super::load::{Load, SECOND};
use super::script::{MS, Script, ask, at, config, grant, members};
use crate::core::{Event, StoreState, Timer};

#[test]
fn writes_continue_while_a_stopping_store_is_removed() {
    let mut load = Load::new(Script::attached(2), 2);
    (load.metad_ns, load.pause) = (200 * MS, Some(MS));
    load.step(Event::Stopping(members(&[1])));
    assert_eq!(load.run(200 * MS), MS);
    assert!(load.script.machine.delays_stop(at(1)));
    assert!(load.run(SECOND) <= 2 * MS);
    assert!(!load.script.machine.delays_stop(at(1)));
    assert_eq!(load.script.machine.store_state(at(1)), StoreState::Out);
    load.disconnect(1);
    assert_eq!(load.run(SECOND), MS);
    load.step(Event::PathUp(at(1)));
    load.run(5 * SECOND);
    assert_eq!(load.isr(), members(&[0, 1]));
}

#[test]
fn a_stopping_store_that_the_volume_needs_stays_and_does_not_wait() {
    for script in [
        Script::new(1),
        Script::with(config(2), grant(2, 1)),
        Script::with_s3(config(1), 1, &[1]),
    ] {
        let mut script = script.attach();
        assert_eq!(script.step(Event::Stopping(members(&[0]))), []);
        assert!(!script.machine.delays_stop(at(0)));
    }
}

#[test]
fn no_store_is_removed_when_all_stop_together() {
    let mut load = Load::new(Script::attached(3), 1);
    (0..3).for_each(|store| load.step(Event::Stopping(members(&[store]))));
    assert!((0..3).all(|store| !load.script.machine.delays_stop(at(store))));
    load.run(SECOND);
    assert_eq!(load.isr(), members(&[0, 1, 2]));
}

#[test]
fn the_removal_waits_until_the_in_sync_minimum_has_answered() {
    let mut load = Load::new(Script::with(config(2), grant(3, 1)).attach(), 0);
    load.delay(1, SECOND);
    load.step(Event::Stopping(members(&[2])));
    load.run(SECOND);
    assert_eq!(load.isr(), members(&[0, 1, 2]));
    load.run(SECOND);
    assert_eq!(load.isr(), members(&[0, 1]));
}

#[test]
fn stops_in_quick_succession_leave_two_replicas_in_sync() {
    let mut load = Load::new(Script::attached(3), 1);
    for store in 0..3 {
        load.step(Event::Stopping(members(&[store])));
        load.run(20 * MS);
    }
    assert_eq!(load.isr(), members(&[1, 2]));
}

#[test]
fn a_long_grace_period_also_applies_to_an_announced_stop() {
    let mut patient = config(1);
    patient.degrade_grace_ms = 60_000;
    let mut script = Script::with(patient, grant(3, 1)).attach();
    assert_eq!(script.step(Event::Stopping(members(&[0]))), []);
    assert!(!script.machine.delays_stop(at(0)));
}

#[test]
fn an_unanswered_removal_is_not_repeated_once_the_minimum_needs_the_store() {
    let mut script = Script::with(config(2), grant(3, 1)).attach();
    let pings = script.step(Event::Stopping(members(&[0])));
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[1, 2])]);
    script.step(Event::PathLost(members(&[1])));
    script.now += 2 * SECOND;
    script.timer(Timer::Grace(at(1)));
    let pings = script.timer(Timer::Metad);
    assert_eq!(script.answer_pings(pings), [ask(1, 0, &[0, 2])]);
}
