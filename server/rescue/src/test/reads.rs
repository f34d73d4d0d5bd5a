//! Tests of which replica a read uses, and of when it fails.

use super::writer::{HEAD, Writer, corrupt, spec};
use super::{OPTIONS, open, read_block};
use crate::{BlockSource as _, ReadOptions};
use shardmap::units::Epoch;
use std::os::unix::fs::FileExt as _;

#[test]
fn a_corrupt_block_comes_from_the_next_replica_but_never_from_a_stale_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = |slot, stamp, blocks: &[_]| {
        let writer = Writer::new(dir.path(), spec(slot, 3, 3), stamp);
        writer.write(blocks).stop()
    };
    let new = [(0, 11), (1, 12), (2, 13)];
    let stale = store(0, (1, 0b111), &[(0, 1), (1, 2), (2, 3)]);
    let (first, second) = (store(1, (2, 0b110), &new), store(2, (2, 0b110), &new));
    for (disk, byte) in [(&first, 11), (&second, 12), (&first, 13), (&second, 13)] {
        corrupt(disk, |block| block == [byte; 4096]);
    }
    let mut reader = open(&[&stale, &first, &second], HEAD, OPTIONS);
    let mut data = vec![0; 2 * 4096];
    reader.read_at(0, &mut data).unwrap();
    assert!(data == [[11; 4096], [12; 4096]].concat());
    assert_eq!(reader.bad_blocks(), [(first, 1), (second, 1)]);
    let error = reader.read_at(4096, &mut data).unwrap_err();
    assert_eq!(error.offset, 2 * 4096);
    assert!(error.reason.contains("corrupt"), "{error}");
}

#[test]
fn a_missing_shard_and_an_invalid_range_fail() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Writer::new(dir.path(), spec(0, 2, 1), (1, 0b11)).stop();
    let mut reader = open(&[disk], HEAD, OPTIONS);
    assert_eq!(read_block(&mut reader, 1023), Ok([0; 4096]));
    let error = reader.read_at(1023 * 4096, &mut [0; 8192]).unwrap_err();
    assert_eq!(error.offset, 1024 * 4096);
    assert_eq!(read_block(&mut reader, 3071), Ok([0; 4096]));
    assert!(read_block(&mut reader, 3072).is_err());
    assert!(reader.read_at(512, &mut [0; 4096]).is_err());
}

#[test]
fn data_without_a_checksum_is_counted_unless_another_replica_verifies_it() {
    let dir = tempfile::tempdir().unwrap();
    let writer = |slot| Writer::new(dir.path(), spec(slot, 2, 2), (1, 0b11));
    // The second write reached only the first replica, which then crashed and has undetectable corruption.
    let crashed = writer(0).write(&[(0, 1), (1, 2)]).crash();
    let stopped = writer(1).write(&[(0, 1)]).stop();
    corrupt(&crashed, |block| block == [1; 4096]);
    let mut alone = open(&[&crashed], HEAD, OPTIONS);
    assert_eq!(read_block(&mut alone, 1), Ok([2; 4096]));
    assert_eq!(alone.unverified_blocks(), 1);
    drop(alone);

    // Make the crashed replica the first source.
    let disks = crate::Disks::open(&[&crashed, &stopped]).unwrap();
    let mut volumes = crate::catalog::volumes(&disks);
    volumes[0].replicas[1].slice.clean = false;
    let selection = crate::Selection::of(&volumes, HEAD).unwrap();
    let mut both = crate::VolumeReader::new(disks, selection, OPTIONS);
    assert_eq!(read_block(&mut both, 0), Ok([1; 4096]));
    assert_eq!(both.unverified_blocks(), 0);
    assert_eq!(read_block(&mut both, 1), Ok([2; 4096]));
    assert_eq!(both.unverified_blocks(), 1);
}

#[test]
fn data_with_a_corrupt_checksum_is_returned_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer::new(dir.path(), spec(0, 1, 1), (1, 1));
    let disk = [writer.write(&[(0, 1)]).stop()];
    corrupt(&disk[0], |block| block[4..8] == *b"UBSC");
    let error = read_block(&mut open(&disk, HEAD, OPTIONS), 0).unwrap_err();
    assert!(error.contains("--accept-unverified"), "{error}");
    let options = ReadOptions {
        accept_unverified: true,
        ..OPTIONS
    };
    let mut reader = open(&disk, HEAD, options);
    assert_eq!(read_block(&mut reader, 0), Ok([1; 4096]));
    assert_eq!(reader.unverified_blocks(), 1);
}

#[test]
fn a_corrupt_block_never_comes_from_an_old_image_with_the_same_stamp() {
    let dir = tempfile::tempdir().unwrap();
    let writer = |slot| Writer::new(dir.path(), spec(slot, 2, 2), (1, 0b11));
    let current = writer(0).attach(Epoch(9));
    let current = current.write(&[(0, 11), (1, 12)]).stop();
    let old = writer(1).attach(Epoch(5)).write(&[(0, 1)]).stop();
    for byte in [11, 12] {
        corrupt(&current, |block| block == [byte; 4096]);
    }
    let mut reader = open(&[&old, &current], HEAD, OPTIONS);
    // The old image has other data in block 0, and a hole in block 1.
    assert!((0..2).all(|lba| read_block(&mut reader, lba).is_err()));
}

#[test]
fn a_mismatch_after_a_crash_is_a_reported_guess_unless_another_replica_decides() {
    let dir = tempfile::tempdir().unwrap();
    let disks = [0, 1].map(|slot| {
        let writer = Writer::new(dir.path(), spec(slot, 2, 2), (1, 0b11));
        // The journal still holds the last write, which would hide its corruption.
        writer.upgrade().write(&[(5, 1), (6, 2), (7, 3)]).crash()
    });
    corrupt(&disks[0], |block| block == [1; 4096]);
    corrupt(&disks[1], |block| block == [2; 4096]);
    let mut both = open(&disks, HEAD, OPTIONS);
    assert_eq!(read_block(&mut both, 5), Ok([1; 4096]));
    assert_eq!(read_block(&mut both, 6), Ok([2; 4096]));
    assert_eq!((both.unverified_blocks(), both.guesses().blocks()), (0, 0));

    let mut alone = open(&disks[..1], HEAD, OPTIONS);
    let verified = alone.disks().all()[0].store.verify(&mut |_| {});
    assert_eq!(
        (verified.doubtful, verified.corrupt, verified.unknown),
        (1, 0, 0)
    );
    assert_eq!(verified.doubtful_blocks[0].lba.0, 5);
    let export = crate::export::Export::prepare(&mut alone, &dir.path().join("image"));
    let report = export.unwrap().run(&mut |_| {}).unwrap();
    assert_eq!((report.unverified_blocks, report.guesses.blocks()), (1, 1));
    assert_eq!(report.guesses.ranges()[0], 5 * 4096..6 * 4096);
}

#[test]
fn a_block_that_a_store_has_guessed_does_not_count_as_verified() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer::new(dir.path(), spec(0, 1, 1), (1, 1));
    let disk = writer.upgrade().write(&[(5, 1), (6, 2)]).crash();
    corrupt(&disk, |block| block == [1; 4096]);
    let content = read_block(&mut open(&[&disk], HEAD, OPTIONS), 5).unwrap();
    let writer = Writer::start(disk).attach(Epoch(2));
    let mut reader = open(&[writer.guess(5, &content).stop()], HEAD, OPTIONS);
    let verified = reader.disks().all()[0].store.verify(&mut |_| {});
    assert_eq!((verified.doubtful, verified.corrupt), (0, 0));
    assert_eq!(read_block(&mut reader, 5), Ok(content));
    assert_eq!(read_block(&mut reader, 6), Ok([2; 4096]));
    assert_eq!(
        (reader.unverified_blocks(), reader.guesses().blocks()),
        (1, 1)
    );
    assert_eq!(reader.guesses().ranges()[0], 5 * 4096..6 * 4096);
}

#[test]
fn a_store_with_a_bad_sector_of_metadata_is_read_and_the_damage_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer::new(dir.path(), spec(0, 1, 1), (1, 1));
    let disk = [writer.upgrade().write(&[(0, 1)]).stop()];
    let image = std::fs::read(&disk[0]).unwrap();
    let file = std::fs::File::options().write(true).open(&disk[0]).unwrap();
    let is_tested = |block: &[u8]| matches!(&block[4..8], b"UBSP" | b"UBSD" | b"UBSC" | b"UBSV");
    let blocks = (0..).step_by(4096).zip(image.chunks(4096));
    let blocks: Vec<(u64, &[u8])> = blocks.filter(|(_, block)| is_tested(block)).collect();
    assert_eq!(blocks.len(), 12);
    for (offset, block) in blocks {
        file.write_all_at(&[0; 4096], offset).unwrap();
        let mut reader = open(&disk, HEAD, OPTIONS);
        let metadata = reader.disks().all()[0].store.verify_metadata();
        let found = Vec::from_iter(metadata.damage().map(|d| (d.offset_bytes, d.may_be_torn)));
        assert_eq!(found, [(offset, false)]);
        // A checksum block has one copy, so its data needs another replica or --accept-unverified.
        let wanted = (block[4..8] != *b"UBSC").then_some([1; 4096]);
        assert_eq!(read_block(&mut reader, 0).ok(), wanted);
        assert_eq!(
            metadata.verdict(None) == store::Verdict::Sound,
            wanted.is_some()
        );
        file.write_all_at(block, offset).unwrap();
    }
}
