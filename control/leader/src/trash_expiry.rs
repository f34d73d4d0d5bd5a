//! Permanently deletes the volumes in the trash whose retention period has expired. A deleted volume that is kept
//! because it still has snapshots is deleted with its last snapshot instead.

use crate::LeaderView;
use control_state::{Command, Phase};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::VolumeId;

impl LeaderView<'_> {
    /// A retention must have passed on the wall clock and, as `has_elapsed` says, on the monotonic clocks.
    pub(crate) fn expire_trash(
        &self,
        unix_ms: u64,
        has_elapsed: impl Fn(VolumeId) -> bool,
    ) -> Vec<Command> {
        let volumes = self.state.volumes.iter();
        let due = volumes.filter(|(_, v)| v.trash.is_some_and(|t| t.until_unix_ms <= unix_ms));
        let due = due.filter(|(id, _)| has_elapsed(**id));
        let due = due.filter(|(_, v)| !v.retired && v.phase != Phase::Deleting);
        // A restored metad deletes nothing until the stores have confirmed its record.
        let due = due.filter(|(_, v)| !v.awaits_verification());
        // A volume stays in the trash until its clones have left it.
        let due = due.filter(|(id, _)| {
            let mut clones = self.state.clones_of(**id, None);
            clones.all(|clone| clone.phase == Phase::Deleting)
                || !enabled(Mechanism::ClonesExpireFirst)
        });
        let deletions = due.map(|(id, _)| Command::DeleteVolume {
            volume: *id,
            with_snapshots: true,
        });
        deletions.collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{view, with_volume_in_trash};
    use crate::health_reports::HealthReports;
    use control_state::fixtures::{TestCluster, VOL, requests};

    #[test]
    fn a_restored_volume_expires_only_after_it_is_verified() {
        let mut it = with_volume_in_trash();
        let health = HealthReports::new(10, 30);
        let expired = |it: &TestCluster, unix_ms| {
            view(&it.state, &health, 0)
                .expire_trash(unix_ms, |_| true)
                .len()
        };
        assert_eq!(expired(&it, 2_000), 1);
        it.run(Command::BeginLineage { lineage: 2 });
        assert_eq!(expired(&it, u64::MAX), 0);
        it.state.volumes.get_mut(&VOL).unwrap().verified = true;
        assert_eq!((expired(&it, 2_000), expired(&it, u64::MAX)), (0, 1));
    }

    #[test]
    fn the_operator_can_delete_an_unverified_volume_from_the_trash() {
        let mut it = with_volume_in_trash();
        it.run(Command::BeginLineage { lineage: 2 });
        it.run(requests::delete(VOL, true));
        it.delete(VOL);
        assert!(!it.state.volumes.contains_key(&VOL));
    }
}
