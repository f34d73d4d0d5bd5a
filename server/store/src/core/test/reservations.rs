//! Tests of reservations, and of the store's report of whether a slice can allocate.

use super::commands::{guarantee, offload, reserve, s3_spec};
use super::crash::stop_and_start;
use super::world::{World, clone_of, create, write, zero};
use crate::core::Core;
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local, Response};
use shardmap::units::{Generation, Nsid};
use slice::StoreSpace;

const BLOCKS: u64 = 16_384;

fn space(core: &Core, nsid: u32) -> StoreSpace {
    core.slice(Nsid(nsid)).unwrap().space
}

/// Checks that a store reports the lack of space for which it has refused a write.
pub(super) fn check_refusal(core: &Core, nsid: u32, fault: &StoreFault) {
    if let StoreFault::NoSpace { .. }
    | StoreFault::NoPages { .. }
    | StoreFault::HighWaterMark { .. } = fault
    {
        assert_eq!(space(core, nsid), StoreSpace::Full, "{fault}");
    } else if let StoreFault::ReserveReached { .. } = fault {
        assert_ne!(space(core, nsid), StoreSpace::Ample, "{fault}");
    }
}

/// Writes to one extent after the other until the store refuses. Returns the number of writes that succeeded.
pub(super) fn fill(world: &mut World, nsid: u32) -> u64 {
    let refused = (0..).find(|extent| world.run(nsid, write(extent * 16, 1, false)).is_err());
    refused.unwrap()
}

fn claimed(world: &World) -> u64 {
    world.check_space();
    world.core.usage().reserved_free_bytes >> 16
}

fn capacity(world: &World) -> u64 {
    world.core.usage().capacity_bytes >> 16
}

#[test]
fn a_crash_frees_no_space_that_a_nearly_full_store_has_given_to_unflushed_writes() {
    let mut world = World::new(32 << 20, BLOCKS);
    let extents = capacity(&world);
    for extent in 0..extents {
        world.ok(1, write(extent * 16, 1, false));
    }
    world.cut(|| false);
    assert_eq!(fill(&mut world, 2), 0);
    assert_eq!(fill(&mut world, 1), extents, "the host sends them again");
}

#[test]
fn a_neighbour_cannot_take_reserved_space_and_freed_space_returns_to_the_reservation() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(0, 32, true));
    world.ok(1, reserve(40));
    assert_eq!(claimed(&world), 38);
    assert_eq!(fill(&mut world, 2), capacity(&world) - 40);
    assert_eq!(world.core.usage().space, StoreSpace::Full);
    assert_eq!(space(&world.core, 1), StoreSpace::Ample);
    assert_eq!(fill(&mut world, 1), 40);
    world.ok(1, zero(0, 160, true));
    assert_eq!(claimed(&world), 10);
    assert!(world.run(2, write(BLOCKS - 1, 1, false)).is_err());
    world.ok(1, reserve(0));
    assert_eq!(claimed(&world), 0);
    world.ok(2, write(BLOCKS - 1, 1, false));
}

#[test]
fn snapshots_count_towards_a_reservation_until_they_are_merged() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, reserve(10));
    world.ok(1, write(0, 32, true));
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    world.ok(1, write(15, 17, true));
    assert_eq!(claimed(&world), 6);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(claimed(&world), 8);
    world.ok(1, Command::Local(Local::Remove));
    assert_eq!(claimed(&world), 0);
}

#[test]
fn a_reservation_survives_a_crash_and_a_stop() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, reserve(50));
    world.crash(false, 1);
    assert_eq!(claimed(&world), 50);
    stop_and_start(&mut world);
    assert_eq!(world.core.slice(Nsid(1)).unwrap().reserved_bytes, 50 << 16);
    assert_eq!(fill(&mut world, 2), capacity(&world) - 50);
    assert_eq!(fill(&mut world, 1), 50);
}

#[test]
fn a_reservation_cannot_take_the_space_of_an_earlier_one() {
    let mut world = World::new(32 << 20, BLOCKS);
    let rest = capacity(&world) - 50;
    world.ok(1, reserve(50));
    world.ok(2, write(0, 32, true));
    let refused = world.run(2, reserve(rest + 1));
    assert!(matches!(refused, Err(StoreFault::NoSpaceToReserve { .. })));
    assert_eq!(claimed(&world), 50);
    world.ok(2, reserve(rest));
    assert_eq!(fill(&mut world, 2), rest);
    world.ok(1, reserve(49));
    world.ok(2, reserve(rest + 1));
    assert_eq!(fill(&mut world, 1), 49);
}

#[test]
fn a_reservation_is_stored_only_once_the_store_has_the_checksum_journal() {
    let mut world = World::without_journal(32 << 20, BLOCKS, Some(2));
    world.ok(1, reserve(7));
    stop_and_start(&mut world);
    assert_eq!(claimed(&world), 0);
    world.ok(1, reserve(7));
    world.enable_checksum_journal();
    world.crash(false, 1);
    assert_eq!(claimed(&world), 7);
}

#[test]
fn resilvers_s3_slices_flattens_and_rollbacks_leave_reserved_space() {
    let mut world = World::new(32 << 20, BLOCKS);
    let all = capacity(&world);
    (0..10).for_each(|nth| drop(world.ok(1, write(nth * 32, 32, true))));
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    world.ok(1, reserve(all - 15));
    let (from, to) = (0, Generation(1));
    world.ok(3, create(clone_of(3, BLOCKS, (1, 1))));
    world.ok(3, Command::BeginGeneration(Generation(2)));
    world.ok(3, Command::CompleteGeneration(to));
    let cost = world.ok(3, Command::ReadCost { from, to });
    assert!(matches!(cost, Response::Cost(cost) if cost.free_bytes == 15 << 16));
    let irreparable = Vec::new();
    let refused = world.run(3, Command::Local(Local::Flatten { irreparable }));
    assert!(matches!(refused, Err(StoreFault::NoSpaceToFlatten { .. })));
    world.ok(4, create(s3_spec(4, BLOCKS)));
    world.ok(4, offload(&[1]));
    world.open_session(4);
    assert_eq!(fill(&mut world, 4), 0);
    world.ok(2, Command::SetIncomplete);
    assert_eq!(fill(&mut world, 2), 15 - all / 40);
    assert_eq!(space(&world.core, 2), StoreSpace::Low);
}

#[test]
fn a_reservation_that_excludes_snapshots_covers_an_overwrite_after_each_snapshot() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, guarantee(40));
    let overwrite = |world: &mut World| {
        (0..40).for_each(|extent| _ = world.ok(1, write(extent * 16, 16, true)))
    };
    for snapshot in 1..=2 {
        overwrite(&mut world);
        assert_eq!(claimed(&world), 0);
        world.ok(1, Command::BeginGeneration(Generation(snapshot + 1)));
        world.ok(1, Command::CompleteGeneration(Generation(snapshot)));
        assert_eq!(claimed(&world), 40);
    }
    assert_eq!(fill(&mut world, 2), capacity(&world) - 120);
    overwrite(&mut world);
}

#[test]
fn a_deleted_snapshot_returns_the_claim_that_it_had_renewed() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, guarantee(40));
    world.ok(1, write(0, 32, true));
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    assert_eq!(claimed(&world), 40);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    world.settle();
    assert_eq!(claimed(&world), 38);
}

#[test]
fn a_flatten_leaves_the_claim_that_is_kept_for_the_head() {
    let mut world = World::new(32 << 20, BLOCKS);
    (0..10).for_each(|nth| drop(world.ok(1, write(nth * 32, 32, true))));
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    world.ok(3, create(clone_of(3, BLOCKS, (1, 1))));
    world.ok(3, Command::BeginGeneration(Generation(2)));
    world.ok(3, Command::CompleteGeneration(Generation(1)));
    let flatten = || {
        Command::Local(Local::Flatten {
            irreparable: Vec::new(),
        })
    };
    world.ok(3, guarantee(capacity(&world) - 30));
    let refused = world.run(3, flatten());
    assert!(matches!(refused, Err(StoreFault::NoSpaceToFlatten { .. })));
    world.ok(3, guarantee(40));
    (0..20).for_each(|_| drop(world.ok(3, flatten())));
    assert_eq!(
        world.core.slice(Nsid(3)).unwrap().status().has_parent,
        Some(false)
    );
    assert_eq!(claimed(&world), 40);
}
