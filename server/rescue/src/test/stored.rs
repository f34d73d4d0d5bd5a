//! Tests that the stores of all earlier releases (`tests/stored`) can be rescued.

use super::{OPTIONS, open, read_block};
use crate::{BlockSource as _, Disks, Target, catalog};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_128;

/// Unpacks an archive of each release that has it, and returns the release's directory with the unpacked one.
fn unpacked(archive: &str) -> Vec<(PathBuf, TempDir)> {
    let all = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored"));
    let releases = all.unwrap().map(|entry| entry.unwrap().path());
    let unpack = |release: PathBuf| {
        let (dir, mut tar) = (tempfile::tempdir().unwrap(), Command::new("tar"));
        let tar = tar.arg("-xJf").arg(release.join(archive)).current_dir(&dir);
        assert!(tar.status().unwrap().success());
        (release, dir)
    };
    let unpacked: Vec<_> = releases
        .filter(|r| r.join(archive).exists())
        .map(unpack)
        .collect();
    assert!(!unpacked.is_empty());
    unpacked
}

fn stores(dir: &Path) -> [PathBuf; 3] {
    [1, 2, 3].map(|number| dir.join(format!("s{number}.img")))
}

fn digest(stores: &[PathBuf], target: Target) -> String {
    let mut reader = open(stores, target, OPTIONS);
    let mut bytes = vec![0xee; usize::try_from(reader.size()).unwrap()];
    reader.read_at(0, &mut bytes).unwrap();
    if let Some(staleness) = &reader.selection().staleness {
        let is_unused = staleness.to_string().contains("never used");
        assert!(
            is_unused && bytes.iter().all(|byte| *byte == 0),
            "{target}: {staleness}"
        );
    }
    format!("{:032x}", xxh3_128(&bytes))
}

#[test]
fn the_volumes_and_snapshots_of_killed_and_stopped_clusters_have_their_digests() {
    for (release, dir) in unpacked("cluster.tar.xz") {
        for state in ["killed", "stopped"] {
            let stores = stores(&dir.path().join(state));
            for line in std::fs::read_to_string(release.join(state))
                .unwrap()
                .lines()
            {
                let [_, volume, generation, expected] = *line.split(' ').collect::<Vec<_>>() else {
                    panic!("{line}")
                };
                let target = format!("{volume}@{generation}");
                let target = target.trim_end_matches("@0").parse().unwrap();
                assert_eq!(
                    digest(&stores, target),
                    expected,
                    "{release:?} {state} {line}"
                );
            }
        }
    }
}

#[test]
fn volumes_that_were_moved_or_gained_a_replica_have_their_digests() {
    for (release, dir) in unpacked("with-bucket.tar.xz") {
        let stores = stores(dir.path());
        let mut found = BTreeSet::new();
        for volume in catalog::volumes(&Disks::open(&stores).unwrap()) {
            for snapshot in volume.snapshots().into_iter().map(Some).chain([None]) {
                let volume = volume.id;
                found.insert(digest(&stores, Target { volume, snapshot }));
            }
        }
        let text = std::fs::read_to_string(release.join("with-bucket")).unwrap();
        let is_on_stores =
            |line: &&str| line.starts_with("volume ") || line.starts_with("snapshot ");
        for line in text.lines().filter(is_on_stores) {
            assert!(found.contains(line.rsplit(' ').next().unwrap()), "{line}");
        }
    }
}

#[test]
fn blocks_whose_write_failed_cannot_be_read() {
    for (_, dir) in unpacked("failed-blocks.tar.xz") {
        let target = "09090909-0909-0909-0909-090909090909".parse().unwrap();
        let mut reader = open(&[dir.path().join("disk")], target, OPTIONS);
        let failed = (0..64).filter(|lba| read_block(&mut reader, *lba).is_err());
        assert_eq!(failed.collect::<Vec<u64>>(), [4, 5, 17]);
    }
}
