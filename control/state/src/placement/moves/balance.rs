//! Rebalancing: volumes leave the fullest stores for the emptiest ones of the same pool.
//!
//! Used space is evened out first, and provisioned space after it. The second step never makes the used space uneven
//! again, so the two do not undo each other.

use super::loads::{Candidate, Load, Loads, UNEVEN};
use crate::pool::Pool;
use shardmap::units::StoreId;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A move for used space must reduce the higher of the two shares by more than this, because the figures are estimates.
const GAIN_MIN: u64 = 10;
/// The number of fullest stores, and of emptiest stores, that are compared with each other.
const COMPARED_STORES: usize = 8;
/// The limit on the moves that are planned ahead. The leader plans on the thread that serves requests.
const PLANNED_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Measure {
    Used,
    Provisioned,
}

impl Load {
    fn share(&self, measure: Measure) -> u64 {
        self.share_of(match measure {
            Measure::Used => self.used_bytes,
            Measure::Provisioned => self.provisioned_bytes,
        })
    }
}

impl Loads<'_> {
    /// Plans the moves that even out the stores.
    pub(super) fn plan_rebalance(&mut self) {
        let state = self.state;
        let mut pools = BTreeMap::<&Pool, Vec<StoreId>>::new();
        for id in self.stores.keys() {
            pools.entry(&state.stores[id].pool).or_default().push(*id);
        }
        for measure in [Measure::Used, Measure::Provisioned] {
            self.sort_parts(measure);
            for pool in pools.values() {
                self.begin_search();
                while self.planned.len() < PLANNED_MAX
                    && let Some((part, to)) = self.next(pool, measure)
                {
                    self.execute(part, to);
                }
            }
        }
    }

    /// Sorts the slices of each store by the measure, the largest first.
    fn sort_parts(&mut self, measure: Measure) {
        for load in self.stores.values_mut() {
            load.parts.sort_unstable_by_key(|part| {
                let used_bytes = (measure == Measure::Used).then_some(part.used_bytes);
                Reverse((used_bytes, *part))
            });
        }
    }

    /// Returns the slice that moves next, and its target.
    fn next(&self, pool: &[StoreId], measure: Measure) -> Option<(Candidate, StoreId)> {
        let mut by_load = pool.to_vec();
        by_load.sort_by_cached_key(|store| (self.stores[store].share(measure), *store));
        let targets = by_load
            .iter()
            .filter(|store| !self.input.avoid.contains(store));
        let emptiest: Vec<StoreId> = targets.take(COMPARED_STORES).copied().collect();
        for from in by_load.into_iter().rev().take(COMPARED_STORES) {
            for to in emptiest.iter().copied() {
                let [more, less] = [from, to].map(|store| self.stores[&store].share(measure));
                if more <= less + UNEVEN {
                    break; // the remaining stores are fuller
                }
                if let Some(part) = self.part(pool, from, to, measure) {
                    return Some((part, to));
                }
            }
        }
        None
    }

    /// Finds the largest slice whose move makes two stores more even.
    fn part(
        &self,
        pool: &[StoreId],
        from: StoreId,
        to: StoreId,
        measure: Measure,
    ) -> Option<Candidate> {
        let (source, target) = (&self.stores[&from], &self.stores[&to]);
        let used_range = self.used_range(pool);
        self.find(&source.parts, to, |part| {
            // A volume that was widened has more slices than stores.
            let volume = &self.state.volumes[&part.volume];
            is_improvement(measure, (source, target), part, used_range)
                && (volume.map.stride_factor() > 1 || volume.aliases_on(to).next().is_none())
        })
    }

    /// Returns the lowest and the highest share of used space.
    fn used_range(&self, pool: &[StoreId]) -> (u64, u64) {
        let shares = || pool.iter().map(|id| self.stores[id].share(Measure::Used));
        (shares().min().unwrap_or(0), shares().max().unwrap_or(0))
    }
}

/// Returns whether moving a slice makes two stores more even. `least` and `most` are the extreme shares of used space.
fn is_improvement(
    measure: Measure,
    (source, target): (&Load, &Load),
    part: Candidate,
    (least, most): (u64, u64),
) -> bool {
    let before = source.share(Measure::Used);
    let left = source.share_of(source.used_bytes - part.used_bytes);
    let received = target.share_of(target.used_bytes + part.used_bytes);
    match measure {
        Measure::Used => left.max(received) + GAIN_MIN < before,
        Measure::Provisioned => {
            let provisioned = target.share_of(target.provisioned_bytes + part.bytes);
            let is_negligible =
                before - left <= GAIN_MIN / 2 && received <= target.share(Measure::Used) + GAIN_MIN;
            let stays_even = most.max(received) <= least.min(left) + UNEVEN;
            provisioned < source.share(measure)
                && (is_negligible || received <= before || stays_even)
        }
    }
}
