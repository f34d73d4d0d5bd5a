//! Tests compatibility with store images that earlier releases wrote (`tests/stored`), which contain blocks whose last
//! write failed. Reads of those blocks must fail until they are rewritten, and all other blocks must be readable.

use super::*;
use std::process::Command;

const ARCHIVE: &str = "failed-blocks.tar.xz";
const WRITTEN: u32 = 32;
const FAILED: [u64; 3] = [4, 5, 17];

fn expect_failed(rig: &mut Rig, lba: u64) {
    let lost = rig.read(4, lba, 1);
    assert!(
        matches!(lost, Err(StoreFault::Lost { .. })),
        "{lba}: {lost:?}"
    );
}

#[test]
fn failed_blocks_of_earlier_releases_stay_failed_until_they_are_written() {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored");
    let releases = std::fs::read_dir(all)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let archives = releases.map(|release| release.join(ARCHIVE));
    let archives: Vec<PathBuf> = archives.filter(|archive| archive.exists()).collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        let tar = tar.arg("-xJf").arg(&archive).current_dir(dir.path());
        assert!(tar.status().unwrap().success(), "{}", archive.display());
        let path = dir.path().join("disk");
        let mut rig = Rig::open(&path).unwrap();
        rig.open_session(4, 2);
        for lba in 0..WRITTEN.into() {
            if FAILED.contains(&lba) {
                expect_failed(&mut rig, lba);
            } else {
                assert!(rig.read(4, lba, 1).unwrap() == pattern(lba, 1), "{lba}");
            }
        }
        let repair = rig.write_op(4, 2, 2, true);
        rig.run(4, repair).unwrap();
        rig.stop();
        let mut rig = Rig::open(&path).unwrap();
        rig.open_session(4, 3);
        assert!(rig.read(4, 5, 1).unwrap() == pattern(5, 2));
        expect_failed(&mut rig, 17);
        rig.stop();
    }
}

#[test]
#[ignore = "makes the data of a release: tests/stored/make.sh"]
fn stored_data() {
    let into = std::env::var_os("UBS_STORED_INTO").map(PathBuf::from);
    let into = into.expect("UBS_STORED_INTO: a directory for the data");
    let dir = tempfile::tempdir().unwrap();
    let mut rig = opened(&prepared(dir.path()), 1);
    let write = rig.write_op(0, WRITTEN, 1, true);
    rig.run(4, write).unwrap();
    for lba in FAILED {
        let lose = StoreOp::MarkLost(Lba(lba), Generation(0));
        rig.run(4, lose).unwrap();
    }
    rig.stop();
    std::fs::create_dir_all(&into).unwrap();
    let mut tar = Command::new("tar");
    let tar = tar.args([
        "--sparse",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "-cJf",
    ]);
    let tar = tar
        .arg(into.join(ARCHIVE))
        .arg("disk")
        .current_dir(dir.path());
    assert!(tar.status().unwrap().success(), "tar");
}
