//! Tests of read repair.

use super::script::{
    MS, Script, any, ask, at, command_to, config, done, grant, is_read, is_write, members, range,
    sends, write,
};
use crate::core::{
    Answer, Command, CopyId, Effect, Event, Fault, HostOpKind, Members, Payload, RequestId,
    TraceEvent,
};
use shardmap::units::{Generation, Lba, MembershipSeq, ReplicaId};

const WHERE: fn() -> shardmap::units::BlockRange = || range(40, 2);

/// Runs a read that one of two members fails. Returns the script, the failing member, the other member and the effects
/// that followed.
fn half_readable() -> (Script, usize, usize, Vec<Effect>) {
    let mut script = Script::attached(2);
    let sent = script.host(1, HostOpKind::Read(WHERE()));
    let [(id, bad, _)] = sends(&sent)[..] else {
        panic!("{sent:?}")
    };
    let again = script.fault(id, Fault::Medium);
    let good = 1 - bad;
    let after = script.answer(command_to(&again, good, is_read), Answer::Done);
    assert_eq!(after[0], done(1), "the host does not wait for the repair");
    (script, bad, good, after)
}

fn copied() -> Answer {
    Answer::Copied { zero_blocks: 0 }
}

#[test]
fn blocks_that_one_member_cannot_read_are_rewritten_from_the_other() {
    let (mut script, bad, good, after) = half_readable();
    let copy = CopyId(0);
    let into = Payload::Copy(copy);
    let range = WHERE();
    let what = Command::Read {
        range,
        into,
        generation: Generation(1),
    };
    let read = command_to(&after, good, |c| *c == what);
    let sent = script.answer(read, copied());
    let [
        (
            write,
            to,
            Command::Write {
                range, from, fua, ..
            },
        ),
    ] = sends(&sent)[..]
    else {
        panic!("{sent:?}")
    };
    assert_eq!((to, *range, *from, *fua), (bad, WHERE(), into, true));
    assert_eq!(script.answer(write, Answer::Done), [Effect::DropCopy(copy)]);
    let repaired = TraceEvent::Repaired {
        store: ReplicaId(u32::try_from(bad + 1).unwrap()),
        lba: Lba(40),
        blocks: 2,
    };
    assert!(script.traced.contains(&repaired));
    assert_eq!(script.run(2, write_at(40)), [done(2)], "the lock is free");
}

#[test]
fn a_store_that_joins_during_a_read_serves_the_part_that_has_failed() {
    let mut script = Script::with(config(1), grant(2, 2)).attach();
    script.lose(1, (0, 1), &[0]);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let sent = script.host(1, HostOpKind::Read(range(1023, 2)));
    let [(first, 0, _), (second, 0, _)] = sends(&sent)[..] else {
        panic!("{sent:?}")
    };
    assert_eq!(script.fault(first, Fault::Medium), []);
    let joined = script.committed(1, 2, &[0, 1]);
    script.answer(command_to(&joined, 1, is_read), Answer::Done);
    assert!(script.answer(second, Answer::Done).contains(&done(1)));
}

fn write_at(block: u64) -> HostOpKind {
    write(block, false)
}

#[test]
fn a_write_waits_for_the_repair_of_its_blocks() {
    let (mut script, _, _, after) = half_readable();
    assert_eq!(script.host(2, write_at(41)), []);
    assert_eq!(sends(&script.host(3, write_at(42))).len(), 2);
    let read = command_to(&after, sends(&after)[0].1, any);
    let sent = script.answer(read, copied());
    let ended = script.answer(sends(&sent)[0].0, Answer::Done);
    assert_eq!(sends(&ended).len(), 2, "the write follows: {ended:?}");
}

#[test]
fn a_member_that_fails_the_repair_write_is_removed() {
    let (mut script, bad, good, after) = half_readable();
    let sent = script.answer(command_to(&after, good, is_read), copied());
    let ping = script.fault(command_to(&sent, bad, is_write), Fault::Medium);
    assert!(!script.machine.is_removal_requested(at(bad)));
    let asked = script.answer_pings(ping);
    assert!(script.machine.is_removal_requested(at(bad)));
    assert!(!script.machine.is_removal_requested(at(good)));
    let (request, seq, isr) = (RequestId(0), MembershipSeq(0), members(&[good]));
    let drop = Effect::DropCopy(CopyId(0));
    assert_eq!(asked, [drop, Effect::AskMetad { request, seq, isr }]);
}

#[test]
fn a_last_member_that_has_failed_a_repair_write_resilvers_the_other() {
    let (mut script, bad, good, after) = half_readable();
    let sent = script.answer(command_to(&after, good, is_read), copied());
    script.fault(command_to(&sent, bad, is_write), Fault::Medium);
    script.lose(good, (0, 1), &[bad]);
    script.now += 60_000 * MS;
    let opened = script.open(good);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
}

#[test]
fn a_repair_releases_its_lock_when_its_source_disconnects() {
    let (mut script, _, good, _) = half_readable();
    assert_eq!(script.host(2, write_at(40)), []);
    let after = script.step(Event::PathLost(Members::one(at(good))));
    assert!(after.contains(&Effect::DropCopy(CopyId(0))), "{after:?}");
    assert_eq!(sends(&after).len(), 1, "the write goes on: {after:?}");
}

#[test]
fn a_repair_is_aborted_when_its_target_disconnects() {
    let (mut script, bad, good, after) = half_readable();
    script.answer(command_to(&after, good, is_read), copied());
    assert_eq!(script.host(2, HostOpKind::Read(range(41, 1))), []);
    let after = script.step(Event::PathLost(Members::one(at(bad))));
    assert!(after.contains(&Effect::DropCopy(CopyId(0))), "{after:?}");
    let read = command_to(&after, good, is_read);
    assert_eq!(script.answer(read, Answer::Done), [done(2)]);
    let again = script.open(bad);
    assert!(
        !sends(&again).iter().any(|(_, _, c)| is_write(c)),
        "{again:?}"
    );
}

/// A store does not verify the checksum of a read that overlaps a write.
#[test]
fn reads_wait_for_the_repair_of_their_blocks() {
    let (mut script, bad, good, after) = half_readable();
    let sent = script.answer(command_to(&after, good, is_read), copied());
    for op in 2..6 {
        assert_eq!(script.host(op, HostOpKind::Read(range(41, 1))), []);
        assert_eq!(
            sends(&script.host(op + 10, HostOpKind::Read(range(42, 1)))).len(),
            1
        );
    }
    let reads = script.answer(command_to(&sent, bad, is_write), Answer::Done);
    assert_eq!(sends(&reads).len(), 4, "they follow: {reads:?}");
}

#[test]
fn repairs_are_not_duplicated_and_their_number_is_limited() {
    let mut script = Script::attached(2);
    let mut copies = 0;
    for op in 1..=20 {
        let sent = script.host(op, HostOpKind::Read(range(op / 2 * 8, 1)));
        let [(id, bad, _)] = sends(&sent)[..] else {
            assert_eq!(
                op % 2,
                1,
                "it waits for the repair of the same block: {sent:?}"
            );
            continue;
        };
        let again = script.fault(id, Fault::Medium);
        let after = script.answer(command_to(&again, 1 - bad, is_read), Answer::Done);
        copies += sends(&after).len();
    }
    assert_eq!(copies, crate::limits::REPAIRS_MAX);
}

#[test]
fn a_detach_waits_for_a_repair_that_is_being_written_and_for_no_other() {
    let (mut script, bad, good, after) = half_readable();
    let sent = script.answer(command_to(&after, good, is_read), copied());
    assert_eq!(
        script.step(Event::Detach),
        [],
        "a late write must not pass it"
    );
    let closing = script.answer(command_to(&sent, bad, is_write), Answer::Done);
    assert_eq!(script.serve(closing).last(), Some(&Effect::Detached));

    let (mut script, _, _, _) = half_readable();
    let closing = script.step(Event::Detach);
    assert_eq!(closing[0], Effect::DropCopy(CopyId(0)));
    assert_eq!(script.serve(closing).last(), Some(&Effect::Detached));
}
