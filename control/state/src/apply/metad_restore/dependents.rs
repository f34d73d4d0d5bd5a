//! Deletes obsolete records of snapshots and views after metad is restored from a metadata backup (rule T15).
//!
//! The restored metadata may list a snapshot that was deleted after the backup was made, and that the stores no longer
//! have. A store deletes a snapshot only after its views have been deleted, and its clones deleted or flattened. metad
//! therefore deletes the records of the missing snapshot and of its views. Its clones become ordinary volumes, because
//! a flattened one may be in use.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use crate::apply::Step;
use crate::command::{Change, SnapshotEvent, VolumeEvent};
use crate::indexes::VolumeKey;
use crate::model::{Origin, Phase};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, VolumeId};

impl Step<'_> {
    /// Drops the snapshots of the volume that are not among those `found`, and their views.
    pub(super) fn drop_deleted_snapshots(&mut self, id: VolumeId, found: &VolumeGenerations) {
        let mut deleted = self.state.volumes[&id].generations().snapshots;
        deleted.retain(|generation, _| !found.snapshots.contains_key(generation));
        for generation in deleted.into_keys() {
            self.release_dependents(id, generation);
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            if let Some(kept) = volume.retained.remove(&generation) {
                self.emit(Change::Snapshot(id, kept.name, SnapshotEvent::Released));
            } else if volume.snapshots.contains_key(&generation) {
                self.drop_snapshot(id, generation);
            }
        }
    }

    /// Deletes the views of a snapshot, and turns its clones into ordinary volumes.
    fn release_dependents(&mut self, of: VolumeId, generation: Generation) {
        let shows_it = |origin: Origin| origin.generation == generation;
        let dependents = self.state.volumes.by_key(VolumeKey::Origin(of));
        let dependents = dependents
            .filter(|(_, v)| v.phase != Phase::Deleting)
            .filter(|(_, v)| v.origin.or(v.clone_of).is_some_and(shows_it));
        for id in dependents.map(|(id, _)| *id).collect::<Vec<_>>() {
            if self.state.volumes[&id].origin.is_none() {
                self.remove_parent(id, VolumeEvent::ParentMissing);
                continue;
            }
            self.force_detach(id).expect("the volume exists");
            if let Some(view) = self.state.volumes.remove(&id) {
                self.emit(Change::VolumeGone(id, view.name));
            }
        }
    }
}
