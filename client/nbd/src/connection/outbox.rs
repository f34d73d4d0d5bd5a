//! The send queue of a connection. Headers are copied into one buffer per send; the payload of reads is not copied.

use crate::budget::BufferCounts;
use crate::limits::{BACKLOG_BYTES_MAX, SEND_BYTES_MAX};
use reactor::{Buf, BufMut, SEND_PARTS_MAX};
use std::collections::VecDeque;

#[derive(Debug)]
pub(super) struct Outbox {
    /// Encoded headers that have not been sent. Append to this.
    pub(super) headers: Vec<u8>,
    /// Header bytes sent so far.
    headers_sent: usize,
    /// Each payload with the number of header bytes before it, counted from the start of the connection.
    payloads: VecDeque<(usize, Buf)>,
    /// Shared with the send in flight, if there is one.
    buffer: Option<Buf>,
    /// `None` while a send operation owns the list.
    parts: Option<Vec<Buf>>,
    /// The payloads of the send in flight.
    sending: BufferCounts,
}

impl Outbox {
    pub(super) fn new(buffer: BufMut) -> Self {
        Self {
            headers: Vec::new(),
            headers_sent: 0,
            payloads: VecDeque::new(),
            buffer: Some(buffer.freeze()),
            parts: Some(Vec::new()),
            sending: BufferCounts::default(),
        }
    }

    pub(super) fn push_payload(&mut self, data: Buf) {
        self.payloads
            .push_back((self.headers_sent + self.headers.len(), data));
    }

    /// Returns whether the backlog of replies is full. The server then stops reading the client's requests.
    pub(super) const fn is_full(&self) -> bool {
        self.headers.len() >= BACKLOG_BYTES_MAX
    }

    pub(super) const fn is_sending(&self) -> bool {
        self.parts.is_none()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.payloads.is_empty()
    }

    /// Returns the parts of the next send, unless one is in flight or there is nothing to send.
    pub(super) fn next_send(&mut self) -> Option<Vec<Buf>> {
        if self.is_empty() {
            return None;
        }
        let mut parts = self.parts.take()?;
        let buffer = self
            .buffer
            .take()
            .and_then(|buffer| buffer.try_unfreeze().ok());
        let mut buffer = buffer.expect("no send is in flight");
        let copied = self.headers.len().min(buffer.bytes().len());
        buffer.bytes_mut()[..copied].copy_from_slice(&self.headers[..copied]);
        let buffer = buffer.freeze();
        let (mut at, mut payload_bytes) = (0, 0);
        while parts.len() + 2 <= SEND_PARTS_MAX && payload_bytes < SEND_BYTES_MAX {
            let payload = self
                .payloads
                .pop_front_if(|(before, _)| *before - self.headers_sent <= copied);
            let end = payload
                .as_ref()
                .map_or(copied, |(before, _)| before - self.headers_sent);
            if end > at {
                let [start, len] =
                    [at, end - at].map(|n| u32::try_from(n).expect("within the buffer"));
                parts.push(buffer.slice(start, len));
                at = end;
            }
            let Some((_, data)) = payload else { break };
            payload_bytes += data.len_bytes();
            self.sending.add(data.len_bytes());
            parts.push(data);
        }
        self.headers.drain(..at);
        self.headers_sent += at;
        self.buffer = Some(buffer);
        Some(parts)
    }

    /// Records the end of a send. Returns the payload buffers that are now free.
    pub(super) fn on_sent(&mut self, mut parts: Vec<Buf>) -> BufferCounts {
        parts.clear();
        self.parts = Some(parts);
        std::mem::take(&mut self.sending)
    }

    /// Drops what has not been sent. Returns the payload buffers that are free now.
    pub(super) fn clear(&mut self) -> BufferCounts {
        self.headers.clear();
        let mut freed = BufferCounts::default();
        self.payloads
            .drain(..)
            .for_each(|(_, data)| freed.add(data.len_bytes()));
        freed
    }
}
