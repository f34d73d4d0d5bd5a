//! Tests of flattening a clone.

use crate::apply::clone::test::{create, desired, gone, with_snapshot};
use crate::test::{TestCluster, VOL, replicas, requests};
use crate::{Command, RefusalCode, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, VolumeId};

const CLONE: VolumeId = VolumeId([9; 16]);

const fn change(volume: VolumeId, change: VolumeChange) -> Command {
    Command::ChangeVolume { volume, change }
}

const fn flatten(volume: VolumeId) -> Command {
    change(volume, VolumeChange::Flatten)
}

fn report(it: &mut TestCluster, slot: usize) {
    let nsid = it.state.volumes[&CLONE].slices[slot];
    let reply = it.run(change(CLONE, VolumeChange::SliceFlattened(nsid)));
    assert_eq!(reply, Reply::Done);
}

fn with_clone() -> TestCluster {
    let mut it = with_snapshot();
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it
}

fn is_clone(it: &TestCluster) -> bool {
    it.state.volumes[&CLONE].clone_of.is_some()
}

#[test]
fn the_snapshot_is_released_when_every_in_sync_slice_is_independent() {
    let mut it = with_clone();
    it.run(requests::delete_snapshot(VOL, 1));
    assert!(desired(&it, CLONE).iter().all(|s| !s.independent));
    assert_eq!(flatten(CLONE).required_level(), Level(13));
    assert_eq!(it.run(flatten(CLONE)), Reply::Done);
    for slot in 0..3 {
        assert!(is_clone(&it) && it.state.volumes[&VOL].retained.contains_key(&Generation(1)));
        let slices = desired(&it, CLONE);
        assert!(slices.iter().all(|s| s.independent && s.parent.is_some()));
        assert_eq!(it.run(flatten(CLONE)), Reply::Done);
        report(&mut it, slot);
    }
    assert!(!is_clone(&it) && it.state.volumes[&VOL].retained.is_empty());
    let slices = desired(&it, CLONE);
    assert!(slices.iter().all(|s| s.independent && s.parent.is_none()));
    let events = it
        .state
        .events
        .iter()
        .filter(|e| e.kind.contains("Flatten"));
    let texts: Vec<&str> = events.map(|e| e.text.as_str()).collect();
    assert!(texts.len() == 2 && texts[1].contains("v@mon"), "{texts:?}");
    report(&mut it, 0);
    assert_eq!(it.run(flatten(CLONE)), Reply::Done);
    assert_eq!(it.state.volumes[&CLONE].flatten, None);
    it.run(Command::ForceDetach { volume: VOL });
    assert_eq!(it.run(requests::delete(VOL, false)), Reply::Done);
}

/// Flattens a clone whose slices report these losses, and returns the texts of the events about lost blocks.
fn flatten_with_losses(losses: [u64; 3]) -> Vec<String> {
    let mut it = with_clone();
    it.run(flatten(CLONE));
    let slices = it.state.volumes[&CLONE].slices.clone();
    for (slot, lost_bytes) in losses.into_iter().enumerate() {
        if lost_bytes == 0 {
            report(&mut it, slot);
            continue;
        }
        let nsid = slices[slot];
        let loss = VolumeChange::SliceFlattenedWithLoss { nsid, lost_bytes };
        let loss = change(CLONE, loss);
        assert_eq!(loss.required_level(), Level(14));
        for _ in 0..2 {
            assert_eq!(it.run(loss.clone()), Reply::Done);
        }
    }
    assert!(!is_clone(&it) && it.state.volumes[&CLONE].flatten_losses.is_empty());
    let events = it.state.events.iter().filter(|e| e.is_flatten_loss());
    events.map(|e| e.text.clone()).collect()
}

#[test]
fn a_flatten_with_lost_blocks_completes_and_reports_them_once() {
    let texts = flatten_with_losses([8192; 3]);
    let is_reported = texts.len() == 1 && texts[0].contains("c has lost at least 8192 bytes");
    assert!(is_reported, "{texts:?}");
}

#[test]
fn a_flatten_reports_no_loss_if_one_replica_has_all_blocks() {
    assert!(flatten_with_losses([8192, 0, 8192]).is_empty());
}

#[test]
fn a_store_that_leaves_the_in_sync_set_is_not_awaited() {
    let mut it = with_clone();
    it.attach_volume(CLONE, 2);
    it.run(flatten(CLONE));
    let volume = it.state.volumes[&CLONE].clone();
    let slots = volume.slices_by_slot().filter(|(_, store, _)| store.0 != 3);
    slots.for_each(|(slot, ..)| report(&mut it, slot.into()));
    assert!(is_clone(&it));
    let remaining = replicas(&[1, 2]);
    it.run(requests::set_isr(
        CLONE,
        volume.epoch,
        volume.seq.0,
        remaining,
    ));
    assert!(!is_clone(&it));
}

#[test]
fn a_report_resumes_a_flatten_that_metad_has_no_record_of() {
    let mut it = with_clone();
    report(&mut it, 0);
    assert!(desired(&it, CLONE).iter().all(|s| s.independent));
    (1..3).for_each(|slot| report(&mut it, slot));
    assert!(!is_clone(&it));
}

#[test]
fn a_clone_that_is_deleted_during_its_flatten_keeps_its_parent_until_it_is_gone() {
    let mut it = with_clone();
    it.run(requests::delete_snapshot(VOL, 1));
    it.run(flatten(CLONE));
    it.run(requests::delete(CLONE, false));
    (0..3).for_each(|slot| report(&mut it, slot));
    assert!(is_clone(&it));
    assert_eq!(it.refused(flatten(CLONE)), RefusalCode::NotReady);
    gone(&mut it, CLONE);
    assert!(it.state.volumes[&VOL].retained.is_empty());
}

#[test]
fn a_retired_parent_is_deleted_when_its_last_clone_is_flattened() {
    let mut it = with_clone();
    it.run(requests::delete_snapshot(VOL, 1));
    it.run(Command::ForceDetach { volume: VOL });
    it.run(change(VOL, VolumeChange::Retire));
    assert!(it.state.volumes[&VOL].retired);
    (0..3).for_each(|slot| report(&mut it, slot));
    assert!(desired(&it, VOL).iter().all(|slice| slice.remove));
}

#[test]
fn a_clone_that_is_being_created_or_is_in_the_trash_is_refused() {
    let mut it = with_snapshot();
    it.run(create(CLONE, "c", VOL, 1));
    assert_eq!(it.refused(flatten(CLONE)), RefusalCode::NotReady);
    it.confirm_all();
    let trash = VolumeChange::Trash {
        with_snapshots: false,
        keep_s: 60,
    };
    it.run(change(CLONE, trash));
    assert_eq!(it.refused(flatten(CLONE)), RefusalCode::NotReady);
    assert_eq!(
        it.refused(flatten(VolumeId([99; 16]))),
        RefusalCode::NotFound
    );
}
