//! Tests of the metadata pages that journal replay needs. A store must open even if no page was free before the crash.

use super::checksums::{old_world, snapshot, world};
use super::ops::{Op, Stalled, apply};
use super::world::{Pending, World, clone_of, create, spec, write, zero};
use crate::core::cell::Cell;
use crate::core::checkpoint::{Operation, Repair};
use crate::core::format::geometry::JOURNAL_OFFSET;
use crate::core::io::{Command, Event, Local};
use crate::core::leaf::Leaf;
use crate::core::status::SliceSpec;
use shardmap::units::{BLOCK_BYTES, Generation, Nsid};

/// The number of extents in a leaf of the test volumes.
const LEAF_EXTENTS: u64 = 64;

fn with_full_leaf(mut world: World) -> World {
    for start in (0..LEAF_EXTENTS * 16).step_by(32) {
        world.ok(1, write(start, 32, false));
    }
    world.ok(1, Command::Flush);
    world
}

/// Takes snapshots, and gives each new generation a cell for every extent of the first leaf.
fn add_generations(world: &mut World, count: u32) {
    for nth in 0..count {
        snapshot(world, nth + 2);
        for extent in 0..LEAF_EXTENTS {
            world.ok(1, zero(extent * 16 + u64::from(nth), 1, false));
        }
    }
    world.ok(1, Command::Flush);
}

/// Creates empty slices until only `free` metadata pages are left.
fn use_pages(world: &mut World, free: u32) {
    let usage = world.core.usage();
    for _ in free..usage.pages - usage.pages_used {
        let nsid = world.new_nsid();
        world.ok(nsid, create(spec(nsid, 1024)));
    }
}

#[test]
fn replay_does_not_split_a_full_page_to_change_an_existing_cell() {
    let mut world = with_full_leaf(world());
    add_generations(&mut world, 8);
    world.ok(1, zero(15, 1, true));
    let used = world.core.usage().pages_used;
    world.crash(false, 1);
    assert_eq!(world.core.usage().pages_used, used);
}

/// The cells are created generation by generation and fill two pages. The journal lists them by extent, and in that
/// order they need three.
#[test]
fn a_store_without_free_pages_opens_although_replay_splits_pages_differently() {
    let mut world = with_full_leaf(old_world());
    world.ok(2, write(40, 1, true));
    use_pages(&mut world, 24);
    while !world.has_journal_for(80) {
        world.ok(2, zero(32, 16, true));
        world.ok(2, write(40, 1, true));
    }
    let checkpoints = world.core.counts().checkpoints;
    add_generations(&mut world, 15);
    use_pages(&mut world, 0);
    assert_eq!(world.core.counts().checkpoints, checkpoints);
    world.crash(false, 1);
    // After a checkpoint, the store reads the packed pages from the device.
    for _ in 0..100 {
        world.ok(2, zero(32, 16, true));
        world.ok(2, write(40, 1, true));
    }
    assert!(world.core.counts().checkpoints > 0);
    world.crash(false, 2);
}

/// Requests the removal of a slice with snapshots during a checkpoint of only its leaf.
fn with_removal_during_checkpoint() -> World {
    let mut world = with_full_leaf(world());
    add_generations(&mut world, 1);
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    world.settle();
    let page = world.core.slices[&1].leaves[&0].page;
    world.core.pages.touch(page);
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    assert!(world.core.checkpoint_excludes(Operation::RemoveSlice));
    world.submit(1, Command::Local(Local::Remove));
    world
}

#[test]
fn a_store_opens_if_a_checkpoint_overtakes_the_record_of_a_removal() {
    let mut world = with_removal_during_checkpoint();
    let journal = JOURNAL_OFFSET..world.core.sb.geometry.first().directory_offset;
    let is_record = |pending: &Pending| {
        let Pending::Write { blocks, .. } = pending else {
            return false;
        };
        journal.contains(&(blocks[0].0 * u64::from(BLOCK_BYTES)))
    };
    while world.core.in_checkpoint() {
        let mut pending = world.order.iter().map(|io| &world.pending[io]);
        let other = pending.position(|it| !is_record(it)).unwrap();
        world.complete(other);
    }
    assert!(!world.core.slices.contains_key(&1), "the removal continues");
    world.cut(|| false);
    assert_eq!(world.core.slices[&1].leaves.len(), 1);
}

#[test]
fn a_store_opens_after_an_older_release_has_removed_a_slice_during_a_checkpoint() {
    let mut world = with_removal_during_checkpoint();
    let (command, _) = world.core.slices[&1].removing.unwrap();
    world.core.finish_removal(Nsid(1), command, &mut Vec::new());
    world.settle();
    world.crash(false, 1);
    assert_eq!(world.core.usage().pages_used, 1);
}

#[test]
fn a_store_opens_if_a_checkpoint_has_the_pages_of_a_new_slice_but_not_the_slice() {
    let mut world = world();
    let nsids = [(); 4].map(|()| world.new_nsid());
    for nsid in &nsids[..3] {
        world.ok(*nsid, create(spec(*nsid, 1024)));
    }
    // The first free page is clean, and the next two are part of the coming checkpoint.
    world.ok(nsids[0], Command::Local(Local::Remove));
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    world.settle();
    world.ok(nsids[1], Command::Local(Local::Remove));
    world.ok(nsids[2], Command::Local(Local::Remove));
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    world.core.checkpoint.as_mut().unwrap().has_old_rules = true;
    let mut delayed = std::mem::take(&mut world.order);

    let new = nsids[3];
    world.ok(new, create(spec(new, 1024)));
    world.open_session(new);
    world.ok(new, write(0, 1, true));
    assert!(world.core.in_checkpoint());
    world.order.append(&mut delayed);
    world.settle();
    assert!(!world.core.in_checkpoint());

    let pages_used = world.core.usage().pages_used;
    world.cut(|| false);
    assert_eq!(world.core.slices[&new].allocated, 1);
    assert_eq!(world.core.usage().pages_used, pages_used);
}

/// Submits commands during a checkpoint of one page, commits it before their records, and cuts the power.
fn overtake_records(world: &mut World, page: u32, commands: [(u32, Command); 2]) {
    apply(world, Op::StartCheckpoint);
    world.settle();
    apply(world, Op::DirtyPages { mask: 1 << page });
    apply(world, Op::StartCheckpoint);
    for (nsid, command) in commands {
        world.submit(nsid, command);
    }
    let (stalled, nth, count) = (Stalled::Journal, 0, usize::MAX);
    apply(
        world,
        Op::Advance {
            stalled,
            nth,
            count,
        },
    );
    assert!(!world.core.in_checkpoint() && world.outstanding.len() == 2);
    world.cut(|| false);
}

#[test]
fn a_store_opens_if_a_checkpoint_overtakes_the_creation_of_a_slice_that_is_written() {
    let mut world = world();
    let marks_page = world.core.pages.next_free().unwrap() + 1;
    let spec = SliceSpec {
        open_access: true,
        ..spec(3, 1024)
    };
    overtake_records(
        &mut world,
        marks_page,
        [(3, create(spec)), (3, write(0, 1, false))],
    );
}

#[test]
fn a_store_opens_if_a_checkpoint_overtakes_a_flatten_and_the_deletion_of_the_snapshot() {
    let mut world = world();
    snapshot(&mut world, 2);
    world.ok(3, create(clone_of(3, 1024, (1, 1))));
    world.ok(3, super::flatten::STEP);
    let parent_page = world.core.slices[&1].page;
    let delete = Command::Local(Local::DropGeneration(Generation(1)));
    overtake_records(
        &mut world,
        parent_page,
        [(3, super::flatten::STEP), (1, delete)],
    );
}

#[test]
fn a_checkpoint_keeps_the_extent_of_a_write_in_flight_only_if_it_was_preallocated() {
    for has_snapshot in [false, true] {
        let mut world = world();
        world.ok(1, write(0, 1, true));
        if has_snapshot {
            snapshot(&mut world, 2);
        }
        world.ok(1, super::commands::preallocate(16, 1, true));
        world.ok(1, write(32, 1, true));
        for start in [17, 33, 49] {
            world.submit(1, write(start, 1, false));
        }
        world.submit(1, zero(32, 1, false));
        let writes = std::mem::take(&mut world.order);
        apply(&mut world, Op::StartCheckpoint);
        while world.complete(0) {}
        world.order = writes;
        world.cut(|| false);
        assert_eq!(world.core.slices[&1].allocated, 2);
    }
}

#[test]
fn packing_keeps_all_cells_and_leaves_space_for_a_new_one() {
    let cell = |index: u16| Cell {
        physical: Some(index.into()),
        states: 0,
    };
    for gap in [0, 511, 512, 513, 1023] {
        let mut leaf = Leaf::new(0, 1024, 1);
        let mut pages = 1..;
        for index in (0..1024).filter(|index| *index != gap) {
            if !leaf.has_space((index, 2), 1) {
                leaf.add_page((index, 2), pages.next().unwrap());
            }
            leaf.set((index, 2), cell(index));
        }
        assert!(leaf.has_spare_page());
        assert_eq!(leaf.pack_pages(Some((gap, 2))), [3]);
        leaf.set((gap, 2), cell(gap));
        assert!(!leaf.has_spare_page());
        assert!((0..1024).all(|index| leaf.get((index, 2)) == cell(index)));
    }
}
