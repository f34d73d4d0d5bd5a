//! The format of the *parity* (J4): the XOR of the current versions of all directory pages, that of all fixed metadata
//! pages, and that of all overflow pages. A checkpoint overwrites mirrors, so an open may need the parity to reconstruct
//! a damaged page. Each kind has its own XOR, because an open finds its pages through those of the previous kind.
//!
//! CRCs are linear, so the XOR of any three valid pages has a valid checksum. Each XOR therefore comes with the sum of
//! a nonlinear hash of its pages, which verifies a reconstruction.

use super::page::PAGE_BYTES;
use super::{VERSION, check, write_checksum};
use shardmap::units::BLOCK_BYTES;
use shardmap::zeroes::is_zero;
use std::mem::offset_of;
use xxhash_rust::xxh3::xxh3_64;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

pub const PARITY_BYTES: u32 = 8 * BLOCK_BYTES;
/// The byte offsets of the parity of even and of odd checkpoints.
pub const PARITY_OFFSETS: [u64; 2] = [448 << 10, 512 << 10];

const MAGIC: [u8; 4] = *b"UBSX";

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    checksum: U32, // CRC32C of every byte after this field
    magic: [u8; 4],
    version: U16,
    reserved_a: [u8; 6],
    store: [u8; 16],
    checkpoint: U64, // the checkpoint whose pages it covers
    directory_hash_sum: U64,
    pages_hash_sum: U64,
    overflow_hash_sum: U64,
    directory: [u8; BLOCK_BYTES as usize],
    pages: [u8; PAGE_BYTES as usize],
    overflow: [u8; PAGE_BYTES as usize],
    reserved_b: [u8; 4032],
}

const _: () = assert!(size_of::<Raw>() == PARITY_BYTES as usize);
const _: () = assert!(offset_of!(Raw, store) == 16 && offset_of!(Raw, directory) == 64);

/// Returns the byte offset of the parity that a checkpoint writes.
pub const fn parity_offset(checkpoint: u64) -> u64 {
    PARITY_OFFSETS[(checkpoint % 2) as usize]
}

/// The XOR of some pages of one size, and the wrapping sum of their hashes.
#[derive(Clone, PartialEq, Eq)]
pub struct PageSum {
    xor: Vec<u8>,
    hash_sum: u64,
}

impl std::fmt::Debug for PageSum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PageSum")
            .field("hash_sum", &self.hash_sum)
            .finish_non_exhaustive()
    }
}

impl PageSum {
    fn new(xor: &[u8], hash_sum: u64) -> Self {
        Self {
            xor: xor.to_vec(),
            hash_sum,
        }
    }

    pub fn add(&mut self, page: &[u8]) {
        xor(&mut self.xor, page);
        self.hash_sum = self.hash_sum.wrapping_add(xxh3_64(page));
    }

    pub fn remove(&mut self, page: &[u8]) {
        xor(&mut self.xor, page);
        self.hash_sum = self.hash_sum.wrapping_sub(xxh3_64(page));
    }

    pub fn remove_all(&mut self, pages: &Self) {
        xor(&mut self.xor, &pages.xor);
        self.hash_sum = self.hash_sum.wrapping_sub(pages.hash_sum);
    }

    pub fn is_empty(&self) -> bool {
        self.hash_sum == 0 && is_zero(&self.xor[..])
    }

    /// Returns the page if the sum consists of exactly one.
    pub fn into_page(self) -> Option<Vec<u8>> {
        (xxh3_64(&self.xor) == self.hash_sum).then_some(self.xor)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parity {
    /// The directory pages minus the empty pages of the same indexes, so that a growth does not change the parity.
    pub directory: PageSum,
    pub pages: PageSum,
    pub overflow: PageSum,
}

impl Default for Parity {
    fn default() -> Self {
        Self {
            directory: PageSum::new(&[0; BLOCK_BYTES as usize], 0),
            pages: PageSum::new(&[0; PAGE_BYTES as usize], 0),
            overflow: PageSum::new(&[0; PAGE_BYTES as usize], 0),
        }
    }
}

impl Parity {
    pub fn encode(&self, store: [u8; 16], checkpoint: u64) -> Vec<u8> {
        let mut raw = Raw::new_zeroed();
        (raw.magic, raw.version) = (MAGIC, VERSION.into());
        (raw.store, raw.checkpoint) = (store, checkpoint.into());
        raw.directory.copy_from_slice(&self.directory.xor);
        raw.directory_hash_sum = self.directory.hash_sum.into();
        raw.pages.copy_from_slice(&self.pages.xor);
        raw.pages_hash_sum = self.pages.hash_sum.into();
        raw.overflow.copy_from_slice(&self.overflow.xor);
        raw.overflow_hash_sum = self.overflow.hash_sum.into();
        let mut bytes = raw.as_bytes().to_vec();
        write_checksum(&mut bytes);
        bytes
    }

    /// Returns `None` unless the bytes are the parity of this checkpoint.
    pub fn decode(bytes: &[u8], store: [u8; 16], checkpoint: u64) -> Option<Self> {
        let raw = Raw::ref_from_bytes(bytes).ok()?;
        check(
            bytes,
            (raw.magic, raw.version.get(), raw.store),
            (MAGIC, store),
        )
        .ok()?;
        (raw.checkpoint.get() == checkpoint).then(|| Self {
            directory: PageSum::new(&raw.directory, raw.directory_hash_sum.get()),
            pages: PageSum::new(&raw.pages, raw.pages_hash_sum.get()),
            overflow: PageSum::new(&raw.overflow, raw.overflow_hash_sum.get()),
        })
    }
}

fn xor(into: &mut [u8], bytes: &[u8]) {
    assert_eq!(into.len(), bytes.len());
    for (into, word) in into.as_chunks_mut().0.iter_mut().zip(bytes.as_chunks().0) {
        *into = (u128::from_le_bytes(*into) ^ u128::from_le_bytes(*word)).to_le_bytes();
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_parity_of_the_same_store_and_checkpoint_is_accepted() {
        let mut parity = Parity::default();
        parity.pages.add(&[7; PAGE_BYTES as usize]);
        parity.overflow.add(&[8; PAGE_BYTES as usize]);
        let bytes = parity.encode([1; 16], 4);
        assert_eq!(Parity::decode(&bytes, [1; 16], 4), Some(parity));
        assert_eq!(Parity::decode(&bytes, [1; 16], 6), None);
        assert_eq!(Parity::decode(&bytes, [2; 16], 4), None);
    }
}
