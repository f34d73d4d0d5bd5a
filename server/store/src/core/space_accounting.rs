//! Space accounting: how much of a slice's space is live, used by snapshots, or reclaimable.
//!
//! The figures come from the extent map alone, a bounded part at a time. They count whole extents as they will be once
//! all merges have finished, so they show how much space is about to be freed and how much a deletion would free.
//!
//! The cells of an extent that one generation owns are merged into one ([`inherited`]). *Live* space is what would
//! remain if all cells were merged, as if no snapshot existed. Snapshot space is what the snapshots need in addition.
//! *Reclaimable* space is what is freed when each generation merges its own cells, and when the offloaded cells of
//! an S3 slice are freed.

use super::Core;
use super::cell::{Cell, inherited};
use super::errors::StoreFault;
use super::generations::Generations;
use super::io::{CommandId, Effect, Outbox, Response};
use super::leaf::Leaf;
use super::slice::Slice;
use super::status::SliceSpace;
use crate::limits::SPACE_CELLS_MAX;
use shardmap::units::{EXTENT_BYTES, Generation, Nsid};
use std::collections::BTreeMap;

/// Running totals, in extents.
#[derive(Debug, Default)]
struct Totals {
    live: u64,
    snapshots: u64,
    reclaimable: u64,
    /// For each snapshot, the extents that only this snapshot needs.
    exclusive: BTreeMap<u32, u64>,
}

/// The cell that one generation will have for an extent after it has merged its cells.
#[derive(Clone, Copy, Debug)]
struct Merged {
    owner: u32,
    cell: Cell,
}

impl Totals {
    /// Adds a leaf in which every extent has at most one cell.
    fn add_single_generation(&mut self, leaf: &Leaf) {
        self.live += u64::from(leaf.allocated());
    }

    /// Adds the cells of one extent, given newest first. Returns the number of cells.
    fn add(&mut self, generations: &Generations, cells: impl Iterator<Item = (u32, Cell)>) -> u64 {
        let (mut count, mut allocated, mut retained) = (0, 0, 0);
        let mut all: Option<Cell> = None;
        let (mut newer, mut current): (Option<Merged>, Option<Merged>) = (None, None);
        for (generation, cell) in cells {
            count += 1;
            allocated += u64::from(cell.physical.is_some());
            if generations.is_offloaded(generation) {
                continue;
            }
            all = Some(all.map_or(cell, |newer| inherited(newer, cell)));
            let owner = generations.owner_of(generation);
            match &mut current {
                Some(merged) if merged.owner == owner => merged.cell = inherited(merged.cell, cell),
                Some(_) | None => {
                    if let Some(merged) = current {
                        retained += self.close(generations, newer, merged);
                        newer = Some(merged);
                    }
                    current = Some(Merged { owner, cell });
                }
            }
        }
        if let Some(merged) = current {
            retained += self.close(generations, newer, merged);
        }
        let live = u64::from(all.is_some_and(|cell| cell.physical.is_some()));
        self.live += live;
        self.snapshots += retained - live;
        self.reclaimable += allocated - retained;
        count
    }

    /// Accounts for the merged cell of one generation. Returns 1 if it needs a physical extent, and counts that extent
    /// as exclusive if deleting the generation would free it.
    fn close(&mut self, generations: &Generations, newer: Option<Merged>, merged: Merged) -> u64 {
        let Merged { owner, cell } = merged;
        if cell.physical.is_none() {
            return 0;
        }
        // On deletion the next generation inherits the cell, and keeps the extent if it needs the data and has no
        // extent of its own.
        let next = newer.filter(|n| n.owner == generations.owner_of(owner + 1));
        let frees = next.is_some_and(|next| {
            next.cell.physical.is_some() || inherited(next.cell, cell).physical.is_none()
        });
        if frees {
            *self.exclusive.entry(owner).or_default() += 1;
        }
        1
    }

    fn into_report(self, next: Option<u64>) -> SliceSpace {
        let bytes = |extents: u64| extents * u64::from(EXTENT_BYTES);
        let exclusive = self.exclusive.into_iter();
        SliceSpace {
            live_bytes: bytes(self.live),
            snapshots_bytes: bytes(self.snapshots),
            reclaimable_bytes: bytes(self.reclaimable),
            exclusive: exclusive
                .map(|(generation, extents)| (Generation(generation), bytes(extents)))
                .collect(),
            next,
        }
    }
}

impl Slice {
    /// Computes the space usage starting at extent `from`, and stops after about `cells_max` cells.
    fn space(&self, from: u64, cells_max: u64) -> SliceSpace {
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
            let has_offloaded = leaf.has_generations_upto(self.generations.offloaded_upto());
            if leaf.generation_counts().len() < 2 && skipped == 0 && !has_offloaded {
                totals.add_single_generation(leaf);
                visited += 1;
                continue;
            }
            for index in skipped..leaf.extents() {
                if visited >= cells_max {
                    return totals.into_report(Some(start + u64::from(index)));
                }
                visited += 1 + totals.add(&self.generations, leaf.cells(index, u32::MAX));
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
        let space = slice.space(from, SPACE_CELLS_MAX);
        out.push(Effect::respond(id, Ok(Response::Space(space))));
        Ok(())
    }
}

#[cfg(test)]
impl Core {
    pub(super) fn space_in_parts(&self, nsid: u32, cells_max: u64) -> Vec<SliceSpace> {
        let slice = &self.slices[&nsid];
        let mut parts = vec![slice.space(0, cells_max)];
        while let Some(next) = parts.last().and_then(|part| part.next) {
            parts.push(slice.space(next, cells_max));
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
        totals.add(&generations, cells.iter().copied());
        let exclusive = totals.exclusive.into_iter().collect();
        (
            [totals.live, totals.snapshots, totals.reclaimable],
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
