//! Tests of the metadata pages that a store takes from its data space.

use super::checksums::{snapshot, unmark};
use super::commands::reserve;
use super::crash::{clean, stop_and_start};
use super::device::{BLOCK, Coin};
use super::world::{World, read, write, zero};
use crate::core::checkpoint::Repair;
use crate::core::errors::StoreFault;
use crate::core::format::overflow::pages_of;
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::mirrored::{Mirrored, Role};
use slice::StoreSpace;
use std::ops::Range;

/// The number of leaves of each slice. The store has 256 fixed pages and about 350 extents.
const LEAVES: u64 = 400;

fn world() -> World {
    World::with(32 << 20, LEAVES * 1024, Some(64))
}

/// Writes one block to each of these leaves.
fn scatter(world: &mut World, nsid: u32, leaves: Range<u64>) {
    let ids = Vec::from_iter(leaves.map(|leaf| world.submit(nsid, write(leaf * 1024, 1, false))));
    world.settle();
    for id in ids {
        world.take_response(id).unwrap();
    }
    world.ok(nsid, Command::Flush);
}

/// Writes to one leaf after the other until the store refuses. Returns that leaf and the fault.
fn scatter_until_full(world: &mut World, nsid: u32, first: u64) -> (u64, StoreFault) {
    let refusal = |leaf| Some((leaf, world.run(nsid, write(leaf * 1024, 1, false)).err()?));
    (first..LEAVES).find_map(refusal).unwrap()
}

fn discard(world: &mut World, leaves: Range<u64>) {
    for leaf in leaves {
        world.ok(1, zero(leaf * 1024, 1, false));
    }
}

fn start_checkpoint(world: &mut World) {
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
}

fn overflow_extents(world: &World) -> u64 {
    world.check_space();
    world.core.usage().overflow_bytes >> 16
}

#[test]
fn a_store_is_full_only_when_it_has_no_extent_and_its_pages_return_after_discards() {
    let mut world = world();
    let (leaves, fault) = scatter_until_full(&mut world, 1, 0);
    assert!(matches!(fault, StoreFault::NoSpace { .. }), "{fault}");
    assert!(leaves > 256 && world.core.usage().free_bytes <= 1 << 16);
    world.ok(1, Command::Flush);
    let extents = overflow_extents(&world);
    world.crash(false, 1);
    stop_and_start(&mut world);
    assert_eq!(overflow_extents(&world), extents);
    discard(&mut world, 0..leaves);
    clean(&mut world, 1);
    let usage = world.core.usage();
    assert_eq!((usage.free_bytes, usage.pages), (usage.capacity_bytes, 256));
    assert_eq!((usage.pages_used, usage.space), (4, StoreSpace::Ample));
    world.crash(false, 2);
    assert_eq!(
        scatter_until_full(&mut world, 2, 0).0,
        leaves - 1,
        "one page holds write-intent bits"
    );
}

#[test]
fn a_store_without_the_checksum_journal_takes_no_data_space_for_pages() {
    let mut world = World::without_journal(32 << 20, LEAVES * 1024, Some(64));
    let (leaf, fault) = scatter_until_full(&mut world, 1, 0);
    assert_eq!(
        (fault, overflow_extents(&world)),
        (StoreFault::NoPages { pages: 256 }, 0)
    );
    world.enable_checksum_journal();
    scatter(&mut world, 1, leaf..leaf + 20);
    world.crash(false, 1);
}

#[test]
fn a_full_store_has_pages_for_discards_under_a_snapshot() {
    let mut world = world();
    let (leaves, _) = scatter_until_full(&mut world, 1, 0);
    snapshot(&mut world, 2);
    let used = world.core.usage().pages_used;
    discard(&mut world, leaves - 32..leaves);
    assert_eq!(world.core.usage().pages_used, used + 32);
    world.ok(1, Command::Flush);
    world.crash(false, 1);
}

#[test]
fn a_reservation_covers_the_pages_for_the_most_scattered_writes() {
    let mut world = world();
    world.ok(1, reserve(60));
    scatter_until_full(&mut world, 2, 0);
    scatter(&mut world, 1, 0..60);
}

/// Completes the operations in flight in a random order, and crashes a copy of the world before some completions.
fn crash_along(world: &mut World, coin: &mut Coin, one_in: u64) {
    while !world.order.is_empty() {
        if (coin.next() >> 30).is_multiple_of(one_in) {
            world.fork().crash(coin.next() >> 40 & 3 == 0, coin.next());
        }
        world.complete(usize::try_from(coin.next() >> 40 & 7).unwrap());
    }
}

/// Returns a world whose fixed pages are nearly used up.
fn short_of_pages() -> World {
    let mut world = world();
    scatter(&mut world, 2, 0..202);
    stop_and_start(&mut world);
    assert_eq!(overflow_extents(&world), 0);
    world
}

#[test]
fn a_crash_while_extents_are_added_checkpointed_and_returned_loses_nothing() {
    let (mut world, mut coin) = (short_of_pages(), Coin(5));
    let mut freed = 0;
    for _ in 0..2 {
        for leaf in 0..60 {
            world.submit(1, write(leaf * 1024, 1, leaf % 3 == 0));
            if leaf % 12 == 9 {
                start_checkpoint(&mut world);
            } else if leaf % 4 == 3 {
                crash_along(&mut world, &mut coin, 40);
            }
        }
        assert!(overflow_extents(&world) >= 20);
        let stored = world.core.stored_structures().last();
        assert!(stored >= Some(Mirrored::Page(pages_of(2)[0])), "{stored:?}");
        discard(&mut world, 0..60);
        let tick = world.tick(1);
        world.ok(1, Command::Flush);
        world.must_mark.retain(|(nsid, _), _| *nsid != 1);
        world.submit(1, super::world::clear_marks(tick, 0, 0));
        crash_along(&mut world, &mut coin, 12);
        assert!(world.core.counts().overflow_extents_freed >= freed + 8);
        freed = world.core.counts().overflow_extents_freed;
    }
}

/// Returns a stopped and reopened store, the number of its overflow directory, and that of an overflow page.
fn with_overflow_pages() -> (World, [u32; 2]) {
    let mut world = world();
    scatter(&mut world, 1, 0..260);
    unmark(&mut world).unwrap();
    stop_and_start(&mut world);
    let page = pages_of(1)[1];
    let directory = world.core.pages.directory_of(page).unwrap();
    (world, [directory, page])
}

fn block_of(world: &World, page: u32, role: Role) -> u64 {
    world.core.copy_offset(Mirrored::Page(page), role).unwrap() / BLOCK
}

#[test]
fn an_open_reconstructs_an_overflow_directory_and_an_overflow_page_from_the_parity() {
    let (mut world, pages) = with_overflow_pages();
    for page in pages {
        for role in [Role::Primary, Role::Mirror] {
            world.device.corrupt(block_of(&world, page, role));
        }
    }
    world.crash(true, 1);
    assert!(world.core.has_redundant_metadata());
    (0..260).for_each(|leaf| drop(world.ok(1, read(leaf * 1024, 1))));
}

#[test]
fn the_scrub_repairs_overflow_pages_also_after_a_growth() {
    let (mut world, pages) = with_overflow_pages();
    world.grow(3 << 30);
    world.settle();
    let blocks = pages.map(|page| block_of(&world, page, Role::Primary));
    let intact = blocks.map(|block| world.device.read(block));
    blocks
        .into_iter()
        .for_each(|block| world.device.corrupt(block));
    let mut damaged = Vec::new();
    while let Response::Local(LocalResponse::ScrubbedMetadata(Some(scrubbed))) =
        world.ok(1, Command::Local(Local::ScrubMetadata))
    {
        damaged.extend(scrubbed.damage.map(|damage| damage.offset_bytes / BLOCK));
    }
    assert_eq!(damaged, blocks);
    assert_eq!(blocks.map(|block| world.device.read(block)), intact);
    scatter(&mut world, 1, 260..300);
    world.crash(false, 1);
}
