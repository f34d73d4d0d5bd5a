//! Group commit: commands that arrive while a log entry is being made durable share the next entry, so that many
//! clients cost one `fdatasync` and not one each.
//!
//! openraft 0.9 appends an entry only when the previous one is durable. Without batching, the commands of 64 clients
//! would be written one after the other.

use super::COMMAND_BYTES_MAX;
use super::node::Node;
use crate::raft::{Batch, Raft};
use control_state::{Envelope, Reply};
use openraft::error::{ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, ServerState};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::oneshot;

const ENTRY_COMMANDS_MAX: usize = 64;
/// The maximum size of the commands in one entry, in bytes. The largest command fits on its own.
const ENTRY_BYTES_MAX: usize = COMMAND_BYTES_MAX;
/// The maximum number of entries in flight: one is made durable locally while the previous one is replicated.
const ENTRIES_MAX: usize = 2;

/// Why a command was not committed, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CommitError {
    /// The client must retry at another member.
    NotLeader,
    /// Whether it will be committed is not known.
    Unavailable(String),
}

/// The log index of the entry that holds the command, and the command's reply.
pub(super) type CommitResult = Result<(u64, Reply), CommitError>;

/// The commands that wait for an entry. The callers' permits bound their number.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: RefCell<VecDeque<Waiting>>,
    entries: Cell<usize>,
}

#[derive(Debug)]
struct Waiting {
    envelope: Envelope,
    bytes: usize,
    done: oneshot::Sender<CommitResult>,
}

impl Proposals {
    /// Takes the commands for the next entry. The batch is empty if none is waiting.
    fn take_entry(&self) -> (Batch, Vec<oneshot::Sender<CommitResult>>) {
        let mut waiting = self.waiting.borrow_mut();
        let (mut batch, mut callers, mut total_bytes) = (Vec::new(), Vec::new(), 0);
        while let Some(next) = waiting.front() {
            let fits =
                batch.len() < ENTRY_COMMANDS_MAX && total_bytes + next.bytes <= ENTRY_BYTES_MAX;
            if !batch.is_empty() && !fits {
                break;
            }
            let next = waiting.pop_front().expect("the queue is not empty");
            total_bytes += next.bytes;
            batch.push(next.envelope);
            callers.push(next.done);
        }
        (Batch(batch), callers)
    }
}

impl Node {
    /// Commits a command whose encoded size is `bytes`, alone or batched with others.
    pub(super) async fn commit(
        self: &Rc<Self>,
        raft: Raft,
        envelope: Envelope,
        bytes: usize,
    ) -> CommitResult {
        let (done, answer) = oneshot::channel();
        let waiting = Waiting {
            envelope,
            bytes,
            done,
        };
        self.waiting.waiting.borrow_mut().push_back(waiting);
        if self.waiting.entries.get() < ENTRIES_MAX {
            self.waiting.entries.set(self.waiting.entries.get() + 1);
            let node = Rc::clone(self);
            self.spawn(async move { node.write_entries(raft).await });
        }
        let stopped = || CommitError::Unavailable("the member is stopping".into());
        answer.await.unwrap_or_else(|_| Err(stopped()))
    }

    async fn write_entries(&self, raft: Raft) {
        loop {
            let (batch, callers) = self.waiting.take_entry();
            if callers.is_empty() {
                break;
            }
            send_replies(callers, self.write_entry(&raft, batch).await);
        }
        self.waiting.entries.set(self.waiting.entries.get() - 1);
    }

    /// Commits an entry and applies it locally. Returns its index and a reply for every command.
    pub(super) async fn write_entry(
        &self,
        raft: &Raft,
        batch: Batch,
    ) -> Result<(u64, Vec<Reply>), CommitError> {
        let _open = self.writing.read().await;
        let written = tokio::select! {
            biased;
            written = raft.client_write(batch) => written,
            () = until_deposed(raft) => {
                let reason = "this member is no longer the leader; the next leader may or may not commit the command";
                return Err(CommitError::Unavailable(reason.into()));
            }
        };
        let done = written.map_err(|e| match e {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => CommitError::NotLeader,
            e @ (RaftError::APIError(_) | RaftError::Fatal(_)) => {
                CommitError::Unavailable(e.to_string())
            }
        })?;
        Ok((done.log_id.index, done.data.0))
    }
}

/// Waits until this member has been the leader and no longer is. openraft 0.9 never answers a write whose entry was
/// replaced by a snapshot from the next leader.
async fn until_deposed(raft: &Raft) {
    let mut metrics = raft.server_metrics();
    // If the member is not the leader, the write itself fails. An error here means that Raft has stopped.
    let Ok(vote) = metrics
        .wait_for(|m| m.state == ServerState::Leader)
        .await
        .map(|m| m.vote)
    else {
        return;
    };
    let leads =
        |m: &RaftServerMetrics<u64, BasicNode>| m.state == ServerState::Leader && m.vote == vote;
    drop(metrics.wait_for(|m| !leads(m)).await);
}

fn send_replies(
    callers: Vec<oneshot::Sender<CommitResult>>,
    outcome: Result<(u64, Vec<Reply>), CommitError>,
) {
    match outcome {
        Ok((index, replies)) => {
            assert_eq!(
                replies.len(),
                callers.len(),
                "a reply for every command of entry {index}"
            );
            for (caller, reply) in callers.into_iter().zip(replies) {
                // A caller that has stopped waiting needs no answer.
                drop(caller.send(Ok((index, reply))));
            }
        }
        Err(reason) => {
            for caller in callers {
                drop(caller.send(Err(reason.clone())));
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::raft::link_cuts::Cut;
    use crate::server::NodeConfig;
    use control_api::MemberAddress;
    use control_state::{ClientId, Command, Subject};
    use shardmap::level::Level;
    use std::path::Path;
    use std::time::Duration;
    use tokio::net::TcpListener;
    use uuid::Uuid;

    /// Starts three members that purge their logs after a few entries.
    async fn three(dir: &Path) -> Vec<Rc<Node>> {
        let (mut listeners, mut all) = (Vec::new(), Vec::new());
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            all.push(MemberAddress { id, address });
            listeners.push(listener);
        }
        let mut nodes = Vec::new();
        for (member, listener) in all.iter().zip(listeners) {
            let config = NodeConfig {
                heartbeat_ms: 60,
                election_min_ms: 300,
                election_max_ms: 600,
                log_map_bytes: 64 << 20,
                state_map_bytes: 64 << 20,
                snapshot_entries: 10,
                ..NodeConfig::new(member.id, dir.join(member.id.to_string()), all.clone())
            };
            nodes.push(Node::start(config, listener).await.unwrap());
        }
        nodes
    }

    async fn leader_of(nodes: &[Rc<Node>]) -> Rc<Node> {
        loop {
            if let Some(node) = nodes.iter().find(|node| node.leads()) {
                return Rc::clone(node);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Commits entries without the old leader, until its next index is purged from the others' logs.
    async fn commit_without(left: &Node, others: &[Rc<Node>]) {
        let next = left.raft().unwrap().metrics().borrow().last_log_index;
        let raft = leader_of(others).await.raft().unwrap();
        while raft.metrics().borrow().purged.map(|id| id.index) <= next.map(|last| last + 1) {
            raft.client_write(Batch(Vec::new())).await.unwrap();
        }
    }

    async fn a_leader_is_cut_off_for_long() {
        let dir = tempfile::TempDir::new().unwrap();
        let nodes = three(dir.path()).await;
        let old = leader_of(&nodes).await;
        let is_old = |node: &Rc<Node>| Rc::ptr_eq(node, &old);
        let others: Vec<_> = nodes.iter().filter(|n| !is_old(n)).cloned().collect();
        for node in &others {
            node.cuts.cut(old.raft_id(), Cut::Reject);
            old.cuts.cut(node.raft_id(), Cut::Reject);
        }
        let raft = old.raft().unwrap();
        let written = old.write_entry(&raft, Batch(Vec::new()));
        let healed = async {
            commit_without(&old, &others).await;
            for node in &nodes {
                node.cuts.heal();
            }
        };
        let (written, ()) = tokio::join!(written, healed);
        assert!(
            matches!(written, Err(CommitError::Unavailable(_))),
            "{written:?}"
        );
        for node in nodes {
            node.stop().await;
        }
    }

    #[test]
    fn a_write_does_not_hang_when_a_snapshot_replaces_its_entry() {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().unwrap();
        let test = async {
            let test =
                tokio::time::timeout(Duration::from_secs(20), a_leader_is_cut_off_for_long());
            test.await.expect("the write must not hang");
        };
        tokio::task::LocalSet::new().block_on(&runtime, test);
    }

    fn wait(proposals: &Proposals, sequence: u64, bytes: usize) {
        let envelope = Envelope {
            level: Level::NEWEST,
            client: ClientId(Uuid::nil()),
            sequence,
            at_unix_ms: 0,
            command: Command::Note {
                subject: Subject::Cluster,
                text: String::new(),
            },
        };
        let (done, _) = oneshot::channel();
        proposals.waiting.borrow_mut().push_back(Waiting {
            envelope,
            bytes,
            done,
        });
    }

    fn sequences(batch: &Batch) -> Vec<u64> {
        batch.0.iter().map(|envelope| envelope.sequence).collect()
    }

    #[test]
    fn an_entry_takes_waiting_commands_in_order_up_to_its_limits() {
        let proposals = Proposals::default();
        for sequence in 0..70 {
            wait(&proposals, sequence, 10);
        }
        let (first, callers) = proposals.take_entry();
        assert_eq!(sequences(&first), (0..64).collect::<Vec<_>>());
        assert_eq!(callers.len(), 64);
        assert_eq!(
            sequences(&proposals.take_entry().0),
            (64..70).collect::<Vec<_>>()
        );
        assert!(proposals.take_entry().1.is_empty());
    }

    #[test]
    fn bytes_are_a_limit_too_and_the_largest_command_goes_alone() {
        let proposals = Proposals::default();
        for (sequence, bytes) in [
            (0, ENTRY_BYTES_MAX),
            (1, 1),
            (2, ENTRY_BYTES_MAX - 1),
            (3, 1),
        ] {
            wait(&proposals, sequence, bytes);
        }
        assert_eq!(sequences(&proposals.take_entry().0), [0]);
        assert_eq!(sequences(&proposals.take_entry().0), [1, 2]);
        assert_eq!(sequences(&proposals.take_entry().0), [3]);
    }
}
