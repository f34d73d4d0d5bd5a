//! Runs several members of metad in the test's process. A restarted member gets the same address again.

use crate::listen;
use control_api::MemberAddress;
use control_api::client::{ClientConfig, MetadClient};
use control_node::{Node, NodeConfig, StartError};
use shardmap::level::Level;
use std::rc::Rc;
use tempfile::TempDir;
use tokio::net::TcpListener;

#[derive(Debug)]
pub struct Member {
    pub config: NodeConfig,
    node: Option<Rc<Node>>,
}

#[derive(Debug)]
pub struct Cluster {
    pub members: Vec<Member>,
    pub addresses: Vec<String>,
    _dir: TempDir,
}

impl Cluster {
    pub async fn begin(count: u64) -> Self {
        let (mut it, listeners) = Self::prepare(count);
        for (i, listener) in listeners.into_iter().enumerate() {
            it.start(i, listener).await;
        }
        it
    }

    /// Prepares members without starting them, and returns their listeners.
    pub fn prepare(count: u64) -> (Self, Vec<TcpListener>) {
        Self::prepare_at((0..count).map(|_| listen()).collect())
    }

    /// Like [`Self::prepare`], with one member for each listener.
    pub fn prepare_at(listeners: Vec<TcpListener>) -> (Self, Vec<TcpListener>) {
        let dir = TempDir::new().unwrap();
        let addresses: Vec<String> = listeners
            .iter()
            .map(|l| l.local_addr().unwrap().to_string())
            .collect();
        let all: Vec<MemberAddress> = (1..)
            .zip(&addresses)
            .map(|(id, a)| MemberAddress {
                id,
                address: a.clone(),
            })
            .collect();
        let members = all
            .iter()
            .map(|m| {
                let data = dir.path().join(format!("member-{}", m.id));
                let config = NodeConfig {
                    heartbeat_ms: 60,
                    election_min_ms: 300,
                    election_max_ms: 600,
                    log_map_bytes: 64 << 20,
                    state_map_bytes: 64 << 20,
                    suspect_after_ms: 3_000,
                    offline_after_ms: 4_000,
                    snapshot_entries: 50,
                    ..NodeConfig::new(m.id, data, all.clone())
                };
                Member { config, node: None }
            })
            .collect();
        (
            Self {
                members,
                addresses,
                _dir: dir,
            },
            listeners,
        )
    }

    pub async fn start(&mut self, i: usize, listener: TcpListener) {
        let member = &mut self.members[i];
        let node = Node::start(member.config.clone(), listener).await.unwrap();
        member.node = Some(node);
    }

    /// Returns a running member.
    pub fn node(&self, i: usize) -> &Rc<Node> {
        self.members[i].node.as_ref().expect("it runs")
    }

    pub async fn restart(&mut self, i: usize) {
        self.try_restart(i).await.unwrap();
    }

    pub async fn try_restart(&mut self, i: usize) -> Result<(), StartError> {
        let listener = TcpListener::bind(&self.addresses[i]).await.unwrap();
        let member = &mut self.members[i];
        member.node = Some(Node::start(member.config.clone(), listener).await?);
        Ok(())
    }

    pub async fn stop(&mut self, i: usize) {
        let node = self.members[i].node.take().unwrap();
        node.stop().await;
    }

    pub async fn stop_all(mut self) {
        for i in 0..self.members.len() {
            if self.members[i].node.is_some() {
                self.stop(i).await;
            }
        }
    }

    pub fn client(&self) -> MetadClient {
        self.client_of(Level::NEWEST)
    }

    pub fn client_of(&self, max_level: Level) -> MetadClient {
        let config = ClientConfig {
            answer_timeout_ms: 1_000,
            heartbeat_ms: 100,
            max_level,
            ..ClientConfig::new(self.addresses.clone(), "test")
        };
        MetadClient::new(config)
    }

    /// Returns the position of the member that a client finds to be the leader.
    pub async fn leader(&self, client: &MetadClient) -> usize {
        let id = client.cluster().await.unwrap().leader.id;
        usize::try_from(id).unwrap() - 1
    }
}
