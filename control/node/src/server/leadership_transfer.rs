//! Leadership transfer: makes another member the leader without waiting for an election timeout.
//! [`control_leader::members`] chooses the target.
//!
//! openraft 0.9 does not support this. However, a leader grants its vote to a candidate once it has led for a whole
//! election timeout. The target then has two votes: its own and the leader's.

use super::bootstrap::{ask_lead, connect};
use super::node::Node;
use crate::raft::{Batch, Raft};
use control_api::{Answer, MemberAddress};
use control_leader::members::{MembershipView, member_of, transfer_target};
use control_state::{Refusal, RefusalCode};
use openraft::{BasicNode, RaftMetrics, ServerState};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The timeout of a transfer. It is shorter than a service manager's stop timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until the target has the whole log, without which it cannot be elected. It appends an empty entry to find the
/// end of the log, because the metrics may be out of date.
async fn until_caught_up(raft: &Raft, target: u64) -> Result<(), String> {
    let last = raft.client_write(Batch(Vec::new())).await;
    let last = last.map_err(|e| e.to_string())?.log_id;
    let has_all = |m: &RaftMetrics<u64, BasicNode>| {
        let matched = m.replication.as_ref().and_then(|all| *all.get(&target)?);
        matched >= Some(last)
    };
    let learned = raft
        .wait(None)
        .metrics(has_all, "the transfer target has the whole log")
        .await;
    learned.map(drop).map_err(|e| e.to_string())
}

fn failed(reason: impl Into<String>) -> Refusal {
    let remedy = "the current leader continues, or another one is elected soon: see `ubsctl meta members`, and try \
        again";
    Refusal::new(RefusalCode::NotReady, reason.into(), remedy)
}

impl Node {
    /// Serves `ubsctl meta transfer`.
    pub(super) async fn answer_transfer(self: &Rc<Self>, from: u64, to: u64) -> Answer {
        let us = self.config.id;
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        if from != us || to == us {
            return Answer::HandedOver(self.leader().unwrap_or_default());
        }
        let (done, outcome) = oneshot::channel();
        let node = Rc::clone(self);
        // Run the transfer in its own task, so that it continues if the client times out and retries.
        self.spawn(async move {
            let member = Some(to).filter(|to| *to > 0);
            drop(done.send(node.transfer_leadership(&raft, member).await));
        });
        match outcome.await {
            Ok(Ok(next)) => Answer::HandedOver(next),
            Ok(Err(refusal)) => Answer::Refused(refusal),
            Err(_) => Answer::Unavailable("the member is stopping".into()),
        }
    }

    async fn transfer_leadership(
        &self,
        raft: &Raft,
        member: Option<u64>,
    ) -> Result<MemberAddress, Refusal> {
        let alone = tokio::time::timeout(TIMEOUT, self.changing.lock()).await;
        let _alone = alone.map_err(|_| failed("a membership change of metad is in progress"))?;
        if let Some(leader) = self.leader().filter(|_| !self.is_leader()) {
            return Ok(leader); // an earlier request has already done it
        }
        let view = self.membership_view(raft).await;
        self.transfer_leadership_to(raft, &view, member).await
    }

    /// Transfers leadership, and returns the new leader. The caller must hold `changing`, so that the membership stays
    /// the same.
    pub(super) async fn transfer_leadership_to(
        &self,
        raft: &Raft,
        view: &MembershipView,
        member: Option<u64>,
    ) -> Result<MemberAddress, Refusal> {
        let target = transfer_target(view, member)?;
        let to = MemberAddress {
            id: member_of(target),
            address: view.nodes[&target].clone(),
        };
        self.until_vote_can_be_granted().await;
        let link = connect(&self.keys.dialer, &to).await.map_err(failed)?;

        // Block new commands until another member leads. Their clients then resend them there.
        let quiet = tokio::time::timeout(self.leader_lease(), self.writing.write()).await;
        let _quiet = quiet.map_err(|_| failed("pending commands were not committed in time"))?;
        let learned = tokio::time::timeout(self.leader_lease(), until_caught_up(raft, target));
        let behind = |_| {
            failed(format!(
                "member {} of metad did not catch up with the log in time",
                to.id
            ))
        };
        learned.await.map_err(behind)?.map_err(failed)?;

        let asked = ask_lead(&self.config, &link, &to, self.identity(), target).await;
        asked.map_err(failed)?;
        let leads = |m: &RaftMetrics<u64, BasicNode>| {
            m.state != ServerState::Leader && m.current_leader.is_some()
        };
        // If the target fails, the others elect another leader within this time.
        let wait = raft.wait(Some(2 * self.leader_lease()));
        let elected = wait.metrics(leads, "another member is the leader").await;
        elected.map_err(|_| failed(format!("member {} of metad was not elected", to.id)))?;
        Ok(self.leader().unwrap_or(to))
    }

    /// Returns how long a voter refuses other candidates after hearing from its leader.
    fn leader_lease(&self) -> Duration {
        Duration::from_millis(self.config.election_max_ms + self.config.heartbeat_ms)
    }

    /// Waits until this member has led for long enough to grant its vote.
    async fn until_vote_can_be_granted(&self) {
        let since = self.policy.borrow_mut().members().led_since();
        let at = self.instant(since) + self.leader_lease();
        tokio::time::sleep_until(at.into()).await;
    }

    /// Transfers leadership before a shutdown, if this member is the leader and there is another voter.
    pub async fn step_down(&self) {
        let Some(raft) = self.raft().filter(|_| self.is_leader()) else {
            return;
        };
        if raft
            .server_metrics()
            .borrow()
            .membership_config
            .voter_ids()
            .count()
            < 2
        {
            return;
        }
        match tokio::time::timeout(TIMEOUT, self.transfer_leadership(&raft, None)).await {
            Ok(Ok(next)) => tracing::info!("member {} is the leader now", next.id),
            Ok(Err(reason)) => {
                tracing::warn!(why = %reason, "stopping without a leadership transfer")
            }
            Err(_) => tracing::warn!("stopping without a leadership transfer: it timed out"),
        }
    }
}
