//! The test cluster: a single-member metad in this process, with mock storageds and a mock clientd.

use control_api::client::{ClientConfig, IsrResponse, MetadClient};
use control_api::{
    Filter, MemberAddress, Reporter, ResilverOutcome, ResilverReport, StoreReport, VolumeHealth,
    VolumeReport,
};
use control_node::{Node, NodeConfig};
use control_state::{HostId, NewHost, NewServer, NewStore, Rollback};
use shardmap::device::Via;
use shardmap::generations::VolumeGenerations;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, MembershipSeq, ServerId, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::sync::Mutex;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use uuid::Uuid;

/// Returns an address that refuses connections. The port stays bound, because a free port could be given to the metad
/// of another test.
pub(super) fn closed_address() -> String {
    static HELD: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    HELD.lock().unwrap().push(socket);
    address
}

/// A cluster with three servers and the host `h1`, whose mock daemons follow metad's desired state at once. The host
/// `absent` is registered, but has no daemon.
pub(super) struct Lab {
    pub(super) address: String,
    pub(super) dir: TempDir,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Lab {
    pub(super) fn start() -> Self {
        Self::start_at(Level::NEWEST)
    }

    /// Starts a cluster that was created at `level`, and now runs the current metad.
    pub(super) fn start_at(level: Level) -> Self {
        Self::start_with(level, false)
    }

    /// Starts a cluster with a fourth server, `s4`, which sends heartbeats but does no work.
    pub(super) fn start_with_hung_server() -> Self {
        Self::start_with(Level::NEWEST, true)
    }

    fn start_with(level: Level, has_hung_server: bool) -> Self {
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("metad");
        let (sender, address) = std::sync::mpsc::channel();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, async {
                // The port stays bound while metad restarts, because binding it again could fail.
                let bound = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                bound.set_nonblocking(true).unwrap();
                let listener = || TcpListener::from_std(bound.try_clone().unwrap()).unwrap();
                let address = bound.local_addr().unwrap().to_string();
                let members = vec![MemberAddress {
                    id: 1,
                    address: address.clone(),
                }];
                let config = NodeConfig {
                    heartbeat_ms: 50,
                    election_min_ms: 150,
                    election_max_ms: 300,
                    // Otherwise the host `absent` and the store of the hung server go offline during a slow test.
                    offline_after_ms: 600_000,
                    log_map_bytes: 64 << 20,
                    state_map_bytes: 64 << 20,
                    ..NodeConfig::new(1, data, members)
                };
                let client = MetadClient::new(ClientConfig::new(vec![address.clone()], "test"));
                let first = NodeConfig {
                    levels: Level::FIRST..=level,
                    ..config.clone()
                };
                let mut node = Node::start(first, listener()).await.unwrap();
                if level < Level::NEWEST {
                    client.cluster().await.unwrap();
                    node.stop().await;
                    node = Node::start(config, listener()).await.unwrap();
                }
                for i in 1..=3 {
                    let server = storaged(&client, i).await;
                    tokio::task::spawn_local(run_mock_storaged(client.clone(), server));
                }
                let _heartbeats = match has_hung_server {
                    true => Some(client.reporter(Reporter::Server(storaged(&client, 4).await))),
                    false => None,
                };
                clientd(&client, 9, "absent").await;
                let host = clientd(&client, 8, "h1").await;
                tokio::task::spawn_local(run_mock_clientd(client.clone(), host));
                wait_for_store_reports(&client).await;
                sender.send(address).unwrap();
                drop(stopped.await);
                node.stop().await;
            });
        });
        let address = address.recv().unwrap();
        Self {
            address,
            dir,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ubsctl"));
        command.env("UBS_METAD", &self.address).args(args);
        command
    }

    pub(super) fn ctl(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    pub(super) fn ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(0), "{args:?}: {message}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its exit code and its error message.
    pub(super) fn fails(&self, args: &[&str]) -> (i32, String) {
        let output = self.ctl(args);
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() != Some(0), "{args:?} did not fail");
        (output.status.code().unwrap(), message)
    }

    pub(super) fn json(&self, args: &[&str]) -> serde_json::Value {
        let mut all = args.to_vec();
        all.extend(["-o", "json"]);
        let value: serde_json::Value = serde_json::from_str(&self.ok(&all)).unwrap();
        assert_eq!(value["apiVersion"], "ublkstor/v1");
        value
    }
}

impl Lab {
    /// Returns metad's listings, so that a test can check that nothing was lost or changed.
    pub(super) fn state(&self) -> Vec<serde_json::Value> {
        let nouns = ["volume", "snapshot", "server", "store", "host"];
        nouns.map(|noun| self.json(&[noun, "ls"])).into()
    }

    /// Polls until `done` returns true, to give the mock daemons time to act. Panics after 100 attempts.
    pub(super) fn until(&self, done: impl Fn() -> bool) {
        for _ in 0..100 {
            if done() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        panic!("{}", self.ok(&["volume", "explain", "v"]));
    }

    /// Removes a store from the volume's in-sync set, as the attached host does when that store fails.
    pub(super) fn degrade(&self, volume: &str, store: u32) {
        let shown = self.json(&["volume", "show", volume]);
        let id: Uuid = shown["id"].as_str().unwrap().parse().unwrap();
        let number = |key: &str| shown[key].as_u64().unwrap();
        let slices = shown["slices"].as_array().unwrap().iter();
        let stores = slices.map(|s| StoreId(s["store"].as_u64().unwrap().try_into().unwrap()));
        let isr = stores.filter(|s| s.0 != store).collect();
        self.run(async |client| {
            let (epoch, seq) = (Epoch(number("epoch")), MembershipSeq(number("seq")));
            let set = client
                .set_isr(VolumeId(id.into_bytes()), epoch, seq, isr)
                .await;
            assert!(matches!(set.unwrap(), IsrResponse::Set(_)));
        });
    }

    pub(super) fn run(&self, work: impl AsyncFnOnce(MetadClient)) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let client = || MetadClient::new(ClientConfig::new(vec![self.address.clone()], "test"));
        tokio::task::LocalSet::new().block_on(&runtime, async { work(client()).await });
    }

    /// Completes a rollback, as the storaged that performs it would.
    pub(super) fn end_rollback(&self, volume: &str, rollback: Rollback) {
        let shown = self.json(&["volume", "show", volume]);
        let id: Uuid = shown["id"].as_str().unwrap().parse().unwrap();
        let epoch = Epoch(shown["epoch"].as_u64().unwrap());
        self.run(async |client| {
            let done = client.complete_rollback(VolumeId(id.into_bytes()), epoch, rollback);
            assert!(done.await.unwrap(), "fenced");
        });
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        drop(self.stop.take());
        drop(self.thread.take().unwrap().join());
    }
}

async fn storaged(client: &MetadClient, i: u16) -> ServerId {
    let server = client
        .register_server(NewServer {
            cluster: None,
            uuid: Uuid::from_u128(u128::from(i)),
            name: format!("s{i}"),
            address: closed_address().parse().unwrap(),
            subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{i}"),
            labels: [].into(),
        })
        .await
        .unwrap();
    let cluster = client.cluster().await.unwrap().uuid;
    let uuid = Uuid::from_u128(100 + u128::from(i));
    let store = NewStore {
        cluster,
        server,
        uuid,
        size_bytes: 1 << 36,
        address: None,
    };
    client.register_store(store).await.unwrap();
    server
}

/// Waits until the leader lists the three stores of the mock servers as online. Until then, no volume is healthy.
async fn wait_for_store_reports(client: &MetadClient) {
    for _ in 0..1000 {
        let stores = client.stores(Filter::default()).await.unwrap().list;
        if stores.iter().filter(|store| store.report.is_some()).count() == 3 {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("the mock servers did not report their stores");
}

/// Runs a mock storaged. The store of the third server is 80 % full, and the others are empty. The mock holds a volume
/// that is being rolled back, and writes nothing to it, until the test calls [`Lab::end_rollback`].
async fn run_mock_storaged(client: MetadClient, server: ServerId) {
    let reports = client.reporter(Reporter::Server(server));
    let store = StoreReport {
        store: StoreId(server.0),
        used_bytes: if server.0 == 3 { (1 << 36) / 5 * 4 } else { 0 },
        size_bytes: 1 << 36,
        ..StoreReport::default()
    };
    reports.change(|c| c.stores = vec![store]);
    let mut after = 0;
    let mut ours: BTreeMap<VolumeId, Epoch> = BTreeMap::new();
    loop {
        let desired = client.watch_slices(server, after).await.unwrap();
        after = desired.index;
        for m in desired.offline_resilvers {
            let epoch = match ours.remove(&m.volume) {
                Some(epoch) => epoch,
                None => match client.begin_offline_resilver(m.volume, server).await {
                    Ok(grant) => grant.epoch,
                    Err(_) => continue, // a host may want it by now
                },
            };
            advance_snapshot(&client, m.volume, epoch, &m.generations).await;
            if m.rollback.is_some() {
                reports.change(|c| c.volumes = vec![rolling_back(m.volume)]);
            }
            if m.generations.hold || m.rollback.is_some() {
                ours.insert(m.volume, epoch);
            } else {
                client.detach(m.volume, epoch).await.unwrap();
            }
        }
        for s in desired.slices {
            if s.remove {
                client.confirm_slice_gone(s.store, s.nsid).await.unwrap();
            } else if !s.confirmed || s.has_blocks < s.size_blocks {
                let confirmed = client.confirm_slice(s.store, s.nsid, s.size_blocks).await;
                confirmed.unwrap();
            }
        }
    }
}

fn rolling_back(volume: VolumeId) -> VolumeReport {
    VolumeReport {
        volume,
        health: VolumeHealth::Degraded,
        device: String::new(),
        note: "rolling back, 40 %".into(),
    }
}

/// Advances the volume's pending snapshot by one step, as the daemon that holds the volume would.
async fn advance_snapshot(
    client: &MetadClient,
    volume: VolumeId,
    epoch: Epoch,
    now: &VolumeGenerations,
) {
    let Some(pending) = now.pending() else { return };
    let accepted = if now.hold {
        client.hold_snapshot(volume, epoch, pending).await
    } else {
        client.complete_snapshot(volume, epoch, pending, true).await
    };
    assert!(accepted.unwrap(), "fenced");
}

async fn clientd(client: &MetadClient, i: u128, name: &str) -> HostId {
    let host = NewHost {
        uuid: Uuid::from_u128(i),
        name: name.into(),
        host_nqn: format!("nqn.2026-01.io.ublkstor:clientd:{i}"),
    };
    client.register_host(host).await.unwrap()
}

const fn half_done(volume: VolumeId, store: StoreId) -> ResilverReport {
    ResilverReport {
        volume,
        store,
        started_unix_ms: 1_000,
        done_bytes: 4096,
        total_bytes: 8192,
        bytes_per_s: 1,
        outcome: ResilverOutcome::Running,
        ended_unix_ms: 0,
        generation: Generation(0),
    }
}

/// Returns the report of a host that has ublk and an NBD socket, but no TCP listener.
fn served(volume: VolumeId, name: &str, via: Via) -> VolumeReport {
    let (health, device, note) = match via {
        Via::Auto | Via::Ublk => (VolumeHealth::Online, "/dev/ublkb0".into(), ""),
        Via::Nbd => {
            let uri = format!("nbd+unix:///{name}?socket=/run/ublkstor/clientd/nbd.sock");
            (VolumeHealth::Online, uri, "")
        }
        Via::NbdTcp => (
            VolumeHealth::Attaching,
            String::new(),
            "nbd.listen is not set",
        ),
    };
    VolumeReport {
        volume,
        health,
        device,
        note: note.into(),
    }
}

/// Runs a mock clientd that attaches and detaches volumes as metad requests. It reports a resilver of the first volume
/// until that volume is detached.
async fn run_mock_clientd(client: MetadClient, host: HostId) {
    let reports = client.reporter(Reporter::Host(host));
    let mut after = 0;
    loop {
        let desired = client.watch_attachments(host, after).await.unwrap();
        after = desired.index;
        for v in desired.volumes {
            match (v.wanted && v.ready, v.epoch) {
                (true, None) => {
                    let grant = client.attach(v.volume, host).await.unwrap();
                    reports.change(|c| {
                        c.volumes.push(served(v.volume, &v.name, grant.via));
                        if c.resilvers.is_empty() {
                            c.resilvers = vec![half_done(v.volume, grant.map.stores[0])];
                        }
                    });
                }
                (false, Some(epoch)) => {
                    client.detach(v.volume, epoch).await.unwrap();
                    reports.change(|c| {
                        c.volumes.retain(|other| other.volume != v.volume);
                        let ours = c.resilvers.iter_mut().filter(|r| r.volume == v.volume);
                        ours.for_each(|r| {
                            r.done_bytes = r.total_bytes;
                            r.outcome = ResilverOutcome::Complete;
                            r.ended_unix_ms = 2_000;
                        });
                    });
                }
                (true, Some(epoch)) => {
                    advance_snapshot(&client, v.volume, epoch, &v.generations).await;
                }
                _ => {}
            }
        }
    }
}
