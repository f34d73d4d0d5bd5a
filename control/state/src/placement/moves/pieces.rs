//! Splits a replica among several stores when no single store can take all of its shards (rule V12).
//!
//! Consider a volume with three replicas that is spread over all five servers. Every server shares some shards with
//! every other, so none can replace another. Yet each single shard has two servers without a replica of it.

use crate::model::{Domain, Standing, State, Volume};
use crate::query::{beside, domain_of, successor};
use shardmap::layer::Layer;
use shardmap::map::Place;
use shardmap::units::StoreId;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Pieces<'a> {
    state: &'a State,
    drained: &'a BTreeSet<StoreId>,
    /// Caches the failure domains that accept new slices, for each kind of failure domain.
    domains: BTreeMap<&'a Domain, BTreeSet<String>>,
}

impl<'a> Pieces<'a> {
    pub(super) const fn new(state: &'a State, drained: &'a BTreeSet<StoreId>) -> Self {
        Self {
            state,
            drained,
            domains: BTreeMap::new(),
        }
    }

    /// Returns the draining stores of a volume whose shards must be split among several others. An in-sync store of a
    /// clone waits until the parent is about to leave it.
    pub(super) fn going(&mut self, volume: &Volume) -> Vec<StoreId> {
        let drained = self.drained;
        let is_drained = |store: &StoreId| drained.contains(&store.disk());
        let goes = |(seat, from): &(u16, StoreId)| {
            is_drained(from)
                && !volume.leaving.contains(from)
                && !volume.coming.contains(from)
                && (volume.clone_of.is_none() || !volume.isr.contains(from))
                && successor(volume, *from).is_none_or(|heir| is_drained(&heir))
                && !self.can_be_taken(volume, volume.map.place_of(*seat))
        };
        let going = volume.map.seats().filter(goes);
        going.map(|(_, store)| store).collect()
    }

    /// Returns whether a single store may hold a shard group. A clone can have the group only where its parent has it,
    /// and does not wait for that if the parent also has these shards in other groups.
    pub(super) fn can_be_taken(&mut self, volume: &Volume, place: Place) -> bool {
        let Some(origin) = volume.clone_of else {
            return !self.nobody_takes_whole(volume, place);
        };
        let of = self.state.volumes.get(&origin.volume);
        of.is_none_or(|of| {
            let mut there = of.map.stores_at(place);
            there.any(|store| !self.drained.contains(&store.disk()))
        })
    }

    /// Returns whether every failure domain already has some shards of the group, although there are enough domains for
    /// the replicas of each shard.
    fn nobody_takes_whole(&mut self, volume: &Volume, place: Place) -> bool {
        let (state, drained) = (self.state, self.drained);
        let has_pieces = place.layer == Layer::FIRST && volume.map.widening() == 1;
        let rule = state.domain_of(volume);
        let Some(rule) = rule.filter(|_| has_pieces) else {
            return false;
        };
        let domain = |store: StoreId| {
            let is_there = !drained.contains(&store.disk());
            domain_of(state, rule, store).filter(|_| is_there)
        };
        let all = self.domains.entry(rule).or_insert_with(|| {
            let stores = state.stores.iter();
            let active = stores.filter(|(_, s)| state.standing_of(s) == Standing::Active);
            active.filter_map(|(id, _)| domain(*id)).collect()
        });
        let taken: BTreeSet<String> = beside(volume, place, &[]).filter_map(domain).collect();
        taken.len() >= usize::from(volume.map.replicas()) && all.is_subset(&taken)
    }
}
