//! Executes writes. Snapshots are copy-on-write: each generation (a snapshot or the writable head) has its own entries
//! in the extent map, called *cells*.
//!
//! A block that is present in a cell owned by the writing generation is overwritten in place. A first write goes to the
//! generation's own extent before the map refers to it, and the map change is durable before the next flush completes.
//! Data of older generations is never modified or copied: blocks that are absent in a new cell are still read from
//! them.
//!
//! On a device without a volatile write cache, an overwrite is durable when it completes, unless it depends on metadata
//! that is not durable yet. The response says so, and the client then sends no flush (rule F4).

use super::active::FirstWrite;
use super::cell::{Cell, lanes, present_lanes, with_state};
use super::checksum_cache::Span;
use super::errors::StoreFault;
use super::format::NO_EXTENT;
use super::format::page::PRESENT;
use super::free_space::{Amount, Use};
use super::io::{CommandId, Effect, Outbox, Response};
use super::leaf::{CellKey, Leaf};
use super::pages::PageOf;
use super::reclaim::Destination;
use super::slice::Slice;
use super::unpacking::SliceCell;
use super::{Core, Kind, Phase, Waiter};
use crate::limits::SPACE_WAIT_MS;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Lba};
use smallvec::SmallVec;

/// Returns the mask of the blocks that `piece` covers within its extent.
pub(super) fn mask_of(piece: BlockRange) -> u16 {
    let first = u32::try_from(piece.start().0 % u64::from(EXTENT_BLOCKS)).expect("small");
    let ones = (1u32 << piece.blocks().0) - 1;
    u16::try_from(ones << first).expect("a piece stays in its extent")
}

/// What a write needs before it can start.
#[derive(Default)]
pub(super) struct Needs {
    pub(super) extents: u32,
    /// An upper bound on the number of metadata pages.
    pages: usize,
    /// The cells that must first be unpacked, because they get new blocks.
    pub(super) shared: SmallVec<SliceCell, 3>,
    /// Some block becomes present.
    first: bool,
    /// Some extent has a change that is not durable.
    pending: bool,
    /// Some block may be in the failed-block list, in memory or on the device.
    failed: bool,
    /// The blocks that already have a place on the device.
    spans: SmallVec<Span, 3>,
}

impl Needs {
    /// Returns whether durable data is not enough, because a flush run must also commit metadata.
    const fn commit(&self) -> bool {
        self.first || self.pending || self.failed
    }
}

impl Slice {
    /// Returns the cell that receives a generation's write to an extent: the newest cell that the generation owns, or a
    /// new one.
    pub(super) fn target(&self, leaf: &Leaf, index: u16, generation: u32) -> (CellKey, Cell) {
        let own = self.generations.owned_by(generation);
        if let Some((owner, cell)) = leaf.newest(index, own.clone()) {
            return ((index, owner), cell);
        }
        // Any generation that it owns will do, and the base's cells are the cheapest.
        let base = Some(leaf.base()).filter(|base| own.contains(base));
        ((index, base.unwrap_or(generation)), Cell::default())
    }
}

impl Core {
    /// Begins a write or zero whose write-intent bits are durable.
    pub(super) fn begin(&mut self, id: CommandId, out: &mut Outbox) {
        match self.active_mut(id).kind {
            Kind::Write {
                range,
                generation,
                fua,
                ..
            } => self.begin_write(id, range, generation, fua, out),
            Kind::Zero { .. } => self.begin_zero(id, out),
            Kind::Read { .. }
            | Kind::Scrub(_)
            | Kind::Heal(_)
            | Kind::Flush
            | Kind::ClearMarks { .. }
            | Kind::Confirm(_)
            | Kind::Entry(_) => {
                unreachable!("only writes and zeroes wait to begin")
            }
        }
    }

    pub(super) fn needs(&self, nsid: u32, range: BlockRange, generation: u32) -> Needs {
        let slice = &self.slices[&nsid];
        let mut needs = Needs {
            failed: self.failed.is_unlisting(),
            ..Needs::default()
        };
        let mut missing_leaf = None;
        for piece in range.split_at_multiples(EXTENT_BLOCKS) {
            let (leaf, index) = slice.locate(piece.start());
            let (key, cell) = match slice.leaves.get(&leaf) {
                Some(leaf) => {
                    let (key, cell) = slice.target(leaf, index, generation);
                    // A write has up to three pieces, and all may add a cell to the same page.
                    let new = cell.is_empty() && !leaf.has_space(key, 3);
                    needs.pages += usize::from(new);
                    (key, cell)
                }
                None => {
                    needs.pages += usize::from(missing_leaf != Some(leaf));
                    missing_leaf = Some(leaf);
                    ((index, generation), Cell::default())
                }
            };
            let wanted = lanes(mask_of(piece));
            if present_lanes(cell.states) & wanted != wanted {
                needs.first = true;
                needs.extents += u32::from(self.needs_extent(cell));
                needs
                    .shared
                    .extend(self.is_shared(cell).then_some((leaf, key)));
            }
            needs.pending |= self
                .flusher
                .is_pending(nsid, slice.extent_number(leaf, index));
            needs.spans.extend(cell.physical.map(|extent| Span {
                first: Span::of_extent(extent).first + piece.start().0 % u64::from(EXTENT_BLOCKS),
                blocks: piece.blocks().0,
            }));
            needs.failed |= cell
                .physical
                .is_some_and(|e| self.failed.has(e, mask_of(piece)));
        }
        needs
    }

    /// Returns whether a cell needs a new extent before it can get new blocks.
    pub(super) fn needs_extent(&self, cell: Cell) -> bool {
        cell.physical
            .is_none_or(|extent| self.shared.cells(extent) > 1)
    }

    /// Returns whether a cell's other blocks may belong to other cells.
    pub(super) fn is_shared(&self, cell: Cell) -> bool {
        cell.physical
            .is_some_and(|extent| self.shared.contains(extent))
    }

    /// Returns whether a write or zero belongs to a host, or to a resilver or restore.
    pub(super) fn use_of(&self, id: CommandId) -> Use {
        let active = self.active[id.0 as usize].as_ref().expect("it is active");
        let restores = matches!(active.kind, Kind::Write { restores: true, .. });
        if restores || self.slices[&active.nsid].incomplete {
            Use::Copy
        } else {
            Use::Host
        }
    }

    fn begin_write(
        &mut self,
        id: CommandId,
        range: BlockRange,
        generation: u32,
        fua: bool,
        out: &mut Outbox,
    ) {
        let nsid = self.active_mut(id).nsid;
        if let Some(fault) = self.offloaded_meanwhile(nsid, generation) {
            return self.finish(id, Err(fault), out);
        }
        if self.is_merging(nsid, range)
            || self.is_relocating(nsid, range, generation)
            || self.is_healing(nsid, range)
            || self.checksum_log.is_overfull()
            || self.lacks_space_for_intent(id)
        {
            return self.parked.push_back(id);
        }
        if !fua && !self.config.volatile_cache {
            self.note_write_through(id, nsid, range, generation);
        }
        if !fua && let Some(offset_bytes) = self.overwrite_offset(nsid, range, generation) {
            if self.waits_for_overlap(self.span(offset_bytes, range.blocks().0)) {
                return self.parked.push_back(id);
            }
            self.counts.overwrites += 1;
            let run = (0, range.blocks().0, offset_bytes);
            return self.write_run(id, range, run, false, out);
        }
        self.begin_mapped_write(id, range, generation, fua, out);
    }

    /// Begins a write that may need space, a change of the map, or several device writes.
    fn begin_mapped_write(
        &mut self,
        id: CommandId,
        range: BlockRange,
        generation: u32,
        fua: bool,
        out: &mut Outbox,
    ) {
        let nsid = self.active_mut(id).nsid;
        let needs = self.needs(nsid, range, generation);
        if needs.extents > 0 && self.waits_for_packing(id, nsid, generation) {
            return self.parked.push_back(id);
        }
        let needed = Amount {
            extents: needs.extents.into(),
            pages: needs.pages as u64,
        };
        if !self.obtain_space(id, needed, self.use_of(id), out)
            || !self.obtain_unpacked(id, &needs.shared, out)
        {
            return;
        }
        let overlaps = needs.spans.iter().any(|span| self.waits_for_overlap(*span));
        if overlaps || needs.first && self.flusher.is_overfull() {
            self.parked.push_back(id);
            return;
        }
        if needs.first {
            self.counts.first_writes += 1;
        } else {
            self.counts.overwrites += 1;
        }
        let fua = fua || needs.extents > 0 && self.is_space_scarce(id);
        let commit = fua && needs.commit();
        // A write-through device ignores FUA. It is set anyway, because the cache may be enabled during the write.
        let durable = fua && !commit;
        let (first, runs) = self.allocate_range(nsid, range, generation);
        if let Kind::Write {
            fua,
            durable: d,
            first: f,
            ..
        } = &mut self.active_mut(id).kind
        {
            (*fua, *d, *f) = (commit, durable, first);
        }
        for run in runs {
            self.write_run(id, range, run, durable, out);
        }
    }

    /// Records whether a write that begins now on a write-through device will be durable when it completes.
    fn note_write_through(&mut self, id: CommandId, nsid: u32, range: BlockRange, generation: u32) {
        if self.slices[&nsid].spec.open_access {
            return; // for a standard NVMe host, the result field of a write is reserved and must be zero
        }
        let commit = self.needs(nsid, range, generation).commit();
        if let Kind::Write { writes_through, .. } = &mut self.active_mut(id).kind {
            *writes_through = !commit || !enabled(Mechanism::DurableAnswer);
        }
    }

    /// Returns the device offset of the range if it can simply be overwritten: it lies in one extent that the
    /// generation owns, and all its blocks are present and not in the failed-block list. This is the fast path, since
    /// most writes are small overwrites.
    fn overwrite_offset(&self, nsid: u32, range: BlockRange, generation: u32) -> Option<u64> {
        let within = range.start().0 % u64::from(EXTENT_BLOCKS);
        if within + u64::from(range.blocks().0) > u64::from(EXTENT_BLOCKS) {
            return None;
        }
        let slice = &self.slices[&nsid];
        let (leaf, index) = slice.locate(range.start());
        let (_, cell) = slice.target(slice.leaves.get(&leaf)?, index, generation);
        let (extent, mask) = (cell.physical?, mask_of(range));
        let all_present = present_lanes(cell.states) & lanes(mask) == lanes(mask);
        let offset = || self.sb.geometry.extent_offset(extent) + within * u64::from(BLOCK_BYTES);
        (all_present && !self.failed.has(extent, mask)).then(offset)
    }

    /// Issues the device write for one run of a command's blocks.
    fn write_run(
        &mut self,
        id: CommandId,
        range: BlockRange,
        (at_blocks, blocks, offset_bytes): (u32, u32, u64),
        durable: bool,
        out: &mut Outbox,
    ) {
        let lba = Lba(range.start().0 + u64::from(at_blocks));
        let io = self.start_data(id, lba, offset_bytes, blocks);
        let effect = Effect::WriteData {
            io,
            command: id,
            at_blocks,
            blocks,
            offset_bytes,
            durable,
        };
        if self.intents.is_used {
            self.write_after_intent(io, at_blocks, effect, out);
        } else {
            out.push(effect);
        }
    }

    /// Parks a command until space is freed. Also requests a flush run, because freeing space may need a journal
    /// commit.
    pub(super) fn park_for_space(&mut self, id: CommandId) {
        self.flusher.want();
        self.parked.push_back(id);
    }

    /// Parks a command if merges or offloads may still free space in time, and fails it otherwise.
    pub(super) fn wait_for_space_or_fail(
        &mut self,
        id: CommandId,
        fault: StoreFault,
        out: &mut Outbox,
    ) {
        if self.may_wait_for_space(id) {
            self.park_for_space(id);
        } else {
            self.finish(id, Err(fault), out);
        }
    }

    /// Returns whether a command should keep waiting for merges to free space.
    fn may_wait_for_space(&mut self, id: CommandId) -> bool {
        let now = self.now;
        let since = *self.active_mut(id).short_since.get_or_insert(now);
        let serving = matches!(self.phase, Phase::Serving);
        serving && self.merges_may_free_space() && now < since.plus_ms(SPACE_WAIT_MS)
    }

    /// Allocates the missing physical extents for a range. Returns its first writes and its runs on the device.
    #[allow(clippy::type_complexity, reason = "two local lists")]
    pub(super) fn allocate_range(
        &mut self,
        nsid: u32,
        range: BlockRange,
        generation: u32,
    ) -> (SmallVec<FirstWrite, 3>, SmallVec<(u32, u32, u64), 3>) {
        let (mut first, mut runs) = (SmallVec::new(), SmallVec::<(u32, u32, u64), 3>::new());
        let (mut at_blocks, mut neighbour) = (0, None);
        for piece in range.split_at_multiples(EXTENT_BLOCKS) {
            let slice = &self.slices[&nsid];
            let (number, index) = slice.locate(piece.start());
            self.require_leaf(nsid, number, generation);
            let slice = &self.slices[&nsid];
            let (key, cell) = slice.target(&slice.leaves[&number], index, generation);
            if cell.is_empty() {
                self.make_space(nsid, number, key);
            }
            let Cell { physical, states } = cell;
            let extent =
                physical.unwrap_or_else(|| self.map_new_extent(nsid, number, key, neighbour));
            let slice = self.slices.get_mut(&nsid).expect("admitted");
            let leaf = slice.leaves.get_mut(&number).expect("required");
            let mask = mask_of(piece);
            if present_lanes(states) & lanes(mask) != lanes(mask) {
                leaf.pin(key);
                if physical.is_none() {
                    leaf.set_provisional(key, true);
                }
                first.push(FirstWrite {
                    leaf: number,
                    key,
                    mask,
                });
            }
            neighbour = Some(extent);
            let within = (piece.start().0 % u64::from(EXTENT_BLOCKS)) * u64::from(BLOCK_BYTES);
            let offset = self.sb.geometry.extent_offset(extent) + within;
            match runs.last_mut() {
                Some((_, blocks, at))
                    if *at + u64::from(*blocks * BLOCK_BYTES) == offset
                        && !self.sb.geometry.is_checksum_boundary(offset) =>
                {
                    *blocks += piece.blocks().0;
                }
                _ => runs.push((at_blocks, piece.blocks().0, offset)),
            }
            at_blocks += piece.blocks().0;
        }
        (first, runs)
    }

    /// Gives a cell a new extent, if possible the one after `neighbour` or after that of the preceding cell.
    pub(super) fn map_new_extent(
        &mut self,
        nsid: u32,
        number: u32,
        key: CellKey,
        neighbour: Option<u32>,
    ) -> u32 {
        let leaf = &self.slices[&nsid].leaves[&number];
        let before = key.0.checked_sub(1);
        let before = before.and_then(|index| leaf.get((index, key.1)).physical);
        let extent = self.allocate_extent(nsid, key.1, neighbour.or(before).map(|e| e + 1));
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        let leaf = slice.leaves.get_mut(&number).expect("required");
        let (physical, states) = (Some(extent), leaf.get(key).states);
        leaf.set(key, Cell { physical, states });
        extent
    }

    /// Creates the leaf if it does not exist. The caller has checked that a metadata page is free.
    pub(super) fn require_leaf(&mut self, nsid: u32, number: u32, generation: u32) {
        if !self.slices[&nsid].leaves.contains_key(&number) {
            let page = self.allocate_page(PageOf::Leaf(nsid, number));
            let slice = self.slices.get_mut(&nsid).expect("admitted");
            let leaf = Leaf::new(
                page.expect("counted before"),
                slice.leaf_extents(),
                generation,
            );
            slice.leaves.insert(number, leaf);
        }
    }

    /// Continues a write after all of its device writes have finished.
    pub(super) fn on_written(
        &mut self,
        id: CommandId,
        fault: Option<StoreFault>,
        out: &mut Outbox,
    ) {
        let removal = self.integrity.findings.removal;
        let ticket = removal.max(self.journaled_data.take_overwrite(id).unwrap_or_default());
        if fault.is_none() && !self.journal.is_durable(ticket) {
            return self.wait_for(ticket, Waiter::Written(id));
        }
        if fault.is_none() && self.wait_for_filler_checksum(id) {
            return;
        }
        let active = self.active_mut(id);
        let nsid = active.nsid;
        let Kind::Write {
            fua: commit,
            durable,
            writes_through,
            first,
            restores,
            ..
        } = &mut active.kind
        else {
            unreachable!("the command is a write")
        };
        if *restores && fault.is_none() {
            return self.on_restored_write(id, out);
        }
        let (commit, durable, first) = (*commit, *durable, std::mem::take(first));
        let written_through = *writes_through && !self.config.volatile_cache;
        if !durable && self.config.volatile_cache {
            self.flusher.note_write();
        }
        for first in first {
            self.finish_first_write(nsid, first, fault.is_none());
        }
        match fault {
            Some(fault) => self.finish_failed(id, fault, out),
            None if self.active_mut(id).listed_failed => self.finish_when_listed(id),
            None if commit => self.join_flush(id, out),
            None if written_through => self.finish(id, Ok(Response::Durable), out),
            None => self.finish(id, Ok(Response::Done), out),
        }
    }

    /// Updates the map after a first write. If it succeeded, the blocks become present. If it failed, the extent is
    /// freed unless it is still in use.
    pub(super) fn finish_first_write(&mut self, nsid: u32, write: FirstWrite, succeeded: bool) {
        let FirstWrite { leaf, key, mask } = write;
        let slice = self.slices.get_mut(&nsid).expect("outlives its commands");
        let extent = (nsid, slice.extent_number(leaf, key.0), key.1);
        let leaf_number = leaf;
        let leaf = slice
            .leaves
            .get_mut(&leaf_number)
            .expect("a leaf with a pinned cell is never removed");
        leaf.unpin(key);
        let Cell { physical, states } = leaf.get(key);
        let named = physical.expect("pinned until now");
        let page = leaf.page_of(key);
        if succeeded {
            let states = with_state(states, mask, PRESENT);
            leaf.set(key, Cell { physical, states });
            self.flusher.record(extent, named, mask, 0);
            self.merge.cell_changed(slice, leaf_number, key);
        } else if present_lanes(states) == 0 && !leaf.is_pinned(key) {
            let physical = None;
            leaf.set(key, Cell { physical, states });
            self.flusher.record(extent, NO_EXTENT, 0, 0);
            self.flusher.freed.push((named, Destination::Device));
            self.unmap_extent(nsid, named);
        }
        self.pages.touch(page);
    }

    /// Retries the parked commands, because what they were waiting for may have become available.
    pub(super) fn retry_parked(&mut self, out: &mut Outbox) {
        if self.parked.is_empty() || !matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            return;
        }
        for id in std::mem::take(&mut self.parked) {
            self.begin(id, out);
        }
    }
}
