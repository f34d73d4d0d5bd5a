//! Moves cells to other physical extents, for packing and unpacking (ADR 0062). Blocks keep their position in the
//! extent.
//!
//! ```text
//! Waiting ──earlier IO finished, earlier changes durable──► Copying ──all verified──► the cells move in memory
//! ```
//!
//! A move is then an ordinary change of the map, like a discard and a rewrite in one entry: a flush run makes the copies
//! and their checksums durable, journals the entry, and releases the old extent. A cell with a block that cannot be
//! read or verified stays where it is, unless a write could otherwise never proceed.
//!
//! Replay cannot apply a cell's older entries to a page that has the move. Those entries are therefore durable before
//! the cell moves, and a running checkpoint captures the page as it was before.
//!
//! Writes, zeroes and heals wait while they would change one of the batch's extents. Reads never wait. A store copies
//! for only one relocation, merge or flatten at a time.

use super::Core;
use super::block_states::VerifiedBlock;
use super::cell::{Cell, present_mask};
use super::checksum_cache::Span;
use super::format::checksums::UNKNOWN;
use super::io::Outbox;
use super::leaf::CellKey;
use super::merge_backlog::CopyFailure;
use super::reclaim::Destination;
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Nsid};
use slice::recovery::BlockState;
use std::collections::BTreeSet;

/// The move of one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) leaf: u32,
    pub(super) key: CellKey,
    pub(super) from: u32,
    pub(super) to: u32,
    /// The cell's present blocks.
    pub(super) mask: u16,
    /// How the previous move of the cell has failed. If it has, bad blocks move too, and stay bad.
    pub(super) failed_before: Option<CopyFailure>,
}

impl Move {
    /// Returns whether the blocks are copied one by one (see `salvage.rs`).
    pub(super) fn is_salvage(&self) -> bool {
        self.failed_before >= Some(CopyFailure::Uncopyable)
    }

    /// Returns the masks of the blocks that are copied together.
    fn parts(self) -> Vec<u16> {
        let blocks = (0..EXTENT_BLOCKS).map(|block| self.mask & 1 << block);
        match self.is_salvage() {
            true => blocks.collect(),
            false => vec![self.mask],
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The batch waits for the device operations of a drain interval, and perhaps for a flush run.
    Waiting {
        drain: u64,
        run: Option<u64>,
    },
    Copying {
        ios: u32,
    },
}

#[derive(Debug)]
pub(super) struct Relocation {
    pub(super) nsid: u32,
    /// The batch's interval in the slice's drain.
    interval: u64,
    /// Each move, and how its copy has failed.
    moves: Vec<(Move, Option<CopyFailure>)>,
    /// The sources and targets of all moves.
    extents: BTreeSet<u32>,
    /// The targets that were allocated for the batch, and have no cell yet.
    pub(super) new_extents: Vec<u32>,
    stage: Stage,
}

impl Relocation {
    /// Returns the move to which a copy belongs.
    pub(super) fn move_of(&self, from: Span) -> Move {
        let mut moves = self.moves.iter().map(|(it, _)| *it);
        let found = moves.find(|it| from.begins_in(it.from, it.mask));
        found.expect("one of them")
    }
}

impl Core {
    /// Returns whether a relocation, a merge or a flatten is copying.
    pub(super) const fn is_copying(&self) -> bool {
        self.merge.is_copying() || self.flatten_batch.is_some()
    }

    /// Returns whether a relocation reads or writes this physical extent.
    pub(super) fn is_relocating_extent(&self, extent: u32) -> bool {
        let batch = self.merge.relocation.as_ref();
        batch.is_some_and(|batch| batch.extents.contains(&extent))
    }

    /// Returns whether a write or zero would change a cell in such an extent.
    pub(super) fn is_relocating(&self, nsid: u32, range: BlockRange, generation: u32) -> bool {
        let Some(batch) = self.merge.relocation.as_ref().filter(|it| it.nsid == nsid) else {
            return false;
        };
        let slice = &self.slices[&nsid];
        let mut extents = range.split_at_multiples(EXTENT_BLOCKS).filter_map(|piece| {
            let (leaf, index) = slice.locate(piece.start());
            slice
                .target(slice.leaves.get(&leaf)?, index, generation)
                .1
                .physical
        });
        extents.any(|extent| batch.extents.contains(&extent))
    }

    /// Starts a batch, which first waits for the flush run `run`. That run must cover all pending changes of the cells.
    pub(super) fn start_relocation(
        &mut self,
        nsid: u32,
        moves: Vec<Move>,
        new_extents: Vec<u32>,
        run: Option<u64>,
    ) {
        assert!(!self.is_copying() && !moves.is_empty());
        let slice = self.slices.get_mut(&nsid).expect("has the cells");
        let drain = self.data.next_interval();
        self.merge.relocation = Some(Relocation {
            nsid,
            interval: slice.drain.enter(),
            extents: moves.iter().flat_map(|it| [it.from, it.to]).collect(),
            moves: moves.into_iter().map(|it| (it, None)).collect(),
            new_extents,
            stage: Stage::Waiting { drain, run },
        });
    }

    /// Starts the copies of the batch if it no longer has to wait.
    pub(super) fn continue_relocation(&mut self, out: &mut Outbox) {
        let Some(batch) = &self.merge.relocation else {
            return;
        };
        let Stage::Waiting { drain, run } = batch.stage else {
            return;
        };
        if !self.data.is_drained(drain) || run.is_some_and(|run| !self.flusher.has_ended(run)) {
            return;
        }
        let moves = batch.moves.clone().into_iter();
        let parts = moves.flat_map(|(it, _)| it.parts().into_iter().map(move |mask| (it, mask)));
        let ios = parts.map(|(it, mask)| self.copy_blocks(it.from, it.to, mask, out));
        let ios = ios.sum();
        self.merge.relocation.as_mut().expect("just seen").stage = Stage::Copying { ios };
        if ios == 0 {
            self.finish_relocation(out);
            self.pump_again = true;
        }
    }

    /// Returns whether the copy of a bad block stays bad if it gets the block's stored checksum. A doubtful block must
    /// not become corrupt while a vote may confirm it.
    fn stays_bad_in_copy(&self, nsid: u32, block: &VerifiedBlock) -> bool {
        let awaits_vote = block.state == BlockState::Doubtful && !self.slices[&nsid].incomplete;
        match block.stored {
            None => false,
            Some(UNKNOWN) => block.state == BlockState::ChecksumLost || self.is_filler(block.read),
            Some(_) => !awaits_vote,
        }
    }

    /// Handles a finished copy that contains bad blocks.
    pub(super) fn on_damage_relocated(
        &mut self,
        from: Span,
        to: Span,
        blocks: &[VerifiedBlock],
        out: &mut Outbox,
    ) {
        let batch = self
            .merge
            .relocation
            .as_ref()
            .expect("the copy is in flight");
        let nsid = batch.nsid;
        let bad = || {
            blocks
                .iter()
                .zip(to.numbers())
                .filter(|(block, _)| !block.is_readable())
        };
        if !bad().all(|(block, _)| self.stays_bad_in_copy(nsid, block)) {
            return self.on_relocated(from, Some(CopyFailure::Uncopyable), out);
        }
        if batch.move_of(from).failed_before.is_none() {
            return self.on_relocated(from, Some(CopyFailure::Damaged), out);
        }
        for (block, copy) in bad() {
            let stored = block.stored.expect("checked above");
            self.set_checksum(copy, stored);
            if stored != UNKNOWN {
                self.note_corrupt(nsid, copy, block.read);
            }
            self.note_moved_bad_block(Nsid(nsid), block.number, copy);
        }
        self.on_relocated(from, None, out);
    }

    /// Handles a finished and verified copy.
    pub(super) fn on_relocated(
        &mut self,
        from: Span,
        failure: Option<CopyFailure>,
        out: &mut Outbox,
    ) {
        let batch = self
            .merge
            .relocation
            .as_mut()
            .expect("the copy is in flight");
        let mut moves = batch.moves.iter_mut();
        let found = moves.find(|(it, _)| from.begins_in(it.from, it.mask));
        let (_, worst) = found.expect("one of them");
        *worst = failure.max(*worst);
        let Stage::Copying { ios } = &mut batch.stage else {
            unreachable!("a copy was in flight")
        };
        *ios -= 1;
        if *ios == 0 {
            self.finish_relocation(out);
        }
    }

    fn finish_relocation(&mut self, out: &mut Outbox) {
        let mut batch = self.merge.relocation.take().expect("a batch is running");
        let nsid = batch.nsid;
        if self.config.volatile_cache {
            self.flusher.note_write();
        }
        for (it, failure) in batch.moves {
            if let Some(mut failure) = failure {
                if it.is_salvage() {
                    failure = CopyFailure::Unsalvageable;
                }
                let slice = self.slices.get_mut(&nsid).expect("waits for the batch");
                slice.merging.unmovable.insert((it.leaf, it.key.0), failure);
                continue;
            }
            match batch.new_extents.iter().position(|new| *new == it.to) {
                Some(at) => {
                    batch.new_extents.swap_remove(at);
                }
                None => self.shared.add_cell(it.to),
            }
            self.move_cell(nsid, it);
            if it.is_salvage() {
                self.on_salvaged(nsid, it, out);
            }
        }
        self.on_unmapped(nsid, batch.new_extents.len() as u64);
        self.quarantine(batch.new_extents.into(), Destination::Pool, out);
        self.end_copy_batch(nsid, batch.interval, out);
    }

    fn move_cell(&mut self, nsid: u32, it: Move) {
        let page = self.slices[&nsid].leaves[&it.leaf].page_of(it.key);
        self.capture_early(page);
        let slice = self.slices.get_mut(&nsid).expect("waits for the batch");
        let changed = (nsid, slice.extent_number(it.leaf, it.key.0), it.key.1);
        let leaf = slice.leaves.get_mut(&it.leaf).expect("has the cell");
        let Cell { physical, states } = leaf.get(it.key);
        assert!(
            physical == Some(it.from) && present_mask(states) == it.mask,
            "the cell changed during its copy"
        );
        let physical = Some(it.to);
        leaf.set(it.key, Cell { physical, states });
        leaf.is_packed = true;
        assert!(
            !self.flusher.is_changing(changed),
            "an older entry of the cell is not durable"
        );
        self.pages.touch(page);
        self.flusher.record(changed, it.to, it.mask, 0);
        self.flusher.freed.push((it.from, Destination::Pool));
        self.unmap_extent(nsid, it.from);
        self.counts.cells_relocated += 1;
    }
}
