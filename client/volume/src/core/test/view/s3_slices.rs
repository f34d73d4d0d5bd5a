//! Tests of a view of a volume that has a full replica in slot 0 and an S3 slice in slot 1.

use super::super::script::{MS, at, complete_snapshots, grant_with_s3, members};
use super::{ATTACH_WAIT_MS, SNAPSHOT, Script, ends, sent};
use crate::core::{Answer, Event, Fault, SliceStatus, View};
use crate::limits::{VIEW_FULL_REPLICA_WAIT_MS, VIEW_TIMEOUT_MS};
use shardmap::generations::SnapshotState::Complete;
use shardmap::units::Generation;

fn started() -> Script {
    let mut script = Script {
        view: View::new(grant_with_s3(1, &[]).map, SNAPSHOT, ATTACH_WAIT_MS),
        now: 0,
        timer_due: None,
        source_changes: Vec::new(),
    };
    script.step(Event::Start);
    script
}

/// Returns a view that has stopped waiting for its full replica.
fn only_s3() -> Script {
    let mut script = started();
    script.connect(1, Complete);
    script.fire_timer();
    script
}

#[test]
fn a_view_reads_the_full_replica_even_if_the_s3_slice_answers_first() {
    let mut script = started();
    script.connect(1, Complete);
    assert_eq!(script.read(0, 0, 1), []);
    let mut reads = script.connect(0, Complete);
    reads.extend((1..40).flat_map(|op| script.read(op, op, 1)));
    assert_eq!(reads.len(), 40);
    assert!(reads.iter().all(|read| sent(read).1 == at(0)));

    let retried = script.done(&reads[0], Err(Fault::Medium));
    assert_eq!(sent(&retried[0]).1, at(1));
}

#[test]
fn a_view_reads_the_s3_slice_if_the_full_replica_stays_offline() {
    let mut script = only_s3();
    script.connect(0, Complete);
    script.step(Event::PathLost(members(&[0])));
    let lost_at = script.now;
    assert_eq!(script.read(1, 0, 1), []);
    let read = script.fire_timer();
    assert_eq!(script.now - lost_at, VIEW_FULL_REPLICA_WAIT_MS * MS);
    assert_eq!(sent(&read[0]).1, at(1));
}

#[test]
fn a_view_sends_16_reads_to_an_s3_slice_and_waits_for_the_bucket() {
    let mut script = only_s3();
    let reads: Vec<_> = (0..17).flat_map(|op| script.read(op, op, 1)).collect();
    assert_eq!(reads.len(), 16);
    script.now += 2 * VIEW_TIMEOUT_MS * MS;
    let again = script.done(&reads[0], Err(Fault::NotRestoredYet));
    assert_eq!(again.len(), 1);
    let next = script.done(&again[0], Ok(Answer::Done));
    assert_eq!(next[..1], ends(0, Ok(())));
    assert_eq!(script.done(&next[1], Ok(Answer::Done)), ends(16, Ok(())));
}

#[test]
fn a_view_trusts_only_the_offloaded_snapshots_of_an_incomplete_slice() {
    for (offloaded, serves) in [(1, false), (2, true)] {
        let mut script = started();
        let asked = script.step(Event::PathUp(at(1)));
        let status = SliceStatus {
            incomplete: true,
            offloaded: Generation(offloaded),
            ..SliceStatus::default()
        };
        for asked in script.done(&asked[0], Ok(Answer::Status(status))) {
            script.done(&asked, Ok(Answer::Generations(complete_snapshots(&[1, 2]))));
        }
        assert_eq!(script.view.is_serving(), serves);
    }
}
