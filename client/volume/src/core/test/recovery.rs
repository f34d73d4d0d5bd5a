//! Tests of recovery: the takeover of a device that outlived its client, the first attach after a restore of metad, and
//! reconciliation after failed writes.

use super::bad_blocks::serve_with;
use super::resilvering::copied;
use super::script::{
    MS, Script, ask, at, command_to, config, done, failed, grant, is_inspect, members, range,
    sends, write,
};
use crate::core::{
    Answer, AttachFault, Command, Effect, Event, FailReason, Fault, Grant, HostFault, HostOpKind,
    Members, RequestId, Timer, TraceEvent, Verdict,
};
use shardmap::generations::{SnapshotState, SnapshotStep, VolumeGenerations};
use shardmap::grant::StoreFindings;
use shardmap::replica_set::ReplicaSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, Incarnation, MembershipSeq, RegionIndex, ReplicaId};

/// Starts a takeover. `trusted` lists the stores that the previous client trusted, with their incarnations.
fn takeover(stores: u16, trusted: &[(usize, u64)]) -> Script {
    let trusted = trusted.iter().map(|(s, i)| (at(*s), Incarnation(*i)));
    let grant = Grant {
        declared_lost: Members::EMPTY,
        takeover: Some(trusted.collect()),
        ..grant(stores, 1)
    };
    let mut script = Script::with(config(1), grant);
    script.step(Event::Start);
    script
}

fn suspects(script: &Script) -> Vec<ReplicaId> {
    let suspect = |event: &TraceEvent| {
        if let TraceEvent::Suspect { store, .. } = event {
            Some(*store)
        } else {
            None
        }
    };
    script.traced.iter().filter_map(suspect).collect()
}

#[test]
fn the_takeover_state_follows_incarnations_and_omits_stores_that_lost_writes() {
    let mut script = Script::attached(2);
    let both = [(at(0), Incarnation(1)), (at(1), Incarnation(1))];
    assert_eq!(
        script.takeover_state,
        both.into(),
        "before the device appears"
    );
    // A restart without unflushed writes loses nothing.
    script.step(Event::PathLost(Members::one(at(1))));
    assert_eq!(
        script.takeover_state,
        both.into(),
        "it may come back as it was"
    );
    script.stores[1].incarnation = 2;
    script.open(1);
    let both = [(at(0), Incarnation(1)), (at(1), Incarnation(2))];
    assert_eq!(script.takeover_state, both.into());
    // A restart with an unflushed write loses it. The store is not trusted until it has rejoined.
    script.run(1, write(5, false));
    script.step(Event::PathLost(Members::one(at(1))));
    script.stores[1].incarnation = 3;
    script.open(1);
    assert_eq!(script.takeover_state, [(at(0), Incarnation(1))].into());
}

#[test]
fn a_store_enters_the_takeover_state_as_soon_as_its_join_is_requested() {
    let mut script = Script::with(config(1), grant(2, 1)).attach();
    script.lose(1, (0, 1), &[0]);
    script.run(1, write(5, false));
    assert_eq!(script.takeover_state, [(at(0), Incarnation(1))].into());
    script.now += 60_000 * MS;
    let opened = script.open(1);
    let asked = script.serve(opened);
    assert!(matches!(asked[..], [Effect::AskMetad { .. }]), "{asked:?}");
    // If the client is killed now, metad may still have recorded the join.
    let both = [(at(0), Incarnation(1)), (at(1), Incarnation(1))];
    assert_eq!(script.takeover_state, both.into());
}

#[test]
fn a_store_that_restarted_while_the_client_was_down_is_removed_before_anything_is_served() {
    let mut script = takeover(2, &[(0, 1), (1, 1)]);
    script.stores[1].incarnation = 2;
    assert_eq!(script.open(0), []);
    let ping = script.open(1);
    assert_eq!(suspects(&script), [ReplicaId(2)]);
    let asked = script.answer_pings(ping);
    let (request, seq, isr) = (RequestId(0), MembershipSeq(0), members(&[0]));
    assert_eq!(asked, [Effect::AskMetad { request, seq, isr }]);
    let stamp = script.committed(0, 1, &[0]);
    let stamp = command_to(&stamp, 0, |c| matches!(c, Command::Stamp(_)));
    let after = script.answer(stamp, Answer::Done);
    assert_eq!(after[0], Effect::Attached);
    assert_eq!(script.takeover_state, [(at(0), Incarnation(1))].into());
}

#[test]
fn stores_that_did_not_restart_are_all_trusted() {
    let mut script = takeover(2, &[(0, 1), (1, 1)]);
    script.open(0);
    assert_eq!(script.open(1), [Effect::Attached]);
    assert_eq!(suspects(&script), []);
}

#[test]
fn the_device_is_lost_if_every_member_restarted_while_the_client_was_down() {
    let mut script = takeover(2, &[(0, 1), (1, 1)]);
    script.stores[0].incarnation = 2;
    script.stores[1].incarnation = 7;
    assert_eq!(script.open(0), [], "the other may be intact");
    assert_eq!(
        script.open(1),
        [Effect::AttachFailed(AttachFault::DataLost)]
    );
}

#[test]
fn a_member_that_is_missing_from_the_takeover_state_is_not_trusted() {
    let mut script = takeover(2, &[]);
    script.open(0);
    assert_eq!(
        script.open(1),
        [Effect::AttachFailed(AttachFault::DataLost)]
    );
}

#[test]
fn an_attach_does_not_ask_for_a_store_that_answers_but_has_lost_its_data() {
    let mut script = Script::new(1);
    script.stores[0].incomplete = true;
    script.step(Event::Start);
    script.open(0);
    script.now += 3_000 * MS;
    let outdated = AttachFault::Outdated(members(&[0]));
    assert_eq!(
        script.timer(Timer::Attach),
        [Effect::AttachFailed(outdated)]
    );
}

#[test]
fn an_offline_store_that_may_have_all_writes_is_waited_for_and_named() {
    let mut script = takeover(2, &[(0, 1), (1, 1)]);
    script.stores[0].incarnation = 2;
    assert_eq!(script.open(0), []);
    script.now += 3_000 * MS;
    let needed = AttachFault::StoresNeeded(members(&[0, 1]));
    assert_eq!(
        script.timer(Timer::Attach),
        [Effect::AttachFailed(needed)],
        "refused, and tried again later"
    );
}

#[test]
fn a_flush_after_the_takeover_covers_what_the_predecessor_acknowledged() {
    let mut script = takeover(1, &[(0, 1)]);
    script.stores[0].marks = vec![0];
    let after = script.open(0);
    assert_eq!(after[0], Effect::Attached);
    let sent = script.host(1, HostOpKind::Flush);
    assert_eq!(sent, [], "waits for the flush that reconciliation began");
    let first = command_to(&after, 0, |c| *c == Command::Flush);
    assert!(script.answer(first, Answer::Done).contains(&done(1)));
    assert_eq!(script.host(2, HostOpKind::Flush), [done(2)]);
}

#[test]
fn a_restart_after_the_takeover_and_before_a_flush_loses_the_predecessors_writes() {
    let mut script = takeover(1, &[(0, 1)]);
    script.stores[0].marks = vec![0];
    script.open(0);
    script.step(Event::PathLost(Members::one(at(0))));
    script.stores[0].incarnation = 2;
    script.stores[0].marks = Vec::new();
    assert_eq!(script.open(0), [Effect::Failed(FailReason::DataLost)]);
    assert_eq!(
        script.host(1, write(5, false)),
        [failed(1, HostFault::Failed)]
    );
}

#[test]
fn a_restart_before_the_takeover_is_complete_counts_too() {
    let mut script = takeover(2, &[(0, 1), (1, 1)]);
    script.open(0);
    script.step(Event::PathLost(Members::one(at(0))));
    script.stores[0].incarnation = 2;
    script.open(0);
    assert_eq!(suspects(&script), [ReplicaId(1)]);
}

/// Starts an attach whose grant comes from a metadata backup, with version 3 and all stores in sync.
fn restored(stores: u16, stamps: &[(u64, &[usize])]) -> Script {
    restored_without(&[], stores, stamps)
}

/// Like `restored`, but the stores in `declared_lost` were declared lost.
fn restored_without(declared_lost: &[usize], stores: u16, stamps: &[(u64, &[usize])]) -> Script {
    let grant = Grant {
        verified: false,
        declared_lost: members(declared_lost),
        seq: MembershipSeq(3),
        ..grant(stores, 1)
    };
    let mut script = Script::with(config(1), grant);
    for (scripted, (seq, isr)) in script.stores.iter_mut().zip(stamps) {
        scripted.stamp = (*seq, members(isr));
    }
    script.step(Event::Start);
    script
}

fn verify(found_seq: u64, isr: &[usize]) -> Effect {
    Effect::AskVerify {
        request: RequestId(0),
        seq: MembershipSeq(3),
        found: StoreFindings {
            seq: MembershipSeq(found_seq),
            generations: VolumeGenerations::default(),
            size_blocks: 0,
            unfinished: Unfinished::Nothing,
        },
        isr: members(isr),
    }
}

#[test]
fn a_volume_that_grew_after_the_backup_is_not_served_at_its_old_size() {
    let committed = Verdict::Committed {
        seq: MembershipSeq(2 << 48),
        isr: members(&[0, 1]),
    };
    for verdict in [committed, Verdict::Unknown] {
        let mut script = restored(3, &[(4, &[0, 1]), (4, &[0, 1]), (3, &[0, 1, 2])]);
        let old = grant(3, 1).map.size_blocks;
        for (scripted, size) in script.stores.iter_mut().zip([3 * old, 2 * old, old]) {
            scripted.size_blocks = size;
        }
        script.open(0);
        script.open(1);
        let asked = script.open(2);
        let [Effect::AskVerify { found, .. }] = &asked[..] else {
            panic!("{asked:?}")
        };
        assert_eq!(found.size_blocks, 2 * old, "of the smallest member");
        let request = RequestId(0);
        assert_eq!(
            script.step(Event::Metad { request, verdict }),
            [Effect::AttachFailed(AttachFault::Grown(2 * old))]
        );
    }
}

/// metad has removed a member that was reverted, which the stamps do not show.
#[test]
fn an_attach_ends_if_metad_verifies_a_smaller_membership() {
    let mut script = restored(2, &[(4, &[0, 1]), (4, &[0, 1])]);
    script.open(0);
    assert_eq!(script.open(1), [verify(4, &[0, 1])]);
    let verdict = Verdict::Stale {
        seq: MembershipSeq(2 << 48),
        isr: members(&[1]),
    };
    let request = RequestId(0);
    assert_eq!(
        script.step(Event::Metad { request, verdict }),
        [Effect::AttachFailed(AttachFault::Membership)]
    );
}

#[test]
fn a_slice_that_is_smaller_than_its_volume_gets_no_session() {
    for (missing_blocks, is_open) in [(0, true), (1, false)] {
        let mut script = Script::new(2);
        script.stores[1].size_blocks = grant(2, 1).map.size_blocks - missing_blocks;
        script.step(Event::Start);
        script.open(1);
        assert_eq!(script.machine.replicas[at(1)].is_open(), is_open);
    }
}

#[test]
fn the_newest_stamp_wins_over_the_backup() {
    let mut script = restored(2, &[(4, &[0]), (3, &[0, 1])]);
    assert_eq!(script.open(0), [], "store 1 may know of a snapshot");
    assert_eq!(script.open(1), [verify(4, &[0])]);
    let stamp = script.committed(0, 2 << 48, &[0]);
    let [(id, 0, Command::Stamp(stamp))] = sends(&stamp)[..] else {
        panic!("{stamp:?}")
    };
    assert_eq!((stamp.seq.0, stamp.isr), (2 << 48, members(&[0])));
    assert_eq!(script.answer(id, Answer::Done)[0], Effect::Attached);
}

/// Store 1 may have left the volume after the backup, and no write-intent bits were kept for it after that.
#[test]
fn a_non_member_is_resilvered_in_full_after_a_restore() {
    let mut script = restored(2, &[(4, &[0]), (3, &[0, 1])]);
    script.stores[0].present = vec![range(5, 1)];
    script.stores[1].present = vec![range(9, 1)];
    script.stores[1].differs = vec![0];
    script.open(0);
    script.open(1);
    let stamps = script.committed(0, 2 << 48, &[0]);
    let rest = script.serve(stamps);
    assert_eq!(rest, [Effect::Attached, ask(1, 2 << 48, &[0, 1])]);
    assert_eq!(copied(&script, 1), [(5, 1), (9, 1)]);
    let marked = Command::AddMarks([RegionIndex(0)].into_iter().collect());
    assert!(script.sent.contains(&(1, marked)), "{:?}", script.sent);
}

/// Until the store has joined, later clients can tell from the stamps that it needs a full copy. A snapshot that it
/// lacks is copied in the same way.
#[test]
fn write_intent_bits_count_again_for_a_store_that_was_a_member_since_the_restore() {
    let mut snapshot = VolumeGenerations::default();
    snapshot.begin(Generation(2));
    snapshot.set_complete(Generation(1));
    let none = VolumeGenerations::default();
    for (stamp, generations, given) in [
        (3, &none, &[(5, 1)][..]),
        (2 << 48, &none, &[]),
        (3, &snapshot, &[(5, 1), (5, 1)]),
        (2 << 48, &snapshot, &[]),
    ] {
        let seq = MembershipSeq((2 << 48) + 1);
        let isr = members(&[0]);
        let grant = Grant {
            seq,
            isr,
            generations: generations.clone(),
            ..grant(2, 1)
        };
        let mut script = Script::with(config(1), grant);
        script.stores[0].stamp = (seq.0, isr);
        script.stores[0].generations = generations.clone();
        script.stores[0].present = vec![range(5, 1)];
        script.stores[1].stamp = (stamp, members(&[0, 1]));
        script.step(Event::Start);
        script.open(0);
        let opened = script.open(1);
        script.serve(opened);
        assert_eq!(copied(&script, 1), given);
    }
}

/// The backup has no snapshot, and the stores have one. If not all stores have answered, the head is ended too, because
/// an offline store may have begun the next generation.
#[test]
fn snapshots_on_the_stores_are_reported_to_a_restored_metad() {
    let mut now = VolumeGenerations::default();
    now.begin(Generation(2));
    now.set_complete(Generation(1));
    for all in [true, false] {
        let mut script = restored(2, &[(4, &[0]), (3, &[0, 1])]);
        script
            .stores
            .iter_mut()
            .for_each(|t| t.generations = now.clone());
        assert_eq!(script.open(0), []);
        let asked = if all {
            script.open(1)
        } else {
            script.now += 3_000 * MS;
            script.timer(Timer::Attach)
        };
        let [Effect::AskVerify { found, .. }, ..] = &asked[..] else {
            panic!("{asked:?}")
        };
        let mut wanted = now.clone();
        if !all {
            wanted.begin(Generation(3));
        }
        assert_eq!(found.generations, wanted);
        script.committed(0, 2 << 48, &[0]);
        assert_eq!(*script.machine.known_generations(), wanted);
    }
}

/// The verification would delete the clones of a snapshot that it does not find. An ordinary deletion keeps them.
#[test]
fn a_snapshot_that_only_an_out_of_sync_store_has_dropped_is_found_and_then_deleted() {
    let with_snapshot = VolumeGenerations::of(2, [(1, SnapshotState::Complete)]);
    let grant = Grant {
        verified: false,
        epoch: Epoch::new(2, 1).unwrap(),
        seq: MembershipSeq(3),
        generations: with_snapshot.clone(),
        ..grant(2, 1)
    };
    let mut script = Script::with(config(1), grant);
    script.stores[0].stamp = (4, members(&[0]));
    script.stores[0].generations = with_snapshot.clone();
    script.stores[1].stamp = (3, members(&[0, 1]));
    script.stores[1].generations = VolumeGenerations::of(2, []);
    script.step(Event::Start);
    script.open(0);
    let asked = script.open(1);
    let [Effect::AskVerify { found, .. }] = &asked[..] else {
        panic!("{asked:?}")
    };
    assert_eq!(found.generations, with_snapshot);
    let verified = script.committed(0, 2 << 48, &[0]);
    let delete = Effect::Snapshot(Generation(1), SnapshotStep::Deleted);
    assert!(verified.contains(&delete), "{verified:?}");

    // The holder reports the store for as long as metad lists the snapshot (rule T16).
    script.serve(verified);
    let missing = Effect::Snapshot(Generation(1), SnapshotStep::Missing(ReplicaId(2)));
    for _ in 0..2 {
        assert!(script.armed.remove(&Timer::Dropped).is_some());
        let reports = script.timer(Timer::Dropped);
        assert!(reports.contains(&missing) && reports.contains(&delete));
    }
    script.step(Event::Generations(VolumeGenerations::of(2, [])));
    assert!(!script.timer(Timer::Dropped).contains(&missing));
}

#[test]
fn every_member_of_the_newest_membership_must_answer() {
    let mut script = restored(2, &[(4, &[0]), (3, &[0, 1])]);
    assert_eq!(script.open(1), [], "the backup names store 0 too");
    script.now += 3_000 * MS;
    let needed = AttachFault::StoresNeeded(members(&[0]));
    assert_eq!(script.timer(Timer::Attach), [Effect::AttachFailed(needed)]);
}

#[test]
fn a_member_declared_lost_is_not_required_but_counts_if_it_answers() {
    let stamps: [(u64, &[usize]); 2] = [(4, &[0]), (3, &[0, 1])];
    let mut script = restored_without(&[0], 2, &stamps);
    script.open(1);
    script.now += 3_000 * MS;
    let asked = script.timer(Timer::Attach);
    assert!(
        matches!(&asked[..], [Effect::AskVerify { isr, .. }] if *isr == members(&[1])),
        "{asked:?}"
    );
    let mut script = restored_without(&[0], 2, &stamps);
    assert_eq!(script.open(1), [], "the others may know of a snapshot");
    assert_eq!(script.open(0), [verify(4, &[0])]);
}

#[test]
fn the_attach_fails_if_only_a_member_declared_lost_has_the_data() {
    let mut script = restored_without(&[0], 2, &[(4, &[0]), (4, &[0])]);
    assert_eq!(script.open(1), [], "it may still answer");
    script.now += 3_000 * MS;
    let needed = AttachFault::StoresNeeded(members(&[0]));
    assert_eq!(script.timer(Timer::Attach), [Effect::AttachFailed(needed)]);
}

/// The volume has moved since the backup. Store 0 is blank, and metad does not know the store in replica slot 2.
#[test]
fn a_store_unknown_to_metad_is_declared_lost_with_the_one_that_it_replaced() {
    let stamps: [(u64, &[usize]); 2] = [(0, &[]), (5, &[1, 2])];
    let mut script = restored(2, &stamps);
    let unknown = Effect::AttachFailed(AttachFault::UnknownStores(members(&[0])));
    assert_eq!(script.open(1), [unknown]);
    let mut script = restored_without(&[0], 2, &stamps);
    script.stores[0].incomplete = true;
    assert_eq!(script.open(1), [], "it may still answer");
    assert_eq!(script.open(0), [verify(5, &[1])]);
}

/// The volume has gained a replica since the backup, in replica slot 2.
#[test]
fn a_store_declared_lost_for_an_unknown_replica_stays_if_it_answers() {
    let stamps: [(u64, &[usize]); 2] = [(5, &[0, 1, 2]); 2];
    let mut script = restored_without(&[0], 2, &stamps);
    script.open(1);
    assert_eq!(script.open(0), [verify(5, &[0, 1])]);
}

/// The volume was created on two stores per replica, and is now spread over four. Replica slot 8 was filled after the
/// backup, in the shard group of slot 0 or of another slot with the same position in the first stride.
#[test]
fn a_store_unknown_to_metad_can_be_declared_lost_in_a_widened_volume() {
    let open = |declared_lost: &[usize]| {
        let mut grant = Grant {
            verified: false,
            declared_lost: members(declared_lost),
            seq: MembershipSeq(3),
            isr: (0..8).map(at).collect(),
            ..grant(2, 4)
        };
        (grant.map.desired_replicas, grant.map.desired_stride_factor) = (2, 2);
        let layers: Vec<ReplicaSet> = ReplicaSet::with_stride_factor(2).collect();
        for slot in 0..8 {
            let (store, layer) = (
                ReplicaId(1 + u32::from(slot)),
                layers[usize::from(slot / 4)],
            );
            grant.map.assign_slot(slot, store, layer);
        }
        let mut script = Script::with(config(1), grant);
        script.stores[0].incomplete = true;
        for scripted in &mut script.stores[1..] {
            scripted.stamp = (5, members(&[1, 2, 3, 4, 5, 6, 7, 8]));
        }
        script.step(Event::Start);
        script
    };
    let unknown = Effect::AttachFailed(AttachFault::UnknownStores(members(&[0, 2, 4, 6])));
    assert_eq!(open(&[]).open(1), [unknown]);
    let mut script = open(&[0]);
    let asked = (0..8).flat_map(|store| script.open(store));
    assert_eq!(
        asked.collect::<Vec<_>>(),
        [verify(5, &[1, 2, 3, 4, 5, 6, 7])]
    );
}

/// In the backup the volume has left one of its stores. Another store has joined that shard group since.
#[test]
fn an_unknown_store_in_an_empty_shard_group_is_declared_lost_with_any_other() {
    let open = |declared_lost: &[usize]| {
        let mut grant = Grant {
            verified: false,
            declared_lost: members(declared_lost),
            seq: MembershipSeq(3),
            isr: members(&[0]),
            ..grant(2, 1)
        };
        grant.map.free_slot(1);
        let mut script = Script::with(config(1), grant);
        script.stores[0].stamp = (5, members(&[0, 3]));
        script.step(Event::Start);
        script.open(0)
    };
    let unknown = Effect::AttachFailed(AttachFault::UnknownStores(members(&[0])));
    assert_eq!(open(&[]), [unknown]);
    assert_eq!(open(&[0]), [verify(5, &[0])]);
}

#[test]
fn a_blank_disk_is_not_an_answer() {
    let mut script = restored(2, &[(0, &[]), (3, &[0, 1])]);
    script.stores[0].incomplete = true;
    script.open(0);
    assert_eq!(script.open(1), [], "store 0 may have held a newer stamp");
    script.now += 3_000 * MS;
    let needed = AttachFault::StoresNeeded(members(&[0]));
    assert_eq!(script.timer(Timer::Attach), [Effect::AttachFailed(needed)]);
}

#[test]
fn two_memberships_of_one_version_are_refused() {
    let mut script = restored(2, &[(4, &[0]), (4, &[0, 1])]);
    let asked = script.open(1);
    assert_eq!(asked, [], "store 0 has not answered");
    assert_eq!(
        script.open(0),
        [Effect::AttachFailed(AttachFault::Membership)]
    );
}

#[test]
fn marks_of_a_member_that_only_the_stamps_know_are_reconciled() {
    let backup = members(&[0]);
    let grant = Grant {
        verified: false,
        seq: MembershipSeq(3),
        isr: backup,
        ..grant(2, 1)
    };
    let mut script = Script::with(config(1), grant);
    script.stores[0].stamp = (4, members(&[0, 1]));
    script.stores[1].stamp = (4, members(&[0, 1]));
    script.stores[1].marks = vec![0];
    script.step(Event::Start);
    script.open(0);
    let asked = script.open(1);
    assert_eq!(asked, [verify(4, &[0, 1])]);
    let stamps = script.committed(0, 2 << 48, &[0, 1]);
    script.serve(stamps);
    let regions = 1;
    assert!(script.traced.contains(&TraceEvent::Establish { regions }));
    assert!(script.traced.contains(&TraceEvent::Reconciled));
}

#[test]
fn the_verification_is_retried_if_its_answer_is_lost() {
    let mut script = restored(1, &[(3, &[0])]);
    assert_eq!(script.open(0), [verify(3, &[0])]);
    script.now += 2_000 * MS;
    assert_eq!(script.timer(Timer::Metad), [verify(3, &[0])]);
}

/// Otherwise every resilver would ask the stores for the snapshot, which they have dropped.
#[test]
fn a_snapshot_that_is_deleted_before_the_verification_is_answered_is_forgotten() {
    let mut script = restored(1, &[(3, &[0])]);
    let complete = |snapshot| (snapshot, SnapshotState::Complete);
    script.stores[0].generations = VolumeGenerations::of(3, [1, 2].map(complete));
    let asked = script.open(0);
    assert!(matches!(asked[..], [Effect::AskVerify { .. }]), "{asked:?}");
    let left = VolumeGenerations::of(3, [complete(2)]);
    assert_eq!(script.step(Event::Generations(left.clone())), []);
    let stamps = script.committed(0, 2 << 48, &[0]);
    assert_eq!(script.serve(stamps), [Effect::Attached]);
    assert_eq!(script.machine.known_generations(), &left);
}

/// The first release of metad does not flag snapshots as coming from a backup, and the host passes on a pending one
/// repeatedly.
#[test]
fn the_snapshots_of_the_backup_do_not_replace_those_found_on_the_stores() {
    use SnapshotState::{Complete, Pending};
    let backup = VolumeGenerations::of(3, [(2, Pending)]);
    let grant = Grant {
        verified: false,
        seq: MembershipSeq(3),
        generations: backup.clone(),
        ..grant(1, 1)
    };
    let mut script = Script::with(config(1), grant);
    let found = VolumeGenerations::of(3, [(1, Complete), (2, Pending)]);
    script.stores[0].generations = found.clone();
    script.step(Event::Start);
    let asked = script.open(0);
    assert!(matches!(asked[..], [Effect::AskVerify { .. }]), "{asked:?}");
    script.step(Event::Generations(backup));
    script.committed(0, 2 << 48, &[0]);
    assert_eq!(script.machine.known_generations(), &found);
}

#[test]
fn a_stamp_that_metad_does_not_know_of_stops_an_ordinary_attach() {
    let mut script = Script::new(2);
    script.stores[1].stamp = (9, members(&[1]));
    script.step(Event::Start);
    script.open(0);
    assert_eq!(
        script.open(1),
        [Effect::AttachFailed(AttachFault::MetadBehind)]
    );
}

#[test]
fn a_write_that_failed_everywhere_is_flushed_before_its_blocks_are_compared() {
    let mut script = Script::attached(2);
    let sent = script.host(1, write(5, false));
    script.fault(command_to(&sent, 0, |_| true), Fault::Medium);
    let after = script.fault(command_to(&sent, 1, |_| true), Fault::Medium);
    // Either member may hold part of the write in its cache, and a value that was read must not vanish again.
    let flushes: Vec<_> = sends(&after)
        .into_iter()
        .map(|(_, to, what)| (to, what.clone()))
        .collect();
    assert_eq!(flushes, [(0, Command::Flush), (1, Command::Flush)]);
    script.answer(command_to(&after, 0, |_| true), Answer::Done);
    let hashes = script.answer(command_to(&after, 1, |_| true), Answer::Done);
    command_to(&hashes, 0, is_inspect);
    assert_eq!(script.machine.regions_to_reconcile(), 1);
    script.serve(hashes);
    assert_eq!(script.machine.regions_to_reconcile(), 0);
    let again = script.host(2, write(5, false));
    assert_eq!(sends(&again).len(), 2);
}

/// Fails a write of 32 blocks on both members and answers their flushes. Returns the digest requests that follow.
fn compared_again(tracks_blocks: bool) -> (Script, Vec<Effect>) {
    let mut script = Script::new(2);
    script.stores[1].tracks_blocks = tracks_blocks;
    let mut script = script.attach();
    let sent = script.host(
        1,
        HostOpKind::Write {
            range: range(0, 32),
            fua: false,
        },
    );
    script.fault(command_to(&sent, 0, |_| true), Fault::Medium);
    let after = script.fault(command_to(&sent, 1, |_| true), Fault::Medium);
    script.answer(command_to(&after, 0, |_| true), Answer::Done);
    let asked = script.answer(command_to(&after, 1, |_| true), Answer::Done);
    script.sent.clear();
    (script, asked)
}

fn hashes(command: &Command) -> bool {
    matches!(command, Command::Hash(..) | Command::Inspect(..))
}

/// Neither member is removed. A store of release 0.3 does not say which of the blocks are bad.
#[test]
fn reconciliation_rewrites_what_a_member_cannot_read() {
    for (tracks_blocks, rewritten) in [(true, (5, 1)), (false, (0, 32))] {
        let (mut script, asked) = compared_again(tracks_blocks);
        let fault = |at, block| ((at, block) == (0, 5)).then_some(Fault::Medium);
        assert_eq!(serve_with(&mut script, asked, fault), []);
        assert_eq!(script.machine.regions_to_reconcile(), 0);
        assert_eq!(
            (copied(&script, 0), copied(&script, 1)),
            (vec![rewritten], vec![])
        );
        assert!(matches!(
            script.sent[..],
            [
                (1, Command::Read { .. }),
                (0, Command::Write { fua: true, .. })
            ]
        ));
    }
}

/// The volume is being restored from a backup, and one member does not have the blocks yet.
#[test]
fn reconciliation_compares_blocks_once_they_have_been_restored() {
    for tracks_blocks in [true, false] {
        let (mut script, asked) = compared_again(tracks_blocks);
        let mut again = script.serve_except(asked, |to, _| to == 0);
        for _ in 0..20 {
            again = script.fault(command_to(&again, 0, hashes), Fault::NotRestoredYet);
            assert_eq!(again.len(), 1, "{again:?}");
        }
        script.serve(again);
        assert_eq!(script.machine.regions_to_reconcile(), 0);
        assert!(script.sent.iter().all(|(_, what)| hashes(what)));
    }
}

/// As for a read of blocks that are not restored yet, because the bucket may be permanently unreachable.
#[test]
fn io_times_out_while_reconciliation_waits_for_a_restore() {
    let (mut script, asked) = compared_again(false);
    let mut again = script.serve_except(asked, |to, _| to == 0);
    assert_eq!(script.host(7, write(5, false)), []);
    assert_eq!(script.host(8, HostOpKind::Read(range(9, 1))), []);
    script.now += 20_000 * MS;
    assert_eq!(script.host(9, write(11, false)), []);
    for (later_ms, ended) in [
        (9_000, &[][..]),
        (1_000, &[7, 8]),
        (19_000, &[]),
        (1_000, &[9]),
    ] {
        script.now += later_ms * MS;
        again = script.fault(command_to(&again, 0, hashes), Fault::NotRestoredYet);
        let after: Vec<_> = again
            .extract_if(.., |effect| !matches!(effect, Effect::Send { .. }))
            .collect();
        let late = ended.iter().map(|op| failed(*op, HostFault::Medium));
        assert_eq!(after, late.collect::<Vec<_>>());
    }
    script.serve(again);
    assert_eq!(script.run(10, write(5, false)), [done(10)]);
}

/// Each member has lost a block that the other has, and both have lost a third block. They end up identical, and
/// neither is removed.
#[test]
fn members_that_have_all_lost_something_are_made_equal_block_by_block() {
    for tracks_blocks in [true, false] {
        let (mut script, asked) = compared_again(tracks_blocks);
        let fault = |at: usize, block| {
            [[5, 9], [5, 11]][at]
                .contains(&block)
                .then_some(Fault::Lost)
        };
        assert_eq!(serve_with(&mut script, asked, fault), []);
        assert_eq!(script.machine.regions_to_reconcile(), 0);
        let copies_of = |store, block| {
            let copies = copied(&script, store).into_iter();
            copies
                .filter(|(start, blocks)| range(*start, *blocks).overlaps(range(block, 1)))
                .count()
        };
        assert_eq!(
            [5, 9, 11].map(|block| [copies_of(0, block), copies_of(1, block)]),
            [[0, 0], [1, 0], [0, 1]]
        );
        let is_wrong = |what: &Command| {
            matches!(
                what,
                Command::MarkLost(..) | Command::Write { fua: false, .. }
            )
        };
        assert!(!script.sent.iter().any(|(_, what)| is_wrong(what)));
    }
}

#[test]
fn a_copy_that_waits_for_a_member_ends_when_that_member_is_removed() {
    let (mut script, asked) = compared_again(true);
    script.stores[1].differs = vec![0];
    let copy = script.serve_except(asked, |_, what| !hashes(what));
    script.step(Event::PathLost(Members::one(at(1))));
    script.serve(copy);
    assert_eq!(script.machine.regions_to_reconcile(), 1);
    script.lose(1, (0, 1), &[0]);
    assert_eq!(script.machine.regions_to_reconcile(), 0);
}

/// The members may hold different versions.
#[test]
fn blocks_that_no_member_can_read_stay_unreconciled() {
    let (mut script, asked) = compared_again(true);
    script.fault(command_to(&asked, 0, hashes), Fault::Medium);
    script.fault(command_to(&asked, 1, hashes), Fault::Medium);
    assert_eq!(script.machine.regions_to_reconcile(), 1);

    let (mut script, asked) = compared_again(false);
    serve_with(&mut script, asked, |_, _| Some(Fault::Medium));
    assert_eq!(script.machine.regions_to_reconcile(), 1);
}
