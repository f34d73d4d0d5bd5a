//! What a cluster consists of.

use crate::process::Alive;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Clone, Debug)]
pub struct Plan {
    pub dir: PathBuf,
    /// Where the daemons' programs are.
    pub programs: PathBuf,
    /// metad members: 1 or 3.
    pub metads: u8,
    /// `raft.heartbeat_ms` of the members, or `None` for the default.
    pub heartbeat_ms: Option<u64>,
    pub storageds: u8,
    pub stores: u8,
    pub store_bytes: u64,
    /// The default front end of clientd, or `None` for a cluster without clientd.
    pub clientd: Option<FrontEnd>,
}

/// How clientd serves an attachment that does not ask for a particular front end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontEnd {
    /// Needs root and the ublk driver.
    Ublk,
    /// Needs no privileges.
    Nbd,
}

/// In the order in which they are started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Metad,
    Storaged,
    Clientd,
}

impl Kind {
    pub fn program(self) -> &'static str {
        match self {
            Self::Metad => "metad",
            Self::Storaged => "storaged",
            Self::Clientd => "clientd",
        }
    }
}

/// One daemon of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Daemon {
    /// Unique name: `metad1`, `storaged2`, `clientd`.
    pub name: String,
    pub kind: Kind,
    pub program: PathBuf,
    pub config: PathBuf,
    /// Where its standard error goes.
    pub log: PathBuf,
    /// Where it serves its peers. For clientd, this is where it serves NBD over TCP.
    pub address: SocketAddr,
    /// Where `/metrics` answers.
    pub metrics: SocketAddr,
    /// The process started last, if any.
    pub process: Option<Alive>,
}

impl Daemon {
    /// The last thing it said, if it said anything.
    pub fn last_words(&self) -> Option<String> {
        let text = std::fs::read_to_string(&self.log).ok()?;
        let last = text.lines().rev().find(|line| !line.trim().is_empty())?;
        Some(last.to_owned())
    }

    /// The process, if it still runs. A process id that was given to somebody else does not count.
    pub fn alive(&self) -> Option<Alive> {
        self.process.filter(|alive| alive.is_running())
    }
}
