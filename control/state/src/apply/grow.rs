//! Online growth of a volume. The stores grow their slices first. When the last one has confirmed, the volume gets its
//! new size and its host is notified.
//!
//! ```text
//! GrowVolume:    old size, growing to N; the storageds are asked for slices of size N
//! ConfirmSlice:  every slice has size N ──► size N
//! ```

use super::super::command::{Change, Reply};
use super::super::marks::SliceMark;
use super::super::model::Phase;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use super::volume::check_size;
use crate::query::{bytes_at, not_a_view, not_ready, shard_without};
use crate::wording::text;
use shardmap::map::VolumeMap;
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, VolumeId, in_units};

impl Step<'_> {
    pub(super) fn grow_volume(&mut self, id: VolumeId, size_bytes: u64) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        not_a_view(volume, "has the size of its snapshot")?;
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
        let of_seat = |nsid: &Nsid| {
            let seat = self.state.slices[nsid].position;
            (
                *nsid,
                bytes_at(self.state.level(), &volume.map, size_blocks, seat),
            )
        };
        let slices: Vec<(Nsid, u64)> = volume.slices.iter().map(of_seat).collect();
        for (nsid, bytes) in &slices {
            let slice = &self.state.slices[nsid];
            self.check_promise(slice.store, slice.promised_bytes, *bytes)?;
        }
        for (nsid, bytes) in slices {
            let slice = self.state.slices.get_mut(&nsid).expect("a volume's slice");
            slice.promised_bytes = bytes;
        }
        let volume = self.volume(id)?;
        volume.growing_to = Some(size_blocks);
        self.say(Change::VolumeGrowing(id, size_bytes));
        self.wake_stores(id);
        Ok(Reply::Done)
    }

    /// Checks that a slice's provisioned size can change from `before` to `bytes` within the store's overcommit limit.
    pub(super) fn check_promise(
        &self,
        store: StoreId,
        before: u64,
        bytes: u64,
    ) -> Result<(), Refusal> {
        let here = self.state.slices.with(SliceMark::Store(store.disk()));
        let promised: u64 = here.map(|(_, slice)| slice.promised_bytes).sum();
        let others = promised.saturating_sub(before);
        let size = self.state.store(store).map_or(0, |s| s.size_bytes);
        let may = self.state.promisable_bytes(size);
        if others.saturating_add(bytes) <= may {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::NoRoom,
            text!(
                "{store} would be provisioned {excess} beyond its limit of {limit}",
                store = self.state.store_name(store),
                excess = in_units(others.saturating_add(bytes) - may),
                limit = in_units(may)
            ),
            format!(
                "delete volumes there, ask for less, or allow more than {} % \
                 (`ubsctl cluster limits --overcommit-percent N`)",
                self.state.space_limits().overcommit_percent
            ),
        ))
    }

    /// Records that a slice covers `size_blocks`, which may finish the volume's growth.
    pub(super) fn slice_has(&mut self, store: StoreId, nsid: Nsid, size_blocks: u64) {
        let slice = self
            .state
            .slices
            .get_mut(&nsid)
            .filter(|s| s.store.disk() == store.disk());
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

    /// Gives the volume its new size if all slices have grown, and every shard, including the new ones, has an in-sync
    /// replica. After a restore of metad, the in-sync replicas are known only when the volume is verified (rule T12).
    pub(super) fn finish_growth(&mut self, id: VolumeId) {
        if self.is_outdated(id) {
            return;
        }
        let volume = &self.state.volumes[&id];
        let Some(to) = volume.growing_to else {
            return;
        };
        let has = |n: &Nsid| self.state.slices[n].size_blocks >= to;
        let grown = VolumeMap {
            size_blocks: to,
            ..volume.map.clone()
        };
        if !volume.slices.iter().all(has) || shard_without(&grown, &volume.isr).is_some() {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.map = grown;
        volume.growing_to = None;
        self.say(Change::VolumeGrown(id, to * u64::from(BLOCK_BYTES)));
        self.wake_holders(id);
    }
}

#[cfg(test)]
mod test;
