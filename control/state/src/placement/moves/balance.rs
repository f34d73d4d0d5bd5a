//! Rebalancing: volumes leave the fullest stores for the emptiest ones.
//!
//! Used space is evened out first, and provisioned space after it. The second step never makes the used space uneven
//! again, so the two do not undo each other.
//!
//! A clone reads from its parent's slice, so a volume and its clones (its *family*) leave a store together.

use super::clones::clones_at;
use super::usage::UsageEstimator;
use super::{PlanInput, is_moving};
use crate::model::{AdminState, Phase, State, Store, Volume};
use crate::placement::replication::family;
use crate::query::{conflicting_stores, domain_of, may_move, may_take, replica_bytes};
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Two stores are uneven if their shares differ by more than this. A share is in hundredths of a percent of a store's
/// size.
const UNEVEN: u64 = 10 * 100;
/// A move for used space must reduce the higher of the two shares by more than this, because the figures are estimates.
const GAIN_MIN: u64 = 10;
/// The number of fullest stores, and of emptiest stores, that are compared with each other.
const COMPARED_STORES: usize = 8;
/// Limits on the moves that are planned ahead, and on the slices examined for them. The leader plans on the thread that
/// serves requests.
const PLANNED_MAX: usize = 256;
const EXAMINED_MAX: usize = 20_000;

/// A rebalancing move of one slice, which the slices of its clones follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RebalanceMove {
    pub(super) volume: VolumeId,
    pub(super) from: ReplicaId,
    pub(super) shard_group: ShardGroup,
    pub(super) to: StoreId,
    /// False while one of the stores may not have reported an earlier move yet.
    pub(super) is_certain: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Measure {
    Used,
    Provisioned,
}

/// A slice that may move. The sizes include the slices of its clones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    bytes: u64,
    volume: VolumeId,
    used_bytes: u64,
    replica: ReplicaId,
    shard_group: ShardGroup,
}

/// The load of a store when all moves have finished.
struct Load {
    size_bytes: u64,
    provisioned_bytes: u64,
    /// The sum over its slices. Unlike the store's own figure, it does not lag behind moves.
    used_bytes: u64,
    /// The limit on its provisioned space, and the space that is left below the high-water mark.
    available_bytes: u64,
    free_bytes: u64,
    /// Largest first, by the measure that is being evened out.
    parts: Vec<Candidate>,
    /// It has just received the only replica of some data, whose size no other store reports.
    is_uncertain: bool,
}

impl Load {
    fn has_capacity(&self, bytes: u64, held_bytes: u64) -> bool {
        self.provisioned_bytes + bytes <= self.available_bytes && held_bytes <= self.free_bytes
    }

    fn share_of(&self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * 10_000 / u128::from(self.size_bytes)).unwrap_or(u64::MAX)
    }

    fn share(&self, measure: Measure) -> u64 {
        self.share_of(match measure {
            Measure::Used => self.used_bytes,
            Measure::Provisioned => self.provisioned_bytes,
        })
    }
}

/// The loads of all stores that take part in rebalancing.
struct Loads<'a> {
    state: &'a State,
    input: &'a PlanInput,
    held: UsageEstimator<'a>,
    stores: BTreeMap<StoreId, Load>,
    /// Volumes with a planned move. Their other slices are considered after that move has finished.
    moving: BTreeSet<VolumeId>,
    examined: usize,
    /// False if all stores are so empty that their used space cannot be uneven.
    usage_matters: bool,
}

/// Returns the moves that even out the stores, with at most one slice of each volume.
pub(super) fn rebalance_moves(state: &State, input: &PlanInput) -> Vec<RebalanceMove> {
    let mut loads = Loads::new(state, input);
    let mut planned = Vec::new();
    for measure in [Measure::Used, Measure::Provisioned] {
        loads.begin(measure);
        while planned.len() < PLANNED_MAX
            && let Some((rebalance_move, candidate)) = loads.next(measure)
        {
            loads.execute(rebalance_move, candidate);
            planned.push(rebalance_move);
        }
    }
    planned
}

impl<'a> Loads<'a> {
    fn new(state: &'a State, input: &'a PlanInput) -> Self {
        let takes_part = |id: &StoreId| !input.avoid.contains(id) && !input.to_drain.contains(id);
        let stores = state.stores.iter();
        let active = stores.filter(|(id, s)| {
            takes_part(id) && state.admin_state_of(s) == AdminState::Active && s.size_bytes > 0
        });
        let load = |(id, store): (&StoreId, &Store)| {
            let fill = input.usage.get(id);
            let load = Load {
                size_bytes: store.size_bytes,
                provisioned_bytes: 0,
                used_bytes: 0,
                is_uncertain: false,
                available_bytes: state.provisionable_bytes(store.size_bytes),
                free_bytes: fill.map_or(u64::MAX, |fill| fill.free),
                parts: Vec::new(),
            };
            (*id, load)
        };
        let stores: BTreeMap<StoreId, Load> = active.map(load).collect();
        let is_used = |(id, load): (&StoreId, &Load)| {
            input
                .usage
                .get(id)
                .is_some_and(|fill| load.share_of(fill.used) > UNEVEN)
        };
        let mut loads = Self {
            usage_matters: stores.iter().any(is_used),
            state,
            input,
            held: UsageEstimator::new(state, input, state.provisioned_bytes()),
            stores,
            moving: BTreeSet::new(),
            examined: 0,
        };
        // A clone that is being deleted does not follow its parent.
        let is_first = |v: &Volume| v.clone_of.is_none() || v.phase == Phase::Deleting;
        for (id, volume) in state.volumes.iter() {
            if volume.origin.is_none() && is_first(volume) {
                loads.add_family(*id, volume);
            }
        }
        loads
    }

    /// Adds the slices of a volume and of its clones to the loads. A clone counts on the store on which the volume
    /// stays, even if it has not followed yet.
    fn add_family(&mut self, id: VolumeId, volume: &Volume) {
        let (state, family) = (self.state, family(self.state, id));
        let stays = staying_stores(volume);
        let mut sizes = BTreeMap::<ShardGroup, (u64, u64)>::new();
        for member in &family {
            for (shard_group, own) in staying_stores(&state.volumes[member]) {
                // An S3 slice has no parent. It holds little data, and only briefly, so it is not moved.
                let shared = stays
                    .get(&shard_group)
                    .filter(|_| !shard_group.replica_set.is_s3());
                let store = shared.unwrap_or(&own).real_id();
                if let Some((bytes, used_bytes)) = self.add_slice(*member, shard_group, store)
                    && shared.is_some()
                {
                    let sum = sizes.entry(shard_group).or_default();
                    *sum = (sum.0 + bytes, sum.1 + used_bytes);
                }
            }
        }
        if !family.iter().all(|member| self.can_go(*member)) {
            return;
        }
        for (shard_group, (bytes, used_bytes)) in sizes {
            let replica = stays[&shard_group];
            let load = self.stores.get_mut(&replica.real_id());
            load.expect("just added to").parts.push(Candidate {
                bytes,
                volume: id,
                used_bytes,
                replica,
                shard_group,
            });
        }
    }

    /// Adds a slice to the load of a store, if the store takes part. Returns its provisioned and its used bytes.
    fn add_slice(
        &mut self,
        id: VolumeId,
        shard_group: ShardGroup,
        store: StoreId,
    ) -> Option<(u64, u64)> {
        let (volume, load) = (&self.state.volumes[&id], self.stores.get_mut(&store)?);
        let bytes = replica_bytes(self.state.level(), volume, shard_group);
        let used_bytes = match self.usage_matters {
            true => self.held.estimate(volume, shard_group, bytes),
            false => 0,
        };
        let has_just_arrived =
            self.input.moved.contains(&id) && !is_moving(volume) && volume.map.replicas() == 1;
        load.provisioned_bytes += bytes;
        load.used_bytes += used_bytes;
        load.is_uncertain |= has_just_arrived && self.usage_matters;
        Some((bytes, used_bytes))
    }

    /// Returns whether a volume is fully replicated, is not moving, and could finish a move.
    fn can_go(&self, id: VolumeId) -> bool {
        let volume = &self.state.volumes[&id];
        volume.map.has_one_store_per_group()
            && volume.leaving.is_empty()
            && volume.out_of_sync().next().is_none()
            && !self.input.stranded.contains(&id)
            && may_move(self.state, id).is_ok()
    }

    /// Returns the volumes that move with a candidate, including its own.
    fn members(&self, part: Candidate) -> Vec<VolumeId> {
        let mut members = clones_at(self.state, part.volume, part.shard_group, part.replica);
        members.push(part.volume);
        members
    }

    /// Estimates the space that a candidate needs on its target.
    fn held_bytes(&self, part: Candidate) -> u64 {
        let of_member = |id| {
            let volume = &self.state.volumes[&id];
            let bytes = replica_bytes(self.state.level(), volume, part.shard_group);
            self.held.estimate(volume, part.shard_group, bytes)
        };
        self.members(part).into_iter().map(of_member).sum()
    }

    /// Returns whether a store suits a candidate and all its clones, each of which may have its own S3 replica.
    fn suits(&self, part: Candidate, to: StoreId) -> bool {
        let state = self.state;
        let suits_member = |id| {
            let member = &state.volumes[&id];
            let domain = |store| domain_of(state, state.domain_of(member)?, store);
            let mut others = conflicting_stores(member, part.shard_group, &[]);
            !self.input.too_small.contains(&(id, to))
                && !others.any(|s| member.map.is_s3_store(s) && domain(s.real_id()) == domain(to))
        };
        let volume = &state.volumes[&part.volume];
        volume.aliases_on(to).next().is_none()
            && may_take(state, volume, part.shard_group, &[part.replica], to).is_ok()
            && self.members(part).into_iter().all(suits_member)
    }

    fn begin(&mut self, measure: Measure) {
        self.examined = 0;
        for load in self.stores.values_mut() {
            load.parts.sort_unstable_by_key(|part| {
                let used_bytes = (measure == Measure::Used).then_some(part.used_bytes);
                Reverse((used_bytes, *part))
            });
        }
    }

    /// Returns the next move, and the slices that it moves.
    fn next(&mut self, measure: Measure) -> Option<(RebalanceMove, Candidate)> {
        let mut by_load: Vec<StoreId> = self.stores.keys().copied().collect();
        by_load.sort_by_cached_key(|store| (self.stores[store].share(measure), *store));
        let emptiest: Vec<StoreId> = by_load.iter().take(COMPARED_STORES).copied().collect();
        for from in by_load.into_iter().rev().take(COMPARED_STORES) {
            for to in emptiest.iter().copied() {
                let [more, less] = [from, to].map(|store| self.stores[&store].share(measure));
                if more <= less + UNEVEN {
                    break; // the remaining stores are fuller
                }
                if let Some(found) = self.part(from, to, measure) {
                    return Some(found);
                }
            }
        }
        None
    }

    /// Finds the largest slice whose move makes two stores more even.
    fn part(
        &mut self,
        from: StoreId,
        to: StoreId,
        measure: Measure,
    ) -> Option<(RebalanceMove, Candidate)> {
        let (source, target) = (&self.stores[&from], &self.stores[&to]);
        let used_range = self.used_range();
        for candidate in &source.parts {
            if self.examined >= EXAMINED_MAX {
                return None;
            }
            self.examined += 1;
            if !self.moving.contains(&candidate.volume)
                && is_improvement(measure, (source, target), *candidate, used_range)
                && self.suits(*candidate, to)
                && target.has_capacity(candidate.bytes, self.held_bytes(*candidate))
            {
                let rebalance_move = RebalanceMove {
                    volume: candidate.volume,
                    from: candidate.replica,
                    shard_group: candidate.shard_group,
                    to,
                    is_certain: !source.is_uncertain && !target.is_uncertain,
                };
                return Some((rebalance_move, *candidate));
            }
        }
        None
    }

    /// Returns the lowest and the highest share of used space.
    fn used_range(&self) -> (u64, u64) {
        let shares = || self.stores.values().map(|load| load.share(Measure::Used));
        (shares().min().unwrap_or(0), shares().max().unwrap_or(0))
    }

    fn execute(&mut self, rebalance_move: RebalanceMove, part: Candidate) {
        self.moving.insert(rebalance_move.volume);
        let source = self
            .stores
            .get_mut(&rebalance_move.from.real_id())
            .expect("the source has a load");
        source.provisioned_bytes -= part.bytes;
        source.used_bytes -= part.used_bytes;
        source.is_uncertain |= !rebalance_move.is_certain;
        let held_bytes = self.held_bytes(part);
        let target = self
            .stores
            .get_mut(&rebalance_move.to)
            .expect("the target has a load");
        target.provisioned_bytes += part.bytes;
        target.used_bytes += part.used_bytes;
        target.free_bytes = target.free_bytes.saturating_sub(held_bytes);
        target.is_uncertain |= !rebalance_move.is_certain;
    }
}

/// Returns the store of each shard group of a volume. Of two stores in one group, the newer one stays.
fn staying_stores(volume: &Volume) -> BTreeMap<ShardGroup, ReplicaId> {
    let mut parts: Vec<_> = volume.slices_by_slot().collect();
    parts.sort_unstable_by_key(|(.., nsid)| *nsid);
    let with_group = |(slot, store, _)| (volume.map.group_of_slot(slot), store);
    parts.into_iter().map(with_group).collect()
}

/// Returns whether moving a slice makes two stores more even. `least` and `most` are the extreme shares of used space.
fn is_improvement(
    measure: Measure,
    (source, target): (&Load, &Load),
    part: Candidate,
    (least, most): (u64, u64),
) -> bool {
    let before = source.share(Measure::Used);
    let left = source.share_of(source.used_bytes - part.used_bytes);
    let received = target.share_of(target.used_bytes + part.used_bytes);
    match measure {
        Measure::Used => left.max(received) + GAIN_MIN < before,
        Measure::Provisioned => {
            let provisioned = target.share_of(target.provisioned_bytes + part.bytes);
            let is_negligible =
                before - left <= GAIN_MIN / 2 && received <= target.share(Measure::Used) + GAIN_MIN;
            let stays_even = most.max(received) <= least.min(left) + UNEVEN;
            provisioned < source.share(measure)
                && (is_negligible || received <= before || stays_even)
        }
    }
}
