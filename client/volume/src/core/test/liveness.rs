//! Tests of rule D2: a store is removed from the in-sync set only after the remaining stores have proved that they are
//! alive.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use super::script::{
    MS, Script, ask, at, command_to, config, grant, is_read, is_write, members, range, write,
};
use crate::core::{
    Answer, Command, Effect, Event, Fault, HostOpKind, Members, RequestId, StoreState, Timer,
    Verdict,
};
use shardmap::units::MembershipSeq;

fn is_ping(what: &Command) -> bool {
    *what == Command::SliceState
}

/// Disconnects store 1 and lets its grace period expire. Also returns the resulting effects.
fn lost() -> (Script, Vec<Effect>) {
    let mut script = Script::attached(2);
    script.step(Event::PathLost(Members::one(at(1))));
    script.now += 300 * MS;
    let pings = script.timer(Timer::Grace(at(1)));
    (script, pings)
}

#[test]
fn the_remaining_member_is_pinged_once_before_the_other_is_removed() {
    let (mut script, pings) = lost();
    let ping = command_to(&pings, 0, is_ping);
    assert_eq!(pings.len(), 1);
    assert_eq!(script.timer(Timer::Slow), [], "not asked again");
    let status = script.stores[0].status();
    let asked = script.answer(ping, Answer::Status(status));
    assert_eq!(asked, [ask(0, 0, &[0])]);
}

#[test]
fn a_slow_member_that_goes_offline_is_removed_when_the_other_member_returns() {
    let mut script = Script::attached(2);
    let sent = script.host(1, write(5, true));
    script.answer(command_to(&sent, 1, is_write), Answer::Done);
    script.now = 3_000 * MS;
    script.timer(Timer::Slow);
    script.step(Event::PathLost(members(&[0])));
    script.now += 300 * MS;
    script.timer(Timer::Grace(at(0)));
    script.step(Event::PathLost(members(&[1])));
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(0, 0, &[1])]);
}

#[test]
fn a_member_that_has_failed_a_write_and_gone_offline_is_removed_although_the_write_fails() {
    let mut script = Script::attached(2);
    let sent = script.host(1, write(5, false));
    script.answer(command_to(&sent, 1, is_write), Answer::Done);
    script.fault(command_to(&sent, 0, is_write), Fault::Medium);
    script.step(Event::PathLost(members(&[0])));
    script.now += 300 * MS;
    script.timer(Timer::Grace(at(0)));
    script.step(Event::PathLost(members(&[1])));
    let opened = script.open(1);
    let failed = script.fault(command_to(&opened, 1, is_write), Fault::Medium);
    let rest = opened.into_iter().filter(|it| !is_write_effect(it));
    let asked = script.serve(rest.chain(failed).collect());
    assert!(asked.contains(&ask(0, 0, &[1])), "{asked:?}");
}

fn is_write_effect(effect: &Effect) -> bool {
    matches!(effect, Effect::Send { what, .. } if is_write(what))
}

#[test]
fn an_answer_to_a_command_sent_before_the_failure_proves_nothing() {
    let mut script = Script::attached(2);
    script.step(Event::PathLost(Members::one(at(1))));
    let read = script.host(1, HostOpKind::Read(range(0, 1)));
    script.now += 300 * MS;
    script.timer(Timer::Grace(at(1)));
    let done = script.answer(command_to(&read, 0, is_read), Answer::Done);
    assert_eq!(done, [super::script::done(1)]);
}

#[test]
fn an_answer_from_before_a_removal_became_possible_proves_nothing() {
    // Store 0 shares one shard with store 1, and another with store 2.
    let mut grant = grant(3, 3);
    grant.map.shape.replicas = 2;
    let mut script = Script::with(config(1), grant).attach();
    script.step(Event::PathLost(members(&[0, 2])));
    script.now += 300 * MS;
    script.timer(Timer::Grace(at(0)));
    script.run(1, HostOpKind::Read(range(0, 1)));
    // Store 1 may have been lost since that read.
    let pings = script.open(2);
    let ping = command_to(&pings, 1, is_ping);
    let status = script.stores[2].status();
    let early = script.answer(command_to(&pings, 2, is_ping), Answer::Status(status));
    assert_eq!(early, []);
    let status = script.stores[1].status();
    let asked = script.answer(ping, Answer::Status(status));
    assert_eq!(asked, [ask(0, 0, &[1, 2])]);
}

#[test]
fn a_member_is_not_removed_if_the_remaining_one_does_not_answer() {
    let (mut script, _) = lost();
    assert_eq!(script.step(Event::PathLost(Members::one(at(0)))), []);
    script.now += 300 * MS;
    assert_eq!(script.timer(Timer::Grace(at(0))), [], "no member is left");
    // Store 0 returns blank, and the store that was to be removed returns with all its data.
    script.stores[0].incarnation = 2;
    script.stores[0].incomplete = true;
    assert_eq!(script.open(0), []);
    assert_eq!(script.machine.store_state(at(0)), StoreState::Suspect);
    let pings = script.open(1);
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[1])]);
}

#[test]
fn a_store_that_answers_with_another_incarnation_is_reopened() {
    let (mut script, pings) = lost();
    script.stores[0].incarnation = 2;
    let status = script.stores[0].status();
    let ping = command_to(&pings, 0, is_ping);
    let again = script.answer(ping, Answer::Status(status));
    command_to(&again, 0, |c| matches!(c, Command::OpenSlice { .. }));
    assert_eq!(script.machine.store_state(at(0)), StoreState::Disconnected);
}

#[test]
fn a_refused_ping_ends_the_session() {
    let (mut script, pings) = lost();
    let ping = command_to(&pings, 0, is_ping);
    script.fault(ping, Fault::NotOpen);
    assert_eq!(script.machine.store_state(at(0)), StoreState::Disconnected);
}

/// Returns a script in which the removal of store 1 was requested with an unknown result, and store 0 is blank.
fn stayed_blank() -> Script {
    let (mut script, pings) = lost();
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0])]);
    let (request, verdict) = (RequestId(0), Verdict::Unknown);
    script.step(Event::Metad { request, verdict });
    script.step(Event::PathLost(Members::one(at(0))));
    script.now += 2_000 * MS;
    assert_eq!(
        script.timer(Timer::Metad),
        [],
        "it does not answer any more"
    );
    script.stores[0].incarnation = 2;
    script.stores[0].incomplete = true;
    script.open(0);
    let pings = script.open(1);
    assert_eq!(script.answer_pings(pings), [ask(1, 0, &[1])]);
    script
}

#[test]
fn an_unanswered_removal_is_replaced_by_a_safe_one() {
    let mut script = stayed_blank();
    assert_eq!(script.machine.membership.ack_set(), members(&[0, 1]));
    assert_eq!(
        script.machine.membership.read_set(),
        members(&[]),
        "either may count"
    );
    assert_eq!(script.committed(0, 1, &[0]), [], "a late answer");
    let stamps = script.committed(1, 1, &[1]);
    assert_eq!(script.serve(stamps), []);
    let read = script.host(1, HostOpKind::Read(range(0, 1)));
    command_to(&read, 1, is_read);
}

#[test]
fn the_first_of_two_requests_may_be_the_one_that_was_recorded() {
    let mut script = stayed_blank();
    let verdict = Verdict::Stale {
        seq: MembershipSeq(1),
        isr: members(&[0]),
    };
    let request = RequestId(1);
    let after = script.step(Event::Metad { request, verdict });
    let failed = |e: &Effect| matches!(e, Effect::Failed(_));
    assert!(after.iter().any(failed), "only the blank store is left");
}

#[test]
fn a_removal_is_retried_only_if_the_remaining_members_still_answer() {
    let (mut script, pings) = lost();
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0])]);
    script.now += 2_000 * MS;
    let pings = script.timer(Timer::Metad);
    command_to(&pings, 0, is_ping);
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0])]);
}
