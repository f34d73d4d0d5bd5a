//! Tests of a disk that has lost the writes of its metadata pages and of their mirrors.

use super::writer::{HEAD, Writer, corrupt, spec};
use super::{OPTIONS, read_block};
use crate::export::Export;
use crate::{Disks, Doubt, Selection, Staleness, VolumeReader, catalog};
use shardmap::units::Epoch;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use store::core::format::page::PAGE_BYTES;

/// Writes blocks 0, 16 and 32, and leaves valid pages that map only the first.
fn with_lost_write(writer: Writer) -> PathBuf {
    let disk = writer.upgrade().write(&[(0, 1)]).stop();
    let old = std::fs::read(&disk).unwrap();
    // After two checkpoints, the same copy of each page is current again.
    for (epoch, block) in [(2, (16, 2)), (3, (32, 3))] {
        let writer = Writer::start(disk.clone()).attach(Epoch(epoch));
        writer.write(&[block]).stop();
    }
    let file = std::fs::File::options().write(true).open(&disk).unwrap();
    for at in (0..old.len()).step_by(4096) {
        if old[at + 4..].starts_with(b"UBSP") {
            let page = &old[at..][..PAGE_BYTES as usize];
            file.write_all_at(page, at as u64).unwrap();
        }
    }
    disk
}

fn open_accepting(paths: &[&PathBuf]) -> VolumeReader {
    let disks = Disks::open_with(paths, true).unwrap();
    let selection = Selection::of(&catalog::volumes(&disks), HEAD).unwrap();
    VolumeReader::new(disks, selection, OPTIONS)
}

#[test]
fn a_disk_that_has_lost_a_write_is_read_only_on_request_and_verifies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let writer = |slot| Writer::new(dir.path(), spec(slot, 2, 1), (1, 0b11));
    let (lost, other) = (with_lost_write(writer(0)), writer(1).stop());
    let refusal = Disks::open(&[&lost]).unwrap_err().to_string();
    assert!(refusal.contains("--accept-lost-write"), "{refusal}");
    let mut reader = open_accepting(&[&lost]);
    assert!(reader.selection().has_lost_write());
    assert_eq!(read_block(&mut reader, 0), Ok([1; 4096]));
    assert_eq!(read_block(&mut reader, 16), Ok([0; 4096]));
    assert_eq!(reader.unverified_blocks(), 2);
    // The run that completes the image from an intact disk still reports the two shards of the first.
    for (mut reader, is_complete) in [(reader, false), (open_accepting(&[&other]), true)] {
        let export = Export::prepare(&mut reader, &dir.path().join("image"));
        let report = export.unwrap().run(&mut |_| {}).unwrap();
        assert_eq!(report.is_complete(), is_complete);
        assert_eq!(
            (report.has_lost_write, report.unverified_blocks),
            (true, 2048)
        );
    }
}

#[test]
fn a_disk_that_has_lost_a_write_neither_completes_nor_confirms_an_intact_replica() {
    let dir = tempfile::tempdir().unwrap();
    let writer = |slot| Writer::new(dir.path(), spec(slot, 2, 2), (1, 0b11));
    let lost = with_lost_write(writer(0));
    let intact = writer(1).write(&[(0, 1), (16, 2), (32, 3)]).stop();
    corrupt(&intact, |block| block == [3; 4096]);
    let mut reader = open_accepting(&[&lost, &intact]);
    assert_eq!(read_block(&mut reader, 16), Ok([2; 4096]));
    assert!(read_block(&mut reader, 32).is_err());
    assert_eq!(reader.unverified_blocks(), 0);
    let (disks, doubt) = (vec![intact], Doubt::LostWrite);
    assert_eq!(
        reader.selection().staleness,
        Some(Staleness::Unconfirmed { disks, doubt })
    );
}
