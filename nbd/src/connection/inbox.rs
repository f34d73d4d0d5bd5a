//! The receive buffer of a connection.

use reactor::BufMut;
use std::ops::Range;

#[derive(Debug)]
pub(super) struct Inbox {
    /// `None` while a receive operation owns the buffer.
    buffer: Option<BufMut>,
    unread: Range<usize>,
}

impl Inbox {
    pub(super) const fn new(buffer: BufMut) -> Self {
        Self {
            buffer: Some(buffer),
            unread: 0..0,
        }
    }

    pub(super) const fn is_receiving(&self) -> bool {
        self.buffer.is_none()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    /// Lets `consume` take bytes from the front of what is unread.
    pub(super) fn read<T>(&mut self, consume: impl FnOnce(&mut &[u8]) -> T) -> T {
        let buffer = self.buffer.as_ref();
        let mut input = buffer.map_or(&[][..], |buffer| &buffer.bytes()[self.unread.clone()]);
        let result = consume(&mut input);
        self.unread.start = self.unread.end - input.len();
        result
    }

    /// Hands out the buffer for the next receive, once everything in it has been read.
    pub(super) fn lend(&mut self) -> Option<BufMut> {
        self.buffer.take_if(|_| self.unread.is_empty())
    }

    pub(super) fn refill(&mut self, buffer: BufMut, received_bytes: u32) {
        self.unread = 0..received_bytes as usize;
        self.buffer = Some(buffer);
    }
}
