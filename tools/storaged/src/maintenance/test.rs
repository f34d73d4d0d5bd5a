use super::*;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Generation, Incarnation, MembershipSeq};
use volume::{StoreStatus, VolumeCounters};

fn id(n: u8) -> VolumeId {
    VolumeId([n; 16])
}

fn ms(n: u64) -> Moment {
    Moment(0).plus_ms(n)
}

fn desired(volumes: &[(u8, u64)]) -> Vec<DesiredMaintenance> {
    let one = |&(n, due_index): &(u8, u64)| DesiredMaintenance {
        volume: id(n),
        name: format!("v{n}"),
        due_index,
        generations: VolumeGenerations::default(),
        unverified: false,
        rollback: None,
    };
    volumes.iter().map(one).collect()
}

/// Two stores, the second of which is as given.
fn status(state: StoreState, moves: u64) -> VolumeStatus {
    let store = |state| StoreStatus {
        state,
        incarnation: Some(Incarnation(1)),
        dirty_blocks: 0,
        outstanding: 0,
    };
    let first = (StoreId(1), store(StoreState::InSync));
    let second = (StoreId(2), store(state));
    VolumeStatus {
        epoch: Epoch(5),
        seq: MembershipSeq(1),
        isr: [StoreId(1)].into(),
        serving: true,
        regions_to_reconcile: 0,
        moves,
        vain_attempts: 0,
        leavers: 0,
        generations: VolumeGenerations::default(),
        stores: [first, second].into(),
        counters: VolumeCounters::default(),
    }
}

/// Volume 1 is here since 0 ms, volume 2 waits.
fn working() -> Maintenance {
    let mut it = Maintenance::default();
    let step = it.on_desire(ms(0), desired(&[(1, 7), (2, 7)]));
    assert_eq!(step, [Step::Ask(id(1))]);
    assert_eq!(it.on_desire(ms(0), desired(&[(1, 7), (2, 7)])), []);
    let step = it.on_granted(ms(0), id(1), (Epoch(5), None));
    assert_eq!(step, [Step::Host(id(1))]);
    it
}

#[test]
fn a_volume_is_let_go_when_it_is_whole_and_then_the_next_one_is_taken() {
    let mut it = working();
    let copying = status(StoreState::Resilvering, 9);
    assert_eq!(it.on_status(ms(10), id(1), Some(&copying)), []);
    let whole = status(StoreState::InSync, 0);
    let step = it.on_status(ms(20), id(1), Some(&whole));
    assert_eq!(step, [Step::LetGo(id(1))]);
    let step = it.on_ended(ms(30), id(1), &Ending::LetGo);
    assert_eq!(step, [Step::TellGone(id(1), Epoch(5))]);
    assert_eq!(it.on_told(ms(40), id(1)), [Step::Ask(id(2))]);
}

#[test]
fn a_snapshot_that_is_deleted_while_the_grant_is_on_its_way_is_deleted_for_the_reactor() {
    let with = |snapshots: &[u32]| {
        let snapshots = snapshots.iter().map(|s| (*s, SnapshotState::Complete));
        let mut all = desired(&[(1, 7)]);
        all[0].generations = VolumeGenerations::of(4, snapshots);
        all
    };
    let mut it = Maintenance::default();
    it.on_desire(ms(0), with(&[2, 3]));
    it.on_desire(ms(1), with(&[3]));
    assert_eq!(it.generations().next(), None);
    it.on_granted(ms(2), id(1), (Epoch(5), None));
    let known = &with(&[3])[0].generations;
    assert_eq!(it.generations().next(), Some((id(1), known)));
}

/// metad was restored since, and may know fewer.
#[test]
fn snapshots_of_a_lost_history_are_not_made() {
    let lineage = |n| Epoch::new(n, 1).expect("small");
    for (due_index, is_known) in [(7, false), (1 << 48, true)] {
        let mut it = Maintenance::default();
        it.on_desire(ms(0), desired(&[(1, due_index)]));
        it.on_granted(ms(1), id(1), (lineage(2), None));
        assert_eq!(it.generations().next().is_some(), is_known);
    }
}

#[test]
fn a_volume_that_does_not_move_makes_room_and_comes_back_after_a_pause() {
    let mut it = working();
    let still = status(StoreState::Out, 0);
    assert_eq!(it.on_status(ms(5_000), id(1), Some(&still)), []);
    let at = 5_000 + STILL_MS;
    assert_eq!(it.on_status(ms(at - 1), id(1), Some(&still)), []);
    let step = it.on_status(ms(at), id(1), Some(&still));
    assert_eq!(step, [Step::LetGo(id(1))]);
    it.on_ended(ms(at), id(1), &Ending::LetGo);
    assert_eq!(it.on_told(ms(at), id(1)), [Step::Ask(id(2))]);
    let refused = it.on_refused(ms(at), id(2), "no store reports");
    assert_eq!(refused, [], "both pause");
    assert_eq!(it.next_deadline(), Some(ms(at + PAUSE_MS.0)));
    let step = it.on_time(ms(at + PAUSE_MS.0));
    assert_eq!(step, [Step::Ask(id(1))]);
    let notes: Vec<_> = it.notes().collect();
    assert_eq!(
        notes,
        [
            (id(1), "some store is not there"),
            (id(2), "no store reports")
        ]
    );
}

/// Unless metad has not recorded its snapshot yet: that would have to be made again.
#[test]
fn a_volume_whose_store_cannot_be_opened_makes_room_soon() {
    let mut alone = status(StoreState::Out, 0);
    alone.stores.get_mut(&StoreId(2)).expect("two").incarnation = None;
    let pending = vec![with_snapshot((1, 7), SnapshotState::Pending)];
    for (wanted, patience_ms) in [(desired(&[(1, 7)]), AWAY_MS), (pending, STILL_MS)] {
        let mut it = Maintenance::default();
        it.on_desire(ms(0), wanted);
        it.on_granted(ms(0), id(1), (Epoch(5), None));
        assert_eq!(it.on_status(ms(5_000), id(1), Some(&alone)), []);
        let at = 5_000 + patience_ms;
        assert_eq!(it.on_status(ms(at - 1), id(1), Some(&alone)), []);
        let step = it.on_status(ms(at), id(1), Some(&alone));
        assert_eq!(step, [Step::LetGo(id(1))]);
    }
}

#[test]
fn whatever_moves_is_left_alone_for_as_long_as_it_takes() {
    let mut it = working();
    for moves in 1..=100 {
        let now = ms(moves * (STILL_MS - 1));
        let copying = status(StoreState::Resilvering, moves);
        assert_eq!(it.on_status(now, id(1), Some(&copying)), []);
    }
}

#[test]
fn pauses_grow_and_a_change_ends_them() {
    let mut it = Maintenance::default();
    it.on_desire(ms(0), desired(&[(1, 7)]));
    let mut now = 0;
    for pause in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        assert_eq!(it.on_refused(ms(now), id(1), "no"), []);
        now += pause;
        assert_eq!(it.on_time(ms(now - 1)), []);
        assert_eq!(it.on_time(ms(now)), [Step::Ask(id(1))]);
    }
    it.on_refused(ms(now), id(1), "no");
    assert_eq!(it.on_desire(ms(now), desired(&[(1, 7)])), [], "no news");
    let step = it.on_desire(ms(now), desired(&[(1, 8)]));
    assert_eq!(step, [Step::Ask(id(1))]);
}

#[test]
fn a_volume_that_is_not_wanted_any_more_is_let_go_whatever_its_stage() {
    let mut it = working();
    let step = it.on_desire(ms(1), desired(&[(2, 7)]));
    assert_eq!(step, [Step::LetGo(id(1))]);
    assert_eq!(it.on_desire(ms(1), desired(&[(2, 7)])), [], "once");
    let step = it.on_ended(ms(2), id(1), &Ending::LetGo);
    assert_eq!(step, [Step::TellGone(id(1), Epoch(5))]);
    assert_eq!(it.on_told(ms(2), id(1)), [Step::Ask(id(2))]);
    assert_eq!(it.on_desire(ms(3), Vec::new()), [], "metad was asked");
    let step = it.on_granted(ms(4), id(2), (Epoch(6), None));
    assert_eq!(step, [Step::TellGone(id(2), Epoch(6))]);
}

#[test]
fn whoever_is_fenced_goes_without_a_word() {
    let mut it = working();
    let step = it.on_ended(ms(1), id(1), &Ending::Fenced);
    assert_eq!(step, [Step::Ask(id(2))]);
}

#[test]
fn an_end_that_was_not_heard_of_is_seen_at_the_next_look() {
    let mut it = working();
    assert_eq!(it.next_deadline(), Some(ms(LOOK_MS)));
    assert_eq!(it.on_time(ms(LOOK_MS)), [Step::Look(id(1))]);
    assert_eq!(it.on_time(ms(LOOK_MS)), []);
    assert_eq!(it.on_status(ms(LOOK_MS), id(1), None), []);
    assert_eq!(it.on_time(ms(2 * LOOK_MS)), [Step::Look(id(1))]);
    let step = it.on_status(ms(2 * LOOK_MS), id(1), None);
    assert_eq!(step, [Step::TellGone(id(1), Epoch(5))]);
}

/// The reactor is looked at after every change, and the last ones come with the end.
#[test]
fn a_look_that_overtakes_the_end_of_a_volume_does_not_hide_how_it_ended() {
    let mut it = working();
    let whole = status(StoreState::InSync, 0);
    it.on_status(ms(20), id(1), Some(&whole));
    assert_eq!(it.on_status(ms(21), id(1), None), []);
    let step = it.on_ended(ms(22), id(1), &Ending::LetGo);
    assert_eq!(step, [Step::TellGone(id(1), Epoch(5))]);
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn a_volume_stays_until_the_stores_that_it_moves_away_from_have_gone() {
    let mut it = working();
    let mut moving = status(StoreState::InSync, 0);
    moving.leavers = 1;
    assert_eq!(it.on_status(ms(20), id(1), Some(&moving)), []);
    moving.leavers = 0;
    let step = it.on_status(ms(21), id(1), Some(&moving));
    assert_eq!(step, [Step::LetGo(id(1))]);
}

/// Too few others are in sync.
#[test]
fn a_store_that_cannot_leave_is_not_waited_for_long() {
    let mut it = working();
    let mut moving = status(StoreState::InSync, 0);
    moving.leavers = 1;
    assert_eq!(it.on_status(ms(20), id(1), Some(&moving)), []);
    assert_eq!(it.on_status(ms(19 + LEAVE_MS), id(1), Some(&moving)), []);
    let step = it.on_status(ms(20 + LEAVE_MS), id(1), Some(&moving));
    assert_eq!(step, [Step::LetGo(id(1))]);
    it.on_ended(ms(6_000), id(1), &Ending::LetGo);
    let note = it.notes().find(|(volume, _)| *volume == id(1));
    assert_eq!(note, Some((id(1), MISSED)));
}

#[test]
fn a_volume_stays_until_metad_has_recorded_its_snapshot() {
    let mut it = working();
    let whole = status(StoreState::InSync, 0);
    let with = |state| {
        let mut wanted = desired(&[(1, 8)]);
        wanted[0].generations = VolumeGenerations::of(2, [(1, state)]);
        wanted
    };
    assert_eq!(it.on_desire(ms(1), with(SnapshotState::Pending)), []);
    assert_eq!(it.on_status(ms(2), id(1), Some(&whole)), []);
    assert_eq!(it.on_desire(ms(3), with(SnapshotState::Complete)), []);
    let step = it.on_status(ms(4), id(1), Some(&whole));
    assert_eq!(step, [Step::LetGo(id(1))]);
}

#[test]
fn a_volume_that_is_to_be_rolled_back_is_taken_anew_and_stays_until_metad_has_recorded_that() {
    let mut it = working();
    let rolled_back = |to| {
        let mut wanted = desired(&[(1, 8)]);
        wanted[0].rollback = Some(Rollback {
            to: Generation(to),
            before: Generation(4),
        });
        wanted
    };
    let step = it.on_desire(ms(1), rolled_back(1));
    assert_eq!(step, [Step::LetGo(id(1))]);
    it.on_ended(ms(2), id(1), &Ending::LetGo);
    it.on_told(ms(2), id(1));
    let again = ms(2 + PAUSE_MS.0);
    assert_eq!(it.on_time(again), [Step::Ask(id(1))]);
    let rollback = rolled_back(1)[0].rollback;
    let step = it.on_granted(again, id(1), (Epoch(6), rollback));
    assert_eq!(step, [Step::Host(id(1))]);
    let whole = status(StoreState::InSync, 0);
    let mut now = again;
    for percent in 0..3 {
        now = now.plus_ms(STILL_MS - 1);
        it.on_rolling(now, id(1), percent);
        assert_eq!(it.on_status(now, id(1), Some(&whole)), []);
    }
    assert_eq!(it.notes().next(), Some((id(1), "rolling back, 2 %")));
    assert_eq!(it.on_desire(now, rolled_back(1)), []);
    let step = it.on_desire(now, desired(&[(1, 8)]));
    assert_eq!(step, [Step::LetGo(id(1))], "recorded");
}

#[test]
fn a_volume_is_rolled_back_for_what_was_granted_and_not_for_what_was_wanted() {
    let mut it = Maintenance::default();
    let mut wanted = desired(&[(1, 7)]);
    wanted[0].rollback = Some(Rollback {
        to: Generation(1),
        before: Generation(4),
    });
    it.on_desire(ms(0), wanted);
    let step = it.on_granted(ms(1), id(1), (Epoch(5), None));
    assert_eq!(step, [Step::Host(id(1))]);
    let whole = status(StoreState::InSync, 0);
    let step = it.on_status(ms(2), id(1), Some(&whole));
    assert_eq!(step, [Step::LetGo(id(1))], "there is none to wait for");
}

#[test]
fn how_far_a_rollback_was_is_not_said_of_a_volume_that_is_rolled_back() {
    let mut it = Maintenance::default();
    let mut wanted = desired(&[(1, 7)]);
    let rollback = Rollback {
        to: Generation(1),
        before: Generation(4),
    };
    wanted[0].rollback = Some(rollback);
    it.on_desire(ms(0), wanted);
    it.on_granted(ms(1), id(1), (Epoch(5), Some(rollback)));
    it.on_rolling(ms(2), id(1), 0);
    assert_eq!(it.notes().next(), Some((id(1), "rolling back, 0 %")));
    it.on_desire(ms(3), desired(&[(1, 7)]));
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn a_comparison_before_a_resilver_is_said() {
    let mut it = working();
    let mut comparing = status(StoreState::Out, 0);
    comparing.regions_to_reconcile = 12;
    it.on_status(ms(20), id(1), Some(&comparing));
    let (_, note) = it.notes().next().unwrap();
    assert!(note.contains("12 regions"), "{note}");
    it.on_status(ms(21), id(1), Some(&status(StoreState::Resilvering, 1)));
    assert_eq!(it.notes().next(), Some((id(1), "")));
}

#[test]
fn a_volume_whose_detach_does_not_end_makes_room_as_well() {
    let mut it = working();
    let whole = status(StoreState::InSync, 0);
    let step = it.on_status(ms(20), id(1), Some(&whole));
    assert_eq!(step, [Step::LetGo(id(1))]);
    let leaving = |it: &mut Maintenance, now| it.on_status(ms(now), id(1), Some(&whole));
    assert_eq!(leaving(&mut it, 19 + STILL_MS), []);
    assert_eq!(leaving(&mut it, 20 + STILL_MS), [Step::Abandon(id(1))]);
    assert_eq!(leaving(&mut it, 21 + STILL_MS), [], "once in a while");
    let ended = Ending::Failed("it could not be detached in order".into());
    let step = it.on_ended(ms(22 + STILL_MS), id(1), &ended);
    assert_eq!(step, [Step::TellGone(id(1), Epoch(5))]);
}

/// The first generation of this volume is a snapshot, which is so far.
fn with_snapshot((n, due_index): (u8, u64), state: SnapshotState) -> DesiredMaintenance {
    let mut wanted = desired(&[(n, due_index)]).remove(0);
    wanted.generations = VolumeGenerations::of(2, [(1, state)]);
    wanted
}

#[test]
fn the_reactor_is_not_told_of_the_snapshots_that_a_backup_of_metad_has() {
    let mut it = working();
    for (unverified, told) in [(true, 0), (false, 1)] {
        let mut wanted = with_snapshot((1, 7), SnapshotState::Complete);
        wanted.unverified = unverified;
        it.on_desire(ms(1), vec![wanted]);
        assert_eq!(it.generations().count(), told);
    }
}

#[test]
fn a_snapshot_does_not_wait_for_copies_of_another_volume() {
    let mut it = working();
    let mut wanted = desired(&[(1, 7), (2, 7)]);
    wanted.extend((3..=12).map(|n| with_snapshot((n, 8), SnapshotState::Pending)));
    let asked = it.on_desire(ms(1), wanted);
    let first: Vec<_> = (3..=10).map(|n| Step::Ask(id(n))).collect();
    assert_eq!(asked, first, "as many as there is room for");
    let refused = it.on_refused(ms(2), id(3), "no");
    assert_eq!(refused, [Step::Ask(id(11))]);
    assert_eq!(it.next_deadline(), Some(ms(LOOK_MS)), "none waits for time");
    it.on_granted(ms(3), id(4), (Epoch(5), None));
    let recorded = it.on_recorded(id(4), Generation(1));
    assert_eq!(recorded, [Step::Look(id(4))], "another one waits");
}

#[test]
fn a_volume_is_let_go_when_its_snapshot_is_recorded_though_others_of_the_group_are_not() {
    let mut it = Maintenance::default();
    let wanted = || vec![with_snapshot((1, 7), SnapshotState::Pending)];
    assert_eq!(it.on_desire(ms(0), wanted()), [Step::Ask(id(1))]);
    it.on_granted(ms(0), id(1), (Epoch(5), None));
    let whole = status(StoreState::InSync, 0);
    assert_eq!(it.on_status(ms(1), id(1), Some(&whole)), []);
    let recorded = it.on_recorded(id(1), Generation(1));
    assert_eq!(recorded, [], "nobody waits for its place");
    let step = it.on_status(ms(2), id(1), Some(&whole));
    assert_eq!(step, [Step::LetGo(id(1))]);
    it.on_ended(ms(3), id(1), &Ending::LetGo);
    it.on_told(ms(3), id(1));
    // Another one is copied here: a volume whose snapshot is recorded has to wait for that.
    let mut all = desired(&[(2, 7)]);
    all.extend(wanted());
    assert_eq!(it.on_desire(ms(4), all.clone()), [Step::Ask(id(2))]);
    assert_eq!(it.on_time(ms(2_000)), []);
    // It can be another one of the same number after a restore of metad.
    all[1].due_index = 1 << 48;
    assert_eq!(it.on_desire(ms(2_000), all), [Step::Ask(id(1))]);
}

#[test]
fn who_came_for_a_snapshot_stays_for_its_replicas_if_no_other_volume_does() {
    let out = status(StoreState::Resilvering, 0);
    for other_copies in [false, true] {
        let mut it = if other_copies {
            working()
        } else {
            Maintenance::default()
        };
        let mut wanted = desired(&[(1, 7)]);
        wanted.retain(|_| other_copies);
        wanted.push(with_snapshot((3, 7), SnapshotState::Pending));
        assert_eq!(it.on_desire(ms(1), wanted), [Step::Ask(id(3))]);
        it.on_granted(ms(2), id(3), (Epoch(5), None));
        it.on_recorded(id(3), Generation(1));
        let steps = it.on_status(ms(3), id(3), Some(&out));
        assert_eq!(steps == [Step::LetGo(id(3))], other_copies, "{steps:?}");
    }
}

#[test]
fn a_volume_whose_store_does_not_take_what_it_lacks_makes_room() {
    let mut it = working();
    let mut refused = status(StoreState::Out, 3);
    refused.vain_attempts = VAIN_ATTEMPTS - 1;
    assert_eq!(it.on_status(ms(1), id(1), Some(&refused)), []);
    refused.vain_attempts = VAIN_ATTEMPTS;
    let mut other = status(StoreState::Resilvering, 3);
    other.vain_attempts = VAIN_ATTEMPTS;
    let steps = it.on_status(ms(2), id(1), Some(&other));
    assert_eq!(steps, [], "another store is being given what it lacks");
    let steps = it.on_status(ms(3), id(1), Some(&refused));
    assert_eq!(steps, [Step::Ask(id(2))]);
    assert_eq!(it.notes().next(), Some((id(1), IN_VAIN)));
    // It stays, and may be given another store.
    assert_eq!(it.on_status(ms(4), id(1), Some(&refused)), []);
    let mut pending = desired(&[(2, 7)]);
    pending.push(with_snapshot((1, 8), SnapshotState::Pending));
    assert_eq!(it.on_desire(ms(5), pending), [], "it is made here");
    let steps = it.on_desire(ms(6), desired(&[(1, 8), (2, 7)]));
    assert_eq!(steps, [Step::LetGo(id(1))]);
}

/// They share one speed limit.
#[test]
fn when_full_stores_take_something_again_one_volume_is_copied_at_a_time() {
    let mut it = working();
    let mut refused = status(StoreState::Out, 3);
    refused.vain_attempts = VAIN_ATTEMPTS;
    assert_eq!(
        it.on_status(ms(1), id(1), Some(&refused)),
        [Step::Ask(id(2))]
    );
    it.on_granted(ms(1), id(2), (Epoch(5), None));
    assert_eq!(it.on_status(ms(2), id(2), Some(&refused)), []);

    let mut attempt = status(StoreState::Resilvering, 3);
    attempt.vain_attempts = VAIN_ATTEMPTS;
    assert_eq!(it.on_status(ms(3), id(1), Some(&attempt)), []);
    let copied = status(StoreState::Resilvering, 4);
    assert_eq!(it.on_status(ms(4), id(1), Some(&copied)), []);
    assert_eq!(it.on_status(ms(5), id(1), Some(&copied)), [], "it stays");
    let steps = it.on_status(ms(5), id(2), Some(&copied));
    assert_eq!(steps, [Step::LetGo(id(2))]);
    it.on_ended(ms(6), id(2), &Ending::LetGo);
    assert_eq!(it.on_told(ms(6), id(2)), []);
    let whole = status(StoreState::InSync, 5);
    let pause = 6 + PAUSE_MS.0;
    assert_eq!(it.on_time(ms(pause)), [], "the other one is copied");
    it.on_status(ms(pause), id(1), Some(&whole));
    it.on_ended(ms(pause), id(1), &Ending::LetGo);
    assert_eq!(it.on_told(ms(pause), id(1)), [Step::Ask(id(2))]);
}

#[test]
fn of_many_volumes_whose_stores_take_nothing_some_are_let_go() {
    let mut it = Maintenance::default();
    let all: Vec<_> = (1..=10).map(|n| (n, 7)).collect();
    let mut steps = it.on_desire(ms(0), desired(&all));
    let mut refused = status(StoreState::Out, 3);
    refused.vain_attempts = VAIN_ATTEMPTS;
    for n in 1..=8 {
        assert_eq!(steps, [Step::Ask(id(n))]);
        it.on_granted(ms(1), id(n), (Epoch(5), None));
        steps = it.on_status(ms(1), id(n), Some(&refused));
    }
    assert_eq!(steps, [Step::Ask(id(9))]);
    it.on_granted(ms(1), id(9), (Epoch(5), None));
    let steps = it.on_status(ms(1), id(9), Some(&refused));
    assert_eq!(steps, [Step::LetGo(id(9))]);
}

#[test]
fn one_volume_is_rolled_back_at_a_time() {
    let rollback = Some(Rollback {
        to: Generation(1),
        before: Generation(4),
    });
    let mut it = Maintenance::default();
    let mut wanted = desired(&[(1, 7), (2, 7), (3, 7)]);
    (wanted[0].rollback, wanted[1].rollback) = (rollback, rollback);
    let asked = it.on_desire(ms(0), wanted);
    assert_eq!(asked, [Step::Ask(id(1)), Step::Ask(id(3))]);
    it.on_granted(ms(1), id(1), (Epoch(5), rollback));
    // It was to be rolled back when metad heard the question.
    let steps = it.on_granted(ms(1), id(3), (Epoch(6), rollback));
    assert_eq!(steps, [Step::TellGone(id(3), Epoch(6))]);
}

/// It was on its way to a store that had no room, and has a place on another one since.
#[test]
fn a_volume_that_has_another_store_now_is_taken_anew() {
    for (vain_attempts, after_ms) in [(1, LEAVE_MS), (VAIN_ATTEMPTS, 0)] {
        let mut it = working();
        let refused = |state| VolumeStatus {
            vain_attempts,
            ..status(state, 3)
        };
        it.on_desire(ms(1), desired(&[(1, 8)]));
        let copying = refused(StoreState::Resilvering);
        assert_eq!(it.on_status(ms(2), id(1), Some(&copying)), []);
        let out = refused(StoreState::Out);
        if after_ms > 0 {
            assert_eq!(it.on_status(ms(3), id(1), Some(&out)), []);
        }
        let step = it.on_status(ms(3 + after_ms), id(1), Some(&out));
        assert_eq!(step, [Step::LetGo(id(1))]);
        it.on_ended(ms(9_000), id(1), &Ending::LetGo);
        it.on_told(ms(9_000), id(1));
        let soon = ms(9_000 + PAUSE_MS.0);
        assert_eq!(it.on_time(soon), [Step::Ask(id(1))]);
    }
}
