//! Decides whether a member of metad is ready, which means that the quorum can rely on it while another member
//! restarts.

/// The number of committed entries that a ready member may have left to apply. A member of a busy cluster is always
/// slightly behind. One message of the leader carries this many entries.
const LAG_ENTRIES_MAX: u64 = 64;

/// What a member knows about its own part in Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Participation {
    /// Its current incarnation is a voter, and no change of that is in progress.
    pub is_voter: bool,
    /// Its disk hangs, its log has diverged, or it was removed from the cluster.
    pub is_faulty: bool,
    /// The member that it hears as the leader. That is the member itself if a majority confirms it.
    pub leader: Option<u64>,
    pub applied_index: u64,
    /// The highest commit index of a leader that it has learned since it started.
    pub leader_commit_index: Option<u64>,
    /// Its status note, which explains what it is waiting for. May be empty.
    pub note: String,
}

/// Returns why the member is ready, or why it is not.
pub fn readiness(member: &Participation) -> Result<String, String> {
    let with_note = |reason: &str| match member.note.as_str() {
        "" => reason.to_owned(),
        note => format!("{reason}: {note}"),
    };
    if member.is_faulty {
        return Err(with_note("this member cannot take part in the quorum"));
    }
    if !member.is_voter {
        return Err(with_note("this member is not a voter"));
    }
    let (Some(leader), Some(committed)) = (member.leader, member.leader_commit_index) else {
        return Err(with_note("this member hears no leader"));
    };
    match committed.saturating_sub(member.applied_index) {
        ..=LAG_ENTRIES_MAX => Ok(format!(
            "this member votes and has caught up; the leader is member {leader}"
        )),
        lag => Err(format!(
            "this member is {lag} log entries behind the leader, member {leader}"
        )),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn after(change: fn(&mut Participation)) -> Result<String, String> {
        let mut member = Participation {
            is_voter: true,
            leader: Some(2),
            applied_index: 1000,
            leader_commit_index: Some(1000),
            ..Participation::default()
        };
        change(&mut member);
        readiness(&member)
    }

    #[test]
    fn a_voter_that_hears_a_leader_is_ready_unless_it_lags_far_behind() {
        assert!(after(|_| {}).unwrap().contains("member 2"));
        after(|m| m.applied_index = 1001).unwrap();
        after(|m| m.applied_index = 936).unwrap();
        let reason = after(|m| m.applied_index = 935).unwrap_err();
        assert!(reason.contains("65 log entries behind"), "{reason}");
    }

    #[test]
    fn a_restarted_member_is_not_ready_before_the_first_message_of_the_leader() {
        let reason = after(|m| m.leader_commit_index = None).unwrap_err();
        assert_eq!(reason, "this member hears no leader");
    }

    #[test]
    fn a_learner_a_faulty_member_and_a_member_without_a_leader_are_not_ready() {
        after(|m| m.is_voter = false).unwrap_err();
        after(|m| m.is_faulty = true).unwrap_err();
        let reason = after(|m| (m.leader, m.note) = (None, "no quorum".into())).unwrap_err();
        assert_eq!(reason, "this member hears no leader: no quorum");
    }
}
