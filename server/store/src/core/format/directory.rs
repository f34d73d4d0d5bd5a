//! The format of the page directory. Two bits per metadata page record whether the page is free, or which of its two
//! copies is current.

use super::{Corrupt, VERSION, check, write_checksum};
use shardmap::units::BLOCK_BYTES;
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 4] = *b"UBSD";
pub const PAGES_PER_DIRECTORY_PAGE: u32 = 4032 * 4;
/// The version in an [`empty`] page. Stored parities depend on it, so it does not follow [`VERSION`].
const EMPTY_VERSION: u16 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageCopy {
    /// The page is free.
    Free,
    /// The current copy is 0 (A) or 1 (B).
    At(u8),
}

impl PageCopy {
    pub(super) const fn from_bits(bits: u8) -> Result<Self, Corrupt> {
        match bits {
            0 => Ok(Self::Free),
            1 | 2 => Ok(Self::At(bits - 1)),
            _ => Err(Corrupt::Value),
        }
    }

    pub(super) const fn bits(self) -> u8 {
        match self {
            Self::Free => 0,
            Self::At(copy) => copy + 1,
        }
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    reserved_a: U16,
    index: U32, // number of this directory page
    store: [u8; 16],
    checkpoint: U64, // the checkpoint that wrote this page
    reserved_b: [u8; 24],
    states: [u8; 4032], // two bits per page, lowest bits first: 0 free, 1 copy A, 2 copy B
}

const _: () = assert!(size_of::<Raw>() == BLOCK_BYTES as usize);
const _: () = assert!(offset_of!(Raw, store) == 16 && offset_of!(Raw, states) == 64);

/// Encodes one directory page, including its checksum. `copies` lists the current copy of each of its pages, in order.
pub fn encode(
    store: [u8; 16],
    index: u32,
    checkpoint: u64,
    copies: impl Iterator<Item = PageCopy>,
) -> Vec<u8> {
    encode_version(VERSION, store, index, checkpoint, copies)
}

fn encode_version(
    version: u16,
    store: [u8; 16],
    index: u32,
    checkpoint: u64,
    copies: impl Iterator<Item = PageCopy>,
) -> Vec<u8> {
    let mut states = [0u8; 4032];
    for (i, copy) in copies.enumerate() {
        states[i / 4] |= copy.bits() << (i % 4 * 2);
    }
    let raw = Raw {
        checksum: 0.into(),
        magic: MAGIC,
        version: version.into(),
        reserved_a: 0.into(),
        index: index.into(),
        store,
        checkpoint: checkpoint.into(),
        reserved_b: [0; 24],
        states,
    };
    let mut bytes = raw.as_bytes().to_vec();
    write_checksum(&mut bytes);
    bytes
}

/// Encodes a directory page as `prepare` and a growth write it: all its pages are free. The parity holds the
/// difference of each directory page from these bytes, so they must never change.
pub fn empty(store: [u8; 16], index: u32) -> Vec<u8> {
    encode_version(EMPTY_VERSION, store, index, 0, std::iter::empty())
}

/// Validates one directory page and returns the current copy of each of its pages, in order. An all-zero page is
/// invalid, because `prepare` writes real pages.
pub fn decode(bytes: &[u8], store: [u8; 16], index: u32) -> Result<Vec<PageCopy>, Corrupt> {
    let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
    let head = (raw.magic, raw.version.get(), raw.store);
    check(bytes, head, (MAGIC, store))?;
    if raw.index.get() != index {
        return Err(Corrupt::Misplaced);
    }
    let mut copies = vec![PageCopy::Free; PAGES_PER_DIRECTORY_PAGE as usize];
    for (four, &byte) in copies.chunks_mut(4).zip(&raw.states) {
        if byte != 0 {
            for (i, copy) in four.iter_mut().enumerate() {
                *copy = PageCopy::from_bits((byte >> (i * 2)) & 3)?;
            }
        }
    }
    Ok(copies)
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_empty_page_on_which_stored_parities_depend_never_changes() {
        let mut stored = [
            &b"....UBSD"[..],
            &[3, 0, 0, 0, 7, 0, 0, 0],
            &[1; 16],
            &[0; 4064],
        ]
        .concat();
        let checksum = crc_fast::crc32_iscsi(&stored[4..]);
        stored[..4].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(empty([1; 16], 7), stored);
        assert!(decode(&stored, [1; 16], 7).is_ok());
    }

    proptest! {
        #[test]
        fn page_states_survive_encoding_and_a_flipped_bit_is_detected(
            copies in prop::collection::vec(0u8..3, 0..200), at in 0usize..4096, bit in 0u8..8
        ) {
            let copies: Vec<_> = copies
                .iter()
                .map(|p| if *p == 2 { PageCopy::Free } else { PageCopy::At(*p) })
                .collect();
            let mut bytes = encode([1; 16], 3, 9, copies.iter().copied());
            let read = decode(&bytes, [1; 16], 3).unwrap();
            prop_assert_eq!(&read[..copies.len()], &copies[..]);
            prop_assert!(read[copies.len()..].iter().all(|p| *p == PageCopy::Free));
            prop_assert_eq!(decode(&bytes, [2; 16], 3), Err(Corrupt::OtherStore));
            prop_assert_eq!(decode(&bytes, [1; 16], 4), Err(Corrupt::Misplaced));
            bytes[at] ^= 1 << bit;
            prop_assert!(decode(&bytes, [1; 16], 3).is_err());
        }
    }
}
