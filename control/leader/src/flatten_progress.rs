//! Combines the storageds' reports into the progress of a clone's flatten, for the volume listing.

use crate::LeaderView;
use control_api::{FlattenView, Liveness};
use control_state::Volume;

impl LeaderView<'_> {
    pub(crate) fn flatten_progress(&self, volume: &Volume) -> Option<FlattenView> {
        let done = volume.flatten.as_ref()?;
        let mut view = FlattenView::default();
        for nsid in volume.slices_to_flatten() {
            let id = self.state.slices.get(&nsid)?.store.real_id();
            let server = self.state.store(id)?.server;
            let reports = self.health.reported_store(server, id).map(|s| &s.flattens);
            let report = reports.into_iter().flatten().find(|r| r.nsid == nsid);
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
}
