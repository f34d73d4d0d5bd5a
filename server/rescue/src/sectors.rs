//! Reads 512-byte sectors from a [`BlockSource`], which supports only whole blocks.

use crate::source::{BlockSource, ReadError};
use shardmap::units::BLOCK_BYTES;

/// Fills `buffer` from `offset`. Neither has to be aligned to a block.
pub fn read_sectors(
    source: &mut dyn BlockSource,
    offset: u64,
    buffer: &mut [u8],
) -> Result<(), ReadError> {
    let block_bytes = BLOCK_BYTES as usize;
    let skipped = offset % u64::from(BLOCK_BYTES);
    if skipped == 0 && buffer.len().is_multiple_of(block_bytes) {
        return source.read_at(offset, buffer);
    }
    let start = usize::try_from(skipped).expect("less than a block");
    let end = start + buffer.len();
    let mut blocks = vec![0; end.next_multiple_of(block_bytes)];
    source.read_at(offset - skipped, &mut blocks)?;
    buffer.copy_from_slice(&blocks[start..end]);
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    /// Four blocks, of which the last cannot be read. Each byte holds the number of its sector.
    struct Numbered;

    impl BlockSource for Numbered {
        fn size(&self) -> u64 {
            4 * 4096
        }

        fn sector_size(&self) -> u32 {
            512
        }

        fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
            assert!(offset.is_multiple_of(4096) && buffer.len().is_multiple_of(4096));
            if offset + buffer.len() as u64 > 3 * 4096 {
                let reason = "corrupt".into();
                return Err(ReadError { offset, reason });
            }
            for (number, sector) in (offset / 512..).zip(buffer.chunks_mut(512)) {
                sector.fill(u8::try_from(number).unwrap());
            }
            Ok(())
        }
    }

    #[test]
    fn every_range_of_sectors_is_read_unless_it_overlaps_a_corrupt_block() {
        for first in 0..32_u8 {
            for end in first + 1..=32 {
                let expected: Vec<u8> = (first..end).flat_map(|number| [number; 512]).collect();
                let mut found = vec![0xff; expected.len()];
                let result = read_sectors(&mut Numbered, u64::from(first) * 512, &mut found);
                assert_eq!(result.is_ok(), end <= 24, "{first}..{end}");
                assert!(result.is_err() || found == expected, "{first}..{end}");
            }
        }
    }
}
