//! Records on a store that its resilver has begun, before any newer data reaches it (rule S13). The operator can then
//! tell a replica that is only old from one that mixes old and new data.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::{Command, Position, Purpose, Replicator, Stamp, Step};
use shardmap::unfinished::Unfinished;

impl Replicator {
    /// Returns whether the store may receive newer data, and otherwise sends it the record. Its join ends the record.
    pub(super) fn record_resilver(&mut self, at: Position, step: &mut Step) -> bool {
        let replica = &mut self.replicas[at];
        let status = replica.status();
        // A store advances its open ID from level 15, after which no earlier release reads its stamps.
        if replica.history.advances && !status.incomplete && status.unfinished.is_nothing() {
            let stamp = Stamp {
                unfinished: Unfinished::Resilver,
                ..status.stamp()
            };
            replica.note_record_sent(stamp);
            replica.is_recording_resilver = true;
            self.replicas
                .send(at, Purpose::ResilverRecord, Command::Stamp(stamp), step);
        }
        !self.replicas[at].is_recording_resilver
    }

    pub(in crate::core) fn on_resilver_recorded(&mut self, at: Position, step: &mut Step) {
        self.replicas[at].is_recording_resilver = false;
        step.wake_waiting = true;
    }
}
