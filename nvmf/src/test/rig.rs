//! A simulated server with the real target. Its backend answers in random order, and checks the data of writes.

use crate::target::{
    Admission, AssociationId, ChapSecret, Command, CommandKind, HostProof, Identity, NamespaceInfo,
    Namespaces, Reply, ReplyData, Status, Target, TargetConfig, TargetCounters,
};
use reactor::sim::{NodeId, Prng, SimConfig, SimWorld};
use reactor::{App, ArenaConfig, Completion, Driver, PeerIdentity, Token};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::LazyLock;

pub(super) const MS_NS: u64 = 1_000_000;
pub(super) const SECOND_NS: u64 = 1_000 * MS_NS;
pub(super) const SUBSYSTEM: &str =
    "nqn.2026-01.io.ublkstor:storaged:07070707-0707-0707-0707-070707070707";
pub(super) const SERVER_UUID: [u8; 16] = [7; 16];
pub(super) const OWN_HOST: &str = "nqn.2026-01.io.ublkstor:clientd:test";
pub(super) const STANDARD_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:test";
/// The only host that the backend does not admit.
pub(super) const UNKNOWN_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:unknown";
/// The only host that must authenticate with DH-HMAC-CHAP.
pub(super) const CHAP_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:chap";
pub(super) const DEFAULT_SLOTS: [u32; 3] = [4096, 1024, 256];
/// The arena memory of an idle connection.
pub(super) const CONNECTION_BYTES: u64 = 20 * 1024;
pub(super) const SECRET: ChapSecret = ChapSecret {
    host: [1; 32],
    controller: [2; 32],
};
const BACKEND_OWNER: u8 = 1;

/// Returns the content that a block always has.
fn block(lba: u64) -> &'static [u8] {
    static RANDOM: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut prng = Prng::new(0);
        (0..1024)
            .flat_map(|_| prng.next_u64().to_le_bytes())
            .collect()
    });
    &RANDOM[usize::try_from(lba % 4093).unwrap()..][..4096]
}

pub(super) fn fill(slba: u64, bytes: &mut [u8]) {
    for (chunk, lba) in bytes.chunks_mut(4096).zip(slba..) {
        chunk.copy_from_slice(block(lba));
    }
}

pub(super) fn is_intact(slba: u64, bytes: &[u8]) -> bool {
    bytes
        .chunks(4096)
        .zip(slba..)
        .all(|(chunk, lba)| chunk == block(lba))
}

#[derive(Debug, Default)]
pub(super) struct Backend {
    pending: Vec<Command>,
    /// While this is set, no command is answered.
    pub(super) is_hung: bool,
    /// The associations that have begun and not ended.
    pub(super) associations: BTreeSet<AssociationId>,
    /// The associations that have written something other than a block's content.
    pub(super) corrupt_writers: BTreeSet<AssociationId>,
    /// The proof of every association so far.
    pub(super) proofs: Vec<HostProof>,
    /// The valid secrets of [`CHAP_HOST`].
    pub(super) secrets: Vec<ChapSecret>,
    /// The answer for every host that has no certificate, if it is not the usual one.
    pub(super) plaintext: Option<Admission>,
    challenges: u64,
}

impl Backend {
    fn execute(&mut self, command: Command) -> Reply {
        let mut status = Status::SUCCESS;
        let mut data = ReplyData::None;
        match command.kind {
            _ if command.nsid != 1 => status = Status::INVALID_NAMESPACE,
            CommandKind::Read {
                slba,
                blocks,
                mut into,
                ..
            } => {
                assert_eq!(into.len_bytes(), blocks * 4096);
                fill(slba, into.bytes_mut());
                data = ReplyData::Buf(into.freeze());
            }
            CommandKind::Write {
                slba, blocks, data, ..
            } => {
                assert_eq!(data.len_bytes(), blocks * 4096);
                if !is_intact(slba, data.bytes()) {
                    self.corrupt_writers.insert(command.association);
                }
            }
            CommandKind::Vendor {
                reply_len_bytes: 1..,
                ..
            } => data = ReplyData::Bytes(vec![7]),
            _ => {}
        }
        Reply {
            id: command.id,
            status,
            result: 0,
            data,
        }
    }
}

impl Namespaces for Backend {
    fn admission(&self, host_nqn: &str, peer: Option<PeerIdentity>) -> Admission {
        match (&self.plaintext, peer) {
            (Some(admission), None) => admission.clone(),
            _ if host_nqn == CHAP_HOST => Admission::Challenge(self.secrets.clone()),
            _ => Admission::admit_if(host_nqn != UNKNOWN_HOST),
        }
    }

    fn chap_challenge(&mut self) -> [u8; 32] {
        self.challenges += 1;
        let mut prng = Prng::new(self.challenges);
        std::array::from_fn(|_| prng.next_u64().to_le_bytes()[0])
    }

    fn list(&self, _host_nqn: &str) -> Vec<u32> {
        vec![1]
    }

    fn identify(&self, _nsid: u32) -> Option<NamespaceInfo> {
        Some(NamespaceInfo {
            size_blocks: 1 << 20,
            used_blocks: 0,
            nguid: [1; 16],
            uuid: [2; 16],
            thin: true,
            deallocate_blocks: 16,
        })
    }

    fn admit(&mut self, _io: &mut dyn Driver, command: Command) {
        assert!(self.associations.contains(&command.association));
        self.pending.push(command);
    }

    fn on_association(&mut self, association: AssociationId, _host_nqn: &str, proof: HostProof) {
        self.proofs.push(proof);
        assert!(self.associations.insert(association));
    }

    fn on_association_ended(&mut self, _io: &mut dyn Driver, association: AssociationId) {
        assert!(self.associations.remove(&association));
    }
}

pub(super) struct Server {
    pub(super) target: Target,
    pub(super) backend: Backend,
    pub(super) iterations: u64,
    /// The most arena memory that was in use at the end of an iteration.
    pub(super) peak_bytes: u64,
    prng: Prng,
    is_timer_armed: bool,
}

impl App for Server {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.owner == BACKEND_OWNER {
            self.is_timer_armed = false;
        } else {
            self.target.on_completion(io, &mut self.backend, completion);
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.iterations += 1;
        if !self.backend.is_hung {
            let ready: Vec<_> = self
                .backend
                .pending
                .extract_if(.., |_| self.prng.chance(2, 3))
                .collect();
            for command in ready {
                self.target.reply(io, self.backend.execute(command));
            }
            if !self.backend.pending.is_empty()
                && !std::mem::replace(&mut self.is_timer_armed, true)
            {
                io.arm(Token::of(BACKEND_OWNER), io.now_ns() + 50_000);
            }
        }
        self.target.on_iteration_end(io, &mut self.backend);
        self.target.assert_within_limits(io.arena());
        self.peak_bytes = self.peak_bytes.max(io.arena().in_use_bytes());
    }

    fn is_finished(&self) -> bool {
        false
    }
}

pub(super) struct Rig {
    pub(super) world: SimWorld,
    pub(super) server: Rc<RefCell<Server>>,
    pub(super) node: NodeId,
    pub(super) at: SocketAddr,
}

impl Rig {
    pub(super) fn new(seed: u64, slots: [u32; 3]) -> Self {
        let mut world = SimWorld::new(SimConfig {
            arena: ArenaConfig::of(slots),
            handles_max: 4096,
            ..SimConfig::seeded(seed)
        });
        let node = world.add_node();
        let at = SocketAddr::new(world.ip(node), 4420);
        let identity = Identity {
            subnqn: SUBSYSTEM.into(),
            serial: "1".into(),
            firmware: "0".into(),
        };
        let mut target = Target::new(TargetConfig::new(0, identity));
        let prng = world.fork_prng();
        let server = world.boot(node, |io| {
            target.listen(io, at).unwrap();
            Server {
                target,
                backend: Backend {
                    secrets: vec![SECRET],
                    ..Backend::default()
                },
                iterations: 0,
                peak_bytes: 0,
                prng,
                is_timer_armed: false,
            }
        });
        Self {
            world,
            server,
            node,
            at,
        }
    }

    pub(super) fn counters(&self) -> TargetCounters {
        *self.server.borrow().target.counters()
    }

    pub(super) fn connections(&self) -> usize {
        self.server
            .borrow()
            .target
            .connection_and_association_counts()
            .0
    }

    /// Returns the arena memory in use beyond that of idle connections.
    pub(super) fn payload_bytes(&mut self) -> u64 {
        let in_use_bytes = self.world.on(self.node, |io| io.arena().in_use_bytes());
        in_use_bytes - self.connections() as u64 * CONNECTION_BYTES
    }

    pub(super) fn on_server(&mut self, act: impl FnOnce(&mut Server, &mut dyn Driver)) {
        let server = &self.server;
        self.world
            .on(self.node, |io| act(&mut server.borrow_mut(), io));
    }

    /// Kills the processes of these machines, and checks that the target keeps nothing and then sleeps.
    pub(super) fn finish(mut self, peers: &[NodeId]) {
        peers.iter().for_each(|node| self.world.crash(*node));
        self.world.run_for(20 * SECOND_NS);
        self.server.borrow().target.assert_unused();
        assert!(self.server.borrow().backend.associations.is_empty());
        assert_eq!(self.payload_bytes(), 0);
        self.world.run_for(60 * SECOND_NS);
        assert!(!self.world.step(), "a timer is left");
    }
}
