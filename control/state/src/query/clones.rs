//! Finds the clones that share a store with their parent. They must leave the store before the parent does.
//! Also measures chains of clones, and lists the slices that a flatten waits for.

use super::{shard_without, successor};
use crate::indexes::VolumeKey;
use crate::model::{Phase, State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use crate::wording::text;
use shardmap::units::{Nsid, ReplicaId, VolumeId};

impl State {
    /// Returns the first volume of a chain of clones, which determines the stores of all of them.
    pub(crate) fn first_parent(&self, id: VolumeId) -> VolumeId {
        let origin = self.volumes[&id].clone_of;
        let origin = origin.filter(|origin| self.volumes.contains_key(&origin.volume));
        origin.map_or(id, |origin| self.first_parent(origin.volume))
    }

    /// Returns the number of parents in a volume's chain, which is 0 if it is not a clone.
    pub fn clone_depth(&self, volume: &Volume) -> usize {
        let parent = |v: &&Volume| v.clone_of.and_then(|o| self.volumes.get(&o.volume));
        std::iter::successors(parent(&volume), parent).count()
    }
}

impl Volume {
    /// Iterates over the slices that a flatten waits for: those of the in-sync full replicas.
    pub fn slices_to_flatten(&self) -> impl Iterator<Item = Nsid> + '_ {
        let slices = self.slices_by_slot();
        let awaited = slices
            .filter(|(slot, store, _)| self.isr.contains(store) && !self.map.is_s3_slot(*slot));
        awaited.map(|(.., nsid)| nsid)
    }

    /// Returns the largest loss of a slice in a complete flatten. Returns 0 if every shard has an in-sync replica without
    /// a loss, because the others are healed from it.
    pub(crate) fn bytes_lost_in_flatten(&self) -> u64 {
        let loss = |nsid| self.flatten_losses.get(&nsid).copied();
        let is_intact = |nsid| loss(nsid).is_none() && self.slices_to_flatten().any(|n| n == nsid);
        let intact = self.slices_by_slot().filter(|(.., nsid)| is_intact(*nsid));
        let intact = intact.map(|(_, store, _)| store).collect();
        if shard_without(&self.map, &intact).is_none() {
            return 0;
        }
        self.slices_to_flatten().filter_map(loss).max().unwrap_or(0)
    }
}

/// Returns a volume and all of its direct and indirect clones. They are placed on the same stores.
pub(crate) fn family(state: &State, id: VolumeId) -> Vec<VolumeId> {
    let (mut family, mut examined) = (vec![id], 0);
    while let Some(parent) = family.get(examined).copied() {
        examined += 1;
        let volumes = state.volumes.by_key(VolumeKey::Origin(parent));
        let clones = volumes.filter(|(_, v)| {
            v.phase != Phase::Deleting && v.clone_of.is_some_and(|o| o.volume == parent)
        });
        family.extend(clones.map(|(clone, _)| *clone));
    }
    family
}

/// Returns whether the volume has clones on the store, which must leave it first. Clones that are being deleted do not
/// count: the store itself waits for those, and it may be permanently lost.
pub(crate) fn has_clones_on(state: &State, id: VolumeId, store: ReplicaId) -> bool {
    clones_on(state, id, store).next().is_some()
}

fn clones_on(state: &State, id: VolumeId, store: ReplicaId) -> impl Iterator<Item = &Volume> {
    let volume = &state.volumes[&id];
    let clones = state.clones_of(id, None);
    clones.filter(move |clone| {
        clone.phase != Phase::Deleting && volume.alias_in(store, clone).is_some()
    })
}

/// Returns the clones that were following the volume to a store that is not in sync, each with its alias of the store,
/// deepest first. They leave the store together with the volume. Returns `None` if one of them may have no other
/// replica of that shard group. That clone moves once another store holds the group.
pub(crate) fn clones_joining(
    state: &State,
    id: VolumeId,
    store: ReplicaId,
) -> Option<Vec<(VolumeId, ReplicaId)>> {
    let (mut found, mut examined) = (vec![(id, store)], 0);
    while let Some((of, store)) = found.get(examined).copied() {
        examined += 1;
        let volumes = state.volumes.by_key(VolumeKey::Origin(of));
        let clones = volumes.filter(|(_, v)| {
            v.phase != Phase::Deleting && v.clone_of.is_some_and(|o| o.volume == of)
        });
        for (clone, volume) in clones {
            // Not `alias_in`: every release must choose the same replica when it applies a log entry.
            let Some(ours) = state.volumes[&of].aliases_in(store, volume).next() else {
                continue;
            };
            let may_have_come = !volume.verified || volume.isr.contains(&ours);
            if may_have_come || successor(volume, ours).is_none() {
                return None;
            }
            found.push((*clone, ours));
        }
    }
    Some(found.into_iter().skip(1).rev().collect())
}

pub(crate) fn check_no_clones_on(
    state: &State,
    id: VolumeId,
    store: ReplicaId,
) -> Result<(), Refusal> {
    if !has_clones_on(state, id, store) {
        return Ok(());
    }
    let (name, store) = (state.volume_name(id), state.store_name(store.real_id()));
    Err(Refusal::new(
        RefusalCode::StillUsed,
        text!(
            "a clone of volume {name} still reads from its replica on {store}",
            name,
            store
        ),
        text!("wait until the clone has moved, which happens automatically"),
    ))
}
