//! The buffer of one piece of a write, while its bytes arrive.
//!
//! Small pieces are copied out of the connection's receive buffer, because one receive then takes many requests. A large
//! piece needs a receive of its own anyway, so what is missing of it is received in place.

use crate::limits::COPIED_BYTES_MAX;
use reactor::{Buf, BufMut};

#[derive(Debug)]
pub(super) struct Payload {
    received: BufMut,
    /// The rest of the buffer. `None` while a receive operation owns it.
    missing: Option<BufMut>,
    pub(super) len_bytes: u32,
    /// When the buffer was taken.
    pub(super) since_ns: u64,
}

impl Payload {
    pub(super) fn new(mut buffer: BufMut, now_ns: u64) -> Self {
        Self {
            len_bytes: buffer.len_bytes(),
            received: buffer.split_to(0),
            missing: Some(buffer),
            since_ns: now_ns,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.received.len_bytes() == self.len_bytes
    }

    /// Moves the missing bytes from the front of `input`, as far as it has them.
    pub(super) fn copy_from(&mut self, input: &mut &[u8]) {
        let Some(mut missing) = self.missing.take() else {
            assert!(input.is_empty(), "no input arrives during a receive");
            return;
        };
        let (taken, rest) = input.split_at(missing.bytes().len().min(input.len()));
        missing.bytes_mut()[..taken.len()].copy_from_slice(taken);
        *input = rest;
        self.refill(missing, u32::try_from(taken.len()).expect("one buffer"));
    }

    /// Hands out the rest of the buffer for a receive, if the piece is large and incomplete.
    pub(super) fn lend(&mut self) -> Option<BufMut> {
        let is_large = self.len_bytes > COPIED_BYTES_MAX;
        self.missing
            .take_if(|missing| is_large && !missing.is_empty())
    }

    /// Takes back the rest of the buffer, whose first `received_bytes` are now filled.
    pub(super) fn refill(&mut self, mut missing: BufMut, received_bytes: u32) {
        self.received.join(missing.split_to(received_bytes));
        self.missing = Some(missing);
    }

    pub(super) fn finish(self) -> Buf {
        assert!(self.is_complete());
        self.received.freeze()
    }
}
