//! Tests that write-intent bits are cleared in bounded steps, between which other commands run.

use super::world::{World, clear_marks, read, write};
use crate::core::io::{Command, Response};
use crate::limits::{MARKS_PER_CALL_MAX, UNMARK_MS_MAX, UNMARK_STEP_REGIONS_MAX};
use shardmap::units::{Epoch, RegionIndex};

/// The number of regions in 512 GiB.
const REGIONS: u32 = 131_072;
const LAST_REGION_START: u64 = (REGIONS as u64 - 1) * 1024;

/// Returns a store in which every region of a 512 GiB slice is marked, and the first and the last have data.
fn fully_marked() -> World {
    let mut world = World::with(32 << 20, u64::from(REGIONS) * 1024, Some(64));
    for first in (0..REGIONS).step_by(MARKS_PER_CALL_MAX) {
        let regions = (first..).take(MARKS_PER_CALL_MAX).map(RegionIndex);
        world.ok(1, Command::AddMarks(regions.collect()));
    }
    world.ok(1, write(0, 1, true));
    world.ok(1, write(LAST_REGION_START, 1, true));
    world.run_timers();
    world
}

/// Submits a command that clears all bits, and returns its ID.
fn begin_clearing(world: &mut World) -> u32 {
    let tick = world.tick(1);
    world.must_mark.clear();
    world.submit(1, clear_marks(tick, 0, 0))
}

fn left_after_one_step() -> Response {
    Response::MarksLeft(u64::from(REGIONS) - UNMARK_STEP_REGIONS_MAX)
}

/// The server handles nothing else during an event, so the regions per event determine the longest wait of a write.
#[test]
fn no_event_clears_more_than_one_step_of_a_512_gib_slice() {
    let mut world = fully_marked();
    let id = begin_clearing(&mut world);
    let mut cleared = world.core.counts().unmarked;
    let mut most = cleared;
    while world.complete(0) {
        most = most.max(world.core.counts().unmarked - cleared);
        cleared = world.core.counts().unmarked;
    }
    assert_eq!(world.take_response(id), Ok(Response::MarksLeft(0)));
    assert_eq!((cleared, most), (REGIONS.into(), UNMARK_STEP_REGIONS_MAX));
}

#[test]
fn a_write_to_a_region_of_a_later_step_does_not_wait_and_keeps_its_bit() {
    let mut world = fully_marked();
    let id = begin_clearing(&mut world);
    let marks = world.core.counts().marks;
    let written = world.submit(1, write(LAST_REGION_START, 1, false));
    world.complete(world.order.len() - 1);
    assert_eq!(world.take_response(written), Ok(Response::Done));
    world.settle();
    assert_eq!(world.take_response(id), Ok(Response::MarksLeft(1)));
    assert_eq!(world.core.counts().marks, marks);
    world.cut(|| false);
}

#[test]
fn clearing_ends_after_the_current_step_when_its_time_is_up() {
    let mut world = fully_marked();
    let id = begin_clearing(&mut world);
    world.now = world.now.plus_ms(UNMARK_MS_MAX);
    world.settle();
    assert_eq!(world.take_response(id), Ok(left_after_one_step()));
}

#[test]
fn a_new_session_waits_only_for_the_current_step() {
    let mut world = fully_marked();
    let id = begin_clearing(&mut world);
    let opening = world.submit_as(2, 1, Command::OpenSlice { epoch: Epoch(9) });
    world.settle();
    assert_eq!(world.take_response(id), Ok(left_after_one_step()));
    let opened = world.take_response(opening);
    assert!(matches!(opened, Ok(Response::Opened(_))), "{opened:?}");
}

#[test]
fn the_command_ends_if_all_regions_of_a_step_are_written_while_it_waits() {
    let mut world = World::with(32 << 20, 2 * 1024, Some(64));
    for extent in 0..2 * 64 {
        world.ok(1, write(extent * 16, 1, false));
    }
    let id = begin_clearing(&mut world);
    world.submit(1, write(0, 1, false));
    world.settle();
    assert_eq!(world.take_response(id), Ok(Response::MarksLeft(2)));
    let id = begin_clearing(&mut world);
    world.settle();
    assert_eq!(world.take_response(id), Ok(Response::MarksLeft(0)));
}

/// The regions start in different checksum blocks, which are outdated on the device. After a power cut, the store would
/// report a region as corrupt if a step had cleared its bit without writing its checksums.
#[test]
fn a_power_cut_at_any_point_of_any_step_leaves_valid_checksums() {
    // Each of the two steps takes a record, and the checksum journal takes another.
    cut_while_clearing(World::without_journal(32 << 20, 4 * 1024, Some(64)), 2);
    cut_while_clearing(World::with(32 << 20, 4 * 1024, Some(64)), 3);
}

fn cut_while_clearing(mut world: World, records: u64) {
    let starts = [0, 1024, 2048, 3072];
    for extent in 0..4 * 64 {
        world.ok(1, write(extent * 16, 1, false));
    }
    world.ok(1, Command::Flush);
    begin_clearing(&mut world);
    world.settle();
    for start in starts {
        world.ok(1, write(start, 1, true));
    }
    let commits = world.core.counts().journal_commits;
    let id = begin_clearing(&mut world);
    loop {
        for survives in [false, true] {
            let mut crashed = world.fork();
            crashed.cut(|| survives);
            for start in starts {
                crashed.ok(1, read(start, 1));
            }
        }
        if !world.complete(0) {
            break;
        }
    }
    assert_eq!(world.take_response(id), Ok(Response::MarksLeft(0)));
    assert_eq!(world.core.counts().journal_commits - commits, records);
}

#[test]
fn a_sequential_writer_does_not_wait_for_the_bit_of_the_next_region() {
    let mut world = World::with(32 << 20, 2048, Some(64));
    world.ok(1, write(1007, 1, false));
    assert_eq!(world.core.counts().marks, 1);
    world.ok(1, write(1008, 16, false));
    assert_eq!(world.core.counts().marks, 2);
    world.ok(1, Command::Flush);
    let tick = world.tick(1);
    let left = world.ok(1, clear_marks(tick, 1, 0));
    assert_eq!(left, Response::MarksLeft(2), "both regions count as hot");
    world.run_timers();
    let id = world.submit(1, write(1024, 1, false));
    assert!(world.complete(0) && world.order.is_empty());
    assert_eq!(world.take_response(id), Ok(Response::Done));
    world.ok(1, write(2047, 1, false)); // no region follows
    assert_eq!(world.core.counts().marks, 2);
    world.cut(|| false);
}
