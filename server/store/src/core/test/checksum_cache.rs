//! Tests of the size of the checksum cache, and of the device operations for which a cache miss waits.

use super::crash::clean;
use super::device::Coin;
use super::world::{Pending, World, clear_marks, read, write};
use crate::core::format::checksums::CHECKSUM_EXTENTS;
use crate::core::format::geometry::Geometry;
use crate::core::io::Command;
use crate::core::verify_checksums::checksums_limit;
use crate::limits::{CHECKSUM_BLOCK_MEMORY_BYTES, CHECKSUM_READS_MAX, CHECKSUM_WRITES_MAX};
use shardmap::units::{Generation, Lba, Nsid};

const MIB: u64 = 1 << 20;
/// The number of data blocks that one checksum block covers.
const COVERED: u64 = CHECKSUM_EXTENTS as u64 * 16;

/// Returns a store whose first slice has one block in each extent of `checksum_blocks` checksum blocks.
fn filled(checksum_blocks: u64, limit: u64) -> World {
    let limit = usize::try_from(limit).unwrap();
    let mut world = World::with(2 << 30, checksum_blocks * COVERED, Some(limit));
    for lba in (0..checksum_blocks * COVERED).step_by(16) {
        world.ok(1, write(lba, 1, false));
    }
    world.ok(1, Command::Flush);
    world
}

/// Submits a read, and returns the number of device operations that complete, oldest first, until it is answered.
fn completions_for_read(world: &mut World, lba: u64) -> usize {
    let id = world.submit(1, read(lba, 1));
    let mut completions = 0;
    while !world.responses.contains_key(&id) {
        assert!(world.complete(0));
        completions += 1;
    }
    world.take_response(id).unwrap();
    completions
}

#[test]
fn the_budget_follows_the_capacity_unless_it_is_configured() {
    let budget_mib = |device_bytes, configured| {
        let geometry = Geometry::plan(device_bytes, MIB, true).unwrap();
        let blocks = checksums_limit(&geometry, configured) as u64;
        (blocks * CHECKSUM_BLOCK_MEMORY_BYTES).div_ceil(MIB)
    };
    assert_eq!(budget_mib(1 << 39, None), 24);
    assert_eq!(budget_mib(1 << 40, None), 32);
    assert_eq!(budget_mib(8 << 40, None), 144);
    assert_eq!(budget_mib(1 << 40, Some(1100 * MIB)), 1100);
    assert_eq!(budget_mib(1 << 40, Some(0)), 1);
}

#[test]
fn a_read_is_one_device_read_once_its_checksum_block_is_cached() {
    let mut world = filled(8, 8);
    clean(&mut world, 1);
    world.step(crate::core::io::Event::Stop);
    world.settle();
    world.reopen();
    world.open_session(1);
    assert_eq!(
        world.core.checksum_cache_bytes().0,
        0,
        "nothing is allocated in advance"
    );
    for device_reads in [2, 1] {
        for nth in 0..8 {
            assert_eq!(
                completions_for_read(&mut world, nth * COVERED),
                device_reads
            );
        }
    }
    let counts = world.core.counts();
    assert_eq!(
        (counts.checksum_cache_misses, counts.checksum_cache_hits),
        (8, 8)
    );
    assert_eq!(
        world.core.checksum_cache_bytes().0,
        8 * CHECKSUM_BLOCK_MEMORY_BYTES
    );
}

/// Checksums are indexed by physical block, and the allocator packs the extents of a sparse volume.
#[test]
fn a_working_set_that_is_spread_over_a_large_volume_needs_few_checksum_blocks() {
    // Four extents every 4 GiB of a volume of 504 GiB.
    const SPOTS: u64 = 2 * CHECKSUM_EXTENTS as u64;
    const APART: u64 = 1 << 20;
    let mut world = World::with(2 << 30, SPOTS * APART, Some(8));
    for spot in 0..SPOTS {
        world.ok(1, write(spot * APART, 32, false));
        world.ok(1, write(spot * APART + 32, 32, false));
    }
    let by_checkpoints = world.core.counts().checksum_blocks_written;
    let mut coin = Coin(5);
    for _ in 0..2000 {
        let r = coin.next() >> 20;
        world.ok(1, write(r % SPOTS * APART + (r >> 20) % 64, 1, false));
    }
    let counts = world.core.counts();
    assert_eq!(
        (counts.checksum_blocks_read, counts.checksum_blocks_written),
        (8, by_checkpoints)
    );
}

#[test]
fn a_miss_does_not_wait_until_the_whole_cache_is_written() {
    let mut world = filled(201, 200);
    for nth in 0..200 {
        world.ok(1, write(nth * COVERED, 1, false));
    }
    for nth in 0..201 {
        let completions = completions_for_read(&mut world, (200 + nth) % 201 * COVERED);
        assert!(completions <= 3 * CHECKSUM_WRITES_MAX, "{completions}");
        world.settle();
    }
    assert_eq!(
        world.core.checksum_cache_bytes().0,
        200 * CHECKSUM_BLOCK_MEMORY_BYTES
    );
}

#[test]
fn a_miss_does_not_wait_for_the_checksums_of_write_intent_bits_that_are_being_cleared() {
    let mut world = filled(201, 200);
    let cold = (0..201).find(|nth| {
        let known = world
            .core
            .known_checksum(Nsid(1), Lba(nth * COVERED), Generation(0));
        known.is_none()
    });
    let tick = world.tick(1);
    world.submit(1, clear_marks(tick, 0, 0));
    let completions = completions_for_read(&mut world, cold.expect("evicted") * COVERED);
    assert!(completions <= 5 * CHECKSUM_WRITES_MAX, "{completions}");
    world.settle();
}

#[test]
fn a_read_overtakes_the_checksum_blocks_that_earlier_writes_need() {
    let mut world = filled(100, 100);
    world.reopen();
    world.open_session(1);
    for nth in 0..100 {
        let id = world.submit(1, write(nth * COVERED, 1, false));
        let is_data = |io: &u32| matches!(world.pending[io], Pending::Write { data: true, .. });
        let data = world
            .order
            .iter()
            .position(is_data)
            .expect("the region is marked");
        world.complete(data);
        world.take_response(id).unwrap();
    }
    let completions = completions_for_read(&mut world, 99 * COVERED);
    assert!(completions <= CHECKSUM_READS_MAX + 2, "{completions}");
    world.settle();
}

#[test]
fn sixty_four_misses_are_read_at_the_same_time() {
    let mut world = filled(80, 80);
    clean(&mut world, 1);
    world.step(crate::core::io::Event::Stop);
    world.settle();
    world.reopen();
    world.open_session(1);
    world.settle();
    let reads: Vec<_> = (0..80)
        .map(|nth| world.submit(1, read(nth * COVERED, 1)))
        .collect();
    assert_eq!(world.order.len(), 80 + 64, "data and checksum blocks");
    world.settle();
    for id in reads {
        world.take_response(id).unwrap();
    }
}
