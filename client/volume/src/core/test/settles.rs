//! Tests of Settles (rules P2 and P3), and of what a recovery reads, copies and delays.

use super::cluster::{Cluster, NEW, NEWER, OLD, REGIONS};
use super::script::{Script, grant, is_inspect, is_write, members, range, write};
use super::store::{FakeStore, Release};
use crate::core::{Command, Effect, Event, HostFault};

fn is_settle(what: &Command) -> bool {
    matches!(what, Command::Settle { .. })
}

/// Returns the flag `all_in_sync` of each Settle to a store.
fn settles(cluster: &Cluster, store: usize) -> Vec<bool> {
    let flags = cluster.sent_to(store).filter_map(|what| match what {
        Command::Settle { all_in_sync } => Some(*all_in_sync),
        _ => None,
    });
    flags.collect()
}

/// Writes blocks 10 to 19 with a second between them.
fn write_for_ten_seconds(cluster: &mut Cluster) {
    for block in 10..20 {
        cluster.pass_ms(1_000);
        cluster.write(block, NEW);
    }
}

#[test]
fn two_settles_follow_the_last_write_and_then_the_client_sleeps() {
    let mut cluster = Cluster::filled(2);
    (0..20).for_each(|block| cluster.write(block, NEW));
    for (ms, count) in [(999, 0), (1, 1), (1_000, 2)] {
        cluster.pass_ms(ms);
        assert_eq!(
            [0, 1].map(|store| settles(&cluster, store).len()),
            [count; 2]
        );
    }
    assert!(cluster.client.armed.is_empty());
}

#[test]
fn a_degraded_detach_settles_the_last_writes() {
    let mut script = Script::attached(2);
    script.lose(1, (0, 1), &[0]);
    script.run(1, write(5, false));
    script.sent.clear();
    let leaving = script.step(Event::Detach);
    assert_eq!(script.serve(leaving), [Effect::Detached]);
    let settle = (0, Command::Settle { all_in_sync: false });
    assert_eq!(script.sent.iter().filter(|it| **it == settle).count(), 2);
}

#[test]
fn no_request_waits_for_a_settle() {
    let mut cluster = Cluster::filled(2);
    cluster.hold(|_, what| is_settle(what));
    write_for_ten_seconds(&mut cluster);
    assert_eq!(cluster.read(10), Ok(NEW));
    assert_eq!(cluster.held.len(), 2, "one for each store");
}

#[test]
fn a_member_remembers_a_write_that_another_has_not_received() {
    for reconnects in [false, true] {
        let mut cluster = Cluster::filled(2);
        cluster.hold(|to, what| {
            to == 1 && matches!(what, Command::Write { range, .. } if range.start().0 == 5)
        });
        cluster.submit(write(5, true), NEW);
        if reconnects {
            cluster.pass_ms(1_000);
            cluster.disconnect(&[0]);
            cluster.start(&[0]);
        }
        write_for_ten_seconds(&mut cluster);
        cluster.crash_host();
        cluster.attach();
        cluster.assert_recovers(5, NEW);
    }
}

#[test]
fn nothing_is_settled_while_a_block_waits_for_its_vote() {
    let mut cluster = Cluster::filled(2);
    cluster.write(5, NEW);
    cluster.hold(|_, what| is_inspect(what));
    cluster.crash_and_start(&[0, 1]);
    write_for_ten_seconds(&mut cluster);
    assert!(!cluster.client.sent.iter().any(|(_, what)| is_settle(what)));
    cluster.release();
    assert!(
        !cluster.stores.iter().any(FakeStore::is_unchecked),
        "they may heal at once"
    );
    cluster.assert_recovers(5, NEW);
}

#[test]
fn a_block_stays_unsettled_until_its_settle_is_answered() {
    for reconnects in [false, true] {
        let mut cluster = Cluster::filled(1);
        cluster.write(5, NEW);
        cluster.pass_ms(1_000);
        if reconnects {
            cluster.disconnect(&[0]);
            cluster.start(&[0]); // the first Settle of a session covers nothing
        } else {
            cluster.hold(|_, what| is_settle(what));
        }
        cluster.pass_ms(1_000);
        assert_eq!(settles(&cluster, 0).len(), 2);
        cluster.crash_and_start(&[0]);
        cluster.assert_recovers(5, NEW);
    }
}

#[test]
fn a_mismatch_in_a_settled_block_is_corruption() {
    for (stores, result) in [(1, Err(HostFault::Medium)), (2, Ok(OLD))] {
        let mut cluster = Cluster::filled(stores);
        cluster.crash(&[0]);
        cluster.corrupt(0, 5);
        cluster.start(&[0]);
        (0..4).for_each(|_| assert_eq!(cluster.read(5), result));
        assert_eq!(cluster.guessed(), [0; 0]);
    }
}

#[test]
fn a_crash_of_the_host_reads_two_seconds_of_writes() {
    let mut cluster = Cluster::filled(3);
    write_for_ten_seconds(&mut cluster);
    cluster.crash_host();
    cluster.attach();
    cluster.assert_recovers(19, NEW);
    for store in 0..3 {
        assert_eq!(
            (cluster.compared(store), cluster.copied(store)),
            (vec![18, 19], vec![])
        );
    }
}

#[test]
fn a_crash_of_all_servers_reads_two_seconds_of_writes() {
    let mut cluster = Cluster::filled(3);
    write_for_ten_seconds(&mut cluster);
    cluster.crash_and_start(&[0, 1, 2]);
    cluster.assert_recovers(18, NEW);
    for store in 0..3 {
        assert_eq!(
            (cluster.compared(store), cluster.copied(store)),
            (vec![18, 19], vec![])
        );
    }
}

#[test]
fn a_server_that_crashed_and_was_removed_receives_its_unsettled_and_missed_blocks() {
    let mut cluster = Cluster::filled(2);
    write_for_ten_seconds(&mut cluster);
    cluster.crash(&[1]);
    cluster.pass_ms(1_000);
    cluster.write(1030, NEW);
    cluster.pass_ms(10_000);
    cluster.start(&[1]);
    cluster.assert_recovers(18, NEW);
    assert_eq!(
        (cluster.compared(1), cluster.copied(1)),
        (vec![], vec![18, 19, 1030])
    );
}

#[test]
fn a_server_that_lost_its_cache_also_receives_its_flushed_but_unsettled_blocks() {
    let mut cluster = Cluster::filled(2);
    cluster.write(5, NEW);
    cluster.submit(write(9, false), NEW);
    cluster.crash_and_start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.copied(1), [5, 9]);
}

#[test]
fn a_server_that_lost_its_cache_does_not_receive_its_settled_but_unflushed_blocks() {
    let mut cluster = Cluster::filled(2);
    cluster.submit(write(5, false), NEW);
    cluster.pass_ms(1_000);
    cluster.submit(write(9, false), NEW);
    cluster.pass_ms(1_000);
    cluster.crash_and_start(&[1]);
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.copied(1), [9]);
}

#[test]
fn a_reboot_while_the_volume_moves_copies_only_the_missed_blocks() {
    let mut cluster = Cluster::filled(3);
    for missed in [[5, 1030], [7, 2050]] {
        cluster.stop(2);
        cluster.pass_ms(1_000);
        for block in missed {
            cluster.client.sent.clear();
            cluster.write(block, NEW);
            cluster.pass_ms(5_000);
            assert_eq!(settles(&cluster, 0), [false; 2]);
            cluster.crash_host();
            cluster.attach();
        }
        cluster.start(&[2]);
        cluster.assert_recovers(missed[0], NEW);
        assert_eq!(
            (cluster.compared(2), cluster.copied(2)),
            (vec![], missed.to_vec())
        );
    }
}

/// The write to block 6 reached only the server that crashed, and its checksum does not reveal it.
#[test]
fn a_crash_of_the_host_and_a_server_copies_only_the_blocks_that_differ() {
    let mut cluster = Cluster::filled(3);
    cluster.hold(|to, what| to != 2 && is_write(what));
    cluster.submit(write(6, true), NEW);
    cluster.crash_host();
    cluster.crash(&[2]);
    cluster.corrupt(2, 2050);
    cluster.attach();
    assert_eq!(
        (cluster.metad.isr, cluster.compared(0)),
        (members(&[0, 1]), vec![])
    );
    cluster.write(1030, NEW);
    cluster.start(&[2]);
    cluster.assert_recovers(6, OLD);
    assert_eq!(cluster.copied(2), [6, 1030, 2050]);
}

#[test]
fn a_write_does_not_wait_and_a_read_waits_only_for_its_own_blocks() {
    let mut cluster = Cluster::filled(2);
    cluster.cut_power(&[0, 1]);
    cluster.hold(|_, what| matches!(what, Command::Inspect(range, _) if range.blocks().0 > 1));
    cluster.attach();
    assert!(
        cluster.compared(0).len() <= 256,
        "the background reads 1 MiB at a time"
    );
    cluster.client.sent.clear();
    cluster.write(1030, NEW);
    assert_eq!((cluster.read(1030), cluster.read(1031)), (Ok(NEW), Ok(OLD)));
    assert_eq!(cluster.compared(0), [1031]);
    cluster.assert_recovers(1030, NEW);
    assert!(!cluster.compared(0).contains(&1030));
}

#[test]
fn a_write_that_is_stuck_does_not_delay_the_vote_on_its_neighbours() {
    let mut cluster = Cluster::filled(2);
    (3..6).for_each(|block| cluster.write(block, NEW));
    cluster.hold(|_, what| matches!(what, Command::Write { range: of, .. } if *of == range(4, 1)));
    cluster.submit(write(4, true), NEWER);
    cluster.crash_and_start(&[0, 1]);
    assert_eq!((cluster.read(3), cluster.read(5)), (Ok(NEW), Ok(NEW)));
    cluster.assert_recovers(4, NEWER);
}

#[test]
fn a_store_of_release_0_3_is_compared_by_region_and_gets_no_new_command() {
    let stores = [Release::Upgrading, Release::Old].map(|release| {
        let mut store = FakeStore::new();
        store.release = release;
        store
    });
    let mut cluster = Cluster::with(grant(2, REGIONS), stores.into()).fill();
    cluster.hold(|to, what| to == 1 && is_write(what));
    cluster.submit(write(5, true), NEW);
    cluster.crash_host();
    cluster.attach();
    cluster.assert_recovers(5, NEW);
    assert_eq!(
        cluster.metad.seq.0, 1,
        "a refused command would have removed the store"
    );
    assert_eq!(cluster.compared(1).len() as u64, REGIONS * 1024);
    assert_eq!(cluster.copied(1), Vec::from_iter(0..16));
}
