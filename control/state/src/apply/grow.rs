//! Online growth of a volume (rules V18 to V20). The stores grow their slices first. When the last in-sync one has
//! confirmed, the volume gets its new size and its host is notified. Below level 14, it waits for the other slices too.
//!
//! ```text
//! GrowVolume:    old size, growing to N; the storageds are asked for slices of size N
//! ConfirmSlice:  every in-sync slice has size N ──► size N
//! SetIsr:        a slice that missed the growth joins only after its storaged has confirmed size N
//! ```
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use super::super::command::{Change, Reply};
use super::super::indexes::SliceKey;
use super::super::model::Phase;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::clone::suggest_wider_stride;
use super::reservation::check_new_shares;
use super::volume::check_size;
use crate::query::{bytes_at, check_not_view, not_ready, shard_without};
use crate::stride::StrideMode;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::map::VolumeMap;
use shardmap::units::{BLOCK_BYTES, Nsid, ReplicaId, StoreId, VolumeId, format_bytes};
use std::collections::BTreeSet;

impl Step<'_> {
    pub(super) fn grow_volume(&mut self, id: VolumeId, size_bytes: u64) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        check_not_view(volume, "has the size of its snapshot")?;
        check_size(&volume.name, size_bytes)?;
        let size_blocks = size_bytes / u64::from(BLOCK_BYTES);
        let now = volume.growing_to.unwrap_or(volume.map.size_blocks);
        if size_blocks == now {
            return Ok(Reply::Done);
        }
        if size_blocks < now {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} has or is growing to {bytes} bytes, and cannot shrink",
                    name = volume.name,
                    bytes = now * u64::from(BLOCK_BYTES)
                ),
                "name a larger size",
            ));
        }
        if volume.phase != Phase::Ready {
            return Err(not_ready(volume));
        }
        let of_slot = |nsid: &Nsid| {
            let slot = self.state.slices[nsid].position;
            (
                *nsid,
                bytes_at(self.state.level(), &volume.map, size_blocks, slot),
            )
        };
        let slices: Vec<(Nsid, u64)> = volume.slices.iter().map(of_slot).collect();
        let fits = slices.iter().try_for_each(|(nsid, bytes)| {
            let slice = &self.state.slices[nsid];
            self.check_overcommit(slice.store.real_id(), slice.provisioned_bytes, *bytes)
        });
        match fits {
            Err(refusal) if self.state.level() < StrideMode::AUTO_SINCE => return Err(refusal),
            Err(refusal) if !self.widening_makes_room(id, now, size_blocks) => {
                return Err(suggest_wider_stride(self.state, id, refusal));
            }
            Ok(()) | Err(_) => {}
        }
        check_new_shares(self.state, volume, volume.reservation, size_blocks)?;
        for (nsid, bytes) in slices {
            let slice = self.state.slices.get_mut(&nsid).expect("a volume's slice");
            slice.provisioned_bytes = bytes;
        }
        let volume = self.volume(id)?;
        volume.growing_to = Some(size_blocks);
        self.emit(Change::VolumeGrowing(id, size_bytes));
        self.review_stride(id);
        self.wake_stores(id);
        Ok(Reply::Done)
    }

    /// Checks that a slice's provisioned size can change from `before` to `bytes` within the store's overcommit limit.
    pub(super) fn check_overcommit(
        &self,
        store: StoreId,
        before: u64,
        bytes: u64,
    ) -> Result<(), Refusal> {
        let here = self.state.slices.by_key(SliceKey::Store(store));
        let provisioned: u64 = here.map(|(_, slice)| slice.provisioned_bytes).sum();
        let others = provisioned.saturating_sub(before);
        let size = self.state.store(store).map_or(0, |s| s.size_bytes);
        let may = self.state.provisionable_bytes(size);
        if others.saturating_add(bytes) <= may {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::NoRoom,
            text!(
                "{store} would be provisioned {excess} beyond its limit of {limit}",
                store = self.state.store_name(store),
                excess = format_bytes(others.saturating_add(bytes) - may),
                limit = format_bytes(may)
            ),
            format!(
                "delete volumes there, ask for less, or allow more than {} % \
                 (`ubsctl cluster limits --overcommit-percent N`){}",
                self.state.space_limits().overcommit_percent,
                self.state.trash_remedy()
            ),
        ))
    }

    /// Records that a slice covers `size_blocks`, which may finish the volume's growth.
    pub(super) fn record_slice_size(&mut self, store: StoreId, nsid: Nsid, size_blocks: u64) {
        let slice = self
            .state
            .slices
            .get_mut(&nsid)
            .filter(|s| s.store.real_id() == store);
        let slice = slice.expect("looked up by the caller");
        slice.size_blocks = slice.size_blocks.max(size_blocks);
        let id = slice.volume;
        let volume = &self.state.volumes[&id];
        let Some(to) = volume.growing_to else {
            return;
        };
        if size_blocks < to {
            // The storaged may have read its desired state before the growth began.
            return self.wake_store(store);
        }
        self.finish_growth(id);
    }

    /// Gives the volume its new size if its slices have grown, and every shard, including the new ones, has an in-sync
    /// replica. After a restore of metad, the in-sync replicas are known only when the volume is verified (rule T12).
    pub(super) fn finish_growth(&mut self, id: VolumeId) {
        if self.is_outdated(id) {
            return;
        }
        let volume = &self.state.volumes[&id];
        let Some(to) = volume.growing_to else {
            return;
        };
        let skips_stale = self.can_grow_degraded(id);
        let has = |nsid: &Nsid| {
            let slice = &self.state.slices[nsid];
            slice.size_blocks >= to || skips_stale && !volume.isr.contains(&slice.store)
        };
        let grown = VolumeMap {
            size_blocks: to,
            ..volume.map.clone()
        };
        if !volume.slices.iter().all(has)
            || shard_without(&grown, &volume.isr).is_some()
            || skips_stale && relies_on_one_store(&volume.map, &grown, &volume.isr)
        {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        for nsid in &volume.slices {
            if self.state.slices[nsid].size_blocks < to {
                // Its storaged confirms the slice again when it has grown it. One that was never confirmed may have
                // been created with the old size.
                let slice = self.state.slices.get_mut(nsid).expect("just read");
                slice.confirmed = false;
                if slice.size_blocks == 0 {
                    slice.size_blocks = volume.map.size_blocks;
                }
            }
        }
        volume.map = grown;
        volume.growing_to = None;
        self.emit(Change::VolumeGrown(id, to * u64::from(BLOCK_BYTES)));
        self.wake_holders(id);
    }

    /// Returns whether the volume is growing, and need not wait for its out-of-sync slices.
    pub(super) fn can_grow_degraded(&self, id: VolumeId) -> bool {
        let volume = self.state.volumes.get(&id);
        self.state.level() >= Level(14)
            && volume.is_some_and(|v| v.growing_to.is_some() && v.phase != Phase::Deleting)
    }

    /// Returns whether a slice may be smaller than its volume. Always false below level 14.
    pub(super) fn has_missed_growth(&self, nsid: Nsid) -> bool {
        let slice = &self.state.slices[&nsid];
        let size_blocks = self.state.volumes[&slice.volume].map.size_blocks;
        self.state.level() >= Level(14) && (1..size_blocks).contains(&slice.size_blocks)
    }

    /// Rejects a new in-sync set that adds a slice which has missed a growth (rule V19). The holder would repeat a
    /// refused request forever. The unchanged set gets a new version instead, which proves to the holder that no copy
    /// of its request can still be granted.
    ///
    /// A divergent replica is rejected in the same way (rule T17). So is a set that leaves a shard with only divergent
    /// members, which have no address (rule B8). A held replica does not join either (rule B20).
    pub(super) fn reject_unfit_slices(
        &mut self,
        id: VolumeId,
        new_isr: &BTreeSet<ReplicaId>,
    ) -> Option<Reply> {
        let volume = &self.state.volumes[&id];
        let joining = new_isr - &volume.isr;
        let adds_unfit = volume.slices_by_slot().any(|(_, store, nsid)| {
            joining.contains(&store)
                && (self.has_missed_growth(nsid)
                    || volume.divergent.contains(&store)
                    || volume.is_held(store))
        });
        let relies_on_divergent = !new_isr.is_disjoint(&volume.divergent)
            && shard_without(&volume.map, &(new_isr - &volume.divergent)).is_some();
        if !adds_unfit && !relies_on_divergent {
            return None;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.seq.0 += 1;
        Some(Reply::Stale {
            seq: volume.seq,
            isr: volume.isr.clone(),
        })
    }
}

/// Returns whether a growth would begin to use a combination of stores of which only one is in sync. Rule D2 did not
/// apply to it when the others were removed, so that store may be dead, and the whole volume would then be unavailable.
fn relies_on_one_store(old: &VolumeMap, grown: &VolumeMap, isr: &BTreeSet<ReplicaId>) -> bool {
    let mut added = grown.existing_period().skip(old.existing_period().count());
    added.any(|shard| {
        let in_sync = grown.stores_of(shard).filter(|store| isr.contains(store));
        grown.replicas() > 1 && in_sync.count() == 1 && grown.stores_of(shard).count() > 1
    })
}

#[cfg(test)]
mod test;
