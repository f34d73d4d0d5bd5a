//! Follows the resilvers that the daemons report, and remembers those that have ended.

use super::HealthReports;
use crate::events::Event;
use control_api::{Liveness, ReportContents, ResilverOutcome, ResilverReport};
use shardmap::units::{Generation, Moment, ReplicaId, VolumeId};

/// How many ended resilvers the leader remembers.
const RESILVER_HISTORY_MAX: usize = 256;
/// How long a resilver is assumed to continue after its last report, while its daemon restarts or another takes over.
const RESILVER_TIMEOUT_MS: u64 = 10 * 60_000;

impl HealthReports {
    pub(super) fn record_resilvers(&mut self, now: Moment, contents: &ReportContents) {
        for resilver in &contents.resilvers {
            if resilver.outcome != ResilverOutcome::Running {
                self.record_ended_resilver(*resilver);
            } else if resilver.generation > Generation(0) {
                let resilvering = ((resilver.store, resilver.generation), now);
                self.resilvering.insert(resilver.volume, resilvering);
            }
        }
    }

    fn record_ended_resilver(&mut self, ended: ResilverReport) {
        if self.history.iter().any(|r| same_resilver(r, &ended)) {
            return;
        }
        self.history.push_back(ended);
        while self.history.len() > RESILVER_HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// Returns the target of the volume's resilver, and the generation that it is copying.
    pub(crate) fn resilver_position(
        &self,
        now: Moment,
        volume: VolumeId,
    ) -> Option<(ReplicaId, Generation)> {
        let (position, at) = self.resilvering.get(&volume)?;
        (now < at.plus_ms(RESILVER_TIMEOUT_MS)).then_some(*position)
    }

    /// Returns whether a resilver may be running that was reported only to the previous leader.
    pub(crate) fn may_have_unreported_resilvers(&self, now: Moment) -> bool {
        now < self.since.plus_ms(RESILVER_TIMEOUT_MS)
    }

    pub(crate) fn expire_resilvers(&mut self, now: Moment) {
        self.resilvering
            .retain(|_, (_, at)| now < at.plus_ms(RESILVER_TIMEOUT_MS));
    }

    pub(crate) fn running_resilvers(&self) -> impl Iterator<Item = &ResilverReport> {
        let all = self
            .reports
            .values()
            .filter(|h| h.liveness == Liveness::Online);
        all.flat_map(|h| &h.contents.resilvers)
            .filter(|r| r.outcome == ResilverOutcome::Running)
    }

    /// Iterates over the ended resilvers, oldest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = &ResilverReport> {
        self.history.iter()
    }
}

fn same_resilver(a: &ResilverReport, b: &ResilverReport) -> bool {
    (a.volume, a.store, a.started_unix_ms) == (b.volume, b.store, b.started_unix_ms)
}

pub(super) fn resilver_events(before: &ReportContents, after: &ReportContents) -> Vec<Event> {
    let mut steps = Vec::new();
    for now in &after.resilvers {
        let then = before.resilvers.iter().find(|r| same_resilver(r, now));
        let running = now.outcome == ResilverOutcome::Running;
        match then {
            None => {
                steps.push(Event::ResilverBegan(*now));
                if !running {
                    steps.push(Event::ResilverEnded(*now));
                }
            }
            Some(then) if then.outcome == ResilverOutcome::Running && !running => {
                steps.push(Event::ResilverEnded(*now));
            }
            Some(_) => {}
        }
    }
    steps
}
