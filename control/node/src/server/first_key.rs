//! Creates the cluster key of a new cluster that does not allow plaintext.
//!
//! An empty data directory does not prove that the cluster is new, because the member's disk may have been replaced.
//! The member with the lowest ID therefore creates the key only after every other member has said that it has neither a
//! key nor a cluster. The answers cannot be authenticated, but a false one only yields an unused key.

use super::bootstrap::{ask_info, check_peer, connect};
use super::node::Node;
use control_api::{MemberAddress, Stage};
use trust::{ClusterKey, KeyRing};

/// The part of a refusal by which a member says that it has neither a key nor a cluster. Other members look for it, so
/// it must not change.
const IS_NEW: &str = "has no cluster key and belongs to no cluster yet";
/// The part of a refusal by which any other member says that it does not accept plaintext.
const ONLY_TLS: &str = "accepts only TLS";

impl Node {
    /// Returns whether this member can do nothing until it creates or receives a cluster key.
    pub(super) fn awaits_first_key(&self) -> bool {
        !self.config.allows_plaintext && !self.keys.exist() && self.info().stage == Stage::Blank
    }

    /// Returns the reason with which this member refuses a plaintext connection.
    pub(super) fn plaintext_refusal(&self) -> String {
        if self.awaits_first_key() {
            let id = self.config.id;
            return format!("member {id} {IS_NEW} (see `journalctl -u metad` on its machine)");
        }
        format!("this member of metad {ONLY_TLS}, and the connection is plaintext")
    }

    /// Returns what a client must do after [`Self::plaintext_refusal`]. Without a key, a member can issue no identity.
    pub(super) fn plaintext_remedy(&self) -> &'static str {
        if self.awaits_first_key() {
            return "in a new cluster, start all members, so that the one with the lowest ID creates the key; then run \
                    `ubsctl token metad` as root on a member that has the key, and `ubsctl join` on the others";
        }
        "run ubsctl as root on a member of metad, or get an identity with `ubsctl token` and `ubsctl join`"
    }

    /// Tells the operator where to get the key, unless this member is the one that creates it.
    pub(super) fn first_key_note(&self) -> Option<String> {
        let (id, lowest) = (
            self.config.id,
            self.config.members.iter().min_by_key(|m| m.id)?,
        );
        (self.awaits_first_key() && lowest.id != id).then(|| {
            format!(
                "member {id} has no cluster key: when all members have started, run `ubsctl token metad --for {id}` as \
                 root on member {} ({}) or on another member that has the key, and `ubsctl join` with that token here",
                lowest.id, lowest.address
            )
        })
    }
}

/// Creates the key if the cluster is new. Otherwise returns what this member is waiting for.
pub(super) async fn create(node: &Node) -> Result<(), String> {
    for peer in node
        .config
        .members
        .iter()
        .filter(|m| m.id != node.config.id)
    {
        check_is_new(node, peer).await?;
    }
    // The operator may have installed a key in the meantime.
    node.reload_keys().await;
    let path = node.config.cluster_key_path();
    if node.keys.exist() {
        return Ok(());
    }
    if !matches!(path.try_exists(), Ok(false)) {
        return Err(format!(
            "{} cannot be used; repair or delete it",
            path.display()
        ));
    }
    node.store_keys(KeyRing::new(ClusterKey::generate()))
        .await?;
    tracing::info!(
        "created the cluster key in {}; print it with `ubsctl security key`, and store a copy safely",
        path.display()
    );
    if node.config.members.len() > 1 {
        tracing::info!(
            "run `ubsctl token metad` as root here, to give the key to the other members"
        );
    }
    Ok(())
}

/// Returns whether `peer` has refused a request only because it has neither a key nor a cluster.
pub(super) fn is_refusal_of_new_member(refusal: &str, peer: &MemberAddress) -> bool {
    refusal.contains(&format!("member {} {IS_NEW}", peer.id))
}

async fn check_is_new(node: &Node, peer: &MemberAddress) -> Result<(), String> {
    let link = connect(&node.keys.dialer, peer).await?;
    let id = node.config.id;
    match ask_info(&node.config, &link, peer).await {
        Err(refusal) if is_refusal_of_new_member(&refusal, peer) => Ok(()),
        Err(refusal) if refusal.contains(ONLY_TLS) => Err(format!(
            "member {id} has no cluster key, and creates none because member {} has a key or a cluster: run `ubsctl \
             token metad --for {id}` as root on member {} ({}), and `ubsctl join` with that token here",
            peer.id, peer.id, peer.address
        )),
        Err(failure) => Err(failure),
        Ok(info) if info.stage != Stage::Blank => Err(format!(
            "member {id} creates no cluster key, because member {} already belongs to cluster {}, which accepts \
             plaintext: set allow_plaintext_network = true here too, or get the cluster's key with `ubsctl join`",
            peer.id, info.cluster
        )),
        Ok(info) => check_peer(peer, &info),
    }
}
