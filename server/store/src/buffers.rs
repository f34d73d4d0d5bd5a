//! The buffers for metadata, hashes, the scrub and merges. They are allocated once when the store opens, so a
//! checkpoint or a journal record never waits for the arena. Parallel copies and combined reads borrow further buffers
//! while the arena has plenty, and work without them otherwise.

use crate::limits::{
    CHECKPOINT_WRITES_MAX, CHECKSUM_READS_MAX, CHECKSUM_WRITES_MAX, COPIES_MAX, META_READ_BYTES_MAX,
};
use reactor::arena::SLOT_BYTES;
use reactor::{Arena, Buf, BufMut};
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};

const PAGE_BUFFER_BYTES: u32 = 16 * 1024;

/// One buffer per checksum read or write in flight, plus one, because the next read is issued while a completed one is
/// still being processed.
const CHECKSUM_BUFFERS: usize = CHECKSUM_READS_MAX + CHECKSUM_WRITES_MAX + 1;
/// Two for metadata, and one each for hashes, the scrub and copies.
const LARGE_BUFFERS: usize = 5;
/// Inspect requests have this many buffers of 16 KiB, and as many of 128 KiB.
const INSPECT_BUFFERS: usize = 2;

/// The number of arena slots of 4, 16 and 128 KiB that an open store holds.
pub const SLOTS: [usize; 3] = [
    CHECKSUM_BUFFERS,
    CHECKPOINT_WRITES_MAX + 1 + INSPECT_BUFFERS,
    LARGE_BUFFERS + INSPECT_BUFFERS,
];

/// Borrows a slot of at least `len_bytes` for work that can do without it. It leaves half of the slots of each size
/// free for requests.
pub(crate) fn borrow(arena: &Arena, len_bytes: u32) -> Option<BufMut> {
    let slot_bytes = SLOT_BYTES.into_iter().find(|&bytes| {
        bytes >= len_bytes && arena.free_slot_count(bytes) > arena.slot_count(bytes) / 2
    })?;
    arena.take_unreserved(slot_bytes)
}

/// Where the buffer of a copy comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Own,
    Borrowed,
}

/// Metadata buffers by size.
#[derive(Debug)]
pub(crate) struct Buffers {
    small: Vec<BufMut>,
    large: Vec<BufMut>,
    /// For checksum blocks, one per operation in flight.
    checksums: Vec<BufMut>,
    /// For hash requests, one at a time.
    pub(crate) hash: Option<BufMut>,
    pub(crate) inspect: Vec<BufMut>,
    /// For the scrub, one extent at a time.
    pub(crate) scrub: Option<BufMut>,
    /// For one copy, so that a merge advances even if it can borrow nothing.
    copy: Option<BufMut>,
    /// The number of buffers that further copies have borrowed.
    borrowed_for_copies: usize,
}

impl Buffers {
    /// Allocates the buffers. Returns `None` if the arena has too few free slots.
    pub(crate) fn new(arena: &Arena) -> Option<Self> {
        let small = (0..=CHECKPOINT_WRITES_MAX).map(|_| arena.take(PAGE_BUFFER_BYTES));
        let large = (0..2).map(|_| arena.take(META_READ_BYTES_MAX));
        let checksums = (0..CHECKSUM_BUFFERS).map(|_| arena.take(BLOCK_BYTES));
        let hash = Some(arena.take(META_READ_BYTES_MAX)?);
        let inspect = [PAGE_BUFFER_BYTES, META_READ_BYTES_MAX].repeat(INSPECT_BUFFERS);
        Some(Self {
            small: small.collect::<Option<_>>()?,
            large: large.collect::<Option<_>>()?,
            checksums: checksums.collect::<Option<_>>()?,
            hash,
            inspect: inspect
                .into_iter()
                .map(|len| arena.take(len))
                .collect::<Option<_>>()?,
            scrub: Some(arena.take(EXTENT_BYTES)?),
            copy: Some(arena.take(EXTENT_BYTES)?),
            borrowed_for_copies: 0,
        })
    }

    /// Takes a free buffer for `len_bytes` bytes, if there is one.
    pub(crate) fn take(&mut self, len_bytes: usize) -> Option<BufMut> {
        let small = len_bytes <= PAGE_BUFFER_BYTES as usize;
        let first = if small { self.small.pop() } else { None };
        first.or_else(|| self.large.pop())
    }

    /// Takes the free buffer for Inspect requests that suits `len_bytes` best. It may be shorter.
    pub(crate) fn take_inspect(&mut self, len_bytes: u32) -> Option<BufMut> {
        let misfits = self
            .inspect
            .iter()
            .map(|b| (len_bytes.saturating_sub(b.len_bytes()), b.len_bytes()));
        let (_, best) = misfits.zip(0..).min()?;
        Some(self.inspect.swap_remove(best))
    }

    /// Takes a buffer of at least `len_bytes` for a copy. Returns `None` only while another copy is in flight.
    pub(crate) fn take_copy(&mut self, arena: &Arena, len_bytes: u32) -> Option<(BufMut, Origin)> {
        if let Some(buffer) = self.copy.take() {
            return Some((buffer, Origin::Own));
        }
        if self.borrowed_for_copies + 1 == COPIES_MAX {
            return None;
        }
        let buffer = borrow(arena, len_bytes)?;
        self.borrowed_for_copies += 1;
        Some((buffer, Origin::Borrowed))
    }

    pub(crate) fn put_copy(&mut self, buffer: BufMut, origin: Origin) {
        match origin {
            Origin::Own => self.copy = Some(buffer),
            Origin::Borrowed => self.borrowed_for_copies -= 1,
        }
    }

    pub(crate) fn take_checksums(&mut self) -> BufMut {
        let buffer = self.checksums.pop();
        buffer.expect("the core limits checksum IO to the number of buffers")
    }

    pub(crate) fn put(&mut self, buffer: BufMut) {
        if buffer.len_bytes() == PAGE_BUFFER_BYTES {
            self.small.push(buffer);
        } else if buffer.len_bytes() == BLOCK_BYTES {
            self.checksums.push(buffer);
        } else {
            self.large.push(buffer);
        }
    }

    pub(crate) fn put_shared(&mut self, buffer: Buf) {
        let whole = buffer
            .try_unfreeze()
            .expect("the op has returned its window");
        self.put(whole);
    }
}
