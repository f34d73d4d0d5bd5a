//! Tests of flattening a clone's slice: one test for each rule, and random histories with crashes.

use super::checksums::{copies, corrupt_block, until_copying};
use super::clones::{snapshot, used_extents};
use super::crash::stop_and_start;
use super::generations::{self, read_all};
use super::ops::{self, BLOCKS};
use super::world::{CommandResult, Pending, World, clone_of, create, read, spec, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local, LocalResponse, Response};
use crate::core::status::{BadBlock, FlattenProgress};
use crate::limits::LOST_EXTENTS_MAX;
use proptest::prelude::*;
use shardmap::units::{Generation, Lba, Nsid};

const CLONE: u32 = 3;
pub(super) const STEP: Command = Command::Local(Local::Flatten {
    irreparable: Vec::new(),
});

pub(super) const fn is_complete(result: &CommandResult) -> bool {
    matches!(result, Ok(Response::Local(LocalResponse::Flattened(p))) if p.is_complete)
}

/// Runs steps until the flatten is complete or fails.
fn flatten(world: &mut World, nsid: u32) -> Result<FlattenProgress, StoreFault> {
    for _ in 0..100 {
        let Response::Local(LocalResponse::Flattened(progress)) = world.run(nsid, STEP)? else {
            panic!("a step responds with its progress")
        };
        if progress.is_complete {
            return Ok(progress);
        }
    }
    panic!("the flatten of {nsid} does not end")
}

fn has_parent(world: &World, nsid: u32) -> bool {
    world.core.slice(Nsid(nsid)).unwrap().status().has_parent == Some(true)
}

/// Returns a world in which slice 1 has a snapshot with the blocks 4 to 43 and 1050, and an open clone of it.
fn with_clone(mut world: World) -> World {
    for (start, blocks) in [(4, 20), (24, 20), (1050, 1)] {
        world.ok(1, write(start, blocks, true));
    }
    let generation = snapshot(&mut world, 1);
    world.ok(CLONE, create(clone_of(CLONE, BLOCKS, (1, generation))));
    world.open_session(CLONE);
    world
}

fn world() -> World {
    with_clone(World::new(32 << 20, BLOCKS))
}

#[test]
fn a_flattened_clone_keeps_its_data_and_snapshots_and_releases_its_parent() {
    for mut world in [world(), with_clone(World::plain(32 << 20, BLOCKS))] {
        world.ok(CLONE, write(8, 2, false));
        world.ok(CLONE, zero(16, 16, false));
        let own = snapshot(&mut world, CLONE);
        world.ok(CLONE, write(40, 8, true));
        world.ok(4, create(clone_of(4, BLOCKS, (CLONE, own))));
        let progress = flatten(&mut world, CLONE).unwrap();
        let inherited = (41 - 2 - 16) * 4096;
        assert_eq!(progress.total_bytes, inherited);
        assert_eq!(progress.copied_bytes, inherited);
        world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
        world.ok(1, Command::Local(Local::Remove));
        world.cut(|| false);
        assert!(!has_parent(&world, CLONE) && has_parent(&world, 4));
        read_all(&mut world);
        world.check_merged();
        assert!(flatten(&mut world, CLONE).is_ok(), "it can be repeated");
    }
}

#[test]
fn a_power_cut_at_any_point_of_a_flatten_loses_nothing() {
    let mut was_complete = false;
    for cut in 0..40u64 {
        for seed in [None, Some(cut + 1)] {
            let mut world = world();
            // These hide blocks of the parent, which are therefore not copied, and a power cut can undo them.
            world.ok(CLONE, write(8, 2, false));
            world.ok(CLONE, zero(1050, 1, false));
            world.ok(CLONE, STEP);
            world.submit(CLONE, STEP);
            for nth in 0..cut {
                world.complete(usize::try_from(nth % 3).unwrap());
            }
            match seed {
                None => world.cut(|| false),
                Some(seed) => world.crash(false, seed),
            }
            was_complete = !has_parent(&world, CLONE);
            flatten(&mut world, CLONE).unwrap();
            read_all(&mut world);
            world.check_merged();
        }
    }
    assert!(was_complete, "the last cut is after the end");
}

#[test]
fn a_copy_and_a_write_of_one_extent_exclude_each_other() {
    let mut world = world();
    world.ok(CLONE, write(1000, 1, true)); // sets the write-intent bit
    world.ok(CLONE, STEP);
    let early = world.submit(CLONE, write(5, 1, false));
    world.submit(CLONE, STEP);
    assert_eq!(copies(&world), 0, "the copy waits for the write");
    until_copying(&mut world);
    assert_eq!(world.take_response(early), Ok(Response::Done));
    let pending = world.pending.len();
    world.submit(CLONE, write(6, 1, false));
    let discard = world.submit(CLONE, zero(7, 1, false));
    assert!(world.pending.len() == pending && !world.responses.contains_key(&discard));
    world.settle();
    assert!(!has_parent(&world, CLONE));
    read_all(&mut world);
}

#[test]
fn a_corrupt_block_of_the_parent_is_not_copied_and_stops_the_flatten() {
    let mut world = world();
    corrupt_block(&mut world, 21);
    for _ in 0..2 {
        let Err(StoreFault::ParentUnreadable { block, .. }) = flatten(&mut world, CLONE) else {
            panic!("the copy is refused")
        };
        assert_eq!((block.nsid, block.lba), (Nsid(1), Lba(21)));
        let fault = world.run(CLONE, read(21, 1));
        assert!(matches!(fault, Err(StoreFault::Corrupt { .. })));
    }
    world.ok(CLONE, write(21, 1, false));
    flatten(&mut world, CLONE).unwrap();
    world.ok(CLONE, read(4, 32));
}

#[test]
fn a_corrupt_block_is_reported_in_the_generation_that_wrote_it() {
    let mut world = world();
    let later = snapshot(&mut world, 1);
    world.ok(4, create(clone_of(4, BLOCKS, (1, later))));
    corrupt_block(&mut world, 21);
    for _ in 0..2 {
        flatten(&mut world, 4).unwrap_err();
    }
    let reported = Vec::from_iter(world.to_heal.iter().map(|it| (it.generation, it.lba)));
    assert!(reported.contains(&(Generation(1), Lba(21))), "{reported:?}");
}

/// Runs two passes, and returns a step that declares the blocks irreparable that they have reported.
fn step_with_loss(world: &mut World) -> Command {
    for _ in 0..2 {
        flatten(world, CLONE).unwrap_err();
    }
    let irreparable = std::mem::take(&mut world.to_heal);
    Command::Local(Local::Flatten { irreparable })
}

/// Unlike `World::cut`, this does not require every block to be readable afterwards.
fn cut_power(world: &mut World, survives: bool) {
    world.lose_power(|| survives);
    world.outstanding.clear();
    world.reopen();
    world.open_session(CLONE);
}

#[test]
fn an_irreparable_block_fails_reads_in_the_flattened_clone_until_it_is_written() {
    let mut world = world();
    let bad = [21, 23, 1050];
    for lba in bad {
        corrupt_block(&mut world, lba);
    }
    let step = step_with_loss(&mut world);
    assert!(is_complete(&world.run(CLONE, step)));
    assert_eq!(world.lost_in_flatten, bad);
    let reported = world
        .to_heal
        .iter()
        .map(|block| (block.nsid.0, block.lba.0));
    assert_eq!(Vec::from_iter(reported), bad.map(|lba| (CLONE, lba)));
    assert_eq!(flatten(&mut world, CLONE).unwrap().lost_bytes, 3 * 4096);
    cut_power(&mut world, false);
    let lost_bytes = [1, CLONE].map(|nsid| world.core.lost_bytes(Nsid(nsid)));
    assert_eq!(lost_bytes, [0, 3 * 4096]);
    world.ok(CLONE, read(22, 1));
    for lba in bad {
        let fault = world.run(CLONE, read(lba, 1));
        assert!(matches!(fault, Err(StoreFault::Lost { .. })), "{fault:?}");
        world.ok(CLONE, write(lba, 1, true));
        world.ok(CLONE, read(lba, 1));
    }
    world.ok(CLONE, read(4, 32));
}

#[test]
fn a_lost_block_is_reported_even_if_the_flatten_cannot_complete() {
    let mut world = world();
    corrupt_block(&mut world, 21);
    corrupt_block(&mut world, 1050);
    let mut step = step_with_loss(&mut world);
    if let Command::Local(Local::Flatten { irreparable }) = &mut step {
        irreparable.retain(|block| block.lba.0 == 21);
    }
    world.run(CLONE, step).unwrap_err();
    assert_eq!(world.lost_in_flatten, [21]);
}

#[test]
fn no_power_cut_makes_an_irreparable_block_readable() {
    let mut was_complete = false;
    for cut in 0..40u64 {
        let mut world = world();
        corrupt_block(&mut world, 21);
        let step = step_with_loss(&mut world);
        world.submit(CLONE, step);
        for nth in 0..cut {
            world.complete(usize::try_from(nth % 3).unwrap());
        }
        cut_power(&mut world, cut % 2 == 0);
        was_complete = !has_parent(&world, CLONE);
        let fault = world.run(CLONE, read(21, 1));
        assert!(
            matches!(
                fault,
                Err(StoreFault::Lost { .. } | StoreFault::Corrupt { .. })
            ),
            "{fault:?}"
        );
    }
    assert!(was_complete, "the last cut is after the end");
}

#[test]
fn a_flatten_with_too_many_bad_blocks_records_none_and_resumes_when_they_are_discarded() {
    const EXTENTS: u64 = LOST_EXTENTS_MAX as u64 + 20;
    let mut world = World::without_journal(64 << 20, EXTENTS * 16, Some(64));
    for extent in 0..EXTENTS {
        world.ok(1, write(extent * 16, 1, true));
    }
    let generation = snapshot(&mut world, 1);
    let bad = (0..=LOST_EXTENTS_MAX as u64).map(|extent| extent * 16);
    bad.clone().for_each(|lba| corrupt_block(&mut world, lba));
    world.ok(
        CLONE,
        create(clone_of(CLONE, EXTENTS * 16, (1, generation))),
    );
    world.open_session(CLONE);
    let step = step_with_loss(&mut world);
    world.run(CLONE, step).unwrap_err();
    for lba in bad {
        world.ok(CLONE, zero(lba, 1, false));
    }
    let progress = flatten(&mut world, CLONE).unwrap();
    assert_eq!(
        (progress.copied_bytes, world.lost_in_flatten.len()),
        (19 * 4096, 0)
    );
}

/// Returns a clone whose parent has a corrupt block and four intact ones at the start of each extent.
fn with_bad_extents(extents: u64) -> World {
    let mut world = World::with(256 << 20, extents * 16, Some(64));
    for extent in 0..extents {
        world.ok(1, write(extent * 16, 5, true));
    }
    let generation = snapshot(&mut world, 1);
    (0..extents).for_each(|extent| corrupt_block(&mut world, extent * 16));
    let clone = clone_of(CLONE, extents * 16, (1, generation));
    world.ok(CLONE, create(clone));
    world.open_session(CLONE);
    world
}

/// Returns a step that declares all blocks of the parent irreparable that have been reported.
fn step_with_all_losses(world: &World) -> Command {
    let of_parent = world.to_heal.iter().filter(|block| block.nsid == Nsid(1));
    let irreparable = of_parent.copied().collect();
    Command::Local(Local::Flatten { irreparable })
}

#[test]
fn a_flatten_ends_however_many_blocks_are_lost() {
    const EXTENTS: u64 = 1100;
    let mut world = with_bad_extents(EXTENTS);
    let ends = (0..100).any(|_| {
        let step = step_with_all_losses(&world);
        is_complete(&world.run(CLONE, step))
    });
    assert!(ends);
    let lost = Vec::from_iter((0..EXTENTS).map(|extent| extent * 16));
    world.lost_in_flatten.sort_unstable();
    assert_eq!(world.lost_in_flatten, lost);
    assert_eq!(world.core.lost_bytes(Nsid(CLONE)), EXTENTS * 4096);
    cut_power(&mut world, false);
    assert_eq!(world.core.lost_bytes(Nsid(CLONE)), EXTENTS * 4096);
    for lba in lost {
        let fault = world.run(CLONE, read(lba, 1));
        assert!(matches!(fault, Err(StoreFault::Lost { .. })), "{fault:?}");
        world.ok(CLONE, read(lba + 1, 15));
        world.ok(CLONE, write(lba, 1, false));
        world.ok(CLONE, read(lba, 1));
    }
}

/// Returns a clone that has filled its share of the failed-block list, and the step that loses its last block.
fn before_first_filler() -> (World, Command, u64) {
    let last = LOST_EXTENTS_MAX as u64 * 16;
    let mut world = with_bad_extents(LOST_EXTENTS_MAX as u64 + 1);
    let Command::Local(Local::Flatten { irreparable }) = step_with_loss(&mut world) else {
        panic!("the command is a flatten")
    };
    let is_last = |block: &BadBlock| block.lba.0 == last;
    let (late, early) = irreparable.into_iter().partition(is_last);
    let step = |irreparable| Command::Local(Local::Flatten { irreparable });
    world.run(CLONE, step(early)).unwrap_err();
    assert_eq!(world.lost_in_flatten.len(), LOST_EXTENTS_MAX);
    (world, step(late), last)
}

#[test]
fn no_power_cut_makes_a_lost_block_readable_that_the_list_has_no_space_for() {
    let mut was_complete = false;
    for cut in 0..16 {
        let (mut world, step, lba) = before_first_filler();
        world.submit(CLONE, step);
        (0..cut).for_each(|_| _ = world.complete(0));
        cut_power(&mut world, cut % 2 == 0);
        was_complete = !has_parent(&world, CLONE);
        let fault = world.run(CLONE, read(lba, 1));
        let expected = matches!(
            fault,
            Err(StoreFault::Lost { .. } | StoreFault::Corrupt { .. })
        );
        assert!(expected, "{fault:?}");
        if matches!(fault, Err(StoreFault::Lost { .. })) {
            let lost_blocks = world.core.lost_bytes(Nsid(CLONE)) / 4096;
            assert_eq!(lost_blocks, LOST_EXTENTS_MAX as u64 + 1);
        }
    }
    assert!(was_complete, "the last cut is after the end");
}

#[test]
fn a_block_whose_filler_was_not_written_stays_inherited() {
    let (mut world, step, lba) = before_first_filler();
    let id = world.submit(CLONE, step.clone());
    (0..2).for_each(|_| _ = world.complete(0)); // the read and the write of the copy
    assert!(world.fail(|pending| matches!(pending, Pending::Write { data: false, .. })));
    world.settle();
    assert!(world.take_response(id).is_err());
    assert!(!world.lost_in_flatten.contains(&lba));
    assert!(is_complete(&world.run(CLONE, step)));
}

#[test]
fn a_failed_copy_is_repeated_by_the_next_step() {
    let mut world = world();
    world.ok(CLONE, STEP);
    let step = world.submit(CLONE, STEP);
    assert!(world.fail(|pending| matches!(pending, Pending::Copy { .. })));
    world.settle();
    assert!(world.take_response(step).is_err() && has_parent(&world, CLONE));
    flatten(&mut world, CLONE).unwrap();
    read_all(&mut world);
}

/// Fills the store with slice 9, until only this many extents are free.
fn fill(world: &mut World, free_extents: u64) {
    let extents = world.core.usage().free_bytes >> 16;
    let mut filler = spec(9, extents * 16);
    filler.volume.0[1] = 9;
    world.ok(9, create(filler));
    world.open_session(9);
    for extent in 0..extents - free_extents {
        world.ok(9, write(extent * 16, 1, false));
    }
}

#[test]
fn a_flatten_stops_if_its_space_is_taken_after_the_count() {
    const EXTENTS: u64 = 64;
    let mut world = World::new(32 << 20, EXTENTS * 16);
    for extent in 0..EXTENTS {
        world.ok(1, write(extent * 16, 1, false));
    }
    let generation = snapshot(&mut world, 1);
    world.ok(
        CLONE,
        create(clone_of(CLONE, EXTENTS * 16, (1, generation))),
    );
    world.ok(CLONE, STEP);
    fill(&mut world, EXTENTS - 1);
    let fault = flatten(&mut world, CLONE);
    assert!(matches!(fault, Err(StoreFault::NoSpaceToFlatten { .. })));
    assert_eq!(used_extents(&world, CLONE), 0);
}

#[test]
fn a_flatten_that_does_not_fit_copies_nothing_until_space_is_freed() {
    let mut world = world();
    fill(&mut world, 5);
    let fault = flatten(&mut world, CLONE);
    assert!(matches!(fault, Err(StoreFault::NoSpaceToFlatten { .. })));
    assert_eq!(used_extents(&world, CLONE), 0);
    world.ok(CLONE, write(500, 1, false));
    world.ok(9, Command::Local(Local::Remove));
    flatten(&mut world, CLONE).unwrap();
    read_all(&mut world);
}

#[test]
fn the_cost_of_a_flatten_does_not_depend_on_the_size_of_the_volume() {
    let mut world = World::new(32 << 20, 1 << 32);
    world.ok(1, write(0, 1, false));
    world.ok(1, write((1 << 32) - 1, 1, false));
    let generation = snapshot(&mut world, 1);
    world.ok(CLONE, create(clone_of(CLONE, 1 << 32, (1, generation))));
    world.ok(CLONE, STEP);
    assert!(is_complete(&world.run(CLONE, STEP)));
    assert_eq!(used_extents(&world, CLONE), 2);
}

#[test]
fn a_removal_or_a_stop_ends_a_step() {
    let mut world = world();
    world.ok(CLONE, STEP);
    let step = world.submit(CLONE, STEP);
    let second = world.submit(CLONE, STEP);
    assert_eq!(
        world.take_response(second),
        Err(StoreFault::Busy { max: 1 })
    );
    stop_and_start(&mut world);
    assert_eq!(world.take_response(step), Err(StoreFault::Stopping));

    let mut world = self::world();
    world.ok(CLONE, STEP);
    let step = world.submit(CLONE, STEP);
    world.ok(CLONE, Command::Local(Local::Remove));
    let nsid = Nsid(CLONE);
    assert_eq!(
        world.take_response(step),
        Err(StoreFault::UnknownSlice { nsid })
    );
    world.check_merged();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 2))]

    /// Each operation is followed by a step of some slice's flatten, or by none.
    #[test]
    fn flattens_survive_random_operations_and_crashes(
        ops in prop::collection::vec((generations::op(true), prop::option::weighted(0.2, 0u32..9)), 1..200),
        kill: bool, seed: u64, order: u64
    ) {
        let mut world = World::new(32 << 20, BLOCKS);
        for start in [0, 20, 1000, 1030] {
            world.ok(1, write(start, 25, true));
        }
        let (generation, clone) = (snapshot(&mut world, 1), world.new_nsid());
        world.ok(clone, create(clone_of(clone, BLOCKS + 40, (1, generation))));
        for (op, step) in ops {
            ops::apply(&mut world, op);
            if let Some(nth) = step {
                let nsid = ops::slice(&world, nth);
                world.submit(nsid, STEP);
            }
        }
        world.crash(kill, seed);
        for nsid in world.model.slices() {
            flatten(&mut world, nsid).unwrap();
        }
        generations::complete_and_flush_all(&mut world);
        read_all(&mut world);
        generations::delete_all(&mut world, order, true);
    }
}
