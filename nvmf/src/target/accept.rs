//! Accepts connections, and limits those of peers that have not connected as an admitted host.
//!
//! A connection is *unadmitted* until its Connect to the IO subsystem succeeds, so a discovery connection always is.
//! Any peer that reaches the port can create one. Refusing new connections at a limit would let such peers lock out
//! the hosts. The target therefore evicts an unadmitted connection instead, and parks the new socket without buffers
//! until that one has closed. Further connections wait in the kernel's backlog in the meantime.

use super::limits::{
    ACCEPT_RETRY_NS, HEADER_PAGE_BYTES, STAGING_BYTES, UNADMITTED_GRACE_NS, UNADMITTED_MAX,
    UNADMITTED_MIN, UNADMITTED_SHARE,
};
use super::link::Link;
use super::purpose::Purpose;
use super::receiver::Receiver;
use super::sender::{self, Sender};
use super::{Namespaces, Target};
use crate::proto::controller::limits::CONNECTIONS_MAX;
use crate::proto::controller::{CloseReason, Event};
use reactor::{Arena, Done, Driver, Errno, Handle, Op};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

impl Target {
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
        let is_full = self.links.len() - self.free.len() >= CONNECTIONS_MAX;
        if !is_full && self.unadmitted().count() < unadmitted_max(io.arena()) {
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

    fn unadmitted(&self) -> impl Iterator<Item = (u32, &Link)> {
        let open = (0..)
            .zip(&self.links)
            .filter_map(|(connection, link)| Some((connection, link.as_ref()?)));
        open.filter(|(_, link)| !link.is_admitted())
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
        let rank = |link: &Link| (std::cmp::Reverse(counts[&link.peer.ip()]), link.opened_ns);
        let (victim, _) = self.unadmitted().min_by_key(|(_, link)| rank(link))?;
        Some(victim)
    }

    fn open(&mut self, io: &mut dyn Driver, socket: Handle, peer: SocketAddr) {
        let (Some(receiver), Some(page)) = (Receiver::new(io.arena()), sender::page(io.arena()))
        else {
            self.counters.connections_refused += 1;
            io.submit(self.token(0, Purpose::Listener), Op::reset(socket));
            return;
        };
        let connection = self.free.pop().unwrap_or_else(|| {
            self.links.push(None);
            self.generations.push(0);
            u32::try_from(self.links.len() - 1).expect("connections are few")
        });
        let generation = self.generations[connection as usize];
        let link = Link::new(
            socket,
            peer,
            generation,
            receiver,
            Sender::new(page),
            io.now_ns(),
        );
        self.links[connection as usize] = Some(link);
        self.counters.connections_accepted += 1;
        let local = io.local_addr(socket).unwrap_or(peer);
        self.step(io, connection, Event::Opened { local });
        self.receive(io, connection);
    }
}

/// Returns the limit on unadmitted connections for this arena.
pub(super) fn unadmitted_max(arena: &Arena) -> usize {
    let slots = arena
        .slot_count(STAGING_BYTES)
        .min(arena.slot_count(HEADER_PAGE_BYTES));
    ((slots / UNADMITTED_SHARE) as usize).clamp(UNADMITTED_MIN, UNADMITTED_MAX)
}
