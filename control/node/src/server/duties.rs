//! What the leader does on its own: give the cluster its identity, notice daemons that fall silent,
//! give their maintenance and the place of their stores to others, empty the trash, drop snapshots that were kept, let volumes move.

use super::health::Transition;
use super::node::Node;
use super::{kept, maintenance, mover, pauses, replacement, trash};
use crate::raft::record;
use control_api::wall_clock::unix_ms;
use control_api::{Liveness, Reporter, ResilverOutcome, ResilverReport};
use control_state::{Command, Envelope, Subject};
use shardmap::level::Level;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::yield_now;
use tokio::time::MissedTickBehavior;

/// Before trying again what a lost leadership or quorum prevented.
const RETRY: Duration = Duration::from_secs(1);

/// Runs as long as the member.
pub(super) async fn run(node: Rc<Node>) {
    loop {
        node.until_serving(true).await;
        // Daemons could not report while this member did not serve, so their timeouts start now.
        let now = node.now();
        node.health.borrow_mut().begin(now);
        node.lists.borrow_mut().clear();
        node.members.borrow_mut().begin(now);
        node.bump_reported();
        tokio::select! {
            () = lead(&node) => {}
            () = node.until_serving(false) => {}
        }
    }
}

async fn lead(node: &Rc<Node>) {
    while !identify(node).await {
        tokio::time::sleep(RETRY).await;
    }
    let mut look = tokio::time::interval(maintenance::LOOK);
    let mut soon = tokio::time::interval(mover::SOON);
    soon.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lately = None;
    loop {
        let next = node.health.borrow().next_deadline();
        node.awaited.set(next);
        let due = async {
            match next {
                None => std::future::pending().await,
                Some(at) => tokio::time::sleep_until(node.instant(at).into()).await,
            }
        };
        tokio::select! {
            () = due => {}
            () = node.deadline_moved.notified() => {}
            _ = look.tick() => look_around(node, &mut lately).await,
            _ = soon.tick(), if lately.is_some() => move_on(node, &mut lately).await,
        }
        let overdue = node.health.borrow_mut().on_time(node.now());
        node.tell(overdue);
    }
}

/// Does what is due. Most parts go through all volumes, so who has asked meanwhile is answered between them.
async fn look_around(node: &Rc<Node>, lately: &mut Option<Instant>) {
    maintenance::reassign(node).await;
    yield_now().await;
    trash::empty(node).await;
    yield_now().await;
    kept::drop_unneeded(node).await;
    yield_now().await;
    pauses::end(node).await;
    replacement::look(node);
    move_on(node, lately).await;
}

/// Lets volumes move, and notes when one has last begun to, or left: a small one is there in moments.
async fn move_on(node: &Rc<Node>, lately: &mut Option<Instant>) {
    if mover::go_on(node).await {
        *lately = Some(Instant::now());
    } else if lately.is_some_and(|at| at.elapsed() > maintenance::LOOK) {
        *lately = None;
    }
}

/// Makes sure that the cluster has its identity; true when it has.
async fn identify(node: &Rc<Node>) -> bool {
    if node.linearizable().await.is_some() {
        return false;
    }
    if node.machine.state().cluster.is_some() {
        return true;
    }
    let level = node.first_level().await;
    tracing::info!("the cluster begins at {level}, which all members know");
    let begin = Command::InitCluster {
        uuid: node.cluster(),
        name: node.config.cluster_name.clone(),
    };
    node.propose_at(level, begin).await
}

impl Node {
    pub(super) fn bump_reported(&self) {
        self.reported.send_modify(|version| *version += 1);
    }

    /// Proposes a command of the leader itself; true when it is committed.
    pub(super) async fn propose(self: &Rc<Self>, command: Command) -> bool {
        self.propose_at(self.level(), command).await
    }

    async fn propose_at(self: &Rc<Self>, level: Level, command: Command) -> bool {
        let Some(raft) = self.raft() else {
            return false;
        };
        let sequence = self.own_sequence.get() + 1;
        self.own_sequence.set(sequence);
        let envelope = Envelope {
            level,
            client: self.own_client,
            sequence,
            at_unix_ms: unix_ms(),
            command,
        };
        let bytes = record::encode(level, &envelope).map_or(usize::MAX, |e| e.len());
        self.commit(raft, envelope, bytes).await.is_ok()
    }

    /// Puts transitions of the leader's memory into the event log, in the background.
    pub(super) fn tell(self: &Rc<Self>, transitions: Vec<Transition>) {
        if transitions.is_empty() {
            return;
        }
        self.bump_reported();
        let node = Rc::clone(self);
        self.spawn(async move {
            for transition in transitions {
                let (subject, text) = node.describe(&transition);
                // A note that cannot be committed now is not worth keeping for later.
                if !node.propose(Command::Note { subject, text }).await {
                    return;
                }
            }
        });
    }

    fn describe(&self, transition: &Transition) -> (Subject, String) {
        match transition {
            Transition::Liveness(of, liveness) => self.describe_liveness(*of, *liveness),
            Transition::TwinRefused(of) => {
                let (subject, who) = self.name_of(*of);
                let what =
                    "a second process with its identity was refused: was its machine copied?";
                (subject, format!("{who}: {what}"))
            }
            Transition::CopyRefused(store, server) => {
                let state = self.machine.state();
                let (store_name, server) = (state.store_name(*store), state.server_name(*server));
                let text = format!(
                    "{server} has a copy of {store_name}, which is served already: the copy was refused"
                );
                (Subject::Store(*store), text)
            }
            Transition::Replaced(store) => {
                let name = self.machine.state().store_name(*store);
                let text = format!("{name} is away for long: other stores take its place");
                (Subject::Store(*store), text)
            }
            Transition::ResilverBegan(r) => {
                let bytes = r.total_bytes;
                self.describe_resilver(r, &format!("began, {bytes} bytes to look at"))
            }
            Transition::ResilverEnded(r) => {
                let how = match r.outcome {
                    ResilverOutcome::Complete => "complete",
                    ResilverOutcome::Failed | ResilverOutcome::Running => "given up for now",
                };
                let took_ms = r.ended_unix_ms.saturating_sub(r.started_unix_ms);
                let bytes = r.done_bytes;
                self.describe_resilver(r, &format!("{how}: {bytes} bytes in {took_ms} ms"))
            }
        }
    }

    /// What events call a daemon.
    pub(super) fn name_of(&self, of: Reporter) -> (Subject, String) {
        let state = self.machine.state();
        match of {
            Reporter::Server(id) => (
                Subject::Server(id),
                format!("server {}", state.server_name(id)),
            ),
            Reporter::Host(id) => (Subject::Host(id), format!("host {}", state.host_name(id))),
        }
    }

    fn describe_liveness(&self, of: Reporter, liveness: Liveness) -> (Subject, String) {
        let (subject, who) = self.name_of(of);
        let what = match liveness {
            Liveness::Online | Liveness::Unknown => "is online again",
            Liveness::Suspect => "is suspect: its reports have stopped",
            Liveness::Offline => "is offline",
        };
        (subject, format!("{who} {what}"))
    }

    fn describe_resilver(&self, r: &ResilverReport, what: &str) -> (Subject, String) {
        let state = self.machine.state();
        let (volume, store) = (state.volume_name(r.volume), state.store_name(r.store));
        (
            Subject::Volume(r.volume),
            format!("resilver of volume {volume} to {store} {what}"),
        )
    }
}
