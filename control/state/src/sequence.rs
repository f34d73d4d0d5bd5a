//! Numbers for the commands of one client, none so far from the oldest that it may repeat that its reply is forgotten.

use super::limits::REPLIES_PER_CLIENT_MAX;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Sequence {
    last: u64,
    /// Commands without an answer.
    open: BTreeSet<u64>,
}

impl Sequence {
    /// For the next command; `None`: an older one has to end first.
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

    /// It was answered, or is not repeated any more.
    pub fn end(&mut self, number: u64) {
        self.open.remove(&number);
    }
}
