//! The *filler*: the content that a store writes in place of a lost block.
//!
//! A block that holds the filler and does not match its stored checksum is lost. This record takes no space in the
//! metadata, so any number of blocks can have it. A host may write the same content, which then gets its checksum.
//! The store answers that write only when the checksum is durable, but a crash before that makes the block lost.
//!
//! The *salted* filler contains the store's UUID, so no host writes it by accident, not even one that keeps stores of
//! its own on a volume. The *plain* filler is the same for all stores.

use super::checksums::UNKNOWN;
use shardmap::units::BLOCK_BYTES;

const PATTERN: [u8; 16] = *b"UBS lost block.\n";
const PLAIN_CHECKSUM: u32 = 0x19b2_5f49;

fn block_with(salt: [u8; 16]) -> Vec<u8> {
    let unit = [PATTERN, salt].concat();
    unit.repeat(BLOCK_BYTES as usize / unit.len())
}

/// The filler of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filler {
    store: [u8; 16],
    salted_checksum: u32,
    /// The store writes the salted filler, and none of its lost blocks has the plain one.
    pub is_salted: bool,
}

impl Filler {
    pub fn new(store: [u8; 16], is_salted: bool) -> Self {
        let salted_checksum = match crc_fast::crc32_iscsi(&block_with(store)) {
            UNKNOWN => u32::MAX,
            crc => crc,
        };
        Self {
            store,
            salted_checksum,
            is_salted,
        }
    }

    /// Returns the content for a lost block.
    pub fn block(&self) -> Vec<u8> {
        block_with(if self.is_salted { self.store } else { PATTERN })
    }

    /// Returns the checksum of that content.
    pub const fn checksum(&self) -> u32 {
        if self.is_salted {
            self.salted_checksum
        } else {
            PLAIN_CHECKSUM
        }
    }

    /// Returns whether content with this checksum is the filler. The salted filler always counts, because a crash can
    /// lose the superblock that enables it.
    pub const fn has_checksum(&self, checksum: u32) -> bool {
        checksum == self.checksum() || checksum == self.salted_checksum
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::hash::block_checksum;

    #[test]
    fn a_store_recognizes_only_the_fillers_that_it_may_have_written() {
        let fillers = [(1, false), (1, true), (2, true)];
        let fillers = fillers.map(|(store, is_salted)| Filler::new([store; 16], is_salted));
        let checksums = fillers.map(|filler| block_checksum(&filler.block()));
        assert_eq!(fillers[0].block(), PATTERN.repeat(256));
        assert_eq!(fillers.map(|filler| filler.checksum()), checksums);
        let recognized = fillers.map(|filler| checksums.map(|it| filler.has_checksum(it)));
        assert_eq!(recognized[0], [true, true, false]);
        assert_eq!(recognized[1], [false, true, false]);
    }
}
