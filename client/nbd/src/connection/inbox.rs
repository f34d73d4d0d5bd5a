//! The receive buffer of a connection.

use reactor::BufMut;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(super) struct Inbox {
    /// `None` while a receive operation owns the buffer.
    buffer: Option<BufMut>,
    unread: Range<usize>,
    /// The bytes that another server received before it handed the connection over. They may not fit into the buffer,
    /// which stays empty until they have been read.
    carried: VecDeque<u8>,
}

impl Inbox {
    pub(super) fn new(buffer: BufMut, carried: Vec<u8>) -> Self {
        Self {
            buffer: Some(buffer),
            unread: 0..0,
            carried: carried.into(),
        }
    }

    pub(super) const fn is_receiving(&self) -> bool {
        self.buffer.is_none()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unread.is_empty() && self.carried.is_empty()
    }

    /// Lets `consume` take bytes from the front of what is unread.
    pub(super) fn read<T>(&mut self, consume: impl FnOnce(&mut &[u8]) -> T) -> T {
        if !self.carried.is_empty() {
            let mut input = &*self.carried.make_contiguous();
            let result = consume(&mut input);
            let remaining = input.len();
            self.carried.drain(..self.carried.len() - remaining);
            return result;
        }
        let buffer = self.buffer.as_ref();
        let mut input = buffer.map_or(&[][..], |buffer| &buffer.bytes()[self.unread.clone()]);
        let result = consume(&mut input);
        self.unread.start = self.unread.end - input.len();
        result
    }

    /// Hands out the buffer for the next receive, once everything in it has been read.
    pub(super) fn lend(&mut self) -> Option<BufMut> {
        let is_empty = self.is_empty();
        self.buffer.take_if(|_| is_empty)
    }

    pub(super) fn refill(&mut self, buffer: BufMut, received_bytes: u32) {
        self.unread = 0..received_bytes as usize;
        self.buffer = Some(buffer);
    }
}
