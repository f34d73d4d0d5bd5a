//! Which programs know which level, and whether the next one may be used.
//!
//! The leader's memory has what daemons said when they connected; members are asked. An older program
//! says nothing of levels and knows the first.

use super::node::Node;
use super::views::Scene;
use crate::raft::Raft;
use control_api::client::ask_over;
use control_api::link::Link;
use control_api::{
    Answer, Liveness, MemberAddress, MemberStatus, ProgramKind, ProgramView, Question, Reporter,
    UpgradeView,
};
use control_state::{ClientId, Command, Envelope, Refusal, RefusalCode, Reply, apply};
use shardmap::level::Level;
use std::rc::Rc;
use std::time::Duration;
use uuid::Uuid;

/// For one question to another member.
const EXCHANGE: Duration = Duration::from_secs(3);
/// For the first reports to a new leader: less than a client waits for an answer.
const FIRST_REPORTS: Duration = Duration::from_secs(3);

/// The program at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Program {
    /// Name and version, as `storaged/0.1.0`.
    pub(super) name: String,
    /// The newest level it knows.
    pub(super) knows: Level,
}

impl Program {
    /// `knows`: 0 if it says nothing of levels.
    pub(super) fn new(name: String, knows: u16) -> Self {
        let knows = Level(knows).max(Level::FIRST);
        Self { name, knows }
    }

    /// Whether it is one of those that every server and host has.
    pub(super) fn is_daemon(&self) -> bool {
        let (program, _) = self.name.split_once('/').unwrap_or((&self.name, ""));
        matches!(program, "storaged" | "clientd")
    }
}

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

/// Whether only daemons ask this. `Attach` is included because an older clientd ignores the newer fields of a grant.
const fn is_of_daemon(question: &Question) -> bool {
    matches!(
        question,
        Question::Report(_)
            | Question::WatchSlices { .. }
            | Question::WatchAttachments { .. }
            | Question::Command {
                command: Command::RegisterServer(_)
                    | Command::RegisterStore(_)
                    | Command::RegisterHost(_)
                    | Command::Attach { .. },
                ..
            }
    )
}

impl Scene<'_> {
    /// Whether a daemon has not said yet what it knows, and may be about to.
    fn expects_reports(&self) -> bool {
        let servers = self.state.servers.keys().copied().map(Reporter::Server);
        let hosts = self.state.hosts.iter().filter(|(_, h)| !h.is_standard());
        let mut all = servers.chain(hosts.map(|(id, _)| Reporter::Host(*id)));
        all.any(|of| self.health.program(of).is_none() && !self.health.is_silent(self.now, of))
    }

    fn daemons(&self) -> Vec<ProgramView> {
        let view = |kind, id: u32, name: &str, of: Reporter| {
            let program = self.health.program(of);
            ProgramView {
                kind,
                id: id.into(),
                name: name.to_owned(),
                version: program.map(|p| p.name.clone()).unwrap_or_default(),
                knows: program.map(|p| p.knows),
            }
        };
        let servers = self.state.servers.iter();
        let servers =
            servers.map(|(id, s)| view(ProgramKind::Server, id.0, &s.name, Reporter::Server(*id)));
        let hosts = self.state.hosts.iter().filter(|(_, h)| !h.is_standard());
        let hosts =
            hosts.map(|(id, h)| view(ProgramKind::Host, id.0, &h.name, Reporter::Host(*id)));
        servers.chain(hosts).collect()
    }
}

impl Node {
    /// The cluster's level, as far as this member has applied the log.
    pub(super) fn level(&self) -> Level {
        self.machine.state().level()
    }

    /// Refuses daemons that do not know the cluster's level: they would misunderstand what they are told.
    pub(super) fn check_program(&self, of: &Program, question: &Question) -> Result<(), Refusal> {
        let level = self.level();
        if of.knows >= level || !is_of_daemon(question) {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::Schema,
            format!("{} knows {}, the cluster is at {level}", of.name, of.knows),
            "install the release there that metad has",
        ))
    }

    /// For `ubsctl upgrade check`.
    pub(super) async fn upgrade_view(&self) -> UpgradeView {
        let ((), mut programs) = futures::join!(self.until_all_have_reported(), self.ask_members());
        programs.extend(self.scene(|scene| scene.daemons()));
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
            while self.scene(|scene| scene.expects_reports()) && reported.changed().await.is_ok() {}
        };
        // The others are told of as they are then.
        drop(tokio::time::timeout(FIRST_REPORTS, all).await);
    }

    /// The level that a new cluster begins with: what all its members know.
    pub(super) async fn first_level(&self) -> Level {
        let members = self.ask_members().await;
        let known = members.iter().map(|m| m.knows.unwrap_or(Level::FIRST));
        known.min().unwrap_or(Level::FIRST)
    }

    async fn ask_members(&self) -> Vec<ProgramView> {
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

    /// Whether the command, if it is one that raises the level, can be carried out without shutting
    /// anybody out who takes part.
    pub(super) async fn may_raise(&self, command: &Command) -> Result<(), Refusal> {
        let Command::SetLevel {
            level,
            without,
            without_members,
        } = command
        else {
            return Ok(());
        };
        let view = self.upgrade_view().await;
        if *level > view.knows {
            return Err(Refusal::new(
                RefusalCode::Schema,
                format!(
                    "member {} of metad knows {}, not {level}",
                    self.config.id, view.knows
                ),
                "install the newer release on all members first",
            ));
        }
        let there = |p: &&ProgramView| match p.kind {
            ProgramKind::Member => without_members.contains(&p.id) && p.knows.is_some(),
            ProgramKind::Server => without.iter().any(|id| {
                let liveness = self.scene(|s| s.server_liveness(*id));
                u64::from(id.0) == p.id && liveness == Liveness::Online
            }),
            ProgramKind::Host => false,
        };
        if let Some(there) = view.programs.iter().find(there) {
            return Err(Refusal::new(
                RefusalCode::Schema,
                format!("{there} and is there"),
                "install the newer release there; only what is gone can be left out",
            ));
        }
        view.check_known(*level, without, without_members)?;
        self.try_raise(*level, command)
    }
}

impl Node {
    /// Refuses what the state machine would refuse: the log would have an entry of the next level then, and
    /// the release before could not be put back.
    fn try_raise(&self, level: Level, command: &Command) -> Result<(), Refusal> {
        let mut state = self.machine.state().clone();
        let envelope = Envelope {
            level,
            client: ClientId(Uuid::nil()),
            sequence: 0,
            at_unix_ms: 0,
            command: command.clone(),
        };
        let index = state.applied_index;
        if let Reply::Refused(refusal) = apply(&mut state, index, envelope).0 {
            return Err(refusal);
        }
        Ok(())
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
