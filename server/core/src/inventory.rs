//! Tracks which volume each slice (NVMe namespace) on this server's stores belongs to, including slices that metad does
//! not know. This lets the server detect a namespace id that metad has assigned to two volumes.
//!
//! A restored metad has no record of the slices that were created after its backup. If it is restored from the same
//! backup twice, it even gives their namespace ids to new slices. A request for such an id must not reach the old
//! slice.

use shardmap::units::{Nsid, VolumeId};
use std::collections::BTreeMap;

/// The volume of each slice, by the index of its store. A store that is closed keeps its entries.
#[derive(Debug, Default)]
pub(crate) struct Inventory(BTreeMap<usize, BTreeMap<Nsid, VolumeId>>);

impl Inventory {
    /// Replaces all entries of a store that has opened.
    pub(crate) fn reset(&mut self, store_index: usize, slices: BTreeMap<Nsid, VolumeId>) {
        self.0.insert(store_index, slices);
    }

    pub(crate) fn insert(&mut self, store_index: usize, nsid: Nsid, volume: VolumeId) {
        self.0.entry(store_index).or_default().insert(nsid, volume);
    }

    pub(crate) fn remove(&mut self, store_index: usize, nsid: Nsid) {
        self.0.entry(store_index).or_default().remove(&nsid);
    }

    pub(crate) fn has(&self, store_index: usize, nsid: Nsid) -> bool {
        self.0
            .get(&store_index)
            .is_some_and(|slices| slices.contains_key(&nsid))
    }

    pub(crate) fn slices(&self, store_index: usize) -> impl Iterator<Item = (Nsid, VolumeId)> {
        let slices = self.0.get(&store_index).into_iter().flatten();
        slices.map(|(nsid, volume)| (*nsid, *volume))
    }

    /// Returns another volume that has a slice with this id, unless the slice of `volume` already exists on its store.
    /// All stores count, because hosts address a slice by its server and its id.
    pub(crate) fn conflict(
        &self,
        store_index: usize,
        nsid: Nsid,
        volume: VolumeId,
    ) -> Option<VolumeId> {
        let existing = self
            .0
            .get(&store_index)
            .and_then(|slices| slices.get(&nsid));
        let mut owners = self
            .0
            .values()
            .filter_map(|slices| slices.get(&nsid).copied());
        owners
            .find(|owner| *owner != volume)
            .filter(|_| existing != Some(&volume))
    }
}
