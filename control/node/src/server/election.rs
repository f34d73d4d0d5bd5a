//! Runs [`crate::election`]: samples the Raft task, probes the other members, and starts elections.

use super::bootstrap::member_client;
use super::election_state::Leadership;
use super::node::Node;
use crate::election::{Membership, PeerState, Probe, Reached, Route, Sample};
use crate::raft::Raft;
use crate::raft::acknowledgements::Progress;
use control_api::link::Link;
use control_api::{Answer, MemberAddress};
use control_leader::members::member_of;
use openraft::ServerState;
use shardmap::units::Moment;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use ubs_capnp::wire::{Wire as _, Written as _};
use uuid::Uuid;

pub(super) const RAFT_HANGS: &str =
    "Raft does not respond on this member: check the disk of its data directory";

/// Whether a member is in contact with a majority of the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The member serves, hears a leader, or is connected to enough members to elect one.
    pub has_quorum: bool,
    /// The ids of the members that it cannot connect to, or that cannot connect to it.
    pub disconnected: Vec<u64>,
}

/// Runs for the lifetime of the member.
pub(super) async fn run(node: Rc<Node>) {
    let raft = node.raft_when_started().await;
    let mut metrics = raft.server_metrics();
    // An error from Raft means that it has stopped, which `Node::failed` reports.
    while let Some(sample) = sample_while_probing(&node, &raft).await {
        node.update_membership(&raft);
        let stands = {
            let mut core = node.elections.core.borrow_mut();
            core.on_sample(sample);
            core.should_stand(node.now(), Uuid::new_v4().as_bytes()[0])
        };
        start_probes(&node);
        if stands {
            tracing::info!("a majority has no leader: this member stands for election");
            if raft.trigger().elect().await.is_err() {
                break;
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(node.until_next_poll(), metrics.changed()).await {
            break;
        }
    }
    node.elections
        .leadership
        .send_replace(Leadership::default());
}

/// Samples the Raft task, which provides no sample while its disk hangs. Probes continue meanwhile, and a leader stops
/// serving.
async fn sample_while_probing(node: &Rc<Node>, raft: &Raft) -> Option<Sample> {
    let interval = Duration::from_millis(node.config.heartbeat_ms.div_ceil(2));
    let mut sample = pin!(node.sample(raft));
    loop {
        if let Ok(sample) = tokio::time::timeout(interval, &mut sample).await {
            return sample;
        }
        node.update_membership(raft);
        start_probes(node);
    }
}

/// Publishes the leadership, and starts the probes that are due.
fn start_probes(node: &Rc<Node>) {
    node.publish_leadership();
    let probes = node.elections.core.borrow_mut().start_probes(node.now());
    for probe in probes {
        let prober = Rc::clone(node);
        node.spawn(async move {
            prober.probe(&probe).await;
        });
    }
}

impl Node {
    fn until_next_poll(&self) -> Duration {
        let now = self.now();
        let at = self.elections.core.borrow().next_poll_at(now);
        Duration::from_nanos(at.since_ns(now))
    }

    async fn sample(&self, raft: &Raft) -> Option<Sample> {
        let state = raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
        let (vote, renewed) = state.await.ok()?;
        let last_entry = raft.data_metrics().borrow().last_log;
        Some(Sample {
            taken_at: self.now(),
            vote: Progress::new(&vote, 0),
            vote_renewed_at: renewed.map_or(Moment(0), |at| self.clock.moment(at.into_std())),
            last_entry: last_entry.map(Progress::from).unwrap_or_default(),
        })
    }

    fn update_membership(&self, raft: &Raft) {
        let metrics = raft.server_metrics().borrow().clone();
        let members = metrics.membership_config.membership();
        let addresses = members.nodes().map(|(id, node)| (*id, node.addr.clone()));
        let membership = Membership {
            us: metrics.id,
            is_leader: metrics.state == ServerState::Leader,
            voters: members.get_joint_config().clone(),
            addresses: addresses.collect(),
        };
        let mut core = self.elections.core.borrow_mut();
        core.on_membership(self.now(), membership);
    }

    fn publish_leadership(&self) {
        let (core, now) = (self.elections.core.borrow(), self.now());
        let current = Leadership {
            serves: core.serves(now),
            is_led: core.is_led(now),
        };
        let before = *self.elections.leadership.borrow();
        if before == current {
            return;
        }
        if before.serves && !current.serves && self.is_raft_leader() {
            tracing::warn!(
                "no majority of the members confirms this leader, so it stops serving; check its disk and its network"
            );
        }
        self.elections.leadership.send_replace(current);
    }

    /// Probes a member and records the result. Returns whether it answered.
    async fn probe(&self, probe: &Probe) -> bool {
        let reached = match &probe.route {
            Some(route) => {
                let socket = route.socket.to_string();
                self.probe_at(probe.id, &route.address, &socket).await
            }
            None => self.find_route(probe).await,
        };
        let has_answered = reached.is_some();
        let mut core = self.elections.core.borrow_mut();
        core.on_probed(self.now(), probe, reached);
        has_answered
    }

    /// Tries the replicated and the configured address at the same time, and prefers the replicated one.
    async fn find_route(&self, probe: &Probe) -> Option<Reached> {
        let Probe { id, replicated, .. } = probe;
        let configured = self.configured_address(member_of(*id));
        let fallback = async {
            let address = configured.filter(|address| address != replicated)?;
            self.probe_at(*id, address, address).await
        };
        let (first, second) = tokio::join!(self.probe_at(*id, replicated, replicated), fallback);
        first.or(second)
    }

    pub(super) fn configured_address(&self, member: u64) -> Option<&str> {
        let member = self.config.members.iter().find(|m| m.id == member)?;
        Some(&member.address)
    }

    /// Probes a member at one address. Uses a new connection each time, because a member that keeps its old connections
    /// but accepts no new ones cannot lead.
    async fn probe_at(&self, id: u64, address: &str, dial: &str) -> Option<Reached> {
        let timeout = Duration::from_millis(self.config.election_max_ms);
        let probe = async {
            #[cfg(test)]
            self.cuts.pass(id).await?;
            let link = self.keys.dialer.connect(dial, timeout).await?;
            let state = match self.ask_state(&link, id).await {
                Ok(state) => Some(state),
                Err(error) if error.kind == capnp::ErrorKind::Unimplemented => None,
                Err(error) => return Err(error),
            };
            let route = Route {
                address: address.to_owned(),
                socket: link.socket,
            };
            Ok(Reached { state, route })
        };
        let reached = tokio::time::timeout(timeout, probe).await.ok()?;
        let log = |error: &capnp::Error| tracing::debug!(%error, address, "a probe failed");
        reached.inspect_err(log).ok()
    }

    async fn ask_state(&self, link: &Link, id: u64) -> Result<PeerState, capnp::Error> {
        let mut request = member_client(&self.config, link).probe_request();
        request.get().set_cluster(self.cluster().put()).done();
        request.get().set_receiver(id);
        request.get().set_lineage(self.identity().lineage);
        let response = request.send().promise.await?;
        PeerState::get(response.get()?.get_state())
    }

    /// Returns whether this member can connect to a candidate. It votes only for such a candidate, because it will send
    /// clients there.
    pub(super) async fn can_connect_to(&self, candidate: u64) -> bool {
        let probe = self.elections.core.borrow().probe_before_vote(candidate);
        match probe {
            Some(probe) => self.probe(&probe).await,
            None => true,
        }
    }

    /// Returns whether Raft regards this member as the leader, which it does until it hears of a later term.
    fn is_raft_leader(&self) -> bool {
        self.raft()
            .is_some_and(|raft| raft.server_metrics().borrow().state == ServerState::Leader)
    }

    /// Returns whether this member leads, and a majority has confirmed that recently.
    pub(super) fn is_leader(&self) -> bool {
        self.elections.leadership.borrow().serves && self.is_raft_leader()
    }

    /// Waits until this member serves as the leader, or until it does not.
    pub(super) async fn until_serving(&self, serves: bool) {
        let mut leadership = self.elections.leadership.subscribe();
        let changed = leadership.wait_for(|now| now.serves == serves).await;
        changed.expect("the node owns the sender");
    }

    /// Waits for an answer, but sends the client elsewhere as soon as this member stops serving.
    pub(super) async fn while_serving(&self, answer: impl Future<Output = Answer>) -> Answer {
        tokio::select! {
            biased;
            answer = answer => answer,
            () = self.until_serving(false) => self.not_leader(),
        }
    }

    /// Returns the Raft id of this member if it serves, or of the leader that it hears.
    pub(super) fn current_leader(&self) -> Option<u64> {
        let vote = Progress::new(&self.raft()?.server_metrics().borrow().vote, 0);
        let is_alive = self.is_leader() || self.elections.core.borrow().hears(self.now(), vote);
        is_alive.then_some(vote.leader)
    }

    /// Returns where clients should go: to the current leader, or else to a member that says that it serves.
    pub(super) fn leader(&self) -> Option<MemberAddress> {
        let current = self.current_leader();
        let core = self.elections.core.borrow();
        let id = current.or_else(|| core.serving_peer())?;
        let metrics = self.raft()?.server_metrics().borrow().clone();
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(MemberAddress {
            id: member_of(id),
            address: core.address_of(id, &node.addr),
        })
    }

    /// Returns whether this member is in contact with a majority. Answers from memory, without waiting for the network
    /// or the disk.
    pub fn quorum(&self) -> Quorum {
        let core = self.elections.core.borrow();
        let disconnected: BTreeSet<u64> = core.disconnected().into_iter().map(member_of).collect();
        Quorum {
            has_quorum: core.has_quorum(self.now()),
            disconnected: disconnected.into_iter().collect(),
        }
    }

    /// Returns the status note of a member that has lost its quorum, or whose disk hangs.
    pub(super) fn quorum_note(&self) -> Option<String> {
        if self.elections.core.borrow().hangs(self.now()) {
            return Some(RAFT_HANGS.into());
        }
        let quorum = self.quorum();
        let ids: Vec<String> = quorum.disconnected.iter().map(u64::to_string).collect();
        let noun = if ids.len() == 1 { "member" } else { "members" };
        (!quorum.has_quorum && !ids.is_empty()).then(|| {
            format!(
                "no quorum: not connected to {noun} {}; start metad there, or check the network in both directions",
                ids.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod test;
