//! Tests of copy-on-write clones. Each test checks one rule. `generations.rs` tests clones with crashes and random
//! histories.

use super::generations::read_all;
use super::world::{World, clone_of, create, range, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local, Response};
use crate::core::status::SliceSpec;
use crate::limits::PARENTS_MAX;
use shardmap::units::{Generation, Lba, Nsid, RegionIndex};
use slice::Presence;

const BLOCKS: u64 = 1100;
const CLONE: u32 = 3;

/// Turns the head into a complete snapshot, and returns its generation.
pub(super) fn snapshot(world: &mut World, nsid: u32) -> u32 {
    let before = world.model.head(nsid);
    world.ok(nsid, Command::BeginGeneration(Generation(before + 1)));
    world.ok(nsid, Command::CompleteGeneration(Generation(before)));
    before
}

/// Returns a world in which slice 1 has one snapshot of 40 blocks, and a clone of that snapshot.
fn with_clone() -> World {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(4, 20, false));
    world.ok(1, write(24, 20, false));
    let generation = snapshot(&mut world, 1);
    world.ok(CLONE, create(clone_of(CLONE, BLOCKS, (1, generation))));
    world
}

pub(super) fn used_extents(world: &World, nsid: u32) -> u64 {
    world.core.slice(Nsid(nsid)).unwrap().used_blocks / 16
}

#[test]
fn a_clone_allocates_space_only_for_its_own_writes() {
    let mut world = with_clone();
    read_all(&mut world);
    assert_eq!(used_extents(&world, CLONE), 0);
    world.ok(1, write(0, 10, false));
    world.ok(CLONE, write(8, 2, false));
    world.ok(CLONE, write(1000, 1, false));
    assert_eq!(used_extents(&world, CLONE), 2);
    // One read spans both extents and combines the clone's blocks, the parent's blocks and absent blocks.
    read_all(&mut world);
    world.ok(CLONE, Command::Flush);
    world.crash(false, 9);
    read_all(&mut world);
    world.check_merged();
}

#[test]
fn a_clone_inherits_a_block_until_none_of_its_generations_shows_it() {
    let mut world = with_clone();
    let inheriting = |world: &World, generation, lba| -> Vec<u32> {
        let blocks = [(Nsid(1), Generation(generation), Lba(lba))].into();
        let inheriting = world.core.clones_that_inherit(&blocks);
        inheriting.map(|nsid| nsid.0).collect()
    };
    world.ok(1, write(4, 1, false));
    world.ok(CLONE, write(5, 1, false));
    assert_eq!(inheriting(&world, 1, 4), [CLONE]);
    assert!(
        inheriting(&world, 2, 4).is_empty(),
        "newer than the snapshot"
    );
    assert!(inheriting(&world, 1, 5).is_empty(), "overwritten");

    snapshot(&mut world, CLONE);
    world.ok(CLONE, write(4, 1, false));
    let second = snapshot(&mut world, CLONE);
    world.ok(4, create(clone_of(4, BLOCKS, (CLONE, second))));
    assert_eq!(inheriting(&world, 1, 4), [CLONE], "in its first snapshot");
    assert_eq!(inheriting(&world, 1, 6), [CLONE, 4]);
}

#[test]
fn a_discard_in_a_clone_hides_the_data_of_its_parent() {
    let mut world = with_clone();
    let pages = world.core.usage().pages_used;
    world.ok(CLONE, zero(0, 20, false));
    assert_eq!(used_extents(&world, CLONE), 0, "a zero needs no space");
    assert!(
        world.core.usage().pages_used > pages,
        "and is kept in a page"
    );
    read_all(&mut world);
    world.ok(CLONE, Command::Flush);
    world.crash(false, 3);
    read_all(&mut world);
    // Discarding a range in which the parent has no data changes nothing.
    let commits = world.core.counts().journal_commits;
    world.ok(CLONE, zero(200, 300, true));
    assert_eq!(world.core.counts().journal_commits, commits);
}

#[test]
fn zeroes_in_the_oldest_generation_of_a_clone_survive_a_merge() {
    let mut world = with_clone();
    world.ok(CLONE, zero(4, 12, false));
    let oldest = snapshot(&mut world, CLONE);
    world.ok(CLONE, write(6, 1, false));
    world.ok(CLONE, write(20, 1, false));
    world.ok(
        CLONE,
        Command::Local(Local::DropGeneration(Generation(oldest))),
    );
    world.check_merged();
    read_all(&mut world);
    world.ok(CLONE, Command::Flush);
    world.crash(false, 4);
    read_all(&mut world);
}

#[test]
fn the_parent_of_a_clone_must_be_complete_and_cannot_be_deleted() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(0, 4, false));
    world.ok(1, Command::BeginGeneration(Generation(2)));
    let spec = |generation| clone_of(CLONE, BLOCKS, (1, generation));
    let refused = |world: &mut World, spec: SliceSpec| {
        let fault = world.run(CLONE, create(spec));
        matches!(fault, Err(StoreFault::ParentNotComplete { .. }))
    };
    assert!(refused(&mut world, spec(1)), "pending");
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    assert!(refused(&mut world, spec(2)), "the head");
    assert!(refused(&mut world, spec(7)), "unknown");
    world.ok(2, Command::SetIncomplete);
    let of_incomplete = clone_of(CLONE, BLOCKS, (2, 1));
    assert!(refused(&mut world, of_incomplete), "incomplete");
    // A snapshot that is being deleted cannot be cloned, because it would be gone before the clone exists.
    let drop = world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert!(refused(&mut world, spec(1)), "being dropped");
    assert_eq!(world.take_response(drop), Ok(Response::Done));
    let second = snapshot(&mut world, 1);
    world.ok(CLONE, create(spec(second)));
    for taking in [
        Command::Local(Local::DropGeneration(Generation(second))),
        Command::SetIncomplete,
        Command::Local(Local::Remove),
    ] {
        let fault = world.run(1, taking.clone());
        let clone = Nsid(CLONE);
        let nsid = Nsid(1);
        assert_eq!(
            fault,
            Err(StoreFault::HasClones { nsid, clone }),
            "{taking:?}"
        );
    }
    world.ok(CLONE, Command::Local(Local::Remove));
    world.ok(1, Command::Local(Local::DropGeneration(Generation(second))));
    world.ok(1, Command::Local(Local::Remove));
}

#[test]
fn a_clone_must_match_the_shards_of_its_parent_and_chains_are_limited() {
    let mut world = with_clone();
    let bad = |world: &mut World, nsid, spec| {
        let fault = world.run(nsid, create(spec));
        assert!(
            matches!(fault, Err(StoreFault::BadSpec { .. })),
            "{fault:?}"
        );
    };
    let mut other_shards = clone_of(4, BLOCKS, (1, 1));
    other_shards.shape.shard_blocks *= 2;
    bad(&mut world, 4, other_shards);
    let same_volume = SliceSpec {
        volume: super::world::spec(1, 1).volume,
        ..clone_of(4, BLOCKS, (1, 1))
    };
    bad(&mut world, 4, same_volume);
    bad(&mut world, 4, clone_of(4, BLOCKS, (5, 1)));
    let deepest = CLONE + u32::try_from(PARENTS_MAX).unwrap() - 1;
    for nsid in CLONE + 1..=deepest {
        world.ok(nsid - 1, write(u64::from(nsid), 1, false));
        let generation = snapshot(&mut world, nsid - 1);
        world.ok(nsid, create(clone_of(nsid, BLOCKS, (nsid - 1, generation))));
    }
    let generation = snapshot(&mut world, deepest);
    bad(
        &mut world,
        deepest + 1,
        clone_of(deepest + 1, BLOCKS, (deepest, generation)),
    );
    read_all(&mut world);
    world.crash(true, 2);
    read_all(&mut world);
}

#[test]
fn a_grown_clone_reads_zeroes_beyond_the_size_of_its_parent_snapshot() {
    let mut world = with_clone();
    world.ok(1, create(super::world::spec(1, BLOCKS + 2048)));
    world.ok(1, write(BLOCKS - 1, 4, false));
    let grown = clone_of(CLONE, BLOCKS + 1024, (1, 1));
    world.ok(CLONE, create(grown));
    let read = Command::Read {
        range: range(BLOCKS - 1, 8),
        generation: Generation(0),
        into: (),
    };
    world.ok(CLONE, read.clone());
    world.ok(CLONE, write(BLOCKS + 3, 1, false));
    world.ok(CLONE, read);
}

#[test]
fn presence_of_a_clone_includes_its_parent_only_on_request() {
    let mut world = with_clone();
    world.ok(CLONE, write(43, 2, false));
    world.ok(CLONE, zero(4, 1, false));
    let changed = |world: &mut World, with_parents| {
        let presence = Command::ReadPresence {
            from: RegionIndex(0),
            regions: 2,
            after: Generation(0),
            upto: Generation(0),
            with_parents,
        };
        let Response::Presence(Presence {
            blocks, next: None, ..
        }) = world.ok(CLONE, presence)
        else {
            panic!("no blocks")
        };
        blocks.into_iter().collect::<Vec<u32>>()
    };
    assert_eq!(changed(&mut world, false), [4, 43, 44]);
    assert_eq!(changed(&mut world, true), (4..=44).collect::<Vec<u32>>());
}
