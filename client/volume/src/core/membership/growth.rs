//! Handles a volume that has grown without its out-of-sync stores (rules V19 and V20). No write beyond the old size is
//! acknowledged under a membership that contains a smaller slice, because a restored metad takes the size from there.
//!
//! The numbered rules are in `docs/internals/replication-moves.md`.

use crate::core::{Replicator, Step};

impl Replicator {
    /// Adopts a new size. The members have already grown, and the new range has never been written.
    pub(in crate::core) fn on_grown(&mut self, size_blocks: u64, step: &mut Step) {
        if !self.layout.grow(size_blocks) {
            return;
        }
        step.wake_waiting = true;
        let membership = &mut self.membership;
        membership.grew_during_removal |= membership.read_set() != membership.isr;
        for at in self.layout.occupied().iter() {
            let was_smaller = (1..size_blocks).contains(&self.replicas[at].status().size_blocks);
            if was_smaller && !self.membership.may_be_member(at) {
                self.end_session(at, step); // the next session checks the size again
            }
        }
    }

    /// Aborts a resilver whose target has not confirmed the volume's size to metad. It is retried later.
    pub(super) fn on_join_rejected(&mut self, step: &mut Step) {
        self.resilver_mut().cancel_join();
        self.abort_resilver(step);
    }
}
