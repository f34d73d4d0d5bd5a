//! Orders the timers of a host's volumes, so that the next one is found without a search of all volumes.

use shardmap::units::{Moment, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    by_volume: BTreeMap<VolumeId, Moment>,
    by_time: BTreeSet<(Moment, VolumeId)>,
}

impl Timers {
    /// Replaces the earliest timer of a volume.
    pub(super) fn set(&mut self, volume: VolumeId, due: Option<Moment>) {
        if let Some(earlier) = self.by_volume.remove(&volume) {
            self.by_time.remove(&(earlier, volume));
        }
        if let Some(due) = due {
            self.by_volume.insert(volume, due);
            self.by_time.insert((due, volume));
        }
    }

    pub(super) fn next_due(&self) -> Option<Moment> {
        self.by_time.first().map(|(due, _)| *due)
    }
}
