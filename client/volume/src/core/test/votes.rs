//! Tests of the vote on blocks that may differ or are doubtful (rules Q1 to Q4 and C1 to C3).

mod late_peers;
mod surviving_client;

use super::cluster::{Cluster, NEW, NEWER, OLD};
use super::script::{is_inspect, is_read, is_write, members, range, write};
use super::store::intact;
use crate::core::{Command, Event, Fault, HostFault, HostOpKind, OpId, TraceEvent};
use crate::limits::{GUESS_WAIT_MS, VOTES_QUEUED_MAX};
use shardmap::units::{Generation, RegionIndex};

fn is_confirm(what: &Command) -> bool {
    matches!(what, Command::Confirm(..))
}

/// Returns a volume whose block 5 is durable, while no store has journaled its checksum.
fn overwritten(stores: u16) -> Cluster {
    let mut cluster = Cluster::filled(stores);
    cluster.write(5, NEW);
    cluster
}

/// Returns a volume after a power cut, with only store 0 running. Block 5 is doubtful on all stores.
fn first_to_boot(stores: u16) -> Cluster {
    let mut cluster = overwritten(stores);
    cluster.cut_power(&[0]);
    cluster.attach();
    assert_eq!(cluster.metad.isr, members(&[0]));
    cluster
}

#[test]
fn a_proven_copy_replaces_corrupt_ones_after_a_power_cut() {
    for good in 0..3 {
        let mut cluster = Cluster::filled(3);
        cluster.cut_power(&[0, 1, 2]);
        (0..3)
            .filter(|store| *store != good)
            .for_each(|store| cluster.corrupt(store, 5));
        cluster.attach();
        cluster.assert_recovers(5, OLD);
        assert_eq!((cluster.copied(good), cluster.guessed()), (vec![], vec![]));
    }
}

#[test]
fn a_proven_copy_wins_over_two_that_have_the_same_corruption() {
    let mut cluster = Cluster::filled(3);
    cluster.cut_power(&[0, 1, 2]);
    for store in &mut cluster.stores[..2] {
        assert!(store.corrupt(5, store.generations.head, 1));
    }
    cluster.attach();
    cluster.assert_recovers(5, OLD);
}

#[test]
fn a_proven_copy_on_a_crash_peer_wins_over_two_members_with_the_same_corruption() {
    let mut cluster = Cluster::filled(3);
    cluster.cut_power(&[0, 1]);
    for store in &mut cluster.stores[..2] {
        assert!(store.corrupt(5, store.generations.head, 1));
    }
    cluster.hold(|_, what| is_inspect(what));
    cluster.attach();
    assert_eq!(cluster.metad.isr, members(&[0, 1]));
    cluster.start(&[2]);
    cluster.pass_ms(5_000); // the client pauses before it opens a removed store
    cluster.assert_recovers(5, OLD);
}

#[test]
fn a_doubtful_copy_that_equals_a_proven_one_is_confirmed_and_not_copied() {
    let mut cluster = overwritten(2);
    cluster.crash_and_start(&[0]);
    cluster.assert_recovers(5, NEW);
    assert_eq!((cluster.copied(0), cluster.guessed()), (vec![], vec![]));
}

/// All versions of block 6 have the same checksum.
#[test]
fn equal_checksums_do_not_make_copies_equal() {
    let mut cluster = Cluster::filled(3);
    cluster.hold(|to, what| to == 0 && is_write(what));
    cluster.submit(write(6, true), NEW);
    cluster.cut_power(&[0, 1, 2]);
    cluster.attach();
    cluster.assert_recovers(6, NEW);
    assert_eq!(cluster.copied(0), [6], "the most common content wins");
}

#[test]
fn a_written_block_wins_over_unwritten_ones_unless_it_is_corrupt() {
    for (is_corrupt, value) in [(false, NEW), (true, 0)] {
        let mut cluster = Cluster::filled(3);
        cluster.hold(|to, what| to != 2 && is_write(what));
        cluster.submit(write(500, true), NEW);
        cluster.cut_power(&[0, 1, 2]);
        if is_corrupt {
            cluster.corrupt(2, 500);
        }
        cluster.attach();
        assert_eq!(cluster.read(500), Ok(value));
        assert!(cluster.stores.iter().all(|store| store.value(500) == value));
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn a_member_that_has_not_crashed_wins_a_tie() {
    for (crashed, value) in [(0, OLD), (1, NEW)] {
        let mut cluster = Cluster::filled(2);
        cluster.hold(|to, what| to == 1 && is_write(what));
        cluster.submit(write(5, true), NEW);
        cluster.stores[0].journal_all();
        cluster.crash_host();
        cluster.crash_and_start(&[crashed]);
        cluster.attach();
        cluster.assert_recovers(5, value);
    }
}

#[test]
fn two_doubtful_copies_that_agree_replace_a_third() {
    for bad in 0..3 {
        let mut cluster = overwritten(3);
        cluster.cut_power(&[0, 1, 2]);
        cluster.corrupt(bad, 5);
        cluster.attach();
        cluster.assert_recovers(5, NEW);
        assert_eq!((cluster.copied(bad), cluster.guessed()), (vec![5], vec![]));
    }
}

#[test]
fn the_first_server_to_boot_does_not_overwrite_its_crash_peers() {
    for is_proven in [false, true] {
        let mut cluster = overwritten(3);
        if is_proven {
            cluster.stores[1].journal_all();
        }
        cluster.cut_power(&[0]);
        cluster.corrupt(0, 5);
        cluster.attach();
        let read = cluster.begin_read(5);
        cluster.pass_ms(20_000);
        assert_eq!((cluster.result(read), cluster.read(4)), (None, Ok(OLD)));
        cluster.start(&[1]);
        cluster.pass_ms(20_000);
        assert_eq!(cluster.result(read), is_proven.then_some(Ok(NEW)));
        cluster.start(&[2]);
        cluster.assert_recovers(5, NEW);
        assert_eq!(
            (cluster.result(read), cluster.guessed()),
            (Some(Ok(NEW)), vec![])
        );
    }
}

#[test]
fn one_crash_peer_that_agrees_ends_the_wait() {
    let mut cluster = first_to_boot(3);
    let read = cluster.begin_read(5);
    cluster.pass_ms(20_000);
    cluster.start(&[2]);
    assert_eq!(
        (cluster.result(read), cluster.guessed()),
        (Some(Ok(NEW)), vec![])
    );
}

#[test]
fn a_stale_copy_does_not_win_by_matching_its_checksum() {
    let mut cluster = Cluster::filled(2);
    cluster.stop(1);
    cluster.pass_ms(1_000);
    cluster.write(5, NEW);
    cluster.cut_power(&[0, 1]);
    cluster.attach();
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [5]);
}

#[test]
fn a_crash_peer_with_a_blank_disk_has_no_vote() {
    let mut cluster = first_to_boot(2);
    cluster.stores[1].swap_disk();
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [5]);
}

#[test]
fn a_crash_peer_that_was_declared_lost_is_not_awaited() {
    let mut cluster = overwritten(2);
    cluster.cut_power(&[0]);
    cluster.metad.declared_lost = members(&[1]);
    cluster.attach();
    assert_eq!((cluster.read(5), cluster.guessed()), (Ok(NEW), vec![5]));
}

#[test]
fn a_guess_is_recorded_before_the_block_is_read_or_copied() {
    let mut cluster = overwritten(2);
    cluster.cut_power(&[0, 1]);
    cluster.corrupt(0, 5);
    cluster.hold(|_, what| is_confirm(what));
    cluster.attach();
    let read = cluster.begin_read(5);
    assert!(!cluster.client.sent.iter().any(|(_, what)| is_read(what)));
    cluster.release();
    assert_eq!(cluster.guessed(), [5]);
    assert_eq!(cluster.result(read).unwrap().map(intact), Ok(NEW));
}

#[test]
fn a_block_that_is_known_to_be_corrupt_is_never_guessed() {
    let mut cluster = Cluster::filled(2);
    (0..2).for_each(|store| cluster.corrupt(store, 5));
    assert_eq!(cluster.read(5), Err(HostFault::Medium));
    cluster.cut_power(&[0, 1]);
    cluster.attach();
    cluster.assert_recovers(4, OLD);
    assert_eq!(
        (cluster.read(5), cluster.guessed()),
        (Err(HostFault::Medium), vec![])
    );
}

#[test]
fn a_read_waits_a_minute_for_a_crash_peer() {
    let mut cluster = first_to_boot(2);
    let read = cluster.begin_read(5);
    cluster.pass_ms(GUESS_WAIT_MS - 1);
    assert_eq!(cluster.result(read), None);
    cluster.pass_ms(1);
    assert_eq!(
        (cluster.result(read), cluster.guessed()),
        (Some(Ok(NEW)), vec![5])
    );
}

#[test]
fn the_wait_for_a_crash_peer_is_reported_once_when_a_read_needs_the_block() {
    let mut cluster = first_to_boot(3);
    assert_eq!(cluster.read(4), Ok(OLD));
    cluster.pass_ms(10_000);
    for _ in 0..3 {
        cluster.begin_read(5);
        cluster.pass_ms(20_000);
    }
    let waits = cluster
        .client
        .traced
        .iter()
        .filter_map(|event| match event {
            TraceEvent::AwaitsStore { store, left_ms } => Some((store.0, *left_ms)),
            _ => None,
        });
    assert_eq!(Vec::from_iter(waits), [(2, 50_000), (3, 50_000)]);
}

#[test]
fn a_block_that_is_not_needed_waits_for_a_crash_peer_without_a_timer() {
    let mut cluster = first_to_boot(2);
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    assert!(cluster.client.armed.is_empty());
    assert_eq!(cluster.client.machine.regions_to_reconcile(), 0);
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_read_a_snapshot_or_a_resilver_forces_a_guess_after_the_wait() {
    let needs: [fn(&mut Cluster); 3] = [
        |cluster| assert_eq!(cluster.read(5), Ok(NEW)),
        |cluster| {
            cluster.snapshot();
            assert_eq!(cluster.metad.generations.pending(), None);
        },
        |cluster| {
            cluster.stores[1].swap_disk();
            cluster.start(&[1]);
            cluster.pass_ms(GUESS_WAIT_MS - 1);
            assert_eq!(cluster.guessed(), [0; 0]);
            cluster.pass_ms(1);
            assert_eq!(cluster.metad.isr, members(&[0, 1]));
        },
    ];
    for need in needs {
        let mut cluster = first_to_boot(3);
        cluster.pass_ms(2 * GUESS_WAIT_MS);
        need(&mut cluster);
        assert_eq!(cluster.guessed(), [5]);
    }
}

#[test]
fn a_write_ends_the_wait_for_a_crash_peer() {
    let mut cluster = first_to_boot(2);
    let read = cluster.begin_read(5);
    cluster.write(5, NEWER);
    assert_eq!(cluster.result(read), Some(Ok(NEWER)));
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEWER);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_detach_leaves_undecided_blocks_to_the_next_client() {
    let mut cluster = first_to_boot(2);
    cluster.step(Event::Detach);
    assert_eq!(cluster.sent_to(0).last(), Some(&Command::CloseSlice));
    cluster.crash_host();
    cluster.start(&[1]);
    cluster.attach();
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_guess_waits_a_minute_for_a_member_that_cannot_read_the_block() {
    for (outage_ms, guessed) in [(5_000, vec![]), (GUESS_WAIT_MS, vec![5])] {
        let mut cluster = overwritten(2);
        cluster.stores[1].unreadable.insert(5);
        cluster.crash_and_start(&[0]);
        cluster.pass_ms(outage_ms);
        cluster.stores[1].unreadable.clear();
        cluster.assert_recovers(5, NEW);
        assert_eq!(cluster.guessed(), guessed);
    }
}

#[test]
fn a_read_error_of_a_crash_peer_that_returns_late_does_not_force_a_guess() {
    let mut cluster = first_to_boot(2);
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    cluster.stores[1].unreadable.insert(5);
    cluster.start(&[1]);
    cluster.pass_ms(5_000);
    cluster.stop(1);
    cluster.pass_ms(3 * GUESS_WAIT_MS);
    cluster.start(&[1]);
    cluster.pass_ms(5_000);
    cluster.stores[1].unreadable.clear();
    cluster.pass_ms(GUESS_WAIT_MS);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_doubtful_block_that_is_unreadable_for_a_moment_does_not_become_corrupt() {
    let mut cluster = overwritten(1);
    cluster.stores[0].unreadable.insert(5);
    cluster.crash_and_start(&[0]);
    cluster.pass_ms(5_000);
    cluster.stores[0].unreadable.clear();
    cluster.assert_recovers(5, NEW);
}

#[test]
fn a_vote_waits_until_the_removal_of_a_member_is_stamped() {
    let mut cluster = overwritten(3);
    cluster.hold(|_, what| is_inspect(what));
    cluster.crash_and_start(&[0]);
    cluster.stop(2);
    cluster.hold(|_, what| matches!(what, Command::Stamp(_)));
    let read = cluster.begin_read(5);
    cluster.pass_ms(1_000);
    assert_eq!(
        (cluster.metad.isr, cluster.result(read)),
        (members(&[0, 1]), None)
    );
    cluster.release();
    assert_eq!(cluster.result(read), Some(Ok(NEW)));
}

#[test]
fn another_source_is_chosen_if_the_first_becomes_corrupt() {
    let mut cluster = Cluster::filled(3);
    cluster.cut_power(&[0, 1, 2]);
    cluster.corrupt(2, 5);
    cluster.hold(|_, what| is_read(what));
    cluster.attach();
    cluster.corrupt(cluster.held[0].1, 5);
    cluster.assert_recovers(5, OLD);
}

/// The failed read covers both blocks, but the source still has the only good copy of block 4.
#[test]
fn a_source_that_fails_a_read_still_supplies_its_good_blocks() {
    let mut cluster = Cluster::filled(2);
    cluster.cut_power(&[0, 1]);
    (4..6).for_each(|block| cluster.corrupt(1, block));
    cluster.hold(|_, what| is_read(what));
    cluster.attach();
    cluster.corrupt(0, 5);
    cluster.assert_recovers(4, OLD);
}

#[test]
fn one_failed_read_does_not_make_a_guess_replace_a_proven_copy() {
    let mut cluster = overwritten(2);
    cluster.stores[1].journal_all();
    cluster.cut_power(&[0]);
    cluster.corrupt(0, 5);
    cluster.attach();
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    cluster.hold(|_, what| is_read(what));
    cluster.start(&[1]);
    cluster.fail_held(Fault::Medium);
    cluster.assert_recovers(5, NEW);
}

#[test]
fn a_second_crash_in_any_stage_of_a_vote_loses_nothing() {
    let stages: [fn(usize, &Command) -> bool; 6] = [
        |_, what| *what == Command::Flush,
        |to, what| to == 1 && is_inspect(what),
        |to, what| to == 1 && is_confirm(what),
        |_, what| is_read(what),
        |_, what| is_write(what),
        |_, what| matches!(what, Command::Settle { .. }),
    ];
    for stage in stages {
        for crashed in [&[0][..], &[1], &[2], &[0, 1, 2]] {
            for with_host in [false, true] {
                let mut cluster = overwritten(3);
                cluster.corrupt(2, 5);
                cluster.hold(stage);
                cluster.crash_and_start(&[0, 1, 2]);
                assert!(!cluster.held.is_empty());
                if with_host {
                    cluster.crash_host();
                }
                cluster.crash_and_start(crashed);
                if with_host {
                    cluster.attach();
                }
                cluster.assert_recovers(5, NEW);
                assert_eq!(cluster.guessed(), [0; 0]);
            }
        }
    }
}

#[test]
fn a_read_in_flight_survives_a_crash_of_the_only_replica() {
    let mut cluster = overwritten(1);
    cluster.hold(|_, what| is_read(what));
    let read = cluster.begin_read(5);
    cluster.crash_and_start(&[0]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(
        (cluster.result(read), cluster.guessed()),
        (Some(Ok(NEW)), vec![5])
    );
}

#[test]
fn a_resilver_survives_a_crash_of_its_only_source() {
    let mut cluster = Cluster::filled(2);
    cluster.stop(1);
    cluster.pass_ms(10_000);
    cluster.write(5, NEW);
    cluster.hold(|_, what| is_read(what));
    cluster.start(&[1]);
    assert_eq!(cluster.held.len(), 1);
    cluster.crash_and_start(&[0]);
    cluster.assert_recovers(5, NEW);
}

#[test]
fn a_guess_reaches_a_store_whose_interrupted_resilver_has_already_copied_the_block() {
    let mut cluster = Cluster::filled(2);
    cluster.stop(1);
    cluster.pass_ms(10_000);
    cluster.write(5, NEW);
    cluster.hold(|to, what| to == 1 && *what == Command::Flush);
    cluster.start(&[1]);
    cluster.stop(1);
    assert_eq!(cluster.stores[1].value(5), NEW);
    assert_eq!(cluster.metad.isr, members(&[0]));

    cluster.corrupt(0, 5);
    cluster.crash_and_start(&[0]);
    let guess = cluster.read(5).unwrap();
    assert_ne!(guess, NEW);
    assert_eq!(cluster.guessed(), [5]);

    cluster.start(&[1]);
    cluster.assert_recovers(4, OLD);
    let head = cluster.metad.generations.head;
    for store in &mut cluster.stores {
        assert_eq!(store.read(range(5, 1), head), Ok(vec![guess]));
    }
}

/// Returns a volume that needs both stores, and a write to block 4 that waits for store 1. That store has crashed, and
/// needs block 5.
fn below_minimum() -> (Cluster, OpId) {
    let mut cluster = Cluster::filled(2);
    cluster.crash_host();
    cluster.config.min_in_sync = 2;
    cluster.attach();
    cluster.write(5, NEW);
    cluster.crash(&[1]);
    let held = cluster.submit(write(4, true), NEW);
    cluster.pass_ms(500);
    assert_eq!(
        (cluster.metad.isr, cluster.result(held)),
        (members(&[0]), None)
    );
    (cluster, held)
}

#[test]
fn a_vote_overtakes_a_request_that_waits_for_a_resilver() {
    let (mut cluster, _) = below_minimum();
    let read = cluster.submit(HostOpKind::Read(range(4, 2)), 0);
    cluster.crash_and_start(&[0]);
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.result(read), Some(Ok(NEW)));
}

#[test]
fn a_write_that_waits_for_a_resilver_does_not_keep_the_source_from_healing() {
    let (mut cluster, held) = below_minimum();
    cluster.stores[0].journal_all();
    cluster.crash_and_start(&[0]);
    cluster.corrupt(0, 5);
    cluster.crash_and_start(&[0]);
    cluster.start(&[1]);
    cluster.pass_ms(12_000);
    assert!(cluster.stores[0].heal(5));
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.result(held), Some(Ok(NEW)));
}

#[test]
fn a_write_that_waits_for_a_resilver_does_not_block_the_vote_in_a_pending_snapshot() {
    let (mut cluster, _) = below_minimum();
    let snapshot = cluster.snapshot();
    cluster.hold(|_, what| *what == Command::Flush);
    cluster.crash_and_start(&[0]);
    cluster.submit(write(5, true), NEWER);
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEWER);
    cluster.assert_proven(5, snapshot, NEW);
}

/// Like `below_minimum`, but block 5 is unsettled in a pending snapshot, and a write to the head holds its lock.
fn held_above_snapshot(what: HostOpKind) -> (Cluster, Generation) {
    let (mut cluster, _) = below_minimum();
    let snapshot = cluster.snapshot();
    cluster.submit(what, NEWER);
    (cluster, snapshot)
}

#[test]
fn a_write_that_was_held_before_the_crash_does_not_block_the_vote_in_a_pending_snapshot() {
    let stages: [fn(usize, &Command) -> bool; 3] = [
        |_, _| false,
        |_, what| is_inspect(what),
        |_, what| is_confirm(what),
    ];
    let zero = HostOpKind::Zero {
        range: range(5, 1),
        deallocate: true,
        fua: true,
    };
    for (what, value) in [(write(5, true), NEWER), (zero, 0)] {
        for stage in stages {
            let (mut cluster, snapshot) = held_above_snapshot(what);
            cluster.hold(stage);
            (0..2).for_each(|_| cluster.crash_and_start(&[0]));
            cluster.start(&[1]);
            cluster.assert_recovers(5, value);
            cluster.assert_proven(5, snapshot, NEW);
        }
    }
}

#[test]
fn an_unreadable_block_of_a_pending_snapshot_gets_another_vote_behind_a_held_write() {
    let (mut cluster, snapshot) = held_above_snapshot(write(5, true));
    cluster.hold(|_, what| is_inspect(what));
    cluster.crash_and_start(&[0]);
    cluster.fail_held(Fault::Medium);
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEWER);
    cluster.assert_proven(5, snapshot, NEW);
}

#[test]
fn a_held_write_to_the_head_does_not_keep_the_source_of_a_pending_snapshot_from_healing() {
    let (mut cluster, _) = below_minimum();
    cluster.stores[0].journal_all();
    cluster.crash_and_start(&[0]);
    cluster.corrupt(0, 5);
    cluster.snapshot();
    cluster.submit(write(9, true), NEWER);
    cluster.crash_and_start(&[0]);
    cluster.start(&[1]);
    cluster.pass_ms(12_000);
    assert!(cluster.stores[0].heal(5));
    cluster.assert_recovers(5, NEW);
}

#[test]
fn more_held_writes_than_queued_votes_do_not_block_the_vote_on_later_blocks() {
    for with_snapshot in [false, true] {
        let mut cluster = Cluster::filled(2);
        cluster.crash_host();
        cluster.config.min_in_sync = 2;
        cluster.attach();
        (1030..1032).for_each(|block| cluster.write(block, NEW));
        cluster.crash(&[1]);
        for block in 0..VOTES_QUEUED_MAX as u64 + 10 {
            cluster.submit(write(block, true), NEW);
        }
        cluster.pass_ms(500);
        let snapshot = with_snapshot.then(|| cluster.snapshot());
        cluster.submit(write(1030, true), NEWER);
        cluster.crash_and_start(&[0]);
        cluster.start(&[1]);
        cluster.assert_recovers(1031, NEW);
        assert_eq!(cluster.read(1030), Ok(NEWER));
        if let Some(snapshot) = snapshot {
            cluster.assert_proven(1030, snapshot, NEW);
        }
    }
}

#[test]
fn an_allocation_query_that_waits_for_a_resilver_does_not_block_the_vote() {
    let mut cluster = Cluster::filled(2);
    cluster.crash_host();
    cluster.config.min_in_sync = 2;
    cluster.attach();
    cluster.write(5, NEW);
    cluster.crash(&[1]);
    cluster.pass_ms(500);
    let (from, after) = (RegionIndex(0), Generation(0));
    let query = cluster.submit(HostOpKind::Changes { from, after }, 0);
    assert_eq!(cluster.result(query), None);
    cluster.crash_and_start(&[0]);
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.result(query), Some(Ok(0)));
}
