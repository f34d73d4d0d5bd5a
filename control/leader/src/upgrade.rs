//! Tracks the newest *level* (version of metad's state and commands) that each daemon supports, and decides whether the
//! cluster may be upgraded to the next level.
//!
//! A daemon states its level when it connects. A program that states none supports the first level only.

use crate::LeaderView;
use control_api::{Liveness, ProgramKind, ProgramView, Question, Reporter, UpgradeView};
use control_state::{ClientId, Command, Envelope, Refusal, RefusalCode, Reply, apply};
use shardmap::level::Level;
use uuid::Uuid;

/// The program at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// Its name and version, such as `storaged/0.1.0`.
    pub name: String,
    /// The newest level that it supports.
    pub max_level: Level,
}

impl Program {
    /// Describes a connected program. `max_level` is 0 if the program did not state a level.
    pub fn new(name: String, max_level: u16) -> Self {
        let max_level = Level(max_level).max(Level::FIRST);
        Self { name, max_level }
    }

    /// Returns whether the program is storaged or clientd, as opposed to a tool.
    pub fn is_daemon(&self) -> bool {
        let (program, _) = self.name.split_once('/').unwrap_or((&self.name, ""));
        matches!(program, "storaged" | "clientd")
    }
}

/// Returns the level at which a new cluster starts: the highest one that all its members support.
pub fn first_level(members: &[ProgramView]) -> Level {
    let known = members.iter().map(|m| m.max_level.unwrap_or(Level::FIRST));
    known.min().unwrap_or(Level::FIRST)
}

/// Returns a running member that could not apply the entries of this level.
pub fn older_member(members: &[ProgramView], level: Level) -> Option<&ProgramView> {
    members
        .iter()
        .find(|m| m.max_level.is_some_and(|known| known < level))
}

/// Refuses a daemon that does not support the cluster's level, because it would misinterpret the answers.
pub fn check_program(level: Level, of: &Program, question: &Question) -> Result<(), Refusal> {
    if of.max_level >= level || !is_of_daemon(question) {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::Schema,
        format!(
            "{} supports only {}, but the cluster is at {level}",
            of.name, of.max_level
        ),
        "install the release that metad runs",
    ))
}

/// Returns whether only daemons send this request. `Attach` is included because an older clientd ignores the newer
/// fields of a grant.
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

impl LeaderView<'_> {
    /// Returns whether some daemon has not reported its level to this leader yet, and may be about to.
    pub fn expects_reports(&self) -> bool {
        let servers = self.state.servers.keys().copied().map(Reporter::Server);
        let hosts = self.state.hosts.iter().filter(|(_, h)| !h.is_standard());
        let mut all = servers.chain(hosts.map(|(id, _)| Reporter::Host(*id)));
        all.any(|of| self.health.program(of).is_none() && !self.health.is_silent(self.now, of))
    }

    pub fn daemons(&self) -> Vec<ProgramView> {
        let view = |kind, id: u32, name: &str, of: Reporter| {
            let program = self.health.program(of);
            ProgramView {
                kind,
                id: id.into(),
                name: name.to_owned(),
                version: program.map(|p| p.name.clone()).unwrap_or_default(),
                max_level: program.map(|p| p.max_level),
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

    /// Refuses a command that raises the level if that would lock out a member or daemon that is in use. `member` is
    /// the leader's own id.
    pub fn check_level_raise(
        &self,
        member: u64,
        upgrade: &UpgradeView,
        command: &Command,
    ) -> Result<(), Refusal> {
        let Command::SetLevel {
            level,
            without,
            without_members,
        } = command
        else {
            return Ok(());
        };
        if *level > upgrade.max_level {
            return Err(Refusal::new(
                RefusalCode::Schema,
                format!(
                    "member {member} of metad supports {}, not {level}",
                    upgrade.max_level
                ),
                "install the newer release on all members first",
            ));
        }
        let is_excluded_but_online = |p: &&ProgramView| match p.kind {
            ProgramKind::Member => without_members.contains(&p.id) && p.max_level.is_some(),
            ProgramKind::Server => without
                .iter()
                .any(|id| u64::from(id.0) == p.id && self.server_liveness(*id) == Liveness::Online),
            ProgramKind::Host => false,
        };
        if let Some(online) = upgrade.programs.iter().find(is_excluded_but_online) {
            return Err(Refusal::new(
                RefusalCode::Schema,
                format!("{online} and is online"),
                "install the newer release there; only offline servers and members can be excluded",
            ));
        }
        upgrade.check_supported(*level, without, without_members)?;
        self.try_raise(*level, command)
    }

    /// Refuses what the state machine would refuse. Otherwise the log would contain an entry of the next level, and the
    /// operator could not go back to the previous release.
    fn try_raise(&self, level: Level, command: &Command) -> Result<(), Refusal> {
        let mut state = self.state.clone();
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
