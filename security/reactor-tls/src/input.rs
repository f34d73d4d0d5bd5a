//! The receive buffer of a connection. Records are decrypted in place, and their plaintext is copied to the app.

use crate::limits::{HANDSHAKE_BYTES, LARGE_BYTES, QUIET_RECEIVES, SMALL_INPUT_BYTES};
use crate::pool::Pool;
use crate::record::{Cipher, Content, HEADER_BYTES, RECORD_BYTES_MAX, record_bytes};
use reactor::{BufMut, Errno};
use std::ops::Range;

#[derive(Debug, Default)]
pub(crate) struct Input {
    /// The whole buffer, or only the part up to the end of `raw` while a receive is in flight.
    buffer: Option<BufMut>,
    /// The bytes that are ready for the app. They precede `raw`.
    plain: Range<usize>,
    /// The bytes that were received and not yet processed.
    raw: Range<usize>,
    /// Whether the last receive filled the buffer, so that more bytes are probably waiting.
    was_filled: bool,
    /// The number of small receives after which the connection no longer counts as busy.
    busy_for: u8,
}

impl Input {
    pub(crate) fn raw(&mut self) -> &mut [u8] {
        let buffer = self.buffer.as_mut();
        buffer.map_or(&mut [], |buffer| &mut buffer.bytes_mut()[self.raw.clone()])
    }

    pub(crate) fn consume_raw(&mut self, len: usize) {
        self.raw.start += len;
        assert!(self.raw.start <= self.raw.end);
    }

    /// Declares the unprocessed bytes to be plaintext, on a connection that continues without encryption.
    pub(crate) fn raw_is_plain(&mut self) {
        self.plain = self.raw.clone();
        self.raw.start = self.raw.end;
    }

    pub(crate) fn has_plain(&self) -> bool {
        !self.plain.is_empty()
    }

    /// Moves plaintext to `into` and returns the number of bytes.
    pub(crate) fn read_plain(&mut self, into: &mut [u8]) -> usize {
        let Some(buffer) = &self.buffer else { return 0 };
        let len = into.len().min(self.plain.len());
        into[..len].copy_from_slice(&buffer.bytes()[self.plain.start..][..len]);
        self.plain.start += len;
        len
    }

    /// Decrypts the next record, or returns `None` if it is incomplete. All earlier plaintext must have been read.
    pub(crate) fn open_record(
        &mut self,
        cipher: &mut Cipher,
    ) -> Result<Option<Content>, rustls::Error> {
        assert!(!self.has_plain());
        let raw = self.raw();
        let Some(len) = record_bytes(raw) else {
            return Ok(None);
        };
        if len > RECORD_BYTES_MAX {
            return Err(rustls::Error::PeerSentOversizedRecord);
        }
        let Some(record) = raw.get_mut(..len) else {
            return Ok(None);
        };
        let content = cipher.open(record)?;
        if let Content::Data(data_len) = content {
            let start = self.raw.start + HEADER_BYTES;
            self.plain = start..start + data_len;
        }
        self.consume_raw(len);
        Ok(Some(content))
    }

    /// Returns the window for the next receive of a handshake. Less than [`HANDSHAKE_BYTES`] must be unprocessed.
    pub(crate) fn lend_for_handshake(&mut self, pool: &mut Pool) -> Result<BufMut, Errno> {
        self.lend(pool, HANDSHAKE_BYTES)
    }

    /// Returns the window for the next receive of records. Less than one record must be unprocessed.
    pub(crate) fn lend_for_records(&mut self, pool: &mut Pool) -> Result<BufMut, Errno> {
        let is_long = record_bytes(self.raw()).is_some_and(|len| len > SMALL_INPUT_BYTES as usize);
        if is_long || self.was_filled || (self.busy_for > 0 && pool.can_spare_large()) {
            self.lend(pool, LARGE_BYTES)
        } else {
            self.lend(pool, SMALL_INPUT_BYTES)
        }
    }

    /// Moves the unprocessed bytes to the front of a buffer of `capacity_bytes`, and returns the rest of that buffer.
    fn lend(&mut self, pool: &mut Pool, capacity_bytes: u32) -> Result<BufMut, Errno> {
        assert!(!self.has_plain());
        let len = self.raw.len();
        let reusable = self.buffer.take_if(|old| old.len_bytes() == capacity_bytes);
        let mut buffer = if let Some(mut buffer) = reusable {
            if self.raw.start > 0 {
                buffer.bytes_mut().copy_within(self.raw.clone(), 0);
            }
            buffer
        } else {
            let mut buffer = pool.take_for_input(capacity_bytes)?;
            buffer.bytes_mut()[..len].copy_from_slice(self.raw());
            buffer
        };
        (self.plain, self.raw) = (0..0, 0..len);
        self.buffer = Some(buffer.split_to(u32::try_from(len).expect("within the buffer")));
        Ok(buffer)
    }

    /// Takes back the window of a receive, which now begins with `received_bytes` new bytes.
    pub(crate) fn take_back(&mut self, window: BufMut, received_bytes: u32) {
        self.was_filled = received_bytes == window.len_bytes();
        self.raw.end += received_bytes as usize;
        self.busy_for = if self.raw.end >= SMALL_INPUT_BYTES as usize {
            QUIET_RECEIVES
        } else {
            self.busy_for.saturating_sub(1)
        };
        let buffer = self.buffer.as_mut();
        buffer.expect("the window was lent").join(window);
    }
}
