//! Tests of repairing a corrupt block with data from another replica (a *heal*). A heal must write only the block's
//! original content, whatever runs concurrently.

use super::checksums::{copies, corrupt_block, old_world, snapshot, until_copying, world};
use super::device::{Coin, Content};
use super::world::{CommandResult, Pending, World, clear_marks, range, read, read_of, write, zero};
use crate::core::errors::StoreFault;
use crate::core::io::{Command, Event, IoId, Local, LocalResponse, Response};
use crate::core::status::HealOutcome;
use crate::hash::block_checksum;
use shardmap::units::{Generation, Lba};

const SIZE: u64 = 4096;

pub(super) fn correct_content(world: &World, lba: u64) -> Content {
    let head = world.model.head(1);
    world.model.content(1, head, lba)
}

fn offer(world: &mut World, lba: u64, generation: u32, content: &Content) -> u32 {
    world.offered = Some(content.clone());
    let heal = Command::Local(Local::Heal {
        source: crate::HealSource::InSync,
        lba: Lba(lba),
        generation: Generation(generation),
        sum: block_checksum(content),
    });
    world.submit(1, heal)
}

const fn healed(how: HealOutcome) -> CommandResult {
    Ok(Response::Local(LocalResponse::Healed(how)))
}

#[track_caller]
pub(super) fn heal(world: &mut World, lba: u64, content: &Content) -> HealOutcome {
    let id = offer(world, lba, 0, content);
    world.settle();
    let Ok(Response::Local(LocalResponse::Healed(healed))) = world.take_response(id) else {
        panic!("no heal")
    };
    healed
}

#[track_caller]
fn assert_corrupt(world: &mut World, lba: u64) {
    let response = world.run(1, read(lba, 1));
    assert!(
        matches!(response, Err(StoreFault::Corrupt { .. })),
        "{response:?}"
    );
}

fn writes(world: &World) -> usize {
    let data = |p: &&Pending| matches!(p, Pending::Write { data: true, .. });
    world.pending.values().filter(data).count()
}

#[test]
fn only_data_with_the_right_checksum_heals_a_block_durably() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let content = correct_content(&world, 7);
    corrupt_block(&mut world, 7);
    let before = world.device.read(world.device_block(7, 0).unwrap());
    for wrong in [correct_content(&world, 6), Vec::new(), b"corrupt".to_vec()] {
        assert_eq!(heal(&mut world, 7, &wrong), HealOutcome::Mismatch);
        assert_eq!(world.device.read(world.device_block(7, 0).unwrap()), before);
    }
    assert_corrupt(&mut world, 7);
    assert_eq!(heal(&mut world, 7, &content), HealOutcome::Written);
    assert_eq!(world.core.counts().blocks_healed, 1);
    world.ok(1, read(0, 16));
    let block = world.device_block(7, 0).unwrap();
    world.lose_power(|| false);
    assert_eq!(world.device.read(block), content);
}

#[test]
fn a_heal_skips_unmapped_blocks_and_blocks_with_unknown_checksums() {
    let mut world = old_world();
    world.ok(1, write(0, 16, true));
    let content = correct_content(&world, 7);
    assert_eq!(
        heal(&mut world, 100, &content),
        HealOutcome::Unmapped,
        "never written"
    );
    world.ok(1, zero(7, 1, false));
    assert_eq!(
        heal(&mut world, 7, &content),
        HealOutcome::Unmapped,
        "zeroed"
    );
    // After a crash, the checksums of a marked region are unknown.
    let content = correct_content(&world, 5);
    world.lose_power(|| false);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
    assert_eq!(heal(&mut world, 5, &content), HealOutcome::ChecksumUnknown);
    let outside = Command::Local(Local::Heal {
        source: crate::HealSource::InSync,
        lba: Lba(SIZE),
        generation: Generation(0),
        sum: 1,
    });
    let refused = world.run(1, outside);
    assert!(matches!(refused, Err(StoreFault::OutOfRange { .. })));
}

#[test]
fn a_write_waits_for_a_heal_and_a_heal_skips_a_block_being_written() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let old = correct_content(&world, 7);
    corrupt_block(&mut world, 7);
    let id = offer(&mut world, 7, 0, &old);
    assert_eq!(writes(&world), 1);
    let later = world.submit(1, write(6, 4, false));
    assert_eq!(writes(&world), 1, "the write waits");
    let beside = world.submit(1, write(12, 2, false));
    assert_eq!(writes(&world), 2, "a write to other blocks does not wait");
    world.complete(0);
    assert_eq!(world.take_response(id), healed(HealOutcome::Written));
    assert_eq!(writes(&world), 2);
    world.settle();
    for id in [later, beside] {
        assert_eq!(world.take_response(id), Ok(Response::Done));
    }
    world.ok(1, read(0, 16));
    assert_eq!(
        heal(&mut world, 7, &old),
        HealOutcome::Mismatch,
        "the offered data is outdated"
    );
    // The opposite order: the write comes first.
    let new = correct_content(&world, 8);
    let writing = world.submit(1, write(8, 1, false));
    let id = offer(&mut world, 8, 0, &new);
    assert_eq!(writes(&world), 1);
    assert_eq!(
        world.take_response(id),
        healed(HealOutcome::ChecksumUnknown)
    );
    world.settle();
    assert_eq!(world.take_response(writing), Ok(Response::Done));
    world.ok(1, read(0, 16));
}

/// A heal does not count as a write for the checksums, so a concurrent read is still verified.
#[test]
fn a_read_concurrent_with_a_heal_is_verified() {
    for read_sees_corruption in [true, false] {
        let mut world = world();
        world.ok(1, write(0, 16, true));
        let content = correct_content(&world, 7);
        corrupt_block(&mut world, 7);
        let reading = world.submit(1, read(0, 16));
        let healing = offer(&mut world, 7, 0, &content);
        let io_of_read = world.order[0];
        let seen: Vec<u32> = (0..16)
            .map(|lba| match lba {
                7 if read_sees_corruption => block_checksum(b"corrupt"),
                _ => block_checksum(&correct_content(&world, lba)),
            })
            .collect();
        world.complete(1);
        assert_eq!(world.take_response(healing), healed(HealOutcome::Written));
        if read_sees_corruption {
            world.pending.remove(&io_of_read);
            world.order.retain(|io| *io != io_of_read);
            let io = IoId(io_of_read);
            world.step(Event::DataDone { io, sums: &seen });
            let response = world.take_response(reading);
            assert!(
                matches!(response, Err(StoreFault::Corrupt { .. })),
                "{response:?}"
            );
        } else {
            world.settle();
            assert_eq!(world.take_response(reading), Ok(Response::Done));
        }
    }
}

/// A write starts and finishes while the heal is waiting for its checksum block to load.
#[test]
fn a_heal_does_not_overwrite_a_write_that_finished_while_checksums_were_loading() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let tick = world.tick(1);
    world.must_mark.clear();
    world.ok(1, clear_marks(tick, 0, 0));
    world.step(Event::Stop);
    world.settle();
    world.lose_power(|| true);
    world.outstanding.clear();
    world.reopen();
    world.open_session(1);
    let old = correct_content(&world, 7);
    let id = offer(&mut world, 7, 0, &old);
    let checksums = world.order.clone();
    assert_eq!((checksums.len(), writes(&world)), (1, 0));
    let later = world.submit(1, write(7, 1, false));
    while !world.responses.contains_key(&later) {
        let at = world.order.iter().position(|io| !checksums.contains(io));
        world.complete(at.expect("the write does not wait for checksums"));
    }
    world.settle();
    let response = world.take_response(id);
    let left_alone = [HealOutcome::ChecksumUnknown, HealOutcome::Mismatch].map(healed);
    assert!(left_alone.contains(&response), "{response:?}");
    world.ok(1, read(0, 16));
}

#[test]
fn a_failed_heal_leaves_the_block_unreadable() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let content = correct_content(&world, 7);
    corrupt_block(&mut world, 7);
    let id = offer(&mut world, 7, 0, &content);
    let waits = world.submit(1, write(0, 2, false));
    let other = world.submit(1, write(7, 1, false));
    assert!(world.fail(|p| matches!(
        p,
        Pending::Write {
            data: true,
            durable: true,
            ..
        }
    )));
    world.settle();
    assert!(matches!(
        world.take_response(id),
        Err(StoreFault::Medium { .. })
    ));
    assert_eq!(
        (world.take_response(waits), world.take_response(other)),
        (Ok(Response::Done), Ok(Response::Done))
    );
    world.ok(1, read(0, 16));
    let content = correct_content(&world, 9);
    corrupt_block(&mut world, 9);
    let id = offer(&mut world, 9, 0, &content);
    assert!(world.fail(|p| matches!(p, Pending::Write { data: true, .. })));
    world.settle();
    assert!(world.take_response(id).is_err());
    assert!(world.run(1, read(9, 1)).is_err());
    assert_eq!(heal(&mut world, 9, &content), HealOutcome::Written);
}

#[test]
fn snapshot_blocks_can_be_healed_and_a_failed_merge_then_resumes() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let content = correct_content(&world, 5);
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, true));
    corrupt_block(&mut world, 5);
    world.ok(1, Command::Local(Local::DropGeneration(Generation(1))));
    assert_eq!(world.core.counts().cells_copied, 0);
    assert_corrupt(&mut world, 5);
    // The generation that wrote the block is deleted, and the next generation has inherited it.
    let id = offer(&mut world, 5, 1, &content);
    world.settle();
    assert_eq!(world.take_response(id), healed(HealOutcome::Written));
    assert_eq!(world.core.counts().cells_copied, 1);
    assert!(world.core.is_merged(1));
    world.ok(1, read(0, 16));
    // A block of a snapshot that the head has since overwritten.
    let old = correct_content(&world, 9);
    snapshot(&mut world, 3);
    corrupt_block(&mut world, 9);
    world.ok(1, write(9, 1, true));
    assert_eq!(
        heal(&mut world, 9, &old),
        HealOutcome::Mismatch,
        "generation 0 addresses the head's block"
    );
    let id = offer(&mut world, 9, 2, &old);
    world.settle();
    assert_eq!(world.take_response(id), healed(HealOutcome::Written));
    world.ok(1, read_of(2, 0, 16));
    world.ok(1, read(0, 16));
}

/// A merge must not copy a block that is being healed, because it could not tell which content it read.
#[test]
fn a_merge_and_a_heal_of_one_extent_exclude_each_other() {
    let mut world = world();
    world.ok(1, write(0, 16, true));
    let content = correct_content(&world, 5);
    snapshot(&mut world, 2);
    world.ok(1, write(7, 9, true));
    corrupt_block(&mut world, 5);
    let heal = offer(&mut world, 5, 0, &content);
    world.submit(1, Command::Local(Local::DropGeneration(Generation(1))));
    let healing = world.order[0];
    while let Some(at) = world.order.iter().position(|io| *io != healing) {
        assert_eq!(copies(&world), 0, "the merge waits");
        world.complete(at);
    }
    world.settle();
    assert_eq!(world.take_response(heal), healed(HealOutcome::Written));
    assert_eq!(world.core.counts().cells_copied, 1);
    // The opposite order: the merge comes first.
    snapshot(&mut world, 3);
    world.ok(1, write(7, 9, true));
    let content = correct_content(&world, 5);
    corrupt_block(&mut world, 5);
    world.submit(1, Command::Local(Local::DropGeneration(Generation(2))));
    until_copying(&mut world);
    let id = offer(&mut world, 5, 0, &content);
    assert!(matches!(
        world.take_response(id),
        Err(StoreFault::Busy { .. })
    ));
    world.settle();
    assert_corrupt(&mut world, 5);
}

/// Heals every block of every generation from a good copy.
fn heal_all(world: &mut World, seed: u64) {
    for generation in world.model.generations(1).into_keys() {
        for lba in 0..64 {
            let content = world.model.content(1, generation, lba);
            let id = offer(world, lba, generation, &content);
            world.settle();
            let response = world.take_response(id);
            let fine = [HealOutcome::Written, HealOutcome::Unmapped].map(healed);
            assert!(fine.contains(&response), "seed {seed}, {lba}: {response:?}");
            world.ok(1, read_of(generation, lba, 1));
        }
    }
}

/// Corrupts blocks and offers correct, stale and unrelated data for them, concurrently with writes, zeroes, snapshots,
/// deletions and merges. No read may return wrong data, and in the end every block must heal.
#[test]
fn a_bad_copy_never_heals_a_block_under_concurrent_operations() {
    let mut outcomes = [0u64; 4];
    for seed in 1..80 {
        let mut world = World::with(32 << 20, 64, Some(2));
        let mut coin = Coin(seed * 7919);
        let mut head = 1;
        let mut old: Vec<(u64, u32, Content)> = Vec::new();
        for _ in 0..150 {
            let r = coin.next() >> 16;
            let (lba, pick) = (r % 60, r >> 8 & 15);
            match pick {
                0..=4 if !world.is_locked(1, range(lba, 4)) => {
                    old.push((lba, 0, correct_content(&world, lba)));
                    world.submit(1, write(lba, 4, pick == 0));
                }
                5 => world.submit_if_free(1, zero(lba, 3, true)),
                6 => {
                    // Let all writes finish first, so that the block's checksum is known.
                    world.settle();
                    if let Some(block) = world.device_block(lba, 0) {
                        old.push((lba, 0, correct_content(&world, lba)));
                        world.device.write(block, b"corrupt".to_vec(), true);
                    }
                }
                7 => {
                    world.settle();
                    head += 1;
                    snapshot(&mut world, head);
                    if head > 3 {
                        world.submit(
                            1,
                            Command::Local(Local::DropGeneration(Generation(head - 3))),
                        );
                    }
                }
                8..=12 if !old.is_empty() => {
                    let nth = usize::try_from(r >> 12).unwrap() % old.len();
                    let (lba, generation, content) = old[nth].clone();
                    offer(&mut world, lba, generation, &content);
                }
                13 => {
                    offer(&mut world, lba, head, &b"foreign".to_vec());
                }
                _ => world.submit_if_free(1, read(lba, 4)),
            }
            while world.order.len() > 5 {
                world.complete(usize::try_from(r >> 20 & 7).unwrap());
            }
        }
        world.settle();
        for response in world.responses.values() {
            if let Ok(Response::Local(LocalResponse::Healed(healed))) = response {
                outcomes[*healed as usize] += 1;
            }
        }
        heal_all(&mut world, seed);
        assert!(world.core.is_merged(1), "seed {seed}");
    }
    assert!(outcomes.iter().all(|n| *n > 10), "{outcomes:?}");
}
