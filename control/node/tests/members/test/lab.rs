//! Starts a metad cluster for the integration tests: real members on their own ports, and helpers that act as storaged
//! and clientd.

use control_api::MemberAddress;
use control_api::client::{ClientConfig, MetadClient};
use control_node::{Node, NodeConfig, StartError};
use control_state::{HostId, NewHost, NewServer, NewStore, NewVolume};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::rc::Rc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use uuid::Uuid;

const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const VOLUME: VolumeId = VolumeId([7; 16]);

pub(super) fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let test = async {
        tokio::time::timeout(TIMEOUT, test)
            .await
            .expect("took too long")
    };
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

pub(super) struct Member {
    pub(super) config: NodeConfig,
    node: Option<Rc<Node>>,
}

pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    pub(super) addresses: Vec<String>,
    _dir: TempDir,
}

impl Cluster {
    pub(super) async fn begin(count: u64) -> Self {
        let (mut it, listeners) = Self::prepare(count).await;
        for (i, listener) in listeners.into_iter().enumerate() {
            it.start(i, listener).await;
        }
        it
    }

    /// Prepares members without starting them, and returns their listeners.
    pub(super) async fn prepare(count: u64) -> (Self, Vec<TcpListener>) {
        let dir = TempDir::new().unwrap();
        let mut listeners = Vec::new();
        for _ in 0..count {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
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

    pub(super) async fn start(&mut self, i: usize, listener: TcpListener) {
        let member = &mut self.members[i];
        let node = Node::start(member.config.clone(), listener).await.unwrap();
        member.node = Some(node);
    }

    /// Returns a running member.
    pub(super) fn node(&self, i: usize) -> &Rc<Node> {
        self.members[i].node.as_ref().expect("it runs")
    }

    pub(super) async fn restart(&mut self, i: usize) {
        self.try_restart(i).await.unwrap();
    }

    pub(super) async fn try_restart(&mut self, i: usize) -> Result<(), StartError> {
        let listener = TcpListener::bind(&self.addresses[i]).await.unwrap();
        let member = &mut self.members[i];
        member.node = Some(Node::start(member.config.clone(), listener).await?);
        Ok(())
    }

    pub(super) async fn stop(&mut self, i: usize) {
        let node = self.members[i].node.take().unwrap();
        node.stop().await;
    }

    pub(super) async fn stop_all(mut self) {
        for i in 0..self.members.len() {
            if self.members[i].node.is_some() {
                self.stop(i).await;
            }
        }
    }

    pub(super) fn client(&self) -> MetadClient {
        self.client_of(Level::NEWEST)
    }

    pub(super) fn client_of(&self, max_level: Level) -> MetadClient {
        let config = ClientConfig {
            answer_timeout_ms: 1_000,
            heartbeat_ms: 100,
            max_level,
            ..ClientConfig::new(self.addresses.clone(), "test")
        };
        MetadClient::new(config)
    }

    /// Returns the position of the member that a client finds to be the leader.
    pub(super) async fn leader(&self, client: &MetadClient) -> usize {
        let id = client.cluster().await.unwrap().leader.id;
        usize::try_from(id).unwrap() - 1
    }
}

pub(super) async fn server(client: &MetadClient, i: u16) -> (ServerId, StoreId) {
    let cluster = client.cluster().await.unwrap().uuid;
    let server = client
        .register_server(NewServer {
            cluster: None,
            uuid: Uuid::from_u128(u128::from(i)),
            name: format!("s{i}"),
            address: ([127, 0, 0, 1], 4420 + i).into(),
            subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{i}"),
            labels: [].into(),
        })
        .await
        .unwrap();
    let uuid = Uuid::from_u128(100 + u128::from(i));
    let new = NewStore {
        cluster,
        server,
        uuid,
        size_bytes: 1 << 36,
        address: None,
    };
    (server, client.register_store(new).await.unwrap())
}

pub(super) async fn host(client: &MetadClient) -> HostId {
    let new = NewHost {
        uuid: Uuid::from_u128(500),
        name: "h".into(),
        host_nqn: "nqn.2026-01.io.ublkstor:clientd:h".into(),
    };
    client.register_host(new).await.unwrap()
}

pub(super) fn volume(replicas: u8) -> NewVolume {
    NewVolume {
        replicas,
        ..NewVolume::new(VOLUME, "v", 1 << 30)
    }
}

/// Plays storaged: confirms every slice in its desired state.
pub(super) async fn confirm_all(client: &MetadClient, server: ServerId) {
    let desire = client.watch_slices(server, 0).await.unwrap();
    for slice in desire.slices {
        let has = slice.size_blocks;
        client
            .confirm_slice(slice.store, slice.nsid, has)
            .await
            .unwrap();
    }
}
