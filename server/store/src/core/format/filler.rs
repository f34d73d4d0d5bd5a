//! The *filler*: the content that a store writes in place of a lost block.
//!
//! A block that holds the filler and does not match its stored checksum is lost. This record takes no space in the
//! metadata, so any number of blocks can have it. A host may write the same content, which then gets its checksum.
//! The store answers that write only when the checksum is durable.

use shardmap::units::BLOCK_BYTES;

const PATTERN: &[u8; 16] = b"UBS lost block.\n";
/// The checksum of the filler, by which the store recognizes it.
pub const FILLER_CHECKSUM: u32 = 0x19b2_5f49;

pub fn filler() -> Vec<u8> {
    PATTERN.repeat(BLOCK_BYTES as usize / PATTERN.len())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_filler_has_its_checksum() {
        assert_eq!(crate::hash::block_checksum(&filler()), FILLER_CHECKSUM);
    }
}
