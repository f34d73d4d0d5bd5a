//! Drives [`control_leader::Leader`]: wakes it at its deadlines, and proposes its commands. It makes no decisions.

use super::node::Node;
use crate::raft::record;
use control_api::wall_clock::unix_ms;
use control_leader::{Leader, LeaderView, Outcome, Time, upgrade};
use control_state::{Command, Envelope, State};
use shardmap::level::Level;
use shardmap::units::Moment;
use std::rc::Rc;
use std::time::Duration;

/// The delay before the leader retries initializing the cluster.
const RETRY: Duration = Duration::from_secs(1);

/// Runs for the lifetime of the member.
pub(super) async fn run(node: Rc<Node>) {
    loop {
        node.until_serving(true).await;
        *node.policy.borrow_mut() = Leader::new(node.config.leader(), node.now());
        node.sent_states.borrow_mut().clear();
        node.bump_reported();
        tokio::select! {
            () = lead(&node) => {}
            () = node.until_serving(false) => {}
        }
    }
}

async fn lead(node: &Rc<Node>) {
    while !initialize_cluster(node).await {
        tokio::time::sleep(RETRY).await;
    }
    loop {
        let due = node.policy.borrow().next_deadline();
        if due > node.now() {
            tokio::select! {
                () = tokio::time::sleep_until(node.instant(due).into()) => {}
                () = node.deadline_moved.notified() => {}
            }
            continue;
        }
        tick(node).await;
        // Clients that have asked meanwhile are answered between two duties.
        tokio::task::yield_now().await;
    }
}

async fn tick(node: &Rc<Node>) {
    let began = node.now();
    let commands = node.with_policy(|leader, state, now| {
        let unix_ms = unix_ms();
        leader.tick(state, Time { now, unix_ms })
    });
    let tick_ns = node.now().since_ns(began);
    let committed = node.propose_in_order(commands).await;
    let outcome = Outcome { committed, tick_ns };
    node.policy.borrow_mut().on_outcome(node.now(), outcome);
}

/// Initializes the cluster if that has not been done yet. Returns true once it is initialized.
async fn initialize_cluster(node: &Rc<Node>) -> bool {
    if node.linearizable().await.is_some() {
        return false;
    }
    if node.machine.state().cluster.is_some() {
        return true;
    }
    let level = upgrade::first_level(&node.ask_members().await);
    let (uuid, name) = (node.cluster(), node.config.cluster_name.clone());
    let begin = match node.keys.ids().last().copied() {
        Some(key) => Command::InitSecureCluster { uuid, name, key },
        None => Command::InitCluster { uuid, name },
    };
    if !begin.is_known_at(level) {
        let needed = begin.required_level();
        tracing::warn!(
            "a cluster with a key needs {needed}; waiting until every member answers and supports it"
        );
        return false;
    }
    tracing::info!("initializing the cluster at {level}, which all members support");
    node.propose_at(level, begin).await
}

impl Node {
    pub(super) fn bump_reported(&self) {
        self.reported.send_modify(|version| *version += 1);
    }

    /// Reads the state together with the leader's memory.
    pub(super) fn with_view<T>(&self, read: impl FnOnce(&LeaderView<'_>) -> T) -> T {
        let (state, leader) = (self.machine.state(), self.policy.borrow());
        read(&leader.view(&state, self.now()))
    }

    /// Calls an entry point of the leader's policy. Afterwards it wakes the duties if their deadline is earlier now,
    /// and writes new events to the event log in the background.
    pub(super) fn with_policy<T>(
        self: &Rc<Self>,
        call: impl FnOnce(&mut Leader, &State, Moment) -> T,
    ) -> T {
        let (state, mut leader) = (self.machine.state(), self.policy.borrow_mut());
        let deadline = leader.next_deadline();
        let result = call(&mut leader, &state, self.now());
        if leader.next_deadline() < deadline {
            self.deadline_moved.notify_one();
        }
        let events = leader.take_events(&state);
        if !events.is_empty() && self.is_leader() {
            self.bump_reported();
            let node = Rc::clone(self);
            self.spawn(async move {
                node.propose_in_order(events).await;
            });
        }
        result
    }

    /// Stops at the first command that is not committed. Returns whether all of them were.
    async fn propose_in_order(self: &Rc<Self>, commands: Vec<Command>) -> bool {
        for command in commands {
            if !self.propose(command).await {
                return false;
            }
        }
        true
    }

    /// Proposes a command of the leader itself. Returns whether it was committed.
    pub(super) async fn propose(self: &Rc<Self>, command: Command) -> bool {
        let Command::SetLevel { level, .. } = command else {
            return self.propose_at(self.level(), command).await;
        };
        if let Some(member) = upgrade::older_member(&self.ask_members().await, level) {
            tracing::warn!(
                "the cluster had {level} before metad was restored, but {member}; install the newer release there"
            );
            return false;
        }
        self.propose_at(level.max(self.level()), command).await
    }

    pub(super) fn next_own_sequence(&self) -> u64 {
        self.own_sequence.set(self.own_sequence.get() + 1);
        self.own_sequence.get()
    }

    async fn propose_at(self: &Rc<Self>, level: Level, command: Command) -> bool {
        let Some(raft) = self.raft().filter(|_| self.lost_history().is_none()) else {
            return false;
        };
        let envelope = Envelope {
            level,
            client: self.own_client,
            sequence: self.next_own_sequence(),
            at_unix_ms: unix_ms(),
            command,
        };
        let bytes = record::encode(level, &envelope).map_or(usize::MAX, |e| e.len());
        self.commit(raft, envelope, bytes).await.is_ok()
    }
}
