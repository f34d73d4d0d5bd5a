//! Asks members which level they support, and takes a snapshot after the level was raised. The rules are in
//! [`control_leader::upgrade`].

use super::node::Node;
use crate::raft::Raft;
use control_api::client::ask_over;
use control_api::link::Link;
use control_api::{
    Answer, MemberAddress, MemberStatus, ProgramKind, ProgramView, Question, UpgradeView,
};
use control_state::{Command, Refusal};
use shardmap::level::Level;
use std::rc::Rc;
use std::time::Duration;

/// For one question to another member.
const EXCHANGE: Duration = Duration::from_secs(3);
/// For the first reports to a new leader: less than a client waits for an answer.
const FIRST_REPORTS: Duration = Duration::from_secs(3);

/// What a member says of itself and of what it knows; `None`: it does not answer.
pub(super) async fn ask_status(member: &MemberAddress, knows: Level) -> Option<MemberStatus> {
    let asked = async {
        let link = Link::connect(&member.address, EXCHANGE).await.ok()?;
        let asked = ask_over(&link, &Question::MemberStatus, "metad", knows);
        if let Answer::MemberStatus(status) = asked.await.ok()? {
            return Some(status);
        }
        None
    };
    let status = tokio::time::timeout(EXCHANGE, asked).await.ok().flatten();
    status.filter(|s| s.facts.id == member.id)
}

impl Node {
    /// The cluster's level, as far as this member has applied the log.
    pub(super) fn level(&self) -> Level {
        self.machine.state().level()
    }

    /// For `ubsctl upgrade check`.
    pub(super) async fn upgrade_view(&self) -> UpgradeView {
        let ((), mut programs) = futures::join!(self.until_all_have_reported(), self.ask_members());
        programs.extend(self.with_view(|view| view.daemons()));
        UpgradeView {
            level: self.level(),
            knows: *self.config.levels.end(),
            programs,
        }
    }

    /// Who has just begun to lead hears from everybody who is there within moments.
    async fn until_all_have_reported(&self) {
        let mut reported = self.reported.subscribe();
        let all = async {
            while self.with_view(|view| view.expects_reports()) && reported.changed().await.is_ok()
            {
            }
        };
        // The others are told of as they are then.
        drop(tokio::time::timeout(FIRST_REPORTS, all).await);
    }

    pub(super) async fn ask_members(&self) -> Vec<ProgramView> {
        let members = self.status().members;
        let asked = members.iter().map(|member| self.ask_member(member));
        futures::future::join_all(asked).await
    }

    /// The same, also of ourselves.
    pub(super) async fn status_of(&self, member: &MemberAddress) -> Option<MemberStatus> {
        if member.id == self.config.id {
            return Some(self.status());
        }
        ask_status(member, self.knows()).await
    }

    /// A member that does not answer has reported nothing.
    async fn ask_member(&self, member: &MemberAddress) -> ProgramView {
        let status = self.status_of(member).await;
        ProgramView {
            kind: ProgramKind::Member,
            id: member.id,
            name: member.address.clone(),
            version: status
                .as_ref()
                .map(|s| s.version.clone())
                .unwrap_or_default(),
            knows: status.map(|s| s.knows),
        }
    }

    fn knows(&self) -> Level {
        *self.config.levels.end()
    }

    /// If the command raises the level, asks every member for its release and lets the leader's policy check it.
    pub(super) async fn may_raise(&self, command: &Command) -> Result<(), Refusal> {
        if !matches!(command, Command::SetLevel { .. }) {
            return Ok(());
        }
        let programs = self.upgrade_view().await;
        self.with_view(|view| view.may_raise(self.config.id, &programs, command))
    }
}

/// Makes a snapshot whenever the level was raised, so that the next release need not apply commands as
/// they were before. Runs as long as the member.
pub(super) async fn run(node: Rc<Node>) {
    let raft = node.raft_when_started().await;
    let mut level = node.machine.level();
    loop {
        let now = *level.borrow_and_update();
        if let Err(why) = snapshot_of(&node, &raft, now).await {
            tracing::warn!(why, "no snapshot of {now}; one comes with the log's growth");
        }
        if level.changed().await.is_err() {
            return;
        }
    }
}

async fn snapshot_of(node: &Node, raft: &Raft, level: Level) -> Result<(), String> {
    let mut metrics = raft.metrics();
    while node.machine.snapshot_level().map_err(|e| e.to_string())? < level {
        let before = metrics.borrow_and_update().snapshot;
        let triggered = raft.trigger().snapshot().await;
        triggered.map_err(|e| e.to_string())?;
        // One that was under way already may be of the level before: then it takes another.
        let next = metrics.wait_for(|m| m.snapshot != before).await;
        next.map_err(|e| e.to_string())?;
    }
    Ok(())
}
