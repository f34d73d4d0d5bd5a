//! Tests of writes to a packed cell whose extent has unreadable blocks. Blocks 1, 18 and 35 share that extent.

use super::checksums::corrupt_block;
use super::corrupt_block_repair::{correct_content, heal};
use super::doubtful_blocks::{lose_checksums, power_cycle};
use super::packing::{read_extents, with_packed_head};
use super::world::{Pending, World, read, write};
use crate::core::errors::StoreFault;
use crate::core::io::Command;
use crate::core::status::{HealOutcome, Stamp};
use crate::limits::SALVAGE_WAIT_MS;
use slice::Members;
use slice::recovery::BlockState;

fn with_in_sync(isr: u64) -> World {
    let mut world = with_packed_head();
    let stamp = Stamp {
        isr: Members(isr),
        members: Members(0b11),
        ..Stamp::default()
    };
    world.ok(1, Command::Stamp(stamp));
    world
}

/// Writes block 17 while the device fails the matching operations. Returns whether the write has succeeded.
fn write_despite(world: &mut World, fails: impl Fn(&Pending) -> bool) -> bool {
    let id = world.submit(1, write(17, 1, true));
    while world.fail(&fails) || world.complete(0) {}
    match world.take_response(id) {
        Ok(_) => true,
        Err(StoreFault::CannotUnpack { .. }) => false,
        Err(other) => panic!("{other}"),
    }
}

/// Returns a predicate for the reads of the present locations of these blocks.
fn reads_of(world: &World, lbas: &[u64]) -> impl Fn(&Pending) -> bool + use<> {
    let located = lbas.iter().map(|lba| world.device_block(*lba, 0).unwrap());
    let bad = Vec::from_iter(located);
    move |pending| match *pending {
        Pending::Copy { from, blocks, .. }
        | Pending::MetaRead {
            first: from,
            blocks,
        } => bad.iter().any(|bad| (from..from + blocks).contains(bad)),
        Pending::Read { .. }
        | Pending::Write { .. }
        | Pending::Flush { .. }
        | Pending::Discard { .. } => false,
    }
}

/// Repeats the write at this interval. Returns the number of attempts that have failed, unless all of them have.
fn failures(
    world: &mut World,
    interval_ms: u64,
    fails: impl Fn(&Pending) -> bool,
) -> Option<usize> {
    (0..5).position(|_| {
        world.now = world.now.plus_ms(interval_ms);
        write_despite(world, &fails)
    })
}

#[test]
fn corrupt_cells_make_way_for_an_unreadable_one() {
    let mut world = with_packed_head();
    corrupt_block(&mut world, 1);
    let (location, fails) = (world.device_block(18, 0), reads_of(&world, &[18]));
    assert!(write_despite(&mut world, fails));
    assert_eq!(world.device_block(18, 0), location);
    assert_eq!(world.inspect(1, 0, 1, 1)[0].state, BlockState::Corrupt);
    world.ok(1, read(17, 32));
    world.check_space();
}

#[test]
fn a_known_corrupt_block_without_a_checksum_moves_as_lost() {
    let mut world = with_in_sync(0b11);
    for lba in [1, 18] {
        corrupt_block(&mut world, lba);
        assert!(world.run(1, read(lba, 1)).is_err());
    }
    world.run_timers();
    lose_checksums(&mut world);
    assert!(write_despite(&mut world, |_| false));
    for _ in 0..2 {
        let states = [1, 18].map(|lba| world.inspect(1, 0, lba, 1)[0].state);
        assert_eq!(states, [BlockState::Corrupt, BlockState::Lost]);
        world.ok(1, read(17, 1));
        power_cycle(&mut world);
    }
    world.check_space();
}

#[test]
fn the_healer_learns_of_the_blocks_that_prevent_a_write() {
    let mut world = with_in_sync(0b11);
    let fails = reads_of(&world, &[1, 18]);
    assert!(!write_despite(&mut world, fails));
    assert!(world.to_heal.iter().map(|block| block.lba.0).eq([18, 1]));
    read_extents(&mut world);
}

#[test]
fn a_block_that_stays_unreadable_moves_as_lost_and_can_be_healed() {
    let mut world = with_in_sync(0b11);
    let (content, fails) = (correct_content(&world, 18), reads_of(&world, &[1, 18]));
    let checksum = world.inspect(1, 0, 18, 1)[0].checksum;
    assert_eq!(failures(&mut world, SALVAGE_WAIT_MS / 2, fails), Some(2));
    assert_eq!(world.to_heal.last().unwrap().lba.0, 18);
    let mut crashed = world.fork();
    crashed.lose_power(|| false);
    crashed.reopen();
    crashed.open_session(1);
    for world in [&mut world, &mut crashed] {
        let report = world.inspect(1, 0, 18, 1)[0];
        assert_eq!(report.state, BlockState::Lost);
        assert_eq!(report.checksum, checksum);
        world.ok(1, read(0, 18));
        world.ok(1, read(19, 32));
    }
    assert_eq!(heal(&mut world, 18, &content), HealOutcome::Written);
    read_extents(&mut world);
    world.check_space();
}

#[test]
fn neither_the_only_in_sync_copy_nor_separate_outages_lose_a_block() {
    for (isr, interval_ms) in [(0b01, SALVAGE_WAIT_MS / 2), (0b11, SALVAGE_WAIT_MS)] {
        let mut world = with_in_sync(isr);
        let fails = reads_of(&world, &[1, 18]);
        assert_eq!(failures(&mut world, interval_ms, fails), None);
        read_extents(&mut world);
        world.check_space();
    }
}

#[test]
fn a_copy_that_fails_at_its_target_loses_no_block() {
    let mut world = with_in_sync(0b11);
    let fails = |pending: &Pending| matches!(pending, Pending::Copy { .. });
    assert_eq!(failures(&mut world, SALVAGE_WAIT_MS / 2, fails), None);
    assert_eq!(world.to_heal, []);
    read_extents(&mut world);
}
