//! Chooses which surplus replicas to remove.
//!
//! A clone is placed on its parent's stores, so both must eventually leave the same ones. Stores with clones are
//! therefore removed last, and a clone leaves the stores that its parent is about to leave.

use super::family::by_age;
use super::split::{Splitter, Unplaced};
use super::{PlanInput, is_unwanted, misplaced};
use crate::model::{Phase, State, Volume};
use crate::query::is_beside_s3_slice;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Surplus<'a> {
    pub(super) state: &'a State,
    pub(super) input: &'a PlanInput,
    /// The stores that the current volume must leave.
    pub(super) drained: &'a BTreeSet<StoreId>,
    pub(super) pieces: Splitter<'a>,
    /// Caches the shard groups that each parent is about to leave.
    left: BTreeMap<VolumeId, BTreeSet<ShardGroup>>,
}

impl<'a> Surplus<'a> {
    pub(super) const fn new(
        state: &'a State,
        input: &'a PlanInput,
        drained: &'a BTreeSet<StoreId>,
        unplaced: &'a Unplaced,
    ) -> Self {
        Self {
            state,
            input,
            drained,
            pieces: Splitter::new(state, input, drained, unplaced),
            left: BTreeMap::new(),
        }
    }

    /// Returns the surplus full replicas. Unreachable stores go first, then unwanted ones, then those in the failure
    /// domain of an S3 slice. A replacement has the same rank as the store that it replaces, because it would
    /// otherwise be removed and added again forever.
    pub(super) fn stores(&mut self, id: VolumeId, volume: &Volume) -> Vec<ReplicaId> {
        if volume.map.desired_replicas == 0 || volume.has_desired_replication() {
            return Vec::new();
        }
        let misplaced = misplaced(self.state, self.input, id, volume);
        let is_unwanted = |store| is_unwanted(self.input, self.drained, &misplaced, store);
        let mut all: Vec<(u16, ReplicaId)> = volume.map.full_slots().collect();
        all.retain(|(_, store)| !volume.leaving.contains(store));
        let clones = self.state.clones_of(id, None);
        let clones: Vec<&Volume> = clones.filter(|v| v.phase != Phase::Deleting).collect();
        all.sort_by_cached_key(|(slot, store)| {
            let shard_group = volume.map.group_of_slot(*slot);
            let replicas = || volume.map.stores_of_group(shard_group);
            let is_there =
                |clone: &&Volume| clone.map.stores_of_group(shard_group).next().is_some();
            let clones = clones.iter().copied().filter(is_there).count();
            let stays = replicas().all(|store| volume.isr.contains(&store) && !is_unwanted(store));
            let answers =
                replicas().any(|store| !self.input.unreachable.contains(&store.real_id()));
            let oldest = by_age(volume, shard_group)[0];
            (
                clones,
                answers,
                stays,
                !is_beside_s3_slice(self.state, volume, oldest),
                Reverse(shard_group),
                volume.isr.contains(store),
                Reverse(*slot),
            )
        });
        let left = self.groups_parent_leaves(volume);
        let is_left =
            |(slot, _): &(u16, ReplicaId)| left.contains(&volume.map.group_of_slot(*slot));
        if all.iter().any(is_left) {
            all.retain(is_left);
        }
        let splitting = self.pieces.replicas_to_split(id, volume);
        volume.spared(
            all.into_iter().map(|(_, store)| store),
            &splitting,
            &self.input.unreachable,
        )
    }

    /// Returns the shard groups that a clone's parent is about to leave.
    pub(super) fn groups_parent_leaves(&mut self, clone: &Volume) -> BTreeSet<ShardGroup> {
        let (state, parent) = (self.state, clone.clone_of.map(|origin| origin.volume));
        let Some((id, volume)) = parent.and_then(|id| Some((id, state.volumes.get(&id)?))) else {
            return BTreeSet::new();
        };
        if let Some(left) = self.left.get(&id) {
            return left.clone();
        }
        let volume = self.input.as_requested(id, volume);
        let spared: BTreeSet<ReplicaId> = self.stores(id, &volume).into_iter().collect();
        let leaving = &spared | &volume.leaving;
        let places = leaving
            .iter()
            .filter_map(|store| volume.map.group_of_store(*store));
        let left = places.filter(|shard_group| {
            volume
                .map
                .stores_of_group(*shard_group)
                .all(|s| leaving.contains(&s))
        });
        let left: BTreeSet<ShardGroup> = left.collect();
        self.left.insert(id, left.clone());
        left
    }
}
