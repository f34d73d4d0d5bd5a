//! Performs the changes of metad's membership that [`control_leader::members`] decides, and detects when this member
//! has been removed.

use super::bootstrap::{ask_adopt, ask_facts, connect};
use super::node::Node;
use crate::raft::Raft;
use control_api::{Answer, Doubt, MemberAddress, MemberFacts, MemberStatus, MemberView, Stage};
use control_leader::members::{
    Evaluated, MemberState, Place, Seen, Step, life_of, may_come, may_leave,
};
use control_state::{Command, Refusal, Subject};
use openraft::{BasicNode, ChangeMembers};
use shardmap::level::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

/// The level from which the leader changes the membership. Earlier releases do not name the receiver of a message.
const SINCE: Level = Level(12);
/// The number of polls within the delay before an emptied member is admitted.
const LOOKS: u32 = 6;
/// The poll interval while a membership change is in progress.
const SOON: Duration = Duration::from_millis(200);
/// The poll interval while this member has no leader.
const LEADERLESS: Duration = Duration::from_secs(1);
/// The timeout for committing one change. After it, the next poll continues the change.
const PATIENCE: Duration = Duration::from_secs(60);

/// Why and where the cluster continues without this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeftOut {
    /// The message for the operator, with the remedy.
    why: String,
    /// The cluster's current leader, if it is known.
    pub(super) leader: Option<MemberAddress>,
    pub(super) current_members: Vec<MemberAddress>,
}

/// Runs for the lifetime of the member.
pub(super) async fn run(node: Rc<Node>) {
    let raft = node.raft_when_started().await;
    let seldom = Duration::from_millis(node.config.rejoin_after_ms) / LOOKS;
    loop {
        let leads = node.is_leader() && node.level() >= SINCE;
        let is_busy = leads && keep(&node, &raft).await;
        let found = node.look_around(&raft).await;
        let is_news = *node.left_out.borrow() != found;
        if is_news {
            node.warn_once(found.as_ref().map_or("", |found| &found.why));
            *node.left_out.borrow_mut() = found;
        }
        let is_led = node.is_led(&raft);
        let pause = match (is_busy, is_led) {
            (true, _) => seldom.min(SOON),
            // Poll often, because this member's clients are waiting to be redirected.
            (false, false) => seldom.min(LEADERLESS),
            (false, true) => seldom,
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = node.member_wanted.notified() => {}
            () = node.until_leaderless(&raft), if is_led => {}
        }
    }
}

/// Polls the members, and takes one step if there is one. Returns whether the next poll should come soon.
async fn keep(node: &Rc<Node>, raft: &Raft) -> bool {
    let Ok(_alone) = node.changing.try_lock() else {
        return true;
    };
    let seen = node.see_members(raft).await;
    if node.record_new_addresses(&seen).await {
        return true;
    }
    let look = node.policy.borrow_mut().members().poll(node.now(), &seen);
    let is_busy = look.is_busy();
    let Some(step) = look.step else {
        return is_busy;
    };
    let what = format!("{step:?}");
    match take(node, raft, &seen, step).await {
        Ok(()) => tracing::info!(what, "performed a step of a membership change"),
        Err(why) => {
            tracing::warn!(
                what,
                why = why,
                "a step of a membership change failed; retrying"
            );
            return false;
        }
    }
    true
}

async fn take(node: &Rc<Node>, raft: &Raft, seen: &Seen, step: Step) -> Result<(), String> {
    match step {
        Step::Adopt(member, life) => {
            let link = connect(&member).await?;
            let at = Place {
                life,
                ..node.place()
            };
            let all = seen.wanted().into_iter();
            let all: Vec<MemberAddress> = all
                .map(|(id, address)| MemberAddress { id, address })
                .collect();
            ask_adopt(&node.config, &link, &member, at, &all).await
        }
        Step::AddLearner(id, address) => {
            let learner = raft.add_learner(id, BasicNode::new(address), false);
            in_time(learner).await
        }
        // This is safe because each message names its receiver, so another process at that address refuses it.
        Step::Redirect(id, address) => {
            let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
            in_time(raft.change_membership(ChangeMembers::SetNodes(nodes), true)).await
        }
        Step::Vote(voters, news) => {
            in_time(raft.change_membership(voters, false)).await?;
            if let Some(text) = news {
                tracing::info!("{text}");
                let subject = Subject::Cluster;
                // The note is only for the operator, and was logged above, so a failure is ignored.
                node.propose(Command::Note { subject, text }).await;
            }
            Ok(())
        }
        Step::Forget(ids) => {
            in_time(raft.change_membership(ChangeMembers::RemoveNodes(ids), false)).await
        }
        Step::HandOver => {
            let next = node.hand_over_to(raft, seen, None).await;
            next.map(drop).map_err(|refusal| refusal.to_string())
        }
    }
}

/// Waits for a membership change, with a timeout. The change may still be committed later, which the next poll detects.
async fn in_time<T, E: Display>(change: impl Future<Output = Result<T, E>>) -> Result<(), String> {
    let changed = tokio::time::timeout(PATIENCE, change).await;
    let changed = changed.map_err(|_| "the membership change was not committed in time")?;
    changed.map(drop).map_err(|e| e.to_string())
}

/// Returns a message for the operator if the status of another member, which has a leader, shows that this member was
/// removed or has moved.
pub(super) fn left_out(us: &MemberAddress, at: Place, other: &MemberStatus) -> Option<String> {
    let theirs = (other.facts.cluster, other.facts.lineage);
    if theirs != (at.cluster, at.lineage) || other.leader == 0 {
        return None;
    }
    match other.members.iter().find(|m| m.id == us.id) {
        None => Some(format!(
            "metad continues without member {}, which was removed: stop it (`systemctl disable --now metad`), or add \
             it again with an empty data directory (`ubsctl meta add`)",
            us.id
        )),
        Some(there) if there.address != us.address => Some(format!(
            "member {} is registered at {}, and not at {}: stop it here, or register its new address (`ubsctl meta \
             add`)",
            us.id, there.address, us.address
        )),
        Some(_) => None,
    }
}

impl Node {
    /// Returns whether this member has a live leader, and is in the membership.
    fn is_led(&self, raft: &Raft) -> bool {
        let metrics = raft.server_metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let counts = membership.get_node(&self.raft_id()).is_some();
        self.current_leader().is_some() && counts
    }

    async fn until_leaderless(&self, raft: &Raft) {
        let mut metrics = raft.server_metrics();
        let mut leadership = self.elections.leadership.subscribe();
        while self.is_led(raft) {
            let changed = tokio::select! {
                changed = metrics.changed() => changed,
                changed = leadership.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Asks the other members whether this one was removed, if it has no leader. The leader sends nothing to a removed
    /// member.
    async fn look_around(&self, raft: &Raft) -> Option<LeftOut> {
        let mut listed = self.config.members.iter();
        let us = listed.find(|m| m.id == self.config.id)?;
        if self.is_led(raft) {
            return None;
        }
        let others = self.status().members.into_iter().filter(|m| m.id != us.id);
        let others: Vec<MemberAddress> = others.collect();
        let asked = others.iter().map(|other| self.status_of(other));
        let answers = futures::future::join_all(asked).await;
        let answers: Vec<MemberStatus> = answers.into_iter().flatten().collect();
        let found = answers.iter().find_map(|other| {
            let why = left_out(us, self.place(), other)?;
            let mut current_members = other.members.iter();
            Some(LeftOut {
                why,
                leader: current_members.find(|m| m.id == other.leader).cloned(),
                current_members: other.members.clone(),
            })
        });
        // The members that answered may be about to elect a leader, which will then remove this one.
        if found.is_some() || !answers.is_empty() {
            return found;
        }
        let before = self.left_out.borrow().clone();
        let before = before.map(|before| LeftOut {
            leader: None,
            ..before
        });
        before.or_else(|| self.was_to_leave(us.id, others))
    }

    /// Reports this member as removed if its own state shows that its removal was requested.
    fn was_to_leave(&self, us: u64, others: Vec<MemberAddress>) -> Option<LeftOut> {
        let state = self.machine.state();
        let wish = state.cluster.as_ref()?.members.get(&us)?;
        wish.address.is_empty().then(|| LeftOut {
            why: format!(
                "member {us} was removed, and no other member answers: stop it (`systemctl disable --now metad`)"
            ),
            leader: None,
            current_members: others,
        })
    }

    /// Collects the Raft membership and the status of every member, as input for a poll.
    pub(super) async fn see_members(&self, raft: &Raft) -> Seen {
        let metrics = raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let index = |(id, log): (&u64, &Option<openraft::LogId<u64>>)| Some((*id, (*log)?.index));
        let matched = metrics.replication.iter().flatten().filter_map(index);
        let wishes = self
            .machine
            .state()
            .cluster
            .as_ref()
            .map(|c| c.members.clone());
        let nodes = membership
            .nodes()
            .map(|(id, node)| (*id, node.addr.clone()));
        let mut seen = Seen {
            us: self.raft_id(),
            place: self.place(),
            voters: membership.get_joint_config().clone(),
            nodes: nodes.collect(),
            last_index: metrics.last_log_index.unwrap_or_default(),
            matched: matched.collect(),
            wishes: wishes.unwrap_or_default(),
            listed: self.config.members.clone(),
            answers: BTreeMap::new(),
        };
        let ours = seen.nodes.get(&seen.us).cloned();
        let asked: BTreeSet<String> = seen.addresses();
        let asked = asked.into_iter().filter(|at| Some(at) != ours.as_ref());
        let asked = asked.map(async |at| Some((at.clone(), self.facts_at(at).await?)));
        let answers = futures::future::join_all(asked).await;
        seen.answers = answers.into_iter().flatten().collect();
        seen.answers.extend(ours.map(|at| (at, self.facts())));
        seen
    }

    /// Returns the status of the process at an address, or `None` if it does not answer.
    pub(super) async fn facts_at(&self, address: String) -> Option<MemberFacts> {
        let peer = MemberAddress { id: 0, address };
        let link = connect(&peer).await.ok()?;
        ask_facts(&self.config, &link, &peer).await.ok()
    }

    /// Serves `ubsctl meta members`.
    pub(super) async fn answer_members(self: &Rc<Self>) -> Answer {
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        let seen = self.see_members(&raft).await;
        let look = self.policy.borrow_mut().members().poll(self.now(), &seen);
        let view = |member| self.view(&seen, member);
        Answer::Members(look.members.into_iter().map(view).collect())
    }

    fn view(&self, seen: &Seen, member: Evaluated) -> MemberView {
        let Evaluated { at, id, state } = member;
        let role = match id {
            Some(id) if id == seen.us => "leader",
            Some(id) if seen.votes(id) => "follower",
            Some(_) => "learner",
            None => "waiting",
        };
        let note = if matches!(state, MemberState::Empty(_)) && self.level() < SINCE {
            "is empty, and will be admitted when the upgrade is finished".into()
        } else {
            state.to_string()
        };
        let facts = seen.answers.get(&at.address);
        let note = match facts.map(|facts| (facts.stage, facts.doubt)) {
            Some((Stage::Blank, Doubt::SetBack)) => {
                format!("was reverted to an older copy of its directory, {note}")
            }
            _ => note,
        };
        MemberView {
            id: at.id,
            address: at.address,
            life: id.map_or(0, life_of),
            role: role.into(),
            note,
        }
    }

    /// Refuses an impossible `SetMember` command, and fills in which incarnations of the member have ended.
    pub(super) async fn may_set_member(&self, command: &mut Command) -> Result<(), Refusal> {
        let Command::SetMember {
            member,
            address,
            over,
        } = command
        else {
            return Ok(());
        };
        let Some(raft) = self.raft() else {
            return Ok(()); // not the leader, which the next step reports
        };
        let seen = self.see_members(&raft).await;
        *over = seen.over_with(*member, address);
        if address.is_empty() {
            return may_leave(&seen, *member);
        }
        let there = self.facts_at(address.clone()).await;
        may_come(&seen, *member, address, there.as_ref())?;
        self.policy
            .borrow_mut()
            .members()
            .on_request(*member, there.as_ref());
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn a_removed_member_learns_of_it_from_members_that_have_a_leader() {
        let at = Place::first(Uuid::from_u128(1));
        let member = |id, address: &str| MemberAddress {
            id,
            address: address.into(),
        };
        let us = member(3, "c:1");
        let told = |leader, members: &[MemberAddress]| {
            let facts = MemberFacts {
                cluster: at.cluster,
                lineage: at.lineage,
                ..MemberFacts::default()
            };
            let other = MemberStatus {
                facts,
                leader,
                members: members.to_vec(),
                ..MemberStatus::default()
            };
            left_out(&us, at, &other).unwrap_or_default()
        };
        let others = [member(1, "a:1"), member(2, "b:1")];
        assert!(told(1, &others).contains("was removed"));
        assert_eq!(
            told(0, &others),
            "",
            "a member without a leader may be out of date"
        );
        assert_eq!(told(1, std::slice::from_ref(&us)), "");
        assert!(told(1, &[member(3, "d:1")]).contains("is registered at d:1, and not at c:1"));
    }
}
