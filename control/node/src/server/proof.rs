//! Linearizable reads (Raft's read index): a quorum confirms that this member is still the leader. One check serves all
//! requests that are waiting for it.

use super::node::Node;
use super::proposals::Unproposed;
use control_api::Answer;
use openraft::error::{CheckIsLeaderError, RaftError};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long to wait for a quorum before a request fails.
const QUORUM: Duration = Duration::from_secs(3);
/// The delay before the check is retried.
const AGAIN: Duration = Duration::from_millis(20);

/// The requests that wait for the next check. They cannot use one in progress, which may miss later commits.
#[derive(Debug, Default)]
pub(super) struct Proofs {
    waiting: RefCell<Vec<oneshot::Sender<Option<Answer>>>>,
    runs: Cell<bool>,
}

impl Node {
    /// Checks that this member is still the leader and has applied all earlier commits. Returns `None` on success, and
    /// otherwise the answer for the client.
    pub(super) async fn linearizable(self: &Rc<Self>) -> Option<Answer> {
        let (done, proved) = oneshot::channel();
        self.proofs.waiting.borrow_mut().push(done);
        if !self.proofs.runs.replace(true) {
            let node = Rc::clone(self);
            self.spawn(async move { node.prove_for_all().await });
        }
        let stops = || Some(Answer::Unavailable("the member is stopping".into()));
        proved.await.unwrap_or_else(|_| stops())
    }

    async fn prove_for_all(self: &Rc<Self>) {
        loop {
            let waiting = self.proofs.waiting.take();
            if waiting.is_empty() {
                break;
            }
            let outcome = self.prove().await;
            for waits in waiting {
                // A caller that has stopped waiting needs no answer.
                drop(waits.send(outcome.clone()));
            }
        }
        self.proofs.runs.set(false);
    }

    /// Runs one leadership check. A leader was always elected after it started, and its first entry follows all earlier
    /// commits. openraft also waits until that entry is applied.
    async fn prove(&self) -> Option<Answer> {
        let Some(raft) = self.raft() else {
            return Some(self.not_leader());
        };
        let proof = async {
            loop {
                match raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // Followers get only one heartbeat interval to answer, and may be waiting for their disks.
                    Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(AGAIN).await;
                    }
                    Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
                        return Err(Unproposed::NotLeader);
                    }
                    Err(RaftError::Fatal(e)) => return Err(Unproposed::Unavailable(e.to_string())),
                }
            }
        };
        match tokio::time::timeout(QUORUM, proof).await {
            Ok(Ok(())) => None,
            Ok(Err(Unproposed::NotLeader)) => Some(self.not_leader()),
            Ok(Err(Unproposed::Unavailable(why))) => Some(Answer::Unavailable(why)),
            Err(_) => Some(Answer::Unavailable("no majority of members answers".into())),
        }
    }
}
