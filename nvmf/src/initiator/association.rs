//! Performs the IO of one association (the admin and IO connections to one target). It turns the effects of the host
//! state machine (`proto/host.rs`) into socket operations on the reactor, and their completions into events.

mod cancel;
mod extra_queues;
mod setup;

use super::connection::{Connection, Pending, Socket};
use super::events::{AssociationId, Counters, InitiatorEvent};
use super::limits::TERMINATE_NS;
use super::receiver::{Expect, Incoming, StagingLoans};
use super::request::{Failure, Reply, Request};
use super::sender::Body;
use crate::proto::host::{
    Effect, Event, Host, HostConfig, LostReason, Outbox, Outcome, Payload, Phase, QueueId, SlotId,
};
use crate::proto::pdu::{COMMON_BYTES, CommonHeader, DIGEST_BYTES, FatalError, Header, Role};
use crate::proto::pdu::{WRONG_DIGEST, digest_matches, term_req};
use crate::proto::status::Status;
use reactor::{Buf, BufMut, Done, Driver, Errno, Handle, Op, PeerIdentity, TimerId, Token};
use setup::{Transport, server_of};
use std::net::SocketAddr;
use zerocopy::FromBytes;

/// The kind of op that a completion belongs to, stored in the low byte of `Token::value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Open,
    Receive,
    Send,
    Close,
    Timer,
}

impl Purpose {
    const ALL: [Self; 5] = [
        Self::Open,
        Self::Receive,
        Self::Send,
        Self::Close,
        Self::Timer,
    ];
}

/// Packs the association's slot generation, the queue and the purpose into a `Token::value`.
pub(super) fn pack(generation: u32, queue: QueueId, purpose: Purpose) -> u64 {
    u64::from(generation) << 16 | u64::from(queue.qid()) << 8 | purpose as u64
}

pub(super) fn unpack(value: u64) -> (u32, QueueId, Purpose) {
    let [purpose, queue, t0, t1, t2, t3, ..] = value.to_le_bytes();
    let generation = u32::from_le_bytes([t0, t1, t2, t3]);
    (
        generation,
        QueueId::ALL[usize::from(queue)],
        Purpose::ALL[usize::from(purpose)],
    )
}

#[derive(Debug)]
struct Ending {
    reason: LostReason,
}

/// The shell of one [`Host`].
#[derive(Debug)]
pub(super) struct Association {
    pub(super) id: AssociationId,
    owner: u8,
    to: SocketAddr,
    /// The UUID that the server must prove, if the subsystem NQN has one.
    server: Option<[u8; 16]>,
    transport: Transport,
    pub(super) host: Host,
    outbox: Outbox,
    connections: [Connection; QueueId::ALL.len()],
    timer: Option<TimerId>,
    ending: Option<Ending>,
    /// Whether a connection has data to send at the end of this event loop iteration.
    pub(super) dirty: bool,
    /// The header that violated the protocol, to be quoted in the terminate request.
    offending_header: Vec<u8>,
    /// The number of reads that were returned to the caller and that the target has not answered.
    pub(super) cancelled_reads: usize,
}

impl Association {
    pub(super) fn new(id: AssociationId, owner: u8, to: SocketAddr, config: HostConfig) -> Self {
        Self {
            id,
            owner,
            to,
            server: server_of(&config.subsystem_nqn),
            transport: Transport::Undecided,
            host: Host::new(config),
            outbox: Outbox::new(),
            connections: QueueId::ALL.map(|_| Connection::new()),
            timer: None,
            ending: None,
            dirty: false,
            offending_header: Vec::new(),
            cancelled_reads: 0,
        }
    }

    /// Returns the identity that the server has proved, or `None` in plaintext.
    pub(super) fn peer(&self) -> Option<PeerIdentity> {
        match self.transport {
            Transport::Secured(peer) => Some(peer),
            Transport::Undecided | Transport::Plaintext => None,
        }
    }

    fn token(&self, queue: QueueId, purpose: Purpose) -> Token {
        Token {
            owner: self.owner,
            index: self.id.index,
            value: pack(self.id.generation, queue, purpose),
        }
    }

    /// Passes an event to the state machine and performs its effects.
    pub(super) fn step(
        &mut self,
        io: &mut dyn Driver,
        event: Event<'_>,
        context: &mut Context<'_>,
    ) {
        let before = self.host.phase();
        let mut outbox = std::mem::take(&mut self.outbox);
        self.host.step(io.now_ns(), event, &mut outbox);
        self.perform_all(io, outbox, context);
        self.log_phase_change(before);
    }

    fn log_phase_change(&self, before: Phase) {
        let after = self.host.phase();
        if before != after {
            tracing::debug!(association = %self.id, to = %self.to, from = ?before, now = ?after);
        }
    }

    fn perform_all(&mut self, io: &mut dyn Driver, mut outbox: Outbox, context: &mut Context<'_>) {
        for effect in outbox.drain(..) {
            self.perform(io, effect, context);
        }
        self.outbox = outbox;
    }

    fn perform(&mut self, io: &mut dyn Driver, effect: Effect, context: &mut Context<'_>) {
        match effect {
            Effect::Open { queue } => self.connect(io, queue),
            Effect::Close { queue, failure } => self.close_extra(io, queue, failure),
            Effect::Send {
                queue,
                header,
                payload,
            } => self.enqueue(queue, header, payload, context),
            Effect::Receive {
                slot,
                start_bytes,
                len_bytes,
                digest,
            } => {
                let incoming = Incoming {
                    slot,
                    start_bytes,
                    len_bytes,
                    got_bytes: 0,
                    digest,
                };
                self.connections[slot.queue.index()].expect(incoming);
            }
            Effect::Complete { slot, outcome } => self.complete(slot, outcome, context),
            Effect::Ready(info) => {
                tracing::info!(association = %self.id, to = %self.to, facts = ?info, "ready");
                context.counters.associations_ready += 1;
                context.events.push(InitiatorEvent::Ready {
                    association: self.id,
                    info,
                });
            }
            Effect::NamespacesChanged => {
                tracing::info!(association = %self.id, to = %self.to, "namespaces changed");
                context.events.push(InitiatorEvent::NamespacesChanged {
                    association: self.id,
                });
            }
            Effect::Stopping => {
                tracing::info!(association = %self.id, to = %self.to, "the server is stopping");
                context.events.push(InitiatorEvent::Stopping {
                    association: self.id,
                });
            }
            Effect::Arm { at_ns } => {
                if let Some(timer) = self.timer.take() {
                    io.disarm(timer);
                }
                self.timer = Some(io.arm(self.token(QueueId::Admin, Purpose::Timer), at_ns));
            }
            Effect::Lost { reason, terminate } => self.on_lost(io, reason, terminate, context),
        }
    }

    fn enqueue(
        &mut self,
        queue: QueueId,
        header: Header,
        payload: Payload,
        context: &mut Context<'_>,
    ) {
        let connection = &mut self.connections[queue.index()];
        let body = match payload {
            Payload::None => Body::None,
            Payload::Connect(data) => Body::Connect(data),
            Payload::Command {
                index,
                start_bytes,
                len_bytes,
            } => {
                context.counters.sent_bytes += u64::from(len_bytes);
                let pending = connection.pending[usize::from(index)].as_ref();
                let pending = pending.expect("initiator: data of a command not in flight");
                Body::Window(pending.window(start_bytes, len_bytes))
            }
        };
        context.counters.pdus_sent += 1;
        connection.sender().push(header, body);
        self.dirty = true;
    }

    /// Starts a command. `Err` returns the request as backpressure.
    pub(super) fn submit(
        &mut self,
        io: &mut dyn Driver,
        user: u64,
        request: Request,
        context: &mut Context<'_>,
    ) -> Result<(), Request> {
        let queue = if request.queue().is_io() {
            self.host.choose_io_queue()
        } else {
            QueueId::Admin
        };
        if !self.host.has_capacity(queue) {
            return Err(request);
        }
        let mut command = request.command();
        command.queue = queue;
        let Ok(staged) = request.staged(io.arena()) else {
            return Err(request);
        };
        let mut outbox = std::mem::take(&mut self.outbox);
        let index = self.host.admit(io.now_ns(), command, &mut outbox);
        let index = usize::from(index.expect("initiator: the queue has a free slot"));
        let connection = &mut self.connections[queue.index()];
        connection.pending_reads.add(&request);
        let pending = &mut connection.pending;
        if pending.len() <= index {
            pending.resize_with(index + 1, || None);
        }
        assert!(
            pending[index].is_none(),
            "initiator: slot {index} is in use"
        );
        pending[index] = Some(Pending {
            user,
            request,
            staged,
        });
        self.perform_all(io, outbox, context);
        let in_capsule_bytes = self.host.in_capsule_bytes(queue);
        let staged = &mut self.connections[queue.index()].pending[index];
        let staged = &mut staged.as_mut().expect("the slot was just filled").staged;
        // In-capsule data is already queued and no R2T will ask for it. Drop this reference, so
        // that the buffer is freed once it is sent.
        *staged = staged
            .take()
            .filter(|data| data.len_bytes() > in_capsule_bytes);
        context.counters.commands += 1;
        Ok(())
    }

    fn complete(&mut self, slot: SlotId, outcome: Outcome, context: &mut Context<'_>) {
        let connection = &mut self.connections[slot.queue.index()];
        let index = usize::from(slot.index);
        let Some(Pending { user, request, .. }) = connection.pending[index].take() else {
            let left = self.cancelled_reads.checked_sub(1);
            self.cancelled_reads =
                left.expect("initiator: completion of a command that is not in flight");
            return;
        };
        connection.pending_reads.remove(&request);
        let mut data = Vec::new();
        if slot.queue == QueueId::Admin && outcome.received_bytes > 0 {
            data = std::mem::take(&mut connection.collected[index]);
        }
        let result = if outcome.status.is_success() {
            Ok(Reply {
                result: outcome.result,
                data,
            })
        } else {
            context.counters.failed_commands += 1;
            if outcome.status == Status::TRANSIENT_TRANSPORT {
                self.note_wrong_digest(context);
            }
            Err(Failure::Status(outcome.status))
        };
        let association = self.id;
        context.events.push(InitiatorEvent::Done {
            association,
            user,
            request,
            result,
        });
    }

    fn note_wrong_digest(&self, context: &mut Context<'_>) {
        context.counters.wrong_digests += 1;
        tracing::warn!(association = %self.id, to = %self.to, "{WRONG_DIGEST}");
    }

    /// Sends the queued PDUs, with one send per connection.
    pub(super) fn flush(&mut self, io: &mut dyn Driver, counters: &mut Counters) {
        self.dirty = false;
        for queue in QueueId::ALL {
            let framing = self.host.framing(queue);
            let connection = &mut self.connections[queue.index()];
            let Socket::Open(socket) = connection.socket else {
                continue;
            };
            if let Some(parts) = connection.sender().next(framing) {
                counters.sends += 1;
                io.submit(self.token(queue, Purpose::Send), Op::Send { socket, parts });
            }
        }
    }

    pub(super) fn on_timer(&mut self, io: &mut dyn Driver, context: &mut Context<'_>) {
        self.timer = None;
        if self.ending.is_none() {
            return self.step(io, Event::Timer, context);
        }
        for queue in QueueId::ALL {
            if let Socket::Terminating(handle) = self.connections[queue.index()].socket {
                self.close(io, queue, handle, true);
            }
        }
    }

    pub(super) fn on_op(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        purpose: Purpose,
        op: Op,
        result: Result<Done, Errno>,
        context: &mut Context<'_>,
    ) {
        match (purpose, op) {
            (Purpose::Open, Op::Connect { .. }) => self.on_opened(io, queue, result, context),
            (Purpose::Open, Op::Secure { .. }) => self.on_secured(io, queue, result, context),
            (Purpose::Receive, Op::Recv { into, .. }) => {
                self.on_received(io, queue, into, result, context);
            }
            (Purpose::Send, Op::Send { parts, .. }) => {
                self.on_sent(io, queue, parts, result, context)
            }
            (Purpose::Close, Op::Close { .. }) => {
                let connection = &mut self.connections[queue.index()];
                let previous = std::mem::replace(&mut connection.socket, Socket::Closed);
                if let Some((_, receiver)) = connection.halves.take() {
                    context.loans.release(&receiver);
                }
                if matches!(previous, Socket::FallingBack) && self.ending.is_none() {
                    self.connect(io, queue);
                }
            }
            (purpose, op) => unreachable!("initiator: {purpose:?} completed with {op:?}"),
        }
    }

    fn on_sent(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        parts: Vec<Buf>,
        result: Result<Done, Errno>,
        context: &mut Context<'_>,
    ) {
        let connection = &mut self.connections[queue.index()];
        connection.sender().on_sent(parts);
        match connection.socket {
            Socket::Open(_) => match result {
                Ok(_) => self.dirty = true,
                Err(Errno(errno)) => {
                    self.step(
                        io,
                        Event::Disconnected(LostReason::Socket { queue, errno }),
                        context,
                    );
                }
            },
            Socket::Terminating(handle) => self.close(io, queue, handle, false),
            Socket::Unopened
            | Socket::Opening(_)
            | Socket::Securing(_)
            | Socket::FallingBack
            | Socket::Closing
            | Socket::Closed => {}
        }
    }

    fn on_received(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        into: (BufMut, Option<BufMut>),
        result: Result<Done, Errno>,
        context: &mut Context<'_>,
    ) {
        let bytes = match result {
            Ok(Done::Bytes(bytes)) => bytes,
            Ok(other) => unreachable!("initiator: receive produced {other:?}"),
            Err(_) => 0,
        };
        self.connections[queue.index()].give_back(into, bytes);
        if !self.connections[queue.index()].is_open() {
            return;
        }
        let cancelled = self.connections[queue.index()].cancelling.take();
        if let Some(index) = cancelled {
            self.return_cancelled(queue, index, context.events);
        }
        let is_overfull = self.connections[queue.index()].sender().is_overfull();
        let lost = match result {
            Ok(Done::Bytes(0)) => Some(LostReason::PeerClosed { queue }),
            Err(Errno::CANCELED) if cancelled.is_some() => None,
            Err(Errno(errno)) => Some(LostReason::Socket { queue, errno }),
            Ok(_) => is_overfull.then_some(LostReason::UnreadCommands { queue }),
        };
        if let Some(reason) = lost {
            return self.step(io, Event::Disconnected(reason), context);
        }
        self.parse(io, queue, context);
        self.receive(io, queue, context);
    }

    /// Submits the connection's next receive. An open connection always has one in flight.
    fn receive(&mut self, io: &mut dyn Driver, queue: QueueId, context: &mut Context<'_>) {
        let connection = &mut self.connections[queue.index()];
        let Socket::Open(socket) = connection.socket else {
            return;
        };
        if let Some((_, receiver)) = &mut connection.halves {
            context
                .loans
                .adjust(io.arena(), receiver, &connection.pending_reads);
        }
        let into = connection.lend();
        context.counters.receives += 1;
        let token = self.token(queue, Purpose::Receive);
        self.connections[queue.index()].receive = Some(io.submit(token, Op::Recv { socket, into }));
    }

    /// Parses PDUs from the staging buffer until it needs more bytes.
    fn parse(&mut self, io: &mut dyn Driver, queue: QueueId, context: &mut Context<'_>) {
        while self.connections[queue.index()].is_open() {
            let more = match self.connections[queue.index()].receiver().expect {
                Expect::Header => self.parse_header(io, queue, context),
                Expect::Data(incoming) => self.parse_data(io, queue, incoming, context),
                Expect::Digest(incoming) => self.parse_digest(io, queue, incoming, context),
            };
            if !more {
                break;
            }
        }
    }

    fn parse_header(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        context: &mut Context<'_>,
    ) -> bool {
        let receiver = self.connections[queue.index()].receiver();
        let bytes = receiver.unparsed();
        let Ok((common, _)) = CommonHeader::read_from_prefix(bytes) else {
            return false;
        };
        let layout = match self.host.check_header(queue, &common) {
            Ok(layout) => layout,
            Err(fatal) => {
                self.offending_header = bytes[..COMMON_BYTES as usize].to_vec();
                self.step(io, Event::ProtocolViolation { queue, fatal }, context);
                return false;
            }
        };
        let Some(bytes) = bytes.get(..layout.header_bytes as usize) else {
            return false;
        };
        context.counters.pdus_received += 1;
        let before = self.host.phase();
        let mut outbox = std::mem::take(&mut self.outbox);
        self.host.step(
            io.now_ns(),
            Event::Header {
                queue,
                layout,
                bytes,
            },
            &mut outbox,
        );
        if let Some(Effect::Lost {
            terminate: Some(_), ..
        }) = outbox.last()
        {
            self.offending_header = bytes.to_vec();
        }
        receiver.consume(layout.header_bytes);
        self.perform_all(io, outbox, context);
        self.log_phase_change(before);
        true
    }

    fn parse_data(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        mut incoming: Incoming,
        context: &mut Context<'_>,
    ) -> bool {
        let connection = &mut self.connections[queue.index()];
        let staged = connection.receiver().unparsed().len();
        let take = incoming
            .left_bytes()
            .min(u32::try_from(staged).expect("staging is small"));
        if take > 0 {
            connection.move_data(&incoming, take);
            context.counters.staged_bytes += u64::from(take);
            incoming.got_bytes += take;
        }
        connection.receiver().expect = Expect::Data(incoming);
        if incoming.left_bytes() > 0 {
            return false;
        }
        if incoming.digest {
            connection.receiver().expect = Expect::Digest(incoming);
        } else {
            self.data_received(io, queue, incoming, true, context);
        }
        true
    }

    fn parse_digest(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        incoming: Incoming,
        context: &mut Context<'_>,
    ) -> bool {
        let connection = &mut self.connections[queue.index()];
        let Some(received) = connection.receiver().unparsed().first_chunk() else {
            return false;
        };
        let received = u32::from_le_bytes(*received);
        connection.receiver().consume(DIGEST_BYTES);
        let intact = connection.discards(&incoming)
            || digest_matches(received, connection.data_digest(&incoming));
        self.data_received(io, queue, incoming, intact, context);
        true
    }

    fn data_received(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        incoming: Incoming,
        intact: bool,
        context: &mut Context<'_>,
    ) {
        context.counters.received_bytes += u64::from(incoming.len_bytes);
        let connection = &mut self.connections[queue.index()];
        connection.receiver().expect = Expect::Header;
        let index = usize::from(incoming.slot.index);
        let data = match queue {
            QueueId::Admin => std::mem::take(&mut connection.collected[index]),
            QueueId::Io | QueueId::Io2 | QueueId::Io3 | QueueId::Io4 => Vec::new(),
        };
        let mut outbox = std::mem::take(&mut self.outbox);
        let event = Event::DataReceived {
            queue,
            intact,
            data: &data,
        };
        self.host.step(io.now_ns(), event, &mut outbox);
        if queue == QueueId::Admin {
            self.connections[0].collected[index] = data;
        }
        self.perform_all(io, outbox, context);
    }

    fn on_lost(
        &mut self,
        io: &mut dyn Driver,
        reason: LostReason,
        terminate: Option<(QueueId, FatalError)>,
        context: &mut Context<'_>,
    ) {
        tracing::info!(association = %self.id, to = %self.to, %reason, "lost");
        context.counters.associations_lost += 1;
        if reason.is_digest_error() {
            self.note_wrong_digest(context);
        }
        context.counters.violations += u64::from(terminate.is_some());
        if let Some(timer) = self.timer.take() {
            io.disarm(timer);
        }
        self.dirty = false;
        self.ending = Some(Ending { reason });
        for queue in QueueId::ALL {
            match self.connections[queue.index()].socket {
                Socket::Unopened => self.connections[queue.index()].socket = Socket::Closed,
                Socket::Opening(op) => io.cancel(op),
                Socket::Securing(handle) => self.close(io, queue, handle, true),
                Socket::Open(handle) => {
                    let fatal = terminate
                        .filter(|(on, _)| *on == queue)
                        .map(|(_, fatal)| fatal);
                    if !fatal.is_some_and(|fatal| self.terminate(io, queue, handle, fatal)) {
                        self.close(io, queue, handle, true);
                    }
                }
                Socket::FallingBack | Socket::Terminating(_) | Socket::Closing | Socket::Closed => {
                }
            }
        }
    }

    /// Sends a terminate request. Returns false if another send is in flight.
    fn terminate(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        socket: Handle,
        fatal: FatalError,
    ) -> bool {
        let request = term_req(Role::Host, fatal, &self.offending_header);
        let connection = &mut self.connections[queue.index()];
        let Some(parts) = connection.sender().replace_with(&request) else {
            return false;
        };
        connection.socket = Socket::Terminating(socket);
        io.submit(self.token(queue, Purpose::Send), Op::Send { socket, parts });
        let at_ns = io.now_ns().saturating_add(TERMINATE_NS);
        self.timer = Some(io.arm(self.token(QueueId::Admin, Purpose::Timer), at_ns));
        true
    }

    fn close(&mut self, io: &mut dyn Driver, queue: QueueId, handle: Handle, reset: bool) {
        self.connections[queue.index()].socket = Socket::Closing;
        io.submit(
            self.token(queue, Purpose::Close),
            Op::Close { handle, reset },
        );
    }

    /// Finishes a lost association once all connections are closed: returns all outstanding
    /// requests, then reports the loss. Returns true if the association has ended.
    pub(super) fn finish(&mut self, io: &mut dyn Driver, context: &mut Context<'_>) -> bool {
        let closed = |connection: &Connection| matches!(connection.socket, Socket::Closed);
        if self.ending.is_none() || !self.connections.iter().all(closed) {
            return false;
        }
        if let Some(timer) = self.timer.take() {
            io.disarm(timer);
        }
        let association = self.id;
        for connection in &mut self.connections {
            for Pending { user, request, .. } in connection.pending.drain(..).flatten() {
                let result = Err(Failure::ConnectionLost);
                context.events.push(InitiatorEvent::Done {
                    association,
                    user,
                    request,
                    result,
                });
            }
        }
        let reason = self.ending.take().expect("checked above").reason;
        context.events.push(InitiatorEvent::Lost {
            association,
            reason,
        });
        true
    }
}

/// The initiator's state that an association may change.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) events: &'a mut Vec<InitiatorEvent>,
    pub(super) counters: &'a mut Counters,
    pub(super) loans: &'a mut StagingLoans,
}
