//! Crash tests with random commands, a random order of device completions, and crashes at any point.

use super::device::{BLOCK, coin_of};
use super::ops::{Op, apply};
use super::world::{Pending, World, clear_marks, range, read, write, zero};
use crate::core::errors::StoreFault;
use crate::core::format::directory::{self, PageCopy};
use crate::core::format::geometry::{JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use crate::core::format::superblock::Superblock;
use crate::core::io::{Command, Event, Response};
use crate::core::status::Stamp;
use proptest::prelude::*;
use shardmap::units::{Generation, WriteTick};

/// Each volume is small (8 MiB), so that commands often hit the same blocks. The extents of the two slices interleave.
const BLOCKS: u64 = 2048;

fn op() -> impl Strategy<Value = Op> {
    let start = prop_oneof![0u64..40, 0u64..BLOCKS - 32, 1000u64..1060];
    let at = || (1u32..3, start.clone(), 1u32..33);
    prop_oneof![
        8 => (at(), prop::bool::weighted(0.1))
            .prop_map(|((nsid, start, blocks), fua)| Op::Submit(nsid, write(start, blocks, fua))),
        3 => (at(), prop::bool::weighted(0.2), prop::bool::weighted(0.8), 1u32..9).prop_map(
            |((nsid, start, blocks), fua, deallocate, times)| {
                let blocks = (blocks * times).min(u32::try_from(BLOCKS - start).unwrap());
                let range = range(start, blocks);
                Op::Submit(nsid, Command::Zero { range, deallocate, fua, generation: Generation(0) })
            }
        ),
        4 => at().prop_map(|(nsid, start, blocks)| Op::Submit(nsid, read(start, blocks))),
        3 => (1u32..3).prop_map(|nsid| Op::Submit(nsid, Command::Flush)),
        12 => (any::<usize>(), 1usize..8).prop_map(|(nth, count)| Op::Complete { nth, count }),
        1 => (1u32..3).prop_map(|nsid| Op::Clean { nsid: nsid - 1 }),
        1 => (any::<usize>(), any::<u64>()).prop_map(|(nth, seed)| Op::Tear { nth, seed }),
        1 => (any::<bool>(), any::<u64>()).prop_map(|(kill, seed)| Op::Crash { kill, seed }),
        1 => (1u32..3, 0u64..100).prop_map(|(nsid, extents)| Op::Submit(nsid, super::commands::reserve(extents))),
        3 => Just(Op::ScrubMetadata),
        1 => Just(Op::Timer),
        1 => Just(Op::Stop),
    ]
}

/// Clears write-intent bits as a client does (rule M2), while other commands are in flight.
pub(super) fn clean(world: &mut World, nsid: u32) {
    let since = world.version;
    let tick = world.tick(nsid);
    world.settle();
    assert_eq!(world.run(nsid, Command::Flush), Ok(Response::Done));
    world
        .must_mark
        .retain(|(n, _), written| *n != nsid || *written > since);
    let left = world.run(nsid, clear_marks(tick, 0, 0));
    let kept = world.must_mark.keys().filter(|(n, _)| *n == nsid).count() as u64;
    assert_eq!(left, Ok(Response::MarksLeft(kept)));
    let next = WriteTick(tick.0 + 1);
    let refused = world.run(nsid, clear_marks(next, 0, 0));
    assert!(matches!(refused, Err(StoreFault::UnknownTick { .. })));
}

pub(super) fn stop_and_start(world: &mut World) {
    let before = world.core.slices().next().unwrap().incarnation;
    world.step(Event::Stop);
    world.settle();
    assert!(world.stopped && world.outstanding.is_empty());
    // Every acknowledged write is durable now.
    world.model.all_flushed();
    // A clean stop leaves nothing in the cache that matters.
    world.device.lose_power(Vec::new(), coin_of(77));
    world.reopen();
    let status = world.opened.clone().expect("opens after a clean stop");
    assert!(status.clean && status.incarnation == before);
    world.check_after_restart();
}

#[test]
fn a_write_through_store_stops_after_a_failed_block_was_overwritten() {
    let mut world = World::new(32 << 20, BLOCKS);
    world.disable_cache();
    world.ok(1, write(0, 8, true));
    world.submit_if_free(1, write(0, 8, false));
    world.tear(0, coin_of(1));
    world.settle();
    world.ok(1, write(0, 8, false));
    assert!(!world.core.failed.list().is_empty());
    stop_and_start(&mut world);
    assert!(world.core.failed.list().is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases * 5 / 8))]

    #[test]
    fn flushed_data_survives_and_nothing_foreign_appears(
        ops in prop::collection::vec(op(), 1..250), trim: bool, kill: bool, seed: u64,
        checksums in prop::option::weighted(0.8, Just(2))
    ) {
        let mut world = World::with(32 << 20, BLOCKS, checksums);
        world.can_trim = trim;
        ops.into_iter().for_each(|op| apply(&mut world, op));
        world.crash(kill, seed);
        world.settle();
    }

    #[test]
    fn flushed_data_survives_among_small_commits(
        steps in prop::collection::vec((op(), 0u64..64, 1u32..4), 1..60), kill: bool, seed: u64
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        for (op, start, blocks) in steps {
            apply(&mut world, Op::Submit(1, write(start, blocks, true)));
            apply(&mut world, Op::Complete { nth: 0, count: 3 });
            apply(&mut world, op);
        }
        world.crash(kill, seed);
    }

    #[test]
    fn flushed_data_survives_before_and_while_a_store_gets_the_checksum_journal(
        mut ops in prop::collection::vec(op(), 1..250), journal_from in 0usize..300, kill: bool, seed: u64
    ) {
        let mut world = World::without_journal(32 << 20, BLOCKS, Some(2));
        ops.insert(journal_from.min(ops.len()), Op::EnableJournal);
        ops.into_iter().for_each(|op| apply(&mut world, op));
        world.crash(kill, seed);
    }

    #[test]
    fn writes_reported_as_durable_survive_on_a_write_through_device(
        mut ops in prop::collection::vec(op(), 1..250), cache_from in 0usize..400, kill: bool, seed: u64
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        world.disable_cache();
        ops.insert(cache_from.min(ops.len()), Op::EnableCache);
        ops.into_iter().for_each(|op| apply(&mut world, op));
        world.crash(kill, seed);
        world.settle();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 20))]

    #[test]
    fn the_journal_wraps_and_checkpoints_survive_crashes(
        ops in prop::collection::vec(op(), 40..120), seeds in prop::collection::vec(any::<u64>(), 3)
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        for seed in seeds {
            // A flushed first write or zero takes one journal block, so each round fills half of the ring.
            for i in 0..140u64 {
                let at = (i * 16) % BLOCKS;
                world.settle();
                world.ok(1, if i % 2 == 0 { write(at, 1, true) } else { zero(at, 16, true) });
                apply(&mut world, ops[usize::try_from(i).unwrap() % ops.len()].clone());
            }
            world.crash(seed % 3 == 0, seed);
        }
    }
}

#[test]
fn the_journal_ring_wraps_many_times() {
    let mut world = World::new(32 << 20, BLOCKS);
    for i in 0..2000u64 {
        let at = (i * 16) % BLOCKS;
        world.ok(
            1,
            if (i / 128 + i) % 2 == 0 {
                write(at, 1, true)
            } else {
                zero(at, 16, true)
            },
        );
        if i % 500 == 499 {
            assert!(
                world.core.counts().checkpoints >= 2,
                "{:?}",
                world.core.counts()
            );
            world.crash(false, i);
        }
    }
}

/// Runs a workload that triggers a checkpoint if the journal is nearly half full. Stops after `cut` device completions,
/// or when all is done. Returns the number of completions.
fn script(world: &mut World, cut: usize) -> usize {
    let mut completions = 0;
    for i in 0..128u64 {
        world.submit(1, write(i * 16, 2, true));
        if i % 3 == 0 {
            world.submit(2, write(i * 16, 1, false));
        }
        while world.order.len() > 5 {
            if completions == cut {
                return completions;
            }
            completions += 1;
            world.complete(completions % 3);
        }
    }
    world.submit(1, Command::Stamp(Stamp::default()));
    while completions < cut && world.complete(completions % 3) {
        completions += 1;
    }
    completions
}

/// Returns a world that has completed `checkpoints` checkpoints and is about to start the next.
fn just_before_checkpoint(checkpoints: u64) -> World {
    fill_journal(World::new(32 << 20, BLOCKS), checkpoints)
}

fn fill_journal(mut world: World, checkpoints: u64) -> World {
    while world.core.counts().checkpoints < checkpoints || world.has_journal_for(6) {
        world.ok(1, write(2040, 1, true));
        world.ok(2, write(16, 1, false));
        world.ok(1, zero(2032, 16, true));
    }
    assert_eq!(world.core.counts().checkpoints, checkpoints);
    world
}

/// Stops the script after every `step`-th device completion, cuts the power or kills the process, and checks the store.
fn crash_in_checkpoint(checkpoints_before: u64, step: usize) {
    let mut world = just_before_checkpoint(checkpoints_before);
    let completions = script(&mut world, usize::MAX);
    let counts = world.core.counts();
    assert_eq!(
        counts.checkpoints,
        checkpoints_before + 1,
        "the script runs into a checkpoint"
    );
    for cut in (0..=completions).step_by(step) {
        let mut world = just_before_checkpoint(checkpoints_before);
        assert_eq!(script(&mut world, cut), cut);
        world.crash(cut % 5 == 0, 0x9e37_79b9 * (cut as u64 + 1));
    }
}

#[test]
fn a_crash_at_any_point_of_a_checkpoint_loses_nothing() {
    crash_in_checkpoint(0, 1);
}

/// The head discards an extent that overlays a snapshot, and then writes to it again. A checkpoint captures that write
/// before its record exists, so after a crash the page is newer than the record of the discard.
#[test]
fn replaying_a_discard_on_a_newer_page_keeps_the_later_write() {
    for cut in 0..60 {
        let mut world = just_before_checkpoint(0);
        world.ok(1, write(0, 2, true));
        world.ok(1, Command::BeginGeneration(Generation(2)));
        world.ok(1, Command::CompleteGeneration(Generation(1)));
        world.ok(1, write(1, 1, true));
        world.submit(1, zero(1, 1, true));
        (0..6).for_each(|i| {
            world.submit(2, write(64 + i * 16, 1, true));
        });
        let mut written = false;
        for nth in 0..cut {
            world.complete(nth % 2);
            if !written && world.core.in_checkpoint() {
                written = true;
                world.submit(1, write(0, 1, false));
            }
        }
        world.crash(cut % 2 == 0, 7 * cut as u64 + 1);
    }
}

/// In the second checkpoint, both copies of a page have content.
#[test]
fn a_crash_at_any_point_of_a_later_checkpoint_loses_nothing() {
    crash_in_checkpoint(1, 1);
}

/// After a failure the state of the device is unknown, so the store must not write to it any more.
#[test]
fn a_poisoned_store_does_not_write_the_second_superblock_copy() {
    let is_at = |offsets: std::ops::Range<u64>| move |pending: &Pending| matches!(pending, Pending::Write { blocks, .. } if offsets.contains(&(blocks[0].0 * BLOCK)));
    let (superblock, journal) = (is_at(0..JOURNAL_OFFSET), is_at(JOURNAL_OFFSET..2 << 20));
    let position = |world: &World, wanted: &dyn Fn(&Pending) -> bool| {
        world.order.iter().position(|io| wanted(&world.pending[io]))
    };
    let mut world = just_before_checkpoint(0);
    for at in 0.. {
        world.submit(1, write(at * 16, 1, true));
        while position(&world, &superblock).is_none() && world.complete(0) {}
        if position(&world, &superblock).is_some() {
            break;
        }
    }
    world.submit(1, write(1024, 1, true));
    while position(&world, &journal).is_none() {
        let first = position(&world, &superblock) == Some(0);
        assert!(world.complete(usize::from(first)));
    }
    assert!(world.fail(journal) && world.poisoned.is_some());
    while world.complete(0) {
        assert_eq!(position(&world, &superblock), None);
    }
}

/// The error names the structure that is corrupt.
#[test]
fn a_store_with_a_corrupt_page_or_directory_does_not_open() {
    let mut world = fill_journal(World::without_journal(32 << 20, BLOCKS, Some(2)), 1);
    world.step(Event::Stop);
    world.settle();
    let [a, b] = SUPERBLOCK_OFFSETS.map(|at| world.device.read(at / BLOCK));
    let (sb, _) = Superblock::choose(&a, &b).unwrap();
    let directory = sb.geometry.directory_page_offset(0, sb.directory_copy(0));
    let copies = directory::decode(&world.device.read(directory / BLOCK), sb.store, 0).unwrap();
    let mut pages = (0..).zip(copies).filter_map(|(page, copy)| match copy {
        PageCopy::At(copy) => Some(sb.geometry.page_offset(page, copy)),
        PageCopy::Free => None,
    });
    let page = pages.next().expect("a checkpoint has written some");
    for (offset, what) in [(directory, "directory page"), (page, "metadata page")] {
        let whole = world.device.clone();
        world.device.corrupt(offset / BLOCK);
        world.reopen();
        let refused = world.failed.clone().expect("refused").to_string();
        assert!(refused.contains(what), "{refused}");
        world.device = whole;
    }
    world.reopen();
    assert!(world.opened.is_some());
}
