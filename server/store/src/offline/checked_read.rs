//! Reads the data of a stopped store and reports, for each block, how far its content can be trusted.

use super::OfflineStore;
use crate::core::block_locations::{BlockFault, Location};
use crate::core::errors::StoreFault;
use crate::core::format::Corrupt;
use crate::core::format::checksums::{CHECKSUM_EXTENTS, Checksums, UNKNOWN, decode};
use crate::hash::block_checksum;
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Generation, Lba, Nsid};
use slice::recovery::BlockState as Verdict;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const BLOCK: usize = BLOCK_BYTES as usize;
/// The cache of checksum blocks is emptied when it has this many, which cover about 4 GiB of data.
const CACHED_CHECKSUM_BLOCKS_MAX: usize = 1024;

/// The result of a checked read for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockState {
    /// The data matches its checksum.
    Verified,
    /// The extent map proves that the block reads as zeroes.
    Zero,
    /// The data was read, but has no checksum: the store keeps none, or discarded it in a crash before it had the
    /// checksum journal. A running store would return this data.
    NoChecksum,
    /// The data was read, and does not match its checksum. It is corrupt, or was written just before a crash (I1).
    Doubtful,
    /// The data was read, but the block that holds its checksum is corrupt or unreadable.
    ChecksumCorrupt,
    /// The store cannot provide the block. Its part of the buffer is undefined.
    Missing(BlockFault),
}

/// A checksum block, with the journal applied to it.
#[derive(Debug)]
pub(super) struct ChecksumBlock {
    values: Box<Checksums>,
    pub(super) is_unreadable: bool,
    /// The block on the device is corrupt or unreadable, so only the checksums in the journal are known.
    pub(super) is_damaged: bool,
}

impl ChecksumBlock {
    pub(super) fn get(&self, extent: u32, index: u32) -> u32 {
        self.values[(extent % CHECKSUM_EXTENTS * EXTENT_BLOCKS + index) as usize]
    }
}

/// The checksum blocks that were read recently, by number.
#[derive(Debug, Default)]
pub(super) struct ChecksumBlocks(BTreeMap<u32, ChecksumBlock>);

impl OfflineStore {
    /// Reads a range of a generation into `into`, which must have the length of the range, and returns the state of
    /// each block. Generation zero means the head. Fails only if the slice does not have that generation or range.
    pub fn read_checked(
        &mut self,
        nsid: Nsid,
        generation: Generation,
        range: BlockRange,
        into: &mut [u8],
    ) -> Result<Vec<BlockState>, StoreFault> {
        assert_eq!(into.len() as u64, range.len_bytes());
        let locations = self.core.locate_blocks(nsid, generation, range)?;
        let offsets: Vec<Option<u64>> = locations.iter().map(|l| self.offset_of(*l)).collect();
        let errors = self.read_blocks(&offsets, into);
        let blocks = locations
            .into_iter()
            .zip(errors)
            .zip(into.chunks_mut(BLOCK));
        let mut cache = std::mem::take(&mut self.checksum_blocks);
        let states = blocks.map(|((location, error), data)| match (location, error) {
            (Location::Missing(fault), _) => BlockState::Missing(fault),
            (Location::Zero, _) => {
                data.fill(0);
                BlockState::Zero
            }
            (Location::Device { .. }, Some(errno)) => {
                BlockState::Missing(BlockFault::Unreadable { errno })
            }
            (Location::Device { extent, index }, None) => {
                self.check_block(&mut cache, nsid, (extent, index), data)
            }
        });
        let states = states.collect();
        self.checksum_blocks = cache;
        Ok(states)
    }

    /// Returns the first block of a range that needs to be read. The blocks before it have no data on this store: they
    /// are in a bucket if the slice belongs to an S3 replica or is being restored, and are zero otherwise. The answer
    /// is meaningless for an incomplete slice.
    pub fn first_mapped(
        &self,
        nsid: Nsid,
        generation: Generation,
        range: &Range<Lba>,
    ) -> Result<Option<Lba>, StoreFault> {
        self.core.first_mapped(nsid, generation, range)
    }

    pub(super) fn offset_of(&self, location: Location) -> Option<u64> {
        let Location::Device { extent, index } = location else {
            return None;
        };
        Some(self.core.extent_offset(extent) + u64::from(index * BLOCK_BYTES))
    }

    /// Reads each block that has an offset, with one call for each contiguous run. Returns the errno of each block that
    /// could not be read.
    pub(super) fn read_blocks(&self, offsets: &[Option<u64>], into: &mut [u8]) -> Vec<Option<i32>> {
        let mut errors = vec![None; offsets.len()];
        let mut first = 0;
        for run in offsets.chunk_by(|a, b| a.map(|a| a + u64::from(BLOCK_BYTES)) == *b) {
            let bytes = &mut into[first * BLOCK..][..run.len() * BLOCK];
            if run[0].is_some_and(|offset| self.read_data(bytes, offset).is_err()) {
                // One bad sector must not cost the whole run.
                let blocks = run.iter().flatten().zip(bytes.chunks_mut(BLOCK));
                for ((offset, block), error) in blocks.zip(&mut errors[first..]) {
                    let failure = self.read_data(block, *offset).err();
                    let eio = rustix::io::Errno::IO.raw_os_error();
                    *error = failure.map(|e| e.raw_os_error().unwrap_or(eio));
                }
            }
            first += run.len();
        }
        errors
    }

    /// Compares the block with this index in a physical extent with its checksum.
    pub(super) fn check_block(
        &self,
        cache: &mut ChecksumBlocks,
        nsid: Nsid,
        (extent, index): (u32, u32),
        data: &[u8],
    ) -> BlockState {
        let checksums = self.checksum_block(cache, extent);
        let stored = checksums.map_or(UNKNOWN, |block| block.get(extent, index));
        let number = u64::from(extent) * u64::from(EXTENT_BLOCKS) + u64::from(index);
        match self
            .core
            .block_state(nsid, number, stored, block_checksum(data))
        {
            Verdict::Proven => BlockState::Verified,
            Verdict::Lost => BlockState::Missing(BlockFault::Lost),
            _ if self.core.has_provisional_checksums(extent) => BlockState::NoChecksum,
            Verdict::Unverified if checksums.is_none_or(|block| !block.is_damaged) => {
                BlockState::NoChecksum
            }
            Verdict::Unverified | Verdict::ChecksumLost => BlockState::ChecksumCorrupt,
            Verdict::Doubtful => BlockState::Doubtful,
            Verdict::Corrupt => BlockState::Missing(BlockFault::Corrupt),
            Verdict::Unwritten | Verdict::Unreadable => unreachable!("the block was read"),
        }
    }

    /// Returns the checksum block of an extent, or `None` if the store keeps no checksums.
    pub(super) fn checksum_block<'a>(
        &self,
        cache: &'a mut ChecksumBlocks,
        extent: u32,
    ) -> Option<&'a ChecksumBlock> {
        let (number, offset) = self.core.checksum_block_of(extent)?;
        if cache.0.len() > CACHED_CHECKSUM_BLOCKS_MAX {
            cache.0.clear();
        }
        Some(
            cache
                .0
                .entry(number)
                .or_insert_with(|| self.read_checksum_block(number, offset)),
        )
    }

    fn read_checksum_block(&self, number: u32, offset: u64) -> ChecksumBlock {
        let mut bytes = [0; BLOCK];
        let is_read = self.file.read_exact_at(&mut bytes, offset).is_ok();
        // Other errors mean that the block was never written: preparing a store does not erase the checksum area.
        let is_corrupt = matches!(
            decode(&bytes, self.status.store, number),
            Err(Corrupt::Checksum | Corrupt::Misplaced | Corrupt::Unknown)
        );
        ChecksumBlock {
            values: self
                .core
                .stored_checksums(number, is_read.then_some(&bytes)),
            is_unreadable: !is_read,
            is_damaged: is_corrupt || !is_read,
        }
    }
}
