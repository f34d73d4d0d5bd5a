//! Checks of space accounting and rollback cost. The figures must add up at any moment, and must match the reference
//! model when the store is idle.

use super::device::BLOCK;
use super::model::Model;
use super::world::World;
use crate::core::Core;
use crate::core::data_cursor::Cursor;
use crate::core::io::{Command, Response};
use crate::core::status::SliceSpace;
use shardmap::units::{EXTENT_BYTES, Generation, Nsid};
use std::collections::BTreeMap;

fn sum(parts: &[SliceSpace]) -> SliceSpace {
    let mut exclusive: BTreeMap<Generation, u64> = BTreeMap::new();
    for (generation, bytes) in parts.iter().flat_map(|part| &part.exclusive) {
        *exclusive.entry(*generation).or_default() += bytes;
    }
    let of = |bytes: fn(&SliceSpace) -> u64| parts.iter().map(bytes).sum();
    SliceSpace {
        live_bytes: of(|part| part.live_bytes),
        snapshots_bytes: of(|part| part.snapshots_bytes),
        reclaimable_bytes: of(|part| part.reclaimable_bytes),
        written_bytes: parts.iter().map(|part| part.written_bytes).sum(),
        exclusive: exclusive.into_iter().collect(),
        next: None,
    }
}

pub(super) fn written_blocks(core: &Core, nsid: u32) -> u64 {
    sum(&core.space_in_parts(nsid, 7)).written_bytes.unwrap() / BLOCK
}

/// Checks that every extent of every slice is counted exactly once, even while operations are in flight.
pub(super) fn check_sums(world: &World) {
    check_slice_usage(&world.core);
    for slice in world.core.slices() {
        let space = sum(&world.core.space_in_parts(slice.spec.nsid.0, 7));
        let all = space.live_bytes + space.snapshots_bytes + space.reclaimable_bytes;
        let unmapped = world.unpacking_extents(slice.spec.nsid.0) * u64::from(EXTENT_BYTES);
        assert_eq!(all + unmapped, slice.used_blocks * BLOCK, "{space:?}");
        let free = |(_, bytes): &(Generation, u64)| *bytes <= space.snapshots_bytes;
        assert!(space.exclusive.iter().all(free), "{space:?}");
    }
}

/// Checks that counting the slices' space in steps gives the same result as counting it at once.
pub(super) fn check_slice_usage(core: &Core) {
    let mut allocated: BTreeMap<Nsid, u64> = BTreeMap::new();
    let mut next = Some(Cursor::default());
    while let Some(from) = next {
        let usage = core.slice_usage(from, 2);
        for (nsid, bytes) in usage.allocated_bytes {
            *allocated.entry(nsid).or_default() += bytes;
        }
        assert!(usage.next.is_none_or(|next| next > from), "{next:?}");
        next = usage.next;
    }
    for slice in core.slices() {
        assert_eq!(allocated[&slice.spec.nsid], slice.used_blocks * BLOCK);
    }
}

/// Returns the bytes that a slice needs according to the reference model.
fn needed(model: &Model, nsid: u32) -> u64 {
    model.extents_needed(nsid) * u64::from(EXTENT_BYTES)
}

/// Compares a slice's space figures with the model. All merges must have finished, and no command may be in flight.
pub(super) fn check(world: &mut World, nsid: u32) {
    let response = world.ok(nsid, Command::ReadSpace { from: 0 });
    let Response::Space(found) = response else {
        panic!("{response:?}")
    };
    assert_eq!(found, sum(&world.core.space_in_parts(nsid, 1)));
    let all = needed(&world.model, nsid);
    let mut without = world.model.clone();
    let head = world.model.head(nsid);
    let mut generations: Vec<u32> = world.model.generations(nsid).into_keys().collect();
    generations.retain(|g| *g != head);
    let frees = generations.iter().filter_map(|g| {
        let mut one_less = world.model.clone();
        one_less.drop(nsid, *g);
        let freed = all - needed(&one_less, nsid);
        (freed > 0).then_some((Generation(*g), freed))
    });
    let exclusive = frees.collect();
    generations.iter().for_each(|g| without.drop(nsid, *g));
    let live_bytes = needed(&without, nsid);
    let wanted = SliceSpace {
        live_bytes,
        snapshots_bytes: all - live_bytes,
        reclaimable_bytes: 0,
        written_bytes: Some(world.model.blocks_written(nsid) * BLOCK),
        exclusive,
        next: None,
    };
    assert_eq!(found, wanted, "nsid {nsid}");
    for to in world.model.snapshots(nsid) {
        check_cost(world, nsid, to);
    }
}

/// Checks that a rollback needs one extent for each extent in which the snapshot has data for a block that was written
/// or zeroed since.
fn check_cost(world: &mut World, nsid: u32, to: u32) {
    let command = Command::ReadCost {
        from: 0,
        to: Generation(to),
    };
    let response = world.ok(nsid, command);
    let Response::Cost(found) = response else {
        panic!("{response:?}")
    };
    let (mut in_parts, mut from) = (0, Some(0));
    while let Some(at) = from {
        let part = world.core.rollback_cost(nsid, to, at, 1);
        in_parts += part.needed_bytes;
        from = part.next;
    }
    assert_eq!(found.needed_bytes, in_parts);
    let taken = world.model.extents_written_back(nsid, to);
    let wanted = taken * u64::from(EXTENT_BYTES);
    assert_eq!(found.needed_bytes, wanted, "nsid {nsid} to {to}");
}

/// Returns the bytes that deleting a snapshot will free.
pub(super) fn exclusive(world: &World, nsid: u32, generation: Generation) -> u64 {
    let space = sum(&world.core.space_in_parts(nsid, u64::MAX));
    let found = space.exclusive.iter().find(|(g, _)| *g == generation);
    found.map_or(0, |(_, bytes)| *bytes)
}
