//! Defines the configuration of a metad member (`NodeConfig`), and checks its data directory at startup.

use super::marker::Marker;
use crate::raft::log::LogStore;
use crate::raft::machine::Machine;
use control_api::MemberAddress;
use control_api::key_files::{CLUSTER_KEY_FILE, KeyFileError};
use shardmap::level::Level;
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The member's id, starting at 1. It must be in `members`.
    pub id: u64,
    /// The directory for its log and snapshots. It must not be shared.
    pub data_dir: PathBuf,
    /// The name of the cluster, if this member bootstraps it.
    pub cluster_name: String,
    /// All members of the cluster, in any order, for bootstrapping it.
    pub members: Vec<MemberAddress>,
    /// The interval between the leader's heartbeats.
    pub heartbeat_ms: u64,
    /// The lower bound of the random election timeout, after which a follower without a leader stands for election.
    pub election_min_ms: u64,
    /// The upper bound of the election timeout.
    pub election_max_ms: u64,
    /// The number of log entries between snapshots. It bounds the replay at startup.
    pub snapshot_entries: u64,
    /// The size of the log's LMDB map, in bytes. The file is sparse.
    pub log_map_bytes: usize,
    /// The size of the snapshots' LMDB map, in bytes. The file is sparse.
    pub state_map_bytes: usize,
    /// A daemon that has not reported for this long is suspect.
    pub suspect_after_ms: u64,
    /// A daemon that has not reported for this long is offline.
    pub offline_after_ms: u64,
    /// A member whose directory has been empty for this long is admitted again.
    pub rejoin_after_ms: u64,
    /// Do not bootstrap a cluster until [`super::Node::allow_bootstrap`] permits it. The caller first checks whether
    /// the cluster existed before and all its members were lost.
    pub bootstrap_needs_permission: bool,
    /// The file of the cluster key, if it is not in `data_dir`. See [`Self::cluster_key_path`].
    pub cluster_key: Option<PathBuf>,
    /// Whether the member may accept plaintext connections. It does so only while the cluster does not require TLS.
    /// If it may not, a new cluster gets a key before it is created.
    pub allows_plaintext: bool,
    /// Whether a recovery or a restore keeps both keys of the key file, because their rotation is unfinished.
    pub keeps_previous_key: bool,
    /// The levels that the member supports. Only tests set it to something other than this release's levels.
    pub levels: RangeInclusive<Level>,
}

impl NodeConfig {
    /// Returns a configuration with the default timers and sizes.
    pub fn new(id: u64, data_dir: impl Into<PathBuf>, members: Vec<MemberAddress>) -> Self {
        let leader = control_leader::Config::default();
        Self {
            id,
            data_dir: data_dir.into(),
            cluster_name: "ublkstor".into(),
            members,
            heartbeat_ms: 250,
            election_min_ms: 750,
            election_max_ms: 1_000,
            snapshot_entries: 5_000,
            log_map_bytes: 2 << 30,
            state_map_bytes: 4 << 30,
            suspect_after_ms: leader.suspect_after_ms,
            offline_after_ms: leader.offline_after_ms,
            rejoin_after_ms: leader.rejoin_after_ms,
            bootstrap_needs_permission: false,
            cluster_key: None,
            allows_plaintext: true,
            keeps_previous_key: false,
            levels: Level::FIRST..=Level::NEWEST,
        }
    }

    /// Returns the file of the cluster key. The member speaks TLS as soon as that file exists.
    pub fn cluster_key_path(&self) -> PathBuf {
        let default = || self.data_dir.join(CLUSTER_KEY_FILE);
        self.cluster_key.clone().unwrap_or_else(default)
    }

    pub(super) const fn leader(&self) -> control_leader::Config {
        control_leader::Config {
            suspect_after_ms: self.suspect_after_ms,
            offline_after_ms: self.offline_after_ms,
            rejoin_after_ms: self.rejoin_after_ms,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("data directory {dir}: {source}")]
    Data { dir: String, source: io::Error },
    #[error(
        "data directory {dir} belongs to member {theirs}, the configuration says member {ours}; \
         give each member its own directory"
    )]
    OtherMember { dir: String, theirs: u64, ours: u64 },
    /// The directory has a log, but no marker that says which cluster it belongs to.
    #[error(
        "data directory {dir} has a log and no member.toml: it was damaged or only partly copied; restore \
         member.toml, or empty the directory and let the member join again"
    )]
    NoMarker { dir: String },
    /// The directory has a level that this release does not support.
    #[error("data directory {dir} is at {found}, this program supports {} to {}; \
        {}", known.start(), known.end(), remedy(*found, known))]
    Level {
        dir: String,
        /// The directory's level, or that of a command that has yet to be applied.
        found: Level,
        known: RangeInclusive<Level>,
    },
    #[error(transparent)]
    Key(#[from] KeyFileError),
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// Returns the remedy for a directory with an unsupported level.
fn remedy(found: Level, known: &RangeInclusive<Level>) -> String {
    if found > *known.end() {
        return "install the release that the other members have".into();
    }
    let next = found.next();
    format!(
        "install the intermediate release, which supports {found} and {next} (docs/internals/formats.md names it), \
         on all machines, run `ubsctl upgrade finish`, and then install this one"
    )
}

/// Refuses, without changing it, a directory whose state or unapplied commands have an unsupported level.
pub(super) fn check_levels(
    config: &NodeConfig,
    log: &LogStore,
    machine: &Machine,
    dir: &Path,
) -> Result<(), StartError> {
    let state = machine.state();
    let unapplied = log.levels_after(state.applied_index);
    let at = state.cluster.as_ref().map(|c| c.level);
    match unknown_level(at, &unapplied, &config.levels) {
        None => Ok(()),
        Some(found) => Err(StartError::Level {
            dir: dir.display().to_string(),
            found,
            known: config.levels.clone(),
        }),
    }
}

/// Returns an unsupported level of the state or of the unapplied commands. Commands below the state's level do not
/// count: they were in flight when the level was raised, and are applied at the state's level.
fn unknown_level(
    state: Option<Level>,
    unapplied: &BTreeSet<Level>,
    known: &RangeInclusive<Level>,
) -> Option<Level> {
    let first = state.or(unapplied.first().copied())?;
    let last = unapplied.last().map_or(first, |last| first.max(*last));
    [first, last].into_iter().find(|l| !known.contains(l))
}

pub(super) fn check_marker(
    marker: Option<&Marker>,
    config: &NodeConfig,
    log: &LogStore,
    dir: &Path,
) -> Result<(), StartError> {
    let dir = dir.display().to_string();
    match marker {
        Some(m) if m.node_id != config.id => Err(StartError::OtherMember {
            dir,
            theirs: m.node_id,
            ours: config.id,
        }),
        None if !log.is_untouched() => Err(StartError::NoMarker { dir }),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn commands_in_flight_during_a_level_raise_do_not_prevent_a_start() {
        let (of_11, of_12, of_13) = (Level(11), Level(12), Level(13));
        let next_release = |state, unapplied: &[Level]| {
            unknown_level(
                state,
                &unapplied.iter().copied().collect(),
                &(of_12..=of_13),
            )
        };
        assert_eq!(next_release(Some(of_12), &[of_11, of_12]), None);
        assert_eq!(next_release(Some(of_11), &[of_12]), Some(of_11));
        assert_eq!(next_release(None, &[of_11, of_12]), Some(of_11));
        assert_eq!(next_release(Some(of_12), &[Level(14)]), Some(Level(14)));
        assert_eq!(next_release(None, &[]), None);
    }
}
