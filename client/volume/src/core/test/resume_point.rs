//! Tests that the next holder continues a resilver that a switchover has interrupted (rule S11).

use super::cluster::{Cluster, NEW, NEWER};
use super::script::{grant, members};
use super::store::FakeStore;
use crate::core::{Command, Event, Fault};

const REGIONS: u64 = 48;
/// The first holder copies the blocks before this one.
const HALF: u64 = REGIONS / 2 * 1024;
/// A block that the target misses after the switchover.
const LATE: u64 = 3 * 1024 + 7;
/// Whether the target is blank, and whether it lacks a snapshot.
const CASES: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];

fn missed() -> impl Iterator<Item = u64> {
    (0..REGIONS).map(|region| region * 1024 + 5)
}

fn give_way(cluster: &mut Cluster) {
    cluster.step(Event::Release);
    assert!(!cluster.is_running);
    cluster.crash_host();
    assert_eq!(cluster.metad.isr, members(&[0]));
}

/// Returns a volume that was released in the middle of the resilver of store 1.
fn interrupted((is_blank, has_snapshot): (bool, bool)) -> Cluster {
    let stores = vec![FakeStore::new(), FakeStore::new()];
    let mut cluster = Cluster::with(grant(2, REGIONS), stores).fill();
    cluster.stop(1);
    if is_blank {
        cluster.stores[1].swap_disk();
    }
    cluster.pass_ms(1_000);
    missed().for_each(|block| cluster.write(block, NEW));
    if has_snapshot {
        cluster.snapshot();
    }
    cluster.hold(|_, what| matches!(what, Command::Write { range, .. } if range.start().0 >= HALF));
    cluster.start(&[1]);
    cluster.pass_ms(8_000);
    assert!(!cluster.held.is_empty());
    give_way(&mut cluster);
    cluster
}

/// Attaches the volume, and writes a block before the target is connected.
fn attach_and_write(cluster: &mut Cluster) {
    cluster.stores[1].up = false;
    cluster.attach();
    cluster.write(LATE, NEWER);
}

/// Finishes the resilver and checks the data. Returns the blocks of the first half that this holder compared or copied.
fn finish(cluster: &mut Cluster) -> Vec<u64> {
    cluster.start(&[1]);
    cluster.assert_recovers(LATE, NEWER);
    let generations = cluster.metad.generations.clone();
    for generation in generations.complete().chain([generations.head]) {
        missed().for_each(|block| cluster.assert_proven(block, generation, NEW));
    }
    let mut blocks = [cluster.compared(1), cluster.copied(1)].concat();
    blocks.retain(|block| *block < HALF);
    blocks
}

#[test]
fn the_next_holder_continues_a_resilver() {
    for case in CASES {
        let mut cluster = interrupted(case);
        attach_and_write(&mut cluster);
        assert_eq!(finish(&mut cluster), [LATE], "{case:?}");
    }
}

#[test]
fn a_missed_write_lowers_the_resume_point_that_a_holder_passes_on() {
    for case in CASES {
        let mut cluster = interrupted(case);
        attach_and_write(&mut cluster);
        give_way(&mut cluster);
        cluster.attach();
        let lowest = finish(&mut cluster).into_iter().min().unwrap();
        assert_eq!(lowest / 1024, LATE / 1024, "{case:?}");
    }
}

#[test]
fn a_target_that_has_crashed_loses_its_resume_point() {
    for case in CASES {
        let mut cluster = interrupted(case);
        cluster.crash(&[1]);
        attach_and_write(&mut cluster);
        assert!(finish(&mut cluster).contains(&5), "{case:?}");
    }
}

#[test]
fn a_resumed_resilver_copies_nothing_beyond_an_unfinished_comparison() {
    let mut cluster = interrupted((true, false));
    attach_and_write(&mut cluster);
    give_way(&mut cluster);
    cluster.attach();
    cluster.hold(|_, what| matches!(what, Command::Hash(..)));
    cluster.start(&[1]);
    cluster.pass_ms(1_000);
    assert!(!cluster.held.is_empty() && cluster.copied(1).is_empty());
    cluster.assert_recovers(LATE, NEWER);
}

#[test]
fn a_resumed_catch_up_repeats_only_the_copy_that_has_ended() {
    let mut cluster = interrupted((true, true));
    cluster.hold(|_, what| matches!(what, Command::Read { .. }));
    cluster.attach();
    cluster.pass_ms(100);
    assert!(cluster.held.len() > 2);
    // The transfer retries the first block while later copies are in flight.
    let (command, ..) = cluster.held.remove(0);
    let result = Err(Fault::Medium);
    cluster.step(Event::Done { command, result });
    cluster.hold(
        |_, what| matches!(what, Command::Read { range, .. } if range.start().0 >= HALF + 1024),
    );
    cluster.pass_ms(5_000);
    cluster.assert_recovers(HALF + 5, NEW);
    let copied = cluster.copied(1);
    assert!(copied.is_sorted_by(|a, b| a < b), "{copied:?}");
}

#[test]
fn a_catch_up_of_a_blank_target_ends_the_resume_point_in_the_head() {
    let mut cluster = interrupted((true, false));
    attach_and_write(&mut cluster);
    cluster.snapshot();
    cluster.hold(|to, what| to == 1 && matches!(what, Command::Write { .. }));
    cluster.start(&[1]);
    cluster.pass_ms(1_000);
    cluster.fail_held(Fault::Medium);
    give_way(&mut cluster);
    let point = cluster.metad.equal.unwrap().resume_point.unwrap();
    assert_eq!((point.snapshot, point.next.0), (None, 0));
}
