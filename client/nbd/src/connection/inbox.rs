//! The receive buffer of a connection.

use super::payload::Payload;
use crate::proto::request::HEADER_BYTES;
use reactor::BufMut;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(super) struct Inbox {
    /// `None` while a receive operation owns the buffer.
    buffer: Option<BufMut>,
    /// The end of the buffer, while a receive operation owns only its start.
    withheld: Option<BufMut>,
    unread: Range<usize>,
    /// The bytes that another server received before it handed the connection over. They may not fit into the buffer,
    /// which stays empty until they have been read.
    carried: VecDeque<u8>,
}

impl Inbox {
    pub(super) fn new(buffer: BufMut, carried: Vec<u8>) -> Self {
        Self {
            buffer: Some(buffer),
            withheld: None,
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

    /// Hands out the windows for the next receive, once all earlier input has been read. If `payload` is received in
    /// place, only a header's length is received after it, so that the next payload need not be copied either.
    pub(super) fn lend(
        &mut self,
        payload: Option<&mut Payload>,
    ) -> Option<(BufMut, Option<BufMut>)> {
        let is_empty = self.is_empty();
        let mut buffer = self.buffer.take_if(|_| is_empty)?;
        let Some(missing) = payload.and_then(Payload::lend) else {
            return Some((buffer, None));
        };
        let header = buffer.split_to(u32::try_from(HEADER_BYTES).expect("28"));
        self.withheld = Some(buffer);
        Some((missing, Some(header)))
    }

    /// Takes back the windows of a receive. The payload is gone if the connection was closed meanwhile.
    pub(super) fn refill(
        &mut self,
        windows: (BufMut, Option<BufMut>),
        mut received_bytes: u32,
        payload: Option<&mut Payload>,
    ) {
        self.buffer = Some(match windows {
            (buffer, None) => buffer,
            (missing, Some(mut buffer)) => {
                let payload_bytes = received_bytes.min(missing.len_bytes());
                received_bytes -= payload_bytes;
                if let Some(payload) = payload {
                    payload.refill(missing, payload_bytes);
                }
                buffer.join(self.withheld.take().expect("the buffer was split"));
                buffer
            }
        });
        self.unread = 0..received_bytes as usize;
    }
}
