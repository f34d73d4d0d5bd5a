//! Deletes obsolete records of snapshots, views and clones after metad is restored from a metadata backup (rule T15).
//!
//! The restored metadata may list a snapshot that was deleted after the backup was made, and that the stores no longer
//! have. A store deletes a snapshot only after all of its views and clones have been deleted. metad therefore deletes
//! the record of the missing snapshot, and also the views and clones that depend on it.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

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
