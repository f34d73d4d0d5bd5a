//! The state machine of the ublk request path. It tracks each tag (request slot) of a device from fetch to commit, and
//! is modelled in TLA+ as `UblkDrv`.
//!
//! A request consists of *pieces*, which the owner serves independently. A read or write has one piece for each buffer
//! that it needs, and every other request has one piece.
//!
//! ```text
//! tag:    Unfetched ──► Fetching ──► Busy ◄──► Committing
//!                          └──► Withdrawn ◄────────┘
//!
//! piece of a write:  Wanting ──► CopyingIn ──► Serving ─────────────────► Done
//! piece of a read:   Wanting ────────────────► Serving ──► CopyingOut ──► Done
//! any other piece:                             Serving ─────────────────► Done
//! ```
//!
//! The state machine guarantees that:
//!
//! * the driver gets exactly one fetch per tag, and then exactly one commit per request;
//! * no command is issued for a withdrawn tag;
//! * each piece is passed to the owner exactly once, unless its payload cannot be copied;
//! * a request is committed when all its pieces are done, even while the device is stopping, and fails if any of them
//!   has failed;
//! * no more pieces of reads and writes are in progress than the device has tags;
//! * requests with one piece get their buffers in arrival order, and so do larger ones. The two kinds alternate.
//!
//! The caller must report one event for each command that it is told to issue, and one result for each piece that it
//! is given. It must offer a buffer to [`Tags::next_waiting`] before it sleeps.
//!
//! This module holds no payloads and has no timers. A request may take indefinitely long, because the volume is
//! responsible for timeouts.

use crate::limits::{
    BLOCK_BYTES, BLOCK_SECTORS, IO_BYTES_MAX, PIECE_BYTES_MAX, PIECES_MAX, RANGE_BYTES_MAX,
    SECTOR_BYTES,
};
use crate::status::{Fault, commit_result};
use crate::uapi::{self, IoDesc};
use std::collections::VecDeque;
use std::ops::Range;

/// The index of a tag among all tags of a device: queue × depth + tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TagIndex(pub u32);

/// Identifies a piece of the request that a tag has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    pub tag: TagIndex,
    pub nth: u8,
}

impl Piece {
    pub const fn first(tag: TagIndex) -> Self {
        Self { tag, nth: 0 }
    }

    pub const fn to_bits(self) -> u32 {
        (self.tag.0 << 8) | self.nth as u32
    }

    pub const fn from_bits(bits: u32) -> Self {
        Self {
            tag: TagIndex(bits >> 8),
            nth: bits.to_le_bytes()[0],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    Read {
        offset_bytes: u64,
        len_bytes: u32,
    },
    Write {
        offset_bytes: u64,
        len_bytes: u32,
        fua: bool,
    },
    /// Make durable all writes that completed before this request was passed to the owner.
    Flush,
    /// The data in the range is no longer needed.
    Discard {
        offset_bytes: u64,
        len_bytes: u32,
    },
    /// The range reads as zeroes afterwards.
    WriteZeroes {
        offset_bytes: u64,
        len_bytes: u32,
        no_unmap: bool,
        fua: bool,
    },
}

impl Request {
    /// Returns the length of the request's payload, in bytes.
    pub fn payload_bytes(self) -> u32 {
        match self {
            Self::Read { len_bytes, .. } | Self::Write { len_bytes, .. } => len_bytes,
            Self::Flush | Self::Discard { .. } | Self::WriteZeroes { .. } => 0,
        }
    }

    /// Returns by how much the first piece is shortened, so that no two pieces share a block. A shared block would be
    /// written in two steps, and a crash could tear it.
    fn skew_bytes(self) -> u32 {
        if let Self::Read {
            offset_bytes,
            len_bytes,
        }
        | Self::Write {
            offset_bytes,
            len_bytes,
            ..
        } = self
            && len_bytes > PIECE_BYTES_MAX
        {
            return u32::try_from(offset_bytes % u64::from(BLOCK_BYTES))
                .expect("less than a block");
        }
        0
    }

    fn piece_count(self) -> u8 {
        let count = (self.skew_bytes() + self.payload_bytes()).div_ceil(PIECE_BYTES_MAX);
        u8::try_from(count.max(1)).expect("at most PIECES_MAX")
    }

    /// Returns the bytes of the payload that belong to a piece.
    fn span(self, nth: u8) -> Range<u32> {
        let start = |nth: u8| (u32::from(nth) * PIECE_BYTES_MAX).saturating_sub(self.skew_bytes());
        start(nth)..start(nth + 1).min(self.payload_bytes())
    }

    /// Returns a piece as a request of its own.
    fn piece(mut self, nth: u8) -> Self {
        let span = self.span(nth);
        if let Self::Read {
            offset_bytes,
            len_bytes,
        }
        | Self::Write {
            offset_bytes,
            len_bytes,
            ..
        } = &mut self
        {
            *offset_bytes += u64::from(span.start);
            *len_bytes = span.end - span.start;
        }
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PieceState {
    /// The piece waits for a buffer.
    Wanting,
    /// The payload of a write is being copied from the kernel into its buffer.
    CopyingIn,
    /// The owner has the piece and has not completed it.
    Serving,
    /// The payload of a read is being copied to the kernel.
    CopyingOut,
    Done,
}

/// A request between its delivery and its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    request: Request,
    /// The entries after the request's last piece are `Done`.
    pub pieces: [PieceState; PIECES_MAX],
    /// The first fault of any piece.
    result: Result<(), Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagState {
    /// No fetch has been issued for the tag yet.
    Unfetched,
    /// Idle: the first fetch is pending in the driver.
    Fetching,
    Busy(Progress),
    /// Idle: a commit of the previous request, which also fetches the next one, is pending in the driver.
    Committing,
    /// The driver aborted the tag or refused its command. The tag is never used again.
    Withdrawn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagEvent {
    /// The descriptor array is mapped, so the tags can be fetched.
    Mapped,
    /// A fetch or commit completed with a request.
    Offered { tag: TagIndex, desc: IoDesc },
    /// A fetch or commit was aborted because the device is stopping.
    Withdrawn { tag: TagIndex },
    /// A fetch or commit failed with an unexpected error.
    Refused {
        tag: TagIndex,
        /// Positive error number.
        code: i32,
    },
    /// The caller has a buffer for [`Tags::next_waiting`].
    BufferTaken,
    /// The copy of a write's payload has ended. `complete` says whether it succeeded.
    CopiedIn { piece: Piece, complete: bool },
    Completed {
        piece: Piece,
        result: Result<(), Fault>,
    },
    /// The copy of a read's payload has ended. `complete` says whether it succeeded.
    CopiedOut { piece: Piece, complete: bool },
    /// The device is growing. Requests for its new blocks are valid from now on.
    Grown { size_blocks: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagEffect {
    Fetch {
        tag: TagIndex,
    },
    /// Copy the request's payload from `start_bytes` on into the piece's buffer.
    CopyIn {
        piece: Piece,
        start_bytes: u32,
    },
    /// Pass the piece to the owner as `request`, with its buffer if it has one.
    Dispatch {
        piece: Piece,
        request: Request,
    },
    /// Copy the piece's buffer to the request's payload at `start_bytes`.
    CopyOut {
        piece: Piece,
        start_bytes: u32,
    },
    Commit {
        tag: TagIndex,
        /// A byte count, or a negative error number.
        result: i32,
    },
    /// All tags are withdrawn, so no further request can arrive.
    AllWithdrawn,
    /// A tag has failed permanently, and its requests would hang.
    TagFailed {
        tag: TagIndex,
        /// Positive error number.
        code: i32,
    },
}

/// The maximum number of effects of one event, except for [`TagEvent::Mapped`], which has one per tag.
pub const EFFECTS_PER_EVENT_MAX: usize = 2;

#[derive(Debug)]
pub struct Tags {
    states: Box<[TagState]>,
    /// The pieces in `Wanting`, oldest first: those of requests with one piece, and those of larger requests. In a
    /// single queue, a small request could wait for eight pieces of every other tag.
    waiting: [VecDeque<Piece>; 2],
    /// The queue that gets the next buffer, unless it is empty.
    preferred_queue: usize,
    /// The number of pieces that have been given a buffer and are not done.
    started_count: usize,
    withdrawn_count: u32,
    size_blocks: u64,
}

impl Tags {
    /// Creates the state of a device's tags, all unfetched.
    pub fn new(count: u32, size_blocks: u64) -> Self {
        assert!(count > 0, "a device without tags");
        Self {
            states: (0..count).map(|_| TagState::Unfetched).collect(),
            waiting: Default::default(),
            preferred_queue: 0,
            started_count: 0,
            withdrawn_count: 0,
            size_blocks,
        }
    }

    pub fn state(&self, tag: TagIndex) -> TagState {
        self.states[tag.0 as usize]
    }

    /// Returns the piece that may take a buffer now, and its length in bytes.
    pub fn next_waiting(&self) -> Option<(Piece, u32)> {
        let piece = self.waiting[self.next_queue()?][0];
        let request = self.request_of(piece, PieceState::Wanting);
        Some((piece, request.piece(piece.nth).payload_bytes()))
    }

    /// Returns whether any piece has no buffer yet, even if it may not take one now.
    pub fn has_waiting_pieces(&self) -> bool {
        self.waiting.iter().any(|queue| !queue.is_empty())
    }

    /// Returns whether any piece has been given a buffer and is not done.
    pub const fn has_started_pieces(&self) -> bool {
        self.started_count > 0
    }

    fn next_queue(&self) -> Option<usize> {
        if self.started_count == self.states.len() {
            return None;
        }
        let queues = [self.preferred_queue, 1 - self.preferred_queue];
        queues
            .into_iter()
            .find(|queue| !self.waiting[*queue].is_empty())
    }

    pub fn size_blocks(&self) -> u64 {
        self.size_blocks
    }

    /// Handles one event. Panics if the event is impossible in the tag's state, which is a bug in the caller.
    pub fn step(&mut self, event: TagEvent, out: &mut Vec<TagEffect>) {
        let before = out.len();
        match event {
            TagEvent::Mapped => self.on_mapped(out),
            TagEvent::Offered { tag, desc } => self.on_offered(tag, desc, out),
            TagEvent::Withdrawn { tag } => self.on_withdrawn(tag, out),
            TagEvent::Refused { tag, code } => {
                out.push(TagEffect::TagFailed { tag, code });
                self.on_withdrawn(tag, out);
            }
            TagEvent::BufferTaken => self.on_buffer_taken(out),
            TagEvent::CopiedIn { piece, complete } => self.on_copied_in(piece, complete, out),
            TagEvent::Completed { piece, result } => self.on_completed(piece, result, out),
            TagEvent::CopiedOut { piece, complete } => self.on_copied_out(piece, complete, out),
            TagEvent::Grown { size_blocks } => {
                // Never shrink. A resize that the kernel refused may be followed by a smaller one.
                self.size_blocks = self.size_blocks.max(size_blocks);
            }
        }
        assert!(event == TagEvent::Mapped || out.len() - before <= EFFECTS_PER_EVENT_MAX);
        self.check_invariants();
    }

    fn on_mapped(&mut self, out: &mut Vec<TagEffect>) {
        for (state, index) in self.states.iter_mut().zip(0u32..) {
            assert_eq!(*state, TagState::Unfetched, "tag {index} is fetched once");
            *state = TagState::Fetching;
            out.push(TagEffect::Fetch {
                tag: TagIndex(index),
            });
        }
    }

    fn on_offered(&mut self, tag: TagIndex, desc: IoDesc, out: &mut Vec<TagEffect>) {
        self.assert_with_driver(tag);
        let request = match parse(desc, self.size_blocks) {
            Ok(request) => request,
            Err(fault) => return self.commit(tag, Err(fault), out),
        };
        let count = request.piece_count();
        let mut progress = Progress {
            request,
            pieces: [PieceState::Done; PIECES_MAX],
            result: Ok(()),
        };
        progress.pieces[..usize::from(count)].fill(PieceState::Wanting);
        self.set(tag, TagState::Busy(progress));
        if request.payload_bytes() == 0 {
            self.dispatch(Piece::first(tag), request, out);
        } else {
            self.waiting[usize::from(count > 1)].extend((0..count).map(|nth| Piece { tag, nth }));
        }
    }

    fn on_withdrawn(&mut self, tag: TagIndex, out: &mut Vec<TagEffect>) {
        self.assert_with_driver(tag);
        self.set(tag, TagState::Withdrawn);
        self.withdrawn_count += 1;
        if self.withdrawn_count as usize == self.states.len() {
            out.push(TagEffect::AllWithdrawn);
        }
    }

    fn on_buffer_taken(&mut self, out: &mut Vec<TagEffect>) {
        let queue = self.next_queue().expect("a piece may take a buffer");
        let piece = self.waiting[queue].pop_front().expect("not empty");
        self.preferred_queue = 1 - queue;
        self.started_count += 1;
        let request = self.request_of(piece, PieceState::Wanting);
        if let Request::Write { .. } = request {
            self.advance(piece, PieceState::CopyingIn);
            let start_bytes = request.span(piece.nth).start;
            out.push(TagEffect::CopyIn { piece, start_bytes });
        } else {
            self.dispatch(piece, request, out);
        }
    }

    fn on_copied_in(&mut self, piece: Piece, complete: bool, out: &mut Vec<TagEffect>) {
        let request = self.request_of(piece, PieceState::CopyingIn);
        if complete {
            self.dispatch(piece, request, out);
        } else {
            self.finish(piece, Err(Fault::Io), out);
        }
    }

    fn on_completed(&mut self, piece: Piece, result: Result<(), Fault>, out: &mut Vec<TagEffect>) {
        let request = self.request_of(piece, PieceState::Serving);
        if let (Request::Read { .. }, Ok(())) = (request, result) {
            self.advance(piece, PieceState::CopyingOut);
            let start_bytes = request.span(piece.nth).start;
            out.push(TagEffect::CopyOut { piece, start_bytes });
        } else {
            self.finish(piece, result, out);
        }
    }

    fn on_copied_out(&mut self, piece: Piece, complete: bool, out: &mut Vec<TagEffect>) {
        self.request_of(piece, PieceState::CopyingOut);
        let result = if complete { Ok(()) } else { Err(Fault::Io) };
        self.finish(piece, result, out);
    }

    fn dispatch(&mut self, piece: Piece, whole: Request, out: &mut Vec<TagEffect>) {
        self.advance(piece, PieceState::Serving);
        let request = whole.piece(piece.nth);
        out.push(TagEffect::Dispatch { piece, request });
    }

    /// Ends a piece. A failed request also waits for its other pieces: after the commit, their copies would access the
    /// tag's next request, and their writes could overwrite newer data.
    fn finish(&mut self, piece: Piece, result: Result<(), Fault>, out: &mut Vec<TagEffect>) {
        let progress = self.advance(piece, PieceState::Done);
        progress.result = progress.result.and(result);
        let progress = *progress;
        let payload_bytes = progress.request.payload_bytes();
        self.started_count -= usize::from(payload_bytes > 0);
        if progress.pieces == [PieceState::Done; PIECES_MAX] {
            self.commit(piece.tag, progress.result.map(|()| payload_bytes), out);
        }
    }

    /// Returns the whole request of a piece. Panics unless the piece is in the expected state.
    fn request_of(&self, piece: Piece, expected: PieceState) -> Request {
        let state = &self.states[piece.tag.0 as usize];
        if let TagState::Busy(progress) = state
            && progress.pieces[usize::from(piece.nth)] == expected
        {
            return progress.request;
        }
        panic!("{piece:?} should be in state {expected:?}, but its tag is {state:?}");
    }

    fn advance(&mut self, piece: Piece, to: PieceState) -> &mut Progress {
        let TagState::Busy(progress) = &mut self.states[piece.tag.0 as usize] else {
            panic!("{piece:?} belongs to no request");
        };
        progress.pieces[usize::from(piece.nth)] = to;
        progress
    }

    fn commit(&mut self, tag: TagIndex, outcome: Result<u32, Fault>, out: &mut Vec<TagEffect>) {
        self.set(tag, TagState::Committing);
        out.push(TagEffect::Commit {
            tag,
            result: commit_result(outcome),
        });
    }

    fn set(&mut self, tag: TagIndex, state: TagState) {
        let slot = &mut self.states[tag.0 as usize];
        assert_ne!(*slot, TagState::Withdrawn, "tag {} was withdrawn", tag.0);
        *slot = state;
    }

    fn assert_with_driver(&self, tag: TagIndex) {
        assert!(
            matches!(self.state(tag), TagState::Fetching | TagState::Committing),
            "the driver answered for tag {} in state {:?}",
            tag.0,
            self.state(tag)
        );
    }

    fn check_invariants(&self) {
        assert!(self.started_count <= self.states.len());
        if cfg!(debug_assertions) {
            let (mut wanting, mut withdrawn) = (0, 0);
            for state in &self.states {
                withdrawn += u32::from(*state == TagState::Withdrawn);
                if let TagState::Busy(Progress { pieces, .. }) = state {
                    wanting += pieces.iter().filter(|p| **p == PieceState::Wanting).count();
                }
            }
            assert_eq!(wanting, self.waiting[0].len() + self.waiting[1].len());
            assert_eq!(withdrawn, self.withdrawn_count);
        }
    }
}

/// Decodes a request descriptor. The driver should respect the device's limits; a request that exceeds them fails and
/// accesses no data. The owner of the device checks alignment to its logical sectors.
pub(crate) fn parse(desc: IoDesc, size_blocks: u64) -> Result<Request, Fault> {
    let op = desc.op_flags & uapi::OP_MASK;
    if op == uapi::OP_FLUSH {
        return Ok(Request::Flush);
    }
    let end = desc.start_sector.checked_add(u64::from(desc.nr_sectors));
    let is_inside = end.is_some_and(|end| end <= size_blocks * u64::from(BLOCK_SECTORS));
    let len_bytes = desc.nr_sectors.saturating_mul(SECTOR_BYTES);
    if len_bytes == 0 || !is_inside {
        return Err(Fault::Io);
    }
    let offset_bytes = desc.start_sector * u64::from(SECTOR_BYTES);
    let fua = desc.op_flags & uapi::IO_F_FUA != 0;
    let (request, bytes_max) = match op {
        uapi::OP_READ => (
            Request::Read {
                offset_bytes,
                len_bytes,
            },
            IO_BYTES_MAX,
        ),
        uapi::OP_WRITE => (
            Request::Write {
                offset_bytes,
                len_bytes,
                fua,
            },
            IO_BYTES_MAX,
        ),
        uapi::OP_DISCARD => (
            Request::Discard {
                offset_bytes,
                len_bytes,
            },
            RANGE_BYTES_MAX,
        ),
        uapi::OP_WRITE_ZEROES => {
            let no_unmap = desc.op_flags & uapi::IO_F_NOUNMAP != 0;
            (
                Request::WriteZeroes {
                    offset_bytes,
                    len_bytes,
                    no_unmap,
                    fua,
                },
                RANGE_BYTES_MAX,
            )
        }
        _ => return Err(Fault::NotSupported),
    };
    if len_bytes > bytes_max {
        Err(Fault::Io)
    } else {
        Ok(request)
    }
}

#[cfg(test)]
mod test;
