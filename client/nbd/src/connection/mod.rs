//! Manages one NBD client connection: its socket, its protocol phase (handshake or transmission) and its timeouts.

mod in_flight;
mod inbox;
mod outbox;
mod payload;
mod session;

use crate::backend::{Backend, ExportId, Outcome, PieceId};
use crate::exports::{Exports, Member, Negotiation, Transport};
use crate::handover::Handover;
use crate::limits::{HANDSHAKE_NS, STALL_NS};
use crate::proto::handshake::{GREETING, Handshake, Progress};
use crate::proto::reply::Fault;
use crate::proto::{Geometry, Terms, Violation};
use inbox::Inbox;
use outbox::Outbox;
use payload::Payload;
use reactor::{BufMut, Done, Driver, Errno, Event, Handle, Hangup, Mailbox, Op, TimerId, Token};
use session::Session;

/// The state that all connections share.
pub(crate) struct Shared<'a> {
    pub(crate) exports: &'a mut Exports,
    pub(crate) backend: &'a mut dyn Backend,
}

/// Why a connection consumes no more input for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    /// It needs more bytes from the client.
    Input,
    /// It has reached a limit, or waits for another connection. It tries again at the end of the next reactor
    /// iteration.
    Limit,
    /// The client has requested a disconnect.
    Disconnect,
}

#[derive(Debug)]
enum Phase {
    Handshake(Handshake),
    Transmission(Box<Session>),
}

impl Phase {
    fn payload(&mut self) -> Option<&mut Payload> {
        match self {
            Self::Handshake(_) => None,
            Self::Transmission(session) => session.payload.as_mut(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Socket {
    Open,
    /// It is closed when all replies have been sent.
    Draining,
    Closing,
    Closed,
}

/// An accepted socket.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) handle: Handle,
    pub(crate) transport: Transport,
    /// For messages: "process 12" or an address.
    pub(crate) name: String,
    pub(crate) pid: Option<u32>,
}

/// The point of the handshake at which a connection begins on this server.
#[derive(Debug)]
pub(crate) struct Start {
    pub(crate) handshake: Handshake,
    /// The bytes that another server has received and not consumed.
    pub(crate) unread: Vec<u8>,
    /// The time that remains for the handshake.
    pub(crate) remaining_ns: u64,
}

impl Start {
    /// Returns the start of a connection that has just been accepted.
    pub(crate) fn accepted() -> Self {
        Self {
            handshake: Handshake::default(),
            unread: Vec::new(),
            remaining_ns: HANDSHAKE_NS,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    /// The token of all its completions. The token's index identifies the connection.
    token: Token,
    socket: Socket,
    phase: Phase,
    inbox: Inbox,
    outbox: Outbox,
    handshake_deadline_ns: u64,
    /// When the last receive and the last send were submitted.
    receive_ns: u64,
    send_ns: u64,
    /// Armed only while the server waits for the client, so that an idle connection causes no wake-ups.
    timer: Option<TimerId>,
    /// The client is a block device of this machine's kernel. The server waits for it without a deadline.
    is_kernel: bool,
    /// The server has closed the connection because the client kept it waiting.
    pub(crate) has_timed_out: bool,
}

impl Connection {
    pub(crate) fn new(
        client: Client,
        token: Token,
        [receive, send]: [BufMut; 2],
        start: Start,
        now_ns: u64,
    ) -> Self {
        let mut outbox = Outbox::new(send);
        // A connection that was handed over has had its greeting.
        if !start.handshake.has_deferred_option() {
            outbox.headers.extend(GREETING);
        }
        Self {
            client,
            token,
            socket: Socket::Open,
            phase: Phase::Handshake(start.handshake),
            inbox: Inbox::new(receive, start.unread),
            outbox,
            handshake_deadline_ns: now_ns + start.remaining_ns,
            receive_ns: now_ns,
            send_ns: now_ns,
            timer: None,
            is_kernel: false,
            has_timed_out: false,
        }
    }

    /// Turns a new connection into that of a kernel block device, which begins with requests instead of a handshake.
    pub(crate) fn assign_to_kernel(&mut self, export: ExportId, geometry: Geometry) {
        let terms = Terms {
            geometry,
            structured_replies: false,
            block_status: false,
        };
        let session = Session::new(self.token.index, export, terms, self.client.transport);
        self.phase = Phase::Transmission(Box::new(session));
        self.outbox.headers.clear();
        self.is_kernel = true;
    }

    /// Lets a kernel block device use the new size of its export. Other clients keep the size of their handshake.
    pub(crate) fn grow(&mut self, size_bytes: u64) {
        if let (Phase::Transmission(session), true) = (&mut self.phase, self.is_kernel) {
            session.terms.geometry.size_bytes = size_bytes;
        }
    }

    fn session(&self) -> Option<&Session> {
        match &self.phase {
            Phase::Handshake(_) => None,
            Phase::Transmission(session) => Some(session),
        }
    }

    fn has_deferred_option(&self) -> bool {
        matches!(&self.phase, Phase::Handshake(handshake) if handshake.has_deferred_option())
    }

    pub(crate) fn export(&self) -> Option<ExportId> {
        self.session().map(|session| session.export)
    }

    /// Returns the size of the export that the client knows, once the handshake has ended.
    pub(crate) fn size_bytes(&self) -> Option<u64> {
        self.session()
            .map(|session| session.terms.geometry.size_bytes)
    }

    /// Returns whether the client has disconnected or requested a disconnect.
    pub(crate) fn is_leaving(&self, io: &dyn Driver) -> bool {
        self.socket != Socket::Open || io.peer_hangup(self.client.handle) != Hangup::None
    }

    /// Returns the deadline of the handshake, if this is an open TCP connection that has not chosen an export yet.
    pub(crate) fn tcp_handshake_deadline_ns(&self) -> Option<u64> {
        let is_open = matches!(self.socket, Socket::Open | Socket::Draining);
        (is_open && self.client.transport == Transport::Tcp && self.session().is_none())
            .then_some(self.handshake_deadline_ns)
    }

    /// Closes the connection in favour of a newer one. A peer can cause this as often as it can connect, so it is not
    /// logged as a warning.
    pub(crate) fn evict(&mut self, io: &mut dyn Driver, exports: &mut Exports) {
        tracing::debug!(
            client = self.client.name,
            "evicting an NBD connection in its handshake"
        );
        self.close(io, exports);
    }

    /// Returns whether the socket is closed and no piece is at the backend.
    pub(crate) fn is_finished(&self) -> bool {
        self.socket == Socket::Closed && self.session().is_none_or(|session| session.pieces == 0)
    }

    pub(crate) fn on_event(&mut self, io: &mut dyn Driver, exports: &mut Exports, event: Event) {
        match event {
            Event::Op {
                op: Op::Recv { into, .. },
                result,
            } => match result {
                Ok(Done::Bytes(received @ 1..)) => {
                    self.inbox.refill(into, received, self.phase.payload());
                }
                ended => self.on_socket_ended(io, exports, ended.err()),
            },
            Event::Op {
                op: Op::Send { parts, .. },
                result,
            } => {
                let freed = self.outbox.on_sent(parts);
                if let Phase::Transmission(session) = &mut self.phase {
                    session.release(exports, freed);
                }
                if let Err(errno) = result {
                    self.on_socket_ended(io, exports, Some(errno));
                }
            }
            Event::Op {
                op: Op::Close { .. },
                ..
            } => self.socket = Socket::Closed,
            Event::Timer(_) => {
                self.timer = None;
                if let Some((_, reason)) =
                    self.deadline().filter(|(at_ns, _)| *at_ns <= io.now_ns())
                {
                    self.has_timed_out = true;
                    self.drop_client(io, exports, &reason);
                }
            }
            other @ (Event::Op { .. } | Event::Rung) => unreachable!("nbd: {other:?}"),
        }
    }

    pub(crate) fn complete(
        &mut self,
        exports: &mut Exports,
        id: PieceId,
        result: Result<Outcome<'_>, Fault>,
    ) {
        let Phase::Transmission(session) = &mut self.phase else {
            unreachable!("a piece of a connection without an export")
        };
        session.complete(exports, id, result);
    }

    pub(crate) fn on_waiting(&mut self, exports: &mut Exports, id: PieceId) {
        let Phase::Transmission(session) = &mut self.phase else {
            unreachable!("a piece of a connection without an export")
        };
        session.on_waiting(exports, id);
    }

    /// Cancels the writes that wait for space once the client has left, so that none of them lands later. A connection
    /// at its limit has no receive in flight, so the socket is polled.
    fn cancel_waiting(&mut self, io: &mut dyn Driver, shared: &mut Shared<'_>) {
        if !self.session().is_some_and(Session::has_waiting) {
            return;
        }
        if self.socket == Socket::Open {
            match io.peer_hangup(self.client.handle) {
                Hangup::None => return,
                Hangup::Half => {}
                Hangup::Full => self.on_socket_ended(io, shared.exports, None),
            }
        }
        if let Phase::Transmission(session) = &mut self.phase {
            session.cancel_waiting(io, shared);
        }
    }

    /// Processes input and sends replies as far as possible. Returns whether the connection must be driven in the next
    /// iteration too, because it has reached a limit, or because the backend may then retry a write that waits for space.
    pub(crate) fn drive(&mut self, io: &mut dyn Driver, shared: &mut Shared<'_>) -> bool {
        // Send replies first, because that frees capacity for requests. Send again afterwards, for the requests that
        // failed immediately.
        self.reply(io, shared.exports);
        if self.may_be_superseded(io, shared.exports) || self.delays_removal(io, shared.exports) {
            self.on_socket_ended(io, shared.exports, None);
        }
        let mut pause = None;
        if self.socket == Socket::Open {
            match self.receive(io, shared) {
                Ok(reason) => pause = Some(reason),
                Err(violation) => self.drop_client(io, shared.exports, &violation),
            }
            self.reply(io, shared.exports);
        }
        if self.socket == Socket::Open && pause == Some(Pause::Disconnect) {
            self.socket = Socket::Draining;
        }
        self.cancel_waiting(io, shared);
        let is_answered = self
            .session()
            .is_none_or(|session| session.in_flight.len() == 0);
        if self.socket == Socket::Draining
            && is_answered
            && self.outbox.is_empty()
            && !self.outbox.is_sending()
        {
            self.close(io, shared.exports);
        }
        if matches!(self.socket, Socket::Closing | Socket::Closed) {
            return false;
        }
        self.submit_io(io);
        pause == Some(Pause::Limit) || self.session().is_some_and(Session::has_waiting)
    }

    /// Returns whether the client has closed this connection while the export has others. It may have repeated its
    /// unanswered requests there and written newer data since, so what is still unread here must be dropped.
    fn may_be_superseded(&self, io: &dyn Driver, exports: &mut Exports) -> bool {
        let Some(session) = self.session().filter(|_| self.socket == Socket::Open) else {
            return false;
        };
        let has_work = !self.inbox.is_empty() || session.has_unsubmitted_pieces();
        has_work
            && exports.get_mut(session.export).members.len() > 1
            && io.peer_hangup(self.client.handle) == Hangup::Full
    }

    /// Returns whether the removal of the export waits for a request whose client is gone. The backend may never admit
    /// that request, as on the target of a live migration that was aborted.
    fn delays_removal(&self, io: &dyn Driver, exports: &mut Exports) -> bool {
        self.session().is_some_and(|session| {
            session.awaits_admission
                && self.socket == Socket::Open
                && exports.get_mut(session.export).is_leaving
                && io.peer_hangup(self.client.handle) == Hangup::Full
        })
    }

    fn receive(
        &mut self,
        io: &mut dyn Driver,
        shared: &mut Shared<'_>,
    ) -> Result<Pause, Violation> {
        loop {
            let needs_input = self.inbox.is_empty() && !self.has_deferred_option();
            let handshake = match &mut self.phase {
                Phase::Transmission(session) => {
                    return session.receive(io, shared, &mut self.inbox, &self.outbox);
                }
                Phase::Handshake(_) if needs_input => return Ok(Pause::Input),
                Phase::Handshake(_) if self.outbox.is_full() => return Ok(Pause::Limit),
                Phase::Handshake(handshake) => handshake,
            };
            let (connection, transport) = (self.token.index, self.client.transport);
            let mut negotiation = Negotiation {
                io,
                exports: shared.exports,
                backend: shared.backend,
                transport,
                member: Member {
                    connection,
                    pid: self.client.pid,
                    socket: Some(self.client.handle),
                },
                joined: None,
                other_owner: None,
            };
            let out = &mut self.outbox.headers;
            match self
                .inbox
                .read(|input| handshake.receive(input, &mut negotiation, out))?
            {
                Progress::Negotiating => {}
                Progress::Elsewhere => {
                    let owner = negotiation.other_owner.expect("it was looked up");
                    // Earlier replies are sent first. The end of that send drives the connection again.
                    if self.outbox.is_empty() && !self.outbox.is_sending() {
                        self.hand_over(io, shared.exports, &owner);
                    }
                    return Ok(Pause::Input);
                }
                Progress::Aborted => return Ok(Pause::Disconnect),
                Progress::Agreed(terms) => {
                    let export = negotiation.joined.expect("it has joined");
                    let name = &shared.exports.get_mut(export).spec.name;
                    tracing::info!(
                        client = self.client.name,
                        export = name,
                        "NBD client connected"
                    );
                    self.phase = Phase::Transmission(Box::new(Session::new(
                        connection, export, terms, transport,
                    )));
                }
            }
        }
    }

    /// Passes the connection to the server that has its export, and closes this server's descriptor. No send or receive
    /// may be in flight.
    fn hand_over(&mut self, io: &mut dyn Driver, exports: &mut Exports, owner: &Mailbox<Handover>) {
        assert!(!self.inbox.is_receiving() && !self.outbox.is_sending());
        let Phase::Handshake(handshake) = &mut self.phase else {
            unreachable!("a connection is handed over during its handshake")
        };
        let socket = match io.duplicate(self.client.handle) {
            Ok(socket) => socket,
            Err(errno) => {
                let reason = format!("cannot pass it to the reactor of its export: {errno}");
                return self.drop_client(io, exports, &reason);
            }
        };
        let handover = Handover {
            socket,
            transport: self.client.transport,
            client_name: self.client.name.clone(),
            handshake: std::mem::take(handshake),
            unread: self.inbox.read(|input| std::mem::take(input).to_vec()),
            remaining_ns: self.handshake_deadline_ns.saturating_sub(io.now_ns()),
        };
        if owner.send(handover).is_err() {
            let reason = "too many connections are waiting for the reactor of its export";
            return self.drop_client(io, exports, &reason);
        }
        self.close(io, exports);
    }

    fn reply(&mut self, io: &mut dyn Driver, exports: &mut Exports) {
        if let (Phase::Transmission(session), Socket::Open | Socket::Draining) =
            (&mut self.phase, self.socket)
            && session.in_flight.reply(&mut self.outbox).is_err()
        {
            let reason = "a large read failed after its reply had begun; the error cannot be reported without \
             structured replies";
            self.drop_client(io, exports, &reason);
        }
    }

    fn submit_io(&mut self, io: &mut dyn Driver) {
        let socket = self.client.handle;
        if let Some(parts) = self.outbox.next_send() {
            self.send_ns = io.now_ns();
            io.submit(self.token, Op::Send { socket, parts });
        }
        // The bytes after a deferred option are left in the socket for the server that answers it.
        if self.socket == Socket::Open
            && !self.has_deferred_option()
            && let Some(into) = self.inbox.lend(self.phase.payload())
        {
            self.receive_ns = io.now_ns();
            io.submit(self.token, Op::Recv { socket, into });
        }
        // A deadline never becomes earlier, so a timer that is armed is never late.
        if self.timer.is_none()
            && !self.is_kernel
            && let Some((at_ns, _)) = self.deadline()
        {
            self.timer = Some(io.arm(self.token, at_ns));
        }
    }

    /// Returns the time at which the client will have kept the server waiting for too long, and the reason to log.
    fn deadline(&self) -> Option<(u64, &'static str)> {
        let Some(session) = self.session() else {
            return Some((
                self.handshake_deadline_ns,
                "the handshake took more than 10 s",
            ));
        };
        let unread = self
            .outbox
            .is_sending()
            .then_some((self.send_ns, "the client read no replies for 30 s"));
        let unsent = session
            .awaits_payload_since_ns()
            .filter(|_| self.inbox.is_receiving());
        let unsent = unsent.map(|since_ns| {
            (
                since_ns.max(self.receive_ns),
                "the client left a write unfinished for 30 s",
            )
        });
        unread
            .into_iter()
            .chain(unsent)
            .min()
            .map(|(since_ns, reason)| (since_ns + STALL_NS, reason))
    }

    fn on_socket_ended(
        &mut self,
        io: &mut dyn Driver,
        exports: &mut Exports,
        error: Option<Errno>,
    ) {
        if self.socket == Socket::Open && self.export().is_some() {
            let reason =
                error.map_or_else(|| "end of stream".to_owned(), |errno| errno.to_string());
            tracing::info!(
                client = self.client.name,
                why = reason,
                "NBD client left without a disconnect request"
            );
        }
        self.close(io, exports);
    }

    fn drop_client(
        &mut self,
        io: &mut dyn Driver,
        exports: &mut Exports,
        reason: &dyn std::fmt::Display,
    ) {
        tracing::warn!(client = self.client.name, why = %reason, "closing an NBD connection");
        self.close(io, exports);
    }

    /// Closes the socket, and drops unread requests and unsent replies. Pieces at the backend run to completion, unless
    /// they wait for space.
    fn close(&mut self, io: &mut dyn Driver, exports: &mut Exports) {
        if matches!(self.socket, Socket::Closing | Socket::Closed) {
            return;
        }
        self.socket = Socket::Closing;
        let freed = self.outbox.clear();
        if let Phase::Transmission(session) = &mut self.phase {
            session.release(exports, freed);
            session.abandon(exports);
        }
        if let Some(timer) = self.timer.take() {
            io.disarm(timer);
        }
        io.submit(self.token, Op::close(self.client.handle));
    }
}
