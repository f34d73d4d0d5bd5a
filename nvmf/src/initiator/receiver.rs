//! The receive side of an initiator connection. Headers go to a staging buffer, and read payloads go directly into the
//! caller's buffer.
//!
//! A receive has up to two windows: the rest of the expected payload, and then the staging buffer. While it is in
//! flight, the other parts of the caller's buffer stay here or in the request. They are rejoined when the receive
//! completes.

use super::limits::{STAGING_BYTES, STAGING_BYTES_LENT, STAGING_SHARE};
use super::request::Request;
use crate::proto::host::SlotId;
use crate::proto::identify::BLOCK_BYTES;
use reactor::{Arena, BufMut};

/// The payload of the PDU that is being received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incoming {
    pub(super) slot: SlotId,
    /// Offset in the command's data, in bytes.
    pub(super) start_bytes: u32,
    /// The length of this PDU's payload, in bytes.
    pub(super) len_bytes: u32,
    /// How many of those bytes have been received.
    pub(super) got_bytes: u32,
    pub(super) digest: bool,
}

impl Incoming {
    pub(super) fn left_bytes(&self) -> u32 {
        self.len_bytes - self.got_bytes
    }

    /// Returns the offset of the next byte in the command's data.
    pub(super) fn at_bytes(&self) -> u32 {
        self.start_bytes + self.got_bytes
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    Header,
    Data(Incoming),
    Digest(Incoming),
}

#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) expect: Expect,
    /// The whole staging buffer, or only its first `end` bytes while a receive is in flight.
    staging: BufMut,
    /// The connection's own staging slot, set aside while it borrows a larger one.
    own: Option<BufMut>,
    /// The unparsed range of the staging buffer: `[start, end)`.
    start: u32,
    end: u32,
    /// The part of the caller's buffer that precedes the window being received into.
    pub(super) direct_head: Option<BufMut>,
}

impl Receiver {
    /// Creates a receiver with a staging buffer of [`STAGING_BYTES`].
    pub(super) fn new(staging: BufMut) -> Self {
        Self {
            expect: Expect::Header,
            staging,
            own: None,
            start: 0,
            end: 0,
            direct_head: None,
        }
    }

    /// Returns the bytes that were received and not yet parsed.
    pub(super) fn unparsed(&self) -> &[u8] {
        &self.staging.bytes()[self.start as usize..self.end as usize]
    }

    pub(super) fn consume(&mut self, len_bytes: u32) {
        self.start += len_bytes;
        assert!(self.start <= self.end);
    }

    /// Returns the free part of the staging buffer for a receive. It first moves the unparsed bytes, which are less
    /// than a header, to the front.
    pub(super) fn lend(&mut self) -> BufMut {
        let (start, end) = (self.start as usize, self.end as usize);
        self.staging.bytes_mut().copy_within(start..end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let mut free = self.staging.split_to(self.end);
        std::mem::swap(&mut free, &mut self.staging);
        assert!(!free.is_empty(), "initiator: a header fills staging");
        free
    }

    /// Takes back the window from `lend`, which now holds `new_bytes` received bytes.
    pub(super) fn take_back(&mut self, free: BufMut, new_bytes: u32) {
        self.staging.join(free);
        self.end += new_bytes;
        assert!(self.end <= self.staging.len_bytes());
    }

    /// Switches to another staging slot and returns the previous one. No receive may be in flight, so that less than a
    /// header is unparsed.
    fn move_to(&mut self, mut slot: BufMut) -> BufMut {
        let bytes = self.unparsed();
        slot.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        (self.start, self.end) = (0, self.end - self.start);
        std::mem::replace(&mut self.staging, slot)
    }
}

/// The total payload size of the reads in flight, in bytes.
#[derive(Debug, Default)]
pub(super) struct PendingReadBytes {
    /// The total for reads that are small enough to be copied out of the staging buffer.
    small: u32,
    /// The total for larger reads, which would fill a staging buffer of any size.
    large: u32,
}

impl PendingReadBytes {
    fn of(&mut self, request: &Request) -> Option<(&mut u32, u32)> {
        let Request::Read { blocks, .. } = request else {
            return None;
        };
        let bytes = blocks * BLOCK_BYTES;
        let is_small = bytes <= STAGING_BYTES;
        Some((
            if is_small {
                &mut self.small
            } else {
                &mut self.large
            },
            bytes,
        ))
    }

    pub(super) fn add(&mut self, request: &Request) {
        if let Some((pending, bytes)) = self.of(request) {
            *pending += bytes;
        }
    }

    pub(super) fn remove(&mut self, request: &Request) {
        if let Some((pending, bytes)) = self.of(request) {
            *pending -= bytes;
        }
    }
}

/// The number of connections that have borrowed a large staging slot from the arena.
#[derive(Debug, Default)]
pub(super) struct StagingLoans(u32);

impl StagingLoans {
    /// Lends the receiver a large staging slot or takes it back, according to the reads in flight. Call it before each
    /// receive, so that an idle connection holds no large slot.
    pub(super) fn adjust(
        &mut self,
        arena: &Arena,
        receiver: &mut Receiver,
        pending: &PendingReadBytes,
    ) {
        let limit = arena.unreserved_slot_count(STAGING_BYTES_LENT) / STAGING_SHARE;
        let wanted = pending.large == 0 && pending.small > STAGING_BYTES;
        if receiver.own.is_some() {
            if !wanted || self.0 > limit {
                let own = receiver.own.take().expect("checked above");
                receiver.move_to(own);
                self.0 -= 1;
            }
        } else if wanted
            && self.0 < limit
            && let Some(slot) = arena.take_unreserved(STAGING_BYTES_LENT)
        {
            receiver.own = Some(receiver.move_to(slot));
            self.0 += 1;
        }
    }

    /// Ends the loan of a closed connection, whose staging buffer is about to be dropped.
    pub(super) fn release(&mut self, receiver: &Receiver) {
        self.0 -= u32::from(receiver.own.is_some());
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::ArenaConfig;

    fn read(arena: &Arena, blocks: u32) -> Request {
        Request::Read {
            nsid: 1,
            slba: 0,
            blocks,
            into: arena.take(blocks * BLOCK_BYTES).unwrap(),
            tag: 0,
        }
    }

    /// Simulates receiving `bytes`, and returns the size of the window that was offered.
    fn receive(receiver: &mut Receiver, bytes: &[u8]) -> u32 {
        let mut window = receiver.lend();
        let free_bytes = window.len_bytes();
        window.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        receiver.take_back(window, u32::try_from(bytes.len()).unwrap());
        free_bytes
    }

    #[test]
    fn a_connection_borrows_a_large_slot_while_many_small_reads_are_in_flight() {
        let arena = Arena::new(&ArenaConfig::of([8, 2, 9])).unwrap();
        let (mut loans, mut pending) = (StagingLoans::default(), PendingReadBytes::default());
        let mut receiver = Receiver::new(arena.take(STAGING_BYTES).unwrap());
        let small = read(&arena, 1);
        for _ in 0..4 {
            pending.add(&small);
        }
        loans.adjust(&arena, &mut receiver, &pending);
        assert_eq!(receive(&mut receiver, b"head"), STAGING_BYTES);
        pending.add(&small);
        loans.adjust(&arena, &mut receiver, &pending);
        assert_eq!(receive(&mut receiver, b"er"), STAGING_BYTES_LENT - 4);

        let large = read(&arena, 32);
        pending.add(&large);
        loans.adjust(&arena, &mut receiver, &pending);
        assert_eq!(receive(&mut receiver, b" of"), STAGING_BYTES - 6);
        pending.remove(&large);
        loans.adjust(&arena, &mut receiver, &pending);
        assert_eq!(receive(&mut receiver, b" an"), STAGING_BYTES_LENT - 9);
        pending.remove(&small);
        loans.adjust(&arena, &mut receiver, &pending);
        assert_eq!(receive(&mut receiver, b"swer"), STAGING_BYTES - 12);
        assert_eq!(receiver.unparsed(), b"header of answer");
    }

    #[test]
    fn most_large_slots_are_left_for_payloads() {
        let arena = Arena::new(&ArenaConfig::of([1, 3, 9])).unwrap();
        let (mut loans, mut pending) = (StagingLoans::default(), PendingReadBytes::default());
        let small = read(&arena, 1);
        (0..5).for_each(|_| pending.add(&small));
        let mut all: Vec<_> = (0..3)
            .map(|_| Receiver::new(arena.take(STAGING_BYTES).unwrap()))
            .collect();
        let have = |all: &[Receiver]| all.iter().filter(|it| it.own.is_some()).count();
        let mut settle = |all: &mut [Receiver]| {
            for receiver in all {
                loans.adjust(&arena, receiver, &pending);
            }
        };
        settle(&mut all);
        assert_eq!(have(&all), 2, "of nine");
        arena.reserve([0, 0, 5]).unwrap();
        settle(&mut all);
        assert_eq!(have(&all), 1, "of four that are left");
    }
}
