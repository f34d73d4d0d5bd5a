//! Tests of the crash peers of a client that survives the crash of its stores (rules I5 and Q3).

use super::{first_to_boot, overwritten};
use crate::core::test::cluster::{Cluster, NEW, NEWER, OLD};
use crate::core::test::script::{is_inspect, is_write, members, write};
use crate::core::{Command, HostOpKind, TraceEvent};
use crate::limits::GUESS_WAIT_MS;

/// Crashes all stores and starts store 0, which becomes the only member.
fn restart_first(cluster: &mut Cluster, outage_ms: u64) {
    cluster.crash(&Vec::from_iter(0..cluster.stores.len()));
    cluster.pass_ms(outage_ms);
    cluster.start(&[0]);
    cluster.pass_ms(2_000);
    assert_eq!(cluster.metad.isr, members(&[0]));
}

#[test]
fn a_surviving_client_waits_for_its_crash_peers() {
    for (outage_ms, crashes_again) in [(0, false), (5_000, false), (5_000, true)] {
        let mut cluster = overwritten(3);
        cluster.corrupt(0, 5);
        restart_first(&mut cluster, outage_ms);
        if crashes_again {
            cluster.crash_and_start(&[0]);
        }
        let read = cluster.begin_read(5);
        cluster.write(4, NEWER);
        cluster.start(&[1]);
        cluster.pass_ms(2_000);
        assert_eq!((cluster.result(read), cluster.copied(1)), (None, vec![]));
        cluster.start(&[2]);
        cluster.assert_recovers(5, NEW);
        assert_eq!(cluster.result(read), Some(Ok(NEW)));
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn a_surviving_client_guesses_after_a_minute() {
    let mut cluster = overwritten(2);
    restart_first(&mut cluster, 0);
    let read = cluster.begin_read(5);
    assert_eq!(cluster.result(read), None);
    cluster.pass_ms(GUESS_WAIT_MS);
    assert_eq!(cluster.result(read), Some(Ok(NEW)));
    assert_eq!(cluster.guessed(), [5]);
}

#[test]
fn a_peer_that_may_have_lost_a_write_can_only_confirm_it() {
    for is_member_at_return in [false, true] {
        let mut outcomes = Vec::new();
        // Each round has one more cached write, so that the crash keeps different ones.
        for block in 7..13 {
            let mut cluster = Cluster::filled(2);
            for written in 7..=block {
                cluster.submit(write(written, false), NEW);
            }
            cluster.hold(|to, what| to == 1 && *what == Command::Flush);
            cluster.submit(HostOpKind::Flush, 0);
            if is_member_at_return {
                cluster.crash(&[0, 1]);
            } else {
                restart_first(&mut cluster, 0);
            }
            let is_lost = cluster.stores[1].value(block) == OLD;
            cluster.start(if is_member_at_return { &[1, 0] } else { &[1] });
            cluster.assert_recovers(block, NEW);
            assert_eq!(cluster.guessed().contains(&block), is_lost);
            outcomes.push(is_lost);
        }
        assert!(outcomes.contains(&true) && outcomes.contains(&false));
    }
}

#[test]
fn a_store_that_missed_the_write_is_not_awaited() {
    for removal_ms in [0, 1_000] {
        let mut cluster = Cluster::filled(2);
        cluster.stop(1);
        cluster.pass_ms(removal_ms);
        let op = cluster.submit(write(5, true), NEW);
        cluster.pass_ms(500);
        assert_eq!(cluster.result(op), Some(Ok(NEW)));
        cluster.crash_and_start(&[0]);
        assert_eq!((cluster.read(5), cluster.guessed()), (Ok(NEW), vec![5]));
    }
}

#[test]
fn a_store_that_missed_a_vote_does_not_reverse_it() {
    let mut cluster = Cluster::filled(3);
    cluster.hold(|to, what| to != 0 && is_write(what));
    cluster.submit(write(5, true), NEW);
    cluster.crash_host();
    cluster.hold(|_, what| is_inspect(what));
    cluster.attach();
    cluster.stop(2);
    cluster.pass_ms(1_000);
    cluster.release();
    assert_eq!((cluster.read(5), cluster.copied(1)), (Ok(NEW), vec![5]));
    cluster.crash(&[0, 1]);
    cluster.start(&[2, 1]);
    cluster.pass_ms(5_000);
    cluster.start(&[0]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_write_to_the_head_leaves_the_peers_their_vote_in_a_pending_snapshot() {
    let mut cluster = overwritten(3);
    cluster.corrupt(0, 5);
    cluster.hold(|_, what| matches!(what, Command::CompleteGeneration(_)));
    let snapshot = cluster.snapshot();
    restart_first(&mut cluster, 0);
    cluster.write(5, NEWER);
    cluster.start(&[1, 2]);
    cluster.assert_recovers(5, NEWER);
    cluster.assert_proven(5, snapshot, NEW);
}

#[test]
fn a_peer_that_returns_blank_has_no_vote() {
    let mut cluster = overwritten(2);
    restart_first(&mut cluster, 0);
    cluster.stores[1].swap_disk();
    cluster.start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [5]);
}

#[test]
fn a_resilver_after_a_long_outage_waits_for_the_last_peer() {
    let mut cluster = overwritten(3);
    cluster.corrupt(0, 5);
    restart_first(&mut cluster, 0);
    cluster.pass_ms(3 * GUESS_WAIT_MS);
    cluster.start(&[1]);
    let is_warning = |event: &TraceEvent| matches!(event, TraceEvent::AwaitsStore { store, left_ms: GUESS_WAIT_MS } if store.0 == 3);
    assert!(cluster.client.traced.iter().any(is_warning));
    cluster.pass_ms(GUESS_WAIT_MS - 1);
    cluster.start(&[2]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_store_that_returned_briefly_long_ago_does_not_shorten_the_wait() {
    let mut cluster = overwritten(3);
    cluster.corrupt(0, 5);
    restart_first(&mut cluster, 0);
    cluster.start(&[1]);
    cluster.pass_ms(10_000);
    cluster.crash(&[1]);
    cluster.pass_ms(3 * GUESS_WAIT_MS);
    cluster.client.traced.clear();
    cluster.start(&[1]);
    cluster.pass_ms(GUESS_WAIT_MS - 1);
    let mut traced = cluster.client.traced.iter();
    assert!(traced.any(|it| matches!(it, TraceEvent::AwaitsStore { store, .. } if store.0 == 3)));
    cluster.start(&[2]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn the_next_client_waits_for_the_crash_peers_too() {
    for (block, value) in [(4, OLD), (5, NEW)] {
        let mut cluster = overwritten(3);
        cluster.corrupt(0, block);
        restart_first(&mut cluster, 0);
        for _ in 0..2 {
            cluster.crash_host();
            cluster.attach();
        }
        cluster.start(&[1, 2]);
        cluster.assert_recovers(block, value);
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn the_next_client_distrusts_a_peer_only_for_its_unflushed_blocks() {
    for returns_first in [false, true] {
        let mut cluster = Cluster::filled(3);
        (7..13).for_each(|block| _ = cluster.submit(write(block, false), NEW));
        cluster.hold(|to, what| to == 1 && *what == Command::Flush);
        let flush = cluster.submit(HostOpKind::Flush, 0);
        cluster.corrupt(0, 4);
        cluster.crash(&[0, 1, 2]);
        if returns_first {
            cluster.start(&[1]);
            cluster.stop(1);
        }
        cluster.hold(|_, what| matches!(what, Command::SetUnflushed(_)));
        cluster.start(&[0]);
        cluster.pass_ms(2_000);
        assert_eq!(cluster.result(flush), None);
        cluster.release();
        cluster.pass_ms(2_000);
        assert!(matches!(cluster.result(flush), Some(Ok(_))));
        assert!((7..13).any(|block| cluster.stores[1].value(block) == OLD));
        cluster.crash_host();
        cluster.attach();
        cluster.start(&[1, 2]);
        (7..13).for_each(|block| cluster.assert_recovers(block, NEW));
        cluster.assert_recovers(4, OLD);
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn a_vote_waits_for_the_peers_of_an_earlier_crash() {
    for with_host in [false, true] {
        let mut cluster = first_to_boot(3);
        if with_host {
            cluster.cut_power(&[0]);
            cluster.attach();
        } else {
            cluster.crash_and_start(&[0]);
        }
        let read = cluster.begin_read(5);
        cluster.pass_ms(20_000);
        assert_eq!(cluster.result(read), None);
        cluster.start(&[1, 2]);
        cluster.assert_recovers(5, NEW);
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn the_peers_of_an_earlier_crash_do_not_undo_a_later_write() {
    let mut cluster = first_to_boot(3);
    cluster.write(4, NEWER);
    cluster.cut_power(&[0]);
    cluster.attach();
    cluster.start(&[1, 2]);
    cluster.assert_recovers(4, NEWER);
    assert_eq!(cluster.guessed(), [4]);
}
