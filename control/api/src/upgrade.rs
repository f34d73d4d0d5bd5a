//! Describes the progress of a rolling upgrade: the cluster's *level* (the version of metad's state and commands) and
//! the newest level that each daemon supports. The level can be raised only when the daemons support it.

use control_state::{Refusal, RefusalCode};
use serde::Serialize;
use shardmap::level::Level;
use shardmap::units::ServerId;
use std::collections::BTreeSet;
use std::fmt;
use ubs_capnp::Wire;

/// The role of a daemon in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Wire)]
#[wire(name = program::Kind)]
pub enum ProgramKind {
    Member,
    Server,
    Host,
}

/// A daemon of the cluster, with its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
#[wire(name = program)]
pub struct ProgramView {
    pub kind: ProgramKind,
    /// Id of the member, server or host.
    pub id: u64,
    /// Name of the server or host, address of the member.
    pub name: String,
    /// The version that the daemon reported. Empty if it has not reported to this leader.
    pub version: String,
    /// The newest level that it supports. `None` if it has not reported to this leader.
    #[serde(rename = "knows")]
    #[wire(name = knows)]
    pub max_level: Option<Level>,
}

impl fmt::Display for ProgramView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, name, .. } = self;
        match self.kind {
            ProgramKind::Member => write!(f, "member {id} of metad")?,
            ProgramKind::Server => write!(f, "server {name}")?,
            ProgramKind::Host => write!(f, "host {name}")?,
        }
        match self.max_level {
            Some(level) => write!(f, " ({}) supports {level}", self.version),
            None if self.kind == ProgramKind::Member => f.write_str(" does not answer"),
            None => f.write_str(" has not reported"),
        }
    }
}

/// The cluster's level, and the levels that its daemons support.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct UpgradeView {
    /// The cluster's current level.
    pub level: Level,
    /// The newest level that the leader supports.
    #[serde(rename = "knows")]
    #[wire(name = knows)]
    pub max_level: Level,
    /// All daemons of the cluster.
    pub programs: Vec<ProgramView>,
}

impl UpgradeView {
    /// Iterates over the daemons that are not known to support a level.
    pub fn behind(&self, level: Level) -> impl Iterator<Item = &ProgramView> {
        let programs = self.programs.iter();
        programs.filter(move |p| p.max_level.is_none_or(|known| known < level))
    }

    /// Refuses a level unless every daemon supports it, except for the servers and members that are left out.
    pub fn check_supported(
        &self,
        level: Level,
        without: &BTreeSet<ServerId>,
        without_members: &BTreeSet<u64>,
    ) -> Result<(), Refusal> {
        let counts = |p: &&ProgramView| match p.kind {
            ProgramKind::Member => !without_members.contains(&p.id),
            ProgramKind::Server => !without.iter().any(|id| u64::from(id.0) == p.id),
            ProgramKind::Host => true,
        };
        let behind = self.behind(level).filter(counts);
        let behind: Vec<String> = behind.map(ToString::to_string).collect();
        if behind.is_empty() {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::Schema,
            format!(
                "these programs do not support {level}: {}",
                behind.join("; ")
            ),
            "install the newer release there (`ubsctl upgrade check` says what to do about machines that no longer \
             exist)",
        ))
    }
}
