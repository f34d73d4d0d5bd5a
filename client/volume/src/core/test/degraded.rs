//! Tests of a volume whose in-sync stores go offline, become slow or may have lost unflushed writes (are *suspect*).

use super::resilvering::copied;
use super::script::{
    MS, Script, any, ask, at, command_to, config, done, failed, grant, is_read, is_write, members,
    range, sends, write,
};
use crate::core::{
    Answer, Command, CommandId, Effect, Event, Fault, HostFault, HostOpKind, Members, RequestId,
    StoreState, Timer, TraceEvent, Verdict,
};
use shardmap::units::{MembershipSeq, ReplicaId};

/// Returns a script in which a member is offline and metad does not answer the removal.
fn undecided() -> Script {
    let mut script = Script::attached(3);
    script.step(Event::PathLost(Members::one(at(2))));
    script.now += 300 * MS;
    let pings = script.timer(Timer::Grace(at(2)));
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0, 1])]);
    let (request, verdict) = (RequestId(0), Verdict::Unknown);
    assert_eq!(script.step(Event::Metad { request, verdict }), []);
    script
}

#[test]
fn without_metad_only_writes_to_the_offline_member_wait() {
    let mut script = undecided();
    assert_eq!(script.run(1, HostOpKind::Read(range(9, 1))), [done(1)]);
    assert_eq!(
        script.host(2, HostOpKind::Flush),
        [done(2)],
        "nothing is unflushed on the lost member"
    );
    assert_eq!(script.run(3, write(5, false)), [], "held, not failed");
    let flushes = script.host(4, HostOpKind::Flush);
    let flushes = script.serve(flushes);
    assert_eq!(flushes, [done(4)], "it covers only what has completed");
    // metad is back. The retried request and the stamp release the write.
    script.now += 2_000 * MS;
    let pings = script.timer(Timer::Metad);
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0, 1])]);
    let stamps = script.committed(0, 1, &[0, 1]);
    assert_eq!(script.serve(stamps), [done(3)]);
}

#[test]
fn a_shard_without_the_offline_member_is_unaffected() {
    let map_of_two = |replicas: u8| {
        let mut grant = grant(3, 3);
        grant.map.shape.replicas = replicas;
        grant
    };
    let mut script = Script::with(config(1), map_of_two(2)).attach();
    script.step(Event::PathLost(Members::one(at(2))));
    script.now += 300 * MS;
    script.timer(Timer::Grace(at(2)));
    // Three shards on stores 01, 12 and 20.
    assert_eq!(script.run(1, write(5, false)), [done(1)]);
    assert_eq!(script.run(2, write(1029, false)), []);
    assert_eq!(script.run(3, write(2053, false)), []);
}

#[test]
fn a_removal_whose_answer_was_lost_is_learned_from_the_retry() {
    let mut script = undecided();
    script.run(1, write(5, false));
    let verdict = Verdict::Stale {
        seq: MembershipSeq(1),
        isr: members(&[0, 1]),
    };
    let request = RequestId(0);
    let stamps = script.step(Event::Metad { request, verdict });
    assert_eq!(script.serve(stamps), [done(1)]);
    let repeated = script.committed(0, 1, &[0, 1]);
    assert_eq!(repeated, [], "a second answer to a settled request");
}

#[test]
fn the_last_member_that_lost_nothing_is_kept_however_late_it_is() {
    let mut script = Script::attached(2);
    script.run(1, write(5, false));
    script.step(Event::PathLost(Members::one(at(1))));
    script.step(Event::PathLost(Members::one(at(0))));
    script.now += 300 * MS;
    assert_eq!(script.timer(Timer::Grace(at(0))), []);
    assert_eq!(script.timer(Timer::Grace(at(1))), []);
    // One store returns and has lost the write. The other must not be removed in its favour.
    script.stores[1].incarnation = 2;
    assert_eq!(script.open(1), []);
    assert_eq!(script.machine.store_state(at(1)), StoreState::Suspect);
    assert_eq!(script.host(2, HostOpKind::Read(range(5, 1))), []);
    let opened = script.open(0);
    let after = script.answer_pings(opened);
    command_to(&after, 0, is_read);
    assert!(after.contains(&ask(0, 0, &[0])), "{after:?}");
}

#[test]
fn below_the_minimum_io_is_held_until_a_replica_is_back() {
    let mut script = Script::with(config(2), grant(2, 1)).attach();
    script.lose(1, (0, 1), &[0]);
    assert_eq!(script.run(1, write(5, false)), []);
    assert_eq!(script.run(2, HostOpKind::Read(range(9, 1))), []);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    let asked = script.serve(opened);
    assert_eq!(asked, [ask(1, 1, &[0, 1])]);
    let stamps = script.committed(1, 2, &[0, 1]);
    let mut ended = script.serve(stamps);
    ended.sort_by_key(|e| format!("{e:?}"));
    assert_eq!(ended, [done(1), done(2)]);
}

#[test]
fn a_detach_waits_for_held_writes_and_for_the_resilver_that_releases_them() {
    let mut script = Script::with(config(2), grant(2, 1)).attach();
    script.lose(1, (0, 1), &[0]);
    assert_eq!(script.run(1, write(5, false)), []);
    assert_eq!(script.step(Event::Detach), []);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let stamps = script.committed(1, 2, &[0, 1]);
    assert_eq!(script.serve(stamps), [done(1), Effect::Detached]);
}

/// Three shards on stores 01, 12 and 20. Store 1 has left, so the first shard will never have another replica.
#[test]
fn a_write_fails_if_an_irreplaceable_store_fails_it_although_another_completed_it() {
    let mut grant = grant(3, 3);
    grant.map.shape.replicas = 2;
    let mut map = grant.map.clone();
    let mut script = Script::with(config(1), grant).attach();
    script.lose(1, (0, 1), &[0, 2]);
    map.desired_replicas = 1;
    map.free_slot(1);
    script.step(Event::ReplicaSlots {
        map,
        leaving: Members::EMPTY,
        min_in_sync: 0,
    });
    let sent = script.host(1, write(2053, false));
    let (fails, takes) = (
        command_to(&sent, 0, is_write),
        command_to(&sent, 2, is_write),
    );
    assert_eq!(script.fault(fails, Fault::NoSpace), []);
    let next = script.answer(takes, Answer::Done);
    assert!(next.contains(&failed(1, HostFault::NoSpace)), "{next:?}");
    // Both stores are then reconciled to the data of the full store, which would refuse the other's data again.
    script.stores[2].differs = vec![2053 / 16];
    script.serve(next);
    assert_eq!(
        (copied(&script, 0), copied(&script, 2)),
        (vec![], vec![(2053, 1)])
    );
}

#[test]
fn a_write_over_two_shards_is_held_until_the_failing_store_can_be_removed() {
    let mut grant = grant(3, 3);
    grant.map.shape.replicas = 2;
    // Three shards on stores 01, 12 and 20. In the second shard only store 2 is in sync.
    let mut script = Script::with(config(1), grant).attach();
    script.lose(1, (0, 1), &[0, 2]);
    let two_shards = HostOpKind::Write {
        range: range(2047, 2),
        fua: false,
    };
    let sent = script.host(1, two_shards);
    let [first, taken, second] = sends(&sent)[..] else {
        panic!("{sent:?}")
    };
    assert_eq!([first.1, taken.1, second.1], [2, 0, 2]);
    let ids = [first.0, taken.0, second.0];
    assert_eq!(script.fault(ids[0], Fault::Medium), []);
    assert_eq!(script.answer(ids[1], Answer::Done), []);
    assert_eq!(script.fault(ids[2], Fault::Medium), [], "it is needed");
    script.now += 60_000 * MS;
    let opened = script.open(1);
    let joins = script.serve(opened);
    assert_eq!(joins, [ask(1, 1, &[0, 1, 2])]);
    let stamps = script.committed(1, 2, &[0, 1, 2]);
    assert_eq!(script.serve(stamps), [ask(2, 2, &[0, 1])]);
    let stamps = script.committed(2, 3, &[0, 1]);
    assert_eq!(script.serve(stamps), [done(1)], "the others have it");
}

/// Starts a write that store 2 leaves unanswered while the others complete it.
fn one_waits() -> (Script, CommandId) {
    let mut script = Script::attached(3);
    let sent = script.host(1, write(5, false));
    for store in 0..2 {
        script.answer(command_to(&sent, store, any), Answer::Done);
    }
    assert_eq!(script.armed[&Timer::Slow].0, 3_000 * MS);
    script.now = 3_000 * MS;
    (script, command_to(&sent, 2, any))
}

#[test]
fn a_slow_member_is_removed() {
    let (mut script, late) = one_waits();
    let pings = script.timer(Timer::Slow);
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0, 1])]);
    let store = ReplicaId(3);
    assert!(script.traced.contains(&TraceEvent::Slow { store }));
    let stamps = script.committed(0, 1, &[0, 1]);
    let ended = script.serve(stamps);
    assert_eq!(ended, [done(1)]);
    script.answer(late, Answer::Done); // the late answer is ignored
}

#[test]
fn a_slow_member_that_has_become_the_last_one_stays_and_resilvers_the_other() {
    let mut script = Script::attached(2);
    let sent = script.host(1, write(5, false));
    script.answer(command_to(&sent, 1, any), Answer::Done);
    script.now = 3_000 * MS;
    assert_eq!(sends(&script.timer(Timer::Slow)).len(), 1, "a ping");
    script.lose(1, (0, 1), &[0]);
    script.answer(command_to(&sent, 0, any), Answer::Done);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let stamps = script.committed(1, 2, &[0, 1]);
    assert_eq!(script.serve(stamps), [], "no removal follows");
}

#[test]
fn the_slow_timer_follows_the_oldest_unanswered_write() {
    let mut script = Script::attached(3);
    script.run(1, write(5, false));
    script.now = 10 * MS;
    let sent = script.host(2, write(6, false));
    for store in 0..2 {
        script.answer(command_to(&sent, store, any), Answer::Done);
    }
    script.now = 3_000 * MS;
    assert_eq!(script.timer(Timer::Slow), []);
    assert_eq!(script.armed[&Timer::Slow].0, 3_010 * MS);
}

#[test]
fn no_member_is_removed_when_all_are_slow() {
    let mut script = Script::attached(2);
    script.host(1, write(5, false));
    script.now = 3_000 * MS;
    assert_eq!(script.timer(Timer::Slow), []);
    assert!(script.armed[&Timer::Slow].0 > script.now, "checked again");
}

#[test]
fn a_late_timer_removes_no_member_because_answers_may_be_unread() {
    let (mut script, _) = one_waits();
    script.now = 30_000 * MS;
    assert_eq!(script.timer(Timer::Slow), []);
    assert_eq!(script.armed[&Timer::Slow].0, 33_000 * MS);
}

#[test]
fn the_slow_timer_stops_when_no_write_is_outstanding() {
    let mut script = Script::attached(2);
    script.run(1, write(5, false));
    script.now = 3_000 * MS;
    script.armed.clear();
    assert_eq!(script.timer(Timer::Slow), []);
    assert!(script.armed.is_empty(), "an idle volume has no timer");
}

#[test]
fn reads_alternate_between_equally_fast_members() {
    let mut script = Script::attached(2);
    let mut reads = [0_u32; 2];
    for op in 1..=64 {
        let sent = script.host(op, HostOpKind::Read(range(0, 1)));
        let [(id, store, _)] = sends(&sent)[..] else {
            panic!("{sent:?}")
        };
        reads[store] += 1;
        script.now += MS / 10;
        script.answer(id, Answer::Done);
    }
    assert!(reads[0].abs_diff(reads[1]) <= 4, "{reads:?}");
}

#[test]
fn a_detach_does_not_wait_for_an_offline_member_without_unflushed_writes() {
    let mut script = undecided();
    let closing = script.step(Event::Detach);
    let closed: Vec<_> = sends(&closing).iter().map(|(_, to, _)| *to).collect();
    assert_eq!(closed, [0, 1], "and marks are not cleaned: {closing:?}");
    assert_eq!(script.serve(closing), [Effect::Detached]);
    assert!(!script.sent.iter().any(|(_, what)| is_write(what)));
    let cleaned = |(_, what): &(usize, Command)| matches!(what, Command::ClearMarks { .. });
    assert!(!script.sent.iter().any(cleaned));
}

#[test]
fn a_member_that_refuses_a_lost_block_fails_the_request_and_stays_in_sync() {
    let mut script = Script::attached(2);
    let sent = script.host(1, HostOpKind::MarkLost(range(5, 1)));
    let to = |store| command_to(&sent, store, |what| matches!(what, Command::MarkLost(..)));
    script.answer(to(0), Answer::Done);
    let refused = script.fault(to(1), Fault::NoSpace);
    let results = script.serve(refused);
    assert!(results.contains(&failed(1, HostFault::NoSpace)));
    let asks_metad = |effect: &Effect| matches!(effect, Effect::AskMetad { .. });
    assert!(!results.iter().any(asks_metad), "{results:?}");
}

#[test]
fn an_idle_volume_that_checks_its_members_reopens_the_one_that_has_lost_its_session() {
    let mut script = Script::attached(2);
    let pings = script.step(Event::CheckMembers);
    let is_ping = |what: &Command| matches!(what, Command::SliceState);
    assert_eq!(sends(&pings).len(), 2);
    script.fault(command_to(&pings, 1, is_ping), Fault::NotOpen);
    script.now = script.armed[&Timer::Reopen(at(1))].0;
    let after = script.timer(Timer::Reopen(at(1)));
    command_to(&after, 1, |what| matches!(what, Command::OpenSlice { .. }));
}
