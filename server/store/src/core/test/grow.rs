//! Tests of growing a store into an enlarged device, with concurrent IO, failures and crashes.

use super::world::{Outstanding, Pending, World, create, range, read, spec, write, zero};
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::geometry::SUPERBLOCK_OFFSETS;
use crate::core::format::segments::{GROWTHS_MAX, table_offset};
use crate::core::io::{Command, Event, Local, LocalResponse, Response};
use crate::core::status::GrowthFault;
use shardmap::units::EXTENT_BYTES;

const MIB: u64 = 1 << 20;
const DEVICE: u64 = 32 * MIB;
/// The volume size, which exceeds the capacity of the device.
const BLOCKS: u64 = 96 * MIB / 4096;

impl World {
    /// Enlarges the device by `more_bytes` and tells the store to grow. Returns the command's ID.
    pub(super) fn grow(&mut self, more_bytes: u64) -> u32 {
        self.device_bytes += more_bytes;
        let device_bytes = Ok(self.device_bytes);
        self.submit(0, Command::Local(Local::Grow { device_bytes }))
    }

    pub(super) fn is_growing(&self) -> bool {
        let grows = |out: &Outstanding| matches!(out.command, Command::Local(Local::Grow { .. }));
        self.outstanding.values().any(grows)
    }
}

fn capacity(world: &World) -> u64 {
    world.core.usage().capacity_bytes
}

/// Writes whole extents until the store is full, and returns the first extent that did not fit.
fn fill(world: &mut World, first: u64) -> u64 {
    for extent in first..BLOCKS / 16 {
        match world.run(1, write(extent * 16, 16, false)) {
            Ok(_) => {}
            Err(StoreFault::NoSpace { free: 0, .. }) => return extent,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("{} extents fit", BLOCKS / 16)
}

fn grow(world: &mut World, more: u64) -> Result<Response, StoreFault> {
    let id = world.grow(more);
    world.settle();
    world.take_response(id)
}

fn refused(world: &mut World, device_bytes: u64) -> GrowthFault {
    let device_bytes = Ok(device_bytes);
    match world.run(0, Command::Local(Local::Grow { device_bytes })) {
        Err(StoreFault::Growth(fault)) => fault,
        other => panic!("{other:?}"),
    }
}

/// The segment table is read after the superblock, and storaged may query the usage at any time in between.
#[test]
fn free_space_never_exceeds_capacity_while_a_grown_store_opens() {
    let mut world = World::with(DEVICE, BLOCKS, Some(64));
    grow(&mut world, 32 * MIB).unwrap();
    world.pending.clear();
    world.order.clear();
    world.outstanding.clear();
    world.start();
    loop {
        let usage = world.core.usage();
        assert!(usage.free_bytes <= usage.capacity_bytes, "{usage:?}");
        if !world.complete(0) {
            break;
        }
    }
    assert!(world.opened.is_some());
}

#[test]
fn a_full_store_accepts_writes_after_a_growth_and_keeps_its_data() {
    for checksums in [None, Some(2)] {
        let mut world = World::with(DEVICE, BLOCKS, checksums);
        let before = fill(&mut world, 0);
        assert_eq!(capacity(&world), before * u64::from(EXTENT_BYTES));
        let Ok(Response::Local(LocalResponse::Grown(sizes))) = grow(&mut world, 20 * MIB) else {
            panic!("it grows")
        };
        assert_eq!(sizes.device_bytes_before, DEVICE);
        assert_eq!(sizes.device_bytes, DEVICE + 20 * MIB);
        assert_eq!(
            sizes.capacity_bytes_before,
            before * u64::from(EXTENT_BYTES)
        );
        assert_eq!(sizes.capacity_bytes, capacity(&world));
        assert!(sizes.capacity_bytes >= sizes.capacity_bytes_before + 18 * MIB);
        world.check_space();
        // Write and read across the boundary between the old and the new segment.
        world.ok(1, write((before - 1) * 16 + 8, 16, false));
        world.ok(1, read((before - 1) * 16, 32));
        let after = fill(&mut world, before + 1);
        assert_eq!(after * u64::from(EXTENT_BYTES), capacity(&world));
        world.ok(1, Command::Flush);
        world.crash(false, 5);
        assert_eq!(capacity(&world), sizes.capacity_bytes);
        // Extents of the new segment are freed and reused too.
        world.ok(1, zero(0, u32::try_from(after * 16).unwrap(), true));
        world.ok(1, Command::Flush);
        world.settle();
        assert_eq!(world.core.usage().free_bytes, sizes.capacity_bytes);
        assert_eq!(fill(&mut world, 0), after);
        world.step(Event::Stop);
        world.settle();
        assert!(world.stopped);
    }
}

/// Runs a workload around a growth. Stops after `cut` device completions, or when all is done. Returns the number of
/// completions.
fn script(world: &mut World, cut: usize) -> usize {
    let mut completions = 0;
    for i in 0..24u64 {
        if i == 4 {
            world.grow(20 * MIB);
        }
        world.submit(1, write(i * 16, 3, i % 3 == 0));
        if i % 4 == 1 {
            world.submit(2, write(i * 16, 1, false));
        }
        while world.order.len() > 4 {
            if completions == cut {
                return completions;
            }
            completions += 1;
            world.complete(completions % 3);
        }
    }
    while completions < cut && world.complete(completions % 3) {
        completions += 1;
    }
    completions
}

/// Returns a store with data, optionally just before a checkpoint.
fn with_data(checkpoint_is_near: bool) -> World {
    let mut world = World::new(DEVICE, BLOCKS);
    (30..60).for_each(|extent| {
        world.ok(1, write(extent * 16, 16, false));
    });
    while checkpoint_is_near && world.has_journal_for(3) {
        // The write is too large for its record to hold the data, so the loop stops before the checkpoint.
        world.ok(1, write(2040, 5, true));
        world.ok(1, zero(2032, 16, true));
    }
    world
}

#[test]
fn a_power_cut_at_any_point_of_a_growth_leaves_the_old_store_or_the_new_one() {
    let (mut old, mut new) = (0, 0);
    for near in [false, true] {
        let world = with_data(near);
        let before = capacity(&world);
        let mut whole = with_data(near);
        let completions = script(&mut whole, usize::MAX);
        whole.settle();
        let after = capacity(&whole);
        assert!(after > before + 15 * MIB);
        assert_eq!(whole.core.counts().checkpoints, u64::from(near));
        for cut in 0..=completions {
            for seed in 1..5 {
                let mut world = with_data(near);
                assert_eq!(script(&mut world, cut), cut);
                let answered = !world.is_growing() && world.device_bytes > DEVICE;
                world.crash(seed == 4, 0x9e37_79b9 * (cut as u64 + 1) * seed);
                let found = capacity(&world);
                assert!(found == after || found == before && !answered);
                old += u32::from(found == before);
                new += u32::from(found == after);
                // In either state the store can grow again, and the new space is usable.
                let grown = grow(&mut world, 16 * MIB);
                assert!(
                    matches!(grown, Ok(Response::Local(LocalResponse::Grown(_)))),
                    "{grown:?}"
                );
                (100..130).for_each(|extent| {
                    world.ok(1, write(extent * 16, 16, false));
                });
                assert!(world.core.extents_used_of_growths() >= 30);
                world.ok(1, Command::Flush);
                world.crash(false, seed);
            }
        }
    }
    assert!(old > 20 && new > 20, "{old} {new}");
}

#[test]
fn a_growth_waits_for_a_checkpoint_and_finishes_during_a_clean_stop() {
    let mut world = with_data(true);
    for i in 0..100 {
        world.submit(1, write(i * 16, 1, true));
        while !world.core.in_checkpoint() && world.complete(0) {}
    }
    let id = world.grow(20 * MIB);
    let second = world.grow(20 * MIB);
    assert_eq!(
        world.take_response(second),
        Err(GrowthFault::Running.into())
    );
    assert!(world.core.in_checkpoint());
    world.step(Event::Stop);
    world.settle();
    assert!(world.stopped);
    assert!(matches!(
        world.take_response(id),
        Ok(Response::Local(LocalResponse::Grown(_)))
    ));
    let grown = capacity(&world);
    world.model.all_flushed();
    world.reopen();
    assert!(
        world
            .opened
            .clone()
            .is_some_and(|o| o.clean && o.capacity_bytes == grown)
    );
    world.check_after_restart();
}

#[test]
fn an_invalid_growth_is_refused_and_changes_nothing() {
    let mut world = World::new(DEVICE, BLOCKS);
    let (before, writes) = (capacity(&world), world.device.completed());
    let used_bytes = DEVICE;
    for device_bytes in [DEVICE, DEVICE + 16 * MIB - 1] {
        let fault = refused(&mut world, device_bytes);
        let wanted = GrowthFault::TooLittle {
            device_bytes,
            used_bytes,
        };
        assert_eq!(fault, wanted);
        assert!(
            fault.to_string().contains(&device_bytes.to_string()),
            "{fault}"
        );
    }
    let device_bytes = DEVICE - 4096;
    let wanted = GrowthFault::Shrank {
        device_bytes,
        used_bytes,
    };
    assert_eq!(refused(&mut world, device_bytes), wanted);
    let device_bytes = 1 << 49;
    let wanted = GrowthFault::TooLarge { device_bytes };
    assert_eq!(refused(&mut world, device_bytes), wanted);
    let device_bytes = Err(6);
    let nameless = world.run(0, Command::Local(Local::Grow { device_bytes }));
    assert_eq!(nameless, Err(GrowthFault::Device { errno: 6 }.into()));
    assert_eq!(
        (capacity(&world), world.device.completed()),
        (before, writes)
    );
}

#[test]
fn the_number_of_growths_is_limited() {
    let mut world = World::new(DEVICE, BLOCKS);
    world.ok(1, write(0, 16, true));
    for _ in 0..GROWTHS_MAX {
        grow(&mut world, 16 * MIB).expect("it grows");
    }
    let device_bytes = world.device_bytes + 16 * MIB;
    assert_eq!(
        refused(&mut world, device_bytes),
        GrowthFault::TooManyGrowths
    );
    let grown = capacity(&world);
    world.crash(false, 3);
    assert_eq!(capacity(&world), grown);
    world.ok(1, read(0, 16));
}

/// Each 4 MiB shard needs a leaf, so the original metadata pages are not enough.
#[test]
fn metadata_pages_grow_with_the_device() {
    let shards = 300;
    let mut world = World::without_journal(DEVICE, 64, Some(2));
    world.ok(9, create(spec(9, shards * 1024)));
    world.open_session(9);
    let mut first_refused = None;
    for shard in 0..shards {
        match world.run(9, write(shard * 1024, 1, false)) {
            Ok(_) => {}
            Err(StoreFault::NoPages { pages: 256 }) => {
                first_refused = Some(shard);
                break;
            }
            Err(other) => panic!("{other}"),
        }
    }
    let first = first_refused.expect("the pages are not enough");
    world.enable_checksum_journal();
    // Grow beyond what one directory page covers.
    grow(&mut world, 150 << 30).expect("it grows");
    assert!(world.core.usage().pages > 16_128);
    for shard in first..shards {
        world.ok(9, write(shard * 1024, 1, true));
    }
    world.ok(9, Command::Flush);
    let checkpoints = world.core.counts().checkpoints;
    while world.core.counts().checkpoints == checkpoints {
        world.ok(9, write(2040, 1, true));
        world.ok(9, zero(2032, 16, true));
    }
    world.crash(false, 9);
    assert!(world.core.usage().pages_used >= 300);
}

#[test]
fn a_failed_write_of_a_growth_leaves_the_store_as_it_was() {
    let mut world = with_data(false);
    let before = capacity(&world);
    let id = world.grow(20 * MIB);
    assert!(world.fail(|p| matches!(p, Pending::Write { .. })));
    world.settle();
    assert_eq!(
        world.take_response(id),
        Err(GrowthFault::Device { errno: 5 }.into())
    );
    assert_eq!((capacity(&world), &world.poisoned), (before, &None));
    world.ok(1, write(0, 16, true));
    let again = Ok(world.device_bytes);
    let again = world.run(
        0,
        Command::Local(Local::Grow {
            device_bytes: again,
        }),
    );
    assert!(
        matches!(again, Ok(Response::Local(LocalResponse::Grown(_)))),
        "{again:?}"
    );
    world.crash(false, 8);
    assert!(capacity(&world) > before);
}

#[test]
fn a_failed_flush_or_superblock_write_of_a_growth_poisons_the_store() {
    for nth in 0..2 {
        let mut world = with_data(false);
        let id = world.grow(20 * MIB);
        // The segment table and its mirror.
        world.complete(0);
        world.complete(0);
        if nth == 1 {
            world.complete(0);
        }
        assert!(world.fail(|_| true));
        assert!(world.poisoned.is_some());
        let response = world.take_response(id);
        assert!(
            matches!(response, Err(StoreFault::Poisoned { .. })),
            "{response:?}"
        );
        world.settle();
        world.crash(false, 11);
    }
}

#[test]
fn a_shrunk_device_and_a_corrupt_segment_table_are_refused() {
    let mut world = with_data(false);
    grow(&mut world, 20 * MIB).expect("it grows");
    world.device_bytes = DEVICE;
    world.reopen();
    let fault = world.failed.clone().expect("refused");
    let shrank = OpenFault::Shrank {
        path: "fake".into(),
        now_bytes: DEVICE,
        then_bytes: DEVICE + 20 * MIB,
    };
    assert_eq!(fault, shrank.into());
    world.device_bytes = DEVICE + 20 * MIB;
    world.device.corrupt(table_offset(1) / 4096);
    world.device.corrupt(table_offset(1) / 4096 + 8); // its mirror
    world.reopen();
    let fault = world.failed.clone().expect("refused").to_string();
    assert!(
        fault.contains("segment table of growth 1 is corrupt"),
        "{fault}"
    );
}

/// The first growth sets a feature bit, so that older releases refuse to open the store.
#[test]
fn a_growth_sets_the_feature_bit_in_the_superblock() {
    let mut world = with_data(false);
    let features = |world: &World| -> Vec<u64> {
        let at = |offset: &u64| world.device.read(offset / 4096);
        let copies = SUPERBLOCK_OFFSETS.iter().map(at).filter(|c| !c.is_empty());
        let feature = |c: Vec<u8>| u64::from_le_bytes(c[168..176].try_into().unwrap());
        copies.map(feature).collect()
    };
    assert!(features(&world).iter().all(|f| *f == 0b1_0001));
    grow(&mut world, 20 * MIB).expect("it grows");
    assert!(features(&world).contains(&0b1_0101));
    assert!(!world.is_locked(1, range(0, 1)));
}
