//! Slices of S3 replicas. Such a slice holds only the generations after its *offloaded snapshot*. That snapshot and the
//! older ones are in backups, and the server fetches their blocks when a read needs them.
//!
//! An offload is a change of the slice's generations with one journal entry. It hides all cells up to the offloaded
//! snapshot at once, and `offload_reclaim.rs` then frees them. The model is `tla/OffloadedSlice.tla`.

use super::Core;
use super::cell::{known_lanes, lanes, present_mask};
use super::clones::visible_states;
use super::errors::{OffloadRefusal, StoreFault};
use super::format::offload::Offload;
use super::format::page::PAGE_SNAPSHOTS;
use super::slice::Slice;
use super::write::mask_of;
use crate::limits::IO_BLOCKS_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Generation, Lba, Nsid};

// A bit mask of 32 bits describes the blocks of one read.
const _: () = assert!(IO_BLOCKS_MAX <= u32::BITS);

impl Slice {
    /// Returns the oldest generation whose cells a lookup may use.
    pub(super) fn first_visible(&self) -> u32 {
        match self.generations.offloaded_upto() {
            0 => 1,
            _ if !enabled(Mechanism::OffloadHide) => 1,
            upto => upto + 1,
        }
    }

    /// Returns whether this is an S3 slice that has written or zeroed a block after its offloaded snapshot.
    pub(super) fn has_changed_since_offload(&self) -> bool {
        let later = self.generations.offloaded_upto() + 1..=u32::MAX;
        let mut leaves = self.leaves.values();
        self.spec.s3 && leaves.any(|leaf| !leaf.generation_counts_in(&later).is_empty())
    }

    /// Fails for an S3 slice before its first offload.
    pub(super) const fn check_has_content(&self) -> Result<(), StoreFault> {
        if self.spec.s3 && self.generations.offloaded().is_none() {
            let nsid = self.spec.nsid;
            return Err(StoreFault::NotOffloadedYet { nsid });
        }
        Ok(())
    }

    /// Returns the blocks of a read that must come from a backup, as a bit mask, and the snapshot of that backup.
    /// Returns `None` if the store has all blocks.
    pub(super) fn offloaded_blocks(
        &self,
        range: BlockRange,
        generation: u32,
    ) -> Option<(u32, Generation)> {
        let offloaded = self.generations.offloaded()?.generation;
        let (mut missing, mut at_blocks) = (0, 0);
        for piece in range.split_at_multiples(EXTENT_BLOCKS) {
            let states = visible_states(&[(self, generation)], piece.start());
            let absent = present_mask(lanes(mask_of(piece)) & !known_lanes(states));
            missing |= u32::from(absent >> mask_of(piece).trailing_zeros()) << at_blocks;
            at_blocks += piece.blocks().0;
        }
        (missing != 0).then_some((missing, offloaded.min(Generation(generation))))
    }

    /// Fails if a block of a read is not on this store, because it is in a backup.
    pub(super) fn check_not_offloaded(
        &self,
        range: BlockRange,
        generation: u32,
    ) -> Result<(), StoreFault> {
        self.check_has_content()?;
        match self.offloaded_blocks(range, generation) {
            None => Ok(()),
            Some((missing, _)) => Err(StoreFault::BlockOffloaded {
                nsid: self.spec.nsid,
                lba: Lba(range.start().0 + u64::from(missing.trailing_zeros())),
            }),
        }
    }

    /// Validates an offload. Returns `Ok(false)` if it is already in effect.
    pub(super) fn check_offload(&self, offload: &Offload) -> Result<bool, StoreFault> {
        let (nsid, requested) = (self.spec.nsid, offload.offloaded.generation);
        let generations = &self.generations;
        let current = Generation(generations.offloaded_upto());
        if !self.spec.s3 {
            return Err(OffloadRefusal::NotS3 { nsid }.into());
        }
        if !offload.is_valid() {
            return Err(OffloadRefusal::BadList { nsid, requested }.into());
        }
        if requested < current {
            return Err(OffloadRefusal::Outdated {
                nsid,
                current,
                requested,
            }
            .into());
        }
        if generations.offloaded() == Some(offload.offloaded) {
            return Ok(false);
        }
        let is_deleted = requested.0 < generations.head() && !generations.has(requested.0);
        if is_deleted && enabled(Mechanism::OffloadDeleted) {
            return Err(OffloadRefusal::Deleted { nsid, requested }.into());
        }
        let later = generations.snapshots().range(requested.0 + 1..).count();
        if offload.snapshots.len() + later > PAGE_SNAPSHOTS {
            let max = PAGE_SNAPSHOTS;
            return Err(StoreFault::TooManySnapshots { nsid, max });
        }
        Ok(true)
    }
}

impl Core {
    /// Returns the fault for a write or zero whose generation was offloaded while the command waited. That offload has
    /// ended the command's session.
    pub(super) fn offloaded_meanwhile(&self, nsid: u32, generation: u32) -> Option<StoreFault> {
        let is_offloaded = self.slices[&nsid].generations.is_offloaded(generation);
        is_offloaded.then_some(StoreFault::NotOpen { nsid: Nsid(nsid) })
    }

    /// Returns the snapshot from whose backup a read would take a block, if any. For test checkers.
    pub(crate) fn offloaded_to(
        &self,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    ) -> Option<Generation> {
        let slice = self.slices.get(&nsid.0)?;
        let block = slice.check_block(lba).ok()?;
        let generation = slice.check_readable(generation).ok()?;
        let (_, snapshot) = slice.offloaded_blocks(block, generation)?;
        Some(snapshot)
    }
}
