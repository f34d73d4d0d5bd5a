//! Measures how long each store has been slow, and remembers what prevents its evacuation.
//!
//! A failing disk is often fast while it is idle, so it rejoins its volumes and becomes slow again. Its slow periods
//! therefore add up until no host has reported it for a while.

use control_state::{AdminState, State};
use shardmap::units::{Moment, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A store's slow periods are forgotten when no host has reported it for this long, or for the replacement timeout if
/// that is shorter.
const FORGET_S: u64 = 600;
/// The interval between two searches for the targets of an evacuation. Each search scans all volumes.
const RETRY_MS: u64 = 60_000;

/// The leader's assessment of a store that is reported as slow.
#[derive(Debug)]
pub(crate) struct Observation {
    /// Whether the time counts towards an evacuation.
    pub(crate) is_confirmed: bool,
    /// Why the store cannot be evacuated now.
    pub(crate) obstacle: Option<String>,
}

#[derive(Debug, Default)]
struct SlowStore {
    /// `None` while no host reports the store.
    observation: Option<Observation>,
    reported_at: Moment,
    slow_ns: u64,
    /// Why the last search for targets failed.
    no_target: Option<String>,
    retry_at: Moment,
}

impl SlowStore {
    fn seconds_left(&self, state: &State) -> u64 {
        let timeout_s = state.space_limits().replace_after_s;
        timeout_s.saturating_sub(self.slow_ns / 1_000_000_000)
    }
}

#[derive(Debug, Default)]
pub(crate) struct SlowTime(BTreeMap<StoreId, SlowStore>);

impl SlowTime {
    /// Records the complete set of stores that are reported now.
    pub(crate) fn observe(
        &mut self,
        state: &State,
        now: Moment,
        mut reported: BTreeMap<StoreId, Observation>,
    ) {
        for id in reported.keys() {
            self.0.entry(*id).or_default();
        }
        let forget_s = state.space_limits().replace_after_s.min(FORGET_S);
        let is_confirmed = |o: &Option<Observation>| o.as_ref().is_some_and(|o| o.is_confirmed);
        self.0.retain(|id, slow| {
            let observation = reported.remove(id);
            let store = state.stores.get(id);
            if store.is_none_or(|store| state.admin_state_of(store) != AdminState::Active) {
                // A store that the operator returns to service gets the full timeout again.
                *slow = SlowStore::default();
            } else if is_confirmed(&slow.observation) && is_confirmed(&observation) {
                slow.slow_ns += now.since_ns(slow.reported_at);
            }
            if observation.is_some() {
                slow.reported_at = now;
            }
            slow.observation = observation;
            now <= slow.reported_at.plus_ms(forget_s * 1000)
        });
    }

    /// Returns the stores that were reported at the last observation.
    pub(crate) fn reported(&self) -> BTreeSet<StoreId> {
        let reported = self.0.iter().filter(|(_, slow)| slow.observation.is_some());
        reported.map(|(id, _)| *id).collect()
    }

    /// Returns a store whose evacuation is due. Stores for which no target was found take turns.
    pub(crate) fn next_to_evacuate(&self, state: &State, now: Moment) -> Option<StoreId> {
        let due = self.0.iter().filter(|(_, slow)| {
            let is_allowed = slow
                .observation
                .as_ref()
                .is_some_and(|o| o.obstacle.is_none());
            is_allowed && slow.seconds_left(state) == 0 && slow.retry_at <= now
        });
        due.min_by_key(|(_, slow)| slow.retry_at).map(|(id, _)| *id)
    }

    /// Restarts the timeout of a store whose evacuation begins, in case the operator cancels that at once.
    pub(crate) fn restart(&mut self, store: StoreId) {
        let slow = self.0.entry(store).or_default();
        (slow.slow_ns, slow.no_target) = (0, None);
    }

    /// Records that a replica of the store has no target.
    pub(crate) fn postpone(&mut self, now: Moment, store: StoreId, reason: String) {
        let slow = self.0.entry(store).or_default();
        (slow.no_target, slow.retry_at) = (Some(reason), now.plus_ms(RETRY_MS));
    }

    /// Returns the time left, or the obstacle. Returns `None` if the store was not reported at the last observation.
    pub(crate) fn seconds_until_evacuation(
        &self,
        state: &State,
        store: StoreId,
    ) -> Option<Result<u64, &str>> {
        let slow = self.0.get(&store)?;
        let obstacle = slow.observation.as_ref()?.obstacle.as_deref();
        let obstacle = obstacle.or(slow.no_target.as_deref());
        Some(obstacle.map_or_else(|| Ok(slow.seconds_left(state)), Err))
    }
}
