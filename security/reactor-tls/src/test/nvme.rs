//! The NVMe/TCP initiator and target on secured reactors.

use super::*;
use nvmf::initiator::{
    AssociationId, Config, Initiator, InitiatorEvent, OneShot, OneShotError, Protection, Request,
};
use nvmf::proto::host::{LostReason, QueueId};
use nvmf::target::{
    self, Command, CommandKind, NamespaceInfo, Namespaces, Reply, ReplyData, Status, Target,
    TargetConfig,
};
use std::collections::BTreeMap;
use std::thread::JoinHandle;

const STOP: Token = Token::of(2);
const POLL: Token = Token::of(3);

fn subsystem(server: Name) -> String {
    format!("nqn.2026-01.io.ublkstor:storaged:{}", server.uuid)
}

fn config() -> Config {
    let nqn = format!("nqn.2026-01.io.ublkstor:clientd:{}", HOST.uuid);
    Config {
        kato_ms: 0,
        connect_timeout_ms: 100_000,
        command_deadline_ms: 100_000,
        ..Config::new(1, nqn, [1; 16])
    }
}

/// A namespace in which a read returns the write that began at the same block.
#[derive(Default)]
struct Memory {
    writes: BTreeMap<u64, Vec<u8>>,
    replies: Vec<Reply>,
}

impl Namespaces for Memory {
    fn list(&self, _: &str) -> Vec<u32> {
        vec![1]
    }

    fn identify(&self, _: u32) -> Option<NamespaceInfo> {
        Some(NamespaceInfo {
            size_blocks: 1 << 30,
            used_blocks: 0,
            nguid: [1; 16],
            uuid: [1; 16],
            thin: false,
            deallocate_blocks: 1,
        })
    }

    fn admit(&mut self, _: &mut dyn Driver, command: Command) {
        let mut reply = ReplyData::None;
        if let CommandKind::Write { slba, data, .. } = command.kind {
            self.writes.insert(slba, data.bytes().to_vec());
        } else if let CommandKind::Read { slba, mut into, .. } = command.kind {
            into.bytes_mut().copy_from_slice(&self.writes[&slba]);
            reply = ReplyData::Buf(into.freeze());
        }
        self.replies.push(Reply {
            id: command.id,
            status: Status::SUCCESS,
            result: 0,
            data: reply,
        });
    }

    fn on_association_ended(&mut self, _: &mut dyn Driver, _: target::AssociationId) {}
}

struct ServerApp(Target, Memory);

impl App for ServerApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        assert_ne!(completion.token, WATCHDOG, "the test hangs");
        if completion.token == STOP {
            self.0.stop(io);
        } else {
            self.0.on_completion(io, &mut self.1, completion);
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        loop {
            for reply in self.1.replies.drain(..) {
                self.0.reply(io, reply);
            }
            self.0.on_iteration_end(io, &mut self.1);
            if self.1.replies.is_empty() {
                break;
            }
        }
    }

    fn is_finished(&self) -> bool {
        self.0.is_stopped()
    }
}

/// A target on its own reactor thread.
struct Server {
    at: SocketAddr,
    stop: reactor::Doorbell,
    thread: JoinHandle<()>,
}

impl Server {
    fn start(kind: DriverKind, credentials: &Credentials) -> Self {
        let (credentials, (started, start)) = (credentials.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || {
            let mut driver = driver(kind, [1024, 1024, 64]);
            let mut app = Secured::start(&mut driver, credentials, |io| {
                let identity = target::Identity {
                    subnqn: subsystem(SERVER),
                    serial: "1".into(),
                    firmware: "0".into(),
                };
                let mut target = Target::new(TargetConfig::new(1, identity));
                let at = target.listen(io, LOOPBACK.parse().unwrap()).unwrap();
                started.send((at, io.doorbell(STOP).unwrap())).unwrap();
                ServerApp(target, Memory::default())
            });
            driver.run(&mut app);
            assert_eq!(app.sockets.connections_and_timer(), (0, false));
        });
        let (at, stop) = start.recv().unwrap();
        Self { at, stop, thread }
    }

    fn stop(self) {
        self.stop.ring();
        self.thread.join().unwrap();
    }
}

struct ClientApp(Initiator, Vec<InitiatorEvent>);

impl App for ClientApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        assert_ne!(completion.token, WATCHDOG, "the test hangs");
        if completion.token != POLL {
            self.0.on_completion(io, completion, &mut self.1);
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.0.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        self.0.is_idle()
    }
}

struct Client(AnyDriver, Secured<ClientApp>);

impl Client {
    fn new(kind: DriverKind, credentials: &Credentials) -> Self {
        Self::with(kind, credentials, config())
    }

    fn with(kind: DriverKind, credentials: &Credentials, config: Config) -> Self {
        let app = ClientApp(Initiator::new(config), Vec::new());
        Self(
            driver(kind, [512, 1100, 64]),
            Secured::new(app, credentials.clone()),
        )
    }

    fn call<R>(&mut self, call: impl FnOnce(&mut Initiator, &mut dyn Driver) -> R) -> R {
        self.1.with_io(&mut self.0, |app, io| call(&mut app.0, io))
    }

    fn events(&mut self, count: usize) -> Vec<InitiatorEvent> {
        self.call(Initiator::on_iteration_end);
        while self.1.app().1.len() < count {
            self.0.run_once(&mut self.1);
        }
        self.1.app_mut().1.drain(..count).collect()
    }

    fn connect(&mut self, to: SocketAddr) -> Result<(AssociationId, Protection), LostReason> {
        self.call(|initiator, io| initiator.connect(io, to, &subsystem(SERVER)));
        match self.events(1).remove(0) {
            InitiatorEvent::Ready { association, info } => Ok((association, info.protection)),
            InitiatorEvent::Lost { reason, .. } => Err(reason),
            other @ (InitiatorEvent::Done { .. }
            | InitiatorEvent::NamespacesChanged { .. }
            | InitiatorEvent::Stopping { .. }) => {
                panic!("{other:?}")
            }
        }
    }

    /// Asks for extra IO queues until the condition holds. No event reports their setup, so this polls.
    fn add_queues_until(&mut self, association: AssociationId, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            self.call(|it, io| it.add_io_queue(io, association));
            let at_ns = self.0.now_ns() + 10_000_000;
            let timer = self.0.arm(POLL, at_ns);
            self.0.run_once(&mut self.1);
            self.0.disarm(timer);
        }
    }

    fn free_slots(&self, association: AssociationId) -> usize {
        self.1.app().0.free_slots(association, QueueId::Io)
    }

    /// Writes 32 buffers of mixed sizes at once, then reads and verifies them at once.
    fn write_and_verify(&mut self, association: AssociationId, seed: u64) {
        let blocks_of = |n: u64| [1, 1, 3, 32][usize::try_from(n % 4).unwrap()];
        let content = |n| random_bytes(seed * 32 + n, blocks_of(n) as usize * 4096);
        for is_write in [true, false] {
            self.add_queues_until(association, |it| it.free_slots(association) >= 32);
            for n in 0..32 {
                let (nsid, slba, blocks, tag, fua) = (1, n * 32, blocks_of(n), 0, false);
                let mut into = self.0.arena().take(blocks * 4096).unwrap();
                let request = if is_write {
                    into.bytes_mut().copy_from_slice(&content(n));
                    let data = into.freeze();
                    Request::Write {
                        nsid,
                        slba,
                        blocks,
                        fua,
                        data,
                        tag,
                    }
                } else {
                    into.bytes_mut().fill(0);
                    Request::Read {
                        nsid,
                        slba,
                        blocks,
                        into,
                        tag,
                    }
                };
                self.call(|it, io| it.submit(io, association, n, request))
                    .unwrap();
            }
            for event in self.events(32) {
                let InitiatorEvent::Done {
                    user,
                    request,
                    result: Ok(_),
                    ..
                } = event
                else {
                    panic!("{event:?}")
                };
                if let Request::Read { into, .. } = request {
                    assert!(into.bytes() == content(user));
                }
            }
        }
    }
}

#[test]
fn two_reactors_change_their_keys_under_io() {
    for kind in DRIVERS {
        let (server, host) = (credentials(SERVER, true), credentials(HOST, true));
        server.set_records_per_key(20);
        host.set_records_per_key(20);
        let run = || {
            let (reactor, mut client) = (Server::start(kind, &server), Client::new(kind, &host));
            let (association, protection) = client.connect(reactor.at).unwrap();
            assert_eq!(protection, Protection::Encrypted);
            assert_eq!(client.1.app().0.peer(association), proved(SERVER, true));
            (0..4).for_each(|seed| client.write_and_verify(association, seed));
            reactor.stop();
        };
        std::thread::scope(|scope| drop([scope.spawn(run), scope.spawn(run)]));
        for counters in [server.counters(), host.counters()] {
            assert!(counters.key_updates >= 2 * 10, "{counters:?}");
            assert_eq!((counters.encrypted, counters.corrupt_records), (4, 0));
        }
    }
}

#[test]
fn extra_queues_are_encrypted_even_after_the_server_has_renewed_its_certificate() {
    for (kind, serial) in DRIVERS.into_iter().zip([SERIAL + 1, SERIAL]) {
        let (server, host) = (credentials(SERVER, true), credentials(HOST, true));
        let reactor = Server::start(kind, &server);
        // The 32 commands of `write_and_verify` need all four queues.
        let short_queues = Config {
            queue_depth: 8,
            ..config()
        };
        let mut client = Client::with(kind, &host, short_queues);
        let (association, _) = client.connect(reactor.at).unwrap();
        let key = PrivateKey::generate();
        let issued = ring(&[1]).issue(&key.request(), SERVER, serial);
        server.set_identity(&Identity::new(key, &issued).unwrap());
        client.write_and_verify(association, 1);
        assert!(host.counters().encrypted >= 5);
        // A revocation of the old certificate must still end the association.
        assert_eq!(client.1.app().0.peer(association), proved(SERVER, true));
        // A driver copies its sends if its arena exceeds the limit on locked memory, as it does for an ordinary user.
        let may_lend = matches!(&client.0, AnyDriver::Uring(io) if io.memlock_shortage().is_none());
        assert_eq!(client.0.counters().zero_copy_sends > 0, may_lend);
        reactor.stop();
    }
}

#[test]
fn an_encrypted_association_continues_without_an_extra_queue_that_is_clear() {
    for kind in DRIVERS {
        let (server, host) = (credentials(SERVER, true), credentials(HOST, false));
        let (reactor, mut client) = (Server::start(kind, &server), Client::new(kind, &host));
        let (association, _) = client.connect(reactor.at).unwrap();
        server.set_policy(Policy {
            required: true,
            encrypt: false,
        });
        client.add_queues_until(association, |_| host.counters().clear > 0);
        client.write_and_verify(association, 1);
        assert_eq!(client.free_slots(association), 127);
        assert_eq!(client.1.app().0.peer(association), proved(SERVER, true));
        reactor.stop();
    }
}

#[test]
fn an_initiator_falls_back_to_plaintext_only_if_allowed_and_tries_tls_again() {
    for kind in DRIVERS {
        let (server, host) = (Credentials::new(), credentials(HOST, false));
        let (reactor, mut client) = (Server::start(kind, &server), Client::new(kind, &host));
        let refused = LostReason::HandshakeFailed {
            queue: QueueId::Admin,
            errno: Errno::ACCESS_DENIED.0,
        };
        assert_eq!(client.connect(reactor.at), Err(refused));
        let optional = Policy {
            required: false,
            encrypt: false,
        };
        host.set_policy(optional);
        let expect = |client: &mut Client, expected| {
            let (association, protection) = client.connect(reactor.at).unwrap();
            assert_eq!(protection, expected);
            client.write_and_verify(association, 1);
        };
        expect(&mut client, Protection::Plaintext);
        assert_eq!(host.counters().fallbacks, 1);
        server.set_identity(&identity(&[1], SERVER));
        expect(&mut client, Protection::Encrypted);
        server.set_policy(optional);
        expect(&mut client, Protection::Clear);
        expect(
            &mut Client::new(kind, &Credentials::new()),
            Protection::Plaintext,
        );
        reactor.stop();
    }
}

#[test]
fn an_association_can_be_aborted_at_any_point_of_its_setup() {
    for (kind, speaks_tls) in DRIVERS.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let (server, host) = (Credentials::new(), credentials(HOST, true));
        if speaks_tls {
            server.set_identity(&identity(&[1], SERVER));
        }
        host.set_policy(Policy {
            required: false,
            encrypt: true,
        });
        let (reactor, mut client) = (Server::start(kind, &server), Client::new(kind, &host));
        for iterations in 0..100 {
            let id = client.call(|it, io| it.connect(io, reactor.at, &subsystem(SERVER)));
            for _ in 0..iterations {
                if client.1.app().1.is_empty() {
                    client.0.run_once(&mut client.1);
                }
            }
            let was_ready = client.1.app().0.info(id).is_some();
            client.call(|it, io| it.abort(io, id));
            let last = client.events(1 + usize::from(was_ready)).pop();
            let Some(InitiatorEvent::Lost { reason, .. }) = last else {
                panic!("{last:?}")
            };
            assert_eq!(reason, LostReason::Aborted);
            assert_eq!(client.1.sockets.connections_and_timer(), (0, false));
            if was_ready {
                break;
            }
        }
        reactor.stop();
    }
}

#[test]
fn a_one_shot_command_verifies_its_server() {
    for kind in DRIVERS {
        let reactor = Server::start(kind, &credentials(SERVER, true));
        let identify = |nqn: &str| {
            let mut driver = driver(kind, [16, 16, 4]);
            let request = Request::Identify { nsid: 0, cns: 1 };
            let mut app = Secured::start(&mut driver, credentials(HOST, true), |io| {
                OneShot::begin(io, config(), (reactor.at, nqn), request)
            });
            driver.run(&mut app);
            app.into_app().result().map(|reply| reply.data.len())
        };
        assert_eq!(identify(&subsystem(SERVER)), Ok(4096));
        let refused = Err(OneShotError::Lost(LostReason::HandshakeFailed {
            queue: QueueId::Admin,
            errno: Errno::ACCESS_DENIED.0,
        }));
        assert_eq!(identify(&subsystem(HOST)), refused);
        assert_eq!(identify("nqn.2026-01.io.ublkstor:storaged:name"), refused);
        reactor.stop();
    }
}

#[test]
fn all_of_256_initiators_that_return_at_once_are_served() {
    const INITIATORS: usize = 256;
    for kind in DRIVERS {
        let (server, host) = (credentials(SERVER, true), credentials(HOST, true));
        let (reactor, mut client) = (Server::start(kind, &server), Client::new(kind, &host));
        let began = std::time::Instant::now();
        for _ in 0..INITIATORS {
            client.call(|it, io| it.connect(io, reactor.at, &subsystem(SERVER)));
        }
        let (mut ready, mut retries) = (0, 0);
        while ready < INITIATORS {
            if matches!(client.events(1)[..], [InitiatorEvent::Ready { .. }]) {
                ready += 1;
            } else {
                // On an overloaded machine, a handshake may time out. A host then connects again.
                retries += 1;
                client.call(|it, io| it.connect(io, reactor.at, &subsystem(SERVER)));
            }
        }
        let elapsed = began.elapsed();
        println!("{kind:?}: {INITIATORS} associations in {elapsed:?}, {retries} retries");
        let timeout_ns = u128::from(crate::limits::HANDSHAKE_TIMEOUT_NS);
        assert!(retries == 0 || elapsed.as_nanos() >= timeout_ns);
        assert!(server.counters().encrypted >= 2 * INITIATORS as u64);
        let idle_bytes = client.1.sockets.shared.pool.in_use_bytes();
        assert!(idle_bytes <= 2 * INITIATORS as u64 * 16 * 1024 + (1 << 20));
        reactor.stop();
    }
}
