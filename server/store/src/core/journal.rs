//! The journal writer. Entries are collected in draft records, and one record is written at a time (group commit). To
//! wait for an entry to become durable, a caller waits for its ticket.

use super::format::entry::Entry;
use super::format::geometry::JOURNAL_OFFSET;
use super::format::journal::{
    RECORD_ENTRIES_MAX, RecordCopy, RecordHead, encode, false_headers, record_bytes,
};
use super::format::superblock::Superblock;
use shardmap::units::BLOCK_BYTES;
use std::collections::VecDeque;

/// The sequence number of a journal entry. Entries become durable in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(pub(super) u64);

impl Ticket {
    pub(super) const fn successor(self) -> Self {
        Self(self.0 + 1)
    }
}

#[derive(Debug, Default)]
struct Draft {
    entries: Vec<u8>,
    last: Ticket,
    /// The record becomes durable by a device flush, and takes no further entries.
    needs_flush: bool,
}

#[derive(Debug)]
struct Running {
    last: Ticket,
    sequence: u64,
    /// The device operations that have not completed, including the flush.
    parts: u32,
    needs_flush: bool,
}

/// Where replay begins: a record's sequence and its offset in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) sequence: u64,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) struct Journal {
    ring_bytes: u64,
    tail: Tail,
    /// Where the next record goes.
    head: Tail,
    used_bytes: u64,
    drafts: VecDeque<Draft>,
    running: Option<Running>,
    appended: Ticket,
    durable: Ticket,
    proven: u64,
    /// The offsets in the ring of the false headers in the newest record.
    pub(super) false_headers: Vec<u64>,
}

/// The device offset and the bytes of one part of a record.
pub(super) type Part = (u64, Vec<u8>);

impl Journal {
    pub(super) fn new(ring_bytes: u64, tail: Tail, head: Tail, proven: u64) -> Self {
        let used_bytes = if head.sequence == tail.sequence {
            0
        } else if head.offset > tail.offset {
            head.offset - tail.offset
        } else {
            ring_bytes - tail.offset + head.offset
        };
        Self {
            ring_bytes,
            tail,
            head,
            used_bytes,
            drafts: VecDeque::new(),
            running: None,
            appended: Ticket(0),
            durable: Ticket(0),
            proven,
            false_headers: Vec::new(),
        }
    }

    /// Queues an entry and returns its ticket.
    pub(super) fn append(&mut self, entry: &Entry) -> Ticket {
        self.append_in_one_record(std::slice::from_ref(entry))
    }

    /// Queues a few entries that must become durable together or not at all, and returns their common ticket.
    pub(super) fn append_in_one_record(&mut self, entries: &[Entry]) -> Ticket {
        let mut bytes = Vec::with_capacity(32 * entries.len());
        entries.iter().for_each(|entry| entry.encode(&mut bytes));
        self.appended.0 += 1;
        let fits =
            |d: &&mut Draft| !d.needs_flush && d.entries.len() + bytes.len() <= RECORD_ENTRIES_MAX;
        if let Some(draft) = self.drafts.back_mut().filter(fits) {
            draft.entries.extend_from_slice(&bytes);
            draft.last = self.appended;
        } else {
            self.drafts.push_back(Draft {
                entries: bytes,
                last: self.appended,
                needs_flush: false,
            });
        }
        self.appended
    }

    /// Like `append_in_one_record`, but the entries end their record, and a device flush makes it durable.
    pub(super) fn append_with_flush(&mut self, entries: &[Entry]) -> Ticket {
        let ticket = self.append_in_one_record(entries);
        self.drafts.back_mut().expect("just appended").needs_flush = true;
        ticket
    }

    /// Returns the ticket after `last`, which ends a record. Queues an empty record if nothing follows it yet.
    pub(super) fn require_successor(&mut self, last: Ticket) -> Ticket {
        if self.appended == last {
            self.append_in_one_record(&[]);
        }
        last.successor()
    }

    /// Returns whether a device flush follows the record that is being written.
    pub(super) fn needs_flush(&self) -> bool {
        self.running.as_ref().is_some_and(|it| it.needs_flush)
    }

    /// Returns whether that flush is all that the record still needs.
    pub(super) fn awaits_flush(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|it| it.needs_flush && it.parts == 1)
    }

    /// Returns the parts of the next record, if one can be written now. A record that wraps around the ring has two
    /// parts.
    pub(super) fn next_record(&mut self, sb: &Superblock) -> Option<Vec<Part>> {
        if self.running.is_some() {
            return None;
        }
        let copies: &[RecordCopy] = match sb.checksum_journal {
            true => &[RecordCopy::First, RecordCopy::Second],
            false => &[RecordCopy::Only],
        };
        let len = u64::from(record_bytes(self.drafts.front()?.entries.len())) * copies.len() as u64;
        // One block always stays free: a full ring would look like an empty one.
        if self.used_bytes + len + u64::from(BLOCK_BYTES) > self.ring_bytes {
            return None;
        }
        let draft = self.drafts.pop_front().expect("just looked at");
        let mut bytes = Vec::new();
        for &copy in copies {
            let head = RecordHead {
                copy,
                sequence: self.head.sequence,
                proven: self.proven,
                incarnation: sb.incarnation,
            };
            bytes.append(&mut encode(sb.store, head, &draft.entries));
        }
        if !sb.checksum_journal {
            let offsets = false_headers(&bytes, sb.store);
            self.false_headers = offsets.map(|at| self.head.offset + at).collect();
        }
        let bytes_to_end = self.ring_bytes - self.head.offset;
        let mut parts = Vec::with_capacity(1);
        let at = JOURNAL_OFFSET + self.head.offset;
        if len > bytes_to_end {
            let rest = bytes.split_off(usize::try_from(bytes_to_end).expect("below a record"));
            parts.push((at, bytes));
            parts.push((JOURNAL_OFFSET, rest));
        } else {
            parts.push((at, bytes));
        }
        let count = u32::try_from(parts.len()).expect("one or two");
        self.running = Some(Running {
            last: draft.last,
            sequence: self.head.sequence,
            parts: count + u32::from(draft.needs_flush),
            needs_flush: draft.needs_flush,
        });
        self.head.offset = (self.head.offset + len) % self.ring_bytes;
        self.head.sequence += 1;
        self.used_bytes += len;
        Some(parts)
    }

    /// Records that a write or the flush of the record has completed. After the last one, returns the highest
    /// durable ticket.
    pub(super) fn part_done(&mut self) -> Option<Ticket> {
        let running = self.running.as_mut().expect("a record is being written");
        running.parts -= 1;
        if running.parts > 0 {
            return None;
        }
        self.durable = running.last;
        self.proven = running.sequence;
        self.running = None;
        Some(self.durable)
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Returns the newest entry that is not durable yet, if there is one.
    pub(super) fn newest_pending(&self) -> Option<Ticket> {
        (self.appended > self.durable).then_some(self.appended)
    }

    /// Returns the position of the next record. A checkpoint that starts now makes all earlier records unnecessary.
    pub(super) const fn head(&self) -> Tail {
        self.head
    }

    pub(super) const fn tail(&self) -> Tail {
        self.tail
    }

    pub(super) const fn proven(&self) -> u64 {
        self.proven
    }

    /// Returns whether a device offset lies in one of the records from `first` on.
    pub(super) const fn is_written_since(&self, first: Tail, offset_bytes: u64) -> bool {
        let shift = self.ring_bytes - first.offset;
        (offset_bytes - JOURNAL_OFFSET + shift) % self.ring_bytes
            < (self.head.offset + shift) % self.ring_bytes
    }

    /// Frees the records before `tail`, which will never be replayed again.
    pub(super) fn move_tail(&mut self, tail: Tail) {
        let freed = if tail.sequence == self.tail.sequence {
            0
        } else if tail.offset > self.tail.offset {
            tail.offset - self.tail.offset
        } else {
            self.ring_bytes - self.tail.offset + tail.offset
        };
        assert!(
            freed <= self.used_bytes,
            "{freed} of {} bytes",
            self.used_bytes
        );
        self.used_bytes -= freed;
        self.tail = tail;
    }

    pub(super) const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Returns whether more than half of the ring is used, which triggers a checkpoint.
    pub(super) const fn is_filling(&self) -> bool {
        self.used_bytes * 2 > self.ring_bytes
    }

    /// Returns whether more than three quarters of the ring are used.
    pub(super) const fn is_nearly_full(&self) -> bool {
        self.used_bytes * 4 > self.ring_bytes * 3
    }

    /// Returns the newest entry that has its place in the ring.
    pub(super) fn newest_in_ring(&self) -> Ticket {
        self.running.as_ref().map_or(self.durable, |it| it.last)
    }

    /// Returns whether more entries are queued than fit into the next record.
    pub(super) fn has_backlog(&self) -> bool {
        self.drafts.len() > 1
    }

    /// Returns whether some entries are not part of a record yet.
    pub(super) fn has_queued_entries(&self) -> bool {
        !self.drafts.is_empty()
    }

    /// Returns whether entries are queued, and no record is being written.
    pub(super) fn has_next_record(&self) -> bool {
        self.running.is_none() && !self.drafts.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.drafts.is_empty()
    }
}
