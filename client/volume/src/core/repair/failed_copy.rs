//! Changes the order of a resilver's copies after its target has failed a write (rule S12).
//!
//! A store can fail a write because of a bad block nearby, which the resilver would overwrite later (ADR 0062). The
//! next attempt therefore starts at the failed copy, with a single block, and copies the earlier blocks last.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::Position;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Lba};

/// Where the next attempt for a target starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedCopy {
    pub(super) target: Position,
    restart_at: Lba,
}

impl FailedCopy {
    /// Records a failed write. A block that has failed alone is copied last.
    pub(super) fn new(target: Position, range: BlockRange) -> Self {
        let is_single = range.blocks() == Blocks(1);
        let restart_at = if is_single {
            range.end()
        } else {
            range.start()
        };
        Self { target, restart_at }
    }

    /// Returns whether the earlier blocks of `todo` must still wait.
    pub(super) fn delays(self, todo: &BlockSet) -> bool {
        todo.first_run(self.restart_at, 1).is_some()
    }

    /// Returns the next run from this block on. `first_run` would do that without the failure.
    pub(super) fn first_run(
        self,
        from: Lba,
        first_run: impl Fn(Lba) -> Option<BlockRange>,
    ) -> Option<BlockRange> {
        let run = first_run(from.max(self.restart_at))?;
        match run.start() == self.restart_at {
            true => BlockRange::new(run.start(), Blocks(1)),
            false => Some(run),
        }
    }
}
