//! Models the space of the stores for the random histories, and what the leader learns about it.

use crate::indexes::SliceKey;
use crate::model::State;
use crate::placement::moves::{PEAK_MARGIN_PERCENT, PlanInput, Usage, joining_replicas_on};
use shardmap::store_reserve::headroom_bytes;
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Space {
    /// The share of each store that other volumes use.
    pub(super) others_percent: BTreeMap<StoreId, u64>,
    /// The share of each volume that has data, evenly in all shards.
    pub(super) written_percent: BTreeMap<VolumeId, u64>,
    too_small: BTreeSet<(VolumeId, StoreId)>,
}

impl Space {
    pub(super) fn is_empty(&self) -> bool {
        self.others_percent.is_empty() && self.written_percent.is_empty()
    }

    /// Returns the data of a volume at one position of a stride, rounded up to a whole shard.
    pub(super) fn bytes_at(&self, state: &State, id: VolumeId, stride: u16) -> u64 {
        let map = &state.volumes[&id].map;
        let bytes = u64::from(map.shard_count().div_ceil(stride.into()))
            * (u64::from(map.shape.shard_blocks) << 12);
        bytes * self.written_percent.get(&id).copied().unwrap_or(0) / 100
    }

    fn bytes_of(&self, state: &State, nsid: Nsid) -> u64 {
        let slice = &state.slices[&nsid];
        slice.provisioned_bytes
            * self
                .written_percent
                .get(&slice.volume)
                .copied()
                .unwrap_or(0)
            / 100
    }

    /// Lists the slices of a store that are in sync, or those that are not, each with the space that it needs.
    fn slices(&self, state: &State, store: StoreId, in_sync: bool) -> Vec<(Nsid, u64)> {
        let slices = state.slices.by_key(SliceKey::Store(store));
        let slices = slices.filter(|(_, it)| {
            !it.dropped && state.volumes[&it.volume].isr.contains(&it.store) == in_sync
        });
        slices
            .map(|(nsid, _)| (*nsid, self.bytes_of(state, *nsid)))
            .collect()
    }

    fn used_bytes(&self, state: &State, store: StoreId) -> u64 {
        let size_bytes = state.stores[&store].size_bytes;
        let others = size_bytes / 100 * self.others_percent.get(&store).copied().unwrap_or(0);
        let own: u64 = self
            .slices(state, store, true)
            .iter()
            .map(|(_, bytes)| bytes)
            .sum();
        size_bytes.min(others + own)
    }

    fn has_room(&self, state: &State, store: StoreId, bytes: u64) -> bool {
        let size_bytes = state.stores[&store].size_bytes;
        self.used_bytes(state, store) + bytes < size_bytes - headroom_bytes(size_bytes)
    }

    /// Returns whether a resilver can finish on its store.
    pub(super) fn can_join(&self, state: &State, id: VolumeId, replica: ReplicaId) -> bool {
        let mut slices = state.volumes[&id].slices_by_slot();
        let (.., nsid) = slices.find(|(_, it, _)| *it == replica).unwrap();
        self.has_room(state, replica.real_id(), self.bytes_of(state, nsid))
    }

    /// A resilver that cannot finish fills its store.
    fn full_stores(&self, state: &State) -> BTreeSet<StoreId> {
        let is_full = |store: &StoreId| {
            let stale = self.slices(state, *store, false).into_iter();
            !self.has_room(
                state,
                *store,
                stale.map(|(_, bytes)| bytes).max().unwrap_or(0),
            )
        };
        state.stores.keys().copied().filter(is_full).collect()
    }

    pub(super) fn remember_too_small(&mut self, state: &State) {
        self.too_small
            .extend(joining_replicas_on(state, &self.full_stores(state)));
    }

    pub(super) fn plan_input(&self, state: &State, lost: &BTreeSet<StoreId>) -> PlanInput {
        let mut input = PlanInput {
            avoid: lost.clone(),
            lost: lost.clone(),
            ..PlanInput::default()
        };
        if self.is_empty() {
            return input;
        }
        (input.relieve, input.full) = (true, &self.full_stores(state) - lost);
        input.too_small.clone_from(&self.too_small);
        for (id, store) in state.stores.iter().filter(|(id, _)| !lost.contains(id)) {
            let used = if input.full.contains(id) {
                store.size_bytes
            } else {
                self.used_bytes(state, *id)
            };
            let stale = self
                .slices(state, *id, false)
                .into_iter()
                .map(|(nsid, _)| (nsid, 0));
            let mut held = self.slices(state, *id, true);
            held.extend(stale);
            held.sort_unstable();
            let usage = Usage {
                used,
                free: state
                    .high_water_bytes(store.size_bytes)
                    .saturating_sub(used),
                free_at_peak: (store.size_bytes / 100 * (100 - PEAK_MARGIN_PERCENT))
                    .saturating_sub(used),
                leftovers: store.size_bytes / 100
                    * self.others_percent.get(id).copied().unwrap_or(0),
                held,
            };
            if usage.free == 0 {
                input.filling.insert(*id);
                input.avoid.insert(*id);
            }
            input.usage.insert(*id, usage);
        }
        input
    }
}
