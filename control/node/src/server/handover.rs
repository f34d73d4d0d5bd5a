//! Lets another member lead without an election that somebody has to wait for. Who that is, [`control_leader::members`] decides.
//!
//! openraft 0.9 has no such thing. But a leader that is asked for its vote gives it, if it has led for as long as an
//! election takes: then its successor has two votes, its own and that one.

use super::bootstrap::{ask_lead, connect};
use super::node::Node;
use crate::raft::{Batch, Raft};
use control_api::{Answer, MemberAddress};
use control_leader::members::{Seen, member_of, transfer_target};
use control_state::{Refusal, RefusalCode};
use openraft::{BasicNode, RaftMetrics, ServerState};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Less than a service manager waits for an end.
const PATIENCE: Duration = Duration::from_secs(20);

/// Whoever lacks an entry is not elected. This one is behind all others, whereas metrics may be older than those.
async fn until_it_has_all(raft: &Raft, heir: u64) -> Result<(), String> {
    let last = raft.client_write(Batch(Vec::new())).await;
    let last = last.map_err(|e| e.to_string())?.log_id;
    let has_all = |m: &RaftMetrics<u64, BasicNode>| {
        let matched = m.replication.as_ref().and_then(|all| *all.get(&heir)?);
        matched >= Some(last)
    };
    let learned = raft.wait(None).metrics(has_all, "it has everything").await;
    learned.map(drop).map_err(|e| e.to_string())
}

fn failed(why: impl Into<String>) -> Refusal {
    let remedy = "it leads on, or another one does soon: see `ubsctl meta members`, and try again";
    Refusal::new(RefusalCode::NotReady, why.into(), remedy)
}

impl Node {
    /// For `ubsctl meta transfer`.
    pub(super) async fn answer_hand_over(self: &Rc<Self>, from: u64, to: u64) -> Answer {
        let us = self.config.id;
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        if from != us || to == us {
            return Answer::HandedOver(self.leader().unwrap_or_default());
        }
        let (done, outcome) = oneshot::channel();
        let node = Rc::clone(self);
        // Whoever asks may not wait so long, and asks again: that ends nothing.
        self.spawn(async move {
            let member = Some(to).filter(|to| *to > 0);
            drop(done.send(node.hand_over(&raft, member).await));
        });
        match outcome.await {
            Ok(Ok(next)) => Answer::HandedOver(next),
            Ok(Err(refusal)) => Answer::Refused(refusal),
            Err(_) => Answer::Unavailable("this member stops".into()),
        }
    }

    async fn hand_over(&self, raft: &Raft, member: Option<u64>) -> Result<MemberAddress, Refusal> {
        let alone = tokio::time::timeout(PATIENCE, self.changing.lock()).await;
        let _alone = alone.map_err(|_| failed("the members of metad are being changed"))?;
        if let Some(leader) = self.leader().filter(|_| !self.is_leader()) {
            return Ok(leader); // it was asked for twice
        }
        let seen = self.see_members(raft).await;
        self.hand_over_to(raft, &seen, member).await
    }

    /// Nobody changes the members meanwhile. Tells who leads then.
    pub(super) async fn hand_over_to(
        &self,
        raft: &Raft,
        seen: &Seen,
        member: Option<u64>,
    ) -> Result<MemberAddress, Refusal> {
        let heir = transfer_target(seen, member)?;
        let to = MemberAddress {
            id: member_of(heir),
            address: seen.nodes[&heir].clone(),
        };
        self.until_our_vote_is_given().await;
        let link = connect(&to).await.map_err(failed)?;

        // Commands wait here until another member leads; their clients send them there then.
        let quiet = tokio::time::timeout(self.election(), self.writing.write()).await;
        let _quiet = quiet.map_err(|_| failed("commands are not committed"))?;
        let learned = tokio::time::timeout(self.election(), until_it_has_all(raft, heir));
        let behind = |_| failed(format!("member {} of metad does not keep up", to.id));
        learned.await.map_err(behind)?.map_err(failed)?;

        let asked = ask_lead(&self.config, &link, &to, (self.place(), heir)).await;
        asked.map_err(failed)?;
        let leads = |m: &RaftMetrics<u64, BasicNode>| {
            m.state != ServerState::Leader && m.current_leader.is_some()
        };
        // If the heir fails, the others elect somebody within this time.
        let wait = raft.wait(Some(2 * self.election()));
        let elected = wait.metrics(leads, "somebody else leads").await;
        elected.map_err(|_| failed(format!("member {} of metad was not elected", to.id)))?;
        Ok(self.leader().unwrap_or(to))
    }

    /// As long as somebody who votes remembers his leader.
    fn election(&self) -> Duration {
        Duration::from_millis(self.config.election_max_ms + self.config.heartbeat_ms)
    }

    /// Whoever leads has to have led for so long.
    async fn until_our_vote_is_given(&self) {
        let since = self.policy.borrow_mut().members().led_since();
        let at = self.instant(since) + self.election();
        tokio::time::sleep_until(at.into()).await;
    }

    /// Before a member stops: lets another one lead, if it leads and there is one.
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
        match tokio::time::timeout(PATIENCE, self.hand_over(&raft, None)).await {
            Ok(Ok(next)) => tracing::info!("member {} leads now", next.id),
            Ok(Err(why)) => tracing::warn!(%why, "stops while it leads"),
            Err(_) => tracing::warn!("stops while it leads: no other member does in time"),
        }
    }
}
