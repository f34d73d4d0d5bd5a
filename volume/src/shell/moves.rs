//! Follows slices to a new address. That happens when a server restarts with another address, a disk is moved to
//! another server, or the volume moves to another store.

use super::Volumes;
use super::hosted::Part;
use super::servers::Path;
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
        let of_volume = slices.first().map(|s| (s.replicas, s.min_in_sync));
        let (replicas, min_in_sync) = of_volume.unwrap_or_default();
        for slice in slices {
            let (seat, layer, leaving) = (slice.position, slice.layer, slice.leaving);
            let to = self.path_of(slice.store, &SlicePath::from(slice), &paths);
            paths.push(to);
            parts.push(Part {
                to,
                seat,
                layer,
                leaving,
            });
        }
        if let Err(slots) = self.reserve_buffers(io, self.volumes_of_hosts(), &paths) {
            tracing::warn!(
                %volume,
                slots,
                "too few large buffers to reconnect to all servers under load; raise arena.slots_128k"
            );
        }
        for to in paths {
            let hosted = self.slots[slot as usize].hosted.as_ref();
            let seat = hosted.expect("listed in by_id").seat_of(&to);
            if let Some(at) = seat {
                self.move_slice(io, slot, at, to);
            }
        }
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let hosted = hosted.expect("listed in by_id");
        (hosted.map.wanted, hosted.min_in_sync) = (replicas, min_in_sync);
        let seats = hosted.take_in(parts);
        self.step(io, slot, seats);
        true
    }

    /// Removes a store from the volume and releases its path.
    pub(super) fn leave(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let hosted = hosted.expect("the volume exists");
        hosted.moves.remove(&at);
        hosted.map.free(u16::try_from(at.index()).expect("a slot"));
        let path = std::mem::replace(&mut hosted.paths[at.index()], Path::NOWHERE);
        let awaited = std::mem::take(&mut hosted.awaited);
        let seats = (!awaited.is_empty()).then(|| hosted.take_in(awaited));
        self.servers[path.server].unwant(slot, at);
        self.let_go_if_unwanted(io, path.server);
        if let Some(seats) = seats {
            self.work.push_back((slot, self.turn(slot), seats));
        }
    }

    fn move_slice(&mut self, io: &mut dyn Driver, slot: u32, at: Position, to: Path) {
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let hosted = hosted.expect("listed in by_id");
        let from = hosted.paths[at.index()];
        if from == to {
            hosted.moves.remove(&at);
            return;
        }
        if !self.servers[from.server].wants(slot, at) {
            hosted.paths[at.index()] = to; // the old path is not in use yet
            return;
        }
        hosted.moves.insert(at, to);
        let (volume, address) = (hosted.volume, self.servers[to.server].address);
        tracing::info!(%volume, store = %to.store, %address, "the store has a new address");
        match self.servers[from.server].association() {
            // The slice's commands cannot be cancelled separately, so abort the association. Other volumes reconnect.
            Some(association) => self.initiator.abort(io, association),
            None => self.follow(io, slot, at),
        }
    }

    /// Switches to the new path of a slice, if it has moved. No command is in flight on the old path.
    pub(super) fn follow(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let Some(hosted) = hosted else { return };
        let Some(to) = hosted.moves.remove(&at) else {
            return;
        };
        let from = std::mem::replace(&mut hosted.paths[at.index()], to);
        self.servers[from.server].unwant(slot, at);
        self.let_go_if_unwanted(io, from.server);
        self.want(io, slot, at);
        self.work_off(io);
    }
}
