//! Tracks how long each store has been offline since it was last healthy.
//!
//! A store that returns for a moment is not healthy. Its outages add up until it has stayed online for a while and all
//! its replicas are in sync, so a disk that fails again and again is replaced like one that stays offline.

use shardmap::units::{Moment, StoreId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
struct Outage {
    is_offline: bool,
    /// When the store last went offline, or came back.
    since: Moment,
    /// The total length of the outages that have ended.
    earlier_ns: u64,
    /// The leader has begun to replace the store.
    is_being_replaced: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Outages(BTreeMap<StoreId, Outage>);

impl Outages {
    /// Records the complete set of stores that are offline now.
    pub(crate) fn observe(&mut self, now: Moment, offline: &BTreeSet<StoreId>) {
        for store in offline {
            self.0.entry(*store).or_insert(Outage {
                is_offline: true,
                since: now,
                earlier_ns: 0,
                is_being_replaced: false,
            });
        }
        for (store, outage) in &mut self.0 {
            if outage.is_offline != offline.contains(store) {
                if outage.is_offline {
                    outage.earlier_ns += now.since_ns(outage.since);
                }
                (outage.is_offline, outage.since) = (!outage.is_offline, now);
            }
        }
    }

    /// Forgets the outages of online stores that have recovered. `has_recovered` gets the nanoseconds that the store
    /// has been online.
    pub(crate) fn forget(&mut self, now: Moment, has_recovered: impl Fn(StoreId, u64) -> bool) {
        self.0.retain(|store, outage| {
            outage.is_offline || !has_recovered(*store, now.since_ns(outage.since))
        });
    }

    /// Records that these offline stores are being replaced. Returns those whose replacement begins now, and not those
    /// that have only returned for a moment since it began.
    pub(crate) fn begin_replacements(&mut self, replaced: &BTreeSet<StoreId>) -> Vec<StoreId> {
        let mut began = Vec::new();
        for (store, outage) in &mut self.0 {
            if replaced.contains(store) && !outage.is_being_replaced {
                outage.is_being_replaced = true;
                began.push(*store);
            }
        }
        began
    }

    /// Iterates over the stores that have returned after their replacement began, and have not recovered yet.
    pub(crate) fn unstable(&self) -> impl Iterator<Item = StoreId> + '_ {
        let returned = self
            .0
            .iter()
            .filter(|(_, outage)| outage.is_being_replaced && !outage.is_offline);
        returned.map(|(store, _)| *store)
    }

    /// Iterates over the stores that are offline now, each with the total length of its outages in nanoseconds.
    pub(crate) fn offline(&self, now: Moment) -> impl Iterator<Item = (StoreId, u64)> + '_ {
        let offline = self.0.iter().filter(|(_, outage)| outage.is_offline);
        offline.map(move |(store, _)| (*store, self.offline_ns(now, *store)))
    }

    /// Returns the total length of a store's outages, or zero if it is online.
    pub(crate) fn offline_ns(&self, now: Moment, store: StoreId) -> u64 {
        let outage = self.0.get(&store).filter(|outage| outage.is_offline);
        outage.map_or(0, |outage| outage.earlier_ns + now.since_ns(outage.since))
    }
}
