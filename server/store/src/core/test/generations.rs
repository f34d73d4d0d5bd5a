//! Tests snapshots with random histories of writes, zeroes, snapshots and deletions, with crashes at any point. Every
//! remaining snapshot and the head must match the reference model, and the space of deleted snapshots must be freed.

use super::device::Coin;
use super::ops::{At, BLOCKS, MORE, Op, apply, size};
use super::space_accounting::{check_sums, exclusive};
use super::world::{World, clear_marks, range, read_of, write_to, zero};
use crate::core::CoreCounts;
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local, Response};
use crate::core::status::Stamp;
use proptest::prelude::*;
use shardmap::units::{Generation, Nsid, RegionIndex, WriteTick};
use slice::Presence;

/// The shard size of the test world's slices.
const SHARD_BLOCKS: u64 = 1024;

fn at() -> impl Strategy<Value = At> {
    let start = prop_oneof![3 => 0u64..40, 1 => 0u64..BLOCKS + MORE - 32, 2 => 1000u64..1060];
    (0u32..9, start, 1u32..33).prop_map(|(nsid, start, blocks)| At {
        nsid,
        start,
        blocks,
    })
}

pub(super) fn op(crashes: bool) -> impl Strategy<Value = Op> {
    let flag = || prop::bool::weighted(0.15);
    prop_oneof![
        10 => (at(), flag(), any::<bool>())
            .prop_map(|(at, fua, pending)| Op::Write { at, fua, pending }),
        3 => (at(), flag(), any::<bool>())
            .prop_map(|(at, fua, pending)| Op::Zero { at, fua, pending }),
        5 => (at(), any::<usize>()).prop_map(|(at, nth)| Op::Read { at, nth }),
        2 => (0u32..9).prop_map(|nsid| Op::Flush { nsid }),
        14 => (any::<usize>(), 1usize..8).prop_map(|(nth, count)| Op::Complete { nth, count }),
        3 => (0u32..9).prop_map(|nsid| Op::Begin { nsid }),
        3 => (0u32..9).prop_map(|nsid| Op::EndPending { nsid }),
        2 => (0u32..9, any::<usize>()).prop_map(|(nsid, nth)| Op::Drop { nsid, nth }),
        2 => (0u32..9, any::<usize>()).prop_map(|(nsid, nth)| Op::Clone { nsid, nth }),
        1 => (0u32..9).prop_map(|nsid| Op::Remove { nsid }),
        1 => (0u32..9).prop_map(|nsid| Op::Clean { nsid }),
        2 => Just(Op::Timer),
        1 => (any::<bool>(), any::<u64>()).prop_map(move |(kill, seed)| {
            if crashes { Op::Crash { kill, seed } } else { Op::Flush { nsid: 1 } }
        }),
        1 => Just(if crashes { Op::Stop } else { Op::Flush { nsid: 2 } }),
    ]
}

pub(super) fn read_all(world: &mut World) {
    for nsid in world.model.slices() {
        let size = size(world, nsid).min(BLOCKS + MORE);
        for generation in world.model.generations(nsid).into_keys() {
            for start in (0..size).step_by(32) {
                let blocks = u32::try_from((size - start).min(32)).unwrap();
                world.ok(nsid, read_of(generation, start, blocks));
            }
        }
    }
}

/// Returns the commands that delete the snapshots and clones on which no clone depends.
fn deletable(world: &World) -> Vec<(u32, Command)> {
    let model = &world.model;
    let of = |nsid: u32| {
        let snapshots = model.snapshots(nsid).into_iter();
        let free = snapshots.filter(move |g| !model.has_clones(nsid, Some(*g)));
        let drops = free.map(|g| Command::Local(Local::DropGeneration(Generation(g))));
        let gone =
            (nsid > 2 && !model.has_clones(nsid, None)).then_some(Command::Local(Local::Remove));
        drops.chain(gone).map(move |command| (nsid, command))
    };
    model.slices().into_iter().flat_map(of).collect()
}

/// Returns the size of the allocated extents.
fn used_bytes(world: &World) -> u64 {
    let usage = world.core.usage();
    usage.capacity_bytes - usage.free_bytes
}

/// Completes all pending snapshots and flushes all writes, so that a later crash loses nothing.
pub(super) fn complete_and_flush_all(world: &mut World) {
    world.settle();
    for nsid in world.model.slices() {
        while let Some(pending) = world.model.pending(nsid) {
            world.ok(nsid, Command::CompleteGeneration(Generation(pending)));
        }
        world.ok(nsid, Command::Flush);
    }
    world.check_merged();
}

/// Deletes a snapshot or a clone. With `crash`, the store crashes during the deletion, which may or may not take
/// effect.
fn delete(world: &mut World, (nsid, command): (u32, Command), crash: Option<&mut Coin>) {
    let Some(coin) = crash else {
        world.ok(nsid, command);
        return;
    };
    world.submit(nsid, command);
    for _ in 0..coin.next() >> 40 & 15 {
        world.complete(usize::try_from(coin.next() >> 40 & 3).unwrap());
    }
    world.crash(coin.next() >> 40 & 1 == 0, coin.next());
}

/// Deletes all snapshots and clones in a random order, with or without crashes. Each deletion must free the predicted
/// space and leave all other data unchanged. In the end all space must be free.
pub(super) fn delete_all(world: &mut World, order: u64, crashes: bool) {
    let mut coin = Coin(order | 1);
    loop {
        let left = deletable(world);
        let nth = usize::try_from(coin.next() >> 40).unwrap();
        let Some((nsid, command)) = left.get(nth % left.len().max(1)).cloned() else {
            break;
        };
        let before = used_bytes(world);
        // The blocks that a packed cell frees return only with their whole extent.
        let predicted = if let Command::Local(Local::DropGeneration(generation)) = command
            && !world.has_shared_extents(nsid)
        {
            Some(before - exclusive(world, nsid, generation))
        } else {
            None
        };
        let crash = crashes && coin.next() >> 40 & 1 == 0;
        let deletion = (nsid, command);
        delete(world, deletion.clone(), crash.then_some(&mut coin));
        world.check_merged();
        let is_left = deletable(world).contains(&deletion);
        let wanted = if is_left { Some(before) } else { predicted };
        assert_eq!(wanted.unwrap_or(used_bytes(world)), used_bytes(world));
        read_all(world);
    }
    assert!(world.model.slices().into_iter().eq([1, 2]));
    for nsid in [1, 2] {
        world.ok(nsid, zero(0, u32::try_from(BLOCKS).unwrap(), true));
    }
    world.check_merged();
    assert_eq!(used_bytes(world), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases * 5 / 8))]

    #[test]
    fn generations_and_their_space_survive_crashes(
        ops in prop::collection::vec(op(true), 1..250),
        trim: bool, kill: bool, seed: u64, order: u64
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        world.can_trim = trim;
        ops.iter().for_each(|op| apply(&mut world, op.clone()));
        world.crash(kill, seed);
        check_sums(&world);
        complete_and_flush_all(&mut world);
        read_all(&mut world);
        delete_all(&mut world, order, true);
    }

    #[test]
    fn deletions_free_their_space_and_change_no_other_generation(
        ops in prop::collection::vec(op(false), 1..250), order: u64
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        for op in &ops {
            apply(&mut world, op.clone());
            check_sums(&world);
        }
        complete_and_flush_all(&mut world);
        read_all(&mut world);
        delete_all(&mut world, order, false);
    }
}

/// Performs the first step of clearing write-intent bits (rule M2). Returns a tick and the model version at that tick.
fn tick(world: &mut World, nsid: u32) -> (WriteTick, u64) {
    let since = world.version;
    (world.tick(nsid), since)
}

/// Clears the write-intent bits of regions written before the tick, whether or not they were flushed.
fn unmark(world: &mut World, nsid: u32, (tick, since): (WriteTick, u64)) {
    let marks = &mut world.must_mark;
    marks.retain(|(n, _), written| *n != nsid || *written > since);
    world.submit(nsid, clear_marks(tick, 0, 0));
}

/// Runs a seeded workload of writes, snapshots and deletions. Calls `inspect` before every device completion.
pub(super) fn script(world: &mut World, seed: u64, steps: u64, inspect: &mut dyn FnMut(&World)) {
    let mut coin = Coin(seed | 1);
    let mut ticked = None;
    for i in 0..steps {
        let r = coin.next() >> 20;
        let (pending, fua) = (r & 1 == 1, r >> 1 & 7 == 0);
        // The first slice, or one of its clones.
        let nsid = if r >> 40 & 3 == 0 {
            2 + (r >> 42 & 3)
        } else {
            0
        };
        let nsid = u32::try_from(nsid).unwrap();
        let start = (r >> 8) % 10 * 13 + if r >> 6 & 1 == 1 { 1000 } else { 0 };
        let blocks = u32::try_from((r >> 16) % 30 + 1).unwrap();
        let at = At {
            nsid,
            start: start.min(BLOCKS - u64::from(blocks)),
            blocks,
        };
        let nth = usize::try_from(r >> 30 & 0xff).unwrap();
        apply(
            world,
            match i % 13 {
                4 => Op::Begin { nsid },
                6 => Op::EndPending { nsid },
                7 if i > 20 => Op::Clone { nsid, nth },
                0 if i > 70 => Op::Remove { nsid },
                8 if i > 60 => Op::Drop { nsid, nth },
                9 => Op::Zero { at, fua, pending },
                11 => Op::Flush { nsid },
                12 => Op::Read { at, nth },
                10 if i % 2 == 0 => Op::Flush { nsid },
                _ => Op::Write { at, fua, pending },
            },
        );
        match i % 26 {
            3 => world.expire_timer(),
            10 => ticked = Some(tick(world, 1)),
            12 => ticked.take().into_iter().for_each(|t| unmark(world, 1, t)),
            _ => {}
        }
        if i % 64 == 25 && !world.is_growing() {
            world.grow(17 << 20);
        }
        while world.order.len() as u64 > i % 5 {
            inspect(world);
            world.complete(nth % 3);
        }
    }
    while !world.order.is_empty() {
        inspect(world);
        world.complete(0);
    }
}

/// Cuts the power or kills the process after every `every` device completions of a history with deletions.
fn crash_everywhere(seed: u64, steps: u64, every: u64) -> CoreCounts {
    let mut world = World::new(32 << 20, BLOCKS);
    let mut completions = 0;
    script(&mut world, seed, steps, &mut |world| {
        completions += 1;
        if completions % every != 0 {
            return;
        }
        let mut crashed = world.fork();
        crashed.crash(completions % 5 == 0, 0x9e37_79b9 * completions);
        if completions % (every * 8) == 0 {
            // Continue the workload after the crash, so that interrupted operations resume.
            script(&mut crashed, seed + 1, 26, &mut |_| {});
            read_all(&mut crashed);
            crashed.crash(completions % 3 == 0, completions + 7);
        }
    });
    let counts = *world.core.counts();
    assert!(
        counts.cells_moved > 0 && counts.cells_copied > 0,
        "{counts:?}"
    );
    counts
}

#[test]
fn a_crash_at_any_point_of_a_history_with_deletions_loses_nothing() {
    let counts = crash_everywhere(1, 260, 1);
    let backward = counts.cells_copied_backward;
    assert!(0 < backward && backward < counts.cells_copied, "{counts:?}");
}

#[test]
fn a_crash_at_some_points_of_other_histories_loses_nothing() {
    for seed in 2..8 {
        crash_everywhere(seed * 977, 390, 13);
    }
}

/// Returns a world whose first leaf has `cells` non-base cells in one page of 512, and whose journal is about to
/// trigger a checkpoint.
fn short_of_a_split_and_a_checkpoint(cells: u64) -> World {
    let mut world = World::new(64 << 20, BLOCKS);
    (0..64).for_each(|e| {
        world.ok(1, write(e * 16, 2));
    });
    for i in 0..cells {
        if i % 64 == 0 {
            begin(&mut world, u32::try_from(i / 64).unwrap() + 2);
        }
        world.ok(1, write(i % 64 * 16 + i / 64, 1));
    }
    begin(&mut world, 20);
    while world.has_journal_for(4) {
        // The write is too large for its record to hold the data, so the loop stops before the checkpoint.
        world.ok(2, super::world::write(40, 5, true));
        world.ok(2, zero(32, 16, true));
    }
    assert_eq!(world.core.counts().checkpoints, 0);
    world
}

/// Runs a workload that splits a cells page, and returns whether that happened during a checkpoint. The checkpoint must
/// record the cells entirely as before or as after the split.
fn split_in_a_checkpoint(cells: u64, crash: bool) -> bool {
    let mut world = short_of_a_split_and_a_checkpoint(cells);
    let (mut completions, mut in_checkpoint) = (0, false);
    for i in 0..40u64 {
        let pages = world.core.usage().pages_used;
        world.submit(1, super::world::write(i * 16 + 11, 2, i % 2 == 0));
        world.submit(2, super::world::write(i * 16, 1, true));
        in_checkpoint |= world.core.usage().pages_used > pages && world.core.in_checkpoint();
        while world.order.len() as u64 > 2 + i % 5 {
            completions += 1;
            if crash && completions % 3 == 0 {
                let mut crashed = world.fork();
                crashed.crash(completions % 4 == 0, 0x9e37_79b9 * completions);
            }
            let nth = usize::try_from(completions % 5).unwrap();
            world.complete(nth);
        }
    }
    world.settle();
    assert!(world.core.counts().checkpoints > 0);
    world.crash(false, cells);
    read_all(&mut world);
    in_checkpoint
}

#[test]
fn a_crash_while_a_cells_page_is_split_in_a_checkpoint_loses_nothing() {
    let hits: Vec<u64> = (488..510)
        .filter(|cells| split_in_a_checkpoint(*cells, false))
        .collect();
    assert!(hits.len() > 2, "{hits:?}");
    for cells in hits.iter().step_by(hits.len() / 3) {
        split_in_a_checkpoint(*cells, true);
    }
}

fn begin(world: &mut World, generation: u32) {
    let before = Generation(world.model.head(1));
    world.ok(1, Command::BeginGeneration(Generation(generation)));
    world.ok(1, Command::CompleteGeneration(before));
}

fn changed(world: &mut World, after: u32, upto: u32) -> Vec<u32> {
    let diff = Command::ReadPresence {
        after: Generation(after),
        upto: Generation(upto),
        from: RegionIndex(0),
        regions: 1,
        with_parents: false,
    };
    let Response::Presence(Presence { blocks, .. }) = world.ok(1, diff) else {
        panic!("no blocks")
    };
    blocks.into_iter().collect()
}

#[test]
fn a_presence_window_far_beyond_the_end_of_the_volume_is_empty() {
    let mut world = super::checksums::world();
    world.ok(1, write(0, 1));
    let beyond = Command::ReadPresence {
        after: Generation(0),
        upto: Generation(0),
        from: RegionIndex(u32::MAX),
        regions: 1,
        with_parents: false,
    };
    let Response::Presence(Presence { blocks, next, .. }) = world.ok(1, beyond) else {
        panic!("not a presence answer")
    };
    assert_eq!((blocks.len(), next), (0, None));
}

fn write(start: u64, blocks: u32) -> Command {
    super::world::write(start, blocks, false)
}

#[test]
fn a_diff_lists_the_blocks_written_between_two_generations_even_after_deletions() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.ok(1, write(0, 2));
    begin(&mut world, 2);
    world.ok(1, write(1, 2));
    begin(&mut world, 3);
    world.ok(1, zero(0, 1, false));
    begin(&mut world, 7);
    world.ok(1, write(900, 1));
    assert_eq!(changed(&mut world, 0, 1), [0, 1]);
    assert_eq!(changed(&mut world, 1, 2), [1, 2]);
    assert_eq!(changed(&mut world, 1, 3), [0, 1, 2]);
    assert_eq!(changed(&mut world, 3, 0), [900]);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(2))));
    world.check_merged();
    assert_eq!(changed(&mut world, 1, 3), [0, 1, 2]);
    assert_eq!(changed(&mut world, 0, 7), [0, 1, 2, 900]);
    let gone = Command::ReadPresence {
        after: Generation(2),
        upto: Generation(0),
        from: RegionIndex(0),
        regions: 1,
        with_parents: false,
    };
    assert!(world.run(1, gone).is_err());
}

#[test]
fn extents_freed_by_a_merge_are_reused_and_discarded_extents_are_trimmed() {
    let mut world = World::new(32 << 20, BLOCKS);
    let trims = world.device.trims;
    world.ok(1, write(0, 16));
    begin(&mut world, 2);
    world.ok(1, write(0, 16));
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    world.check_merged();
    assert_eq!(world.core.counts().extents_freed, 1);
    assert_eq!(world.device.trims, trims);
    world.ok(1, write(64, 1));
    assert_eq!(world.core.counts().extents_recycled, 1);
    world.ok(1, zero(64, 16, true));
    world.ok(1, Command::Flush);
    assert_eq!(world.device.trims, trims + 1);
    world.ok(1, write(128, 1));
    assert_eq!(world.core.counts().extents_recycled, 1);
}

#[test]
fn only_complete_snapshots_can_be_read_without_a_session() {
    const STRANGER: u64 = 99;
    let mut world = World::new(32 << 20, BLOCKS);
    let read = |generation| read_of(generation, 0, 1);
    let compare = |generation| Command::Hash(range(0, 1), Generation(generation));
    let presence = |after, upto| Command::ReadPresence {
        from: RegionIndex(0),
        regions: 1,
        after: Generation(after),
        upto: Generation(upto),
        with_parents: false,
    };
    let ask = |world: &mut World, command| {
        let id = world.submit_as(STRANGER, 1, command);
        world.settle();
        world.take_response(id).is_ok()
    };
    world.ok(1, write(0, 2));
    begin(&mut world, 2);
    world.ok(1, Command::BeginGeneration(Generation(3)));
    for complete in [read(1), compare(1), presence(0, 1)] {
        assert!(ask(&mut world, complete.clone()), "{complete:?}");
    }
    let pending_or_head = [2, 3, 0].into_iter().flat_map(|g| [read(g), compare(g)]);
    for other in
        pending_or_head.chain([presence(0, 2), presence(1, 0), presence(2, 1), write(0, 1)])
    {
        assert!(!ask(&mut world, other.clone()), "{other:?}");
    }
    world.ok(1, Command::SetIncomplete);
    assert!(!ask(&mut world, read(1)));
    assert!(!ask(&mut world, compare(1)));
}

#[test]
fn a_store_that_was_offline_accepts_several_pending_snapshots() {
    let mut world = World::new(32 << 20, BLOCKS);
    let write = |start, generation| write_to(generation, start, 4, false);
    world.ok(1, write(0, 1));
    for head in 2..5 {
        world.ok(1, Command::BeginGeneration(Generation(head)));
    }
    for (start, generation) in [(2, 4), (0, 1), (3, 2), (20, 2), (1, 3)] {
        world.ok(1, write(start, generation));
    }
    read_all(&mut world);
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    assert!(world.run(1, write(0, 1)).is_err());
    // This snapshot was deleted while the store was offline.
    world.ok(1, Command::Local(Local::DropGeneration(Generation(2))));
    assert!(world.run(1, read_of(2, 0, 1)).is_err());
    world.ok(1, write(21, 3));
    read_all(&mut world);
    world.ok(1, Command::Flush);
    world.crash(false, 3);
    read_all(&mut world);
}

/// Otherwise a write could land in the older extent after that has been copied.
#[test]
fn a_merge_begins_when_writes_from_before_the_deletion_are_over() {
    let write = |start, generation| write_to(generation, start, 1, false);
    for in_flight in [false, true] {
        let mut world = World::new(32 << 20, BLOCKS);
        world.ok(1, write(0, 1));
        world.ok(1, Command::BeginGeneration(Generation(2)));
        world.ok(1, write(1, 2));
        world.ok(1, Command::Flush);
        world.submit(1, write(0, 1));
        if !in_flight {
            world.settle();
        }
        world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
        world.submit(1, Command::Flush);
        while world.order.len() > usize::from(in_flight) {
            world.complete(usize::from(in_flight));
        }
        let copied = world.core.counts().cells_copied;
        assert_eq!(copied, u64::from(!in_flight));
    }
}

/// A store with a slow resilver must not keep snapshots that were created and deleted in the meantime.
#[test]
fn an_incomplete_slice_can_delete_snapshots_during_its_resilver() {
    let mut world = World::new(32 << 20, BLOCKS);
    let write = |start, generation| write_to(generation, start, 4, false);
    world.ok(1, Command::SetIncomplete);
    for head in 2..5 {
        world.ok(1, Command::BeginGeneration(Generation(head)));
    }
    for (start, generation) in [(0, 1), (2, 2), (20, 2), (1, 3)] {
        world.ok(1, write(start, generation));
    }
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    for deleted in [1, 2] {
        world.ok(
            1,
            Command::Local(Local::DropGeneration(Generation(deleted))),
        );
    }
    world.ok(1, write(21, 3));
    world.ok(1, Command::CompleteGeneration(Generation(3)));
    world.ok(1, Command::CompleteSlice(Stamp::default()));
    read_all(&mut world);
    world.ok(1, Command::Flush);
    world.crash(false, 3);
    read_all(&mut world);
    let refused = world.run(1, write(30, 2));
    assert!(refused.is_err(), "a write to a deleted generation fails");
}

#[test]
fn a_full_store_can_delete_snapshots_and_then_accepts_writes() {
    let mut world = World::new(32 << 20, 1 << 20);
    let capacity = world.core.usage().capacity_bytes / 65_536;
    let half = capacity / 2;
    (0..half).for_each(|e| {
        world.ok(1, write(e * 16, 16));
    });
    begin(&mut world, 2);
    (0..capacity - half).for_each(|e| {
        world.ok(1, write(e * 16 + 3, 2));
    });
    assert!(world.run(1, write(capacity * 16, 1)).is_err());
    assert!(world.run(2, write(0, 1)).is_err());
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    world.check_merged();
    assert!(world.core.counts().cells_copied > 0);
    world.ok(2, write(0, 16));
    let used = world.core.slice(Nsid(1)).unwrap().used_blocks / 16;
    assert_eq!(used, capacity - half);
    world.crash(false, 5);
}

/// Writes until no metadata page is free, and returns the block whose write was refused. Each shard takes one page for
/// its leaf, and a cells page once a later generation writes to a new extent in it.
fn without_a_free_page(shards: u64) -> (World, u64) {
    let mut world = World::without_journal(64 << 20, 2 * shards * SHARD_BLOCKS, Some(2));
    world.ok(2, write(40, 1));
    for head in 1..4 {
        for shard in 0..shards {
            let at = shard * SHARD_BLOCKS + u64::from(head) * 16;
            match world.run(1, write(at, 1)) {
                Ok(_) => {}
                Err(StoreFault::NoPages { pages: 256 }) => return (world, at),
                Err(other) => panic!("{other}"),
            }
        }
        super::checksums::snapshot(&mut world, head + 1);
    }
    panic!("the pages were enough");
}

#[test]
fn deleting_snapshots_frees_metadata_pages_even_if_none_is_free() {
    let shards = 120;
    let (mut world, refused) = without_a_free_page(shards);
    let before = world.core.counts().checkpoints;
    while world.core.counts().checkpoints == before {
        world.ok(2, super::world::write(40, 1, true));
        world.ok(2, zero(32, 16, true));
    }
    for snapshot in world.model.snapshots(1) {
        world.ok(
            1,
            Command::Local(Local::DropGeneration(Generation(snapshot))),
        );
    }
    world.ok(1, write(refused, 1));
    world.ok(1, Command::Flush);
    world.settle();
    let mut crashed = world.fork();
    crashed.crash(false, 4);
    let used = |world: &World| world.core.usage().pages_used;
    assert_eq!(used(&crashed), used(&world));
    // The freed pages are reused before a checkpoint records that they were freed, so replay must free them too.
    let ids = Vec::from_iter(
        (shards..shards + 100).map(|shard| world.submit(1, write(shard * SHARD_BLOCKS, 1))),
    );
    world.settle();
    assert!(ids.iter().all(|id| world.responses[id].is_ok()));
    world.ok(1, Command::Flush);
    assert_eq!(world.core.counts().checkpoints, before + 1);
    let pages = used(&world);
    world.crash(false, 5);
    assert_eq!(used(&world), pages);
}
