//! Computes a metad member's position in Raft from its vote and its last log index. Comparing this with what the member
//! acknowledged earlier reveals a data directory that was reverted to an old image.

use crate::raft::acknowledgements::Progress;
use crate::raft::log::LogStore;
use crate::raft::machine::Machine;

/// Returns the progress of a member with this log and state.
pub(super) fn progress(log: &LogStore, machine: &Machine) -> Progress {
    // A snapshot may be installed before the log is purged up to it.
    let last = log.last_index().max(machine.state().applied_index);
    Progress::new(&log.vote(), last)
}
