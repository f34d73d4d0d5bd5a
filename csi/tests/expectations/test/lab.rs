//! The test environment: a single-member metad, simulated daemons, and the driver's services on their sockets.

use super::disks::Disks;
use control_api::client::{ClientConfig, Credentials, MetadClient, MetadError};
use control_api::host::{HeldVolume, HostServer, HostState, SOCKET};
use control_api::key_files::{CLUSTER_KEY_FILE, write_key_ring};
use control_api::{Filter, Versioned, VolumeHealth, VolumeReport};
use control_state::{Content, DesiredAttachment};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use testcluster::metad::Metad;
use testcluster::mock::{self, HostEvent, HostObserver};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_local};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use trust::{ClusterKey, KeyRing, Name, Role, tls};
use ubs_csi::core::topology::TopologyKey;
use ubs_csi::proto::controller_client::ControllerClient;
use ubs_csi::proto::group_controller_client::GroupControllerClient;
use ubs_csi::proto::identity_client::IdentityClient;
use ubs_csi::proto::node_client::NodeClient;
use ubs_csi::proto::snapshot_metadata_client::SnapshotMetadataClient;
use ubs_csi::proto::volume_capability::access_mode::Mode;
use ubs_csi::proto::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use ubs_csi::proto::*;
use uuid::Uuid;

/// Waits until a condition holds, and checks it after each change in metad.
pub(super) async fn until<V>(
    observe: impl AsyncFn(Filter) -> Result<Versioned<V>, MetadError>,
    is_so: impl Fn(&[V]) -> bool,
) {
    let mut filter = Filter::default();
    loop {
        let seen = observe(filter.clone()).await.unwrap();
        if is_so(&seen.list) {
            return;
        }
        filter.version = seen.version;
    }
}

pub(super) const GIB: i64 = 1 << 30;
/// A daemon that has not reported for this long becomes suspect.
const SILENCE_MS: u64 = 3_000;
const CONTROLLER: Name = Name {
    role: Role::Csi,
    uuid: Uuid::from_u128(0xc51),
};

pub(super) struct Lab {
    pub(super) controller: ControllerClient<Channel>,
    pub(super) groups: GroupControllerClient<Channel>,
    pub(super) changes: SnapshotMetadataClient<Channel>,
    pub(super) identity: IdentityClient<Channel>,
    pub(super) node: NodeClient<Channel>,
    pub(super) metad: MetadClient,
    /// The tasks of the running hosts, by name.
    hosts: BTreeMap<String, JoinHandle<()>>,
    has_disks: bool,
    address: String,
    ring: KeyRing,
    pub(super) dir: TempDir,
}

/// Runs a test with the whole environment on one thread. The hosts are `h1` and `h2`, and the node plugin runs on `h1`.
pub(super) fn with_lab(test: impl AsyncFnOnce(&mut Lab)) {
    run(test, false);
}

/// Runs a test like `with_lab`, with mountable devices on `h1`.
pub(super) fn with_disks(test: impl AsyncFnOnce(&mut Lab)) {
    run(test, true);
}

fn run(test: impl AsyncFnOnce(&mut Lab), has_disks: bool) {
    testcluster::block_on(Box::pin(async {
        let mut lab = Lab::begin(has_disks).await;
        test(&mut lab).await;
    }));
}

fn client(address: &str, ring: &KeyRing, name: Name) -> MetadClient {
    let mut config = ClientConfig::new(vec![address.into()], "test");
    config.heartbeat_ms = 200;
    config.credentials = Some(Credentials::new(tls::client_config(&ring.identity(name))));
    MetadClient::new(config)
}

/// Starts serving on a socket, and returns a channel that is connected to it.
pub(super) async fn program(socket: &Path, services: tonic::transport::server::Router) -> Channel {
    let endpoint = ubs_csi::Endpoint(socket.to_owned());
    spawn_local(async move { ubs_csi::serve(&endpoint, services).await.unwrap() });
    let address = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
    loop {
        if let Ok(channel) = address.connect().await {
            return channel;
        }
        tokio::task::yield_now().await;
    }
}

impl Lab {
    async fn begin(has_disks: bool) -> Self {
        let dir = TempDir::new().unwrap();
        // metad requires certificates, so that every test also shows that the role csi is sufficient.
        let ring = KeyRing::new(ClusterKey::generate());
        std::fs::create_dir(dir.path().join("metad")).unwrap();
        write_key_ring(&dir.path().join("metad").join(CLUSTER_KEY_FILE), &ring).unwrap();
        let Metad { address, .. } =
            Metad::with(dir.path(), |config| config.suspect_after_ms = SILENCE_MS).await;
        let metad = client(&address, &ring, Name::ROOT);
        for number in 1..=3 {
            // metad stops using a store that its server has not reported within 30 s.
            mock::start_storaged(client(&address, &ring, Name::ROOT), number, Some(0)).await;
        }
        let controller = ubs_csi::controller::services(client(&address, &ring, CONTROLLER));
        let controller = program(&dir.path().join("controller.sock"), controller).await;
        // Trims run almost continuously, so that they overlap with the calls of every test that mounts a volume.
        let trim_interval = Duration::from_millis(if has_disks { 10 } else { 0 });
        let node = ubs_csi::node::services(
            dir.path().join(SOCKET),
            TopologyKey::Shared,
            None,
            trim_interval,
            dir.path().join("trim"),
        );
        let node = program(&dir.path().join("node.sock"), node).await;
        let mut lab = Self {
            controller: ControllerClient::new(controller.clone()),
            groups: GroupControllerClient::new(controller.clone()),
            changes: SnapshotMetadataClient::new(controller.clone()),
            identity: IdentityClient::new(controller),
            node: NodeClient::new(node),
            metad,
            hosts: BTreeMap::new(),
            has_disks,
            address,
            ring,
            dir,
        };
        lab.host("h1").await;
        lab.host("h2").await;
        lab
    }

    /// Starts a new host, or restarts an offline one.
    pub(super) async fn host(&mut self, name: &str) {
        let client = client(&self.address, &self.ring, Name::ROOT);
        // Names with the same digit, such as `h2` and `h2-renamed`, belong to the same machine.
        let number = u128::from(name.as_bytes()[1]);
        let id = mock::register_host(&client, number, name).await;
        let cluster = client.cluster().await.unwrap().uuid;
        let shown = watch::Sender::new(HostState {
            version: 1,
            name: name.into(),
            cluster,
            devices_max: 128,
            volumes: Vec::new(),
        });
        if name == "h1" {
            let server = HostServer {
                client: client.clone(),
                state: shown.subscribe(),
                renewals: mpsc::channel(1).0,
            };
            server.listen(&self.dir.path().join(SOCKET)).unwrap();
        }
        let disks = (self.has_disks && name == "h1").then(|| Disks {
            dir: self.dir.path().to_owned(),
            open: BTreeMap::new(),
        });
        let task = mock::start_clientd(client, id, publish_state(shown, disks));
        self.hosts.insert(name.to_owned(), task);
        mock::until_host_is_online(&self.metad, name).await;
    }

    /// Takes a host offline without detaching its volumes.
    pub(super) async fn lose(&mut self, name: &str) {
        let task = self.hosts.remove(name).unwrap();
        task.abort();
        drop(task.await);
    }

    pub(super) async fn create(&mut self, name: &str) -> String {
        let created = self.controller.create_volume(claim(name)).await;
        created.unwrap().into_inner().volume.unwrap().volume_id
    }

    pub(super) async fn snapshot(&mut self, volume: &str, name: &str) -> Snapshot {
        let created = self.controller.create_snapshot(CreateSnapshotRequest {
            source_volume_id: volume.into(),
            name: name.into(),
            ..Default::default()
        });
        created.await.unwrap().into_inner().snapshot.unwrap()
    }

    pub(super) async fn delete(&mut self, volume: &str) -> Result<(), Status> {
        let deleted = self.controller.delete_volume(DeleteVolumeRequest {
            volume_id: volume.into(),
            ..Default::default()
        });
        deleted.await.map(drop)
    }

    pub(super) async fn publish(&mut self, volume: &str, node: &str) -> Result<(), Status> {
        let published = self
            .controller
            .controller_publish_volume(ControllerPublishVolumeRequest {
                volume_id: volume.into(),
                node_id: node.into(),
                volume_capability: Some(usage(Mode::SingleNodeWriter)),
                ..Default::default()
            });
        published.await.map(drop)
    }

    /// Records the volume's content type on behalf of its host, as the node plugin does.
    pub(super) async fn hold(&mut self, volume: &str, content: Content) {
        let id = ubs_csi::core::names::volume_id(volume).unwrap();
        let observe = |filter| self.metad.volumes(filter);
        until(observe, |all| {
            all.iter().any(|v| v.id == id && !v.held_by.is_empty())
        })
        .await;
        let all = self.metad.volumes(Filter::default()).await.unwrap().list;
        let epoch = all.iter().find(|v| v.id == id).unwrap().epoch;
        assert!(self.metad.record_content(id, epoch, content).await.unwrap());
    }

    pub(super) async fn unpublish(&mut self, volume: &str, node: &str) -> Result<(), Status> {
        let unpublished =
            self.controller
                .controller_unpublish_volume(ControllerUnpublishVolumeRequest {
                    volume_id: volume.into(),
                    node_id: node.into(),
                    ..Default::default()
                });
        unpublished.await.map(drop)
    }

    pub(super) async fn list(&mut self) -> Vec<list_volumes_response::Entry> {
        let listed = self.controller.list_volumes(ListVolumesRequest::default());
        listed.await.unwrap().into_inner().entries
    }
}

pub(super) fn usage(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Mount(MountVolume::default())),
    }
}

pub(super) fn block() -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        ..usage(Mode::SingleNodeWriter)
    }
}

pub(super) const fn size(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange {
        required_bytes,
        limit_bytes,
    })
}

/// Builds a request for a volume of 1 GiB.
pub(super) fn claim(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: size(GIB, 0),
        volume_capabilities: vec![usage(Mode::SingleNodeWriter)],
        ..Default::default()
    }
}

pub(super) fn from_snapshot(id: &str) -> Option<VolumeContentSource> {
    let source = volume_content_source::SnapshotSource {
        snapshot_id: id.into(),
    };
    Some(VolumeContentSource {
        r#type: Some(volume_content_source::Type::Snapshot(source)),
    })
}

pub(super) fn from_volume(id: &str) -> Option<VolumeContentSource> {
    let source = volume_content_source::VolumeSource {
        volume_id: id.into(),
    };
    Some(VolumeContentSource {
        r#type: Some(volume_content_source::Type::Volume(source)),
    })
}

/// Asserts that the call failed with this code, and that its message contains these words.
pub(super) fn refused<T: std::fmt::Debug>(
    answer: Result<Response<T>, Status>,
    code: Code,
    words: &[&str],
) {
    let status = answer.expect_err("it is refused");
    assert_eq!(status.code(), code, "{}", status.message());
    for word in words {
        let said = status.message();
        assert!(said.contains(word), "{word:?} is not in {said:?}");
    }
}

/// Provides the devices of a mock clientd, and publishes its state to the programs on its host.
fn publish_state(shown: watch::Sender<HostState>, mut disks: Option<Disks>) -> HostObserver {
    Box::new(move |event, _| {
        if let (HostEvent::Detaching(volume), Some(disks)) = (&event, &mut disks) {
            disks.close(*volume);
        }
        let HostEvent::Followed(volumes) = event else {
            return;
        };
        let mut device = |v: &DesiredAttachment| {
            let disks = disks.as_mut().filter(|_| v.wanted && v.epoch.is_some());
            disks.map_or(String::new(), |disks| disks.device(v.volume, v.size_blocks))
        };
        let held = |v: &DesiredAttachment| HeldVolume {
            report: VolumeReport {
                volume: v.volume,
                health: VolumeHealth::Online,
                device: device(v),
                note: String::new(),
                full_stores: [].into(),
                rates: None,
                standby: v.is_standby(),
                clients: Vec::new(),
            },
            epoch: v.epoch.unwrap_or_default(),
            wanted: v.wanted,
            content: v.content,
        };
        shown.send_modify(|shown| {
            shown.version += 1;
            shown.volumes = volumes.iter().map(held).collect();
        });
    })
}
