//! Splits a range of 512-byte sectors into partial and whole 4 KiB blocks.

use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A part of a request: either whole blocks, or some sectors of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) blocks: BlockRange,
    /// Where the part begins in its first block, in bytes.
    pub(crate) block_offset: u32,
    /// Where the part begins in the request, in bytes.
    pub(crate) request_offset: u32,
    pub(crate) len_bytes: u32,
}

impl Span {
    pub(crate) const fn is_partial(&self) -> bool {
        self.len_bytes < BLOCK_BYTES
    }

    /// Returns the byte range of the part within its first block.
    pub(crate) const fn in_block(&self) -> std::ops::Range<usize> {
        self.block_offset as usize..(self.block_offset + self.len_bytes) as usize
    }
}

/// Returns at most three parts in order: a partial block, whole blocks, and another partial block.
/// `None` if the range is empty or ends beyond 2^64.
pub(crate) fn split(offset_bytes: u64, len_bytes: u32) -> Option<impl Iterator<Item = Span>> {
    let end = offset_bytes
        .checked_add(len_bytes.into())
        .filter(|_| len_bytes > 0)?;
    let whole_start = offset_bytes.checked_next_multiple_of(BLOCK)?.min(end);
    let whole_end = (end - end % BLOCK).max(whole_start);
    let parts = [
        offset_bytes..whole_start,
        whole_start..whole_end,
        whole_end..end,
    ];
    let narrow = |bytes: u64| u32::try_from(bytes).expect("at most the length of the request");
    let parts = parts.into_iter().filter(|part| !part.is_empty());
    Some(parts.map(move |part| {
        let len_bytes = narrow(part.end - part.start);
        let blocks = Blocks(len_bytes.div_ceil(BLOCK_BYTES));
        Span {
            blocks: BlockRange::new(Lba(part.start / BLOCK), blocks)
                .expect("not empty, and below 2^64 bytes"),
            block_offset: narrow(part.start % BLOCK),
            request_offset: narrow(part.start - offset_bytes),
            len_bytes,
        }
    }))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_parts_cover_the_request_and_only_its_ends_are_partial() {
        for (first, count) in (0..24).flat_map(|first| (1..40).map(move |count| (first, count))) {
            let (offset, len) = (first * 512, count * 512);
            let parts: Vec<Span> = split(offset, len).unwrap().collect();
            let mut covered = 0;
            for (index, part) in parts.iter().enumerate() {
                assert_eq!(part.request_offset, covered);
                let start = part.blocks.offset_bytes() + u64::from(part.block_offset);
                assert_eq!(start, offset + u64::from(covered));
                if part.is_partial() {
                    assert!(part.in_block().end <= 4096 && part.blocks.blocks() == Blocks(1));
                    assert!(index == 0 || index == parts.len() - 1);
                } else {
                    assert_eq!(
                        (part.block_offset, part.blocks.len_bytes()),
                        (0, part.len_bytes.into())
                    );
                }
                covered += part.len_bytes;
            }
            assert_eq!(covered, len);
        }
    }

    #[test]
    fn empty_and_overflowing_ranges_have_no_parts() {
        assert!(split(0, 0).is_none());
        assert!(split(u64::MAX - 511, 1024).is_none());
    }
}
