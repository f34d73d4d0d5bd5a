//! Estimates how much space a replica uses on its store.

use super::PlanInput;
use super::capacity::Need;
use super::traffic::MoveSize;
use crate::model::{State, Volume};
use crate::query::replica_bytes;
use crate::reservation::Reservation;
use shardmap::map::ShardGroup;
use shardmap::units::{BLOCK_BYTES, Nsid, ReplicaId, StoreId};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Estimates the usage of slices. It uses the figure that a storaged reported for the slice, or else a proportional
/// share of the store's remaining usage.
pub(super) struct UsageEstimator<'a> {
    state: &'a State,
    input: &'a PlanInput,
    provisioned: BTreeMap<StoreId, u64>,
    /// Caches, for each store, the usage of the slices that were not reported individually.
    rest: RefCell<BTreeMap<StoreId, Ratio>>,
}

/// Used bytes and the corresponding provisioned bytes.
#[derive(Clone, Copy)]
struct Ratio {
    used: u64,
    provisioned: u64,
}

impl Ratio {
    /// Returns the usage of `bytes` provisioned bytes at this ratio.
    fn scale(self, bytes: u64) -> u64 {
        let provisioned = u128::from(self.provisioned.max(1));
        let used = u128::from(bytes) * u128::from(self.used) / provisioned;
        u64::try_from(used).unwrap_or(u64::MAX)
    }
}

impl<'a> UsageEstimator<'a> {
    pub(super) const fn new(
        state: &'a State,
        input: &'a PlanInput,
        provisioned: BTreeMap<StoreId, u64>,
    ) -> Self {
        Self {
            state,
            input,
            provisioned,
            rest: RefCell::new(BTreeMap::new()),
        }
    }

    /// Estimates the space that a new replica of a shard group, with `bytes` provisioned, allocates or reserves.
    pub(super) fn estimate(&self, volume: &Volume, shard_group: ShardGroup, bytes: u64) -> u64 {
        let allocated = self.allocated(volume, shard_group, bytes).unwrap_or(0);
        let reserved = volume.reserved_bytes(shard_group, bytes);
        // The snapshots may have all of the allocated space.
        match volume.reservation == Reservation::Guaranteed && volume.has_snapshots() {
            true => allocated.saturating_add(reserved),
            false => allocated.max(reserved),
        }
    }

    /// Returns the capacity that a new replica of a shard group needs.
    pub(super) fn need(&self, volume: &Volume, shard_group: ShardGroup) -> Need {
        let provisioned = replica_bytes(self.state.level(), volume, shard_group);
        Need {
            provisioned,
            space: self.estimate(volume, shard_group, provisioned),
        }
    }

    pub(super) fn size_of_move(&self, volume: &Volume, shard_group: ShardGroup) -> MoveSize {
        let bytes = replica_bytes(self.state.level(), volume, shard_group);
        MoveSize::of(self.allocated(volume, shard_group, bytes))
    }

    /// Estimates the usage of a new replica from that of the existing replicas, if one of their stores has reported.
    fn allocated(&self, volume: &Volume, shard_group: ShardGroup, bytes: u64) -> Option<u64> {
        let map = &volume.map;
        let same = |slot| {
            map.is_s3_slot(slot) == shard_group.replica_set.is_s3()
                && map.overlap(shard_group, map.group_of_slot(slot))
        };
        let parts = || volume.slices_by_slot().filter(|(slot, ..)| same(*slot));
        let in_sync = parts().filter(|(_, store, _)| volume.isr.contains(store));
        let reported = in_sync.filter_map(|(_, store, nsid)| self.reported(store, nsid));
        let average = || parts().filter_map(|(_, store, _)| self.rest(store));
        // A slice with only a short last shard occupies whole extents, which says nothing about larger slices.
        let least = bytes.min(u64::from(map.shape.shard_blocks) * u64::from(BLOCK_BYTES));
        let scale = |part: Ratio| {
            let provisioned = part.provisioned.max(least);
            Ratio {
                provisioned,
                ..part
            }
            .scale(bytes)
        };
        let most = reported.map(scale).max();
        most.or_else(|| average().map(|part| part.scale(bytes)).max())
    }

    /// Estimates the bytes that a slice will still receive, or has received since its store last reported, beyond its
    /// reservation.
    pub(super) fn remaining_bytes(
        &self,
        volume: &Volume,
        shard_group: ShardGroup,
        store: ReplicaId,
        nsid: Nsid,
    ) -> u64 {
        let bytes = replica_bytes(self.state.level(), volume, shard_group);
        let has = self.reported(store, nsid).or_else(|| self.rest(store));
        has.map_or(0, |has| {
            let wanted = self.estimate(volume, shard_group, bytes);
            wanted.saturating_sub(
                has.scale(bytes)
                    .max(volume.reserved_bytes(shard_group, bytes)),
            )
        })
    }

    fn reported(&self, store: ReplicaId, nsid: Nsid) -> Option<Ratio> {
        let held = &self.input.usage.get(&store.real_id())?.held;
        let at = held.binary_search_by_key(&nsid, |(nsid, _)| *nsid).ok()?;
        Some(Ratio {
            used: held[at].1,
            provisioned: self.state.full_bytes(self.state.slices.get(&nsid)?),
        })
    }

    /// Returns a store's usage without the slices that were reported individually.
    fn rest(&self, store: ReplicaId) -> Option<Ratio> {
        let store = store.real_id();
        let fill = self.input.usage.get(&store)?;
        let mut known = self.rest.borrow_mut();
        let rest = known.entry(store).or_insert_with(|| {
            let provisioned = self.provisioned.get(&store).copied().unwrap_or(0);
            let used = fill.used;
            let mut rest = Ratio { used, provisioned };
            for (nsid, bytes) in &fill.held {
                let slice = self.state.slices.get(nsid);
                let provisioned = slice.map_or(0, |slice| slice.provisioned_bytes);
                rest.used = rest.used.saturating_sub(*bytes);
                rest.provisioned = rest.provisioned.saturating_sub(provisioned);
            }
            rest.used = rest.used.min(rest.provisioned);
            rest
        });
        Some(*rest)
    }
}
