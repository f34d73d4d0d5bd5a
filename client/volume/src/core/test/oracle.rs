//! The test oracle: the values that each block may legally return or hold after a crash, and the write history for
//! checking snapshots.

use std::collections::{BTreeMap, BTreeSet};

use ubs_verify::SnapshotCandidates;

#[derive(Debug, Default)]
pub(super) struct Oracle {
    blocks: ubs_verify::Oracle,
    /// All writes, by the time at which their request was issued.
    pub(super) history: BTreeMap<u64, Vec<Written>>,
    /// Requests that were in flight when their client died, and were reissued to the next one.
    pub(super) taken_over: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Written {
    pub(super) block: u64,
    pub(super) value: u64,
    /// The completion time, or `u64::MAX` while the write is in flight.
    pub(super) completed: u64,
}

/// The completion time of a failed write, which may have been applied in part.
pub(super) const FAILED: u64 = u64::MAX - 1;

impl Oracle {
    pub(super) fn touched(&self) -> Vec<u64> {
        self.blocks.touched()
    }

    pub(super) fn stamp(&mut self) -> u64 {
        self.blocks.tick()
    }

    pub(super) fn write_issued(&mut self, block: u64, value: u64, issued: u64) {
        self.blocks.write_issued(block, value, issued);
        self.history.entry(issued).or_default().push(Written {
            block,
            value,
            completed: u64::MAX,
        });
    }

    pub(super) fn may_show(&mut self) -> BTreeMap<u64, SnapshotCandidates> {
        self.blocks.snapshot_candidates()
    }

    pub(super) fn write_completed(&mut self, block: u64, issued: u64, now: u64, fua: bool) {
        self.blocks.write_completed(block, issued, now, fua);
        for written in self.history.get_mut(&issued).into_iter().flatten() {
            if written.block == block {
                written.completed = now;
            }
        }
    }

    /// Records a failed write. It may have taken effect by now, or never will.
    pub(super) fn write_failed(&mut self, block: u64, issued: u64, now: u64) {
        self.blocks.write_failed(block, issued, now);
        for written in self.history.get_mut(&issued).into_iter().flatten() {
            written.completed = FAILED;
        }
    }

    pub(super) fn flush_completed(&mut self, issued: u64) {
        self.blocks.flush_completed(issued);
    }

    /// Checks the value of a read that was issued at `issued`, and records it.
    pub(super) fn read(&mut self, block: u64, value: u64, issued: u64) -> Result<(), String> {
        let legal = self.blocks.read(block, value, issued);
        legal.map_err(|illegal| format!("a read: {illegal}"))
    }

    /// Records the death of the client. Any value that may survive a crash is now legal.
    pub(super) fn crash(&mut self) {
        self.blocks.begin_era();
    }

    /// Checks that a power cut may leave this value on an in-sync store.
    pub(super) fn may_survive(&self, block: u64, value: u64) -> Result<(), String> {
        let legal = self.blocks.may_survive(block, value);
        legal.map_err(|illegal| format!("after a power cut {illegal}"))
    }
}
