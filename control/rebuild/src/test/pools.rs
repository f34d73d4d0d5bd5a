//! Tests that a rebuild recovers the pools of stores and volumes.

use super::*;

fn set_pools(files: &mut [InventoryFile], pools: &[&str]) {
    for (file, pool) in files.iter_mut().zip(pools) {
        file.inventory.stores[0].pool = pool.parse().unwrap();
    }
}

#[test]
fn two_hundred_volumes_return_to_their_pools() {
    let pools = ["default", "default", "default", "hdd", "hdd", "hdd"];
    let first_server = |volume: u8| usize::from(volume % 2) * 3;
    let mut files = Vec::from_iter((1..=6).map(|number| file(number, 6, Vec::new())));
    set_pools(&mut files, &pools);
    for number in 1..=200 {
        for (file, slice) in files[first_server(number)..].iter_mut().zip(mirrors()) {
            slices_of(file).push(Slice {
                nsid: Nsid(3 * u32::from(number) + slice.nsid.0),
                volume: Uuid::from_bytes([number; 16]),
                ..slice
            });
        }
    }
    let state = state_of(&files);
    for number in 1..=200 {
        let volume = &state.volumes[&VolumeId([number; 16])];
        assert_eq!(volume.pool.name(), pools[first_server(number)]);
        assert!(state.stores_outside_pool(volume).is_empty());
    }
}

#[test]
fn a_volume_in_two_pools_gets_that_of_most_of_its_stores_and_does_not_move() {
    for pools in [["default", "hdd", "hdd"], ["hdd", "default", "default"]] {
        let mut files = spread(mirrors());
        set_pools(&mut files, &pools);
        let state = state_of(&files);
        let volume = &state.volumes[&VOL];
        assert_eq!(
            (volume.pool.name(), volume.changing_pool),
            (pools[2], false)
        );
        assert_eq!(in_sync(&state), [1, 2, 3]);
    }
}

#[test]
fn an_inventory_omits_the_default_pool_and_cannot_have_a_malformed_one() {
    let mut files = spread(mirrors());
    set_pools(&mut files, &["hdd"]);
    let [named, omitted] = [0, 1].map(|i: usize| files[i].inventory.to_json());
    assert!(!omitted.contains("pool"));
    let parse = |text: &str| Inventory::from_json(text.as_bytes());
    assert_eq!(parse(&named).unwrap(), files[0].inventory);
    assert_eq!(parse(&omitted).unwrap(), files[1].inventory);
    assert!(parse(&named.replace("hdd", "hard disks")).is_err());
}
