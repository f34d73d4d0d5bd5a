//! Tests of zeroes that must not deallocate, which allocate their range.

use super::checksums::snapshot;
use super::commands::{preallocate, reserve};
use super::reservations::fill;
use super::world::{World, create, read, read_of, spec, write, zero};
use crate::core::errors::StoreFault;
use crate::core::status::SliceSpec;
use shardmap::units::Nsid;

const BLOCKS: u64 = 16_384;

fn extents(world: &World, nsid: u32) -> u64 {
    world.check_space();
    world.core.slice(Nsid(nsid)).unwrap().used_blocks / 16
}

#[test]
fn a_preallocated_range_survives_a_crash_and_is_writable_on_a_full_store() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(1000, 4, false));
    world.ok(1, preallocate(1000, 100, true));
    world.crash(false, 1);
    assert_eq!(extents(&world, 1), 7);
    fill(&mut world, 2);
    world.ok(1, read(1000, 32));
    (1000..1100).for_each(|lba| drop(world.ok(1, write(lba, 1, false))));
    world.ok(1, preallocate(1000, 50, false));
    assert_eq!(extents(&world, 1), 7);
    world.ok(1, zero(992, 112, true));
    assert_eq!(extents(&world, 1), 0);
}

#[test]
fn a_refused_preallocation_changes_nothing() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(0, 32, true));
    world.ok(2, reserve((world.core.usage().free_bytes >> 16) - 5));
    let refused = world.run(1, preallocate(0, 8 * 16, true));
    assert_eq!(refused, Err(StoreFault::NoSpace { needed: 6, free: 5 }));
    assert_eq!(extents(&world, 1), 2);
    world.ok(1, read(0, 32));
    world.ok(1, preallocate(0, 7 * 16, true));
}

#[test]
fn a_preallocation_after_a_snapshot_takes_its_own_extents() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(0, 32, true));
    snapshot(&mut world, 2);
    world.ok(1, preallocate(4, 44, true));
    assert_eq!(extents(&world, 1), 5);
    world.ok(1, read(0, 32));
    world.ok(1, read_of(1, 0, 32));
    world.crash(false, 1);
    assert_eq!(extents(&world, 1), 5);
}

#[test]
fn a_slice_with_open_access_does_not_preallocate() {
    let mut world = World::new(32 << 20, BLOCKS);
    let open_access = true;
    world.ok(
        3,
        create(SliceSpec {
            open_access,
            ..spec(3, BLOCKS)
        }),
    );
    world.ok(3, preallocate(0, 64, true));
    assert_eq!(extents(&world, 3), 0);
}
