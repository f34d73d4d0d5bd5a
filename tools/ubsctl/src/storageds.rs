//! Sends requests directly to storageds over NVMe/TCP, with one association for each server, from a reactor on a
//! separate thread. Nothing is retried: after the connection to a server is lost, further requests to it fail.

use crate::context::Context;
use crate::failure::Failure;
use crate::find::named;
use backup::reader::ring;
use control_api::SliceView;
use nvmf::initiator::{
    self, AssociationId, Config, ErrandFault, Initiator, InitiatorEvent, Reply, Request,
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

const ROOM_INITIATOR: u8 = 1;
const BELL: Token = Token::of(2);
/// The maximum number of requests in flight. Callers must respect this limit.
pub(crate) const QUESTIONS_MAX: usize = 256;
/// The maximum number of servers that are queried at once. Callers must respect this limit, because each server needs
/// two connections, whose buffers come from the arena.
pub(crate) const SERVERS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Storaged {
    pub(crate) address: SocketAddr,
    pub(crate) subsystem_nqn: String,
}

/// Returns, for each slice, the storaged that serves it and its namespace ID there.
pub(crate) async fn places(
    context: &Context,
    slices: impl IntoIterator<Item = &SliceView>,
) -> Result<Vec<(Storaged, Nsid)>, Failure> {
    let servers = context.client.servers(named("")).await?.list;
    let nqns: BTreeMap<_, _> = servers.iter().map(|s| (s.id, &s.subsystem_nqn)).collect();
    let place = |slice: &SliceView| {
        let nqn = nqns.get(&slice.server);
        let nqn = nqn.ok_or_else(|| Failure::not_found("server", &slice.server_name))?;
        let storaged = Storaged {
            address: slice.address,
            subsystem_nqn: (*nqn).clone(),
        };
        Ok((storaged, slice.nsid))
    };
    slices.into_iter().map(place).collect()
}

/// A command to a slice that carries no block data.
pub(crate) type Ask = slice::Command<Infallible, Infallible>;

#[derive(Clone, Debug)]
pub(crate) enum Question {
    /// Sends a command to a slice.
    Slice(Nsid, Ask),
    /// Begins a session on a slice, for a command that has attached its volume.
    Open(Nsid, Epoch, Opener),
    /// Tests whether a block of a snapshot can be read.
    CanRead {
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    },
}

impl Question {
    /// Builds the NVMe request. Returns `None` if no buffer is available at the moment.
    fn request(&self, io: &mut dyn Driver) -> Option<Request> {
        match self {
            Self::Slice(nsid, command) => Some(Request::Vendor {
                nsid: nsid.0,
                frame: command.frame()?,
            }),
            Self::Open(nsid, epoch, opener) => {
                let mut frame = Ask::OpenSlice { epoch: *epoch }.frame()?;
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

type Told = oneshot::Sender<Result<Reply, ErrandFault>>;

enum Order {
    Ask(Storaged, Question, Told),
    LetGo(Storaged),
    End,
}

pub(crate) struct Storageds {
    orders: Mailbox<Order>,
    thread: Option<JoinHandle<()>>,
}

impl Storageds {
    /// Starts the reactor thread, without connecting to any server yet.
    pub(crate) async fn begin(host_nqn: String) -> Result<Self, String> {
        let (started, orders) = oneshot::channel();
        let thread = std::thread::spawn(move || run(host_nqn, started));
        let orders = orders.await.map_err(|_| ended())??;
        Ok(Self {
            orders,
            thread: Some(thread),
        })
    }

    /// Sends a request to a storaged and returns its reply. Connects first if necessary.
    pub(crate) async fn ask(
        &self,
        storaged: &Storaged,
        question: Question,
    ) -> Result<Reply, ErrandFault> {
        let (tell, told) = oneshot::channel();
        self.order(Order::Ask(storaged.clone(), question, tell));
        told.await.expect("the thread answers every request")
    }

    /// Closes the association with a storaged. A later request connects again.
    pub(crate) fn let_go(&self, storaged: &Storaged) {
        self.order(Order::LetGo(storaged.clone()));
    }

    fn order(&self, order: Order) {
        if self.orders.send(order).is_err() {
            unreachable!("at most {QUESTIONS_MAX} requests are in flight");
        }
    }
}

fn ended() -> String {
    "the request thread panicked; see the message above".into()
}

impl Drop for Storageds {
    fn drop(&mut self) {
        // The send fails only if the thread has already exited, which is just as good.
        drop(self.orders.send(Order::End));
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn run(host_nqn: String, started: oneshot::Sender<Result<Mailbox<Order>, String>>) {
    let driver = ring::driver([64, 32, 48]).and_then(|mut driver| {
        let bell = driver.doorbell(BELL).map_err(|e| e.to_string())?;
        Ok((driver, bell))
    });
    let (mut driver, bell) = match driver {
        Ok(driver) => driver,
        Err(why) => return drop(started.send(Err(why))),
    };
    // The capacity is doubled because a caller that cancels a request may queue a `LetGo` while the request is still in
    // the mailbox.
    let orders = Mailbox::new(2 * QUESTIONS_MAX + 1, bell);
    let host_id = *Uuid::new_v4().as_bytes();
    let mut shell = Shell {
        initiator: Initiator::new(Config::new(ROOM_INITIATOR, host_nqn, host_id)),
        orders: orders.clone(),
        links: BTreeMap::new(),
        under_way: BTreeMap::new(),
        next_id: 0,
        events: Vec::new(),
        over: false,
    };
    drop(started.send(Ok(orders)));
    driver.run(&mut shell);
}

/// An association with one storaged, and the requests that wait for it.
struct Link {
    association: AssociationId,
    ready: bool,
    lost: Option<LostReason>,
    waiting: VecDeque<(Question, Told)>,
    /// The requests that were in flight when the connection was lost. They fail when the next event gives the reason.
    cut_off: Vec<Told>,
}

struct Shell {
    initiator: Initiator,
    orders: Mailbox<Order>,
    links: BTreeMap<Storaged, Link>,
    under_way: BTreeMap<u64, Told>,
    next_id: u64,
    events: Vec<InitiatorEvent>,
    over: bool,
}

impl Shell {
    fn on_order(&mut self, io: &mut dyn Driver, order: Order) {
        match order {
            Order::Ask(storaged, question, tell) => {
                let initiator = &mut self.initiator;
                let link = self.links.entry(storaged).or_insert_with_key(|to| Link {
                    association: initiator.connect(io, to.address, &to.subsystem_nqn),
                    ready: false,
                    lost: None,
                    waiting: VecDeque::new(),
                    cut_off: Vec::new(),
                });
                match link.lost {
                    Some(reason) => drop(tell.send(Err(ErrandFault::Lost(reason)))),
                    None => link.waiting.push_back((question, tell)),
                }
            }
            Order::LetGo(storaged) => {
                if let Some(link) = self.links.remove(&storaged) {
                    self.initiator.abort(io, link.association);
                }
            }
            Order::End => {
                self.over = true;
                for link in std::mem::take(&mut self.links).values() {
                    self.initiator.abort(io, link.association);
                }
            }
        }
    }

    /// Submits waiting requests, as far as the associations and free buffers allow.
    fn feed(&mut self, io: &mut dyn Driver) {
        for link in self.links.values_mut().filter(|link| link.ready) {
            while let Some((question, _)) = link.waiting.front() {
                let id = self.next_id;
                let request = question.request(io);
                let taken = request.is_some_and(|request| {
                    let submitted = self.initiator.submit(io, link.association, id, request);
                    submitted.is_ok()
                });
                if !taken {
                    break;
                }
                self.next_id += 1;
                let (_, tell) = link.waiting.pop_front().expect("the queue is not empty");
                self.under_way.insert(id, tell);
            }
        }
    }

    /// Returns the link of an association, or `None` if `let_go` has closed it.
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
                let tell = self
                    .under_way
                    .remove(&user)
                    .expect("a request completes only once");
                match result {
                    Ok(reply) => drop(tell.send(Ok(reply))),
                    Err(initiator::Failure::Status(status)) => {
                        drop(tell.send(Err(ErrandFault::Refused(status))));
                    }
                    Err(initiator::Failure::ConnectionLost) => {
                        if let Some(link) = self.link(association) {
                            link.cut_off.push(tell);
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
                    let waiting = link.waiting.drain(..).map(|(_, tell)| tell);
                    for tell in waiting.chain(link.cut_off.drain(..)) {
                        drop(tell.send(Err(ErrandFault::Lost(reason))));
                    }
                }
            }
            InitiatorEvent::NamespacesChanged { .. } => {}
        }
    }
}

impl App for Shell {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.room == BELL.room {
            while let Some(order) = self.orders.recv() {
                self.on_order(io, order);
            }
            return;
        }
        let mut events = std::mem::take(&mut self.events);
        self.initiator.on_completion(io, completion, &mut events);
        events.drain(..).for_each(|event| self.on_event(event));
        self.events = events;
    }

    fn on_turn_end(&mut self, io: &mut dyn Driver) {
        self.feed(io);
        self.initiator.on_turn_end(io);
    }

    fn is_finished(&self) -> bool {
        self.over && self.initiator.is_idle()
    }
}
