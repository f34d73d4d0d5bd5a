//! Performs the IO of a cluster upgrade: asks the metad members which *level* (version of the state and commands) they
//! support, and takes a Raft snapshot after the level was raised. The rules are in [`control_leader::upgrade`].

use super::node::Node;
use crate::raft::Raft;
use crate::raft::dialer::Dialer;
use control_api::client::ask_on_link;
use control_api::link::ACCESS_DENIED;
use control_api::{
    Answer, MemberAddress, MemberStatus, ProgramKind, ProgramView, Question, UpgradeView,
};
use control_state::{Command, Refusal};
use shardmap::level::Level;
use std::rc::Rc;
use std::time::Duration;

/// The timeout for one request to another member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new leader waits for the daemons' first reports. It is shorter than a client's answer timeout.
const FIRST_REPORTS: Duration = Duration::from_secs(3);

/// A member that is running, but does not accept this one's key, or its lack of one.
#[derive(Debug)]
pub(super) struct Denied;

/// Returns a member's status, or `None` if it does not answer.
pub(super) async fn ask_status(
    dialer: &Dialer,
    member: &MemberAddress,
    max_level: Level,
) -> Result<Option<MemberStatus>, Denied> {
    let asked = async {
        let link = dialer.connect(&member.address, REQUEST_TIMEOUT).await?;
        ask_on_link(&link, &Question::MemberStatus, "metad", max_level).await
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, asked).await {
        Ok(Ok(Answer::MemberStatus(status))) if status.info.id == member.id => Ok(Some(status)),
        Ok(Err(error)) if error.extra.contains(ACCESS_DENIED) => Err(Denied),
        Ok(_) | Err(_) => Ok(None),
    }
}

impl Node {
    /// Returns the cluster's level, as of this member's last applied entry.
    pub(super) fn level(&self) -> Level {
        self.machine.state().level()
    }

    /// Serves `ubsctl upgrade check`.
    pub(super) async fn upgrade_view(&self) -> UpgradeView {
        let ((), mut programs) = futures::join!(self.until_all_have_reported(), self.ask_members());
        programs.extend(self.with_view(|view| view.daemons()));
        UpgradeView {
            level: self.level(),
            max_level: *self.config.levels.end(),
            programs,
        }
    }

    /// Waits briefly until all live daemons have reported, which takes a moment after a leader change.
    async fn until_all_have_reported(&self) {
        let mut reported = self.reported.subscribe();
        let all = async {
            while self.with_view(|view| view.expects_reports()) && reported.changed().await.is_ok()
            {
            }
        };
        // Daemons that miss the timeout are listed as not having reported.
        drop(tokio::time::timeout(FIRST_REPORTS, all).await);
    }

    pub(super) async fn ask_members(&self) -> Vec<ProgramView> {
        let members = self.status().members;
        let asked = members.iter().map(|member| self.ask_member(member));
        futures::future::join_all(asked).await
    }

    /// Like `ask_status`, but answers locally for this member.
    pub(super) async fn status_of(&self, member: &MemberAddress) -> Option<MemberStatus> {
        if member.id == self.config.id {
            return Some(self.status());
        }
        let asked = ask_status(&self.keys.dialer, member, self.max_level());
        asked.await.unwrap_or_default()
    }

    /// Returns a member's version and level, which are empty if it does not answer.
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
            max_level: status.map(|s| s.max_level),
        }
    }

    fn max_level(&self) -> Level {
        *self.config.levels.end()
    }

    /// If the command raises the level, asks every member for its release and lets the leader's policy check it.
    pub(super) async fn check_level_raise(&self, command: &Command) -> Result<(), Refusal> {
        if !matches!(command, Command::SetLevel { .. }) {
            return Ok(());
        }
        let programs = self.upgrade_view().await;
        self.with_view(|view| view.check_level_raise(self.config.id, &programs, command))
    }
}

/// Takes a snapshot whenever the level was raised, so that the next release need not replay commands of the earlier
/// level. Runs for the lifetime of the member.
pub(super) async fn run(node: Rc<Node>) {
    let raft = node.raft_when_started().await;
    let mut level = node.machine.level();
    loop {
        let now = *level.borrow_and_update();
        if let Err(reason) = snapshot_of(&node, &raft, now).await {
            tracing::warn!(
                why = reason,
                "cannot take a Raft snapshot at {now}; the next regular snapshot will have that level"
            );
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
        // A snapshot that was already in progress may have the previous level, and then another one is needed.
        let next = metrics.wait_for(|m| m.snapshot != before).await;
        next.map_err(|e| e.to_string())?;
    }
    Ok(())
}
