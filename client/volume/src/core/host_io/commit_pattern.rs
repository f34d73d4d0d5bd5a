//! Predicts that the host will follow a write with a flush (rule F5).
//!
//! A database commits by writing to its log and then flushing. Sent as they arrive, the two requests cost two round
//! trips. If the write is sent with FUA, the flush has nothing to cover and completes without one. A wrong prediction
//! only makes one write durable earlier than the host asked.

use crate::limits::COMMITS_BEFORE_FUA;

/// The recent order of the host's writes and flushes. Writes that have FUA already are not counted.
#[derive(Debug, Default)]
pub(super) struct CommitPattern {
    /// The number of writes since the last flush.
    writes: u32,
    /// The number of consecutive flushes that each followed exactly one completed write.
    commits: u32,
}

impl CommitPattern {
    /// Records a write, and returns whether it is expected to be the only one before a flush.
    pub(super) const fn on_write(&mut self) -> bool {
        self.writes = self.writes.saturating_add(1);
        self.writes == 1 && self.commits >= COMMITS_BEFORE_FUA
    }

    /// Records a flush. `is_writing` tells whether the host has sent it without waiting for a write.
    pub(super) fn on_flush(&mut self, is_writing: impl FnOnce() -> bool) {
        self.commits = match std::mem::take(&mut self.writes) {
            0 => self.commits,
            1 if !is_writing() => self.commits.saturating_add(1),
            _ => 0,
        };
    }
}
