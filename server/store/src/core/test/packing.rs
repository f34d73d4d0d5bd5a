//! Tests of packing: the space that it saves, and everything that writes to or frees a packed cell.

use super::checksums::{corrupt_block, scrub_pass, snapshot, unmark, until_copying};
use super::commands::{preallocate, reserve};
use super::crash::stop_and_start;
use super::device::Coin;
use super::failed_blocks::tear;
use super::generations::{complete_and_flush_all, delete_all, read_all};
use super::ops::{At, BLOCKS, Op, apply};
use super::reservations::fill;
use super::space_accounting::check_sums;
use super::world::{Pending, World, clone_of, create, read, read_of, spec, write, write_to, zero};
use crate::core::CoreCounts;
use crate::core::checkpoint::{Operation, Repair};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, Local};
use crate::core::status::{SliceSpec, Stamp};
use shardmap::map::Shape;
use shardmap::units::{Generation, Lba, Nsid};

impl World {
    /// Lets time pass until the store is idle.
    pub(super) fn run_timers(&mut self) {
        self.settle();
        while self.core.deadline().is_some() {
            self.expire_timer();
            self.settle();
        }
    }
}

fn delete(generation: u32) -> Command {
    Command::Local(Local::DropGeneration(Generation(generation)))
}

fn extents(world: &World, nsid: u32) -> u64 {
    world.check_space();
    check_sums(world);
    world.core.slice(Nsid(nsid)).unwrap().used_blocks / 16
}

fn take_snapshot(world: &mut World, nsid: u32) {
    let head = world.model.head(nsid);
    world.ok(nsid, Command::BeginGeneration(Generation(head + 1)));
    world.ok(nsid, Command::CompleteGeneration(Generation(head)));
}

#[test]
fn snapshots_of_a_database_take_less_than_twice_the_changed_data() {
    let (mut world, mut coin) = (World::with(256 << 20, 16, Some(64)), Coin(1));
    let shape = Shape::single(16_384);
    world.ok(
        3,
        create(SliceSpec {
            shape,
            ..spec(3, 16_384)
        }),
    );
    world.open_session(3);
    (0..512).for_each(|nth| drop(world.ok(3, write(nth * 32, 32, false))));
    let changed = 24 * 82 * 2;
    for round in 0..2 {
        for hour in 1..=24 {
            take_snapshot(&mut world, 3);
            (0..82)
                .for_each(|_| drop(world.ok(3, write((coin.next() >> 40) % 8192 * 2, 2, false))));
            if round == 1 {
                world.ok(3, delete(hour));
                world.run_timers();
            }
        }
        let start = world.now;
        world.run_timers();
        let (cost, counts) = ((extents(&world, 3) - 1024) * 16, world.core.counts());
        println!("{cost} blocks for {changed} changed ones: {counts:?}");
        assert!(cost < 2 * changed && world.now < start.plus_ms(5000));
        let written = super::space_accounting::written_blocks(&world.core, 3) - 16_384;
        assert!(
            (changed * 99 / 100..=changed).contains(&written),
            "{written}"
        );
    }
}

/// Unpacked, the snapshots would take three times the store.
#[test]
fn a_resilver_of_packed_snapshots_does_not_outrun_their_packing() {
    let (mut world, mut coin) = (world(), Coin(1));
    let snapshots = u32::try_from(world.core.usage().capacity_bytes >> 16).unwrap() * 3 / 32;
    world.ok(1, Command::SetIncomplete);
    for head in 2..snapshots + 2 {
        world.ok(1, Command::BeginGeneration(Generation(head)));
    }
    for generation in 1..=snapshots {
        for extent in 0..32 {
            let lba = extent * 16 + (coin.next() >> 40) % 16;
            let id = world.submit(1, write_to(generation, lba, 1, false));
            while !world.responses.contains_key(&id) {
                if !world.complete(0) {
                    world.expire_timer();
                }
            }
            world.take_response(id).unwrap();
            assert_eq!(world.core.usage().space, slice::StoreSpace::Ample);
        }
        world.ok(1, Command::Flush);
        world.ok(1, Command::CompleteGeneration(Generation(generation)));
    }
    world.ok(1, Command::CompleteSlice(Stamp::default()));
    world.crash(false, 1);
    read_extents(&mut world);
}

/// Writes blocks 1, 18 and 35, which lie in three extents, and takes two snapshots.
fn before_packing(mut world: World) -> World {
    for lba in [1, 18, 35] {
        world.ok(1, write(lba, 1, true));
    }
    snapshot(&mut world, 2);
    snapshot(&mut world, 3);
    unmark(&mut world).unwrap();
    world
}

fn world() -> World {
    World::with(32 << 20, 16_384, Some(64))
}

/// Returns a world whose head has inherited three cells in one extent.
pub(super) fn with_packed_head() -> World {
    let mut world = before_packing(world());
    world.run_timers();
    world.ok(1, delete(1));
    world.ok(1, delete(2));
    assert_eq!(extents(&world, 1), 1);
    world
}

pub(super) fn read_extents(world: &mut World) {
    for generation in world.model.generations(1).into_keys() {
        [0, 32]
            .into_iter()
            .for_each(|start| drop(world.ok(1, read_of(generation, start, 32))));
    }
}

/// Before each completion, cuts the power with every subset of the writes that are not durable.
fn cut_everywhere(world: &mut World) {
    while !world.order.is_empty() || world.core.deadline().is_some() {
        for survivors in 0..1u64 << world.volatile_blocks() {
            let (mut crashed, mut nth) = (world.fork(), 0);
            crashed.cut(|| {
                nth += 1;
                survivors >> (nth - 1) & 1 == 1
            });
            assert_eq!(crashed.core.counts().blocks_corrupt, 0);
        }
        if !world.complete(0) {
            world.expire_timer();
        }
    }
}

#[test]
fn a_power_cut_at_any_point_of_packing_and_unpacking_loses_nothing() {
    for checksums in [Some(64), None] {
        let mut world = before_packing(World::with(32 << 20, 4096, checksums));
        cut_everywhere(&mut world);
        assert_eq!(extents(&world, 1), 1);
        world.ok(1, delete(2));
        world.ok(1, delete(1));
        world.submit(1, write(2, 1, true)); // the position of block 18
        cut_everywhere(&mut world);
        assert_eq!(extents(&world, 1), 2);
        read_extents(&mut world);
    }
}

/// If the checkpoint captured the moved cell, replay would zero block 1 in it, and skip the entry that rewrites it.
#[test]
fn a_checkpoint_that_commits_before_the_entry_of_a_move_keeps_the_old_extent() {
    let mut world = world();
    world.ok(1, write(1, 3, true));
    world.ok(1, write(24, 5, true));
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    let checkpoint = std::mem::take(&mut world.order);
    world.ok(1, zero(1, 1, true));
    world.ok(1, write(1, 1, true));
    snapshot(&mut world, 2);
    snapshot(&mut world, 3);
    while world.core.counts().cells_relocated == 0 {
        if !world.complete(0) {
            world.expire_timer();
        }
    }
    assert!(world.core.checkpoint_excludes(Operation::RemoveSlice));
    let flush_run = std::mem::replace(&mut world.order, checkpoint);
    world.settle();
    assert!(!world.core.in_checkpoint());
    world.order = flush_run;
    world.cut(|| false);
    assert_eq!(extents(&world, 1), 2);
}

#[test]
fn a_cell_is_unpacked_only_after_its_earlier_changes_are_durable() {
    let mut world = world();
    world.ok(1, write(20, 2, true));
    let mut world = before_packing(world);
    world.run_timers();
    world.ok(1, delete(1));
    world.ok(1, delete(2));
    world.ok(1, zero(20, 1, false));
    world.submit(1, write(19, 1, false));
    until_copying(&mut world);
    assert!(world.core.flusher.is_settled());
    cut_everywhere(&mut world);
    assert_eq!(world.core.counts().extents_unpacked, 1);
}

#[test]
fn nothing_is_packed_before_the_store_has_the_checksum_journal() {
    let mut world = before_packing(World::without_journal(32 << 20, 4096, Some(64)));
    world.run_timers();
    assert_eq!(extents(&world, 1), 3);
    world.enable_checksum_journal();
    world.run_timers();
    assert_eq!(extents(&world, 1), 1);
}

#[test]
fn a_store_with_nothing_to_pack_has_no_timer() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    snapshot(&mut world, 2);
    snapshot(&mut world, 3);
    stop_and_start(&mut world);
    assert_eq!(world.core.deadline(), None);
}

#[test]
fn a_full_store_packs_and_overwrites_packed_blocks_in_place() {
    let mut world = before_packing(world());
    let filled = fill(&mut world, 2);
    world.run_timers();
    assert_eq!(fill(&mut world, 2), filled + 2);
    world.ok(2, Command::Flush);
    world.ok(1, delete(1));
    world.ok(1, delete(2));
    world.ok(1, write(18, 1, true));
    let refused = world.run(1, write(18, 2, true));
    assert_eq!(refused, Err(StoreFault::NoSpace { needed: 1, free: 0 }));
    // The last cell gets the extent once the release of the others is durable.
    world.ok(1, zero(0, 16, false));
    world.ok(1, zero(32, 16, false));
    world.submit(1, write(17, 3, false));
    cut_everywhere(&mut world);
    assert_eq!(extents(&world, 1), 1);
    read_extents(&mut world);
}

/// Snapshots 2 and 3 both have packed cells for the first four extents, which cannot be merged without a free extent.
/// Snapshot 3 also hides all data of snapshot 1.
#[test]
fn a_full_store_merges_around_packed_cells_and_finishes_when_it_has_space() {
    let mut world = world();
    world.ok(1, write(64, 32, true));
    for (head, position) in [(2, 0), (3, 4)] {
        snapshot(&mut world, head);
        for extent in 0..4 {
            world.ok(1, write(extent * 17 + position, 1, true));
        }
    }
    world.ok(1, write(64, 32, true));
    snapshot(&mut world, 4);
    snapshot(&mut world, 5);
    world.run_timers();
    let before = extents(&world, 1);
    fill(&mut world, 2);
    for generation in [2, 1, 3, 4] {
        world.ok(1, delete(generation));
    }
    assert!(extents(&world, 1) <= before - 2);
    assert_eq!(world.core.counts().extents_unpacked, 0);
    read_extents(&mut world);
    world.fork().crash(false, 1);
    world.ok(2, zero(0, 16_384, true));
    assert!(world.core.counts().extents_unpacked > 0);
    world.check_merged();
    read_extents(&mut world);
}

fn is_corrupt(world: &mut World, lba: u64) -> bool {
    matches!(world.run(1, read(lba, 1)), Err(StoreFault::Corrupt { .. }))
}

#[test]
fn a_corrupt_block_is_neither_packed_nor_unpacked_and_stays_corrupt() {
    let mut world = before_packing(world());
    corrupt_block(&mut world, 1);
    world.run_timers();
    assert_eq!(extents(&world, 1), 2);
    assert!(is_corrupt(&mut world, 1));

    let mut world = with_packed_head();
    corrupt_block(&mut world, 18);
    let place = world.device_block(18, 0);
    world.ok(1, write(17, 1, true));
    assert_eq!((extents(&world, 1), world.device_block(18, 0)), (2, place));
    assert!(is_corrupt(&mut world, 18));
    let cells = scrub_pass(&mut world);
    let bad = cells.iter().flat_map(|cell| cell.bad_blocks());
    assert!(bad.map(|block| block.lba).eq([Lba(18)]));
    world.ok(1, read(0, 18));
    world.ok(1, read(19, 32));
}

#[test]
fn a_corrupt_block_moves_and_stays_corrupt_if_both_sides_of_a_shared_extent_are_bad() {
    let mut world = with_packed_head();
    corrupt_block(&mut world, 1);
    corrupt_block(&mut world, 18);
    let before = world.inspect(1, 0, 18, 1);
    world.ok(1, write(17, 1, true));
    assert!(is_corrupt(&mut world, 1) && is_corrupt(&mut world, 18));
    assert_eq!(world.inspect(1, 0, 18, 1), before, "it can still be healed");
    world.ok(1, write(18, 1, true));
    world.ok(1, read(2, 32));
    world.check_space();
}

#[test]
fn a_write_fails_without_a_change_while_no_cell_of_a_shared_extent_can_be_copied() {
    let mut world = with_packed_head();
    let id = world.submit(1, write(17, 1, true));
    while world.fail(|pending| matches!(pending, Pending::Copy { .. })) || world.complete(0) {}
    let (nsid, lba) = (Nsid(1), Lba(16));
    assert_eq!(
        world.take_response(id),
        Err(StoreFault::CannotUnpack { nsid, lba })
    );
    read_extents(&mut world);
    world.ok(1, write(17, 1, true));
    world.ok(1, read(2, 32));
    world.check_space();
}

#[test]
fn a_failed_copy_leaves_its_cell_in_place() {
    let mut world = before_packing(world());
    while world.order.is_empty() {
        world.expire_timer();
    }
    until_copying(&mut world);
    assert!(world.fail(|pending| matches!(pending, Pending::Copy { .. })));
    world.run_timers();
    assert_eq!(extents(&world, 1), 2);
    world.crash(false, 1);
    world.run_timers();
    assert_eq!(extents(&world, 1), 1);
}

/// The head's cell is in a marked region at the crash, but the corrupt block beside it belongs to another region.
#[test]
fn a_crash_makes_only_the_writable_cells_of_a_shared_extent_unchecked() {
    let mut world = World::with(32 << 20, 16, Some(64));
    world.ok(1, Command::Local(Local::Remove));
    let shape = Shape::single(4096);
    world.ok(
        1,
        create(SliceSpec {
            shape,
            ..spec(1, 4096)
        }),
    );
    world.open_session(1);
    world.ok(1, write(1024 + 9, 1, true));
    let mut world = before_packing(world);
    world.run_timers();
    world.ok(1, delete(1));
    world.ok(1, delete(2));
    world.ok(1, write(1, 1, true));
    assert_eq!(extents(&world, 1), 1);
    corrupt_block(&mut world, 1024 + 9);
    world.reopen();
    let is_unchecked = |lba| {
        world
            .core
            .is_unchecked_block(Nsid(1), Lba(lba), Generation(0))
    };
    assert!(is_unchecked(1) && !is_unchecked(1024 + 9));
    world.open_session(1);
    assert!(is_corrupt(&mut world, 1024 + 9));
}

#[test]
fn a_resilver_and_a_preallocation_unpack_their_cells() {
    let mut world = before_packing(world());
    world.run_timers();
    world.ok(1, Command::SetIncomplete);
    world.ok(1, write_to(1, 1, 3, true));
    world.ok(1, Command::CompleteSlice(Stamp::default()));
    assert_eq!(extents(&world, 1), 2);
    read_extents(&mut world);

    let mut world = with_packed_head();
    world.ok(1, preallocate(2, 2, true));
    fill(&mut world, 2);
    world.ok(1, write(2, 2, true));
    read_extents(&mut world);
}

#[test]
fn a_flatten_unpacks_the_cells_that_the_oldest_snapshot_has_inherited() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    snapshot(&mut world, 2);
    world.ok(3, create(clone_of(3, 4096, (1, 1))));
    take_snapshot(&mut world, 3);
    [1, 18]
        .into_iter()
        .for_each(|lba| drop(world.ok(3, write(lba, 1, true))));
    take_snapshot(&mut world, 3);
    take_snapshot(&mut world, 3);
    world.run_timers();
    assert_eq!(extents(&world, 3), 1);
    world.ok(3, delete(1));
    let step = || {
        Command::Local(Local::Flatten {
            irreparable: Vec::new(),
        })
    };
    while !super::flatten::is_complete(&Ok(world.ok(3, step()))) {}
    assert_eq!(extents(&world, 3), 2);
    world.ok(3, read_of(2, 0, 32));
    world.crash(false, 1);
}

#[test]
fn a_stop_or_a_removal_completes_at_any_point_of_packing_and_unpacking() {
    for (completions, stop, packs) in (0..32).map(|n| (n / 4, n & 1 == 1, n & 2 == 2)) {
        let mut world = if packs {
            before_packing(world())
        } else {
            with_packed_head()
        };
        while packs && world.order.is_empty() {
            world.expire_timer();
        }
        world.submit(1, write(2, 1, false));
        for _ in 0..completions {
            world.complete(0);
        }
        if stop {
            stop_and_start(&mut world);
        } else {
            world.ok(1, Command::Local(Local::Remove));
            world.run_timers();
            assert_eq!(
                world.core.usage().free_bytes,
                world.core.usage().capacity_bytes
            );
        }
    }
}

#[test]
fn a_discard_keeps_the_failed_blocks_of_the_other_cells_in_its_extent() {
    for checksums in [None, Some(64)] {
        let mut world = before_packing(World::with(32 << 20, 4096, checksums));
        world.run_timers();
        world.ok(1, delete(1));
        world.ok(1, delete(2));
        world.ok(1, write(18, 1, true)); // sets the write-intent bit
        tear(&mut world, 18, 1);
        world.ok(1, zero(0, 16, true));
        let (nsid, lba) = (Nsid(1), Lba(18));
        assert_eq!(
            world.run(1, read(18, 1)),
            Err(StoreFault::Lost { nsid, lba })
        );
        world.ok(1, zero(16, 16, true));
        assert!(world.core.failed.is_empty());
    }
}

/// The running flush has the cell's change. The only work for a further flush belongs to the deleted slice.
#[test]
fn a_cell_is_unpacked_although_another_slice_is_deleted_meanwhile() {
    let mut world = world();
    world.ok(1, write(20, 2, true));
    world.ok(2, write(0, 2, true));
    let mut world = before_packing(world);
    world.run_timers();
    world.ok(1, delete(1));
    world.ok(1, delete(2));
    world.ok(1, zero(20, 1, false));
    world.submit(1, Command::Flush);
    world.submit(2, zero(0, 1, false));
    world.submit(1, write(19, 1, false));
    world.submit(2, Command::Local(Local::Remove));
    world.run_timers();
    assert_eq!(world.core.counts().extents_unpacked, 1);
    read_extents(&mut world);
}

/// Snapshots 1 and 2 have packed cells for 16 extents in each of 8 leaves, and a merge must unpack each pair. Only
/// snapshot 1 has packed cells in the next leaf.
fn with_packed_pairs() -> World {
    let mut world = world();
    world.ok(1, write(8192 + 1, 1, false));
    world.ok(1, write(8192 + 18, 1, false));
    for head in [2, 3] {
        for nth in 0..128 {
            let extent = nth / 16 * 64 + nth % 16;
            world.ok(1, write(extent * 16 + (nth + head) % 16, 1, false));
        }
        take_snapshot(&mut world, 1);
    }
    take_snapshot(&mut world, 1);
    world.run_timers();
    world
}

/// Returns the reservation of slice 2 that leaves this many extents for the merges of slice 1.
fn leaving_for_merges(world: &World, extents: u64) -> Command {
    reserve(u64::from(world.core.space.free_above_reserve()) - extents)
}

#[test]
fn a_merge_that_unpacks_leaves_the_reserve_to_the_hosts() {
    let mut world = with_packed_pairs();
    let most = extents(&world, 1) + 3;
    world.ok(2, leaving_for_merges(&world, 3));
    world.submit(1, delete(1));
    while world.complete(0) {
        assert!(world.core.slices[&1].allocated <= most);
    }
    world.ok(2, reserve(0));
    world.check_merged();
}

#[test]
fn a_write_waits_for_only_one_batch_of_a_merge_that_unpacks() {
    let mut world = with_packed_pairs();
    world.ok(1, delete(3));
    world.ok(1, delete(2));
    world.submit(1, delete(1));
    until_copying(&mut world);
    let before = world.core.counts().extents_unpacked;
    world.submit(1, write(8192 + 2, 1, false));
    while !world.core.parked.is_empty() {
        assert!(world.complete(0));
    }
    // The merge's next batch starts together with the write.
    let most = before + 1 + crate::limits::MERGE_COPIES_MAX as u64;
    assert!((before + 1..=most).contains(&world.core.counts().extents_unpacked));
    world.check_merged();
}

#[test]
fn one_free_extent_resumes_only_one_leaf_of_a_merge_that_unpacks() {
    let mut world = with_packed_pairs();
    world.ok(2, leaving_for_merges(&world, 0));
    world.ok(1, delete(1));
    assert_eq!(world.core.slices[&1].merging.starved.len(), 8);
    world.submit(2, leaving_for_merges(&world, 1));
    assert_eq!(world.core.slices[&1].merging.starved.len(), 7);
    world.settle();
    world.ok(2, reserve(0));
    world.check_merged();
}

fn random_op(coin: &mut Coin) -> Op {
    let mut below = |limit: u64| (coin.next() >> 24) % limit;
    let small = |number: u64| u32::try_from(number).unwrap();
    let nsid = if below(8) == 0 { 2 } else { 0 };
    let start = below(14) * 16 + below(16) + 860 * u64::from(below(6) == 0);
    let blocks = small(1 + if below(12) == 0 { below(12) } else { below(2) });
    let at = At {
        nsid,
        start,
        blocks,
    };
    let (fua, pending, nth) = (below(8) == 0, below(2) == 0, small(below(64)) as usize);
    match below(40) {
        0..12 => Op::Write { at, fua, pending },
        12..14 => Op::Zero { at, fua, pending },
        14..17 => Op::Read { at, nth },
        17 => Op::Flush { nsid },
        18..21 => Op::Begin { nsid },
        21..25 => Op::EndPending { nsid },
        25..27 => Op::Drop { nsid, nth },
        27 if nth < 8 => Op::Clone { nsid, nth },
        27 if nth < 16 => Op::Remove { nsid },
        27 if nth < 32 => Op::Clean { nsid },
        27..32 => Op::Timer,
        _ => Op::Complete {
            nth,
            count: 1 + nth % 6,
        },
    }
}

/// Runs a history of small writes, snapshots and deletions, with checkpoints, crashes, and at times a full store.
fn random_history(seed: u64) -> CoreCounts {
    let checksums = (seed % 4 != 3).then_some(2);
    let (mut world, mut coin) = (
        World::with(32 << 20, BLOCKS, checksums),
        Coin((seed * 7919) | 1),
    );
    if seed % 5 == 4 {
        world.disable_cache();
    }
    for nth in 0..1500 {
        apply(&mut world, random_op(&mut coin));
        let is_idle = world.order.is_empty();
        match (coin.next() >> 24) % 200 {
            0..8 if !is_idle => {
                let mut crashed = world.fork();
                crashed.crash(nth % 4 == 0, coin.next());
                crashed.run_timers();
                check_sums(&crashed);
            }
            8..14 => apply(&mut world, Op::StartCheckpoint),
            chosen @ 14..17 => {
                let nearly_all = (world.core.usage().free_bytes >> 16).saturating_sub(2);
                world.submit(2, reserve(if chosen == 14 { nearly_all } else { 0 }));
            }
            17..23 => {
                if nth % 4 != 0 {
                    world.run_timers();
                }
                for generation in world.model.snapshots(1) {
                    world.submit(1, delete(generation));
                }
            }
            _ => check_sums(&world),
        }
    }
    world.ok(2, reserve(0));
    let counts = *world.core.counts();
    complete_and_flush_all(&mut world);
    read_all(&mut world);
    delete_all(&mut world, seed, true);
    counts
}

#[test]
fn packed_cells_survive_random_histories_and_crashes() {
    let cases = proptest::prelude::ProptestConfig::default()
        .cases
        .div_ceil(16)
        .max(5);
    let counts = Vec::from_iter((0..cases.into()).map(random_history));
    let sum = |of: fn(&CoreCounts) -> u64| counts.iter().map(of).sum::<u64>();
    let reached = [
        sum(|it| it.cells_relocated),
        sum(|it| it.extents_unpacked),
        sum(|it| it.cells_copied_backward),
        sum(|it| it.checkpoints),
    ];
    println!("{reached:?}");
    assert!(reached.iter().all(|count| *count >= 10), "{reached:?}");
}
