//! Detects a member whose data directory was reverted to an old image, for example by a VM snapshot. Such a member has
//! forgotten its votes and the entries that it acknowledged.
//!
//! The other members remember them for as long as they run (see `raft/acknowledgements.rs`). A member
//! asks them before it joins Raft, and each of their messages repeats the information. If it finds that it was
//! reverted, it moves its directory aside and is admitted again like an emptied member.

use super::bootstrap::{RecordedProgress, ask_recorded_progress};
use super::config::NodeConfig;
use super::directory::{Directory, move_aside};
use super::node::Node;
use super::progress::progress;
use crate::raft::Raft;
use crate::raft::acknowledgements::Progress;
use crate::raft::dialer::Dialer;
use crate::raft::network::{Append, Ballot};
use control_api::{DirectoryState, MemberAddress};
use control_leader::members::{MemberIdentity, id_of, member_of};
use openraft::storage::RaftStateMachine as _;
use openraft::{BasicNode, StorageError};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long to wait for the other members' answers at startup. A late member sends the same information with its next
/// message.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the progress that this member has acknowledged to others, if it is later than what the directory holds.
#[expect(clippy::result_large_err, reason = "openraft defines the error")]
pub(super) async fn lost_progress(
    config: &NodeConfig,
    dialer: &Dialer,
    directory: &mut Directory,
) -> Result<Option<Progress>, StorageError<u64>> {
    let Some(marker) = &directory.marker else {
        return Ok(None);
    };
    let identity = marker.identity();
    let us = id_of(config.id, identity.incarnation);
    let named = directory.log.membership();
    let (_, before) = directory.machine.applied_state().await?;
    let members = named.unwrap_or_else(|| before.membership().clone());
    let nodes: BTreeMap<u64, BasicNode> = members.nodes().map(|(i, n)| (*i, n.clone())).collect();
    let mut listed = config.members.iter();
    let is_here = |m: &MemberAddress| {
        m.id == config.id && nodes.get(&us).is_some_and(|n| n.addr == m.address)
    };
    if !listed.any(is_here) {
        // The member has moved. The leader checks that this is its current directory before it uses the new address.
        return Ok(None);
    }
    let all = ask_others(config, dialer, (identity, us), &nodes, TIMEOUT).await;
    let latest = all.into_iter().map(|(_, known)| known.acknowledged).max();
    Ok(latest.filter(|latest| *latest > progress(&directory.log, &directory.machine)))
}

/// Asks the other members what they remember of this one, and returns the answers that arrive in time.
async fn ask_others(
    config: &NodeConfig,
    dialer: &Dialer,
    us: (MemberIdentity, u64),
    nodes: &BTreeMap<u64, BasicNode>,
    timeout: Duration,
) -> Vec<(u64, RecordedProgress)> {
    let others = nodes.iter().filter(|(id, _)| member_of(**id) != config.id);
    let asked = others.map(async |(id, node)| {
        let peer = MemberAddress {
            id: member_of(*id),
            address: node.addr.clone(),
        };
        let asked = ask_recorded_progress(config, dialer, &peer, us);
        let answer = tokio::time::timeout(timeout, asked).await;
        Some((peer.id, answer.ok()?.ok()?))
    });
    let answers = futures::future::join_all(asked).await;
    answers.into_iter().flatten().collect()
}

impl Node {
    /// Fails, and stops the member, if it has acknowledged a later progress (`known`) than its directory holds.
    pub(super) fn check_not_reverted(&self, known: Progress) -> Result<(), capnp::Error> {
        let ends = *self.is_reverted.borrow();
        if known <= progress(&self.log, &self.machine) && !ends {
            return Ok(());
        }
        let reason = reverted_message(self.config.id, known);
        if !ends {
            if let Err(error) = move_aside(&self.config.data_dir) {
                tracing::error!(%error, "cannot move the reverted data directory aside");
            }
            self.warn_once(&reason);
            self.is_reverted.send_replace(true);
        }
        Err(capnp::Error::failed(reason))
    }

    /// Returns a committed entry that another member knows of and that the candidate lacks. Such a candidate could win
    /// only if some members of the majority that had the entry were reverted.
    pub(super) async fn missing_committed_entry(
        &self,
        raft: &Raft,
        ask: &Ballot,
    ) -> Option<Progress> {
        let metrics = raft.server_metrics().borrow().clone();
        let members = metrics.membership_config.membership();
        let nodes = members.nodes().map(|(id, node)| {
            let address = self.elections.core.borrow().address_of(*id, &node.addr);
            (*id, BasicNode::new(address))
        });
        let candidate = ask.vote.leader_id.node_id;
        let nodes: BTreeMap<u64, BasicNode> = nodes.filter(|(id, _)| *id != candidate).collect();
        // A live member answers within milliseconds. Waiting longer for a dead one would let the next member stand for
        // election before this candidate has its votes.
        let timeout = Duration::from_millis(self.config.election_min_ms / 8);
        let us = (self.identity(), self.raft_id());
        let all = ask_others(&self.config, &self.keys.dialer, us, &nodes, timeout).await;
        let (other, known) = all.into_iter().max_by_key(|(_, known)| known.committed)?;
        if known.committed <= ask.last_log_id.map(Progress::from).unwrap_or_default() {
            return None;
        }
        let candidate = member_of(candidate);
        tracing::info!(
            "member {candidate} gets no vote: it lacks committed entries that member {other} has"
        );
        Some(known.committed)
    }

    /// Refuses a leader that lacks entries that are committed here. Raft assumes that no such leader exists.
    pub(super) fn check_not_diverged(&self, rpc: &Append) -> Result<(), capnp::Error> {
        if Progress::new(&rpc.vote, 0) < Progress::new(&self.log.vote(), 0) {
            return Ok(()); // a deposed leader, which Raft will reject
        }
        let committed = self.log.committed().map_or(0, |id| id.index);
        let committed = committed.max(self.applied_index());
        let before = rpc.prev_log_id.into_iter();
        let before = before.map(|id| (id.index, self.log.has_id(id)));
        let entries = rpc.entries.iter();
        let entries = entries.map(|entry| (entry.log_id.index, self.log.has(entry)));
        let all = before.chain(entries);
        let all: Vec<_> = all.take_while(|(index, _)| *index <= committed).collect();
        let Some((other, _)) = all.iter().find(|(_, is_same)| *is_same == Some(false)) else {
            let has_all = all.last() == Some(&(committed, Some(true)));
            if has_all && self.directory_state.get() == DirectoryState::Diverged {
                self.directory_state.set(DirectoryState::Normal);
                self.warn_once("");
            }
            return Ok(());
        };
        let leader = member_of(rpc.vote.leader_id.node_id);
        let reason = format!(
            "member {} has committed entries, up to {committed}, that the leader, member {leader}, lacks (entry \
             {other} differs there): a majority of the members was reverted to older copies of their directories. To \
             keep this member's entries, stop the others, use `metad --recover` here, and start them with empty \
             directories; to continue without those entries, start this member with an empty directory",
            self.config.id
        );
        self.directory_state.set(DirectoryState::Diverged);
        self.warn_once(&reason);
        Err(capnp::Error::failed(reason))
    }
}

/// Returns the message for the operator about a reverted directory.
pub(super) fn reverted_message(member: u64, known: Progress) -> String {
    format!(
        "the data directory of member {member} is an older copy: it ends before entry {} of term {}, which this \
         member has acknowledged or voted in; the directory is moved aside, and the member is admitted again as if \
         it were empty",
        known.index, known.term
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::raft::{Batch, Entry};
    use openraft::{EntryPayload, Vote};

    async fn one_leader_diverges_and_another_one_matches() {
        let dir = tempfile::TempDir::new().unwrap();
        let node = Node::alone(dir.path()).await;
        while node.committed().index < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // No entry is written before the next `await`.
        let committed = node.committed().index.max(node.applied_index());
        let mut entries = node.log.entries_after(0);
        entries.retain(|entry| entry.log_id.index <= committed);
        let receive = |entries: &[Entry]| {
            node.check_not_diverged(&Append {
                vote: Vote::new_committed(99, 2),
                prev_log_id: None,
                entries: entries.to_vec(),
                leader_commit: None,
            })
        };
        let mut others = entries.clone();
        others.last_mut().unwrap().payload = EntryPayload::Normal(Batch(Vec::new()));
        let reason = receive(&others).unwrap_err().to_string();
        assert!(reason.contains("differs there"), "{reason}");
        receive(&entries[..1]).unwrap();
        assert_eq!(
            node.info().directory_state,
            DirectoryState::Diverged,
            "the leader has not sent all committed entries"
        );
        receive(&entries).unwrap();
        assert_eq!(node.info().directory_state, DirectoryState::Normal);
        assert_eq!(node.status().note, "");
        node.stop().await;
    }

    #[test]
    fn a_diverged_entry_is_reported_until_a_leader_has_the_right_one() {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().unwrap();
        let test = one_leader_diverges_and_another_one_matches();
        tokio::task::LocalSet::new().block_on(&runtime, test);
    }
}
