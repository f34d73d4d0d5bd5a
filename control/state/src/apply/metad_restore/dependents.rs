//! After metad is restored from a metadata backup, removes the records of the read-only views and clones that were
//! deleted after that backup, together with their snapshot (rule T15).
//!
//! metad lets the stores drop a snapshot only after its last view and the last slice of its last clone are gone. So if
//! the stores have dropped the snapshot, these records describe volumes that no longer exist.

use crate::apply::Step;
use crate::command::{Change, SnapshotEvent};
use crate::indexes::VolumeKey;
use crate::model::{Origin, Phase};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, VolumeId};

impl Step<'_> {
    /// Drops the snapshots of the volume that are not among those `found`, and their views and clones.
    pub(super) fn drop_deleted_snapshots(&mut self, id: VolumeId, found: &VolumeGenerations) {
        let mut deleted = self.state.volumes[&id].generations().snapshots;
        deleted.retain(|generation, _| !found.snapshots.contains_key(generation));
        for generation in deleted.into_keys() {
            self.delete_dependents(id, Some(generation));
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            match volume.retained.remove(&generation) {
                Some(kept) => self.emit(Change::Snapshot(id, kept.name, SnapshotEvent::Released)),
                None => self.drop_snapshot(id, generation),
            }
        }
    }

    /// Deletes the views and clones of one snapshot of the volume, or of all its snapshots.
    fn delete_dependents(&mut self, of: VolumeId, generation: Option<Generation>) {
        let shows_it = |origin: Origin| generation.is_none_or(|g| g == origin.generation);
        let dependents = self.state.volumes.by_key(VolumeKey::Origin(of));
        let dependents = dependents
            .filter(|(_, v)| v.phase != Phase::Deleting)
            .filter(|(_, v)| v.origin.or(v.clone_of).is_some_and(shows_it));
        for id in dependents.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.delete_dependents(id, None); // at most `PARENTS_MAX` deep
            self.force_detach(id).expect("the volume exists");
            if self.state.volumes[&id].origin.is_none() {
                self.begin_deletion(id);
            } else if let Some(view) = self.state.volumes.remove(&id) {
                self.emit(Change::VolumeGone(id, view.name));
            }
        }
    }
}
