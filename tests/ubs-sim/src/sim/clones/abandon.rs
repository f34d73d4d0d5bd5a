//! Deletes clones whose data is unreadable, together with their own clones. The operator waits with that until the
//! faults have ended.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use shardmap::units::{Generation, VolumeId};

impl Sim {
    pub(crate) fn abandon_clone(&mut self, id: VolumeId) {
        if self.faults_ended {
            self.clones.abandoned.insert(id);
            self.abandon_clones_of(id, None);
        }
    }

    pub(crate) fn abandon_clones_of(&mut self, volume: VolumeId, snapshot: Option<Generation>) {
        let is_clone = |id: &VolumeId| {
            let origin = self.metad.state.volumes.get(id).and_then(|it| it.clone_of);
            origin.is_some_and(|it| {
                it.volume == volume && snapshot.is_none_or(|wanted| wanted == it.generation)
            })
        };
        for id in Vec::from_iter(self.clones.all.keys().copied().filter(is_clone)) {
            self.abandon_clone(id);
        }
    }

    /// Deletes the abandoned clones whose own clones are gone.
    pub(crate) fn delete_abandoned_clones(&mut self) {
        for id in self.clones.abandoned.clone() {
            let has_clones = self.metad.state.clones_of(id, None).next().is_some();
            if self.clones.has(id) && !has_clones && self.all_are_verified() {
                self.log(format_args!("the operator deletes the clone {id}"));
                self.rare.note(Rare::BackupObstacleDeleted);
                self.delete_clone(id);
            }
        }
    }
}
