//! Performs the app's ops on one secured socket through sends and receives of the inner driver.
//!
//! Each op of the app has at most one inner op at a time, and completes only after that op. The app's limits therefore
//! also bound the inner ops, and a socket is read only while the app has a receive in flight.

use crate::credentials::Credentials;
use crate::failure::{Failure, FailureLog};
use crate::handshake::{Handshake, Outcome, Progress};
use crate::input::Input;
use crate::output::{Offload, Output};
use crate::pool::Pool;
use crate::record::{Cipher, Content};
use crate::token;
use reactor::{Buf, BufMut, Completion, Done, Driver, Errno, Event, Handle, Op, OpId, Token};
use std::collections::VecDeque;
use std::net::SocketAddr;

/// The state that all connections of a reactor share.
pub(crate) struct Shared {
    pub(crate) credentials: Credentials,
    pub(crate) pool: Pool,
    pub(crate) log: FailureLog,
    pub(crate) offload: Option<Offload>,
    /// The slots of the connections for which a worker is encrypting.
    pub(crate) sealing: Vec<u32>,
    /// The completions for the app, in delivery order.
    pub(crate) ready: VecDeque<Completion>,
}

/// An op of the app that has not completed.
pub(crate) struct Pending {
    id: OpId,
    token: Token,
    op: Op,
    inner: Option<OpId>,
    /// The error with which the op completes instead of starting another inner op.
    stop: Option<Errno>,
}

impl Pending {
    pub(crate) const fn new(id: OpId, token: Token, op: Op) -> Self {
        Self {
            id,
            token,
            op,
            inner: None,
            stop: None,
        }
    }
}

fn complete(pending: &mut Option<Pending>, shared: &mut Shared, result: Result<Done, Errno>) {
    let Pending { token, op, .. } = pending.take().expect("an op completes once");
    shared.ready.push_back(Completion {
        token,
        event: Event::Op { op, result },
    });
}

enum State {
    Handshake(Box<Handshake>),
    /// The last bytes of the handshake are being sent. Then it completes with this result.
    LastFlight(Result<Outcome, Errno>),
    Encrypted(Box<Cipher>),
    /// The connection is not encrypted, but bytes that were received during the handshake are left for the app.
    Unencrypted,
    Failed(Errno),
}

pub(crate) struct Connection {
    pub(crate) socket: Handle,
    slot: u32,
    peer: Option<SocketAddr>,
    state: State,
    input: Input,
    /// The app's `Secure` or `Recv`.
    reader: Option<Pending>,
    /// The app's `Send`.
    writer: Option<Pending>,
    output: Output,
    /// The error of an earlier send. Its records are missing from the stream, so no later record could be decrypted.
    send_error: Option<Errno>,
    /// Whether the peer has sent a `close_notify`.
    ended: bool,
    closing: bool,
}

impl Connection {
    pub(crate) fn new(
        slot: u32,
        socket: Handle,
        peer: Option<SocketAddr>,
        handshake: Handshake,
        secure: Pending,
    ) -> Self {
        Self {
            socket,
            slot,
            peer,
            state: State::Handshake(Box::new(handshake)),
            input: Input::default(),
            reader: Some(secure),
            writer: None,
            output: Output::default(),
            send_error: None,
            ended: false,
            closing: false,
        }
    }

    pub(crate) fn is_securing(&self) -> bool {
        matches!(self.state, State::Handshake(_) | State::LastFlight(_))
    }

    /// Returns whether the handshake waits for the CPU budget.
    pub(crate) fn needs_step(&self) -> bool {
        self.is_securing() && self.reader.as_ref().is_some_and(|op| op.inner.is_none())
    }

    /// Returns whether sends go directly to the inner driver.
    pub(crate) fn is_unencrypted(&self) -> bool {
        matches!(self.state, State::Unencrypted)
    }

    /// Returns whether the wrapper can forget the socket.
    pub(crate) fn is_done(&self) -> bool {
        let is_idle = self.reader.is_none() && self.writer.is_none();
        is_idle && (self.closing || (self.is_unencrypted() && !self.input.has_plain()))
    }

    fn report(&self, io: &dyn Driver, shared: &mut Shared, failure: &Failure) -> Errno {
        let credentials = &shared.credentials;
        shared
            .log
            .report(credentials, io.now_ns(), self.peer, failure);
        failure.errno()
    }

    /// Continues the handshake, which has no inner op in flight.
    pub(crate) fn advance(&mut self, io: &mut dyn Driver, shared: &mut Shared, may_step: bool) {
        let State::Handshake(handshake) = &mut self.state else {
            unreachable!("the handshake is in progress")
        };
        let progress = handshake.advance(&mut self.input, &shared.credentials, may_step);
        let output = std::mem::take(&mut handshake.output);
        match progress {
            Ok(Progress::NeedsStep) => return,
            Ok(Progress::NeedsInput) => {}
            Ok(Progress::Done(outcome)) => self.state = State::LastFlight(Ok(outcome)),
            Err(failure) => self.state = State::LastFlight(Err(self.report(io, shared, &failure))),
        }
        let socket = self.socket;
        let next = if !output.is_empty() {
            let len_bytes = u32::try_from(output.len()).expect("a flight is short");
            shared.pool.take_for_output(len_bytes).map(|mut buffer| {
                buffer.bytes_mut().copy_from_slice(&output);
                let parts = vec![buffer.freeze()];
                Op::Send { socket, parts }
            })
        } else if matches!(self.state, State::Handshake(_)) {
            let window = self.input.lend_for_handshake(&mut shared.pool);
            window.map(|window| recv(socket, window))
        } else {
            return self.end_handshake(shared, None);
        };
        match next {
            Ok(op) => self.submit_for_reader(io, op),
            Err(errno) => self.end_handshake(shared, Some(errno)),
        }
    }

    fn submit_for_reader(&mut self, io: &mut dyn Driver, op: Op) {
        let reader = self.reader.as_mut().expect("the app's op is in flight");
        reader.inner = Some(io.submit(token::of_connection(self.slot), op));
    }

    /// Completes the app's `Secure` with the handshake's own error, or else with `error`, or else with success.
    fn end_handshake(&mut self, shared: &mut Shared, error: Option<Errno>) {
        let result = match (
            std::mem::replace(&mut self.state, State::Unencrypted),
            error,
        ) {
            (State::LastFlight(Err(errno)), _) | (_, Some(errno)) => Err(errno),
            (State::LastFlight(Ok(outcome)), None) => Ok(outcome),
            (_, None) => unreachable!("the handshake has no result"),
        };
        let credentials = &shared.credentials;
        let peer = result.map(|outcome| match outcome {
            Outcome::Plaintext => {
                credentials.count(|counters| counters.plaintext += 1);
                self.input.raw_is_plain();
                None
            }
            Outcome::Clear(peer) => {
                credentials.count(|counters| counters.clear += 1);
                self.input.raw_is_plain();
                Some(peer)
            }
            Outcome::Encrypted(peer, cipher) => {
                credentials.count(|counters| counters.encrypted += 1);
                self.state = State::Encrypted(cipher);
                Some(peer)
            }
        });
        if let Err(errno) = peer {
            (self.state, self.input) = (State::Failed(errno), Input::default());
        }
        complete(&mut self.reader, shared, peer.map(Done::Secured));
    }

    fn on_handshake_op(
        &mut self,
        io: &mut dyn Driver,
        shared: &mut Shared,
        result: Result<Done, Errno>,
    ) {
        let secure = self.reader.as_mut().expect("the app's op is in flight");
        secure.inner = None;
        if let Some(errno) = secure.stop {
            return self.end_handshake(shared, Some(errno));
        }
        let error = match result {
            Ok(Done::Bytes(0)) => Some(Errno::CONNECTION_RESET),
            other => other.err(),
        };
        match (&self.state, error) {
            (State::Handshake(_), None) => self.advance(io, shared, false),
            (State::Handshake(handshake), Some(errno)) => {
                if errno != Errno::CANCELED && !handshake.is_unused() {
                    self.report(io, shared, &Failure::Disconnected(errno));
                }
                self.end_handshake(shared, error);
            }
            (_, error) => self.end_handshake(shared, error),
        }
    }

    /// Ends the handshake with a timeout.
    pub(crate) fn time_out(&mut self, io: &mut dyn Driver, shared: &mut Shared) {
        if self.reader.as_ref().is_some_and(|op| op.stop.is_none()) {
            let errno = self.report(io, shared, &Failure::Timeout);
            self.stop_reader(io, shared, errno);
        }
    }

    pub(crate) fn stop_reader(&mut self, io: &mut dyn Driver, shared: &mut Shared, errno: Errno) {
        let Some(reader) = &mut self.reader else {
            return;
        };
        reader.stop.get_or_insert(errno);
        match reader.inner {
            Some(inner) => io.cancel(inner),
            None => self.end_handshake(shared, Some(errno)),
        }
    }

    /// Cancels the app's op with this ID, if it is still in flight.
    pub(crate) fn cancel(&mut self, io: &mut dyn Driver, shared: &mut Shared, id: OpId) {
        if self.reader.as_ref().is_some_and(|reader| reader.id == id) {
            self.stop_reader(io, shared, Errno::CANCELED);
        } else if let Some(writer) = self.writer.as_mut().filter(|writer| writer.id == id) {
            writer.stop = Some(Errno::CANCELED);
            match writer.inner {
                Some(inner) => io.cancel(inner),
                None => self.cancel_sealing(shared),
            }
        }
    }

    /// Cancels the app's send if a worker is encrypting a part of it. This waits for the worker.
    pub(crate) fn cancel_sealing(&mut self, shared: &mut Shared) {
        if self.output.discard_task() {
            shared.sealing.retain(|slot| *slot != self.slot);
            self.end_send(shared, Err(Errno::CANCELED));
        }
    }

    /// Prepares for the app's `Close`, which cancels the inner ops.
    pub(crate) fn close(&mut self, shared: &mut Shared) {
        self.closing = true;
        self.cancel_sealing(shared);
        if self.needs_step() {
            self.end_handshake(shared, Some(Errno::CANCELED));
        }
        for pending in self.reader.iter_mut().chain(&mut self.writer) {
            pending.stop.get_or_insert(Errno::CANCELED);
        }
    }

    /// Handles the completion of an inner op.
    pub(crate) fn on_op(
        &mut self,
        io: &mut dyn Driver,
        shared: &mut Shared,
        op: Op,
        result: Result<Done, Errno>,
    ) {
        let is_send = matches!(op, Op::Send { .. });
        if let Op::Recv { into, .. } = op {
            let received_bytes = if let Ok(Done::Bytes(n)) = result {
                n
            } else {
                0
            };
            self.input.take_back(into.0, received_bytes);
        } else if let Op::Send { mut parts, .. } = op {
            parts.clear();
            self.output.spare_parts = parts;
        }
        if self.is_securing() {
            self.on_handshake_op(io, shared, result);
        } else if is_send {
            self.send_error = result.err();
            self.continue_send(io, shared);
        } else if matches!(result, Ok(Done::Bytes(1..))) {
            self.continue_receive(io, shared);
        } else {
            complete(&mut self.reader, shared, result);
        }
    }

    pub(crate) fn receive(&mut self, io: &mut dyn Driver, shared: &mut Shared, receive: Pending) {
        assert!(
            self.reader.replace(receive).is_none(),
            "reactor-tls: a receive while a handshake or another receive is in flight on the socket"
        );
        self.continue_receive(io, shared);
    }

    /// Completes the app's receive from the buffered bytes if there are any, and otherwise reads from the socket.
    fn continue_receive(&mut self, io: &mut dyn Driver, shared: &mut Shared) {
        let mut reader = self.reader.take().expect("the app's op is in flight");
        let Op::Recv { into, .. } = &mut reader.op else {
            unreachable!("the handshake is complete")
        };
        let mut len = 0;
        for window in std::iter::once(&mut into.0).chain(&mut into.1) {
            len += self.read(io, shared, window.bytes_mut());
        }
        let stop = reader.stop;
        self.reader = Some(reader);
        let result = match (&self.state, stop) {
            _ if len > 0 || self.ended => Ok(Done::Bytes(u32::try_from(len).expect("two windows"))),
            (&State::Failed(errno), _) | (_, Some(errno)) => Err(errno),
            (State::Encrypted(_), None) => match self.input.lend_for_records(&mut shared.pool) {
                Ok(window) => return self.submit_for_reader(io, recv(self.socket, window)),
                Err(errno) => Err(errno),
            },
            (_, None) => panic!("an empty receive"),
        };
        complete(&mut self.reader, shared, result);
    }

    /// Fills `into` with plaintext, as far as complete records are buffered. Returns the number of bytes.
    fn read(&mut self, io: &dyn Driver, shared: &mut Shared, into: &mut [u8]) -> usize {
        let mut len = self.input.read_plain(into);
        while len < into.len()
            && !self.ended
            && let State::Encrypted(cipher) = &mut self.state
        {
            match self.input.open_record(cipher) {
                Ok(None) => break,
                Ok(Some(Content::Data(_))) => len += self.input.read_plain(&mut into[len..]),
                Ok(Some(Content::KeyUpdate)) => {}
                Ok(Some(Content::End)) => self.ended = true,
                Err(error) => {
                    let errno = self.report(io, shared, &Failure::CorruptRecord(error));
                    self.state = State::Failed(errno);
                }
            }
        }
        len
    }

    pub(crate) fn send(&mut self, io: &mut dyn Driver, shared: &mut Shared, send: Pending) {
        assert!(
            !self.is_securing() && self.writer.is_none(),
            "reactor-tls: a send while a handshake or another send is in flight on the socket"
        );
        self.output.begin(total_bytes(parts_of(&send)));
        self.writer = Some(send);
        self.continue_send(io, shared);
    }

    /// Encrypts and sends the next bytes of the app's send, or completes it.
    fn continue_send(&mut self, io: &mut dyn Driver, shared: &mut Shared) {
        let writer = self.writer.as_mut().expect("the app's op is in flight");
        writer.inner = None;
        let plaintext = parts_of(writer);
        let result = match (&mut self.state, self.send_error, writer.stop) {
            (_, Some(errno), _) => Err(errno),
            _ if !self.output.has_plaintext() => Ok(Done::Bytes(total_bytes(plaintext))),
            (&mut State::Failed(errno), ..) | (_, _, Some(errno)) => Err(errno),
            (State::Encrypted(cipher), ..) => {
                let (pool, offload) = (&mut shared.pool, shared.offload.as_ref());
                let sealed = self.output.seal(cipher, pool, offload, plaintext);
                if cipher.key_updates > 0 {
                    let key_updates = std::mem::take(&mut cipher.key_updates);
                    let credentials = &shared.credentials;
                    credentials.count(|counters| counters.key_updates += key_updates);
                }
                match sealed {
                    Ok(Some(parts)) => return self.submit_for_writer(io, parts),
                    Ok(None) => return shared.sealing.push(self.slot),
                    Err(errno) => Err(errno),
                }
            }
            _ => unreachable!("only an encrypted connection handles sends"),
        };
        self.end_send(shared, result);
    }

    /// Sends the ciphertext of a worker that has finished. Returns whether the worker is still busy.
    pub(crate) fn poll_sealing(&mut self, io: &mut dyn Driver) -> bool {
        if let Some(parts) = self.output.take_sealed() {
            self.submit_for_writer(io, parts);
        }
        self.output.has_task()
    }

    fn submit_for_writer(&mut self, io: &mut dyn Driver, parts: Vec<Buf>) {
        let writer = self.writer.as_mut().expect("the app's op is in flight");
        let (socket, token) = (self.socket, token::of_connection(self.slot));
        writer.inner = Some(io.submit(token, Op::Send { socket, parts }));
    }

    fn end_send(&mut self, shared: &mut Shared, result: Result<Done, Errno>) {
        self.send_error = result.err().map(|errno| match errno {
            Errno::CANCELED => Errno::CONNECTION_RESET,
            other => other,
        });
        complete(&mut self.writer, shared, result);
    }
}

fn recv(socket: Handle, window: BufMut) -> Op {
    Op::Recv {
        socket,
        into: (window, None),
    }
}

fn parts_of(send: &Pending) -> &[Buf] {
    let Op::Send { parts, .. } = &send.op else {
        unreachable!("the op is a send")
    };
    parts
}

fn total_bytes(parts: &[Buf]) -> u32 {
    parts.iter().map(Buf::len_bytes).sum()
}
