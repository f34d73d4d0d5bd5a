//! Reconnects an attached volume when the network address of one of its stores changes. That happens when a server
//! restarts with another address, a disk is moved to another server, or the volume moves to another store.

use super::Volumes;
use super::associations::Path;
use super::volume_state::SliceSlot;
use crate::api::SlicePath;
use crate::core::Position;
use reactor::Driver;
use shardmap::grant::SliceAddress;
use shardmap::units::VolumeId;

impl Volumes {
    /// Sets the slices of a volume or view and their current addresses. The connection to a slice that has moved is
    /// closed and reopened at the new address. Returns false for an unknown volume.
    pub fn set_slices(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        slices: Vec<SliceAddress>,
    ) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        let (mut paths, mut parts) = (Vec::new(), Vec::new());
        let of_volume = slices
            .first()
            .map(|s| (s.replicas, s.min_in_sync, s.strides_apart));
        let (replicas, min_in_sync, strides_apart) = of_volume.unwrap_or_default();
        for slice in slices {
            let (replica_slot, layer, leaving) = (slice.position, slice.replica_set, slice.leaving);
            let to = self.path_of(slice.store, &SlicePath::from(slice), &paths);
            paths.push(to);
            parts.push(SliceSlot {
                to,
                replica_slot,
                layer,
                leaving,
            });
        }
        if let Err(slots) = self.reserve_buffers(io, self.host_volume_count(), &paths) {
            tracing::warn!(
                %volume,
                slots,
                "too few large buffers to reconnect to all servers under load; raise arena.slots_128k"
            );
        }
        for to in paths {
            let entry = self.slots[slot as usize].entry.as_ref();
            let replica_slot = entry.expect("listed in by_id").replica_slot_of(&to);
            if let Some(at) = replica_slot {
                self.move_slice(io, slot, at, to);
            }
            if !self.by_id.contains_key(&volume) {
                return true; // a detach was waiting for the old connection
            }
        }
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("listed in by_id");
        (entry.map.desired_replicas, entry.min_in_sync) = (replicas, min_in_sync);
        entry.map.strides_apart = strides_apart;
        let replica_slots = entry.assign_slots(parts);
        self.step(io, slot, replica_slots);
        true
    }

    /// Removes a store from the volume and releases its path.
    pub(super) fn leave(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        entry.new_paths.remove(&at);
        entry
            .map
            .free_slot(u16::try_from(at.index()).expect("a slot"));
        let path = std::mem::replace(&mut entry.paths[at.index()], Path::NONE);
        let unassigned = std::mem::take(&mut entry.unassigned);
        let replica_slots = (!unassigned.is_empty()).then(|| entry.assign_slots(unassigned));
        self.servers[path.server].release_path(slot, at);
        self.disconnect_if_unused(io, path.server);
        if let Some(replica_slots) = replica_slots {
            self.work
                .push_back((slot, self.slot_gen(slot), replica_slots));
        }
    }

    fn move_slice(&mut self, io: &mut dyn Driver, slot: u32, at: Position, to: Path) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("listed in by_id");
        let from = entry.paths[at.index()];
        if from == to {
            entry.new_paths.remove(&at);
            return;
        }
        if !self.servers[from.server].is_used_by(slot, at) {
            entry.paths[at.index()] = to; // the old path is not in use yet
            return;
        }
        entry.new_paths.insert(at, to);
        let (volume, address) = (entry.volume, self.servers[to.server].address);
        tracing::info!(%volume, store = %to.store, %address, "the store has a new address");
        match self.servers[from.server].association() {
            // The slice's commands cannot be cancelled separately, so abort the association. Other volumes reconnect.
            Some(association) => self.initiator.abort(io, association),
            None => self.switch_path(io, slot, at),
        }
    }

    /// Switches to the new path of a slice, if it has moved. No command is in flight on the old path.
    pub(super) fn switch_path(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let Some(entry) = entry else { return };
        let Some(to) = entry.new_paths.remove(&at) else {
            return;
        };
        let from = std::mem::replace(&mut entry.paths[at.index()], to);
        self.servers[from.server].release_path(slot, at);
        self.disconnect_if_unused(io, from.server);
        self.acquire_path(io, slot, at);
        self.drain_events(io);
    }
}
