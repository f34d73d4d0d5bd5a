//! Records the *owner* of each snapshot: the user, or the schedule or backup that created it and may delete it
//! automatically. A deleted volume is kept for the user's snapshots, but not merely for those of schedules or backups.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::indexes::VolumeKey;
use super::super::model::{State, Volume};
use super::super::refusal::Refusal;
use super::super::schedule::SnapshotOwner;
use super::{Step, check_name};
use shardmap::units::{Generation, VolumeId};

impl Step<'_> {
    pub(super) fn create_owned_snapshot(
        &mut self,
        id: VolumeId,
        name: &str,
        owner: SnapshotOwner,
    ) -> Result<Reply, Refusal> {
        check_owner(&owner)?;
        let reply = self.create_snapshot([id].into(), name)?;
        let volume = self.state.volumes.get_mut(&id).expect("just changed");
        let newest = volume.snapshots.last_entry().expect("just created");
        newest.into_mut().owner = owner;
        Ok(reply)
    }

    pub(super) fn set_snapshot_owner(
        &mut self,
        id: VolumeId,
        generation: Generation,
        owner: SnapshotOwner,
    ) -> Result<Reply, Refusal> {
        check_owner(&owner)?;
        let volume = self.volume(id)?;
        let Some(snapshot) = volume.snapshots.get_mut(&generation) else {
            let which = format!("{generation} of volume {}", volume.name);
            return Err(Refusal::not_found("snapshot", which));
        };
        if snapshot.owner != owner {
            snapshot.owner = owner.clone();
            let event = VolumeEvent::SnapshotOwner(snapshot.name.clone(), owner);
            self.emit(Change::VolumeChanged(id, event));
            self.leave_evidence(id);
        }
        Ok(Reply::Done)
    }

    /// Gives each bucket the snapshot that its last backup was made from, when the cluster reaches level 13.
    /// The recorded creation time must match as well as the name, so that no snapshot of the user is taken.
    pub(super) fn adopt_backup_snapshots(&mut self) {
        let backed_up = self
            .state
            .volumes
            .iter()
            .filter(|(_, v)| !v.backups.is_empty());
        for id in backed_up.map(|(id, _)| *id).collect::<Vec<_>>() {
            let volume = self.state.volumes.get_mut(&id).expect("just read");
            for (bucket, last) in &volume.backups {
                let name = format!("backup-{bucket}-{}", last.last_backup);
                let mut all = volume.snapshots.values_mut();
                let base = all.find(|s| s.name == name && s.created_unix_ms == last.last_unix_ms);
                if let Some(base) = base {
                    base.owner = SnapshotOwner::Backup(bucket.clone());
                }
            }
            if volume.retired {
                self.touch(id);
            }
        }
    }

    /// Reviews a retired volume after one of its views or clones is gone, which may have been the last reason to keep
    /// it.
    pub(super) fn review_origin(&mut self, id: VolumeId) {
        let has_owned = |v: &Volume| v.snapshots.values().any(|s| s.owner != SnapshotOwner::User);
        if self
            .state
            .volumes
            .get(&id)
            .is_some_and(|v| v.retired && has_owned(v))
        {
            self.touch(id);
        }
    }
}

/// Returns whether a deleted volume must stay: it has a snapshot that the user owns, or that a view, clone or resilver
/// needs.
pub(super) fn has_needed_snapshots(state: &State, id: VolumeId) -> bool {
    let volume = &state.volumes[&id];
    let is_shown = |generation: Generation| {
        let mut users = state.volumes.by_key(VolumeKey::Origin(id));
        users.any(|(_, v)| {
            v.origin
                .or(v.clone_of)
                .is_some_and(|o| o.generation == generation)
        })
    };
    let mut snapshots = volume.snapshots.iter();
    let is_needed = |g: &Generation| volume.s3_base() != Some(*g) || is_shown(*g);
    volume.retained.keys().any(is_needed)
        || snapshots.any(|(g, s)| s.owner == SnapshotOwner::User || is_shown(*g))
}

fn check_owner(owner: &SnapshotOwner) -> Result<(), Refusal> {
    match owner {
        SnapshotOwner::User => Ok(()),
        SnapshotOwner::Backup(bucket) => check_name("bucket", bucket),
        SnapshotOwner::Schedule(name) => check_name("schedule", name),
    }
}
