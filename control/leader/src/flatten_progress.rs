//! Combines the storageds' reports into the progress of a clone's flatten, for the volume listing.

use crate::LeaderView;
use control_api::{FlattenReport, FlattenView, Liveness};
use control_state::Volume;
use shardmap::units::{Nsid, StoreId};

impl LeaderView<'_> {
    pub(crate) fn flatten_progress(&self, volume: &Volume) -> Option<FlattenView> {
        let Some(done) = &volume.flatten else {
            return self.stalled_late_slice(volume);
        };
        let mut view = FlattenView::default();
        for nsid in volume.slices_to_flatten() {
            let id = self.state.slices.get(&nsid)?.store.real_id();
            let server = self.state.store(id)?.server;
            let report = self.flatten_report(nsid).map(|(_, report)| report);
            let (copied, total) = report.map_or((0, 0), |r| (r.copied_bytes, r.total_bytes));
            let is_done = done.contains(&nsid);
            // Blocks that a host overwrote in the meantime were not copied.
            let copied = if is_done { total } else { copied.min(total) };
            view.copied_bytes = view.copied_bytes.saturating_add(copied);
            view.total_bytes = view.total_bytes.saturating_add(total);
            view.replicas += 1;
            view.replicas_done += u32::from(is_done);
            if is_done || !view.problem.is_empty() {
                continue;
            }
            let store = self.state.store_name(id);
            if self.replica_liveness(id, server) == Liveness::Offline {
                view.problem = format!("{store} is offline; bring it back, or replace it");
            } else if let Some(report) = report.filter(|r| !r.problem.is_empty()) {
                view.problem = format!("on {store}, {}", report.problem);
            }
        }
        Some(view)
    }

    /// Describes the stalled copy of a store that was out of sync when the volume's flatten ended.
    fn stalled_late_slice(&self, volume: &Volume) -> Option<FlattenView> {
        let late = || volume.slices.iter().filter_map(|n| self.flatten_report(*n));
        let (store, report) = late().find(|(_, report)| !report.problem.is_empty())?;
        let replicas = u32::try_from(volume.slices.len()).ok()?;
        Some(FlattenView {
            copied_bytes: report.copied_bytes,
            total_bytes: report.total_bytes,
            replicas_done: replicas - u32::try_from(late().count()).ok()?,
            replicas,
            problem: format!("on {}, {}", self.state.store_name(store), report.problem),
        })
    }

    fn flatten_report(&self, nsid: Nsid) -> Option<(StoreId, &FlattenReport)> {
        let id = self.state.slices.get(&nsid)?.store.real_id();
        let store = self
            .health
            .reported_store(self.state.store(id)?.server, id)?;
        Some((id, store.flattens.iter().find(|r| r.nsid == nsid)?))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::StoreReport;
    use control_state::fixtures::{TestCluster, VOL};
    use shardmap::units::Moment;

    #[test]
    fn a_store_that_stalls_after_the_flatten_has_ended_is_shown() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let volume = &it.state.volumes[&VOL];
        let nsid = volume.slices[0];
        let store = it.state.slices[&nsid].store;
        let with_problem = |problem: &str| {
            let flattens = vec![FlattenReport {
                nsid,
                copied_bytes: 0,
                total_bytes: 1,
                problem: problem.into(),
            }];
            let report = StoreReport {
                store: store.real_id(),
                flattens,
                ..StoreReport::default()
            };
            let server = it.state.store(store.real_id()).unwrap().server;
            let mut health = HealthReports::new(10, 30);
            health.on_report(Moment(0), 1, server_report(server.0, vec![report]));
            view(&it.state, &health, 0).flatten_progress(volume)
        };
        assert_eq!(with_problem(""), None);
        let stalled = with_problem("it is full").unwrap();
        assert_eq!((stalled.replicas_done, stalled.replicas), (2, 3));
        assert!(stalled.problem.ends_with(", it is full"));
    }
}
