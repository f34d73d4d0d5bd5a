//! Decides whether a family with an automatic stride can be widened, whether it has outgrown its stores, and whether the
//! pool could provision it afterwards (rule V24). The state machine uses these answers, so they must not change within a
//! level. The leader chooses the stores; see [`moves::next_widening`](super::moves::next_widening).

use super::replication::has_enough_slots;
use crate::limits::WIDEST_STRIDE_MAX;
use crate::model::{AdminState, Domain, State, Volume};
use crate::query::reservations::{ByStore, by_store};
use crate::query::{domain_of, family, last_shard_at};
use crate::stride::StrideMode;
use shardmap::map::{Layout, Shape};
use shardmap::placement::slice_bytes;
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeMap;

/// The most slices that one replica of a widened family may have. They may all be on one store, which has room for
/// [`STORE_SLICES_MAX`](crate::limits::STORE_SLICES_MAX).
const PIECES_MAX: usize = 12_000;

/// Returns the stride to which metad would widen the family of the first volume `id`. It takes the widest one at once,
/// because every change of the stride copies all data.
pub(crate) fn wider_stride(state: &State, id: VolumeId) -> Option<u16> {
    state.volumes[&id]
        .stride_mode
        .is_auto()
        .then(|| possible_stride(state, id))?
}

/// Like [`wider_stride`], also if the operator has chosen the stride.
pub(crate) fn possible_stride(state: &State, id: VolumeId) -> Option<u16> {
    let first = &state.volumes[&id];
    let is_widest = first.map.stride() >= WIDEST_STRIDE_MAX;
    if is_widest || first.open_access || first.is_deleted() || first.changing_pool {
        return None;
    }
    let members: Vec<&Volume> = family(state, id)
        .iter()
        .map(|it| &state.volumes[it])
        .collect();
    let is_settled = |it: &&Volume| it.s3_replica.is_none() && !it.is_changing_stride();
    if !members.iter().all(is_settled) {
        return None;
    }
    (first.map.stride() + 1..=WIDEST_STRIDE_MAX).rfind(|stride| {
        let has_slots = |it: &&Volume| has_enough_slots(it, it.map.replicas(), *stride);
        stride.is_multiple_of(first.map.shape.stride)
            && members.len() * usize::from(*stride) <= PIECES_MAX
            && members.iter().all(has_slots)
    })
}

/// Returns the bytes that a family has provisioned on each store.
fn provisioned_by_family(state: &State, id: VolumeId) -> ByStore {
    let members = family(state, id).into_iter().map(|it| &state.volumes[&it]);
    let slices = members
        .flat_map(|it| &it.slices)
        .map(|nsid| &state.slices[nsid]);
    by_store(slices.map(|slice| (slice.store.real_id(), slice.provisioned_bytes)))
}

fn active_stores<'s>(state: &'s State, volume: &'s Volume) -> impl Iterator<Item = StoreId> + 's {
    let stores = state.remaining_stores(&volume.pool);
    stores.filter(|id| state.admin_state_of(&state.stores[id]) == AdminState::Active)
}

/// Returns whether one of the family's stores exceeds its overcommit limit, or the family cannot be written in full below
/// the high-water mark of one although the pool has a store that the family does not use.
pub(crate) fn has_outgrown_its_stores(state: &State, id: VolumeId) -> bool {
    let (own, all) = (provisioned_by_family(state, id), state.provisioned_bytes());
    let size_bytes = |store: &StoreId| state.stores[store].size_bytes;
    let is_overcommitted = |store| {
        all.get(store)
            .is_some_and(|all| *all > state.provisionable_bytes(size_bytes(store)))
    };
    let is_too_small =
        |(store, bytes): (_, &u64)| *bytes > state.high_water_bytes(size_bytes(store));
    own.keys().any(is_overcommitted)
        || own.iter().any(is_too_small)
            && active_stores(state, &state.volumes[&id]).any(|store| !own.contains_key(&store))
}

/// Returns whether the pool can provision the family when its widening has finished, if the size of one member changes
/// from `old_blocks` to `new_blocks`. A new clone has an old size of 0.
pub(crate) fn fits_when_widened(
    state: &State,
    id: VolumeId,
    old_blocks: u64,
    new_blocks: u64,
) -> bool {
    let first = &state.volumes[&id];
    let members = family(state, id).into_iter().map(|it| &state.volumes[&it]);
    let members: Vec<&Volume> = members.collect();
    let is_widening =
        first.stride_mode == StrideMode::Auto && members.iter().any(|it| it.is_changing_stride());
    let Some(stride) = wider_stride(state, id).or(is_widening.then(|| first.map.stride())) else {
        return false;
    };
    let shape = Shape {
        stride,
        replicas: 1,
        layout: Layout::Ring,
        ..first.map.shape
    };
    let parts = |blocks| slice_bytes(shape, blocks, last_shard_at(state.level()));
    let sizes = members
        .iter()
        .map(|it| it.target_blocks())
        .chain([new_blocks]);
    // No position has more shards than the first.
    let piece_bytes =
        sizes.clone().map(|blocks| parts(blocks)[0]).sum::<u64>() - parts(old_blocks)[0];
    let largest = parts(sizes.max().unwrap_or(0));
    let positions = largest.iter().filter(|bytes| **bytes > 0).count() as u64;
    let domain = state.domain_of(first).cloned().unwrap_or_default();
    let room = pieces_by_domain(state, id, &domain, piece_bytes).into_values();
    room.map(|pieces| pieces.min(positions)).sum::<u64>()
        >= positions * u64::from(first.map.replicas())
}

/// Counts the pieces of this size that each failure domain can provision in place of what the family has there.
fn pieces_by_domain(
    state: &State,
    id: VolumeId,
    domain: &Domain,
    piece_bytes: u64,
) -> BTreeMap<String, u64> {
    let (own, all) = (provisioned_by_family(state, id), state.provisioned_bytes());
    let mut pieces = BTreeMap::<String, u64>::new();
    for store in active_stores(state, &state.volumes[&id]) {
        let Some(name) = domain_of(state, domain, store) else {
            continue;
        };
        let on = |bytes: &ByStore| bytes.get(&store).copied().unwrap_or(0);
        let limit = state.provisionable_bytes(state.stores[&store].size_bytes);
        let left = limit.saturating_add(on(&own)).saturating_sub(on(&all));
        let count = pieces.entry(name).or_default();
        *count = count.saturating_add(left / piece_bytes.max(1));
    }
    pieces
}
