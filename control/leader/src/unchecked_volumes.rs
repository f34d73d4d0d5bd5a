//! Starts an offline resilver for each detached volume that has an unchecked slice after a crash, or a corrupt block
//! that stays unhealed.
//!
//! A store heals no doubtful block, and takes no copy of an unsettled write without a checksum. Corruption would
//! otherwise accumulate until a host attaches the volume.

use crate::LeaderView;
use control_api::Liveness;
use control_state::{Command, Phase, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Moment, StoreId, VolumeId};
use std::collections::BTreeMap;

/// How long a volume must have been ready for a check. Reports from before its last detach are replaced meanwhile.
const GRACE_MS: u64 = 4_000;
/// The same for a volume that only has corrupt blocks. The healers usually need no help.
const HEAL_GRACE_MS: u64 = 60_000;
/// The first and the longest pause before another attempt. Each attempt costs an epoch and two events.
const RETRY_MS: (u64, u64) = (30_000, 24 * 3_600_000);
const CHECKS_PER_ROUND: usize = 64;

#[derive(Debug)]
struct Wait {
    /// Since when the volume has been ready for a check without interruption.
    ready_since: Option<Moment>,
    /// The pause before the next check, once there has been one.
    pause_ms: Option<u64>,
    /// The wait before the first check, according to the previous reports.
    grace_ms: u64,
}

/// The volumes that are reported to have an unchecked slice or a corrupt block.
#[derive(Debug, Default)]
pub(crate) struct CrashChecks(BTreeMap<VolumeId, Wait>);

impl CrashChecks {
    /// Returns the commands that start the checks which are due.
    pub(crate) fn start_due(&mut self, view: LeaderView<'_>) -> Vec<Command> {
        let reported = view.volumes_to_check();
        self.0.retain(|id, _| reported.contains_key(id));
        let mut commands = Vec::new();
        for (volume, grace_ms) in reported {
            let wait = self.0.entry(volume).or_insert(Wait {
                ready_since: None,
                pause_ms: None,
                grace_ms,
            });
            if grace_ms < std::mem::replace(&mut wait.grace_ms, grace_ms) {
                (wait.ready_since, wait.pause_ms) = (None, None); // a store has crashed
            }
            if !view.is_ready_for_check(volume) {
                wait.ready_since = None;
                continue;
            }
            let pause_ms = wait.pause_ms.unwrap_or(grace_ms);
            let due = wait.ready_since.get_or_insert(view.now).plus_ms(pause_ms);
            if due <= view.now && commands.len() < CHECKS_PER_ROUND {
                wait.ready_since = None;
                wait.pause_ms = Some((pause_ms * 2).clamp(RETRY_MS.0, RETRY_MS.1));
                let change = VolumeChange::CheckAfterCrash;
                commands.push(Command::ChangeVolume { volume, change });
            }
        }
        commands
    }
}

impl LeaderView<'_> {
    /// Returns the volumes that need a check, each with the wait before its first one.
    fn volumes_to_check(&self) -> BTreeMap<VolumeId, u64> {
        let stores = self.state.stores.iter();
        let reports =
            stores.filter_map(|(id, store)| self.health.reported_store(store.server, *id));
        let mut volumes = BTreeMap::new();
        for report in reports {
            let corrupt = report
                .corrupt_slices
                .iter()
                .filter(|it| it.corrupt_blocks > 0);
            let corrupt = corrupt.map(|it| (it.nsid, HEAL_GRACE_MS));
            let unchecked = report.unchecked_slices.iter().map(|nsid| (*nsid, GRACE_MS));
            for (nsid, grace_ms) in corrupt.chain(unchecked) {
                if let Some(slice) = self.state.slices.get(&nsid)
                    && slice.store.real_id() == report.store
                    && self.state.volumes[&slice.volume].isr.contains(&slice.store)
                {
                    let shortest = volumes.entry(slice.volume).or_insert(grace_ms);
                    *shortest = grace_ms.min(*shortest);
                }
            }
        }
        volumes
    }

    /// A host can take over an orphaned device only while it is the volume's user. All stores must be online, so that
    /// each of them votes.
    fn is_ready_for_check(&self, id: VolumeId) -> bool {
        let volume = &self.state.volumes[&id];
        let is_online = |id: StoreId| {
            let store = self.state.store(id);
            store.is_some_and(|store| self.replica_liveness(id, store.server) == Liveness::Online)
        };
        self.state.level() >= Level(14)
            && volume.phase == Phase::Ready
            && !volume.open_access
            && volume.user().is_none()
            && volume.offline_resilver.is_none()
            && volume
                .map
                .slots()
                .all(|(_, store)| is_online(store.real_id()))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::{CorruptSlice, StoreReport};
    use control_state::fixtures::{TestCluster, VOL};

    fn cluster(level: Level) -> TestCluster {
        let mut it = TestCluster::at_level(level, 3);
        it.ready_volume();
        it
    }

    /// The first `online` servers keep reporting unchecked slices. Returns the seconds at which a check ran.
    fn checks(it: &mut TestCluster, online: u32) -> Vec<u64> {
        let report = unchecked(it);
        checks_after(it, &mut CrashChecks::default(), online, &report)
    }

    fn unchecked(it: &TestCluster) -> StoreReport {
        StoreReport {
            unchecked_slices: it.state.slices.keys().copied().collect(),
            ..StoreReport::default()
        }
    }

    fn checks_after(
        it: &mut TestCluster,
        checks: &mut CrashChecks,
        online: u32,
        report: &StoreReport,
    ) -> Vec<u64> {
        let mut health = HealthReports::new(10, 30);
        for id in 1..=online {
            let report = StoreReport {
                store: StoreId(id),
                ..report.clone()
            };
            health.on_report(Moment(0), 1, server_report(id, vec![report]));
        }
        let mut seconds = Vec::new();
        for second in (0..600).step_by(5) {
            for command in checks.start_due(view(&it.state, &health, second * 1000)) {
                it.run(command);
                it.run_offline_resilver(VOL, |_| ());
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn a_slice_that_stays_unchecked_is_retried_with_growing_pauses() {
        assert_eq!(
            checks(&mut cluster(Level::NEWEST), 3),
            [5, 40, 105, 230, 475]
        );
    }

    #[test]
    fn a_block_that_stays_corrupt_starts_a_check_after_a_minute_but_a_lost_one_does_not() {
        for (corrupt_blocks, expected) in [(1, vec![60, 185, 430]), (0, vec![])] {
            let mut it = cluster(Level::NEWEST);
            let damage = it.state.slices.keys().map(|nsid| CorruptSlice {
                corrupt_blocks,
                lost_blocks: 1,
                ..CorruptSlice::intact(*nsid)
            });
            let report = StoreReport {
                corrupt_slices: damage.collect(),
                ..StoreReport::default()
            };
            let mut checks = CrashChecks::default();
            assert_eq!(checks_after(&mut it, &mut checks, 3, &report), expected);
            let after_crash = unchecked(&it);
            assert_eq!(checks_after(&mut it, &mut checks, 3, &after_crash)[0], 5);
        }
    }

    #[test]
    fn no_check_starts_without_a_store_or_before_the_upgrade() {
        assert_eq!(checks(&mut cluster(Level::NEWEST), 2), [0; 0]);
        assert_eq!(checks(&mut cluster(Level(13)), 3), [0; 0]);
    }

    #[test]
    fn an_open_access_volume_is_not_checked() {
        let mut it = cluster(Level::NEWEST);
        it.state.volumes.get_mut(&VOL).unwrap().open_access = true;
        assert_eq!(checks(&mut it, 3), [0; 0]);
    }

    #[test]
    fn an_offline_host_can_still_take_over_its_device() {
        let mut it = cluster(Level::NEWEST);
        let epoch = it.attach(1).epoch;
        assert_eq!(checks(&mut it, 3), [0; 0]);
        // The leader may have decided before the attach.
        let (volume, change) = (VOL, VolumeChange::CheckAfterCrash);
        it.run(Command::ChangeVolume { volume, change });
        assert_eq!(it.state.volumes[&VOL].offline_resilver, None);
        assert_eq!(it.attach(1).held_since, epoch);
    }
}
