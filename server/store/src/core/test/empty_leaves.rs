//! Tests that leaves without data are dropped, and that the zeroes stay while anything needs them.

use super::checksums::{old_world, snapshot, unmark, world};
use super::commands::preallocate;
use super::world::{World, clear_marks, clone_of, create, read, read_of, write, zero};
use crate::core::io::{Command, Local};
use shardmap::units::Generation;

fn leaves(world: &World, nsid: u32) -> usize {
    world.core.slices[&nsid].leaves.len()
}

/// Writes to two leaves, and discards the first one's data.
fn with_discarded_leaf(mut world: World) -> World {
    world.ok(1, write(1020, 8, true));
    world.ok(1, zero(1020, 4, false));
    world
}

#[test]
fn a_leaf_without_data_is_dropped_once_its_write_intent_bits_are_cleared() {
    let mut world = with_discarded_leaf(world());
    world.ok(1, Command::Flush);
    world.crash(false, 1);
    assert_eq!(leaves(&world, 1), 2);
    let pages = world.core.usage().pages_used;
    unmark(&mut world).unwrap();
    assert_eq!(
        (leaves(&world, 1), world.core.usage().pages_used),
        (1, pages - 1)
    );
    world.crash(false, 1);
    assert_eq!(leaves(&world, 1), 1);
}

#[test]
fn a_crash_at_any_point_of_dropping_and_recreating_a_leaf_loses_nothing() {
    for completions in 0..8 {
        let mut world = with_discarded_leaf(world());
        let tick = world.tick(1);
        world.must_mark.clear();
        world.submit(1, clear_marks(tick, 0, 0));
        for _ in 0..completions {
            world.complete(0);
        }
        world.submit(1, write(1019, 2, true));
        while world.complete(0) {
            world.fork().crash(false, completions);
        }
        world.ok(1, read(1008, 32));
        assert!(completions < 7 || world.core.counts().leaves_dropped == 1);
    }
}

#[test]
fn zeroes_stay_while_they_hide_a_snapshot_or_a_parent() {
    let mut world = world();
    world.ok(1, write(0, 4, true));
    snapshot(&mut world, 2);
    world.ok(3, create(clone_of(3, 4096, (1, 1))));
    for nsid in [1, 3] {
        world.ok(nsid, zero(0, 4, true));
        super::crash::clean(&mut world, nsid);
        assert_eq!(leaves(&world, nsid), 1);
        world.ok(nsid, read(0, 4));
    }
    world.ok(1, read_of(1, 0, 4));
    world.ok(3, Command::Local(Local::Remove));
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(leaves(&world, 1), 0);
}

#[test]
fn a_preallocated_leaf_stays_until_it_is_discarded() {
    let mut world = world();
    world.ok(1, preallocate(0, 32, true));
    unmark(&mut world).unwrap();
    assert_eq!(leaves(&world, 1), 1);
    world.ok(1, zero(0, 32, false));
    assert_eq!(leaves(&world, 1), 0);
    world.crash(false, 1);
}

#[test]
fn leaves_are_dropped_only_once_the_store_has_the_checksum_journal() {
    let mut world = with_discarded_leaf(old_world());
    world.ok(1, Command::Flush);
    unmark(&mut world).unwrap();
    assert_eq!(leaves(&world, 1), 2);
    world.enable_checksum_journal();
    assert_eq!(leaves(&world, 1), 1);
}
