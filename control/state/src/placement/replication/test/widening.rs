//! Tests that the leader spreads a family with an automatic stride over the stores that it needs, without ever lowering
//! its redundancy, which [`Model`] checks after every step.

use super::model::{Model, Operation};
use super::{cloned_as, lab_of};
use crate::test::{VOL, server, store, volume};
use crate::{AdminState, Command, NewVolume};
use shardmap::units::StoreId;

/// A volume with this much data on three servers, which have one store of 64 GiB each.
fn filled(gib: u64, stride: Option<u16>) -> Model {
    let mut it = lab_of(
        3,
        NewVolume {
            size_bytes: gib << 30,
            stride,
            ..volume("v")
        },
    );
    cloned_as(&mut it, &[]);
    let mut model = Model::of(it);
    model.space.written_percent.insert(VOL, 100);
    model
}

fn add_disks(model: &mut Model) {
    for number in 3..12 {
        model.it.run(store(number + 1, number % 3 + 1));
    }
}

fn provisioned_gib(model: &Model) -> Vec<u64> {
    let (state, provisioned) = (&model.it.state, model.it.state.provisioned_bytes());
    state
        .stores
        .keys()
        .map(|it| provisioned.get(it).copied().unwrap_or(0) >> 30)
        .collect()
}

fn rebalance(model: &mut Model) {
    model.perform(&Operation::Rebalance(true));
    model.rest();
    assert_eq!(model.plan(), []);
}

#[test]
fn three_stores_become_four_although_they_have_no_space_for_a_second_copy() {
    let mut model = filled(48, None);
    model.add();
    model.rest();
    assert_eq!(
        provisioned_gib(&model),
        [48, 48, 48, 0],
        "nothing moves unasked"
    );
    rebalance(&mut model);
    assert_eq!(provisioned_gib(&model), [36; 4]);
    assert!(model.it.state.volumes[&VOL].map.strides_apart);
    let mut events = model.it.state.events.iter();
    assert!(
        events.any(|it| it.text.contains("changes from 25 % to")
            && it.text.contains("over 4 stores instead of 3")),
        "{model}"
    );
}

#[test]
fn stores_above_the_high_water_mark_give_pieces_to_a_fourth_one() {
    let mut model = filled(57, None);
    model.add();
    model.rest();
    assert!(
        provisioned_gib(&model).iter().all(|gib| *gib <= 54),
        "{model}"
    );
}

#[test]
fn a_family_is_widened_one_clone_at_a_time() {
    let mut model = filled(9, None);
    for _ in 0..3 {
        model.make_clone(VOL).unwrap();
    }
    let volumes = model.it.state.volumes.keys();
    model
        .space
        .written_percent
        .extend(volumes.map(|id| (*id, 100)));
    model.add();
    rebalance(&mut model);
    assert_eq!(provisioned_gib(&model), [27; 4]);
    assert!(!model.it.state.volumes[&VOL].map.strides_apart);
}

#[test]
fn a_growth_spreads_a_volume_over_the_other_disks_of_its_servers() {
    let mut model = filled(24, None);
    add_disks(&mut model);
    model.it.run(server(4));
    model.it.run(store(13, 4));
    model.space.written_percent.insert(VOL, 10);
    model.it.run(Command::GrowVolume {
        volume: VOL,
        size_bytes: 192 << 30,
    });
    model.rest();
    assert_eq!(
        provisioned_gib(&model),
        [[48; 12].as_slice(), &[0]].concat()
    );
}

#[test]
fn a_lost_replica_that_fits_on_no_single_disk_is_repaired_on_several() {
    let mut model = filled(36, None);
    add_disks(&mut model);
    model
        .space
        .others_percent
        .extend((4..=12).map(|it| (StoreId(it), 40)));
    model.it.run(Command::SetStoreAdminState {
        store: StoreId(1),
        admin_state: AdminState::Draining,
    });
    model
        .it
        .run(Command::DeclareStoreLost { store: StoreId(1) });
    model.lost.insert(StoreId(1));
    model.rest();
    assert_eq!(
        (
            model.plan(),
            model.it.state.volumes[&VOL].fewest_in_sync(|_| true)
        ),
        (vec![], 3)
    );
}

#[test]
fn a_chosen_stride_and_a_small_volume_are_not_widened() {
    for (gib, stride) in [(48, Some(3)), (24, None)] {
        let mut model = filled(gib, stride);
        model.add();
        rebalance(&mut model);
        assert_eq!(model.it.state.volumes[&VOL].map.stride(), 3);
    }
}

#[test]
fn a_mark_starts_no_widening_once_its_reason_is_gone() {
    let mut model = filled(10, None);
    add_disks(&mut model);
    let volume = model.it.state.volumes.get_mut(&VOL).unwrap();
    volume.stride_mode = crate::StrideMode::WideningDue;
    model.it.state.reindex();
    model.rest();
    assert_eq!(model.it.state.volumes[&VOL].map.stride(), 3);
}

#[test]
fn replicas_of_two_strides_are_apart_only_on_different_servers() {
    let mut map = filled(10, None).it.state.volumes[&VOL].map.clone();
    let mut model = filled(10, None);
    model.add();
    model.it.run(store(5, 1));
    let set = shardmap::replica_set::ReplicaSet::with_stride_factor(2)
        .next()
        .unwrap();
    let mut is_apart = |store| {
        map.assign_slot(6, shardmap::units::ReplicaId(store), set);
        crate::query::are_strides_apart(&model.it.state, &crate::Domain::Server, &map)
    };
    assert_eq!([is_apart(4), is_apart(5)], [true, false]);
}

#[test]
fn a_full_store_shares_its_replica_with_the_only_other_disk_of_its_server() {
    let mut model = filled(56, None);
    (1..=3).for_each(|on| _ = model.it.run(store(3 + on, on)));
    model.rest();
    assert_eq!(model.it.state.volumes[&VOL].map.stride(), 12, "{model}");
    assert!(
        provisioned_gib(&model)
            .iter()
            .all(|gib| (1..=54).contains(gib)),
        "{model}"
    );
}
