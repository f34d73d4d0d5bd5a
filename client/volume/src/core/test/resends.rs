//! Tests of retained writes, and of sending them again to stores that have lost their caches (rules L2 to L6).

use super::cluster::{Cluster, NEW, NEWER, OLD};
use super::script::{at, discard, is_write, members, range, write};
use crate::core::{
    BufferPressure, Command, Effect, Event, FailReason, Fault, HostOpKind, Payload, TraceEvent,
};
use crate::limits::{RESEND_FAILURES_MAX, RETAINED_WRITES_MAX};
use shardmap::units::Generation;

const BLOCK: u64 = 5;

fn retaining(stores: u16, bytes_max: u64) -> Cluster {
    let mut cluster = Cluster::filled(stores);
    cluster.crash_host();
    cluster.config.resend_bytes_max = bytes_max;
    cluster.attach();
    cluster.pass_ms(5_000);
    cluster.client.sent.clear();
    cluster
}

/// Returns a volume with one acknowledged write that is not flushed.
fn with_unflushed_write(stores: u16) -> Cluster {
    let mut cluster = retaining(stores, 1 << 20);
    complete(&mut cluster, write(BLOCK, false), NEW);
    cluster
}

#[track_caller]
fn complete(cluster: &mut Cluster, what: HostOpKind, value: u64) {
    let op = cluster.submit(what, value);
    assert_eq!(cluster.result(op), Some(Ok(value)));
}

/// Cuts the power of every store, which loses all unflushed writes, and starts them again.
fn lose_caches(cluster: &mut Cluster) {
    let all = Vec::from_iter(0..cluster.stores.len());
    cluster.stores.iter_mut().for_each(|it| it.drop_cache());
    cluster.crash_and_start(&all);
}

fn is_resend(_: usize, what: &Command) -> bool {
    matches!(
        what,
        Command::Write {
            from: Payload::Retained { .. },
            ..
        }
    )
}

fn is_flush(_: usize, what: &Command) -> bool {
    *what == Command::Flush
}

/// Returns the first block, the length and the generation of each write that store 0 was sent again.
fn resent(cluster: &Cluster) -> Vec<(u64, u32, u32)> {
    let resends = cluster.sent_to(0).filter(|what| is_resend(0, what));
    let describe = |what: &Command| match what {
        Command::Write {
            range, generation, ..
        } => (range.start().0, range.blocks().0, generation.0),
        _ => unreachable!(),
    };
    resends.map(describe).collect()
}

#[test]
fn an_unflushed_write_and_a_discard_survive_the_crash_of_every_store() {
    for stores in 1..=3 {
        let mut cluster = with_unflushed_write(stores);
        complete(&mut cluster, discard(16, 16), 0);
        lose_caches(&mut cluster);
        assert_eq!(cluster.read(20), Ok(0));
        cluster.assert_recovers(BLOCK, NEW);
        assert_eq!(cluster.copied(0), [0; 0], "no store is resilvered");
    }
}

#[test]
fn a_settled_write_counts_as_durable_without_retention() {
    let mut cluster = Cluster::filled(1);
    complete(&mut cluster, write(BLOCK, false), NEW);
    cluster.pass_ms(3_000);
    lose_caches(&mut cluster);
    cluster.assert_recovers(BLOCK, NEW);
}

#[test]
fn a_later_write_supersedes_retained_data_block_by_block() {
    let mut cluster = retaining(1, 1 << 20);
    let (range, fua) = (range(4, 6), false);
    complete(&mut cluster, HostOpKind::Write { range, fua }, NEW);
    complete(&mut cluster, write(5, false), NEWER);
    cluster.write(8, NEWER);
    lose_caches(&mut cluster);
    assert_eq!(
        resent(&cluster),
        [(4, 1, 1), (5, 1, 1), (6, 2, 1), (9, 1, 1)]
    );
    let values: Vec<_> = (4..10).map(|block| cluster.read(block).unwrap()).collect();
    assert_eq!(values, [NEW, NEWER, NEW, NEW, NEWER, NEW]);
}

#[test]
fn a_durable_write_is_not_undone_when_an_unfinished_one_makes_its_block_unflushed() {
    let mut cluster = with_unflushed_write(2);
    cluster.write(BLOCK, NEWER);
    cluster.hold(|to, what| to == 1 && is_write(what));
    cluster.submit(write(BLOCK, false), NEWER + 1);
    lose_caches(&mut cluster);
    assert_eq!(resent(&cluster), []);
}

#[test]
fn no_request_reaches_a_store_before_its_resend_has_ended() {
    let mut cluster = with_unflushed_write(1);
    cluster.hold(is_resend);
    lose_caches(&mut cluster);
    let read = cluster.begin_read(BLOCK);
    let flush = cluster.submit(HostOpKind::Flush, 0);
    let overwrite = cluster.submit(write(BLOCK + 1, false), NEWER);
    cluster.pass_ms(3_000);
    assert!(is_resend(0, cluster.sent_to(0).last().unwrap()));
    assert_eq!(
        [read, flush, overwrite].map(|op| cluster.result(op)),
        [None; 3]
    );
    cluster.release();
    assert_eq!(cluster.result(read), Some(Ok(NEW)));
    cluster.assert_recovers(BLOCK + 1, NEWER);
}

#[test]
fn a_second_crash_during_or_after_the_resend_loses_nothing() {
    let holds: [fn(usize, &Command) -> bool; 2] = [is_resend, is_flush];
    for is_held in holds {
        let mut cluster = with_unflushed_write(2);
        cluster.hold(is_held);
        lose_caches(&mut cluster);
        lose_caches(&mut cluster);
        assert_eq!(resent(&cluster).len(), 2);
        cluster.assert_recovers(BLOCK, NEW);
    }
}

#[test]
fn a_takeover_trusts_a_restarted_store_only_after_its_resend() {
    let mut cluster = with_unflushed_write(1);
    let before = cluster.client.takeover_state.clone();
    cluster.hold(is_resend);
    lose_caches(&mut cluster);
    assert_eq!(cluster.client.takeover_state, before);
    cluster.release();
    assert_ne!(cluster.client.takeover_state, before);
}

#[test]
fn a_pending_snapshot_and_the_head_each_get_their_own_write() {
    for fua in [false, true] {
        let mut cluster = with_unflushed_write(1);
        cluster.hold(is_flush);
        let snapshot = cluster.snapshot();
        complete(&mut cluster, write(BLOCK, fua), NEWER);
        lose_caches(&mut cluster);
        let expected = [(BLOCK, 1, 1), (BLOCK, 1, 2)];
        assert_eq!(resent(&cluster), expected[..2 - usize::from(fua)]);
        cluster.assert_recovers(BLOCK, NEWER);
        cluster.assert_proven(BLOCK, snapshot, NEW);
    }
}

#[test]
fn a_member_that_is_removed_during_its_resend_is_resilvered() {
    let mut cluster = with_unflushed_write(2);
    cluster.hold(|to, what| to == 0 && is_resend(to, what));
    lose_caches(&mut cluster);
    cluster.pass_ms(500);
    assert_eq!(cluster.metad.isr, members(&[1]));
    cluster.assert_recovers(BLOCK, NEW);
}

/// Fails the resend that is held back, and waits for the next one.
fn fail_resend(cluster: &mut Cluster, fault: Fault) -> Vec<Effect> {
    let (command, ..) = cluster.held.pop().expect("a resend is held back");
    let effects = cluster.client.fault(command, fault);
    if effects.is_empty() {
        cluster.pass_ms(11_000);
    }
    effects
}

#[test]
fn the_last_replica_waits_for_space_without_a_limit() {
    let mut cluster = with_unflushed_write(1);
    cluster.hold(is_resend);
    lose_caches(&mut cluster);
    for _ in 0..2 * RESEND_FAILURES_MAX {
        assert_eq!(fail_resend(&mut cluster, Fault::NoSpace), []);
    }
    cluster.assert_recovers(BLOCK, NEW);
}

#[test]
fn the_device_fails_if_the_last_replica_keeps_failing_the_resend() {
    let mut cluster = with_unflushed_write(1);
    cluster.hold(is_resend);
    lose_caches(&mut cluster);
    for _ in 1..RESEND_FAILURES_MAX {
        assert_eq!(fail_resend(&mut cluster, Fault::Medium), []);
    }
    let effects = fail_resend(&mut cluster, Fault::Medium);
    assert_eq!(effects[0], Effect::Failed(FailReason::DataLost));
}

#[test]
fn a_fenced_client_resends_nothing() {
    let mut cluster = with_unflushed_write(1);
    cluster.crash(&[0]);
    cluster.hold(|_, what| matches!(what, Command::OpenSlice { .. }));
    cluster.start(&[0]);
    let effects = cluster.client.fault(cluster.held[0].0, Fault::Fenced);
    let released = Effect::ReleaseRetained { before: 1 };
    assert_eq!(effects, [Effect::Failed(FailReason::Fenced), released]);
}

#[test]
fn a_blank_disk_is_suspect_and_gets_no_resend() {
    let mut cluster = with_unflushed_write(2);
    cluster.stores[0].swap_disk();
    cluster.disconnect(&[0]);
    cluster.start(&[0]);
    assert_eq!(resent(&cluster), []);
    let store = cluster.metad.map.stores[at(0).index()];
    let is_suspect =
        |it: &TraceEvent| matches!(it, TraceEvent::Suspect { store: of, .. } if *of == store);
    assert!(cluster.client.traced.iter().any(is_suspect));
    cluster.assert_recovers(BLOCK, NEW);
    cluster.assert_proven(BLOCK + 1, Generation(1), OLD);
}

#[test]
fn an_idle_volume_releases_its_writes_and_sleeps() {
    let mut cluster = with_unflushed_write(2);
    assert_eq!(cluster.client.machine.retained_bytes(), 4096);
    cluster.pass_ms(1_000);
    assert_eq!(cluster.client.machine.retained_bytes(), 0);
    cluster.assert_recovers(BLOCK, NEW);
    assert_eq!(cluster.sent_to(0).filter(|it| is_flush(0, it)).count(), 1);
}

#[test]
fn a_host_that_flushes_causes_no_background_flush() {
    let mut cluster = retaining(1, 1 << 20);
    for _ in 0..10 {
        complete(&mut cluster, write(BLOCK, false), NEW);
        complete(&mut cluster, write(BLOCK, false), NEW);
        cluster.pass_ms(290);
        complete(&mut cluster, HostOpKind::Flush, 0);
    }
    assert_eq!(cluster.sent_to(0).filter(|it| is_flush(0, it)).count(), 10);
}

#[test]
fn a_flush_starts_at_half_the_limit_and_writes_wait_at_the_limit() {
    let mut cluster = retaining(1, 4 * 4096);
    cluster.hold(is_flush);
    for block in 0..4 {
        assert_eq!(cluster.held.len(), usize::from(block >= 2));
        complete(&mut cluster, write(block, false), NEW);
    }
    let waiting = cluster.submit(write(BLOCK, false), NEW);
    assert_eq!(cluster.result(waiting), None);
    cluster.write(BLOCK + 1, NEW);
    cluster.release();
    assert_eq!(cluster.result(waiting), Some(Ok(NEW)));
    assert_eq!(cluster.client.machine.retained_bytes(), 0);
}

#[test]
fn without_buffers_a_write_waits_only_for_its_own_flush() {
    let mut cluster = retaining(1, 1 << 20);
    cluster
        .client
        .machine
        .set_buffer_pressure(BufferPressure::Full);
    complete(&mut cluster, write(BLOCK, false), NEW);
    assert_eq!(cluster.stores[0].survivors(BLOCK, Generation(1)), [NEW]);
}

#[test]
fn the_number_of_retained_discards_is_limited() {
    let mut cluster = retaining(1, 1 << 20);
    cluster.hold(is_flush);
    for _ in 0..RETAINED_WRITES_MAX {
        complete(&mut cluster, discard(BLOCK, 1), 0);
    }
    let waiting = cluster.submit(discard(BLOCK, 1), 0);
    assert_eq!(cluster.result(waiting), None);
    cluster.step(Event::Detach);
    cluster.release();
    assert_eq!(cluster.result(waiting), Some(Ok(0)));
}
