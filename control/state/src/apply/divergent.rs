//! Marks the replicas that may have snapshots of a history that a restored metad has lost, and recreates each of them
//! as soon as that is allowed (rule T17 in `docs/internals/replication-moves.md`).
//!
//! Such a replica is *divergent*. Until it is recreated, no client gets its address, and it cannot join the in-sync set.
//! A replica that its holder has found reverted is divergent too (rule B8), and so is one that may be newer than
//! an accepted stale replica (rule D14).

use super::Step;
use super::recreate::plan_recreation;
use crate::command::{Change, Subject};
use crate::model::{Phase, State, Volume};
use crate::query::{family, has_clones_on, successor};
use crate::refusal::RefusalCode;
use shardmap::level::Level;
use shardmap::units::{ReplicaId, VolumeId};

/// Returns why a replica is divergent. The text is part of replicated events.
fn reason(level: Level) -> &'static str {
    match level >= Level(15) {
        true => "it may have data of a history that the volume has left",
        false => "its data may differ after a restore of metad or the revert of a disk",
    }
}

impl Step<'_> {
    /// Handles the verification of a volume. If it has ignored a lost store, all out-of-sync replicas are divergent.
    pub(super) fn find_divergent_replicas(&mut self, id: VolumeId, has_lost_store: bool) {
        if self.state.level() < Level(14) {
            return;
        }
        if has_lost_store {
            self.mark_divergent(id, self.state.volumes[&id].out_of_sync().collect());
        }
        // Its clones may have waited for this verification, and must inherit the new marks.
        self.touched.extend(family(self.state, id));
    }

    /// Marks the out-of-sync replicas of a clone that read from a divergent replica of its parent.
    pub(super) fn inherit_divergence(&mut self, id: VolumeId) {
        let volume = self.state.volumes.get(&id);
        let Some(volume) = volume.filter(|v| v.verified && v.phase != Phase::Deleting) else {
            return;
        };
        let Some(parent) = parent_of(self.state, volume) else {
            return;
        };
        let stores = volume.out_of_sync();
        let stores = stores.filter(|store| reads_from_divergent(volume, *store, parent));
        self.mark_divergent(id, stores.collect());
    }

    pub(super) fn mark_divergent(&mut self, id: VolumeId, mut stores: Vec<ReplicaId>) {
        stores.retain(|store| !self.state.volumes[&id].divergent.contains(store));
        if stores.is_empty() {
            return;
        }
        let volume = self.state.volumes.get_mut(&id).expect("just read");
        volume.divergent.extend(&stores);
        for store in stores {
            if let Some(obstacle) = recreation_obstacle(self.state, id, store) {
                let text = format!(
                    "the replica of volume {} on {} is not used until it is recreated, because {}: {obstacle}",
                    self.state.volume_name(id),
                    self.state.store_name(store.real_id()),
                    reason(self.state.level())
                );
                self.emit(Change::Noted(Subject::Volume(id), text));
            }
        }
        self.wake_holders(id);
        self.retry_offline_resilver(id);
        self.update_views(id);
        self.touched.extend(family(self.state, id));
    }

    /// Recreates the divergent replicas of a volume and of its parents that no longer have an obstacle.
    pub(super) fn recreate_divergent_replicas(&mut self, id: VolumeId) {
        let mut next = Some(id);
        while let Some(id) = next
            && let Some(volume) = self.state.volumes.get(&id)
        {
            next = volume.clone_of.map(|origin| origin.volume);
            for store in volume.divergent.clone() {
                if recreation_obstacle(self.state, id, store).is_none() {
                    let result = self.recreate_with_clones(id, store, reason(self.state.level()));
                    result.expect("it has no obstacle");
                } else if self.should_remove(id, store) {
                    self.remove_replica(id, store);
                    self.recheck_stores(id);
                }
            }
        }
    }

    /// Returns whether a divergent replica lacks only a free slot, and was merely being added or moved to its store.
    /// metad then frees that replica's slot, because all others may belong to divergent replicas too.
    fn should_remove(&self, id: VolumeId, store: ReplicaId) -> bool {
        let (state, volume) = (&*self.state, &self.state.volumes[&id]);
        let is_source =
            |from| !volume.leaving.contains(&from) && successor(volume, from) == Some(store);
        let is_target = volume.map.slots().any(|(_, from)| is_source(from));
        state.level() >= Level(15)
            && (is_target || volume.joining.contains(&store))
            && !has_clones_on(state, id, store)
            && plan_recreation(state, id, store).is_err_and(|it| it.code == RefusalCode::Limit)
    }
}

fn parent_of<'a>(state: &'a State, volume: &Volume) -> Option<&'a Volume> {
    state.volumes.get(&volume.clone_of?.volume)
}

/// Returns whether the parent has a divergent replica of the same shard group on the same disk.
fn reads_from_divergent(clone: &Volume, store: ReplicaId, parent: &Volume) -> bool {
    parent.divergent.iter().any(|theirs| {
        theirs.real_id() == store.real_id()
            && !clone.map.is_s3_store(store)
            && parent.map.group_of_store(*theirs) == clone.map.group_of_store(store)
    })
}

/// Returns why a divergent replica cannot be recreated yet, followed by a semicolon and the remedy.
pub fn recreation_obstacle(state: &State, id: VolumeId, store: ReplicaId) -> Option<String> {
    let volume = state.volumes.get(&id)?;
    if volume.phase == Phase::Deleting {
        return Some("the volume is being deleted; no action is needed".into());
    }
    if volume.isr.contains(&store) {
        return Some(
            "it has not left the in-sync set yet; keep the volume's other stores online".into(),
        );
    }
    // A parent's replica cannot be recreated once that of a clone is in sync again, so the parent goes first.
    let parent = parent_of(state, volume);
    let mut parents = std::iter::successors(parent, |clone| parent_of(state, clone));
    let divergent = parent.filter(|parent| reads_from_divergent(volume, store, parent));
    if let Some(Volume { name, .. }) = divergent.or_else(|| parents.find(|v| !v.verified)) {
        return Some(format!(
            "it waits for its parent {name}; see `ubsctl volume explain {name}`"
        ));
    }
    let refusal = plan_recreation(state, id, store).err()?;
    if refusal.code != RefusalCode::StillUsed {
        return Some(refusal.to_string());
    }
    Some(format!(
        "{}; if that volume is a clone, flatten or delete it, or run `ubsctl store evacuate {}`",
        refusal.sentence,
        store.real_id()
    ))
}
