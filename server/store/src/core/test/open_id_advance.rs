//! Tests that the open ID advances with the store's changes (rules Z1, Z2 and Z4).

use super::world::{World, write};
use crate::core::format::open_history::{OPEN_HISTORY_OFFSETS, OpenIdMatch};
use crate::core::io::{Command, Event, Response};
use crate::core::revert_detection::RevertCheck;
use shardmap::units::OpenId;

fn cut_and_open(world: &mut World, random: u32) {
    world.lose_power(|| false);
    world.start_with_revert_check(RevertCheck {
        random: [random, random + 1],
        ..RevertCheck::default()
    });
    world.settle();
    assert!(world.opened.is_some(), "{:?}", world.failed);
}

fn advancing() -> World {
    let mut world = World::new(64 << 20, 4096);
    cut_and_open(&mut world, 7);
    world.step(Event::AdvanceOpenIds);
    world.open_session(1);
    write_and_rest(&mut world);
    world
}

/// Overwrites a block, and returns the open ID once the store sleeps.
fn write_and_rest(world: &mut World) -> OpenId {
    world.ok(1, write(0, 1, true));
    for _ in 0..5 {
        world.expire_timer();
        world.settle();
    }
    assert_eq!(
        (world.core.deadline(), world.core.pending_advances()),
        (None, 0)
    );
    world.core.open_id()
}

fn read_history(is_urgent: bool) -> Command {
    Command::ReadHistory {
        with_lists: true,
        is_urgent,
    }
}

#[test]
fn an_image_of_a_running_store_lacks_the_open_id_of_later_writes() {
    let mut world = advancing();
    let (before, mut image) = (world.core.open_id(), world.fork());
    let after = write_and_rest(&mut world);
    cut_and_open(&mut image, 9);
    assert_eq!(image.core.match_open_id(before), OpenIdMatch::InHistory);
    assert_eq!(image.core.match_open_id(after), OpenIdMatch::Unknown);

    let opened = image.core.open_id();
    image.open_session(1);
    assert!(
        write_and_rest(&mut image) > opened,
        "it advances without hearing the level again"
    );
}

#[test]
fn no_power_cut_with_a_bad_sector_loses_a_reported_open_id() {
    let mut world = advancing();
    world.ok(1, write(0, 1, true));
    let first = world.core.open_id();
    for _ in 0..12 {
        for offset_bytes in OPEN_HISTORY_OFFSETS {
            let mut crashed = world.fork();
            crashed.lose_power(|| false);
            let other = crashed.device.read(0);
            crashed.device.write(offset_bytes / 4096, other, true);
            cut_and_open(&mut crashed, 9);
            assert_eq!(
                crashed.core.match_open_id(world.core.open_id()),
                OpenIdMatch::InHistory
            );
        }
        if !world.complete(0) {
            world.expire_timer();
        }
    }
    assert!(world.core.open_id() > first);
}

#[test]
fn a_store_that_resumes_from_its_memory_does_not_catch_up_with_the_lost_ids() {
    let (mut original, mut resumed) = (advancing(), advancing());
    assert_eq!(original.core.open_id(), resumed.core.open_id());
    let lost = write_and_rest(&mut original);
    resumed.open_session(1);
    assert!(write_and_rest(&mut resumed).number() >= lost.number());
    assert_eq!(resumed.core.match_open_id(lost), OpenIdMatch::Unknown);
}

#[test]
fn a_burst_of_writes_is_counted_and_leaves_an_advance_pending() {
    let mut world = advancing();
    let before = world.core.open_id();
    (0..20).for_each(|_| _ = world.ok(1, write(0, 1, true)));
    let Response::History(history) = world.ok(1, read_history(false)) else {
        panic!("not a history");
    };
    assert!(history.current.open_id.number() <= before.number() + 1);
    assert_eq!((history.writes, history.pending), (21, 1));
    assert!(history.runs.iter().any(|run| run.contains(before)));
}

#[test]
fn only_an_urgent_request_lets_the_open_id_advance_before_its_period_has_passed() {
    let mut world = advancing();
    (0..2).for_each(|_| _ = world.ok(1, write(0, 1, true)));
    for (is_urgent, pending) in [(false, 1), (true, 0)] {
        world.ok(1, read_history(is_urgent));
        world.settle();
        assert_eq!(world.core.pending_advances(), pending);
    }
}
