//! Assigns sequence numbers to one client's commands. It never runs so far ahead of the oldest unanswered command that
//! metad would forget the reply to it, so a retry is always recognised.

use super::limits::REPLIES_PER_CLIENT_MAX;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Sequence {
    last: u64,
    /// The commands that have no answer yet.
    open: BTreeSet<u64>,
}

impl Sequence {
    /// Returns the number for the next command, or `None` if an older command must end first.
    pub fn begin(&mut self) -> Option<u64> {
        let next = self.last + 1;
        let oldest = self.open.first().copied().unwrap_or(next);
        if next - oldest >= REPLIES_PER_CLIENT_MAX as u64 {
            return None;
        }
        self.last = next;
        self.open.insert(next);
        Some(next)
    }

    /// Records that a command was answered, or will not be retried.
    pub fn end(&mut self, number: u64) {
        self.open.remove(&number);
    }
}
