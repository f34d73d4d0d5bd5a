//! Remembers the recent moves, and the targets that were too small, for the move planner.

use super::HealthReports;
use shardmap::units::{Moment, StoreId, VolumeId};
use std::collections::BTreeSet;

/// How long a volume is not moved again to a store that had no free capacity for it.
const TOO_SMALL_MS: u64 = 24 * 3_600_000;

/// Every store reports its usage, and that of its slices, within this time.
const MOVED_MS: u64 = 30_000;
/// A store has reported the space of a deleted slice after this long.
const FREED_MS: u64 = 7_000;

impl HealthReports {
    pub(crate) fn record_moving(&mut self, now: Moment, moving: Vec<VolumeId>) {
        self.moved.retain(|_, at| now < at.plus_ms(MOVED_MS));
        self.moved.extend(moving.into_iter().map(|id| (id, now)));
    }

    /// Returns the volumes that moved so recently that the stores' usage reports may not include the move.
    pub(crate) fn moved(&self) -> BTreeSet<VolumeId> {
        self.moved.keys().copied().collect()
    }

    /// Returns whether a store may not have reported the space that a move has just freed.
    pub(crate) fn has_just_moved(&self, now: Moment) -> bool {
        self.moved.values().any(|at| now < at.plus_ms(FREED_MS))
    }

    pub(crate) fn record_too_small(&mut self, now: Moment, found: Vec<(VolumeId, StoreId)>) {
        self.too_small
            .retain(|_, at| now < at.plus_ms(TOO_SMALL_MS));
        self.too_small.extend(found.into_iter().map(|of| (of, now)));
    }

    pub(crate) fn too_small(&self, now: Moment) -> BTreeSet<(VolumeId, StoreId)> {
        let recent = self.too_small.iter();
        let recent = recent.filter(|(_, at)| now < at.plus_ms(TOO_SMALL_MS));
        recent.map(|(of, _)| *of).collect()
    }
}
