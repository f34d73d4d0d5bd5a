use super::*;
use crate::explain::lines;
use crate::fixtures::{EMPTY_CLUSTER, volume};
use control_state::fixtures::replicas;
use control_state::{Origin, SliceHold};
use shardmap::generations::SnapshotState::Complete;
use shardmap::units::{MembershipSeq, VolumeId};

/// Returns a volume whose only in-sync store, store 1, is offline.
fn without_first() -> VolumeView {
    let mut v = volume([true, false, false]);
    v.slices
        .iter_mut()
        .for_each(|it| it.liveness = Liveness::Online);
    v.slices[0].liveness = Liveness::Offline;
    v
}

/// Returns a slice that was last stamped with `seq`, and has all snapshots below `head`.
fn left_at(seq: u64, head: u32) -> Found {
    let mut found = Found::default();
    found.status.stamp_seq = MembershipSeq(seq);
    found.has = VolumeGenerations::of(head, (1..head).map(|it| (it, Complete)));
    found
}

fn half_resilvered(mut found: Found) -> Found {
    found.status.unfinished = Unfinished::Resilver;
    found
}

fn chosen(v: &VolumeView, second: Found, third: Found) -> Choice {
    let found = [(Nsid(2), second), (Nsid(3), third)].into();
    let snapshots = [Generation(1), Generation(2)].into();
    choose(v, &found, &snapshots).unwrap().unwrap()
}

#[test]
fn the_newest_whole_replica_is_accepted() {
    let v = without_first();
    let choice = chosen(&v, left_at(2, 2), left_at(1, 1));
    assert_eq!(choice.acceptance.members, replicas(&[2]));
    assert_eq!(choice.acceptance.older, replicas(&[3]));
    assert_eq!(choice.acceptance.lost_snapshots, [Generation(2)].into());
    assert!(choice.partial.is_empty() && choice.overlapping.is_empty() && !choice.is_mixed);

    let choice = chosen(&v, half_resilvered(left_at(2, 3)), left_at(1, 1));
    assert_eq!(choice.acceptance.members, replicas(&[3]));
    assert!(choice.partial.is_empty() && choice.acceptance.older.is_empty());
}

#[test]
fn a_half_resilvered_replica_is_preferred_to_a_blank_one_and_reported() {
    let mut blank = left_at(3, 3);
    blank.status.incomplete = true;
    let choice = chosen(&without_first(), blank, half_resilvered(left_at(1, 3)));
    assert_eq!(
        (&choice.accepted, &choice.partial),
        (&replicas(&[3]), &replicas(&[3]))
    );
    assert_eq!(choice.acceptance.unfinished, Unfinished::Nothing);
}

#[test]
fn a_replica_that_shares_shards_with_a_current_one_is_compared() {
    let mut v = without_first();
    (v.map.shape.replicas, v.slices[2].in_sync) = (2, true);
    let choice = chosen(&v, left_at(1, 3), left_at(2, 3));
    assert_eq!(choice.acceptance.members, replicas(&[2, 3]));
    assert!(choice.is_mixed && choice.overlapping == replicas(&[2]));
    let regions = regions_of(&v, ReplicaId(2)).count();
    assert!(
        (672..=688).contains(&regions),
        "two thirds of 1024: {regions}"
    );
}

#[test]
fn nothing_is_accepted_while_newer_data_may_answer() {
    let mut v = without_first();
    v.slices[0].liveness = Liveness::Suspect;
    assert!(check(&v, &[]).unwrap_err().contains("may come back"));
    v.slices[0].liveness = Liveness::Online;
    let found = (1..=3).map(|it| (Nsid(it), left_at(1, 1))).collect();
    assert_eq!(choose(&v, &found, &BTreeSet::new()), Ok(None));
    assert!(!is_needed(&v));
}

/// Makes each volume a clone of the previous one. Their names are `v`, `c1`, `c2` and so on.
fn chain<const N: usize>(mut all: [VolumeView; N]) -> [VolumeView; N] {
    for at in 1..N {
        all[at].id = VolumeId([100 + u8::try_from(at).unwrap(); 16]);
        all[at].name = format!("c{at}");
        all[at].begins_with = Some(Origin {
            volume: all[at - 1].id,
            generation: Generation(1),
        });
    }
    all
}

#[test]
fn a_clone_is_accepted_before_its_parent() {
    let all = chain([without_first(), without_first()]);
    let refusal = check(&all[0], &all).unwrap_err();
    assert!(refusal.contains("accept-stale c1` first"), "{refusal}");
    assert_eq!(check(&all[1], &all), Ok(()));
}

#[test]
fn a_clone_of_a_healthy_clone_is_accepted_first_too() {
    let all = chain([without_first(), volume([true; 3]), without_first()]);
    assert_eq!(check(&all[0], &all[..2]), Ok(()));
    let refusal = check(&all[0], &all).unwrap_err();
    assert!(refusal.contains("accept-stale c2` first"), "{refusal}");
    assert_eq!(check(&all[2], &all), Ok(()));
}

#[test]
fn a_clone_whose_image_waits_for_the_operator_is_decided_before_its_parent() {
    let reverted = || {
        let mut v = without_first();
        (v.slices[0].liveness, v.slices[0].in_sync) = (Liveness::Online, false);
        v.slices[0].hold = Some(SliceHold {
            state: HoldState::Operator,
            ..SliceHold::default()
        });
        v
    };
    let all = chain([reverted(), reverted()]);
    let refusal = check(&all[0], &all).unwrap_err();
    assert!(refusal.contains("volume explain c1`"), "{refusal}");
    assert_eq!(check(&all[1], &all), Ok(()));
}

#[test]
fn the_explanation_names_the_command_instead_of_a_resilver() {
    let text = lines(&without_first(), EMPTY_CLUSTER).join("\n");
    assert!(text.contains("`ubsctl volume accept-stale v`"), "{text}");
    assert!(!text.contains("soon"), "{text}");
}

#[test]
fn a_replica_that_an_interrupted_command_has_accepted_is_chosen_again() {
    let mut v = without_first();
    (v.map.shape.replicas, v.head, v.reverted) = (2, Generation(3), true);
    (
        v.slices[0].in_sync,
        v.slices[1].in_sync,
        v.slices[2].in_sync,
    ) = (false, true, true);
    assert_eq!(
        chosen(&v, left_at(1, 2), left_at(2, 3)).accepted,
        replicas(&[2])
    );
}

#[test]
fn nothing_is_discarded_that_may_be_newer_and_is_about_to_answer() {
    let mut v = without_first();
    v.slices[1].liveness = Liveness::Suspect;
    assert!(check(&v, &[]).unwrap_err().contains("may come back"));
    (v.slices[1].liveness, v.slices[1].hold) = (Liveness::Online, Some(SliceHold::default()));
    assert!(
        check(&v, &[])
            .unwrap_err()
            .contains("a reverted store holds")
    );
}
