//! Estimates how much space a replica uses on its store.

use super::Seen;
use crate::model::{State, Volume};
use crate::query::part_bytes;
use shardmap::map::Place;
use shardmap::units::{Nsid, StoreId};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Estimates the usage of slices. It uses the figure that a storaged reported for the slice, or else a proportional
/// share of the store's remaining usage.
pub(super) struct Held<'a> {
    state: &'a State,
    seen: &'a Seen,
    promised: BTreeMap<StoreId, u64>,
    /// Caches, for each store, the usage of the slices that were not reported individually.
    rest: RefCell<BTreeMap<StoreId, Part>>,
}

/// Used bytes and the corresponding provisioned bytes.
#[derive(Clone, Copy)]
struct Part {
    used: u64,
    promised: u64,
}

impl Part {
    /// Returns the usage of `bytes` provisioned bytes at this ratio.
    fn of(self, bytes: u64) -> u64 {
        let promised = u128::from(self.promised.max(1));
        let used = u128::from(bytes) * u128::from(self.used) / promised;
        u64::try_from(used).unwrap_or(u64::MAX)
    }
}

impl<'a> Held<'a> {
    pub(super) const fn new(
        state: &'a State,
        seen: &'a Seen,
        promised: BTreeMap<StoreId, u64>,
    ) -> Self {
        Self {
            state,
            seen,
            promised,
            rest: RefCell::new(BTreeMap::new()),
        }
    }

    /// Estimates the usage of a new replica of a shard group, with `bytes` provisioned, from that of the existing
    /// replicas.
    pub(super) fn of(&self, volume: &Volume, place: Place, bytes: u64) -> u64 {
        let map = &volume.map;
        let same = |seat| map.overlap(place, map.place_of(seat));
        let parts = || volume.parts().filter(|(seat, ..)| same(*seat));
        let in_sync = parts().filter(|(_, store, _)| volume.isr.contains(store));
        let counted = in_sync.filter_map(|(_, store, nsid)| self.counted(store, nsid));
        let average = || parts().filter_map(|(_, store, _)| self.rest(store));
        let most = counted.map(|part| part.of(bytes)).max();
        let most = most.or_else(|| average().map(|part| part.of(bytes)).max());
        most.unwrap_or(0)
    }

    /// Estimates the bytes that a slice will still receive, or has received since its store last reported.
    pub(super) fn lacking(
        &self,
        volume: &Volume,
        (place, store, nsid): (Place, StoreId, Nsid),
    ) -> u64 {
        let bytes = part_bytes(self.state.level(), volume, place);
        let has = self.counted(store, nsid).or_else(|| self.rest(store));
        has.map_or(0, |has| {
            let wanted = self.of(volume, place, bytes);
            wanted.saturating_sub(has.of(bytes))
        })
    }

    fn counted(&self, store: StoreId, nsid: Nsid) -> Option<Part> {
        let held = &self.seen.fill.get(&store.disk())?.held;
        let at = held.binary_search_by_key(&nsid, |(nsid, _)| *nsid).ok()?;
        Some(Part {
            used: held[at].1,
            promised: self.state.slices.get(&nsid)?.promised_bytes,
        })
    }

    /// Returns a store's usage without the slices that were reported individually.
    fn rest(&self, store: StoreId) -> Option<Part> {
        let store = store.disk();
        let fill = self.seen.fill.get(&store)?;
        let mut known = self.rest.borrow_mut();
        let rest = known.entry(store).or_insert_with(|| {
            let promised = self.promised.get(&store).copied().unwrap_or(0);
            let used = fill.used;
            let mut rest = Part { used, promised };
            for (nsid, bytes) in &fill.held {
                let slice = self.state.slices.get(nsid);
                let promised = slice.map_or(0, |slice| slice.promised_bytes);
                rest.used = rest.used.saturating_sub(*bytes);
                rest.promised = rest.promised.saturating_sub(promised);
            }
            rest.used = rest.used.min(rest.promised);
            rest
        });
        Some(*rest)
    }
}
