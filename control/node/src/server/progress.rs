//! Computes how far a member's log and state have advanced.

use crate::raft::acknowledgements::Progress;
use crate::raft::log::LogStore;
use crate::raft::machine::Machine;

/// Returns the progress of a member with this log and state.
pub(super) fn progress(log: &LogStore, machine: &Machine) -> Progress {
    // A snapshot may be installed before the log is purged up to it.
    let last = log.last_index().max(machine.state().applied_index);
    Progress::new(&log.vote(), last)
}
