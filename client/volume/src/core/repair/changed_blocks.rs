//! Asks the stores what an out-of-sync store may have missed, if this client did not see it leave (rule S2).
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::{Command, Members, Position, PresentBlocks, Purpose, Replicator, Step};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::RegionIndex;
use slice::recovery::WrittenSet;

/// The query of one resilver or catch-up. The loss of any session aborts that attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangedQuery {
    /// Answers to other queries are ignored.
    number: u64,
    target: Position,
    awaiting: Members,
}

impl Replicator {
    /// Reads the changed blocks of the members and the target. Returns true once all are recorded as missed.
    pub(super) fn read_changed_blocks(&mut self, target: Position, step: &mut Step) -> bool {
        if let Some(query) = self.transfer.changed {
            return query.awaiting.is_empty();
        }
        let number = self.replicas.next_command().0;
        let awaiting = self.membership.isr().with(target);
        self.transfer.changed = Some(ChangedQuery {
            number,
            target,
            awaiting,
        });
        for at in awaiting.iter() {
            self.ask_changed(number, at, RegionIndex(0), step);
        }
        false
    }

    fn ask_changed(&mut self, number: u64, at: Position, from: RegionIndex, step: &mut Step) {
        // An image may lack writes that were settled with every store in sync. Only their bits remain (rule Z9).
        let query = self.transfer.changed.expect("a query is running");
        let is_exact = !self.replicas[query.target].may_be_live_image();
        let what = match is_exact && self.replicas[at].status().tracks_blocks {
            true => Command::ReadWritten {
                from,
                set: WrittenSet::Changed,
            },
            false => Command::ReadMarks { from },
        };
        self.replicas.send(at, Purpose::Changed(number), what, step);
    }

    /// Handles a page of a store's changed blocks.
    pub(in crate::core) fn on_changed(
        &mut self,
        number: u64,
        at: Position,
        mut found: PresentBlocks,
        step: &mut Step,
    ) {
        if let Some(query) = self.transfer.changed {
            found
                .blocks
                .remove_before(self.resume_from(query.target, None));
        }
        let is_running = self.is_resilvering();
        let query = self.transfer.changed.as_mut();
        let Some(query) = query.filter(|query| is_running && query.number == number) else {
            return;
        };
        if at != query.target || enabled(Mechanism::OwnMarks) {
            let missed = &mut self.replicas[query.target].missed;
            missed.insert_changed(query.target, found.blocks, &self.layout);
        }
        if let Some(from) = found.next {
            return self.ask_changed(number, at, from, step);
        }
        query.awaiting.remove(at);
        step.wake_waiting = true;
    }
}
