//! Tracks the progress of one daemon's resilvers for its reports to metad.

use crate::{ResilverOutcome, ResilverReport};
use shardmap::units::{Generation, ReplicaId, VolumeId};

/// The maximum number of running and ended resilvers that are kept for reports.
const ENTRIES_MAX: usize = 64;

/// A daemon's recent resilvers: at most one running for each volume and store, and those that have ended. Times are
/// from the wall clock, in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub struct ResilverLog {
    entries: Vec<ResilverReport>,
}

impl ResilverLog {
    /// Like [`Self::on_progress`], for the volume's holder. A holder copies one generation to one store at a time, so a
    /// new resilver marks the volume's other running ones as failed.
    pub fn on_holder_progress(
        &mut self,
        of: (VolumeId, ReplicaId),
        generation: Generation,
        (progress, bytes_per_s): ((u64, u64), u64),
        now_unix_ms: u64,
    ) {
        if self.running_at(of).is_none() {
            self.abort(of.0, now_unix_ms);
        }
        self.on_progress(of, progress, bytes_per_s, now_unix_ms);
        self.running(of, now_unix_ms).generation = generation;
    }

    /// Records a resilver's progress and rate. Starts a new entry if the resilver was not running.
    pub fn on_progress(
        &mut self,
        of: (VolumeId, ReplicaId),
        (done_bytes, total_bytes): (u64, u64),
        bytes_per_s: u64,
        now_unix_ms: u64,
    ) {
        let report = self.running(of, now_unix_ms);
        report.done_bytes = done_bytes;
        report.total_bytes = total_bytes;
        report.bytes_per_s = bytes_per_s;
    }

    pub fn complete(
        &mut self,
        of: (VolumeId, ReplicaId),
        (done_bytes, total_bytes): (u64, u64),
        now_unix_ms: u64,
    ) {
        let report = self.running(of, now_unix_ms);
        report.done_bytes = done_bytes;
        report.total_bytes = total_bytes;
        report.outcome = ResilverOutcome::Complete;
        report.ended_unix_ms = now_unix_ms;
    }

    /// Marks the volume's running resilvers as failed. Another holder continues them, or they restart later.
    pub fn abort(&mut self, volume: VolumeId, now_unix_ms: u64) {
        let running =
            |r: &&mut ResilverReport| r.volume == volume && r.outcome == ResilverOutcome::Running;
        for report in self.entries.iter_mut().filter(running) {
            report.outcome = ResilverOutcome::Failed;
            report.ended_unix_ms = now_unix_ms;
        }
    }

    /// Returns all entries, oldest first.
    pub fn reports(&self) -> Vec<ResilverReport> {
        self.entries.clone()
    }

    fn running_at(&self, of: (VolumeId, ReplicaId)) -> Option<usize> {
        let mut all = self.entries.iter();
        all.position(|r| (r.volume, r.store) == of && r.outcome == ResilverOutcome::Running)
    }

    /// Returns the running resilver of a volume and store, and creates it if there is none.
    fn running(
        &mut self,
        (volume, store): (VolumeId, ReplicaId),
        now_unix_ms: u64,
    ) -> &mut ResilverReport {
        let at = self.running_at((volume, store)).unwrap_or_else(|| {
            if self.entries.len() >= ENTRIES_MAX {
                self.entries.remove(0);
            }
            self.entries.push(ResilverReport {
                volume,
                store,
                started_unix_ms: now_unix_ms,
                done_bytes: 0,
                total_bytes: 0,
                bytes_per_s: 0,
                outcome: ResilverOutcome::Running,
                ended_unix_ms: 0,
                generation: Generation(0),
            });
            self.entries.len() - 1
        });
        &mut self.entries[at]
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const OF: (VolumeId, ReplicaId) = (VolumeId([1; 16]), ReplicaId(2));

    #[test]
    fn a_restarted_resilver_gets_a_new_entry() {
        let mut log = ResilverLog::default();
        log.on_progress(OF, (5, 9), 1, 100);
        log.on_progress(OF, (6, 9), 1, 110);
        log.abort(OF.0, 120);
        log.on_progress(OF, (1, 3), 1, 130);
        log.complete(OF, (3, 3), 140);
        log.abort(OF.0, 150);
        let reports = log.reports().into_iter();
        let reports: Vec<_> = reports
            .map(|r| (r.started_unix_ms, r.done_bytes, r.outcome, r.ended_unix_ms))
            .collect();
        use ResilverOutcome::{Complete, Failed};
        assert_eq!(reports, [(100, 6, Failed, 120), (130, 3, Complete, 140)]);
    }

    #[test]
    fn a_volume_resilvers_one_store_at_a_time() {
        let mut log = ResilverLog::default();
        log.on_holder_progress(OF, Generation(1), ((5, 9), 1), 100);
        log.on_holder_progress((OF.0, ReplicaId(3)), Generation(1), ((1, 9), 1), 110);
        let outcomes: Vec<_> = log.reports().iter().map(|r| r.outcome).collect();
        assert_eq!(
            outcomes,
            [ResilverOutcome::Failed, ResilverOutcome::Running]
        );
    }

    #[test]
    fn the_log_is_bounded() {
        let mut log = ResilverLog::default();
        for store in 0..1_000 {
            log.complete((OF.0, ReplicaId(store)), (1, 1), 5);
        }
        assert_eq!(log.reports().len(), ENTRIES_MAX);
    }
}
