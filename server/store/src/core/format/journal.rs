//! The format of journal records. The journal is a ring of blocks. Records are consecutive and each takes a whole
//! number of blocks. A record may wrap around the end of the ring. With the checksum journal, a second copy directly
//! follows each record (J4).
//!
//! Hosts choose many bytes of the entries, and an open searches the whole ring for headers. A later block of a record
//! that has the magic where a header has it is therefore *escaped*: it is stored with zeroes there, and the header
//! lists it. Records with one copy are not escaped, because releases up to 0.3 must read them. A checkpoint
//! erases their *false headers* instead, before the ring overwrites the true header that hides them.

use super::{Corrupt, VERSION, check, write_checksum};
use crate::limits::RECORD_BYTES_MAX;
use shardmap::units::BLOCK_BYTES;
use std::borrow::Cow;
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const BLOCK: usize = BLOCK_BYTES as usize;
const MAGIC: [u8; 4] = *b"UBSJ";
pub const RECORD_HEAD_BYTES: usize = 64;
pub const RECORD_ENTRIES_MAX: usize = RECORD_BYTES_MAX as usize - RECORD_HEAD_BYTES;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte of the record after this field, padding included
    magic: [u8; 4],
    len_bytes: U32,     // the whole record, a multiple of 4 KiB
    entries_bytes: U32, // after this header; the rest is zero
    version: U16,
    copy: U16,    // see `RecordCopy`
    escaped: U32, // bit i: block i of the record is escaped
    sequence: U64,
    proven: U64, // highest sequence known durable when this was written
    incarnation: U64,
    store: [u8; 16],
}

const _: () = assert!(size_of::<Raw>() == RECORD_HEAD_BYTES);
const _: () = assert!(RECORD_BYTES_MAX / BLOCK_BYTES <= u32::BITS);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordCopy {
    Only = 0,
    First = 1,
    Second = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead {
    pub copy: RecordCopy,
    /// The sequence number, which increases by one with each record and is never reset.
    pub sequence: u64,
    /// Highest sequence known durable when this was written.
    pub proven: u64,
    pub incarnation: u64,
}

/// Returns the bytes that one copy of a record with `entries_bytes` of entries occupies in the ring.
pub fn record_bytes(entries_bytes: usize) -> u32 {
    let bytes = (RECORD_HEAD_BYTES + entries_bytes).next_multiple_of(BLOCK);
    u32::try_from(bytes).expect("bounded by RECORD_BYTES_MAX")
}

/// Returns the bytes of the entries that would be the magic if a header began in this later block of their record.
const fn magic_range(block: u32) -> Range<usize> {
    let start = block as usize * BLOCK + std::mem::offset_of!(Raw, magic) - RECORD_HEAD_BYTES;
    start..start + MAGIC.len()
}

/// Escapes the blocks that resemble a header, and returns a bit for each of them.
fn escape(entries: &mut [u8]) -> u32 {
    let mut escaped = 0;
    for block in 1..u32::BITS {
        if let Some(bytes) = entries.get_mut(magic_range(block))
            && *bytes == MAGIC
        {
            bytes.fill(0);
            escaped |= 1 << block;
        }
    }
    escaped
}

fn unescape(entries: &[u8], escaped: u32) -> Result<Cow<'_, [u8]>, Corrupt> {
    if escaped & 1 == 1 {
        return Err(Corrupt::Value);
    }
    let mut entries = Cow::Borrowed(entries);
    for block in (1..u32::BITS).filter(|block| escaped >> block & 1 == 1) {
        let bytes = entries.to_mut().get_mut(magic_range(block));
        bytes.ok_or(Corrupt::Value)?.copy_from_slice(&MAGIC);
    }
    Ok(entries)
}

pub fn encode(store: [u8; 16], head: RecordHead, entries: &[u8]) -> Vec<u8> {
    assert!(entries.len() <= RECORD_ENTRIES_MAX);
    let len = record_bytes(entries.len());
    let mut bytes = vec![0; len as usize];
    let stored = &mut bytes[RECORD_HEAD_BYTES..][..entries.len()];
    stored.copy_from_slice(entries);
    let escaped = match head.copy {
        RecordCopy::Only => 0,
        RecordCopy::First | RecordCopy::Second => escape(stored),
    };
    let raw = Raw {
        checksum: 0.into(),
        magic: MAGIC,
        len_bytes: len.into(),
        entries_bytes: u32::try_from(entries.len()).expect("checked").into(),
        version: VERSION.into(),
        copy: (head.copy as u16).into(),
        escaped: escaped.into(),
        sequence: head.sequence.into(),
        proven: head.proven.into(),
        incarnation: head.incarnation.into(),
        store,
    };
    bytes[..RECORD_HEAD_BYTES].copy_from_slice(raw.as_bytes());
    write_checksum(&mut bytes);
    bytes
}

/// Returns the length that a plausible but unverified record header claims. The caller must collect that many bytes
/// before it calls [`decode`].
pub fn claimed_bytes(block: &[u8], store: [u8; 16]) -> Option<u32> {
    let (raw, _) = Raw::ref_from_prefix(block).ok()?;
    let len = raw.len_bytes.get();
    let plausible = raw.magic == MAGIC
        && raw.store == store
        && (BLOCK_BYTES..=RECORD_BYTES_MAX).contains(&len)
        && len.is_multiple_of(BLOCK_BYTES);
    plausible.then_some(len)
}

/// Returns the byte offsets of the later blocks of one copy of a record that an open could take for a header.
pub fn false_headers(record: &[u8], store: [u8; 16]) -> impl Iterator<Item = u64> + '_ {
    let later = (BLOCK..record.len()).step_by(BLOCK);
    later
        .filter(move |at| claimed_bytes(&record[*at..], store).is_some())
        .map(|at| at as u64)
}

/// Validates a whole record and returns its header and entries.
pub fn decode(bytes: &[u8], store: [u8; 16]) -> Result<(RecordHead, Cow<'_, [u8]>), Corrupt> {
    let (raw, rest) = Raw::ref_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
    if raw.magic == MAGIC && raw.len_bytes.get() as usize != bytes.len() {
        return Err(Corrupt::Length);
    }
    let head = (raw.magic, raw.version.get(), raw.store);
    check(bytes, head, (MAGIC, store))?;
    let entries = rest
        .get(..raw.entries_bytes.get() as usize)
        .ok_or(Corrupt::Value)?;
    let copies = [RecordCopy::Only, RecordCopy::First, RecordCopy::Second];
    let head = RecordHead {
        copy: *copies
            .get(usize::from(raw.copy.get()))
            .ok_or(Corrupt::Unknown)?,
        sequence: raw.sequence.get(),
        proven: raw.proven.get(),
        incarnation: raw.incarnation.get(),
    };
    Ok((head, unescape(entries, raw.escaped.get())?))
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    fn head_of(copy: RecordCopy) -> RecordHead {
        RecordHead {
            copy,
            sequence: 9,
            proven: 8,
            incarnation: 1,
        }
    }

    /// Returns entries that put a valid record into every later block of their own record.
    fn forged_entries() -> Vec<u8> {
        let forged = encode([3; 16], head_of(RecordCopy::First), &[]);
        let mut entries = vec![7; BLOCK - RECORD_HEAD_BYTES];
        entries.extend(forged.repeat(RECORD_ENTRIES_MAX / BLOCK));
        entries
    }

    #[test]
    fn entries_cannot_forge_a_header() {
        let forged = forged_entries();
        let first_magic = magic_range(1);
        for head in [RecordCopy::First, RecordCopy::Second].map(head_of) {
            for len in [first_magic.end - 1, first_magic.end, RECORD_ENTRIES_MAX] {
                let entries = &forged[..len];
                let bytes = encode([3; 16], head, entries);
                for block in bytes.chunks(BLOCK).skip(1) {
                    assert_eq!(claimed_bytes(block, [3; 16]), None);
                }
                assert_eq!(decode(&bytes, [3; 16]), Ok((head, Cow::Borrowed(entries))));
            }
        }
    }

    #[test]
    fn a_record_that_earlier_releases_read_is_not_escaped() {
        let entries = forged_entries();
        let bytes = encode([3; 16], head_of(RecordCopy::Only), &entries);
        assert!(bytes.ends_with(&entries));
    }

    #[test]
    fn an_escape_outside_the_entries_is_refused() {
        for escaped in [1, 1 << 2, 1 << 31] {
            assert_eq!(unescape(&[0; BLOCK], escaped), Err(Corrupt::Value));
        }
    }

    proptest! {
        #[test]
        fn a_record_survives_encoding_and_a_flipped_bit_or_lost_block_is_detected(
            entries in prop::collection::vec(any::<u8>(), 0..20_000),
            sequence: u64, proven: u64, at: prop::sample::Index, bit in 0u8..8
        ) {
            let head = RecordHead { copy: RecordCopy::Second, sequence, proven, incarnation: 4 };
            let mut bytes = encode([3; 16], head, &entries);
            prop_assert_eq!(claimed_bytes(&bytes, [3; 16]).map(|n| n as usize), Some(bytes.len()));
            prop_assert_eq!(decode(&bytes, [3; 16]), Ok((head, Cow::Borrowed(&entries[..]))));
            let mut torn = bytes.clone();
            let block = at.index(bytes.len() / 4096) * 4096;
            torn[block..block + 4096].fill(0xee);
            prop_assert!(decode(&torn, [3; 16]).is_err());
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(decode(&bytes, [3; 16]).is_err());
        }
    }
}
