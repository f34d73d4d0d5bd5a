//! Finds the records in the journal's ring.
//!
//! Records are read in sequence from the tail. The first record without a valid copy ends the log, unless a later
//! record proves that it was once durable. In that case an acknowledged change is lost.

use super::format::journal::{RecordCopy, RecordHead, claimed_bytes, decode, false_headers};
use super::journal::Tail;
use crate::limits::RECORD_BYTES_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::BLOCK_BYTES;
use std::borrow::Cow;
use std::ops::Range;

const BLOCK: usize = BLOCK_BYTES as usize;
const COPY_BYTES_MAX: usize = RECORD_BYTES_MAX as usize;

pub(super) struct Record {
    pub(super) head: RecordHead,
    pub(super) entries: Vec<u8>,
    /// The position of an invalid copy of the record, in bytes from the tail.
    pub(super) bad_copy: Option<Range<u64>>,
}

/// What the reader found.
pub(super) enum Next {
    Record(Record),
    /// The reader needs more data, or has reached the end of the ring.
    More,
    /// Record `sequence` is corrupt, although record `proof` shows that it was durable.
    Corrupt {
        sequence: u64,
        proof: u64,
    },
}

/// The answer depends on a part of the ring that has not been read yet.
struct NeedsMore;

/// A valid copy of a record.
struct ValidCopy<'a> {
    head: RecordHead,
    entries: Cow<'a, [u8]>,
    len: usize,
}

/// Walks once around the ring, beginning at the tail.
#[derive(Debug)]
pub(super) struct JournalReader {
    ring_bytes: u64,
    tail: Tail,
    store: [u8; 16],
    /// The sequence number of the next record.
    expected: u64,
    /// Bytes from the tail to the first unread byte of `buffer`.
    at: u64,
    buffer: Vec<u8>,
    /// Bytes of `buffer` that have been consumed.
    consumed: usize,
    /// The distance in bytes from the tail to the end of the log, once the end has been found.
    ended: Option<u64>,
    /// The offsets in the ring of the false headers that were found.
    pub(super) false_headers: Vec<u64>,
}

impl JournalReader {
    pub(super) const fn new(ring_bytes: u64, tail: Tail, store: [u8; 16]) -> Self {
        let expected = tail.sequence;
        Self {
            ring_bytes,
            tail,
            store,
            expected,
            at: 0,
            buffer: Vec::new(),
            consumed: 0,
            ended: None,
            false_headers: Vec::new(),
        }
    }

    /// Returns the offset and length of the next piece of the ring to read.
    pub(super) fn wanted(&self, most: u32) -> Option<(u64, u32)> {
        let read = self.fed_bytes();
        let left = self.ring_bytes - read;
        let offset = (self.tail.offset + read) % self.ring_bytes;
        let len = left.min(self.ring_bytes - offset).min(most.into());
        (len > 0).then(|| (offset, u32::try_from(len).expect("at most `most`")))
    }

    pub(super) fn feed(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        self.buffer.extend_from_slice(bytes);
    }

    fn unread(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    fn skip(&mut self, len: usize) {
        self.consumed += len;
        self.at += len as u64;
    }

    /// Skips a valid record, and notes the false headers in it.
    fn skip_record(&mut self, head: RecordHead, len: usize) {
        let start = self.tail.offset + self.at;
        // Records are written one at a time, so the store has not written this one.
        let is_false = head.sequence > self.expected;
        self.false_headers.extend(is_false.then_some(start));
        if head.copy == RecordCopy::Only || self.ended.is_some() {
            let inner = false_headers(&self.buffer[self.consumed..][..len], self.store);
            self.false_headers.extend(inner.map(|at| start + at));
        }
        self.skip(len);
    }

    /// Returns the distance from the tail to the first byte that the reader has not received.
    pub(super) fn fed_bytes(&self) -> u64 {
        self.at + self.unread().len() as u64
    }

    /// Returns the distance from the tail to the end of the last record that was found.
    pub(super) fn log_bytes(&self) -> u64 {
        self.ended.unwrap_or(self.at)
    }

    /// Returns `len` bytes that begin `ahead` bytes after the current position, or `None` if they pass the tail.
    fn peek(&self, ahead: usize, len: usize) -> Result<Option<&[u8]>, NeedsMore> {
        if self.at + (ahead + len) as u64 > self.ring_bytes {
            return Ok(None);
        }
        self.unread()
            .get(ahead..ahead + len)
            .map(Some)
            .ok_or(NeedsMore)
    }

    fn copy_at(&self, ahead: usize) -> Result<Option<ValidCopy<'_>>, NeedsMore> {
        let block = self.peek(ahead, BLOCK)?;
        let Some(len) = block.and_then(|block| claimed_bytes(block, self.store)) else {
            return Ok(None);
        };
        let len = len as usize;
        let decoded = self
            .peek(ahead, len)?
            .and_then(|bytes| decode(bytes, self.store).ok());
        Ok(decoded.map(|(head, entries)| ValidCopy { head, entries, len }))
    }

    /// Returns the second copy of the expected record, if it is valid and has this length.
    fn second_copy(&self, len: usize) -> Result<Option<ValidCopy<'_>>, NeedsMore> {
        let wanted = (self.expected, RecordCopy::Second, len);
        Ok(self
            .copy_at(len)?
            .filter(|c| (c.head.sequence, c.head.copy, c.len) == wanted))
    }

    /// Returns the expected record, and the number of bytes that its copies occupy.
    fn expected_record(&self) -> Result<Option<(Record, usize)>, NeedsMore> {
        let found = |copy: ValidCopy<'_>, bad_at: Option<usize>| {
            let bad_at = bad_at.map(|ahead| self.at + ahead as u64);
            let bad_copy = bad_at.map(|at| at..at + copy.len as u64);
            let record = Record {
                head: copy.head,
                entries: copy.entries.into_owned(),
                bad_copy,
            };
            let copies = if copy.head.copy == RecordCopy::Only {
                1
            } else {
                2
            };
            let len = copies * copy.len;
            Ok(self.peek(0, len)?.map(|_| (record, len)))
        };
        if let Some(first) = self
            .copy_at(0)?
            .filter(|c| c.head.sequence == self.expected)
        {
            let len = first.len;
            let is_whole = first.head.copy == RecordCopy::Only || self.second_copy(len)?.is_some();
            return found(first, (!is_whole).then_some(len));
        }
        // A damaged header cannot tell the length. The nearest copy wins, because the remains of an earlier, torn record
        // with this sequence number can only lie beyond the record that replaced it.
        for len in (BLOCK..=COPY_BYTES_MAX).step_by(BLOCK) {
            if let Some(second) = self
                .second_copy(len)?
                .filter(|_| enabled(Mechanism::RecordCopy))
            {
                return found(second, Some(0));
            }
        }
        Ok(None)
    }

    pub(super) fn next_record(&mut self) -> Next {
        if self.ended.is_none() {
            match self.expected_record() {
                Ok(Some((record, len))) => {
                    self.expected += 1;
                    self.skip_record(record.head, len);
                    return Next::Record(record);
                }
                Ok(None) => self.ended = Some(self.at),
                Err(NeedsMore) => return Next::More,
            }
        }
        self.find_proof()
    }

    /// Searches the rest of the ring for a record that was written after the missing one was durable.
    fn find_proof(&mut self) -> Next {
        while self.unread().len() >= BLOCK {
            let found = self.copy_at(0).map(|copy| copy.map(|it| (it.head, it.len)));
            match found {
                Ok(Some((head, len))) => {
                    let (sequence, proof) = (self.expected, head.sequence);
                    if proof > sequence && head.proven >= sequence {
                        return Next::Corrupt { sequence, proof };
                    }
                    self.skip_record(head, len);
                }
                Ok(None) => self.skip(BLOCK),
                Err(NeedsMore) => break,
            }
        }
        Next::More
    }

    /// Returns the position at which the next record will be written.
    pub(super) fn head(&self) -> Tail {
        Tail {
            sequence: self.expected,
            offset: (self.tail.offset + self.log_bytes()) % self.ring_bytes,
        }
    }
}
