//! Tracks the blocks whose checksums may be outdated after a crash (rules I1, I3 and I5). Blocks are identified by
//! their number in the data area, so snapshots and merges do not affect the state. A freed extent needs no update
//! either, because a block is written before it is used again.
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use super::Core;
use super::cell::present_mask;
use super::checksum_cache::Span;
use super::format::checksums::UNKNOWN;
use super::io::{Effect, Outbox};
use super::shared_extents::SharedExtents;
use super::slice::Slice;
use super::status::BadBlock;
use crate::limits::SUSPECTS_MAX;
use roaring::{RoaringBitmap, RoaringTreemap};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Epoch, Generation, Lba, Nsid};
use slice::Members;
use slice::recovery::{PeerBlocks, UnflushedBlocks};
use std::collections::BTreeMap;

/// Why an unchecked block needs the healer unless the client repairs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspicion {
    /// It is doubtful, and its content has this checksum.
    Mismatch(u32),
    /// The device could not read it, or a failed write has torn it, so nothing has shown that its checksum is current.
    Unreadable,
    /// It was unreadable, and the store has discarded its checksum.
    Discarded,
    /// Its checksum is lost, or a heal was refused.
    Unrepaired,
}

/// The physical blocks of some cells.
#[derive(Debug, Default)]
struct CellBlocks {
    extents: RoaringBitmap,
    /// The blocks of cells in shared extents, whose other blocks may never have been written since the packing.
    packed: RoaringTreemap,
}

/// Iterates over the physical blocks that are present in a cell.
fn present_blocks(extent: u32, states: u32) -> impl Iterator<Item = u64> {
    let blocks = (0..).zip(Span::of_extent(extent).numbers());
    blocks.filter_map(move |(nth, block)| (present_mask(states) >> nth & 1 == 1).then_some(block))
}

/// The state of an unchecked slice.
#[derive(Debug, Default)]
pub(super) struct Unchecked {
    /// The regions that have been marked ever since the crash.
    regions: RoaringBitmap,
    /// Their physical blocks, for each generation that was writable.
    blocks: BTreeMap<u32, CellBlocks>,
    /// Those of them that were proven, confirmed or written.
    checked: RoaringTreemap,
    /// The blocks that were found to be doubtful.
    doubtful: RoaringTreemap,
    suspects: BTreeMap<u64, (Lba, Suspicion)>,
    /// The slice's epoch at the crash.
    epoch: Epoch,
    crash_peers: Members,
    /// The blocks that they may have lost, according to the client with that epoch.
    unflushed: Option<UnflushedBlocks>,
    /// The crash peers that were removed before this open. Except in the undecided blocks, they may have missed a write
    /// or a vote, and can only confirm a member's content.
    pub(super) earlier_peers: Members,
}

impl Unchecked {
    fn of(slice: &Slice, shared: &SharedExtents, earlier_peers: Members) -> Self {
        // A store can have 16 million marked extents per TiB, so the snapshots are not searched for each of them.
        let generations = &slice.generations;
        let owners = generations
            .snapshots()
            .keys()
            .copied()
            .chain([generations.head()]);
        let mut writable: Vec<_> = owners
            .filter(|owner| slice.check_writable(Generation(*owner)).is_ok())
            .map(|owner| (generations.owned_by(owner), CellBlocks::default()))
            .collect();
        for (written_in, extent, states) in
            slice.marks.iter().flat_map(|region| slice.cells_of(region))
        {
            let nth = writable.partition_point(|(owned, _)| *owned.end() < written_in);
            if let Some((owned, blocks)) = writable.get_mut(nth)
                && owned.contains(&written_in)
            {
                if shared.contains(extent) {
                    blocks.packed.extend(present_blocks(extent, states));
                } else {
                    blocks.extents.insert(extent);
                }
            }
        }
        let used = writable
            .into_iter()
            .filter(|(_, blocks)| !blocks.extents.is_empty() || !blocks.packed.is_empty());
        Self {
            regions: slice.marks.clone(),
            blocks: used.map(|(owned, blocks)| (*owned.end(), blocks)).collect(),
            epoch: slice.epoch,
            crash_peers: slice.stamp.isr,
            earlier_peers,
            ..Self::default()
        }
    }

    /// Returns the crash peers for the client with this epoch. A client that survived the crash has its own.
    pub(super) fn crash_peers(&self, epoch: Epoch) -> Members {
        match epoch == self.epoch {
            true => Members::EMPTY,
            false => self.crash_peers,
        }
    }

    fn contains(&self, block: u64) -> bool {
        let extent = *Span::of_block(block).extents().start();
        self.blocks
            .values()
            .any(|it| it.extents.contains(extent) || it.packed.contains(block))
            && !self.checked.contains(block)
    }
}

impl Core {
    /// Finds the unchecked slices while the store opens.
    pub(super) fn begin_unchecked(&mut self) {
        for (nsid, slice) in &self.slices {
            let has_crashed = !self.was_clean || self.integrity.stopped_unchecked.contains(nsid);
            if has_crashed && !slice.marks.is_empty() {
                let unchecked =
                    Unchecked::of(slice, &self.shared, self.integrity.removed_peers_of(*nsid));
                self.unchecked.insert(*nsid, unchecked);
            }
        }
    }

    /// Journals the crash peers that a new stamp with this in-sync set omits. Call this before the stamp is journaled,
    /// because the next open takes the other peers from the stamp.
    pub(super) fn record_removed_peers(&mut self, nsid: u32, isr: Members) {
        let Some(unchecked) = self.unchecked.get(&nsid) else {
            return;
        };
        let recorded = self.integrity.removed_peers_of(nsid);
        let removed = recorded.or(unchecked.crash_peers.minus(isr));
        if removed != recorded {
            self.integrity.removed_peers.insert(nsid, removed);
            self.touch_integrity_record(nsid);
            self.append_integrity_records();
        }
    }

    pub(super) fn is_unchecked(&self, nsid: u32) -> bool {
        self.unchecked.contains_key(&nsid)
    }

    pub(super) fn is_block_unchecked(&self, nsid: u32, block: u64) -> bool {
        self.unchecked.get(&nsid).is_some_and(|u| u.contains(block))
    }

    /// Returns whether a block of a generation is unchecked. For test checkers.
    pub(crate) fn is_unchecked_block(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        let block = self.own_block(nsid, lba, generation);
        block.is_some_and(|block| self.is_block_unchecked(nsid.0, block))
    }

    /// Returns whether a block of the head is still doubtful, and every peer that the store names holds a legal value.
    pub(super) fn is_doubtful_beside_current_peers(&self, nsid: u32, lba: Lba) -> bool {
        let block = self.own_block(Nsid(nsid), lba, Generation(0));
        self.unchecked.get(&nsid).is_some_and(|u| {
            block.is_some_and(|block| u.contains(block) && u.doubtful.contains(block))
                && u.crash_peers.covers(u.earlier_peers)
                && u.unflushed.as_ref().is_none_or(|it| !it.contains(lba))
        })
    }

    pub(super) fn was_found_doubtful(&self, nsid: u32, block: u64) -> bool {
        self.unchecked
            .get(&nsid)
            .is_some_and(|u| u.doubtful.contains(block))
    }

    /// Records that the checksums of these blocks are current.
    pub(super) fn mark_checked(&mut self, nsid: u32, blocks: impl Iterator<Item = u64>) {
        let Some(unchecked) = self.unchecked.get_mut(&nsid) else {
            return;
        };
        for block in blocks {
            if unchecked.contains(block) {
                unchecked.checked.insert(block);
                unchecked.suspects.remove(&block);
            }
        }
    }

    /// Remembers a bad block for the healer, if it is unchecked. The scrub finds those that exceed the limit.
    pub(super) fn suspect(
        &mut self,
        nsid: u32,
        lba: Lba,
        block: u64,
        why: Suspicion,
        out: &mut Outbox,
    ) {
        let Some(unchecked) = self.unchecked.get_mut(&nsid).filter(|u| u.contains(block)) else {
            return;
        };
        if let Suspicion::Mismatch(_) = why {
            self.counts.blocks_doubtful += u64::from(unchecked.doubtful.insert(block));
        }
        let is_wanted = match unchecked.suspects.get(&block) {
            Some((_, Suspicion::Discarded)) => false,
            Some(_) => why != Suspicion::Unrepaired,
            None => unchecked.suspects.len() < SUSPECTS_MAX,
        };
        if is_wanted {
            unchecked.suspects.insert(block, (lba, why));
        }
        if !enabled(Mechanism::DoubtfulHeal) {
            out.extend(
                self.location_of_block(nsid, lba, block)
                    .map(|bad| Effect::Corrupt(vec![bad])),
            );
        }
    }

    /// Discards the checksums of the unreadable blocks that a journal entry is about to make checked. Returns whether
    /// there were any. The entry must then wait for them (rule J2), or a crash would restore the outdated checksums.
    pub(super) fn discard_unreadable_checksums(
        &mut self,
        nsid: u32,
        is_affected: impl Fn(BadBlock) -> bool,
    ) -> bool {
        let Some(unchecked) = self.unchecked.get(&nsid) else {
            return false;
        };
        let blocks: Vec<(u64, Lba)> = unchecked
            .suspects
            .iter()
            .filter(|(_, (_, why))| *why == Suspicion::Unreadable)
            .map(|(block, (lba, _))| (*block, *lba))
            .filter(|(block, lba)| {
                self.location_of_block(nsid, *lba, *block)
                    .is_some_and(&is_affected)
            })
            .collect();
        for &(block, lba) in &blocks {
            self.set_checksum(block, UNKNOWN);
            let unchecked = self.unchecked.get_mut(&nsid).expect("found above");
            unchecked
                .suspects
                .insert(block, (lba, Suspicion::Discarded));
        }
        !blocks.is_empty()
    }

    /// Executes SetUnflushed. A second list could add only blocks that were written since the crash, which are checked.
    pub(super) fn set_unflushed(&mut self, nsid: u32, blocks: UnflushedBlocks) {
        let undecided = self.undecided_runs(nsid).into_iter().flatten().map(Lba);
        self.forget_undecided_blocks(nsid, undecided.filter(|lba| blocks.contains(*lba)));
        let epoch = self.slices[&nsid].epoch;
        if let Some(unchecked) = self.unchecked.get_mut(&nsid).filter(|u| u.epoch == epoch) {
            unchecked.unflushed.get_or_insert(blocks);
        }
    }

    pub(super) fn read_unflushed(&self, nsid: u32) -> PeerBlocks {
        let unchecked = self.unchecked.get(&nsid);
        PeerBlocks {
            unflushed: unchecked
                .and_then(|u| u.unflushed.clone())
                .unwrap_or_default(),
            undecided: self.undecided_runs(nsid),
        }
    }

    /// Declares that every mismatch in the slice is corruption from now on.
    pub(super) fn end_unchecked(&mut self, nsid: u32, out: &mut Outbox) {
        if let Some(unchecked) = self.unchecked.remove(&nsid) {
            // No command waits for this record. If a crash loses it, the next vote only asks more stores.
            if self.integrity.removed_peers.remove(&nsid).is_some() {
                self.touch_integrity_record(nsid);
            }
            self.forget_all_undecided(nsid);
            self.report_suspects(nsid, unchecked.suspects, out);
        }
    }

    /// Does the same for regions whose write-intent bits are being cleared.
    pub(super) fn end_unchecked_regions(
        &mut self,
        nsid: u32,
        regions: &RoaringBitmap,
        out: &mut Outbox,
    ) {
        let Some(unchecked) = self.unchecked.get_mut(&nsid) else {
            return;
        };
        unchecked.regions -= regions;
        if unchecked.regions.is_empty() {
            return self.end_unchecked(nsid, out);
        }
        let slice = &self.slices[&nsid];
        let cleared: RoaringBitmap = regions
            .iter()
            .flat_map(|region| slice.physical_of(region))
            .collect();
        for blocks in unchecked.blocks.values_mut() {
            blocks.extents -= &cleared;
            if !blocks.packed.is_empty() {
                let cells = regions.iter().flat_map(|region| slice.cells_of(region));
                for block in cells.flat_map(|(_, extent, states)| present_blocks(extent, states)) {
                    blocks.packed.remove(block);
                }
            }
        }
        self.report_checked_suspects(nsid, out);
    }

    /// Does the same for the snapshots that no longer accept writes.
    pub(super) fn end_unchecked_snapshots(&mut self, nsid: u32, out: &mut Outbox) {
        let Some(unchecked) = self.unchecked.get_mut(&nsid) else {
            return;
        };
        let slice = &self.slices[&nsid];
        unchecked.blocks.retain(|generation, _| {
            let owner = slice.generations.owner_of(*generation);
            slice.check_writable(Generation(owner)).is_ok()
        });
        self.report_checked_suspects(nsid, out);
    }

    fn report_checked_suspects(&mut self, nsid: u32, out: &mut Outbox) {
        let unchecked = self
            .unchecked
            .get_mut(&nsid)
            .expect("the slice is unchecked");
        let suspects = std::mem::take(&mut unchecked.suspects).into_iter();
        let (remaining, checked) = suspects.partition(|(block, _)| unchecked.contains(*block));
        unchecked.suspects = remaining;
        self.report_suspects(nsid, checked, out);
    }

    fn report_suspects(
        &mut self,
        nsid: u32,
        suspects: BTreeMap<u64, (Lba, Suspicion)>,
        out: &mut Outbox,
    ) {
        let mut blocks = Vec::new();
        for (block, (lba, why)) in suspects {
            let Some(location) = self.location_of_block(nsid, lba, block) else {
                continue;
            };
            match why {
                Suspicion::Mismatch(_) if self.may_be_abandoned(nsid, lba, block) => continue,
                Suspicion::Mismatch(checksum) => self.note_corrupt(nsid, block, checksum),
                // With the old checksum, the healer could undo a flushed write.
                Suspicion::Unreadable => self.set_checksum(block, UNKNOWN),
                Suspicion::Discarded | Suspicion::Unrepaired => {}
            }
            blocks.push(location);
        }
        if !blocks.is_empty() {
            out.push(Effect::Corrupt(blocks));
        }
    }
}
