//! Tests of creating and deleting clones.

use crate::desired_state::slices_of_server;
use crate::test::{self, TestCluster, VOL, requests};
use crate::{
    Command, DesiredSlice, NewVolume, Origin, Phase, Refusal, RefusalCode, Reply, SliceParent,
    VolumeChange,
};
use shardmap::level::Level;
use shardmap::units::{Generation, Nsid, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

const CLONE: VolumeId = VolumeId([9; 16]);

pub(in crate::apply) fn create(
    id: VolumeId,
    name: &str,
    volume: VolumeId,
    generation: u32,
) -> Command {
    Command::CreateClone {
        id,
        name: name.into(),
        origin: Origin {
            volume,
            generation: Generation(generation),
        },
        avoid: BTreeSet::new(),
    }
}

/// Builds a volume that is attached to host 1 and has the complete snapshot `mon`.
pub(in crate::apply) fn with_snapshot() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "mon"));
    it.run(requests::complete(VOL, epoch, 1));
    it
}

/// Reduces the in-sync set of [`VOL`] to these stores.
fn remain(it: &mut TestCluster, stores: &[u32]) {
    let volume = &it.state.volumes[&VOL];
    let (epoch, seq) = (volume.epoch, volume.seq);
    it.run(requests::set_isr(VOL, epoch, seq.0, test::replicas(stores)));
}

pub(in crate::apply) fn desired(it: &TestCluster, volume: VolumeId) -> Vec<DesiredSlice> {
    let all = (1..4).flat_map(|s| slices_of_server(&it.state, ServerId(s)));
    all.filter(|s| s.volume == volume).collect()
}

/// Confirms the removal of the volume's slices, as the storageds would.
pub(in crate::apply) fn gone(it: &mut TestCluster, volume: VolumeId) {
    for slice in desired(it, volume) {
        assert!(slice.remove);
        let (store, nsid) = (slice.store, slice.nsid);
        it.run(Command::ConfirmSliceGone { store, nsid });
    }
}

#[test]
fn a_clone_has_its_slices_on_the_stores_of_its_parent() {
    let mut it = with_snapshot();
    assert_eq!(it.run(create(CLONE, "c", VOL, 1)), Reply::Volume(CLONE));
    let (parent, clone) = (&it.state.volumes[&VOL], &it.state.volumes[&CLONE]);
    assert_eq!((&clone.map, clone.phase), (&parent.map, Phase::Creating));
    let slices = desired(&it, CLONE);
    assert_eq!(slices.len(), 3);
    for slice in slices {
        let beside = desired(&it, VOL);
        let beside = beside
            .iter()
            .find(|s| s.position == slice.position)
            .unwrap();
        let parent = SliceParent {
            nsid: beside.nsid,
            generation: Generation(1),
        };
        assert_eq!((slice.parent, slice.store), (Some(parent), beside.store));
        assert!(!slice.confirmed, "a new clone is fully replicated");
    }
    it.confirm_all();
    assert_eq!(it.state.volumes[&CLONE].phase, Phase::Ready);
}

#[test]
fn a_store_that_is_behind_is_not_waited_for_and_gets_an_incomplete_slice() {
    let mut it = with_snapshot();
    remain(&mut it, &[1, 2]);
    it.run(create(CLONE, "c", VOL, 1));
    let in_sync: BTreeSet<ReplicaId> = [ReplicaId(1), ReplicaId(2)].into();
    assert_eq!(it.state.volumes[&CLONE].isr, in_sync);
    let slices = desired(&it, CLONE);
    let reported: Vec<bool> = slices.iter().map(|s| s.confirmed).collect();
    assert_eq!(reported, [false, false, true]);
    it.confirm(slices[0].nsid);
    assert_eq!(it.state.volumes[&CLONE].phase, Phase::Creating);
    it.confirm(slices[1].nsid);
    let clone = &it.state.volumes[&CLONE];
    assert_eq!(clone.phase, Phase::Ready);
    let before = clone.offline_resilver.expect("a storaged resilvers it");
    it.confirm(slices[2].nsid);
    let after = it.state.volumes[&CLONE].offline_resilver.unwrap();
    assert!(after.due_index > before.due_index, "now it may succeed");
}

#[test]
fn joining_the_in_sync_set_confirms_the_slice() {
    let mut it = with_snapshot();
    remain(&mut it, &[1, 2]);
    it.run(create(CLONE, "c", VOL, 1));
    let slices = desired(&it, CLONE);
    it.confirm(slices[0].nsid);
    it.confirm(slices[1].nsid);
    let grant = it.attach_volume(CLONE, 2);
    assert_eq!(grant.view, None);
    let isr = [1, 2, 3].map(ReplicaId).into();
    it.run(requests::set_isr(CLONE, grant.epoch, 1, isr));
    assert!(it.state.slices[&slices[2].nsid].confirmed);
}

#[test]
fn only_complete_snapshots_are_cloned_and_not_too_deep() {
    let mut it = with_snapshot();
    it.run(requests::snapshot(&[VOL], "tue"));
    assert_eq!(
        it.refused(create(CLONE, "c", VOL, 2)),
        RefusalCode::NotReady
    );
    assert_eq!(
        it.refused(create(CLONE, "c", VOL, 3)),
        RefusalCode::NotFound
    );
    assert_eq!(
        it.refused(create(CLONE, "v", VOL, 1)),
        RefusalCode::NameTaken
    );
    let mut parent = VOL;
    for depth in 0..9u8 {
        let id = VolumeId([10 + depth; 16]);
        let command = create(id, &format!("c{depth}"), parent, 1);
        if depth == 8 {
            assert_eq!(it.refused(command), RefusalCode::Limit);
            break;
        }
        it.run(command);
        it.confirm_all();
        it.run(requests::snapshot(&[id], "s"));
        let epoch = it.attach_volume(id, 2).epoch;
        it.run(requests::complete(id, epoch, 1));
        parent = id;
    }
}

#[test]
fn a_parent_cannot_be_deleted_and_its_deleted_snapshot_is_retained() {
    let mut it = with_snapshot();
    let second = VolumeId([10; 16]);
    it.run(create(CLONE, "c", VOL, 1));
    it.run(create(second, "d", VOL, 1));
    it.confirm_all();
    it.run(Command::ForceDetach { volume: VOL });
    assert_eq!(
        it.refused(requests::delete(VOL, true)),
        RefusalCode::StillUsed
    );
    assert_eq!(it.run(requests::delete_snapshot(VOL, 1)), Reply::Done);
    assert_eq!(
        it.refused(requests::delete_snapshot(VOL, 1)),
        RefusalCode::NotFound
    );
    assert_eq!(
        it.refused(create(VolumeId([11; 16]), "e", VOL, 1)),
        RefusalCode::NotFound
    );
    let keeps = |it: &TestCluster| {
        let generations = desired(it, VOL)[0].generations.clone().unwrap();
        generations.snapshots.contains_key(&Generation(1))
    };
    assert!(keeps(&it) && it.state.volumes[&VOL].snapshots.is_empty());
    // The snapshot's name is free again.
    it.run(requests::snapshot(&[VOL], "mon"));
    for clone in [CLONE, second] {
        assert_eq!(
            it.refused(requests::delete(VOL, true)),
            RefusalCode::StillUsed
        );
        it.run(requests::delete(clone, true));
        assert!(keeps(&it), "until the last clone is gone from the stores");
        gone(&mut it, clone);
    }
    assert!(!keeps(&it));
    assert_eq!(it.run(requests::delete(VOL, true)), Reply::Done);
}

#[test]
fn the_parent_of_each_slice_has_a_lower_number() {
    let mut it = with_snapshot();
    it.run(create(CLONE, "c", VOL, 1));
    let lower = |s: &DesiredSlice| {
        s.parent
            .is_some_and(|p| p.nsid < s.nsid && p.nsid != Nsid(0))
    };
    assert!(desired(&it, CLONE).iter().all(lower));
}

#[test]
fn a_volume_and_its_clone_are_deleted_together_and_the_clone_goes_first() {
    let mut it = with_snapshot();
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it.run(Command::ForceDetach { volume: VOL });
    it.run(requests::delete(CLONE, true));
    it.run(requests::delete(VOL, true));
    assert!(desired(&it, VOL).iter().all(|slice| !slice.remove));
    let before = it.state.servers[&ServerId(1)].desired_index;
    gone(&mut it, CLONE);
    assert!(it.state.servers[&ServerId(1)].desired_index > before);
    gone(&mut it, VOL);
    assert!(it.state.volumes.is_empty());
}

/// No storaged is left to confirm the removal of a slice.
#[test]
fn when_all_stores_are_lost_volumes_with_clones_can_be_removed() {
    let mut it = with_snapshot();
    it.run(create(CLONE, "c", VOL, 1));
    it.confirm_all();
    it.run(Command::ForceDetach { volume: VOL });
    it.run(requests::delete(CLONE, true));
    it.run(requests::delete(VOL, true));
    for store in (1..4).map(StoreId) {
        it.run(Command::RemoveStore { store });
    }
    assert!(it.state.volumes.is_empty() && it.state.stores.is_empty());
}

#[test]
fn a_volume_follows_its_clone_into_the_trash_and_leaves_it_first() {
    let change = |volume, change| Command::ChangeVolume { volume, change };
    let trash = |volume| {
        change(
            volume,
            VolumeChange::Trash {
                with_snapshots: true,
                keep_s: 60,
            },
        )
    };
    let restore = |volume| change(volume, VolumeChange::Restore(String::new()));
    let with_clone_in_trash = |level| {
        let mut it = TestCluster::at_level(level, 3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        it.run(Command::ClearDesiredAttachment { volume: VOL });
        it.run(Command::Detach { volume: VOL, epoch });
        it.run(create(CLONE, "c", VOL, 1));
        it.confirm_all();
        assert_eq!(it.refused(trash(VOL)), RefusalCode::StillUsed);
        assert_eq!(it.run(trash(CLONE)), Reply::Done);
        it
    };
    assert_eq!(
        with_clone_in_trash(Level(12)).refused(trash(VOL)),
        RefusalCode::StillUsed
    );

    let mut it = with_clone_in_trash(Level(13));
    assert_eq!(it.run(trash(VOL)), Reply::Done);
    assert_eq!(
        it.refused(requests::delete(VOL, true)),
        RefusalCode::StillUsed
    );
    assert_eq!(it.refused(restore(CLONE)), RefusalCode::NotReady);
    assert_eq!(it.run(restore(VOL)), Reply::Done);
    assert_eq!(it.run(restore(CLONE)), Reply::Done);
    assert!(it.state.volumes.values().all(|v| !v.is_deleted()));
}

#[test]
fn a_wider_stride_is_suggested_only_if_metad_would_accept_it() {
    let (old, new) = (shardmap::level::Level(14), shardmap::level::Level::NEWEST);
    for (level, stride, bucket, suggestion) in [
        (old, 1, "", Some("max")),
        (old, 1, "site", None),
        (old, 2, "", None),
        (new, 2, "", Some("auto")),
        (new, 1, "site", None),
    ] {
        let mut it = TestCluster::at_level(level, 3);
        let new = NewVolume {
            replicas: 1,
            stride: Some(stride),
            s3_replica: bucket.into(),
            ..test::volume("v")
        };
        assert_eq!(it.run(Command::CreateVolume(new)), Reply::Volume(VOL));
        it.confirm_all();
        let refusal = Refusal::new(RefusalCode::NoRoom, "the store is full", "add stores");
        let remedy = super::suggest_wider_stride(&it.state, VOL, refusal).remedy;
        assert_eq!(
            ["max", "auto"]
                .into_iter()
                .find(|it| remedy.contains(&format!("--stride {it}"))),
            suggestion,
            "{stride}, {bucket:?}"
        );
    }
}
