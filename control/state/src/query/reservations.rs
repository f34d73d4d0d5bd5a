//! Divides the reservations of volumes among their slices, and computes how much a store may reserve.

use super::bytes_at;
use crate::model::{Phase, State, Volume};
use crate::refusal::{Refusal, RefusalCode};
use crate::reservation::Reservation;
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::placement::Choice;
use shardmap::store_reserve::headroom_bytes;
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, format_bytes};
use std::collections::BTreeMap;

/// Reserved bytes by store.
pub type ByStore = BTreeMap<StoreId, u64>;

/// The part of a volume's reservation that one slice holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub store: StoreId,
    pub nsid: Nsid,
    pub bytes: u64,
}

impl Volume {
    /// Returns the size in blocks that the volume has, or is growing to.
    pub fn target_blocks(&self) -> u64 {
        self.growing_to.unwrap_or(self.map.size_blocks)
    }

    /// Returns the reserved bytes of a slice of this shard group that has `provisioned_bytes`.
    pub(crate) fn reserved_bytes(&self, shard_group: ShardGroup, provisioned_bytes: u64) -> u64 {
        let size_bytes = self.target_blocks() * u64::from(BLOCK_BYTES);
        share(self.reservation, shard_group, provisioned_bytes, size_bytes)
    }

    /// Returns the reserved bytes of a replica slot, if the volume had this reservation and size.
    pub(crate) fn share_at(&self, reservation: Reservation, size_blocks: u64, slot: u16) -> u64 {
        if reservation == Reservation::None {
            return 0;
        }
        let slice_bytes = bytes_at(Level(14), &self.map, size_blocks, slot);
        let size_bytes = size_blocks * u64::from(BLOCK_BYTES);
        share(
            reservation,
            self.map.group_of_slot(slot),
            slice_bytes,
            size_bytes,
        )
    }

    /// Iterates over the share of each slice, if the volume had this reservation and size.
    pub fn shares_of(
        &self,
        reservation: Reservation,
        size_blocks: u64,
    ) -> impl Iterator<Item = Share> {
        let slices = self
            .slices_by_slot()
            .filter(|_| self.phase != Phase::Deleting);
        slices.map(move |(slot, store, nsid)| Share {
            store: store.real_id(),
            nsid,
            bytes: self.share_at(reservation, size_blocks, slot),
        })
    }

    /// Iterates over the share of each slice in the volume's reservation.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        self.shares_of(self.reservation, self.target_blocks())
    }
}

/// An S3 slice gets no share, because its data is in the bucket.
fn share(
    reservation: Reservation,
    shard_group: ShardGroup,
    slice_bytes: u64,
    size_bytes: u64,
) -> u64 {
    match shard_group.replica_set.is_s3() {
        true => 0,
        false => reservation.share(slice_bytes, size_bytes),
    }
}

/// Sums bytes by store.
pub fn by_store(parts: impl Iterator<Item = (StoreId, u64)>) -> ByStore {
    let mut sums = ByStore::new();
    for (store, bytes) in parts {
        let sum = sums.entry(store).or_default();
        *sum = sum.saturating_add(bytes);
    }
    sums
}

/// Returns the bytes that a new volume reserves on each of the chosen stores.
pub fn shares_of_new(reservation: Reservation, size_bytes: u64, choice: &Choice) -> ByStore {
    let slices = choice.stores.iter().zip(&choice.slice_bytes);
    by_store(slices.map(|(store, bytes)| (*store, reservation.share(*bytes, size_bytes))))
}

impl State {
    /// Iterates over the shares of all volumes that have a reservation.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        let reserving = self
            .volumes
            .values()
            .filter(|v| v.reservation != Reservation::None);
        reserving.flat_map(Volume::shares)
    }

    /// Returns the bytes that can still be reserved on a store, if `taken` holds what is used or reserved already.
    pub fn reservable_bytes(&self, store: StoreId, taken: &ByStore) -> u64 {
        let size_bytes = self.store(store).map_or(0, |store| store.size_bytes);
        let taken = taken.get(&store).copied().unwrap_or(0);
        (size_bytes - headroom_bytes(size_bytes)).saturating_sub(taken)
    }

    /// Checks that each store can cover the bytes that it must reserve in addition to `taken`.
    pub fn check_reservable(
        &self,
        name: &str,
        needed: &ByStore,
        taken: &ByStore,
    ) -> Result<(), Refusal> {
        for (store, bytes) in needed {
            let free_bytes = self.reservable_bytes(*store, taken);
            if *bytes > free_bytes {
                return Err(Refusal::new(
                    RefusalCode::NoRoom,
                    format!(
                        "the reservation of volume {name} needs {} more on {}, which has only {} that is neither \
                         used nor reserved",
                        format_bytes(*bytes),
                        self.store_name(*store),
                        format_bytes(free_bytes)
                    ),
                    format!(
                        "reserve less, delete snapshots or volumes there, lower other reservations, or enlarge its \
                         device and run `ubsctl store grow {store}`{}",
                        self.trash_remedy()
                    ),
                ));
            }
        }
        Ok(())
    }
}
