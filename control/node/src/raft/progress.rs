//! How far members are, as far as they have told us.
//!
//! Consensus relies on what a member has said: that it votes for nobody else in a term, and that it has the log up to an
//! entry. A member whose directory was set back to an older copy has forgotten it, and whoever it was said to has not.

use super::LogId;
use openraft::{CommittedLeaderId, Vote};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use ubs_capnp::Wire;

/// Under a leader, or a candidate, up to an entry. What is later is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Wire)]
pub(crate) struct Progress {
    pub(crate) term: u64,
    /// An id of consensus.
    pub(crate) leader: u64,
    /// Otherwise it was voted for, and no more than that.
    pub(crate) is_elected: bool,
    pub(crate) index: u64,
}

impl Progress {
    /// Of somebody who has voted so, and has the log up to an entry.
    pub(crate) const fn new(vote: &Vote<u64>, index: u64) -> Self {
        Self {
            term: vote.leader_id.term,
            leader: vote.leader_id.node_id,
            is_elected: vote.committed,
            index,
        }
    }
}

/// Up to this entry, under the leader who wrote it.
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

/// Of an entry.
impl From<Progress> for LogId {
    fn from(it: Progress) -> Self {
        Self::new(CommittedLeaderId::new(it.term, it.leader), it.index)
    }
}

/// The latest that each member has told this one, by its id for consensus. Forgotten when this one stops.
#[derive(Clone, Debug, Default)]
pub(crate) struct Promises(Rc<RefCell<BTreeMap<u64, Progress>>>);

impl Promises {
    pub(crate) fn of(&self, id: u64) -> Progress {
        self.0.borrow().get(&id).copied().unwrap_or_default()
    }

    pub(crate) fn hear(&self, id: u64, promised: Progress) {
        let mut all = self.0.borrow_mut();
        let latest = all.entry(id).or_default();
        *latest = promised.max(*latest);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn what_is_later_is_greater() {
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
        let promises = Promises::default();
        for progress in in_order.into_iter().rev() {
            promises.hear(3, progress);
        }
        assert_eq!((promises.of(3), promises.of(4)), (in_order[5], in_order[0]));
    }
}
