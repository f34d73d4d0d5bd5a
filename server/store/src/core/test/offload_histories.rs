//! Random histories of an S3 slice, with offloads, jumps, merges, checkpoints and crashes.
//!
//! Every backup has its own content in every block, which differs from what the slice wrote. A read that uses a hidden
//! cell or names the wrong backup therefore always disagrees with the reference model.

use super::commands::{offload, s3_spec};
use super::device::Coin;
use super::world::{World, create, read_of, write, write_to, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Local};
use proptest::prelude::*;
use shardmap::units::{Generation, Nsid};

pub(super) const SLICE: u32 = 9;
const BLOCKS: u64 = 3 * 1024;
/// Commands begin shortly after these blocks. They reach three leaves, and some cross from one into the next.
const AREAS: [u64; 4] = [0, 12, 1010, 2048];

/// Creates the slice and gives it its first backup, unless an earlier part of the history has done so.
pub(super) fn prepare(world: &mut World, inspect: &mut dyn FnMut(&World)) {
    let has_backup = |world: &World| world.model.offloaded(SLICE) > 0;
    if has_backup(world) {
        return;
    }
    for command in [create(s3_spec(SLICE, BLOCKS)), offload(&[1])] {
        world.submit(SLICE, command);
        while world.complete(0) {
            inspect(world);
        }
    }
    assert!(has_backup(world));
    world.open_session(SLICE);
}

/// Chooses the next change of the slice's generations.
fn change(world: &World, random: u64) -> Command {
    let model = &world.model;
    let (head, offloaded) = (model.head(SLICE), model.offloaded(SLICE));
    let mut snapshots = model.snapshots(SLICE);
    let pending = model.pending(SLICE);
    let chosen = snapshots[usize::try_from(random >> 8).unwrap() % snapshots.len()];
    let upto = match (random % 16, pending) {
        // The slice is outdated: it jumps to a snapshot that it has not completed, or has not even begun.
        (0, _) => head + u32::from(random >> 4 & 1 == 1),
        (1, Some(pending)) => pending,
        (2..=3, _) if chosen > offloaded => chosen,
        (4..=8, _) if chosen != offloaded => {
            return Command::Local(Local::DropGeneration(Generation(chosen)));
        }
        (_, Some(pending)) => return Command::CompleteGeneration(Generation(pending)),
        (_, None) => return Command::BeginGeneration(Generation(head + 1)),
    };
    snapshots.retain(|g| *g < upto && random >> (16 + g % 8) & 1 == 1);
    snapshots.push(upto);
    offload(&snapshots)
}

pub(super) fn act(world: &mut World, random: u64) {
    let start = AREAS[usize::try_from(random >> 8 & 3).unwrap()] + (random >> 10) % 8;
    let blocks = u32::try_from((random >> 16) % 12 + 1).unwrap();
    let fua = random >> 24 & 3 == 0;
    let command = match random % 16 {
        0..=4 => write(start, blocks, fua),
        // A snapshot that is being completed may already refuse writes.
        5 if !world.is_changing(SLICE) => {
            write_to(world.model.pending(SLICE).unwrap_or(0), start, blocks, fua)
        }
        6 => zero(start, 2 * blocks, fua),
        7 => Command::Flush,
        8..=9 => {
            let generations: Vec<u32> = world.model.generations(SLICE).into_keys().collect();
            let nth = usize::try_from(random >> 26).unwrap() % generations.len();
            read_of(generations[nth], start, 32)
        }
        _ if world.is_changing(SLICE) => return,
        _ => change(world, random >> 8),
    };
    world.submit_if_free(SLICE, command);
}

/// Opens the slice again if an offload has ended the session. No command may have failed for another reason.
fn reopen_if_needed(world: &mut World) {
    let before = world.responses.len();
    world.responses.retain(|_, result| match result {
        Ok(_) => true,
        Err(StoreFault::NotOpen { .. }) => false,
        Err(fault) => panic!("{fault}"),
    });
    let is_opening = world
        .outstanding
        .values()
        .any(|o| matches!(o.command, Command::OpenSlice { .. }));
    if world.responses.len() < before && !is_opening {
        let epoch = world.core.slice(Nsid(SLICE)).unwrap().epoch;
        world.submit(SLICE, Command::OpenSlice { epoch });
    }
}

/// Runs a seeded history, and calls `inspect` after every command and every device operation.
pub(super) fn script(world: &mut World, seed: u64, steps: u64, inspect: &mut dyn FnMut(&World)) {
    prepare(world, inspect);
    let mut coin = Coin(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    for _ in 0..steps {
        act(world, coin.next() >> 16);
        inspect(world);
        for _ in 0..(coin.next() >> 30) % 5 {
            world.complete(usize::try_from(coin.next() >> 40).unwrap());
            inspect(world);
        }
        reopen_if_needed(world);
    }
}

/// Reads every generation, and checks that exactly the extents of the local generations remain allocated.
pub(super) fn read_all(world: &mut World) {
    world.settle();
    world.open_session(SLICE);
    world.ok(SLICE, Command::Flush);
    for generation in world.model.generations(SLICE).into_keys() {
        for start in AREAS {
            world.ok(SLICE, read_of(generation, start, 32));
        }
    }
    assert!(world.core.is_merged(SLICE));
    let used_blocks = world.core.slice(Nsid(SLICE)).unwrap().used_blocks;
    assert_eq!(used_blocks, world.model.extents_needed(SLICE) * 16);
    world.check_space();
}

/// Offloads everything, and checks that the slice keeps no extent and no page of an extent map.
fn offload_all(world: &mut World, pages_before: u32) {
    world.ok(SLICE, offload(&[world.model.head(SLICE)]));
    let state = world.core.slice(Nsid(SLICE)).unwrap();
    assert_eq!((state.used_blocks, state.changed), (0, false));
    // The slice's own page and the page of its write-intent bits remain.
    assert!(world.core.usage().pages_used <= pages_before + 2);
    world.check_space();
}

proptest! {
    #[test]
    fn histories_of_an_s3_slice_survive_crashes_and_free_all_space(
        parts in prop::collection::vec((any::<u64>(), 1u64..120, any::<Option<bool>>()), 1..4),
        has_checksums: bool,
    ) {
        let mut world = World::with(32 << 20, 64, has_checksums.then_some(2));
        let pages_before = world.core.usage().pages_used;
        for (seed, steps, kill) in parts {
            script(&mut world, seed, steps, &mut |_| {});
            match kill {
                Some(kill) => world.crash(kill, seed),
                None => read_all(&mut world),
            }
        }
        world.settle();
        offload_all(&mut world, pages_before);
        world.crash(false, 1);
        offload_all(&mut world, pages_before);
    }
}

#[test]
fn long_histories_of_an_s3_slice_include_checkpoints_and_both_kinds_of_merges() {
    let (mut checkpoints, mut copied, mut backward) = (0, 0, 0);
    for seed in 1..=8 {
        let mut world = World::new(32 << 20, 64);
        script(&mut world, seed, 1500, &mut |_| {});
        let counts = *world.core.counts();
        checkpoints += counts.checkpoints - 1; // one has set the superblock's feature
        copied += counts.cells_copied;
        backward += counts.cells_copied_backward;
        world.crash(false, seed);
        script(&mut world, seed + 100, 100, &mut |_| {});
        read_all(&mut world);
    }
    assert!(
        checkpoints > 8 && backward > 0 && copied > backward,
        "{checkpoints} {copied} {backward}"
    );
}
