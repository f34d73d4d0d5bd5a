//! Tests of when checksums are journaled, and of what that costs (rules J1 to J3).

use super::checksums::{old_world, snapshot, unmark, world};
use super::doubtful_blocks::{power_cycle, states};
use super::world::{Pending, World, read, write, write_to, zero};
use crate::core::checksum_log::Mode;
use crate::core::io::{Command, Event, Response};
use crate::core::status::Stamp;
use crate::limits::{CHECKSUMS_PENDING_MAX, SYNC_DELAY_MS};
use shardmap::units::Generation;
use slice::recovery::BlockState::Proven;

#[test]
fn an_overwrite_and_its_flush_write_nothing_else() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let before = world.device.blocks_written;
    for fua in [false, true] {
        world.ok(1, write(3, 1, fua));
        world.ok(1, Command::Flush);
    }
    assert_eq!(world.device.blocks_written, before + 2);
    // Nor does a flush wait for the record of the timer's run.
    world.ok(1, write(3, 1, false));
    world.expire_timer();
    let flush = world.submit(1, Command::Flush);
    world.complete(0);
    assert_eq!(world.take_response(flush), Ok(Response::Done));
    assert!(!world.core.journal.is_idle());
}

#[test]
fn the_timer_makes_writes_durable_on_every_store_and_then_stops() {
    let old = World::without_journal(32 << 20, 64, Some(2));
    for mut world in [world(), World::plain(32 << 20, 64), old] {
        world.ok(1, write(0, 2, true));
        world.run_timers();
        for command in [write(0, 1, false), write(16, 1, false), zero(1, 1, false)] {
            assert_eq!(world.core.deadline(), None);
            world.ok(1, command);
            let point = world.core.sync_point();
            assert!(!world.core.is_synced(point));
            assert_eq!(
                world.core.deadline(),
                Some(world.now.plus_ms(SYNC_DELAY_MS))
            );
            world.expire_timer();
            world.settle();
            assert!(world.core.is_synced(point));
        }
        power_cycle(&mut world);
        world.ok(1, read(0, 32));
    }
}

#[test]
fn checksums_ride_with_a_record_only_after_a_flush() {
    for is_flushed in [false, true] {
        let mut world = world();
        world.ok(1, write(0, 1, true));
        world.ok(1, write(0, 1, false));
        if is_flushed {
            world.ok(1, Command::Flush);
        }
        let before = world.core.counts().journal_commits;
        world.ok(2, Command::Stamp(Stamp::default()));
        assert_eq!(world.core.counts().journal_commits, before + 1);
        power_cycle(&mut world);
        assert_eq!(states(&mut world, 0, 0, 1), [Proven]);
    }
}

#[test]
fn checksums_are_journaled_before_nothing_would_look_for_a_mismatch() {
    for way in 0..5 {
        let mut world = world();
        world.ok(1, write(0, 1, true));
        world.ok(1, Command::BeginGeneration(Generation(2)));
        if way == 4 {
            snapshot(&mut world, 3);
        }
        world.submit(1, write_to(1, 0, 1, true));
        if way >= 2 {
            world.settle();
        }
        match way {
            0 => drop(world.ok(1, Command::CompleteGeneration(Generation(1)))),
            1 => world.open_session(1),
            2 => drop(unmark(&mut world).unwrap()),
            3 => drop(world.ok(1, Command::CompleteSlice(Stamp::default()))),
            _ => drop(world.ok(
                1,
                Command::Local(crate::core::io::Local::DropGeneration(Generation(1))),
            )),
        }
        power_cycle(&mut world);
        assert_eq!(world.run(1, read(0, 1)), Ok(Response::Done), "case {way}");
    }
}

#[test]
fn a_thousand_scattered_writes_per_second_cost_less_than_five_percent() {
    let mut world = world();
    (0..8).for_each(|nth| drop(world.ok(1, write(nth * 512, 32, true))));
    let (before, mut writes) = (world.device.blocks_written, 0);
    while world.core.counts().checkpoints == 0 {
        world.now = world.now.plus_ms(1);
        world.ok(1, write(writes % 8 * 512 + writes % 31, 1, true));
        writes += 1;
        assert!(writes < 100_000);
    }
    let added = world.device.blocks_written - before - writes;
    assert!(added * 20 <= writes, "{added} blocks for {writes} writes");
}

#[test]
fn many_pending_checksums_start_a_run_before_the_timer() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    let before = world.core.counts().journal_commits;
    for _ in 0..CHECKSUMS_PENDING_MAX / 32 {
        assert_eq!(world.core.counts().journal_commits, before);
        world.ok(1, write(0, 32, true));
    }
    power_cycle(&mut world);
    world.ok(1, read(0, 32));
}

#[test]
fn an_open_reads_no_checksum_block_and_a_checkpoint_waits_for_the_replayed_ones() {
    let mut world = World::new(32 << 20, 4096);
    (0..200).for_each(|extent| drop(world.ok(1, write(extent * 16, 1, false))));
    world.ok(1, Command::Flush);
    world.lose_power(|| false);
    world.start();
    while world.opened.is_none() {
        assert_eq!(world.core.counts().checksum_blocks_read, 0);
        world.core.limit_checksums(1);
        assert!(world.complete(0));
    }
    world.core.checksum_log.request_checkpoint();
    world.step(Event::Timer);
    while world.core.counts().checkpoints == 0 {
        let other = world
            .order
            .iter()
            .position(|io| !matches!(world.pending[io], Pending::MetaRead { .. }));
        assert!(world.complete(other.unwrap_or(0)));
    }
    power_cycle(&mut world);
    (0..200).for_each(|extent| assert_eq!(states(&mut world, 0, extent * 16, 1), [Proven]));
}

#[test]
fn replay_does_not_undo_a_checksum_that_its_block_already_has() {
    let mut world = World::with(32 << 20, 4096, Some(1));
    (0..64).for_each(|extent| drop(world.ok(1, write(extent * 16, 1, false))));
    world.ok(1, Command::Flush);
    world.ok(1, write(0, 1, false));
    world.ok(1, read(63 * 16, 1)); // evicts the first checksum block
    world.ok(1, Command::Flush);
    power_cycle(&mut world);
    world.ok(1, read(0, 1));
}

#[test]
fn overlapping_writes_take_turns_and_keep_their_checksums() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    for start in [0, 14, 64] {
        world.submit(1, write(start, 4, false));
        world.submit(1, write(start + 2, 4, false));
        assert_eq!(world.order.len(), 1);
        world.settle();
        assert_eq!(states(&mut world, 0, start, 6), [Proven; 6]);
    }
}

/// Runs a command while the device operations in flight make no progress. Returns whether it has succeeded.
fn overtakes(world: &mut World, command: Command) -> bool {
    let held = world.order.len();
    let id = world.submit(1, command);
    while world.order.len() > held {
        world.complete(held);
    }
    world.responses.get(&id).is_some_and(Result::is_ok)
}

#[test]
fn the_activation_collects_checksums_only_after_most_of_its_writes() {
    let mut world = old_world();
    world.step(Event::EnableChecksumJournal);
    assert!(world.core.in_checkpoint());
    assert!(overtakes(&mut world, write(0, 2, true)));
    assert!(world.core.is_synced(world.core.sync_point()));
    while world.core.checksum_log.mode == Mode::Off {
        assert!(world.complete(0));
    }
    assert_eq!(world.core.counts().checksum_blocks_written, 1);
    world.settle();
    assert!(world.core.has_checksum_journal() && !world.core.all_checksummed());
    power_cycle(&mut world);
    assert_eq!(states(&mut world, 0, 0, 2), [Proven; 2]);
}

#[test]
fn writes_that_outrun_a_checkpoint_wait_for_its_progress_but_not_for_its_commit() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    world.core.checksum_log.request_checkpoint();
    world.step(Event::Timer);
    let admitted = (0..200).take_while(|_| overtakes(&mut world, write(0, 32, false)));
    assert!((100..200).contains(&admitted.count()));
    while !world.outstanding.is_empty() {
        assert!(world.complete(0));
    }
    assert_eq!(world.core.counts().checkpoints, 0);
    world.ok(1, read(0, 32));
}
