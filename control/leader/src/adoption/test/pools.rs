//! Tests the pool that a volume gets when it is adopted.

use super::*;
use control_state::fixtures::stores;
use std::collections::BTreeSet;

/// Returns the pool of the adopted volume, and its stores that are in another one.
fn adopted(mut lab: Lab, id: VolumeId, hard_disks: &[u32]) -> (String, BTreeSet<StoreId>) {
    for number in hard_disks {
        lab.it.set_store_pool(*number, "hdd");
    }
    lab.report(&ALL);
    assert!(lab.members(id).is_some());
    let view = lab.view().volume(id, &lab.it.state.volumes[&id]);
    assert!(!view.changing_pool, "an adoption moves no data");
    (view.pool.to_string(), view.outside_pool)
}

#[test]
fn a_volume_without_a_record_gets_the_pool_of_most_of_its_stores() {
    let with = |hard_disks: &[u32]| adopted(Lab::with_new_volume(10), NEW, hard_disks);
    assert_eq!(with(&[1, 2, 3]), ("hdd".into(), stores(&[])));
    assert_eq!(with(&[2, 3]), ("hdd".into(), stores(&[1])));
    assert_eq!(with(&[1, 4, 5]), ("default".into(), stores(&[1])));
}

#[test]
fn a_recorded_volume_gets_the_pool_of_the_stores_that_it_moved_to_after_the_backup() {
    let with = |hard_disks: &[u32]| adopted(Lab::moved(), VOL, hard_disks);
    assert_eq!(with(&[4]), ("hdd".into(), stores(&[2, 3])));
    assert_eq!(with(&[2, 3]), ("default".into(), stores(&[2, 3])));
}
