//! Defines the settings from which a local development cluster is created (`Plan`), and the description of each of its
//! daemons.

use crate::process::ProcessIdentity;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Clone, Debug)]
pub struct Plan {
    pub dir: PathBuf,
    /// The directory that holds the daemons' executables.
    pub programs: PathBuf,
    /// The number of metad members: 1 or 3.
    pub metads: u8,
    /// `raft.heartbeat_ms` of the members, or `None` for the default.
    pub heartbeat_ms: Option<u64>,
    pub storageds: u8,
    pub stores: u8,
    pub store_bytes: u64,
    /// The default front end of clientd, or `None` for a cluster without clientd.
    pub clientd: Option<FrontEnd>,
    /// Whether storaged and clientd get `io = "poll"`, because the machine does not allow io_uring.
    pub poll: bool,
}

/// How clientd serves an attachment that does not ask for a particular front end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontEnd {
    /// Needs root and the ublk driver.
    Ublk,
    /// Needs no privileges.
    Nbd,
}

/// The kind of a daemon. The variants are in start order.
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
    /// The file that receives its standard output and standard error.
    pub log: PathBuf,
    /// The address at which it serves its peers. For clientd, this is the address of NBD over TCP.
    pub address: SocketAddr,
    /// The address at which it serves `/metrics`.
    pub metrics: SocketAddr,
    /// Its most recently started process, if any.
    pub process: Option<ProcessIdentity>,
}

impl Daemon {
    /// Returns the last non-empty line of the daemon's log.
    pub fn last_log_line(&self) -> Option<String> {
        let text = std::fs::read_to_string(&self.log).ok()?;
        let last = text.lines().rev().find(|line| !line.trim().is_empty())?;
        Some(last.to_owned())
    }

    /// Returns the process if it is still running. Another process that has reused its ID does not count.
    pub fn alive(&self) -> Option<ProcessIdentity> {
        self.process.filter(|alive| alive.is_running())
    }
}
