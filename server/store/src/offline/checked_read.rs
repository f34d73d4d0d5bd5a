//! Reads the data of a stopped store and reports, for each block, how far its content can be trusted.

use super::OfflineStore;
use crate::core::block_locations::{BlockFault, Location};
use crate::core::errors::StoreFault;
use crate::core::format::Corrupt;
use crate::core::format::checksums::{CHECKSUM_EXTENTS, Checksums, UNKNOWN};
use crate::hash::block_checksum;
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Generation, Lba, Nsid};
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
    /// The data was read, but has no checksum: the store keeps none, or crashed while the block's region was being
    /// written. A running store would return this data.
    NoChecksum,
    /// The data was read, but the block that holds its checksum is corrupt or unreadable.
    ChecksumCorrupt,
    /// The store cannot provide the block. Its part of the buffer is undefined.
    Missing(BlockFault),
}

/// What the device has in the place of a checksum block.
#[derive(Debug)]
enum ChecksumBlock {
    Valid(Box<Checksums>),
    NeverWritten,
    Corrupt,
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
        let states = blocks.map(|((location, error), data)| match (location, error) {
            (Location::Missing(fault), _) => BlockState::Missing(fault),
            (Location::Zero, _) => {
                data.fill(0);
                BlockState::Zero
            }
            (Location::Device { .. }, Some(errno)) => {
                BlockState::Missing(BlockFault::Unreadable { errno })
            }
            (Location::Device { extent, index }, None) => self.check_block(extent, index, data),
        });
        Ok(states.collect())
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

    fn offset_of(&self, location: Location) -> Option<u64> {
        let Location::Device { extent, index } = location else {
            return None;
        };
        Some(self.core.extent_offset(extent) + u64::from(index * BLOCK_BYTES))
    }

    /// Reads each block that has an offset, with one call for each contiguous run. Returns the errno of each block that
    /// could not be read.
    fn read_blocks(&self, offsets: &[Option<u64>], into: &mut [u8]) -> Vec<Option<i32>> {
        let mut errors = vec![None; offsets.len()];
        let mut first = 0;
        for run in offsets.chunk_by(|a, b| a.map(|a| a + u64::from(BLOCK_BYTES)) == *b) {
            let bytes = &mut into[first * BLOCK..][..run.len() * BLOCK];
            if run[0].is_some_and(|offset| self.file.read_exact_at(bytes, offset).is_err()) {
                // One bad sector must not cost the whole run.
                let blocks = run.iter().flatten().zip(bytes.chunks_mut(BLOCK));
                for ((offset, block), error) in blocks.zip(&mut errors[first..]) {
                    let failure = self.file.read_exact_at(block, *offset).err();
                    let eio = rustix::io::Errno::IO.raw_os_error();
                    *error = failure.map(|e| e.raw_os_error().unwrap_or(eio));
                }
            }
            first += run.len();
        }
        errors
    }

    fn check_block(&mut self, extent: u32, index: u32, data: &[u8]) -> BlockState {
        let stored = self.stored_checksum(extent, index);
        if stored.is_some_and(|stored| stored != UNKNOWN && stored == block_checksum(data)) {
            BlockState::Verified
        } else if self.core.failed_of(extent) >> index & 1 == 1 {
            BlockState::Missing(BlockFault::Lost)
        } else if stored == Some(UNKNOWN) || self.core.has_provisional_checksums(extent) {
            BlockState::NoChecksum
        } else if stored.is_none() {
            BlockState::ChecksumCorrupt
        } else {
            BlockState::Missing(BlockFault::Corrupt)
        }
    }

    /// Returns the checksum that the device has for a block, or `None` if its checksum block is corrupt.
    fn stored_checksum(&mut self, extent: u32, index: u32) -> Option<u32> {
        let Some((number, offset)) = self.core.checksum_block_of(extent) else {
            return Some(UNKNOWN);
        };
        if !self.checksum_blocks.0.contains_key(&number) {
            if self.checksum_blocks.0.len() >= CACHED_CHECKSUM_BLOCKS_MAX {
                self.checksum_blocks.0.clear();
            }
            let block = self.read_checksum_block(number, offset);
            self.checksum_blocks.0.insert(number, block);
        }
        match &self.checksum_blocks.0[&number] {
            ChecksumBlock::Valid(values) => {
                Some(values[(extent % CHECKSUM_EXTENTS * EXTENT_BLOCKS + index) as usize])
            }
            ChecksumBlock::NeverWritten => Some(UNKNOWN),
            ChecksumBlock::Corrupt => None,
        }
    }

    fn read_checksum_block(&self, number: u32, offset: u64) -> ChecksumBlock {
        let mut bytes = [0; BLOCK];
        if self.file.read_exact_at(&mut bytes, offset).is_err() {
            return ChecksumBlock::Corrupt;
        }
        match self.core.parse_checksum_block(number, &bytes) {
            Ok(values) => ChecksumBlock::Valid(values),
            Err(Corrupt::Checksum | Corrupt::Misplaced | Corrupt::Unknown) => {
                ChecksumBlock::Corrupt
            }
            // Preparing a store does not erase the previous content of the checksum area.
            Err(Corrupt::Magic | Corrupt::OtherStore | Corrupt::Value | Corrupt::Length) => {
                ChecksumBlock::NeverWritten
            }
        }
    }
}
