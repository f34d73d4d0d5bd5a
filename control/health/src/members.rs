//! Determines from the answers of metad's members whether they have a quorum.

use control_api::MemberStatus;
use control_api::client::MetadError;

/// A configured address of metad, and the status that the member at this address reports.
pub type MemberReply = (String, Result<MemberStatus, MetadError>);

/// Whether metad has a quorum and a leader. A leader that is cut off from the majority may still report itself as the
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// There is a leader with a majority.
    HasLeader,
    /// A majority of the members answers, but none of them knows a leader.
    Leaderless,
    Minority {
        answering: usize,
        voters: usize,
    },
}

/// Returns the statuses of the members that answer, except those that the newest leader's membership no longer
/// includes.
pub fn current_members(replies: &[MemberReply]) -> Vec<&MemberStatus> {
    let mut answers: Vec<&MemberStatus> = replies.iter().flat_map(|(_, s)| s).collect();
    let with_leader = answers.iter().filter(|s| s.leader != 0);
    if let Some(with_leader) = with_leader.max_by_key(|s| s.term).copied() {
        let is_in = |s: &&MemberStatus| with_leader.members.iter().any(|m| m.id == s.info.id);
        answers.retain(|s| with_leader.members.is_empty() || is_in(s));
    }
    answers
}

impl Quorum {
    pub fn of(replies: &[MemberReply]) -> Self {
        let answers = current_members(replies);
        let answering = answers.len();
        let voters = answers.iter().map(|s| s.voters.len().max(s.members.len()));
        let voters = voters.max().unwrap_or(replies.len());
        if answering < voters / 2 + 1 {
            Self::Minority { answering, voters }
        } else if answers.iter().any(|s| s.leader != 0) {
            Self::HasLeader
        } else {
            Self::Leaderless
        }
    }
}
