//! Sends requests directly to storage servers over NVMe/TCP, with one NVMe association (set of connections) for each
//! server, from an event loop on a separate thread. Nothing is retried: after the connection to a server is lost,
//! further requests to it fail.

use crate::cluster::{Cluster, named, not_found};
use backup::jobs::JobError;
use backup::snapshot_reader::{Connector, ring};
use control_api::SliceView;
use nvmf::initiator::{
    self, AssociationId, Config, Initiator, InitiatorEvent, OneShotError, Reply, Request,
};
use nvmf::proto::host::LostReason;
use reactor::{App, Completion, Driver, Mailbox, Token};
use shardmap::units::{BLOCK_BYTES, Epoch, Generation, Lba, Nsid};
use slice::wire::Opener;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use tokio::sync::oneshot;
use uuid::Uuid;

const OWNER_INITIATOR: u8 = 1;
const DOORBELL: Token = Token::of(2);
const DIGEST_RETRIES_MAX: u32 = 3;
/// The maximum number of requests in flight. Callers must respect this limit.
pub const REQUESTS_MAX: usize = 256;
/// The maximum number of servers that are queried at once. Callers must respect this limit, because each server needs
/// two connections, whose buffers come from the arena.
pub const SERVERS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Storaged {
    pub address: SocketAddr,
    pub subsystem_nqn: String,
}

/// Returns, for each slice, the storaged that serves it and its namespace ID there.
pub async fn locate(
    cluster: Cluster<'_>,
    slices: impl IntoIterator<Item = &SliceView>,
) -> Result<Vec<(Storaged, Nsid)>, JobError> {
    let servers = cluster.client.servers(named("")).await?.list;
    let nqns: BTreeMap<_, _> = servers.iter().map(|s| (s.id, &s.subsystem_nqn)).collect();
    let location = |slice: &SliceView| {
        let nqn = nqns.get(&slice.server);
        let nqn = nqn.ok_or_else(|| not_found("server", &slice.server_name))?;
        let storaged = Storaged {
            address: slice.address,
            subsystem_nqn: (*nqn).clone(),
        };
        Ok((storaged, slice.nsid))
    };
    slices.into_iter().map(location).collect()
}

/// A command to a slice that carries no block data.
pub type SliceCommand = slice::Command<Infallible, Infallible>;

#[derive(Clone, Debug)]
pub enum Query {
    /// Sends a command to a slice.
    Slice(Nsid, SliceCommand),
    /// Begins a session on a slice, for a command that has attached its volume.
    Open(Nsid, Epoch, Opener),
    /// Tests whether a block of a snapshot can be read.
    CanRead {
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    },
}

impl Query {
    /// Builds the NVMe request. Returns `None` if no buffer is available at the moment.
    fn request(&self, io: &mut dyn Driver) -> Option<Request> {
        match self {
            Self::Slice(nsid, command) => Some(Request::Vendor {
                nsid: nsid.0,
                frame: command.frame()?,
            }),
            Self::Open(nsid, epoch, opener) => {
                let mut frame = SliceCommand::OpenSlice { epoch: *epoch }.frame()?;
                opener.add_to(&mut frame);
                Some(Request::Vendor {
                    nsid: nsid.0,
                    frame,
                })
            }
            Self::CanRead {
                nsid,
                lba,
                generation,
            } => Some(Request::Read {
                nsid: nsid.0,
                slba: lba.0,
                blocks: 1,
                into: io.arena().take(BLOCK_BYTES)?,
                tag: generation.0,
            }),
        }
    }
}

type ReplySender = oneshot::Sender<Result<Reply, OneShotError>>;

enum Message {
    Request(Storaged, Query, ReplySender),
    Disconnect(Storaged),
    End,
}

#[derive(Debug)]
pub struct StoragedPool {
    mailbox: Mailbox<Message>,
    thread: Option<JoinHandle<()>>,
    connector: Connector,
}

impl StoragedPool {
    /// Starts the reactor thread, without connecting to any server yet.
    pub async fn start(connector: Connector) -> Result<Self, String> {
        let (started, mailbox) = oneshot::channel();
        let shared = connector.clone();
        let thread = std::thread::spawn(move || run(&shared, started));
        let mailbox = mailbox.await.map_err(|_| ended())??;
        Ok(Self {
            mailbox,
            thread: Some(thread),
            connector,
        })
    }

    /// Sends a request to a storaged and returns its reply. Connects first if necessary, and retries after a digest
    /// error.
    pub async fn request(&self, storaged: &Storaged, query: Query) -> Result<Reply, OneShotError> {
        for _ in 0..DIGEST_RETRIES_MAX {
            match self.request_once(storaged, query.clone()).await {
                Err(error) if error.is_digest_error() => {}
                result => return result,
            }
        }
        self.request_once(storaged, query).await
    }

    async fn request_once(&self, storaged: &Storaged, query: Query) -> Result<Reply, OneShotError> {
        let (sender, receiver) = oneshot::channel();
        self.send(Message::Request(storaged.clone(), query, sender));
        receiver.await.expect("the thread answers every request")
    }

    /// Describes a failed request, as the predicate of a sentence about the storaged.
    pub fn explain(&self, error: OneShotError) -> String {
        self.connector.explain(error)
    }

    /// Closes the association with a storaged. A later request connects again.
    pub fn disconnect(&self, storaged: &Storaged) {
        self.send(Message::Disconnect(storaged.clone()));
    }

    fn send(&self, message: Message) {
        if self.mailbox.send(message).is_err() {
            unreachable!("at most {REQUESTS_MAX} requests are in flight");
        }
    }
}

fn ended() -> String {
    "the request thread panicked; see the message above".into()
}

impl Drop for StoragedPool {
    fn drop(&mut self) {
        // The send fails only if the thread has already exited, which is just as good.
        drop(self.mailbox.send(Message::End));
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn run(connector: &Connector, started: oneshot::Sender<Result<Mailbox<Message>, String>>) {
    let driver = ring::driver([64, 32, 48]).and_then(|mut driver| {
        let bell = driver.doorbell(DOORBELL).map_err(|e| e.to_string())?;
        Ok((driver, bell))
    });
    let (mut driver, bell) = match driver {
        Ok(driver) => driver,
        Err(reason) => return drop(started.send(Err(reason))),
    };
    // The capacity is doubled because a caller that cancels a request may queue a `Disconnect` while the request is
    // still in the mailbox.
    let mailbox = Mailbox::new(2 * REQUESTS_MAX + 1, bell);
    let host_id = *Uuid::new_v4().as_bytes();
    let host_nqn = connector.host_nqn().to_owned();
    let mut shell = connector.start(&mut driver, |_| Shell {
        initiator: Initiator::new(Config::new(OWNER_INITIATOR, host_nqn, host_id)),
        mailbox: mailbox.clone(),
        links: BTreeMap::new(),
        in_flight: BTreeMap::new(),
        next_id: 0,
        events: Vec::new(),
        stopping: false,
    });
    drop(started.send(Ok(mailbox)));
    driver.run(&mut shell);
}

/// An association with one storaged, and the requests that wait for it.
struct Link {
    association: AssociationId,
    ready: bool,
    lost: Option<LostReason>,
    waiting: VecDeque<(Query, ReplySender)>,
    /// The requests that were in flight when the connection was lost. They fail when the next event gives the reason.
    interrupted: Vec<ReplySender>,
}

struct Shell {
    initiator: Initiator,
    mailbox: Mailbox<Message>,
    links: BTreeMap<Storaged, Link>,
    in_flight: BTreeMap<u64, ReplySender>,
    next_id: u64,
    events: Vec<InitiatorEvent>,
    stopping: bool,
}

impl Shell {
    fn on_message(&mut self, io: &mut dyn Driver, message: Message) {
        match message {
            Message::Request(storaged, query, sender) => {
                let initiator = &mut self.initiator;
                let link = self.links.entry(storaged).or_insert_with_key(|to| Link {
                    association: initiator.connect(io, to.address, &to.subsystem_nqn),
                    ready: false,
                    lost: None,
                    waiting: VecDeque::new(),
                    interrupted: Vec::new(),
                });
                match link.lost {
                    Some(reason) => drop(sender.send(Err(OneShotError::Lost(reason)))),
                    None => link.waiting.push_back((query, sender)),
                }
            }
            Message::Disconnect(storaged) => {
                if let Some(link) = self.links.remove(&storaged) {
                    self.initiator.abort(io, link.association);
                }
            }
            Message::End => {
                self.stopping = true;
                for link in std::mem::take(&mut self.links).values() {
                    self.initiator.abort(io, link.association);
                }
            }
        }
    }

    /// Submits waiting requests, as far as the associations and free buffers allow.
    fn submit_waiting(&mut self, io: &mut dyn Driver) {
        for link in self.links.values_mut().filter(|link| link.ready) {
            while let Some((query, _)) = link.waiting.front() {
                let id = self.next_id;
                let request = query.request(io);
                let taken = request.is_some_and(|request| {
                    let submitted = self.initiator.submit(io, link.association, id, request);
                    submitted.is_ok()
                });
                if !taken {
                    break;
                }
                self.next_id += 1;
                let (_, sender) = link.waiting.pop_front().expect("the queue is not empty");
                self.in_flight.insert(id, sender);
            }
        }
    }

    /// Returns the link of an association, or `None` if `disconnect` has closed it.
    fn link(&mut self, association: AssociationId) -> Option<&mut Link> {
        let mut links = self.links.values_mut();
        links.find(|link| link.association == association)
    }

    /// Handles an event of the initiator. A reply is dropped if its caller has stopped waiting.
    fn on_event(&mut self, event: InitiatorEvent) {
        match event {
            InitiatorEvent::Ready { association, .. } => {
                if let Some(link) = self.link(association) {
                    link.ready = true;
                }
            }
            InitiatorEvent::Done {
                association,
                user,
                result,
                ..
            } => {
                let sender = self
                    .in_flight
                    .remove(&user)
                    .expect("a request completes only once");
                match result {
                    Ok(reply) => drop(sender.send(Ok(reply))),
                    Err(initiator::Failure::Status(status)) => {
                        drop(sender.send(Err(OneShotError::Refused(status))));
                    }
                    Err(initiator::Failure::ConnectionLost) => {
                        if let Some(link) = self.link(association) {
                            link.interrupted.push(sender);
                        }
                    }
                }
            }
            InitiatorEvent::Lost {
                association,
                reason,
            } => {
                if let Some(link) = self.link(association) {
                    (link.ready, link.lost) = (false, Some(reason));
                    let waiting = link.waiting.drain(..).map(|(_, sender)| sender);
                    for sender in waiting.chain(link.interrupted.drain(..)) {
                        drop(sender.send(Err(OneShotError::Lost(reason))));
                    }
                }
            }
            InitiatorEvent::NamespacesChanged { .. } | InitiatorEvent::Stopping { .. } => {}
        }
    }
}

impl App for Shell {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.owner == DOORBELL.owner {
            while let Some(message) = self.mailbox.recv() {
                self.on_message(io, message);
            }
            return;
        }
        let mut events = std::mem::take(&mut self.events);
        self.initiator.on_completion(io, completion, &mut events);
        events.drain(..).for_each(|event| self.on_event(event));
        self.events = events;
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.submit_waiting(io);
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        self.stopping && self.initiator.is_idle()
    }
}
