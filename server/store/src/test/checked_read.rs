//! Tests of the checked read of a stopped store.

use super::*;
use crate::{BackupJob, BlockFault, BlockState, OfflineStore, Offloaded, OpenFault, Parent};
use BlockState::{ChecksumCorrupt, Missing, NoChecksum, Verified, Zero};
use std::os::unix::fs::FileExt;

const HEAD: Generation = Generation(0);

/// Reads into a buffer that is not zero, and returns the states and the data.
fn read(
    store: &mut OfflineStore,
    nsid: u32,
    generation: Generation,
    range: BlockRange,
) -> (Vec<BlockState>, Vec<u8>) {
    let mut data = vec![0xee; range.blocks().0 as usize * 4096];
    let states = store.read_checked(Nsid(nsid), generation, range, &mut data);
    (states.unwrap(), data)
}

fn states(path: &Path, nsid: u32, range: BlockRange) -> Vec<BlockState> {
    read(&mut OfflineStore::open(path).unwrap(), nsid, HEAD, range).0
}

fn write(rig: &mut Rig, nsid: u32, start: u64, blocks: u32, seed: u64) {
    let write = rig.write_op(start, blocks, seed, true);
    rig.run(nsid, write).unwrap();
}

fn zero(rig: &mut Rig, nsid: u32, lba: u64) {
    let op = StoreOp::Zero {
        range: range(lba, 1),
        deallocate: true,
        fua: true,
        generation: HEAD,
    };
    rig.run(nsid, op).unwrap();
}

fn offset_of(rig: &Rig, lba: u64) -> u64 {
    let offset = rig.store.device_offset(Nsid(4), Lba(lba), HEAD);
    offset.unwrap().unwrap()
}

fn flip_bit(path: &Path, at: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path);
    let (file, mut byte) = (file.unwrap(), [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

#[test]
fn data_holes_and_each_kind_of_bad_block_are_told_apart() {
    let dir = tempfile::tempdir().unwrap();
    let path = prepared(dir.path());
    let mut rig = opened(&path, 1);
    write(&mut rig, 4, 14, 5, 1);
    zero(&mut rig, 4, 15);
    rig.run(4, StoreOp::MarkLost(Lba(16), HEAD)).unwrap();
    let (corrupt, last) = (offset_of(&rig, 17), offset_of(&rig, 18));
    rig.stop();
    flip_bit(&path, corrupt);
    let mut store = OfflineStore::open(&path).unwrap();
    let (states, data) = read(&mut store, 4, HEAD, range(13, 7));
    let (lost, corrupt) = (Missing(BlockFault::Lost), Missing(BlockFault::Corrupt));
    assert_eq!(
        states,
        [Zero, Verified, Zero, lost, corrupt, Verified, Zero]
    );
    assert!(data[..3 * 4096] == [[0; 4096], pattern(14, 1), [0; 4096]].concat());

    // A read error affects only the blocks that cannot be read.
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_len(last).unwrap();
    let unreadable = Missing(BlockFault::Unreadable { errno: 5 });
    let (states, _) = read(&mut store, 4, HEAD, range(17, 2));
    assert_eq!(states, [corrupt, unreadable]);
}

#[test]
fn a_block_that_only_the_journal_has_is_read_offline_and_restored_by_the_next_open() {
    let dir = tempfile::tempdir().unwrap();
    let path = prepared(dir.path());
    let mut rig = opened(&path, 1);
    write(&mut rig, 4, 0, 2, 1);
    let crashed = dir.path().join("crashed");
    std::fs::copy(&path, &crashed).unwrap();
    flip_bit(&crashed, offset_of(&rig, 1));
    rig.stop();
    let written = [pattern(0, 1), pattern(1, 1)].concat();
    let mut store = OfflineStore::open(&crashed).unwrap();
    let (states, data) = read(&mut store, 4, HEAD, range(0, 2));
    assert_eq!(states, [Verified, Verified]);
    assert!(data == written);
    drop(store);
    let mut rig = opened(&crashed, 2);
    assert!(rig.read(4, 0, 2).unwrap() == written);
    rig.stop();
}

#[test]
fn after_a_crash_flushed_data_is_returned_without_a_checksum() {
    let dir = tempfile::tempdir().unwrap();
    let path = prepared(dir.path());
    let mut rig = opened_without_journal(&path, 1);
    write(&mut rig, 4, 0, 2, 1);
    rig.stop();
    let mut rig = opened_without_journal(&path, 2);
    write(&mut rig, 4, 1, 2, 2);
    let refusal = OfflineStore::open(&path).unwrap_err();
    assert!(matches!(refusal, StoreFault::Open(OpenFault::InUse { .. })));
    let crashed = dir.path().join("crashed");
    std::fs::copy(&path, &crashed).unwrap();
    rig.stop();
    let mut store = OfflineStore::open(&crashed).unwrap();
    let (states, data) = read(&mut store, 4, HEAD, range(0, 3));
    assert_eq!(states, [Verified, NoChecksum, NoChecksum]);
    assert!(data == [pattern(0, 1), pattern(1, 2), pattern(2, 2)].concat());
}

#[test]
fn a_corrupt_checksum_block_differs_from_a_store_without_checksums() {
    for (checksums, expected) in [(true, ChecksumCorrupt), (false, NoChecksum)] {
        let dir = tempfile::tempdir().unwrap();
        let path = prepared_with(dir.path(), checksums);
        let mut rig = opened(&path, 1);
        write(&mut rig, 4, 0, 1, 1);
        rig.stop();
        let bytes = std::fs::read(&path).unwrap();
        if let Some(block) = bytes.chunks(4096).position(|b| b[4..8] == *b"UBSC") {
            flip_bit(&path, block as u64 * 4096 + 4000);
        }
        assert_eq!(states(&path, 4, range(0, 2)), [expected, Zero]);
    }
}

#[test]
fn blocks_that_the_store_never_received_are_not_reported_as_zero() {
    let dir = tempfile::tempdir().unwrap();
    let path = prepared(dir.path());
    let mut rig = opened(&path, 1);
    let mut specs = [5, 6, 7].map(spec);
    (specs[1].restoring, specs[2].s3) = (true, true);
    for (spec, incomplete) in specs.into_iter().zip([true, false, false]) {
        let op = StoreOp::Local(LocalOp::Create { spec, incomplete });
        rig.run(spec.nsid.0, op).unwrap();
    }
    let (generation, number, random) = (Generation(1), 1, 1);
    let job = BackupJob { number, random };
    let offload = LocalOp::Offload {
        offloaded: Offloaded { generation, job },
        snapshots: vec![generation],
    };
    rig.run(7, StoreOp::Local(offload)).unwrap();
    for nsid in [5, 6, 7] {
        rig.open_session(nsid, 1);
        write(&mut rig, nsid, 0, 1, 1);
        zero(&mut rig, nsid, 1);
    }
    rig.stop();
    let incomplete = Missing(BlockFault::Incomplete);
    assert_eq!(states(&path, 5, range(0, 3)), [incomplete; 3]);
    for (nsid, fault) in [(6, BlockFault::NotRestored), (7, BlockFault::Offloaded)] {
        let expected = [Verified, Zero, Missing(fault)];
        assert_eq!(states(&path, nsid, range(0, 3)), expected);
        let mut store = OfflineStore::open(&path).unwrap();
        let (snapshot, _) = read(&mut store, nsid, generation, range(0, 1));
        assert_eq!(snapshot, [Missing(fault)]);
    }
}

#[test]
fn the_search_for_data_follows_generations_and_parents() {
    let dir = tempfile::tempdir().unwrap();
    let path = prepared(dir.path());
    let mut rig = opened(&path, 1);
    let generation = Generation(1);
    write(&mut rig, 4, 2100, 1, 1);
    rig.run(4, StoreOp::BeginGeneration(Generation(2))).unwrap();
    rig.run(4, StoreOp::CompleteGeneration(generation)).unwrap();
    write(&mut rig, 4, 40, 1, 2);
    let nsid = Nsid(4);
    let clone = SliceSpec {
        volume: VolumeId([8; 16]),
        parent: Some(Parent { nsid, generation }),
        ..spec(5)
    };
    rig.run(5, create(clone)).unwrap();
    rig.open_session(5, 1);
    write(&mut rig, 5, 4000, 1, 3);
    rig.stop();
    let mut store = OfflineStore::open(&path).unwrap();
    let first = |nsid, generation, from, to| {
        let found = store.first_mapped(Nsid(nsid), generation, &(Lba(from)..Lba(to)));
        found.unwrap().map(|lba| lba.0)
    };
    assert_eq!(first(4, HEAD, 0, BLOCKS), Some(32));
    assert_eq!(first(4, HEAD, 35, BLOCKS), Some(35));
    assert_eq!(first(4, HEAD, 48, 2096), None);
    assert_eq!(first(4, generation, 0, BLOCKS), Some(2096));
    assert_eq!(first(5, HEAD, 0, BLOCKS), Some(2096));
    assert_eq!(first(5, HEAD, 2112, BLOCKS), Some(4000));
    let (states, data) = read(&mut store, 5, HEAD, range(2100, 1));
    assert!(states == [Verified] && data == pattern(2100, 1));
}
