//! Bootstraps a new cluster.
//!
//! The member with the lowest id does this, once, and only when *every* configured member answers and none of them is
//! running in a cluster. A member that later loses its directory finds the others running, so it waits without voting
//! or bootstrapping. So does a member that finds metadata backups of the cluster in a bucket
//! ([`super::NodeConfig::asks_before_it_begins`]).
//!
//! Each step can be repeated after a crash: the marker is written first, members that have neither voted nor logged can
//! be adopted again, and openraft initialises only an empty log.

use super::node::{Node, NodeConfig};
use crate::raft::network::enter;
use crate::raft::progress::Progress;
use control_api::link::Link;
use control_api::{MemberAddress, MemberFacts, Stage};
use control_leader::members::Place;
use openraft::BasicNode;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use ubs_capnp::control_capnp::member;
use ubs_capnp::wire::{Wire as _, Written as _};
use uuid::Uuid;

/// The interval between attempts to bootstrap. No polling happens once the cluster is running.
const RETRY: Duration = Duration::from_millis(500);
/// The timeout for one request to another member.
const EXCHANGE: Duration = Duration::from_secs(3);

/// Runs until the member is running in a cluster.
pub(super) async fn run(node: Rc<Node>) {
    let lowest = node.config.members.iter().map(|m| m.id).min();
    loop {
        let facts = node.facts();
        if facts.stage == Stage::Running {
            say(&node, String::new());
            return;
        }
        if lowest != Some(node.config.id) {
            say(
                &node,
                format!(
                    "waits for member {} to create the cluster",
                    lowest.unwrap_or(0)
                ),
            );
            // This member has nothing to do, whether it is adopted or not. The first applied entry clears the note.
            let mut applied = node.machine.applied();
            drop(applied.changed().await);
            continue;
        }
        match begin(&node, &facts).await {
            Ok(()) => {}
            Err(why) => say(&node, why),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Sets the note that says what the member is waiting for. It appears in the status, and is logged once.
fn say(node: &Node, what: String) {
    if *node.note.borrow() == what {
        return;
    }
    if !what.is_empty() {
        tracing::info!("member {}: {what}", node.config.id);
    }
    *node.note.borrow_mut() = what;
}

async fn begin(node: &Node, own: &MemberFacts) -> Result<(), String> {
    node.may_begin.borrow().clone()?;
    let members = &node.config.members;
    let mut others = Vec::new();
    for peer in members.iter().filter(|m| m.id != node.config.id) {
        let link = connect(peer).await?;
        let facts = ask_facts(&node.config, &link, peer).await?;
        check_peer(peer, &facts)?;
        others.push((peer, link));
    }
    let cluster = if own.cluster == Uuid::nil() {
        Uuid::new_v4()
    } else {
        own.cluster
    };
    let at = Place::first(cluster);
    node.adopt(at, members).await.map_err(|e| e.to_string())?;
    for (peer, link) in &others {
        ask_adopt(&node.config, link, peer, at, members).await?;
    }
    let raft = node.raft().ok_or("consensus has not started")?;
    let nodes: BTreeMap<u64, BasicNode> = members
        .iter()
        .map(|m| (m.id, BasicNode::new(&m.address)))
        .collect();
    raft.initialize(nodes)
        .await
        .map_err(|e| format!("cannot create the cluster: {e}"))?;
    tracing::info!(%cluster, members = members.len(), "created the cluster");
    Ok(())
}

fn check_peer(peer: &MemberAddress, facts: &MemberFacts) -> Result<(), String> {
    if facts.id != peer.id {
        return Err(format!(
            "{} should be member {} and says that it is member {}; correct [[member]] in its \
             configuration or ours",
            peer.address, peer.id, facts.id
        ));
    }
    if facts.stage == Stage::Running {
        return Err(format!(
            "the data directory here is empty while member {} is running in cluster {}: a member that lost its data \
             must not vote; put its own directory back if it still exists, or wait until it is admitted again",
            peer.id, facts.cluster
        ));
    }
    Ok(())
}

pub(super) async fn connect(peer: &MemberAddress) -> Result<Link, String> {
    Link::connect(&peer.address, EXCHANGE)
        .await
        .map_err(|e| format!("waits for member {} at {}: {e}", peer.id, peer.address))
}

/// Requests the `Member` interface at the oldest supported level. These calls are the same at every level.
pub(super) fn greet(config: &NodeConfig, link: &Link) -> member::Client {
    let levels = &config.levels;
    enter(link, *levels.start(), *levels.end())
}

pub(super) async fn ask_facts(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
) -> Result<MemberFacts, String> {
    let asked = async {
        let response = greet(config, link).facts_request().send().promise.await?;
        MemberFacts::get(response.get()?.get_facts())
    };
    within(peer, asked).await
}

pub(super) async fn ask_adopt(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
    at: Place,
    members: &Vec<MemberAddress>,
) -> Result<(), String> {
    let mut request = greet(config, link).adopt_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_lineage(at.lineage);
    request.get().set_life(at.life);
    request.get().set_members(members.put()).done();
    within(peer, async { request.send().promise.await.map(drop) }).await
}

/// Asks the member with the Raft id `receiver` to stand for election.
pub(super) async fn ask_lead(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
    at: Place,
    receiver: u64,
) -> Result<(), String> {
    let mut request = greet(config, link).lead_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_receiver(receiver);
    request.get().set_lineage(at.lineage);
    within(peer, async { request.send().promise.await.map(drop) }).await
}

/// What another member remembers about this one, and about the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recalled {
    /// The latest progress that this member has acknowledged to it.
    pub(super) promised: Progress,
    pub(super) committed: Progress,
}

/// Asks another member what this one has acknowledged to it.
pub(super) async fn ask_recall(
    config: &NodeConfig,
    peer: &MemberAddress,
    (at, us): (Place, u64),
) -> Result<Recalled, String> {
    let link = connect(peer).await?;
    let mut request = greet(config, &link).recall_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_member(us);
    request.get().set_lineage(at.lineage);
    let asked = async {
        let response = request.send().promise.await?;
        let response = response.get()?;
        Ok(Recalled {
            promised: Progress::get(response.get_promised())?,
            committed: Progress::get(response.get_committed())?,
        })
    };
    within(peer, asked).await
}

async fn within<T>(
    peer: &MemberAddress,
    asked: impl Future<Output = Result<T, capnp::Error>>,
) -> Result<T, String> {
    match tokio::time::timeout(EXCHANGE, asked).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(e)) => Err(format!(
            "member {} at {}: {}",
            peer.id, peer.address, e.extra
        )),
        Err(_) => Err(format!(
            "member {} at {} does not answer",
            peer.id, peer.address
        )),
    }
}
