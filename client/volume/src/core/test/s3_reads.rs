//! Tests of a volume with an S3 replica in normal operation: where reads go, and how the S3 slice counts as a member.

use super::script::{
    MS, Script, any, ask, at, command_to, complete_snapshots, config, done, failed, grant_with_s3,
    is_read, is_write, members, range, sends, write,
};
use crate::core::{
    Answer, Command, Effect, Event, Fault, HostFault, HostOpKind, StoreState, Timer, TraceEvent,
};
use crate::limits::RESTORE_TIMEOUT_MS;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::Generation;

/// Returns an attached volume with a full replica in slot 0 and an S3 slice in slot 1.
pub(super) fn attached() -> Script {
    Script::with_s3(config(1), 1, &[1]).attach()
}

/// Returns a volume that has lost its full replica.
pub(super) fn only_s3() -> Script {
    let mut script = attached();
    script.lose(0, (0, 1), &[1]);
    script
}

pub(super) fn read(block: u64) -> HostOpKind {
    HostOpKind::Read(range(block, 1))
}

fn receivers(effects: &[Effect]) -> Vec<usize> {
    sends(effects).iter().map(|(_, to, _)| *to).collect()
}

#[test]
fn an_s3_slice_is_written_and_flushed_but_not_read() {
    let mut script = attached();
    for (op, what) in [(1, write(5, false)), (2, HostOpKind::Flush)] {
        let sent = script.host(op, what);
        assert_eq!(receivers(&sent), [0, 1]);
        assert_eq!(script.serve(sent), [done(op)]);
    }
    // The full replica is slow and busy, and the reads include exploring turns.
    let slow = script.host(3, read(0));
    script.now += 1_000 * MS;
    script.serve(slow);
    for op in 4..100 {
        assert_eq!(receivers(&script.host(op, read(op))), [0]);
    }
}

#[test]
fn reads_wait_for_the_grace_period_of_the_full_replica() {
    let mut script = attached();
    script.step(Event::PathLost(members(&[0])));
    assert_eq!(script.host(1, read(5)), []);
    let back = script.open(0);
    command_to(&back, 0, is_read);

    // The read continues on the S3 slice without waiting for metad.
    assert_eq!(script.step(Event::PathLost(members(&[0]))), []);
    script.now += 300 * MS;
    let sent = script.timer(Timer::Grace(at(0)));
    assert_eq!(
        script.answer(command_to(&sent, 1, is_read), Answer::Done),
        [done(1)]
    );
}

#[test]
fn a_corrupt_block_of_the_full_replica_is_repaired_from_the_s3_slice() {
    let mut script = attached();
    let sent = script.host(1, read(5));
    let retried = script.fault(command_to(&sent, 0, is_read), Fault::Medium);
    assert_eq!(receivers(&retried), [1]);
    assert_eq!(script.serve(retried), [done(1)]);
    let repaired = |t: &TraceEvent| matches!(t, TraceEvent::Repaired { store, .. } if store.0 == 1);
    assert!(script.traced.iter().any(repaired));
}

#[test]
fn a_read_waits_for_the_bucket_without_a_deadline() {
    let mut script = only_s3();
    let mut sent = script.host(1, read(5));
    for _ in 0..10 {
        script.now += RESTORE_TIMEOUT_MS * MS;
        sent = script.fault(command_to(&sent, 1, is_read), Fault::NotRestoredYet);
    }
    assert_eq!(script.serve(sent), [done(1)]);

    let sent = script.host(2, read(5));
    let lost_object = script.fault(command_to(&sent, 1, is_read), Fault::Medium);
    assert_eq!(lost_object, [failed(2, HostFault::Medium)]);
}

#[test]
fn at_most_16_reads_are_in_flight_to_an_s3_slice() {
    let mut script = only_s3();
    let sent: Vec<_> = (0..40).flat_map(|op| script.host(op, read(op))).collect();
    assert_eq!(sent.len(), 16);
    assert_eq!(script.run(40, write(900, false)), [done(40)]);
    assert_eq!(script.serve(sent).len(), 40);
}

#[test]
fn reads_that_wait_for_the_bucket_do_not_starve_other_reads() {
    let mut script = only_s3();
    let sent: Vec<_> = (0..18).flat_map(|op| script.host(op, read(op))).collect();
    for (index, (command, ..)) in (16..18).zip(sends(&sent)) {
        let next = script.fault(command, Fault::NotRestoredYet);
        assert_eq!(next.len(), 1);
        command_to(
            &next,
            1,
            |c| matches!(c, Command::Read { range, .. } if range.start().0 == index),
        );
    }
}

#[test]
fn a_slow_s3_slice_is_removed_but_a_slow_full_replica_is_kept() {
    for (slow, expected) in [(0, vec![]), (1, vec![ask(0, 0, &[0])])] {
        let mut script = attached();
        let sent = script.host(1, write(5, false));
        script.answer(command_to(&sent, 1 - slow, is_write), Answer::Done);
        script.now = script.armed[&Timer::Slow].0;
        let pings = script.timer(Timer::Slow);
        assert_eq!(script.answer_pings(pings), expected);
    }
}

#[test]
fn an_s3_slice_does_not_count_towards_a_minimum_of_two() {
    let mut script = Script::with_s3(config(2), 2, &[1]).attach();
    script.lose(1, (0, 1), &[0, 2]);
    assert_eq!(script.run(1, write(5, false)), []);
    assert_eq!(only_s3().run(1, write(5, false)), [done(1)]);
}

/// Builds the event that lets one of the stores of [`grant_with_s3`] leave.
fn leaving(full: u16, desired: u8, store: usize) -> Event {
    let mut map = grant_with_s3(full, &[1]).map;
    map.desired_replicas = desired;
    Event::ReplicaSlots {
        map,
        leaving: members(&[store]),
        min_in_sync: 0,
    }
}

#[test]
fn an_s3_slice_does_not_replace_a_full_replica() {
    let mut script = attached();
    assert_eq!(script.step(leaving(1, 1, 0)), []);
}

#[test]
fn a_full_replica_leaves_only_while_the_s3_slice_is_in_sync() {
    let mut script = Script::with_s3(config(1), 2, &[1]).attach();
    script.lose(2, (0, 1), &[0, 1]);
    assert_eq!(script.step(leaving(2, 1, 1)), []);
    script.now += 60_000 * MS;
    let opened = script.open(2);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1, 2])]);
    let joined = script.committed(1, 2, &[0, 1, 2]);
    assert_eq!(script.serve(joined), [ask(2, 2, &[0, 2])]);
}

#[test]
fn an_s3_slice_leaves_only_when_all_full_replicas_are_in_sync() {
    let mut script = attached();
    assert_eq!(script.step(leaving(1, 2, 1)), []);
    let pings = script.step(leaving(1, 1, 1));
    assert_eq!(script.serve(pings), [ask(0, 0, &[0])]);
}

/// Returns a volume with two full replicas whose S3 slice was removed after it ran out of space.
fn out_of_space() -> Script {
    let config = crate::core::Config {
        full_grace_ms: 5_000,
        ..config(1)
    };
    let mut script = Script::with_s3(config, 2, &[1]).attach();
    let sent = script.host(1, write(5, false));
    let refused = command_to(&sent, 2, is_write);
    script.serve_except(sent, |to, _| to == 2);
    let pings = script.fault(refused, Fault::NoSpace);
    assert_eq!(script.serve(pings), [ask(0, 0, &[0, 1])]);
    let removed = script.committed(0, 1, &[0, 1]);
    assert_eq!(script.serve(removed), [done(1)]);
    script
}

/// Lets the client reopen the S3 slice, and returns the effects that follow.
fn reopen(script: &mut Script) -> Vec<Effect> {
    script.now = script.armed[&Timer::Reopen(at(2))].0;
    let sent = script.timer(Timer::Reopen(at(2)));
    script.serve(sent)
}

#[test]
fn an_s3_slice_without_space_stays_beside_a_single_full_replica() {
    let mut script = attached();
    let sent = script.host(1, write(5, false));
    script.answer(command_to(&sent, 0, is_write), Answer::Done);
    let refused = script.fault(command_to(&sent, 1, is_write), Fault::NoSpace);
    assert_eq!(script.serve(refused), [failed(1, HostFault::NoSpace)]);
    assert_eq!(script.machine.store_state(at(1)), StoreState::InSync);
}

#[test]
fn an_s3_slice_without_space_is_resilvered_only_after_its_next_offload() {
    let mut script = out_of_space();
    for _ in 0..20 {
        assert_eq!(reopen(&mut script), []);
        assert_eq!(script.machine.store_state(at(2)), StoreState::Out);
    }
    let snapshots = [(1, SnapshotState::Complete), (2, SnapshotState::Pending)];
    let begun = script.step(Event::Generations(VolumeGenerations::of(3, snapshots)));
    script.serve(begun);
    script.stores[2].generations = complete_snapshots(&[1, 2]);
    script.stores[2].offloaded = Generation(2);
    assert_eq!(reopen(&mut script), [ask(1, 1, &[0, 1, 2])]);
}

#[test]
fn an_s3_slice_without_space_is_tried_again_after_a_timeout() {
    let mut script = out_of_space();
    let checks = (0..100)
        .take_while(|_| reopen(&mut script).is_empty())
        .count();
    assert_eq!(checks, 30);
}

#[test]
fn the_host_gets_enospc_if_the_s3_slice_is_the_last_replica() {
    let mut script = only_s3();
    let sent = script.host(1, write(5, false));
    let refused = script.fault(command_to(&sent, 1, any), Fault::NoSpace);
    assert_eq!(script.serve(refused), [failed(1, HostFault::NoSpace)]);
    assert_eq!(script.run(2, read(5)), [done(2)]);
}

#[test]
fn a_snapshot_does_not_wait_for_an_s3_slice_without_space() {
    let mut script = attached();
    let snapshots = [(1, SnapshotState::Complete), (2, SnapshotState::Pending)];
    let sent = script.step(Event::Generations(VolumeGenerations::of(3, snapshots)));
    script.answer(command_to(&sent, 0, any), Answer::Done);
    let pings = script.fault(command_to(&sent, 1, any), Fault::NoSpace);
    assert_eq!(script.serve(pings), [ask(0, 0, &[0])]);
}
