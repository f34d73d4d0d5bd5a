//! Tests of failed device writes. No read may return what such a write left behind, whatever happens afterwards.

use super::checksums::world;
use super::device::{BLOCK, Content};
use super::world::{Pending, World, read, write, zero};
use crate::core::errors::StoreFault;
use crate::core::format::filler::Filler;
use crate::core::format::superblock::FAILED_EXTENTS_MAX;
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::status::HealOutcome;
use crate::hash::block_checksum;
use shardmap::units::{Generation, Lba, Nsid};
use slice::recovery::BlockState;

const SIZE: u64 = 4096;

fn is_data(pending: &Pending) -> bool {
    matches!(pending, Pending::Write { data: true, .. })
}

/// Makes a write fail and leaves garbage in its blocks.
pub(super) fn tear(world: &mut World, start: u64, blocks: u32) {
    let id = world.submit(1, write(start, blocks, false));
    assert!(world.fail(is_data));
    for lba in start..start + u64::from(blocks) {
        let block = world.device_block(lba, 0).expect("present");
        world.device.write(block, b"torn".to_vec(), true);
    }
    world.settle();
    let response = world.take_response(id);
    assert!(matches!(
        response,
        Err(StoreFault::Medium { what: "write", .. })
    ));
}

#[track_caller]
fn assert_unreadable(world: &mut World, lba: u64) {
    let response = world.run(1, read(lba, 1));
    let nsid = Nsid(1);
    assert_eq!(
        response,
        Err(StoreFault::Lost {
            nsid,
            lba: Lba(lba)
        })
    );
}

fn crash(world: &mut World, survives: bool) {
    world.lose_power(|| survives);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
    world.decide_doubtful_blocks(1);
}

/// Returns whether the current superblock lists any failed blocks.
fn is_listed(world: &World) -> bool {
    use crate::core::format::geometry::SUPERBLOCK_OFFSETS;
    use crate::core::format::superblock::Superblock;
    let [a, b] = SUPERBLOCK_OFFSETS.map(|at| world.device.read(at / BLOCK));
    !Superblock::choose(&a, &b).unwrap().0.failed.is_empty()
}

#[test]
fn a_failed_write_is_reported_after_its_checksums_and_the_list_are_durable() {
    let mut world = world();
    world.ok(1, write(0, 16, false));
    let id = world.submit(1, write(4, 2, false));
    assert!(world.fail(is_data));
    // Five operations in sequence: the checksum block, a flush, and the three superblock copies.
    for step in 0..5 {
        assert!(!world.responses.contains_key(&id), "step {step}");
        assert_eq!(world.order.len(), 1, "step {step}");
        assert_eq!(is_listed(&world), step >= 3);
        world.complete(0);
    }
    assert!(is_listed(&world));
    assert!(matches!(
        world.take_response(id),
        Err(StoreFault::Medium { .. })
    ));
    assert!(world.order.is_empty());
}

#[test]
fn a_failed_block_is_unreadable_until_it_is_written_or_zeroed() {
    for checksums in [Some(64), None] {
        let mut world = World::with(32 << 20, SIZE, checksums);
        world.ok(1, write(0, 16, true));
        tear(&mut world, 4, 3);
        (4..7).for_each(|lba| assert_unreadable(&mut world, lba));
        world.ok(1, read(0, 4));
        world.ok(1, read(7, 9));
        world.ok(1, write(4, 1, false));
        world.ok(1, zero(5, 1, false));
        world.ok(1, read(0, 6));
        assert_unreadable(&mut world, 6);
        assert!(is_listed(&world), "one block is not repaired yet");
        world.ok(1, write(6, 1, true));
        assert!(!is_listed(&world), "durable with the write");
        world.ok(1, read(0, 16));
    }
}

/// A power cut undoes the zeroing, which maps the block again.
#[test]
fn a_failed_write_to_a_zeroed_block_is_never_read() {
    for flushed in [false, true] {
        let mut world = world();
        world.ok(1, write(0, 16, true));
        world.ok(1, zero(5, 1, false));
        let id = world.submit(1, write(5, 1, false));
        assert!(world.fail(is_data));
        let block = world.device_block(4, 0).expect("present") + 1;
        world.device.write(block, b"torn".to_vec(), true);
        world.settle();
        assert!(world.take_response(id).is_err() && is_listed(&world));
        world.ok(1, read(0, 16));
        if flushed {
            world.ok(1, Command::Flush);
            assert!(!is_listed(&world), "the zero is durable");
        }
        crash(&mut world, false);
        if flushed {
            world.ok(1, read(0, 16));
        } else {
            assert_unreadable(&mut world, 5);
        }
    }
}

/// A write that spans two extents has repaired a block but has not finished. Its data is in the device's cache.
#[test]
fn a_flush_unlists_no_block_before_its_new_content_is_durable() {
    let mut world = World::with(32 << 20, SIZE, None);
    // The second extent is allocated first, so a write across both needs two device operations.
    world.ok(1, write(16, 16, true));
    world.ok(1, write(0, 16, true));
    world.submit(1, write(16, 1, false));
    let mut flips = [true, false].into_iter().cycle();
    assert!(world.tear(0, || flips.next().expect("goes round")));
    world.ok(1, Command::Flush);
    world.submit(1, write(15, 2, false));
    world.complete(1);
    world.submit(1, Command::Flush);
    world.complete(1);
    world.cut(|| false); // checks all blocks
}

/// The next user of the physical block must not see it as lost.
#[test]
fn a_crash_that_unmaps_a_failed_block_also_unlists_it() {
    let mut world = world();
    world.ok(1, write(0, 16, false));
    tear(&mut world, 4, 1);
    assert!(is_listed(&world));
    world.cut(|| false);
    assert!(!is_listed(&world));
    world.ok(1, read(0, 16));
}

/// The failed write changed nothing, so the blocks still match their previous checksums.
#[test]
fn an_intact_failed_block_is_readable_even_after_a_crash() {
    read_intact_failed_blocks(world());
    read_intact_failed_blocks(super::checksums::old_world());
}

fn read_intact_failed_blocks(mut world: World) {
    world.ok(1, write(0, 16, true));
    let id = world.submit(1, write(4, 4, false));
    assert!(world.fail(is_data));
    world.settle();
    assert!(world.take_response(id).is_err());
    world.ok(1, read(0, 16));
    crash(&mut world, false);
    let before = world.core.counts().blocks_verified;
    world.ok(1, read(4, 4));
    let verified = world.core.counts().blocks_verified - before;
    assert_eq!(verified, 4);
    let block = world.device_block(5, 0).expect("present");
    world.device.write(block, b"torn".to_vec(), true);
    assert_unreadable(&mut world, 5);
}

#[test]
fn failed_blocks_stay_listed_after_a_power_cut_and_a_clean_stop() {
    for (checksums, clean) in [(Some(64), false), (None, false), (Some(64), true)] {
        let mut world = World::with(32 << 20, SIZE, checksums);
        world.ok(1, write(0, 16, true));
        tear(&mut world, 4, 1);
        if clean {
            world.step(Event::Stop);
            world.settle();
            assert!(world.stopped);
        }
        for _ in 0..2 {
            crash(&mut world, false);
            assert_unreadable(&mut world, 4);
            world.ok(1, read(0, 4));
        }
        world.ok(1, write(4, 1, false));
        world.ok(1, Command::Flush);
        crash(&mut world, false);
        world.ok(1, read(0, 16));
    }
}

/// The repairing write is lost with the cache, which exposes the failed content again. A superblock written in the
/// meantime must still list the block.
#[test]
fn a_block_stays_listed_if_a_power_cut_loses_its_repair() {
    // No checksums, because with them the second failure would flush the repair of the first.
    let mut world = World::plain(32 << 20, SIZE);
    world.ok(1, write(0, 32, true));
    tear(&mut world, 4, 1);
    world.ok(1, write(4, 1, false));
    tear(&mut world, 20, 1);
    world.ok(1, read(4, 1));
    crash(&mut world, false);
    assert_unreadable(&mut world, 4);
    assert_unreadable(&mut world, 20);
    // Zeroing is durable only once its journal record is.
    world.ok(1, zero(4, 1, false));
    tear(&mut world, 8, 1);
    crash(&mut world, false);
    assert_unreadable(&mut world, 4);
    world.ok(1, zero(4, 1, true));
    crash(&mut world, false);
    world.ok(1, read(4, 1));
}

#[test]
fn a_flush_completes_only_after_repaired_blocks_are_unlisted() {
    for durable_device in [false, true] {
        let mut world = world();
        world.volatile_cache = !durable_device;
        world.reopen();
        world.open_session(1);
        world.ok(1, write(0, 16, true));
        tear(&mut world, 4, 1);
        world.ok(1, write(4, 1, false));
        let id = world.submit(1, Command::Flush);
        let mut listed = vec![true];
        while !world.responses.contains_key(&id) {
            assert!(world.complete(0));
            listed.push(is_listed(&world));
        }
        // The flush completes with the third superblock copy.
        assert!(listed.ends_with(&[true, false, false, false]), "{listed:?}");
        crash(&mut world, durable_device);
        world.ok(1, read(0, 16));
    }
}

/// Data from another replica repairs the block. A heal whose write fails lists it.
#[test]
fn a_successful_heal_unlists_a_block_and_a_failed_heal_lists_it() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let head = world.model.head(1);
    let content: Content = world.model.content(1, head, 4);
    let heal = |world: &mut World, source| {
        world.offered = Some(content.clone());
        let (lba, generation) = (Lba(4), Generation(0));
        let sum = block_checksum(&content);
        world.submit(
            1,
            Command::Local(Local::Heal {
                source,
                lba,
                generation,
                sum,
            }),
        )
    };
    let block = world.device_block(4, 0).expect("present");
    world.device.write(block, b"corrupt".to_vec(), true);
    let id = heal(&mut world, crate::HealSource::InSync);
    assert!(world.fail(is_data));
    world.settle();
    assert!(world.take_response(id).is_err() && is_listed(&world));
    crash(&mut world, false);
    assert_unreadable(&mut world, 4);
    // The block was unchecked, so it has lost its checksum (rule I3).
    let id = heal(&mut world, crate::HealSource::Current);
    world.settle();
    assert_eq!(
        world.take_response(id),
        Ok(Response::Local(LocalResponse::Healed(HealOutcome::Written)))
    );
    world.ok(1, read(4, 1));
    world.ok(1, Command::Flush);
    assert!(!is_listed(&world));
}

/// During a resilver, the target is told which blocks no source can read.
#[test]
fn a_block_recorded_as_lost_stays_lost_across_power_cuts_until_it_is_written() {
    for checksums in [Some(64), None] {
        let mut world = World::with(32 << 20, SIZE, checksums);
        world.ok(1, write(0, 16, true));
        let lose = |lba| Command::MarkLost(Lba(lba), Generation(0));
        // One block that is present, and two in extents that are not allocated yet.
        for lba in [4, 17, 40] {
            world.ok(1, lose(lba));
            assert_unreadable(&mut world, lba);
        }
        world.ok(1, read(0, 4));
        world.ok(1, read(18, 8));
        for _ in 0..2 {
            crash(&mut world, false);
            [4, 17, 40]
                .iter()
                .for_each(|lba| assert_unreadable(&mut world, *lba));
        }
        world.ok(1, write(4, 1, true));
        world.ok(1, zero(17, 1, true));
        world.ok(1, write(40, 1, true));
        crash(&mut world, false);
        world.ok(1, read(0, 16));
        world.ok(1, read(16, 2));
        world.ok(1, read(40, 1));
        assert!(!is_listed(&world));
    }
}

/// Blocks lost on other stores must leave space in the list for this store's own failures. Without the checksum journal,
/// a store has no other record of them.
#[test]
fn lost_blocks_take_at_most_half_of_the_failed_block_list() {
    let mut world = World::without_journal(64 << 20, 16 * 512, Some(64));
    let max = FAILED_EXTENTS_MAX / 2;
    for extent in 0..=u64::try_from(max).unwrap() {
        let (lba, generation) = (Lba(extent * 16), Generation(0));
        let response = world.run(1, Command::MarkLost(lba, generation));
        if extent < max as u64 {
            assert_eq!(response, Ok(Response::Done));
        } else {
            assert_eq!(response, Err(StoreFault::TooManyLost { max }));
        }
    }
    world.ok(1, write(0, 16, true));
}

#[test]
fn a_lost_block_in_a_listed_extent_is_accepted_at_that_limit() {
    let mut world = World::without_journal(64 << 20, 16 * 512, Some(64));
    let max = FAILED_EXTENTS_MAX / 2;
    let lose = |block: usize| Command::MarkLost(Lba(block as u64), Generation(0));
    world.ok(1, write(0, 1, true));
    for extent in 1..=max {
        world.ok(1, lose(extent * 16));
    }
    world.ok(1, lose(16));
    world.ok(1, lose(17));
    assert_eq!(world.run(1, lose(0)), Err(StoreFault::TooManyLost { max }));
}

#[test]
fn lost_blocks_that_are_still_being_written_count_towards_that_limit() {
    let mut world = World::without_journal(64 << 20, 16 * 512, Some(64));
    let max = FAILED_EXTENTS_MAX / 2;
    let lose = |extent: usize| Command::MarkLost(Lba(extent as u64 * 16), Generation(0));
    for extent in 1..max {
        world.ok(1, lose(extent));
    }
    world.submit(1, lose(0));
    assert_eq!(
        world.run(1, lose(max)),
        Err(StoreFault::TooManyLost { max })
    );
}

fn lose(lba: u64) -> Command {
    Command::MarkLost(Lba(lba), Generation(0))
}

/// Returns a store that has used its share of the list for lost blocks, none of them in the first two extents.
fn with_full_list() -> World {
    let mut world = World::with(64 << 20, 16 * 512, Some(64));
    world.ok(1, write(0, 16, true));
    for extent in 0..FAILED_EXTENTS_MAX as u64 / 2 {
        world.ok(1, lose((extent + 2) * 16));
    }
    world
}

/// Cuts the power, and leaves the slice unchecked.
fn cut_power(world: &mut World, survives: bool) {
    world.lose_power(|| survives);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
}

#[test]
fn a_store_with_all_checksums_records_any_number_of_lost_blocks() {
    let mut world = with_full_list();
    let lost = || (200..500).map(|extent| extent * 16).chain([4]);
    lost().for_each(|lba| drop(world.ok(1, lose(lba))));
    assert_eq!(world.core.failed.list().len(), FAILED_EXTENTS_MAX / 2);
    for _ in 0..2 {
        lost().for_each(|lba| assert_unreadable(&mut world, lba));
        world.ok(1, read(0, 4));
        world.ok(1, read(5, 11));
        crash(&mut world, false);
    }
    let report = world.inspect(1, 0, 4, 1)[0];
    assert_eq!((report.state, report.checksum), (BlockState::Lost, 0));
    world.ok(1, write(4, 1, true));
    world.ok(1, zero(3200, 1, true));
    crash(&mut world, false);
    world.ok(1, read(0, 16));
    world.ok(1, read(3200, 1));
    assert_unreadable(&mut world, 3216);
}

/// Block 4 is overwritten in place, and block 20 gets a new extent.
#[test]
fn no_power_cut_makes_the_filler_readable_or_undoes_an_acknowledged_loss() {
    for (lba, survives) in [(4, false), (4, true), (20, false), (20, true)] {
        let is_acknowledged_after = |steps: &usize| {
            let mut world = with_full_list();
            let id = world.submit(1, lose(lba));
            (0..*steps).for_each(|_| _ = world.complete(0));
            let response = world.responses.remove(&id);
            assert!(response.as_ref().is_none_or(Result::is_ok), "{response:?}");
            cut_power(&mut world, survives);
            let report = world.inspect(1, 0, lba, 1)[0];
            if response.is_some() {
                assert_eq!((report.state, report.checksum), (BlockState::Lost, 0));
            } else if report.state != BlockState::Lost {
                world.ok(1, read(lba, 1)); // checks the content
            }
            response.is_some()
        };
        assert!((0..12).find(is_acknowledged_after).is_some());
    }
}

#[test]
fn the_filler_records_no_loss_until_the_end_of_the_initial_scrub_is_durable() {
    let mut world = World::without_journal(64 << 20, 16 * 512, Some(64));
    for extent in 0..FAILED_EXTENTS_MAX as u64 / 2 {
        world.ok(1, lose((extent + 2) * 16));
    }
    world.enable_checksum_journal();
    for _ in 0..10_000 {
        if world.core.all_checksummed() {
            break;
        } else if world.outstanding.is_empty() {
            world.submit(1, Command::Local(Local::Scrub));
        } else {
            world.complete(0);
        }
    }
    assert!(world.core.all_checksummed());
    let fault = world.run(1, lose(0));
    assert!(matches!(fault, Err(StoreFault::TooManyLost { .. })));
    world.ok(1, lose(0));
}

#[test]
fn a_read_that_overlaps_a_write_does_not_return_the_filler() {
    let mut world = with_full_list();
    world.ok(1, lose(4));
    let id = world.submit(1, read(4, 1));
    world.submit(1, write(4, 1, false));
    world.complete(0);
    world.settle();
    let response = world.take_response(id);
    assert!(matches!(response, Err(StoreFault::Lost { .. })));
    world.ok(1, read(4, 1));
}

fn extents(world: &World) -> u64 {
    let usage = world.core.usage();
    (usage.capacity_bytes - usage.free_bytes) / 65_536
}

/// A merge must not copy what a failed write left behind.
#[test]
fn a_merge_copies_no_failed_block() {
    merge_beside_a_failed_block(world());
}

#[test]
fn a_merge_copies_no_failed_block_in_a_store_without_checksums() {
    merge_beside_a_failed_block(World::with(64 << 20, SIZE, None));
}

/// A backward merge leaves a failed block of the older extent where it is. It cannot copy a failed block of the newer
/// extent, and the merge then copies forward.
#[test]
fn a_failed_block_stays_unreadable_after_a_merge_in_either_direction() {
    for (checksums, failed) in [(Some(64), 4), (None, 4), (Some(64), 1), (None, 1)] {
        let mut world = World::with(32 << 20, SIZE, checksums);
        world.ok(1, write(0, 16, true));
        if failed == 4 {
            tear(&mut world, 4, 1);
        }
        super::checksums::snapshot(&mut world, 2);
        world.ok(1, write(0, 2, true));
        if failed == 1 {
            tear(&mut world, 1, 1);
        }
        world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
        let backward = world.core.counts().cells_copied_backward;
        assert_eq!((extents(&world), backward), (1, u64::from(failed == 4)));
        assert_unreadable(&mut world, failed);
        crash(&mut world, false);
        assert_unreadable(&mut world, failed);
        world.ok(1, read(5, 11));
    }
}

fn merge_beside_a_failed_block(mut world: World) {
    world.ok(1, write(0, 16, true));
    tear(&mut world, 4, 1);
    crash(&mut world, false);
    world.ok(1, Command::BeginGeneration(Generation(2)));
    world.ok(1, Command::CompleteGeneration(Generation(1)));
    world.ok(1, write(7, 9, true));
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    world.settle();
    assert_unreadable(&mut world, 4);
    world.ok(1, read(0, 4));
    assert_eq!(
        extents(&world),
        2,
        "the extent that was not copied stays allocated"
    );
    world.ok(1, write(4, 1, true));
    world.ok(1, Command::Flush);
    world.ok(1, read(0, 16));
    assert_eq!(extents(&world), 1);
}

/// A failed first write maps no block, so it lists none. Freeing an extent unlists its blocks.
#[test]
fn unmapped_blocks_are_not_listed() {
    let mut world = world();
    let id = world.submit(1, write(0, 16, false));
    world.complete(0);
    assert!(world.fail(is_data));
    world.settle();
    assert!(world.take_response(id).is_err() && !is_listed(&world));
    world.ok(1, write(0, 16, true));
    tear(&mut world, 4, 1);
    world.ok(1, zero(0, 16, true));
    assert!(!is_listed(&world));
}

/// If the list overflows, the store goes out of service instead of forgetting a block.
#[test]
fn a_store_whose_failed_block_list_overflows_is_poisoned() {
    let mut world = World::with(64 << 20, 16 * 512, Some(64));
    let extents = u64::try_from(FAILED_EXTENTS_MAX).unwrap();
    for extent in 0..=extents {
        world.ok(1, write(extent * 16, 1, false));
    }
    for extent in 0..extents {
        tear(&mut world, extent * 16, 1);
    }
    assert!(world.poisoned.is_none());
    let id = world.submit(1, write(extents * 16, 1, false));
    assert!(world.fail(is_data));
    assert!(matches!(world.poisoned, Some(StoreFault::Poisoned { .. })));
    assert!(world.take_response(id).is_err());
}

/// A growth and the failed-block list both write the superblock, and must do so one at a time in either order. The list
/// must also handle blocks in the added segment.
#[test]
fn superblock_writes_of_a_growth_and_of_the_failed_block_list_are_serialized() {
    for (steps, growth_first) in (0..6).flat_map(|s| [(s, true), (s, false)]) {
        let mut world = world();
        world.ok(1, write(0, 16, true));
        let mut growth = growth_first.then(|| world.grow(20 << 20));
        (0..steps).for_each(|_| {
            world.complete(0);
        });
        let failing = world.submit(1, write(4, 2, false));
        assert!(world.fail(is_data));
        for lba in 4..6 {
            let block = world.device_block(lba, 0).expect("present");
            world.device.write(block, b"torn".to_vec(), true);
        }
        (0..steps).for_each(|_| {
            world.complete(0);
        });
        let growth = growth.take().unwrap_or_else(|| world.grow(20 << 20));
        world.settle();
        let responses = (world.take_response(growth), world.take_response(failing));
        let done = matches!(
            responses,
            (
                Ok(Response::Local(LocalResponse::Grown(_))),
                Err(StoreFault::Medium { .. })
            )
        );
        assert!(
            done && is_listed(&world),
            "{responses:?} after {steps} steps"
        );
        world.ok(1, write(1600, 16, true));
        assert!(world.core.extents_used_of_growths() > 0);
        tear(&mut world, 1601, 1);
        crash(&mut world, steps % 2 == 0);
        for lba in [4, 5, 1601] {
            assert_unreadable(&mut world, lba);
        }
        world.ok(1, read(1602, 14));
    }
}

/// Changes the data of the only write in flight.
fn replace_second_block(world: &mut World, content: Content) {
    let Some(Pending::Write { blocks, .. }) = world.pending.values_mut().next() else {
        panic!("the write is in flight")
    };
    blocks[1].1 = content;
}

#[test]
fn an_interrupted_write_of_the_filler_of_another_store_is_not_a_loss() {
    for is_salted in [false, true] {
        let mut world = World::salted(32 << 20, SIZE);
        world.ok(1, write(0, 8, true));
        cut_power(&mut world, false);
        world.submit(1, write(0, 2, false));
        replace_second_block(&mut world, Filler::new([0x77; 16], is_salted).block());
        world.complete(0);
        cut_power(&mut world, true);
        assert_eq!(world.inspect(1, 0, 1, 1)[0].state, BlockState::Doubtful);
    }
}

#[test]
fn lost_blocks_stay_lost_whether_or_not_the_store_could_salt_its_filler() {
    let size = 16 * 512;
    for mut world in [
        World::salted(64 << 20, size),
        World::with(64 << 20, size, Some(64)),
    ] {
        for extent in 0..=FAILED_EXTENTS_MAX as u64 / 2 {
            world.ok(1, lose(extent * 16));
        }
        world.step(Event::SaltFiller);
        world.settle();
        cut_power(&mut world, false);
        let unlisted = FAILED_EXTENTS_MAX as u64 / 2 * 16;
        assert_eq!(world.inspect(1, 0, unlisted, 1)[0].state, BlockState::Lost);
    }
}

#[test]
fn a_flushed_block_that_equals_the_filler_survives_a_power_cut() {
    for fua in [false, true] {
        let mut world = world();
        world.ok(1, write(0, 8, true));
        world.submit(1, write(0, 2, fua));
        let filler = world.core.filler();
        replace_second_block(&mut world, filler);
        world.settle();
        world.ok(1, Command::Flush);
        world.lose_power(|| false);
        world.reopen();
        world.open_session(1);
        assert_eq!(world.inspect(1, 0, 1, 1)[0].state, BlockState::Proven);
    }
}
