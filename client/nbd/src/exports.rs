//! Tracks the NBD server's exports and the connections to each, and decides whether a client may connect to an export.
//! A new connection waits for an older one whose client has left, so that the old requests cannot overwrite newer data.

use crate::backend::{Backend, ExportId};
use crate::budget::BufferCounts;
use crate::handover::{Handover, Peers};
use crate::limits::EXPORT_CONNECTIONS_MAX;
use crate::proto::Geometry;
use crate::proto::handshake::Directory;
use reactor::{Driver, Handle, Hangup, Mailbox};
use std::collections::BTreeMap;

/// The kind of listener on which an export is offered. An export cannot be reached on the other kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Unix,
    /// A remote client can outlive this machine, and would not notice the loss of unflushed writes. So every write is
    /// durable before it is acknowledged.
    Tcp,
}

#[derive(Clone, Debug)]
pub struct ExportSpec {
    pub name: String,
    /// Further names, which do not appear in the list of exports.
    pub aliases: Vec<String>,
    pub transport: Transport,
    pub size_bytes: u64,
    pub sector_bytes: u32,
    pub read_only: bool,
}

impl ExportSpec {
    pub(crate) fn has_alias(&self, name: &[u8]) -> bool {
        self.aliases.iter().any(|alias| alias.as_bytes() == name)
    }

    pub(crate) fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes,
            sector_bytes: self.sector_bytes,
            read_only: self.read_only,
            multi_conn: self.transport == Transport::Unix,
        }
    }
}

/// A connection that has joined an export.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    pub(crate) connection: u32,
    pub(crate) pid: Option<u32>,
    /// `None` once the server has closed it. It stays a member until its pieces have completed.
    pub(crate) socket: Option<Handle>,
}

impl Member {
    pub(crate) fn has_left(&self, io: &dyn Driver) -> bool {
        self.socket
            .is_none_or(|socket| io.peer_hangup(socket) != Hangup::None)
    }
}

#[derive(Debug)]
pub(crate) struct Export {
    pub(crate) spec: ExportSpec,
    /// The connections, in the order in which they joined.
    pub(crate) members: Vec<Member>,
    /// Pieces at the backend.
    pub(crate) pieces: u32,
    pub(crate) held: BufferCounts,
    /// Whether the export is being removed. It accepts no new connections, and is removed when the last one ends.
    pub(crate) is_leaving: bool,
}

impl Export {
    pub(crate) fn new(spec: ExportSpec) -> Self {
        Self {
            spec,
            members: Vec::new(),
            pieces: 0,
            held: BufferCounts::default(),
            is_leaving: false,
        }
    }

    /// Returns whether a process has closed all its connections, and the backend has not been told yet.
    fn has_hung_up(&self, io: &dyn Driver, pid: u32) -> bool {
        let mut own = self
            .members
            .iter()
            .filter(|m| m.pid == Some(pid))
            .peekable();
        own.peek().is_some() && own.all(|member| member.has_left(io))
    }

    /// Returns whether a connection must wait for an older one whose client has left. The client may have reconnected
    /// and be about to write newer data, which a request of the old connection would overwrite.
    pub(crate) fn must_wait(&self, io: &dyn Driver, connection: u32) -> bool {
        let mut older = self
            .members
            .iter()
            .take_while(|m| m.connection != connection);
        older.any(|member| member.has_left(io))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Exports {
    pub(crate) all: BTreeMap<ExportId, Export>,
    /// The buffers of all exports.
    pub(crate) held: BufferCounts,
    /// The pieces of all exports that wait for space.
    pub(crate) waiting: usize,
    /// Set if the server shares its exports with the servers of other reactors.
    pub(crate) peers: Option<Peers>,
}

impl Exports {
    pub(crate) fn get_mut(&mut self, id: ExportId) -> &mut Export {
        self.all
            .get_mut(&id)
            .expect("an export outlives its connections")
    }

    fn offered(&self, transport: Transport) -> impl Iterator<Item = (&ExportId, &Export)> {
        self.all
            .iter()
            .filter(move |(_, e)| e.spec.transport == transport && !e.is_leaving)
    }
}

/// The exports as one connection sees them during its handshake.
pub(crate) struct Negotiation<'a> {
    pub(crate) io: &'a dyn Driver,
    pub(crate) exports: &'a mut Exports,
    pub(crate) backend: &'a mut dyn Backend,
    pub(crate) transport: Transport,
    pub(crate) member: Member,
    pub(crate) joined: Option<ExportId>,
    /// The mailbox of the server that has the export which the client has named, if that is another server.
    pub(crate) other_owner: Option<Mailbox<Handover>>,
}

impl Negotiation<'_> {
    fn find(&self, name: &[u8]) -> Option<(&ExportId, &Export)> {
        let offered = || self.exports.offered(self.transport);
        let by_alias = offered().find(|(_, export)| export.spec.has_alias(name));
        by_alias.or_else(|| offered().find(|(_, export)| export.spec.name.as_bytes() == name))
    }
}

impl Directory for Negotiation<'_> {
    fn names(&self) -> Vec<String> {
        if let Some(peers) = &self.exports.peers {
            return peers.names(self.transport);
        }
        self.exports
            .offered(self.transport)
            .map(|(_, export)| export.spec.name.clone())
            .collect()
    }

    fn is_elsewhere(&mut self, name: &[u8]) -> bool {
        let peers = self.exports.peers.as_ref();
        self.other_owner = peers.and_then(|peers| peers.other_owner(self.transport, name));
        self.other_owner.is_some()
    }

    fn describe(&self, name: &[u8]) -> Option<Geometry> {
        let (&id, export) = self.find(name)?;
        let owners = self.backend.owners(id, self.member.pid);
        let mut geometry = export.spec.geometry();
        geometry.read_only |= owners.iter().any(|pid| !export.has_hung_up(self.io, *pid));
        Some(geometry)
    }

    fn join(&mut self, name: &[u8]) -> Result<(), String> {
        let (&id, export) = self.find(name).expect("it was described");
        let name = &export.spec.name;
        let clients = export
            .members
            .iter()
            .filter(|m| !m.has_left(self.io))
            .count();
        if self.transport == Transport::Tcp && clients > 0 {
            return Err(format!(
                "volume {name} already has a client; an export on TCP accepts one connection at a time"
            ));
        }
        // Connections that have ended count too, so that a client which keeps reconnecting to a stalled volume cannot
        // use up the connections of all others.
        if export.members.len() >= EXPORT_CONNECTIONS_MAX {
            return Err(format!(
                "volume {name} has {EXPORT_CONNECTIONS_MAX} connections, which is the limit; close one first"
            ));
        }
        self.backend.admit(id, self.member.pid)?;
        self.exports.get_mut(id).members.push(self.member);
        self.joined = Some(id);
        Ok(())
    }
}
