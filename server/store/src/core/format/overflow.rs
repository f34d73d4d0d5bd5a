//! The format of *overflow pages*: metadata pages in extents of the data area (ADR 0061).
//!
//! An *overflow directory* is a page in the fixed area. Each of its entries names an extent, which holds both copies of
//! two overflow pages, and records which copy of each is current.

use super::directory::PageCopy;
use super::entry::OverflowExtent;
use super::page::PAGE_BYTES;
use super::{Corrupt, NO_EXTENT, VERSION, check, write_checksum};
use shardmap::units::EXTENT_BYTES;
use std::mem::offset_of;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 4] = *b"UBSO";
/// The number of the first overflow page. The directory pages cannot describe as many fixed pages.
const FIRST_PAGE: u32 = 1 << 31;
/// The number of overflow pages in one extent.
pub const EXTENT_PAGES: u32 = 2;
pub const DIRECTORY_ENTRIES: u32 = 2048;
/// The number of entries for which page numbers exist.
pub const ENTRIES_MAX: u32 = FIRST_PAGE / EXTENT_PAGES - DIRECTORY_ENTRIES;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    reserved_a: U16,
    page: U32, // number of this page
    store: [u8; 16],
    checkpoint: U64, // the checkpoint that wrote this page
    index: U32,      // number of this overflow directory
    reserved_b: [u8; 2004],
    states: [u8; DIRECTORY_ENTRIES as usize], // two bits for each page of an entry, as in a directory page
    extents: [U32; DIRECTORY_ENTRIES as usize], // ffff ffff: the entry is vacant
}

const _: () = assert!(size_of::<Raw>() == PAGE_BYTES as usize);
const _: () = assert!(offset_of!(Raw, states) == 2048 && offset_of!(Raw, extents) == 4096);
const _: () = assert!(EXTENT_PAGES * PAGE_BYTES <= EXTENT_BYTES / 2);

/// An entry with the current copies of its pages.
pub type OverflowEntry = (OverflowExtent, [PageCopy; 2]);

/// Returns the numbers of an entry's pages.
pub const fn pages_of(entry: u32) -> [u32; 2] {
    let first = FIRST_PAGE + entry * EXTENT_PAGES;
    [first, first + 1]
}

/// Returns the entry of an overflow page, or `None` for a page in the fixed area.
pub fn entry_of(page: u32) -> Option<u32> {
    Some(page.checked_sub(FIRST_PAGE)? / EXTENT_PAGES)
}

/// Returns the byte offset of a copy of an overflow page within its extent.
pub fn offset_in_extent(page: u32, copy: u8) -> u64 {
    u64::from(u32::from(copy) * (EXTENT_BYTES / 2) + page % EXTENT_PAGES * PAGE_BYTES)
}

/// Returns whether a metadata page claims to be an overflow directory.
pub fn is_directory(bytes: &[u8]) -> bool {
    bytes.get(4..8) == Some(&MAGIC)
}

pub fn encode(
    (store, page, checkpoint): ([u8; 16], u32, u64),
    index: u32,
    entries: impl Iterator<Item = OverflowEntry>,
) -> Vec<u8> {
    let mut raw = Raw::new_zeroed();
    (raw.magic, raw.version, raw.page) = (MAGIC, VERSION.into(), page.into());
    (raw.store, raw.checkpoint, raw.index) = (store, checkpoint.into(), index.into());
    raw.extents.fill(NO_EXTENT.into());
    for (OverflowExtent { entry, extent }, [first, second]) in entries {
        let at = (entry - index * DIRECTORY_ENTRIES) as usize;
        raw.extents[at] = extent.into();
        raw.states[at] = first.bits() | second.bits() << 2;
    }
    let mut bytes = raw.as_bytes().to_vec();
    write_checksum(&mut bytes);
    bytes
}

/// Validates an overflow directory, and returns its number and the entries that are not vacant.
pub fn decode(
    bytes: &[u8],
    store: [u8; 16],
    page: u32,
) -> Result<(u32, Vec<OverflowEntry>), Corrupt> {
    let raw = Raw::ref_from_bytes(bytes).map_err(|_| Corrupt::Length)?;
    check(
        bytes,
        (raw.magic, raw.version.get(), raw.store),
        (MAGIC, store),
    )?;
    if raw.page.get() != page {
        return Err(Corrupt::Misplaced);
    }
    let index = raw.index.get();
    if index >= ENTRIES_MAX / DIRECTORY_ENTRIES || entry_of(page).is_some() {
        return Err(Corrupt::Value);
    }
    let mut entries = Vec::new();
    let all = raw
        .extents
        .iter()
        .map(|extent| extent.get())
        .zip(raw.states);
    for (entry, (extent, states)) in (index * DIRECTORY_ENTRIES..).zip(all) {
        let copies = [
            PageCopy::from_bits(states & 3)?,
            PageCopy::from_bits(states >> 2)?,
        ];
        if extent != NO_EXTENT {
            entries.push((OverflowExtent { entry, extent }, copies));
        } else if states != 0 {
            return Err(Corrupt::Value);
        }
    }
    Ok((index, entries))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_overflow_directory_round_trips_and_a_flipped_bit_is_detected() {
        let entry = |entry, extent, copies| (OverflowExtent { entry, extent }, copies);
        let entries = vec![
            entry(2048, 0, [PageCopy::Free, PageCopy::At(1)]),
            entry(4095, 77, [PageCopy::At(0), PageCopy::Free]),
        ];
        let bytes = encode(([1; 16], 4, 9), 1, entries.iter().copied());
        assert!(is_directory(&bytes));
        assert_eq!(decode(&bytes, [1; 16], 4), Ok((1, entries)));
        assert_eq!(decode(&bytes, [1; 16], 5), Err(Corrupt::Misplaced));
        for at in (0..bytes.len()).step_by(61) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            assert!(decode(&damaged, [1; 16], 4).is_err(), "byte {at}");
        }
    }
}
