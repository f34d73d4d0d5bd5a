//! Gives a packed cell an extent of its own, before a write, a merge or a flatten adds blocks to it (ADR 0062).
//!
//! The cell moves to a new extent. If one of its blocks is bad, the other cells of the shared extent move instead. A bad
//! block therefore keeps its place, and with it everything that the store has recorded about it. If both sides are bad,
//! one of them moves with its damage.

use super::cell::present_mask;
use super::errors::StoreFault;
use super::free_space::Use;
use super::io::{CommandId, Outbox};
use super::leaf::CellKey;
use super::merge_backlog::CopyFailure;
use super::relocation::Move;
use super::salvage::UnreadableBlocks;
use super::slice::Slice;
use super::{Core, Phase};
use crate::limits::{MERGE_COPIES_MAX, PACK_WINDOW_EXTENTS};
use shardmap::units::{EXTENT_BLOCKS, Lba};
use std::collections::BTreeSet;

/// A cell of a slice, by its leaf and its key there.
pub(super) type SliceCell = (u32, CellKey);

/// What waits for a cell to be unpacked, in the order in which the store serves them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Requester {
    /// A write, a preallocation or a flatten, which has checked its own limit of space.
    Command,
    Merge,
}

#[derive(Debug, Default)]
pub(super) struct Unpacking {
    /// The cells that need an extent of their own, by requester and slice.
    wanted: BTreeSet<(Requester, u32, SliceCell)>,
    /// The slices whose merges wait for a free extent.
    starved: BTreeSet<u32>,
    /// The free and the claimed extents when those slices were last examined.
    examined_at: (u32, u64),
    pub(super) unreadable: UnreadableBlocks,
}

impl Unpacking {
    /// Returns whether a merge must let a batch run before it requests more.
    pub(super) fn has_full_batch(&self) -> bool {
        self.wanted.len() >= MERGE_COPIES_MAX
    }
}

impl Slice {
    /// Returns the cells that must leave the extent of a cell which others share. Returns `None` if neither it nor they
    /// can be copied. A merge can wait for repairs. A command cannot, so the side with the lesser damage moves.
    fn cells_to_move(
        &self,
        requester: Requester,
        (number, key): SliceCell,
    ) -> Option<Vec<CellKey>> {
        let failure_of = |key: &CellKey| self.merging.unmovable.get(&(number, key.0)).copied();
        let Some(own) = failure_of(&key) else {
            return Some(vec![key]);
        };
        let leaf = &self.leaves[&number];
        let extent = leaf.get(key).physical;
        let window = leaf.window(key.0 - key.0 % PACK_WINDOW_EXTENTS);
        let others = window.filter(|index| *index != key.0).filter_map(|index| {
            let (generation, _) = leaf
                .cells(index, u32::MAX)
                .find(|(_, c)| c.physical == extent)?;
            Some((index, generation))
        });
        let others: Vec<CellKey> = others.collect();
        let Some(theirs) = others.iter().filter_map(failure_of).max() else {
            return Some(others);
        };
        if requester == Requester::Merge || own.min(theirs) == CopyFailure::Unsalvageable {
            return None;
        }
        Some(if own <= theirs { vec![key] } else { others })
    }
}

impl Core {
    /// Returns the extent of a cell if other cells refer to it too.
    fn extent_with_others(&self, nsid: u32, (number, key): SliceCell) -> Option<u32> {
        let slice = self.slices.get(&nsid).filter(|s| s.removing.is_none())?;
        let extent = slice.leaves.get(&number)?.get(key).physical;
        extent.filter(|extent| self.shared.cells(*extent) > 1)
    }

    fn can_allocate(&self, nsid: u32, purpose: Use) -> bool {
        self.space.free() > 0 && self.available(self.slices.get(&nsid), purpose).extents > 0
    }

    /// Requests the unpacking of a cell in a shared extent. Returns false if that is impossible because of bad blocks.
    fn request_unpack(&mut self, requester: Requester, nsid: u32, cell: SliceCell) -> bool {
        if self.extent_with_others(nsid, cell).is_none() {
            // The other cells have left, but that is not durable yet.
            self.pump_again |= self.flusher.want_new_work();
            return true;
        }
        let is_possible = self.slices[&nsid].cells_to_move(requester, cell).is_some();
        self.pump_again |= is_possible && self.unpacking.wanted.insert((requester, nsid, cell));
        is_possible
    }

    /// Requests the unpacking of a cell for a command or a flatten, which has checked that an extent is free.
    pub(super) fn unpack(&mut self, nsid: u32, cell: SliceCell) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid];
        let (number, (index, _)) = cell;
        let lba = Lba(slice.extent_number(number, index) * u64::from(EXTENT_BLOCKS));
        let nsid = slice.spec.nsid;
        if !matches!(self.phase, Phase::Serving) {
            return Err(StoreFault::Stopping);
        }
        if slice.removing.is_some() {
            return Err(StoreFault::UnknownSlice { nsid });
        }
        if self.request_unpack(Requester::Command, nsid.0, cell) {
            return Ok(());
        }
        // The errors may have been transient, so the next command tries again.
        let slice = self.slices.get_mut(&nsid.0).expect("just seen");
        slice
            .merging
            .unmovable
            .retain(|(leaf, _), _| *leaf != number);
        slice.merging.leaves.insert(number);
        self.merge.add(nsid.0);
        Err(StoreFault::CannotUnpack { nsid, lba })
    }

    /// Returns whether a command may proceed, because `shared` is empty. Otherwise it has been parked until these cells
    /// are unpacked, or has failed.
    pub(super) fn obtain_unpacked(
        &mut self,
        id: CommandId,
        shared: &[SliceCell],
        out: &mut Outbox,
    ) -> bool {
        if shared.is_empty() {
            return true;
        }
        let nsid = self.active_mut(id).nsid;
        match shared.iter().try_for_each(|cell| self.unpack(nsid, *cell)) {
            Ok(()) => self.parked.push_back(id),
            Err(fault) => self.finish(id, Err(fault), out),
        }
        false
    }

    /// Requests the unpacking of a cell for a merge. Returns false if the merge must leave the cell for now.
    pub(super) fn unpack_for_merge(&mut self, nsid: u32, cell: SliceCell) -> bool {
        if self.extent_with_others(nsid, cell).is_none() || self.can_allocate(nsid, Use::Copy) {
            return self.request_unpack(Requester::Merge, nsid, cell);
        }
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        slice.merging.starved.insert(cell.0);
        self.unpacking.starved.insert(nsid);
        false
    }

    /// Resumes the merges that have waited for a free extent.
    pub(super) fn resume_starved_merges(&mut self) {
        let space = (self.space.free(), self.claimed.extents);
        if std::mem::replace(&mut self.unpacking.examined_at, space) == space {
            return;
        }
        let starved = self.unpacking.starved.iter().copied();
        for nsid in Vec::from_iter(starved.filter(|nsid| self.can_allocate(*nsid, Use::Copy))) {
            self.unpacking.starved.remove(&nsid);
            self.merge.add(nsid);
            self.merge.ready = true;
        }
    }

    /// Adds one leaf that has waited for a free extent to the slice's merge, if an extent is available, and returns it.
    /// A store that is nearly full would otherwise examine all such leaves for each extent that becomes free.
    pub(super) fn resume_starved_leaf(&mut self, nsid: u32) -> Option<u32> {
        if self.slices[&nsid].merging.starved.is_empty() {
            return None;
        }
        if !self.can_allocate(nsid, Use::Copy) {
            self.unpacking.starved.insert(nsid);
            return None;
        }
        let merging = &mut self.slices.get_mut(&nsid).expect("being merged").merging;
        std::iter::from_fn(|| merging.starved.pop_first()).find(|leaf| merging.leaves.insert(*leaf))
    }

    /// Starts a batch for the wanted cells of one slice. A request that is obsolete or lacks space is dropped, and the
    /// command or merge that made it decides again.
    pub(super) fn continue_unpacking(&mut self, out: &mut Outbox) {
        let Some(&(requester, nsid, _)) =
            self.unpacking.wanted.first().filter(|_| !self.is_copying())
        else {
            return;
        };
        let purpose = match requester {
            Requester::Command => Use::Host,
            Requester::Merge => Use::Copy,
        };
        let (mut moves, mut new_extents) = (Vec::<Move>::new(), Vec::new());
        while new_extents.len() < MERGE_COPIES_MAX
            && self
                .unpacking
                .wanted
                .first()
                .is_some_and(|&(by, of, _)| (by, of) == (requester, nsid))
            && let Some((.., cell)) = self.unpacking.wanted.pop_first()
        {
            let may_start =
                matches!(self.phase, Phase::Serving) && self.can_allocate(nsid, purpose);
            let is_untouched = |from: &u32| may_start && moves.iter().all(|it| it.from != *from);
            if let Some(from) = self.extent_with_others(nsid, cell).filter(is_untouched)
                && let Some(keys) = self.slices[&nsid].cells_to_move(requester, cell)
            {
                let (leaf, (_, generation)) = cell;
                let to = self.allocate_extent(nsid, generation, None);
                new_extents.push(to);
                self.counts.extents_unpacked += 1;
                moves.extend(keys.into_iter().map(|key| {
                    let slice = &self.slices[&nsid];
                    let mask = present_mask(slice.leaves[&leaf].get(key).states);
                    Move {
                        leaf,
                        key,
                        from,
                        to,
                        mask,
                        failed_before: slice.merging.unmovable.get(&(leaf, key.0)).copied(),
                    }
                }));
            }
        }
        if moves.is_empty() {
            (self.merge.ready, self.pump_again) = (true, true);
            self.retry_parked(out);
        } else {
            let slice = &self.slices[&nsid];
            let extents = moves
                .iter()
                .map(|it| slice.extent_number(it.leaf, it.key.0));
            let run = extents
                .filter_map(|it| self.flusher.want_extents(nsid, it..=it))
                .max();
            self.start_relocation(nsid, moves, new_extents, run);
        }
    }
}
