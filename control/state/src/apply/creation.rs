//! Completes the creation of a volume although one of its stores has failed, by replacing that store (`Move`) or by
//! starting without it (`Spare`). Available from cluster level 13.
//!
//! ```text
//! Move:   the slice is assigned to another store. No host has had the volume, so the new slice starts in sync.
//! Spare:  the store leaves the in-sync set, and the volume is ready as soon as the other slices exist.
//! ```
//!
//! A store that has left the in-sync set may have created its slice as incomplete. It therefore returns through a move
//! to itself, which gives it a new slice. A clone's slice can move only to a store on which its parent is in sync.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::model::{Phase, Volume};
use super::super::refusal::Refusal;
use super::Step;
use crate::query::{
    may_place_again, may_start_without, may_take, next_free_slot, no_free_slot, replica_bytes,
};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};

impl Step<'_> {
    /// Returns whether `Move` and `Spare` have the meaning that this module gives them.
    pub(super) fn is_being_created(&self, id: VolumeId) -> bool {
        let volume = self.state.volumes.get(&id);
        self.state.level() >= Level(13) && volume.is_some_and(|v| v.phase == Phase::Creating)
    }

    pub(super) fn place_again(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        to: StoreId,
    ) -> Result<Reply, Refusal> {
        let volume = &self.state.volumes[&id];
        let shard_group = volume.map.group_of_store(from);
        let is_intact = volume.isr.contains(&from) && !volume.reverted_stores.contains(&from);
        let is_unchanged = is_intact && from.real_id() == to;
        let Some(shard_group) = shard_group.filter(|_| !is_unchanged) else {
            return Err(Refusal::invalid(
                format!("volume {} cannot move from {from} to {to}", volume.name),
                "name a store of the volume, and a different store",
            ));
        };
        may_place_again(self.state, id, from)?;
        may_take(self.state, volume, shard_group, &[from], to)?;
        let slot = if from.real_id() == to {
            // The new slice takes over the space of the old one.
            next_free_slot(self.state, id, shard_group).ok_or_else(|| no_free_slot(volume))?
        } else {
            self.check_overcommit(
                to,
                0,
                replica_bytes(self.state.level(), volume, shard_group),
            )?;
            self.slot_for(id, shard_group, to)?
        };
        self.replace_empty_slice(id, from, slot, shard_group, to);
        Ok(Reply::Done)
    }

    /// Gives a new volume an in-sync slice in this free slot, instead of the one on `from`.
    pub(super) fn replace_empty_slice(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        slot: u16,
        shard_group: ShardGroup,
        to: StoreId,
    ) {
        let to = self.assign_slot(id, slot, shard_group, to);
        let volume = self.volume(id).expect("just read");
        volume.isr.insert(to);
        if let Some(instant_restore) = &mut volume.instant_restore {
            instant_restore.stores.insert(to);
        }
        leave_in_sync_set(volume, from);
        self.free_slot_of(id, from);
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::PlacedAgain(from, to),
        ));
        self.wake_holders(id);
    }

    pub(super) fn start_without(
        &mut self,
        id: VolumeId,
        store: ReplicaId,
    ) -> Result<Reply, Refusal> {
        let volume = &self.state.volumes[&id];
        let part = volume
            .slices_by_slot()
            .find(|(_, other, _)| *other == store);
        let Some((.., nsid)) = part.filter(|_| volume.isr.contains(&store)) else {
            return Ok(Reply::Done);
        };
        may_start_without(volume, store)?;
        if volume.verified {
            let volume = self.volume(id)?;
            leave_in_sync_set(volume, store);
            let (seq, left, joined) = (volume.seq, vec![store], Vec::new());
            self.emit(Change::IsrChanged {
                volume: id,
                seq,
                left,
                joined,
            });
            self.wake_store(store.real_id());
        } else {
            // The volume may have been used after the metadata backup was taken, so only the stores know the in-sync
            // set. The volume now waits for this store like any restored volume, until the operator declares the store
            // lost.
            let size_blocks = volume.map.size_blocks;
            let slice = self.state.slices.get_mut(&nsid).expect("a volume's slice");
            (slice.confirmed, slice.size_blocks) = (true, size_blocks);
        }
        self.finish_creation(id);
        Ok(Reply::Done)
    }

    /// Makes a new volume ready once all its in-sync slices exist.
    pub(super) fn finish_creation(&mut self, id: VolumeId) {
        let volume = &self.state.volumes[&id];
        let slices = volume.slices.iter().map(|n| &self.state.slices[n]);
        let mut in_sync = slices.filter(|s| volume.isr.contains(&s.store));
        if volume.phase == Phase::Creating && in_sync.all(|s| s.confirmed) {
            self.state.volumes.get_mut(&id).expect("just read").phase = Phase::Ready;
            self.touch(id);
            self.emit(Change::VolumeReady(id));
            self.wake_holders(id);
        }
    }
}

/// Removes a store from the in-sync set. The membership gets a new version, so that a metad restored from an earlier
/// backup recognises the stamps as newer.
fn leave_in_sync_set(volume: &mut Volume, store: ReplicaId) {
    volume.isr.remove(&store);
    volume.reverted_stores.remove(&store);
    volume.seq.0 += 1;
}

#[cfg(test)]
mod test;
