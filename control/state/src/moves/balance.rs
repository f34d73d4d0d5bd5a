//! Evening out: volumes leave the stores that have promised most of their size for those that have promised least.

use super::Seen;
use super::held::Held;
use crate::apply::reseat::{may_move, may_take, part_bytes};
use crate::model::{Standing, State, Store, Volume};
use shardmap::map::Place;
use shardmap::units::{StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Stores that have promised so much more of their size than others, in percent of it, give something.
const UNEVEN_PERCENT: u64 = 10;
/// Fullest and emptiest stores that are looked at together.
const ENDS: usize = 8;
/// Most that is planned ahead, and most parts that are looked at for it: the leader has one thread for everybody.
const PLANNED_MAX: usize = 256;
const LOOKED_AT_MAX: usize = 20_000;

/// A part of a volume that is to lie on another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shift {
    pub(super) volume: VolumeId,
    pub(super) from: StoreId,
    pub(super) to: StoreId,
    pub(super) bytes: u64,
}

/// What a store will have promised when all that moves has arrived.
struct Load {
    size_bytes: u64,
    promised_bytes: u64,
    /// What it may still promise, and hold.
    room_bytes: u64,
    free_bytes: u64,
    /// Parts that can go, large ones first: bytes and volume.
    parts: Vec<(u64, VolumeId)>,
}

impl Load {
    fn takes(&self, bytes: u64, held_bytes: u64) -> bool {
        self.promised_bytes + bytes <= self.room_bytes && held_bytes <= self.free_bytes
    }

    /// Part of its size that it has promised, with so much more, in hundredths of a percent.
    fn promised(&self, more_bytes: u64) -> u64 {
        let promised = u128::from(self.promised_bytes + more_bytes);
        u64::try_from(promised * 10_000 / u128::from(self.size_bytes)).unwrap_or(u64::MAX)
    }
}

/// Those of all stores that give and take.
struct Loads<'a> {
    state: &'a State,
    seen: &'a Seen,
    held: Held<'a>,
    stores: BTreeMap<StoreId, Load>,
    /// What else of these could move is seen when this part has.
    moving: BTreeSet<VolumeId>,
    looked_at: usize,
}

/// What is to move until stores have promised about the same part of their size; one part of a volume at a time.
pub(super) fn shifts(state: &State, seen: &Seen) -> Vec<Shift> {
    let mut loads = Loads::new(state, seen);
    let mut planned = Vec::new();
    while planned.len() < PLANNED_MAX
        && let Some(shift) = loads.next()
    {
        loads.carry_out(shift);
        planned.push(shift);
    }
    planned
}

impl<'a> Loads<'a> {
    fn new(state: &'a State, seen: &'a Seen) -> Self {
        let takes_part = |id: &StoreId| !seen.avoid.contains(id) && !seen.empty.contains(id);
        let stores = state.stores.iter();
        let active = stores.filter(|(id, s)| {
            takes_part(id) && state.standing_of(s) == Standing::Active && s.size_bytes > 0
        });
        let load = |(id, store): (&StoreId, &Store)| {
            let fill = seen.fill.get(id);
            let load = Load {
                size_bytes: store.size_bytes,
                promised_bytes: 0,
                room_bytes: state.promisable_bytes(store.size_bytes),
                free_bytes: fill.map_or(u64::MAX, |fill| fill.free),
                parts: Vec::new(),
            };
            (*id, load)
        };
        let mut loads = Self {
            state,
            seen,
            held: Held::new(state, seen, state.promised_bytes()),
            stores: active.map(load).collect(),
            moving: BTreeSet::new(),
            looked_at: 0,
        };
        let volumes = state.volumes.values();
        let cloned: BTreeSet<VolumeId> = volumes.filter_map(|v| Some(v.clone_of?.volume)).collect();
        for (id, volume) in state.volumes.iter().filter(|(_, v)| v.origin.is_none()) {
            // Clones and what they look through to would have to move together.
            let alone = volume.clone_of.is_none() && !cloned.contains(id);
            let is_whole = volume.map.is_settled()
                && volume.leaving.is_empty()
                && volume.out_of_sync().next().is_none();
            let can_go = alone && is_whole && may_move(state, *id).is_ok();
            loads.add(*id, volume, can_go);
        }
        for load in loads.stores.values_mut() {
            load.parts.sort_unstable_by(|a, b| b.cmp(a));
        }
        loads
    }

    /// Of two stores at one place the one that came later stays.
    fn add(&mut self, id: VolumeId, volume: &Volume, can_go: bool) {
        let mut parts: Vec<_> = volume.parts().collect();
        parts.sort_unstable_by_key(|(.., nsid)| *nsid);
        let parts = parts.into_iter();
        let stay: BTreeMap<Place, StoreId> = parts
            .map(|(seat, store, _)| (volume.map.place_of(seat), store))
            .collect();
        for (place, store) in stay {
            if let Some(load) = self.stores.get_mut(&store.disk()) {
                let bytes = part_bytes(volume, place);
                load.promised_bytes += bytes;
                load.parts.extend(can_go.then_some((bytes, id)));
            }
        }
    }

    fn next(&mut self) -> Option<Shift> {
        let mut by_load: Vec<StoreId> = self.stores.keys().copied().collect();
        by_load.sort_by_cached_key(|store| (self.stores[store].promised(0), *store));
        let emptiest: Vec<StoreId> = by_load.iter().take(ENDS).copied().collect();
        for from in by_load.into_iter().rev().take(ENDS) {
            for to in emptiest.iter().copied() {
                let [more, less] = [from, to].map(|store| self.stores[&store].promised(0));
                if more <= less + UNEVEN_PERCENT * 100 {
                    break; // the others have promised more
                }
                if let Some(shift) = self.part(from, to) {
                    return Some(shift);
                }
            }
        }
        None
    }

    /// The largest part with which the other one does not come to have promised as much as this one had.
    fn part(&mut self, from: StoreId, to: StoreId) -> Option<Shift> {
        let (gives, takes) = (&self.stores[&from], &self.stores[&to]);
        for (bytes, id) in &gives.parts {
            if self.looked_at >= LOOKED_AT_MAX {
                return None;
            }
            self.looked_at += 1;
            let volume = &self.state.volumes[id];
            let part = volume.parts_on(from).next();
            let place = part.and_then(|part| volume.map.place_of_store(part));
            let Some((part, place)) = part.zip(place) else {
                continue;
            };
            if !self.moving.contains(id)
                && !self.seen.too_small.contains(&(*id, to))
                && volume.parts_on(to).next().is_none()
                && takes.promised(*bytes) < gives.promised(0)
                && takes.takes(*bytes, self.held.of(volume, place, *bytes))
                && may_take(self.state, volume, (place, &[part]), to).is_ok()
            {
                return Some(Shift {
                    volume: *id,
                    from: part,
                    to,
                    bytes: *bytes,
                });
            }
        }
        None
    }

    fn carry_out(&mut self, shift: Shift) {
        self.moving.insert(shift.volume);
        let gives = self.stores.get_mut(&shift.from.disk()).expect("it gives");
        gives.promised_bytes -= shift.bytes;
        let volume = &self.state.volumes[&shift.volume];
        let place = volume
            .map
            .place_of_store(shift.from)
            .expect("it has a seat");
        let held_bytes = self.held.of(volume, place, shift.bytes);
        let takes = self.stores.get_mut(&shift.to).expect("it takes");
        takes.promised_bytes += shift.bytes;
        takes.free_bytes = takes.free_bytes.saturating_sub(held_bytes);
    }
}
