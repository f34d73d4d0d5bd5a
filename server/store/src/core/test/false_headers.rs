//! Tests that a store erases the blocks of unescaped journal records that look like the header of a record.

use super::checksums::{old_world, world};
use super::device::BLOCK;
use super::world::{STORE, World, write};
use crate::core::format::entry::{Entry, RegionRun};
use crate::core::format::geometry::JOURNAL_OFFSET;
use crate::core::format::journal::{
    RECORD_HEAD_BYTES, RecordCopy, RecordHead, claimed_bytes, encode,
};
use crate::core::io::Event;
use shardmap::units::{Generation, Nsid};

/// A block of the ring that these tests do not reach.
const FREE_BLOCK: u64 = JOURNAL_OFFSET / BLOCK + 100;

fn record(sequence: u64, proven: u64, entries: &[u8]) -> Vec<u8> {
    let (copy, incarnation) = (RecordCopy::Only, 1);
    encode(
        STORE,
        RecordHead {
            copy,
            sequence,
            proven,
            incarnation,
        },
        entries,
    )
}

fn has_header(world: &World, block: u64) -> bool {
    claimed_bytes(&world.device.read(block), STORE).is_some()
}

#[test]
fn a_false_header_in_an_old_record_is_erased_before_the_ring_uncovers_it() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    let entries = [vec![7; 4096 - RECORD_HEAD_BYTES], record(1000, 999, &[])].concat();
    for (block, content) in (FREE_BLOCK..).zip(record(1, 0, &entries).chunks(4096)) {
        world.device.write(block, content.to_vec(), true);
    }
    world.crash(false, 1);
    world.device.write(FREE_BLOCK, Vec::new(), true);
    world.crash(false, 2);
}

#[test]
fn a_false_header_that_awaits_its_sequence_number_is_erased() {
    let mut world = world();
    world.device.write(FREE_BLOCK, record(50, 0, &[]), true);
    world.crash(false, 1);
    assert!(!has_header(&world, FREE_BLOCK));
}

#[test]
fn a_false_header_in_a_new_record_with_one_copy_is_erased() {
    let mut world = old_world();
    // The runs follow the 12 bytes with which their entry begins. No run is empty.
    let mut bytes = vec![1; 4096 - RECORD_HEAD_BYTES - 12];
    bytes.extend(&record(1000, 999, &[])[..RECORD_HEAD_BYTES + 4]);
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap());
    let runs = bytes.chunks(8).map(|run| RegionRun {
        start: number(&run[..4]),
        count: number(&run[4..]).max(1),
    });
    let block = (JOURNAL_OFFSET + world.core.journal.head().offset) / BLOCK + 1;
    world
        .core
        .journal
        .append(&Entry::Unmarked(Nsid(9), Generation(1), runs.collect()));
    world.step(Event::Timer);
    world.complete(0);
    assert!(has_header(&world, block));
    world.settle();
    assert!(!has_header(&world, block));
    world.crash(false, 1);
}
