//! Tests of durable checksums (rules J5 and J6). After each crash, the harness checks that no write with them has made
//! a block doubtful.

use super::device::{BLOCK, Coin, coin_of};
use super::world::{World, read, write, zero};
use crate::core::checkpoint::Repair;
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, IoId, IoKind};
use shardmap::units::{Generation, Lba, Nsid};
use slice::recovery::BlockState;

/// Returns a store with 64 settled blocks in each slice. Only slice 1 has durable checksums.
fn filled(has_cache: bool) -> World {
    let mut world = World::new(32 << 20, 2048);
    if !has_cache {
        world.disable_cache();
    }
    world.set_durable_checksums(1, true);
    for (nsid, start) in [(1, 0), (1, 32), (2, 0), (2, 32)] {
        world.ok(nsid, write(start, 32, true));
    }
    world
}

fn start_checkpoint(world: &mut World) {
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
}

/// Completes the oldest device operation that is not stalled. Returns false if there is none.
fn complete_unless(world: &mut World, is_stalled: impl Fn(IoKind) -> bool) -> bool {
    let mut kinds = world.order.iter().map(|io| world.core.ios.kind(IoId(*io)));
    let next = kinds.position(|kind| !is_stalled(kind));
    next.is_some_and(|nth| world.complete(nth))
}

fn device_block(world: &World, lba: u64) -> u64 {
    let block = world.core.own_block(Nsid(1), Lba(lba), Generation(0));
    world.core.block_offset(block.unwrap()) / BLOCK
}

fn state_after_open(world: &mut World, nsid: u32, lba: u64) -> BlockState {
    world.reopen();
    world.open_session(nsid);
    world.inspect(nsid, 0, lba, 1)[0].state
}

#[test]
fn the_last_overwrite_is_proven_only_while_the_slice_has_the_option() {
    let mut world = filled(true);
    for (is_on, state) in [(true, BlockState::Proven), (false, BlockState::Doubtful)] {
        world.set_durable_checksums(2, is_on);
        super::crash::stop_and_start(&mut world);
        world.ok(2, write(3, 1, true));
        assert_eq!(state_after_open(&mut world, 2, 3), state);
    }
}

#[test]
fn no_power_cut_makes_a_block_doubtful() {
    for seed in 1..9u64 {
        let (mut world, mut coin) = (filled(seed % 4 != 0), Coin(seed));
        for _ in 0..60 {
            let (start, fua) = (14 + coin.next() % 3, coin.next().is_multiple_of(5));
            match coin.next() % 16 {
                0..6 => world.submit_if_free(1, write(start, 1 + u32::from(coin.flip()), fua)),
                6..8 => world.submit_if_free(1, zero(start, 1, fua)),
                8 => world.submit_if_free(1, Command::Flush),
                9 => world.expire_timer(),
                10..12 => start_checkpoint(&mut world),
                12 => world.crash(coin.flip(), coin.next()),
                _ => {}
            }
            for _ in 0..coin.next() % 5 {
                world.complete(usize::from(coin.flip()));
            }
            world.fork().cut(coin_of(coin.next()));
        }
    }
}

#[test]
fn the_old_content_is_proven_if_only_the_checksum_block_survives() {
    let mut world = filled(true);
    let block = device_block(&world, 3);
    let old = world.device.read(block);
    world.ok(1, write(3, 1, false));
    world.core.checksums_mut().rewrite(0);
    world.step(Event::Timer);
    while complete_unless(&mut world, |kind| kind == IoKind::ChecksumsFlush) {}
    let mut survives = [false, true].into_iter();
    world.cut(|| survives.next().unwrap());
    assert_eq!((world.device.read(block), survives.next()), (old, None));
}

#[test]
fn a_checkpoint_keeps_the_intent_of_a_write_in_flight() {
    let mut world = filled(true);
    world.submit(1, write(3, 1, false));
    start_checkpoint(&mut world);
    while complete_unless(&mut world, |kind| matches!(kind, IoKind::Data { .. })) {}
    world.fork().cut(|| true);
    world.settle();
    assert!(!world.core.in_checkpoint());
    world.cut(|| true);
}

#[test]
fn a_recovered_checksum_survives_a_checkpoint_and_a_second_crash_at_any_point() {
    let mut world = filled(true);
    world.ok(1, write(3, 1, true));
    world.start();
    while world.opened.is_none() {
        world.fork().cut(|| false);
        assert!(world.complete(0));
    }
    start_checkpoint(&mut world);
    while world.complete(0) {
        world.fork().cut(|| false);
    }
}

#[test]
fn a_torn_block_is_doubtful() {
    let mut world = filled(true);
    world.ok(1, write(3, 1, true));
    world
        .device
        .write(device_block(&world, 3), b"torn".to_vec(), true);
    assert_eq!(state_after_open(&mut world, 1, 3), BlockState::Doubtful);
}

#[test]
fn a_closed_intent_does_not_hide_a_lost_write() {
    let mut world = filled(true);
    let block = device_block(&world, 3);
    let old = world.device.read(block);
    world.ok(1, write(3, 1, true));
    world.expire_timer();
    world.settle();
    world.device.write(block, old, true);
    assert_eq!(state_after_open(&mut world, 1, 3), BlockState::Doubtful);
}

#[test]
fn an_open_retries_a_failed_read_and_survives_an_unreadable_block() {
    for (failures, state) in [(2, BlockState::Proven), (3, BlockState::Doubtful)] {
        let mut world = filled(true);
        world.ok(1, write(3, 1, true));
        world.start();
        while complete_unless(&mut world, |kind| {
            matches!(kind, IoKind::Overwritten { .. })
        }) {}
        (0..failures).for_each(|_| assert!(world.fail(|_| true)));
        world.settle();
        world.open_session(1);
        assert_eq!(world.inspect(1, 0, 3, 1)[0].state, state);
    }
}

#[test]
fn concurrent_overwrites_share_a_record_and_other_writes_need_none() {
    let mut world = filled(true);
    let mut records = |nsid, blocks: std::ops::Range<u64>| {
        let before = world.core.counts().journal_commits;
        blocks.for_each(|lba| _ = world.submit(nsid, write(lba, 1, false)));
        world.settle();
        world.core.counts().journal_commits - before
    };
    assert_eq!(
        records(1, 0..32),
        2,
        "the first write finds the journal idle"
    );
    assert_eq!(records(1, 64..96), 0, "these are first writes");
    assert_eq!(records(2, 0..32), 0);
}

#[test]
fn intents_leave_journal_space_for_other_slices_during_a_slow_checkpoint() {
    let mut world = filled(true);
    for _ in 0..200 {
        world.submit_if_free(1, write(3, 1, false));
        while complete_unless(&mut world, |kind| kind == IoKind::Checkpoint) {}
    }
    assert_eq!(world.outstanding.len(), 1);
    let other = world.submit(2, write(100, 1, true));
    while complete_unless(&mut world, |kind| kind == IoKind::Checkpoint) {}
    assert!(world.take_response(other).is_ok());
    world.settle();
    world.ok(1, read(3, 1));
}

#[test]
fn a_held_write_fails_with_its_journal_record() {
    let mut world = filled(true);
    let id = world.submit(1, write(3, 1, false));
    assert!(world.fail(|_| true) && world.order.is_empty());
    assert!(matches!(
        world.take_response(id),
        Err(StoreFault::Poisoned { .. })
    ));
}
