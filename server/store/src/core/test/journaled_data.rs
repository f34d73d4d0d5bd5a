//! Tests of commits whose journal record holds the data of first writes (ADR 0078).

use super::checksums::{self, corrupt_block, snapshot};
use super::doubtful_blocks::{power_cycle, states};
use super::world::{Pending, World, read, write, zero};
use crate::core::format::entry::Entry;
use crate::core::io::{Command, Response};
use crate::core::journal::{Journal, Tail};
use shardmap::units::Nsid;
use slice::recovery::BlockState::{Lost, Proven};

/// Puts 32 blocks into a snapshot. A block that is mapped without its data then differs from its old value.
fn after_snapshot(mut world: World) -> World {
    world.ok(1, write(0, 32, true));
    snapshot(&mut world, 2);
    world
}

fn world() -> World {
    after_snapshot(checksums::world())
}

/// Runs the commands one after the other, and counts the device flushes and the durable writes.
fn durable_steps(world: &mut World, commands: &[Command]) -> u32 {
    let mut steps = 0;
    for command in commands {
        let id = world.submit(1, command.clone());
        while let Some(io) = world.order.first() {
            steps += u32::from(matches!(
                world.pending[io],
                Pending::Flush { .. } | Pending::Write { durable: true, .. }
            ));
            world.complete(0);
        }
        assert_eq!(world.take_response(id), Ok(Response::Done));
    }
    steps
}

/// Completes all device operations. Before and after each, checks every state that a power cut or a kill can leave.
fn crash_everywhere(world: &mut World) {
    loop {
        let writes = world.volatile_blocks();
        assert!(writes <= 8, "{writes} blocks have too many subsets");
        for subset in 0..1u32 << writes {
            let mut bits = (0..writes).map(|nth| subset >> nth & 1 == 1);
            world.fork().cut(|| bits.next().unwrap());
        }
        world.fork().crash(true, 0);
        if !world.complete(0) {
            return;
        }
    }
}

/// Starts the commit of a first write, and runs it until its record is written and its flush is in flight.
fn until_flush(world: &mut World, lba: u64) {
    world.ok(1, write(lba, 1, false));
    world.submit(1, Command::Flush);
    world.complete(0);
    assert!(world.core.journal.awaits_flush());
}

/// Cuts the power so that the record of a first write to block 3 survives without the data. Returns its device block.
fn lose_only_the_data(world: &mut World) -> u64 {
    until_flush(world, 3);
    let block = world.device_block(3, 0).unwrap();
    world.lose_power(|| true);
    world.device.write(block, b"another volume".to_vec(), true);
    block
}

#[test]
fn a_small_commit_of_first_writes_takes_one_durable_step() {
    let mut world = world();
    for commands in [
        vec![write(0, 1, true)],
        vec![write(64, 1, false), Command::Flush],
        vec![write(14, 4, true)],
        vec![
            write(0, 1, false),
            write(5, 2, false),
            write(99, 2, false),
            Command::Flush,
        ],
    ] {
        assert_eq!(durable_steps(&mut world, &commands), 1, "{commands:?}");
    }
    world.cut(|| false);
}

#[test]
fn larger_commits_zeroes_and_stores_of_earlier_releases_take_two() {
    assert_eq!(durable_steps(&mut world(), &[write(0, 5, true)]), 2);
    assert_eq!(
        durable_steps(&mut world(), &[zero(1, 1, false), write(0, 1, true)]),
        2
    );
    let mut old = after_snapshot(checksums::old_world());
    assert_eq!(durable_steps(&mut old, &[write(0, 1, true)]), 2);
}

#[test]
fn every_crash_state_of_commits_with_data_has_the_old_or_the_new_content() {
    let mut world = world();
    for command in [write(3, 1, true), write(4, 1, true), zero(0, 16, true)] {
        world.submit(1, command);
        crash_everywhere(&mut world);
    }
}

#[test]
fn the_redo_does_not_undo_a_flushed_overwrite() {
    for fua in [false, true] {
        let mut world = world();
        world.ok(1, write(3, 1, true));
        for command in [write(3, 1, fua), Command::Flush] {
            world.submit(1, command);
            crash_everywhere(&mut world);
        }
        assert_eq!(durable_steps(&mut world, &[write(3, 1, true)]), 1);
    }
}

#[test]
fn an_overwrite_during_a_commit_waits_if_either_of_the_last_records_has_its_block() {
    for lba in [3, 4] {
        let mut world = world();
        world.ok(1, write(3, 1, true));
        until_flush(&mut world, 4);
        let id = world.submit(1, write(lba, 1, false));
        world.complete(1);
        assert!(!world.responses.contains_key(&id));
        crash_everywhere(&mut world);
        world.ok(1, Command::Flush);
        world.cut(|| false);
    }
}

#[test]
fn an_overwrite_before_the_commit_invalidates_the_copy() {
    let mut world = world();
    let commands = [write(3, 1, false), write(3, 1, false), Command::Flush];
    assert_eq!(durable_steps(&mut world, &commands), 2);
    world.cut(|| false);
}

#[test]
fn the_redo_repairs_a_flushed_block_that_is_corrupt() {
    let mut world = world();
    world.ok(1, write(3, 1, true));
    corrupt_block(&mut world, 3);
    power_cycle(&mut world);
    assert_eq!(states(&mut world, 0, 3, 1), [Proven]);
    world.ok(1, read(0, 16));
}

#[test]
fn a_power_cut_at_any_point_of_an_open_does_not_lose_the_redo() {
    let mut world = world();
    lose_only_the_data(&mut world);
    world.outstanding.clear();
    world.start();
    while world.opened.is_none() {
        world.fork().cut(|| false);
        world.fork().cut(|| true);
        assert!(world.complete(0));
    }
}

#[test]
fn a_record_that_the_superblock_proves_is_not_redone() {
    let mut world = world();
    let block = lose_only_the_data(&mut world);
    world.reopen();
    // A standard host may now overwrite the block without any further record.
    world.device.write(block, b"newer".to_vec(), true);
    world.reopen();
    assert_eq!(world.device.read(block), b"newer");
}

#[test]
fn a_failed_redo_loses_only_its_block() {
    let mut world = world();
    let block = lose_only_the_data(&mut world);
    world.outstanding.clear();
    world.start();
    while !world.fail(|op| matches!(op, Pending::Write { blocks, .. } if blocks[0].0 == block)) {
        assert!(world.complete(0));
    }
    world.settle();
    assert!(world.opened.is_some());
    power_cycle(&mut world);
    assert_eq!(states(&mut world, 0, 3, 1), [Lost]);
    world.ok(1, read(4, 12));
}

#[test]
fn a_failed_flush_fails_the_commit_although_its_record_is_written() {
    let mut world = world();
    let id = world.submit(1, write(3, 1, true));
    while !world.fail(|op| matches!(op, Pending::Flush { .. })) {
        assert!(world.complete(0));
    }
    assert!(world.take_response(id).is_err() && world.poisoned.is_some());
}

#[test]
fn a_checkpoint_that_overtakes_the_flush_of_a_record_loses_nothing() {
    let mut world = world();
    until_flush(&mut world, 3);
    let flush = std::mem::take(&mut world.order);
    world.submit(1, write(3, 1, true));
    world.core.checksum_log.request_checkpoint();
    while world.complete(0) {
        world.fork().cut(|| false);
        world.fork().cut(|| true);
    }
    assert_eq!(world.core.counts().checkpoints, 1);
    world.order = flush;
    world.settle();
    world.cut(|| false);
}

#[test]
fn no_later_entry_joins_a_record_with_data() {
    let tail = Tail {
        sequence: 1,
        offset: 0,
    };
    let mut journal = Journal::new(1 << 20, tail, tail, 0);
    journal.append_with_flush(&[]);
    journal.append(&Entry::SliceRemoved(Nsid(1)));
    assert!(journal.has_backlog());
}
