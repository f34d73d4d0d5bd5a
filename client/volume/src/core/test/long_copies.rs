//! Tests of long-running resilvers to new stores. They cover snapshots that are deleted during the resilver, other
//! stores that wait for their turn, and a target that already has some of the data.

use super::resilvering::copied;
use super::script::{MS, Script, ask, at, config, done, grant, is_write, range, write};
use super::snapshots::steps;
use crate::core::{Command, Effect, Event, HostOpKind, Progress, Timer, TraceEvent};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{BlockRange, Generation, ReplicaId};

fn with(snapshots: &[u32]) -> VolumeGenerations {
    VolumeGenerations::of(4, snapshots.iter().map(|s| (*s, SnapshotState::Complete)))
}

/// Returns a script whose first store has these snapshots and the blocks `all`. The other stores return with incomplete
/// slices that hold the blocks `kept`.
fn blank(stores: u16, snapshots: &[u32], all: &[BlockRange], kept: &[BlockRange]) -> Script {
    let mut granted = grant(stores, 1);
    granted.generations = with(snapshots);
    let mut script = Script::with(config(1), granted);
    for scripted in &mut script.stores {
        scripted.generations = with(snapshots);
    }
    let mut script = script.attach();
    for (index, store) in (0..).zip((1..usize::from(stores)).rev()) {
        script.lose(store, (index, index + 1), &Vec::from_iter(0..store));
        let scripted = &mut script.stores[store];
        (scripted.incomplete, scripted.incarnation, scripted.present) = (true, 2, kept.to_vec());
        if !snapshots.is_empty() {
            scripted.generations = VolumeGenerations::default();
        }
    }
    script.stores[0].present = all.to_vec();
    script.now += 60_000 * MS;
    script.sent.clear();
    script
}

/// Starts to copy the first of three snapshots to the second store. Also returns the copies that it has not answered.
fn copying_first_snapshot() -> (Script, Vec<Effect>) {
    let mut script = blank(2, &[1, 2, 3], &[range(5, 1), range(500, 1)], &[]);
    let opened = script.open(1);
    let held = script.serve_except(opened, |_, what| is_write(what));
    (script, held)
}

fn was_dropped(script: &Script) -> bool {
    let mut traced = script.traced.iter();
    traced.any(|t| matches!(t, TraceEvent::DropCatchUp { .. }))
}

#[test]
fn a_resilver_resumes_within_a_second_after_a_snapshot_is_taken_or_deleted() {
    let mut resilvering = blank(2, &[], &[range(5, 1)], &[]);
    let opened = resilvering.open(1);
    let mut taken = with(&[]);
    taken.begin(Generation(5));
    let cases = [
        ((resilvering, opened), taken),
        (copying_first_snapshot(), with(&[2, 3])),
    ];
    for ((mut script, unanswered), new) in cases {
        (0..8).for_each(|_| script.machine.replicas[at(1)].note_result(false));
        let sent = script.step(Event::Generations(new));
        script.serve(sent);
        script.serve(unanswered);
        let reopen_at = script.armed[&Timer::Reopen(at(1))].0;
        assert!((script.now..script.now + 1000 * MS).contains(&reopen_at));
    }
}

#[test]
fn the_copy_of_a_snapshot_continues_when_a_later_one_is_deleted() {
    let (mut script, held) = copying_first_snapshot();
    assert_eq!(script.step(Event::Generations(with(&[1, 3]))), []);
    assert_eq!(script.serve(held), [ask(1, 1, &[0, 1])]);
    let mut asked = steps(&script, 1);
    asked.retain(|step| step.starts_with("ask") || step.starts_with("complete"));
    assert_eq!(
        asked,
        [
            "ask 0..1",
            "complete 1",
            "ask 1..3",
            "complete 3",
            "ask 3..0"
        ]
    );
    assert!(!was_dropped(&script));
}

#[test]
fn the_copy_of_a_snapshot_is_aborted_when_that_snapshot_is_deleted() {
    let (mut script, _) = copying_first_snapshot();
    script.step(Event::Generations(with(&[2, 3])));
    assert!(was_dropped(&script));
}

/// Returns a script whose second store returns with snapshot 1 in this state, after metad has deleted that snapshot.
/// Also returns the effects of its resilver.
fn resilvered_with_deleted_snapshot(state: SnapshotState) -> (Script, Vec<Effect>) {
    let mut script = blank(2, &[3], &[range(5, 1)], &[]);
    script.stores[1].generations =
        VolumeGenerations::of(4, [(1, state), (3, SnapshotState::Pending)]);
    let opened = script.open(1);
    let rest = script.serve(opened);
    (script, rest)
}

#[test]
fn a_store_joins_only_after_it_has_dropped_a_snapshot_that_it_did_not_receive() {
    let (mut script, mut rest) = resilvered_with_deleted_snapshot(SnapshotState::Pending);
    for is_dropped in [false, true] {
        assert_eq!(rest, []);
        if is_dropped {
            script.stores[1].generations = with(&[3]);
        }
        script.now = script.armed.remove(&Timer::Resilver).unwrap().0;
        let sent = script.timer(Timer::Resilver);
        rest = script.serve(sent);
    }
    assert_eq!(rest, [ask(1, 1, &[0, 1])]);
}

/// A clone that is not flattened yet can keep a store from dropping such a snapshot.
#[test]
fn a_store_joins_with_a_deleted_snapshot_that_is_complete_on_it() {
    let (_, rest) = resilvered_with_deleted_snapshot(SnapshotState::Complete);
    assert_eq!(rest, [ask(1, 1, &[0, 1])]);
}

#[test]
fn progress_reports_name_the_snapshot_and_the_bytes_copied() {
    let (mut script, held) = copying_first_snapshot();
    script.now += 1_000 * MS;
    let progress = Progress {
        store: ReplicaId(2),
        generation: Generation(1),
        bytes_total: 8192,
        bytes_done: 4096,
        bytes_per_s: 4096,
    };
    assert_eq!(script.serve(held)[0], Effect::Progress(progress));
}

#[test]
fn a_store_that_has_caught_up_joins_before_the_next_catch_up_starts() {
    let mut script = blank(3, &[3], &[range(5, 1)], &[]);
    let opened = [script.open(1), script.open(2)];
    let rest = script.serve(opened.into_iter().flatten().collect());
    assert_eq!(rest, [ask(2, 2, &[0, 1])]);
    assert_eq!(steps(&script, 2), [""; 0]);
}

#[test]
fn scattered_blocks_are_copied_again_and_dense_ones_are_compared() {
    let all = [range(3, 1), range(200, 1), range(300, 8)];
    let mut script = blank(2, &[], &all, &all);
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    assert_eq!(copied(&script, 1), [(3, 1), (200, 1)]);
    let compared = script.sent.iter().filter_map(|(to, what)| match what {
        Command::Hash(range, _) if *to == 1 => Some(*range),
        _ => None,
    });
    assert_eq!(compared.collect::<Vec<_>>(), [range(288, 32)]);
}

/// The host overwrites the range that is being compared for the second store, which then joins. The third store differs
/// next to that range.
#[test]
fn late_digests_do_not_apply_to_the_next_store() {
    let all = [range(0, 4)];
    let mut script = blank(3, &[], &all, &all);
    script.stores[2].differs = vec![0];
    script.stores[2].present.push(range(8, 4));
    let is_late = |to, what: &Command| to == 0 && matches!(what, Command::Hash(..));
    let opened = script.open(1);
    let late = script.serve_except(opened, is_late);
    assert_eq!(late.len(), 1, "{late:?}");
    let (range, fua) = (all[0], false);
    let rest = script.run(1, HostOpKind::Write { range, fua });
    assert!(
        rest.contains(&done(1)) && rest.contains(&ask(2, 2, &[0, 1])),
        "{rest:?}"
    );
    let stamps = script.committed(2, 3, &[0, 1]);
    script.serve(stamps);
    assert_eq!(script.run(2, write(900, false)), [done(2)]);

    script.now += 60_000 * MS;
    script.sent.clear();
    let opened = script.open(2);
    let asked = script.serve_except(opened, is_late);
    script.serve(late.into_iter().chain(asked).collect());
    assert!(copied(&script, 2).contains(&(8, 4)), "{:?}", script.sent);
}
