//! Splits a replica among several stores when no single store can take all of its shards (rule V12).
//!
//! Consider a volume with three replicas that is spread over all five servers. Every server shares some shards with
//! every other, so none can replace another. Yet each single shard has two servers without a replica of it.
//! With six servers one store could take all the shards, and the replica is split if that store is offline or full.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use super::PlanInput;
use crate::model::{AdminState, Domain, State, Volume};
use crate::pool::Pool;
use crate::query::{check_spare_slot, conflicting_stores, domain_of, next_free_slot, successor};
use crate::refusal::Refusal;
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The shard groups for which the planner has found no target.
pub(super) type Unplaced = BTreeSet<(VolumeId, ShardGroup)>;

pub(super) struct Splitter<'a> {
    state: &'a State,
    input: &'a PlanInput,
    /// The stores that the current volume must leave.
    pub(super) drained: &'a BTreeSet<StoreId>,
    unplaced: &'a Unplaced,
    /// Caches the failure domains that accept new slices, for each pool and kind of failure domain.
    domains: BTreeMap<(Pool, &'a Domain), BTreeSet<String>>,
}

impl<'a> Splitter<'a> {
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
            unplaced,
            domains: BTreeMap::new(),
        }
    }

    /// Returns the draining stores of a volume whose shards must be split among several others, and their replacements
    /// that cannot finish. While a clone has a shard group in sync, it follows the course of its family instead, and
    /// waits until the parent is about to leave that store.
    pub(super) fn replicas_to_split(&mut self, id: VolumeId, volume: &Volume) -> Vec<ReplicaId> {
        let follows_parent = |slot: u16| {
            let mut replicas = volume.map.stores_of_group(volume.map.group_of_slot(slot));
            volume.clone_of.is_some() && replicas.any(|it| volume.isr.contains(&it))
        };
        let must_split = |(slot, from): &(u16, ReplicaId)| {
            self.must_leave(volume, *from)
                && !volume.leaving.contains(from)
                && !volume.joining.contains(from)
                && !follows_parent(*slot)
                && successor(volume, *from).is_none_or(|other| self.must_leave(volume, other))
                && !self.can_be_taken(id, volume, volume.map.group_of_slot(*slot))
        };
        let splitting = volume.map.full_slots().filter(must_split);
        splitting.map(|(_, store)| store).collect()
    }

    /// Returns whether a store is draining, or was to replace a draining store and is lost or full. A move from an
    /// in-sync store to a full one does not count, because the planner cancels it first to free the space.
    fn must_leave(&self, volume: &Volume, store: ReplicaId) -> bool {
        let (input, disk) = (self.input, store.real_id());
        let cannot_replace = |source: ReplicaId| {
            let is_full = input.full.contains(&disk) && !volume.isr.contains(&source);
            self.drained.contains(&source.real_id()) && (is_full || input.lost.contains(&disk))
        };
        self.drained.contains(&disk)
            || !volume.isr.contains(&store) && successor(volume, store).is_some_and(cannot_replace)
    }

    /// Returns whether a single store may hold a shard group. A clone can have the group only where its parent has it,
    /// and does not wait for that if the parent also has these shards in other groups.
    pub(super) fn can_be_taken(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        shard_group: ShardGroup,
    ) -> bool {
        let Some(origin) = volume.clone_of else {
            return !self.needs_split(id, volume, shard_group);
        };
        let parent = self.state.volumes.get(&origin.volume);
        parent.is_none_or(|parent| {
            let mut replicas = parent.map.stores_of_group(shard_group);
            replicas.any(|store| !self.drained.contains(&store.real_id()))
        })
    }

    /// Returns whether a shard group must be split: every failure domain already has some of its shards, or the planner
    /// has found no target in the other domains. A split that has begun continues if it can finish, so that a target
    /// which comes and goes cannot restart the copy forever.
    fn needs_split(&mut self, id: VolumeId, volume: &Volume, shard_group: ShardGroup) -> bool {
        let (state, drained) = (self.state, self.drained);
        let Some((rule, taken)) = self.domains_for_pieces(id, volume, shard_group) else {
            return false;
        };
        let key = (volume.pool.clone(), rule);
        let all = self.domains.entry(key).or_insert_with(|| {
            let stores = state.stores.iter().filter(|(id, _)| !drained.contains(id));
            let stores = stores.filter(|(id, _)| state.pool_allows(volume, **id));
            let active = stores.filter(|(_, s)| state.admin_state_of(s) == AdminState::Active);
            active
                .filter_map(|(id, _)| domain_of(state, rule, *id))
                .collect()
        });
        let has_domains =
            |(piece, _)| has_domains(state, id, volume, shard_group, piece, drained, all);
        let is_wanted = self.unplaced.contains(&(id, shard_group))
            || has_piece(volume, shard_group) && pieces(volume, shard_group).all(has_domains);
        let has_slot = |(piece, exists)| exists || next_free_slot(state, id, piece).is_some();
        let has_slots = || {
            pieces(volume, shard_group).all(has_slot)
                && check_slots_of_pieces(state, volume, shard_group).is_ok()
        };
        all.is_subset(&taken) || is_wanted && has_slots()
    }

    /// Returns whether the pieces of a shard group could use failure domains that the whole group cannot.
    pub(super) fn can_split(&self, id: VolumeId, volume: &Volume, shard_group: ShardGroup) -> bool {
        self.domains_for_pieces(id, volume, shard_group).is_some()
    }

    /// Returns the volume's kind of failure domain and the domains that have some shards of the group, if these are
    /// enough for the replicas of each shard.
    fn domains_for_pieces(
        &self,
        id: VolumeId,
        volume: &Volume,
        shard_group: ShardGroup,
    ) -> Option<(&'a Domain, BTreeSet<String>)> {
        let has_pieces =
            shard_group.replica_set == ReplicaSet::FIRST && volume.map.stride_factor() == 1;
        let rule = self.state.domain_of(volume).filter(|_| has_pieces)?;
        let own: Vec<ReplicaId> = volume.map.stores_of_group(shard_group).collect();
        let gone = self.state.with_vacated(id, shard_group, &own);
        let taken: BTreeSet<String> = conflicting_stores(volume, shard_group, &gone)
            .filter(|replica| !self.drained.contains(&replica.real_id()))
            .filter_map(|replica| domain_of(self.state, rule, replica.real_id()))
            .collect();
        let has_s3 =
            volume.wanted_s3_replica().is_some() && volume.map.s3_stores().next().is_some();
        let needed = usize::from(volume.map.replicas()) + usize::from(has_s3);
        (taken.len() >= needed).then_some((rule, taken))
    }
}

/// Returns whether a piece of a shard group exists: a split has begun, or a removed replica set has left it behind.
pub(super) fn has_piece(volume: &Volume, whole: ShardGroup) -> bool {
    whole.replica_set == ReplicaSet::FIRST
        && volume
            .map
            .replica_sets
            .iter()
            .any(|it| *it != ReplicaSet::FIRST)
        && pieces(volume, whole).any(|(_, exists)| exists)
}

/// Returns whether the shards of a piece can get all their replicas in the `usable` failure domains. Unlike a whole
/// replica, a piece cannot enter the domain of the replica that it replaces.
fn has_domains(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    whole: ShardGroup,
    piece: ShardGroup,
    drained: &BTreeSet<StoreId>,
    usable: &BTreeSet<String>,
) -> bool {
    let domain = |it: ReplicaId| domain_of(state, state.domain_of(volume)?, it.real_id());
    let gone = state.with_vacated(id, piece, &[]);
    let others = || conflicting_stores(volume, piece, &gone);
    let stays = |it: &ReplicaId| {
        !drained.contains(&it.real_id())
            && !volume.map.is_s3_store(*it)
            && volume.map.group_of_store(*it) != Some(whole)
    };
    let taken: BTreeSet<String> = others().filter_map(domain).collect();
    let kept: BTreeSet<String> = others().filter(stays).filter_map(domain).collect();
    kept.len() + usable.difference(&taken).count() >= usize::from(volume.map.replicas())
}

/// Refuses a split unless each missing piece leaves a spare replica slot. A split that cannot finish must not begin,
/// because its first pieces could take the slot that a move of the whole replica needs.
pub(super) fn check_slots_of_pieces(
    state: &State,
    volume: &Volume,
    whole: ShardGroup,
) -> Result<(), Refusal> {
    let mut missing = pieces(volume, whole).filter(|(_, exists)| !exists);
    missing.try_for_each(|(piece, _)| check_spare_slot(state.level(), volume, whole, piece))
}

/// Iterates over the pieces of a shard group. Each item is a group with the shards of the piece, and whether the
/// piece exists: its shard has enough other replicas, including one in an additional replica set.
fn pieces(volume: &Volume, whole: ShardGroup) -> impl Iterator<Item = (ShardGroup, bool)> {
    let map = &volume.map;
    volume.shards_at(whole).map(move |shard| {
        let counts = |other: &ShardGroup| {
            *other != whole && volume.is_wide_enough(*other) && !volume.is_group_leaving(*other)
        };
        let others = || map.groups_of_shard(shard).filter(counts);
        let exists = others().count() >= usize::from(map.replicas())
            && others().any(|other| other.replica_set != ReplicaSet::FIRST);
        let position = u16::try_from(shard.0 % u32::from(map.stride())).expect("below the stride");
        let piece = ShardGroup {
            replica_set: ReplicaSet(1), // all additional sets have the same shards at a position
            position,
        };
        (piece, exists)
    })
}
