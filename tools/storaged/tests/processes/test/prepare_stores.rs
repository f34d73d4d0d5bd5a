//! Tests `storaged --prepare-stores`.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use store::{PrepareOptions, Store};
use testcluster::pods::{METADS, PodCluster, STORAGEDS};
use uuid::Uuid;

const SERVER: &str = STORAGEDS[0];
/// The offset and the magic number of ext4.
const EXT4: (u64, &[u8]) = (0x438, &[0x53, 0xef]);

fn begin(store_keys: &str) -> (PodCluster, PathBuf) {
    let mut it = PodCluster::new(false);
    it.configure_stores(store_keys);
    it.start(&METADS);
    let disk = it.path("storaged-0.img");
    (it, disk)
}

/// Replaces the disk with one that is zero except for these bytes.
fn insert_disk(disk: &Path, (offset, bytes): (u64, &[u8])) {
    let file = File::create(disk).unwrap();
    file.set_len(32 << 20).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

fn prepare(it: &PodCluster, exit_code: i32, message: &str) {
    let output = it.prepare_stores(SERVER);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{text}");
    assert!(text.contains(message), "{text}");
}

fn prepare_without_change(it: &PodCluster, disk: &Path, exit_code: i32, message: &str) {
    let before = std::fs::read(disk).unwrap();
    prepare(it, exit_code, message);
    assert!(std::fs::read(disk).unwrap() == before, "the disk changed");
}

#[test]
fn a_blank_disk_is_prepared_once_and_later_runs_do_not_need_metad() {
    let (mut it, disk) = begin("");
    prepare(&it, 1, "does not exist");
    insert_disk(&disk, (0, &[]));
    prepare(&it, 0, "prepared as store");
    it.start(&[SERVER]);
    it.wait_until_ready(&[SERVER]);
    it.kill(&[SERVER]);
    it.kill(&METADS);
    prepare_without_change(&it, &disk, 0, "already a store");
    // The loss of one disk must not keep the server from starting.
    insert_disk(&disk, (0, &[]));
    prepare_without_change(&it, &disk, 0, "ubsctl store replace");
    std::fs::remove_file(&disk).unwrap();
    prepare(&it, 0, "does not exist now");
}

#[test]
fn a_missing_file_is_created() {
    let (it, disk) = begin("create_bytes = \"32MiB\"");
    prepare(&it, 0, "prepared as store");
    assert_eq!(Store::inspect(&disk).unwrap().device_bytes, 32 << 20);
}

#[test]
fn other_data_is_wiped_only_on_request_and_only_once() {
    let (it, disk) = begin("");
    for data in [(5000, &b"no signature"[..]), ((32 << 20) - 1, b"x"), EXT4] {
        insert_disk(&disk, data);
        prepare_without_change(&it, &disk, 3, "set wipe = true");
    }
    it.configure_stores("wipe = true");
    prepare(&it, 0, "wiped, and prepared");
    prepare_without_change(&it, &disk, 0, "already a store");
    // After a reboot, the path may name another disk.
    insert_disk(&disk, EXT4);
    prepare_without_change(&it, &disk, 0, "held a store before");
}

#[test]
fn a_foreign_or_damaged_store_and_a_disk_in_use_are_never_wiped() {
    let (it, disk) = begin("wipe = true");
    insert_disk(&disk, EXT4);
    let user = File::open(&disk).unwrap();
    user.lock().unwrap();
    prepare_without_change(&it, &disk, 3, "in use");
    user.unlock().unwrap();
    insert_disk(&disk, (0, &[]));
    Store::prepare(&disk, &PrepareOptions::new(Uuid::new_v4(), Uuid::new_v4())).unwrap();
    prepare_without_change(&it, &disk, 3, "a store of another cluster");
    let file = File::options().write(true).open(&disk).unwrap();
    for superblock in [0, 64 << 10] {
        file.write_all_at(&[0xff; 8], superblock).unwrap();
    }
    prepare_without_change(&it, &disk, 3, "is unchanged");
}
