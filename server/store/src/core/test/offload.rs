//! Tests of S3 slices, one for each hazard of an offload. The harness compares every read with the reference model.

use super::checksums::until_copying;
use super::commands::{offload, s3_spec};
use super::device::BLOCK;
use super::world::{World, clone_of, create, range, read, read_of, spec, write, write_to, zero};
use crate::core::errors::{OffloadRefusal, StoreFault};
use crate::core::format::geometry::SUPERBLOCK_OFFSETS;
use crate::core::format::superblock::Superblock;
use crate::core::io::{Command, Local, LocalResponse, Response};
use crate::core::status::{BackupJob, HealOutcome, Offloaded, SliceSpec, SliceState};
use shardmap::units::{Epoch, Generation, Lba, Nsid, RegionIndex};

const S3: u32 = 9;
const NSID: Nsid = Nsid(S3);
const BLOCKS: u64 = 1 << 20;

/// Returns a store with an open S3 slice that has offloaded snapshot 1.
fn gateway() -> World {
    let mut world = World::new(32 << 20, 8192);
    world.ok(S3, create(s3_spec(S3, BLOCKS)));
    world.ok(S3, offload(&[1]));
    world.open_session(S3);
    world
}

fn state(world: &World) -> SliceState {
    world.core.slice(NSID).unwrap()
}

fn snapshot(world: &mut World) {
    let head = state(world).head;
    world.ok(S3, Command::BeginGeneration(Generation(head.0 + 1)));
    world.ok(S3, Command::Flush);
    world.ok(S3, Command::CompleteGeneration(head));
}

const fn delete(generation: u32) -> Command {
    Command::Local(Local::DropGeneration(Generation(generation)))
}

const fn partial(missing: u32, snapshot: u32) -> Response {
    let snapshot = Generation(snapshot);
    Response::Local(LocalResponse::PartialRead { missing, snapshot })
}

fn refusal(world: &mut World, nsid: u32, command: Command) -> OffloadRefusal {
    match world.run(nsid, command) {
        Err(StoreFault::OffloadRefused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

/// Offloads snapshot 2 while a write to that snapshot is on the device, which delays the freeing of the first leaf.
fn offload_without_freeing(world: &mut World) {
    world.ok(S3, write(0, 4, true));
    world.ok(S3, write(2048, 1, true));
    world.ok(S3, Command::BeginGeneration(Generation(3)));
    world.submit(S3, write_to(2, 64, 1, false));
    let held = std::mem::take(&mut world.order);
    let id = world.submit(S3, offload(&[1, 2]));
    while world.complete(0) {}
    assert_eq!(world.take_response(id), Ok(Response::Done));
    world.order = held;
    assert_eq!(state(world).used_blocks, 32, "only the other leaf is freed");
}

fn has_feature(world: &World) -> bool {
    let copies = SUPERBLOCK_OFFSETS.map(|offset| world.device.read(offset / BLOCK));
    Superblock::choose(&copies[0], &copies[1])
        .unwrap()
        .0
        .s3_slices
}

#[test]
fn a_new_s3_slice_serves_nothing_before_its_first_offload() {
    let mut world = World::new(32 << 20, 64);
    world.ok(S3, create(s3_spec(S3, BLOCKS)));
    let waits = StoreFault::NotOffloadedYet { nsid: NSID };
    for command in [
        Command::OpenSlice { epoch: Epoch(1) },
        Command::ReadReplica(Lba(0), Generation(0)),
    ] {
        assert_eq!(world.run(S3, command), Err(waits.clone()));
    }
    assert_eq!(
        world.core.locate_range(NSID, range(0, 1), Generation(0)),
        Err(waits)
    );
    world.ok(S3, offload(&[2, 7]));
    world.crash(false, 1);
    let status = state(&world).status();
    assert_eq!(
        (status.offloaded.0, status.head.0, status.snapshot_count),
        (7, 8, 2)
    );
}

#[test]
fn a_read_lists_the_blocks_that_must_come_from_a_backup() {
    let mut world = gateway();
    world.ok(S3, write(15, 2, false));
    world.ok(S3, zero(32, 1, false));
    assert_eq!(world.ok(S3, read(14, 32)), partial(!(0b110 | 1 << 18), 1));
    assert_eq!(world.ok(S3, read(15, 2)), Response::Done);
    snapshot(&mut world);
    world.ok(S3, offload(&[1, 2]));
    assert_eq!(world.ok(S3, read(15, 2)), partial(0b11, 2));
    assert_eq!(world.ok(S3, read_of(1, 15, 2)), partial(0b11, 1));
    assert_eq!(
        world.ok(S3, Command::ReadReplica(Lba(15), Generation(0))),
        partial(1, 2)
    );
    assert_eq!(
        world.core.offloaded_to(NSID, Lba(15), Generation(1)),
        Some(Generation(1))
    );
}

#[test]
fn a_hash_and_an_offline_read_fail_on_an_offloaded_block() {
    let mut world = gateway();
    world.ok(S3, write(0, 19, false));
    world.ok(S3, Command::Hash(range(0, 16), Generation(0)));
    let offloaded = StoreFault::BlockOffloaded {
        nsid: NSID,
        lba: Lba(19),
    };
    assert_eq!(
        world.run(S3, Command::Hash(range(0, 32), Generation(0))),
        Err(offloaded.clone())
    );
    assert_eq!(
        world.core.locate_range(NSID, range(0, 32), Generation(0)),
        Err(offloaded)
    );
    assert_eq!(world.core.counts().blocks_corrupt, 0);
}

#[test]
fn a_deleted_snapshot_is_not_offloaded() {
    let mut world = gateway();
    world.ok(S3, write(0, 1, false));
    snapshot(&mut world);
    world.ok(S3, delete(2));
    world.ok(S3, write(0, 1, true)); // overwrites the snapshot's extent in place
    let refused = refusal(&mut world, S3, offload(&[1, 2]));
    assert!(matches!(refused, OffloadRefusal::Deleted { .. }));
    assert_eq!(world.ok(S3, read(0, 1)), Response::Done);
}

#[test]
fn the_offloaded_snapshot_is_kept_until_the_next_offload() {
    let mut world = gateway();
    let kept = world.run(S3, delete(1));
    assert!(matches!(kept, Err(StoreFault::SnapshotOffloaded { .. })));
    snapshot(&mut world);
    world.ok(S3, offload(&[1, 2]));
    world.ok(S3, delete(1));
    snapshot(&mut world);
    world.ok(S3, offload(&[3]));
    assert_eq!(world.core.generations(S3), Some([(3, false)].into()));
}

#[test]
fn the_offloaded_snapshot_only_advances_and_its_job_can_be_replaced() {
    let mut world = gateway();
    snapshot(&mut world);
    world.ok(S3, offload(&[1, 2]));
    let commits = world.core.counts().journal_commits;
    world.ok(S3, offload(&[1, 2]));
    assert_eq!(world.core.counts().journal_commits, commits);
    assert!(matches!(
        refusal(&mut world, S3, offload(&[1])),
        OffloadRefusal::Outdated { .. }
    ));
    let job = BackupJob {
        number: 77,
        random: u64::MAX,
    };
    let offloaded = Offloaded {
        generation: Generation(2),
        job,
    };
    let snapshots = vec![Generation(1), Generation(2)];
    world.ok(
        S3,
        Command::Local(Local::Offload {
            offloaded,
            snapshots,
        }),
    );
    world.ok(S3, write(0, 1, true)); // the session continues
    world.crash(false, 1);
    assert_eq!(state(&world).offloaded, Some(offloaded));
}

#[test]
fn invalid_requests_about_s3_slices_change_nothing() {
    let mut world = gateway();
    let before = state(&world);
    assert!(matches!(
        refusal(&mut world, 1, offload(&[1])),
        OffloadRefusal::NotS3 { .. }
    ));
    let too_long: Vec<u32> = (1..=1025).collect();
    for list in [&[3, 2][..], &[2, 2], &[0, 2], &[u32::MAX], &too_long] {
        assert!(matches!(
            refusal(&mut world, S3, offload(list)),
            OffloadRefusal::BadList { .. }
        ));
    }
    let (offloaded, snapshots) = (before.offloaded.unwrap(), Vec::new());
    let empty = Command::Local(Local::Offload {
        offloaded,
        snapshots,
    });
    assert!(matches!(
        refusal(&mut world, S3, empty),
        OffloadRefusal::BadList { .. }
    ));
    let clone = clone_of(10, BLOCKS, (S3, 1));
    assert!(matches!(
        world.run(10, create(clone)),
        Err(StoreFault::ParentNotComplete { .. })
    ));
    let other = s3_spec(10, BLOCKS);
    for bad in [
        SliceSpec {
            parent: clone.parent,
            ..other
        },
        SliceSpec {
            restoring: true,
            ..other
        },
        SliceSpec {
            open_access: true,
            ..other
        },
    ] {
        assert!(matches!(
            world.run(10, create(bad)),
            Err(StoreFault::BadSpec { .. })
        ));
    }
    assert!(matches!(
        world.run(S3, create(spec(S3, BLOCKS))),
        Err(StoreFault::SliceExists { .. })
    ));
    assert_eq!(state(&world), before);
}

#[test]
fn a_doubtful_block_that_is_offloaded_does_not_become_corrupt() {
    let mut world = gateway();
    world.ok(S3, write(0, 4, true));
    world.ok(S3, write(1, 1, true));
    world.lose_power(|| false);
    world.reopen();
    world.open_session(S3);
    world.inspect(S3, 0, 1, 1);
    let scrub = world.submit(S3, Command::Local(Local::Scrub));
    let held = std::mem::take(&mut world.order);
    let id = world.submit(S3, offload(&[1, 2]));
    while world.complete(0) {}
    assert_eq!(world.take_response(id), Ok(Response::Done));
    world.order = held;
    world.settle();
    world.take_response(scrub).unwrap();
    let counts = world.core.counts();
    assert_eq!((counts.blocks_doubtful, counts.blocks_corrupt), (1, 0));
    assert_eq!(world.to_heal, []);
}

#[test]
fn offloaded_cells_are_hidden_before_they_are_freed() {
    let mut world = gateway();
    offload_without_freeing(&mut world);
    let mut ask = |command| {
        let id = world.submit(S3, command);
        world.take_response(id).unwrap()
    };
    assert_eq!(ask(read_of(2, 0, 4)), partial(0b1111, 2));
    let Response::Presence(presence) = ask(Command::ReadPresence {
        from: RegionIndex(0),
        regions: 1,
        after: Generation(0),
        upto: Generation(2),
        with_parents: false,
    }) else {
        panic!("the response lists blocks")
    };
    assert!(presence.blocks.is_empty() && presence.next.is_none());
    let Response::Space(space) = ask(Command::ReadSpace { from: 0 }) else {
        panic!("the response describes space")
    };
    assert_eq!((space.live_bytes, space.reclaimable_bytes), (0, 32 * BLOCK));
    let local = |response| Response::Local(response);
    assert_eq!(
        ask(Command::Local(Local::Scrub)),
        local(LocalResponse::Scrubbed(None))
    );
    let heal = Local::Heal {
        source: crate::HealSource::InSync,
        lba: Lba(0),
        generation: Generation(2),
        sum: 1,
    };
    assert_eq!(
        ask(Command::Local(heal)),
        local(LocalResponse::Healed(HealOutcome::Unmapped))
    );
    assert!(!state(&world).changed);
    world.settle();
    assert_eq!(state(&world).used_blocks, 0);
}

#[test]
fn a_restart_finishes_freeing_the_offloaded_cells() {
    let mut world = gateway();
    offload_without_freeing(&mut world);
    world.crash(false, 1);
    assert_eq!(state(&world).used_blocks, 0);
}

#[test]
fn an_offload_during_a_merge_frees_both_extents() {
    for blocks in [1, 15] {
        let mut world = gateway();
        world.ok(S3, write(0, 16, false));
        snapshot(&mut world);
        world.ok(S3, write(0, blocks, false));
        snapshot(&mut world);
        world.submit(S3, delete(2));
        until_copying(&mut world);
        let held = std::mem::take(&mut world.order);
        world.submit(S3, offload(&[3]));
        while world.complete(0) {}
        assert_eq!(world.model.offloaded(S3), 3);
        world.order = held;
        world.settle();
        assert_eq!(
            world.core.counts().cells_copied_backward,
            u64::from(blocks == 1)
        );
        assert_eq!(state(&world).used_blocks, 0);
        world.crash(false, 1);
    }
}

#[test]
fn writes_to_the_head_do_not_delay_the_freeing_of_a_leaf() {
    let mut world = gateway();
    world.ok(S3, write(0, 32, false));
    snapshot(&mut world);
    world.ok(S3, write(1, 1, false));
    world.submit(S3, write(64, 1, false));
    let held = std::mem::take(&mut world.order);
    let pages = world.core.usage().pages_used;
    world.submit(S3, offload(&[2]));
    while world.complete(0) {}
    assert_eq!(state(&world).used_blocks, 32, "the head's two extents");
    assert_eq!(
        world.core.usage().pages_used,
        pages - 1,
        "the head is the base now"
    );
    world.order = held;
    world.settle();
    world.ok(S3, Command::Flush);
    world.crash(false, 1);
}

#[test]
fn a_discard_on_an_s3_slice_hides_the_backup() {
    let mut world = gateway();
    assert!(!state(&world).changed);
    world.ok(S3, zero(1020, 8, true));
    assert!(state(&world).changed);
    world.crash(false, 1);
    assert_eq!(world.ok(S3, read(1019, 10)), partial(0b10_0000_0001, 1));
    assert!(world.core.marked_regions(S3).iter().eq([0, 1]));
    // The slice's own zero in a pending snapshot may be one that no other replica has.
    world.ok(S3, Command::BeginGeneration(Generation(3)));
    world.ok(S3, zero(1020, 8, true));
    world.ok(S3, offload(&[2]));
    world.open_session(S3);
    assert_eq!(world.ok(S3, read(1020, 8)), Response::Done);
}

#[test]
fn a_jump_ends_the_session_and_keeps_the_rest_of_the_state() {
    let mut world = gateway();
    world.ok(S3, Command::SetIncomplete);
    world.ok(S3, write(0, 1, true));
    let before = state(&world);
    let jump = world.submit(S3, offload(&[1, 5]));
    let queued = world.submit(S3, Command::BeginGeneration(Generation(3)));
    let unmarked = world.submit(S3, write(4096, 1, false));
    world.settle();
    let not_open = Err(StoreFault::NotOpen { nsid: NSID });
    assert_eq!(world.take_response(jump), Ok(Response::Done));
    assert_eq!(world.take_response(queued), not_open);
    assert_eq!(world.take_response(unmarked), not_open);
    assert_eq!(world.run(S3, write(0, 1, false)), not_open);
    let after = state(&world);
    assert_eq!(
        (after.head.0, after.used_blocks, after.mark_count),
        (6, 0, 2)
    );
    assert_eq!(
        (after.epoch, after.stamp, after.incomplete),
        (before.epoch, before.stamp, true)
    );
    // An offloaded snapshot can be read without a session, and never be written.
    assert_eq!(world.ok(S3, read_of(5, 0, 1)), partial(1, 5));
    world.open_session(S3);
    assert_eq!(
        world.run(S3, read(0, 1)),
        Err(StoreFault::Incomplete { nsid: NSID })
    );
    let refused = world.run(S3, write_to(5, 0, 1, false));
    assert!(matches!(refused, Err(StoreFault::WrongGeneration { .. })));
}

/// Submits commands until one is refused at the high-water mark, and returns which resource is short.
fn fill(world: &mut World, command: impl Fn(u64) -> Command) -> &'static str {
    let refused = (0..1024).find_map(|nth| world.run(S3, command(nth)).err());
    match refused {
        Some(StoreFault::HighWaterMark { what, .. }) => what,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_s3_slice_stops_at_the_high_water_mark_until_its_next_offload() {
    let mut world = gateway();
    let empty = world.core.usage();
    for _ in 0..3 {
        assert_eq!(fill(&mut world, |nth| write(nth * 16, 1, false)), "space");
        let (usage, extent_bytes) = (world.core.usage(), 16 * BLOCK);
        let tenth = usage.capacity_bytes / 10;
        assert!((tenth..=tenth + extent_bytes).contains(&usage.free_bytes));
        world.ok(S3, write(0, 16, false)); // needs no new extent
        snapshot(&mut world);
        world.ok(S3, offload(&[state(&world).head.0 - 1]));
        let usage = world.core.usage();
        assert_eq!(
            (usage.free_bytes, usage.returning_bytes),
            (empty.free_bytes, 0)
        );
        assert_eq!(
            usage.pages_used,
            empty.pages_used + 1,
            "the write-intent bits"
        );
    }
    fill(&mut world, |nth| write(nth * 16, 1, false));
    world.ok(1, write(0, 32, true)); // a full replica still has space
}

#[test]
fn an_offload_succeeds_on_a_store_without_free_extents_and_pages() {
    let mut world = gateway();
    world.ok(S3, write(0, 1, false));
    assert_eq!(fill(&mut world, |nth| zero(nth * 1024, 1, false)), "space");
    let refused = (0..512).find_map(|nth| world.run(1, write(nth * 16, 1, false)).err());
    assert!(matches!(refused, Some(StoreFault::NoSpace { .. })));
    let refused = (10..99).find_map(|nsid| world.run(nsid, create(spec(nsid, 16))).err());
    assert!(matches!(refused, Some(StoreFault::NoPages { .. })));
    snapshot(&mut world);
    world.ok(S3, offload(&[2]));
    assert_eq!(state(&world).used_blocks, 0);
    assert!(world.core.usage().pages_used < 50);
    world.crash(false, 1);
}

#[test]
fn an_s3_slice_keeps_its_backup_when_the_volume_grows() {
    let mut world = gateway();
    let offloaded = state(&world).offloaded;
    world.ok(S3, create(s3_spec(S3, 2 * BLOCKS)));
    world.ok(S3, write(BLOCKS, 1, true));
    world.crash(false, 1);
    assert_eq!(state(&world).offloaded, offloaded);
    assert_eq!(world.ok(S3, read(BLOCKS - 1, 3)), partial(0b101, 1));
}

#[test]
fn the_cost_of_a_rollback_includes_blocks_that_may_be_in_the_backup() {
    let mut world = gateway();
    world.ok(S3, zero(0, 32, false));
    let cost = world.core.rollback_cost(S3, 1, 0, u64::MAX);
    assert_eq!(cost.needed_bytes, 32 * BLOCK);
    assert!(cost.free_bytes <= world.core.usage().free_bytes * 9 / 10);
}

#[test]
fn the_superblock_has_the_feature_exactly_while_the_metadata_mentions_s3_slices() {
    let mut world = World::new(32 << 20, 64);
    assert!(!has_feature(&world));
    let again = create(s3_spec(10, BLOCKS));
    // The second slice is requested while the feature is being cleared.
    let steps = [
        (S3, create(s3_spec(S3, BLOCKS)), 99),
        (S3, offload(&[1]), 99),
        (S3, Command::Local(Local::Remove), 2),
        (10, again, 99),
    ];
    for (nsid, command, completions) in steps {
        world.submit(nsid, command);
        for _ in 0..completions {
            if !world.complete(0) {
                break;
            }
            let mut crashed = world.fork();
            crashed.lose_power(|| true);
            let had_feature = has_feature(&crashed);
            crashed.reopen();
            let has_slices = crashed.core.slices().any(|s| s.spec.s3);
            assert!(had_feature || !has_slices);
            assert_eq!(has_feature(&crashed), has_slices);
        }
    }
    assert!(has_feature(&world) && world.core.slice(Nsid(10)).is_some());
    world.ok(10, Command::Local(Local::Remove));
    assert!(!has_feature(&world));
    assert_eq!(world.core.usage().journal_used_bytes, 0);
}

#[test]
fn a_removal_cancels_a_creation_that_waits_for_the_feature() {
    let mut world = World::new(32 << 20, 64);
    let created = world.submit(S3, create(s3_spec(S3, BLOCKS)));
    world.ok(S3, Command::Local(Local::Remove));
    assert_eq!(
        world.take_response(created),
        Err(StoreFault::UnknownSlice { nsid: NSID })
    );
    assert!(world.core.slice(NSID).is_none() && !has_feature(&world));
}
