//! Merges deleted snapshots into the next generation, to reclaim their space.
//!
//! When a snapshot is deleted, the next generation owns its cells immediately, because a lookup takes the newest cell
//! regardless of which generation wrote it (see `Generations::owned_by`). Only the space remains to be reclaimed. Where
//! a generation owns two cells of one extent, the older is merged into the newer. This changes only the map if one
//! physical extent is enough, and otherwise copies blocks in the cheaper direction: forward, the blocks that the newer
//! cell lacks, or backward, the blocks that it has (see `merge_backward`). No step changes what any generation reads,
//! so a crash between any two steps is safe.
//!
//! A merge never copies into a shared extent. If neither cell has an extent of its own, the newer one is unpacked first.
//! While the store has no space for that, the merge leaves these two cells and frees all others.
//!
//! Merge steps and checkpoints exclude each other. A checkpoint page never includes the effect of a step that replay
//! would apply again, so replay sees exactly the cells that the step saw. Steps are appended only while the journal has
//! space for them, so a checkpoint never waits for a step that is itself waiting for the checkpoint.

use super::active::FirstWrite;
use super::cell::{Cell, known_lanes, present_lanes, present_mask};
use super::checkpoint::Operation;
use super::checksum_cache::{AfterWrite, Check, Requester, Span};
use super::format::entry::{Entry, Merge as MergeEntry};
use super::io::{CopyIo, Effect, IoKind, Outbox};
use super::leaf::{CellKey, Leaf};
use super::merge_backlog::CopyFailure;
use super::merge_backward::{BackwardBatch, BackwardCopy, is_full_batch};
use super::pages::Pages;
use super::relocation::Relocation;
use super::slice::Slice;
use super::{Core, Phase, Waiter};
use crate::limits::{MERGE_COPIES_MAX, MERGE_STEPS_MAX};
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Lba};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// A copy in progress of one extent's blocks from an older cell to a newer one.
#[derive(Debug)]
struct Copy {
    extent: u64,
    /// Generation and physical extent of the older cell.
    from: u32,
    source: u32,
    write: FirstWrite,
    failed: bool,
}

/// A batch of copies within one leaf, whose checksums are written together.
#[derive(Debug)]
struct Copying {
    nsid: u32,
    /// The batch's interval in the slice's drain.
    interval: u64,
    copies: Vec<Copy>,
    ios: u32,
}

#[derive(Debug, Default)]
pub(super) struct Merge {
    /// Something has changed since merging was last attempted.
    pub(super) ready: bool,
    slices: BTreeSet<u32>,
    /// Merging must wait until the device operations of this drain interval have finished. They may be writes into
    /// cells that have since been inherited.
    after: Option<u64>,
    /// Merge steps have been appended to the journal but are not durable yet.
    unsettled: bool,
    /// The batch of forward copies in progress, that of backward copies, or that of a relocation. At most one exists.
    copying: Option<Copying>,
    pub(super) backward: Option<BackwardBatch>,
    pub(super) relocation: Option<Relocation>,
    /// Blocks that have become readable, with their slices. A copy that is in progress may still fail because of them.
    confirmed: BTreeSet<(u32, Lba)>,
}

impl Merge {
    pub(super) fn add(&mut self, nsid: u32) {
        self.slices.insert(nsid);
    }

    pub(super) fn on_confirmed(&mut self, nsid: u32, lba: Lba) {
        self.confirmed.insert((nsid, lba));
    }

    /// Returns whether a checkpoint must wait for merge steps to become durable.
    pub(super) const fn is_unsettled(&self) -> bool {
        self.unsettled
    }

    /// Schedules a merge if a changed cell's generation owns another cell of the same extent, because one may now hide
    /// the other.
    pub(super) fn cell_changed(&mut self, slice: &mut Slice, number: u32, key: CellKey) {
        let own = slice
            .generations
            .owned_by(slice.generations.owner_of(key.1));
        if slice.leaves[&number].has_another(key, own) {
            slice.merging.changed(number, key.0);
            self.slices.insert(slice.spec.nsid.0);
        }
    }

    /// Returns whether blocks are being copied, or are not yet recorded in the map.
    pub(super) const fn is_copying(&self) -> bool {
        self.copying.is_some() || self.backward.is_some() || self.relocation.is_some()
    }
}

/// The work of one round of merging, whose steps are journaled together.
struct Round {
    /// The physical extents that the steps have freed.
    freed: Vec<u32>,
    /// The number of steps that may still be taken.
    steps: usize,
    /// The extents that are planned for a batch of backward copies. They may lie in several leaves of a slice.
    backward: Vec<BackwardCopy>,
    /// Some leaf must wait for a flush or for writes in flight.
    blocked: bool,
}

enum Outcome {
    /// Nothing is left to do.
    Done,
    /// The merge must wait for changes that are not durable yet, or for writes in flight.
    Blocked,
    /// The round has steps or backward copies for the leaf, and has space for more. The next round continues.
    Planned,
    /// Work remains for a later round, because this round's limit is reached or blocks must be copied.
    Busy,
    /// Only cells are left that cannot be unpacked now.
    Stuck,
}

/// Returns the newest pair of generations in a leaf of which the newer has inherited the older. `inherited` is ordered
/// newest first, and is walked in step with the leaf's generations, because each list can have a thousand entries.
fn newest_merge_pair(
    inherited: impl Iterator<Item = RangeInclusive<u32>>,
    leaf: &Leaf,
) -> Option<(u32, u32)> {
    let mut counts = leaf.generation_counts();
    for own in inherited {
        while let [rest @ .., newest] = counts
            && newest.generation > *own.end()
        {
            counts = rest;
        }
        let [.., older, newer] = counts else {
            return None;
        };
        if own.contains(&older.generation) {
            return Some((older.generation, newer.generation));
        }
    }
    None
}

/// Returns the blocks that are present in the older cell and absent in the newer, as two-bit lanes with the low bit
/// set.
pub(super) const fn blocks_to_copy(older: Cell, newer: Cell) -> u32 {
    present_lanes(older.states) & !known_lanes(newer.states)
}

/// Frees the cells pages that a leaf no longer needs.
fn free_unused_pages(leaf: &mut Leaf, pages: &mut Pages) {
    for (free, grew) in leaf.join_pages() {
        pages.release(free);
        if let Some(page) = grew {
            pages.touch(page);
        }
    }
}

impl Core {
    /// Schedules the merges after a snapshot was deleted and the next generation has inherited its cells.
    pub(super) fn inherit(&mut self, nsid: u32, generation: u32) {
        let slice = self.slices.get_mut(&nsid).expect("had the snapshot");
        let own = slice
            .generations
            .owned_by(slice.generations.owner_of(generation));
        let leaves = slice.leaves.iter();
        let two = leaves.filter(|(_, leaf)| leaf.generation_counts_in(&own).len() > 1);
        let two: Vec<u32> = two.map(|(number, _)| *number).collect();
        slice.merging.leaves.extend(two);
        slice.merging.retry_all();
        self.merge.slices.insert(nsid);
        self.merge.after = Some(self.data.next_interval());
        self.merge.ready = true;
    }

    /// Resumes unfinished merges, and the freeing of offloaded cells, after the store was opened.
    pub(super) fn resume_merges(&mut self) {
        self.compact_all_pages();
        for (nsid, slice) in &mut self.slices {
            let inherited: Vec<_> = slice.generations.inherited().collect();
            let leaves = slice.leaves.iter();
            let unfinished =
                leaves.filter(|(_, l)| newest_merge_pair(inherited.iter().cloned(), l).is_some());
            let unfinished: Vec<u32> = unfinished.map(|(number, _)| *number).collect();
            slice.merging.leaves.extend(unfinished);
            if !slice.merging.leaves.is_empty() {
                self.merge.slices.insert(*nsid);
            }
        }
        let offloaded = self
            .slices
            .iter()
            .filter(|(_, s)| s.generations.offloaded().is_some());
        for nsid in offloaded.map(|(nsid, _)| *nsid).collect::<Vec<_>>() {
            self.schedule_freeing(nsid);
        }
        self.schedule_reclaim_of_all();
        self.merge.ready = true;
    }

    /// Returns whether a merge or a flatten is copying blocks of an extent in the range. That extent must not change in
    /// the meantime.
    pub(super) fn is_merging(&self, nsid: u32, range: BlockRange) -> bool {
        let overlaps = |extent: u64| {
            let first = extent * u64::from(EXTENT_BLOCKS);
            range.start().0 < first + u64::from(EXTENT_BLOCKS) && first < range.end().0
        };
        let copying = self.merge.copying.as_ref().filter(|c| c.nsid == nsid);
        let backward = self.merge.backward.as_ref();
        let flatten = self.flatten_batch.as_ref();
        copying.is_some_and(|c| c.copies.iter().any(|copy| overlaps(copy.extent)))
            || backward.is_some_and(|batch| batch.extents(nsid).any(overlaps))
            || flatten.is_some_and(|batch| batch.extents(nsid).any(overlaps))
    }

    /// Returns whether merges may still free extents, either those in progress or those that wait for a flush.
    pub(super) fn merges_may_free_space(&self) -> bool {
        let merge = &self.merge;
        let may_begin = merge.ready || !self.flusher.is_settled();
        merge.unsettled || merge.is_copying() || !merge.slices.is_empty() && may_begin
    }

    /// Returns whether the journal has space for merge steps, and no checkpoint excludes them.
    pub(super) fn may_append_merge_steps(&self) -> bool {
        !self.journal.is_filling()
            && !self.journal.has_backlog()
            && !self.checkpoint_excludes(Operation::MergeStep)
    }

    /// Schedules another attempt for the copies that failed on blocks which have been confirmed since.
    fn retry_confirmed(&mut self) {
        while !self.merge.is_copying()
            && let Some((nsid, lba)) = self.merge.confirmed.pop_first()
        {
            let Some(slice) = self.slices.get_mut(&nsid) else {
                continue;
            };
            let (leaf, index) = slice.locate(lba);
            if slice.merging.retry_extent(leaf, index) {
                self.merge.add(nsid);
                self.merge.ready = true;
            }
        }
    }

    /// Returns the slice for which a merge, a relocation or a flatten is copying.
    pub(super) fn copying_slice(&self) -> u32 {
        let forward = self.merge.copying.as_ref().map(|batch| batch.nsid);
        let backward = self.merge.backward.as_ref().map(|batch| batch.nsid);
        let flatten = self.flatten_batch.as_ref().map(|batch| batch.nsid);
        forward
            .or(backward)
            .or(flatten)
            .or(self.merge.relocation.as_ref().map(|batch| batch.nsid))
            .expect("a copy is in flight")
    }

    pub(super) fn continue_merge(&mut self, out: &mut Outbox) {
        self.retry_confirmed();
        self.resume_starved_merges();
        let busy = self.merge.unsettled || self.is_copying();
        if !self.merge.ready || busy || !self.may_append_merge_steps() {
            return;
        }
        let may_begin = self
            .merge
            .after
            .is_none_or(|interval| self.data.is_drained(interval));
        if !matches!(self.phase, Phase::Serving) || !may_begin {
            return;
        }
        (self.merge.ready, self.merge.after) = (false, None);
        let mut round = Round {
            freed: Vec::new(),
            steps: MERGE_STEPS_MAX,
            backward: Vec::new(),
            blocked: false,
        };
        // Offloaded cells come first: they need no copy, and must not wait for a long merge of another slice.
        for nsid in self.merge.slices.clone() {
            round.blocked |= self.free_offloaded(nsid, &mut round.steps, &mut round.freed);
        }
        let mut appended = false;
        for nsid in self.merge.slices.clone() {
            self.merge_slice(nsid, &mut round, out);
            // Only one batch is copied at a time. If a forward batch has started, a later round plans this one again.
            if !round.backward.is_empty() && self.merge.copying.is_none() {
                appended = self.start_backward(nsid, std::mem::take(&mut round.backward));
                self.merge.ready = true;
            }
            if self.merge.ready {
                break;
            }
        }
        if appended || round.steps < MERGE_STEPS_MAX {
            self.wait_for_merge_steps(round.freed);
        } else if round.blocked {
            self.flusher.want();
            self.start_flush_run(out);
        }
        self.continue_backward(out);
        // Retry parked writes even if nothing was freed, so that their wait for space can time out.
        self.retry_parked(out);
        self.start_journal_record(out);
    }

    /// Merges the leaves of a slice. Sets `ready` if the round must end before all of them were visited.
    fn merge_slice(&mut self, nsid: u32, round: &mut Round, out: &mut Outbox) {
        // Start no new copy for a slice that is being removed, because the removal waits only for earlier copies.
        let Some(slice) = self.slices.get(&nsid).filter(|s| s.removing.is_none()) else {
            self.merge.slices.remove(&nsid);
            return;
        };
        let mut leaves = slice.merging.leaves.clone().into_iter();
        while let Some(number) = leaves.next().or_else(|| self.resume_starved_leaf(nsid)) {
            match self.merge_leaf(nsid, number, round, out) {
                Outcome::Done | Outcome::Stuck => {
                    let slice = self.slices.get_mut(&nsid).expect("just seen");
                    slice.merging.leaves.remove(&number);
                    self.schedule_packing(nsid, number..=number, 1);
                }
                Outcome::Planned => {}
                Outcome::Blocked => round.blocked = true,
                Outcome::Busy => {
                    self.merge.ready = true;
                    return;
                }
            }
        }
        if self.slices[&nsid].merging.is_done() {
            self.merge.slices.remove(&nsid);
            self.recount_excluded_extents(nsid);
        }
    }

    /// Holds back checkpoints and further merge steps until the steps just appended are durable, and then frees the
    /// extents.
    pub(super) fn wait_for_merge_steps(&mut self, freed: Vec<u32>) {
        let ticket = self.journal.newest_pending().expect("steps were appended");
        self.merge.unsettled = true;
        self.wait_for(ticket, Waiter::Freed(freed.into()));
        self.wait_for(ticket, Waiter::Merged);
    }

    pub(super) const fn on_merged(&mut self) {
        self.merge.unsettled = false;
        self.merge.ready = true;
    }

    /// Performs merge steps in one leaf until it is done, is blocked, or has used up the round's budget.
    fn merge_leaf(
        &mut self,
        nsid: u32,
        number: u32,
        round: &mut Round,
        out: &mut Outbox,
    ) -> Outcome {
        loop {
            let slice = &self.slices[&nsid];
            let leaf = &slice.leaves[&number];
            let Some((from, to)) = newest_merge_pair(slice.generations.inherited(), leaf) else {
                return self.finish_leaf(nsid, number, &mut round.steps);
            };
            let mut both = leaf.extents_of_both(from, to);
            let all = both.len();
            let failed = &slice.merging.failed;
            both.retain(|index| failed.get(&(number, *index)) != Some(&(from, to)));
            if both.is_empty() && all > 0 {
                return Outcome::Done;
            }
            let outcome = match both.is_empty() {
                true => self.merge_rest(nsid, number, from, to, &mut round.steps),
                false => self.merge_extents(nsid, number, &both, (from, to), round, out),
            };
            match outcome {
                Outcome::Done => {}
                Outcome::Stuck => return self.merge_around(nsid, number, round, out),
                Outcome::Blocked | Outcome::Planned | Outcome::Busy => return outcome,
            }
        }
    }

    /// Merges the cells that two generations have for these extents.
    fn merge_extents(
        &mut self,
        nsid: u32,
        number: u32,
        indexes: &[u16],
        (from, to): (u32, u32),
        round: &mut Round,
        out: &mut Outbox,
    ) -> Outcome {
        let (mut outcome, mut to_copy) = (Outcome::Done, Vec::new());
        for &index in indexes {
            let full = to_copy.len() == MERGE_COPIES_MAX || is_full_batch(&round.backward);
            if round.steps == 0 || full || self.unpacking.has_full_batch() {
                outcome = Outcome::Busy;
                break;
            }
            match self.merge_extent(nsid, number, index, from, to, round) {
                Outcome::Done => round.steps -= 1,
                Outcome::Busy => to_copy.push(index),
                Outcome::Stuck if !matches!(outcome, Outcome::Done) => {}
                waits @ (Outcome::Blocked | Outcome::Planned | Outcome::Stuck) => outcome = waits,
            }
        }
        if to_copy.is_empty() {
            return outcome;
        }
        self.start_copying(nsid, number, &to_copy, from, to, out);
        Outcome::Busy
    }

    /// Continues a leaf whose newest pair of generations is stuck. It merges any two successive cells of an extent that
    /// have the same owner, so that the stuck cells hold back no other space.
    fn merge_around(
        &mut self,
        nsid: u32,
        number: u32,
        round: &mut Round,
        out: &mut Outbox,
    ) -> Outcome {
        let slice = &self.slices[&nsid];
        let (leaf, generations) = (&slice.leaves[&number], &slice.generations);
        let mut pairs: BTreeMap<(u32, u32), Vec<u16>> = BTreeMap::new();
        for index in
            (0..leaf.extents()).filter(|i| !slice.merging.failed.contains_key(&(number, *i)))
        {
            let written = || {
                leaf.cells(index, u32::MAX)
                    .map(|(generation, _)| generation)
            };
            for (from, to) in written().skip(1).zip(written()) {
                if generations.owner_of(from) >= to {
                    pairs.entry((from, to)).or_default().push(index);
                }
            }
        }
        let steps = round.steps;
        for (pair, indexes) in pairs {
            match self.merge_extents(nsid, number, &indexes, pair, round, out) {
                Outcome::Stuck if round.steps == steps => {}
                // The steps have changed which cells are successive.
                Outcome::Done | Outcome::Stuck => return Outcome::Planned,
                waits @ (Outcome::Blocked | Outcome::Planned | Outcome::Busy) => return waits,
            }
        }
        Outcome::Stuck
    }

    /// Frees the pages that a leaf no longer needs, now that its cells are merged.
    fn finish_leaf(&mut self, nsid: u32, number: u32, steps: &mut usize) -> Outcome {
        if !self.may_drop_leaf(nsid, number) {
            self.compact_pages(nsid, number);
            return Outcome::Done;
        }
        // An entry for one of its cells must not follow the entry that drops the leaf.
        if self
            .flusher
            .are_pending(nsid, self.slices[&nsid].extents_of(number))
        {
            return Outcome::Blocked;
        }
        if *steps == 0 {
            return Outcome::Busy;
        }
        *steps -= 1;
        self.drop_leaf(nsid, number);
        Outcome::Done
    }

    /// Merges one extent for which both generations have a cell. Returns `Busy` if blocks must be copied forward first.
    fn merge_extent(
        &mut self,
        nsid: u32,
        number: u32,
        index: u16,
        from: u32,
        to: u32,
        round: &mut Round,
    ) -> Outcome {
        let extent = self.slices[&nsid].extent_number(number, index);
        if self.is_healing_extent(nsid, extent) {
            return Outcome::Blocked;
        }
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let leaf = slice.leaves.get_mut(&number).expect("being merged");
        let pinned = leaf.is_pinned((index, from)) || leaf.is_pinned((index, to));
        if pinned || self.flusher.is_pending(nsid, extent) {
            return Outcome::Blocked;
        }
        let (older, newer) = (leaf.get((index, from)), leaf.get((index, to)));
        if blocks_to_copy(older, newer) != 0 && newer.physical.is_some() {
            return if let Some(copy) = self.plan_backward(nsid, number, index, from, to) {
                round.backward.push(copy);
                Outcome::Planned
            } else if !self.is_shared(newer) {
                Outcome::Busy
            } else if self.unpack_for_merge(nsid, (number, (index, to))) {
                Outcome::Blocked
            } else {
                Outcome::Stuck
            };
        }
        for generation in [from, to] {
            self.pages.touch(leaf.page_of((index, generation)));
        }
        let named = leaf.merge(index, from, to);
        if let Some(freed) = named.expect("nothing is left to be copied") {
            round.freed.push(freed);
            self.unmap_extent(nsid, freed);
        }
        self.counts.cells_moved += 1;
        self.append_merge(nsid, extent, 1, from, to);
        Outcome::Done
    }

    /// Reassigns the remaining cells of one generation to the other, once no extent has a cell in both.
    fn merge_rest(
        &mut self,
        nsid: u32,
        number: u32,
        from: u32,
        to: u32,
        steps: &mut usize,
    ) -> Outcome {
        if *steps == 0 {
            return Outcome::Busy;
        }
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let first = slice.extent_number(number, 0);
        let leaf = slice.leaves.get_mut(&number).expect("being merged");
        let last = first + u64::from(leaf.extents()) - 1;
        let pinned = leaf.has_pins(from) || leaf.has_pins(to);
        if pinned || self.flusher.are_pending(nsid, first..=last) {
            return Outcome::Blocked;
        }
        *steps -= 1;
        let count = leaf.extents().into();
        self.counts.cells_moved += leaf.extents_with(from).len() as u64;
        self.move_cells(nsid, number, from, to);
        self.append_merge(nsid, first, count, from, to);
        Outcome::Done
    }

    /// Reassigns all cells of a generation in a leaf to the next generation. No extent may have a cell in both.
    pub(super) fn move_cells(&mut self, nsid: u32, number: u32, from: u32, to: u32) {
        self.compact_pages(nsid, number);
        let slice = self.slices.get_mut(&nsid).expect("has the leaf");
        let leaf = slice.leaves.get_mut(&number).expect("is there");
        let changed = leaf.pages_with(from, to);
        changed.into_iter().for_each(|page| self.pages.touch(page));
        leaf.absorb(from, to);
    }

    fn append_merge(&mut self, nsid: u32, extent: u64, count: u32, from: u32, to: u32) {
        self.journal.append(&Entry::Merged(MergeEntry {
            nsid,
            from,
            to,
            extent,
            count,
        }));
    }

    fn compact_pages(&mut self, nsid: u32, number: u32) {
        assert!(
            !self.checkpoint_excludes(Operation::MergeStep),
            "pages must not be compacted during a checkpoint"
        );
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let leaf = slice.leaves.get_mut(&number).expect("being merged");
        free_unused_pages(leaf, &mut self.pages);
    }

    /// Compacts the cells pages of all leaves. Replay needs this, because compaction is not journaled.
    pub(super) fn compact_all_pages(&mut self) {
        let leaves = self.slices.values_mut().flat_map(|s| s.leaves.values_mut());
        leaves.for_each(|leaf| free_unused_pages(leaf, &mut self.pages));
    }

    /// Starts copying blocks from the older cells to the newer ones. The copies count as first writes of the newer
    /// cells.
    fn start_copying(
        &mut self,
        nsid: u32,
        number: u32,
        indexes: &[u16],
        from: u32,
        to: u32,
        out: &mut Outbox,
    ) {
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let interval = slice.drain.enter();
        let (mut copies, mut ios) = (Vec::new(), 0);
        for index in indexes {
            let copy = self.start_copy(nsid, number, *index, from, to, &mut ios, out);
            copies.push(copy);
        }
        self.merge.copying = Some(Copying {
            nsid,
            interval,
            copies,
            ios,
        });
    }

    fn start_copy(
        &mut self,
        nsid: u32,
        number: u32,
        index: u16,
        from: u32,
        to: u32,
        ios: &mut u32,
        out: &mut Outbox,
    ) -> Copy {
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let extent = slice.extent_number(number, index);
        let leaf = slice.leaves.get_mut(&number).expect("being merged");
        let (older, newer) = (leaf.get((index, from)), leaf.get((index, to)));
        let [source, target] = [older, newer].map(|cell| cell.physical.expect("both have data"));
        leaf.pin((index, to));
        let mask = present_mask(blocks_to_copy(older, newer));
        *ios += self.copy_blocks(source, target, mask, out);
        Copy {
            extent,
            from,
            source,
            write: FirstWrite {
                leaf: number,
                key: (index, to),
                mask,
            },
            failed: false,
        }
    }

    /// Starts copying blocks from one physical extent to another, and returns the number of device operations.
    pub(super) fn copy_blocks(
        &mut self,
        source: u32,
        target: u32,
        mask: u16,
        out: &mut Outbox,
    ) -> u32 {
        let [source, target] = [source, target].map(|e| self.sb.geometry.extent_offset(e));
        let (mut left, mut ios) = (u32::from(mask), 0);
        while left != 0 {
            let first = left.trailing_zeros();
            let count = (left >> first).trailing_ones();
            left &= u32::MAX << (first + count);
            ios += 1;
            let interval = self.data.enter();
            let at = u64::from(first) * u64::from(BLOCK_BYTES);
            let (from, to) = (self.span(source + at, count), self.span(target + at, count));
            let since = self.begin_io(from, false);
            self.begin_io(to, true);
            let io = self.ios.start(IoKind::Copy(CopyIo {
                interval,
                from,
                to,
                since,
                began: self.failed.now(),
            }));
            out.push(Effect::Copy {
                io,
                from_bytes: source + at,
                to_bytes: target + at,
                len_bytes: count * BLOCK_BYTES,
            });
        }
        ios
    }

    /// Handles a finished copy. `sums` has the checksums of its blocks, unless it has failed.
    pub(super) fn on_copy_io(&mut self, copy: CopyIo, sums: Option<&[u32]>, out: &mut Outbox) {
        self.data.leave(copy.interval);
        if sums.is_some() {
            self.mark_repaired(copy.to, copy.began);
        }
        self.verify_copy(copy, sums, out);
        self.release_drained(out);
    }

    /// The copied blocks are used only if they match the checksums of their source.
    fn verify_copy(&mut self, copy: CopyIo, sums: Option<&[u32]>, out: &mut Outbox) {
        let CopyIo { from, to, .. } = copy;
        if !self.has_checksums() {
            let intact = self.failed.mask(from) == 0; // without checksums, a failed block is bad
            return self.on_copied(from, sums.is_some() && intact, out);
        }
        self.end_write(self.copying_slice(), to, sums);
        match sums {
            Some(sums) if !matches!(self.phase, Phase::Poisoned(_)) => {
                let check = Check::new(Requester::Copy { to }, from, copy.since);
                self.check(check, sums, out);
            }
            Some(_) | None => {
                self.checksums_mut().end(from);
                self.on_copied(from, false, out);
            }
        }
    }

    pub(super) fn on_copied(&mut self, from: Span, good: bool, out: &mut Outbox) {
        if self.flatten_batch.is_some() {
            return self.on_flatten_copied(from, good, out);
        }
        if self.merge.relocation.is_some() {
            return self.on_relocated(from, (!good).then_some(CopyFailure::Uncopyable), out);
        }
        let Some(copying) = &mut self.merge.copying else {
            return self.on_copied_backward(from, good, out);
        };
        copying.ios -= 1;
        let mut copies = copying.copies.iter_mut();
        let copy = copies.find(|copy| from.begins_in(copy.source, copy.write.mask));
        copy.expect("one of them").failed |= !good;
        if copying.ios > 0 {
            return;
        }
        let slice = &self.slices[&copying.nsid];
        let good = copying.copies.iter().filter(|copy| !copy.failed);
        let target = |write: FirstWrite| slice.leaves[&write.leaf].get(write.key).physical;
        let good = good.map(|copy| target(copy.write).expect("pinned"));
        let good: Vec<u32> = good.collect();
        match self
            .checksums
            .as_mut()
            .filter(|_| !self.checksum_log.is_active())
        {
            // The region may have no write-intent bit, so the checksums must be written before the map refers to the
            // blocks. With the checksum journal, the flush run does that.
            Some(checksums) if !good.is_empty() => {
                checksums.start_batch(good.into_iter(), false, AfterWrite::Copied);
            }
            Some(_) | None => self.finish_copies(out),
        }
    }

    /// Finishes a batch of copies whose checksums are written. For a forward batch, it records the successful copies
    /// in the map and remembers those that failed.
    pub(super) fn finish_copies(&mut self, out: &mut Outbox) {
        let Some(done) = self.merge.copying.take() else {
            return self.flush_backward(out);
        };
        if self.config.volatile_cache {
            self.flusher.note_write();
        }
        for copy in done.copies {
            let (write, failed) = (copy.write, copy.failed);
            self.finish_first_write(done.nsid, write, !failed);
            if failed {
                let slice = self.slices.get_mut(&done.nsid).expect("waits for the copy");
                let (index, to) = write.key;
                let extent = (write.leaf, index);
                slice.merging.failed.insert(extent, (copy.from, to));
            }
            self.counts.cells_copied += u64::from(!failed);
        }
        self.end_copy_batch(done.nsid, done.interval, out);
    }

    /// Resumes the commands that waited for a batch of copies.
    pub(super) fn end_copy_batch(&mut self, nsid: u32, interval: u64, out: &mut Outbox) {
        let slice = self.slices.get_mut(&nsid).expect("waits for the copy");
        slice.drain.leave(interval);
        self.merge.ready = true;
        self.on_drained(nsid, out);
        self.retry_parked(out);
    }
}

impl Slice {
    #[cfg(test)]
    pub(super) fn is_merged(&self) -> bool {
        self.merging.is_done()
    }
}

#[cfg(test)]
mod test {
    use super::super::cell::uniform;
    use super::super::format::page::ZERO;
    use super::super::generations::Generations;
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_merge_pair_is_the_newest_pair_without_a_snapshot_between(
            written in prop::collection::btree_set(1u32..40, 0..20),
            snapshots in prop::collection::btree_set(1u32..39, 0..20)
        ) {
            let mut leaf = Leaf::new(1, 64, 100);
            leaf.add_page((0, 1), 2);
            let zeroed = Cell { physical: None, states: uniform(ZERO) };
            written.iter().for_each(|generation| leaf.set((3, *generation), zeroed));
            let pending = snapshots.iter().map(|generation| (*generation, false));
            let generations = Generations::load(39, pending.collect());
            let newest_first: Vec<u32> = written.iter().rev().copied().collect();
            let pairs = newest_first.windows(2).map(|pair| (pair[1], pair[0]));
            let mut alone = pairs.filter(|(older, newer)| snapshots.range(older..newer).next().is_none());
            prop_assert_eq!(newest_merge_pair(generations.inherited(), &leaf), alone.next());
        }
    }
}
