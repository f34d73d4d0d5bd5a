//! Adds to the report of a held slice what only the leader knows: which replicas answer (rule B22), and what the
//! inventories show after a restore of metad (rule B25).

use crate::LeaderView;
use control_health::copies::is_repair_source;
use control_state::{HeldReport, Refusal, RefusalCode};

impl LeaderView<'_> {
    pub(crate) fn observe_held_slice(&self, report: &mut HeldReport) {
        let id = report.volume;
        report.found = self.health.inventories.status.found.get(&id).cloned();
        report.sources.clear();
        let Some(view) = self.state.volumes.get(&id).map(|it| self.volume(id, it)) else {
            return;
        };
        // A server that was reverted at the same time still counts as online for some seconds.
        let sources = view.slices.iter().filter(|it| {
            is_repair_source(&view, it)
                && self.serves(it.store.real_id())
                && self
                    .health
                    .has_reported_since_revert(it.server, report.store)
        });
        report.sources = sources.map(|it| it.store).collect();
    }

    /// Keeps the repeated reports of a waiting slice out of the log.
    pub(crate) fn check_held_slice(&self, report: &HeldReport) -> Result<(), Refusal> {
        if !self.state.repeats_wait(report) {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::LastReplica,
            format!("{} on {} stays held", report.nsid, report.store),
            format!(
                "see `ubsctl volume explain {}` and `ubsctl store leftovers`",
                report.volume
            ),
        ))
    }
}
