//! Tests the decisions on held slices, with stores whose images are as new as their epochs say.

use crate::apply::clone::test::create;
use crate::query::shard_without;
use crate::test::{TestCluster, VOL, replicas, requests};
use crate::{
    Command, FoundMembers, HeldImage, HeldReport, HoldState, NewVolume, RefusalCode, Reply,
    VolumeChange,
};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::StoreFindings;
use shardmap::level::Level;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

const CLONE: VolumeId = VolumeId([9; 16]);
const KEPT: Option<bool> = Some(true);
const DISCARDED: Option<bool> = Some(false);

fn ring(stride: u16, replicas: u8) -> TestCluster {
    let mut it = TestCluster::with_servers(stride.into());
    it.run(Command::CreateVolume(NewVolume {
        replicas,
        stride: Some(stride),
        ..NewVolume::new(VOL, "v", 1 << 30)
    }));
    it.confirm_all();
    it
}

fn with_clone() -> TestCluster {
    let mut it = ring(3, 3);
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "mon"));
    it.run(requests::complete(VOL, epoch, 1));
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it
}

fn revert(it: &mut TestCluster, stores: &[u32]) {
    for store in stores.iter().copied().map(StoreId) {
        assert_eq!(it.run(Command::HoldSlices { store }), Reply::Done);
    }
}

fn nsid_on(it: &TestCluster, volume: VolumeId, store: u32) -> Nsid {
    let mut slices = it.state.volumes[&volume].slices_by_slot();
    slices.find(|(_, on, _)| on.0 == store).unwrap().2
}

/// Returns a report for which all stores answer. A higher store has a newer image.
fn report(it: &TestCluster, volume: VolumeId, store: u32) -> HeldReport {
    let image = HeldImage {
        head: Generation(1),
        stamp_seq: MembershipSeq(1),
        epoch: Epoch(store.into()),
    };
    HeldReport {
        store: StoreId(store),
        nsid: nsid_on(it, volume, store),
        volume,
        image: Some(image),
        is_flagged: true,
        has_clones: false,
        sources: replicas(&[1, 2, 3, 4, 5]),
        found: None,
    }
}

/// Returns whether the slice is kept, or `None` if it stays held.
fn ask(
    it: &mut TestCluster,
    volume: VolumeId,
    store: u32,
    edit: impl FnOnce(&mut HeldReport),
) -> Option<bool> {
    let mut report = report(it, volume, store);
    edit(&mut report);
    let reply = it.run(Command::DecideHeldSlice(Box::new(report.clone())));
    let Reply::Kept(kept) = reply else {
        assert_eq!(reply, Reply::Done);
        assert!(
            it.state.repeats_wait(&report),
            "a repetition would fill the log"
        );
        return None;
    };
    Some(kept.contains(&report.nsid))
}

fn keep_held(it: &mut TestCluster) -> bool {
    let (volume, change) = (VOL, VolumeChange::KeepHeld);
    it.run(Command::ChangeVolume { volume, change }) == Reply::Done
}

/// Returns what the inventories show if the record is current and these stores hold their slices.
fn found(it: &TestCluster, held: &[u32]) -> FoundMembers {
    let volume = &it.state.volumes[&VOL];
    let members = volume
        .isr
        .iter()
        .map(|store| nsid_on(it, VOL, store.0))
        .collect();
    let held: BTreeSet<Nsid> = held.iter().map(|store| nsid_on(it, VOL, *store)).collect();
    FoundMembers {
        seq: volume.seq,
        held: &held & &members,
        members,
        size_blocks: volume.map.size_blocks,
    }
}

/// Lets each store ask once, and removes those that get a decision.
fn ask_all(it: &mut TestCluster, held: &mut Vec<u32>, kept: &mut Vec<u32>) {
    for store in held.clone() {
        let found = Some(found(it, held));
        if let Some(is_kept) = ask(it, VOL, store, |report| report.found = found) {
            held.retain(|other| *other != store);
            kept.extend(is_kept.then_some(store));
        }
    }
}

#[test]
fn every_subset_of_stores_can_be_reverted_with_up_to_two_restores() {
    for (stride, count) in [(2, 1), (3, 3), (3, 2), (4, 2), (5, 3)] {
        for subset in 1..1 << stride {
            let stores =
                Vec::from_iter((1..=u32::from(stride)).filter(|it| subset >> (it - 1) & 1 == 1));
            (0..3).for_each(|restores| recover(ring(stride, count), &stores, restores));
        }
    }
}

fn recover(mut it: TestCluster, stores: &[u32], restores: u16) {
    let (backup, map) = (
        it.state.volumes[&VOL].clone(),
        it.state.volumes[&VOL].map.clone(),
    );
    let case = format!("{stores:?} of {:?}, {restores} restores", map.shape);
    let (mut held, mut kept, mut accepted) = (stores.to_vec(), Vec::new(), false);
    revert(&mut it, stores);
    for lineage in 2..2 + restores {
        *it.state.volumes.get_mut(&VOL).unwrap() = backup.clone();
        it.run(Command::BeginLineage { lineage });
        ask_all(&mut it, &mut held, &mut kept);
    }
    for _ in 0..5 {
        ask_all(&mut it, &mut held, &mut kept);
        accepted |= keep_held(&mut it);
        let volume = &it.state.volumes[&VOL];
        if !volume.verified && volume.isr.is_disjoint(&replicas(&held)) {
            let members = Vec::from_iter(volume.isr.iter().map(|store| store.0));
            it.verify(VOL, &members);
        }
    }
    assert!(held.is_empty(), "{case}: {held:?} stay held");
    let (volume, current) = (&it.state.volumes[&VOL], &backup.isr - &replicas(stores));
    let (served, kept) = (&volume.isr - &volume.reverted_stores, replicas(&kept));
    assert_eq!(served, &current | &kept, "{case}");
    assert_eq!(shard_without(&map, &served), None, "{case}");
    for store in &kept {
        let others = &served - &[*store].into();
        assert!(
            shard_without(&map, &others).is_some(),
            "{case}: {store} is not needed"
        );
    }
    let is_mixed = map.existing_period().any(|shard| {
        let here: BTreeSet<ReplicaId> = map.stores_of(shard).collect();
        !here.is_disjoint(&kept) && (&here & &served).len() > 1
    });
    assert_eq!(accepted, is_mixed, "{case}");
}

#[test]
fn the_newest_image_is_kept_and_reported_until_it_is_accepted() {
    let mut it = ring(3, 3);
    revert(&mut it, &[1, 2, 3]);
    let answers = [3, 1, 2, 3, 3, 1].map(|store| ask(&mut it, VOL, store, |_| ()));
    assert_eq!(answers, [None, None, DISCARDED, KEPT, KEPT, DISCARDED]);
    assert_eq!(
        it.state.volumes[&VOL].holds[&ReplicaId(3)].state,
        HoldState::Kept
    );
    let (volume, change) = (VOL, VolumeChange::EndRevert);
    it.run(Command::ChangeVolume { volume, change });
    assert!(it.state.volumes[&VOL].holds.is_empty());
}

#[test]
fn a_blank_disk_never_wins_against_an_image() {
    for blank in [1, 2] {
        let mut it = ring(2, 2);
        it.attach(1);
        revert(&mut it, &[1, 2]);
        assert_eq!(ask(&mut it, VOL, 3 - blank, |_| ()), None);
        assert_eq!(ask(&mut it, VOL, blank, |it| it.image = None), DISCARDED);
        assert_eq!(ask(&mut it, VOL, 3 - blank, |_| ()), KEPT);
    }
}

#[test]
fn a_full_replica_wins_against_a_newer_s3_slice() {
    let mut it = TestCluster::with_s3_replica(2);
    revert(&mut it, &[1, 2]);
    assert_eq!(
        [1, 2, 1].map(|store| ask(&mut it, VOL, store, |_| ())),
        [None, DISCARDED, KEPT]
    );
}

#[test]
fn an_image_waits_for_a_silent_store_until_that_is_declared_lost() {
    let mut it = ring(2, 2);
    revert(&mut it, &[1]);
    assert_eq!(ask(&mut it, VOL, 1, |it| it.sources.clear()), None);
    assert!(!keep_held(&mut it));
    let declare_lost = |store| Command::DeclareStoreLost {
        store: StoreId(store),
    };
    assert_eq!(it.run(declare_lost(2)), Reply::Done);
    assert_eq!(it.refused(declare_lost(1)), RefusalCode::LastReplica);
    assert_eq!(ask(&mut it, VOL, 1, |it| it.sources.clear()), KEPT);
}

/// metad cannot tell whether the resilver preceded the revert.
#[test]
fn a_replica_joins_only_after_its_hold_has_ended() {
    let mut it = ring(3, 3);
    let epoch = it.attach(1).epoch;
    it.run(requests::set_isr(VOL, epoch, 1, replicas(&[2, 3])));
    revert(&mut it, &[1]);
    let join = |seq| requests::set_isr(VOL, epoch, seq, replicas(&[1, 2, 3]));
    assert!(matches!(it.run(join(2)), Reply::Stale { .. }));
    assert_eq!(ask(&mut it, VOL, 1, |it| it.image = None), DISCARDED);
    assert!(matches!(it.run(join(3)), Reply::IsrSet(_)));
    assert!(it.state.volumes[&VOL].reverted_stores.is_empty());
}

#[test]
fn an_unproved_claim_does_not_discard_a_held_last_copy() {
    let mut it = ring(2, 1);
    revert(&mut it, &[1]);
    let (volume, change) = (VOL, VolumeChange::SliceReverted(nsid_on(&it, VOL, 1)));
    it.run(Command::ChangeVolume { volume, change });
    assert_eq!(ask(&mut it, VOL, 1, |_| ()), KEPT);
}

#[test]
fn a_report_that_follows_an_outdated_list_holds_nothing() {
    let mut it = ring(2, 2);
    ask(&mut it, VOL, 1, |it| {
        (it.is_flagged, it.image) = (false, None)
    });
    assert!(it.state.volumes[&VOL].reverted_stores.is_empty());
}

#[test]
fn the_last_copy_of_a_clone_is_kept_beside_its_held_parent() {
    let mut it = with_clone();
    let epoch = it.attach_volume(CLONE, 2).epoch;
    it.run(requests::set_isr(CLONE, epoch, 1, replicas(&[1])));
    revert(&mut it, &[1]);
    assert_eq!(ask(&mut it, VOL, 1, |it| it.has_clones = true), None);
    assert!(it.state.volumes[&VOL].divergent.is_empty());
    assert_eq!(
        ask(&mut it, CLONE, 1, |_| ()),
        None,
        "the others have left since the image"
    );
    let later = |it: &mut HeldReport| it.image.as_mut().unwrap().stamp_seq = MembershipSeq(2);
    assert_eq!(ask(&mut it, CLONE, 1, later), KEPT);
    assert_eq!(ask(&mut it, VOL, 1, |it| it.has_clones = true), None);
    assert_eq!(it.state.volumes[&VOL].divergent, replicas(&[1]));
}

#[test]
fn a_clone_is_kept_on_the_store_of_its_parent() {
    let mut it = with_clone();
    revert(&mut it, &[1, 2, 3]);
    let newest_first =
        |it: &mut HeldReport| it.image.as_mut().unwrap().epoch = Epoch((9 - it.store.0).into());
    assert_eq!(
        [1, 2, 3].map(|store| ask(&mut it, CLONE, store, newest_first)),
        [None; 3]
    );
    assert_eq!(
        [1, 2, 3].map(|store| ask(&mut it, VOL, store, |it| it.has_clones = true)),
        [None, None, KEPT]
    );
    assert_eq!(
        [1, 2, 3].map(|store| ask(&mut it, CLONE, store, newest_first)),
        [DISCARDED, DISCARDED, KEPT]
    );
}

#[test]
fn an_unknown_clone_is_discarded_only_if_metad_has_deleted_it() {
    let mut it = with_clone();
    let command = Command::DecideHeldSlice(Box::new(report(&it, CLONE, 1)));
    assert_eq!(command.required_level(), Level(15));
    it.delete(CLONE);
    assert_eq!(it.run(command.clone()), Reply::Kept([].into()));
    it.restore(2);
    assert_eq!(it.run(command), Reply::Done);
}

#[test]
fn a_leftover_of_a_lost_history_stays_although_its_volume_has_continued() {
    let mut it = ring(3, 3);
    it.run(Command::BeginLineage { lineage: 2 });
    it.verify(VOL, &[1, 2, 3]);
    assert_eq!(ask(&mut it, VOL, 1, |it| it.nsid = Nsid(9)), None);
}

#[test]
fn a_verification_does_not_serve_an_image_that_lacks_a_snapshot() {
    let mut it = with_clone();
    it.run(Command::BeginLineage { lineage: 2 });
    let mut kept = Vec::new();
    ask_all(&mut it, &mut vec![1, 2, 3], &mut kept);
    let reply = it.request_verification(VOL, &kept);
    assert!(matches!(reply, Reply::Stale { .. }), "{reply:?}");
    assert!(it.state.volumes[&VOL].verified && it.state.volumes[&VOL].reverted);
}

#[test]
fn a_restore_preserves_the_warning_about_a_kept_image() {
    let restored = || {
        let mut it = ring(1, 1);
        revert(&mut it, &[1]);
        assert_eq!(ask(&mut it, VOL, 1, |_| ()), KEPT);
        it.run(Command::BeginLineage { lineage: 2 });
        it
    };
    let mut it = restored();
    it.verify(VOL, &[1]);
    let holds = &it.state.volumes[&VOL].holds;
    assert_eq!(holds[&ReplicaId(1)].state, HoldState::Kept);
    let reverted_again = ask(&mut restored(), VOL, 1, |_| ());
    assert_eq!(reverted_again, None);
}

#[test]
fn a_verification_notices_an_image_that_the_lost_lineage_has_kept() {
    for found in [
        VolumeGenerations::of(1, []),
        VolumeGenerations::of(2, [(1, SnapshotState::Pending)]),
    ] {
        let mut it = with_clone();
        it.run(Command::BeginLineage { lineage: 2 });
        let grant = it.attach(1);
        let reply = it.run(Command::VerifyMembership {
            volume: VOL,
            epoch: grant.epoch,
            seq: grant.seq,
            found: StoreFindings {
                seq: grant.seq,
                generations: found,
                size_blocks: 0,
                unfinished: Unfinished::Nothing,
            },
            isr: grant.isr,
        });
        assert!(matches!(reply, Reply::Stale { .. }), "{reply:?}");
        assert!(it.state.volumes[&VOL].reverted);
    }
}
