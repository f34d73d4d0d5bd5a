//! Tests of group snapshots (ADR 0012): when writes are held, for what, and for how long.

use super::script::{
    MS, Script, command_to, config, discard, done, grant, is_read, is_write, range, sends, tags,
    write,
};
use crate::core::{Answer, Command, Effect, Event, HostOpKind, Timer};
use shardmap::generations::{SnapshotState, SnapshotStep, VolumeGenerations};
use shardmap::units::Generation;

const SNAPSHOT: Generation = Generation(1);
const HELD: Effect = Effect::Snapshot(SNAPSHOT, SnapshotStep::Held);

fn complete(held: bool) -> Effect {
    Effect::Snapshot(SNAPSHOT, SnapshotStep::Complete { held })
}

fn pending(hold: bool) -> VolumeGenerations {
    VolumeGenerations {
        head: Generation(2),
        snapshots: [(SNAPSHOT, SnapshotState::Pending)].into(),
        hold,
    }
}

fn begins(what: &Command) -> bool {
    *what == Command::BeginGeneration(Generation(2))
}

/// Returns a volume with two stores that holds its writes for a group snapshot.
fn holding() -> Script {
    let mut script = Script::attached(2);
    let sent = script.step(Event::Generations(pending(true)));
    let begin = [0, 1].map(|store| command_to(&sent, store, begins));
    assert_eq!(script.answer(begin[0], Answer::Done), []);
    let early = script.host(9, write(9, false));
    assert_eq!(tags(&early), [1, 1], "not begun everywhere");
    assert_eq!(script.answer(begin[1], Answer::Done), [HELD]);
    script.serve(early);
    script
}

#[test]
fn writes_wait_from_held_to_cut_and_carry_the_head() {
    let mut script = holding();
    assert_eq!(script.host(1, write(1, false)), []);
    assert_eq!(script.host(2, discard(20, 4)), []);
    // An update that predates the group, or a duplicate, changes nothing.
    script.step(Event::Generations(VolumeGenerations::default()));
    assert_eq!(script.step(Event::Generations(pending(true))), []);
    let cut = script.step(Event::Generations(pending(false)));
    assert_eq!(tags(&cut), [2, 2, 2, 2]);
    assert_eq!(tags(&script.host(3, write(3, false))), [2, 2]);
    let rest = script.serve(cut);
    assert!(rest.contains(&done(1)) && rest.contains(&done(2)));
    assert_eq!(rest.last(), Some(&complete(true)));
    // metad still waits for the other volumes, so the same completion is reported again.
    let again = script.step(Event::Generations(pending(false)));
    assert_eq!(again, [complete(true)]);
}

#[test]
fn reads_and_flushes_continue_unless_they_overlap_a_held_write() {
    let mut script = holding();
    let free = script.host(1, HostOpKind::Read(range(50, 1)));
    assert_eq!(sends(&free).len(), 1);
    assert_eq!(script.serve(free), [done(1)]);
    script.host(2, write(60, false));
    assert_eq!(script.host(3, HostOpKind::Read(range(60, 1))), []);
    let flush = script.host(4, HostOpKind::Flush);
    assert!(script.serve(flush).contains(&done(4)));
    let cut = script.step(Event::Generations(pending(false)));
    let writing = [0, 1].map(|store| command_to(&cut, store, is_write));
    script.answer(writing[0], Answer::Done);
    let then = script.answer(writing[1], Answer::Done);
    assert!(then.contains(&done(2)));
    assert!(sends(&then).iter().any(|(_, _, what)| is_read(what)));
}

#[test]
fn the_hold_timeout_releases_writes_and_is_reported() {
    let mut script = holding();
    assert_eq!(script.armed[&Timer::Hold].0, 3_000 * MS);
    script.host(1, write(1, false));
    script.now = 3_000 * MS;
    let go = script.timer(Timer::Hold);
    assert_eq!(tags(&go), [2, 2]);
    // The cut arrives after all, but too late for this volume.
    script.step(Event::Generations(pending(false)));
    let rest = script.serve(go);
    assert_eq!(rest, [done(1), complete(false)]);
    // The group's timeout has no effect on anything that follows.
    assert_eq!(script.timer(Timer::Hold), []);
}

#[test]
fn a_volume_that_never_held_its_writes_does_not_report_that_it_did() {
    let mut script = Script::attached(2);
    let sent = script.step(Event::Generations(pending(true)));
    // The group is aborted before every member has begun the head.
    script.step(Event::Generations(pending(false)));
    assert_eq!(script.serve(sent).last(), Some(&complete(false)));
}

#[test]
fn a_volume_that_is_attached_during_a_group_snapshot_holds_its_writes_too() {
    let mut of = grant(2, 1);
    of.generations = pending(true);
    let mut script = Script::with(config(1), of);
    script.step(Event::Start);
    script.open(0);
    let sent = script.open(1);
    let begin = [0, 1].map(|store| command_to(&sent, store, begins));
    script.answer(begin[0], Answer::Done);
    let attached = script.answer(begin[1], Answer::Done);
    assert_eq!(attached, [HELD, Effect::Attached]);
    assert_eq!(script.host(1, write(1, false)), []);
    let cut = script.step(Event::Generations(pending(false)));
    assert_eq!(tags(&cut), [2, 2]);
    assert_eq!(script.serve(cut).last(), Some(&complete(true)));
}

#[test]
fn a_detach_waits_for_held_writes() {
    let mut script = holding();
    script.host(1, write(1, false));
    assert_eq!(script.step(Event::Detach), []);
    let cut = script.step(Event::Generations(pending(false)));
    assert_eq!(tags(&cut), [2, 2]);
    let rest = script.serve(cut);
    assert!(rest.contains(&done(1)) && rest.contains(&Effect::Detached));
}
