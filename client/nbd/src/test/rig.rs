//! The fixture of the NBD server's tests. It runs the real server with simulated sockets, which are in-memory byte
//! queues, and with a mock storage backend whose operations complete when the test completes them.

use crate::{
    Backend, Demand, ExportId, ExportSpec, Fault, Outcome, Piece, PieceId, Server, SharedExports,
    Transport,
};
use reactor::{
    Arena, ArenaConfig, BufMut, Completion, Counters, Done, Doorbell, Driver, Errno, Event,
    FileInfo, Handle, Hangup, Op, OpId, OpenFile, SetupError, TimerId, Token,
};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) const SIZE_BYTES: u64 = 200 << 20;
pub(super) const SECOND_NS: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Socket {
    pub(super) to_server: VecDeque<u8>,
    pub(super) to_client: VecDeque<u8>,
    /// Sends of the server do not complete.
    pub(super) is_stalled: bool,
    pub(super) client_sends_no_more: bool,
    pub(super) client_closed: bool,
    pub(super) server_closed: bool,
    /// The real socket whose options the server sets, if the test checks them.
    pub(super) descriptor: Option<OwnedFd>,
    /// The addresses that each receive has filled, in its first window.
    pub(super) receives: Vec<Range<usize>>,
    pub(super) sends: usize,
}

impl Socket {
    /// Fills the windows in order with at most `len_max` bytes, and returns their number.
    fn receive(&mut self, (first, second): &mut (BufMut, Option<BufMut>), len_max: usize) -> usize {
        let mut fill = |window: &mut BufMut, len_max: usize| {
            assert!(!window.is_empty());
            let len = self.to_server.len().min(len_max).min(window.bytes().len());
            std::io::Read::read_exact(&mut self.to_server, &mut window.bytes_mut()[..len]).unwrap();
            len
        };
        let len = fill(first, len_max);
        let more = second
            .as_mut()
            .map_or(0, |second| fill(second, len_max - len));
        if len > 0 {
            let start = first.bytes().as_ptr().addr();
            self.receives.push(start..start + len);
        }
        len + more
    }
}

pub(super) struct Io {
    pub(super) arena: Arena,
    now_ns: u64,
    ops: Vec<(Token, Op)>,
    pub(super) timers: BTreeMap<TimerId, (u64, Token)>,
    next_timer: u64,
    /// The sockets by handle index. The first two are the listeners.
    pub(super) sockets: Vec<Socket>,
    backlog: [VecDeque<u32>; 2],
    /// The maximum number of bytes that one receive returns.
    pub(super) receive_bytes: usize,
    /// The token of the doorbell, and whether it has been rung.
    doorbell: Option<(Token, Arc<AtomicBool>)>,
}

impl Io {
    /// Performs an operation. Returns `None` if it cannot complete yet.
    fn perform(&mut self, op: &mut Op) -> Option<Result<Done, Errno>> {
        match op {
            Op::Accept { listener } => {
                let index = self.backlog[listener.index as usize].pop_front()?;
                let (handle, peer) = (
                    Handle {
                        index,
                        generation: 0,
                    },
                    ([127, 0, 0, 1], 4000).into(),
                );
                Some(Ok(Done::Socket { handle, peer }))
            }
            Op::Recv { socket, .. } | Op::Send { socket, .. }
                if self.sockets[socket.index as usize].server_closed =>
            {
                Some(Err(Errno::CANCELED))
            }
            Op::Recv { socket, into } => {
                let socket = &mut self.sockets[socket.index as usize];
                let len = socket.receive(into, self.receive_bytes);
                (len > 0 || socket.client_closed).then(|| Ok(Done::Bytes(len.try_into().unwrap())))
            }
            Op::Send { socket, parts } => {
                assert!((1..=reactor::SEND_PARTS_MAX).contains(&parts.len()));
                let socket = &mut self.sockets[socket.index as usize];
                if socket.client_closed {
                    return Some(Err(Errno::CONNECTION_RESET));
                }
                (!socket.is_stalled).then(|| {
                    socket.sends += 1;
                    parts
                        .iter()
                        .for_each(|part| socket.to_client.extend(part.bytes()));
                    Ok(Done::Bytes(parts.iter().map(reactor::Buf::len_bytes).sum()))
                })
            }
            Op::Close { .. } => Some(Ok(Done::Nothing)),
            Op::Connect { .. }
            | Op::Secure { .. }
            | Op::Read { .. }
            | Op::Write { .. }
            | Op::Flush { .. }
            | Op::Discard { .. }
            | Op::Command { .. } => unreachable!("{op:?}"),
        }
    }

    fn completions(&mut self) -> Vec<Completion> {
        let mut done = Vec::new();
        if let Some((token, rung)) = &self.doorbell
            && rung.swap(false, Ordering::Relaxed)
        {
            let (token, event) = (*token, Event::Rung);
            done.push(Completion { token, event });
        }
        for (token, mut op) in std::mem::take(&mut self.ops) {
            match self.perform(&mut op) {
                Some(result) => done.push(Completion {
                    token,
                    event: Event::Op { op, result },
                }),
                None => self.ops.push((token, op)),
            }
        }
        done
    }
}

impl Driver for Io {
    fn now_ns(&self) -> u64 {
        self.now_ns
    }
    fn counters(&self) -> Counters {
        Counters::default()
    }
    fn arena(&self) -> &Arena {
        &self.arena
    }
    fn submit(&mut self, token: Token, op: Op) -> OpId {
        if let Op::Close { handle, .. } = op {
            let was_closed =
                std::mem::replace(&mut self.sockets[handle.index as usize].server_closed, true);
            assert!(!was_closed);
        }
        self.ops.push((token, op));
        assert!(self.ops.len() <= crate::limits::OPS_MAX as usize);
        OpId {
            index: 0,
            generation: 0,
        }
    }
    fn cancel(&mut self, _: OpId) {
        unreachable!("the server closes instead")
    }
    fn arm(&mut self, token: Token, at_ns: u64) -> TimerId {
        self.next_timer += 1;
        self.timers.insert(TimerId(self.next_timer), (at_ns, token));
        TimerId(self.next_timer)
    }
    fn disarm(&mut self, timer: TimerId) {
        self.timers.remove(&timer);
    }
    fn listen(&mut self, _: SocketAddr) -> Result<Handle, SetupError> {
        unreachable!("the rig has its listeners")
    }
    fn local_addr(&self, _: Handle) -> Option<SocketAddr> {
        None
    }
    fn open(&mut self, _: &Path, _: OpenFile) -> Result<(Handle, FileInfo), SetupError> {
        unreachable!("no files")
    }
    fn size_bytes(&self, _: Handle) -> Result<u64, Errno> {
        unreachable!("no files")
    }
    fn adopt(&mut self, _: OwnedFd) -> Result<Handle, SetupError> {
        let index = self.sockets.len().try_into().unwrap();
        self.sockets.push(Socket::default());
        let generation = 0;
        Ok(Handle { index, generation })
    }
    /// Returns a placeholder. The adopted socket is a new one, on which the test continues as the same client.
    fn duplicate(&self, socket: Handle) -> Result<OwnedFd, Errno> {
        for (_, op) in &self.ops {
            if let Op::Recv { socket: busy, .. } | Op::Send { socket: busy, .. } = op {
                assert_ne!(*busy, socket);
            }
        }
        Ok(match &self.sockets[socket.index as usize].descriptor {
            Some(descriptor) => descriptor.try_clone().unwrap(),
            None => UnixDatagram::unbound().unwrap().into(),
        })
    }
    fn peer_pid(&self, socket: Handle) -> Option<u32> {
        Some(socket.index)
    }
    fn peer_hangup(&self, socket: Handle) -> Hangup {
        match &self.sockets[socket.index as usize] {
            Socket {
                client_closed: true,
                ..
            } => Hangup::Full,
            Socket {
                client_sends_no_more: true,
                ..
            } => Hangup::Half,
            _ => Hangup::None,
        }
    }
    fn doorbell(&mut self, token: Token) -> Result<Doorbell, SetupError> {
        let rung = Arc::new(AtomicBool::new(false));
        self.doorbell = Some((token, Arc::clone(&rung)));
        Ok(Doorbell::new(move || rung.store(true, Ordering::Relaxed)))
    }
}

/// An in-memory backend. All exports share the same sectors, and absent sectors are holes.
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) sectors: BTreeMap<u64, Vec<u8>>,
    pub(super) pending: VecDeque<(PieceId, Piece)>,
    pub(super) refusal: Option<String>,
    pub(super) unused: Vec<ExportId>,
    pub(super) cancelled: Vec<PieceId>,
    pub(super) admitted: Vec<Demand>,
    /// If set, the backend admits no more demands than this in total.
    pub(super) admitted_max: Option<usize>,
    pub(super) closed: Vec<u32>,
    pub(super) owners: Vec<u32>,
    /// The processes that have left.
    pub(super) left: Vec<u32>,
}

impl Backend for Memory {
    fn may_start(&mut self, _: &mut dyn Driver, _: ExportId, _: u32, demand: Demand) -> bool {
        let may_start = self.admitted_max != Some(self.admitted.len());
        self.admitted.extend(may_start.then_some(demand));
        may_start
    }

    fn on_closed(&mut self, _: ExportId, connection: u32) {
        self.closed.push(connection);
    }

    fn submit(
        &mut self,
        _: &mut dyn Driver,
        _: ExportId,
        id: PieceId,
        piece: Piece,
    ) -> Result<(), Fault> {
        let (offset, len) = match &piece {
            Piece::Read { offset_bytes, into } => (*offset_bytes, into.len_bytes()),
            Piece::Write {
                offset_bytes, data, ..
            } => (*offset_bytes, data.len_bytes()),
            Piece::Zero {
                offset_bytes,
                len_bytes,
                ..
            } => (*offset_bytes, *len_bytes),
            Piece::Allocation { offset_bytes } => (*offset_bytes, 512),
            Piece::Flush => (0, 512),
        };
        assert!(
            offset % 512 == 0 && len % 512 == 0 && offset + u64::from(len) <= SIZE_BYTES,
            "{piece:?}"
        );
        assert!((1..=crate::limits::RANGE_BYTES_MAX).contains(&len) && id.0 >> 63 == 0);
        self.pending.push_back((id, piece));
        Ok(())
    }

    fn cancel(&mut self, _: &mut dyn Driver, _: ExportId, id: PieceId) {
        self.cancelled.push(id);
    }

    fn admit(&mut self, _: ExportId, _: Option<u32>) -> Result<(), String> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    fn owners(&self, _: ExportId, _: Option<u32>) -> Vec<u32> {
        self.owners.clone()
    }

    fn on_process_left(&mut self, _: ExportId, pid: u32) {
        self.left.push(pid);
    }

    fn on_unused(&mut self, export: ExportId) {
        self.unused.push(export);
    }
}

pub(super) struct Rig {
    pub(super) io: Io,
    pub(super) server: Server,
    pub(super) memory: Memory,
    /// The export "disk".
    pub(super) disk: ExportId,
}

impl Rig {
    pub(super) fn new() -> Self {
        Self::with(Arena::new(&ArenaConfig::of([1024, 1024, 256])).unwrap())
    }

    /// Creates a rig with these exports: "disk" and "other" with 512-byte sectors, "large" with 4096, "view" read-only,
    /// and "remote" on TCP.
    pub(super) fn with(arena: Arena) -> Self {
        Self::sharing(arena, None)
    }

    /// Like [`Self::with`], for a server that may share its exports with others.
    pub(super) fn sharing(arena: Arena, shared: Option<SharedExports>) -> Self {
        Self::serving(Server::new(1), arena, shared)
    }

    pub(super) fn serving(mut server: Server, arena: Arena, shared: Option<SharedExports>) -> Self {
        let mut io = Io {
            arena,
            now_ns: 0,
            ops: Vec::new(),
            timers: BTreeMap::new(),
            next_timer: 0,
            sockets: vec![Socket::default(), Socket::default()],
            backlog: Default::default(),
            receive_bytes: usize::MAX,
            doorbell: None,
        };
        if let Some(shared) = shared {
            server.share_exports(&mut io, shared).unwrap();
        }
        server.listen(
            &mut io,
            Handle {
                index: 0,
                generation: 0,
            },
            Transport::Unix,
        );
        server.listen(
            &mut io,
            Handle {
                index: 1,
                generation: 0,
            },
            Transport::Tcp,
        );
        let [disk, ..] = ["disk", "other", "large", "view", "remote"].map(|name| {
            server.add_export(ExportSpec {
                name: name.to_owned(),
                aliases: vec![format!("id-of-{name}")],
                transport: if name == "remote" {
                    Transport::Tcp
                } else {
                    Transport::Unix
                },
                size_bytes: SIZE_BYTES,
                sector_bytes: if name == "large" { 4096 } else { 512 },
                read_only: name == "view",
            })
        });
        Self {
            io,
            server,
            memory: Memory::default(),
            disk,
        }
    }

    /// Connects a socket. The server accepts it in a later iteration.
    pub(super) fn dial(&mut self, transport: Transport) -> usize {
        let index = self.io.sockets.len();
        self.io.sockets.push(Socket::default());
        self.io.backlog[usize::from(transport == Transport::Tcp)]
            .push_back(index.try_into().unwrap());
        index
    }

    /// Runs one reactor iteration. Returns whether anything had completed; a real reactor would have slept otherwise.
    pub(super) fn run_once(&mut self) -> bool {
        let completions = self.io.completions();
        let is_awake = !completions.is_empty();
        for completion in completions {
            self.server.on_completion(&mut self.io, completion);
        }
        if is_awake {
            self.server.on_iteration_end(&mut self.io, &mut self.memory);
        }
        is_awake
    }

    /// Runs until the server sleeps. The backend completes nothing.
    pub(super) fn run(&mut self) {
        assert!(
            (0..10_000_000).any(|_| !self.run_once()),
            "the server never sleeps"
        );
    }

    /// Runs until the server sleeps and the backend has completed everything.
    pub(super) fn serve(&mut self) {
        self.run();
        while !self.memory.pending.is_empty() {
            self.complete(0, Ok(()));
            self.run();
        }
    }

    pub(super) fn sleep(&mut self, duration_ns: u64) {
        self.io.now_ns += duration_ns;
        let now_ns = self.io.now_ns;
        let due: Vec<_> = self
            .io
            .timers
            .extract_if(.., |_, (at_ns, _)| *at_ns <= now_ns)
            .collect();
        for (timer, (_, token)) in due {
            let event = Event::Timer(timer);
            self.server
                .on_completion(&mut self.io, Completion { token, event });
        }
        self.server.on_iteration_end(&mut self.io, &mut self.memory);
        self.run();
    }

    /// Completes one of the pending pieces, in an iteration of its own.
    pub(super) fn complete(&mut self, nth: usize, result: Result<(), Fault>) {
        let (id, piece) = self.memory.pending.remove(nth).unwrap();
        let sectors = &mut self.memory.sectors;
        match (piece, result) {
            (_, Err(fault)) => self.server.complete(id, Err(fault)),
            (
                Piece::Read {
                    offset_bytes,
                    mut into,
                },
                _,
            ) => {
                for (at, sector) in (offset_bytes / 512..).zip(into.bytes_mut().chunks_mut(512)) {
                    sector.copy_from_slice(sectors.get(&at).map_or(&[0; 512], Vec::as_slice));
                }
                self.server.complete(id, Ok(Outcome::Read(into)));
            }
            (
                Piece::Write {
                    offset_bytes, data, ..
                },
                _,
            ) => {
                sectors.extend((offset_bytes / 512..).zip(data.bytes().chunks(512).map(Vec::from)));
                drop(data);
                self.server.complete(id, Ok(Outcome::Done));
            }
            (
                Piece::Zero {
                    offset_bytes,
                    len_bytes,
                    ..
                },
                _,
            ) => {
                let zeroed = offset_bytes / 512..(offset_bytes + u64::from(len_bytes)) / 512;
                sectors.retain(|at, _| !zeroed.contains(at));
                self.server.complete(id, Ok(Outcome::Done));
            }
            (Piece::Flush, _) => self.server.complete(id, Ok(Outcome::Done)),
            (Piece::Allocation { .. }, _) => {
                let next_data = |offset: u64| {
                    let (&first, _) = sectors.range(offset / 512..).next()?;
                    let end = (first..).find(|at| !sectors.contains_key(at))?;
                    Some(first * 512..end * 512)
                };
                self.server
                    .complete(id, Ok(Outcome::Allocation(&next_data)));
            }
        }
        self.server.on_iteration_end(&mut self.io, &mut self.memory);
    }

    /// Closes every client, and checks that the server keeps nothing.
    pub(super) fn finish(mut self) {
        self.io
            .sockets
            .iter_mut()
            .for_each(|socket| socket.client_closed = true);
        self.serve();
        assert!(
            self.io.sockets[2..]
                .iter()
                .all(|socket| socket.server_closed)
        );
        assert_eq!((self.io.arena.in_use_bytes(), self.io.timers.len()), (0, 0));
        assert!(self.server.is_idle());
    }
}
