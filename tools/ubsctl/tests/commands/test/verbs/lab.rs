//! The test cluster: a single-member metad in this process, with mock storageds and a mock clientd.

use control_api::client::{ClientConfig, IsrResponse, MetadClient, ReportHandle};
use control_api::{
    ExportClient, Reporter, ResilverOutcome, ResilverReport, SeenHistory, StoreReport,
    VolumeHealth, VolumeRates, VolumeReport,
};
use control_node::{Node, NodeConfig};
use control_state::{CorruptSlice, Rollback};
use shardmap::device::Via;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, MembershipSeq, ReplicaId, ServerId, StoreId, VolumeId};
use std::process::{Command, Output};
use tempfile::TempDir;
use testcluster::metad::{Metad, single_member};
use testcluster::mock::{self, HostEvent};
use testcluster::{block_on, free_address};
use tokio::net::TcpListener;
use tokio::sync::watch;
use uuid::Uuid;

/// A cluster with three servers and the host `h1`, whose mock daemons follow metad's desired state at once. The host
/// `absent` is registered, but has no daemon. The third store is 80 % full, and the others are empty.
pub(super) struct Lab {
    pub(super) address: String,
    pub(super) dir: TempDir,
    pub(super) delay: watch::Sender<Delay>,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// A daemon that only some tests need.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extra {
    HungServer,
    CorruptServer,
    Hypervisor,
}

impl Lab {
    pub(super) fn start() -> Self {
        Self::start_at(Level::NEWEST)
    }

    /// Starts a cluster that was created at `level`, and now runs the current metad.
    pub(super) fn start_at(level: Level) -> Self {
        Self::start_with(level, None)
    }

    /// Starts a cluster with a fourth server, `s4`, which sends heartbeats but does no work.
    pub(super) fn start_with_hung_server() -> Self {
        Self::start_with(Level::NEWEST, Some(Extra::HungServer))
    }

    /// Starts a cluster with a fourth server, `s4`, which reports three lost blocks in each of its slices.
    pub(super) fn start_with_corrupt_server() -> Self {
        Self::start_with(Level::NEWEST, Some(Extra::CorruptServer))
    }

    /// Starts a cluster with a second running host, `h2`, on which QEMU uses every volume.
    pub(super) fn start_with_hypervisor() -> Self {
        Self::start_with(Level::NEWEST, Some(Extra::Hypervisor))
    }

    fn start_with(level: Level, extra: Option<Extra>) -> Self {
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("metad");
        let (sender, address) = std::sync::mpsc::channel();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let (delay, delays) = watch::channel(Delay::None);
        let thread = std::thread::spawn(move || {
            block_on(Box::pin(async {
                // The port stays bound while metad restarts, because binding it again could fail.
                let bound = std::net::TcpListener::bind(free_address()).unwrap();
                bound.set_nonblocking(true).unwrap();
                let listener = || TcpListener::from_std(bound.try_clone().unwrap()).unwrap();
                let address = bound.local_addr().unwrap().to_string();
                let config = NodeConfig {
                    // Otherwise the host `absent` and the store of the hung server go offline during a slow test.
                    offline_after_ms: 600_000,
                    ..single_member(&data, &address)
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
                for (number, used_bytes) in [(1, 0), (2, 0), (3, mock::STORE_BYTES / 5 * 4)] {
                    mock::start_storaged(client.clone(), number, Some(used_bytes)).await;
                }
                let _heartbeats = if extra == Some(Extra::HungServer) {
                    let (server, _) = mock::register_server(&client, 4).await;
                    Some(client.reporter(Reporter::Server(server)))
                } else {
                    None
                };
                if extra == Some(Extra::CorruptServer) {
                    let (server, store) = mock::register_server(&client, 4).await;
                    tokio::task::spawn_local(report_lost_blocks(
                        client.clone(),
                        server,
                        store,
                        delays,
                    ));
                }
                mock::register_host(&client, 9, "absent").await;
                let host = mock::register_host(&client, 8, "h1").await;
                mock::start_clientd(client.clone(), host, Box::new(report));
                mock::until_host_is_online(&client, "h1").await;
                if extra == Some(Extra::Hypervisor) {
                    let host = mock::register_host(&client, 7, "h2").await;
                    mock::start_clientd(client.clone(), host, Box::new(report_guests));
                    mock::until_host_is_online(&client, "h2").await;
                }
                sender.send(address).unwrap();
                drop(stopped.await);
                node.stop().await;
            }));
        });
        let address = address.recv().unwrap();
        Self {
            address,
            dir,
            delay,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(testcluster::program("ubsctl"));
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

    #[track_caller]
    pub(super) fn until(&self, done: impl Fn() -> bool) {
        testcluster::until("the mock daemons have acted", done);
    }

    /// Removes a store from the volume's in-sync set, as the attached host does when that store fails.
    pub(super) fn degrade(&self, volume: &str, store: u32) {
        let shown = self.json(&["volume", "show", volume]);
        let id: Uuid = shown["id"].as_str().unwrap().parse().unwrap();
        let number = |key: &str| shown[key].as_u64().unwrap();
        let slices = shown["slices"].as_array().unwrap().iter();
        let stores = slices.map(|s| ReplicaId(s["store"].as_u64().unwrap().try_into().unwrap()));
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
        block_on(Box::pin(async {
            work(Metad::at(self.address.clone()).client).await
        }));
    }

    /// Completes a rollback, as the storaged that performs it would.
    pub(super) fn end_rollback(&self, volume: &str, rollback: Rollback) {
        let shown = self.json(&["volume", "show", volume]);
        let id: Uuid = shown["id"].as_str().unwrap().parse().unwrap();
        let epoch = Epoch(shown["epoch"].as_u64().unwrap());
        self.run(async |client| {
            let volume = VolumeId(id.into_bytes());
            let command = control_state::Command::CompleteRollback {
                volume,
                epoch,
                rollback,
            };
            let done = client.run::<bool>(command);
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

/// Creates and deletes the slices of a server, and reports three lost blocks in each.
async fn report_lost_blocks(
    client: MetadClient,
    server: ServerId,
    store: StoreId,
    mut delay: watch::Receiver<Delay>,
) {
    let reports = client.reporter(Reporter::Server(server));
    let mut after = 0;
    while let Ok(desired) = tokio::select! {
        desired = client.watch_slices(server, after) => desired,
        Ok(()) = delay.changed() => client.watch_slices(server, 0).await,
    } {
        after = desired.index;
        let mut report = StoreReport {
            store,
            size_bytes: mock::STORE_BYTES,
            ..StoreReport::default()
        };
        for s in desired.slices {
            if s.remove {
                client.confirm_slice_gone(store, s.nsid).await.unwrap();
                continue;
            }
            if !s.confirmed {
                let confirmed = client.confirm_slice(store, s.nsid, s.size_blocks);
                confirmed.await.unwrap();
            }
            report.corrupt_slices.push(CorruptSlice {
                lost_blocks: 3,
                ..CorruptSlice::intact(s.nsid)
            });
        }
        let delay = *delay.borrow();
        report.scrub.rechecking = delay == Delay::Rechecking;
        report.corrupt_slices.retain(|_| delay == Delay::None);
        reports.change(|contents| contents.stores = vec![report]);
        if delay != Delay::Unreported {
            reports.set_history(SeenHistory {
                list_index: desired.index,
                ..SeenHistory::default()
            });
        }
    }
}

const fn half_done(volume: VolumeId, store: ReplicaId) -> ResilverReport {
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

/// Returns the report of a host that has ublk and an NBD socket, but no TCP listener. Only the volume `busy` has IO.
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
        full_stores: [].into(),
        standby: false,
        clients: Vec::new(),
        rates: (name == "busy").then(|| VolumeRates {
            read_iops: 1200,
            read_latency_us: 250,
            ..VolumeRates::default()
        }),
    }
}

/// Reports a device for each volume, also as the standby, and a client that knows a size of 1 GiB.
fn report_guests(event: HostEvent<'_>, reports: &ReportHandle) {
    let HostEvent::Followed(attachments) = event else {
        return;
    };
    let volumes = attachments.iter().map(|attachment| VolumeReport {
        device: "/dev/ublkb2".into(),
        standby: attachment.is_standby(),
        clients: vec![ExportClient {
            pid: 4711,
            name: "qemu".into(),
            size_bytes: 1 << 30,
            connected: true,
        }],
        ..served(attachment.volume, &attachment.name, Via::Auto)
    });
    reports.change(|c| c.volumes = volumes.collect());
}

/// Reports the attached volumes, and a resilver of the first volume until that volume is detached.
fn report(event: HostEvent<'_>, reports: &ReportHandle) {
    match event {
        HostEvent::Attached {
            attachment,
            via,
            first_store,
        } => reports.change(|c| {
            c.volumes
                .push(served(attachment.volume, &attachment.name, via));
            if c.resilvers.is_empty() {
                c.resilvers = vec![half_done(attachment.volume, first_store)];
            }
        }),
        HostEvent::Detached(volume) => reports.change(|c| {
            c.volumes.retain(|other| other.volume != volume);
            for resilver in c.resilvers.iter_mut().filter(|r| r.volume == volume) {
                resilver.done_bytes = resilver.total_bytes;
                resilver.outcome = ResilverOutcome::Complete;
                resilver.ended_unix_ms = 2_000;
            }
        }),
        HostEvent::Detaching(_) | HostEvent::Followed(_) => {}
    }
}

/// Why the corrupt server does not report its lost blocks yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delay {
    None,
    Rechecking,
    /// Its report is older than its list.
    Unreported,
}
