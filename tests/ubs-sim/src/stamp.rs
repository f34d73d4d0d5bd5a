//! Generates and checks the contents of the blocks that simulated hosts write. Each block carries a *stamp* in the
//! format of `ubs-verify`, which identifies the write that produced it. The stamp distinguishes a torn, corrupt or
//! misplaced block from one that is merely old.

use crate::sim::metad::VOLUME;
use shardmap::units::{BLOCK_BYTES, Generation, Lba};
use ubs_verify::{Content, Stamp, WriterId};

/// The generation number with which stores address the head. The head may show blocks of any generation.
pub(crate) const HEAD: Generation = Generation(0);

const fn stamp(lba: u64, seq: u64, generation: Generation) -> Stamp {
    Stamp {
        volume: VOLUME,
        lba: Lba(lba),
        seq,
        generation,
        writer: WriterId(0), // request IDs are unique across all hosts
    }
}

/// Fills whole blocks, starting at `lba`. `sequence` must not be zero. The client chooses the write's generation later,
/// when it has the range lock, so `earliest` is a lower bound.
pub(crate) fn fill(bytes: &mut [u8], lba: u64, sequence: u64, earliest: Generation) {
    assert!(sequence > 0);
    for (lba, block) in (lba..).zip(bytes.as_chunks_mut::<{ BLOCK_BYTES as usize }>().0) {
        stamp(lba, sequence, earliest).fill(block);
    }
}

/// Returns the ID of the write that produced a block of `generation`, or zero if the block reads as zeroes. Any other
/// content is returned as an error, including a write that began after the generation had ended.
pub(crate) fn write_id_of(block: &[u8], lba: u64, generation: Generation) -> Result<u64, Content> {
    let is_late = |found: &Stamp| generation != HEAD && found.generation > generation;
    match Content::of(block) {
        Content::Zero => Ok(0),
        Content::Stamped(found)
            if found == stamp(lba, found.seq, found.generation) && !is_late(&found) =>
        {
            Ok(found.seq)
        }
        other @ (Content::Stamped(_) | Content::Torn(_) | Content::Foreign) => Err(other),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_stamp_identifies_the_block_and_its_write() {
        let mut bytes = vec![0; 8192];
        let of = |block: &[u8], lba| write_id_of(block, lba, HEAD);
        assert_eq!(of(&bytes[..4096], 7), Ok(0));
        fill(&mut bytes, 7, 3, Generation(1));
        assert_eq!(of(&bytes[..4096], 7), Ok(3));
        assert_eq!(of(&bytes[4096..], 8), Ok(3));
        let misdirected = Err(Content::Stamped(stamp(8, 3, Generation(1))));
        assert_eq!(of(&bytes[4096..], 7), misdirected);
        bytes[512..1024].fill(0);
        let torn = of(&bytes[..4096], 7);
        assert!(matches!(torn, Err(Content::Torn(_))), "{torn:?}");
    }

    #[test]
    fn a_snapshot_shows_nothing_that_was_written_after_it() {
        let mut block = vec![0; 4096];
        fill(&mut block, 7, 3, Generation(5));
        let late = Err(Content::Stamped(stamp(7, 3, Generation(5))));
        assert_eq!(write_id_of(&block, 7, Generation(4)), late);
        assert_eq!(write_id_of(&block, 7, Generation(5)), Ok(3));
    }
}
