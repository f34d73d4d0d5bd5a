//! Plans the device reads for a fragmented range (ADR 0079). It performs no IO.
//!
//! The core requests one read for each physically contiguous run. After a snapshot, the runs of an old extent alternate
//! with rewritten blocks. A block keeps its position in every extent, so such runs are as far apart on the device as in
//! the command's buffer, and one *transfer* can read them together with the gaps between them.
//!
//! ```text
//! old extent   a a a . a a . a     read in place, into the command's buffer
//! new extent         b . . b       read into a scratch buffer, from which two blocks are copied
//! result       a a a b a a b a
//! ```

use crate::core::io::IoId;
use crate::limits::{GAP_BLOCKS_MAX, IO_BLOCKS_MAX};
use shardmap::units::BLOCK_BYTES;
use std::cmp::Reverse;
use std::ops::Range;

/// A part of a command's buffer, as the core has requested it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) at_blocks: u32,
    pub(crate) blocks: u32,
    /// The core's operation and its offset on the device, or `None` for zeroes.
    pub(crate) source: Option<(IoId, u64)>,
}

impl Part {
    pub(crate) const fn byte_range(&self) -> Range<usize> {
        byte_range(self.at_blocks, self.blocks)
    }
}

/// One device read, which provides one or more parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// The operation of its first part.
    pub(crate) id: IoId,
    pub(crate) offset_bytes: u64,
    pub(crate) at_blocks: u32,
    /// The length, including the gaps.
    pub(crate) blocks: u32,
    /// The transfer reads into the command's buffer instead of the scratch buffer.
    pub(crate) in_place: bool,
    /// The blocks of the command that it provides, as a bit mask.
    provides: u32,
}

impl Transfer {
    pub(crate) const fn end_blocks(&self) -> u32 {
        self.at_blocks + self.blocks
    }

    /// Copies the blocks that this transfer provides from its scratch window to the command's buffer.
    pub(crate) fn copy_blocks(&self, scratch: &[u8], buffer: &mut [u8]) {
        for at in (self.at_blocks..self.end_blocks()).filter(|at| self.provides >> at & 1 == 1) {
            buffer[byte_range(at, 1)].copy_from_slice(&scratch[byte_range(at - self.at_blocks, 1)]);
        }
    }
}

const fn byte_range(at_blocks: u32, blocks: u32) -> Range<usize> {
    (at_blocks * BLOCK_BYTES) as usize..((at_blocks + blocks) * BLOCK_BYTES) as usize
}

const fn mask(at_blocks: u32, blocks: u32) -> u32 {
    (u32::MAX >> (u32::BITS - blocks)) << at_blocks
}

const _: () = assert!(IO_BLOCKS_MAX <= u32::BITS);

/// Returns the transfers for all parts of a command in the order of their first blocks, or `None` if they would save no
/// device read. They need at most [`IO_BLOCKS_MAX`] blocks of scratch buffer.
pub(crate) fn plan(parts: &[Part]) -> Option<Vec<Transfer>> {
    // Two runs and a gap are three parts.
    if parts.len() < 3 {
        return None;
    }
    let runs = parts.iter().filter(|part| part.source.is_some()).count();
    (1..=GAP_BLOCKS_MAX)
        .rev()
        .map(|gap_blocks| choose_in_place(combine(parts, gap_blocks)))
        .find(|transfers| scratch_blocks(transfers) <= IO_BLOCKS_MAX)
        .filter(|transfers| transfers.len() < runs)
}

pub(crate) fn scratch_blocks(transfers: &[Transfer]) -> u32 {
    let in_scratch = transfers.iter().filter(|it| !it.in_place);
    in_scratch.map(|it| it.blocks).sum()
}

fn combine(parts: &[Part], gap_blocks: u32) -> Vec<Transfer> {
    let mut transfers: Vec<Transfer> = Vec::new();
    for part in parts {
        let Some((id, offset_bytes)) = part.source else {
            continue;
        };
        let provides = mask(part.at_blocks, part.blocks);
        let continued = transfers.iter_mut().find(|it| {
            let distance_bytes = u64::from((part.at_blocks - it.at_blocks) * BLOCK_BYTES);
            it.offset_bytes + distance_bytes == offset_bytes
                && part.at_blocks - it.end_blocks() <= gap_blocks
        });
        match continued {
            Some(transfer) => {
                transfer.blocks = part.at_blocks + part.blocks - transfer.at_blocks;
                transfer.provides |= provides;
            }
            None => transfers.push(Transfer {
                id,
                offset_bytes,
                at_blocks: part.at_blocks,
                blocks: part.blocks,
                in_place: false,
                provides,
            }),
        }
    }
    transfers
}

/// Where transfers overlap, the one that provides the most blocks reads in place, so that few blocks are copied.
fn choose_in_place(mut transfers: Vec<Transfer>) -> Vec<Transfer> {
    transfers.sort_by_key(|it| Reverse(it.provides.count_ones()));
    let mut taken = 0u32;
    for transfer in &mut transfers {
        let covers = mask(transfer.at_blocks, transfer.blocks);
        if taken & covers == 0 {
            transfer.in_place = true;
            taken |= covers;
        }
    }
    transfers.sort_by_key(|it| it.at_blocks);
    transfers
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    /// Returns the parts of a layout with one character per block. A letter names a physical extent, and `0` is zeroes.
    fn parts_of(layout: &str) -> Vec<Part> {
        let (mut parts, mut at_blocks) = (Vec::new(), 0u32);
        for run in layout.as_bytes().chunk_by(|a, b| a == b) {
            let blocks = u32::try_from(run.len()).unwrap();
            let offset_bytes = (u64::from(run[0]) << 20) + u64::from(at_blocks * BLOCK_BYTES);
            let source = (run[0] != b'0').then_some((IoId(at_blocks), offset_bytes));
            parts.push(Part {
                at_blocks,
                blocks,
                source,
            });
            at_blocks += blocks;
        }
        parts
    }

    fn planned(layout: &str) -> Vec<(u32, u32, bool)> {
        let transfers = plan(&parts_of(layout)).into_iter().flatten();
        transfers
            .map(|it| (it.at_blocks, it.blocks, it.in_place))
            .collect()
    }

    #[test]
    fn the_extent_with_the_most_blocks_is_read_in_place() {
        assert_eq!(planned("aaabaaba"), [(0, 8, true), (3, 4, false)]);
        assert_eq!(
            planned("baabaaac"),
            [(0, 4, false), (1, 6, true), (7, 1, true)]
        );
    }

    #[test]
    fn only_short_gaps_are_read() {
        assert_eq!(planned("a0000a"), [(0, 6, true)]);
        assert!(planned("a00000a").is_empty());
        assert!(planned("abc").is_empty());
    }

    #[test]
    fn shorter_gaps_are_tried_if_the_scratch_buffer_is_too_small() {
        let transfers = planned(&"abac".repeat(8));
        assert_eq!((transfers[0], transfers.len()), ((0, 31, true), 17));
    }

    proptest! {
        #[test]
        fn each_block_comes_from_its_own_offset_exactly_once(layout in "[0a-d]{1,32}") {
            let Some(transfers) = plan(&parts_of(&layout)) else {
                return Ok(());
            };
            prop_assert!(scratch_blocks(&transfers) <= IO_BLOCKS_MAX);
            for (at, extent) in (0u32..).zip(layout.bytes()) {
                let covering = || transfers.iter().filter(|it| (it.at_blocks..it.end_blocks()).contains(&at));
                prop_assert!(covering().filter(|it| it.in_place).count() <= 1);
                let found: Vec<u64> = covering()
                    .filter(|it| it.provides >> at & 1 == 1)
                    .map(|it| it.offset_bytes + u64::from((at - it.at_blocks) * BLOCK_BYTES))
                    .collect();
                let offset_bytes = (u64::from(extent) << 20) + u64::from(at * BLOCK_BYTES);
                prop_assert_eq!(found, Vec::from_iter((extent != b'0').then_some(offset_bytes)));
            }
        }
    }
}
