//! Tests of offline resilvers, which a storaged performs while no host has the volume attached (ADR 0006). The resilver
//! waits for in-sync stores that are offline, unless a snapshot is pending.

use super::script::{
    MS, Script, ask, at, config, failed, grant, is_write, members, range, sends, write,
};
use crate::core::{
    AttachFault, Command, Config, Effect, Event, Fault, Grant, HostFault, Members, StoreState,
    Timer, TraceEvent,
};
use shardmap::generations::{SnapshotState, SnapshotStep, VolumeGenerations};
use shardmap::units::{Generation, MembershipSeq};

fn offline_config() -> Config {
    Config {
        slow_ms: 0,
        may_shrink: false,
        ..config(1)
    }
}

/// Returns a script with three stores, of which `isr` are in sync. All have the write-intent bit of region 0 set.
fn script(isr: &[usize]) -> Script {
    let grant = Grant {
        seq: MembershipSeq(5),
        isr: members(isr),
        ..grant(3, 1)
    };
    let mut script = Script::with(offline_config(), grant);
    for scripted in &mut script.stores {
        scripted.stamp = (5, members(isr));
        scripted.marks = vec![0];
        scripted.present = vec![range(0, 16)];
    }
    script.stores[2].present.clear();
    script
}

fn is_asked(effects: &[Effect]) -> bool {
    effects.iter().any(|e| matches!(e, Effect::AskMetad { .. }))
}

/// Returns an attached volume with stores 0 and 1 in sync. Store 2 has not connected yet.
fn serving() -> Script {
    let mut script = script(&[0, 1]);
    script.step(Event::Start);
    script.open(0);
    let last = script.open(1);
    let last = script.serve(last);
    assert!(last.contains(&Effect::Attached), "{last:?}");
    assert!(script.traced.contains(&TraceEvent::Reconciled));
    script
}

#[test]
fn an_offline_resilver_adds_the_store_and_clears_the_write_intent_bits() {
    let mut script = serving();
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(0, 5, &[0, 1, 2])]);
    let stamps = script.committed(0, 6, &[0, 1, 2]);
    assert_eq!(script.serve(stamps), []);
    script.sent.clear();
    let leaving = script.step(Event::Detach);
    assert_eq!(script.serve(leaving), [Effect::Detached]);
    let cleaned = script
        .sent
        .iter()
        .filter(|(_, what)| matches!(what, Command::ClearMarks { .. }));
    assert_eq!(cleaned.count(), 3);
}

/// Answers every command with success, except writes to the last store, which is full.
fn fill_up(script: &mut Script, effects: Vec<Effect>) {
    let mut todo = effects;
    while let Some(effect) = todo.pop() {
        let Effect::Send { command, to, what } = effect else {
            continue;
        };
        let next = if to == at(2) && is_write(&what) {
            script.fault(command, Fault::NoSpace)
        } else {
            let answer = script.stores[to.index()].reply(&what);
            script.answer(command, answer)
        };
        todo.extend(next);
    }
}

#[test]
fn failed_resilver_attempts_are_counted_until_one_makes_progress() {
    let mut script = serving();
    let mut opened = script.open(2);
    for attempt in 1..=3 {
        fill_up(&mut script, opened);
        assert_eq!(script.machine.store_state(at(2)), StoreState::Out);
        assert_eq!(script.machine.failed_attempts(), attempt);
        script.now += 60_000 * MS;
        let opening = script.timer(Timer::Reopen(at(2)));
        opened = script.answer_opening(2, &opening);
    }
    assert_eq!(script.serve(opened), [ask(0, 5, &[0, 1, 2])]);
    assert_eq!(script.machine.failed_attempts(), 0);
}

#[test]
fn a_member_that_is_lost_is_waited_for_however_long() {
    let mut script = serving();
    assert_eq!(script.step(Event::PathLost(Members::one(at(1)))), []);
    for _ in 0..100 {
        script.now += 60_000 * MS;
        assert_eq!(script.timer(Timer::Grace(at(1))), []);
    }
    assert_eq!(script.machine.store_state(at(1)), StoreState::Disconnected);
    let opened = script.open(2);
    assert_eq!(sends(&opened).len(), 0, "no resilver with a member offline");
    let back = script.open(1);
    assert_eq!(script.serve(back), [ask(0, 5, &[0, 1, 2])]);
}

#[test]
fn an_attach_fails_if_a_member_times_out_although_another_has_all_data() {
    let mut script = script(&[0, 1]);
    script.step(Event::Start);
    script.open(0);
    script.open(2);
    script.now += 3_000 * MS;
    let offline = AttachFault::MembersOffline(members(&[1]));
    assert_eq!(script.timer(Timer::Attach), [Effect::AttachFailed(offline)]);
}

/// Attaches a volume with stores 0, 1 and 2 in sync, of which store 1 was declared lost. Only the stores in `open`
/// answer.
fn without_one(open: &[usize]) -> (Script, Vec<Effect>) {
    let grant = Grant {
        seq: MembershipSeq(5),
        isr: members(&[0, 1, 2]),
        declared_lost: members(&[1]),
        ..grant(3, 1)
    };
    let mut script = Script::with(offline_config(), grant);
    for scripted in &mut script.stores {
        scripted.stamp = (5, members(&[0, 1, 2]));
    }
    script.step(Event::Start);
    open.iter().for_each(|n| drop(script.open(*n)));
    script.now += 3_000 * MS;
    let due = script.timer(Timer::Attach);
    (script, due)
}

#[test]
fn a_member_that_was_declared_lost_is_removed_if_it_does_not_answer() {
    let (mut script, due) = without_one(&[0, 2]);
    assert_eq!(script.answer_pings(due), [ask(0, 5, &[0, 2])]);
    let (_, due) = without_one(&[0]);
    let offline = AttachFault::MembersOffline(members(&[1, 2]));
    assert!(due.contains(&Effect::AttachFailed(offline)), "{due:?}");
}

#[test]
fn a_member_that_was_declared_lost_is_awaited_only_briefly() {
    let grant = Grant {
        seq: MembershipSeq(5),
        declared_lost: members(&[1]),
        ..grant(3, 1)
    };
    let mut script = Script::with(offline_config(), grant);
    for scripted in &mut script.stores {
        scripted.stamp = (5, members(&[0, 1, 2]));
    }
    script.step(Event::Start);
    let full_timeout = script.armed[&Timer::Attach];
    script.open(0);
    assert_eq!(script.armed[&Timer::Attach], full_timeout);
    script.now += 900 * MS;
    script.open(2);
    assert_eq!(script.armed[&Timer::Attach].0, script.now + 250 * MS);
    script.now += 250 * MS;
    let due = script.timer(Timer::Attach);
    assert_eq!(script.answer_pings(due), [ask(0, 5, &[0, 2])]);
}

const COMPLETE: Effect = Effect::Snapshot(Generation(1), SnapshotStep::Complete { held: false });

fn pending_snapshot() -> VolumeGenerations {
    VolumeGenerations::of(2, [(1, SnapshotState::Pending)])
}

/// Opens a volume with a pending snapshot and three in-sync stores, of which only `online` answer.
fn open_for_snapshot(min_in_sync: u32, online: &[usize]) -> (Script, Vec<Effect>) {
    let grant = Grant {
        generations: pending_snapshot(),
        ..grant(3, 1)
    };
    let config = Config {
        min_in_sync,
        ..offline_config()
    };
    let mut script = Script::with(config, grant);
    script.step(Event::Start);
    for store in online {
        let opened = script.open(*store);
        assert_eq!(script.serve(opened), []);
    }
    script.now += 3_000 * MS;
    let due = script.timer(Timer::Attach);
    let effects = script.serve(due);
    (script, effects)
}

#[test]
fn a_pending_snapshot_is_completed_without_an_offline_member() {
    let (mut script, effects) = open_for_snapshot(2, &[0, 2]);
    assert_eq!(effects, [ask(0, 0, &[0, 2])]);
    let stamps = script.committed(0, 1, &[0, 2]);
    assert_eq!(script.serve(stamps), [Effect::Attached, COMPLETE]);
}

#[test]
fn a_pending_snapshot_does_not_take_the_volume_below_its_minimum() {
    for (min_in_sync, online, offline) in [(3, &[0, 2][..], &[1][..]), (2, &[0], &[1, 2])] {
        let (_, effects) = open_for_snapshot(min_in_sync, online);
        let reason = AttachFault::MembersOffline(members(offline));
        assert_eq!(effects, [Effect::AttachFailed(reason)]);
    }
}

#[test]
fn a_member_that_went_offline_is_removed_when_a_snapshot_begins_and_not_after_it() {
    let mut script = Script::with(offline_config(), grant(3, 1)).attach();
    let go_offline = |script: &mut Script, store| {
        script.step(Event::PathLost(Members::one(at(store))));
        script.now += 60_000 * MS;
        let due = script.timer(Timer::Grace(at(store)));
        assert_eq!(script.serve(due), []);
    };
    go_offline(&mut script, 1);
    let begun = script.step(Event::Generations(pending_snapshot()));
    assert_eq!(script.serve(begun), [ask(0, 0, &[0, 2])]);
    let stamps = script.committed(0, 1, &[0, 2]);
    assert_eq!(script.serve(stamps), [COMPLETE]);
    go_offline(&mut script, 2);
}

#[test]
fn a_member_with_an_incomplete_slice_is_removed_and_resilvered() {
    let mut script = script(&[0, 1, 2]);
    script.stores[1].incomplete = true;
    script.stores[1].present = vec![range(0, 0x10)];
    script.stores[0].present = vec![range(0, 0x20)];
    script.step(Event::Start);
    script.open(0);
    script.open(2);
    let ping = script.open(1);
    assert_eq!(script.answer_pings(ping), [ask(0, 5, &[0, 2])]);
    let stamps = script.committed(0, 6, &[0, 2]);
    let served = script.serve(stamps);
    assert!(served.contains(&Effect::Attached) && !is_asked(&served));
    script.now += 60_000 * MS;
    let opening = script.timer(Timer::Reopen(at(1)));
    script.stores[1].stamp = (0, members(&[]));
    let back = script.answer_opening(1, &opening);
    assert_eq!(script.serve(back), [ask(1, 6, &[0, 1, 2])]);
}

#[test]
fn abandoning_a_volume_fails_its_held_requests_at_once() {
    let mut script = serving();
    assert_eq!(script.step(Event::PathLost(Members::one(at(1)))), []);
    assert_eq!(script.run(1, write(5, false)), []);
    assert_eq!(
        script.step(Event::Detach),
        [],
        "the write waits for a member"
    );
    assert_eq!(
        script.step(Event::Abandon),
        [failed(1, HostFault::Failed), Effect::Detached]
    );
    assert_eq!(script.step(Event::Abandon), [], "once");
}

#[test]
fn abandoning_a_volume_that_is_still_attaching_fails_the_attach() {
    let mut script = script(&[0, 1]);
    script.step(Event::Start);
    script.open(0);
    let reason = AttachFault::Detached;
    assert_eq!(script.step(Event::Abandon), [Effect::AttachFailed(reason)]);
}
