//! Splits a replica among several stores when no single store can take all of its shards (rule V12).
//!
//! Consider a volume with three replicas that is spread over all five servers. Every server shares some shards with
//! every other, so none can replace another. Yet each single shard has two servers without a replica of it.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use crate::model::{AdminState, Domain, State, Volume};
use crate::query::{conflicting_stores, domain_of, successor};
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Splitter<'a> {
    state: &'a State,
    drained: &'a BTreeSet<StoreId>,
    /// Caches the failure domains that accept new slices, for each kind of failure domain.
    domains: BTreeMap<&'a Domain, BTreeSet<String>>,
}

impl<'a> Splitter<'a> {
    pub(super) const fn new(state: &'a State, drained: &'a BTreeSet<StoreId>) -> Self {
        Self {
            state,
            drained,
            domains: BTreeMap::new(),
        }
    }

    /// Returns the draining stores of a volume whose shards must be split among several others. An in-sync store of a
    /// clone waits until the parent is about to leave it.
    pub(super) fn replicas_to_split(&mut self, volume: &Volume) -> Vec<ReplicaId> {
        let drained = self.drained;
        let is_drained = |store: &ReplicaId| drained.contains(&store.real_id());
        let must_split = |(slot, from): &(u16, ReplicaId)| {
            is_drained(from)
                && !volume.leaving.contains(from)
                && !volume.joining.contains(from)
                && (volume.clone_of.is_none() || !volume.isr.contains(from))
                && successor(volume, *from).is_none_or(|replacement| is_drained(&replacement))
                && !self.can_be_taken(volume, volume.map.group_of_slot(*slot))
        };
        let splitting = volume.map.full_slots().filter(must_split);
        splitting.map(|(_, store)| store).collect()
    }

    /// Returns whether a single store may hold a shard group. A clone can have the group only where its parent has it,
    /// and does not wait for that if the parent also has these shards in other groups.
    pub(super) fn can_be_taken(&mut self, volume: &Volume, shard_group: ShardGroup) -> bool {
        let Some(origin) = volume.clone_of else {
            return !self.needs_split(volume, shard_group);
        };
        let parent = self.state.volumes.get(&origin.volume);
        parent.is_none_or(|parent| {
            let mut replicas = parent.map.stores_of_group(shard_group);
            replicas.any(|store| !self.drained.contains(&store.real_id()))
        })
    }

    /// Returns whether every failure domain already has some shards of the group, although there are enough domains for
    /// the replicas of each shard.
    fn needs_split(&mut self, volume: &Volume, shard_group: ShardGroup) -> bool {
        let (state, drained) = (self.state, self.drained);
        let has_pieces =
            shard_group.replica_set == ReplicaSet::FIRST && volume.map.stride_factor() == 1;
        let rule = state.domain_of(volume);
        let Some(rule) = rule.filter(|_| has_pieces) else {
            return false;
        };
        let domain = |store: StoreId| {
            let is_there = !drained.contains(&store);
            domain_of(state, rule, store).filter(|_| is_there)
        };
        let all = self.domains.entry(rule).or_insert_with(|| {
            let stores = state.stores.iter();
            let active = stores.filter(|(_, s)| state.admin_state_of(s) == AdminState::Active);
            active.filter_map(|(id, _)| domain(*id)).collect()
        });
        let taken: BTreeSet<String> = conflicting_stores(volume, shard_group, &[])
            .filter_map(|replica| domain(replica.real_id()))
            .collect();
        let has_s3 =
            volume.wanted_s3_replica().is_some() && volume.map.s3_stores().next().is_some();
        taken.len() >= usize::from(volume.map.replicas()) + usize::from(has_s3)
            && all.is_subset(&taken)
    }
}
