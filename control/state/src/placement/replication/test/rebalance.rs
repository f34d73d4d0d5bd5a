//! Tests that a rebalance moves a volume together with its clones.

use super::unusable_targets::{finish, step};
use super::{cloned_as, lab_of};
use crate::placement::moves::{MoveStatus, PlanInput, Usage, moves};
use crate::test::{TestCluster, VOL, server, store, volume};
use crate::{Command, NewVolume};
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;

const CLONES: [VolumeId; 2] = [VolumeId([1; 16]), VolumeId([9; 16])];

/// Builds a store with a volume of 4 GiB, its two clones and an open-access volume, which cannot move. A second store
/// is empty.
fn uneven() -> (TestCluster, PlanInput) {
    let new = |name| NewVolume {
        size_bytes: 4 << 30,
        replicas: 1,
        stride: Some(1),
        ..volume(name)
    };
    let mut it = lab_of(1, new("v"));
    it.run(Command::CreateVolume(NewVolume {
        id: VolumeId([8; 16]),
        open_access: true,
        ..new("w")
    }));
    cloned_as(&mut it, &CLONES);
    it.run(server(2));
    it.run(store(2, 2));
    let input = PlanInput {
        rebalance: true,
        ..PlanInput::default()
    };
    (it, input)
}

fn stores_of_family(it: &TestCluster) -> BTreeSet<StoreId> {
    let family = CLONES.iter().chain([&VOL]);
    let slots = family.flat_map(|id| it.state.volumes[id].map.slots());
    slots.map(|(_, store)| store.real_id()).collect()
}

#[test]
fn a_volume_and_its_clones_are_copied_once_each() {
    let (mut it, input) = uneven();
    let planned = moves(&it.state, &input);
    let waits: Vec<_> = planned
        .iter()
        .map(|m| (m.volume, m.step == MoveStatus::Waits))
        .collect();
    assert_eq!(waits, [(VOL, false), (CLONES[0], true), (CLONES[1], true)]);
    let slices_before = it.state.last_ids.nsid;
    finish(&mut it, &input);
    assert_eq!(stores_of_family(&it), [StoreId(2)].into());
    assert_eq!(it.state.last_ids.nsid - slices_before, 3);
}

#[test]
fn a_stopped_rebalance_leaves_the_clones_with_their_parent() {
    for steps in 1..12 {
        let (mut it, input) = uneven();
        assert!((0..steps).all(|_| step(&mut it, &input)));
        finish(&mut it, &PlanInput::default());
        assert_eq!(stores_of_family(&it).len(), 1, "after {steps} steps");
    }
}

#[test]
fn a_volume_stays_if_one_of_its_clones_cannot_follow() {
    let (it, input) = uneven();
    let usage = |used, free| Usage {
        used,
        free,
        held: Vec::new(),
        ..Usage::default()
    };
    let with_space = |free| PlanInput {
        usage: [
            (StoreId(1), usage(16 << 30, 0)),
            (StoreId(2), usage(0, free)),
        ]
        .into(),
        ..input.clone()
    };
    assert_eq!(moves(&it.state, &with_space(12 << 30)).len(), 3);
    let stranded = PlanInput {
        stranded: [CLONES[0]].into(),
        ..input.clone()
    };
    let has_filled = PlanInput {
        too_small: [(CLONES[0], StoreId(2))].into(),
        ..input.clone()
    };
    for blocked in [with_space(11 << 30), stranded, has_filled] {
        assert_eq!(moves(&it.state, &blocked), [], "{blocked:?}");
    }
}
