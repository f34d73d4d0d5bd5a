//! Reservations: free space that the store keeps for one slice (its part of a volume).
//!
//! A reservation counts the extents of all generations. The part that the slice has not allocated is its *claim*, which
//! no other slice may use (see `free_space`). Space that the slice frees returns to its claim.
//!
//! A reservation that excludes snapshots counts only the extents of the head, so each snapshot renews the claim. The
//! extents of the snapshots are counted again whenever the generations change or a merge ends. Those that are freed in
//! between make the claim larger than necessary.

use super::errors::StoreFault;
use super::format::entry::Entry;
use super::format::page::PAGE_CELLS;
use super::free_space::{Amount, Use};
use super::io::{CommandId, Effect, Outbox, Response};
use super::slice::{Claim, Slice};
use super::{Core, Waiter};
use shardmap::units::{EXTENT_BYTES, Nsid};

impl Claim {
    /// Updates the claim of a slice, and this total of all claims, after the slice has changed.
    pub(super) fn update(&mut self, slice: &mut Slice) {
        let claim = slice.claim_for(slice.reserved_bytes);
        self.extents = self.extents - slice.claim.extents + claim.extents;
        self.pages = self.pages - slice.claim.pages + claim.pages;
        slice.claim = claim;
    }
}

impl Slice {
    pub(super) fn claim_for(&self, reserved_bytes: u64) -> Claim {
        // No store has more extents, and the limit keeps the total from overflowing.
        let reserved = reserved_bytes.div_ceil(EXTENT_BYTES.into());
        let reserved = reserved.min(u32::MAX.into());
        let extents = reserved.saturating_sub(
            self.allocated
                .saturating_sub(self.excluded_extents.unwrap_or(0)),
        );
        if extents == 0 {
            return Claim::default();
        }
        // Each leaf has a layer page and a first cells page. Further cells pages are at least half full.
        let pages_max = 2 * self.leaves_max() + reserved / (PAGE_CELLS as u64 / 2);
        let pages = extents.min(pages_max);
        Claim { extents, pages }
    }

    /// Returns the claim that an allocation may use. A copy may go to a snapshot, so it leaves a claim that is kept for
    /// the head.
    pub(super) fn usable_claim(&self, purpose: Use) -> Claim {
        let is_for_head =
            self.excluded_extents.is_some() && !self.generations.snapshots().is_empty();
        match purpose {
            Use::Copy if is_for_head => Claim::default(),
            Use::Copy | Use::Host | Use::Discard => self.claim,
        }
    }

    /// Counts the extents that a write to the head cannot reuse.
    fn extents_outside_head(&self) -> u64 {
        let owned = self.generations.owned_by(self.generations.head());
        let leaves = self.leaves.values();
        let counts = leaves.flat_map(|leaf| leaf.generation_counts_in(&owned));
        let in_head: u64 = counts.map(|counts| u64::from(counts.allocated)).sum();
        self.allocated.saturating_sub(in_head)
    }

    /// Returns an upper bound on the number of leaves in the shards of this slice.
    fn leaves_max(&self) -> u64 {
        let shape = self.spec.shape;
        let shards = self.spec.size_blocks.div_ceil(shape.shard_blocks.into());
        let held = shards.div_ceil(shape.stride.into()) * u64::from(shape.replicas);
        held.min(shards) * u64::from(shape.shard_blocks / self.leaf_blocks())
    }
}

impl Core {
    pub(super) fn reserve(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        bytes: u64,
        excludes_snapshots: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.check_reservation(nsid, bytes)?;
        let slice = self.slices.get_mut(&nsid.0).expect("just checked");
        slice.excluded_extents = excludes_snapshots.then(|| slice.extents_outside_head());
        let has_changed = std::mem::replace(&mut slice.reserved_bytes, bytes) != bytes;
        self.claimed.update(slice);
        if has_changed {
            self.journal_reservation(nsid.0);
        }
        // The entry of an earlier, equal request may not be durable yet.
        match self.journal.newest_pending() {
            Some(ticket) => self.wait_for(ticket, Waiter::Respond(id, Response::Done)),
            None => out.push(Effect::respond(id, Ok(Response::Done))),
        }
        self.retry_parked(out);
        Ok(())
    }

    /// Counts the extents of a slice's snapshots again, if its reservation excludes them.
    pub(super) fn recount_excluded_extents(&mut self, nsid: u32) {
        let slice = self.slices.get_mut(&nsid);
        if let Some(slice) = slice.filter(|slice| slice.excluded_extents.is_some()) {
            slice.excluded_extents = Some(slice.extents_outside_head());
            self.claimed.update(slice);
        }
    }

    /// Refuses to raise a reservation into space that is used, or that other slices have reserved.
    fn check_reservation(&self, nsid: Nsid, bytes: u64) -> Result<(), StoreFault> {
        let slice = self.slices.get(&nsid.0).filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        let Claim { extents, pages } = slice.claim_for(bytes);
        let (needed, available) = (
            Amount { extents, pages },
            self.available(Some(slice), Use::Host),
        );
        if bytes <= slice.reserved_bytes || available.covers(needed) {
            return Ok(());
        }
        Err(StoreFault::NoSpaceToReserve {
            volume: slice.spec.volume,
            needed_mib: (available.cost(needed) * u64::from(EXTENT_BYTES)).div_ceil(1 << 20),
        })
    }

    fn journal_reservation(&mut self, nsid: u32) {
        if self.sb.checksum_journal {
            let slice = &self.slices[&nsid];
            self.pages.touch(slice.page);
            let entry = Entry::Reserved(Nsid(nsid), slice.reserved_bytes);
            self.journal.append(&entry);
        }
    }

    /// Journals the reservations that the store has kept only in memory, because release 0.3 had to be able to open it.
    pub(super) fn journal_reservations(&mut self) {
        let reserved = self.slices.iter().filter(|(_, s)| s.reserved_bytes > 0);
        for nsid in Vec::from_iter(reserved.map(|(nsid, _)| *nsid)) {
            self.journal_reservation(nsid);
        }
    }

    /// Allocates an extent for a generation of a slice, if possible `wanted`. The caller has checked that one is available
    /// and free.
    pub(super) fn allocate_extent(
        &mut self,
        nsid: u32,
        generation: u32,
        wanted: Option<u32>,
    ) -> u32 {
        let allocated = self.space.allocate(wanted).expect("counted before");
        self.counts.extents_allocated += 1;
        self.counts.extents_recycled += u64::from(allocated.recycled);
        let slice = self.slices.get_mut(&nsid).expect("allocates");
        slice.allocated += 1;
        if let Some(excluded) = &mut slice.excluded_extents {
            *excluded +=
                u64::from(slice.generations.owner_of(generation) != slice.generations.head());
        }
        self.claimed.update(slice);
        allocated.extent
    }

    /// Records that a cell no longer refers to an extent. The caller passes it to `quarantine` when that is durable.
    pub(super) fn unmap_extent(&mut self, nsid: u32, extent: u32) {
        if self.shared.unmap(extent) {
            self.on_unmapped(nsid, 1);
        }
    }

    /// Records that the map of a slice no longer refers to this many extents. The caller passes them to `quarantine`
    /// when that is durable.
    pub(super) fn on_unmapped(&mut self, nsid: u32, extents: u64) {
        self.reclaim.waiting += extents;
        self.counts.extents_freed += extents;
        let slice = self.slices.get_mut(&nsid).expect("had the extents");
        slice.allocated -= extents;
        self.claimed.update(slice);
    }
}
