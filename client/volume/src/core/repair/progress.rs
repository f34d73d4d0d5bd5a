//! Reports the progress of copying data and missed snapshots to an out-of-sync store (resilver and snapshot catch-up).
//! The operator sees the reports, and metad uses them to retain the snapshots that are still needed (rule N10).
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use crate::core::{Effect, Progress, Replicator, Step};
use crate::limits::PROGRESS_MS;
use shardmap::units::{BLOCK_BYTES, Moment};

/// The rate is the average over about this long.
const RATE_MS: u64 = 10_000;

/// Measures the progress of one attempt.
#[derive(Debug, Default)]
pub(super) struct Meter {
    pub(super) started: Moment,
    pub(super) blocks_moved: u64,
    /// The blocks that were compared and needed no copy.
    pub(super) blocks_equal: u64,
    reported_at: Moment,
    reported_blocks: u64,
    bytes_per_s: u64,
}

impl Meter {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            started: now,
            reported_at: now,
            ..Self::default()
        }
    }

    /// Returns the recent rate, if the next report is due.
    fn bytes_per_s(&mut self, now: Moment) -> Option<u64> {
        let new_ms = now.since_ns(self.reported_at) / 1_000_000;
        if new_ms < PROGRESS_MS {
            return None;
        }
        let old_ms = (self.reported_at.since_ns(self.started) / 1_000_000).min(RATE_MS);
        let done = self.blocks_moved + self.blocks_equal;
        let new = bytes(done - self.reported_blocks) * 1000;
        self.bytes_per_s = (self.bytes_per_s * old_ms + new) / (old_ms + new_ms);
        (self.reported_at, self.reported_blocks) = (now, done);
        Some(self.bytes_per_s)
    }
}

fn bytes(blocks: u64) -> u64 {
    blocks * u64::from(BLOCK_BYTES)
}

impl Replicator {
    /// Reports progress, if a report is due. Called after a scan, a comparison or a copy.
    pub(super) fn report_progress(&mut self, step: &mut Step) {
        let meter = &mut self.transfer.meter;
        let (target, generation, of_head) = match (&self.resilver, &self.catch_up) {
            (Some(rs), _) => (rs.target, self.snapshots.tag(), meter.blocks_moved),
            (None, Some(it)) => (it.target, it.snapshot(), 0),
            (None, None) => return,
        };
        let Some(bytes_per_s) = meter.bytes_per_s(step.now) else {
            return;
        };
        let replica = &self.replicas[target];
        let done = replica.missed.snapshot_blocks + of_head + meter.blocks_equal;
        let left = self.todo().len_blocks();
        step.push(Effect::Progress(Progress {
            store: replica.store,
            generation,
            bytes_total: bytes(done + left),
            bytes_done: bytes(done),
            bytes_per_s,
        }));
    }
}
