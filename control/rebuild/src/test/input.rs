//! Tests of the inventory format, and of inventories that cannot be used.

use super::*;
use proptest::prelude::*;

/// An inventory of version 1. Later releases must keep reading it.
const VERSION_1: &str = r#"{
  "format": "ublkstor-inventory", "version": 1, "cluster": "00000000-0000-0000-0000-0000000000c1",
  "server": {"uuid": "00000000-0000-0000-0000-000000000001", "name": "s1", "address": "127.0.0.1:4420",
             "labels": {"rack": "r1"}},
  "listIndex": 9, "knownServers": ["00000000-0000-0000-0000-000000000001"], "excludedStores": [],
  "stores": [{
    "uuid": "00000000-0000-0000-0000-0000000003e9", "path": "/dev/sdb", "capacityBytes": 68719476736,
    "slices": [{
      "nsid": 7, "volume": "07070707-0707-0707-0707-070707070707", "sizeBlocks": 12288,
      "shape": {"shardBlocks": 1024, "stride": 3, "replicas": 2, "layout": "ring"}, "slot": 1,
      "openAccess": false, "parent": {"nsid": 2, "generation": 3}, "restoring": false, "s3": false,
      "incomplete": false, "epoch": 281474976710661, "stamp": {"seq": 4, "inSync": [0, 1], "members": [0, 1, 2]},
      "head": 4, "snapshots": [1], "pendingSnapshots": [3]
    }]
  }]
}"#;

fn error_of(files: &[InventoryFile]) -> String {
    rebuild(files, &options(true, true))
        .unwrap_err()
        .to_string()
}

#[test]
fn version_1_is_read_and_written() {
    let mut expected = slice(7, shape(3, 2), 1, stamp(4, &[0, 1], &[0, 1, 2]));
    let (nsid, generation) = (Nsid(2), Generation(3));
    expected.parent = Some(Parent { nsid, generation });
    with_generations(&mut expected, 4, &[1], &[3]);
    let expected = file(1, 1, vec![expected]).inventory;
    assert_eq!(
        Inventory::from_json(VERSION_1.as_bytes()).unwrap(),
        expected
    );
    let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    assert_eq!(value(&expected.to_json()), value(VERSION_1));
}

#[test]
fn truncated_files_other_documents_and_other_versions_are_refused() {
    for length in 0..VERSION_1.len() {
        let parsed = Inventory::from_json(&VERSION_1.as_bytes()[..length]);
        assert_eq!(parsed, Err(InventoryError::Truncated), "{length} bytes");
    }
    let changed = |from, to| Inventory::from_json(VERSION_1.replace(from, to).as_bytes());
    assert_eq!(
        changed("\"version\": 1", "\"version\": 2, \"new\": 0"),
        Err(InventoryError::Version(2))
    );
    let twice = Inventory::from_json(VERSION_1.repeat(2).as_bytes());
    for parsed in [
        changed(FORMAT, "other"),
        changed("\"incomplete\": false,", ""),
        twice,
    ] {
        assert!(
            matches!(parsed, Err(InventoryError::Malformed(_))),
            "{parsed:?}"
        );
    }
}

#[test]
fn errors_name_the_file() {
    let with = |change: fn(&mut Inventory)| {
        let mut files = spread(mirrors());
        change(&mut files[0].inventory);
        error_of(&files)
    };
    let messages = [
        (
            with(|i| i.cluster = Uuid::nil()),
            "s1.json belongs to cluster 00000000-",
        ),
        (
            with(|i| i.server.name = "s3".into()),
            "s1.json and s3.json both describe server s3",
        ),
        (
            with(|i| i.server.uuid = Uuid::from_u128(2)),
            "s1.json and s2.json both describe server 0",
        ),
        (
            with(|i| i.stores[0].uuid = Uuid::from_u128(1002)),
            "s1.json and s2.json both describe store",
        ),
        (
            with(|i| i.server.name = "a b".into()),
            "cannot use s1.json: \"a b\"",
        ),
        (
            with(|i| i.list_index = u64::MAX),
            "cannot use s1.json: it is not a valid inventory (lineage",
        ),
        (
            with(|i| i.stores[0].slices[0].shape.stride = 0),
            "cannot use s1.json: it is not a valid",
        ),
        (error_of(&[]), "no inventory"),
    ];
    for (message, start) in messages {
        assert!(message.starts_with(start), "{message}");
    }
}

#[test]
fn only_the_newest_list_of_servers_counts_and_excluded_stores_are_missing() {
    let mut files = spread(mirrors());
    files[0].inventory.known_servers.insert(Uuid::from_u128(4));
    let refusal = |files: &[_]| rebuild(files, &options(false, false)).unwrap().state.err();
    assert_eq!(refusal(&files), Some(Refused::MissingInventories));
    files[0].inventory.list_index -= 1;
    assert_eq!(refusal(&files), None);
    files[1].inventory.excluded_stores.push("/dev/sdc".into());
    assert_eq!(refusal(&files), Some(Refused::MissingInventories));
}

/// Generates slices of two volumes whose values are unrelated to each other.
fn any_slice() -> impl Strategy<Value = Slice> {
    let slots = || prop::collection::btree_set(0..4_u16, 0..4);
    let place = (1..30_u32, 1..5_u16, 1..3_u8, 0..5_u16, 1..9_u64);
    let flags = prop::array::uniform5(prop::bool::weighted(0.15));
    let history = (
        0..3_u64,
        slots(),
        1..4_u32,
        prop::option::weighted(0.2, 1..30_u32),
    );
    (place, flags, history).prop_map(|(place, flags, (seq, in_sync, head, parent))| {
        let (nsid, stride, replicas, slot, shards) = place;
        let mut it = slice(
            nsid,
            shape(stride.max(replicas.into()), replicas),
            slot,
            Stamp::default(),
        );
        (it.incomplete, it.s3, it.restoring, it.open_access) =
            (flags[0], flags[1], flags[2], flags[3]);
        it.volume = Uuid::from_u128(flags[4].into());
        it.size_blocks = shards * u64::from(SHARD_BLOCKS);
        if seq > 0 {
            (it.stamp.seq.0, it.stamp.members) = (seq, in_sync.clone());
            it.stamp.in_sync = in_sync;
        }
        with_generations(&mut it, head, &Vec::from_iter(1..head), &[]);
        it.parent = parent.filter(|parent| *parent < nsid).map(|parent| Parent {
            nsid: Nsid(parent),
            generation: Generation(1),
        });
        it
    })
}

proptest! {
    #[test]
    fn arbitrary_slices_give_a_consistent_state_or_an_error(
        stores in prop::collection::vec(prop::collection::vec(any_slice(), 0..3), 1..5)
    ) {
        let files: Vec<_> = (1..).zip(stores).map(|(n, slices)| file(n, 0, slices)).collect();
        if let Ok(Rebuilt { state: Ok(state), report }) = rebuild(&files, &options(true, true)) {
            prop_assert_eq!(control_state::fsck(&state), []);
            prop_assert_eq!(state.volumes.len(), report.recovered.len());
        }
    }
}
