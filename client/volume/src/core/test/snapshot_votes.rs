//! Tests of votes while a snapshot is pending, and with an S3 slice, whose snapshots are in the bucket.

use super::cluster::{Cluster, NEW, NEWER, OLD};
use super::script::{discard, grant_with_s3, is_inspect, is_read, is_write, members, range, write};
use super::store::{Backups, FakeStore, Release};
use crate::core::{Command, Event, Fault, HostOpKind, TraceEvent};
use crate::limits::{GUESS_WAIT_MS, RESTORE_TIMEOUT_MS};
use shardmap::units::Generation;
use slice::recovery::BlockState;

/// Each makes the next snapshot stop in one of its stages.
const STAGES: [fn(&mut Cluster); 6] = [
    |cluster| cluster.hold(|to, what| to == 0 && matches!(what, Command::BeginGeneration(_))),
    |cluster| cluster.metad.generations.hold = true,
    |cluster| {
        cluster
            .hold(|_, what| matches!(what, Command::Write { range, .. } if range.start().0 == 9));
        cluster.submit(write(9, true), NEW);
    },
    |cluster| {
        cluster.hold(|to, what| to == 2 && *what == Command::Flush);
        cluster.submit(write(9, false), NEW);
    },
    |cluster| cluster.hold(|_, what| matches!(what, Command::CompleteGeneration(_))),
    |cluster| cluster.hold(|to, what| to == 0 && matches!(what, Command::CompleteGeneration(_))),
];

#[test]
fn a_crash_in_any_stage_of_a_snapshot_leaves_both_generations_proven() {
    for (number, stage) in STAGES.iter().enumerate() {
        for crashed in [&[0][..], &[1], &[0, 1], &[0, 1, 2]] {
            for with_host in [false, true] {
                println!("stage {number}, stores {crashed:?}, host {with_host}");
                let mut cluster = Cluster::filled(3);
                (4..6).for_each(|block| cluster.write(block, NEW));
                stage(&mut cluster);
                let snapshot = cluster.snapshot();
                assert_eq!(cluster.metad.generations.pending(), Some(snapshot));
                if with_host {
                    cluster.crash_host();
                }
                cluster.crash_and_start(crashed);
                if with_host {
                    cluster.attach();
                }
                cluster.submit(write(5, true), NEWER);
                cluster.assert_recovers(5, NEWER);
                cluster.assert_proven(4, snapshot, NEW);
                let has_begun = number > 0 || with_host;
                cluster.assert_proven(5, snapshot, if has_begun { NEW } else { NEWER });
                assert_eq!(cluster.guessed(), [0; 0]);
            }
        }
    }
}

/// Returns a volume whose pending snapshot has block 500 only on store 0. No vote has begun.
fn torn_snapshot() -> (Cluster, Generation) {
    let mut cluster = Cluster::filled(2);
    cluster.hold(|to, what| to == 1 && is_write(what));
    cluster.submit(write(500, true), NEW);
    let snapshot = cluster.snapshot();
    cluster.crash_host();
    cluster.hold(|_, what| *what == Command::Flush);
    cluster.attach();
    (cluster, snapshot)
}

#[test]
fn a_write_to_the_head_does_not_replace_the_vote_in_a_pending_snapshot() {
    let (mut cluster, snapshot) = torn_snapshot();
    cluster.write(500, NEWER);
    cluster.assert_recovers(500, NEWER);
    cluster.assert_proven(500, snapshot, NEW);
}

#[test]
fn a_copy_into_a_pending_snapshot_does_not_undo_a_discard() {
    let (mut cluster, snapshot) = torn_snapshot();
    let discarded = cluster.submit(discard(500, 1), 0);
    assert_eq!(cluster.result(discarded), None);
    cluster.assert_recovers(500, 0);
    cluster.assert_proven(500, snapshot, NEW);
}

#[test]
fn a_snapshot_that_begins_during_a_vote_waits_for_it() {
    let mut cluster = Cluster::filled(2);
    cluster.write(5, NEW);
    cluster.corrupt(0, 5);
    cluster.hold(|_, what| is_inspect(what));
    cluster.crash_and_start(&[0]);
    let snapshot = cluster.snapshot();
    assert_eq!(cluster.metad.generations.pending(), Some(snapshot));
    cluster.assert_recovers(5, NEW);
    cluster.assert_proven(5, snapshot, NEW);
}

/// Store 1 is resilvered without the snapshot, and a discard that only it receives leaves no record there.
#[test]
fn unwritten_blocks_may_differ_while_a_store_still_has_a_deleted_snapshot() {
    for is_dropped_meanwhile in [false, true] {
        let mut cluster = Cluster::filled(2);
        cluster.stop(1);
        cluster.pass_ms(15_000);
        cluster.write(500, NEW);
        cluster.snapshot();
        cluster.metad.generations.snapshots.clear();
        cluster.step(Event::Generations(cluster.metad.generations.clone()));
        cluster.hold(|to, what| to == 0 && matches!(what, Command::Zero { .. }));
        cluster.submit(discard(500, 1), 0);
        cluster.start(&[1]);
        assert_eq!(cluster.metad.isr, members(&[0, 1]));
        cluster.crash_host();
        cluster.hold(|_, what| matches!(what, Command::Inspect(_, Generation(1))));
        cluster.attach();
        if is_dropped_meanwhile {
            cluster.stores[0].drop_deleted(&cluster.metad.generations);
        }
        let seq = cluster.metad.seq;
        cluster.assert_recovers(500, NEW);
        assert_eq!(cluster.metad.seq, seq);
    }
}

#[test]
fn a_doubtful_block_is_confirmed_in_a_deleted_snapshot_that_the_stores_still_have() {
    let mut cluster = Cluster::filled(2);
    cluster.write(5, NEW);
    cluster.hold(|_, what| matches!(what, Command::CompleteGeneration(_)));
    let deleted = cluster.snapshot();
    cluster.cut_power(&[0, 1]);
    for store in &cluster.stores {
        assert_eq!(store.state_in(5, deleted), BlockState::Doubtful);
    }
    cluster.metad.generations.snapshots.clear();
    cluster.attach();
    cluster.assert_recovers(5, NEW);
    assert_eq!(cluster.guessed(), [0; 0]);
}

/// Returns a volume whose last store is an S3 slice. Blocks 4 and 5 are in the bucket, which is offline.
fn with_s3(full: u16) -> Cluster {
    let mut granted = grant_with_s3(full, &[]);
    let s3 = usize::from(full);
    granted.isr = members(&Vec::from_iter(0..s3));
    let stores = (0..full)
        .map(|_| FakeStore::new())
        .chain([FakeStore::s3_slice()]);
    let mut cluster = Cluster::with(granted, stores.collect());
    (4..6).for_each(|block| cluster.write(block, OLD));
    let backups = Backups::from([(cluster.snapshot(), [(4, OLD), (5, OLD)].into())]);
    cluster.crash_host(); // this client would copy the blocks again
    cluster.stores[s3].offload(&backups);
    cluster.attach();
    cluster.pass_ms(15_000);
    assert_eq!(cluster.metad.isr, members(&Vec::from_iter(0..=s3)));
    cluster.stores[s3].s3.as_mut().unwrap().bucket_offline = true;
    cluster
}

#[test]
fn a_vote_with_an_s3_slice_needs_no_bucket_and_copies_only_differences() {
    let lost_writes: [fn(usize, &Command) -> bool; 2] = [|to, _| to == 0, |to, _| to == 1];
    for (lacking, is_lost) in lost_writes.into_iter().enumerate() {
        let mut cluster = with_s3(1);
        cluster.write(9, NEW);
        cluster.hold(is_lost);
        cluster.submit(write(5, true), NEW);
        cluster.cut_power(&[0, 1]);
        cluster.attach();
        cluster.assert_recovers(5, NEW);
        assert_eq!(
            (cluster.copied(lacking), cluster.copied(1 - lacking)),
            (vec![5], vec![])
        );
    }
}

#[test]
fn a_vote_needs_no_bucket_after_the_offloaded_snapshot_was_deleted() {
    let mut cluster = with_s3(1);
    cluster.write(9, NEW);
    cluster.metad.generations.snapshots.clear();
    cluster.step(Event::Generations(cluster.metad.generations.clone()));
    cluster
        .stores
        .iter_mut()
        .for_each(|store| store.drop_deleted(&cluster.metad.generations));
    cluster.cut_power(&[0, 1]);
    cluster.attach();
    cluster.assert_recovers(9, NEW);
    assert_eq!(cluster.read(5), Ok(OLD));
    assert!(!cluster.sent_to(1).any(is_read));
}

#[test]
fn an_s3_slice_votes_in_a_pending_snapshot_and_then_in_the_head() {
    let mut cluster = with_s3(2);
    cluster.hold(|to, what| to > 0 && is_write(what));
    cluster.submit(write(4, true), NEW);
    let snapshot = cluster.snapshot();
    cluster.submit(write(5, true), NEWER);
    cluster.crash_host();
    cluster.attach();
    cluster.assert_recovers(5, NEWER);
    cluster.assert_proven(4, snapshot, NEW);
    assert_eq!([1, 2].map(|store| cluster.copied(store)), [[4, 5]; 2]);
}

#[test]
fn an_s3_slice_saves_the_only_full_replica_from_a_guess() {
    let mut cluster = with_s3(1);
    cluster.write(5, NEW);
    cluster.write(5, NEWER);
    cluster.submit(HostOpKind::Flush, 0);
    cluster.crash_and_start(&[0, 1]);
    cluster.assert_recovers(5, NEWER);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn a_corrupt_full_replica_waits_for_the_bucket_without_a_deadline() {
    let mut cluster = with_s3(1);
    cluster.hold(|to, _| to == 1);
    cluster.submit(write(5, true), NEW);
    cluster.cut_power(&[0, 1]);
    cluster.corrupt(0, 5);
    cluster.hold(|_, what| is_read(what));
    cluster.attach();
    let read = cluster.begin_read(5);
    cluster.pass_ms(2 * RESTORE_TIMEOUT_MS);
    cluster.stores[1].s3.as_mut().unwrap().bucket_offline = false;
    cluster.fail_held(Fault::NotRestoredYet);
    assert_eq!(
        (cluster.result(read), cluster.copied(0)),
        (Some(Ok(OLD)), vec![5])
    );
}

/// Store 0 is resilvered without the second snapshot, and a discard that only it receives leaves no record there.
#[test]
fn a_discard_in_flight_reaches_an_s3_slice_that_has_offloaded_a_deleted_snapshot() {
    for release in [Release::Current, Release::Old] {
        let mut cluster = with_s3(1);
        cluster.stop(0);
        cluster.pass_ms(15_000);
        cluster.write(7, NEW);
        let deleted = cluster.snapshot();
        cluster.stores[1].offload(&Backups::from([
            (Generation(1), [(4, OLD), (5, OLD)].into()),
            (deleted, [(7, NEW)].into()),
        ]));
        cluster.metad.generations.snapshots.remove(&deleted);
        cluster.step(Event::Generations(cluster.metad.generations.clone()));
        cluster.hold(|to, what| to == 1 && matches!(what, Command::Zero { .. }));
        cluster.submit(discard(7, 1), 0);
        cluster.start(&[0]);
        assert_eq!(cluster.metad.isr, members(&[0, 1]));
        cluster.stores[0].release = release;
        cluster.cut_power(&[0, 1]);
        cluster.stores[1].s3.as_mut().unwrap().bucket_offline = true;
        cluster.attach();
        assert_eq!((cluster.read(7), cluster.read(5)), (Ok(0), Ok(OLD)));
        assert_eq!([7, 5].map(|block| cluster.stores[1].value(block)), [0, OLD]);
        assert_eq!(cluster.copied(1), [0; 0], "zeroes take no space");
        assert_eq!(cluster.metad.isr, members(&[0, 1]));
    }
}

#[test]
fn with_a_member_of_release_0_3_an_s3_slice_receives_only_written_blocks() {
    let lost_writes: [fn(usize, &Command) -> bool; 2] = [|to, _| to == 0, |to, _| to == 1];
    for (is_lost, value) in lost_writes.into_iter().zip([OLD, NEW]) {
        for old in 0..2 {
            let mut cluster = with_s3(1);
            cluster.hold(is_lost);
            cluster.submit(write(5, true), NEW);
            cluster.crash_host();
            cluster.stores[old].release = Release::Old;
            cluster.attach();
            cluster.assert_recovers(5, value);
            assert_eq!((cluster.copied(0), cluster.copied(1)), (vec![], vec![5]));
        }
    }
}

#[test]
fn with_a_member_of_release_0_3_a_corrupt_block_is_repaired_from_the_bucket() {
    let mut cluster = with_s3(1);
    cluster.write(9, NEW);
    cluster.hold(|to, _| to == 1);
    cluster.submit(write(5, true), NEW);
    cluster.crash_host();
    cluster.corrupt(0, 5);
    cluster.stores[1].release = Release::Old;
    cluster.stores[1].s3.as_mut().unwrap().bucket_offline = false;
    let seq = cluster.metad.seq;
    cluster.attach();
    cluster.assert_recovers(9, NEW);
    assert_eq!(
        cluster.stores[0].read(range(5, 1), Generation(0)),
        Ok(vec![OLD])
    );
    assert_eq!((cluster.copied(0), cluster.metad.seq), (vec![5], seq));
}

#[test]
fn a_vote_skips_a_corrupt_block_that_no_member_has_written() {
    for release in [Release::Current, Release::Old] {
        for (full, is_deleted) in [(1, true), (2, true), (1, false), (2, false)] {
            let mut cluster = with_s3(full);
            let s3 = usize::from(full);
            if is_deleted {
                let deleted = cluster.snapshot();
                cluster.stores[s3].offload(&Backups::from([
                    (Generation(1), [(4, OLD), (5, OLD)].into()),
                    (deleted, [].into()),
                ]));
                cluster.stores[s3].s3.as_mut().unwrap().bucket_offline = true;
                cluster.metad.generations.snapshots.remove(&deleted);
            }
            cluster.write(9, NEW);
            cluster.cut_power(&Vec::from_iter(0..=s3));
            (0..s3).for_each(|store| cluster.corrupt(store, 5));
            cluster.stores[s3].release = release;
            let seq = cluster.metad.seq;
            cluster.attach();
            cluster.pass_ms(2 * GUESS_WAIT_MS);
            assert!(cluster.client.traced.contains(&TraceEvent::Reconciled));
            assert!(!cluster.sent_to(s3).any(is_read));
            assert_eq!(cluster.stores[s3].value(5), OLD);
            assert_eq!((cluster.read(4), cluster.metad.seq), (Ok(OLD), seq));
        }
    }
}
