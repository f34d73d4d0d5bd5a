//! Scripted tests of the store's guarantees, one test each: for example the order of durable writes, fencing,
//! write-intent bits, and the handling of device errors and of a full store.

use super::checksums::snapshot;
use super::crash::stop_and_start;
use super::device::{BLOCK, coin_of};
use super::world::{Pending, World, clear_marks, create, range, read, spec, write, zero};
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::geometry::{ALL_SUPERBLOCK_OFFSETS, JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use crate::core::io::{Command, Event, Local, Response};
use crate::core::status::Stamp;
use crate::limits::{SPACE_WAIT_MS, TRIM_SORTED_MAX};
use shardmap::store_reserve::RESERVE_DIVISOR;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, Lba, MembershipSeq, Nsid, RegionIndex};
use slice::Members;

const SIZE: u64 = 4096;

fn world() -> World {
    World::plain(32 << 20, SIZE)
}

/// Describes the outstanding device operations in order, with one letter each.
fn pending(world: &World) -> String {
    let name = |io: &u32| match &world.pending[io] {
        Pending::Read { .. } => 'r',
        Pending::Write { blocks, .. } if blocks[0].1.len() < 4096 => 'w',
        Pending::Write { durable: true, .. } => 'J',
        Pending::Write { durable: false, .. } => 'P',
        Pending::MetaRead { .. } => 'm',
        Pending::Copy { .. } => 'c',
        Pending::Flush { .. } => 'F',
        Pending::Discard { .. } => 'd',
    };
    world.order.iter().map(name).collect()
}

#[test]
fn a_write_is_not_sent_before_its_mark_is_durable() {
    let mut world = world();
    world.submit(1, write(0, 8, false));
    world.submit(1, write(100, 8, false));
    assert_eq!(pending(&world), "J", "one commit marks for both");
    world.complete(0);
    assert_eq!(pending(&world), "ww");
    world.settle();
    world.submit(1, write(200, 8, false));
    assert_eq!(pending(&world), "w", "the region is marked already");
}

#[test]
fn a_first_write_is_durable_in_the_order_data_flush_record() {
    let mut world = world();
    world.ok(1, write(500, 1, false));
    let id = world.submit(1, write(0, 8, true));
    let mut seen = String::new();
    while !world.order.is_empty() {
        assert!(!world.responses.contains_key(&id));
        seen += &pending(&world);
        world.complete(0);
    }
    assert_eq!(seen, "wFJ");
    assert_eq!(world.responses[&id], Ok(Response::Done));
}

#[test]
fn an_overwrite_is_one_device_write_and_no_metadata() {
    let mut world = world();
    world.ok(1, write(0, 32, false));
    world.ok(1, Command::Flush);
    let before = world.core.counts().journal_commits;
    for fua in [false, true] {
        world.submit(1, write(8, 20, fua));
        assert_eq!(pending(&world), "w");
        world.settle();
    }
    world.ok(1, Command::Flush);
    assert_eq!(world.core.counts().journal_commits, before);
}

#[test]
fn fua_over_a_block_whose_record_is_pending_waits_for_the_record() {
    let mut world = world();
    world.ok(1, write(0, 1, false));
    let id = world.submit(1, write(0, 1, true));
    world.complete(0);
    assert!(
        !world.responses.contains_key(&id),
        "durable data without a durable map is lost"
    );
    world.crash(false, 4);
    let id = world.submit(1, write(0, 1, true));
    world.settle();
    assert_eq!(world.responses[&id], Ok(Response::Done));
    world.crash(false, 5);
}

#[test]
fn a_flush_needs_a_new_run_if_a_write_completed_after_the_device_flush_began() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    world.ok(1, write(0, 1, false));
    let first = world.submit(1, Command::Flush);
    let joins = world.submit(2, Command::Flush);
    world.submit(1, write(0, 1, false));
    world.complete(1);
    let late = world.submit(1, Command::Flush);
    assert_eq!(pending(&world), "F");
    world.complete(0);
    assert!(world.responses.contains_key(&first) && world.responses.contains_key(&joins));
    assert!(!world.responses.contains_key(&late));
    assert_eq!(pending(&world), "F");
    world.settle();
    assert!(world.responses.contains_key(&late));
    world.submit(1, Command::Flush);
    assert_eq!(pending(&world), "", "nothing is unflushed");
}

#[test]
fn a_new_session_waits_for_the_commands_of_the_previous_one() {
    let mut world = world();
    world.ok(1, write(0, 1, false));
    let zombie = world.submit(1, write(0, 1, false));
    let open = |epoch| Command::OpenSlice {
        epoch: Epoch(epoch),
    };
    let id = world.submit_as(9, 1, open(7));
    let late = world.submit(1, write(1, 1, false));
    assert_eq!(
        world.responses[&late],
        Err(StoreFault::SessionRevoked { nsid: Nsid(1) })
    );
    let early = world.submit_as(9, 1, write(1, 1, false));
    assert_eq!(
        world.responses[&early],
        Err(StoreFault::NotOpen { nsid: Nsid(1) })
    );
    while !world.responses.contains_key(&zombie) {
        assert!(!world.responses.contains_key(&id));
        world.complete(0);
    }
    world.settle();
    assert!(matches!(world.responses[&id], Ok(Response::Opened(_))));
    let (current, requested) = (Epoch(7), Epoch(6));
    let fenced = StoreFault::Fenced {
        nsid: Nsid(1),
        current,
        requested,
    };
    assert_eq!(world.run(1, open(6)), Err(fenced));
}

#[test]
fn an_epoch_that_was_answered_survives_and_fences() {
    let mut world = world();
    world.ok(1, Command::OpenSlice { epoch: Epoch(900) });
    world.device.lose_power(Vec::new(), coin_of(3));
    world.reopen();
    let old = world.run(1, Command::OpenSlice { epoch: Epoch(899) });
    assert!(matches!(old, Err(StoreFault::Fenced { .. })), "{old:?}");
}

#[test]
fn stamps_flags_and_added_write_intent_bits_survive_a_power_cut() {
    let mut world = world();
    let stamp = Stamp {
        seq: MembershipSeq(5),
        isr: Members(0b101),
        members: Members(0b111),
        unfinished: Unfinished::Nothing,
    };
    world.ok(1, Command::Stamp(stamp));
    world.ok(1, Command::SetIncomplete);
    world.ok(
        1,
        Command::AddMarks([1, 3].map(RegionIndex).into_iter().collect()),
    );
    world.device.lose_power(Vec::new(), coin_of(3));
    world.reopen();
    let state = world.core.slice(Nsid(1)).unwrap();
    assert_eq!(
        (state.stamp, state.incomplete, state.mark_count),
        (stamp, true, 2)
    );
    world.open_session(1);
    assert_eq!(
        world.run(1, read(0, 1)),
        Err(StoreFault::Incomplete { nsid: Nsid(1) })
    );
    let regions = [1, 3].map(RegionIndex).into_iter().collect();
    let marks = Response::Marks(regions, None);
    assert_eq!(
        world.ok(
            1,
            Command::ReadMarks {
                from: RegionIndex(0)
            }
        ),
        marks
    );
}

#[test]
fn a_write_intent_bit_stays_if_its_region_was_written_after_the_tick() {
    let mut world = world();
    world.ok(1, write(0, 1, false));
    let slow = world.submit(1, write(1024, 1, false));
    world.complete(0);
    let t = world.tick(1);
    let id = world.submit(1, clear_marks(t, 0, 0));
    while !world.responses.contains_key(&id) {
        // Complete the journal record, and leave the slow write in flight.
        let at = world.order.len() - 1;
        world.complete(at);
    }
    assert_eq!(world.responses[&id], Ok(Response::MarksLeft(1)));
    assert!(!world.responses.contains_key(&slow));
    world.must_mark.remove(&(1, 0));
    world.settle();
    let t = world.tick(1);
    world.ok(1, write(1024, 1, false));
    let kept = world.ok(1, clear_marks(t, 0, 0));
    assert_eq!(kept, Response::MarksLeft(1));
    let t = world.tick(1);
    let hot = world.ok(1, clear_marks(t, 1, 0));
    assert_eq!(hot, Response::MarksLeft(1));
    let cold = world.ok(1, clear_marks(t, 0, 0));
    assert_eq!(cold, Response::MarksLeft(0));
    world.ok(1, write(1024, 1, false));
    world.crash(false, 9);
    let unknown = world.run(1, clear_marks(t, 0, 0));
    assert!(
        matches!(unknown, Err(StoreFault::UnknownTick { .. })),
        "the tick is from before the restart"
    );
}

#[test]
fn a_hot_working_set_writes_no_metadata() {
    let mut world = world();
    for region in 0..4 {
        world.ok(1, write(region * 1024, 8, false));
    }
    world.ok(1, Command::Flush);
    let before = *world.core.counts();
    for round in 0..200 {
        for region in 0..4 {
            world.ok(1, write(region * 1024 + round % 8, 1, round % 3 == 0));
            world.ok(1, read(region * 1024, 8));
        }
        world.ok(1, Command::Flush);
        if round % 20 == 10 {
            // The client tries to clear write-intent bits, but every region was written since its last attempt.
            let tick = world.tick(1);
            let left = world.ok(1, clear_marks(tick, 1, 4096));
            assert_eq!(left, Response::MarksLeft(4));
        }
    }
    let after = *world.core.counts();
    assert_eq!(after.overwrites - before.overwrites, 800);
    let metadata = |c: super::super::CoreCounts| (c.journal_commits, c.marks, c.checkpoints);
    assert_eq!(metadata(after), metadata(before));
}

#[test]
fn hot_regions_keep_their_write_intent_bits_up_to_the_limit() {
    let mut world = world();
    let left = |world: &mut World, tick, keep_max| world.ok(1, clear_marks(tick, 1, keep_max));
    let [first, second] = [0, 1024];
    world.ok(1, write(first, 1, false));
    world.tick(1);
    world.ok(1, write(second, 1, false));
    world.ok(1, Command::Flush);
    let t = world.tick(1);
    // The first was idle for a whole tick, the second was not.
    world.must_mark.remove(&(1, 0));
    assert_eq!(left(&mut world, t, 0), Response::MarksLeft(1));
    world.ok(1, write(first, 1, false));
    let t = world.tick(1);
    world.ok(1, write(first, 1, false));
    world.ok(1, Command::Flush);
    // Both regions are hot and the limit is one. The region written since the tick stays marked whatever the limit is.
    world.must_mark.remove(&(1, 1));
    assert_eq!(left(&mut world, t, 1), Response::MarksLeft(1));
    assert_eq!(left(&mut world, t, 1), Response::MarksLeft(1));
}

#[test]
fn a_failed_flush_poisons_the_store_until_it_is_reopened() {
    let mut world = world();
    world.ok(1, write(0, 1, false));
    let flush = world.submit(1, Command::Flush);
    assert!(world.fail(|p| matches!(p, Pending::Flush { .. })));
    let fault = world.poisoned.clone().expect("poisoned");
    assert_eq!(world.responses[&flush], Err(fault.clone()));
    assert_eq!(world.run(1, read(0, 1)), Err(fault.clone()));
    assert_eq!(world.run(1, Command::Flush), Err(fault));
    assert_eq!(pending(&world), "", "nothing is retried");
}

#[test]
fn a_failed_journal_write_poisons_the_store_and_every_command_completes() {
    let mut world = world();
    world.submit(1, write(0, 1, false));
    assert!(world.fail(|p| matches!(p, Pending::Write { durable: true, .. })));
    assert!(world.poisoned.is_some() && world.outstanding.is_empty());
}

#[test]
fn a_failed_read_or_write_reports_its_block_and_leaks_no_space() {
    let mut world = world();
    let free = world.core.usage().free_bytes;
    let id = world.submit(1, write(40, 4, false));
    world.complete(0);
    assert!(world.fail(|p| matches!(p, Pending::Write { durable: false, .. })));
    let Err(StoreFault::Medium {
        what: "write",
        lba,
        errno: 5,
        ..
    }) = world.responses[&id]
    else {
        panic!("{:?}", world.responses[&id])
    };
    assert_eq!(lba.0, 40);
    world.ok(1, Command::Flush);
    assert_eq!(world.core.usage().free_bytes, free);
    world.ok(1, write(40, 4, false));
    let id = world.submit(1, read(40, 4));
    assert!(world.fail(|p| matches!(p, Pending::Read { .. })));
    assert!(matches!(
        world.responses[&id],
        Err(StoreFault::Medium { what: "read", .. })
    ));
    world.ok(1, read(40, 4));
}

#[test]
fn a_full_store_refuses_allocations_keeps_serving_and_reuses_freed_space() {
    let mut world = World::new(32 << 20, 1 << 20);
    let capacity = world.core.usage().capacity_bytes / 65_536;
    for extent in 0..capacity {
        world.ok(1, write(extent * 16, 1, extent % 50 == 0));
    }
    let full = world.run(1, write(capacity * 16, 4, false));
    assert_eq!(full, Err(StoreFault::NoSpace { needed: 1, free: 0 }));
    let full = world.run(2, write(0, 4, false));
    assert_eq!(full, Err(StoreFault::NoSpace { needed: 1, free: 0 }));
    world.ok(1, write(16, 16, true));
    world.ok(1, read(0, 32));
    // The store commits the discard by itself to reuse the space, although no client flushes.
    world.ok(1, zero(0, 32, false));
    world.ok(2, write(0, 32, false));
    world.ok(2, read(0, 32));
    assert!(world.run(2, write(64, 1, false)).is_err());
    world.crash(false, 12);
    world.ok(1, Command::Local(Local::Remove));
    world.ok(2, write(64, 1, false));
    world.crash(true, 13);
}

/// Without the reserve, a volume that moves here could take the last extents, and healthy volumes would lose their
/// replica on this store.
#[test]
fn a_resilver_leaves_space_for_writes_to_complete_slices() {
    const BLOCKS: u64 = 1 << 20;
    let mut world = World::new(64 << 20, BLOCKS);
    let (spec, incomplete) = (spec(5, BLOCKS), true);
    world.ok(5, Command::Local(Local::Create { spec, incomplete }));
    world.open_session(5);
    let capacity = u32::try_from(world.core.usage().capacity_bytes / 65_536).unwrap();
    let kept = capacity / RESERVE_DIVISOR;
    assert!(kept > 1);
    for extent in 0..u64::from(capacity - kept) {
        world.ok(5, write(extent * 16, 1, false));
    }
    let next = || write(u64::from(capacity) * 16, 1, false);
    let refused = Err(StoreFault::ReserveReached { free: kept });
    assert_eq!(world.run(5, next()), refused);
    world.ok(5, write(0, 16, false));
    world.ok(1, write(0, 1, false));
    world.ok(5, Command::CompleteSlice(Stamp::default()));
    world.ok(5, next());
}

/// Returns a full store in which a snapshot has just been deleted, and the ID of a write that needs an extent.
fn short_of_space() -> (World, u32) {
    let mut world = World::new(32 << 20, 1 << 20);
    let capacity = world.core.usage().capacity_bytes / 65_536;
    let both = capacity / 2;
    for extent in 0..both {
        world.ok(1, write(extent * 16, 1, false));
    }
    snapshot(&mut world, 2);
    for extent in 0..both {
        world.ok(1, write(extent * 16 + 1, 1, false));
    }
    for extent in 2 * both..capacity {
        world.ok(2, write(extent * 16, 1, false));
    }
    let late = write_after_deletion(&mut world);
    (world, late)
}

/// Deletes the snapshot, and immediately submits a write that needs an extent.
fn write_after_deletion(world: &mut World) -> u32 {
    assert_eq!(world.run(2, write(0, 1, false)), short());
    let dropped = world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    complete_until(world, dropped);
    let late = world.submit(2, write(0, 1, false));
    assert!(!world.responses.contains_key(&late), "it waits");
    late
}

fn complete_until(world: &mut World, answered: u32) {
    while !world.responses.contains_key(&answered) {
        assert!(world.complete(0));
    }
}

fn short() -> Result<Response, StoreFault> {
    Err(StoreFault::NoSpace { needed: 1, free: 0 })
}

#[test]
fn a_write_to_a_full_store_waits_for_a_merge_to_free_space() {
    let (mut world, late) = short_of_space();
    world.settle();
    assert_eq!(world.take_response(late), Ok(Response::Done));
}

#[test]
fn the_wait_for_space_ends_at_the_timeout_or_at_a_stop() {
    let (mut world, late) = short_of_space();
    world.now = world.now.plus_ms(SPACE_WAIT_MS);
    world.settle();
    assert_eq!(world.take_response(late), short());
    let (mut world, late) = short_of_space();
    world.step(Event::Stop);
    world.settle();
    assert_eq!(world.take_response(late), short());
    assert!(world.stopped);
}

/// A later write hides the blocks that could not be copied, but no client flushes that write.
#[test]
fn a_write_that_waits_for_space_triggers_the_flush_that_a_merge_needs() {
    let mut world = World::new(32 << 20, 1 << 20);
    let capacity = world.core.usage().capacity_bytes / 65_536;
    world.ok(1, write(0, 16, false));
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, false));
    for extent in 2..capacity {
        world.ok(2, write(extent * 16, 1, false));
    }
    assert_eq!(world.run(2, write(0, 1, false)), short());
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    while !world.fail(|p| matches!(p, Pending::Copy { .. })) {
        assert!(world.complete(0));
    }
    world.settle();
    assert_eq!(world.core.counts().cells_copied, 0);
    world.ok(1, write(0, 16, false));
    let late = world.submit(2, write(0, 1, false));
    world.settle();
    assert_eq!(world.take_response(late), Ok(Response::Done));
}

#[test]
fn the_wait_for_space_times_out_if_merges_free_nothing() {
    let mut world = World::new(64 << 20, 1 << 20);
    let capacity = world.core.usage().capacity_bytes / 65_536;
    for extent in 0..capacity {
        world.ok(1, write(extent * 16, 2, false));
    }
    snapshot(&mut world, 2);
    for extent in 0..capacity {
        world.ok(1, zero(extent * 16 + 1, 1, false));
    }
    world.ok(1, Command::Flush);
    world.settle();
    let late = write_after_deletion(&mut world);
    world.now = world.now.plus_ms(SPACE_WAIT_MS);
    complete_until(&mut world, late);
    assert_eq!(world.take_response(late), short());
    let moved = world.core.counts().cells_moved;
    assert!(
        moved < capacity,
        "all {moved} cells were merged before the write timed out"
    );
}

#[test]
fn a_freed_extent_is_not_reused_while_a_read_is_in_flight_there() {
    let mut world = World::new(32 << 20, 1 << 20);
    world.can_trim = false;
    world.reopen();
    (1..3).for_each(|nsid| world.open_session(nsid));
    let capacity = world.core.usage().capacity_bytes / 65_536;
    for extent in 0..capacity {
        world.ok(1, write(extent * 16, 1, false));
    }
    world.ok(1, Command::Flush);
    // The model does not check this read, because it began before the discard and may return either value.
    let slow = world.submit(1, Command::Hash(range(0, 1), Generation(0)));
    world.submit(1, zero(0, 16, true));
    let wants = world.submit(2, write(0, 1, false));
    while world.order.len() > 1 {
        world.complete(1);
    }
    assert!(!world.responses.contains_key(&slow) && !world.responses.contains_key(&wants));
    world.settle();
    assert_eq!(world.responses[&wants], Ok(Response::Done));
}

/// A deletion may free millions of extents, and must not stall other IO.
#[test]
fn the_space_of_a_large_slice_is_freed_in_steps() {
    let extents = TRIM_SORTED_MAX as u64 + 10_016;
    let mut world = World::plain(4 << 30, extents * 16);
    let free_bytes = world.core.usage().free_bytes;
    for first in (0..extents * 16).step_by(32) {
        world.ok(1, write(first, 32, false));
    }
    world.submit(1, Command::Local(Local::Remove));
    let mut most = 0;
    while world.complete(0) {
        most = most.max(world.core.reclaim.sorted());
    }
    assert!((1..=TRIM_SORTED_MAX).contains(&most), "{most}");
    assert_eq!(world.core.usage().free_bytes, free_bytes);
}

/// Extents freed by a deletion stay untrimmed in the pool. If the store stops before it reuses them, they must still be
/// trimmed.
#[test]
fn free_space_is_trimmed_after_an_open() {
    for kill in [false, true] {
        let mut world = world();
        world.ok(2, write(0, 16, true));
        world.ok(1, write(0, 32, true));
        world.ok(1, Command::Local(Local::Remove));
        assert_eq!(
            data_blocks(&world),
            48,
            "not trimmed before the store stops"
        );
        if kill {
            world.crash(true, 1);
        } else {
            stop_and_start(&mut world);
        }
        world.settle();
        assert_eq!(data_blocks(&world), 16);
        let free = world.core.usage().free_bytes;
        assert_eq!(free, world.core.usage().capacity_bytes - 65_536);
        let trims = world.device.trims;
        world.ok(2, write(16, 1, false));
        assert_eq!(world.device.trims, trims, "once is enough");
    }
}

#[test]
fn a_failed_trim_is_counted_and_frees_its_space() {
    let mut world = World::without_journal(256 << 20, SIZE, None);
    world.start();
    while !world.fail(|it| matches!(it, Pending::Discard { .. })) {
        assert!(world.complete(0), "the store does not trim");
    }
    world.settle();
    assert_eq!(world.core.counts().trims_failed, 1);
    let usage = world.core.usage();
    assert_eq!(usage.free_bytes, usage.capacity_bytes);
}

/// Counts the blocks of the data area that hold written, untrimmed data.
fn data_blocks(world: &World) -> usize {
    let first = world.core.sb.geometry.extent_offset(0) / BLOCK;
    world.device.held(first..world.device_bytes / BLOCK)
}

#[test]
fn the_trim_sweep_runs_only_while_the_store_is_idle() {
    let mut world = World::without_journal(256 << 20, SIZE, None);
    world.ok(1, write(0, 16, true));
    world.start();
    world.opened = None;
    while world.opened.is_none() {
        assert!(world.complete(0));
    }
    assert_eq!(pending(&world), "d", "one at a time");
    let (lba, generation) = (Lba(0), Generation(0));
    world.submit(1, Command::ReadReplica(lba, generation));
    world.complete(0);
    assert_eq!(pending(&world), "r", "a reader comes first");
    world.complete(0);
    assert_eq!(pending(&world), "d");
    world.settle();
}

/// Returns a store on a file, in which slice 1 has `extents` extents and slice 2 has one.
fn on_a_file(extents: u64) -> World {
    let mut world = World::new(64 << 20, 1 << 20);
    world.trim_blocks_io = true;
    world.reopen();
    (1..3).for_each(|nsid| world.open_session(nsid));
    for extent in 0..extents {
        world.ok(1, write(extent * 16, 16, true));
    }
    world.ok(2, write(0, 16, true));
    world
}

/// Discards these extents of slice 1 while a read is always in flight: each ends only after the next has begun.
fn discard_while_busy(world: &mut World, extents: &[u64]) {
    let read = |world: &mut World| world.submit(2, Command::Hash(range(0, 1), Generation(0)));
    read(world);
    for extent in extents {
        world.submit(1, zero(extent * 16, 16, true));
    }
    let flush = world.submit(1, Command::Flush);
    for _ in 0..20 {
        read(world);
        while world.order.len() > 1 {
            world.complete(0);
        }
    }
    assert!(world.responses.contains_key(&flush));
}

#[test]
fn holes_are_punched_only_while_no_command_is_in_flight() {
    let mut world = on_a_file(1);
    let trims = world.device.trims;
    discard_while_busy(&mut world, &[0]);
    assert_eq!(
        (world.device.trims, world.core.reclaim.sorted()),
        (trims, 1)
    );
    world.settle();
    assert_eq!(
        (world.device.trims, pending(&world).as_str()),
        (trims + 1, "")
    );
}

#[test]
fn a_clean_stop_does_not_wait_for_holes_to_be_punched() {
    let mut world = on_a_file(5);
    let trims = world.device.trims;
    discard_while_busy(&mut world, &[0, 2, 4]);
    assert_eq!(world.core.reclaim.sorted(), 3);
    world.step(Event::Stop);
    world.settle();
    assert_eq!((world.stopped, world.device.trims), (true, trims));
    world.reopen();
    assert!(world.opened.as_ref().is_some_and(|status| status.clean));
    world.check_space();
}

#[test]
fn a_busy_store_punches_holes_before_it_refuses_a_resilver() {
    let mut world = on_a_file(1);
    let (spec, incomplete) = (spec(5, 1 << 20), true);
    world.ok(5, Command::Local(Local::Create { spec, incomplete }));
    world.open_session(5);
    for extent in 0..u64::from(world.core.space.free_above_reserve()) {
        world.ok(5, write(extent * 16, 1, false));
    }
    assert_eq!(world.core.space.free_above_reserve(), 0);
    discard_while_busy(&mut world, &[0]);
    assert_eq!(world.core.space.free_above_reserve(), 1);
}

#[test]
fn a_write_that_needs_the_space_does_not_wait_for_an_idle_moment() {
    let mut world = World::new(32 << 20, 1 << 20);
    world.trim_blocks_io = true;
    world.reopen();
    (1..3).for_each(|nsid| world.open_session(nsid));
    for extent in 0..world.core.usage().capacity_bytes / 65_536 {
        world.ok(1, write(extent * 16, 1, false));
    }
    world.submit(1, zero(0, 16, true));
    let wants = world.submit(2, write(0, 1, false));
    world.settle();
    assert_eq!(world.responses[&wants], Ok(Response::Done));
}

#[test]
fn discarding_what_was_never_written_costs_nothing() {
    let mut world = world();
    let before = world.core.usage();
    world.submit(1, zero(0, 4096, true));
    assert_eq!(pending(&world), "");
    assert_eq!(world.core.usage(), before);
    assert_eq!(world.core.slice(Nsid(1)).unwrap().mark_count, 0);
}

#[test]
fn a_discard_frees_extents_that_were_zeroed_without_deallocation() {
    let mut world = world();
    let free = world.core.usage().free_bytes;
    let mut keep = zero(0, 16, false);
    if let Command::Zero { deallocate, .. } = &mut keep {
        *deallocate = false;
    }
    world.ok(1, write(0, 16, false));
    world.ok(1, keep);
    world.ok(1, Command::Flush);
    assert!(world.core.usage().free_bytes < free, "kept");
    world.ok(1, zero(0, 16, false));
    world.ok(1, Command::Flush);
    world.settle();
    assert_eq!(world.core.usage().free_bytes, free);
}

#[test]
fn a_recreated_slice_has_no_data_of_the_removed_one() {
    let mut world = world();
    let free = world.core.usage().free_bytes;
    for at in 0..40 {
        world.ok(1, write(at * 16, 16, at % 7 == 0));
    }
    let flush = world.submit(1, Command::Flush);
    let slow = world.submit(1, write(0, 1, false));
    let remove = world.submit(1, Command::Local(Local::Remove));
    let late = world.submit(1, read(0, 1));
    assert_eq!(
        world.responses[&late],
        Err(StoreFault::UnknownSlice { nsid: Nsid(1) })
    );
    world.settle();
    for id in [flush, slow, remove] {
        assert_eq!(world.responses[&id], Ok(Response::Done));
    }
    assert_eq!(world.core.usage().free_bytes, free);
    world.ok(1, create(spec(1, SIZE)));
    world.model.clear();
    world.must_mark.clear();
    world.open_session(1);
    world.ok(1, read(0, 16));
    world.crash(false, 77);
    world.ok(1, read(0, 16));
}

#[test]
fn a_slice_is_created_once_and_only_grows() {
    let mut world = world();
    world.ok(1, create(spec(1, SIZE)));
    world.ok(1, create(spec(1, 2 * SIZE)));
    let smaller = world.run(1, create(spec(1, SIZE)));
    assert_eq!(smaller, Err(StoreFault::SliceExists { nsid: Nsid(1) }));
    let mut odd = spec(5, SIZE);
    odd.shape.shard_blocks = 3000;
    assert!(matches!(
        world.run(5, create(odd)),
        Err(StoreFault::BadSpec { .. })
    ));
    world.crash(false, 3);
    assert_eq!(
        world.core.slice(Nsid(1)).unwrap().spec.size_blocks,
        2 * SIZE
    );
}

#[test]
fn a_slice_that_replaces_a_lost_one_is_incomplete_until_it_is_completed() {
    let mut world = world();
    let create_incomplete = |nsid, size_blocks| {
        Command::Local(Local::Create {
            spec: spec(nsid, size_blocks),
            incomplete: true,
        })
    };
    world.ok(5, create_incomplete(5, SIZE));
    world.ok(1, create_incomplete(1, 2 * SIZE));
    let incomplete = |world: &World, nsid| world.core.slice(Nsid(nsid)).unwrap().incomplete;
    assert!(incomplete(&world, 5));
    assert!(
        !incomplete(&world, 1),
        "the slice already exists, and only grows"
    );
    world.crash(false, 3);
    assert!(incomplete(&world, 5) && !incomplete(&world, 1));
    world.open_session(5);
    world.ok(5, Command::CompleteSlice(Stamp::default()));
    world.ok(5, create_incomplete(5, SIZE));
    world.crash(false, 4);
    assert!(!incomplete(&world, 5));
}

/// The model `ResilverRecovery` found this case. A blank resilver target executed a discard that had not reached the
/// in-sync stores, and joined. The client then died. No store had a write-intent bit, so the replicas stayed different.
#[test]
fn an_incomplete_slice_marks_what_is_zeroed_although_nothing_changes() {
    let mut world = world();
    world.ok(
        5,
        Command::Local(Local::Create {
            spec: spec(5, SIZE),
            incomplete: true,
        }),
    );
    world.open_session(5);
    world.ok(5, zero(0, 8, false));
    assert!(world.core.marked_regions(5).contains(0));
    world.crash(true, 3);
    assert!(
        world.core.marked_regions(5).contains(0),
        "the mark is durable"
    );
    world.open_session(5);
    world.ok(5, Command::CompleteSlice(Stamp::default()));
    world.ok(1, zero(0, 8, false));
    assert!(
        world.core.marked_regions(1).is_empty(),
        "a complete slice that does not change needs no mark"
    );
}

#[test]
fn ranges_beyond_the_volume_or_on_other_stores_are_refused() {
    let mut world = world();
    assert!(matches!(
        world.run(1, write(SIZE - 1, 2, false)),
        Err(StoreFault::OutOfRange { .. })
    ));
    assert!(matches!(
        world.run(1, read(0, 33)),
        Err(StoreFault::TooLong { .. })
    ));
    let mut elsewhere = spec(3, SIZE);
    (
        elsewhere.shape.stride,
        elsewhere.position,
        elsewhere.open_access,
    ) = (2, 1, true);
    world.ok(3, create(elsewhere));
    assert!(matches!(
        world.run(3, read(0, 1)),
        Err(StoreFault::ShardNotHere { .. })
    ));
    assert!(matches!(
        world.run(3, read(1020, 8)),
        Err(StoreFault::ShardNotHere { .. })
    ));
    world.ok(3, write(1024, 8, true));
}

/// Returns the device block of the last journal record.
fn last_record(world: &World) -> u64 {
    let used = world.core.usage().journal_used_bytes;
    (JOURNAL_OFFSET + used) / BLOCK - 1
}

#[test]
fn a_torn_tail_is_the_end_of_the_log() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    world.ok(1, write(2000, 1, true));
    world.device.corrupt(last_record(&world));
    world.reopen();
    assert!(world.opened.is_some(), "{:?}", world.failed);
}

#[test]
fn a_damaged_record_that_was_proven_durable_refuses_the_store() {
    let mut world = World::without_journal(32 << 20, SIZE, None);
    for at in 0..4 {
        world.ok(1, write(at * 16, 1, true));
    }
    world.device.corrupt(last_record(&world) - 2);
    world.reopen();
    let refused = StoreFault::Open(OpenFault::JournalCorrupt {
        path: "fake".into(),
        sequence: 0,
        proof: 0,
    });
    let failed = world.failed.clone().expect("refused");
    assert_eq!(
        std::mem::discriminant(&failed),
        std::mem::discriminant(&refused)
    );
    assert!(
        failed.to_string().contains("proves that it was durable"),
        "{failed}"
    );
}

#[test]
fn a_store_opens_unless_all_its_superblocks_are_corrupt() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    world.crash(true, 1);
    // Corrupt each copy in turn. The other one is then used.
    let copies = SUPERBLOCK_OFFSETS.map(|at| at / BLOCK);
    let mut other = world.device.clone();
    world.device.flush(u64::MAX);
    world.device.corrupt(copies[0]);
    world.reopen();
    let first = world.opened.is_some();
    other.flush(u64::MAX);
    other.corrupt(copies[1]);
    world.device = other;
    world.reopen();
    assert!(first && world.opened.is_some(), "{:?}", world.failed);
    world.device.flush(u64::MAX);
    copies.into_iter().for_each(|at| world.device.corrupt(at));
    world.reopen();
    assert_eq!(world.opened.as_ref().unwrap().valid_superblocks, 0);
    for offset in ALL_SUPERBLOCK_OFFSETS {
        world.device.corrupt(offset / BLOCK);
    }
    world.reopen();
    let failed = world.failed.clone().expect("refused");
    assert!(
        failed.to_string().contains("both superblocks are corrupt"),
        "{failed}"
    );
}

/// An unreadable copy is treated like a corrupt one, and is rewritten.
#[test]
fn a_store_opens_unless_all_its_superblocks_are_unreadable() {
    fn is_read(at: u64) -> impl Fn(&Pending) -> bool {
        move |pending| matches!(pending, Pending::MetaRead { first, .. } if *first == at)
    }
    let [a, b, spare] = ALL_SUPERBLOCK_OFFSETS.map(|at| at / BLOCK);
    for lost in [a, b] {
        let mut world = world();
        world.ok(1, write(0, 1, true));
        world.lose_power(|| false);
        world.start();
        assert!(world.fail(is_read(lost)));
        world.settle();
        let status = world.opened.clone().expect("one is enough");
        assert!(!status.clean && status.incarnation.0 == 2);
        assert_eq!(status.valid_superblocks, 1);
        world.check_after_restart();
        assert_eq!(world.device.read(a), world.device.read(b));
        world.reopen();
        assert_eq!(world.opened.expect("opens").valid_superblocks, 2);
    }
    let mut world = world();
    world.start();
    assert!([a, b, spare].into_iter().all(|at| world.fail(is_read(at))));
    world.settle();
    let failed = world.failed.clone().expect("refused");
    assert!(
        failed.to_string().contains("reading metadata at byte"),
        "{failed}"
    );
}

#[test]
fn a_write_through_device_costs_no_flush() {
    let mut world = world();
    world.volatile_cache = false;
    world.reopen();
    world.open_session(1);
    world.ok(1, write(0, 16, false));
    world.submit(1, Command::Flush);
    assert_eq!(pending(&world), "J", "the map still has to be durable");
    world.settle();
    world.submit(1, write(0, 16, true));
    assert_eq!(pending(&world), "w");
    world.settle();
    world.submit(1, Command::Flush);
    assert_eq!(pending(&world), "");
}
