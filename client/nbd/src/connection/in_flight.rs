//! Tracks the NBD requests of one connection from the arrival of their header until their reply is sent. Each request
//! is split into *pieces*, which the storage backend executes separately.
//!
//! A request is answered when all its pieces have completed. The exception is a read that is larger than the buffers
//! that the connection may hold. It is *streamed*: each piece is sent as soon as those before it have been sent. That
//! begins only when no other request is in flight, because nothing else can be sent in the middle of a simple reply.

use super::outbox::Outbox;
use crate::backend::Outcome;
use crate::budget::BufferCounts;
use crate::proto::reply::{self, Fault};
use crate::proto::request::{Command, Request};
use reactor::Buf;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug)]
enum State {
    AtBackend,
    /// A piece of a read that waits to be sent.
    Read(Buf),
    Ended,
}

#[derive(Debug)]
struct Entry {
    request: Request,
    /// The pieces submitted so far, each with the length of its buffer; zero if it has none.
    pieces: SmallVec<(u32, State), 1>,
    at_backend: u32,
    /// No more pieces follow.
    is_sealed: bool,
    /// Pieces that have been sent, and their bytes.
    sent: (usize, u32),
    fault: Option<Fault>,
    /// The encoded reply to a block status query.
    status: Vec<u8>,
}

/// A read failed after the header of its simple reply had announced success. The connection must be closed.
#[derive(Debug)]
pub(super) struct LateError;

#[derive(Debug)]
pub(super) struct InFlight {
    structured: bool,
    entries: BTreeMap<u32, Entry>,
    /// The key of the newest request.
    newest: u32,
    /// Requests that are ready for their reply, in the order in which they became ready.
    complete: VecDeque<u32>,
    streaming: Option<u32>,
}

impl InFlight {
    pub(super) fn new(structured: bool) -> Self {
        Self {
            structured,
            entries: BTreeMap::new(),
            newest: 0,
            complete: VecDeque::new(),
            streaming: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds a request. Pieces belong to it until [`Self::seal`].
    pub(super) fn begin(&mut self, request: Request) {
        self.newest = self.newest.wrapping_add(1);
        while self.entries.contains_key(&self.newest) {
            self.newest = self.newest.wrapping_add(1);
        }
        let fault = if let Command::Invalid(fault) = request.command {
            Some(fault)
        } else {
            None
        };
        let entry = Entry {
            request,
            pieces: SmallVec::new(),
            at_backend: 0,
            is_sealed: false,
            sent: (0, 0),
            fault,
            status: Vec::new(),
        };
        self.entries.insert(self.newest, entry);
    }

    /// Adds a piece to the newest request. Returns the request's key and the piece's index.
    pub(super) fn add_piece(&mut self, buffer_bytes: u32) -> (u32, u16) {
        let entry = self.entries.get_mut(&self.newest).expect("not sealed");
        let index = u16::try_from(entry.pieces.len()).expect("a request has at most 257 pieces");
        entry.pieces.push((buffer_bytes, State::AtBackend));
        entry.at_backend += 1;
        (self.newest, index)
    }

    pub(super) fn seal(&mut self) {
        let entry = self.entries.get_mut(&self.newest).expect("sealed once");
        entry.is_sealed = true;
        if entry.at_backend == 0 {
            self.complete.push_back(self.newest);
        }
    }

    /// Records that the backend has released the buffer of an outstanding piece. Returns that buffer, if it had one.
    pub(super) fn on_buffer_released(&mut self, (key, index): (u32, u16)) -> BufferCounts {
        let entry = self.entries.get_mut(&key);
        let entry = entry.expect("a request outlives its pieces");
        let mut freed = BufferCounts::default();
        if let buffer_bytes @ 1.. = std::mem::take(&mut entry.pieces[usize::from(index)].0) {
            freed.add(buffer_bytes);
        }
        freed
    }

    /// Records the result of a piece. Returns the payload buffers that are now free.
    pub(super) fn on_piece_done(
        &mut self,
        (key, index): (u32, u16),
        result: Result<Outcome<'_>, Fault>,
    ) -> BufferCounts {
        let mut freed = BufferCounts::default();
        let entry = self
            .entries
            .get_mut(&key)
            .expect("a request outlives its pieces");
        let (buffer_bytes, state) = &mut entry.pieces[usize::from(index)];
        assert!(matches!(state, State::AtBackend), "a piece completes once");
        *state = State::Ended;
        let request = entry.request;
        match (request.command, result) {
            (_, Err(fault)) => entry.fault = entry.fault.or(Some(fault)),
            (Command::Read, Ok(Outcome::Read(data))) => *state = State::Read(data.freeze()),
            (Command::BlockStatus { one_extent }, Ok(Outcome::Allocation(next_data))) => {
                let range = request.offset_bytes
                    ..request.offset_bytes + u64::from(request.first_piece_bytes());
                reply::block_status(
                    &mut entry.status,
                    request.cookie,
                    range,
                    one_extent,
                    next_data,
                );
            }
            (Command::Write { .. } | Command::Zero { .. } | Command::Flush, Ok(Outcome::Done)) => {}
            (command, Ok(outcome)) => unreachable!("{command:?} completed with {outcome:?}"),
        }
        if *buffer_bytes > 0 && matches!(state, State::Ended) {
            freed.add(*buffer_bytes);
        }
        entry.at_backend -= 1;
        if entry.fault.is_some() {
            entry.drop_data(&mut freed);
        }
        if entry.at_backend == 0 && entry.is_sealed {
            self.complete.push_back(key);
        }
        freed
    }

    /// Encodes every reply that can be sent now.
    pub(super) fn reply(&mut self, out: &mut Outbox) -> Result<(), LateError> {
        loop {
            if let Some(key) = self.streaming {
                let entry = self.entries.get_mut(&key).expect("it is streamed");
                entry.send_data(self.structured, out);
                if entry.at_backend > 0 || !entry.is_sealed {
                    return Ok(());
                }
                self.complete.retain(|other| *other != key);
                self.complete.push_front(key);
                self.streaming = None;
            }
            while let Some(key) = self.complete.pop_front() {
                let entry = self.entries.remove(&key).expect("answered once");
                entry.finish(self.structured, out)?;
            }
            let only = self
                .entries
                .first_key_value()
                .filter(|_| self.entries.len() == 1);
            match only.filter(|(_, entry)| entry.is_partly_submitted_read()) {
                Some((key, _)) => self.streaming = Some(*key),
                None => return Ok(()),
            }
        }
    }

    /// Discards the replies of a closed connection. Returns the payload buffers that are now free.
    pub(super) fn abandon(&mut self) -> BufferCounts {
        let mut freed = BufferCounts::default();
        for entry in self.entries.values_mut() {
            entry.fault = Some(Fault::Io);
            entry.drop_data(&mut freed);
        }
        freed
    }
}

impl Entry {
    /// A read that still waits for its first piece does not count, because it may yet get all its buffers at once.
    fn is_partly_submitted_read(&self) -> bool {
        self.request.command == Command::Read && !self.is_sealed && !self.pieces.is_empty()
    }

    fn drop_data(&mut self, freed: &mut BufferCounts) {
        for (buffer_bytes, state) in &mut self.pieces {
            if matches!(state, State::Read(_)) {
                *state = State::Ended;
                freed.add(*buffer_bytes);
            }
        }
    }

    /// Sends the pieces of a read in order, as far as they have completed.
    fn send_data(&mut self, structured: bool, out: &mut Outbox) {
        let Request {
            cookie,
            offset_bytes,
            len_bytes,
            ..
        } = self.request;
        while let Some((_, state @ State::Read(_))) = self.pieces.get_mut(self.sent.0)
            && let State::Read(data) = std::mem::replace(state, State::Ended)
        {
            let (index, before) = self.sent;
            self.sent = (index + 1, before + data.len_bytes());
            if structured {
                let (offset, is_last) =
                    (offset_bytes + u64::from(before), self.sent.1 == len_bytes);
                reply::data_chunk(&mut out.headers, cookie, offset, data.len_bytes(), is_last);
            } else if index == 0 {
                reply::simple(&mut out.headers, cookie, None);
            }
            out.push_payload(data);
        }
    }

    fn finish(mut self, structured: bool, out: &mut Outbox) -> Result<(), LateError> {
        let cookie = self.request.cookie;
        match (self.request.command, self.fault) {
            (_, Some(fault)) if structured => reply::error_chunk(&mut out.headers, cookie, fault),
            (_, Some(_)) if self.sent.0 > 0 => return Err(LateError),
            (Command::Read, None) => self.send_data(structured, out),
            (Command::BlockStatus { .. }, None) => out.headers.append(&mut self.status),
            (_, fault) => reply::simple(&mut out.headers, cookie, fault),
        }
        Ok(())
    }
}
