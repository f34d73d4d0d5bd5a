//! Tests of the vote on a block that no member can read (rule C2).

use super::cluster::{Cluster, NEW, NEWER, OLD};
use super::script::{at, is_inspect, is_write, members, write};
use super::store::Release;
use crate::core::{Answer, Command, Event, Fault, HostFault, TraceEvent};
use crate::limits::{GUESS_WAIT_MS, UNREADABLE_WAIT_MS};
use shardmap::units::Lba;
use slice::recovery::BlockState::{Corrupt, Lost, Proven, Unreadable};
use slice::recovery::{BlockReport, BlockState};

/// Returns a volume whose members, the stores 0 and 1, have been asked about block 5. Any other store is out of sync.
fn voting(stores: u16) -> Cluster {
    let mut cluster = Cluster::filled(stores);
    let outside = Vec::from_iter(2..usize::from(stores));
    outside.iter().for_each(|store| cluster.stop(*store));
    cluster.pass_ms(10_000);
    cluster.write(5, NEW);
    cluster.crash_host();
    cluster.start(&outside);
    cluster.hold(|_, what| is_inspect(what) || is_mark_lost(what));
    cluster.attach();
    assert_eq!(
        (cluster.metad.isr, cluster.held.len()),
        (members(&[0, 1]), 2)
    );
    cluster
}

/// Answers one inspection on each store that is asked, with the state and checksum of its copy.
fn report(cluster: &mut Cluster, copies: &[(BlockState, u32)]) {
    for (store, &(state, checksum)) in copies.iter().enumerate() {
        let asked = cluster
            .held
            .iter()
            .position(|(_, to, what)| *to == store && is_inspect(what));
        let (command, ..) = cluster.held.remove(asked.expect("the store is asked"));
        let result = Ok(Answer::Inspected(vec![BlockReport {
            state,
            checksum,
            digest: 0,
        }]));
        cluster.step(Event::Done { command, result });
    }
}

/// Checks that the vote ends without a lost session. Returns the stores that have recorded the block as lost.
#[track_caller]
fn finish(mut cluster: Cluster) -> Vec<usize> {
    let mut lost = Vec::new();
    for (command, to, what) in std::mem::take(&mut cluster.held) {
        assert!(matches!(what, Command::MarkLost(Lba(5), _)), "{what:?}");
        assert!(!cluster.client.traced.contains(&TraceEvent::Reconciled));
        lost.push(to);
        let result = Ok(Answer::Done);
        cluster.step(Event::Done { command, result });
    }
    let traced = &cluster.client.traced;
    assert!(traced.contains(&TraceEvent::Reconciled));
    assert!(
        !traced
            .iter()
            .any(|it| matches!(it, TraceEvent::ConnBreak { .. }))
    );
    lost
}

#[test]
fn a_corrupt_block_without_a_checksum_conflicts_with_no_other_copy() {
    for other in [(Corrupt, 0), (Corrupt, 7), (Unreadable, 0), (Lost, 0)] {
        let mut cluster = voting(2);
        report(&mut cluster, &[(Corrupt, 0), other]);
        assert_eq!(finish(cluster), [0; 0]);
    }
}

#[test]
fn only_one_version_of_a_corrupt_block_can_still_be_healed() {
    for (checksum, lost) in [(7, vec![]), (8, vec![1])] {
        let mut cluster = voting(2);
        report(&mut cluster, &[(Corrupt, 7), (Corrupt, checksum)]);
        assert_eq!(finish(cluster), lost);
    }
}

#[test]
fn the_version_that_an_out_of_sync_store_can_supply_is_kept() {
    for (checksum, lost) in [(7, 1), (8, 0)] {
        let mut cluster = voting(3);
        report(
            &mut cluster,
            &[(Corrupt, 7), (Corrupt, 8), (Proven, checksum)],
        );
        assert_eq!(finish(cluster), [lost]);
    }
}

#[test]
fn an_unreadable_copy_is_awaited_and_then_kept() {
    let (mut cluster, copies) = (voting(2), [(Corrupt, 7), (Unreadable, 0)]);
    report(&mut cluster, &copies);
    assert!(cluster.held.is_empty());
    cluster.pass_ms(GUESS_WAIT_MS);
    report(&mut cluster, &copies);
    assert_eq!(finish(cluster), [0]);
}

#[test]
fn members_that_inherit_a_corrupt_block_have_the_same_version() {
    let mut cluster = Cluster::filled(3);
    cluster.snapshot();
    cluster.hold(|to, what| to != 2 && is_write(what));
    cluster.submit(write(5, true), NEW);
    cluster.crash_host();
    (0..3).for_each(|store| cluster.corrupt(store, 5));
    cluster.hold(|_, what| is_mark_lost(what));
    cluster.attach();
    cluster.pass_ms(GUESS_WAIT_MS);
    assert_eq!(finish(cluster), [2]);
}

#[test]
fn a_member_that_cannot_record_a_lost_block_gets_another_vote() {
    let mut cluster = voting(2);
    report(&mut cluster, &[(Corrupt, 7), (Corrupt, 8)]);
    cluster.disconnect(&[1]);
    cluster.step(Event::PathUp(at(1)));
    report(&mut cluster, &[(Corrupt, 7), (Corrupt, 8)]);
    cluster.fail_held(Fault::Refused);
    cluster.assert_recovers(5, NEW);
}

/// Block 5 is deferred during the wait, and block 4 is confirmed after it.
#[test]
fn a_block_is_retried_if_the_vote_that_deferred_it_outlasts_the_wait() {
    let mut cluster = Cluster::filled(2);
    for block in [4, 5] {
        cluster.write(block, NEW);
        cluster.stores[1].unreadable.insert(block);
    }
    cluster.crash_and_start(&[0]);
    cluster.stores[1].unreadable.remove(&4);
    cluster.hold(|_, what| matches!(what, Command::Confirm(..)));
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    assert_eq!(cluster.held.len(), 1);
    cluster.stores[1].unreadable.clear();
    cluster.assert_recovers(5, NEW);
}

fn is_mark_lost(what: &Command) -> bool {
    matches!(what, Command::MarkLost(..))
}

#[test]
fn an_offline_store_is_awaited_before_a_version_of_a_corrupt_block_is_chosen() {
    let copies = [(Corrupt, 7), (Corrupt, 8), (Proven, 8)];
    for returns in [true, false] {
        let mut cluster = voting(3);
        cluster.stop(2);
        cluster.client.traced.clear();
        report(&mut cluster, &copies[..2]);
        assert!(cluster.held.is_empty());
        cluster.begin_read(5);
        let mut traced = cluster.client.traced.iter();
        assert!(
            traced.any(|it| matches!(it, TraceEvent::AwaitsStore { store, .. } if store.0 == 3))
        );
        if returns {
            cluster.start(&[2]);
            report(&mut cluster, &copies);
        } else {
            cluster.pass_ms(GUESS_WAIT_MS);
            report(&mut cluster, &copies[..2]);
        }
        assert_eq!(finish(cluster), [usize::from(!returns)]);
    }
}

/// Returns a volume of two members whose host has crashed during a write of block 5. It is attached after `damage`.
fn damaged(damage: fn(&mut Cluster, usize)) -> Cluster {
    let mut cluster = Cluster::filled(2);
    cluster.hold(|to, what| to == 1 && is_write(what));
    cluster.submit(write(5, true), NEW);
    cluster.crash_host();
    (0..2).for_each(|store| damage(&mut cluster, store));
    cluster.hold(|_, what| is_mark_lost(what));
    cluster.attach();
    cluster
}

fn make_unreadable(cluster: &mut Cluster, store: usize) {
    cluster.stores[store].unreadable.insert(5);
}

fn corrupt_with_release_0_3(cluster: &mut Cluster, store: usize) {
    cluster.stores[1].release = Release::Old;
    cluster.corrupt(store, 5);
}

#[test]
fn only_one_copy_of_unknown_version_is_kept_after_the_wait() {
    for damage in [make_unreadable, corrupt_with_release_0_3] {
        let mut cluster = damaged(damage);
        cluster.pass_ms(UNREADABLE_WAIT_MS.1 - 1);
        assert!(cluster.held.is_empty());
        assert_eq!(cluster.read(4), Ok(OLD));
        cluster.write(6, NEWER);
        cluster.pass_ms(1);
        assert_eq!(finish(cluster), [1]);
    }
}

#[test]
fn unreadable_copies_get_a_full_wait_even_if_an_earlier_wait_has_expired() {
    let mut cluster = voting(2);
    report(&mut cluster, &[(Corrupt, 7), (Unreadable, 0)]);
    cluster.pass_ms(GUESS_WAIT_MS);
    report(&mut cluster, &[(Unreadable, 0); 2]);
    assert!(cluster.held.is_empty());
    cluster.assert_recovers(5, NEW);
}

#[test]
fn the_only_good_copy_survives_an_outage_of_its_disk() {
    for takes_snapshot in [false, true] {
        let mut cluster = damaged(make_unreadable);
        cluster.pass_ms(2 * GUESS_WAIT_MS);
        assert_eq!(cluster.read(5), Err(HostFault::Medium));
        if takes_snapshot {
            cluster.snapshot();
        }
        cluster.pass_ms(GUESS_WAIT_MS);
        assert!(cluster.held.is_empty());
        cluster.stores[1].unreadable.clear();
        cluster.pass_ms(10_000);
        assert!(cluster.client.traced.contains(&TraceEvent::Reconciled));
        assert_eq!(cluster.read(5), Ok(OLD));
    }
}

#[test]
fn an_unreadable_block_of_a_pending_snapshot_does_not_fail_reads_of_newer_data() {
    let mut cluster = damaged(make_unreadable);
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    cluster.snapshot();
    cluster.write(5, NEWER);
    (0..2).for_each(|store| make_unreadable(&mut cluster, store));
    let read = cluster.begin_read(5);
    cluster.pass_ms(GUESS_WAIT_MS);
    assert_eq!(cluster.result(read), None);
    (0..2).for_each(|store| cluster.stores[store].unreadable.clear());
    cluster.pass_ms(10_000);
    assert_eq!(cluster.result(read), Some(Ok(NEWER)));
}

/// Answers that a store has no space to record the block as lost.
#[track_caller]
fn refuse(cluster: &mut Cluster, store: usize) {
    let (command, to, what) = cluster.held.remove(0);
    assert!(to == store && is_mark_lost(&what), "{to}: {what:?}");
    let result = Err(Fault::NoSpace);
    cluster.step(Event::Done { command, result });
}

#[track_caller]
fn refuse_on_both(cluster: &mut Cluster) {
    refuse(cluster, 1);
    refuse(cluster, 0);
}

#[test]
fn the_version_of_a_member_with_a_full_list_is_kept() {
    let mut cluster = damaged(make_unreadable);
    cluster.pass_ms(UNREADABLE_WAIT_MS.1);
    refuse(&mut cluster, 1);
    assert_eq!(finish(cluster), [0]);
}

#[test]
fn a_member_with_a_full_list_keeps_a_corrupt_copy_that_no_store_can_heal() {
    let mut cluster = damaged(|cluster, store| cluster.corrupt(store, 5));
    refuse_on_both(&mut cluster);
    assert_eq!(cluster.read(5), Err(HostFault::Medium));
    assert_eq!(finish(cluster), [0; 0]);
}

/// Returns a volume whose members cannot read their versions of block 5, and have no space to record it as lost.
fn undecidable() -> Cluster {
    let mut cluster = damaged(make_unreadable);
    cluster.pass_ms(UNREADABLE_WAIT_MS.1);
    refuse_on_both(&mut cluster);
    cluster.hold(|_, what| is_mark_lost(what));
    cluster.pass_ms(GUESS_WAIT_MS);
    assert!(cluster.held.is_empty() && cluster.client.armed.is_empty());
    cluster
}

#[test]
fn an_undecidable_block_fails_only_its_own_reads_until_it_is_written() {
    let mut cluster = undecidable();
    let read = cluster.begin_read(5);
    refuse_on_both(&mut cluster);
    assert_eq!(cluster.result(read), Some(Err(HostFault::Medium)));
    assert_eq!(cluster.read(4), Ok(OLD));
    cluster.write(5, NEWER);
    cluster.assert_recovers(5, NEWER);
    assert_eq!(finish(cluster), [0; 0]);
}

#[test]
fn an_undecidable_block_gets_one_version_when_the_devices_recover() {
    let mut cluster = undecidable();
    (0..2).for_each(|store| cluster.stores[store].unreadable.clear());
    assert_eq!(cluster.read(5), Ok(NEW));
    cluster.assert_recovers(5, NEW);
}

#[test]
fn an_undecidable_block_is_reported_and_does_not_stop_a_snapshot() {
    let mut cluster = undecidable();
    cluster.snapshot();
    refuse_on_both(&mut cluster);
    assert_eq!(cluster.metad.generations.pending(), None);
    let is_report = |it: &TraceEvent| {
        matches!(
            it,
            TraceEvent::LeftUndecided {
                lba: Lba(5),
                blocks: 1,
                ..
            }
        )
    };
    assert!(cluster.client.traced.iter().any(is_report));
    assert_eq!(finish(cluster), [0; 0]);
}

#[test]
fn a_store_that_returns_ends_an_undecidable_vote_only_after_the_wait() {
    let mut cluster = voting(3);
    cluster.stop(2);
    (0..2).for_each(|store| make_unreadable(&mut cluster, store));
    cluster.hold(|_, what| is_mark_lost(what));
    cluster.pass_ms(UNREADABLE_WAIT_MS.1);
    refuse_on_both(&mut cluster);
    cluster.pass_ms(GUESS_WAIT_MS);
    assert!(cluster.held.is_empty());
    cluster.start(&[2]);
    refuse_on_both(&mut cluster);
    assert!(!cluster.client.traced.contains(&TraceEvent::Reconciled));
    cluster.pass_ms(GUESS_WAIT_MS);
    refuse_on_both(&mut cluster);
    assert!(cluster.client.traced.contains(&TraceEvent::Reconciled));
}
