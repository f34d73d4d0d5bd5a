//! Performs the changes of metad's membership that [`control_leader::members`] decides, and detects when this member
//! has been removed.

use super::bootstrap::{ask_adopt, ask_info, connect};
use super::node::Node;
use super::removal::Removal;
use crate::raft::Raft;
use control_api::{
    Answer, DirectoryState, MemberAddress, MemberInfo, MemberStatus, MemberView, Stage,
};
use control_leader::members::{
    Evaluated, MemberIdentity, MemberState, MembershipView, Step, check_add, check_remove,
    incarnation_of,
};
use control_state::{Command, Refusal, Subject};
use openraft::{BasicNode, ChangeMembers};
use shardmap::level::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

/// The level from which the leader changes the membership. Earlier releases do not name the receiver of a message.
const MEMBERSHIP_CHANGES_LEVEL: Level = Level(12);
/// The number of polls within the delay before an emptied member is admitted.
const POLLS_PER_REJOIN: u32 = 6;
/// The poll interval while a membership change is in progress.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval while this member has no leader.
const LEADERLESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for committing one change. After it, the next poll continues the change.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs for the lifetime of the member.
pub(super) async fn run(node: Rc<Node>) {
    let raft = node.raft_when_started().await;
    let idle_interval = Duration::from_millis(node.config.rejoin_after_ms) / POLLS_PER_REJOIN;
    loop {
        let leads = node.is_leader() && node.level() >= MEMBERSHIP_CHANGES_LEVEL;
        let is_busy = leads && poll_members(&node, &raft).await;
        let found = node.check_if_removed(&raft).await;
        let has_changed = *node.removal.borrow() != found;
        if has_changed {
            node.warn_once(found.as_ref().map_or("", |found| &found.reason));
            *node.removal.borrow_mut() = found;
        }
        let is_led = node.is_led(&raft);
        let pause = match (is_busy, is_led) {
            (true, _) => idle_interval.min(BUSY_POLL_INTERVAL),
            // Poll often, because this member's clients are waiting to be redirected.
            (false, false) => idle_interval.min(LEADERLESS_POLL_INTERVAL),
            (false, true) => idle_interval,
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = node.member_wanted.notified() => {}
            () = node.until_leaderless(&raft), if is_led => {}
        }
    }
}

/// Polls the members, and takes one step if there is one. Returns whether the next poll should come soon.
async fn poll_members(node: &Rc<Node>, raft: &Raft) -> bool {
    let Ok(_alone) = node.changing.try_lock() else {
        return true;
    };
    let seen = node.membership_view(raft).await;
    if node.record_new_addresses(&seen).await {
        return true;
    }
    let poll = node.policy.borrow_mut().members().poll(node.now(), &seen);
    let is_busy = poll.is_busy();
    let Some(step) = poll.step else {
        return is_busy;
    };
    let what = format!("{step:?}");
    match perform_step(node, raft, &seen, step).await {
        Ok(()) => tracing::info!(what, "performed a step of a membership change"),
        Err(reason) => {
            tracing::warn!(
                what,
                why = reason,
                "a step of a membership change failed; retrying"
            );
            return false;
        }
    }
    true
}

async fn perform_step(
    node: &Rc<Node>,
    raft: &Raft,
    seen: &MembershipView,
    step: Step,
) -> Result<(), String> {
    match step {
        Step::Adopt(member, incarnation) => {
            let link = connect(&node.keys.dialer, &member).await?;
            let at = MemberIdentity {
                incarnation,
                ..node.identity()
            };
            let all = seen.desired_members().into_iter();
            let all: Vec<MemberAddress> = all
                .map(|(id, address)| MemberAddress { id, address })
                .collect();
            ask_adopt(&node.config, &link, &member, at, &all).await
        }
        Step::AddLearner(id, address) => {
            let learner = raft.add_learner(id, BasicNode::new(address), false);
            with_timeout(learner).await
        }
        // This is safe because each message names its receiver, so another process at that address refuses it.
        Step::SetAddress(id, address) => {
            let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
            with_timeout(raft.change_membership(ChangeMembers::SetNodes(nodes), true)).await
        }
        Step::SetVoters(voters, event_text) => {
            with_timeout(raft.change_membership(voters, false)).await?;
            if let Some(text) = event_text {
                tracing::info!("{text}");
                let subject = Subject::Cluster;
                // The note is only for the operator, and was logged above, so a failure is ignored.
                node.propose(Command::Note { subject, text }).await;
            }
            Ok(())
        }
        Step::RemoveLearners(ids) => {
            with_timeout(raft.change_membership(ChangeMembers::RemoveNodes(ids), false)).await
        }
        Step::TransferLeadership => {
            let next = node.transfer_leadership_to(raft, seen, None).await;
            next.map(drop).map_err(|refusal| refusal.to_string())
        }
    }
}

/// Waits for a membership change, with a timeout. The change may still be committed later, which the next poll detects.
async fn with_timeout<T, E: Display>(
    change: impl Future<Output = Result<T, E>>,
) -> Result<(), String> {
    let changed = tokio::time::timeout(TIMEOUT, change).await;
    let changed = changed.map_err(|_| "the membership change was not committed in time")?;
    changed.map(drop).map_err(|e| e.to_string())
}

/// Returns a message for the operator if the status of another member, which has a leader, shows that this member was
/// removed or has moved.
pub(super) fn removal_message(
    us: &MemberAddress,
    at: MemberIdentity,
    other: &MemberStatus,
) -> Option<String> {
    let theirs = (other.info.cluster, other.info.lineage);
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
    async fn check_if_removed(&self, raft: &Raft) -> Option<Removal> {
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
            let reason = removal_message(us, self.identity(), other)?;
            let mut current_members = other.members.iter();
            Some(Removal {
                reason,
                leader: current_members.find(|m| m.id == other.leader).cloned(),
                current_members: other.members.clone(),
            })
        });
        // The members that answered may be about to elect a leader, which will then remove this one.
        if found.is_some() || !answers.is_empty() {
            return found;
        }
        let before = self.removal.borrow().clone();
        let before = before.map(|before| Removal {
            leader: None,
            ..before
        });
        before.or_else(|| self.requested_removal(us.id, others))
    }

    /// Reports this member as removed if its own state shows that its removal was requested.
    fn requested_removal(&self, us: u64, others: Vec<MemberAddress>) -> Option<Removal> {
        let state = self.machine.state();
        let request = state.cluster.as_ref()?.members.get(&us)?;
        request.address.is_empty().then(|| Removal {
            reason: format!(
                "member {us} was removed, and no other member answers: stop it (`systemctl disable --now metad`)"
            ),
            leader: None,
            current_members: others,
        })
    }

    /// Collects the Raft membership and the status of every member, as input for a poll.
    pub(super) async fn membership_view(&self, raft: &Raft) -> MembershipView {
        let metrics = raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let index = |(id, log): (&u64, &Option<openraft::LogId<u64>>)| Some((*id, (*log)?.index));
        let matched = metrics.replication.iter().flatten().filter_map(index);
        let requests = self
            .machine
            .state()
            .cluster
            .as_ref()
            .map(|c| c.members.clone());
        let nodes = membership
            .nodes()
            .map(|(id, node)| (*id, node.addr.clone()));
        let mut seen = MembershipView {
            us: self.raft_id(),
            identity: self.identity(),
            voters: membership.get_joint_config().clone(),
            nodes: nodes.collect(),
            last_index: metrics.last_log_index.unwrap_or_default(),
            matched: matched.collect(),
            requests: requests.unwrap_or_default(),
            configured: self.config.members.clone(),
            answers: BTreeMap::new(),
        };
        let ours = seen.nodes.get(&seen.us).cloned();
        let asked: BTreeSet<String> = seen.addresses();
        let asked = asked.into_iter().filter(|at| Some(at) != ours.as_ref());
        let asked = asked.map(async |at| Some((at.clone(), self.info_at(at).await?)));
        let answers = futures::future::join_all(asked).await;
        seen.answers = answers.into_iter().flatten().collect();
        seen.answers.extend(ours.map(|at| (at, self.info())));
        seen
    }

    /// Returns the status of the process at an address, or `None` if it does not answer.
    pub(super) async fn info_at(&self, address: String) -> Option<MemberInfo> {
        let peer = MemberAddress { id: 0, address };
        let link = connect(&self.keys.dialer, &peer).await.ok()?;
        ask_info(&self.config, &link, &peer).await.ok()
    }

    /// Serves `ubsctl meta members`.
    pub(super) async fn answer_members(self: &Rc<Self>) -> Answer {
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        let seen = self.membership_view(&raft).await;
        let poll = self.policy.borrow_mut().members().poll(self.now(), &seen);
        let view = |member| self.view(&seen, member);
        Answer::Members(poll.members.into_iter().map(view).collect())
    }

    fn view(&self, seen: &MembershipView, member: Evaluated) -> MemberView {
        let Evaluated { at, id, state } = member;
        let role = match id {
            Some(id) if id == seen.us => "leader",
            // During a joint configuration, the cluster cannot yet rely on the new member's vote.
            Some(id) if seen.is_voter(id) && seen.voters.iter().all(|set| set.contains(&id)) => {
                "follower"
            }
            Some(_) => "learner",
            None => "waiting",
        };
        let note =
            if matches!(state, MemberState::Empty(_)) && self.level() < MEMBERSHIP_CHANGES_LEVEL {
                "is empty, and will be admitted when the upgrade is finished".into()
            } else {
                state.to_string()
            };
        let info = seen.answers.get(&at.address);
        let note = match info.map(|info| (info.stage, info.directory_state)) {
            Some((Stage::Blank, DirectoryState::Reverted)) => {
                format!("was reverted to an older copy of its directory, {note}")
            }
            _ => note,
        };
        MemberView {
            id: at.id,
            address: at.address,
            incarnation: id.map_or(0, incarnation_of),
            role: role.into(),
            note,
        }
    }

    /// Refuses an impossible `SetMember` command, and fills in which incarnations of the member have ended.
    pub(super) async fn check_set_member(&self, command: &mut Command) -> Result<(), Refusal> {
        let Command::SetMember {
            member,
            address,
            last_incarnation: over,
            ..
        } = command
        else {
            return Ok(());
        };
        let Some(raft) = self.raft() else {
            return Ok(()); // not the leader, which the next step reports
        };
        let seen = self.membership_view(&raft).await;
        *over = seen.last_incarnation_for(*member, address);
        if address.is_empty() {
            return check_remove(&seen, *member);
        }
        let there = self.info_at(address.clone()).await;
        check_add(&seen, *member, address, there.as_ref())?;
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
        let at = MemberIdentity::first(Uuid::from_u128(1));
        let member = |id, address: &str| MemberAddress {
            id,
            address: address.into(),
        };
        let us = member(3, "c:1");
        let message = |leader, members: &[MemberAddress]| {
            let info = MemberInfo {
                cluster: at.cluster,
                lineage: at.lineage,
                ..MemberInfo::default()
            };
            let other = MemberStatus {
                info,
                leader,
                members: members.to_vec(),
                ..MemberStatus::default()
            };
            removal_message(&us, at, &other).unwrap_or_default()
        };
        let others = [member(1, "a:1"), member(2, "b:1")];
        assert!(message(1, &others).contains("was removed"));
        assert_eq!(
            message(0, &others),
            "",
            "a member without a leader may be out of date"
        );
        assert_eq!(message(1, std::slice::from_ref(&us)), "");
        assert!(message(1, &[member(3, "d:1")]).contains("is registered at d:1, and not at c:1"));
    }
}
