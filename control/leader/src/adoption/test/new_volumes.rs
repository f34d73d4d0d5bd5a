//! Tests volumes that were being created at the backup or at the restore, and clones that have lost their parent.

use super::*;
use control_state::NewVolume;
use control_state::fixtures::volume;
use control_state::inventory::Parent;

fn remove_stamps(lab: &mut Lab) {
    for (_, slice) in &mut lab.disks {
        (slice.stamp, slice.epoch) = (Stamp::default(), Epoch(0));
    }
}

/// The backup has a volume that is being created on three stores. The third has not created its slice.
fn half_created(replicas: u8) -> Lab {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(NewVolume {
        replicas,
        stride: Some(3),
        ..volume("v")
    }));
    let slices = it.state.volumes[&VOL].slices_by_slot().take(2);
    let created: Vec<_> = slices
        .map(|(slot, store, nsid)| (store.real_id().0, nsid.0, slot))
        .collect();
    let mut lab = Lab::restored_from(it);
    lab.put(VOL, 1, &created);
    remove_stamps(&mut lab);
    lab.report(&ALL);
    lab
}

#[test]
fn a_volume_that_was_being_created_continues_with_the_slices_that_exist() {
    let mut lab = half_created(3);
    assert!(
        lab.listed()
            .unverified
            .unwrap()
            .adoption
            .contains("--accept-stale")
    );
    assert!(!lab.adopt(VOL, false) && lab.adopt(VOL, true));
    assert_eq!(lab.plan(&ALL), []);
    let grant = lab.it.attach(1);
    assert_eq!((grant.isr, grant.map.replicas()), (replicas(&[1, 2]), 3));
}

#[test]
fn the_advice_to_adopt_ends_with_the_adoption() {
    let mut lab = half_created(3);
    assert!(lab.adopt(VOL, true));
    assert_eq!(lab.listed().unverified.unwrap().adoption, "");
}

#[test]
fn the_operator_is_told_to_delete_a_volume_of_which_a_shard_was_never_created() {
    let mut lab = half_created(1);
    let problem = lab.listed().unverified.unwrap().adoption;
    assert!(
        problem.contains("never attached") && problem.contains("volume delete"),
        "{problem}"
    );
    assert!(!lab.adopt(VOL, true));

    lab.disks.clear();
    lab.put(NEW, 1, &[(1, 10, 0), (2, 11, 1)]);
    remove_stamps(&mut lab);
    lab.report(&ALL);
    let note = lab.note();
    assert!(
        note.contains("never attached") && note.contains("delete-leftovers"),
        "{note}"
    );
    assert!(!lab.adopt(NEW, true) && lab.delete(NEW, None));
}

#[test]
fn a_new_volume_that_was_never_attached_is_adopted() {
    for slices in [3, 2] {
        let mut lab = Lab::with_new_volume(10);
        lab.disks.truncate(slices);
        remove_stamps(&mut lab);
        lab.report(&ALL);
        assert_eq!(lab.adopt(NEW, true), slices < 3, "the operator is needed");
        assert_eq!(lab.members(NEW).unwrap().len(), slices);
    }
}

#[test]
fn a_new_volume_gets_other_nsids_than_the_leftovers_of_an_earlier_restore() {
    let (first, id) = (NSIDS_SKIPPED + 4, VolumeId([8; 16]));
    let mut lab = Lab::with_new_volume(first);
    lab.it.run(Command::CreateVolume(NewVolume {
        id,
        stride: Some(3),
        ..volume("w")
    }));
    let before: Vec<_> = lab.it.state.volumes[&id].slices_by_slot().collect();
    assert_eq!(before[0].2, Nsid(first));
    lab.report(&ALL);
    for (_, store, nsid) in before {
        let store = store.real_id();
        assert_eq!(
            lab.it.run(Command::ConfirmSliceGone { store, nsid }),
            Reply::Done
        );
    }
    lab.it.confirm_all();
    assert_eq!(lab.it.attach_volume(id, 1).isr.len(), 3);
    lab.report(&[]);
    assert_eq!(lab.members(NEW), Some(vec![1, 2, 3]));
    let in_use = RecoveryChange::ReplaceSlice(lab.it.state.volumes[&id].slices[0]);
    assert_eq!(
        lab.it.refused(Command::Recovery(in_use)),
        RefusalCode::StillUsed
    );
}

#[test]
fn the_target_of_a_move_gets_another_nsid_than_a_leftover() {
    let mut lab = Lab::restored();
    lab.put(VOL, 2, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&[1, 2, 3]);
    lab.it.verify(VOL, &[1, 2, 3]);
    let change = VolumeChange::Move {
        from: ReplicaId(1),
        to: ReplicaId(4),
    };
    lab.it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    let taken = lab.it.state.volumes[&VOL].slices[3];
    lab.put(NEW, 1, &[(4, taken.0, 0)]);
    lab.report(&[4]);
    assert!(lab.it.state.volumes[&VOL].slices[3] > taken);
}

/// [`NEW`] reads from a snapshot that [`VOL`] does not list, in the three slices from this NSID on.
fn with_clone_of(first: u32) -> Lab {
    let mut lab = Lab::with_new_volume(10);
    for (nsid, (_, slice)) in (first..).zip(&mut lab.disks) {
        slice.parent = Some(Parent {
            nsid: Nsid(nsid),
            generation: Generation(1),
        });
    }
    lab.put(VOL, 2, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&ALL);
    lab
}

#[test]
fn a_new_clone_whose_snapshot_was_deleted_or_has_moved_is_adopted_and_flattened() {
    for first in [1, 5] {
        let mut lab = with_clone_of(first);
        lab.it.verify(VOL, &[1, 2, 3]);
        assert_eq!(lab.plan(&ALL), []);
        assert!(lab.note().contains("flatten") && lab.adopt(NEW, false));
        assert_eq!(lab.members(NEW), Some(vec![1, 2, 3]));
        let desired = slices_of_server(&lab.it.state, ServerId(1)).remove(1);
        assert!(desired.volume == NEW && desired.independent);
    }
}

#[test]
fn a_new_clone_is_flattened_if_its_parent_is_leaving_one_of_its_stores() {
    for is_leaving in [false, true] {
        let mut lab = with_clone_of(1);
        lab.it.verify(VOL, &[1, 2, 3]);
        let record = &lab.it.state.volumes[&VOL];
        let (epoch, generation) = (record.epoch, record.head);
        lab.it.run(requests::snapshot(&[VOL], "s"));
        lab.it.run(requests::complete(VOL, epoch, generation.0));
        let (from, to) = (ReplicaId(3), ReplicaId(4));
        let step = || Command::ChangeVolume {
            volume: VOL,
            change: VolumeChange::Move { from, to },
        };
        lab.it.run(step());
        lab.it.confirm_all();
        let seq = lab.it.state.volumes[&VOL].seq.0;
        let all = (1..=4).map(ReplicaId).collect();
        lab.it.run(requests::set_isr(VOL, epoch, seq, all));
        if is_leaving {
            lab.it.run(step());
            assert!(lab.it.state.volumes[&VOL].leaving.contains(&from));
        }
        let parents = lab.disks.iter_mut().filter_map(|(_, s)| s.parent.as_mut());
        parents.for_each(|parent| parent.generation = generation);
        lab.report(&ALL);
        assert!(lab.members(NEW).is_some() || lab.adopt(NEW, false));
        assert_eq!(lab.it.state.volumes[&NEW].clone_of.is_none(), is_leaving);
    }
}

#[test]
fn a_new_clone_keeps_the_strides_apart_like_its_parent() {
    let mut lab = with_clone_of(1);
    lab.it.verify(VOL, &[1, 2, 3]);
    let record = &lab.it.state.volumes[&VOL];
    let (epoch, generation) = (record.epoch, record.head);
    lab.it.run(requests::snapshot(&[VOL], "s"));
    lab.it.run(requests::complete(VOL, epoch, generation.0));
    lab.it
        .state
        .volumes
        .get_mut(&VOL)
        .unwrap()
        .map
        .strides_apart = true;
    let parents = lab.disks.iter_mut().filter_map(|(_, s)| s.parent.as_mut());
    parents.for_each(|parent| parent.generation = generation);
    lab.report(&ALL);
    let clone = &lab.it.state.volumes[&NEW];
    assert!(clone.clone_of.is_some() && clone.map.strides_apart);
}

#[test]
fn a_new_clone_is_adopted_before_its_parent_only_with_accept_stale() {
    let mut lab = with_clone_of(1);
    assert!(!lab.adopt(NEW, false) && lab.adopt(NEW, true));
    assert_eq!(lab.it.state.volumes[&NEW].clone_of, None);
}
