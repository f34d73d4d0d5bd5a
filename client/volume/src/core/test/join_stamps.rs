//! Tests of rule T4. A store that has just joined the in-sync set may become its only member only after an older member
//! has durably recorded the new set (its *stamp*). Otherwise a restored metad could accept an outdated set.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use super::script::{
    MS, Script, ask, at, config, done, grant, grant_with_s3, members, sends, write,
};
use crate::core::{
    Answer, AttachFault, Command, Effect, Event, Fault, Grant, Members, StoreState, Timer,
};
use shardmap::units::MembershipSeq;

/// Starts an attach with both stores in sync at version 3, and with these stamps on them.
fn granted(stamps: [(u64, &[usize]); 2]) -> Script {
    let grant = Grant {
        seq: MembershipSeq(3),
        ..grant(2, 1)
    };
    let mut script = Script::with(crate::core::Config::default(), grant);
    for (scripted, (seq, isr)) in script.stores.iter_mut().zip(stamps) {
        scripted.stamp = (seq, members(isr));
    }
    script.step(Event::Start);
    script
}

/// Attaches while only one store answers. Returns the effects after the attach timeout.
fn attach_with_only(store: usize, script: &mut Script) -> Vec<Effect> {
    let opened = script.open(store);
    assert_eq!(script.serve(opened), []);
    script.now += 3_000 * MS;
    let ping = script.timer(Timer::Attach);
    script.answer_pings(ping)
}

fn stamped(effects: &[Effect]) -> Vec<usize> {
    let stamp =
        |(_, to, what): (_, usize, &Command)| matches!(what, Command::Stamp(_)).then_some(to);
    sends(effects).into_iter().filter_map(stamp).collect()
}

/// Returns an attached volume in which store 1 has just rejoined. No member has the new stamp yet.
fn joined() -> (Script, Vec<Effect>) {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.run(1, write(5, false));
    script.now += 60_000 * MS;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let stamps = script.committed(1, 2, &[0, 1]);
    (script, stamps)
}

#[test]
fn a_store_that_joined_unknown_to_the_older_member_does_not_stay_alone() {
    let mut script = granted([(2, &[0]), (2, &[0])]);
    let needed = AttachFault::StoresNeeded(members(&[0]));
    let failed = Effect::AttachFailed(needed);
    assert_eq!(attach_with_only(1, &mut script), [failed]);
}

#[test]
fn a_store_that_joined_stays_alone_if_the_older_member_has_lost_its_medium() {
    let mut script = granted([(0, &[]), (2, &[0])]);
    script.stores[0].incomplete = true;
    let opened = script.open(0);
    assert_eq!(stamped(&opened), []);
    let asked = script.open(1);
    assert_eq!(stamped(&asked), [1], "no other store vouches");
    let asked = script.serve(asked);
    assert_eq!(script.answer_pings(asked), [ask(0, 3, &[1])]);
}

#[test]
fn an_unanswered_removal_is_repeated_although_the_older_members_have_lost_their_media() {
    let grant = Grant {
        seq: MembershipSeq(3),
        ..grant(3, 1)
    };
    let mut script = Script::with(crate::core::Config::default(), grant);
    for scripted in &mut script.stores {
        scripted.stamp = (2, members(&[0, 1]));
    }
    script.step(Event::Start);
    assert_eq!(stamped(&script.open(1)), [1], "and never answered");
    let removal = ask(0, 3, &[1, 2]);
    assert!(attach_with_only(2, &mut script).contains(&removal));

    script.step(Event::PathLost(Members::one(at(1))));
    for store in [0, 1] {
        let scripted = &mut script.stores[store];
        (scripted.incomplete, scripted.incarnation) = (true, 2);
        scripted.stamp = (0, Members::EMPTY);
        let opened = script.open(store);
        script.serve(opened);
    }
    let due = script.timer(Timer::Metad);
    assert_eq!(stamped(&due), [2], "no other store vouches");
    assert!(script.serve(due).contains(&removal));
}

#[test]
fn an_unanswered_removal_does_not_lead_to_the_loss_of_a_newer_stamp() {
    let mut script = granted([(3, &[0, 1]), (4, &[1])]);
    assert_eq!(attach_with_only(0, &mut script), [ask(0, 3, &[0])]);
    script.step(Event::PathLost(Members::one(at(0))));
    script.timer(Timer::Metad);
    assert_eq!(stamped(&script.open(1)), []);
}

/// The previous host crashed right after the join, and the gateway then lost its disk.
#[test]
fn a_late_refusal_of_a_blank_s3_slice_ends_the_wait_for_an_older_member() {
    let grant = Grant {
        seq: MembershipSeq(3),
        ..grant_with_s3(1, &[])
    };
    let mut script = Script::with(config(1), grant);
    script.stores[0].stamp = (2, members(&[1]));
    script.step(Event::Start);
    assert_eq!(stamped(&script.open(0)), []);
    let open = script.step(Event::PathUp(at(1)));
    let sent = script.fault(sends(&open)[0].0, Fault::NotRestoredYet);
    assert_eq!(stamped(&sent), [0], "no other store vouches");
    let asked = script.serve(sent);
    assert_eq!(script.answer_pings(asked), [ask(0, 3, &[0])]);
}

#[test]
fn a_store_that_joined_stays_alone_if_the_older_member_is_a_blank_s3_slice() {
    let refused_with = |refusal| {
        let grant = Grant {
            seq: MembershipSeq(3),
            ..grant_with_s3(1, &[])
        };
        let mut script = Script::with(config(1), grant);
        script.stores[0].stamp = (2, members(&[1]));
        script.step(Event::Start);
        let open = script.step(Event::PathUp(at(1)));
        script.fault(sends(&open)[0].0, refusal);
        script
    };
    let mut script = refused_with(Fault::NotRestoredYet);
    let opened = script.open(0);
    assert_eq!(stamped(&opened), [0], "no other store vouches");
    assert_eq!(script.serve(opened), [ask(0, 3, &[0])]);

    let mut script = refused_with(Fault::Transient);
    let effects = attach_with_only(0, &mut script);
    let needed = Effect::AttachFailed(AttachFault::StoresNeeded(members(&[1])));
    assert!(effects.contains(&needed), "{effects:?}");
}

#[test]
fn an_older_member_that_lost_its_cache_is_stamped_before_it_is_removed() {
    let (mut script, stamps) = joined();
    assert_eq!(stamped(&stamps), [0]);
    script.stores[0].incarnation = 2;
    script.stores[0].stamp = (1, members(&[0]));
    script.step(Event::PathLost(Members::one(at(0))));
    let opened = script.open(0);
    assert_eq!(
        stamped(&opened),
        [0],
        "it is suspect, and the only one that vouches"
    );
    let asked = script.serve(opened);
    assert_eq!(script.answer_pings(asked), [ask(2, 2, &[1])]);
}

#[test]
fn the_older_member_may_become_the_only_member() {
    let mut script = granted([(2, &[0]), (2, &[0])]);
    assert_eq!(attach_with_only(0, &mut script), [ask(0, 3, &[0])]);
}

#[test]
fn a_store_that_joined_may_become_the_only_member_once_it_is_stamped() {
    let mut script = granted([(2, &[0]), (3, &[0, 1])]);
    assert_eq!(attach_with_only(1, &mut script), [ask(0, 3, &[1])]);
}

#[test]
fn a_joined_store_is_stamped_after_an_older_member() {
    let (mut script, stamps) = joined();
    assert_eq!(stamped(&stamps), [0]);
    let (first, ..) = sends(&stamps)[0];
    let after = script.answer(first, Answer::Done);
    assert_eq!(stamped(&after), [1]);
    assert_eq!(script.serve(after), []);
    assert_eq!(script.run(2, write(6, false)), [done(2)]);
}

#[test]
fn the_last_older_member_is_waited_for_until_it_is_stamped() {
    let (mut script, stamps) = joined();
    assert_eq!(stamped(&stamps), [0]);
    script.step(Event::PathLost(Members::one(at(0))));
    let ended = script.run(2, write(6, false));
    assert_eq!(ended, [], "held");
    script.now += 300 * MS;
    let ping = script.timer(Timer::Grace(at(0)));
    assert_eq!(script.answer_pings(ping), [], "no removal is requested");
    assert_eq!(script.machine.store_state(at(1)), StoreState::InSync);
    let opened = script.open(0);
    assert_eq!(script.serve(opened), [done(2)]);
}

#[test]
fn a_store_gets_a_newer_stamp_only_after_it_has_answered_the_older_one() {
    let mut script = Script::attached(3);
    script.step(Event::PathLost(members(&[1])));
    script.now += 10_000 * MS;
    let ping = script.timer(Timer::Grace(at(1)));
    assert_eq!(script.answer_pings(ping), [ask(0, 0, &[0, 2])]);
    let first = script.committed(0, 1, &[0, 2]);
    assert_eq!(stamped(&first), [0, 2]);

    script.step(Event::PathLost(members(&[2])));
    script.now += 10_000 * MS;
    let ping = script.timer(Timer::Grace(at(2)));
    assert_eq!(script.answer_pings(ping), [ask(1, 1, &[0])]);
    let early = script.committed(1, 2, &[0]);
    assert_eq!(stamped(&early), [], "the store could apply it first");
    let second = script.answer(sends(&first)[0].0, Answer::Done);
    assert_eq!(stamped(&second), [0]);
}
