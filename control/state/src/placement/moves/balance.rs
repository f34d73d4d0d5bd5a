//! Rebalancing: volumes leave the fullest stores for the emptiest ones.
//!
//! Used space is evened out first, and provisioned space after it. The second step never makes the used space uneven
//! again, so the two do not undo each other.

use super::held::Held;
use super::{Seen, is_moving};
use crate::model::{Standing, State, Store, Volume};
use crate::query::{may_move, may_take, part_bytes};
use shardmap::map::Place;
use shardmap::units::{StoreId, VolumeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Two stores are uneven if their shares differ by more than this. A share is in hundredths of a percent of a store's size.
const UNEVEN: u64 = 10 * 100;
/// A move for used space must reduce the higher of the two shares by more than this, because the figures are estimates.
const GAIN_MIN: u64 = 10;
/// The number of fullest stores, and of emptiest stores, that are compared with each other.
const ENDS: usize = 8;
/// Limits on the moves that are planned ahead, and on the slices examined for them. The leader plans on the thread that
/// serves requests.
const PLANNED_MAX: usize = 256;
const LOOKED_AT_MAX: usize = 20_000;

/// A rebalancing move of one slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shift {
    pub(super) volume: VolumeId,
    pub(super) from: StoreId,
    pub(super) to: StoreId,
    pub(super) bytes: u64,
    /// False while one of the stores may not have reported an earlier move yet.
    pub(super) is_certain: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Measure {
    Used,
    Provisioned,
}

/// A slice that may move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    bytes: u64,
    volume: VolumeId,
    used_bytes: u64,
}

/// The load of a store when all moves have finished.
struct Load {
    size_bytes: u64,
    promised_bytes: u64,
    /// The sum over its slices. Unlike the store's own figure, it does not lag behind moves.
    used_bytes: u64,
    /// The limit on its provisioned space, and the space that is left below the high-water mark.
    room_bytes: u64,
    free_bytes: u64,
    /// Largest first, by the measure that is being evened out.
    parts: Vec<Candidate>,
    /// It has just received the only replica of some data, whose size no other store reports.
    is_uncertain: bool,
}

impl Load {
    fn takes(&self, bytes: u64, held_bytes: u64) -> bool {
        self.promised_bytes + bytes <= self.room_bytes && held_bytes <= self.free_bytes
    }

    fn share_of(&self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * 10_000 / u128::from(self.size_bytes)).unwrap_or(u64::MAX)
    }

    fn share(&self, measure: Measure) -> u64 {
        self.share_of(match measure {
            Measure::Used => self.used_bytes,
            Measure::Provisioned => self.promised_bytes,
        })
    }
}

/// The loads of all stores that take part in rebalancing.
struct Loads<'a> {
    state: &'a State,
    seen: &'a Seen,
    held: Held<'a>,
    stores: BTreeMap<StoreId, Load>,
    /// Volumes with a planned move. Their other slices are considered after that move has finished.
    moving: BTreeSet<VolumeId>,
    looked_at: usize,
    /// False if all stores are so empty that their used space cannot be uneven.
    usage_matters: bool,
}

/// Returns the moves that even out the stores, with at most one slice of each volume.
pub(super) fn shifts(state: &State, seen: &Seen) -> Vec<Shift> {
    let mut loads = Loads::new(state, seen);
    let mut planned = Vec::new();
    for measure in [Measure::Used, Measure::Provisioned] {
        loads.begin(measure);
        while planned.len() < PLANNED_MAX
            && let Some((shift, used_bytes)) = loads.next(measure)
        {
            loads.carry_out(shift, used_bytes);
            planned.push(shift);
        }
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
                used_bytes: 0,
                is_uncertain: false,
                room_bytes: state.promisable_bytes(store.size_bytes),
                free_bytes: fill.map_or(u64::MAX, |fill| fill.free),
                parts: Vec::new(),
            };
            (*id, load)
        };
        let stores: BTreeMap<StoreId, Load> = active.map(load).collect();
        let is_used = |(id, load): (&StoreId, &Load)| {
            seen.fill
                .get(id)
                .is_some_and(|fill| load.share_of(fill.used) > UNEVEN)
        };
        let mut loads = Self {
            usage_matters: stores.iter().any(is_used),
            state,
            seen,
            held: Held::new(state, seen, state.promised_bytes()),
            stores,
            moving: BTreeSet::new(),
            looked_at: 0,
        };
        let volumes = state.volumes.values();
        let cloned: BTreeSet<VolumeId> = volumes.filter_map(|v| Some(v.clone_of?.volume)).collect();
        for (id, volume) in state.volumes.iter().filter(|(_, v)| v.origin.is_none()) {
            // Clones and their parents are not rebalanced, because they would have to move together.
            let alone = volume.clone_of.is_none() && !cloned.contains(id);
            let is_whole = volume.map.is_settled()
                && volume.leaving.is_empty()
                && volume.out_of_sync().next().is_none();
            let can_go = alone && is_whole && may_move(state, *id).is_ok();
            loads.add(*id, volume, can_go);
        }
        loads
    }

    /// Adds a volume's slices to the loads. Of two stores in one shard group, only the newer one counts, because it
    /// stays.
    fn add(&mut self, id: VolumeId, volume: &Volume, can_go: bool) {
        let mut parts: Vec<_> = volume.parts().collect();
        parts.sort_unstable_by_key(|(.., nsid)| *nsid);
        let parts = parts.into_iter();
        let stay: BTreeMap<Place, StoreId> = parts
            .map(|(seat, store, _)| (volume.map.place_of(seat), store))
            .collect();
        let has_just_arrived =
            self.seen.moved.contains(&id) && !is_moving(volume) && volume.map.replicas() == 1;
        for (place, store) in stay {
            if let Some(load) = self.stores.get_mut(&store.disk()) {
                let bytes = part_bytes(self.state.level(), volume, place);
                let used_bytes = match self.usage_matters {
                    true => self.held.of(volume, place, bytes),
                    false => 0,
                };
                load.promised_bytes += bytes;
                load.used_bytes += used_bytes;
                load.is_uncertain |= has_just_arrived && self.usage_matters;
                let part = Candidate {
                    bytes,
                    volume: id,
                    used_bytes,
                };
                load.parts.extend(can_go.then_some(part));
            }
        }
    }

    fn begin(&mut self, measure: Measure) {
        self.looked_at = 0;
        for load in self.stores.values_mut() {
            load.parts.sort_unstable_by_key(|part| {
                let used_bytes = (measure == Measure::Used).then_some(part.used_bytes);
                Reverse((used_bytes, *part))
            });
        }
    }

    /// Returns the next move, and the used bytes that it moves.
    fn next(&mut self, measure: Measure) -> Option<(Shift, u64)> {
        let mut by_load: Vec<StoreId> = self.stores.keys().copied().collect();
        by_load.sort_by_cached_key(|store| (self.stores[store].share(measure), *store));
        let emptiest: Vec<StoreId> = by_load.iter().take(ENDS).copied().collect();
        for from in by_load.into_iter().rev().take(ENDS) {
            for to in emptiest.iter().copied() {
                let [more, less] = [from, to].map(|store| self.stores[&store].share(measure));
                if more <= less + UNEVEN {
                    break; // the remaining stores are fuller
                }
                if let Some(found) = self.part(from, to, measure) {
                    return Some(found);
                }
            }
        }
        None
    }

    /// Finds the largest slice whose move makes two stores more even.
    fn part(&mut self, from: StoreId, to: StoreId, measure: Measure) -> Option<(Shift, u64)> {
        let (gives, takes) = (&self.stores[&from], &self.stores[&to]);
        let used_range = self.used_range();
        for candidate in &gives.parts {
            if self.looked_at >= LOOKED_AT_MAX {
                return None;
            }
            self.looked_at += 1;
            let (id, bytes) = (candidate.volume, candidate.bytes);
            let volume = &self.state.volumes[&id];
            let part = volume.parts_on(from).next();
            let place = part.and_then(|part| volume.map.place_of_store(part));
            let Some((part, place)) = part.zip(place) else {
                continue;
            };
            if !self.moving.contains(&id)
                && !self.seen.too_small.contains(&(id, to))
                && volume.parts_on(to).next().is_none()
                && is_improvement(measure, (gives, takes), *candidate, used_range)
                && takes.takes(bytes, self.held.of(volume, place, bytes))
                && may_take(self.state, volume, place, &[part], to).is_ok()
            {
                let is_certain = !gives.is_uncertain && !takes.is_uncertain;
                let shift = Shift {
                    volume: id,
                    from: part,
                    to,
                    bytes,
                    is_certain,
                };
                return Some((shift, candidate.used_bytes));
            }
        }
        None
    }

    /// Returns the lowest and the highest share of used space.
    fn used_range(&self) -> (u64, u64) {
        let shares = || self.stores.values().map(|load| load.share(Measure::Used));
        (shares().min().unwrap_or(0), shares().max().unwrap_or(0))
    }

    fn carry_out(&mut self, shift: Shift, used_bytes: u64) {
        self.moving.insert(shift.volume);
        let gives = self
            .stores
            .get_mut(&shift.from.disk())
            .expect("the source has a load");
        gives.promised_bytes -= shift.bytes;
        gives.used_bytes -= used_bytes;
        gives.is_uncertain |= !shift.is_certain;
        let volume = &self.state.volumes[&shift.volume];
        let place = volume
            .map
            .place_of_store(shift.from)
            .expect("the store has a replica slot");
        let held_bytes = self.held.of(volume, place, shift.bytes);
        let takes = self
            .stores
            .get_mut(&shift.to)
            .expect("the target has a load");
        takes.promised_bytes += shift.bytes;
        takes.used_bytes += used_bytes;
        takes.free_bytes = takes.free_bytes.saturating_sub(held_bytes);
        takes.is_uncertain |= !shift.is_certain;
    }
}

/// Returns whether moving a slice makes two stores more even. `least` and `most` are the extreme shares of used space.
fn is_improvement(
    measure: Measure,
    (gives, takes): (&Load, &Load),
    part: Candidate,
    (least, most): (u64, u64),
) -> bool {
    let before = gives.share(Measure::Used);
    let left = gives.share_of(gives.used_bytes - part.used_bytes);
    let received = takes.share_of(takes.used_bytes + part.used_bytes);
    match measure {
        Measure::Used => left.max(received) + GAIN_MIN < before,
        Measure::Provisioned => {
            let provisioned = takes.share_of(takes.promised_bytes + part.bytes);
            let is_negligible =
                before - left <= GAIN_MIN / 2 && received <= takes.share(Measure::Used) + GAIN_MIN;
            let stays_even = most.max(received) <= least.min(left) + UNEVEN;
            provisioned < gives.share(measure)
                && (is_negligible || received <= before || stays_even)
        }
    }
}
