//! The state machine of the ublk request path. It tracks each tag (request slot) of a device from fetch to commit, and
//! is modelled in TLA+ as `UblkDrv`.
//!
//! ```text
//!            Mapped            Offered (flush, discard, zeroes) ──────────────┐
//! Unfetched ───────► Fetching ───────► Wanting ──► CopyingIn ──► Serving ◄────┘
//!                       │     Offered     │  (write)                │ ▲
//!                       │                 └──────────(read)─────────┼─┘
//!             Withdrawn │                                 Completed │ read, without a fault
//!                       ▼                                     ┌─────┴──────► CopyingOut
//!                   Withdrawn ◄─────── Committing ◄───────────┴──────────────────┘
//!                           Withdrawn      │ Offered: as from Fetching
//! ```
//!
//! The state machine guarantees that:
//!
//! * the driver gets exactly one fetch per tag, and then exactly one commit per request;
//! * no command is issued for a withdrawn tag;
//! * each request is passed to the owner exactly once, and its result is committed even while the device is stopping,
//!   because the driver waits for it;
//! * requests that wait for a buffer get one in arrival order.
//!
//! The caller must report one event for each command that it is told to issue, and one result for each request that it
//! is given.
//!
//! This module holds no payloads and has no timers. A request may take indefinitely long, because the volume is
//! responsible for timeouts.

use crate::limits::{BLOCK_SECTORS, IO_BYTES_MAX, RANGE_BYTES_MAX, SECTOR_BYTES};
use crate::status::{Fault, commit_result};
use crate::uapi::{self, IoDesc};
use std::collections::VecDeque;

/// The index of a tag among all tags of a device: queue × depth + tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TagIndex(pub u32);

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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagState {
    /// No fetch has been issued for the tag yet.
    Unfetched,
    /// Idle: the first fetch is pending in the driver.
    Fetching,
    Wanting(Request),
    /// The payload of a write is being copied from the kernel into its buffer.
    CopyingIn(Request),
    /// The owner has the request and has not completed it.
    Serving(Request),
    /// The payload of a read is being copied to the kernel.
    CopyingOut(Request),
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
    Offered {
        tag: TagIndex,
        desc: IoDesc,
    },
    /// A fetch or commit was aborted because the device is stopping.
    Withdrawn {
        tag: TagIndex,
    },
    /// A fetch or commit failed with an unexpected error.
    Refused {
        tag: TagIndex,
        /// Positive error number.
        code: i32,
    },
    BufferTaken {
        tag: TagIndex,
    },
    BufferDenied {
        tag: TagIndex,
    },
    /// The copy of a write's payload has ended. `complete` says whether it succeeded.
    CopiedIn {
        tag: TagIndex,
        complete: bool,
    },
    Completed {
        tag: TagIndex,
        result: Result<(), Fault>,
    },
    /// The copy of a read's payload has ended. `complete` says whether it succeeded.
    CopiedOut {
        tag: TagIndex,
        complete: bool,
    },
    /// An event loop iteration has ended, so buffers may have become free.
    IterationEnded,
    /// The device is growing. Requests for its new blocks are valid from now on.
    Grown {
        size_blocks: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagEffect {
    Fetch {
        tag: TagIndex,
    },
    /// Try to allocate a buffer. The shell must answer immediately with `BufferTaken` or `BufferDenied`.
    TakeBuffer {
        tag: TagIndex,
        len_bytes: u32,
    },
    /// Copy the payload from the kernel into the tag's buffer.
    CopyIn {
        tag: TagIndex,
    },
    /// Pass the request to the owner, with its buffer if it has one.
    Dispatch {
        tag: TagIndex,
        request: Request,
    },
    /// Copy the payload from the tag's buffer to the kernel.
    CopyOut {
        tag: TagIndex,
    },
    /// Drop the tag's buffer, if any, and issue a commit.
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
    /// Tags in `Wanting`, oldest first.
    waiting: VecDeque<TagIndex>,
    /// Whether the oldest waiting tag has been denied a buffer since the last `IterationEnded`.
    starved: bool,
    withdrawn_count: u32,
    size_blocks: u64,
}

impl Tags {
    /// Creates the state of a device's tags, all unfetched.
    pub fn new(count: u32, size_blocks: u64) -> Self {
        assert!(count > 0, "a device without tags");
        Self {
            states: (0..count).map(|_| TagState::Unfetched).collect(),
            waiting: VecDeque::with_capacity(count as usize),
            starved: false,
            withdrawn_count: 0,
            size_blocks,
        }
    }

    pub fn state(&self, tag: TagIndex) -> TagState {
        self.states[tag.0 as usize]
    }

    pub fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether the owner has any request that it has not completed.
    pub fn is_serving(&self) -> bool {
        self.states
            .iter()
            .any(|state| matches!(state, TagState::Serving(_)))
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
            TagEvent::BufferTaken { tag } => self.on_buffer_taken(tag, out),
            TagEvent::BufferDenied { tag } => self.on_buffer_denied(tag),
            TagEvent::CopiedIn { tag, complete } => self.on_copied_in(tag, complete, out),
            TagEvent::Completed { tag, result } => self.on_completed(tag, result, out),
            TagEvent::CopiedOut { tag, complete } => self.on_copied_out(tag, complete, out),
            TagEvent::IterationEnded => {
                self.starved = false;
                self.request_next_buffer(out);
            }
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
        match parse(desc, self.size_blocks) {
            Err(fault) => self.commit(tag, Err(fault), out),
            Ok(request) if request.payload_bytes() == 0 => self.dispatch(tag, request, out),
            Ok(request) => {
                self.set(tag, TagState::Wanting(request));
                self.waiting.push_back(tag);
                if self.waiting.len() == 1 {
                    self.request_next_buffer(out);
                }
            }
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

    fn on_buffer_taken(&mut self, tag: TagIndex, out: &mut Vec<TagEffect>) {
        assert_eq!(
            self.waiting.pop_front(),
            Some(tag),
            "buffers go to the oldest"
        );
        let TagState::Wanting(request) = self.state(tag) else {
            panic!("tag {} got a buffer in state {:?}", tag.0, self.state(tag));
        };
        if let Request::Write { .. } = request {
            self.set(tag, TagState::CopyingIn(request));
            out.push(TagEffect::CopyIn { tag });
        } else {
            self.dispatch(tag, request, out);
        }
        self.request_next_buffer(out);
    }

    fn on_buffer_denied(&mut self, tag: TagIndex) {
        assert_eq!(self.waiting.front(), Some(&tag), "not the oldest tag");
        self.starved = true;
    }

    fn on_copied_in(&mut self, tag: TagIndex, complete: bool, out: &mut Vec<TagEffect>) {
        let TagState::CopyingIn(request) = self.state(tag) else {
            panic!("tag {} was copied in state {:?}", tag.0, self.state(tag));
        };
        if complete {
            self.dispatch(tag, request, out);
        } else {
            self.commit(tag, Err(Fault::Io), out);
        }
    }

    fn on_completed(&mut self, tag: TagIndex, result: Result<(), Fault>, out: &mut Vec<TagEffect>) {
        let TagState::Serving(request) = self.state(tag) else {
            panic!("tag {} was answered in state {:?}", tag.0, self.state(tag));
        };
        match (request, result) {
            (Request::Read { .. }, Ok(())) => {
                self.set(tag, TagState::CopyingOut(request));
                out.push(TagEffect::CopyOut { tag });
            }
            (_, Ok(())) => self.commit(tag, Ok(request.payload_bytes()), out),
            (_, Err(fault)) => self.commit(tag, Err(fault), out),
        }
    }

    fn on_copied_out(&mut self, tag: TagIndex, complete: bool, out: &mut Vec<TagEffect>) {
        let TagState::CopyingOut(request) = self.state(tag) else {
            panic!("tag {} was copied in state {:?}", tag.0, self.state(tag));
        };
        let outcome = if complete {
            Ok(request.payload_bytes())
        } else {
            Err(Fault::Io)
        };
        self.commit(tag, outcome, out);
    }

    fn request_next_buffer(&mut self, out: &mut Vec<TagEffect>) {
        let Some(&tag) = self.waiting.front() else {
            return;
        };
        let TagState::Wanting(request) = self.state(tag) else {
            panic!(
                "tag {} waits for a buffer in state {:?}",
                tag.0,
                self.state(tag)
            );
        };
        if !self.starved {
            out.push(TagEffect::TakeBuffer {
                tag,
                len_bytes: request.payload_bytes(),
            });
        }
    }

    fn dispatch(&mut self, tag: TagIndex, request: Request, out: &mut Vec<TagEffect>) {
        self.set(tag, TagState::Serving(request));
        out.push(TagEffect::Dispatch { tag, request });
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
        assert!(self.waiting.len() <= self.states.len());
        if cfg!(debug_assertions) {
            let count =
                |wanted: fn(&TagState) -> bool| self.states.iter().filter(|s| wanted(s)).count();
            assert_eq!(
                count(|s| matches!(s, TagState::Wanting(_))),
                self.waiting.len()
            );
            assert_eq!(
                count(|s| *s == TagState::Withdrawn),
                self.withdrawn_count as usize
            );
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
