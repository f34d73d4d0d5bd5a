//! Reports the progress of copying data and missed snapshots to an out-of-sync store (resilver and snapshot catch-up).
//! The operator sees the reports, and metad uses them to retain the snapshots that are still needed (rule N10).
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use crate::core::{Effect, Progress, Replicator, Step};
use crate::limits::PROGRESS_MS;
use shardmap::units::{BLOCK_BYTES, BlockRange, Moment};

/// Measures the blocks copied by one attempt.
#[derive(Debug)]
pub(super) struct Meter {
    pub(super) started: Moment,
    pub(super) blocks_moved: u64,
    reported_at: Moment,
}

impl Meter {
    pub(super) const fn new(now: Moment) -> Self {
        Self {
            started: now,
            blocks_moved: 0,
            reported_at: now,
        }
    }

    pub(super) fn count(&mut self, copied: BlockRange) {
        self.blocks_moved += u64::from(copied.blocks().0);
    }

    /// Returns the average rate so far, if the next report is due.
    fn bytes_per_s(&mut self, now: Moment) -> Option<u64> {
        if now < self.reported_at.plus_ms(PROGRESS_MS) {
            return None;
        }
        self.reported_at = now;
        let elapsed_ms = (now.since_ns(self.started) / 1_000_000).max(1);
        Some(bytes(self.blocks_moved).saturating_mul(1000) / elapsed_ms)
    }
}

fn bytes(blocks: u64) -> u64 {
    blocks * u64::from(BLOCK_BYTES)
}

impl Replicator {
    /// Reports progress, if a report is due. Called after a scan, a comparison or a copy.
    pub(super) fn report_progress(&mut self, step: &mut Step) {
        let (target, generation, meter, of_head, left) = if let Some(rs) = &mut self.resilver {
            let left = self.replicas[rs.target].missed.todo.len_blocks();
            let moved = rs.meter.blocks_moved;
            (rs.target, self.snapshots.tag(), &mut rs.meter, moved, left)
        } else if let Some(it) = &mut self.catch_up {
            let left = it.todo.len_blocks();
            (it.target, it.snapshot(), &mut it.meter, 0, left)
        } else {
            return;
        };
        let Some(bytes_per_s) = meter.bytes_per_s(step.now) else {
            return;
        };
        let replica = &self.replicas[target];
        let done = replica.missed.snapshot_blocks + of_head;
        step.push(Effect::Progress(Progress {
            store: replica.store,
            generation,
            bytes_total: bytes(done + left),
            bytes_done: bytes(done),
            bytes_per_s,
        }));
    }
}
