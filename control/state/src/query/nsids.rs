//! Limits the NSIDs that metad accepts from the stores, so that a false report cannot use up the rest.

use crate::limits::NSIDS_SKIPPED;
use crate::model::State;
use shardmap::units::Nsid;

impl State {
    /// Returns the highest NSID that an earlier lineage can have assigned.
    pub fn highest_plausible_nsid(&self) -> Nsid {
        let last = self
            .recovery()
            .backup_last_nsid
            .map_or(self.last_ids.nsid, |nsid| nsid.0);
        let skipped = (2 * NSIDS_SKIPPED).saturating_mul(self.lineage().into());
        Nsid(
            last.saturating_add(skipped)
                .min(u32::MAX - 2 * NSIDS_SKIPPED),
        )
    }
}
