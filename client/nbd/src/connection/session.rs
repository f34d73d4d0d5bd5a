//! Runs the transmission phase of an NBD connection: reads requests, splits them into *pieces* of bounded size, and
//! submits those to the storage backend as far as the limits allow.

use super::in_flight::InFlight;
use super::inbox::Inbox;
use super::outbox::Outbox;
use super::payload::Payload;
use super::{Pause, Shared};
use crate::backend::{Backend, Demand, ExportId, Outcome, Piece, PieceId};
use crate::budget::{self, BufferCounts};
use crate::exports::{Exports, Transport};
use crate::limits::{
    CONNECTION_BUFFER_BYTES_MAX, CONNECTION_PIECES_MAX, CONNECTION_WAITING_PIECES_MAX,
    EXPORT_PIECES_MAX, EXPORT_SPARE_PIECES, SERVER_WAITING_PIECES_MAX,
};
use crate::proto::reply::Fault;
use crate::proto::request::{Command, HEADER_BYTES, Request};
use crate::proto::{Terms, Violation, gather};
use reactor::{Buf, BufMut, Driver};
use std::collections::BTreeSet;

impl PieceId {
    fn new(connection: u32, (request, index): (u32, u16)) -> Self {
        Self(u64::from(connection) << 48 | u64::from(request) << 16 | u64::from(index))
    }

    pub(crate) const fn connection(self) -> u32 {
        (self.0 >> 48) as u32
    }

    const fn request_and_index(self) -> (u32, u16) {
        (
            (self.0 >> 16 & 0xffff_ffff) as u32,
            (self.0 & 0xffff) as u16,
        )
    }
}

#[derive(Debug)]
pub(super) struct Session {
    connection: u32,
    pub(super) export: ExportId,
    pub(super) terms: Terms,
    write_through: bool,
    /// All older connections that the client has closed have finished their requests.
    may_start: bool,
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    /// What remains to be submitted of the newest request.
    current: Option<Request>,
    /// How much of that the backend has admitted.
    admitted_bytes: u32,
    /// The backend has refused to admit the rest so far.
    pub(super) awaits_admission: bool,
    /// The next piece of a write.
    pub(super) payload: Option<Payload>,
    pub(super) in_flight: InFlight,
    /// Pieces at the backend.
    pub(super) pieces: u32,
    /// Those of them that wait for space.
    waiting: BTreeSet<PieceId>,
    held: BufferCounts,
}

impl Session {
    pub(super) fn new(
        connection: u32,
        export: ExportId,
        terms: Terms,
        transport: Transport,
    ) -> Self {
        Self {
            connection,
            export,
            terms,
            write_through: transport == Transport::Tcp,
            may_start: false,
            header: Vec::with_capacity(HEADER_BYTES),
            current: None,
            admitted_bytes: 0,
            awaits_admission: false,
            payload: None,
            in_flight: InFlight::new(terms.structured_replies),
            pieces: 0,
            waiting: BTreeSet::new(),
            held: BufferCounts::default(),
        }
    }

    pub(super) const fn has_unsubmitted_pieces(&self) -> bool {
        self.current.is_some()
    }

    /// Returns the time since which a buffer has been waiting for the rest of a write's payload.
    pub(super) fn awaits_payload_since_ns(&self) -> Option<u64> {
        let payload = self.payload.as_ref()?;
        (!payload.is_complete()).then_some(payload.since_ns)
    }

    /// Consumes input and submits pieces until it needs more input or reaches a limit.
    pub(super) fn receive(
        &mut self,
        io: &mut dyn Driver,
        shared: &mut Shared<'_>,
        inbox: &mut Inbox,
        outbox: &Outbox,
    ) -> Result<Pause, Violation> {
        if !self.may_start
            && shared
                .exports
                .get_mut(self.export)
                .must_wait(io, self.connection)
        {
            return Ok(Pause::Limit);
        }
        self.may_start = true;
        loop {
            if let Some(request) = self.current {
                match self.advance(io, shared, inbox, request) {
                    Ok(()) => continue,
                    Err(pause) => return Ok(pause),
                }
            }
            if outbox.is_full() || self.in_flight.len() >= self.pieces_max() {
                return Ok(Pause::Limit);
            }
            if !inbox.read(|input| gather(&mut self.header, input, HEADER_BYTES)) {
                return Ok(Pause::Input);
            }
            let request = Request::parse(&self.header, &self.terms)?;
            self.header.clear();
            if request.command == Command::Disconnect {
                return Ok(Pause::Disconnect);
            }
            self.in_flight.begin(request);
            self.current = Some(request);
        }
    }

    /// Returns the limit on pieces and on requests. Pieces that wait for space do not count, so that the connection
    /// reaches the requests behind them, such as the discard that frees space.
    fn pieces_max(&self) -> usize {
        CONNECTION_PIECES_MAX as usize + self.waiting.len()
    }

    /// Returns whether a piece of this command is within the limits of the connection and the export.
    fn may_submit(&self, command: Command, export_pieces: u32, all_waiting: usize) -> bool {
        let needs_space = matches!(
            command,
            Command::Write { .. } | Command::Zero { no_hole: true, .. }
        );
        let own_max = match all_waiting < SERVER_WAITING_PIECES_MAX {
            true => CONNECTION_WAITING_PIECES_MAX,
            false => CONNECTION_PIECES_MAX,
        };
        let may_wait =
            self.pieces < own_max && export_pieces < EXPORT_PIECES_MAX - EXPORT_SPARE_PIECES;
        (self.pieces as usize) < self.pieces_max()
            && export_pieces < EXPORT_PIECES_MAX
            && (may_wait || !needs_space)
    }

    /// Submits the next piece of the newest request.
    fn advance(
        &mut self,
        io: &mut dyn Driver,
        shared: &mut Shared<'_>,
        inbox: &mut Inbox,
        request: Request,
    ) -> Result<(), Pause> {
        let export_pieces = shared.exports.get_mut(self.export).pieces;
        if !self.may_submit(request.command, export_pieces, shared.exports.waiting) {
            return Err(Pause::Limit);
        }
        let (offset_bytes, len_bytes) = (request.offset_bytes, request.first_piece_bytes());
        self.admit(io, shared.backend, request, len_bytes)?;
        let (piece, buffer_bytes) = match request.command {
            Command::Read => {
                let into = self.take_buffer(io, shared.exports, len_bytes)?;
                (Piece::Read { offset_bytes, into }, len_bytes)
            }
            Command::Write { fua } => {
                let data = self.fill(io, shared.exports, inbox, len_bytes)?;
                let fua = fua || self.write_through;
                (
                    Piece::Write {
                        offset_bytes,
                        data,
                        fua,
                    },
                    len_bytes,
                )
            }
            Command::Flush => (Piece::Flush, 0),
            Command::Zero { no_hole, fua } => {
                let fua = fua || self.write_through;
                (
                    Piece::Zero {
                        offset_bytes,
                        len_bytes,
                        no_hole,
                        fua,
                    },
                    0,
                )
            }
            Command::BlockStatus { .. } => (Piece::Allocation { offset_bytes }, 0),
            Command::Invalid(_) => return self.skip_payload(inbox, request),
            Command::Disconnect => unreachable!("it has no pieces"),
        };
        let id = PieceId::new(self.connection, self.in_flight.add_piece(buffer_bytes));
        self.current = request.rest();
        self.admitted_bytes = self.admitted_bytes.saturating_sub(len_bytes);
        if self.current.is_none() {
            self.in_flight.seal();
        }
        self.pieces += 1;
        shared.exports.get_mut(self.export).pieces += 1;
        if let Err(fault) = shared.backend.submit(io, self.export, id, piece) {
            self.complete(shared.exports, id, Err(fault));
        }
        Ok(())
    }

    /// Asks the backend to admit the next piece, unless it has done so. As much is admitted at once as the connection can
    /// buffer, so that a wait never causes a read to be streamed.
    fn admit(
        &mut self,
        io: &mut dyn Driver,
        backend: &mut dyn Backend,
        request: Request,
        piece_bytes: u32,
    ) -> Result<(), Pause> {
        let (demand, bytes) = match request.command {
            Command::Flush | Command::BlockStatus { .. } => (Demand::Other, 0),
            Command::Invalid(_) | Command::Disconnect => return Ok(()),
            _ if self.admitted_bytes >= piece_bytes => return Ok(()),
            Command::Zero { .. } => (Demand::Zero, request.len_bytes),
            Command::Read | Command::Write { .. } => {
                let rest = request.len_bytes - self.admitted_bytes;
                let bytes = rest.min(CONNECTION_BUFFER_BYTES_MAX);
                (Demand::Transfer(bytes), bytes)
            }
        };
        self.awaits_admission = !backend.may_start(io, self.export, self.connection, demand);
        if self.awaits_admission {
            return Err(Pause::Limit);
        }
        self.admitted_bytes += bytes;
        Ok(())
    }

    fn skip_payload(&mut self, inbox: &mut Inbox, mut request: Request) -> Result<(), Pause> {
        inbox.read(|input| {
            let skipped = request
                .len_bytes
                .min(u32::try_from(input.len()).expect("one buffer"));
            *input = &input[skipped as usize..];
            request.len_bytes -= skipped;
        });
        self.current = Some(request).filter(|request| request.len_bytes > 0);
        if self.current.is_some() {
            return Err(Pause::Input);
        }
        self.in_flight.seal();
        Ok(())
    }

    /// Returns the payload of a piece once all of it has arrived.
    fn fill(
        &mut self,
        io: &dyn Driver,
        exports: &mut Exports,
        inbox: &mut Inbox,
        len_bytes: u32,
    ) -> Result<Buf, Pause> {
        let mut payload = match self.payload.take() {
            Some(payload) => payload,
            None => Payload::new(self.take_buffer(io, exports, len_bytes)?, io.now_ns()),
        };
        inbox.read(|input| payload.copy_from(input));
        if !payload.is_complete() {
            self.payload = Some(payload);
            return Err(Pause::Input);
        }
        Ok(payload.finish())
    }

    fn take_buffer(
        &mut self,
        io: &dyn Driver,
        exports: &mut Exports,
        len_bytes: u32,
    ) -> Result<BufMut, Pause> {
        let mut held = self.held;
        held.add(len_bytes);
        if held.bytes() > CONNECTION_BUFFER_BYTES_MAX {
            return Err(Pause::Limit);
        }
        let buffer =
            budget::take(io.arena(), len_bytes, exports, self.export).ok_or(Pause::Limit)?;
        self.held = held;
        Ok(buffer)
    }

    pub(super) fn complete(
        &mut self,
        exports: &mut Exports,
        id: PieceId,
        result: Result<Outcome<'_>, Fault>,
    ) {
        self.pieces -= 1;
        exports.waiting -= usize::from(self.waiting.remove(&id));
        exports.get_mut(self.export).pieces -= 1;
        let freed = self.in_flight.on_piece_done(id.request_and_index(), result);
        self.release(exports, freed);
    }

    pub(super) fn on_waiting(&mut self, exports: &mut Exports, id: PieceId) {
        exports.waiting += usize::from(self.waiting.insert(id));
        let freed = self.in_flight.on_buffer_released(id.request_and_index());
        self.release(exports, freed);
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn cancel_waiting(&mut self, io: &mut dyn Driver, shared: &mut Shared<'_>) {
        shared.exports.waiting -= self.waiting.len();
        for id in std::mem::take(&mut self.waiting) {
            shared.backend.cancel(io, self.export, id);
        }
    }

    /// Subtracts freed buffers from the budgets of the connection, the export and the server.
    pub(super) fn release(&mut self, exports: &mut Exports, freed: BufferCounts) {
        self.held.subtract(freed);
        exports.held.subtract(freed);
        exports.get_mut(self.export).held.subtract(freed);
    }

    /// Drops the unsubmitted work and the unsent replies of a closed connection.
    pub(super) fn abandon(&mut self, exports: &mut Exports) {
        let mut freed = self.in_flight.abandon();
        if let Some(payload) = self.payload.take() {
            freed.add(payload.len_bytes);
        }
        self.release(exports, freed);
        let members = &mut exports.get_mut(self.export).members;
        let member = members
            .iter_mut()
            .find(|member| member.connection == self.connection);
        member.expect("it has joined").socket = None;
    }
}
