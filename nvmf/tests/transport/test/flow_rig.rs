//! A simulated server whose backend answers on demand, with real initiators and scripted peers as its hosts.

use nvmf::initiator::{self, Initiator, InitiatorEvent, Request};
use nvmf::proto::fabrics::{
    CC_ENABLE, CNTLID_DYNAMIC, ConnectCommand, ConnectData, PropertyCommand, property,
};
use nvmf::proto::pdu::{Digests, Framing, HEADER_BYTES_MAX, Header, IcReq};
use nvmf::proto::sqe::{Sgl, Sqe, io as opcode};
use nvmf::target::{
    AssociationId, Command, CommandKind, Identity, NamespaceInfo, Namespaces, Reply, ReplyData,
    Status, Target, TargetConfig, TargetCounters,
};
use reactor::sim::{NodeId, SimConfig, SimWorld};
use reactor::{App, ArenaConfig, Completion, Done, Driver, Event, Handle, Op, Token};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use zerocopy::IntoBytes;

pub(crate) const SECOND_NS: u64 = 1_000_000_000;
pub(crate) const OWN_HOST: &str = "nqn.2026-01.io.ublkstor:clientd:test";
pub(crate) const STANDARD_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:test";
const NQN: &str = "nqn.2026-01.io.ublkstor:storaged:test";
const PEER_KATO_MS: u32 = 5_000;
/// Enough time for a few round trips.
const EXCHANGE_NS: u64 = 2_000_000;

/// Keeps the commands, and therefore their buffers, until the server answers them.
#[derive(Default)]
struct Backend(VecDeque<Command>);

impl Namespaces for Backend {
    fn list(&self, _host_nqn: &str) -> Vec<u32> {
        Vec::new()
    }

    fn identify(&self, _nsid: u32) -> Option<NamespaceInfo> {
        None
    }

    fn admit(&mut self, _io: &mut dyn Driver, command: Command) {
        self.0.push_back(command);
    }

    fn on_association_ended(&mut self, _io: &mut dyn Driver, _association: AssociationId) {}
}

pub(crate) struct Server {
    pub(crate) target: Target,
    backend: Backend,
    /// How many more commands the backend answers.
    pub(crate) replies_allowed: usize,
    pub(crate) iterations: u64,
    /// The largest number of commands that the target has admitted in one iteration.
    pub(crate) largest_batch: usize,
    /// The number of commands that were left unanswered when the previous iteration ended.
    left_over: usize,
}

impl App for Server {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.target.on_completion(io, &mut self.backend, completion);
    }

    /// Commands that the target admits at the end of an iteration are answered only if it causes another one.
    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.iterations += 1;
        let count = self.backend.0.len().min(self.replies_allowed);
        self.replies_allowed -= count;
        for Command { id, kind, .. } in self.backend.0.drain(..count) {
            let data = if let CommandKind::Read { into, .. } = kind {
                ReplyData::Buf(into.freeze())
            } else {
                ReplyData::None
            };
            let reply = Reply {
                id,
                status: Status::SUCCESS,
                result: 0,
                data,
            };
            self.target.reply(io, reply);
        }
        self.target.on_iteration_end(io, &mut self.backend);
        let admitted = count + self.backend.0.len() - self.left_over;
        self.largest_batch = self.largest_batch.max(admitted);
        self.left_over = self.backend.0.len();
    }

    fn is_finished(&self) -> bool {
        false
    }
}

struct ClientApp {
    initiator: Initiator,
    events: Vec<InitiatorEvent>,
}

impl App for ClientApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.initiator
            .on_completion(io, completion, &mut self.events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        false
    }
}

pub(crate) struct Client {
    node: NodeId,
    association: initiator::AssociationId,
    app: Rc<RefCell<ClientApp>>,
}

impl Client {
    /// Returns the number of requests that have completed since the last [`Rig::finish`].
    pub(crate) fn completed(&self) -> usize {
        self.app.borrow().events.len()
    }
}

/// Collects the sockets of a scripted peer, which never reads.
struct PeerApp(Vec<Handle>);

impl App for PeerApp {
    fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
        if let Event::Op {
            result: Ok(Done::Socket { handle, .. }),
            ..
        } = completion.event
        {
            self.0.push(handle);
        }
    }

    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}

    fn is_finished(&self) -> bool {
        false
    }
}

pub(crate) struct Peer {
    node: NodeId,
    pub(crate) admin_queue: Handle,
    pub(crate) io_queue: Handle,
}

/// A request, with its length in blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Io {
    Read(u32),
    Write(u32),
}

pub(crate) struct Rig {
    pub(crate) world: SimWorld,
    pub(crate) server: Rc<RefCell<Server>>,
    node: NodeId,
    at: SocketAddr,
}

impl Rig {
    /// Starts a server whose arena has `large_slots` slots of 128 KiB.
    pub(crate) fn new(seed: u64, large_slots: u32, large_capsules: bool) -> Self {
        let mut config = SimConfig::seeded(seed);
        config.arena = ArenaConfig::of([256, 128, 160]);
        let mut world = SimWorld::new(config);
        let node = world.add_node();
        world.set_arena(node, ArenaConfig::of([256, 128, large_slots]));
        let at = SocketAddr::new(world.ip(node), 4420);
        let identity = Identity {
            subnqn: NQN.into(),
            serial: "1".into(),
            firmware: "0".into(),
        };
        let mut target = Target::new(TargetConfig {
            large_capsules,
            ..TargetConfig::new(0, identity)
        });
        let server = world.boot(node, |io| {
            target.listen(io, at).unwrap();
            Server {
                target,
                backend: Backend::default(),
                replies_allowed: usize::MAX,
                iterations: 0,
                largest_batch: 0,
                left_over: 0,
            }
        });
        Self {
            world,
            server,
            node,
            at,
        }
    }

    pub(crate) fn counters(&self) -> TargetCounters {
        *self.server.borrow().target.counters()
    }

    pub(crate) fn in_use_bytes(&mut self) -> u64 {
        self.world.on(self.node, |io| io.arena().in_use_bytes())
    }

    pub(crate) fn on_server(&mut self, act: impl FnOnce(&mut Server, &mut dyn Driver)) {
        let server = &self.server;
        self.world
            .on(self.node, |io| act(&mut server.borrow_mut(), io));
    }

    /// Connects an initiator whose commands time out after two minutes.
    pub(crate) fn client(&mut self, host_nqn: &str) -> Client {
        let node = self.world.add_node();
        let mut config = initiator::Config::new(0, host_nqn.into(), [7; 16]);
        config.command_deadline_ms = 120_000;
        let app = self.world.boot(node, |io| {
            let (mut initiator, events) = (Initiator::new(config), Vec::new());
            initiator.connect(io, self.at, NQN);
            ClientApp { initiator, events }
        });
        self.world
            .run_to(SECOND_NS, |_| !app.borrow().events.is_empty());
        let event = app.borrow_mut().events.pop();
        let Some(InitiatorEvent::Ready { association, .. }) = event else {
            panic!("{event:?}")
        };
        Client {
            node,
            association,
            app,
        }
    }

    /// Submits `count` requests in one iteration.
    pub(crate) fn submit(&mut self, client: &Client, kind: Io, count: u64) {
        let (Io::Read(blocks) | Io::Write(blocks)) = kind;
        self.world.on(client.node, |io| {
            for slba in 0..count {
                let buffer = io.arena().take(blocks * 4096).unwrap();
                let request = match kind {
                    Io::Read(_) => Request::Read {
                        nsid: 1,
                        slba,
                        blocks,
                        into: buffer,
                        tag: 0,
                    },
                    Io::Write(_) => Request::Write {
                        nsid: 1,
                        slba,
                        blocks,
                        fua: false,
                        data: buffer.freeze(),
                        tag: 0,
                    },
                };
                let initiator = &mut client.app.borrow_mut().initiator;
                initiator
                    .submit(io, client.association, slba, request)
                    .unwrap();
            }
        });
    }

    /// Checks that `count` requests succeed before any of the target's periodic timers can fire.
    pub(crate) fn finish(&mut self, client: &Client, count: usize) {
        self.world
            .run_to(SECOND_NS / 2, |_| client.completed() >= count);
        assert_eq!(client.completed(), count);
        for event in client.app.borrow_mut().events.drain(..) {
            let succeeded = matches!(event, InitiatorEvent::Done { result: Ok(_), .. });
            assert!(succeeded, "{event:?}");
        }
    }

    /// Connects a scripted peer with an admin queue and one IO queue. It sends no keep-alives.
    pub(crate) fn peer(&mut self, host_nqn: &str) -> Peer {
        let node = self.world.add_node();
        let app = self.world.boot(node, |io| {
            for _ in 0..2 {
                io.submit(Token::of(0), Op::Connect { to: self.at });
            }
            PeerApp(Vec::new())
        });
        self.world.run_for(EXCHANGE_NS);
        let peer = Peer {
            node,
            admin_queue: app.borrow().0[0],
            io_queue: app.borrow().0[1],
        };
        let connect = |qid, cntlid| {
            let command = ConnectCommand::new(1, qid, 127, 0, PEER_KATO_MS).to_sqe();
            let data = ConnectData::new([9; 16], cntlid, NQN, host_nqn);
            let icreq = pdu(&Header::IcReq(IcReq::new(Digests::default())), &[]);
            [icreq, pdu(&Header::CapsuleCmd(command), data.as_bytes())].concat()
        };
        let enable = capsule(PropertyCommand::set(2, property::CC, CC_ENABLE).to_sqe(), 0);
        let admin = [connect(0, CNTLID_DYNAMIC), enable].concat();
        self.send(&peer, peer.admin_queue, &admin);
        self.world.run_for(EXCHANGE_NS);
        // Controller IDs are assigned in order, starting at 1.
        let cntlid = u16::try_from(self.counters().associations_begun).unwrap();
        self.send(&peer, peer.io_queue, &connect(1, cntlid));
        self.world.run_for(EXCHANGE_NS);
        peer
    }

    pub(crate) fn send(&mut self, peer: &Peer, socket: Handle, bytes: &[u8]) {
        self.world.on(peer.node, |io| {
            let parts = bytes.chunks(128 * 1024).map(|chunk| {
                let mut part = io.arena().take(chunk.len().try_into().unwrap()).unwrap();
                part.bytes_mut().copy_from_slice(chunk);
                part.freeze()
            });
            let parts = parts.collect();
            io.submit(Token::of(0), Op::Send { socket, parts });
        });
    }

    pub(crate) fn reset(&mut self, peer: &Peer, socket: Handle) {
        self.world
            .on(peer.node, |io| io.submit(Token::of(0), Op::reset(socket)));
    }
}

fn pdu(header: &Header, data: &[u8]) -> Vec<u8> {
    let mut bytes = [0; HEADER_BYTES_MAX];
    let len = Framing::default().encode(header, data.len().try_into().unwrap(), &mut bytes);
    [&bytes[..len], data].concat()
}

/// Encodes a command with `data_bytes` of in-capsule data.
pub(crate) fn capsule(sqe: Sqe, data_bytes: u32) -> Vec<u8> {
    pdu(&Header::CapsuleCmd(sqe), &vec![0; data_bytes as usize])
}

pub(crate) fn write(sgl: Sgl) -> Sqe {
    let sqe = Sqe::new(opcode::WRITE, 1, 1).with_range(0, sgl.length.get() / 4096, 0);
    sqe.with_sgl(sgl)
}
