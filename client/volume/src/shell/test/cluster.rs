//! A simulated cluster for the tests of the shell: stores, one client and a fake metad.

use crate::api::{
    AttachGrant, HostBuffer, HostOp, HostRequest, MetadAnswer, MetadVerdict, SlicePath,
    VolumeEvent, VolumeOptions,
};
use crate::core::TraceEvent;
use crate::shell::{Volumes, VolumesConfig};
use nvmf::initiator;
use nvmf::target::{
    AssociationId, Command, CommandKind, Identity, NamespaceInfo, Namespaces, Reply, ReplyData,
    Status, Target, TargetConfig,
};
use reactor::sim::{NodeId, SimConfig, SimWorld};
use reactor::{App, Completion, Driver};
use shardmap::dirty::RegionSet;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::IsrResponse;
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Blocks, Epoch, Generation, Incarnation, Lba, MembershipSeq, Nsid,
    OpenId, RegionIndex, ReplicaId, VolumeId, WriteTick,
};
use shardmap::zeroes::is_zero;
use slice::wire::{OWN_NQN_PREFIX, Opener, opcode};
use slice::{Presence, Response, SliceStatus, show_ticket};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

type Asked = slice::Command<(), ()>;

pub(super) const VOLUME: VolumeId = VolumeId([3; 16]);
/// All servers have this identity.
pub(super) const SERVER_UUID: [u8; 16] = [0x55; 16];
pub(super) const SERVER_NQN: &str = "nqn.test:55555555-5555-5555-5555-555555555555";
pub(super) const SECOND_NS: u64 = 1_000_000_000;
/// The number of stores of each volume.
pub(super) const STORES: usize = 3;

/// The durable state of a store. It has no volatile cache, so everything survives a crash.
#[derive(Debug, Default)]
pub(super) struct Medium {
    pub(super) blocks: BTreeMap<u64, Vec<u8>>,
    pub(super) marks: RegionSet,
    pub(super) marks_asked: Vec<u32>,
    pub(super) marks_added: RegionSet,
    pub(super) writes: u64,
    pub(super) is_stuck: bool,
    /// The store refuses writes to blocks that it does not hold.
    pub(super) is_full: bool,
    /// The ticket that must be shown before the slice is opened. Empty if none is needed.
    pub(super) ticket: Vec<u8>,
}

impl Medium {
    fn refuses(&self, command: &CommandKind) -> bool {
        self.is_full
            && matches!(command, CommandKind::Write { slba, .. } if !self.blocks.contains_key(slba))
    }

    /// Returns one region at a time, so that paging is exercised.
    fn page_of_marks(&mut self, from: RegionIndex) -> Response<Presence> {
        self.marks_asked.push(from.0);
        let mut regions = self.marks.iter().filter(|r| *r >= from);
        let page: RegionSet = regions.by_ref().take(1).collect();
        Response::Marks(page, regions.next())
    }

    /// Computes a simple digest of each chunk. Blocks that were never written count as zeroes.
    fn hashes(&self, range: BlockRange) -> Vec<u64> {
        let digest = |chunk: u64| {
            let held = self.blocks.range(chunk..chunk + 16);
            let written = held.filter(|(_, bytes)| !is_zero(bytes));
            let sum = written.map(|(block, bytes)| (block + 1) * (u64::from(bytes[0]) + 1));
            sum.sum::<u64>()
        };
        let chunks = (range.start().0..range.end().0).step_by(16);
        chunks.map(digest).collect()
    }
}

/// A minimal implementation of one slice and its vendor commands.
struct Slice {
    volume: VolumeId,
    medium: Rc<RefCell<Medium>>,
    session: Option<AssociationId>,
    /// The newest epoch that has opened the slice.
    epoch: Epoch,
    /// The association that last showed the ticket.
    shown_by: Option<AssociationId>,
}

/// The slices of a server, by NSID starting at 1. Those of [`VOLUME`] come first.
struct Slices {
    slices: Vec<Slice>,
    replies: Vec<Reply>,
    /// The commands that stuck disks have received and will never answer.
    stuck: Vec<Command>,
}

impl Slice {
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "as much as these tests need"
    )]
    fn vendor(&mut self, from: AssociationId, command: &CommandKind) -> (u64, Vec<u8>) {
        let CommandKind::Vendor {
            opcode,
            data,
            cdw10_15,
            ..
        } = command
        else {
            unreachable!()
        };
        let data = data.as_deref().unwrap_or_default();
        let mut medium = self.medium.borrow_mut();
        let answer: Response<Presence> = match Asked::read(*opcode, *cdw10_15, data).unwrap() {
            Asked::OpenSlice { epoch } => {
                let opener = Opener::read(data).unwrap();
                assert!(opener.volume == self.volume && epoch >= self.epoch);
                self.epoch = epoch;
                self.session = Some(from);
                Response::Opened(Incarnation(77))
            }
            Asked::CloseSlice => {
                self.session = None;
                Response::Done
            }
            Asked::SliceState => Response::Status(SliceStatus {
                head: Generation(1),
                incarnation: Incarnation(77),
                open_id: OpenId(5),
                mark_count: u32::try_from(medium.marks.len_regions()).unwrap(),
                space: match medium.is_full {
                    true => slice::StoreSpace::Full,
                    false => slice::StoreSpace::Ample,
                },
                ..SliceStatus::default()
            }),
            Asked::ReadMarks { from } => medium.page_of_marks(from),
            Asked::AddMarks(more) => {
                medium.marks.merge(&more);
                medium.marks_added.merge(&more);
                Response::Done
            }
            Asked::Hash(range, _) => Response::Hashes(medium.hashes(range)),
            Asked::Stamp(_) | Asked::CompleteSlice(_) => Response::Done,
            Asked::Tick => Response::Tick(WriteTick(1)),
            Asked::ClearMarks { .. } => Response::MarksLeft(1),
            other => panic!("{other:?}"),
        };
        answer.encode()
    }

    /// Returns the status of a ShowTicket, or of an OpenSlice that lacks its ticket.
    fn check_ticket(&mut self, command: &Command) -> Option<Status> {
        let CommandKind::Vendor {
            opcode,
            data,
            cdw10_15,
            ..
        } = &command.kind
        else {
            return None;
        };
        let (expected, from) = (&self.medium.borrow().ticket, Some(command.association));
        if *opcode != opcode::SHOW_TICKET {
            let lacks_ticket = !expected.is_empty() && self.shown_by != from;
            return (*opcode == opcode::OPEN_SLICE && lacks_ticket)
                .then_some(Status::INVALID_NAMESPACE);
        }
        assert!(!expected.is_empty(), "a ticket was shown in plaintext");
        if show_ticket::decode_request(*cdw10_15, data.as_deref().unwrap()) != Ok(&expected[..]) {
            return Some(Status::TICKET_REFUSED);
        }
        self.shown_by = from;
        Some(Status::SUCCESS)
    }

    fn data(&mut self, kind: CommandKind) -> ReplyData {
        let mut medium = self.medium.borrow_mut();
        match kind {
            CommandKind::Read {
                slba,
                blocks,
                mut into,
                ..
            } => {
                let parts = into
                    .bytes_mut()
                    .as_chunks_mut::<{ BLOCK_BYTES as usize }>()
                    .0;
                for (block, part) in (slba..slba + u64::from(blocks)).zip(parts) {
                    match medium.blocks.get(&block) {
                        Some(held) => part.copy_from_slice(held),
                        None => part.fill(0),
                    }
                }
                ReplyData::Buf(into.freeze())
            }
            CommandKind::Write { slba, data, .. } => {
                for (block, part) in
                    (slba..).zip(data.bytes().as_chunks::<{ BLOCK_BYTES as usize }>().0)
                {
                    medium.blocks.insert(block, part.to_vec());
                }
                let last = slba + u64::from(data.len_bytes() / BLOCK_BYTES) - 1;
                for region in slba / 1024..=last / 1024 {
                    medium
                        .marks
                        .insert(RegionIndex(u32::try_from(region).unwrap()));
                }
                medium.writes += 1;
                ReplyData::None
            }
            CommandKind::WriteZeroes { slba, blocks, .. } => {
                for block in slba..slba + u64::from(blocks) {
                    medium.blocks.insert(block, vec![0; BLOCK_BYTES as usize]);
                }
                ReplyData::None
            }
            CommandKind::Flush => ReplyData::None,
            CommandKind::Deallocate { .. } | CommandKind::Vendor { .. } => unreachable!("not data"),
        }
    }
}

impl Namespaces for Slices {
    fn list(&self, _: &str) -> Vec<u32> {
        (1..).take(self.slices.len()).collect()
    }

    fn identify(&self, nsid: u32) -> Option<NamespaceInfo> {
        self.list("").contains(&nsid).then_some(NamespaceInfo {
            size_blocks: 4096,
            used_blocks: 0,
            nguid: [1; 16],
            uuid: [1; 16],
            thin: true,
            deallocate_blocks: 1,
        })
    }

    fn admit(&mut self, _: &mut dyn Driver, command: Command) {
        let id = command.id;
        let slice = &mut self.slices[command.nsid as usize - 1];
        if slice.medium.borrow().is_stuck {
            return self.stuck.push(command);
        }
        let vendor = matches!(command.kind, CommandKind::Vendor { .. });
        let (status, result, data) = if let Some(status) = slice.check_ticket(&command) {
            (status, 0, ReplyData::None)
        } else if vendor {
            let (result, bytes) = slice.vendor(command.association, &command.kind);
            (Status::SUCCESS, result, ReplyData::Bytes(bytes))
        } else if slice.session != Some(command.association) {
            (Status::NOT_OPEN, 0, ReplyData::None)
        } else if slice.medium.borrow().refuses(&command.kind) {
            (Status::CAPACITY_EXCEEDED, 0, ReplyData::None)
        } else {
            (Status::SUCCESS, 0, slice.data(command.kind))
        };
        let data = match data {
            ReplyData::Bytes(bytes) if bytes.is_empty() => ReplyData::None,
            other @ (ReplyData::None | ReplyData::Buf(_) | ReplyData::Bytes(_)) => other,
        };
        self.replies.push(Reply {
            id,
            status,
            result,
            data,
        });
    }

    fn on_association_ended(&mut self, _: &mut dyn Driver, association: AssociationId) {
        for slice in &mut self.slices {
            slice.session = slice.session.filter(|s| *s != association);
        }
    }
}

pub(super) struct StoreApp {
    pub(super) target: Target,
    slices: Slices,
}

impl App for StoreApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.target.on_completion(io, &mut self.slices, completion);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        for reply in std::mem::take(&mut self.slices.replies) {
            self.target.reply(io, reply);
        }
        self.target.on_iteration_end(io, &mut self.slices);
        for reply in std::mem::take(&mut self.slices.replies) {
            self.target.reply(io, reply);
            self.target.on_iteration_end(io, &mut self.slices);
        }
    }

    fn is_finished(&self) -> bool {
        false
    }
}

pub(super) struct ClientApp {
    pub(super) volumes: Volumes,
    pub(super) events: Vec<VolumeEvent>,
}

impl App for ClientApp {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.volumes.on_completion(io, completion, &mut self.events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.volumes.on_iteration_end(io, &mut self.events);
    }

    fn is_finished(&self) -> bool {
        false
    }
}

/// One client, and a metad that grants every request. Every volume has three stores: either on three servers that all
/// volumes share, or on three disks of its own in a single server.
pub(super) struct Cluster {
    /// The option of the next attachments.
    pub(super) resend_bytes_max: u64,
    pub(super) world: SimWorld,
    pub(super) servers: Vec<NodeId>,
    pub(super) server_apps: BTreeMap<usize, Rc<RefCell<StoreApp>>>,
    /// The port of servers that are started from now on.
    pub(super) port: u16,
    /// Volumes with their media by store; [`VOLUME`] is the first.
    pub(super) volumes: Vec<(VolumeId, [Rc<RefCell<Medium>>; STORES])>,
    pub(super) client: NodeId,
    pub(super) app: Rc<RefCell<ClientApp>>,
    pub(super) seqs: BTreeMap<VolumeId, u64>,
    /// How often the sessions of a volume have broken.
    pub(super) breaks: BTreeMap<VolumeId, usize>,
}

impl Cluster {
    pub(super) fn attached(seed: u64) -> Self {
        Self::with_volumes(seed, 1)
    }

    pub(super) fn with_volumes(seed: u64, count: u8) -> Self {
        let mut cluster = Self::new(seed, STORES, count);
        cluster.attach_all();
        cluster
    }

    /// Creates a cluster in which no volume is attached yet.
    pub(super) fn new(seed: u64, servers: usize, volumes: u8) -> Self {
        let mut world = SimWorld::new(SimConfig::seeded(seed));
        let servers: Vec<_> = (0..servers).map(|_| world.add_node()).collect();
        let client = world.add_node();
        let app = world.boot(client, |_| {
            let initiator = initiator::Config::new(1, format!("{OWN_NQN_PREFIX}client"), [1; 16]);
            let config = VolumesConfig {
                owner: 2,
                initiator,
                seed,
            };
            ClientApp {
                volumes: Volumes::new(config),
                events: Vec::new(),
            }
        });
        let others = (1..volumes).map(|n| VolumeId([100 + n; 16]));
        let volumes = [VOLUME].into_iter().chain(others);
        let mut cluster = Self {
            resend_bytes_max: 0,
            world,
            servers,
            server_apps: BTreeMap::new(),
            port: 4420,
            volumes: volumes.map(|volume| (volume, Default::default())).collect(),
            client,
            app,
            seqs: BTreeMap::new(),
            breaks: BTreeMap::new(),
        };
        (0..cluster.servers.len()).for_each(|server| cluster.boot_server(server));
        cluster
    }

    pub(super) fn attach_all(&mut self) {
        for volume in self.volumes() {
            self.attach(volume, Epoch(1));
            self.wait(|e| matches!(e, VolumeEvent::Attached { .. }));
        }
    }

    pub(super) fn attach(&mut self, volume: VolumeId, epoch: Epoch) {
        let grant = AttachGrant {
            epoch,
            ..self.grant(volume)
        };
        let app = self.app.clone();
        self.world.on(self.client, |io| {
            app.borrow_mut().volumes.attach(io, &grant).unwrap()
        });
    }

    pub(super) fn volumes(&self) -> Vec<VolumeId> {
        self.volumes.iter().map(|(volume, _)| *volume).collect()
    }

    pub(super) fn media(&self, volume: VolumeId) -> &[Rc<RefCell<Medium>>; STORES] {
        let found = self.volumes.iter().find(|(other, _)| *other == volume);
        &found.unwrap().1
    }

    /// Returns the server, the store ID and the NSID of one store of a volume.
    pub(super) fn locate(&self, volume: VolumeId, store: usize) -> (usize, ReplicaId, Nsid) {
        let index = self.volumes().iter().position(|v| *v == volume).unwrap();
        let number = |n: usize| u32::try_from(n).unwrap();
        if self.servers.len() == 1 {
            let disk = number(index * STORES + store);
            (0, ReplicaId(10 + disk), Nsid(1 + disk))
        } else {
            (
                store,
                ReplicaId(10 + number(store)),
                Nsid(1 + number(index)),
            )
        }
    }

    pub(super) fn address(&self, server: usize) -> SocketAddr {
        SocketAddr::new(self.world.ip(self.servers[server]), self.port)
    }

    pub(super) fn boot_server(&mut self, server: usize) {
        let mut slices = BTreeMap::new();
        for (volume, media) in &self.volumes {
            for (store, medium) in media.iter().enumerate() {
                let (at, _, nsid) = self.locate(*volume, store);
                let slice = Slice {
                    volume: *volume,
                    medium: medium.clone(),
                    session: None,
                    epoch: Epoch(0),
                    shown_by: None,
                };
                if at == server {
                    slices.insert(nsid, slice);
                }
            }
        }
        let at = self.address(server);
        let app = self.world.boot(self.servers[server], |io| {
            let identity = Identity {
                subnqn: SERVER_NQN.into(),
                serial: "1".into(),
                firmware: "1".into(),
            };
            let config = TargetConfig {
                granted_bytes_max: 128 * 1024, // one large write after the other
                ..TargetConfig::new(1, identity)
            };
            let mut target = Target::new(config);
            target.listen(io, at).unwrap();
            StoreApp {
                target,
                slices: Slices {
                    slices: slices.into_values().collect(),
                    replies: Vec::new(),
                    stuck: Vec::new(),
                },
            }
        });
        self.server_apps.insert(server, app);
    }

    pub(super) fn grant(&self, volume: VolumeId) -> AttachGrant {
        let locations = [0, 1, 2].map(|store| self.locate(volume, store));
        let ids = locations.map(|(_, id, _)| id);
        let shape = Shape {
            shard_blocks: 1024,
            stride: 3,
            replicas: 3,
            layout: Layout::Ring,
        };
        let path = |(server, id, nsid)| {
            let path = SlicePath {
                nsid,
                address: self.address(server),
                subsystem_nqn: SERVER_NQN.into(),
                open_id: OpenId::default(),
                leaving: false,
            };
            (id, path)
        };
        AttachGrant {
            volume,
            map: VolumeMap {
                size_blocks: 4096,
                shape,
                stores: ids.to_vec(),
                replica_sets: Vec::new(),
                desired_replicas: 0,
                desired_stride_factor: 0,
                strides_apart: false,
            },
            epoch: Epoch(1),
            seq: MembershipSeq(self.seqs.get(&volume).copied().unwrap_or(1)),
            isr: ids.into_iter().collect(),
            verified: true,
            declared_lost: [].into(),
            takeover: None,
            resumes_device: false,
            equal: None,
            generations: VolumeGenerations::default(),
            ticket: Vec::new(),
            view: None,
            slices: locations.into_iter().map(path).collect(),
            options: VolumeOptions {
                stable_period_ms: 0,
                space_wait_ms: 40_000,
                resend_bytes_max: self.resend_bytes_max,
                ..VolumeOptions::default()
            },
        }
    }

    /// Runs the simulation until the wanted event occurs, and answers requests to metad meanwhile.
    pub(super) fn wait(&mut self, wanted: impl Fn(&VolumeEvent) -> bool) -> VolumeEvent {
        let app = self.app.clone();
        loop {
            let some = self
                .world
                .run_to(60 * SECOND_NS, |_| !app.borrow().events.is_empty());
            assert!(
                some,
                "nothing happens: {:?}",
                app.borrow().volumes.status(VOLUME)
            );
            let event = app.borrow_mut().events.remove(0);
            if let VolumeEvent::Transition { volume, what } = &event
                && matches!(what, TraceEvent::ConnBreak { .. })
            {
                *self.breaks.entry(*volume).or_default() += 1;
            }
            if let VolumeEvent::AskMetad(ask) = &event {
                let now = self.seqs.entry(ask.volume).or_insert(1);
                assert_eq!(ask.seq.0, *now);
                *now += 1;
                let answer =
                    MetadAnswer::of(ask.clone(), Some(IsrResponse::Set(MembershipSeq(*now))));
                // A late answer to an earlier attachment, whose requests had the same numbers.
                let late = MetadAnswer {
                    epoch: Epoch(ask.epoch.0 - 1),
                    verdict: MetadVerdict::Fenced,
                    ..answer.clone()
                };
                for answer in [late, answer] {
                    let client = self.client;
                    self.world
                        .on(client, |io| app.borrow_mut().volumes.on_metad(io, answer));
                }
            }
            if wanted(&event) {
                return event;
            }
        }
    }

    /// Submits a request to the volume without waiting for it.
    pub(super) fn begin(&mut self, volume: VolumeId, id: u64, op: HostOp) {
        let app = self.app.clone();
        let request = HostRequest { volume, id, op };
        let client = self.client;
        self.world.on(client, |io| {
            app.borrow_mut().volumes.submit(io, request).unwrap()
        });
    }

    pub(super) fn submit(&mut self, id: u64, op: HostOp) -> HostBuffer {
        self.begin(VOLUME, id, op);
        let mine = |e: &VolumeEvent| matches!(e, VolumeEvent::HostDone { id: i, .. } if *i == id);
        let VolumeEvent::HostDone { result, buffer, .. } = self.wait(mine) else {
            unreachable!()
        };
        assert_eq!(result, Ok(()));
        buffer
    }

    pub(super) fn write_op(&mut self, start: u64, blocks: u32, fill: u8) -> HostOp {
        let client = self.client;
        let data = self.world.on(client, |io| {
            let mut data = io.arena().take(blocks * BLOCK_BYTES).unwrap();
            data.bytes_mut().fill(fill);
            data.freeze()
        });
        HostOp::Write {
            range: range(start, blocks),
            data,
            fua: false,
        }
    }

    pub(super) fn write(&mut self, start: u64, blocks: u32, fill: u8) {
        let op = self.write_op(start, blocks, fill);
        self.submit(start << 8 | u64::from(fill), op);
    }

    pub(super) fn read(&mut self, start: u64, blocks: u32) -> Vec<u8> {
        let client = self.client;
        let into = self
            .world
            .on(client, |io| io.arena().take(blocks * BLOCK_BYTES).unwrap());
        let op = HostOp::Read {
            range: range(start, blocks),
            into,
        };
        let HostBuffer::Read(data) = self.submit(1 << 60 | start, op) else {
            panic!("a read")
        };
        data.bytes().to_vec()
    }
}

pub(super) fn range(start: u64, blocks: u32) -> BlockRange {
    BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
}
