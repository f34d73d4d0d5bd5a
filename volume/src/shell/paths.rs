//! Manages the paths from volumes to their stores: connecting, reconnecting after a loss, isolating an unresponsive
//! store, and releasing unused connections.

use super::servers::{Link, Path, Server};
use super::{SERVER_TIMER, Volumes};
use crate::api::SlicePath;
use crate::core::{Event, Members, Position};
use nvmf::initiator::{AssociationId, Failure};
use nvmf::proto::host::{LostReason, QueueId};
use reactor::{Driver, Token};
use shardmap::map::{NOBODY, VolumeMap};
use shardmap::units::{Nsid, StoreId};
use std::collections::{BTreeMap, BTreeSet};

impl Volumes {
    /// Returns the paths to a volume's slices, by replica slot.
    pub(super) fn paths_of(
        &mut self,
        map: &VolumeMap,
        slices: &BTreeMap<StoreId, SlicePath>,
    ) -> Vec<Path> {
        let mut paths = Vec::with_capacity(map.stores.len());
        for store in &map.stores {
            let path = match slices.get(store) {
                Some(slice) => self.path_of(*store, slice, &paths),
                None => Path::NOWHERE,
            };
            paths.push(path);
        }
        paths
    }

    /// Returns the path to a slice. An isolated store is reached by its own association. `new` lists paths that are not
    /// in use yet but soon will be.
    pub(super) fn path_of(&mut self, store: StoreId, to: &SlicePath, new: &[Path]) -> Path {
        let same = |s: &Server| s.address == to.address && s.subsystem_nqn == to.subsystem_nqn;
        let apart = |s: &Server| s.apart == Some(store) && !s.wanted_by.is_empty();
        let mut servers = self.servers.iter();
        let known = servers.position(|s| same(s) && apart(s)).or_else(|| {
            self.servers
                .iter()
                .position(|s| same(s) && s.apart.is_none())
        });
        let server = known.unwrap_or_else(|| {
            let nqn = to.subsystem_nqn.clone();
            self.add_server(Server::new(to.address, nqn, None), new)
        });
        Path {
            server,
            store,
            nsid: to.nsid,
        }
    }

    /// Adds a server, reusing the entry of one that is no longer used. Some servers have another address after every
    /// restart, so the list would otherwise grow.
    fn add_server(&mut self, server: Server, new: &[Path]) -> usize {
        if let Some(index) = self.unused_servers(new).first().copied() {
            self.servers[index] = server;
            return index;
        }
        self.servers.push(server);
        self.servers.len() - 1
    }

    /// Returns the entries in the list of servers that have no association, and that no volume and no `new` path needs.
    pub(super) fn unused_servers(&self, new: &[Path]) -> Vec<usize> {
        let hosted = self.slots.iter().filter_map(|slot| slot.hosted.as_ref());
        let theirs = hosted.flat_map(|hosted| {
            let awaited = hosted.awaited.iter().map(|part| &part.to);
            hosted.moves.values().chain(&hosted.paths).chain(awaited)
        });
        let awaited = theirs.chain(new).filter(|path| path.store != NOBODY);
        let awaited: BTreeSet<usize> = awaited.map(|path| path.server).collect();
        let is_unused = |index: &usize| self.servers[*index].is_over() && !awaited.contains(index);
        (0..self.servers.len()).filter(is_unused).collect()
    }

    /// Requests a path from a volume to one of its stores, and connects if necessary.
    pub(super) fn want(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let turn = self.turn(slot);
        let hosted = self.slots[slot as usize]
            .hosted
            .as_ref()
            .expect("the volume exists");
        let path = hosted.paths[at.index()];
        let server = &mut self.servers[path.server];
        server.wanted_by.insert((slot, at), path.store);
        match server.link {
            Link::Ready(_) => {
                if server.admits(path.nsid, (slot, at)) {
                    self.work.push_back((slot, turn, Event::PathUp(at)));
                }
            }
            Link::Down => server.connect(io, &mut self.initiator),
            Link::Waiting(_) | Link::Connecting(_) => {}
        }
    }

    fn server_by(&self, association: AssociationId) -> Option<usize> {
        self.servers
            .iter()
            .position(|s| s.association() == Some(association))
    }

    pub(super) fn on_ready(&mut self, io: &mut dyn Driver, association: AssociationId) {
        let Some(index) = self.server_by(association) else {
            return;
        };
        let server = &mut self.servers[index];
        server.on_ready(association);
        let wanted: Vec<_> = server.wanted_by.keys().copied().collect();
        for (slot, at) in wanted {
            self.step(io, slot, Event::PathUp(at));
        }
        self.let_go_if_unwanted(io, index);
    }

    /// Lets the current attachment open a slice after the last command of an earlier attachment has ended.
    pub(super) fn on_slice_free(&mut self, io: &mut dyn Driver, server: usize) {
        for (slot, at) in self.servers[server].take_held_back() {
            let hosted = self.slots[slot as usize].hosted.as_ref();
            let nsid = hosted.expect("the volume exists").paths[at.index()].nsid;
            if self.servers[server].admits(nsid, (slot, at)) {
                self.step(io, slot, Event::PathUp(at));
            }
        }
    }

    pub(super) fn on_lost(
        &mut self,
        io: &mut dyn Driver,
        association: AssociationId,
        reason: &LostReason,
    ) {
        let Some(index) = self.server_by(association) else {
            return;
        };
        let server = &mut self.servers[index];
        let was_ready = matches!(server.link, Link::Ready(_));
        server.link = Link::Down;
        for (user, request) in server.take_waiting(|_| true) {
            let ticket = self.tickets.remove(&user).expect("it was queued");
            self.on_ended(io, ticket, request, Err(Failure::ConnectionLost));
        }
        let silent = self.silent_store(io.now_ns(), index, reason);
        if was_ready {
            self.tell_lost(io, index);
        }
        let wanted: Vec<_> = self.servers[index].wanted_by.keys().copied().collect();
        for (slot, at) in wanted {
            self.follow(io, slot, at);
        }
        if let Some(store) = silent {
            let apart = self.set_apart(index, store);
            self.reconnect(io, apart);
        }
        self.reconnect(io, index);
    }

    /// Reports all of a volume's lost stores on this server in one event, so that the core does not fail over from one
    /// of them to another.
    fn tell_lost(&mut self, io: &mut dyn Driver, index: usize) {
        let mut lost: BTreeMap<u32, Members> = BTreeMap::new();
        for (slot, at) in self.servers[index].wanted_by.keys() {
            lost.entry(*slot).or_default().insert(*at);
        }
        self.starved.retain(|(slot, _, _, to, _)| {
            let members = lost.get(slot);
            !members.is_some_and(|members| members.has(*to))
        });
        for (slot, members) in lost {
            self.step(io, slot, Event::PathLost(members));
        }
    }

    fn reconnect(&mut self, io: &mut dyn Driver, index: usize) {
        let server = &mut self.servers[index];
        if !server.wanted_by.is_empty() && server.link == Link::Down {
            let token = Token {
                room: self.config.room,
                index: u32::try_from(index).expect("few servers"),
                value: SERVER_TIMER,
            };
            let spread = self.config.seed.wrapping_add(io.now_ns() / 1_000);
            server.connect_later(io, token, spread);
        }
    }

    /// Returns the store whose command has timed out, if other stores of the same server have answered meanwhile.
    fn silent_store(&self, now_ns: u64, index: usize, reason: &LostReason) -> Option<StoreId> {
        let LostReason::Deadline { queue, nsid, .. } = reason else {
            return None;
        };
        let config = &self.config.initiator;
        let deadline_ms = match queue {
            QueueId::Admin => config.admin_deadline_ms,
            QueueId::Io => config.command_deadline_ms,
        };
        let server = &self.servers[index];
        let is_it = |(slot, at): &(u32, Position)| {
            let hosted = self.slots[*slot as usize].hosted.as_ref();
            hosted.is_some_and(|hosted| hosted.paths[at.index()].nsid == Nsid(*nsid))
        };
        let mut wanted = server.wanted_by.iter();
        let (_, store) = wanted.find(|(by, _)| is_it(by))?;
        let since_ns = now_ns.saturating_sub(u64::from(deadline_ms) * 1_000_000);
        let alone = server.apart.is_none() && server.others_answered(*store, since_ns);
        alone.then_some(*store)
    }

    /// Isolates a store on an association of its own. No command is in flight to it.
    fn set_apart(&mut self, index: usize, store: StoreId) -> usize {
        let server = &self.servers[index];
        let (address, nqn) = (server.address, server.subsystem_nqn.clone());
        tracing::warn!(
            %store,
            %address,
            "the store does not answer while others on its server do; it gets a separate connection"
        );
        let same =
            |s: &Server| s.apart == Some(store) && s.address == address && s.subsystem_nqn == nqn;
        let known = self.servers.iter().position(same);
        let apart =
            known.unwrap_or_else(|| self.add_server(Server::new(address, nqn, Some(store)), &[]));
        for (slot, at) in self.servers[index].give_up(store) {
            let hosted = self.slots[slot as usize].hosted.as_mut();
            hosted.expect("the volume exists").paths[at.index()].server = apart;
            self.servers[apart].wanted_by.insert((slot, at), store);
        }
        apart
    }

    /// Removes a volume whose core has ended, once all its host requests have completed.
    pub(super) fn say_farewell(&mut self, io: &mut dyn Driver, slot: u32, turn: u32) {
        if self.hosted(slot, turn).is_none_or(|h| h.farewell.is_none()) {
            return;
        }
        self.withdraw(io, slot, turn);
        if !self.hosted(slot, turn).is_some_and(|h| h.calls.is_empty()) {
            return;
        }
        let place = &mut self.slots[slot as usize];
        let hosted = place.hosted.take().expect("just seen");
        place.turn = place.turn.wrapping_add(1);
        self.by_id.remove(&hosted.volume);
        hosted.timers.values().for_each(|timer| io.disarm(*timer));
        for ticket in self
            .tickets
            .values()
            .filter(|t| (t.slot, t.turn) == (slot, turn))
        {
            self.servers[ticket.path.server].leave_over(ticket.path.nsid);
        }
        let paths = hosted.paths.iter().enumerate();
        for (index, path) in paths.filter(|(_, path)| path.store != NOBODY) {
            self.servers[path.server].unwant(slot, Position::new(index));
            self.let_go_if_unwanted(io, path.server);
        }
        tracing::info!(volume = %hosted.volume, "volume closed");
        self.events.extend(hosted.farewell);
    }

    /// Cancels the queued commands of a volume that is ending.
    fn withdraw(&mut self, io: &mut dyn Driver, slot: u32, turn: u32) {
        let mut withdrawn = Vec::new();
        for server in &mut self.servers {
            let tickets = &self.tickets;
            let is_its = |user: u64| (tickets[&user].slot, tickets[&user].turn) == (slot, turn);
            withdrawn.append(&mut server.take_waiting(is_its));
        }
        for (user, request) in withdrawn {
            let ticket = self.tickets.remove(&user).expect("it was queued");
            self.on_ended(io, ticket, request, Err(Failure::ConnectionLost));
        }
    }

    /// Closes the association to a server if no volume uses it any more.
    pub(super) fn let_go_if_unwanted(&mut self, io: &mut dyn Driver, index: usize) {
        let server = &mut self.servers[index];
        if !server.wanted_by.is_empty() {
            return;
        }
        match server.link {
            Link::Connecting(id) | Link::Ready(id) => self.initiator.abort(io, id),
            Link::Waiting(timer) => {
                io.disarm(timer);
                server.link = Link::Down;
            }
            Link::Down => {}
        }
    }
}
