//! A host that the test controls: it has its own certificate, gets tickets from metad, and sends single NVMe commands
//! to a storaged of the test's cluster.

use backup::snapshot_reader::ring;
use control_api::client::{ClientConfig, MetadClient};
use control_api::identity_file::IdentityFile;
use control_api::{Filter, VolumeView};
use control_state::{AttachGrant, CLIENTD_NQN_PREFIX, HostId, NewHost};
use nvmf::initiator::{AssociationId, Config, Failure, Initiator, InitiatorEvent, Request};
use reactor::{AnyDriver, App, Completion, Driver};
use reactor_tls::{Credentials, Secured};
use shardmap::units::{BLOCK_BYTES, Epoch, VolumeId};
use slice::wire::{Frame, Opener};
use std::collections::VecDeque;
use std::net::SocketAddr;
use testcluster::dev::{DevCluster, KEY};
use testcluster::until;
use trust::Identity;

type Command = slice::Command<(), ()>;

/// Sends requests to metad with the identity in this file.
pub(super) fn ask<T>(
    cluster: &DevCluster,
    identity: &str,
    call: impl AsyncFnOnce(&MetadClient) -> T,
) -> T {
    let config: toml::Table = cluster.read("c/storaged1.toml").parse().unwrap();
    let members = config["metad"].clone().try_into().unwrap();
    let file = IdentityFile::open(&cluster.path(identity)).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let client = MetadClient::new(ClientConfig {
            credentials: file.credentials(),
            ..ClientConfig::new(members, "test")
        });
        call(&client).await
    })
}

pub(super) fn volume(cluster: &DevCluster, name: &str) -> VolumeView {
    let filter = Filter {
        name: name.into(),
        version: 0,
    };
    ask(cluster, KEY, async |metad| {
        metad.volumes(filter).await.unwrap().list.remove(0)
    })
}

/// The location of a slice.
#[derive(Clone)]
pub(super) struct Slice {
    pub(super) volume: VolumeId,
    pub(super) address: SocketAddr,
    subsystem_nqn: String,
    nsid: u32,
}

impl Slice {
    /// Returns the first slice of a volume.
    pub(super) fn of(cluster: &DevCluster, name: &str) -> Self {
        let volume = volume(cluster, name);
        let slice = &volume.slices[0];
        let servers = ask(cluster, KEY, async |metad| {
            metad.servers(Filter::default()).await.unwrap().list
        });
        let server = servers.into_iter().find(|server| server.id == slice.server);
        Self {
            volume: volume.id,
            address: slice.address,
            subsystem_nqn: server.unwrap().subsystem_nqn,
            nsid: slice.nsid.0,
        }
    }
}

pub(super) struct TestHost {
    name: String,
    id: HostId,
    pub(super) identity: Identity,
    pub(super) nqn: String,
}

impl TestHost {
    /// Joins the cluster and registers as a clientd does.
    pub(super) fn join(cluster: &DevCluster, name: &str) -> Self {
        let token = cluster.ok(&format!("token client --for {name}"));
        std::fs::create_dir(cluster.path(name)).unwrap();
        cluster.ok(&format!("join {token} --data-dir {name}"));
        let file = format!("{name}/identity.pem");
        let identity = Identity::parse(&cluster.read(&file)).unwrap();
        let (uuid, name) = (identity.name().uuid, name.to_owned());
        let nqn = format!("{CLIENTD_NQN_PREFIX}{uuid}");
        let new = NewHost {
            uuid,
            name: name.clone(),
            host_nqn: nqn.clone(),
        };
        let id = ask(cluster, &file, async |metad| {
            metad.register_host(new).await.unwrap()
        });
        Self {
            name,
            id,
            identity,
            nqn,
        }
    }

    fn ask<T>(&self, cluster: &DevCluster, call: impl AsyncFnOnce(&MetadClient) -> T) -> T {
        ask(cluster, &format!("{}/identity.pem", self.name), call)
    }

    pub(super) fn attach(&self, cluster: &DevCluster, name: &str) -> AttachGrant {
        let id = volume(cluster, name).id;
        ask(cluster, KEY, async |metad| {
            metad.request_attach(id, self.id).await.unwrap()
        });
        self.ask(cluster, async |metad| {
            metad.attach(id, self.id).await.unwrap()
        })
    }

    pub(super) fn detach(&self, cluster: &DevCluster, name: &str, epoch: Epoch) {
        let id = volume(cluster, name).id;
        ask(cluster, KEY, async |metad| {
            metad.request_detach(id).await.unwrap()
        });
        self.ask(cluster, async |metad| {
            metad.detach(id, epoch).await.unwrap()
        });
    }

    pub(super) fn try_connect(&self, slice: &Slice) -> Option<Connection> {
        Connection::open(slice, Some(&self.identity), &self.nqn)
    }

    /// Connects as soon as the server admits the host.
    pub(super) fn connect(&self, slice: &Slice) -> Connection {
        let mut connection = None;
        until("the server admits the host", || {
            connection = self.try_connect(slice);
            connection.is_some()
        });
        connection.unwrap()
    }
}

/// A timer that only makes the event loop run.
const WAKE_UP: reactor::Token = reactor::Token {
    owner: 2,
    index: 0,
    value: 0,
};

struct Collector {
    initiator: Initiator,
    events: VecDeque<InitiatorEvent>,
}

impl App for Collector {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token == WAKE_UP {
            return;
        }
        let mut events = Vec::new();
        self.initiator.on_completion(io, completion, &mut events);
        self.events.extend(events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        !self.events.is_empty()
    }
}

/// An association. Its event loop runs only during a call, and the initiator's timeouts limit every call.
pub(super) struct Connection {
    app: Secured<Collector>,
    driver: AnyDriver,
    association: AssociationId,
    slice: Slice,
}

impl Connection {
    /// Returns `None` if the server refuses the host. Without an identity, the connection is plaintext.
    pub(super) fn open(slice: &Slice, identity: Option<&Identity>, host_nqn: &str) -> Option<Self> {
        let credentials = Credentials::new();
        identity
            .into_iter()
            .for_each(|identity| credentials.set_identity(identity));
        let mut config = Config::new(1, host_nqn.to_owned(), [7; 16]);
        config.kato_ms = 0;
        let (initiator, events) = (Initiator::new(config), VecDeque::new());
        let mut app = Secured::new(Collector { initiator, events }, credentials);
        let mut driver = ring::driver([16, 8, 8]).unwrap();
        let association = app.with_io(&mut driver, |app, io| {
            app.initiator
                .connect(io, slice.address, &slice.subsystem_nqn)
        });
        let mut connection = Self {
            app,
            driver,
            association,
            slice: slice.clone(),
        };
        matches!(connection.next_event(), InitiatorEvent::Ready { .. }).then_some(connection)
    }

    fn next_event(&mut self) -> InitiatorEvent {
        loop {
            match self.app.app_mut().events.pop_front() {
                None => self.driver.run_once(&mut self.app),
                Some(
                    InitiatorEvent::NamespacesChanged { .. } | InitiatorEvent::Stopping { .. },
                ) => {}
                Some(event) => return event,
            }
        }
    }

    fn send(&mut self, request: Request) -> Result<(), Failure> {
        // The driver's clock has stood still since the last call, and the deadline must not count from then.
        self.app
            .with_io(&mut self.driver, |_, io| io.arm(WAKE_UP, 0));
        self.driver.run_once(&mut self.app);
        let association = self.association;
        let is_accepted = self.app.with_io(&mut self.driver, |app, io| {
            let submitted = app.initiator.submit(io, association, 0, request);
            app.initiator.on_iteration_end(io);
            submitted.is_ok()
        });
        if is_accepted && let InitiatorEvent::Done { result, .. } = self.next_event() {
            return result.map(drop);
        }
        Err(Failure::ConnectionLost)
    }

    fn vendor(&mut self, frame: Frame) -> Result<(), Failure> {
        self.send(Request::Vendor {
            nsid: self.slice.nsid,
            frame,
        })
    }

    pub(super) fn show(&mut self, ticket: &[u8]) -> Result<(), Failure> {
        self.vendor(slice::show_ticket::encode_request(ticket))
    }

    pub(super) fn status(&mut self) -> Result<(), Failure> {
        self.vendor(Command::SliceState.frame().unwrap())
    }

    pub(super) fn open_slice(&mut self, epoch: Epoch) -> Result<(), Failure> {
        let mut frame = Command::OpenSlice { epoch }.frame().unwrap();
        let opener = Opener {
            volume: self.slice.volume,
            ticket: [0; 32],
            known: None,
        };
        opener.add_to(&mut frame);
        self.vendor(frame)
    }

    /// Reads the first block of a generation.
    pub(super) fn read(&mut self, tag: u32) -> Result<(), Failure> {
        let into = self.driver.arena().take(BLOCK_BYTES).unwrap();
        self.send(Request::Read {
            nsid: self.slice.nsid,
            slba: 0,
            blocks: 1,
            into,
            tag,
        })
    }

    pub(super) fn discard(&mut self) -> Result<(), Failure> {
        self.send(Request::Deallocate {
            nsid: self.slice.nsid,
            ranges: vec![(0, 256)],
        })
    }

    /// Asks to grow a store that does not exist.
    pub(super) fn grow_store(&mut self) -> Result<(), Failure> {
        let frame = slice::growth::encode_request([9; 16]);
        self.send(Request::Vendor { nsid: 0, frame })
    }
}
