//! `ubs-bench serve`: the data path of storaged on a file or in memory, for benchmarks without a cluster. Each target
//! serves namespace 1 to every host.
//!
//! Standard input controls the server. For a line `counters`, each reactor prints one line of JSON. The server stops at
//! the end of the input.

use crate::cpu;
use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, ValueEnum};
use nvmf::target::{
    AssociationId, Command, CommandId, CommandKind, Identity, NamespaceInfo, Namespaces, Reply,
    ReplyData, Status, Target, TargetConfig,
};
use reactor::{App, Completion, Driver, Mailbox, Token, UringConfig, UringDriver};
use serde::{Deserialize, Serialize};
use shardmap::map::Shape;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, Nsid, VolumeId};
use std::collections::BTreeMap;
use std::io::BufRead;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use store::{
    LocalOp, PrepareOptions, SliceSpec, Store, StoreEvent, StoreFault, StoreOp, StoreReply,
    StoreRequest,
};
use uuid::Uuid;

const OWNER_TARGET: u8 = 1;
const OWNER_STORE: u8 = 2;
const OWNER_INPUT: u8 = 3;
/// The cluster ID of the stores that this server creates.
const CLUSTER: Uuid = Uuid::from_u128(0xbe);
/// This bit of a request ID marks the store request that creates the slice.
const CREATE_BIT: u64 = 1 << 63;

/// The storage behind the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Backing {
    /// Plain memory, where every command completes immediately.
    Ram,
    /// A store on a file.
    Store,
    /// A store on a file, without checksums.
    Unchecked,
}

/// The options of `ubs-bench serve`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServeOptions {
    /// Listen on this address
    #[arg(long, default_value = "127.0.0.1:0")]
    pub(crate) listen: SocketAddr,
    /// Use this NQN for the subsystem
    #[arg(long, default_value = crate::serve::NQN)]
    pub(crate) nqn: String,
    /// Keep the data in this kind of storage
    #[arg(long, value_enum, default_value = "store")]
    pub(crate) backing: Backing,
    /// Use this file for the store. It is created if it does not exist, and is not deleted on exit
    #[arg(long, required_if_eq_any([("backing", "store"), ("backing", "unchecked")]))]
    pub(crate) path: Option<PathBuf>,
    /// Set the size of the namespace
    #[arg(long, default_value = "256M", value_parser = crate::options::parse_bytes)]
    pub(crate) size: u64,
    /// Run only on this CPU
    #[arg(long)]
    pub(crate) cpu: Option<usize>,
    /// Run this many targets, each with its own thread, port and storage (at PATH, PATH.1, …)
    #[arg(long, default_value_t = 1)]
    pub(crate) reactors: u16,
    /// Poll for completions for this many microseconds before sleeping
    #[arg(long, default_value_t = 0)]
    pub(crate) spin_us: u32,
}

pub(crate) const NQN: &str = "nqn.2026-01.io.ublkstor:storaged:ubs-bench";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServeCounters {
    /// `io_uring_enter` calls.
    pub(crate) enters: u64,
    pub(crate) commands: u64,
    pub(crate) ops: u64,
}

#[derive(Debug)]
enum Input {
    Counters,
    End,
}

#[derive(Debug)]
enum Disk {
    Ram(Vec<u8>),
    Store(Box<Store>),
}

#[derive(Debug)]
struct Served {
    disk: Disk,
    size_blocks: u64,
    pending: BTreeMap<u64, CommandId>,
    next_id: u64,
    events: Vec<StoreEvent>,
    replies: Vec<Reply>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Opening,
    Serving,
    Stopping,
    Over,
}

struct Server {
    options: ServeOptions,
    target: Target,
    served: Served,
    input: Mailbox<Input>,
    stage: Stage,
    counters_wanted: bool,
    problem: Option<String>,
}

pub(crate) fn run(options: ServeOptions) -> Result<()> {
    if let Some(cpu) = options.cpu {
        cpu::pin(cpu)?; // threads inherit it
    }
    let (entered, inputs) = mpsc::channel();
    let reactors: Vec<_> = (0..options.reactors)
        .map(|nth| {
            let (options, entered) = (options.of(nth), entered.clone());
            thread::spawn(move || serve(options, entered))
        })
        .collect();
    // Each reactor drops its sender when it has sent its mailbox or has failed, which ends the iteration below.
    drop(entered);
    read_stdin(inputs.iter().collect())?;
    for reactor in reactors {
        let ended = reactor.join();
        ended.map_err(|_| anyhow!("a reactor panicked; see above"))??;
    }
    Ok(())
}

impl ServeOptions {
    /// Returns the options for reactor `nth`, which has its own port and file.
    fn of(&self, nth: u16) -> Self {
        let mut options = self.clone();
        if nth > 0 {
            let port = self.listen.port();
            options
                .listen
                .set_port(if port == 0 { 0 } else { port + nth });
            options.path = self
                .path
                .as_ref()
                .map(|path| path.with_added_extension(nth.to_string()));
        }
        options
    }
}

/// Copies data into an in-memory namespace, in pieces that are too small for libc to use `rep movsb`. On some CPUs that
/// instruction runs at a third of the speed if the destination is not cached, and would dominate the measurement.
fn store_bytes(memory: &mut [u8], data: &[u8]) {
    const PIECE_BYTES: usize = 2048;
    assert_eq!(memory.len(), data.len());
    let pieces = memory.chunks_mut(PIECE_BYTES);
    for (to, from) in pieces.zip(data.chunks(PIECE_BYTES)) {
        to.copy_from_slice(from);
    }
}

fn serve(options: ServeOptions, entered: mpsc::Sender<Mailbox<Input>>) -> Result<()> {
    let config = UringConfig {
        spin_us: options.spin_us,
        ..UringConfig::default()
    };
    let mut driver = UringDriver::new(config).context("cannot start io_uring")?;
    let token = Token::of(OWNER_INPUT);
    let input = Mailbox::new(16, driver.doorbell(token)?);
    entered.send(input.clone())?;
    drop(entered);
    let mut server = Server::new(&mut driver, options, input)?;
    server.handle_events(&mut driver);
    while server.stage != Stage::Over {
        driver.run_once(&mut server);
        if std::mem::take(&mut server.counters_wanted) {
            let counters = ServeCounters {
                enters: driver.counters().enters,
                commands: server.target.counters().commands_admitted,
                ops: driver.counters().ops,
            };
            println!("{}", serde_json::to_string(&counters)?);
        }
    }
    driver.run(&mut server);
    server.problem.map_or(Ok(()), |problem| bail!(problem))
}

fn read_stdin(inputs: Vec<Mailbox<Input>>) -> Result<()> {
    let body = move || {
        let ask = |input: &Mailbox<Input>| input.send(Input::Counters).is_ok();
        for line in std::io::stdin().lock().lines() {
            // If a mailbox is full, the responses are not being read either, so stop.
            if line.is_ok_and(|line| line == "counters") && !inputs.iter().all(ask) {
                break;
            }
        }
        for input in inputs {
            while input.send(Input::End).is_err() {
                thread::yield_now();
            }
        }
    };
    thread::Builder::new().name("input".into()).spawn(body)?;
    Ok(())
}

impl Server {
    fn new(io: &mut dyn Driver, options: ServeOptions, input: Mailbox<Input>) -> Result<Self> {
        let mut events = Vec::new();
        let disk = match (options.backing, &options.path) {
            (Backing::Ram, _) | (_, None) => {
                // Touch the memory now, so that no load pays for the first page faults.
                Disk::Ram(vec![0xa5; usize::try_from(options.size)?])
            }
            (backing, Some(path)) => {
                if !path.exists() {
                    let prepare = PrepareOptions {
                        // Leave space for the journal and the metadata pages.
                        size_bytes: Some(options.size + options.size / 4 + (64 << 20)),
                        checksums: backing == Backing::Store,
                        ..PrepareOptions::new(CLUSTER, Uuid::from_u128(1))
                    };
                    Store::prepare(path, &prepare)?;
                }
                let at = (OWNER_STORE, 0);
                let mut store = Store::open(io, at, path, CLUSTER, &mut events)?;
                store.enable_checksum_journal(io, &mut events);
                Disk::Store(Box::new(store))
            }
        };
        let identity = Identity {
            subnqn: options.nqn.clone(),
            serial: "ubs-bench".into(),
            firmware: "0.1".into(),
        };
        let in_memory = matches!(disk, Disk::Ram(_));
        let mut server = Self {
            target: Target::new(TargetConfig::new(OWNER_TARGET, identity)),
            served: Served {
                disk,
                size_blocks: options.size / u64::from(BLOCK_BYTES),
                pending: BTreeMap::new(),
                next_id: 0,
                events,
                replies: Vec::new(),
            },
            options,
            input,
            stage: Stage::Opening,
            counters_wanted: false,
            problem: None,
        };
        if in_memory {
            server.listen(io);
        }
        Ok(server)
    }

    fn listen(&mut self, io: &mut dyn Driver) {
        match self.target.listen(io, self.options.listen) {
            Ok(bound) => {
                self.stage = Stage::Serving;
                println!("listening on {bound} nqn {}", self.options.nqn);
            }
            Err(reason) => self.fail(reason.to_string()),
        }
    }

    fn fail(&mut self, reason: String) {
        self.problem.get_or_insert(reason);
        self.stage = Stage::Over;
    }

    /// Handles the store's events, and passes its replies to the target.
    fn handle_events(&mut self, io: &mut dyn Driver) {
        while !self.served.events.is_empty() {
            for event in std::mem::take(&mut self.served.events) {
                match event {
                    StoreEvent::Opened(_) => self.served.create(io),
                    StoreEvent::Reply { id, result } if id & CREATE_BIT != 0 => match result {
                        Ok(_) => self.listen(io),
                        Err(fault) => self.fail(fault.to_string()),
                    },
                    StoreEvent::Reply { id, result } => self.served.answer(id, result),
                    StoreEvent::OpenFailed(fault) | StoreEvent::Poisoned(fault) => {
                        self.fail(fault.to_string());
                    }
                    StoreEvent::Corrupt { blocks } | StoreEvent::NoChecksum { blocks } => {
                        let first = blocks.first().map(ToString::to_string);
                        self.fail(first.unwrap_or_default());
                    }
                    StoreEvent::OpenIdAdvanced(_) => {}
                    StoreEvent::Stopped | StoreEvent::Released => self.stage = Stage::Over,
                }
            }
        }
        for reply in self.served.replies.drain(..) {
            self.target.reply(io, reply);
        }
    }

    fn stop(&mut self, io: &mut dyn Driver) {
        self.stage = Stage::Stopping;
        self.target.stop(io);
        match &mut self.served.disk {
            Disk::Ram(_) => self.stage = Stage::Over,
            Disk::Store(store) => store.stop(io, &mut self.served.events),
        }
    }
}

impl App for Server {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        match completion.token.owner {
            OWNER_TARGET => self.target.on_completion(io, &mut self.served, completion),
            OWNER_STORE => {
                let Disk::Store(store) = &mut self.served.disk else {
                    unreachable!("no store was opened")
                };
                store.on_completion(io, completion, &mut self.served.events);
            }
            _ => {
                while let Some(input) = self.input.recv() {
                    match input {
                        Input::Counters => self.counters_wanted = true,
                        Input::End => self.stop(io),
                    }
                }
            }
        }
        self.handle_events(io);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.target.on_iteration_end(io, &mut self.served);
        if !self.served.replies.is_empty() || !self.served.events.is_empty() {
            self.handle_events(io);
            self.target.on_iteration_end(io, &mut self.served);
        }
    }

    fn is_finished(&self) -> bool {
        self.stage == Stage::Over
    }
}

impl Served {
    fn create(&mut self, io: &mut dyn Driver) {
        let spec = SliceSpec {
            nsid: Nsid(1),
            volume: VolumeId([0xbe; 16]),
            size_blocks: self.size_blocks,
            shape: Shape::single(16_384),
            position: 0,
            open_access: true,
            parent: None,
            restoring: false,
            s3: false,
            durable_checksums: false,
        };
        self.submit(
            io,
            CREATE_BIT,
            0,
            StoreOp::Local(LocalOp::Create {
                spec,
                incomplete: false,
            }),
        );
    }

    fn submit(&mut self, io: &mut dyn Driver, id: u64, association: u64, op: StoreOp) {
        let Disk::Store(store) = &mut self.disk else {
            unreachable!("the namespace is backed by a store")
        };
        let request = StoreRequest {
            id,
            slice: Nsid(1),
            association,
            op,
        };
        store.submit(io, request, &mut self.events);
    }

    fn answer(&mut self, id: u64, result: Result<StoreReply, StoreFault>) {
        let Some(id) = self.pending.remove(&id) else {
            return;
        };
        let (status, data) = match result {
            Ok(StoreReply::Read(buf)) => (Status::SUCCESS, ReplyData::Buf(buf.freeze())),
            Ok(_) => (Status::SUCCESS, ReplyData::None),
            Err(fault) => {
                tracing::warn!(%fault, "command failed");
                (Status::INTERNAL_ERROR, ReplyData::None)
            }
        };
        self.replies.push(Reply {
            id,
            status,
            result: 0,
            data,
        });
    }

    fn execute(&mut self, kind: CommandKind) -> Result<ReplyData, Status> {
        let Disk::Ram(memory) = &mut self.disk else {
            unreachable!("the namespace is backed by memory")
        };
        let block = BLOCK_BYTES as usize;
        let range = |slba: u64, blocks: u32| {
            let start = usize::try_from(slba).ok()?.checked_mul(block)?;
            let end = start.checked_add(blocks as usize * block)?;
            Some(start..end)
        };
        let outside = Status::LBA_OUT_OF_RANGE;
        match kind {
            CommandKind::Read {
                slba,
                blocks,
                mut into,
                ..
            } => {
                let range = range(slba, blocks).ok_or(outside)?;
                into.bytes_mut()
                    .copy_from_slice(memory.get(range).ok_or(outside)?);
                return Ok(ReplyData::Buf(into.freeze()));
            }
            CommandKind::Write {
                slba, blocks, data, ..
            } => {
                let range = range(slba, blocks).ok_or(outside)?;
                store_bytes(memory.get_mut(range).ok_or(outside)?, data.bytes());
            }
            CommandKind::WriteZeroes { slba, blocks, .. } => {
                let range = range(slba, blocks).ok_or(outside)?;
                memory.get_mut(range).ok_or(outside)?.fill(0);
            }
            CommandKind::Flush | CommandKind::Deallocate { .. } => {}
            CommandKind::Vendor { .. } => return Err(Status::INVALID_OPCODE),
        }
        Ok(ReplyData::None)
    }

    /// Converts a command into a store operation. Returns `None` if it is unsupported or its range is invalid.
    fn operation(kind: CommandKind) -> Option<StoreOp> {
        let range = |slba, blocks| BlockRange::new(Lba(slba), Blocks(blocks));
        match kind {
            CommandKind::Read {
                slba,
                blocks,
                into,
                tag,
            } => Some(StoreOp::Read {
                range: range(slba, blocks)?,
                generation: Generation(tag),
                into,
            }),
            CommandKind::Write {
                slba,
                blocks,
                fua,
                data,
                tag,
            } => {
                let (range, generation) = (range(slba, blocks)?, Generation(tag));
                Some(StoreOp::Write {
                    range,
                    from: data,
                    fua,
                    generation,
                })
            }
            CommandKind::Flush => Some(StoreOp::Flush),
            CommandKind::WriteZeroes {
                slba,
                blocks,
                deallocate,
                fua,
                tag,
            } => Some(StoreOp::Zero {
                range: range(slba, blocks)?,
                deallocate,
                fua,
                generation: Generation(tag),
            }),
            CommandKind::Deallocate { .. } | CommandKind::Vendor { .. } => None,
        }
    }
}

impl Namespaces for Served {
    fn list(&self, _host_nqn: &str) -> Vec<u32> {
        vec![1]
    }

    fn identify(&self, nsid: u32) -> Option<NamespaceInfo> {
        (nsid == 1).then_some(NamespaceInfo {
            size_blocks: self.size_blocks,
            used_blocks: self.size_blocks,
            nguid: [0xbe; 16],
            uuid: [0xbe; 16],
            thin: true,
            deallocate_blocks: 16,
        })
    }

    fn admit(&mut self, io: &mut dyn Driver, command: Command) {
        let Command {
            id,
            association,
            kind,
            ..
        } = command;
        let refused = |status| Reply {
            id,
            status,
            result: 0,
            data: ReplyData::None,
        };
        if matches!(self.disk, Disk::Ram(_)) {
            let reply = match self.execute(kind) {
                Ok(data) => Reply {
                    id,
                    status: Status::SUCCESS,
                    result: 0,
                    data,
                },
                Err(status) => refused(status),
            };
            self.replies.push(reply);
        } else if let Some(op) = Self::operation(kind) {
            let number = self.next_id;
            self.next_id = (number + 1) & !CREATE_BIT;
            self.pending.insert(number, id);
            self.submit(io, number, association.0, op);
        } else {
            self.replies.push(refused(Status::INVALID_OPCODE));
        }
    }

    fn on_association_ended(&mut self, io: &mut dyn Driver, association: AssociationId) {
        if matches!(self.disk, Disk::Store(_)) {
            let number = self.next_id;
            self.next_id = (number + 1) & !CREATE_BIT;
            self.submit(
                io,
                number,
                association.0,
                StoreOp::Local(LocalOp::AssociationGone),
            );
        }
    }
}
