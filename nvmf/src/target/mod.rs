//! The NVMe/TCP target: the shell that provides sockets and buffers for the controller state machine.
//!
//! The target owns its sockets and the payloads of commands that are arriving or waiting. A command that is passed to
//! the backend takes its buffer with it. The target makes no protocol decisions: it turns received bytes into events
//! for [`Core`], and effects into ops. Large payloads are received directly into the buffer that the backend writes
//! from. Outgoing PDUs are batched into one send per socket and event loop iteration.
//!
//! The program must route completions for [`TargetConfig::owner`] here, call [`Target::on_iteration_end`] after each
//! iteration, and answer every command from [`Namespaces::admit`] with [`Target::reply`].

mod accept;
mod batches;
mod buffers;
mod command;
mod counters;
mod effects;
pub mod limits;
mod link;
mod log_limit;
mod purpose;
mod receiver;
mod sender;
mod shares;
mod staging;
mod timeouts;

pub use crate::proto::chap::ChapSecret;
pub use crate::proto::controller::{Admission, AssociationId, HostProof, Identity};
pub use crate::proto::identify::NamespaceInfo;
pub use crate::proto::status::Status;
pub use command::{Command, CommandId, CommandKind, Namespaces, Reply, ReplyData};
pub use counters::TargetCounters;

use crate::proto::controller::limits::CNTLID_MAX;
use crate::proto::controller::{Core, Effect, Event, Need, Outgoing, Response};
use crate::proto::pdu::digest_matches;
use accept::NewSocket;
use batches::Batches;
use buffers::{Buffers, large_slots_are_scarce};
use limits::{GRANTED_BYTES_MAX_DEFAULT, SMALL_PAYLOAD_BYTES_MAX};
use link::Link;
use log_limit::LogLimit;
use purpose::Purpose;
use reactor::{Arena, BufMut, Completion, Done, Driver, Errno, Handle, Op, SetupError, Token};
use shares::{Shares, SlotCounts};
use staging::StagingLoans;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use timeouts::Timeouts;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetConfig {
    /// The `Token::owner` of all its ops and timers.
    pub owner: u8,
    pub identity: Identity,
    /// The limit on bytes requested by R2T and not yet received. Half of the arena's large slots is a second limit.
    pub granted_bytes_max: u64,
    /// Whether the cluster's own programs may send writes of any size in the capsule, without an R2T. The simulator
    /// turns this off on some servers, which then behave like releases 0.1 and 0.2.
    pub large_capsules: bool,
    /// The range from which it assigns controller IDs.
    pub cntlids: RangeInclusive<u16>,
    /// The ports of the other targets of the same subsystem.
    pub other_ports: Vec<u16>,
}

impl TargetConfig {
    /// Returns the default configuration for this identity.
    pub fn new(owner: u8, identity: Identity) -> Self {
        Self {
            owner,
            identity,
            granted_bytes_max: GRANTED_BYTES_MAX_DEFAULT,
            large_capsules: true,
            cntlids: 1..=CNTLID_MAX,
            other_ports: Vec::new(),
        }
    }

    /// Configures the `nth` of several targets that form one subsystem and listen on `ports` (0 means any free port).
    /// Each gets its own range of controller IDs, so that a host connected to several never sees a duplicate. Each
    /// lists the others' fixed ports in its discovery log.
    #[must_use]
    pub fn in_subsystem(mut self, nth: usize, ports: &[u16]) -> Self {
        let of_each = usize::from(CNTLID_MAX) / ports.len();
        let id = |n: usize| u16::try_from(n).expect("at most CNTLID_MAX");
        self.cntlids = id(1 + nth * of_each)..=id((nth + 1) * of_each);
        let others = ports
            .iter()
            .enumerate()
            .filter(|(n, port)| *n != nth && **port > 0);
        self.other_ports = others.map(|(_, port)| *port).collect();
        self
    }
}

#[derive(Debug)]
pub struct Target {
    config: TargetConfig,
    core: Core,
    listener: Option<Handle>,
    accepting: bool,
    /// An accepted socket that waits for another connection to close. It has no buffers yet.
    parked: Option<(Handle, SocketAddr)>,
    /// Set by `stop`. No new connections are accepted.
    stopping: bool,
    /// The connections whose `Op::Secure` has not succeeded. They have a number, but no link and no buffers yet.
    handshakes: BTreeMap<u32, NewSocket>,
    links: Vec<Option<Link>>,
    /// The first source of the links' own buffers, after [`Target::allow_further_associations`].
    link_arena: Option<Arena>,
    free: Vec<u32>,
    generations: Vec<u32>,
    /// The links to flush at the end of the event loop iteration.
    dirty: Vec<u32>,
    batches: Batches,
    buffers: Buffers,
    loans: StagingLoans,
    shares: Shares,
    timeouts: Timeouts,
    effects: Vec<Effect>,
    effects_spare: Vec<Effect>,
    counters: TargetCounters,
    log_limit: LogLimit,
}

impl Target {
    pub fn new(config: TargetConfig) -> Self {
        Self {
            core: Core::with_cntlids(config.identity.clone(), config.cntlids.clone())
                .with_other_ports(config.other_ports.clone()),
            buffers: Buffers::new(config.granted_bytes_max),
            batches: Batches::default(),
            loans: StagingLoans::default(),
            config,
            listener: None,
            accepting: false,
            parked: None,
            stopping: false,
            handshakes: BTreeMap::new(),
            links: Vec::new(),
            link_arena: None,
            free: Vec::new(),
            generations: Vec::new(),
            dirty: Vec::new(),
            shares: Shares::default(),
            timeouts: Timeouts::default(),
            effects: Vec::new(),
            effects_spare: Vec::new(),
            counters: TargetCounters::default(),
            log_limit: LogLimit::default(),
        }
    }

    /// Starts listening and returns the bound address, which has the chosen port if port 0 was requested. Panics if the
    /// target is already listening.
    pub fn listen(
        &mut self,
        io: &mut dyn Driver,
        at: SocketAddr,
    ) -> Result<SocketAddr, SetupError> {
        assert!(self.listener.is_none(), "one listener per target");
        let listener = io.listen(at)?;
        self.listener = Some(listener);
        let bound = io.local_addr(listener).unwrap_or(at);
        self.accept(io);
        tracing::info!(address = %bound, subsystem = %self.config.identity.subnqn, "listening");
        Ok(bound)
    }

    /// Tells the cluster's own programs that the target is about to stop. The caller should keep serving for as long as
    /// [`Target::awaits_hosts`] returns true.
    pub fn announce_stop(&mut self, io: &dyn Driver) {
        self.core.announce_stop(io.now_ns(), &mut self.effects);
        self.perform_sends();
    }

    /// Returns whether a host is still preparing for the announced stop. That ends after two seconds at the latest.
    pub fn awaits_hosts(&self) -> bool {
        self.core.awaits_hosts()
    }

    /// Stops listening and resets every connection; see [`Target::is_stopped`].
    pub fn stop(&mut self, io: &mut dyn Driver) {
        self.stopping = true;
        if let Some(handle) = self.listener.take() {
            io.submit(self.token(0, Purpose::Listener), Op::close(handle));
        }
        if let Some((socket, _)) = self.parked.take() {
            io.submit(self.token(0, Purpose::Listener), Op::reset(socket));
        }
        for connection in 0..self.links.len() {
            self.close(io, index(connection), true);
        }
    }

    /// Returns whether all sockets have closed after [`Target::stop`].
    pub fn is_stopped(&self) -> bool {
        self.stopping && !self.accepting && self.connection_count() == 0
    }

    pub fn counters(&self) -> &TargetCounters {
        &self.counters
    }

    /// Returns the numbers of open connections and of associations.
    pub fn connection_and_association_counts(&self) -> (usize, usize) {
        (self.connection_count(), self.core.association_count())
    }

    fn connection_count(&self) -> usize {
        self.links.len() - self.free.len()
    }

    /// Returns the address from which the admin queue of an association was connected.
    pub fn peer_address(&self, association: AssociationId) -> Option<SocketAddr> {
        let connection = self.core.admin_connection(association)?;
        Some(self.links[connection as usize].as_ref()?.peer)
    }

    pub fn host_nqn(&self, association: AssociationId) -> Option<&str> {
        self.core.host_nqn(association)
    }

    pub fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        completion: Completion,
    ) {
        let Completion { token, event } = completion;
        match (Purpose::of(token), event) {
            (purpose, reactor::Event::Op { op, result }) => {
                self.on_op(io, namespaces, token.index, purpose, op, result);
            }
            (Purpose::Deadline, reactor::Event::Timer(_)) => {
                self.timeouts.on_timer();
                self.core.on_time(io.now_ns(), &mut self.effects);
                self.perform_effects(io, namespaces);
            }
            (Purpose::ReclaimStaging, reactor::Event::Timer(_)) => self.reclaim_idle_loans(io),
            (Purpose::NextIteration, reactor::Event::Timer(_)) => self.batches.on_next_iteration(),
            (_, reactor::Event::Timer(_)) => self.accept(io),
            (purpose, reactor::Event::Rung) => unreachable!("{purpose:?}: no doorbell here"),
        }
    }

    /// Completes a command. The reply is dropped if its connection has closed.
    ///
    /// Panics if data for a read is not as long as the range, or a command is answered twice.
    pub fn reply(&mut self, io: &mut dyn Driver, reply: Reply) {
        let Reply {
            id,
            status,
            result,
            data,
        } = reply;
        let open = self
            .links
            .get(id.connection as usize)
            .and_then(Option::as_ref);
        if open.is_none_or(|l| l.generation != id.generation) || !self.core.is_open(id.connection) {
            self.counters.replies_dropped += 1;
            return;
        }
        self.counters.commands_failed += u64::from(!status.is_success());
        let len_bytes = self.core.data_bytes(id.connection, id.slot);
        if self.core.is_read(id.connection, id.slot) {
            // The buffer is charged again if it is sent.
            self.release_share(id.connection, SlotCounts::one(len_bytes));
        }
        let data = match data {
            ReplyData::Buf(buf) if status.is_success() => {
                let len_bytes = buf.len_bytes();
                self.link_mut(id.connection).held.hold_full(id.slot, buf);
                Outgoing::Slot {
                    slot: id.slot,
                    len_bytes,
                }
            }
            ReplyData::Bytes(mut bytes) if status.is_success() => {
                assert!(
                    bytes.len() <= len_bytes as usize,
                    "more data than was asked for"
                );
                bytes.resize(len_bytes as usize, 0);
                Outgoing::Bytes(bytes)
            }
            ReplyData::None | ReplyData::Buf(_) | ReplyData::Bytes(_) => Outgoing::None,
        };
        let response = Response {
            status,
            result,
            data,
        };
        let event = Event::Replied {
            slot: id.slot,
            response,
        };
        self.core
            .step(io.now_ns(), id.connection, event, &mut self.effects);
        self.perform_sends();
    }

    /// Notifies subscribed hosts that namespaces were added, removed or changed.
    pub fn namespaces_changed(&mut self, io: &mut dyn Driver) {
        let _ = io;
        self.core.on_namespaces_changed(&mut self.effects);
        self.perform_sends();
    }

    /// Ends an association and resets its connections. Does nothing if it has already ended. The backend receives
    /// [`Namespaces::on_association_ended`] before this returns.
    pub fn close_association(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        association: AssociationId,
    ) {
        self.core
            .close_association(io.now_ns(), association, &mut self.effects);
        self.perform_effects(io, namespaces);
    }

    /// Asks [`Namespaces::admission`] again for every association, and closes those whose proof it no longer accepts.
    /// The program calls this after a change of the policy, the revocations or the secrets.
    pub fn review_admission(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces) {
        let admission = |host_nqn: &str, peer| namespaces.admission(host_nqn, peer);
        self.core
            .review_admission(io.now_ns(), &admission, &mut self.effects);
        self.perform_effects(io, namespaces);
    }

    /// Ends an event loop iteration: gives freed buffers to waiting commands, sends the queued PDUs, resumes paused
    /// connections, and updates the timers.
    pub fn on_iteration_end(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces) {
        let mut admitted_late = false;
        self.resume_deferred(io.arena());
        while let Some((waiter, buffer)) = self.buffers.next(io.arena()) {
            admitted_late = true;
            self.buffer_ready(io, waiter, buffer);
            self.perform_effects(io, namespaces);
            self.process_input(io, namespaces, waiter.connection);
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        for connection in dirty.drain(..) {
            self.send_gathered(io, connection);
        }
        // Links that got no arena slot for their data stay in the list, to be retried.
        dirty.append(&mut self.dirty);
        self.dirty = dirty;
        // This follows the sends, so that the kernel starts them before the device operations of the next batch.
        admitted_late |= self.resume_paused(io, namespaces);
        self.request_iteration(io, admitted_late);
        self.update_timer(io, namespaces);
    }

    fn token(&self, connection: u32, purpose: Purpose) -> Token {
        Token {
            owner: self.config.owner,
            index: connection,
            value: purpose as u64,
        }
    }

    fn link_mut(&mut self, connection: u32) -> &mut Link {
        self.links[connection as usize]
            .as_mut()
            .expect("an open link")
    }

    fn on_op(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
        purpose: Purpose,
        op: Op,
        result: Result<Done, Errno>,
    ) {
        match (purpose, op) {
            (Purpose::Receive, Op::Recv { into, .. }) => {
                self.received(io, namespaces, connection, into, result);
            }
            (Purpose::Send, Op::Send { parts, .. }) => {
                let link = self.link_mut(connection);
                if link.is_backpressured() {
                    // The target has not been receiving, so the host could not deliver any data.
                    link.incoming_ns = io.now_ns();
                }
                let freed = link.sender.on_sent(parts);
                if link.incoming_buffers > 0 {
                    self.timeouts.watch_for_stall();
                }
                self.release_share(connection, freed);
                if result.is_err() {
                    return self.on_peer_closed(io, namespaces, connection);
                }
                self.mark_dirty(connection);
                self.process_input(io, namespaces, connection);
            }
            (Purpose::Close, Op::Close { .. }) => self.closed(io, namespaces, connection),
            (Purpose::Accept, Op::Accept { .. }) => self.accepted(io, namespaces, result),
            (Purpose::Secure, Op::Secure { .. }) => {
                self.secured(io, namespaces, connection, result)
            }
            (Purpose::Listener, Op::Close { .. }) => {}
            (purpose, op) => unreachable!("{purpose:?} completed with {op:?}"),
        }
    }

    fn received(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
        into: (BufMut, Option<BufMut>),
        result: Result<Done, Errno>,
    ) {
        let len_bytes = match result {
            Ok(Done::Bytes(len_bytes)) => len_bytes,
            Ok(_) | Err(_) => 0,
        };
        let link = self.link_mut(connection);
        (link.batch_commands, link.batch_size) = (0, limits::BATCH_COMMANDS_FIRST);
        let reclaiming = std::mem::take(&mut link.reclaiming);
        if let Some((slot, buffer, filled)) = link.receiver.on_received(into, len_bytes) {
            link.held.give_back(slot, buffer);
            if filled > 0 {
                self.step(io, connection, Event::Payload { len_bytes: filled });
                self.counters.received_bytes += u64::from(filled);
                self.perform_effects(io, namespaces);
            }
        }
        if reclaiming {
            self.end_loan(connection);
        }
        if len_bytes == 0 && !(reclaiming && result == Err(Errno::CANCELED)) {
            return self.on_peer_closed(io, namespaces, connection);
        }
        self.process_input(io, namespaces, connection);
    }

    fn step(&mut self, io: &mut dyn Driver, connection: u32, event: Event<'_>) {
        self.core
            .step(io.now_ns(), connection, event, &mut self.effects);
    }

    /// Feeds the staged bytes to the state machine until the batch is full, then starts a receive if it needs more.
    fn process_input(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
    ) {
        while self.links[connection as usize]
            .as_ref()
            .is_some_and(|l| !l.closing && !l.paused && !l.is_backlogged())
            && self.process_staged(io, connection)
        {
            self.perform_effects(io, namespaces);
            self.pause_if_batch_is_full(connection);
        }
        self.receive(io, connection);
    }

    /// Produces one event from the staged bytes. Returns false if there are not enough of them.
    fn process_staged(&mut self, io: &mut dyn Driver, connection: u32) -> bool {
        let need = self.core.need(connection);
        let link = self.links[connection as usize]
            .as_mut()
            .expect("an open link");
        let staged = link.receiver.staged();
        let have = staged.len();
        match need {
            Need::Header { len_bytes } if have >= len_bytes as usize => {
                let event = Event::Header(&staged[..len_bytes as usize]);
                self.core
                    .step(io.now_ns(), connection, event, &mut self.effects);
                link.receiver.consume(len_bytes as usize);
            }
            Need::Payload {
                slot,
                offset_bytes,
                len_bytes,
            } if have > 0 => {
                let len = have.min(len_bytes as usize);
                if let Some(slot) = slot {
                    let start = offset_bytes as usize;
                    let buffer = link.held.buffer_mut(slot);
                    buffer.bytes_mut()[start..start + len].copy_from_slice(&staged[..len]);
                }
                link.receiver.consume(len);
                let len_bytes = u32::try_from(len).expect("at most the staging slot");
                self.counters.received_bytes += u64::from(len_bytes);
                self.step(io, connection, Event::Payload { len_bytes });
            }
            Need::Digest {
                slot,
                offset_bytes,
                len_bytes,
            } if have >= 4 => {
                let received = u32::from_le_bytes(staged[..4].try_into().expect("four bytes"));
                link.receiver.consume(4);
                let matches = slot.is_none_or(|slot| {
                    let buffer = link.held.buffer_mut(slot);
                    digest_matches(received, buffer.crc32c(offset_bytes, len_bytes))
                });
                if !matches {
                    self.note_wrong_data_digest(io, connection);
                }
                self.step(io, connection, Event::Digest { matches });
            }
            Need::Nothing => {
                link.receiver.consume(have);
                return false;
            }
            Need::Header { .. } | Need::Payload { .. } | Need::Digest { .. } | Need::Buffer => {
                return false;
            }
        }
        true
    }

    /// Marks the link as having data to send.
    fn mark_dirty(&mut self, connection: u32) {
        let link = self.links[connection as usize]
            .as_mut()
            .expect("an open link");
        if !link.dirty {
            link.dirty = true;
            self.dirty.push(connection);
        }
    }

    fn send_gathered(&mut self, io: &mut dyn Driver, connection: u32) {
        let token = self.token(connection, Purpose::Send);
        let Some(link) = self.links[connection as usize].as_mut() else {
            return;
        };
        link.dirty = false;
        if link.closing {
            return;
        }
        if link.sender.has_payload() {
            self.timeouts.watch_for_stall();
        }
        let was_idle = link.sender.is_idle();
        // A large reply to an unadmitted peer must not take one of the last large slots.
        if !link.is_admitted()
            && was_idle
            && link.sender.unsent_bytes() > u64::from(SMALL_PAYLOAD_BYTES_MAX)
            && large_slots_are_scarce(io.arena())
        {
            return self.mark_dirty(connection);
        }
        match link.sender.gather(io.arena()) {
            Some(parts) => {
                let socket = link.socket;
                link.send_ns = io.now_ns();
                let len: u64 = parts.iter().map(|part| u64::from(part.len_bytes())).sum();
                self.counters.sends += 1;
                self.counters.sent_bytes += len;
                io.submit(token, Op::Send { socket, parts });
            }
            None if was_idle && link.sender.has_queued() => self.mark_dirty(connection),
            None => {}
        }
    }

    fn on_peer_closed(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces, on: u32) {
        if self.core.is_open(on) {
            self.step(io, on, Event::PeerClosed);
            self.perform_effects(io, namespaces);
        } else {
            self.close(io, on, false);
        }
    }

    fn close(&mut self, io: &mut dyn Driver, connection: u32, reset: bool) {
        let token = self.token(connection, Purpose::Close);
        if let Some(new) = self.handshakes.get_mut(&connection)
            && !std::mem::replace(&mut new.closing, true)
        {
            io.submit(token, Op::reset(new.socket));
        }
        let Some(link) = self.links[connection as usize].as_mut() else {
            return;
        };
        if !link.closing {
            link.closing = true;
            self.buffers.remove_waiters(connection);
            if let Some(share) = link.share {
                self.shares.remove_deferred(share, connection);
            }
            self.batches.remove(connection);
            io.submit(
                token,
                Op::Close {
                    handle: link.socket,
                    reset,
                },
            );
        }
    }

    fn closed(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces, connection: u32) {
        self.step(io, connection, Event::Closed);
        self.perform_effects(io, namespaces);
        self.handshakes.remove(&connection);
        // The link's own buffers are freed at the end of this block, before a parked socket asks for some.
        if let Some(mut link) = self.links[connection as usize].take() {
            for (purpose, len_bytes) in link.held.clear() {
                self.buffers.release(purpose, len_bytes);
            }
            self.loans.release(&link.receiver);
            if let Some(share) = link.share {
                self.shares.leave(share, link.claimed);
            }
        }
        let generation = &mut self.generations[connection as usize];
        *generation = generation.wrapping_add(1);
        self.free.push(connection);
        self.open_parked(io, namespaces);
        self.accept(io);
    }
}

fn index(connection: usize) -> u32 {
    u32::try_from(connection).expect("connections are few")
}

#[cfg(test)]
mod test;
