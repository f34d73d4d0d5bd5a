//! Linearizable reads (Raft's read index): a quorum confirms that this member is still the leader. One check serves all
//! requests that are waiting for it.

use super::node::Node;
use super::proposals::CommitError;
use control_api::Answer;
use openraft::error::{CheckIsLeaderError, RaftError};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long to wait for a quorum before a request fails.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before the check is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The requests that wait for the next check. They cannot use one in progress, which may miss later commits.
#[derive(Debug, Default)]
pub(super) struct ReadIndex {
    waiting: RefCell<Vec<oneshot::Sender<Option<Answer>>>>,
    runs: Cell<bool>,
}

impl Node {
    /// Checks that this member is still the leader and has applied all earlier commits. Returns `None` on success, and
    /// otherwise the answer for the client.
    pub(super) async fn linearizable(self: &Rc<Self>) -> Option<Answer> {
        let (done, confirmed) = oneshot::channel();
        self.read_index.waiting.borrow_mut().push(done);
        if !self.read_index.runs.replace(true) {
            let node = Rc::clone(self);
            self.spawn(async move { node.confirm_for_all().await });
        }
        let stops = || Some(Answer::Unavailable("the member is stopping".into()));
        confirmed.await.unwrap_or_else(|_| stops())
    }

    async fn confirm_for_all(self: &Rc<Self>) {
        loop {
            let waiting = self.read_index.waiting.take();
            if waiting.is_empty() {
                break;
            }
            let outcome = self.confirm_leadership().await;
            for waits in waiting {
                // A caller that has stopped waiting needs no answer.
                drop(waits.send(outcome.clone()));
            }
        }
        self.read_index.runs.set(false);
    }

    /// Runs one leadership check. A leader was always elected after it started, and its first entry follows all earlier
    /// commits. openraft also waits until that entry is applied.
    async fn confirm_leadership(&self) -> Option<Answer> {
        let Some(raft) = self.raft() else {
            return Some(self.not_leader());
        };
        let check = async {
            loop {
                match raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // Followers get only one heartbeat interval to answer, and may be waiting for their disks.
                    Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
                        return Err(CommitError::NotLeader);
                    }
                    Err(RaftError::Fatal(e)) => {
                        return Err(CommitError::Unavailable(e.to_string()));
                    }
                }
            }
        };
        match tokio::time::timeout(QUORUM_TIMEOUT, check).await {
            Ok(Ok(())) => None,
            Ok(Err(CommitError::NotLeader)) => Some(self.not_leader()),
            Ok(Err(CommitError::Unavailable(reason))) => Some(Answer::Unavailable(reason)),
            Err(_) => Some(Answer::Unavailable("no majority of members answers".into())),
        }
    }
}
