//! Bootstraps a new cluster.
//!
//! The member with the lowest id does this, once, and only when *every* configured member answers and none of them is
//! running in a cluster. A member that later loses its directory finds the others running, so it waits without voting
//! or bootstrapping. So does a member that finds metadata backups of the cluster in a bucket
//! ([`super::NodeConfig::bootstrap_needs_permission`]).
//!
//! Each step can be repeated after a crash: the marker is written first, members that have neither voted nor logged can
//! be adopted again, and openraft initialises only an empty log.

use super::config::NodeConfig;
use super::first_key;
use super::node::Node;
use crate::raft::acknowledgements::Progress;
use crate::raft::dialer::Dialer;
use crate::raft::network::member_interface;
use control_api::link::Link;
use control_api::{MemberAddress, MemberInfo, Stage};
use control_leader::members::MemberIdentity;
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
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the member is running in a cluster.
pub(super) async fn run(node: Rc<Node>) {
    let lowest = node.config.members.iter().map(|m| m.id).min();
    if let Some(note) = node.first_key_note() {
        tracing::warn!("{note}");
    }
    loop {
        let info = node.info();
        if info.stage == Stage::Running {
            set_note(&node, String::new());
            return;
        }
        if lowest != Some(node.config.id) {
            set_note(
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
        match create_cluster(&node, &info).await {
            Ok(()) => {}
            Err(reason) => set_note(&node, reason),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Sets the note that says what the member is waiting for. It appears in the status, and is logged once.
fn set_note(node: &Node, what: String) {
    if *node.note.borrow() == what {
        return;
    }
    if !what.is_empty() {
        tracing::info!("member {}: {what}", node.config.id);
    }
    *node.note.borrow_mut() = what;
}

async fn create_cluster(node: &Node, own: &MemberInfo) -> Result<(), String> {
    node.may_bootstrap.borrow().clone()?;
    if node.awaits_first_key() {
        first_key::create(node).await?;
    }
    let members = &node.config.members;
    let mut others = Vec::new();
    for peer in members.iter().filter(|m| m.id != node.config.id) {
        let link = connect(&node.keys.dialer, peer).await?;
        let info = ask_info(&node.config, &link, peer).await?;
        check_peer(peer, &info)?;
        others.push((peer, link));
    }
    let cluster = if own.cluster == Uuid::nil() {
        Uuid::new_v4()
    } else {
        own.cluster
    };
    let at = MemberIdentity::first(cluster);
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

pub(super) fn check_peer(peer: &MemberAddress, info: &MemberInfo) -> Result<(), String> {
    if info.id != peer.id {
        return Err(format!(
            "{} should be member {} and says that it is member {}; correct [[member]] in its \
             configuration or ours",
            peer.address, peer.id, info.id
        ));
    }
    if info.stage == Stage::Running {
        return Err(format!(
            "the data directory here is empty while member {} is running in cluster {}: a member that lost its data \
             must not vote; put its own directory back if it still exists, or wait until it is admitted again",
            peer.id, info.cluster
        ));
    }
    Ok(())
}

pub(super) async fn connect(dialer: &Dialer, peer: &MemberAddress) -> Result<Link, String> {
    dialer
        .connect(&peer.address, REQUEST_TIMEOUT)
        .await
        .map_err(|e| format!("waits for member {} at {}: {e}", peer.id, peer.address))
}

/// Requests the `Member` interface at the oldest supported level. These calls are the same at every level.
pub(super) fn member_client(config: &NodeConfig, link: &Link) -> member::Client {
    let levels = &config.levels;
    member_interface(link, *levels.start(), *levels.end())
}

pub(super) async fn ask_info(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
) -> Result<MemberInfo, String> {
    let asked = async {
        let response = member_client(config, link)
            .facts_request()
            .send()
            .promise
            .await?;
        MemberInfo::get(response.get()?.get_facts())
    };
    with_timeout(peer, asked).await
}

pub(super) async fn ask_adopt(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
    at: MemberIdentity,
    members: &Vec<MemberAddress>,
) -> Result<(), String> {
    let mut request = member_client(config, link).adopt_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_lineage(at.lineage);
    request.get().set_life(at.incarnation);
    request.get().set_members(members.put()).done();
    with_timeout(peer, async { request.send().promise.await.map(drop) }).await
}

/// Asks the member with the Raft id `receiver` to stand for election.
pub(super) async fn ask_lead(
    config: &NodeConfig,
    link: &Link,
    peer: &MemberAddress,
    at: MemberIdentity,
    receiver: u64,
) -> Result<(), String> {
    let mut request = member_client(config, link).lead_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_receiver(receiver);
    request.get().set_lineage(at.lineage);
    with_timeout(peer, async { request.send().promise.await.map(drop) }).await
}

/// What another member remembers about this one, and about the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordedProgress {
    /// The latest progress that this member has acknowledged to it.
    pub(super) acknowledged: Progress,
    pub(super) committed: Progress,
}

/// Asks another member what this one has acknowledged to it.
pub(super) async fn ask_recorded_progress(
    config: &NodeConfig,
    dialer: &Dialer,
    peer: &MemberAddress,
    (at, us): (MemberIdentity, u64),
) -> Result<RecordedProgress, String> {
    let link = connect(dialer, peer).await?;
    let mut request = member_client(config, &link).recall_request();
    request.get().set_cluster(at.cluster.put()).done();
    request.get().set_member(us);
    request.get().set_lineage(at.lineage);
    let asked = async {
        let response = request.send().promise.await?;
        let response = response.get()?;
        Ok(RecordedProgress {
            acknowledged: Progress::get(response.get_promised())?,
            committed: Progress::get(response.get_committed())?,
        })
    };
    with_timeout(peer, asked).await
}

pub(super) async fn with_timeout<T>(
    peer: &MemberAddress,
    asked: impl Future<Output = Result<T, capnp::Error>>,
) -> Result<T, String> {
    match tokio::time::timeout(REQUEST_TIMEOUT, asked).await {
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
