//! Packs the sparse cells of snapshots into shared extents in the background, so that a snapshot costs about what has
//! changed (ADR 0062).
//!
//! Packing works on one *window* of a leaf at a time. It empties the extents that are at most half used into fuller
//! ones, and so needs no free space. A timer paces it, and runs only while some leaf awaits packing.

use super::cell::present_mask;
use super::free_space::Use;
use super::io::{CommandId, Outbox};
use super::leaf::CellKey;
use super::relocation::Move;
use super::slice::Slice;
use super::{Core, Phase};
use crate::limits::{
    PACK_DELAY_MS, PACK_EXTENTS_MAX, PACK_PAUSE_MS, PACK_RUNS_MAX, PACK_SOURCES_MAX,
    PACK_STEP_WINDOWS_MAX, PACK_WAIT_MS, PACK_WINDOW_EXTENTS,
};
use shardmap::units::{EXTENT_BLOCKS, Moment};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::{RangeBounds, RangeInclusive};

#[derive(Debug, Default)]
pub(super) struct Packing {
    /// The leaves that await packing, by slice and number, with the first extent of the next window.
    backlog: BTreeMap<(u32, u32), u16>,
    /// The time of the next step.
    pub(super) due: Option<Moment>,
    /// The slice whose resilver waits for that step.
    awaited: Option<u32>,
}

impl Packing {
    /// Returns the first leaf of a slice that awaits packing.
    fn first_of(&self, nsid: u32) -> Option<(u32, u32)> {
        let mut leaves = self.backlog.range((nsid, 0)..=(nsid, u32::MAX));
        leaves.next().map(|(leaf, _)| *leaf)
    }

    fn pop(&mut self) -> Option<((u32, u32), u16)> {
        match self.awaited.and_then(|nsid| self.first_of(nsid)) {
            Some(leaf) => self.backlog.remove_entry(&leaf),
            None => self.backlog.pop_first(),
        }
    }
}

/// A physical extent, and all cells that refer to it with their present blocks.
#[derive(Clone, Debug)]
struct Occupied {
    extent: u32,
    mask: u16,
    cells: SmallVec<(CellKey, u16), 2>,
}

impl Occupied {
    /// Two cells of one extent of the volume never share, so that a physical extent identifies one of them.
    fn accepts(&self, &((index, _), mask): &(CellKey, u16)) -> bool {
        self.mask & mask == 0 && self.cells.iter().all(|(key, _)| key.0 != index)
    }
}

/// Returns moves that empty some of the extents. Each cell goes to the fullest extent that has space for it.
fn plan(leaf: u32, mut extents: Vec<Occupied>) -> Vec<Move> {
    extents.sort_by_key(|it| it.mask.count_ones());
    extents.truncate(PACK_EXTENTS_MAX);
    let (mut moves, mut runs) = (Vec::<Move>::new(), 0);
    for nth in 0..extents.len().min(PACK_SOURCES_MAX) {
        let (source, fuller) = extents[nth..].split_first_mut().expect("in range");
        let is_target = moves.iter().any(|it| it.to == source.extent);
        if is_target || source.mask.count_ones() > EXTENT_BLOCKS / 2 {
            continue;
        }
        // These cells already share an extent, so they do not compete for a target.
        let target_of = |cell| fuller.iter().rposition(|it| it.accepts(cell));
        let targets: Option<Vec<usize>> = source.cells.iter().map(target_of).collect();
        for (&(key, mask), target) in source.cells.iter().zip(targets.unwrap_or_default()) {
            let target = &mut fuller[target];
            target.mask |= mask;
            target.cells.push((key, mask));
            let (from, to) = (source.extent, target.extent);
            moves.push(Move {
                leaf,
                key,
                from,
                to,
                mask,
                failed_before: None,
            });
            runs += (mask & !(mask << 1)).count_ones();
        }
        if runs >= PACK_RUNS_MAX {
            break;
        }
    }
    moves
}

impl Slice {
    /// Returns the generations whose cells may be packed. The range may be empty.
    ///
    /// It omits the cells that are likely to be written, because a write must first unpack its cell: those of the newest
    /// complete snapshot, which the head inherits if it is deleted, and those into which a flatten copies.
    pub(super) fn packable(&self) -> RangeInclusive<u32> {
        let is_stable = !self.spec.restoring && !self.spec.s3;
        let snapshots = self.generations.snapshots().iter();
        let complete = snapshots.take_while(|(_, pending)| is_stable && !**pending);
        let (last, _) = complete.fold((0, 0), |(_, newest), (next, _)| (newest, *next));
        let flattened = self.spec.parent.map_or(0, |_| self.oldest_generation());
        flattened + 1..=last
    }
}

impl Core {
    pub const fn is_packing(&self) -> bool {
        self.packing.due.is_some()
    }

    /// Schedules the packing of those of these leaves that have packable cells from generation `since` on.
    pub(super) fn schedule_packing(
        &mut self,
        nsid: u32,
        leaves: impl RangeBounds<u32>,
        since: u32,
    ) {
        let slice = &self.slices[&nsid];
        let (first, last) = slice.packable().into_inner();
        let generations = first.max(since)..=last;
        if generations.is_empty() || !self.sb.checksum_journal {
            return;
        }
        for (number, leaf) in slice.leaves.range(leaves) {
            let counts = leaf.generation_counts_in(&generations);
            let is_sparse =
                leaf.written_blocks() + EXTENT_BLOCKS <= leaf.allocated() * EXTENT_BLOCKS;
            if is_sparse && counts.iter().any(|counts| counts.allocated > 0) {
                self.packing.backlog.insert((nsid, *number), 0);
                self.packing
                    .due
                    .get_or_insert(self.now.plus_ms(PACK_DELAY_MS));
            }
        }
    }

    /// Returns whether a write that needs an extent must let the packing catch up. A new replica receives its snapshots
    /// unpacked, and could otherwise fill a store on which it fits easily.
    pub(super) fn waits_for_packing(&mut self, id: CommandId, nsid: u32, generation: u32) -> bool {
        let (slice, now) = (&self.slices[&nsid], self.now);
        let is_ahead = slice.incomplete
            && generation != slice.generations.head()
            && self.packing.first_of(nsid).is_some()
            && self.available(Some(slice), Use::Copy).extents
                < u64::from(self.sb.geometry.extents() / 2)
            && matches!(self.phase, Phase::Serving);
        if !is_ahead
            || now
                >= self
                    .active_mut(id)
                    .short_since
                    .get_or_insert(now)
                    .plus_ms(PACK_WAIT_MS)
        {
            return false;
        }
        self.packing.awaited = Some(nsid);
        self.packing.due = self.packing.due.min(Some(now.plus_ms(PACK_PAUSE_MS)));
        true
    }

    /// Examines the next windows if the timer has expired, and starts a batch for the first that can be packed.
    pub(super) fn continue_packing(&mut self, out: &mut Outbox) {
        if self.packing.due.is_none_or(|due| self.now < due)
            || !matches!(self.phase, Phase::Serving)
        {
            return;
        }
        // Blocks that a merge has released, or that the superblock still lists as failed, are not available yet.
        let must_wait = self.merge.is_unsettled() || self.failed.is_unlisting();
        for _ in 0..PACK_STEP_WINDOWS_MAX {
            if !must_wait && !self.is_copying() {
                self.pack_next_window();
            }
        }
        let has_work = !self.packing.backlog.is_empty();
        self.packing.due = has_work.then(|| self.now.plus_ms(PACK_PAUSE_MS));
        if self.packing.awaited.take().is_some() {
            self.retry_parked(out);
            self.pump_again = true;
        }
    }

    fn pack_next_window(&mut self) {
        let Some(((nsid, number), first)) = self.packing.pop() else {
            return;
        };
        // A leaf that is being merged is scheduled again afterwards.
        let is_ready = |s: &&Slice| s.removing.is_none() && !s.merging.leaves.contains(&number);
        let slice = self.slices.get(&nsid).filter(is_ready);
        let Some(slice) = slice.filter(|slice| slice.leaves.contains_key(&number)) else {
            return;
        };
        let moves = plan(number, self.packable_extents(slice, number, first));
        if moves.is_empty() {
            if u32::from(first + PACK_WINDOW_EXTENTS) < slice.leaf_extents() {
                self.packing
                    .backlog
                    .insert((nsid, number), first + PACK_WINDOW_EXTENTS);
            }
            return;
        }
        self.packing.backlog.insert((nsid, number), first);
        // A power cut must not bring back a cell whose blocks the copies have replaced.
        let run = self.flusher.want_extents(nsid, slice.extents_of(number));
        self.start_relocation(nsid, moves, Vec::new(), run);
    }

    /// Returns the extents of a window that have unused blocks, and all of whose cells may be packed.
    fn packable_extents(&self, slice: &Slice, number: u32, first: u16) -> Vec<Occupied> {
        let (leaf, generations) = (&slice.leaves[&number], slice.packable());
        let mut cells = Vec::new();
        for index in leaf
            .window(first)
            .filter(|i| !slice.merging.unmovable.contains_key(&(number, *i)))
        {
            for (generation, cell) in leaf.cells(index, *generations.end()) {
                let (key, mask) = ((index, generation), present_mask(cell.states));
                let is_sparse = mask != 0 && mask != u16::MAX;
                if is_sparse && generations.contains(&generation) && !leaf.is_pinned(key) {
                    cells.extend(cell.physical.map(|extent| (extent, key, mask)));
                }
            }
        }
        cells.sort_unstable();
        let extents = cells.chunk_by(|a, b| a.0 == b.0).map(|cells| Occupied {
            extent: cells[0].0,
            mask: cells.iter().fold(0, |all, (.., mask)| all | mask),
            cells: cells.iter().map(|&(_, key, mask)| (key, mask)).collect(),
        });
        let is_usable = |it: &Occupied| {
            it.cells.len() == self.shared.cells(it.extent) && !self.failed.has(it.extent, u16::MAX)
        };
        extents.filter(is_usable).collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_plan_empties_its_sources_and_keeps_the_cells_of_an_extent_apart(
            cells in prop::collection::vec((0u16..20, any::<(u16, u16, u16)>()), 0..80)
        ) {
            let occupied = |(extent, &(index, (a, b, c))): (u32, &(u16, (u16, u16, u16)))| {
                let mask = (a & b & c).max(1);
                Occupied { extent, mask, cells: [((index, extent), mask)].into_iter().collect() }
            };
            let mut extents: Vec<Occupied> = (0..).zip(&cells).map(occupied).collect();
            loop {
                let moves = plan(0, extents.clone());
                for it in &moves {
                    prop_assert!(moves.iter().all(|other| other.to != it.from));
                    let target = extents.iter_mut().find(|e| e.extent == it.to).unwrap();
                    prop_assert!(target.mask & it.mask == 0);
                    prop_assert!(target.cells.iter().all(|(key, _)| key.0 != it.key.0));
                    target.mask |= it.mask;
                    target.cells.push((it.key, it.mask));
                }
                extents.retain(|e| moves.iter().all(|it| it.from != e.extent));
                prop_assert_eq!(extents.iter().map(|e| e.cells.len()).sum::<usize>(), cells.len());
                if moves.is_empty() {
                    break;
                }
            }
        }
    }
}
