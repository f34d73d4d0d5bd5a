//! Tests how a server schedules its work on detached volumes (resilvers, snapshots and rollbacks): when it attaches
//! each volume, when it releases it, and how it retries after a failure.

use super::progress::{FAILED_ATTEMPTS_MAX, SMALL_BLOCKS_MAX};
use super::*;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Generation, Incarnation, MembershipSeq, ReplicaId};
use volume::{StoreState, StoreStatus, VolumeCounters};

fn id(n: u8) -> VolumeId {
    VolumeId([n; 16])
}

fn ms(n: u64) -> Moment {
    Moment(0).plus_ms(n)
}

fn desired(volumes: &[(u8, u64)]) -> Vec<DesiredOfflineResilver> {
    let one = |&(n, due_index): &(u8, u64)| DesiredOfflineResilver {
        volume: id(n),
        name: format!("v{n}"),
        due_index,
        generations: VolumeGenerations::default(),
        unverified: false,
        rollback: None,
        epoch: None,
        ticket: Vec::new(),
        fewest_in_sync: 1,
    };
    volumes.iter().map(one).collect()
}

/// Returns the status of a volume with two stores. The first is in sync, and the second is in the given state.
fn status(state: StoreState, moves: u64) -> VolumeStatus {
    let store = |state| StoreStatus {
        state,
        incarnation: Some(Incarnation(1)),
        dirty_blocks: 0,
        outstanding: 0,
        slow: false,
        removal_requested: false,
        full: false,
    };
    let first = (ReplicaId(1), store(StoreState::InSync));
    let second = (ReplicaId(2), store(state));
    VolumeStatus {
        epoch: Epoch(5),
        seq: MembershipSeq(1),
        isr: [ReplicaId(1)].into(),
        serving: true,
        regions_to_reconcile: 0,
        resilver_steps: moves,
        failed_attempts: 0,
        leaving_stores: 0,
        generations: VolumeGenerations::default(),
        stores: [first, second].into(),
        counters: VolumeCounters::default(),
        waiting_writes: 0,
    }
}

/// Returns a scheduler whose slots for small volumes are taken, so that it resilvers one volume at a time.
fn scheduler() -> ResilverScheduler {
    let mut it = ResilverScheduler::default();
    let others = Vec::from_iter((200..).take(1 + SMALL_AT_A_TIME).map(|n| (n, 1)));
    it.on_desired(ms(0), desired(&others));
    it.work.retain(|_, work| work.job == Job::Small);
    it.assigned.clear();
    it
}

/// Returns a scheduler that attached volume 1 at 0 ms, while volume 2 waits.
fn working() -> ResilverScheduler {
    let mut it = scheduler();
    let step = it.on_desired(ms(0), desired(&[(1, 7), (2, 7)]));
    assert_eq!(step, [Step::Request(id(1))]);
    assert_eq!(it.on_desired(ms(0), desired(&[(1, 7), (2, 7)])), []);
    let step = it.on_granted(ms(0), id(1), (Epoch(5), None));
    assert_eq!(step, [Step::Attach(id(1))]);
    it
}

#[test]
fn a_fully_replicated_volume_is_released_and_the_next_one_is_requested() {
    let mut it = working();
    let copying = status(StoreState::Resilvering, 9);
    assert_eq!(it.on_status(ms(10), id(1), Some(&copying)), []);
    let in_sync = status(StoreState::InSync, 0);
    let step = it.on_status(ms(20), id(1), Some(&in_sync));
    assert_eq!(step, [Step::Detach(id(1))]);
    let step = it.on_ended(ms(30), id(1), &AttachmentEnd::Detached);
    assert_eq!(step, [Step::ReportDetached(id(1), Epoch(5))]);
    assert_eq!(it.on_detach_recorded(ms(40), id(1)), [Step::Request(id(2))]);
}

#[test]
fn the_reactor_learns_of_a_snapshot_deleted_while_the_grant_was_in_flight() {
    let with = |snapshots: &[u32]| {
        let snapshots = snapshots.iter().map(|s| (*s, SnapshotState::Complete));
        let mut all = desired(&[(1, 7)]);
        all[0].generations = VolumeGenerations::of(4, snapshots);
        all
    };
    let mut it = scheduler();
    it.on_desired(ms(0), with(&[2, 3]));
    it.on_desired(ms(1), with(&[3]));
    assert_eq!(it.generations().next(), None);
    it.on_granted(ms(2), id(1), (Epoch(5), None));
    let known = &with(&[3])[0].generations;
    assert_eq!(it.generations().next(), Some((id(1), known)));
}

/// metad was restored after it sent the list, and may know fewer snapshots.
#[test]
fn snapshots_of_a_lost_history_are_not_made() {
    let lineage = |n| Epoch::new(n, 1).expect("small");
    for (due_index, is_known) in [(7, false), (1 << 48, true)] {
        let mut it = scheduler();
        it.on_desired(ms(0), desired(&[(1, due_index)]));
        it.on_granted(ms(1), id(1), (lineage(2), None));
        assert_eq!(it.generations().next().is_some(), is_known);
    }
}

#[test]
fn a_volume_without_progress_is_released_and_retried_after_a_delay() {
    let mut it = working();
    let stalled = status(StoreState::Out, 0);
    assert_eq!(it.on_status(ms(5_000), id(1), Some(&stalled)), []);
    let at = 5_000 + STALL_TIMEOUT_MS;
    assert_eq!(it.on_status(ms(at - 1), id(1), Some(&stalled)), []);
    let step = it.on_status(ms(at), id(1), Some(&stalled));
    assert_eq!(step, [Step::Detach(id(1))]);
    it.on_ended(ms(at), id(1), &AttachmentEnd::Detached);
    assert_eq!(it.on_detach_recorded(ms(at), id(1)), [Step::Request(id(2))]);
    let refused = it.on_refused(ms(at), id(2), "no store reports");
    assert_eq!(refused, [], "both pause");
    assert_eq!(it.next_deadline(), Some(ms(at + BACKOFF_MS.0)));
    let step = it.on_time(ms(at + BACKOFF_MS.0));
    assert_eq!(step, [Step::Request(id(1))]);
    let notes: Vec<_> = it.notes().collect();
    assert_eq!(
        notes,
        [(id(1), "a store is offline"), (id(2), "no store reports")]
    );
}

/// The exception is a volume whose snapshot metad has not recorded yet, because the snapshot would have to be redone.
#[test]
fn a_volume_whose_store_cannot_be_opened_is_released_early() {
    let mut alone = status(StoreState::Out, 0);
    alone
        .stores
        .get_mut(&ReplicaId(2))
        .expect("two")
        .incarnation = None;
    let pending = vec![with_snapshot((1, 7), SnapshotState::Pending)];
    for (wanted, timeout_ms) in [
        (desired(&[(1, 7)]), OFFLINE_TIMEOUT_MS),
        (pending, STALL_TIMEOUT_MS),
    ] {
        let mut it = scheduler();
        it.on_desired(ms(0), wanted);
        it.on_granted(ms(0), id(1), (Epoch(5), None));
        assert_eq!(it.on_status(ms(5_000), id(1), Some(&alone)), []);
        let at = 5_000 + timeout_ms;
        assert_eq!(it.on_status(ms(at - 1), id(1), Some(&alone)), []);
        let step = it.on_status(ms(at), id(1), Some(&alone));
        assert_eq!(step, [Step::Detach(id(1))]);
    }
}

#[test]
fn a_volume_that_makes_progress_never_times_out() {
    let mut it = working();
    for moves in 1..=100 {
        let now = ms(moves * (STALL_TIMEOUT_MS - 1));
        let copying = status(StoreState::Resilvering, moves);
        assert_eq!(it.on_status(now, id(1), Some(&copying)), []);
    }
}

#[test]
fn the_backoff_doubles_and_a_change_resets_it() {
    let mut it = scheduler();
    it.on_desired(ms(0), desired(&[(1, 7)]));
    let mut now = 0;
    for pause in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        assert_eq!(it.on_refused(ms(now), id(1), "no"), []);
        now += pause;
        assert_eq!(it.on_time(ms(now - 1)), []);
        assert_eq!(it.on_time(ms(now)), [Step::Request(id(1))]);
    }
    it.on_refused(ms(now), id(1), "no");
    assert_eq!(
        it.on_desired(ms(now), desired(&[(1, 7)])),
        [],
        "nothing has changed"
    );
    let step = it.on_desired(ms(now), desired(&[(1, 8)]));
    assert_eq!(step, [Step::Request(id(1))]);
}

#[test]
fn an_unassigned_volume_is_released_in_any_stage() {
    let mut it = working();
    let step = it.on_desired(ms(1), desired(&[(2, 7)]));
    assert_eq!(step, [Step::Detach(id(1))]);
    assert_eq!(it.on_desired(ms(1), desired(&[(2, 7)])), [], "once");
    let step = it.on_ended(ms(2), id(1), &AttachmentEnd::Detached);
    assert_eq!(step, [Step::ReportDetached(id(1), Epoch(5))]);
    assert_eq!(it.on_detach_recorded(ms(2), id(1)), [Step::Request(id(2))]);
    assert_eq!(it.on_desired(ms(3), Vec::new()), [], "metad was asked");
    let step = it.on_granted(ms(4), id(2), (Epoch(6), None));
    assert_eq!(step, [Step::ReportDetached(id(2), Epoch(6))]);
}

#[test]
fn a_fenced_volume_is_dropped_without_a_report_to_metad() {
    let mut it = working();
    let step = it.on_ended(ms(1), id(1), &AttachmentEnd::Fenced);
    assert_eq!(step, [Step::Request(id(2))]);
}

#[test]
fn a_lost_end_event_is_detected_by_polling() {
    let mut it = working();
    assert_eq!(it.next_deadline(), Some(ms(POLL_MS)));
    assert_eq!(it.on_time(ms(POLL_MS)), [Step::Poll(id(1))]);
    assert_eq!(it.on_time(ms(POLL_MS)), []);
    assert_eq!(it.on_status(ms(POLL_MS), id(1), None), []);
    assert_eq!(it.on_time(ms(2 * POLL_MS)), [Step::Poll(id(1))]);
    let step = it.on_status(ms(2 * POLL_MS), id(1), None);
    assert_eq!(step, [Step::ReportDetached(id(1), Epoch(5))]);
}

/// The status is polled after every change, and the last changes coincide with the end of the attachment.
#[test]
fn a_poll_that_overtakes_the_end_event_does_not_hide_the_outcome() {
    let mut it = working();
    let in_sync = status(StoreState::InSync, 0);
    it.on_status(ms(20), id(1), Some(&in_sync));
    assert_eq!(it.on_status(ms(21), id(1), None), []);
    let step = it.on_ended(ms(22), id(1), &AttachmentEnd::Detached);
    assert_eq!(step, [Step::ReportDetached(id(1), Epoch(5))]);
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn a_moving_volume_stays_attached_until_its_old_stores_have_left() {
    let mut it = working();
    let mut moving = status(StoreState::InSync, 0);
    moving.leaving_stores = 1;
    assert_eq!(it.on_status(ms(20), id(1), Some(&moving)), []);
    moving.leaving_stores = 0;
    let step = it.on_status(ms(21), id(1), Some(&moving));
    assert_eq!(step, [Step::Detach(id(1))]);
}

/// Too few other replicas are in sync.
#[test]
fn the_wait_for_a_store_that_cannot_leave_is_short() {
    let mut it = working();
    let mut moving = status(StoreState::InSync, 0);
    moving.leaving_stores = 1;
    assert_eq!(it.on_status(ms(20), id(1), Some(&moving)), []);
    assert_eq!(
        it.on_status(ms(19 + LEAVE_TIMEOUT_MS), id(1), Some(&moving)),
        []
    );
    let step = it.on_status(ms(20 + LEAVE_TIMEOUT_MS), id(1), Some(&moving));
    assert_eq!(step, [Step::Detach(id(1))]);
    it.on_ended(ms(6_000), id(1), &AttachmentEnd::Detached);
    let note = it.notes().find(|(volume, _)| *volume == id(1));
    assert_eq!(note, Some((id(1), NOTE_CANNOT_LEAVE)));
}

#[test]
fn a_volume_stays_until_metad_has_recorded_its_snapshot() {
    let mut it = working();
    let in_sync = status(StoreState::InSync, 0);
    let with = |state| {
        let mut wanted = desired(&[(1, 8)]);
        wanted[0].generations = VolumeGenerations::of(2, [(1, state)]);
        wanted
    };
    assert_eq!(it.on_desired(ms(1), with(SnapshotState::Pending)), []);
    assert_eq!(it.on_status(ms(2), id(1), Some(&in_sync)), []);
    assert_eq!(it.on_desired(ms(3), with(SnapshotState::Complete)), []);
    let step = it.on_status(ms(4), id(1), Some(&in_sync));
    assert_eq!(step, [Step::Detach(id(1))]);
}

#[test]
fn a_volume_is_reattached_for_a_rollback_and_stays_until_metad_records_it() {
    let mut it = working();
    let rolled_back = |to| {
        let mut wanted = desired(&[(1, 8)]);
        wanted[0].rollback = Some(Rollback {
            to: Generation(to),
            before: Generation(4),
        });
        wanted
    };
    let step = it.on_desired(ms(1), rolled_back(1));
    assert_eq!(step, [Step::Detach(id(1))]);
    it.on_ended(ms(2), id(1), &AttachmentEnd::Detached);
    it.on_detach_recorded(ms(2), id(1));
    let again = ms(2 + BACKOFF_MS.0);
    assert_eq!(it.on_time(again), [Step::Request(id(1))]);
    let rollback = rolled_back(1)[0].rollback;
    let step = it.on_granted(again, id(1), (Epoch(6), rollback));
    assert_eq!(step, [Step::Attach(id(1))]);
    let in_sync = status(StoreState::InSync, 0);
    let mut now = again;
    for percent in 0..3 {
        now = now.plus_ms(STALL_TIMEOUT_MS - 1);
        it.on_rollback_progress(now, id(1), RollbackProgress::Percent(percent));
        assert_eq!(it.on_status(now, id(1), Some(&in_sync)), []);
    }
    assert_eq!(it.notes().next(), Some((id(1), "rolling back, 2 %")));
    assert_eq!(it.on_desired(now, rolled_back(1)), []);
    let step = it.on_desired(now, desired(&[(1, 8)]));
    assert_eq!(step, [Step::Detach(id(1))], "recorded");
}

#[test]
fn the_grant_decides_about_a_rollback_and_not_the_desired_state() {
    let mut it = scheduler();
    let mut wanted = desired(&[(1, 7)]);
    wanted[0].rollback = Some(Rollback {
        to: Generation(1),
        before: Generation(4),
    });
    it.on_desired(ms(0), wanted);
    let step = it.on_granted(ms(1), id(1), (Epoch(5), None));
    assert_eq!(step, [Step::Attach(id(1))]);
    let in_sync = status(StoreState::InSync, 0);
    let step = it.on_status(ms(2), id(1), Some(&in_sync));
    assert_eq!(step, [Step::Detach(id(1))], "there is none to wait for");
}

#[test]
fn the_progress_note_is_cleared_when_a_rollback_finishes() {
    let mut it = scheduler();
    let mut wanted = desired(&[(1, 7)]);
    let rollback = Rollback {
        to: Generation(1),
        before: Generation(4),
    };
    wanted[0].rollback = Some(rollback);
    it.on_desired(ms(0), wanted);
    it.on_granted(ms(1), id(1), (Epoch(5), Some(rollback)));
    it.on_rollback_progress(ms(2), id(1), RollbackProgress::Percent(0));
    assert_eq!(it.notes().next(), Some((id(1), "rolling back, 0 %")));
    it.on_desired(ms(3), desired(&[(1, 7)]));
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn reconciliation_before_a_resilver_is_reported() {
    let mut it = working();
    let mut comparing = status(StoreState::Out, 0);
    comparing.regions_to_reconcile = 12;
    it.on_status(ms(20), id(1), Some(&comparing));
    let (_, note) = it.notes().next().unwrap();
    assert!(note.contains("48 MiB remain"), "{note}");
    it.on_status(ms(21), id(1), Some(&status(StoreState::Resilvering, 1)));
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn a_reconciling_volume_stays_attached_long_enough_to_guess() {
    let mut it = working();
    let mut waiting = status(StoreState::Out, 0);
    waiting.regions_to_reconcile = 1;
    let at = GUESS_WAIT_MS + STALL_TIMEOUT_MS;
    for now in [0, GUESS_WAIT_MS, at - 1] {
        assert_eq!(it.on_status(ms(now), id(1), Some(&waiting)), []);
    }
    let step = it.on_status(ms(at), id(1), Some(&waiting));
    assert_eq!(step, [Step::Detach(id(1))]);
}

#[test]
fn a_detach_that_has_lost_a_member_is_abandoned_soon() {
    let mut it = working();
    it.on_status(ms(20), id(1), Some(&status(StoreState::InSync, 0)));
    let lost = status(StoreState::Disconnected, 0);
    let mut poll = |now| it.on_status(ms(now), id(1), Some(&lost));
    assert_eq!(poll(19 + LEAVE_TIMEOUT_MS), []);
    assert_eq!(poll(20 + LEAVE_TIMEOUT_MS), [Step::Abandon(id(1))]);
}

#[test]
fn a_volume_whose_detach_hangs_is_abandoned() {
    let mut it = working();
    let in_sync = status(StoreState::InSync, 0);
    let step = it.on_status(ms(20), id(1), Some(&in_sync));
    assert_eq!(step, [Step::Detach(id(1))]);
    let leaving = |it: &mut ResilverScheduler, now| it.on_status(ms(now), id(1), Some(&in_sync));
    assert_eq!(leaving(&mut it, 19 + STALL_TIMEOUT_MS), []);
    assert_eq!(
        leaving(&mut it, 20 + STALL_TIMEOUT_MS),
        [Step::Abandon(id(1))]
    );
    assert_eq!(
        leaving(&mut it, 21 + STALL_TIMEOUT_MS),
        [],
        "not again before the next timeout"
    );
    let ended = AttachmentEnd::Failed("it could not be detached cleanly".into());
    let step = it.on_ended(ms(22 + STALL_TIMEOUT_MS), id(1), &ended);
    assert_eq!(step, [Step::ReportDetached(id(1), Epoch(5))]);
}

/// Returns a desired volume whose first generation is a snapshot in the given state.
fn with_snapshot((n, due_index): (u8, u64), state: SnapshotState) -> DesiredOfflineResilver {
    let mut wanted = desired(&[(n, due_index)]).remove(0);
    wanted.generations = VolumeGenerations::of(2, [(1, state)]);
    wanted
}

#[test]
fn unverified_snapshots_are_not_sent_to_the_reactor() {
    let mut it = working();
    for (unverified, count) in [(true, 0), (false, 1)] {
        let mut wanted = with_snapshot((1, 7), SnapshotState::Complete);
        wanted.unverified = unverified;
        it.on_desired(ms(1), vec![wanted]);
        assert_eq!(it.generations().count(), count);
    }
}

#[test]
fn a_snapshot_does_not_wait_for_copies_of_another_volume() {
    let mut it = working();
    let mut wanted = desired(&[(1, 7), (2, 7)]);
    wanted.extend((3..=12).map(|n| with_snapshot((n, 8), SnapshotState::Pending)));
    let asked = it.on_desired(ms(1), wanted);
    let first: Vec<_> = (3..=10).map(|n| Step::Request(id(n))).collect();
    assert_eq!(asked, first, "as many as there are slots");
    let refused = it.on_refused(ms(2), id(3), "no");
    assert_eq!(refused, [Step::Request(id(11))]);
    assert_eq!(it.next_deadline(), Some(ms(POLL_MS)), "none waits for time");
    it.on_granted(ms(3), id(4), (Epoch(5), None));
    let recorded = it.on_recorded(id(4), Generation(1));
    assert_eq!(recorded, [Step::Poll(id(4))], "another one waits");
}

#[test]
fn a_volume_is_released_once_its_part_of_a_group_snapshot_is_recorded() {
    let mut it = scheduler();
    let wanted = || vec![with_snapshot((1, 7), SnapshotState::Pending)];
    assert_eq!(it.on_desired(ms(0), wanted()), [Step::Request(id(1))]);
    it.on_granted(ms(0), id(1), (Epoch(5), None));
    let in_sync = status(StoreState::InSync, 0);
    assert_eq!(it.on_status(ms(1), id(1), Some(&in_sync)), []);
    let recorded = it.on_recorded(id(1), Generation(1));
    assert_eq!(recorded, [], "no other volume waits for its slot");
    let step = it.on_status(ms(2), id(1), Some(&in_sync));
    assert_eq!(step, [Step::Detach(id(1))]);
    it.on_ended(ms(3), id(1), &AttachmentEnd::Detached);
    it.on_detach_recorded(ms(3), id(1));
    // Another volume has the resilver slot, so a volume whose snapshot is recorded must wait for it.
    let mut all = desired(&[(2, 7)]);
    all.extend(wanted());
    assert_eq!(it.on_desired(ms(4), all.clone()), [Step::Request(id(2))]);
    assert_eq!(it.on_time(ms(2_000)), []);
    // After a restore of metad, the same generation may be a different snapshot.
    all[1].due_index = 1 << 48;
    assert_eq!(it.on_desired(ms(2_000), all), [Step::Request(id(1))]);
}

#[test]
fn a_volume_attached_for_a_snapshot_stays_to_resilver_if_the_slot_is_free() {
    let out = status(StoreState::Resilvering, 0);
    for other_copies in [false, true] {
        let mut it = if other_copies { working() } else { scheduler() };
        let mut wanted = desired(&[(1, 7)]);
        wanted.retain(|_| other_copies);
        wanted.push(with_snapshot((3, 7), SnapshotState::Pending));
        assert_eq!(it.on_desired(ms(1), wanted), [Step::Request(id(3))]);
        it.on_granted(ms(2), id(3), (Epoch(5), None));
        it.on_recorded(id(3), Generation(1));
        let steps = it.on_status(ms(3), id(3), Some(&out));
        assert_eq!(steps == [Step::Detach(id(3))], other_copies, "{steps:?}");
    }
}

#[test]
fn a_volume_whose_store_refuses_data_yields_its_slot() {
    let mut it = working();
    let mut refused = status(StoreState::Out, 3);
    refused.failed_attempts = FAILED_ATTEMPTS_MAX - 1;
    assert_eq!(it.on_status(ms(1), id(1), Some(&refused)), []);
    refused.failed_attempts = FAILED_ATTEMPTS_MAX;
    let mut other = status(StoreState::Resilvering, 3);
    other.failed_attempts = FAILED_ATTEMPTS_MAX;
    let steps = it.on_status(ms(2), id(1), Some(&other));
    assert_eq!(steps, [], "another store is being resilvered");
    let steps = it.on_status(ms(3), id(1), Some(&refused));
    assert_eq!(steps, [Step::Request(id(2))]);
    assert_eq!(it.notes().next(), Some((id(1), NOTE_STORE_REFUSES)));
    // The volume stays attached until a change that may have given it another store.
    assert_eq!(it.on_status(ms(4), id(1), Some(&refused)), []);
    let mut pending = desired(&[(2, 7)]);
    pending.push(with_snapshot((1, 8), SnapshotState::Pending));
    assert_eq!(
        it.on_desired(ms(5), pending),
        [],
        "this attachment completes the snapshot"
    );
    let steps = it.on_desired(ms(6), desired(&[(1, 8), (2, 7)]));
    assert_eq!(steps, [Step::Detach(id(1))]);
}

/// The volumes share one rate limit.
#[test]
fn one_volume_is_copied_at_a_time_when_full_stores_accept_data_again() {
    let mut it = working();
    let mut refused = status(StoreState::Out, 3);
    refused.failed_attempts = FAILED_ATTEMPTS_MAX;
    assert_eq!(
        it.on_status(ms(1), id(1), Some(&refused)),
        [Step::Request(id(2))]
    );
    it.on_granted(ms(1), id(2), (Epoch(5), None));
    assert_eq!(it.on_status(ms(2), id(2), Some(&refused)), []);

    let mut attempt = status(StoreState::Resilvering, 3);
    attempt.failed_attempts = FAILED_ATTEMPTS_MAX;
    assert_eq!(it.on_status(ms(3), id(1), Some(&attempt)), []);
    let copied = status(StoreState::Resilvering, 4);
    assert_eq!(it.on_status(ms(4), id(1), Some(&copied)), []);
    assert_eq!(it.on_status(ms(5), id(1), Some(&copied)), [], "it stays");
    let steps = it.on_status(ms(5), id(2), Some(&copied));
    assert_eq!(steps, [Step::Detach(id(2))]);
    it.on_ended(ms(6), id(2), &AttachmentEnd::Detached);
    assert_eq!(it.on_detach_recorded(ms(6), id(2)), []);
    let in_sync = status(StoreState::InSync, 5);
    let pause = 6 + BACKOFF_MS.0;
    assert_eq!(it.on_time(ms(pause)), [], "the other one is copied");
    it.on_status(ms(pause), id(1), Some(&in_sync));
    it.on_ended(ms(pause), id(1), &AttachmentEnd::Detached);
    assert_eq!(
        it.on_detach_recorded(ms(pause), id(1)),
        [Step::Request(id(2))]
    );
}

#[test]
fn volumes_with_refusing_stores_are_released_when_the_retry_slots_are_full() {
    let mut it = scheduler();
    let all: Vec<_> = (1..=10).map(|n| (n, 7)).collect();
    let mut steps = it.on_desired(ms(0), desired(&all));
    let mut refused = status(StoreState::Out, 3);
    refused.failed_attempts = FAILED_ATTEMPTS_MAX;
    for n in 1..=8 {
        assert_eq!(steps, [Step::Request(id(n))]);
        it.on_granted(ms(1), id(n), (Epoch(5), None));
        steps = it.on_status(ms(1), id(n), Some(&refused));
    }
    assert_eq!(steps, [Step::Request(id(9))]);
    it.on_granted(ms(1), id(9), (Epoch(5), None));
    let steps = it.on_status(ms(1), id(9), Some(&refused));
    assert_eq!(steps, [Step::Detach(id(9))]);
}

#[test]
fn one_volume_is_rolled_back_at_a_time() {
    let rollback = Some(Rollback {
        to: Generation(1),
        before: Generation(4),
    });
    let mut it = scheduler();
    let mut wanted = desired(&[(1, 7), (2, 7), (3, 7)]);
    (wanted[0].rollback, wanted[1].rollback) = (rollback, rollback);
    let asked = it.on_desired(ms(0), wanted);
    assert_eq!(asked, [Step::Request(id(1)), Step::Request(id(3))]);
    it.on_granted(ms(1), id(1), (Epoch(5), rollback));
    // A rollback of this volume began before metad received the request.
    let steps = it.on_granted(ms(1), id(3), (Epoch(6), rollback));
    assert_eq!(steps, [Step::ReportDetached(id(3), Epoch(6))]);
}

/// The volume was moving to a full store, and has since been placed on another one.
#[test]
fn a_volume_with_a_new_target_store_is_reattached() {
    for (vain_attempts, after_ms) in [(1, LEAVE_TIMEOUT_MS), (FAILED_ATTEMPTS_MAX, 0)] {
        let mut it = working();
        let refused = |state| VolumeStatus {
            failed_attempts: vain_attempts,
            ..status(state, 3)
        };
        it.on_desired(ms(1), desired(&[(1, 8)]));
        let copying = refused(StoreState::Resilvering);
        assert_eq!(it.on_status(ms(2), id(1), Some(&copying)), []);
        let out = refused(StoreState::Out);
        if after_ms > 0 {
            assert_eq!(it.on_status(ms(3), id(1), Some(&out)), []);
        }
        let step = it.on_status(ms(3 + after_ms), id(1), Some(&out));
        assert_eq!(step, [Step::Detach(id(1))]);
        it.on_ended(ms(9_000), id(1), &AttachmentEnd::Detached);
        it.on_detach_recorded(ms(9_000), id(1));
        let soon = ms(9_000 + BACKOFF_MS.0);
        assert_eq!(it.on_time(soon), [Step::Request(id(1))]);
    }
}

#[test]
fn small_volumes_are_resilvered_beside_a_large_one_and_the_least_redundant_go_first() {
    let mut all = desired(&Vec::from_iter((1..=8).map(|n| (n, 7))));
    all[0].fewest_in_sync = 2;
    let mut it = ResilverScheduler::default();
    assert_eq!(
        it.on_desired(ms(0), all),
        [2, 3, 4, 5, 6].map(|n| Step::Request(id(n)))
    );
    let mut large = status(StoreState::Resilvering, 1);
    large.stores.get_mut(&ReplicaId(2)).unwrap().dirty_blocks = SMALL_BLOCKS_MAX + 1;
    for (n, steps) in [(2, vec![]), (3, vec![Step::Detach(id(3))])] {
        it.on_granted(ms(1), id(n), (Epoch(5), None));
        assert_eq!(it.on_status(ms(2), id(n), Some(&large)), steps);
    }
    it.on_ended(ms(3), id(3), &AttachmentEnd::Detached);
    assert_eq!(it.on_detach_recorded(ms(4), id(3)), [Step::Request(id(7))]);
    let later = ms(4 + BACKOFF_MS.0);
    assert_eq!(it.on_refused(later, id(4), ""), [Step::Request(id(8))]);
    assert_eq!(
        it.on_refused(later, id(5), ""),
        [Step::Request(id(1))],
        "3 waits for the slot of 2"
    );
}

#[test]
fn a_changed_volume_does_not_wait_for_a_store_that_it_could_not_open() {
    let mut it = working();
    let mut replaced = status(StoreState::Out, 0);
    replaced.stores.get_mut(&ReplicaId(2)).unwrap().incarnation = None;
    assert_eq!(it.on_status(ms(10), id(1), Some(&replaced)), []);
    it.on_desired(ms(20), desired(&[(1, 8), (2, 7)]));
    let due = ms(20 + REPLACED_TIMEOUT_MS);
    assert_eq!(it.on_time(due), [Step::Poll(id(1))]);
    assert_eq!(
        it.on_status(due, id(1), Some(&replaced)),
        [Step::Detach(id(1))]
    );
}

#[test]
fn a_volume_that_has_joined_its_new_stores_does_not_keep_its_slot_for_a_lost_one() {
    let steps = |others_wait: bool, metad_requests| {
        let mut it = working();
        if !others_wait {
            it.on_desired(ms(0), desired(&[(1, 7)]));
        }
        let mut lost = status(StoreState::Out, 0);
        lost.stores.get_mut(&ReplicaId(2)).unwrap().incarnation = None;
        lost.counters.metad_requests = metad_requests;
        assert_eq!(it.on_status(ms(10), id(1), Some(&lost)), []);
        let poll_at = it.next_deadline().unwrap();
        (poll_at, it.on_status(poll_at, id(1), Some(&lost)))
    };
    let released = (ms(10 + REPLACED_TIMEOUT_MS), vec![Step::Detach(id(1))]);
    assert_eq!(steps(true, 1), released);
    assert_eq!(steps(true, 0), (ms(POLL_MS), vec![]));
    assert_eq!(steps(false, 1), (ms(POLL_MS), vec![]));
}

#[test]
fn a_volume_that_needed_no_work_is_not_attached_again_soon_unless_it_has_changed() {
    for (due_index, delay_ms) in [(7, NOTHING_TO_DO_BACKOFF_MS), (8, BACKOFF_MS.0)] {
        let mut it = working();
        it.on_desired(ms(0), desired(&[(1, due_index)]));
        it.on_status(ms(0), id(1), Some(&status(StoreState::InSync, 0)));
        it.on_ended(ms(0), id(1), &AttachmentEnd::Detached);
        assert_eq!(it.on_detach_recorded(ms(0), id(1)), []);
        assert_eq!(it.next_deadline(), Some(ms(delay_ms)));
    }
}
