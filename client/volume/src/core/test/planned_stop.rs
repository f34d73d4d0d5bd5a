//! Tests how a volume prepares for a planned exit of its client. `working_set.rs` tests the effect on the next attach.

use super::script::{Script, at, command_to, done, failed, grant, is_write, sends, write};
use crate::core::{
    Command, Config, Effect, Event, Fault, HostFault, HostOpKind, Members, TraceEvent,
};

/// Returns the results that the volume has reported.
pub(super) fn results(script: &Script) -> Vec<bool> {
    let result = |event: &TraceEvent| match event {
        TraceEvent::ReadyToExit { cleared } => Some(*cleared),
        _ => None,
    };
    script.traced.iter().filter_map(result).collect()
}

/// Returns a volume that has been written to and holds request 2, and the first commands of its pass.
fn stopping() -> (Script, Vec<Effect>) {
    let mut script = Script::attached(2);
    script.run(1, write(0, false));
    let ticks = script.step(Event::PrepareExit);
    assert_eq!(script.host(2, write(1, false)), []);
    (script, ticks)
}

#[test]
fn the_pass_begins_after_the_outstanding_writes_and_flushes_them() {
    let mut script = Script::attached(1);
    let writing = script.host(1, write(0, false));
    script.sent.clear();
    assert_eq!(script.step(Event::PrepareExit), []);
    assert_eq!(script.host(2, HostOpKind::Flush), []);
    assert_eq!(script.serve(writing), [done(1)]);
    let sent: Vec<_> = script.sent.iter().map(|(_, what)| what).collect();
    assert!(
        matches!(
            sent[..],
            [Command::Tick, Command::Flush, Command::ClearMarks { .. }]
        ),
        "{sent:?}"
    );
    assert_eq!(results(&script), [true]);
}

#[test]
fn an_idle_volume_is_ready_at_once_and_sends_no_command() {
    let mut script = Script::with(Config::default(), grant(2, 1)).attach();
    assert_eq!(script.step(Event::PrepareExit), []);
    assert_eq!(results(&script), [true]);
}

#[test]
fn a_degraded_volume_is_ready_at_once_and_keeps_serving() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    assert_eq!(script.step(Event::PrepareExit), []);
    assert_eq!(results(&script), [false]);
    assert_eq!(script.run(1, write(0, false)), [done(1)]);
}

#[test]
fn a_volume_that_is_attaching_or_comparing_regions_is_ready_at_once() {
    let mut script = Script::new(2);
    script.stores[0].marks = vec![0];
    script.step(Event::Start);
    assert_eq!(script.step(Event::PrepareExit), []);
    script.open(0);
    assert!(script.open(1).contains(&Effect::Attached));
    assert_eq!(script.step(Event::PrepareExit), []);
    assert_eq!(results(&script), [false, false]);
}

#[test]
fn the_loss_of_a_store_ends_the_wait_and_starts_the_held_requests() {
    let (mut script, _) = stopping();
    let resumed = script.step(Event::PathLost(Members::one(at(1))));
    assert_eq!(results(&script), [false]);
    command_to(&resumed, 0, is_write);
}

#[test]
fn a_store_that_refuses_the_pass_ends_the_wait() {
    let (mut script, ticks) = stopping();
    assert_eq!(script.fault(sends(&ticks)[0].0, Fault::Medium), []);
    assert_eq!(results(&script), [false]);
}

#[test]
fn a_detach_completes_the_held_requests() {
    let (mut script, mut effects) = stopping();
    effects.extend(script.step(Event::Detach));
    assert_eq!(script.serve(effects), [done(2), Effect::Detached]);
    assert_eq!(results(&script), [false]);
}

#[test]
fn held_requests_fail_like_all_others_if_the_volume_is_abandoned() {
    let (mut script, _) = stopping();
    let ended = [failed(2, HostFault::Failed), Effect::Detached];
    assert_eq!(script.step(Event::Abandon), ended);
    assert_eq!(results(&script), [false]);
}
