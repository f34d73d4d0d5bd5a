//! Starts a metad cluster for the network partition tests. Real members run with the default timers, behind loopback
//! proxies that can block traffic. Test clients send health reports and watch for changes, as storaged does.

use crate::server::{Node, NodeConfig};
use control_api::client::{ClientConfig, MetadClient, ReportHandle};
use control_api::{Filter, MemberAddress, ReportContents, Reporter, StoreReport};
use control_state::{NewHost, NewServer, NewStore};
use shardmap::units::{ServerId, StoreId};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

pub(super) async fn until(condition: impl AsyncFn() -> bool) {
    while !condition().await {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Forwards connections to a member. While it is blocked, no byte passes and no connection is closed.
async fn proxy(listener: TcpListener, member: SocketAddr, blocked: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut near, _) = listener.accept().await.unwrap();
        while connections.try_join_next().is_some() {}
        let mut blocked = blocked.clone();
        connections.spawn_local(async move {
            let forward = async {
                let mut far = TcpStream::connect(member).await?;
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            };
            tokio::pin!(forward);
            while blocked.wait_for(|is| !is).await.is_ok() {
                tokio::select! {
                    biased;
                    _ = blocked.wait_for(|is| *is) => {}
                    _ = &mut forward => return,
                }
            }
        });
    }
}

struct Daemon {
    store: StoreId,
    reports: ReportHandle,
    /// The hosts in the latest answer to its watch.
    hosts: Rc<RefCell<Vec<String>>>,
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Rc<Node>>,
    /// For each member, whether its proxy blocks all connections, from members and from clients.
    pub(super) firewalls: Vec<watch::Sender<bool>>,
    operator: MetadClient,
    daemons: Vec<Daemon>,
    round: Cell<u64>,
    tasks: JoinSet<()>,
    _dir: TempDir,
}

/// Builds a client that tries the member at position `first` first.
fn client(members: &[MemberAddress], first: usize, program: &str) -> MetadClient {
    let mut addresses: Vec<String> = members.iter().map(|m| m.address.clone()).collect();
    addresses.rotate_left(first);
    MetadClient::new(ClientConfig {
        deadline_ms: 600_000,
        ..ClientConfig::new(addresses, program)
    })
}

impl Cluster {
    pub(super) async fn start(size: usize) -> Self {
        let (dir, mut tasks) = (TempDir::new().unwrap(), JoinSet::new());
        let (mut members, mut listeners, mut firewalls) = (Vec::new(), Vec::new(), Vec::new());
        for id in 1..=size as u64 {
            let public = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let private = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = public.local_addr().unwrap().to_string();
            let (firewall, blocked) = watch::channel(false);
            tasks.spawn_local(proxy(public, private.local_addr().unwrap(), blocked));
            members.push(MemberAddress { id, address });
            listeners.push(private);
            firewalls.push(firewall);
        }
        let mut nodes = Vec::new();
        for (member, listener) in members.iter().zip(listeners) {
            let data_dir = dir.path().join(member.id.to_string());
            let config = NodeConfig {
                log_map_bytes: 16 << 20,
                state_map_bytes: 16 << 20,
                ..NodeConfig::new(member.id, data_dir, members.clone())
            };
            nodes.push(Node::start(config, listener).await.unwrap());
        }
        let mut cluster = Self {
            nodes,
            firewalls,
            operator: client(&members, 0, "ubsctl/test"),
            daemons: Vec::new(),
            round: Cell::new(0),
            tasks,
            _dir: dir,
        };
        for number in 0..size {
            let client = client(&members, number, "storaged/test");
            cluster.attach_daemon(client, number).await;
        }
        cluster
    }

    async fn attach_daemon(&mut self, client: MetadClient, number: usize) {
        let cluster = client.cluster().await.unwrap().uuid;
        let server = NewServer {
            cluster: None,
            uuid: Uuid::new_v4(),
            name: format!("s{number}"),
            address: ([127, 0, 0, 1], 4420 + u16::try_from(number).unwrap()).into(),
            subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{number}"),
            labels: [].into(),
        };
        let server: ServerId = client.register_server(server).await.unwrap();
        let store = NewStore {
            cluster,
            server,
            uuid: Uuid::new_v4(),
            size_bytes: 1 << 30,
            address: None,
            pool: control_state::Pool::default(),
        };
        let hosts = Rc::new(RefCell::new(Vec::new()));
        self.daemons.push(Daemon {
            store: client.register_store(store).await.unwrap(),
            reports: client.reporter(Reporter::Server(server)),
            hosts: Rc::clone(&hosts),
        });
        self.tasks.spawn_local(async move {
            let mut after = 0;
            loop {
                let desired = client.watch_slices(server, after).await.unwrap();
                after = desired.index;
                hosts.replace(desired.host_nqns);
            }
        });
    }

    /// Commits a change, and waits until every daemon's watch has received it. Then waits until the leader has a new
    /// report from every daemon.
    pub(super) async fn use_service(&self) {
        let round = self.round.get() + 1;
        self.round.set(round);
        let host_nqn = format!("nqn.2026-01.io.ublkstor:clientd:h{round}");
        let host = NewHost {
            uuid: Uuid::new_v4(),
            name: format!("h{round}"),
            host_nqn: host_nqn.clone(),
        };
        self.operator.register_host(host).await.unwrap();
        let has_host = |daemon: &Daemon| daemon.hosts.borrow().contains(&host_nqn);
        until(async || self.daemons.iter().all(has_host)).await;
        for daemon in &self.daemons {
            daemon.reports.update(ReportContents {
                stores: vec![StoreReport {
                    store: daemon.store,
                    used_bytes: round,
                    size_bytes: 1 << 30,
                    ..StoreReport::default()
                }],
                ..ReportContents::default()
            });
        }
        until(async || {
            let stores = self.operator.stores(Filter::default()).await.unwrap().list;
            let mut used = stores
                .iter()
                .map(|store| store.report.as_ref().map(|r| r.used_bytes));
            used.all(|used| used == Some(round))
        })
        .await;
    }

    /// Returns the position and term of the member that serves, if exactly one does.
    pub(super) fn sole_leader(&self) -> Option<(usize, u64)> {
        let nodes = self.nodes.iter().enumerate();
        let mut leaders = nodes.filter(|(_, node)| node.is_leader());
        let (position, node) = leaders.next()?;
        let is_alone = leaders.next().is_none();
        is_alone.then(|| (position, node.status().term))
    }

    /// Waits until all members are connected and follow one leader, and returns its position.
    pub(super) async fn until_converged(&self) -> usize {
        loop {
            if let Some((leader, _)) = self.sole_leader() {
                let follows = |node: &Rc<Node>| {
                    node.status().leader == self.nodes[leader].config.id
                        && node.quorum().disconnected.is_empty()
                };
                if self.nodes.iter().all(follows) {
                    return leader;
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub(super) fn heal(&self) {
        for (node, firewall) in self.nodes.iter().zip(&self.firewalls) {
            node.cuts.heal();
            firewall.send_replace(false);
        }
    }

    pub(super) fn describe(&self) -> String {
        let line = |node: &Rc<Node>| {
            let status = node.status();
            let (id, role, term) = (status.info.id, status.role, status.term);
            let last = status.info.last_index;
            format!(
                "member {id}: {role}, term {term}, entry {last}, {:?}\n",
                node.quorum()
            )
        };
        self.nodes.iter().map(line).collect()
    }

    pub(super) async fn stop(mut self) {
        self.daemons.clear();
        self.tasks.shutdown().await;
        for node in &self.nodes {
            node.stop().await;
        }
    }
}
