//! Tests of the recent and changed blocks (rules P1 and P2), and of what a healer learns from them.

use super::checksums::{corrupt_block, snapshot};
use super::world::{CLIENT, Pending, World, clear_marks, range, read, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::status::{HealOutcome, HealSource};
use crate::core::written_blocks::WrittenBlocks;
use crate::hash::block_checksum;
use proptest::prelude::*;
use shardmap::dirty::BlockSet;
use shardmap::units::{Epoch, Generation, Lba, Nsid, RegionIndex};
use slice::recovery::WrittenSet::{Changed, Recent};
use slice::recovery::{BlockReport, BlockState};
use slice::wire::DATA_BYTES_MAX;

const REGION: u64 = 1024;
const DEGRADED: Command = Command::Settle { all_in_sync: false };
const IN_SYNC: Command = Command::Settle { all_in_sync: true };

fn world() -> World {
    World::with(32 << 20, 4 * REGION, Some(64))
}

/// Returns the numbers of recent and changed blocks. Each write of a test has a different power of two.
fn sizes(world: &mut World) -> [u64; 2] {
    [Recent, Changed].map(|set| {
        let from = RegionIndex(0);
        let id = world.submit(1, Command::ReadWritten { from, set });
        let Ok(Response::Presence(found)) = world.take_response(id) else {
            panic!("no blocks")
        };
        found.blocks.len()
    })
}

/// Leaves one missed block in region 0, two previous ones in region 1, and four current ones in region 2.
fn with_three_sets(mut world: World) -> World {
    for command in [
        write(0, 1, false),
        DEGRADED,
        write(REGION, 2, false),
        DEGRADED,
        write(2 * REGION, 4, false),
    ] {
        world.ok(1, command);
    }
    assert_eq!(sizes(&mut world), [6, 7]);
    world
}

fn power_cycle(world: &mut World) {
    world.lose_power(|| false);
    world.reopen();
    world.open_session(1);
}

fn restart(world: &mut World) {
    world.step(Event::Stop);
    world.settle();
    assert!(world.stopped);
    power_cycle(world);
}

#[test]
fn the_second_settle_after_a_write_makes_it_durable_and_forgets_it() {
    let mut world = with_three_sets(world());
    world.ok(1, IN_SYNC);
    assert_eq!(sizes(&mut world), [4, 4]);
    world.run_timers();
    world.ok(1, write(0, 1, false));
    world.ok(1, IN_SYNC);
    let id = world.submit(1, IN_SYNC);
    assert_eq!(sizes(&mut world), [1, 1], "the write is not durable yet");
    assert_eq!(world.run(1, IN_SYNC), Err(StoreFault::Busy { max: 1 }));
    assert_eq!(world.take_response(id), Ok(Response::Done));
    assert_eq!(sizes(&mut world), [0, 0]);
    power_cycle(&mut world);
    world.ok(1, read(0, 1));
}

#[test]
fn a_settle_needs_no_io_after_the_stores_timer() {
    let mut world = world();
    for second in 0..4 {
        world.ok(1, write(second, 1, false));
        let id = world.submit(1, IN_SYNC);
        assert_eq!(
            (world.take_response(id), world.pending.len()),
            (Ok(Response::Done), 0)
        );
        world.now = world.now.plus_ms(1000);
        world.step(Event::Timer);
        world.settle();
    }
}

#[test]
fn a_write_counts_from_its_end_even_if_it_fails() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    let id = world.submit(1, write(2, 2, false));
    world.submit(1, IN_SYNC);
    assert!(world.fail(|io| matches!(io, Pending::Write { data: true, .. })));
    world.ok(1, IN_SYNC);
    assert!(world.take_response(id).is_err());
    assert_eq!(sizes(&mut world), [2, 2]);
    world.ok(1, Command::MarkLost(Lba(9), Generation(0)));
    assert_eq!(sizes(&mut world), [3, 3]);
    world.ok(1, zero(0, 3000, false));
    assert_eq!(
        sizes(&mut world),
        [REGION; 2],
        "the other regions have no data"
    );
}

#[test]
fn settles_of_different_sessions_do_not_add_up() {
    let mut world = with_three_sets(world());
    world.ok(1, DEGRADED);
    let id = world.submit(1, IN_SYNC);
    world.ok(1, Command::OpenSlice { epoch: Epoch(9) });
    let not_open = Err(StoreFault::NotOpen { nsid: Nsid(1) });
    assert_eq!(world.take_response(id), not_open);
    for expected in [[4, 7], [0, 7]] {
        world.ok(1, DEGRADED);
        assert_eq!(sizes(&mut world), expected);
    }
    for command in [
        IN_SYNC,
        Command::ReadWritten {
            from: RegionIndex(0),
            set: Recent,
        },
        Command::Inspect(range(0, 1), Generation(0)),
        Command::Confirm(Generation(0), Vec::new()),
    ] {
        let id = world.submit_as(CLIENT + 1, 1, command);
        assert_eq!(world.take_response(id), not_open);
    }
}

#[test]
fn the_sets_follow_the_write_intent_bits() {
    let mut world = with_three_sets(world());
    let tick = world.tick(1);
    world.ok(
        1,
        Command::AddMarks([0, 3].map(RegionIndex).into_iter().collect()),
    );
    assert_eq!(sizes(&mut world), [2 * REGION + 6; 2]);
    world.ok(1, clear_marks(tick, 0, 0));
    assert_eq!(sizes(&mut world), [2 * REGION; 2]);
    let tick = world.tick(1);
    world.ok(1, clear_marks(tick, 0, 0));
    assert_eq!(sizes(&mut world), [0, 0]);
}

#[test]
fn only_a_clean_stop_with_the_checksum_journal_preserves_the_sets() {
    let mut world = with_three_sets(world());
    for expected in [[6, 7], [0, 7]] {
        restart(&mut world);
        assert_eq!(sizes(&mut world), expected);
        world.ok(1, DEGRADED);
        world.ok(1, DEGRADED);
    }
    power_cycle(&mut world);
    assert_eq!(
        sizes(&mut world),
        [3 * REGION; 2],
        "the saved sets are outdated"
    );
    assert!(world.core.is_unchecked(1));
    world.ok(1, DEGRADED);
    assert!(!world.core.is_unchecked(1));
    world.ok(1, DEGRADED);
    restart(&mut world);
    assert_eq!(sizes(&mut world), [0, 3 * REGION]);
    let mut world = with_three_sets(World::without_journal(32 << 20, 4 * REGION, Some(64)));
    restart(&mut world);
    assert_eq!(sizes(&mut world), [3 * REGION; 2]);
}

#[test]
fn a_crash_at_any_point_of_a_stop_loses_no_block() {
    for completions in 0..1000 {
        let mut world = with_three_sets(world());
        world.step(Event::Stop);
        if !(0..completions).all(|_| world.complete(0)) {
            return assert!(world.stopped);
        }
        power_cycle(&mut world);
        let is_clean = world.opened.as_ref().unwrap().clean;
        assert_eq!(
            sizes(&mut world),
            if is_clean { [6, 7] } else { [3 * REGION; 2] }
        );
    }
    panic!("the stop does not end");
}

#[test]
fn sets_that_exceed_the_memory_or_the_journal_are_rounded_to_regions() {
    let mut world = with_three_sets(world());
    world.core.limit_written_blocks(4096);
    assert_eq!(sizes(&mut world), [6, 7]);
    world.core.limit_written_blocks(0);
    assert_eq!(sizes(&mut world), [2 * REGION, 3 * REGION]);
    let blocks = 2048 * REGION;
    let mut world = World::with(32 << 20, blocks, Some(64));
    world.ok(1, write(0, 1, false));
    let written = &mut world.core.slices.get_mut(&1).unwrap().written;
    (0..blocks)
        .step_by(16)
        .for_each(|lba| written.record(range(lba, 1)));
    let (found, responses) = read_all(written, blocks);
    assert_eq!((found.len_blocks(), responses), (blocks / 16, 5));
    restart(&mut world);
    assert_eq!(sizes(&mut world), [blocks; 2]);
}

/// Reads the changed blocks as a client does, and counts the responses.
fn read_all(written: &mut WrittenBlocks, size_blocks: u64) -> (BlockSet, usize) {
    let (mut all, mut responses, mut next) = (BlockSet::new(), 0, Some(RegionIndex(0)));
    while let Some(from) = next {
        let found = written.read(Changed, from, size_blocks);
        assert!(Response::Presence(found.clone()).encode().1.len() <= DATA_BYTES_MAX as usize);
        assert!(found.next.is_none_or(|next| next > from));
        (next, responses) = (found.next, responses + 1);
        all.merge(&found.into());
    }
    (all, responses)
}

#[test]
fn a_chunk_of_short_runs_fits_into_a_response_and_a_journal_entry() {
    let mut written = WrittenBlocks::default();
    (0..1 << 16)
        .step_by(4)
        .for_each(|lba| written.record(range(lba, 3)));
    assert_eq!(read_all(&mut written, 1 << 16).0.len_blocks(), 3 << 14);
    assert!(written.save()[0].entry_bytes() < 8300);
}

proptest! {
    #[test]
    fn the_sets_of_a_16_pib_volume_are_read_and_saved_exactly(
        steps in prop::collection::vec((0u8..8, 0usize..3, 0u32..130, 0u64..992, 1u32..=32), 1..60),
    ) {
        let size_blocks = REGION << 32;
        let (mut written, mut expected) = (WrittenBlocks::default(), BlockSet::new());
        for (action, area, region, offset, blocks) in steps {
            let region = [0, (1 << 22) - 65, u32::MAX - 129][area] + region;
            let start = u64::from(region) * REGION;
            match action {
                0 => {
                    written.begin_settle(Some(offset / 500));
                    written.finish_settle(false);
                }
                1 => {
                    written.record_regions(&[region].into());
                    expected.insert(range(start, 1024));
                }
                2 => {
                    written.remove_regions(&[region].into());
                    expected.remove(range(start, 1024));
                }
                _ => {
                    written.record(range(start + offset, blocks));
                    expected.insert(range(start + offset, blocks));
                }
            }
        }
        let (found, responses) = read_all(&mut written, size_blocks);
        prop_assert!(found == expected && responses <= 3);
        let mut loaded = WrittenBlocks::default();
        written.save().into_iter().for_each(|chunk| loaded.load(chunk));
        prop_assert_eq!(read_all(&mut loaded, size_blocks).0, expected);
    }
}

#[test]
fn a_healer_learns_of_unsettled_and_concurrent_writes() {
    let mut world = with_three_sets(world());
    let (blocks, first) = (range(0, 4), Generation(1));
    world.core.watch_writes(Nsid(1), blocks, first);
    world.ok(1, write(1, 1, false));
    world.submit(1, write(2, 1, false));
    assert_eq!(world.core.untouched_blocks(), [Lba(0), Lba(3)]);
    let content = BlockReport {
        state: BlockState::Proven,
        checksum: 1,
        digest: 1,
    };
    let report = world
        .core
        .replica_report(Nsid(1), blocks, first, vec![content; 4])
        .unwrap();
    let flags = Vec::from_iter(report.blocks.iter().map(|b| (b.is_recent, b.is_changed)));
    assert_eq!(
        flags,
        [(false, true), (true, true), (true, true), (false, false)]
    );
    snapshot(&mut world, 2);
    world.ok(1, write(0, 1, false));
    assert_eq!(
        world.core.untouched_blocks(),
        [Lba(0), Lba(3)],
        "the snapshot is unchanged"
    );
    let newest = [0, 1, 3].map(|lba| world.core.newest_to_inherit(Nsid(1), Lba(lba), first));
    assert_eq!(newest, [None, Some(Generation(2)), None]);
    let writers = [0, 1, 3].map(|lba| {
        world
            .core
            .generation_that_wrote(Nsid(1), Lba(lba), Generation(0))
    });
    assert_eq!(writers, [Some(Generation(2)), Some(first), None]);
    world.ok(1, Command::Local(Local::DropGeneration(first)));
    assert_eq!(world.core.untouched_blocks(), []);
}

#[test]
fn a_healer_learns_the_checksum_of_an_inherited_block() {
    let mut world = with_three_sets(world());
    world.ok(1, write(1, 1, false));
    let inherited = BlockReport {
        state: BlockState::Unwritten,
        checksum: block_checksum(&world.model.content(1, 1, 1)),
        digest: 0,
    };
    snapshot(&mut world, 2);
    let inspect = Command::Local(Local::Inspect(range(1, 1), Generation(2)));
    assert_eq!(world.ok(1, inspect), Response::Inspected(vec![inherited]));
}

/// Offers the content of block `from` for block 0.
fn offer(world: &mut World, from: u64, source: HealSource) -> u32 {
    let content = world.model.content(1, 1, from);
    let (lba, generation, sum) = (Lba(0), Generation(0), block_checksum(&content));
    world.offered = Some(content);
    world.submit(
        1,
        Command::Local(Local::Heal {
            lba,
            generation,
            sum,
            source,
        }),
    )
}

#[track_caller]
fn assert_heal(world: &mut World, from: u64, source: HealSource, expected: HealOutcome) {
    let id = offer(world, from, source);
    world.settle();
    assert_eq!(
        world.take_response(id),
        Ok(Response::Local(LocalResponse::Healed(expected)))
    );
}

#[test]
fn only_a_current_copy_restores_a_lost_block() {
    let mut world = world();
    world.ok(1, write(0, 2, true));
    world.ok(1, Command::MarkLost(Lba(0), Generation(0)));
    for source in [HealSource::MaybeStale, HealSource::InSync] {
        assert_heal(&mut world, 0, source, HealOutcome::ChecksumUnknown);
    }
    assert_heal(&mut world, 0, HealSource::Current, HealOutcome::Written);
    assert_heal(&mut world, 1, HealSource::Current, HealOutcome::Mismatch);
    restart(&mut world);
    world.ok(1, read(0, 2));
    assert_eq!(world.core.guesses().count(), 0);
}

#[test]
fn the_guess_is_durable_before_a_stale_copy_is_written() {
    let mut world = world();
    world.ok(1, write(0, 2, true));
    corrupt_block(&mut world, 0);
    assert_heal(&mut world, 1, HealSource::MaybeStale, HealOutcome::Mismatch);
    assert_eq!(world.core.guesses().count(), 0);
    offer(&mut world, 0, HealSource::MaybeStale);
    while !world
        .pending
        .values()
        .any(|io| matches!(io, Pending::Write { data: true, .. }))
    {
        assert!(world.complete(0));
    }
    power_cycle(&mut world);
    assert_eq!(world.core.guesses().count(), 1);
}
