//! Space accounting: how much of a slice's space is live, used by snapshots, or reclaimable.
//!
//! The figures come from the extent map alone, a bounded part at a time. They count whole extents as they will be once
//! all merges have finished, so they show how much space is about to be freed and how much a deletion would free.
//!
//! The cells of an extent that one generation owns are merged into one ([`inherited`]). *Live* space is what would
//! remain if all cells were merged, as if no snapshot existed. Snapshot space is what the snapshots need in addition.
//! *Reclaimable* space is what is freed when each generation merges its own cells, and when the offloaded cells of
//! an S3 slice are freed.
//!
//! A packed cell counts with its present blocks, and the unused blocks of shared extents count as snapshot space.

use super::Core;
use super::cell::{Cell, inherited, present_lanes};
use super::errors::StoreFault;
use super::generations::Generations;
use super::io::{CommandId, Effect, Outbox, Response};
use super::leaf::Leaf;
use super::merge::blocks_to_copy;
use super::shared_extents::SharedExtents;
use super::slice::Slice;
use super::status::SliceSpace;
use crate::limits::{PACK_WINDOW_EXTENTS, SPACE_CELLS_MAX};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Generation, Nsid};
use std::collections::BTreeMap;

/// Running totals, in blocks.
#[derive(Debug, Default)]
struct Totals {
    live: u64,
    snapshots: u64,
    reclaimable: u64,
    written: u64,
    /// For each snapshot, the blocks that only this snapshot needs.
    exclusive: BTreeMap<u32, u64>,
}

/// A cell of a generation, or the result of merging several, and the blocks of the device that it takes.
#[derive(Clone, Copy, Debug)]
struct Merged {
    owner: u32,
    cell: Cell,
    blocks: u64,
}

impl Merged {
    /// Merges an older cell into this one. If that adds data, the larger of the two allocations remains.
    fn inherit(self, older: Self) -> Self {
        let adds_data = blocks_to_copy(older.cell, self.cell) != 0;
        Self {
            owner: self.owner,
            cell: inherited(self.cell, older.cell),
            blocks: self.blocks.max(older.blocks * u64::from(adds_data)),
        }
    }
}

/// Returns the blocks of the device that count for a cell.
fn blocks_of(cell: Cell, shared: &SharedExtents) -> u64 {
    u64::from(match cell.physical {
        None => 0,
        Some(extent) if shared.cells(extent) > 1 => present_lanes(cell.states).count_ones(),
        Some(_) => EXTENT_BLOCKS,
    })
}

/// Returns the blocks in the shared extents of a window that no cell uses.
fn unused_blocks(leaf: &Leaf, first: u16, shared: &SharedExtents) -> u64 {
    let mut used: BTreeMap<u32, u64> = BTreeMap::new();
    for (_, cell) in leaf
        .window(first)
        .flat_map(|index| leaf.cells(index, u32::MAX))
    {
        if let Some(extent) = cell.physical.filter(|extent| shared.cells(*extent) > 1) {
            *used.entry(extent).or_default() += blocks_of(cell, shared);
        }
    }
    used.values()
        .map(|used| u64::from(EXTENT_BLOCKS) - used)
        .sum()
}

impl Totals {
    /// Adds a leaf in which every extent has at most one cell, and no cell is packed.
    fn add_single_generation(&mut self, leaf: &Leaf) {
        self.live += u64::from(leaf.allocated() * EXTENT_BLOCKS);
    }

    /// Adds the cells of one extent, given newest first. Returns the number of cells.
    fn add(
        &mut self,
        generations: &Generations,
        cells: impl Iterator<Item = (u32, Cell)>,
        shared: &SharedExtents,
    ) -> u64 {
        let (mut count, mut allocated, mut retained) = (0, 0, 0);
        let mut all: Option<Merged> = None;
        let (mut newer, mut current): (Option<Merged>, Option<Merged>) = (None, None);
        for (generation, cell) in cells {
            let (owner, blocks) = (generations.owner_of(generation), blocks_of(cell, shared));
            count += 1;
            allocated += blocks;
            if generations.is_offloaded(generation) {
                continue;
            }
            let older = Merged {
                owner,
                cell,
                blocks,
            };
            all = Some(all.map_or(older, |newer| newer.inherit(older)));
            match &mut current {
                Some(merged) if merged.owner == owner => *merged = merged.inherit(older),
                Some(_) | None => {
                    if let Some(merged) = current {
                        retained += self.close(generations, newer, merged);
                        newer = Some(merged);
                    }
                    current = Some(older);
                }
            }
        }
        if let Some(merged) = current {
            retained += self.close(generations, newer, merged);
        }
        let live = all.map_or(0, |all| all.blocks);
        self.live += live;
        self.snapshots += retained - live;
        self.reclaimable += allocated - retained;
        count
    }

    /// Accounts for the merged cell of one generation, and returns its blocks. Those that deleting the generation would
    /// free count as exclusive.
    fn close(&mut self, generations: &Generations, newer: Option<Merged>, merged: Merged) -> u64 {
        // On deletion the next generation inherits the cell.
        let next = newer.filter(|n| n.owner == generations.owner_of(merged.owner + 1));
        let freed = next.map_or(0, |next| {
            next.blocks + merged.blocks - next.inherit(merged).blocks
        });
        if freed > 0 {
            *self.exclusive.entry(merged.owner).or_default() += freed;
        }
        merged.blocks
    }

    fn into_report(self, next: Option<u64>) -> SliceSpace {
        let bytes = |blocks: u64| blocks * u64::from(BLOCK_BYTES);
        let exclusive = self.exclusive.into_iter();
        SliceSpace {
            live_bytes: bytes(self.live),
            snapshots_bytes: bytes(self.snapshots),
            reclaimable_bytes: bytes(self.reclaimable),
            written_bytes: Some(bytes(self.written)),
            exclusive: exclusive
                .map(|(generation, blocks)| (Generation(generation), bytes(blocks)))
                .collect(),
            next,
        }
    }
}

impl Slice {
    /// Computes the space usage starting at extent `from`, and stops after about `cells_max` cells.
    fn space(&self, from: u64, cells_max: u64, shared: &SharedExtents) -> SliceSpace {
        let mut totals = Totals::default();
        let per_leaf = u64::from(self.leaf_extents());
        let Ok(first) = u32::try_from(from / per_leaf) else {
            return totals.into_report(None);
        };
        let mut visited = 0;
        for (number, leaf) in self.leaves.range(first..) {
            let start = self.extent_number(*number, 0);
            let skipped = u16::try_from(from.saturating_sub(start)).expect("in the leaf");
            if visited >= cells_max {
                return totals.into_report(Some(start));
            }
            if skipped == 0 {
                totals.written += u64::from(leaf.written_blocks());
            }
            let has_offloaded = leaf.has_generations_upto(self.generations.offloaded_upto());
            if leaf.generation_counts().len() < 2
                && skipped == 0
                && !has_offloaded
                && !leaf.is_packed
            {
                totals.add_single_generation(leaf);
                visited += 1;
                continue;
            }
            for index in skipped..leaf.extents() {
                if visited >= cells_max {
                    return totals.into_report(Some(start + u64::from(index)));
                }
                if leaf.is_packed && index.is_multiple_of(PACK_WINDOW_EXTENTS) {
                    let has_snapshots = !self.generations.snapshots().is_empty();
                    let total = if has_snapshots {
                        &mut totals.snapshots
                    } else {
                        &mut totals.live
                    };
                    *total += unused_blocks(leaf, index, shared);
                }
                visited += 1 + totals.add(&self.generations, leaf.cells(index, u32::MAX), shared);
            }
        }
        totals.into_report(None)
    }
}

impl Core {
    pub(super) fn read_space(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        from: u64,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get(&nsid.0).filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        let space = slice.space(from, SPACE_CELLS_MAX, &self.shared);
        out.push(Effect::respond(id, Ok(Response::Space(space))));
        Ok(())
    }
}

#[cfg(test)]
impl Core {
    pub(super) fn space_in_parts(&self, nsid: u32, cells_max: u64) -> Vec<SliceSpace> {
        let slice = &self.slices[&nsid];
        let mut parts = vec![slice.space(0, cells_max, &self.shared)];
        while let Some(next) = parts.last().and_then(|part| part.next) {
            parts.push(slice.space(next, cells_max, &self.shared));
        }
        parts
    }
}

#[cfg(test)]
mod test {
    use super::super::cell::{lanes, uniform, with_state};
    use super::super::format::page::{PRESENT, ZERO};
    use super::*;

    fn cell(physical: u32, present: u16) -> Cell {
        Cell {
            physical: Some(physical),
            states: lanes(present) * PRESENT,
        }
    }

    /// Accounts for the cells of one extent. Returns the live, snapshot and reclaimable extents, and the exclusive
    /// extents of each snapshot.
    fn totals(snapshots: &[u32], cells: &[(u32, Cell)]) -> ([u64; 3], Vec<(u32, u64)>) {
        let snapshots = snapshots.iter().map(|g| (*g, false)).collect();
        let generations = Generations::load(9, snapshots);
        let mut totals = Totals::default();
        totals.add(
            &generations,
            cells.iter().copied(),
            &SharedExtents::default(),
        );
        let exclusive = totals
            .exclusive
            .into_iter()
            .map(|(g, blocks)| (g, blocks / 16))
            .collect();
        (
            [totals.live, totals.snapshots, totals.reclaimable].map(|blocks| blocks / 16),
            exclusive,
        )
    }

    #[test]
    fn an_extent_is_counted_once_as_it_will_be_after_merging() {
        let zero = Cell {
            physical: None,
            states: uniform(ZERO),
        };
        // The head reads data that a snapshot wrote, so deleting the snapshot frees nothing.
        assert_eq!(totals(&[3], &[(3, cell(1, 1))]), ([1, 0, 0], vec![]));
        // The head has its own extent. A merge would copy the blocks that it lacks and free the snapshot's extent.
        assert_eq!(
            totals(&[3], &[(9, cell(2, 1)), (3, cell(1, 0xffff))]),
            ([1, 1, 0], vec![(3, 1)])
        );
        // Zeroed in the head.
        assert_eq!(
            totals(&[3], &[(9, zero), (3, cell(1, 1))]),
            ([0, 1, 0], vec![(3, 1)])
        );
        // Two snapshots share the extent and the head does not use it, so it is freed only when both are deleted.
        assert_eq!(
            totals(&[3, 5], &[(9, zero), (3, cell(1, 1))]),
            ([0, 1, 0], vec![])
        );
        // The snapshot was deleted, and the head hides some or all of its blocks.
        assert_eq!(
            totals(&[], &[(9, cell(2, 1)), (3, cell(1, 0xffff))]),
            ([1, 0, 1], vec![])
        );
        let mixed = Cell {
            physical: None,
            states: with_state(0, 1, ZERO),
        };
        assert_eq!(
            totals(&[], &[(9, mixed), (3, cell(1, 1))]),
            ([0, 0, 1], vec![])
        );
        assert_eq!(
            totals(&[], &[(9, mixed), (3, cell(1, 3))]),
            ([1, 0, 0], vec![])
        );
    }
}
