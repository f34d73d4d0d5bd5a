//! Computes the load that each store has when all moves have finished, and lists the slices that could leave it. Both a
//! rebalance and the relief of filling stores choose their moves from these.
//!
//! A clone reads from its parent's slice, so a volume and its clones (its *family*) leave a store together.

use super::family::clones_at;
use super::unwanted::is_stale_and_full;
use super::usage::UsageEstimator;
use super::{PlanInput, is_moving};
use crate::model::{AdminState, Phase, State, Store, Volume};
use crate::query::family;
use crate::query::{conflicting_stores, domain_of, may_move, may_take, replica_bytes};
use shardmap::map::ShardGroup;
use shardmap::units::{ReplicaId, StoreId, VolumeId};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Two stores are uneven if their shares differ by more than this. A share is in hundredths of a percent of a store's
/// size.
pub(super) const UNEVEN: u64 = 10 * 100;
/// The limit on the slices that one search examines. The leader plans on the thread that serves requests.
const EXAMINED_MAX: usize = 20_000;

/// A move that evens out or frees space. The slices of the volume's clones follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RebalanceMove {
    pub(super) volume: VolumeId,
    pub(super) from: ReplicaId,
    pub(super) shard_group: ShardGroup,
    pub(super) to: StoreId,
    /// False while one of the stores may not have reported an earlier move yet.
    pub(super) is_certain: bool,
}

/// A slice that may move. The sizes include the slices of its clones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub(super) bytes: u64,
    pub(super) volume: VolumeId,
    pub(super) used_bytes: u64,
    pub(super) replica: ReplicaId,
    shard_group: ShardGroup,
    /// The volume or one of its clones is out of sync on this store, which is full.
    pub(super) is_stale: bool,
}

/// The load of a store when all moves have finished.
pub(super) struct Load {
    pub(super) size_bytes: u64,
    pub(super) provisioned_bytes: u64,
    /// The sum over its slices. Unlike the store's own figure, it does not lag behind moves.
    pub(super) used_bytes: u64,
    /// The limit on its provisioned space, and the space that is left below the high-water mark.
    pub(super) available_bytes: u64,
    free_bytes: u64,
    pub(super) parts: Vec<Candidate>,
    /// It has just received the only replica of some data, whose size no other store reports.
    pub(super) is_uncertain: bool,
}

impl Load {
    pub(super) fn has_capacity(&self, bytes: u64, held_bytes: u64) -> bool {
        self.provisioned_bytes + bytes <= self.available_bytes && held_bytes <= self.free_bytes
    }

    pub(super) fn share_of(&self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * 10_000 / u128::from(self.size_bytes)).unwrap_or(u64::MAX)
    }

    pub(super) fn used_share(&self) -> u64 {
        self.share_of(self.used_bytes)
    }
}

/// The loads of the stores that can give or take replicas, and the moves that are planned between them.
pub(super) struct Loads<'a> {
    pub(super) state: &'a State,
    pub(super) input: &'a PlanInput,
    pub(super) held: UsageEstimator<'a>,
    pub(super) stores: BTreeMap<StoreId, Load>,
    pub(super) planned: Vec<RebalanceMove>,
    /// Volumes with a planned move. Their other slices are considered after that move has finished.
    moving: BTreeSet<VolumeId>,
    examined: Cell<usize>,
    /// False if all stores are so empty that their used space cannot be uneven.
    usage_matters: bool,
}

impl<'a> Loads<'a> {
    pub(super) fn new(state: &'a State, input: &'a PlanInput) -> Self {
        let takes_part = |id: &StoreId| input.works(*id) && !input.to_drain.contains(id);
        let stores = state.stores.iter();
        let active = stores.filter(|(id, s)| {
            takes_part(id) && state.admin_state_of(s) == AdminState::Active && s.size_bytes > 0
        });
        let load = |(id, store): (&StoreId, &Store)| {
            let fill = input.usage.get(id);
            let load = Load {
                size_bytes: store.size_bytes,
                provisioned_bytes: 0,
                used_bytes: fill.map_or(0, |fill| fill.leftovers),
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
            usage_matters: stores.iter().any(is_used) || !input.filling.is_empty(),
            state,
            input,
            held: UsageEstimator::new(state, input, state.provisioned_bytes()),
            stores,
            moving: BTreeSet::new(),
            planned: Vec::new(),
            examined: Cell::new(0),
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
        if !volume.destinations.is_empty() && volume.is_changing_stride() {
            return self.add_widening(&family, volume);
        }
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
        // A family that has lost replicas to full stores replaces those first.
        let stale: BTreeSet<ShardGroup> = family
            .iter()
            .flat_map(|member| stale_groups(&state.volumes[member]))
            .collect();
        sizes.retain(|shard_group, _| stale.is_empty() || stale.contains(shard_group));
        for (shard_group, (bytes, used_bytes)) in sizes {
            let replica = stays[&shard_group];
            let load = self.stores.get_mut(&replica.real_id());
            load.expect("just added to").parts.push(Candidate {
                bytes,
                volume: id,
                used_bytes,
                replica,
                shard_group,
                is_stale: !stale.is_empty(),
            });
        }
    }

    /// Adds the slices that a family has when its widening has finished.
    fn add_widening(&mut self, family: &[VolumeId], first: &Volume) {
        let placed = staying_stores(first)
            .into_iter()
            .filter(|(it, _)| first.is_wide_enough(*it));
        let mut stores: BTreeMap<ShardGroup, StoreId> =
            placed.map(|(it, store)| (it, store.real_id())).collect();
        stores.extend(
            first
                .destinations
                .iter()
                .map(|it| (it.shard_group, it.store)),
        );
        for (shard_group, store) in stores {
            for member in family {
                self.add_slice(*member, shard_group, store);
            }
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

    /// Returns whether a volume is in sync on all stores that are not full, is not moving, and could finish a move.
    fn can_go(&self, id: VolumeId) -> bool {
        let volume = &self.state.volumes[&id];
        volume.map.has_one_store_per_group()
            && !volume.changing_pool
            && !volume.is_changing_stride()
            && volume.leaving.is_empty()
            && volume.joining.is_empty()
            && volume
                .out_of_sync()
                .all(|store| is_stale_and_full(self.input, volume, store))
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
        may_take(state, volume, part.shard_group, &[part.replica], to).is_ok()
            && self.members(part).into_iter().all(suits_member)
    }

    /// Starts a search with a new budget of examined slices.
    pub(super) fn begin_search(&self) {
        self.examined.set(0);
    }

    /// Returns the first of these slices that `accepts` and that suits the store `to`, within the search's budget.
    pub(super) fn find(
        &self,
        parts: &[Candidate],
        to: StoreId,
        accepts: impl Fn(Candidate) -> bool,
    ) -> Option<Candidate> {
        let has_budget =
            |_: &Candidate| self.examined.replace(self.examined.get() + 1) < EXAMINED_MAX;
        parts.iter().copied().take_while(has_budget).find(|part| {
            !self.moving.contains(&part.volume)
                && accepts(*part)
                && self.suits(*part, to)
                && self.stores[&to].has_capacity(part.bytes, self.held_bytes(*part))
        })
    }

    /// Plans the move of a slice, and updates the loads of both stores.
    pub(super) fn execute(&mut self, part: Candidate, to: StoreId) {
        let from = part.replica.real_id();
        let is_uncertain = self.stores[&from].is_uncertain || self.stores[&to].is_uncertain;
        self.moving.insert(part.volume);
        let source = self.stores.get_mut(&from).expect("the source has a load");
        source.provisioned_bytes -= part.bytes;
        source.used_bytes -= part.used_bytes;
        source.is_uncertain = is_uncertain;
        let held_bytes = self.held_bytes(part);
        let target = self.stores.get_mut(&to).expect("the target has a load");
        target.provisioned_bytes += part.bytes;
        target.used_bytes += part.used_bytes;
        target.free_bytes = target.free_bytes.saturating_sub(held_bytes);
        target.is_uncertain = is_uncertain;
        self.planned.push(RebalanceMove {
            volume: part.volume,
            from: part.replica,
            shard_group: part.shard_group,
            to,
            is_certain: !is_uncertain,
        });
    }
}

/// Iterates over the shard groups of a volume's full replicas that are out of sync.
fn stale_groups(volume: &Volume) -> impl Iterator<Item = ShardGroup> {
    let groups = volume
        .out_of_sync()
        .filter_map(|store| volume.map.group_of_store(store));
    groups.filter(|shard_group| !shard_group.replica_set.is_s3())
}

/// Returns the store of each shard group of a volume. Of two stores in one group, the newer one stays.
fn staying_stores(volume: &Volume) -> BTreeMap<ShardGroup, ReplicaId> {
    let mut parts: Vec<_> = volume.slices_by_slot().collect();
    parts.sort_unstable_by_key(|(.., nsid)| *nsid);
    let with_group = |(slot, store, _)| (volume.map.group_of_slot(slot), store);
    parts.into_iter().map(with_group).collect()
}
