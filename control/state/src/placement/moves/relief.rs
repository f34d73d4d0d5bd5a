//! Moves replicas off the stores that have reached the high-water mark, until they are below it again.
//!
//! A target must stay clearly below the mark, so only new writes can make it a source, and no replica moves back and
//! forth.

use super::PlanInput;
use super::loads::{Candidate, Loads};
use crate::model::State;
use crate::pool::Pool;
use shardmap::units::StoreId;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A target keeps this fraction of the space below its high-water mark free. With a mark of 85 %, it is at most 74 %
/// full after the move.
const MARGIN_DIVISOR: u64 = 8;
/// The same fraction if the source is full, so that writes wait or replicas are missing. The target is then at most
/// 80 % full.
const URGENT_MARGIN_DIVISOR: u64 = 16;
/// A store is relieved to below this usage even if the mark is higher, because it is full before its slices reach 100 %.
const GOAL_PERCENT_MAX: u32 = 90;
/// The limit on the moves that are planned ahead.
const PLANNED_MAX: usize = 64;

/// Checks cheaply whether some store should be relieved, and another one has space.
pub(super) fn is_possible(state: &State, input: &PlanInput) -> bool {
    let has_space = |(id, size_bytes)| {
        let margin = state.high_water_bytes(size_bytes) / URGENT_MARGIN_DIVISOR;
        !input.avoid.contains(id) && input.usage.get(id).is_some_and(|usage| usage.free > margin)
    };
    let mut sizes = state
        .stores
        .iter()
        .map(|(id, store)| (id, store.size_bytes));
    input.relieve && !input.filling.is_empty() && sizes.any(has_space)
}

impl Loads<'_> {
    /// Plans the moves that relieve the filling stores. The fullest one always gives next, so that they share the space.
    pub(super) fn plan_relief(&mut self) {
        self.begin_search();
        let filling = self.input.filling.iter().copied();
        let mut sources: Vec<StoreId> = filling
            .filter(|store| self.stores.contains_key(store))
            .collect();
        while self.planned.len() < PLANNED_MAX {
            sources.sort_by_key(|store| (self.stores[store].used_share(), Reverse(*store)));
            let Some(from) = sources.last().copied() else {
                return;
            };
            match self.relieve(from) {
                Some((part, to)) => self.execute(part, to),
                None => sources.retain(|store| *store != from),
            }
        }
    }

    /// Returns how much must leave a store, unless the moves that have begun are enough.
    pub(super) fn excess_bytes(&self, store: StoreId) -> Option<u64> {
        let (load, limits) = (&self.stores[&store], self.state.space_limits());
        let goal_percent = limits.high_water_percent.min(GOAL_PERCENT_MAX);
        load.used_bytes
            .checked_sub(load.size_bytes / 100 * u64::from(goal_percent))
    }

    /// Returns a slice that should leave a store, and the emptiest store that can take one.
    fn relieve(&self, from: StoreId) -> Option<(Candidate, StoreId)> {
        let (source, excess_bytes) = (&self.stores[&from], self.excess_bytes(from)?);
        let mut parts = source.parts.clone();
        parts.retain(|part| part.used_bytes > 0);
        // Missing replicas go first, then the smallest slice that is enough, and otherwise the largest.
        parts.sort_by_key(|part| {
            let is_enough = part.used_bytes > excess_bytes;
            (
                !part.is_stale,
                !is_enough,
                part.used_bytes.abs_diff(excess_bytes),
            )
        });
        let divisor = match self.input.full.contains(&from) {
            true => URGENT_MARGIN_DIVISOR,
            false => MARGIN_DIVISOR,
        };
        self.targets(&parts).into_iter().find_map(|to| {
            let target = &self.stores[&to];
            let mark_bytes = self.state.high_water_bytes(target.size_bytes);
            let part = self.find(&parts, to, |part| {
                let needed_bytes = part.used_bytes + mark_bytes / divisor;
                target.used_bytes + needed_bytes <= mark_bytes
                    && target.has_capacity(part.bytes, needed_bytes)
            })?;
            Some((part, to))
        })
    }

    /// Returns the stores that accept new slices and have reported their usage, the emptiest first. Stores of
    /// pools that none of `parts` may enter are left out, because they would use up the budget of the search.
    fn targets(&self, parts: &[Candidate]) -> Vec<StoreId> {
        let state = self.state;
        let pools: BTreeSet<&Pool> = parts
            .iter()
            .map(|part| &state.volumes[&part.volume].pool)
            .collect();
        let is_target = |store: &StoreId| {
            !self.input.avoid.contains(store)
                && self.input.usage.contains_key(store)
                && pools.contains(&state.stores[store].pool)
        };
        let mut targets: Vec<StoreId> = self.stores.keys().copied().filter(is_target).collect();
        targets.sort_by_cached_key(|store| self.stores[store].used_share());
        targets
    }
}

#[cfg(test)]
mod test;
