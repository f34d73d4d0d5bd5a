//! Decides which clones must follow their parent to another store, and to which one.

use super::{PlanInput, is_unwanted, misplaced};
use crate::model::{State, Volume};
use crate::query::family;
use crate::query::{clones_on, is_replaced, successor};
use crate::refusal::Refusal;
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Finds the stores that a parent can leave only after its clones have moved. The result is cached for each parent,
/// which may have thousands of clones.
pub(super) struct CloneMoves<'a> {
    pub(super) state: &'a State,
    pub(super) input: &'a PlanInput,
    /// The stores that the current volume must leave.
    pub(super) drained: &'a BTreeSet<StoreId>,
    pub(super) found: BTreeMap<VolumeId, Vec<ReplicaId>>,
}

impl CloneMoves<'_> {
    /// Returns the stores that a clone must leave to follow its parent.
    pub(super) fn stores_of(&mut self, clone: &Volume) -> Vec<ReplicaId> {
        let (state, input, drained) = (self.state, self.input, self.drained);
        let parent = clone.clone_of.map(|origin| origin.volume);
        let parent = parent.and_then(|id| Some((id, state.volumes.get(&id)?)));
        let Some((id, parent)) = parent.filter(|(_, parent)| !parent.map.has_one_store_per_group())
        else {
            return Vec::new();
        };
        if !self.found.contains_key(&id) {
            let mut left = misplaced(state, input, id, parent);
            left.extend(self.stores_of(parent)); // it may be a clone itself
            left.extend(replaced_divergent(parent));
            let is_unwanted = |store| is_unwanted(input, drained, &left, store);
            let has_replacement = |from: &ReplicaId| {
                let to = target_of_clones(state, id, parent, *from, is_unwanted).or_else(|| {
                    successor(parent, *from)
                        .filter(|to| gathers_on(state, input, drained, id, *from, to.real_id()))
                });
                to.is_some_and(|to| parent.isr.contains(&to))
            };
            let stores = parent.isr.iter().copied().chain(replaced_divergent(parent));
            let found = stores.filter(has_replacement).collect();
            self.found.insert(id, found);
        }
        let left = &self.found[&id];
        let is_awaited = |store: &ReplicaId| {
            let below = clone.alias_in(*store, parent);
            below.is_some_and(|below| left.contains(&below))
        };
        let stores = clone.map.slots().map(|(_, store)| store);
        stores.filter(is_awaited).collect()
    }
}

/// Iterates over the divergent replicas that a move has replaced. They never rejoin, and stay only for their clones.
pub(super) fn replaced_divergent(volume: &Volume) -> impl Iterator<Item = ReplicaId> {
    let divergent = volume.divergent.iter().copied();
    divergent.filter(|store| is_replaced(volume, *store))
}

/// Returns the store to which a volume's clones on `from` should move. That is the volume's replacement for `from`, if
/// the volume should leave `from`. If it could stay on either store and some clones have already moved, it is the newer
/// store.
pub(super) fn target_of_clones(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    from: ReplicaId,
    is_unwanted: impl Fn(ReplicaId) -> bool,
) -> Option<ReplicaId> {
    let to = successor(volume, from).filter(|to| !is_unwanted(*to))?;
    (is_unwanted(from) || has_clones_ahead(state, id, from, to)).then_some(to)
}

/// Returns whether `to` is the newer of two replicas of a volume, and some clones have already moved there.
fn has_clones_ahead(state: &State, id: VolumeId, from: ReplicaId, to: ReplicaId) -> bool {
    let volume = &state.volumes[&id];
    let came = |store| {
        let ours = volume.slices_by_slot().find(|(_, s, _)| *s == store);
        ours.map(|(.., nsid)| nsid)
    };
    let stays = |clone: &Volume| {
        let replica = volume.alias_in(to, clone);
        replica.is_some_and(|replica| !clone.leaving.contains(&replica))
    };
    came(from) < came(to) && clones_on(state, id, to).any(stays)
}

/// Returns whether a clone moves from `from` to `disk` even if its family must leave that disk afterwards.
///
/// A volume cannot leave a store before its clones. If its move between two stores has left clones on both, and both
/// are draining, all clones therefore gather on the later store, and the whole family then moves on from there. The
/// family's first volume decides the direction, so that clones of clones agree with it. That volume may
/// have a third replica already, but a clone that is on both stores cannot follow it there.
///
/// The same applies if both stores violate the failure domain.
///
/// The clones also gather on the replacement of a divergent replica, because that move cannot be reversed.
pub(super) fn gathers_on(
    state: &State,
    input: &PlanInput,
    drained: &BTreeSet<StoreId>,
    id: VolumeId,
    from: ReplicaId,
    disk: StoreId,
) -> bool {
    if state.level() < Level(13) || input.lost.contains(&disk) {
        return false;
    }
    let (volume, is_drained) = (&state.volumes[&id], drained.contains(&from.real_id()));
    if !is_drained && replaced_divergent(volume).any(|store| store == from) {
        let is_replacement = successor(volume, from).is_some_and(|to| to.real_id() == disk);
        return is_replacement && !input.full.contains(&disk);
    }
    if let Some(origin) = volume.clone_of {
        let parent = state.volumes.get(&origin.volume);
        let below = parent.and_then(|parent| volume.alias_in(from, parent));
        return below.is_some_and(|s| gathers_on(state, input, drained, origin.volume, s, disk));
    }
    let leaves_both = |to| match drained.contains(&disk) {
        true => is_drained,
        false => {
            let misplaced = misplaced(state, input, id, volume);
            misplaced.contains(&from) && misplaced.contains(&to)
        }
    };
    let Some(shard_group) = volume.map.group_of_store(from) else {
        return false;
    };
    let in_sync = || {
        let replicas = volume.map.stores_of_group(shard_group);
        replicas.filter(|store| volume.isr.contains(store))
    };
    // With only one in-sync replica, the volume moves on from that store at once.
    in_sync().count() > 1
        && in_sync().any(|to| {
            to.real_id() == disk
                && !volume.leaving.contains(&to)
                && has_clones_ahead(state, id, from, to)
                && leaves_both(to)
        })
}

/// Returns the error for a volume whose clones are split between two draining stores and cannot
/// [gather](gathers_on) on one.
pub(super) fn split_clones(
    state: &State,
    id: VolumeId,
    from: ReplicaId,
    to: ReplicaId,
) -> Option<Refusal> {
    let volume = &state.volumes[&id];
    let has_own_clone = |here, other| {
        clones_on(state, id, here).any(|clone| volume.alias_in(other, clone).is_none())
    };
    (has_own_clone(from, to) && has_own_clone(to, from)).then(|| {
        let (from, to) = (state.store_name(from.real_id()), state.store_name(to.real_id()));
        Refusal::invalid(
            format!("the clones of volume {} are split between {from} and {to}, which are both draining", volume.name),
            match state.level() < Level(13) {
                true => format!(
                    "run `ubsctl upgrade finish`, or uncordon {from} until the clones have moved there, then drain it \
                     again"
                ),
                false => {
                    "bring back the store that is offline, or declare it lost with `ubsctl store give-up`".to_owned()
                }
            },
        )
    })
}

/// Returns the direct and indirect clones that share a replica's disk and shard group, and must follow it.
pub(super) fn clones_at(
    state: &State,
    id: VolumeId,
    shard_group: ShardGroup,
    store: ReplicaId,
) -> Vec<VolumeId> {
    if shard_group.replica_set.is_s3() {
        return Vec::new();
    }
    let mut clones = family(state, id).split_off(1);
    clones.retain(|clone| {
        let mut replicas = state.volumes[clone].map.stores_of_group(shard_group);
        replicas.any(|s| s.real_id() == store.real_id())
    });
    clones
}

/// Returns the volume's stores that a clone is leaving for a replacement that has since been lost. The clone cannot
/// stay, so the whole family moves to a third store.
pub(super) fn left_for_lost_target(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    drained: &BTreeSet<StoreId>,
) -> Vec<ReplicaId> {
    if volume.map.has_one_store_per_group() || volume.clone_of.is_some() {
        return Vec::new();
    }
    let mut left_for_lost_target = Vec::new();
    for clone in family(state, id).split_off(1) {
        let clone = &state.volumes[&clone];
        let is_lost = |to: ReplicaId| !clone.isr.contains(&to) && drained.contains(&to.real_id());
        let leaving = clone.leaving.iter().copied();
        let in_vain = leaving.filter(|from| successor(clone, *from).is_some_and(is_lost));
        left_for_lost_target.extend(in_vain.filter_map(|from| clone.alias_in(from, volume)));
    }
    left_for_lost_target
}
