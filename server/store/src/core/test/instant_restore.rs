//! Tests of instant restore. Every successful read must return the same data as if the slice had been fully restored
//! from the start.

use super::device::Content;
use super::model::{SEED, data};
use super::ops::{Op, apply};
use super::world::{World, create, range, read, spec, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local, LocalResponse, Response};
use crate::core::status::SliceSpec;
use proptest::prelude::*;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Lba, Nsid, RegionIndex};
use slice::Presence;

const SLICE: u32 = 3;
const BLOCKS: u64 = 2048;
/// The number of blocks that one `DeclareBackupBlocks` command covers.
const WINDOW: u64 = 512;
const ALL: Lba = Lba(u64::MAX);

/// Returns the device writes for blocks of the restored snapshot.
pub(super) fn content(
    nsid: u32,
    range: BlockRange,
    at: u32,
    blocks: u32,
    first: u64,
) -> Vec<(u64, Content)> {
    let lbas = (at..at + blocks).map(|b| range.start().0 + u64::from(b));
    (first..)
        .zip(lbas.map(|lba| data(nsid, lba, SEED)))
        .collect()
}

/// Returns whether a block has not been restored yet.
pub(super) fn is_missing(world: &World, nsid: u32, lba: u64, generation: u32) -> bool {
    let (range, generation) = (range(lba, 1), Generation(generation));
    let read = Command::Read {
        range,
        generation,
        into: (),
    };
    world.core.missing_range_for(Nsid(nsid), &read).is_some()
}

/// Returns whether the backup contains the block.
const fn has(lba: u64) -> bool {
    lba % 7 < 4 && !(lba > 600 && lba < 900)
}

/// Returns the runs of blocks that the backup contains. As in a real backup, no run crosses an extent boundary.
fn runs(from: u64, upto: u64) -> Vec<BlockRange> {
    let mut all: Vec<(u64, u32)> = Vec::new();
    for lba in (from..upto).filter(|lba| has(*lba)) {
        match all.last_mut() {
            Some((start, blocks)) if *start + u64::from(*blocks) == lba && lba % 16 != 0 => {
                *blocks += 1
            }
            _ => all.push((lba, 1)),
        }
    }
    all.into_iter()
        .map(|(start, blocks)| range(start, blocks))
        .collect()
}

fn declare(nth: u64) -> Command {
    let (from, upto) = (nth * WINDOW, (nth + 1) * WINDOW);
    let mut blocks = BlockSet::new();
    runs(from, upto)
        .into_iter()
        .for_each(|run| blocks.insert(run));
    let upto = if upto < BLOCKS { Lba(upto) } else { ALL };
    let range = Lba(from)..upto;
    Command::Local(Local::DeclareBackupBlocks { range, blocks })
}

fn restore_blocks(run: BlockRange) -> Command {
    Command::Local(Local::RestoreBlocks(run))
}

fn restoring_world() -> World {
    let mut world = World::new(32 << 20, BLOCKS);
    assert_eq!(world.new_nsid(), SLICE);
    let spec = SliceSpec {
        restoring: true,
        ..spec(SLICE, BLOCKS)
    };
    world.ok(SLICE, create(spec));
    world.open_session(SLICE);
    (0..BLOCKS)
        .filter(|lba| has(*lba))
        .for_each(|lba| world.model.seed(SLICE, lba));
    world
}

fn declare_all(world: &mut World) {
    for nth in 0..BLOCKS / WINDOW {
        world.ok(SLICE, declare(nth));
    }
}

/// Finishes the restore and checks the content of every block, also after power cuts.
fn end(world: &mut World) {
    world.settle();
    declare_all(world);
    for run in runs(0, BLOCKS) {
        world.ok(SLICE, restore_blocks(run));
    }
    while let Err(fault) = world.run(SLICE, Command::Local(Local::FinishRestore)) {
        assert!(matches!(fault, StoreFault::Busy { .. }), "{fault}");
    }
    for seed in [5, 6] {
        assert!(!world.core.slice(Nsid(SLICE)).unwrap().spec.restoring);
        read_all(world);
        world.crash(false, seed);
    }
    world.ok(SLICE, Command::Local(Local::DropGeneration(Generation(1))));
    read_all(world);
    world.check_merged();
}

fn read_all(world: &mut World) {
    for start in (0..BLOCKS).step_by(32) {
        for generation in world.model.snapshots(SLICE).into_iter().chain([0]) {
            let read = Command::Read {
                range: range(start, 32),
                generation: Generation(generation),
                into: (),
            };
            world.ok(SLICE, read);
        }
    }
}

#[track_caller]
fn assert_not_restored(response: &Result<Response, StoreFault>, lba: u64) {
    let missing = StoreFault::NotRestoredYet {
        nsid: Nsid(SLICE),
        lba: Lba(lba),
    };
    assert_eq!(response, &Err(missing));
}

#[test]
fn a_block_that_is_not_fetched_yet_fails_instead_of_reading_as_zeroes() {
    let mut world = restoring_world();
    assert_not_restored(&world.run(SLICE, read(0, 8)), 0);
    world.ok(SLICE, write(0, 4, false));
    world.ok(SLICE, read(0, 4));
    // At first it is unknown whether the backup contains block 4. Then the store learns that it does not.
    assert_not_restored(&world.run(SLICE, read(0, 8)), 4);
    let response = world.ok(SLICE, declare(0));
    let Response::Local(LocalResponse::Missing(missing)) = response else {
        panic!("{response:?}")
    };
    assert!(
        missing.contains_all(range(0, 4)),
        "blocks that the head has overwritten are still missing"
    );
    world.ok(SLICE, read(0, 7));
    assert_not_restored(&world.run(SLICE, read(0, 8)), 7);
    world.ok(SLICE, zero(7, 2, false));
    world.ok(SLICE, read(0, 9));
    world.ok(SLICE, restore_blocks(range(7, 4)));
    world.ok(SLICE, read(0, 14));
    assert_not_restored(
        &world.run(SLICE, Command::Local(Local::FinishRestore)),
        WINDOW,
    );
    assert_not_restored(
        &world.run(SLICE, Command::Local(Local::DropGeneration(Generation(1)))),
        0,
    );
    end(&mut world);
}

#[test]
fn a_range_is_readable_before_the_ranges_in_front_of_it_are_known() {
    let mut world = restoring_world();
    world.ok(SLICE, declare(2));
    for run in runs(2 * WINDOW, 2 * WINDOW + 32) {
        world.ok(SLICE, restore_blocks(run));
    }
    world.ok(SLICE, read(2 * WINDOW, 32));
    assert_not_restored(&world.run(SLICE, read(2 * WINDOW - 1, 2)), 2 * WINDOW - 1);
    world.ok(SLICE, declare(0));
    assert_not_restored(
        &world.run(SLICE, Command::Local(Local::FinishRestore)),
        WINDOW,
    );
    end(&mut world);
}

#[test]
fn a_restore_stops_at_the_reserve_and_hosts_can_still_write() {
    const LARGE: u64 = 1 << 14; // twice the size of the store
    let mut world = World::new(32 << 20, BLOCKS);
    assert_eq!(world.new_nsid(), SLICE);
    let spec = SliceSpec {
        restoring: true,
        ..spec(SLICE, LARGE)
    };
    world.ok(SLICE, create(spec));
    world.open_session(SLICE);
    let firsts = || (0..LARGE).step_by(16);
    let mut blocks = BlockSet::new();
    for lba in firsts() {
        blocks.insert(range(lba, 1));
        world.model.seed(SLICE, lba);
    }
    let all = Lba(0)..ALL;
    world.ok(
        SLICE,
        Command::Local(Local::DeclareBackupBlocks { range: all, blocks }),
    );
    let refused = firsts().find_map(|lba| world.run(SLICE, restore_blocks(range(lba, 1))).err());
    assert!(
        matches!(refused, Some(StoreFault::ReserveReached { free: 1.. })),
        "{refused:?}"
    );
    world.ok(SLICE, write(LARGE - 1, 1, false));
}

#[test]
fn presence_includes_blocks_that_are_not_fetched_yet() {
    let mut world = restoring_world();
    let presence = |after| Command::ReadPresence {
        from: RegionIndex(0),
        regions: 1,
        after: Generation(after),
        upto: Generation(0),
        with_parents: false,
    };
    assert_not_restored(&world.run(SLICE, presence(0)), 0);
    declare_all(&mut world);
    world.ok(SLICE, write(5, 1, false));
    let blocks = |response| {
        let Response::Presence(Presence { blocks, next, .. }) = response else {
            panic!("{response:?}");
        };
        let next = next.map(|region| region.0);
        (blocks.into_iter().map(u64::from).collect::<Vec<_>>(), next)
    };
    assert_eq!(blocks(world.ok(SLICE, presence(1))), (vec![5], None));
    let all = (0..1024).filter(|lba| has(*lba) || *lba == 5).collect();
    assert_eq!(blocks(world.ok(SLICE, presence(0))), (all, Some(1)));
    end(&mut world);
}

#[test]
fn a_run_that_crosses_the_end_of_a_window_sets_the_continuation() {
    let mut world = restoring_world();
    let mut blocks = BlockSet::new();
    blocks.insert(range(1020, 8));
    let declare = Local::DeclareBackupBlocks {
        range: Lba(0)..ALL,
        blocks,
    };
    world.ok(SLICE, Command::Local(declare));
    let ask = Command::ReadPresence {
        from: RegionIndex(0),
        regions: 1,
        after: Generation(0),
        upto: Generation(0),
        with_parents: false,
    };
    let Response::Presence(Presence { blocks, next, .. }) = world.ok(SLICE, ask) else {
        panic!("asked for presence")
    };
    assert_eq!((blocks.len(), next), (4, Some(RegionIndex(1))));
}

#[test]
fn a_slice_that_replaces_a_lost_one_is_resilvered_and_skips_the_restore() {
    let mut world = restoring_world();
    let spec = SliceSpec {
        restoring: true,
        ..spec(9, BLOCKS)
    };
    let incomplete = true;
    world.ok(9, Command::Local(Local::Create { spec, incomplete }));
    assert!(!world.core.slice(Nsid(9)).unwrap().spec.restoring);
}

/// Starts to restore three runs of blocks.
pub(super) fn restore_from(world: &mut World, from: u64) {
    for run in runs(from, BLOCKS).into_iter().take(3) {
        world.submit(SLICE, restore_blocks(run));
    }
}

fn op() -> impl Strategy<Value = Op> {
    let at = || (0..BLOCKS - 32, 1u32..33);
    prop_oneof![
        6 => at().prop_map(|(start, blocks)| Op::Submit(SLICE, write(start, blocks, false))),
        3 => at().prop_map(|(start, blocks)| Op::Submit(SLICE, zero(start, blocks, false))),
        6 => at().prop_map(|(start, blocks)| Op::Submit(SLICE, read(start, blocks))),
        2 => Just(Op::Submit(SLICE, Command::Flush)),
        4 => (0..BLOCKS / WINDOW).prop_map(|nth| Op::Submit(SLICE, declare(nth))),
        12 => (0..BLOCKS).prop_map(|from| Op::Restore { from }),
        1 => Just(Op::Submit(SLICE, Command::Local(Local::FinishRestore))),
        1 => Just(Op::Snapshot(SLICE)),
        12 => (any::<usize>(), 1usize..8).prop_map(|(nth, count)| Op::Complete { nth, count }),
        1 => (any::<bool>(), any::<u64>()).prop_map(|(kill, seed)| Op::Crash { kill, seed }),
        1 => Just(Op::StartCheckpoint),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]
    #[test]
    fn every_block_is_correct_after_random_operations_during_a_restore(ops in prop::collection::vec(op(), 10..150)) {
        let mut world = restoring_world();
        for op in ops {
            apply(&mut world, op);
        }
        end(&mut world);
    }
}
