//! Tests that a damaged checksum block is reported exactly once, and that an unused one is not.

use super::checksums::{corrupt_block, snapshot};
use super::crash::stop_and_start;
use super::device::BLOCK;
use super::doubtful_blocks::{power_cycle, states};
use super::world::{Pending, World, range, write};
use crate::core::errors::StoreFault;
use crate::core::format::checksums::CHECKSUMS;
use crate::core::io::Command;
use shardmap::units::{Generation, Lba};
use slice::recovery::BlockState::{ChecksumLost, Corrupt, Proven};

/// Returns a store with data in two checksum blocks, of which only the second is cached.
fn two_blocks() -> World {
    let mut world = World::with(32 << 20, 4096, Some(1));
    for lba in (0..=CHECKSUMS as u64).step_by(16) {
        world.ok(1, write(lba, 1, true));
    }
    assert_eq!(world.core.take_metadata_damage(), []);
    stop_and_start(&mut world);
    evict_first_block(&mut world);
    world
}

fn evict_first_block(world: &mut World) {
    assert_eq!(states(world, 0, CHECKSUMS as u64, 1), [Proven]);
}

/// Inverts a byte of the first checksum block, and returns the block's offset.
fn invert(world: &mut World, at: usize) -> u64 {
    let offset = world.core.sb.geometry.checksums_block_offset(0);
    let mut bytes = world.device.read(offset / BLOCK);
    bytes[at] ^= 0xff;
    world.device.write(offset / BLOCK, bytes, true);
    offset
}

fn reported(world: &mut World) -> Vec<u64> {
    let found = world.core.take_metadata_damage();
    found.iter().map(|damage| damage.offset_bytes).collect()
}

const IN_MAGIC: usize = 4;
const IN_CHECKSUMS: usize = 100;

#[test]
fn a_replay_into_a_damaged_block_does_not_bring_back_a_checksum_from_before_an_earlier_crash() {
    let mut world = two_blocks();
    world.ok(1, write(0, 1, false));
    world.expire_timer();
    world.settle();
    // The second checksum reaches its block, but not the journal.
    world.ok(1, write(0, 1, false));
    evict_first_block(&mut world);
    world.ok(1, Command::Flush);
    power_cycle(&mut world);
    assert_eq!(states(&mut world, 0, 0, 1), [Proven]);
    snapshot(&mut world, 2);
    invert(&mut world, IN_CHECKSUMS);
    power_cycle(&mut world);
    assert_eq!(states(&mut world, 1, 0, 1), [Proven]);
}

#[test]
fn a_damaged_checksum_block_is_reported_once_until_it_is_rewritten() {
    for at in [IN_CHECKSUMS, IN_MAGIC] {
        let mut world = two_blocks();
        for count in 1..=2 {
            let offset = invert(&mut world, at);
            for _ in 0..3 {
                assert_eq!(states(&mut world, 0, 0, 1), [ChecksumLost]);
                evict_first_block(&mut world);
            }
            world.ok(1, write(0, 1, true));
            evict_first_block(&mut world);
            assert_eq!(states(&mut world, 0, 16, 1), [ChecksumLost]);
            evict_first_block(&mut world);
            assert_eq!(reported(&mut world), [offset], "byte {at}");
            assert_eq!(world.core.counts().checksum_blocks_damaged, count);
        }
    }
}

#[test]
fn a_corrupt_block_that_loses_its_checksum_counts_as_lost_for_other_replicas() {
    let mut world = two_blocks();
    corrupt_block(&mut world, 0);
    assert_eq!(states(&mut world, 0, 0, 1), [Corrupt]);
    evict_first_block(&mut world);
    invert(&mut world, IN_CHECKSUMS);
    let mut fetch = |lba| world.run(1, Command::ReadReplica(Lba(lba), Generation(0)));
    assert!(matches!(fetch(0), Err(StoreFault::Lost { .. })));
    assert!(matches!(fetch(16), Err(StoreFault::ChecksumLost { .. })));
}

#[test]
fn a_write_does_not_hide_a_destroyed_header() {
    let mut world = two_blocks();
    let offset = invert(&mut world, IN_MAGIC);
    world.ok(1, write(0, 1, true));
    evict_first_block(&mut world);
    assert_eq!(states(&mut world, 0, 16, 1), [ChecksumLost]);
    assert_eq!(reported(&mut world), [offset]);
}

#[test]
fn a_discarded_checksum_in_an_unwritten_checksum_block_is_not_damage() {
    let mut world = World::with(32 << 20, 4096, Some(64));
    world.ok(1, write(0, 1, true));
    power_cycle(&mut world);
    world.submit(1, Command::Inspect(range(0, 1), Generation(0)));
    assert!(world.fail(|pending| matches!(pending, Pending::Read { .. })));
    snapshot(&mut world, 2);
    for _ in 0..2 {
        assert_eq!(states(&mut world, 1, 0, 1), [ChecksumLost]);
        assert_eq!(world.core.counts().checksum_blocks_damaged, 0);
        power_cycle(&mut world);
    }
    let offset = world.core.sb.geometry.checksums_block_offset(0);
    assert!(world.device.read(offset / BLOCK).is_empty());
}
