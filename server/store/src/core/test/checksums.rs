//! Tests of checksums: a read never returns corrupt data, and never reports valid data as corrupt.

use super::device::{BLOCK, Coin};
use super::world::{Pending, World, clear_marks, range, read, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::status::Scrubbed;
use shardmap::units::{Generation, Lba, Nsid};

const SIZE: u64 = 4096;

/// Returns a world with checksums and a cache of 64 checksum blocks.
pub(super) fn world() -> World {
    World::with(32 << 20, SIZE, Some(64))
}

/// Like `world`, but without the checksum journal.
pub(super) fn old_world() -> World {
    World::without_journal(32 << 20, SIZE, Some(64))
}

impl World {
    /// Returns the device block that holds a block of the first slice in a generation. Zero means the head.
    pub(super) fn device_block(&self, lba: u64, generation: u32) -> Option<u64> {
        let generation = Generation(generation);
        let runs = self.core.locate_range(Nsid(1), range(lba, 1), generation);
        runs.unwrap()[0].1.map(|offset| offset / BLOCK)
    }
}

pub(super) fn corrupt_block(world: &mut World, lba: u64) {
    let block = world.device_block(lba, 0).expect("present");
    world.device.write(block, b"corrupt".to_vec(), true);
}

/// Takes a complete snapshot of the first slice, and makes `head` its new head.
pub(super) fn snapshot(world: &mut World, head: u32) {
    world.ok(1, Command::BeginGeneration(Generation(head)));
    world.ok(1, Command::CompleteGeneration(Generation(head - 1)));
}

/// Returns a world with two snapshots that share a corrupt block, which the first one wrote.
fn with_corrupt_snapshot() -> World {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, true));
    corrupt_block(&mut world, 5);
    snapshot(&mut world, 3);
    world
}

/// Completes device operations until a merge is copying.
pub(super) fn until_copying(world: &mut World) {
    while copies(world) == 0 {
        assert!(world.complete(0));
    }
}

pub(super) fn copies(world: &World) -> usize {
    let pending = world.pending.values();
    let copies = pending.filter(|p| matches!(p, Pending::Copy { .. }));
    copies.count()
}

#[track_caller]
fn assert_corrupt(world: &mut World, command: Command, at: u64) {
    let response = world.run(1, command);
    let Err(StoreFault::Corrupt { nsid, lba, .. }) = response else {
        panic!("{response:?}")
    };
    assert_eq!((nsid, lba), (Nsid(1), Lba(at)));
}

fn compare(start: u64, blocks: u32) -> Command {
    Command::Hash(range(start, blocks), Generation(0))
}

/// Clears all write-intent bits.
pub(super) fn unmark(world: &mut World) -> Result<Response, StoreFault> {
    let tick = world.tick(1);
    world.must_mark.retain(|(n, _), _| *n != 1);
    world.run(1, clear_marks(tick, 0, 0))
}

fn unknown(world: &World) -> u64 {
    world.core.counts().blocks_unverified
}

#[test]
fn reads_of_a_corrupt_block_fail_until_it_is_rewritten() {
    let mut world = world();
    world.ok(1, write(0, 32, false));
    world.ok(1, write(100, 4, true));
    corrupt_block(&mut world, 7);
    assert_corrupt(&mut world, read(0, 32), 7);
    assert_corrupt(&mut world, compare(7, 1), 7);
    world.ok(1, read(0, 7));
    world.ok(1, read(8, 24));
    world.ok(1, write(7, 1, false));
    world.ok(1, read(0, 32));
    assert_eq!(world.core.counts().blocks_corrupt, 2);
}

#[test]
fn a_misdirected_write_is_detected_at_both_locations() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let before = world
        .device
        .read(world.device_block(3, 0).expect("present"));
    let id = world.submit(1, write(3, 1, false));
    // The device writes to the wrong block and reports success.
    let io = world.order[0];
    let target = world.device_block(9, 0).expect("present");
    let Some(Pending::Write { blocks, .. }) = world.pending.get_mut(&io) else {
        panic!("a write")
    };
    blocks[0].0 = target;
    world.settle();
    assert_eq!(world.responses[&id], Ok(Response::Done));
    assert_eq!(
        world
            .device
            .read(world.device_block(3, 0).expect("present")),
        before
    );
    assert_corrupt(&mut world, read(3, 1), 3);
    assert_corrupt(&mut world, read(9, 1), 9);
    world.ok(1, read(4, 5));
}

#[test]
fn checksums_survive_a_clean_stop_and_those_of_unmarked_regions_a_crash() {
    let mut world = old_world();
    world.ok(1, write(0, 16, false));
    world.ok(1, write(2048, 16, false));
    world.step(Event::Stop);
    world.settle();
    assert!(world.stopped);
    world.device.lose_power(Vec::new(), || false);
    world.model.all_flushed();
    world.reopen();
    world.open_session(1);
    corrupt_block(&mut world, 5);
    assert_corrupt(&mut world, read(0, 16), 5);
    world.ok(1, write(0, 16, false));
    assert_eq!(unmark(&mut world), Ok(Response::MarksLeft(0)));
    // The region is marked again, and its write-intent bit is durable.
    world.ok(1, write(2050, 1, true));
    world.crash(false, 0);
    corrupt_block(&mut world, 6);
    assert_corrupt(&mut world, read(0, 16), 6);
    world.ok(1, compare(2048, 16));
    let before = unknown(&world);
    world.ok(1, read(2048, 16));
    assert_eq!(unknown(&world), before);
}

/// After a crash, the on-disk checksums of a marked region may belong to older content.
#[test]
fn marked_regions_are_not_verified_after_a_crash_until_they_are_compared() {
    let mut world = old_world();
    world.ok(1, write(0, 16, false));
    unmark(&mut world).unwrap();
    world.ok(1, write(0, 16, true));
    // Crash without the usual check after the restart, so that nothing is compared.
    world.lose_power(|| false);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
    let before = unknown(&world);
    world.ok(1, read(0, 16));
    world.ok(1, read(0, 16));
    assert_eq!(unknown(&world) - before, 32);
    // Untrusted checksums are discarded permanently, even if nothing was written before the bit was cleared.
    assert_eq!(unmark(&mut world), Ok(Response::MarksLeft(0)));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    let before = unknown(&world);
    world.ok(1, read(0, 8));
    assert_eq!(unknown(&world) - before, 8);
    world.ok(1, compare(0, 16));
    let before = unknown(&world);
    world.ok(1, read(0, 16));
    assert_eq!(unknown(&world), before);
    corrupt_block(&mut world, 4);
    assert_corrupt(&mut world, read(0, 16), 4);
}

/// No reconcile follows a comparison of a complete snapshot, so one replica's content must not be accepted as correct.
#[test]
fn a_comparison_of_a_complete_snapshot_sets_no_checksums() {
    let mut world = old_world();
    world.ok(1, write(0, 16, true));
    snapshot(&mut world, 2);
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    let mut unknown_of = |generation| {
        let before = unknown(&world);
        let range = range(0, 16);
        let generation = Generation(generation);
        world.ok(1, Command::Hash(range, generation));
        unknown(&world) - before
    };
    assert_eq!([1, 1].map(&mut unknown_of), [16, 16]);
    // The head reads the same blocks. Only the volume's owner can compare the head, so that does set checksums.
    assert_eq!([0, 0, 1].map(&mut unknown_of), [16, 0, 0]);
}

/// The device holds checksums of older content, and nothing has loaded them before the write-intent bit is cleared.
#[test]
fn untrusted_checksums_are_erased_on_disk_before_the_write_intent_bit_is_cleared() {
    let mut world = old_world();
    world.ok(1, write(0, 16, false));
    unmark(&mut world).unwrap();
    world.ok(1, write(0, 16, true));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    assert_eq!(unmark(&mut world), Ok(Response::MarksLeft(0)));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    world.ok(1, read(0, 16));
}

/// A checksum block is being written when a write to another region changes it again.
#[test]
fn clearing_a_write_intent_bit_waits_for_the_latest_checksums() {
    let mut world = old_world();
    let ahead = |world: &World| {
        world.order.iter().any(|io| {
            let pending = &world.pending[io];
            matches!(pending, Pending::Write { blocks, data: false, durable: false } if blocks[0].1.len() == 4096)
        })
    };
    world.ok(1, write(0, 16, true));
    world.ok(1, write(1024, 16, true));
    unmark(&mut world).unwrap();
    world.ok(1, write(0, 1, false));
    world.ok(1, write(1024, 1, false));
    let begin_unmarking = |world: &mut World| {
        let tick = world.tick(1);
        world.must_mark.clear();
        world.submit(1, clear_marks(tick, 0, 0))
    };
    begin_unmarking(&mut world);
    assert!(ahead(&world), "{:?}", world.pending);
    // Write while the checksum block is in flight, then clear this region's write-intent bit too.
    let second = world.submit(1, write(1024, 8, false));
    let at = world.order.len() - 1;
    world.complete(at);
    assert_eq!(world.responses.remove(&second), Some(Ok(Response::Done)));
    begin_unmarking(&mut world);
    loop {
        for bits in 0..8u64 {
            let mut crashed = world.fork();
            let mut nth = 0;
            crashed.cut(|| {
                nth += 1;
                bits >> (nth % 3) & 1 == 1
            });
        }
        if !world.complete(0) {
            break;
        }
    }
}

#[test]
fn checksums_stay_untrusted_across_a_clean_stop() {
    let mut world = old_world();
    world.ok(1, write(0, 16, false));
    unmark(&mut world).unwrap();
    world.ok(1, write(0, 16, true));
    world.lose_power(|| false);
    for _ in 0..2 {
        world.reopen();
        world.open_session(1);
        world.step(Event::Stop);
        world.settle();
        assert!(world.stopped);
    }
    world.reopen();
    assert!(world.opened.as_ref().unwrap().clean);
    world.open_session(1);
    let before = unknown(&world);
    world.ok(1, read(0, 16));
    assert_eq!(unknown(&world) - before, 16);
}

#[test]
fn a_read_concurrent_with_a_write_may_return_old_or_new_data() {
    // The read begins before or after the write and ends before or after it. The device returns either the old or the
    // new content.
    for (read_first, read_ends_first, new_content) in
        (0..8).map(|bits| (bits & 1 == 0, bits & 2 == 0, bits & 4 == 0))
    {
        let mut world = world();
        world.ok(1, write(0, 16, true));
        let mut reader = None;
        if read_first {
            reader = Some(world.submit(1, compare(0, 16)));
        }
        world.submit(1, write(3, 2, false));
        let reader = reader.unwrap_or_else(|| world.submit(1, compare(0, 16)));
        let (mut sums, mut io_of_read) = (Vec::new(), 0);
        for (io, pending) in &world.pending {
            if let Pending::Read { first, .. } = pending {
                let content = |b| world.device.read(first + b);
                sums = (0..16)
                    .map(|b| crate::hash::block_checksum(&content(b)))
                    .collect();
                io_of_read = *io;
            }
        }
        if new_content {
            let new = |b| super::model::data(1, b, world.version - u64::from(!read_first));
            (sums[3], sums[4]) = (
                crate::hash::block_checksum(&new(3)),
                crate::hash::block_checksum(&new(4)),
            );
        }
        let end_read = |world: &mut World| {
            world.pending.remove(&io_of_read);
            world.order.retain(|io| *io != io_of_read);
            let io = crate::core::io::IoId(io_of_read);
            world.step(Event::DataDone { io, sums: &sums });
        };
        if read_ends_first {
            end_read(&mut world);
            world.settle();
        } else {
            let write_at = world.order.iter().position(|io| *io != io_of_read).unwrap();
            world.complete(write_at);
            end_read(&mut world);
        }
        assert_eq!(world.responses[&reader], Ok(Response::Done));
        world.settle();
        world.ok(1, read(0, 16));
    }
}

#[test]
fn overlapping_writes_make_a_checksum_unknown_and_a_failed_write_keeps_it() {
    let mut world = old_world();
    world.ok(1, write(0, 16, true));
    world.submit(1, write(3, 2, false));
    world.submit(1, write(4, 2, false));
    world.settle();
    let before = unknown(&world);
    world.ok(1, compare(3, 3));
    assert_eq!(unknown(&world) - before, 1, "block 4");
    world.ok(1, compare(3, 3));
    assert_eq!(unknown(&world) - before, 1, "known since it was compared");
    world.submit(1, write(8, 1, false));
    assert!(world.fail(|p| matches!(p, Pending::Write { data: true, .. })));
    let before = unknown(&world);
    world.settle();
    world.ok(1, compare(8, 1));
    assert_eq!(
        unknown(&world) - before,
        0,
        "the block still matches its previous checksum"
    );
}

/// Blocks that a merge copies into an unmarked region are mapped only after their checksums are written. The target
/// extent was used before, so it has stale checksums.
#[test]
fn a_merge_maps_copied_blocks_only_after_writing_their_checksums() {
    merge_into_a_used_extent(World::with(32 << 20, 1 << 20, Some(64)));
    merge_into_a_used_extent(World::without_journal(32 << 20, 1 << 20, Some(64)));
}

fn merge_into_a_used_extent(mut world: World) {
    let extents = world.core.usage().capacity_bytes / 65_536;
    (0..extents).for_each(|e| {
        world.ok(1, write(e * 16, 16, false));
    });
    unmark(&mut world).unwrap();
    world.ok(1, zero(16, u32::try_from(extents * 16 - 16).unwrap(), true));
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, true));
    unmark(&mut world).unwrap();
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    let (mut cut, mut copied_before) = (0, false);
    while !world.order.is_empty() {
        for survivors in 0..8u64 {
            let mut crashed = world.fork();
            let mut nth = 0;
            crashed.cut(|| {
                nth += 1;
                survivors >> (nth % 3) & 1 == 1
            });
            crashed.settle();
            (0..16).for_each(|lba| {
                crashed.ok(1, read(lba, 1));
            });
        }
        copied_before |= world.core.counts().cells_copied > 0;
        cut += 1;
        world.complete(0);
    }
    assert!(cut > 5 && copied_before);
    assert_eq!(world.core.counts().cells_copied, 1);
}

#[test]
fn a_merge_does_not_copy_corrupt_blocks() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, true));
    corrupt_block(&mut world, 5);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(world.core.counts().cells_copied, 0);
    assert_corrupt(&mut world, read(0, 16), 5);
    world.ok(1, read(0, 5));
    world.ok(1, read(6, 10));
}

/// A second snapshot is deleted while a merge copies blocks that turn out to be corrupt. No generation needs them then.
#[test]
fn an_extent_that_failed_to_merge_is_freed_when_no_generation_needs_it() {
    let mut world = with_corrupt_snapshot();
    world.ok(1, zero(0, 16, true));
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    until_copying(&mut world);
    world.submit(1, Command::Local(Local::DropGeneration(Generation(2))));
    world.settle();
    let usage = world.core.usage();
    assert_eq!(usage.free_bytes, usage.capacity_bytes);
}

/// The copy fails with a transient error, and no other event would trigger a retry.
#[test]
fn a_failed_copy_is_retried_when_a_snapshot_is_deleted() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    for head in 2..=4 {
        snapshot(&mut world, head);
        world.ok(1, write(7, 9, true));
    }
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    until_copying(&mut world);
    while world.fail(|p| matches!(p, Pending::Copy { .. })) {}
    world.settle();
    assert_eq!(world.core.counts().cells_copied, 0);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(3))));
    assert_eq!(world.core.counts().cells_copied, 1);
    assert!(world.core.is_merged(1));
}

/// The copies of a batch succeed or fail individually, and a write to any of their extents waits.
#[test]
fn one_corrupt_extent_does_not_fail_the_rest_of_its_batch() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    world.ok(1, write(32, 16, true));
    snapshot(&mut world, 2);
    for extent in 0..3 {
        world.ok(1, write(extent * 16 + 6, 9, true));
    }
    corrupt_block(&mut world, 16 + 5);
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    until_copying(&mut world);
    assert_eq!(
        copies(&world),
        6,
        "two runs per extent, around the newer blocks"
    );
    let late = world.submit(1, write(32 + 9, 1, false));
    assert_eq!(copies(&world), world.order.len(), "the write waits");
    world.settle();
    assert_eq!(world.take_response(late), Ok(Response::Done));
    assert_eq!(world.core.counts().cells_copied, 2);
    assert_corrupt(&mut world, read(0, 32), 16 + 5);
    world.ok(1, read(0, 16));
    world.ok(1, read(32, 16));
}

/// The blocks that could not be copied become unreachable when the last snapshot that needs them is deleted.
#[test]
fn a_corrupt_extent_that_no_generation_needs_is_freed() {
    let mut world = with_corrupt_snapshot();
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(world.core.counts().cells_copied, 0);
    world.ok(1, write(0, 16, true));
    let used = |world: &World| {
        let usage = world.core.usage();
        (usage.capacity_bytes - usage.free_bytes) / 65_536
    };
    assert_eq!(used(&world), 3);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(2))));
    world.settle();
    assert_eq!(used(&world), 1);
}

#[test]
fn a_corrupt_checksum_block_counts_as_unknown_and_is_rebuilt() {
    let mut world = old_world();
    world.ok(1, write(0, 16, true));
    unmark(&mut world).unwrap();
    let geometry = crate::core::format::geometry::Geometry::plan(32 << 20, 1 << 20, true).unwrap();
    let block = geometry.checksums_block_offset(0) / BLOCK;
    world.crash(false, 0);
    world.device.corrupt(block);
    world.reopen();
    world.open_session(1);
    let before = unknown(&world);
    world.ok(1, compare(0, 16));
    assert_eq!(unknown(&world) - before, 16);
    assert_eq!(world.core.counts().checksum_blocks_damaged, 1);
    corrupt_block(&mut world, 5);
    assert_corrupt(&mut world, read(0, 16), 5);
}

#[test]
fn steady_overwrites_write_no_checksums_and_wait_for_none() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    let before = *world.core.counts();
    for _ in 0..100 {
        let id = world.submit(1, write(8, 20, false));
        assert_eq!(world.order.len(), 1);
        world.complete(0);
        assert_eq!(world.responses.remove(&id), Some(Ok(Response::Done)));
    }
    let counts = world.core.counts();
    assert_eq!(
        counts.checksum_blocks_written,
        before.checksum_blocks_written
    );
    assert_eq!(counts.checksum_blocks_read, before.checksum_blocks_read);
    assert_eq!(counts.journal_commits, before.journal_commits);
}

/// Random overwrites use more checksum blocks than the cache holds, and reads are still verified.
#[test]
fn checksum_blocks_are_evicted_and_reloaded() {
    let mut world = World::with(32 << 20, 16 * 250, Some(2));
    (0..250).for_each(|e| {
        world.ok(1, write(e * 16, 16, false));
    });
    let mut coin = Coin(77);
    for _ in 0..600 {
        let r = coin.next() >> 20;
        let at = r % (16 * 250 - 8);
        if !world.is_locked(1, range(at, 8)) {
            world.submit(
                1,
                if r >> 30 & 1 == 0 {
                    write(at, 8, false)
                } else {
                    read(at, 8)
                },
            );
        }
        while world.order.len() > 6 {
            world.complete(usize::try_from(r >> 31 & 7).unwrap());
        }
    }
    world.settle();
    for e in 0..250 {
        world.ok(1, read(e * 16, 16));
    }
    let counts = world.core.counts();
    assert!(counts.blocks_verified > 250 * 16 && counts.blocks_corrupt == 0);
    assert!(counts.checksum_blocks_written > 10 && counts.checksum_blocks_read > 10);
}

pub(super) fn scrub_pass(world: &mut World) -> Vec<Scrubbed> {
    let mut all = Vec::new();
    loop {
        let Response::Local(LocalResponse::Scrubbed(found)) =
            world.ok(1, Command::Local(Local::Scrub))
        else {
            panic!("a scrub")
        };
        match found {
            Some(found) => all.push(found),
            None => return all,
        }
    }
}

#[test]
fn an_unreadable_block_is_read_first_after_a_restart_until_it_recovers() {
    let mut world = world();
    world.ok(1, write(0, 32, true));
    let id = world.submit(1, read(20, 1));
    assert!(world.fail(|p| matches!(p, Pending::Read { .. })));
    world.settle();
    assert!(world.take_response(id).is_err());
    let restart = |world: &mut World| {
        world.step(Event::Stop);
        world.settle();
        world.reopen();
        world.core.begin_recheck();
    };
    restart(&mut world);
    let first = scrub_pass(&mut world)[0].extent;
    assert_eq!(first.map(|block| block.lba), Some(Lba(16)));
    restart(&mut world);
    assert!(!world.core.is_rechecking());
}

#[test]
fn a_doubtful_block_that_newer_data_hides_does_not_become_corrupt() {
    let mut world = world();
    world.ok(1, write(0, 2, true));
    world.ok(1, write(0, 2, true));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    world.inspect(1, 0, 0, 2);
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, write(1, 10, true));
    // The merge cannot copy the first block, so the snapshot's cell remains.
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    world.ok(1, Command::Settle { all_in_sync: true });
    assert_eq!(world.core.counts().blocks_doubtful, 2);
    assert!(world.to_heal.iter().map(|block| block.lba).eq([Lba(0)]));
}

#[test]
fn a_mismatch_that_only_a_pending_snapshot_shows_is_reported_when_that_is_complete() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    world.ok(1, write(0, 1, true));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    world.inspect(1, 0, 0, 1);
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, write(0, 1, true));
    world.ok(1, Command::Settle { all_in_sync: true });
    assert!(scrub_pass(&mut world).iter().all(|cell| cell.bad == 0));
    let counts = world.core.counts();
    assert_eq!((counts.blocks_doubtful, counts.blocks_corrupt), (1, 0));
    assert_eq!(world.to_heal, []);
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    assert!(scrub_pass(&mut world).iter().any(|cell| cell.bad == 1));
    assert_eq!(world.core.counts().blocks_corrupt, 1);
}

#[test]
fn a_scrub_reads_every_cell_once_and_locates_corrupt_blocks() {
    let mut world = world();
    world.ok(1, write(0, 20, true));
    world.ok(2, write(2048, 3, true));
    snapshot(&mut world, 2);
    world.ok(1, write(2, 1, true));
    let clean = scrub_pass(&mut world);
    let blocks: Vec<u64> = clean.iter().map(|s| s.blocks).collect();
    // Extent 0 in both generations, extent 1, and the extent of the other slice.
    assert_eq!(blocks, [16, 1, 4, 3]);
    assert!(
        clean
            .iter()
            .all(|s| s.corrupt + s.unknown + s.unreadable == 0)
    );
    corrupt_block(&mut world, 2);
    corrupt_block(&mut world, 17);
    corrupt_block(&mut world, 18);
    let found = scrub_pass(&mut world);
    let bad: Vec<_> = found
        .iter()
        .flat_map(Scrubbed::bad_blocks)
        .map(|r| (r.nsid.0, r.generation.0, r.lba.0))
        .collect();
    assert_eq!(bad, [(1, 2, 2), (1, 1, 17), (1, 1, 18)]);
    assert_eq!(found.iter().map(|s| s.corrupt).sum::<u64>(), 3);
    // An unreadable cell is reported, and the scrub continues.
    let id = world.submit(1, Command::Local(Local::Scrub));
    assert!(world.fail(|p| matches!(p, Pending::Read { .. })));
    world.settle();
    let Some(Ok(Response::Local(LocalResponse::Scrubbed(Some(found))))) =
        world.responses.remove(&id)
    else {
        panic!("a scrub")
    };
    assert_eq!((found.unreadable, found.corrupt), (16, 0));
    assert_eq!(found.bad_blocks().count(), 16);
    assert_eq!(scrub_pass(&mut world).len(), 3);
}

#[test]
fn a_scrub_sets_unknown_checksums_except_in_marked_regions() {
    let mut world = old_world();
    world.ok(1, write(0, 16, false));
    world.ok(1, write(1024, 16, true));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
    let unknown_of = |world: &mut World| scrub_pass(world).iter().map(|s| s.unknown).sum::<u64>();
    assert_eq!(unknown_of(&mut world), 32);
    assert_eq!(unknown_of(&mut world), 32, "both regions are marked");
    unmark(&mut world).unwrap();
    assert_eq!(unknown_of(&mut world), 32, "this pass sets the checksums");
    assert_eq!(unknown_of(&mut world), 0);
    // Checksums that the scrub has set are guaranteed durable only after a clean stop, but a crash never makes them
    // wrong.
    world.lose_power(|| true);
    world.reopen();
    scrub_pass(&mut world);
    assert_eq!(world.core.counts().blocks_corrupt, 0);
}

#[test]
fn a_scrub_resumes_at_its_position_after_a_clean_stop() {
    let mut world = world();
    (0..4).for_each(|e| {
        world.ok(1, write(e * 16, 16, true));
    });
    world.ok(1, Command::Local(Local::Scrub));
    world.ok(1, Command::Local(Local::Scrub));
    world.step(Event::Stop);
    world.settle();
    world.device.lose_power(Vec::new(), || false);
    world.reopen();
    assert_eq!(scrub_pass(&mut world).len(), 2);
    assert_eq!(scrub_pass(&mut world).len(), 4);
}

/// A transient error has no effect. A persistent error leaves the blocks unverified, and is counted.
#[test]
fn a_failed_read_of_a_checksum_block_is_retried() {
    use crate::limits::CHECKSUM_READ_TRIES_MAX;
    for failures in [1, CHECKSUM_READ_TRIES_MAX - 1, CHECKSUM_READ_TRIES_MAX] {
        let mut world = old_world();
        world.ok(1, write(0, 16, true));
        unmark(&mut world).unwrap();
        world.lose_power(|| false);
        world.outstanding.clear();
        world.reopen();
        world.open_session(1);
        corrupt_block(&mut world, 7);
        let id = world.submit(1, compare(0, 16));
        for _ in 0..failures {
            assert!(world.fail(|p| matches!(p, Pending::MetaRead { .. })));
        }
        world.settle();
        let response = world.responses.remove(&id).expect("answered");
        let retries_exhausted = failures == CHECKSUM_READ_TRIES_MAX;
        let corrupt = matches!(response, Err(StoreFault::Corrupt { .. }));
        assert_eq!(corrupt, !retries_exhausted, "{response:?}");
        let damaged = world.core.counts().checksum_blocks_damaged;
        assert_eq!(damaged, u64::from(retries_exhausted));
    }
}

#[test]
fn a_checksum_block_is_read_again_after_an_outage_of_the_disk() {
    let mut world = old_world();
    world.ok(1, write(0, 16, true));
    unmark(&mut world).unwrap();
    world.lose_power(|| false);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
    world.submit(1, read(0, 16));
    for _ in 0..crate::limits::CHECKSUM_READ_TRIES_MAX {
        assert!(world.fail(|p| matches!(p, Pending::MetaRead { .. })));
    }
    world.settle();
    assert_eq!(unknown(&world), 16);

    corrupt_block(&mut world, 7);
    assert_corrupt(&mut world, read(0, 16), 7);
}
