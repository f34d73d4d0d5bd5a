//! Finds the replicas that a volume keeps only until its clones have left, or their blocks were fetched (rule V8).
//!
//! A holder removes a replica only while the other replicas of its shards are in sync (rule V3). If such a replica kept
//! its failure domain, a repair that needs this domain and the move would wait for each other.

use super::family;
use crate::model::{State, Volume};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};

impl Volume {
    /// Returns the store to which a shard group moves: the stored destination, or else that of its newest replica.
    fn planned_store(&self, shard_group: ShardGroup) -> Option<StoreId> {
        let staying = self.slices_by_slot().filter(|(slot, store, _)| {
            self.map.group_of_slot(*slot) == shard_group && !self.leaving.contains(store)
        });
        let is_recorded = |store: ReplicaId| self.destination(shard_group) == Some(store.real_id());
        let planned = staying.max_by_key(|(_, store, nsid)| (is_recorded(*store), *nsid));
        planned.map(|(_, store, _)| store.real_id())
    }
}

impl State {
    /// Returns the store for which the first volume of a family is about to leave a replica, from level 15.
    pub(crate) fn destination_from(&self, volume: &Volume, from: ReplicaId) -> Option<StoreId> {
        if self.level() < Level(15) || volume.clone_of.is_some() {
            return None;
        }
        let planned = volume.planned_store(volume.map.group_of_store(from)?);
        planned.filter(|to| *to != from.real_id())
    }

    /// Returns the full replicas of a volume whose whole family is in sync on their destination. Like a leaving
    /// replica, they yield their failure domain to a new replica, for which their removal may be waiting.
    pub(crate) fn vacated_replicas(&self, id: VolumeId) -> Vec<ReplicaId> {
        let volume = &self.volumes[&id];
        if volume.map.has_one_store_per_group() {
            return Vec::new();
        }
        let has_arrived = |member: &VolumeId, shard_group, to| {
            let member = &self.volumes[member];
            let there = member.staying_on(shard_group, to);
            member.is_group_leaving(shard_group) || there.is_some_and(|it| member.stays_in_sync(it))
        };
        let is_vacated = |(slot, from): &(u16, ReplicaId)| {
            let shard_group = volume.map.group_of_slot(*slot);
            self.destination_from(volume, *from).is_some_and(|to| {
                family(self, id)
                    .iter()
                    .all(|it| has_arrived(it, shard_group, to))
            })
        };
        let vacated = volume.map.full_slots().filter(is_vacated);
        vacated.map(|(_, store)| store).collect()
    }

    /// Returns `gone`, and the vacated replicas whose failure domain a new replica of a shard group may take. An S3
    /// slice has a rule of its own (rule V15).
    pub(crate) fn with_vacated(
        &self,
        id: VolumeId,
        shard_group: ShardGroup,
        gone: &[ReplicaId],
    ) -> Vec<ReplicaId> {
        let map = &self.volumes[&id].map;
        let mut all = self.vacated_replicas(id);
        all.retain(|it| {
            !shard_group.replica_set.is_s3() && map.group_of_store(*it) != Some(shard_group)
        });
        all.extend(gone);
        all
    }
}
