//! Collects the facts from which [`control_leader::members::readiness`] decides whether this member is ready.

use super::node::Node;
use control_api::DirectoryState;
use control_leader::members::{Participation, member_of, readiness};

impl Node {
    /// Returns why this member is ready, or why it is not. Answers from memory, without waiting for the network or the
    /// disk.
    pub fn readiness(&self) -> Result<String, String> {
        let mut member = Participation {
            is_faulty: self.elections.core.borrow().hangs(self.now())
                || self.directory_state.get() == DirectoryState::Diverged
                || self.removal.borrow().is_some(),
            leader: self.current_leader().map(member_of),
            leader_commit_index: match self.is_leader() {
                true => Some(self.committed().index),
                false => self.leader_commit_index.get(),
            },
            note: self.status().note,
            ..Participation::default()
        };
        if let Some(raft) = self.raft() {
            let metrics = raft.metrics().borrow().clone();
            let voters = metrics.membership_config.membership().get_joint_config();
            member.is_voter =
                !voters.is_empty() && voters.iter().all(|set| set.contains(&self.raft_id()));
            member.applied_index = metrics.last_applied.map_or(0, |id| id.index);
        }
        readiness(&member)
    }

    /// Records the commit index from a message of a leader.
    pub(super) fn on_leader_commit(&self, index: Option<u64>) {
        let known = &self.leader_commit_index;
        known.set(known.get().max(index));
    }
}
