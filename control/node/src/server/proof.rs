//! A majority says that this member still leads: asked once for all questions that wait for it.

use super::node::Node;
use super::proposals::Unproposed;
use control_api::Answer;
use openraft::error::{CheckIsLeaderError, RaftError};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Longest wait for a majority before a question is refused.
const QUORUM: Duration = Duration::from_secs(3);
/// Before the members are asked again.
const AGAIN: Duration = Duration::from_millis(20);

/// Who waits for the next proof: one that has begun says nothing of what was committed since.
#[derive(Debug, Default)]
pub(super) struct Proofs {
    waiting: RefCell<Vec<oneshot::Sender<Option<Answer>>>>,
    runs: Cell<bool>,
}

impl Node {
    /// Makes sure that this member still leads and has applied everything that was committed before; otherwise the
    /// answer to give.
    pub(super) async fn linearizable(self: &Rc<Self>) -> Option<Answer> {
        let (done, proved) = oneshot::channel();
        self.proofs.waiting.borrow_mut().push(done);
        if !self.proofs.runs.replace(true) {
            let node = Rc::clone(self);
            self.spawn(async move { node.prove_for_all().await });
        }
        let stops = || Some(Answer::Unavailable("this member stops".into()));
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
                // Who has gone needs no answer.
                drop(waits.send(outcome.clone()));
            }
        }
        self.proofs.runs.set(false);
    }

    /// Whoever leads was elected since it started, and has begun with an entry that comes after all that was committed
    /// before: openraft waits until that one is applied, too.
    async fn prove(&self) -> Option<Answer> {
        let Some(raft) = self.raft() else {
            return Some(self.not_leader());
        };
        let proof = async {
            loop {
                match raft.ensure_linearizable().await {
                    Ok(_) => return Ok(()),
                    // They are given the time between two heartbeats, and may be at their disks.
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
