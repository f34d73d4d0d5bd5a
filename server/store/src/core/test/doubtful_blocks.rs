//! Tests of the states of blocks after a crash, of Inspect and Confirm, and of lost checksums (rules I1 to I6).

mod undecided;

use super::checksums::{corrupt_block, scrub_pass, snapshot, unmark, until_copying, world};
use super::device::BLOCK;
use super::world::{
    Pending, World, clone_of, create, range, read, read_of, spec, write, write_to, zero,
};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::status::{HealOutcome, HealSource, SliceSpec, Stamp};
use crate::hash::block_checksum;
use crate::{GuessChange, GuessUpdate};
use shardmap::dirty::BlockSet;
use shardmap::units::{Generation, Lba, MembershipSeq, Nsid};
use slice::Members;
use slice::recovery::BlockState::{
    self, ChecksumLost, Corrupt, Doubtful, Proven, Unreadable, Unverified, Unwritten,
};
use slice::recovery::{Confirmation, PeerBlocks, UnflushedBlocks};

const HEAD: Generation = Generation(0);
const SETTLE: Command = Command::Settle { all_in_sync: true };

/// Cuts the power and opens a session on the first slice, without deciding on any block.
pub(super) fn power_cycle(world: &mut World) {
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

pub(super) fn states(
    world: &mut World,
    generation: u32,
    start: u64,
    blocks: u32,
) -> Vec<BlockState> {
    world
        .inspect(1, generation, start, blocks)
        .iter()
        .map(|report| report.state)
        .collect()
}

/// Inspects a block of the head, and returns the command that confirms it.
fn confirmation(world: &mut World, lba: u64, is_guess: bool) -> Command {
    let checksum = world.inspect(1, 0, lba, 1)[0].checksum;
    Command::Confirm(
        HEAD,
        vec![Confirmation {
            lba: Lba(lba),
            checksum,
            is_guess,
        }],
    )
}

fn confirm(world: &mut World, lba: u64, is_guess: bool) {
    let command = confirmation(world, lba, is_guess);
    world.ok(1, command);
}

fn set_checksum(lba: u64, checksum: u32) -> Command {
    let blocks = vec![Confirmation {
        lba: Lba(lba),
        checksum,
        is_guess: false,
    }];
    Command::Local(Local::SetChecksums {
        generation: HEAD,
        blocks,
    })
}

#[track_caller]
fn assert_heal(world: &mut World, lba: u64, content: &[u8], expected: HealOutcome) {
    world.offered = Some(content.to_vec());
    let heal = Local::Heal {
        lba: Lba(lba),
        generation: HEAD,
        sum: block_checksum(content),
        source: HealSource::InSync,
    };
    assert_eq!(
        world.ok(1, Command::Local(heal)),
        Response::Local(LocalResponse::Healed(expected))
    );
}

fn stamp(isr: u64) -> Command {
    Command::Stamp(Stamp {
        isr: Members(isr),
        members: Members(0b111),
        ..Stamp::default()
    })
}

/// Returns a world that has crashed with 16 blocks, of which block 1 is doubtful, and that block's previous content.
fn crashed() -> (World, Vec<u8>) {
    let mut world = world();
    world.ok(1, stamp(0b101));
    world.ok(1, write(0, 16, true));
    let previous = world.model.content(1, 1, 1);
    world.ok(1, write(1, 1, true));
    power_cycle(&mut world);
    (world, previous)
}

#[test]
fn a_doubtful_block_is_neither_served_nor_counted_nor_healed() {
    let (mut world, previous) = crashed();
    let doubtful = Err(StoreFault::Doubtful {
        nsid: Nsid(1),
        lba: Lba(1),
    });
    assert_eq!(world.run(1, read(0, 4)), doubtful);
    assert_eq!(world.run(1, Command::Hash(range(0, 4), HEAD)), doubtful);
    assert_eq!(scrub_pass(&mut world)[0].bad, 0);
    assert_heal(&mut world, 1, &previous, HealOutcome::Unchecked);
    let current = block_checksum(&world.model.content(1, 1, 1));
    world.ok(1, set_checksum(1, current));
    world.ok(1, Command::ReadReplica(Lba(1), HEAD));
    assert_eq!(states(&mut world, 0, 0, 3), [Proven, Doubtful, Proven]);
    let counts = world.core.counts();
    assert_eq!((counts.blocks_doubtful, counts.blocks_corrupt), (1, 0));
    assert_eq!(world.to_heal, []);
}

#[test]
fn a_confirm_is_durable_and_changes_only_doubtful_blocks() {
    let (mut world, _) = crashed();
    let wrong = |lba| {
        Command::Confirm(
            HEAD,
            vec![Confirmation {
                lba: Lba(lba),
                checksum: 7,
                is_guess: true,
            }],
        )
    };
    assert!(matches!(
        world.run(1, wrong(0)),
        Err(StoreFault::Doubtful { .. })
    ));
    world.ok(1, read(0, 1));
    let command = confirmation(&mut world, 1, false);
    for command in [command.clone(), command, wrong(0), wrong(1), wrong(99)] {
        world.ok(1, command);
    }
    assert_eq!(world.core.counts().blocks_confirmed, 1);
    power_cycle(&mut world);
    world.ok(1, read(0, 16));
    assert_eq!(world.core.guesses().count(), 0);
}

#[test]
fn a_write_that_overtakes_a_guess_keeps_its_checksum() {
    let (mut world, _) = crashed();
    let command = confirmation(&mut world, 1, true);
    world.submit(1, command);
    let id = world.submit(1, write(1, 1, false));
    world.complete(world.order.len() - 1);
    assert_eq!(world.take_response(id), Ok(Response::Done));
    world.settle();
    world.ok(1, read(1, 1));
}

#[test]
fn a_proven_confirmed_or_written_block_is_checked() {
    let (mut world, _) = crashed();
    world.ok(1, read(0, 1));
    confirm(&mut world, 1, false);
    world.ok(1, write(2, 1, true));
    (0..4).for_each(|lba| corrupt_block(&mut world, lba));
    assert_eq!(
        states(&mut world, 0, 0, 4),
        [Corrupt, Corrupt, Corrupt, Doubtful]
    );
}

#[test]
fn a_doubtful_block_goes_to_the_healer_when_it_stops_being_unchecked() {
    for way in 0..4 {
        let (mut world, previous) = crashed();
        assert_eq!(states(&mut world, 1, 1, 1), [Doubtful]);
        match way {
            0 => drop(world.ok(1, SETTLE)),
            1 => drop(world.ok(1, Command::CompleteSlice(Stamp::default()))),
            2 => drop(unmark(&mut world).unwrap()),
            _ => snapshot(&mut world, 2),
        }
        assert_eq!(
            world.core.slice(Nsid(1)).unwrap().status().unchecked,
            way == 3
        );
        assert!(world.to_heal.iter().map(|block| block.lba).eq([Lba(1)]));
        assert_eq!(states(&mut world, 1, 1, 1), [Corrupt]);
        assert_heal(&mut world, 1, &previous, HealOutcome::Written);
    }
}

#[test]
fn an_unchecked_block_that_was_unreadable_loses_its_checksum() {
    let (mut world, previous) = crashed();
    let id = world.submit(1, Command::Inspect(range(1, 1), HEAD));
    assert!(world.fail(|pending| matches!(pending, Pending::Read { .. })));
    assert!(
        matches!(world.take_response(id), Ok(Response::Inspected(r)) if r[0].state == Unreadable)
    );
    world.ok(1, SETTLE);
    assert_heal(&mut world, 1, &previous, HealOutcome::ChecksumUnknown);
}

#[test]
fn an_inspection_reports_the_checksum_of_an_unreadable_block_unless_it_is_unchecked() {
    let by_healer: fn(u64) -> Command = |lba| Command::Local(Local::Inspect(range(lba, 1), HEAD));
    let by_client = |lba| Command::Inspect(range(lba, 1), HEAD);
    let reported = |world: &mut World, command| {
        let id = world.submit(1, command);
        assert!(world.fail(|pending| matches!(pending, Pending::Read { .. })));
        let Ok(Response::Inspected(reports)) = world.take_response(id) else {
            panic!("the store has not inspected the block");
        };
        assert_eq!(reports[0].state, Unreadable);
        reports[0].checksum
    };
    for inspect in [by_healer, by_client] {
        let (mut world, _) = crashed();
        let proven = world.inspect(1, 0, 0, 1)[0].checksum;
        assert_eq!(reported(&mut world, inspect(0)), proven);
        assert_eq!(reported(&mut world, inspect(1)), 0);
    }
}

#[test]
fn an_unchecked_block_that_a_failed_write_has_torn_loses_its_checksum() {
    for crashes_again in [false, true] {
        let (mut world, previous) = crashed();
        super::failed_blocks::tear(&mut world, 1, 1);
        if crashes_again {
            power_cycle(&mut world);
            assert_eq!(states(&mut world, 1, 0, 2), [Proven, BlockState::Lost]);
        }
        world.ok(1, SETTLE);
        assert_heal(&mut world, 1, &previous, HealOutcome::ChecksumUnknown);
    }
}

#[test]
fn a_second_crash_does_not_restore_the_checksum_of_an_unreadable_block() {
    for clears_bit in [false, true] {
        let (mut world, _) = crashed();
        world.submit(1, Command::Inspect(range(1, 1), HEAD));
        assert!(world.fail(|pending| matches!(pending, Pending::Read { .. })));
        if clears_bit {
            unmark(&mut world).unwrap();
        } else {
            snapshot(&mut world, 2);
        }
        power_cycle(&mut world);
        assert_eq!(states(&mut world, 1, 0, 2), [Proven, ChecksumLost]);
    }
}

#[test]
fn without_the_journal_a_confirm_writes_only_its_own_checksum_block() {
    let mut world = World::without_journal(32 << 20, 4096, Some(64));
    (0..200).for_each(|extent| drop(world.ok(1, write(extent * 16, 1, false))));
    let before = world.core.counts().checksum_blocks_written;
    confirm(&mut world, 0, false);
    assert_eq!(world.core.counts().checksum_blocks_written, before + 1);
}

#[test]
fn only_writable_generations_are_unchecked_and_each_reports_its_own_blocks() {
    let mut world = world();
    world.ok(1, write(0, 4, true));
    snapshot(&mut world, 2);
    world.ok(1, Command::BeginGeneration(Generation(3)));
    world.ok(1, write_to(2, 1, 1, true));
    world.ok(1, write(2, 1, true));
    world.ok(1, zero(3, 1, true));
    (0..3).for_each(|lba| corrupt_block(&mut world, lba));
    power_cycle(&mut world);
    assert_eq!(
        states(&mut world, 1, 0, 4),
        [Corrupt, Proven, Proven, Proven]
    );
    assert_eq!(
        states(&mut world, 2, 0, 4),
        [Unwritten, Doubtful, Unwritten, Unwritten]
    );
    assert_eq!(
        states(&mut world, 3, 0, 4),
        [Unwritten, Unwritten, Doubtful, Proven]
    );
    world.submit(1, write(2, 1, false));
    assert_eq!(states(&mut world, 3, 2, 1), [Unverified]);
}

#[test]
fn a_clean_stop_preserves_which_slices_are_unchecked() {
    let (mut world, _) = crashed();
    world.open_session(2);
    world.ok(2, write(0, 1, false));
    restart(&mut world);
    assert!(
        world
            .core
            .slices()
            .map(|slice| slice.unchecked)
            .eq([true, false])
    );
    assert_eq!(states(&mut world, 0, 1, 1), [Doubtful]);
    world.ok(1, SETTLE);
    restart(&mut world);
    assert!(!world.core.is_unchecked(1));
}

#[test]
fn crash_peers_outlast_a_stamp_and_the_return_of_the_old_client() {
    let (mut world, _) = crashed();
    let status = |world: &World| world.core.slice(Nsid(1)).unwrap().status();
    world.ok(1, stamp(0b011));
    assert_eq!(status(&world).crash_peers, Members(0b101));
    world.reopen();
    let epoch = status(&world).epoch;
    world.ok(1, Command::OpenSlice { epoch });
    assert_eq!(status(&world).crash_peers, Members::EMPTY);
    let unflushed = |lba| {
        let mut blocks = BlockSet::new();
        blocks.insert(range(lba, 1));
        UnflushedBlocks::covering(&blocks)
    };
    world.ok(1, Command::SetUnflushed(unflushed(1)));
    world.ok(1, Command::SetUnflushed(unflushed(2)));
    world.ok(1, stamp(0b001));
    world.open_session(1);
    assert_eq!(status(&world).crash_peers, Members(0b011));
    assert_eq!(
        world.ok(1, Command::ReadUnflushed),
        Response::Unflushed(PeerBlocks {
            unflushed: unflushed(1),
            undecided: Vec::new()
        })
    );
}

/// Returns the crash peers of the first slice, and those of earlier crashes.
fn peers(world: &World) -> (u64, u64) {
    let status = world.core.slice(Nsid(1)).unwrap().status();
    (status.crash_peers.0, status.earlier_peers.0)
}

#[test]
fn removed_crash_peers_outlast_restarts_and_crashes_until_the_slice_is_checked() {
    for reopen in [restart, power_cycle] {
        let (mut world, _) = crashed();
        reopen(&mut world);
        assert_eq!(peers(&world), (0b101, 0));
        world.ok(1, stamp(0b011));
        reopen(&mut world);
        assert_eq!(peers(&world), (0b011, 0b100));
        world.ok(1, stamp(0b001));
        for _ in 0..2 {
            reopen(&mut world);
            assert_eq!(peers(&world), (0b001, 0b110));
        }
        confirm(&mut world, 1, false);
        world.ok(1, SETTLE);
        assert_eq!(peers(&world), (0, 0));
        power_cycle(&mut world);
        assert_eq!(peers(&world), (0b001, 0));
    }
}

#[test]
fn a_known_corrupt_block_stays_corrupt_and_heals_to_its_last_version() {
    for has_checkpoint in [false, true] {
        let mut world = world();
        world.ok(1, write(0, 1, true));
        world.ok(1, write(0, 1, true));
        corrupt_block(&mut world, 0);
        assert_eq!(states(&mut world, 0, 0, 1), [Corrupt]);
        if has_checkpoint {
            restart(&mut world);
        }
        power_cycle(&mut world);
        assert_eq!(states(&mut world, 0, 0, 1), [Corrupt]);
        let content = world.model.content(1, 1, 0);
        assert_heal(&mut world, 0, &content, HealOutcome::Written);
        assert_eq!(world.core.integrity.record_of(1).corrupt, []);
    }
}

#[test]
fn content_that_was_corrupt_may_be_written_later() {
    let mut world = world();
    world.ok(1, write(0, 1, true));
    let later = super::model::data(1, 0, world.version + 2);
    world
        .device
        .write(world.device_block(0, 0).unwrap(), later.clone(), true);
    assert_eq!(states(&mut world, 0, 0, 1), [Corrupt]);
    let id = world.submit(1, write(0, 1, true));
    while !world.responses.contains_key(&id) {
        assert!(world.complete(0));
    }
    assert_eq!(world.model.content(1, 1, 0), later);
    power_cycle(&mut world);
    assert!(states(&mut world, 0, 0, 1)[0].has_digest());
}

#[test]
fn an_open_access_slice_keeps_a_doubtful_block_and_reports_the_guess() {
    let mut world = world();
    world.ok(
        3,
        create(SliceSpec {
            open_access: true,
            ..spec(3, 64)
        }),
    );
    world.ok(3, write(0, 8, true));
    world.ok(3, write(1, 2, true));
    power_cycle(&mut world);
    world.ok(3, read(0, 2));
    assert_eq!(world.guessed_blocks(3), [1]);
    let outdated = report_recorded(&world, 3, 7);
    scrub_pass(&mut world);
    assert!(!world.core.is_unchecked(3));
    world.ok(3, outdated);
    restart(&mut world);
    assert_eq!(world.guessed_blocks(3), [1, 2]);
    world.ok(3, report_recorded(&world, 3, 8));
    power_cycle(&mut world);
    world.ok(3, read(0, 8));
    assert_eq!(world.core.guesses().count(), 0);
}

#[test]
fn a_merge_that_meets_a_doubtful_block_resumes_after_a_confirm_or_a_write() {
    for way in 0..3 {
        let (mut world, _) = crashed();
        let command = confirmation(&mut world, 1, false);
        world.ok(1, Command::BeginGeneration(Generation(2)));
        world.ok(1, write(4, 10, true));
        world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
        until_copying(&mut world);
        if way == 0 {
            // The copy of the doubtful block fails, and the batch waits for its other copy.
            world.complete(0);
            world.complete(1);
        } else {
            world.settle();
        }
        assert_eq!(world.core.counts().cells_copied, 0);
        world.ok(1, if way < 2 { command } else { write(1, 1, true) });
        assert_eq!(world.core.counts().cells_copied, 1);
        world.ok(1, read(0, 16));
    }
}

/// Returns a world whose complete snapshot has four blocks, and whose checksum block is zeroed.
fn with_lost_checksums(slots: u64) -> World {
    let mut world = world();
    let (isr, members) = (Members(0b1), Members(slots));
    world.ok(
        1,
        Command::Stamp(Stamp {
            isr,
            members,
            ..Stamp::default()
        }),
    );
    world.ok(1, write(0, 4, true));
    snapshot(&mut world, 2);
    lose_checksums(&mut world);
    world
}

pub(super) fn lose_checksums(world: &mut World) {
    restart(world);
    let block = world.core.sb.geometry.checksums_block_offset(0) / BLOCK;
    world.device.write(block, vec![0; 4096], true);
}

/// Two slots are the whole of a new volume with a stride of two. Later they can also be a replica with a stride of one
/// and half of its replacement.
#[test]
fn a_slice_of_half_a_wider_replica_set_does_not_guess_alone() {
    for (seq, isr, slots, guesses) in [
        (1, 0b11, 0b11, true),
        (2, 0b11, 0b11, false),
        (1, 0b10, 0b11, false),
        (1, 0b111, 0b111, false),
    ] {
        let (mut world, mut slice) = (world(), spec(3, 64));
        slice.shape.stride = 2;
        world.ok(3, create(slice));
        world.open_session(3);
        let (seq, isr, members) = (MembershipSeq(seq), Members(isr), Members(slots));
        world.ok(
            3,
            Command::Stamp(Stamp {
                seq,
                isr,
                members,
                ..Stamp::default()
            }),
        );
        world.ok(3, write(0, 1, true));
        lose_checksums(&mut world);
        world.open_session(3);
        assert_eq!(world.run(3, read(0, 1)).is_ok(), guesses, "{seq:?} {isr:?}");
        assert_eq!(world.core.counts().blocks_guessed, u64::from(guesses));
    }
}

#[test]
fn the_scrub_does_not_guess_the_hidden_blocks_of_a_deleted_snapshot() {
    let mut world = with_lost_checksums(0b1);
    world.ok(1, write(2, 10, true));
    // The merge cannot copy the first two blocks, so the snapshot's cell remains.
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(world.core.counts().cells_copied, 0);
    scrub_pass(&mut world);
    assert_eq!(world.guessed_blocks(1), [0, 1]);
    world.ok(1, read(0, 12));
}

#[test]
fn a_block_whose_checksum_is_lost_waits_even_for_an_out_of_sync_replica() {
    let mut world = with_lost_checksums(0b11);
    corrupt_block(&mut world, 1);
    assert!(matches!(
        world.run(1, read(0, 1)),
        Err(StoreFault::ChecksumLost { .. })
    ));
    assert_eq!(scrub_pass(&mut world)[0].no_checksum, 0b1111);
    let [first, second] = [0, 1].map(|lba| world.model.content(1, 1, lba));
    let block = Confirmation {
        lba: Lba(0),
        checksum: block_checksum(&first),
        is_guess: false,
    };
    world.ok(1, Command::Confirm(Generation(1), vec![block]));
    world.ok(1, set_checksum(1, block_checksum(&second)));
    assert_eq!(states(&mut world, 1, 0, 3), [Proven, Corrupt, ChecksumLost]);
    assert_heal(&mut world, 1, &second, HealOutcome::Written);
    world.ok(1, read_of(1, 0, 2));
}

#[test]
fn the_only_replica_guesses_a_lost_checksum_for_a_read() {
    let mut world = with_lost_checksums(0b1);
    world.ok(1, read(1, 2));
    power_cycle(&mut world);
    assert_eq!(world.guessed_blocks(1), [1, 2]);
}

#[test]
fn the_only_replica_of_a_clone_does_not_guess_for_a_replicated_parent() {
    for (members, guesses) in [(0b1, true), (0b11, false)] {
        let mut world = with_lost_checksums(members);
        let size_blocks = world.core.slice(Nsid(1)).unwrap().spec.size_blocks;
        world.ok(3, create(clone_of(3, size_blocks, (1, 1))));
        world.open_session(3);
        assert_eq!(world.run(3, read(0, 1)).is_ok(), guesses);
        assert_eq!(world.core.counts().blocks_guessed, u64::from(guesses));
    }
}

#[test]
fn every_guess_is_logged_exactly_before_the_store_forgets_it_or_stops() {
    for stops in [false, true] {
        let mut world = without_checksums();
        let guessed = (0..600).step_by(2).map(Lba);
        guessed
            .clone()
            .for_each(|lba| drop(world.ok(1, read(lba.0, 1))));
        assert!(
            world.guessed_blocks(1).len() > 300,
            "the record is approximate"
        );
        let mut lines = world.core.take_guesses_to_log();
        assert_eq!(lines.len(), 1);
        if stops {
            world.step(Event::Stop);
        } else {
            world.ok(1, report_recorded(&world, 1, 7));
        }
        lines.extend(world.core.take_guesses_to_log());
        assert!(lines.into_iter().flat_map(|(_, blocks)| blocks).eq(guessed));
    }
}

fn update_guesses(expected_index: Option<u64>, change: GuessChange) -> Command {
    Command::Local(Local::UpdateGuesses(GuessUpdate {
        expected_index,
        change,
    }))
}

/// Returns the update after metad has recorded all unreported guesses at this position.
fn report_recorded(world: &World, nsid: u32, index: u64) -> Command {
    let runs = world.core.guesses().next().unwrap().1.to_vec();
    let expected_index = world.core.guesses_recorded_index(Nsid(nsid));
    update_guesses(expected_index, GuessChange::Recorded { runs, index })
}

/// Returns a store that guesses each of the first 640 blocks of slice 1 when it is read.
fn without_checksums() -> World {
    let mut world = world();
    (0..20).for_each(|nth| drop(world.ok(1, write(nth * 32, 32, true))));
    lose_checksums(&mut world);
    world
}

#[test]
fn recorded_guesses_are_retained_until_they_are_cleared() {
    let mut world = without_checksums();
    for (lba, index) in [(3, 7), (9, 8)] {
        world.ok(1, read(lba, 1));
        world.ok(1, report_recorded(&world, 1, index));
    }
    world.ok(1, update_guesses(Some(7), GuessChange::Cleared)); // outdated
    restart(&mut world);
    assert_eq!(world.guessed_blocks(1), [0; 0]);
    let mut slices = world.core.slices();
    assert!(slices.any(|slice| slice.guesses_recorded_index == Some(8)));
    drop(slices);
    world.ok(1, update_guesses(Some(8), GuessChange::ReportAgain));
    assert_eq!(world.guessed_blocks(1), [3, 9]);

    world.ok(1, report_recorded(&world, 1, 9));
    world.ok(1, read(5, 1));
    world.ok(1, update_guesses(Some(9), GuessChange::Cleared));
    restart(&mut world);
    assert_eq!(world.core.retained_guesses(Nsid(1)), None);
    assert_eq!(world.guessed_blocks(1), [5]);
}

#[test]
fn retained_guesses_are_merged_so_that_new_ones_stay_exact() {
    let mut world = without_checksums();
    let [old, new] = [0, 300].map(|first| Vec::from_iter((first..first + 256).step_by(2)));
    old.iter().for_each(|lba| drop(world.ok(1, read(*lba, 1))));
    world.ok(1, report_recorded(&world, 1, 7));
    new.iter().for_each(|lba| drop(world.ok(1, read(*lba, 1))));
    power_cycle(&mut world);
    assert_eq!(world.guessed_blocks(1), new);
    world.ok(1, update_guesses(Some(7), GuessChange::ReportAgain));
    let reported = world.guessed_blocks(1);
    assert!(old.iter().chain(&new).all(|lba| reported.contains(lba)));
}

#[test]
fn an_upgraded_store_serves_blocks_without_checksums_until_a_scrub_finds_none() {
    let mut world = World::without_journal(32 << 20, 4096, Some(64));
    world.ok(1, write(0, 2, true));
    power_cycle(&mut world);
    assert!(!world.core.is_unchecked(1));
    assert_eq!(states(&mut world, 0, 0, 1), [Unverified]);
    world.enable_checksum_journal();
    unmark(&mut world).unwrap();
    world.ok(1, Command::Hash(range(0, 2), HEAD));
    assert_eq!(scrub_pass(&mut world)[0].no_checksum, 0b10);
    assert_eq!(states(&mut world, 0, 0, 2), [Proven, Unverified]);
    confirm(&mut world, 1, false);
    assert!(!world.core.all_checksummed());
    scrub_pass(&mut world);
    power_cycle(&mut world);
    assert!(world.core.all_checksummed());
}

/// A history for `crash_states`: a corrupt block is found, and doubtful blocks are guessed while others are written.
/// Before that, a stamp removes a crash peer.
pub(super) fn script(world: &mut World, seed: u64, steps: u64, cut: &mut dyn FnMut(&World)) {
    if !world.core.all_checksummed() {
        return;
    }
    let blocks = u32::try_from(steps / 13).unwrap();
    world.ok(1, write(0, 32, true));
    let right = (
        world.device_block(31, 0).unwrap(),
        world.model.content(1, 1, 31),
    );
    corrupt_block(world, 31);
    assert_eq!(states(world, 0, 31, 1), [Corrupt]);
    world.promises.corrupt.insert((1, 31), right);
    world.ok(1, stamp(0b101));
    // Only a write without durable checksums leaves doubtful blocks.
    let is_durable = world.core.slices[&1].spec.durable_checksums;
    world.set_durable_checksums(1, false);
    world.ok(1, write(0, blocks, true));
    power_cycle(world);
    world.set_durable_checksums(1, is_durable);
    world
        .promises
        .guessed
        .extend((0..blocks.into()).map(|lba| (1, lba)));
    world.promises.peers.insert(1, Members(0b101));
    world.submit(1, stamp(0b001));
    while !world.order.is_empty() {
        cut(world);
        world.complete(0);
    }
    for lba in 0..blocks.into() {
        let command = confirmation(world, lba, true);
        world.submit(1, write(16 + (lba + seed) % 12, 2, lba % 3 == 0));
        world.submit(1, command);
        while !world.order.is_empty() {
            cut(world);
            world.complete(usize::try_from((seed + lba) % 3).unwrap());
        }
    }
    world.crash(false, seed);
}
