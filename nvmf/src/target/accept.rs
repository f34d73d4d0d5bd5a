//! Accepts connections, and limits those of peers that have not connected as an admitted host.
//!
//! A connection is *unadmitted* until its Connect to the IO subsystem and its authentication succeed, so a discovery
//! connection always is. It has no buffers during its TLS handshake.
//!
//! Any peer that reaches the port can create one. Refusing new connections at a limit would let such peers lock out
//! the hosts. The target therefore evicts an unadmitted connection instead, and parks the new socket without buffers
//! until that one has closed. Further connections wait in the kernel's backlog in the meantime.

use super::limits::{
    ACCEPT_RETRY_NS, FULL_REMEDY, HEADER_PAGE_BYTES, STAGING_BYTES, UNADMITTED_GRACE_NS,
    UNADMITTED_MAX, UNADMITTED_MIN, UNADMITTED_SHARE,
};
use super::link::Link;
use super::purpose::Purpose;
use super::receiver::Receiver;
use super::sender::{self, Sender};
use super::{Namespaces, Target};
use crate::proto::controller::{CloseReason, Event};
use reactor::{
    Arena, ArenaConfig, Done, Driver, Errno, Handle, Op, PeerIdentity, SetupError, Side,
};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// What the limits need to know about an unadmitted connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewSocket {
    pub(super) socket: Handle,
    pub(super) peer: SocketAddr,
    pub(super) opened_ns: u64,
    /// `Op::Close` is submitted.
    pub(super) closing: bool,
}

impl Target {
    /// Raises the limits by this many associations of the cluster's own programs, or by as many as the controller IDs
    /// allow. The buffers of their connections are outside the reactor's arena, and take memory only once they are used.
    /// Call it before [`Target::listen`]. An error leaves the limits unchanged.
    pub fn allow_further_associations(&mut self, count: usize) -> Result<(), SetupError> {
        assert!(self.links.is_empty(), "no connection has been accepted");
        let slots = u32::try_from(2 * count).expect("connections are few");
        self.link_arena = Some(Arena::on_demand(&ArenaConfig::of([slots, slots, 0]))?);
        self.core.allow_further_associations(count);
        Ok(())
    }

    pub(super) fn accept(&mut self, io: &mut dyn Driver) {
        if let Some(listener) = self
            .listener
            .filter(|_| !self.accepting && self.parked.is_none())
        {
            self.accepting = true;
            io.submit(self.token(0, Purpose::Accept), Op::Accept { listener });
        }
    }

    pub(super) fn accepted(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        result: Result<Done, Errno>,
    ) {
        self.accepting = false;
        match result {
            Ok(Done::Socket { handle, peer }) if !self.stopping => {
                self.parked = Some((handle, peer));
                self.open_parked(io, namespaces);
                if self.parked.is_some()
                    && self.unadmitted().next().is_none()
                    && self.log_limit.allows(io.now_ns())
                {
                    let count = self.core.connections_max();
                    tracing::warn!(%peer, "all {count} connections are in use, so new ones wait; {FULL_REMEDY}");
                }
                self.accept(io);
            }
            Ok(Done::Socket { handle, .. }) => {
                io.submit(self.token(0, Purpose::Listener), Op::reset(handle));
            }
            Ok(_) | Err(Errno::CANCELED) => {}
            Err(errno) => {
                tracing::warn!(%errno, "accept failed");
                io.arm(
                    self.token(0, Purpose::RetryAccept),
                    io.now_ns() + ACCEPT_RETRY_NS,
                );
            }
        }
    }

    /// Opens the parked socket if the limits allow that, and otherwise starts to evict an unadmitted connection. If
    /// admitted hosts have all connections, the socket stays parked until one of them closes.
    pub(super) fn open_parked(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces) {
        let Some((socket, peer)) = self.parked else {
            return;
        };
        let is_full = self.connection_count() >= self.core.connections_max();
        if !is_full && self.unadmitted().count() < self.unadmitted_max(io.arena()) {
            self.parked = None;
            self.open(io, socket, peer);
        } else if !self.unadmitted().any(|(_, link)| link.closing)
            && let Some(victim) = self.choose_victim(io.now_ns())
        {
            self.core
                .abort(io.now_ns(), victim, CloseReason::Evicted, &mut self.effects);
            self.perform_effects(io, namespaces);
        }
    }

    pub(super) fn unadmitted(&self) -> impl Iterator<Item = (u32, NewSocket)> {
        let open = (0..)
            .zip(&self.links)
            .filter_map(|(connection, link)| Some((connection, link.as_ref()?)));
        let links = open
            .filter(|(_, link)| !link.is_admitted())
            .map(|(connection, link)| {
                let new = NewSocket {
                    socket: link.socket,
                    peer: link.peer,
                    opened_ns: link.opened_ns,
                    closing: link.closing,
                };
                (connection, new)
            });
        links.chain(
            self.handshakes
                .iter()
                .map(|(connection, new)| (*connection, *new)),
        )
    }

    /// Chooses the oldest unadmitted connection if it has had enough time to connect. Otherwise chooses the oldest of
    /// the address that has the most, so that a flood from one address evicts only its own connections.
    fn choose_victim(&self, now_ns: u64) -> Option<u32> {
        let (oldest, link) = self.unadmitted().min_by_key(|(_, link)| link.opened_ns)?;
        if now_ns - link.opened_ns >= UNADMITTED_GRACE_NS {
            return Some(oldest);
        }
        let mut counts = BTreeMap::<IpAddr, u32>::new();
        for (_, link) in self.unadmitted() {
            *counts.entry(link.peer.ip()).or_default() += 1;
        }
        let rank = |link: &NewSocket| (std::cmp::Reverse(counts[&link.peer.ip()]), link.opened_ns);
        let (victim, _) = self.unadmitted().min_by_key(|(_, link)| rank(link))?;
        Some(victim)
    }

    fn open(&mut self, io: &mut dyn Driver, socket: Handle, peer: SocketAddr) {
        let new = NewSocket {
            socket,
            peer,
            opened_ns: io.now_ns(),
            closing: false,
        };
        if io.secures() {
            let connection = self.add_connection(io, new);
            self.handshakes.insert(connection, new);
            let side = Side::Server;
            io.submit(
                self.token(connection, Purpose::Secure),
                Op::Secure { socket, side },
            );
        } else if let Some(buffers) = self.take_link_buffers(io.arena()) {
            let connection = self.add_connection(io, new);
            self.start_link(io, connection, new, None, buffers);
        } else {
            io.submit(self.token(0, Purpose::Listener), Op::reset(socket));
        }
    }

    /// Handles the end of a TLS handshake. It also succeeds for a peer that speaks plaintext.
    pub(super) fn secured(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
        result: Result<Done, Errno>,
    ) {
        let new = self.handshakes[&connection];
        if new.closing {
            return;
        }
        let reason = match result {
            Ok(Done::Secured(identity)) => match self.take_link_buffers(io.arena()) {
                Some(buffers) => {
                    self.handshakes.remove(&connection);
                    return self.start_link(io, connection, new, identity, buffers);
                }
                None => CloseReason::OutOfBuffers,
            },
            Ok(done) => unreachable!("a handshake completed with {done:?}"),
            Err(errno) => {
                self.counters.handshakes_failed += 1;
                tracing::debug!(peer = %new.peer, %errno, "TLS handshake failed");
                CloseReason::HandshakeFailed
            }
        };
        self.core
            .abort(io.now_ns(), connection, reason, &mut self.effects);
        self.perform_effects(io, namespaces);
    }

    fn take_link_buffers(&mut self, arena: &Arena) -> Option<(Receiver, Sender)> {
        let take = |arena| Receiver::new(arena).zip(sender::page(arena).map(Sender::new));
        let buffers = self.link_arena.iter().chain([arena]).find_map(take);
        self.counters.connections_refused += u64::from(buffers.is_none());
        buffers
    }

    /// Assigns a number to a socket, and starts the timeout of its setup.
    fn add_connection(&mut self, io: &mut dyn Driver, new: NewSocket) -> u32 {
        let connection = self.free.pop().unwrap_or_else(|| {
            self.links.push(None);
            self.generations.push(0);
            u32::try_from(self.links.len() - 1).expect("connections are few")
        });
        self.counters.connections_accepted += 1;
        let local = io.local_addr(new.socket).unwrap_or(new.peer);
        self.step(io, connection, Event::Opened { local });
        connection
    }

    fn start_link(
        &mut self,
        io: &mut dyn Driver,
        connection: u32,
        new: NewSocket,
        identity: Option<PeerIdentity>,
        buffers: (Receiver, Sender),
    ) {
        let (receiver, sender) = buffers;
        let generation = self.generations[connection as usize];
        let link = Link::new(
            new.socket,
            new.peer,
            identity,
            generation,
            receiver,
            sender,
            new.opened_ns,
        );
        self.links[connection as usize] = Some(link);
        self.receive(io, connection);
    }

    /// Returns the limit on unadmitted connections for this arena. A client sets up one connection at a time.
    pub(super) fn unadmitted_max(&self, arena: &Arena) -> usize {
        let slots = arena
            .slot_count(STAGING_BYTES)
            .min(arena.slot_count(HEADER_PAGE_BYTES));
        let of_arena = ((slots / UNADMITTED_SHARE) as usize).clamp(UNADMITTED_MIN, UNADMITTED_MAX);
        of_arena + self.core.further_associations()
    }
}
