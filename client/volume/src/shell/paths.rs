//! Manages the paths from volumes to their stores: connecting, reconnecting after a loss, isolating an unresponsive
//! store, and releasing unused connections.

use super::associations::{Link, Path, Server};
use super::{SERVER_TIMER, Volumes};
use crate::api::SlicePath;
use crate::core::{Event, Position};
use nvmf::initiator::{AssociationId, Failure};
use nvmf::proto::host::{LostReason, QueueId};
use reactor::{Driver, Token};
use shardmap::map::{FREE_SLOT, VolumeMap};
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

impl Volumes {
    /// Returns the paths to a volume's slices, by replica slot.
    pub(super) fn paths_of(
        &mut self,
        map: &VolumeMap,
        slices: &BTreeMap<ReplicaId, SlicePath>,
    ) -> Vec<Path> {
        let mut paths = Vec::with_capacity(map.stores.len());
        for store in &map.stores {
            let path = match slices.get(store) {
                Some(slice) => self.path_of(*store, slice, &paths),
                None => Path::NONE,
            };
            paths.push(path);
        }
        paths
    }

    /// Returns the path to a slice. An isolated store is reached by its own association. `new` lists paths that are not
    /// in use yet but soon will be.
    pub(super) fn path_of(&mut self, store: ReplicaId, to: &SlicePath, new: &[Path]) -> Path {
        let same = |s: &Server| s.address == to.address && s.subsystem_nqn == to.subsystem_nqn;
        let isolated = |s: &Server| s.isolated == Some(store.real_id()) && !s.users.is_empty();
        let known = self.servers.iter().position(|s| same(s) && isolated(s));
        let server =
            known.unwrap_or_else(|| self.shared_server(to.address, &to.subsystem_nqn, new));
        Path {
            server,
            store,
            nsid: to.nsid,
        }
    }

    /// Returns the entry that the stores of a server share unless they are isolated, and adds it if necessary.
    pub(super) fn shared_server(&mut self, address: SocketAddr, nqn: &str, new: &[Path]) -> usize {
        let same =
            |s: &Server| s.address == address && s.subsystem_nqn == nqn && s.isolated.is_none();
        let known = self.servers.iter().position(same);
        known.unwrap_or_else(|| self.add_server(Server::new(address, nqn.to_owned(), None), new))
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
        let entry = self.slots.iter().filter_map(|slot| slot.entry.as_ref());
        let theirs = entry.flat_map(|entry| {
            let reserved = entry.unassigned.iter().map(|part| &part.to);
            entry.new_paths.values().chain(&entry.paths).chain(reserved)
        });
        let reserved = theirs.chain(new).filter(|path| path.store != FREE_SLOT);
        let reserved: BTreeSet<usize> = reserved.map(|path| path.server).collect();
        let is_unused =
            |index: &usize| self.servers[*index].is_unused() && !reserved.contains(index);
        (0..self.servers.len()).filter(is_unused).collect()
    }

    /// Requests a path from a volume to one of its stores, and connects if necessary.
    pub(super) fn acquire_path(&mut self, io: &mut dyn Driver, slot: u32, at: Position) {
        let slot_gen = self.slot_gen(slot);
        let entry = self.slots[slot as usize]
            .entry
            .as_ref()
            .expect("the volume exists");
        let path = entry.paths[at.index()];
        let server = &mut self.servers[path.server];
        server.users.insert((slot, at), path.store.real_id());
        match server.link {
            Link::Ready(_) => {
                if server.admits(path.nsid, (slot, at)) {
                    self.work.push_back((slot, slot_gen, Event::PathUp(at)));
                }
            }
            Link::Down => server.connect(io, &mut self.initiator, self.renewal.offer()),
            // A standby's backoff can outlast the attach timeout, which would remove a store that has returned.
            Link::Waiting(timer) if server.is_kept => {
                io.disarm(timer);
                server.connect(io, &mut self.initiator, self.renewal.offer());
            }
            Link::Waiting(_) | Link::Connecting(_) => {}
        }
    }

    /// Returns the address and the last error of the connection to a volume's store, unless it has worked since.
    pub fn connection_error(
        &self,
        volume: VolumeId,
        store: ReplicaId,
    ) -> Option<(SocketAddr, LostReason)> {
        let paths = match self.by_id.get(&volume) {
            Some(slot) => &self.slots[*slot as usize].entry.as_ref()?.paths,
            None => &self.kept.get(&volume)?.paths,
        };
        let path = paths.iter().find(|path| path.store == store)?;
        let server = self.servers.get(path.server)?;
        Some((server.address, server.last_error()?))
    }

    /// Returns whether a connection has failed in a new way, or has been reestablished, since the last call.
    pub fn take_connection_errors_changed(&mut self) -> bool {
        std::mem::take(&mut self.connection_errors_changed)
    }

    pub(super) fn server_by(&self, association: AssociationId) -> Option<usize> {
        self.servers
            .iter()
            .position(|s| s.association() == Some(association))
    }

    pub(super) fn on_ready(&mut self, io: &mut dyn Driver, association: AssociationId) {
        let Some(index) = self.server_by(association) else {
            return self.on_replacement(io, association, true);
        };
        let peer = self.peer_of(association);
        let server = &mut self.servers[index];
        server.protection.peer = peer;
        if self.renewal.forbids(server.protection) {
            return self.close_forbidden(io, index);
        }
        self.connection_errors_changed |= server.connect_failure.is_some();
        server.on_ready(association);
        let wanted: Vec<_> = server.users.keys().copied().collect();
        for (slot, at) in wanted {
            self.step(io, slot, Event::PathUp(at));
        }
        self.disconnect_if_unused(io, index);
        self.advance_renewal(io);
    }

    /// Lets the current attachment open a slice after the last command of an earlier attachment has ended.
    pub(super) fn on_slice_free(&mut self, io: &mut dyn Driver, server: usize) {
        for (slot, at) in self.servers[server].take_held_back() {
            let entry = self.slots[slot as usize].entry.as_ref();
            let nsid = entry.expect("the volume exists").paths[at.index()].nsid;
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
            return self.on_replacement(io, association, false);
        };
        let server = &mut self.servers[index];
        let was_ready = matches!(server.link, Link::Ready(_));
        let last_error = server.last_error();
        if !was_ready && *reason != LostReason::Aborted {
            server.connect_failure = Some(*reason);
        } else if matches!(reason, LostReason::Deadline { .. }) {
            server.timeout = Some(*reason);
        }
        self.connection_errors_changed |= server.last_error() != last_error;
        server.link = Link::Down;
        for (user, request) in server.take_waiting(|_| true) {
            let pending = self.commands.remove(&user).expect("it was queued");
            self.on_ended(io, pending, request, Err(Failure::ConnectionLost));
        }
        let unresponsive = self.unresponsive_store(io.now_ns(), index, reason);
        if was_ready {
            self.report_lost(io, index);
        }
        let wanted: Vec<_> = self.servers[index].users.keys().copied().collect();
        for (slot, at) in wanted {
            self.switch_path(io, slot, at);
        }
        self.resolve_replacement(io, index, unresponsive.is_none());
        if let Some(store) = unresponsive {
            let isolated = self.isolate(index, store);
            self.reconnect(io, isolated);
        }
        self.reconnect(io, index);
    }

    /// Reports all of a volume's lost stores on this server in one event, so that the core does not fail over from one
    /// of them to another.
    fn report_lost(&mut self, io: &mut dyn Driver, index: usize) {
        let lost = self.servers[index].stores_by_volume();
        self.waiting_copies.retain(|(slot, _, _, to, _)| {
            let members = lost.get(slot);
            !members.is_some_and(|members| members.has(*to))
        });
        for (slot, members) in lost {
            self.step(io, slot, Event::PathLost(members));
        }
    }

    fn reconnect(&mut self, io: &mut dyn Driver, index: usize) {
        let server = &mut self.servers[index];
        if server.is_needed() && server.link == Link::Down {
            let token = Token {
                owner: self.config.owner,
                index: u32::try_from(index).expect("few servers"),
                value: SERVER_TIMER,
            };
            let spread = self.config.seed.wrapping_add(io.now_ns() / 1_000);
            server.connect_later(io, token, spread);
        }
    }

    /// Returns the store whose command has timed out, if other stores of the same server have answered meanwhile.
    fn unresponsive_store(
        &self,
        now_ns: u64,
        index: usize,
        reason: &LostReason,
    ) -> Option<StoreId> {
        let LostReason::Deadline { queue, nsid, .. } = reason else {
            return None;
        };
        let config = &self.config.initiator;
        let deadline_ms = if *queue == QueueId::Admin {
            config.admin_deadline_ms
        } else {
            config.command_deadline_ms
        };
        let server = &self.servers[index];
        let is_match = |(slot, at): &(u32, Position)| {
            let entry = self.slots[*slot as usize].entry.as_ref();
            entry.is_some_and(|entry| entry.paths[at.index()].nsid == Nsid(*nsid))
        };
        let mut wanted = server.users.iter();
        let (_, store) = wanted.find(|(by, _)| is_match(by))?;
        let since_ns = now_ns.saturating_sub(u64::from(deadline_ms) * 1_000_000);
        let alone = server.isolated.is_none() && server.others_answered(*store, since_ns);
        alone.then_some(*store)
    }

    /// Isolates a store on an association of its own. No command is in flight to it.
    fn isolate(&mut self, index: usize, store: StoreId) -> usize {
        let server = &self.servers[index];
        let (address, nqn) = (server.address, server.subsystem_nqn.clone());
        tracing::warn!(
            %store,
            %address,
            "the store does not answer while others on its server do; it gets a separate connection"
        );
        let same = |s: &Server| {
            s.isolated == Some(store) && s.address == address && s.subsystem_nqn == nqn
        };
        let known = self.servers.iter().position(same);
        let isolated =
            known.unwrap_or_else(|| self.add_server(Server::new(address, nqn, Some(store)), &[]));
        for (slot, at) in self.servers[index].take_users(store) {
            let entry = self.slots[slot as usize].entry.as_mut();
            entry.expect("the volume exists").paths[at.index()].server = isolated;
            self.servers[isolated].users.insert((slot, at), store);
        }
        isolated
    }

    /// Removes a volume whose core has ended, once all its host requests have completed.
    pub(super) fn remove_if_ended(&mut self, io: &mut dyn Driver, slot: u32, slot_gen: u32) {
        if self
            .entry(slot, slot_gen)
            .is_none_or(|h| h.final_event.is_none())
        {
            return;
        }
        self.withdraw(io, slot, slot_gen);
        if !self
            .entry(slot, slot_gen)
            .is_some_and(|h| h.calls.is_empty())
        {
            return;
        }
        let table_slot = &mut self.slots[slot as usize];
        let entry = table_slot.entry.take().expect("just seen");
        table_slot.slot_gen = table_slot.slot_gen.wrapping_add(1);
        self.by_id.remove(&entry.volume);
        self.retention.forget(&entry.retained);
        entry.timers.values().for_each(|timer| io.disarm(*timer));
        for pending in self
            .commands
            .values()
            .filter(|t| (t.slot, t.slot_gen) == (slot, slot_gen))
        {
            self.servers[pending.path.server].add_orphan(pending.path.nsid);
        }
        let paths = entry.paths.iter().enumerate();
        for (index, path) in paths.filter(|(_, path)| path.store != FREE_SLOT) {
            self.servers[path.server].release_path(slot, Position::new(index));
            self.disconnect_if_unused(io, path.server);
        }
        tracing::info!(volume = %entry.volume, "volume closed");
        if let Some(requests) = entry.interrupted {
            self.interrupted.insert(entry.volume, requests);
        }
        self.events.extend(entry.final_event);
        // The volume may have been the last one without a ticket.
        self.advance_renewal(io);
    }

    /// Cancels the queued commands of a volume that is ending.
    fn withdraw(&mut self, io: &mut dyn Driver, slot: u32, slot_gen: u32) {
        let mut withdrawn = Vec::new();
        for server in &mut self.servers {
            let commands = &self.commands;
            let is_match =
                |user: u64| (commands[&user].slot, commands[&user].slot_gen) == (slot, slot_gen);
            withdrawn.append(&mut server.take_waiting(is_match));
        }
        for (user, request) in withdrawn {
            let pending = self.commands.remove(&user).expect("it was queued");
            self.on_ended(io, pending, request, Err(Failure::ConnectionLost));
        }
    }

    /// Closes the association to a server if no volume uses it any more.
    pub(super) fn disconnect_if_unused(&mut self, io: &mut dyn Driver, index: usize) {
        let server = &mut self.servers[index];
        if server.is_needed() {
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
