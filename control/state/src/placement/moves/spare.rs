//! Chooses which surplus replicas to remove.
//!
//! A clone is placed on its parent's stores, so both must eventually leave the same ones. Stores with clones are
//! therefore removed last, and a clone leaves the stores that its parent is about to leave.

use super::pieces::Pieces;
use super::{Seen, is_unwanted, misplaced};
use crate::model::{Phase, State, Volume};
use shardmap::map::Place;
use shardmap::units::{StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Spare<'a> {
    pub(super) state: &'a State,
    pub(super) seen: &'a Seen,
    pub(super) drained: &'a BTreeSet<StoreId>,
    pub(super) pieces: Pieces<'a>,
    /// Caches the shard groups that each parent is about to leave.
    pub(super) left: BTreeMap<VolumeId, BTreeSet<Place>>,
}

impl Spare<'_> {
    /// Returns the surplus stores. Unreachable stores go first, then unwanted ones. A replacement has the same rank as
    /// the store that it replaces, because it would otherwise be removed and added again forever.
    pub(super) fn stores(&mut self, id: VolumeId, volume: &Volume) -> Vec<StoreId> {
        if volume.map.wanted == 0 || volume.is_as_wanted() {
            return Vec::new();
        }
        let misplaced = misplaced(self.state, self.seen, (id, volume));
        let is_unwanted = |store| is_unwanted(self.seen, self.drained, &misplaced, store);
        let mut all: Vec<(u16, StoreId)> = volume.map.seats().collect();
        all.retain(|(_, store)| !volume.leaving.contains(store));
        let clones = self.state.clones_of(id, None);
        let clones: Vec<&Volume> = clones.filter(|v| v.phase != Phase::Deleting).collect();
        all.sort_by_cached_key(|(seat, store)| {
            let place = volume.map.place_of(*seat);
            let there = || volume.map.stores_at(place);
            let is_there = |clone: &&Volume| clone.map.stores_at(place).next().is_some();
            let clones = clones.iter().copied().filter(is_there).count();
            let stays = there().all(|store| volume.isr.contains(&store) && !is_unwanted(store));
            let answers = there().any(|store| !self.seen.unreachable.contains(&store.disk()));
            (
                clones,
                answers,
                stays,
                Reverse(place),
                volume.isr.contains(store),
                Reverse(*seat),
            )
        });
        let left = self.left_below(volume);
        let is_left = |(seat, _): &(u16, StoreId)| left.contains(&volume.map.place_of(*seat));
        if all.iter().any(is_left) {
            all.retain(is_left);
        }
        let going = self.pieces.going(volume);
        volume.spared(
            all.into_iter().map(|(_, store)| store),
            &going,
            &self.seen.unreachable,
        )
    }

    /// Returns the shard groups that a clone's parent is about to leave.
    pub(super) fn left_below(&mut self, clone: &Volume) -> BTreeSet<Place> {
        let (state, of) = (self.state, clone.clone_of.map(|of| of.volume));
        let Some((id, volume)) = of.and_then(|id| Some((id, state.volumes.get(&id)?))) else {
            return BTreeSet::new();
        };
        if let Some(left) = self.left.get(&id) {
            return left.clone();
        }
        let volume = self.seen.asked(id, volume);
        let spared: BTreeSet<StoreId> = self.stores(id, &volume).into_iter().collect();
        let goes = &spared | &volume.leaving;
        let places = goes
            .iter()
            .filter_map(|store| volume.map.place_of_store(*store));
        let left = places.filter(|place| volume.map.stores_at(*place).all(|s| goes.contains(&s)));
        let left: BTreeSet<Place> = left.collect();
        self.left.insert(id, left.clone());
        left
    }
}
