//! Queries on the space and the retention of the volumes in the trash.

use super::replica_slots::bytes_at;
use crate::model::{Phase, Slice, State, Volume};
use shardmap::level::Level;

fn is_in_trash(volume: &Volume) -> bool {
    volume.trash.is_some() && volume.phase != Phase::Deleting
}

impl State {
    /// Returns the part of a volume's trash retention that no leader has recorded as passed.
    pub fn unmeasured_retention_ms(&self, volume: &Volume) -> u64 {
        match volume.trash {
            Some(trash) if self.level() < Level(15) => trash.retention_ms(),
            _ => volume.trash_countdown.remaining_ms,
        }
    }

    /// Returns whether the leaders are still measuring the hold that follows a restore of metad.
    pub fn holds_after_restore(&self) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|c| c.restore_hold.is_running())
    }

    /// Returns the bytes that a slice has provisioned while its volume is outside the trash.
    pub fn full_bytes(&self, slice: &Slice) -> u64 {
        let may_be_reduced = self.level() >= Level(14) && !slice.dropped;
        let volume = self
            .volumes
            .get(&slice.volume)
            .filter(|v| may_be_reduced && is_in_trash(v));
        let full = volume.map_or(0, |v| {
            bytes_at(self.level(), &v.map, v.target_blocks(), slice.position)
        });
        full.max(slice.provisioned_bytes)
    }

    /// Returns the text that names the trash at the end of a refusal for lack of space, unless the trash is empty.
    pub(crate) fn trash_remedy(&self) -> &'static str {
        if self.level() >= Level(14) && self.volumes.values().any(is_in_trash) {
            "; volumes in the trash also take space (`ubsctl volume ls --deleted`, `ubsctl volume delete UUID --now`)"
        } else {
            ""
        }
    }
}
