//! Flattens a clone's slice: copies the blocks that it reads from its parents into its own oldest generation, and then
//! removes its link to the parent (ADR 0048).
//!
//! Only blocks that are absent in the oldest generation are copied, so no step changes what any generation reads. A
//! flatten therefore needs no session, no write-intent bit and no agreement with other replicas. Its progress is not
//! stored: after a restart the scan begins again, and finds nothing to copy where the copies were durable.
//!
//! ```text
//! Counting ──enough space──► Copying ──no inherited block left──► Flushing ──map durable──► the link is removed
//! ```
//!
//! The server drives the work with one command per *step*. `flatten_copy` copies the batches.
//!
//! The copy works in *passes*. A pass in which a copy has failed ends with an error, and the next one retries those
//! extents block by block. Meanwhile the server heals the blocks, or finds that no replica can supply them.

use super::cell::{known_lanes, present_lanes, present_mask, uniform};
use super::checksum_cache::Span;
use super::clones::visible_states;
use super::errors::StoreFault;
use super::flatten_cursor::{FlattenCursor, Inherited, Stage};
use super::format::entry::Entry;
use super::format::page::PRESENT;
use super::free_space::{Amount, Use};
use super::io::{CommandId, Effect, LocalResponse, Outbox, Response};
use super::slice::Slice;
use super::status::{BadBlock, FlattenProgress};
use super::unpacking::SliceCell;
use super::{Core, Phase, Waiter};
use crate::limits::{
    FLATTEN_FAILED_EXTENTS_MAX, FLATTEN_STEP_BATCHES_MAX, FLATTEN_STEP_EXTENTS_MAX,
    LOST_EXTENTS_MAX, MERGE_COPIES_MAX,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES, Generation, Lba, Nsid};
use smallvec::SmallVec;

/// The flatten command that a store is executing. There is at most one.
#[derive(Debug)]
pub(super) struct FlattenStep {
    pub(super) command: CommandId,
    pub(super) nsid: u32,
    /// How many more extents the step may examine, and how many more batches it may copy.
    extents_left: u32,
    batches_left: u32,
    /// The blocks that may be recorded as lost.
    pub(super) irreparable: Vec<BadBlock>,
    /// Why the last batch could not record one of them.
    pub(super) fault: Option<StoreFault>,
}

/// The state of a step after it has done all that it can do now.
enum Outcome {
    /// It waits for a batch, a first write or a flush run.
    Waits,
    /// It has used up its budget.
    Paused,
    /// The slice has all its data durably.
    Complete,
}

const fn first_block(extent: u64) -> Lba {
    Lba(extent * EXTENT_BLOCKS as u64)
}

/// Returns the blocks of an extent that the first slice of the chain reads from its parents, by their source.
fn inherited(parent_chain: &[(&Slice, u32)], extent: u64) -> SmallVec<Inherited, 2> {
    let lba = first_block(extent);
    let mut wanted = uniform(PRESENT) & !known_lanes(visible_states(&parent_chain[..1], lba));
    let mut found = SmallVec::new();
    for (parent, generation) in &parent_chain[1..] {
        let (leaf, index) = parent.locate(lba);
        let cells = parent
            .leaves
            .get(&leaf)
            .map(|l| l.cells(index, *generation));
        for (written_in, cell) in cells.into_iter().flatten() {
            if wanted == 0 {
                return found;
            }
            let mask = present_mask(present_lanes(cell.states) & wanted);
            wanted &= !known_lanes(cell.states);
            if let Some(physical) = cell.physical.filter(|_| mask != 0) {
                let first = BadBlock {
                    nsid: parent.spec.nsid,
                    volume: parent.spec.volume,
                    generation: Generation(written_in),
                    lba,
                };
                found.push(Inherited {
                    physical,
                    mask,
                    first,
                });
            }
        }
    }
    found
}

/// Returns the first extent from `from` on that lies in a leaf in which a parent's snapshot has cells.
fn next_extent(parent_chain: &[(&Slice, u32)], from: u64) -> Option<u64> {
    let (slice, _) = parent_chain[0];
    let (leaf, _) = slice.locate_extent(from)?;
    let leaves = parent_chain[1..].iter().filter_map(|(parent, generation)| {
        let mut later = parent.leaves.range(leaf..);
        let found = later.find(|(_, l)| !l.generation_counts_in(&(1..=*generation)).is_empty());
        found.map(|(number, _)| *number)
    });
    let next = slice.extent_number(leaves.min()?, 0).max(from);
    slice.locate_extent(next).map(|_| next)
}

/// Returns the first extent from `from` on that the current pass must visit. While the copies of more than `failed_max`
/// extents have failed, a pass only retries those.
fn next_to_copy(parent_chain: &[(&Slice, u32)], from: u64, failed_max: usize) -> Option<u64> {
    let cursor = &parent_chain[0].0.flatten;
    match cursor.failed.range(from..).next() {
        Some((extent, _)) => Some(*extent),
        None if cursor.failed.len() > failed_max => None,
        None => next_extent(parent_chain, from.max(cursor.visited_end)),
    }
}

impl Slice {
    /// Returns the generation that receives the copies. Every other generation reads through it.
    pub(super) fn oldest_generation(&self) -> u32 {
        if !enabled(Mechanism::FlattenOldest) {
            return self.generations.head();
        }
        self.generations.owner_of(1)
    }

    /// Returns whether a first write to the oldest generation is in flight in this extent. Its blocks still count as
    /// absent, and a copy would overwrite or hide them.
    fn is_being_written(&self, extent: u64) -> bool {
        let (leaf, index) = self.locate(first_block(extent));
        self.leaves.get(&leaf).is_some_and(|leaf| {
            let mut cells = leaf.cells(index, self.oldest_generation());
            cells.any(|(generation, _)| leaf.is_pinned((index, generation)))
        })
    }

    fn flatten_progress(&self, lost_bytes: u64) -> Response {
        let bytes = |blocks: u64| blocks * u64::from(BLOCK_BYTES);
        let cursor = &self.flatten;
        Response::Local(LocalResponse::Flattened(FlattenProgress {
            copied_bytes: bytes(cursor.blocks_copied),
            total_bytes: bytes(cursor.blocks_total),
            is_complete: self.spec.parent.is_none(),
            lost_bytes,
        }))
    }
}

impl Core {
    /// Admits one step of a flatten. [`Self::continue_flatten`] executes it.
    pub(super) fn admit_flatten(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        irreparable: Vec<BadBlock>,
    ) -> Result<(), StoreFault> {
        if self.flatten_step.is_some() || self.flatten_batch.is_some() {
            return Err(StoreFault::Busy { max: 1 });
        }
        self.flatten_step = Some(FlattenStep {
            command: id,
            nsid: nsid.0,
            extents_left: FLATTEN_STEP_EXTENTS_MAX,
            batches_left: FLATTEN_STEP_BATCHES_MAX,
            irreparable,
            fault: None,
        });
        Ok(())
    }

    pub(super) fn continue_flatten(&mut self, out: &mut Outbox) {
        let Some(mut step) = self.flatten_step.take() else {
            return;
        };
        let result = match self.advance_flatten(&mut step, out) {
            Ok(Outcome::Waits) => {
                self.flatten_step = Some(step);
                return;
            }
            Ok(Outcome::Complete) => return self.remove_parent_link(&step, out),
            Ok(Outcome::Paused) => Ok(self.slices[&step.nsid].flatten_progress(0)),
            Err(fault) => Err(fault),
        };
        out.push(Effect::respond(step.command, result));
    }

    fn advance_flatten(
        &mut self,
        step: &mut FlattenStep,
        out: &mut Outbox,
    ) -> Result<Outcome, StoreFault> {
        if self.flatten_batch.is_some() {
            return Ok(Outcome::Waits);
        }
        if !matches!(self.phase, Phase::Serving) {
            return Err(StoreFault::Stopping);
        }
        let nsid = Nsid(step.nsid);
        let slice = self.slices.get(&nsid.0).filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        if let Some(fault) = step.fault.take() {
            return Err(fault);
        }
        if slice.spec.parent.is_none() {
            return Ok(Outcome::Complete);
        }
        match slice.flatten.stage {
            Stage::Counting => self.count_inherited(step),
            Stage::Copying => self.copy_inherited(step, out),
            Stage::Flushing { run } => Ok(self.await_durable_map(step.nsid, run)),
        }
    }

    pub(super) fn flatten_cursor(&mut self, nsid: u32) -> &mut FlattenCursor {
        &mut self.slices.get_mut(&nsid).expect("being flattened").flatten
    }

    /// Counts what must be copied, so that a flatten that cannot finish does not fill the store.
    fn count_inherited(&mut self, step: &mut FlattenStep) -> Result<Outcome, StoreFault> {
        let slice = &self.slices[&step.nsid];
        let (generation, mut cursor) = (slice.oldest_generation(), slice.flatten.clone());
        let parent_chain = self.parent_chain(step.nsid, generation);
        while step.extents_left > 0 {
            let Some(extent) = next_extent(&parent_chain, cursor.next) else {
                (cursor.stage, cursor.next) = (Stage::Copying, 0);
                break;
            };
            let sources = inherited(&parent_chain, extent);
            if let Some(source) = sources.first() {
                let needs = self.needs(step.nsid, source.first_block(), generation);
                cursor.extents_needed += u64::from(needs.extents);
            }
            cursor.blocks_total += sources.iter().map(Inherited::blocks).sum::<u64>();
            cursor.next = extent + 1;
            step.extents_left -= 1;
        }
        drop(parent_chain);
        let (stage, extents_needed) = (cursor.stage, cursor.extents_needed);
        *self.flatten_cursor(step.nsid) = cursor;
        if stage == Stage::Copying {
            self.check_flatten_space(step.nsid, extents_needed)?;
        }
        Ok(Outcome::Paused)
    }

    /// Fails unless this many extents are free above the reserve for host writes. The next attempt then counts again.
    fn check_flatten_space(&mut self, nsid: u32, extents: u64) -> Result<(), StoreFault> {
        let free = self.available(self.slices.get(&nsid), Use::Copy).extents;
        if extents <= free {
            return Ok(());
        }
        let cursor = std::mem::take(self.flatten_cursor(nsid));
        let bytes = |extents: u64| extents * u64::from(EXTENT_BYTES);
        Err(StoreFault::NoSpaceToFlatten {
            nsid: Nsid(nsid),
            needed_mib: bytes(cursor.extents_needed.max(extents)).div_ceil(1 << 20),
            free_mib: bytes(free) >> 20,
        })
    }

    /// Returns in how many extents copies may fail before the flatten stops visiting new ones.
    fn failed_extents_max(&self) -> usize {
        match self.all_checksummed() {
            true => FLATTEN_FAILED_EXTENTS_MAX,
            false => LOST_EXTENTS_MAX,
        }
    }

    /// Starts the next batch of copies, or ends the pass.
    fn copy_inherited(
        &mut self,
        step: &mut FlattenStep,
        out: &mut Outbox,
    ) -> Result<Outcome, StoreFault> {
        if self.merge.is_copying() {
            return Ok(Outcome::Waits);
        }
        let nsid = step.nsid;
        let slice = &self.slices[&nsid];
        let parent_chain = self.parent_chain(nsid, slice.oldest_generation());
        let failed_max = self.failed_extents_max();
        if slice.flatten.failed.len() > failed_max && !self.all_checksummed() {
            step.irreparable.clear(); // the store could not record them all
        }
        let (mut passed, mut batch, mut is_blocked) = (slice.flatten.next, Vec::new(), false);
        let mut shared = None;
        while let Some(extent) = next_to_copy(&parent_chain, passed, failed_max)
            && step.extents_left > 0
            && step.batches_left > 0
            && batch.len() < MERGE_COPIES_MAX
        {
            let mut sources = inherited(&parent_chain, extent);
            if slice.flatten.failed.contains_key(&extent) {
                sources = sources
                    .into_iter()
                    .flat_map(Inherited::single_blocks)
                    .collect();
            }
            if !sources.is_empty() {
                shared = self
                    .needs(nsid, sources[0].first_block(), slice.oldest_generation())
                    .shared
                    .pop();
                is_blocked = slice.is_being_written(extent) || shared.is_some();
                if is_blocked {
                    break;
                }
                batch.push(sources);
            }
            step.extents_left -= 1;
            passed = extent + 1;
        }
        drop(parent_chain);
        if batch.is_empty() {
            self.flatten_cursor(nsid).advance_to(passed);
            return match shared {
                Some(cell) => self.unpack_for_flatten(nsid, cell),
                None if is_blocked => Ok(Outcome::Waits),
                None => self.end_pass_if_complete(nsid),
            };
        }
        if !self.check_batch_space(nsid, &batch)? {
            self.flusher.want();
            return Ok(Outcome::Paused);
        }
        self.flatten_cursor(nsid).advance_to(passed);
        step.batches_left -= 1;
        self.start_flatten_batch(nsid, batch.into_iter().flatten(), out);
        Ok(Outcome::Waits)
    }

    /// Gives the next cell an extent of its own, because the copy adds blocks to it.
    fn unpack_for_flatten(&mut self, nsid: u32, cell: SliceCell) -> Result<Outcome, StoreFault> {
        self.check_flatten_space(nsid, 1)?;
        if self.space.free() == 0 {
            self.flusher.want();
            return Ok(Outcome::Paused);
        }
        self.unpack(nsid, cell).map(|()| Outcome::Waits)
    }

    fn end_pass_if_complete(&mut self, nsid: u32) -> Result<Outcome, StoreFault> {
        let slice = &self.slices[&nsid];
        let next = next_to_copy(
            &self.parent_chain(nsid, slice.oldest_generation()),
            slice.flatten.next,
            self.failed_extents_max(),
        );
        if next.is_some() {
            return Ok(Outcome::Paused);
        }
        if let Some(&block) = slice.flatten.failed.values().next() {
            self.flatten_cursor(nsid).next = 0;
            let nsid = Nsid(nsid);
            return Err(StoreFault::ParentUnreadable { nsid, block });
        }
        let run = self.flusher.next_run();
        self.flatten_cursor(nsid).stage = Stage::Flushing { run };
        Ok(self.await_durable_map(nsid, run))
    }

    /// Fails if the remaining copies would take extents, or a batch metadata pages, that are reserved for host writes.
    /// Returns false if the batch needs extents that are still being freed.
    fn check_batch_space(
        &mut self,
        nsid: u32,
        batch: &[SmallVec<Inherited, 2>],
    ) -> Result<bool, StoreFault> {
        let generation = self.slices[&nsid].oldest_generation();
        let needs = batch.iter().map(|sources| sources[0].first_block());
        let needs = needs.map(|block| self.needs(nsid, block, generation).extents);
        let extents = u64::from(needs.sum::<u32>());
        // Hosts or another flatten may have taken space since the count.
        let remaining = self.slices[&nsid].flatten.extents_needed;
        self.check_flatten_space(nsid, extents.max(remaining))?;
        // Each extent adds at most one cell, and so at most one page.
        let pages = batch.len() as u64;
        let needed = Amount { extents, pages };
        if !self
            .available(self.slices.get(&nsid), Use::Copy)
            .covers(needed)
        {
            let pages = self.pages.count();
            return Err(StoreFault::NoPages { pages });
        }
        if !self.prepare_space(nsid, needed, Use::Copy) {
            return Ok(false);
        }
        let cursor = self.flatten_cursor(nsid);
        cursor.extents_needed = cursor.extents_needed.saturating_sub(extents);
        Ok(true)
    }

    /// Waits until the map that the scan saw is durable. That includes the unflushed writes and zeroes of hosts: if a
    /// power cut undid one, its block would be read from the parent again.
    fn await_durable_map(&mut self, nsid: u32, run: u64) -> Outcome {
        if self.flusher.has_ended(run) || !self.flusher.are_pending(nsid, 0..=u64::MAX) {
            return Outcome::Complete;
        }
        self.flusher.want();
        Outcome::Waits
    }

    /// Returns the bytes of a slice, in all generations, that are in the failed-block list, or that its flatten has
    /// filled. Both records are durable, so a restart does not hide what a flatten has lost. The slice's map is scanned
    /// only if the list is not empty.
    pub fn lost_bytes(&self, nsid: Nsid) -> u64 {
        let Some(slice) = self.slices.get(&nsid.0) else {
            return 0;
        };
        let mut lost_blocks = self.integrity.blocks_filled_of(nsid.0);
        for leaf in slice
            .leaves
            .values()
            .take_while(|_| !self.failed.is_empty())
        {
            for (_, cell) in (0..leaf.extents()).flat_map(|index| leaf.cells(index, u32::MAX)) {
                let Some(extent) = cell.physical else {
                    continue;
                };
                let failed = self.failed.mask(Span {
                    first: u64::from(extent) * u64::from(EXTENT_BLOCKS),
                    blocks: EXTENT_BLOCKS,
                });
                let present = u32::from(present_mask(present_lanes(cell.states)));
                lost_blocks += u64::from((failed & present).count_ones());
            }
        }
        lost_blocks * u64::from(BLOCK_BYTES)
    }

    /// Removes the link, and responds when that is durable. The journal orders it before any removal of the parent.
    fn remove_parent_link(&mut self, step: &FlattenStep, out: &mut Outbox) {
        let slice = self.slices.get_mut(&step.nsid).expect("being flattened");
        if let Some(parent) = slice.spec.parent.take() {
            self.pages.touch(slice.page);
            let (spec, incomplete) = (slice.spec, false);
            self.journal.append(&Entry::Slice { spec, incomplete });
            // The parent may now delete its snapshot, but a running checkpoint may still have the link.
            self.capture_early(self.slices[&parent.nsid.0].page);
            self.schedule_reclaim(step.nsid);
        }
        let lost_bytes = self.lost_bytes(Nsid(step.nsid));
        let response = self.slices[&step.nsid].flatten_progress(lost_bytes);
        match self.journal.newest_pending() {
            Some(ticket) => self.wait_for(ticket, Waiter::Respond(step.command, response)),
            None => out.push(Effect::respond(step.command, Ok(response))),
        }
    }
}
