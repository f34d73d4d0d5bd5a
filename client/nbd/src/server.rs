//! The NBD server: its listeners, its table of connections, and the lifecycle of exports.

use crate::backend::{Backend, ExportId, Outcome, PieceId};
use crate::connection::{Client, Connection, Shared, Start};
use crate::exports::{Export, ExportSpec, Exports, Member, Transport};
use crate::handover::{Handover, Peers, SharedExports};
use crate::limits::{
    ACCEPT_PAUSE_NS, ARENA_CONNECTIONS_MAX, CONNECTIONS_MAX, PIECE_BYTES_MAX, SEND_BYTES_MAX,
    SMALL_BUFFER_BYTES,
};
use crate::proto::reply::Fault;
use reactor::{
    Arena, ArenaConfig, BufMut, Completion, Done, Driver, Errno, Event, Handle, Mailbox, Op,
    SetupError, Token,
};
use rustix::net::sockopt::set_socket_send_buffer_size;
use std::collections::{BTreeMap, VecDeque};
use std::os::fd::OwnedFd;

/// `Token::value` holds one of these kinds, which determines what `Token::index` refers to.
const KIND_CONNECTION: u64 = 0;
const KIND_LISTENER: u64 = 1;
/// The close of a socket that was refused.
const KIND_REFUSED: u64 = 2;
/// The doorbell for connections that another server has handed over.
const KIND_HANDOVER: u64 = 3;

/// One connection to an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectedClient {
    /// "process 12" or an address.
    pub name: String,
    pub pid: Option<u32>,
    /// The size that the client learned in its handshake.
    pub size_bytes: u64,
}

#[derive(Debug)]
pub struct Server {
    owner: u8,
    listeners: Vec<(Handle, Transport)>,
    /// The connections by index. A new connection takes the lowest free index.
    connections: BTreeMap<u32, Connection>,
    /// Accepted sockets without buffers. Each waits for the close of a connection that was evicted for it.
    parked: VecDeque<(Client, Start)>,
    /// The connections to drive at the end of the reactor iteration.
    active: Vec<u32>,
    exports: Exports,
    next_export: u64,
    removed: Vec<ExportId>,
    /// The small buffers of all connections, if they are not taken from the reactor's arena.
    own_buffers: Option<Arena>,
}

impl Server {
    /// Creates a server without listeners or exports. Its completions carry this `Token::owner`.
    pub fn new(owner: u8) -> Self {
        Self {
            owner,
            listeners: Vec::new(),
            connections: BTreeMap::new(),
            parked: VecDeque::new(),
            active: Vec::new(),
            exports: Exports::default(),
            next_export: 0,
            removed: Vec::new(),
            own_buffers: None,
        }
    }

    /// Creates a server that has a connection for each of this many exports, and [`ARENA_CONNECTIONS_MAX`] more. Their
    /// small buffers lie outside the reactor's arena, and take memory only once they have been used.
    pub fn for_exports(owner: u8, exports: u32) -> Result<Self, SetupError> {
        let connections = (exports as usize + ARENA_CONNECTIONS_MAX).min(CONNECTIONS_MAX);
        let buffers = 2 * u32::try_from(connections).expect("a few thousand");
        Ok(Self {
            own_buffers: Some(Arena::on_demand(&ArenaConfig::of([0, buffers, 0]))?),
            ..Self::new(owner)
        })
    }

    /// Makes the exports of this server reachable through the listeners of all servers that share the list, and theirs
    /// through its own. Call it before the first export is added.
    pub fn share_exports(
        &mut self,
        io: &mut dyn Driver,
        shared: SharedExports,
    ) -> Result<(), SetupError> {
        assert!(self.exports.all.is_empty() && self.exports.peers.is_none());
        let bell = io.doorbell(self.token(KIND_HANDOVER, 0))?;
        self.exports.peers = Some(Peers::join(shared, Mailbox::new(CONNECTIONS_MAX, bell)));
        Ok(())
    }

    /// Accepts connections on a listening socket.
    pub fn listen(&mut self, io: &mut dyn Driver, listener: Handle, transport: Transport) {
        let index = u32::try_from(self.listeners.len()).expect("few listeners");
        self.listeners.push((listener, transport));
        io.submit(self.token(KIND_LISTENER, index), Op::Accept { listener });
    }

    /// Offers an export. The caller keeps names unique.
    pub fn add_export(&mut self, spec: ExportSpec) -> ExportId {
        let id = ExportId(self.next_export);
        self.next_export += 1;
        if let Some(peers) = &self.exports.peers {
            peers.publish(id, spec.clone());
        }
        self.exports.all.insert(id, Export::new(spec));
        id
    }

    fn connections_max(&self, arena: &Arena) -> usize {
        let buffers = |of: &Arena| of.slot_count(SMALL_BUFFER_BYTES) as usize;
        match &self.own_buffers {
            Some(own) => buffers(own) / 2,
            None => (buffers(arena) / 4).clamp(1, ARENA_CONNECTIONS_MAX),
        }
    }

    /// Serves an export on a socket whose other end belongs to a [kernel block device](crate::kernel).
    /// [`Backend::on_unused`] reports the end of the connection.
    pub fn serve_kernel(
        &mut self,
        io: &mut dyn Driver,
        id: ExportId,
        socket: OwnedFd,
    ) -> Result<(), String> {
        let (index, buffers) = self.allocate_connection(io)?;
        let client = Client {
            handle: io.adopt(socket).map_err(|error| error.to_string())?,
            transport: Transport::Unix,
            name: "the kernel".to_owned(),
            pid: None,
        };
        let token = self.token(KIND_CONNECTION, index);
        let export = self.exports.get_mut(id);
        export.members.push(Member {
            connection: index,
            pid: None,
            socket: Some(client.handle),
        });
        let mut connection =
            Connection::new(client, token, buffers, Start::accepted(), io.now_ns());
        connection.assign_to_kernel(id, export.spec.geometry());
        self.connections.insert(index, connection);
        self.activate(index);
        Ok(())
    }

    /// Sets the size for the kernel's connection, and for the clients that connect from now on.
    pub fn grow(&mut self, export: ExportId, size_bytes: u64) {
        let Export { spec, members, .. } = self.exports.get_mut(export);
        spec.size_bytes = spec.size_bytes.max(size_bytes);
        for member in members {
            let connection = self.connections.get_mut(&member.connection);
            connection.expect("it is a member").grow(spec.size_bytes);
        }
    }

    /// Lists the connections to an export, oldest first.
    pub fn clients(&self, export: ExportId) -> Vec<ConnectedClient> {
        let describe = |member: &Member| {
            let connection = &self.connections[&member.connection];
            Some(ConnectedClient {
                name: connection.client.name.clone(),
                pid: member.pid,
                size_bytes: connection.size_bytes()?,
            })
        };
        let export = self.exports.all.get(&export);
        let members = export.into_iter().flat_map(|export| &export.members);
        members.filter_map(describe).collect()
    }

    /// Removes an export, or returns the names of the clients that still use it. [`Self::take_removed`] reports the
    /// export once the requests of disconnected clients have completed.
    pub fn remove_export(&mut self, io: &dyn Driver, export: ExportId) -> Result<(), Vec<String>> {
        let users = self
            .connections
            .values()
            .filter(|c| c.export() == Some(export) && !c.is_leaving(io));
        let mut names: Vec<String> = users.map(|c| c.client.name.clone()).collect();
        if !names.is_empty() {
            names.sort();
            names.dedup();
            return Err(names);
        }
        self.exports.get_mut(export).is_leaving = true;
        if let Some(peers) = &self.exports.peers {
            peers.withdraw(export);
        }
        self.finish_removal(export);
        Ok(())
    }

    pub fn take_removed(&mut self) -> Vec<ExportId> {
        std::mem::take(&mut self.removed)
    }

    /// Returns whether [`Self::take_removed`] would return an export.
    pub const fn has_removed(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Completes a piece that [`Backend::submit`] accepted. The reply is sent at the end of the reactor iteration.
    pub fn complete(&mut self, id: PieceId, result: Result<Outcome<'_>, Fault>) {
        let connection = self.connections.get_mut(&id.connection());
        let connection = connection.expect("a connection outlives its pieces");
        connection.complete(&mut self.exports, id, result);
        self.activate(id.connection());
    }

    /// Records that a write waits for space at the backend, which has released its buffer. Until the write ends, each
    /// [`Self::on_iteration_end`] checks that the client is still there, so the backend must retry only after that call.
    pub fn on_waiting(&mut self, id: PieceId) {
        let connection = self.connections.get_mut(&id.connection());
        let connection = connection.expect("a connection outlives its pieces");
        connection.on_waiting(&mut self.exports, id);
        self.activate(id.connection());
    }

    pub fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let Completion { token, event } = completion;
        match token.value {
            KIND_CONNECTION => {
                let connection = self.connections.get_mut(&token.index);
                let connection = connection.expect("a connection outlives its operations");
                connection.on_event(io, &mut self.exports, event);
                self.activate(token.index);
            }
            KIND_LISTENER => self.on_listener(io, token, event),
            KIND_HANDOVER => {
                while let Some(handover) = self.next_arrival() {
                    self.resume_connection(io, handover);
                }
            }
            _ => {}
        }
    }

    /// Submits the requests that have arrived in this reactor iteration, and sends the replies that are ready.
    pub fn on_iteration_end(&mut self, io: &mut dyn Driver, backend: &mut dyn Backend) {
        if self.active.is_empty() {
            return;
        }
        let mut active = std::mem::take(&mut self.active);
        // Remove finished connections first, because other connections may be waiting for them to end.
        let count = active.len();
        active.retain(|index| !self.remove_if_finished(backend, *index));
        for _ in active.len()..count {
            if let Some((client, start)) = self.parked.pop_front() {
                self.add_connection(io, client, start);
                active.append(&mut self.active);
            }
        }
        let mut shared = Shared {
            exports: &mut self.exports,
            backend,
        };
        active.retain(|index| {
            let connection = self.connections.get_mut(index).expect("it is not finished");
            connection.drive(io, &mut shared)
        });
        // Connections that compete for buffers take turns at being first.
        if !active.is_empty() {
            active.rotate_left(1);
        }
        self.active = active;
    }

    /// Returns whether no connection is left, and every buffer has been accounted for.
    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.connections.is_empty()
            && self.parked.is_empty()
            && self.active.is_empty()
            && self.exports.held.bytes() == 0
    }

    const fn token(&self, value: u64, index: u32) -> Token {
        Token {
            owner: self.owner,
            index,
            value,
        }
    }

    fn activate(&mut self, index: u32) {
        if !self.active.contains(&index) {
            self.active.push(index);
        }
    }

    fn on_listener(&mut self, io: &mut dyn Driver, token: Token, event: Event) {
        let (listener, transport) = self.listeners[token.index as usize];
        match event {
            Event::Op {
                result: Ok(Done::Socket { handle, peer }),
                ..
            } => {
                let pid = io.peer_pid(handle);
                let name = match (transport, pid) {
                    (Transport::Tcp, _) => peer.to_string(),
                    (Transport::Unix, Some(pid)) => format!("process {pid}"),
                    (Transport::Unix, None) => "a process in another PID namespace".to_owned(),
                };
                if transport == Transport::Unix
                    && let Err(errno) = enlarge_send_buffer(io, handle)
                {
                    tracing::warn!(client = name, why = %errno, "cannot enlarge the send buffer of an NBD connection");
                }
                let client = Client {
                    handle,
                    transport,
                    name,
                    pid,
                };
                self.add_connection(io, client, Start::accepted());
            }
            Event::Op { result, .. } => {
                tracing::warn!(?result, "cannot accept an NBD connection");
                io.arm(token, io.now_ns() + ACCEPT_PAUSE_NS);
                return;
            }
            Event::Timer(_) | Event::Rung => {}
        }
        io.submit(token, Op::Accept { listener });
    }

    fn next_arrival(&self) -> Option<Handover> {
        self.exports.peers.as_ref()?.arrivals.recv()
    }

    /// Continues the handshake of a connection that another server has handed over.
    fn resume_connection(&mut self, io: &mut dyn Driver, handover: Handover) {
        let name = handover.client_name;
        let handle = match io.adopt(handover.socket) {
            Ok(handle) => handle,
            Err(error) => {
                return tracing::warn!(client = name, why = %error, "refusing an NBD connection");
            }
        };
        let client = Client {
            handle,
            transport: handover.transport,
            name,
            pid: io.peer_pid(handle),
        };
        let start = Start {
            handshake: handover.handshake,
            unread: handover.unread,
            remaining_ns: handover.remaining_ns,
        };
        self.add_connection(io, client, start);
    }

    /// Returns the index and the buffers for a new connection.
    fn allocate_connection(&self, io: &dyn Driver) -> Result<(u32, [BufMut; 2]), String> {
        let max = self.connections_max(io.arena());
        let used = self.connections.keys().copied().map(Some).chain([None]);
        let free = (0..)
            .zip(used)
            .take(max)
            .find(|(index, used)| *used != Some(*index));
        let (index, _) = free.ok_or_else(|| {
            format!(
                "{max} connections are open, which is the limit; raise volumes_max in clientd.toml"
            )
        })?;
        let buffers = buffers_for(io.arena(), self.own_buffers.as_ref(), index)
            .ok_or("no buffer is free; raise arena.slots_16k in clientd.toml")?;
        Ok((index, buffers))
    }

    fn add_connection(&mut self, io: &mut dyn Driver, client: Client, start: Start) {
        match self.allocate_connection(io) {
            Ok((index, buffers)) => {
                let token = self.token(KIND_CONNECTION, index);
                let connection = Connection::new(client, token, buffers, start, io.now_ns());
                self.connections.insert(index, connection);
                self.activate(index);
            }
            Err(_) if self.evict_oldest_handshake(io) => self.parked.push_back((client, start)),
            Err(reason) => {
                tracing::warn!(
                    client = client.name,
                    why = reason,
                    "refusing an NBD connection"
                );
                io.submit(self.token(KIND_REFUSED, 0), Op::close(client.handle));
            }
        }
    }

    /// Closes the TCP connection that has been in its handshake for longest, and returns whether there was one.
    /// Otherwise any peer that reaches the TCP port could occupy all connections, including those for the Unix socket.
    fn evict_oldest_handshake(&mut self, io: &mut dyn Driver) -> bool {
        let connections = self.connections.values_mut();
        let handshakes = connections.filter_map(|c| Some((c.tcp_handshake_deadline_ns()?, c)));
        let Some((_, oldest)) = handshakes.min_by_key(|(deadline_ns, _)| *deadline_ns) else {
            return false;
        };
        oldest.evict(io, &mut self.exports);
        true
    }

    fn remove_if_finished(&mut self, backend: &mut dyn Backend, index: u32) -> bool {
        if !self.connections[&index].is_finished() {
            return false;
        }
        let connection = self.connections.remove(&index).expect("it is finished");
        if let Some(export) = connection.export() {
            backend.on_closed(export, index);
            let members = &mut self.exports.get_mut(export).members;
            members.retain(|member| member.connection != index);
            if let Some(pid) = connection.client.pid
                && !connection.has_timed_out
                && members.iter().all(|member| member.pid != Some(pid))
            {
                backend.on_process_left(export, pid);
            }
            if members.is_empty() {
                backend.on_unused(export);
                self.finish_removal(export);
            }
        }
        true
    }

    fn finish_removal(&mut self, id: ExportId) {
        let export = self.exports.get_mut(id);
        if export.is_leaving && export.members.is_empty() {
            self.exports.all.remove(&id);
            self.removed.push(id);
        }
    }
}

/// Lets a Unix socket hold the largest send, as far as `net.core.wmem_max` allows. Unlike a TCP socket, it never grows
/// by itself, and both processes are woken each time that it runs full.
fn enlarge_send_buffer(io: &dyn Driver, socket: Handle) -> Result<(), Errno> {
    set_socket_send_buffer_size(io.duplicate(socket)?, SEND_BYTES_MAX as usize).map_err(Errno::from)
}

/// Allocates the receive buffer and the header buffer of a connection, which keeps them until it closes. A large
/// receive buffer takes many requests per system call. Only the first connections get one. All connections together
/// hold at most an eighth of the large buffers and half of the small ones.
fn buffers_for(arena: &Arena, own_buffers: Option<&Arena>, index: u32) -> Option<[BufMut; 2]> {
    let small = || {
        own_buffers
            .unwrap_or(arena)
            .take_unreserved(SMALL_BUFFER_BYTES)
    };
    let is_early = index < arena.unreserved_slot_count(PIECE_BYTES_MAX) / 8;
    let large = is_early
        .then(|| arena.take_unreserved(PIECE_BYTES_MAX))
        .flatten();
    Some([large.or_else(small)?, small()?])
}
