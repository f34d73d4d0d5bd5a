//! Records how much space the volumes in the trash use, so that only this counts against the overcommit limit.

use crate::LeaderView;
use control_api::{StoreHealth, StoreReport};
use control_state::limits::HELD_SLICES_MAX;
use control_state::{Command, Phase, Trash, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::Nsid;

/// The maximum number of slices that one round records.
const SLICES_PER_ROUND: usize = 64;
/// A volume with a shorter retention stays provisioned in full, which saves a log entry for each slice.
const RETENTION_MS_MIN: u64 = 3_600_000;

impl LeaderView<'_> {
    pub(crate) fn count_trash_usage(&self) -> Vec<Command> {
        if self.state.level() < Level(14) {
            return Vec::new();
        }
        let stays = |t: Trash| t.retention_ms() >= RETENTION_MS_MIN;
        let volumes = self.state.volumes.iter();
        let volumes = volumes.filter(|(_, v)| {
            v.trash.is_some_and(stays) && v.phase == Phase::Ready && !v.awaits_verification()
        });
        let slices = volumes.flat_map(|(id, v)| v.slices.iter().map(move |nsid| (*id, v, *nsid)));
        let commands = slices.filter_map(|(volume, record, nsid)| {
            let bytes = self.changed_usage(record, nsid)?;
            let change = VolumeChange::TrashUsage { nsid, bytes };
            Some(Command::ChangeVolume { volume, change })
        });
        commands.take(SLICES_PER_ROUND).collect()
    }

    /// Returns the usage of a slice, if it is known and differs from its provisioned size.
    fn changed_usage(&self, volume: &Volume, nsid: Nsid) -> Option<u64> {
        let slice = &self.state.slices[&nsid];
        let bytes = if volume.isr.contains(&slice.store) {
            let report = self.report_of(slice.store.real_id());
            let report = report.filter(|r| r.health != StoreHealth::Faulted && r.size_bytes > 0)?;
            match report.held.binary_search_by_key(&nsid, |held| held.nsid) {
                Ok(at) => report.held[at].bytes,
                // Writes to other volumes change this bound, so it is recorded only if it is much lower.
                Err(_) => Some(unlisted_bytes_max(report))
                    .filter(|bytes| *bytes <= slice.provisioned_bytes / 2)?,
            }
        } else {
            // A resilver gives it the data of the in-sync replicas.
            let map = &volume.map;
            let group = map.group_of_slot(slice.position);
            let sources = volume.slices_by_slot().filter(|(slot, store, _)| {
                volume.isr.contains(store) && map.overlap(group, map.group_of_slot(*slot))
            });
            sources
                .map(|(.., other)| self.state.slices[&other].provisioned_bytes)
                .max()?
        };
        let bytes = bytes.min(self.state.full_bytes(slice));
        (bytes != slice.provisioned_bytes).then_some(bytes)
    }
}

/// Returns the most that a slice can use if the report does not list it, because it is new or among the smallest.
fn unlisted_bytes_max(report: &StoreReport) -> u64 {
    let listed = || report.held.iter().map(|held| held.bytes);
    let rest = listed().fold(report.used_bytes, u64::saturating_sub);
    let smallest = listed()
        .min()
        .filter(|_| report.held.len() >= HELD_SLICES_MAX);
    smallest.map_or(rest, |smallest| smallest.min(rest))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::HeldSlice;
    use control_state::fixtures::{TestCluster, VOL};
    use shardmap::units::{Moment, StoreId};

    #[test]
    fn a_volume_in_the_trash_counts_by_what_its_stores_report() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let mut health = HealthReports::new(10, 30);
        let listed = it.state.slices.keys().map(|nsid| HeldSlice {
            nsid: *nsid,
            bytes: 1 << 20,
        });
        for (id, held) in [(1, listed.collect()), (2, Vec::new())] {
            let report = StoreReport {
                store: StoreId(id),
                size_bytes: 64 << 30,
                used_bytes: 8 << 20,
                held,
                ..StoreReport::default()
            };
            health.on_report(Moment(0), 1, server_report(id, vec![report]));
        }
        let due = |it: &TestCluster| view(&it.state, &health, 0).count_trash_usage();
        assert!(due(&it).is_empty());
        let change = VolumeChange::Trash {
            with_snapshots: false,
            keep_s: 86_400,
        };
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        for command in due(&it) {
            it.run(command);
        }
        let provisioned: Vec<u64> = it.state.provisioned_bytes().into_values().collect();
        assert_eq!(provisioned, [1 << 20, 8 << 20, 1 << 30]);
        assert!(due(&it).is_empty());
    }
}
