//! Starts a cluster from a prepared state, to benchmark members at a size that commands would take hours to reach.

use super::config::NodeConfig;
use super::marker::Marker;
use super::recover::RecoverError;
use crate::raft::LogId;
use crate::raft::history::History;
use crate::raft::log::LogStore;
use control_leader::members::MemberIdentity;
use control_state::State;
use openraft::storage::RaftLogStorage as _;
use openraft::{BasicNode, CommittedLeaderId, Membership, StoredMembership, Vote};
use std::collections::BTreeMap;
use std::io;

/// Fills a member's empty directory as if its cluster had reached this state in the first term. Every member must get
/// the same state before any of them starts.
///
/// # Errors
/// Fails if the state is inconsistent, or the directory cannot be written.
pub async fn prepare_directory(config: &NodeConfig, state: State) -> Result<(), RecoverError> {
    let cluster = state.cluster.as_ref().map(|c| c.uuid);
    let cluster = cluster.ok_or_else(|| io::Error::other("a state without a cluster"))?;
    let first = config.members.iter().map(|m| m.id).min().unwrap_or(1);
    let last = LogId::new(CommittedLeaderId::new(1, first), state.applied_index);
    let nodes = config.members.iter();
    let nodes: BTreeMap<u64, BasicNode> =
        nodes.map(|m| (m.id, BasicNode::new(&m.address))).collect();
    let voters = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes);
    let history = History {
        state,
        last,
        membership: StoredMembership::new(Some(last), membership),
    };
    let dir = &config.data_dir;
    history.write_snapshot(&dir.join("state"), config.state_map_bytes, last.to_string())?;
    let mut log = LogStore::open(&dir.join("log"), config.log_map_bytes)?;
    log.save_vote(&Vote::new(1, first)).await?;
    log.close();
    Marker::new(MemberIdentity::first(cluster), config.id, &config.members).write(dir)?;
    Ok(())
}
