//! Records the votes and log entries that other members have acknowledged to this one.
//!
//! Raft relies on two promises of a member: that it votes for only one candidate in a term, and that it keeps the
//! entries that it has acknowledged. A member whose directory was reverted to an old image has forgotten its promises,
//! but the members that received them have not.

use super::LogId;
use openraft::{CommittedLeaderId, Vote};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use ubs_capnp::Wire;

/// A vote together with a log index. A later progress compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Wire)]
pub(crate) struct Progress {
    pub(crate) term: u64,
    /// The Raft id of the leader or candidate.
    pub(crate) leader: u64,
    /// Whether the vote is for an elected leader, and not just for a candidate.
    pub(crate) is_elected: bool,
    pub(crate) index: u64,
}

impl Progress {
    /// Returns the progress of a member with this vote and with the log up to `index`.
    pub(crate) const fn new(vote: &Vote<u64>, index: u64) -> Self {
        Self {
            term: vote.leader_id.term,
            leader: vote.leader_id.node_id,
            is_elected: vote.committed,
            index,
        }
    }
}

/// An entry's progress is its index, under the leader that wrote it.
impl From<LogId> for Progress {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            is_elected: true,
            index: id.index,
        }
    }
}

/// Converts the progress of an entry back to its log id.
impl From<Progress> for LogId {
    fn from(it: Progress) -> Self {
        Self::new(CommittedLeaderId::new(it.term, it.leader), it.index)
    }
}

/// The latest progress that each member has acknowledged to this one, by Raft id. It is kept in memory only.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acknowledgements(Rc<RefCell<BTreeMap<u64, Progress>>>);

impl Acknowledgements {
    pub(crate) fn of(&self, id: u64) -> Progress {
        self.0.borrow().get(&id).copied().unwrap_or_default()
    }

    pub(crate) fn record(&self, id: u64, acknowledged: Progress) {
        let mut all = self.0.borrow_mut();
        let latest = all.entry(id).or_default();
        *latest = acknowledged.max(*latest);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn later_progress_compares_as_greater() {
        let at = |vote, index| Progress::new(&vote, index);
        let in_order = [
            Progress::default(),
            at(Vote::new(1, 1), 9),
            at(Vote::new(1, 2), 9),
            at(Vote::new_committed(1, 2), 0),
            at(Vote::new_committed(1, 2), 7),
            at(Vote::new(2, 1), 5),
        ];
        assert!(in_order.is_sorted());
        let acknowledgements = Acknowledgements::default();
        for progress in in_order.into_iter().rev() {
            acknowledgements.record(3, progress);
        }
        assert_eq!(
            (acknowledgements.of(3), acknowledgements.of(4)),
            (in_order[5], in_order[0])
        );
    }
}
