//! Lets a detached volume finish growing although some of its in-sync stores are offline (rule V18).
//!
//! Only a holder can remove a store from the in-sync set safely. A host does that by itself. For a detached volume, the
//! leader starts an offline resilver that does not wait for these stores.

use crate::LeaderView;
use control_api::Liveness;
use control_state::{Command, Phase, Volume};
use shardmap::level::Level;
use shardmap::map::VolumeMap;
use shardmap::units::{Moment, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The pause between two attempts for one volume. A store that only metad cannot reach stays in sync, and each attempt
/// costs an epoch and two events.
const RETRY_MS: u64 = 300_000;
const ATTEMPTS_PER_ROUND: usize = 64;

/// When the leader last started an attempt for each blocked volume.
#[derive(Debug, Default)]
pub(crate) struct GrowthAttempts(BTreeMap<VolumeId, Moment>);

impl GrowthAttempts {
    /// Returns the commands that start the attempts which are due.
    pub(crate) fn start_due(&mut self, view: LeaderView<'_>) -> Vec<Command> {
        let volumes = view.state.volumes.iter();
        let blocked = volumes.filter(|(_, v)| !view.stores_to_grow_without(v).is_empty());
        let blocked: BTreeMap<&VolumeId, &Volume> = blocked.collect();
        self.0
            .retain(|id, at| blocked.contains_key(id) && view.now < at.plus_ms(RETRY_MS));
        let mut commands = Vec::new();
        for (id, volume) in blocked {
            if commands.len() < ATTEMPTS_PER_ROUND
                && !self.0.contains_key(id)
                && let Some(server) = view.next_resilver_server(volume)
            {
                self.0.insert(*id, view.now);
                commands.push(Command::AssignOfflineResilver {
                    volume: *id,
                    server,
                });
            }
        }
        commands
    }
}

impl LeaderView<'_> {
    /// Returns the offline in-sync stores of a detached volume, if its growth waits for one of them and the other
    /// stores meet its minimum in every shard, including the new ones.
    pub(crate) fn stores_to_grow_without(&self, volume: &Volume) -> BTreeSet<StoreId> {
        let state = self.state;
        let is_detached = volume.phase == Phase::Ready && volume.user().is_none();
        let may_remove = state.level() >= Level(14) && volume.verified && is_detached;
        let Some(size_blocks) = volume.growing_to.filter(|_| may_remove) else {
            return BTreeSet::new();
        };
        let is_offline = |store: &ReplicaId| {
            let id = store.real_id();
            self.store_liveness(id, state.stores[&id].server) == Liveness::Offline
        };
        let offline: BTreeSet<ReplicaId> = volume.isr.iter().copied().filter(is_offline).collect();
        let is_blocked = volume.slices_by_slot().any(|(_, store, nsid)| {
            offline.contains(&store) && state.slices[&nsid].size_blocks < size_blocks
        });
        let grown = VolumeMap {
            size_blocks,
            ..volume.map.clone()
        };
        match is_blocked && self.has_minimum_online(volume, &grown) {
            true => offline.into_iter().map(ReplicaId::real_id).collect(),
            false => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::StoreReport;
    use control_state::VolumeChange;
    use control_state::fixtures::{TestCluster, VOL, stores};

    /// Builds a detached volume whose growth waits for store 3.
    fn growing(level: Level, min_in_sync: u8) -> TestCluster {
        let (mut it, volume) = (TestCluster::at_level(level, 3), VOL);
        it.ready_volume();
        let change = VolumeChange::MinInSync(min_in_sync);
        it.run(Command::ChangeVolume { volume, change });
        let size_bytes = 2 << 30;
        it.run(Command::GrowVolume { volume, size_bytes });
        let record = it.state.volumes[&VOL].clone();
        for (_, store, nsid) in record.slices_by_slot().filter(|(_, s, _)| s.0 != 3) {
            it.run(Command::ConfirmSlice {
                store: store.real_id(),
                nsid,
                size_blocks: size_bytes / 4096,
            });
        }
        it
    }

    /// Returns reports in which server 3 has been silent since the start. It is offline after 30 ms.
    fn reports(now_ms: u64) -> HealthReports {
        let mut health = HealthReports::new(10, 30);
        for id in [1, 2] {
            let report = StoreReport {
                store: StoreId(id),
                ..StoreReport::default()
            };
            health.on_report(
                Moment(0).plus_ms(now_ms),
                1,
                server_report(id, vec![report]),
            );
        }
        health
    }

    #[test]
    fn a_detached_volume_grows_without_its_offline_store() {
        let (mut it, health) = (growing(Level::NEWEST, 2), reports(30));
        for command in GrowthAttempts::default().start_due(view(&it.state, &health, 30)) {
            it.run(command);
        }
        let view = view(&it.state, &health, 30);
        assert_eq!(view.check_offline_resilver(VOL), Ok(()));
        assert_eq!(view.stores_not_awaited(VOL), stores(&[3]));
        it.run_offline_resilver(VOL, |isr| isr.remove(&ReplicaId(3)));
        assert_eq!(it.state.volumes[&VOL].map.size_bytes(), 2 << 30);
    }

    #[test]
    fn attempts_begin_when_the_store_is_offline_and_are_repeated_after_a_pause() {
        let (it, mut attempts) = (growing(Level::NEWEST, 1), GrowthAttempts::default());
        let started = [29, 30, 29 + RETRY_MS, 30 + RETRY_MS]
            .map(|ms| attempts.start_due(view(&it.state, &reports(ms), ms)).len());
        assert_eq!(started, [0, 1, 0, 1]);
    }

    #[test]
    fn a_reverted_store_does_not_count_toward_the_minimum() {
        for (minimum, removed) in [(1, stores(&[3])), (2, stores(&[]))] {
            let mut it = growing(Level::NEWEST, minimum);
            it.state.volumes.get_mut(&VOL).unwrap().reverted_stores = [ReplicaId(2)].into();
            assert_eq!(
                view(&it.state, &reports(30), 30).stores_not_awaited(VOL),
                removed
            );
        }
    }

    #[test]
    fn no_store_is_removed_below_the_minimum_or_before_the_upgrade() {
        for it in [growing(Level::NEWEST, 3), growing(Level(13), 1)] {
            assert_eq!(
                view(&it.state, &reports(30), 30).stores_not_awaited(VOL),
                stores(&[])
            );
        }
    }
}
