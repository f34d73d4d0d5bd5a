//! Tests of exports to image files.

use super::writer::{HEAD, Writer, spec};
use super::{OPTIONS, open};
use crate::Unavailable;
use crate::export::{Export, Report};
use shardmap::units::Epoch;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use store::{BlockFault, SliceSpec};

const SHARD_BYTES: u64 = 4 << 20;

fn export(disk: &Path, to: &Path) -> Report {
    let mut reader = open(&[disk], HEAD, OPTIONS);
    Export::prepare(&mut reader, to)
        .unwrap()
        .run(&mut |_| {})
        .unwrap()
}

/// Returns the blocks of an image that are not zero, with their first byte.
fn blocks_of(image: &Path) -> Vec<(u64, u8)> {
    let bytes = std::fs::read(image).unwrap();
    let blocks = (0..)
        .zip(bytes.chunks(4096))
        .filter(|(_, block)| *block != [0; 4096]);
    blocks.map(|(lba, block)| (lba, block[0])).collect()
}

#[test]
fn the_cost_of_an_export_follows_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let size_blocks = (1 << 28) + 3;
    let spec = SliceSpec {
        size_blocks,
        ..spec(0, 1, 1)
    };
    let blocks = [(5, 1), (6, 0), (1 << 27, 2), (size_blocks - 1, 3)];
    let disk = Writer::new(dir.path(), spec, (1, 1)).write(&blocks).stop();
    let (mut reader, mut reads) = (open(&[disk], HEAD, OPTIONS), 0);
    let image = dir.path().join("image");
    let export = Export::prepare(&mut reader, &image).unwrap();
    let report = export.run(&mut |_| reads += 1).unwrap();
    assert!(report.is_complete());
    assert_eq!((reads, report.written_bytes), (3, 3 * 4096));
    let file = std::fs::File::open(image).unwrap();
    let metadata = file.metadata().unwrap();
    assert_eq!(
        (metadata.len(), metadata.mode() & 0o777),
        (size_blocks * 4096, 0o600)
    );
    assert!(metadata.blocks() * 512 < 1 << 20);
    for (lba, byte) in blocks {
        let mut block = [0xee; 4096];
        file.read_exact_at(&mut block, lba * 4096).unwrap();
        assert_eq!(block, [byte; 4096]);
    }
}

#[test]
fn an_image_is_complete_only_when_all_of_it_has_the_newest_version() {
    let dir = tempfile::tempdir().unwrap();
    let store = |slot, stamp, blocks: &[_]| {
        let writer = Writer::new(dir.path(), spec(slot, 3, 2), stamp);
        writer.write(blocks).stop()
    };
    // Slot 0 has shards 0 and 2. It went offline, and then blocks 1 and 2049 were discarded.
    let stale = store(0, (1, 0b111), &[(0, 1), (1, 1), (2048, 1), (2049, 1)]);
    let second = store(1, (2, 0b110), &[(0, 2), (1024, 2)]);
    let third = store(2, (2, 0b110), &[(1024, 2), (2048, 2)]);
    for (name, order) in [("a", [&stale, &second]), ("b", [&second, &stale])] {
        let image = dir.path().join(name);
        let report = export(order[0], &image);
        assert_eq!(
            (report.missing_bytes(), report.stale_bytes),
            (SHARD_BYTES, 0)
        );
        let report = export(order[1], &image);
        assert_eq!(
            (report.missing_bytes(), report.stale_bytes),
            (0, SHARD_BYTES)
        );
        assert!(!report.is_complete() && !image.exists());
        assert_eq!(
            blocks_of(&report.path),
            [(0, 2), (1024, 2), (2048, 1), (2049, 1)]
        );
        let report = export(&third, &image);
        assert_eq!((report.is_complete(), report.written_bytes), (true, 4096));
        assert_eq!(blocks_of(&image), [(0, 2), (1024, 2), (2048, 2)]);
        assert!(!image.with_extension("partial.json").exists());
    }
}

#[test]
fn blocks_that_are_still_in_a_bucket_stay_missing_until_another_replica_has_them() {
    let dir = tempfile::tempdir().unwrap();
    let restoring = SliceSpec {
        restoring: true,
        ..spec(0, 2, 2)
    };
    let restoring = Writer::new(dir.path(), restoring, (1, 0b11)).write(&[(500, 1)]);
    let restored = Writer::new(dir.path(), spec(1, 2, 2), (1, 0b11));
    let restored = restored.write(&[(7, 2), (500, 1)]).stop();
    let image = dir.path().join("image");
    let report = export(&restoring.crash(), &image);
    assert_eq!(report.missing, [0..500 * 4096, 501 * 4096..3 * SHARD_BYTES]);
    let reason = (
        Unavailable::Block(BlockFault::NotRestored),
        3 * SHARD_BYTES - 4096,
    );
    assert_eq!(report.reasons, [reason].into());
    let report = export(&restored, &image);
    assert_eq!((report.is_complete(), report.unverified_blocks), (true, 1));
    assert_eq!(blocks_of(&image), [(7, 2), (500, 1)]);
}

fn refusal(disk: &Path, to: &Path) -> String {
    let mut reader = open(&[disk], HEAD, OPTIONS);
    let error = Export::prepare(&mut reader, to).map(drop).unwrap_err();
    error.to_string()
}

/// A host that reconnects to a restarted server keeps its epoch, and the in-sync set does not change either.
#[test]
fn an_export_is_not_continued_after_its_store_has_run_again() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer::new(dir.path(), spec(0, 2, 1), (1, 0b11));
    let (disk, image) = (writer.write(&[(0, 1)]).stop(), dir.path().join("image"));
    assert_eq!(export(&disk, &image).written_bytes, 4096);
    assert_eq!(export(&disk, &image).written_bytes, 0);
    let disk = Writer::start(disk).attach(Epoch(1)).write(&[(0, 2)]).stop();
    assert!(refusal(&disk, &image).contains("has been in use since"));
}

#[test]
fn an_export_is_not_continued_from_a_store_with_a_later_attachment() {
    let dir = tempfile::tempdir().unwrap();
    let writer = |slot| Writer::new(dir.path(), spec(slot, 2, 1), (1, 0b11));
    let (earlier, later) = (writer(0).stop(), writer(1).attach(Epoch(2)).stop());
    let image = dir.path().join("image");
    export(&earlier, &image);
    assert!(refusal(&later, &image).contains("was attached again"));
    // The remedy is to begin with the later one.
    let image = dir.path().join("other");
    export(&later, &image);
    assert!(export(&earlier, &image).is_complete());
}
