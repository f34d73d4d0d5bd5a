//! Tests of stores on devices without a volatile write cache, which report overwrites as durable (rule F4). The model
//! treats such a write like one with FUA, so every crash checks the promise.

use super::checksums::{snapshot, world};
use super::commands::create;
use super::failed_blocks::tear;
use super::generations::script;
use super::world::{Pending, World, read, spec, write, zero};
use crate::core::io::{Command, Event, Response};

impl World {
    /// Reopens the store on a write-through device.
    pub(super) fn disable_cache(&mut self) {
        self.volatile_cache = false;
        self.reopen();
        self.open_session(1);
        self.open_session(2);
    }

    /// Enables the device's volatile cache while the store is open.
    pub(super) fn enable_cache(&mut self) {
        self.volatile_cache = true;
        self.device.set_cache(true);
        self.step(Event::CacheEnabled);
    }
}

/// Returns a store on a write-through device whose first 64 blocks are durably mapped.
fn write_through() -> World {
    let mut world = world();
    world.disable_cache();
    world.ok(1, write(0, 32, true));
    world.ok(1, write(32, 32, true));
    world
}

#[test]
fn an_overwrite_is_durable_after_one_device_write() {
    let mut world = write_through();
    for (start, blocks) in [(3, 1), (8, 32)] {
        let id = world.submit(1, write(start, blocks, false));
        assert!(world.complete(0) && world.order.is_empty());
        assert_eq!(world.take_response(id), Ok(Response::Durable));
    }
    world.cut(|| false);
}

#[test]
fn no_write_is_reported_as_durable_with_a_volatile_cache() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    assert_eq!(world.ok(1, write(3, 1, false)), Response::Done);
}

/// NVMe reserves the result field of a write, so a standard host must receive zero in it.
#[test]
fn no_write_is_reported_as_durable_to_a_standard_host() {
    let mut world = write_through();
    let mut open = spec(3, 1024);
    open.open_access = true;
    world.ok(3, create(open));
    world.ok(3, write(0, 16, true));
    assert_eq!(world.ok(3, write(3, 1, false)), Response::Done);
}

#[test]
fn a_write_that_depends_on_a_map_change_needs_a_flush() {
    let first_write: fn(&mut World) = |world| {
        world.ok(1, zero(5, 1, true));
    };
    let pending_zero: fn(&mut World) = |world| {
        world.ok(1, zero(5, 1, false));
    };
    let after_snapshot: fn(&mut World) = |world| snapshot(world, 2);
    let failed_block: fn(&mut World) = |world| tear(world, 5, 1);
    for prepare in [first_write, pending_zero, after_snapshot, failed_block] {
        let mut world = write_through();
        prepare(&mut world);
        // The second write is an overwrite, but of a block whose metadata is not durable yet.
        for _ in 0..2 {
            assert_eq!(world.ok(1, write(5, 1, false)), Response::Done);
        }
        world.ok(1, Command::Flush);
        assert_eq!(world.ok(1, write(5, 1, false)), Response::Durable);
    }
}

#[test]
fn an_overwrite_needs_a_flush_while_its_map_record_is_being_written() {
    let mut world = write_through();
    world.ok(1, write(100, 1, false));
    assert_eq!(
        world.ok(1, write(0, 1, false)),
        Response::Durable,
        "another extent"
    );
    world.submit(1, Command::Flush);
    let id = world.submit(1, write(100, 1, false));
    world.complete(1);
    assert_eq!(world.take_response(id), Ok(Response::Done));
}

/// A power cut would leave the block in the failed-block list, with an old checksum, and reads of it would fail.
#[test]
fn no_write_is_durable_while_the_superblock_still_lists_its_block() {
    for fua in [true, false] {
        let mut world = write_through();
        tear(&mut world, 4, 1);
        world.ok(1, write(4, 1, false));
        world.submit(1, Command::Flush);
        let id = world.submit(1, write(4, 1, fua));
        assert_eq!(world.order.len(), 2, "the superblock and the data");
        world.complete(1);
        let expected = (!fua).then_some(Ok(Response::Done));
        assert_eq!(world.responses.remove(&id), expected);
        world.settle();
        world.ok(1, read(4, 1));
    }
}

#[test]
fn a_store_flushes_from_the_moment_that_the_cache_is_enabled() {
    let mut world = write_through();
    // The store learns of the change too late for the first write, and while the others are in flight.
    world.device.set_cache(true);
    assert_eq!(world.ok(1, write(0, 1, false)), Response::Durable);
    let ordinary = world.submit(1, write(1, 1, false));
    world.submit(1, write(2, 1, true));
    world.enable_cache();
    assert!(
        world
            .pending
            .values()
            .any(|p| matches!(p, Pending::Flush { .. }))
    );
    world.settle();
    assert_eq!(world.take_response(ordinary), Ok(Response::Done));
    assert_eq!(world.device.unflushed(), 1);
    world.fork().cut(|| false);
    world.ok(1, Command::Flush);
    assert_eq!(world.device.unflushed(), 0);
}

#[test]
fn a_power_cut_at_any_point_keeps_the_writes_that_were_reported_as_durable() {
    let mut world = World::new(32 << 20, 1100);
    world.disable_cache();
    script(&mut world, 1, 200, &mut |world| {
        world.fork().cut(|| false);
    });
    let responses = world.responses.values();
    assert!(responses.filter(|r| **r == Ok(Response::Durable)).count() > 0);
}
