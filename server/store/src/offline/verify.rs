//! Verifies all metadata and all data of a stopped store, for `ubsctl store fsck`.

use super::checked_read::ChecksumBlocks;
use super::{BlockState, OfflineStore};
use crate::core::block_locations::{BlockFault, Location};
use crate::core::data_cursor::{Cursor, DataCell};
use crate::core::format::checksums::UNKNOWN;
use crate::core::status::{BadBlock, MetadataDamage};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES, Nsid};
use std::os::unix::fs::FileExt;

/// The maximum number of blocks in each list.
const LISTED_BLOCKS_MAX: usize = 1000;

/// The result of verifying all data of a stopped store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    pub blocks: u64,
    /// Blocks without a known checksum.
    pub unknown: u64,
    /// Blocks that could not be read, or whose last write failed.
    pub unreadable: u64,
    /// Blocks that did not match their checksum, and were not written just before a crash.
    pub corrupt: u64,
    /// Blocks that did not match their checksum, and may have been written just before a crash.
    pub doubtful: u64,
    /// The locations of the first 1 000 unreadable or corrupt blocks.
    pub bad_blocks: Vec<BadBlock>,
    /// The locations of the first 1 000 doubtful blocks.
    pub doubtful_blocks: Vec<BadBlock>,
}

impl Verified {
    fn add(&mut self, state: BlockState, location: impl FnOnce() -> BadBlock) {
        self.blocks += 1;
        let (count, list) = match state {
            BlockState::Verified | BlockState::Zero => return,
            BlockState::NoChecksum | BlockState::ChecksumCorrupt => (&mut self.unknown, None),
            BlockState::Doubtful => (&mut self.doubtful, Some(&mut self.doubtful_blocks)),
            BlockState::Missing(BlockFault::Corrupt) => {
                (&mut self.corrupt, Some(&mut self.bad_blocks))
            }
            BlockState::Missing(_) => (&mut self.unreadable, Some(&mut self.bad_blocks)),
        };
        *count += 1;
        if let Some(list) = list.filter(|list| list.len() < LISTED_BLOCKS_MAX) {
            list.push(location());
        }
    }
}

/// The damaged metadata of a stopped store that can be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedMetadata {
    /// Damage that the store repairs from another copy or from the parity.
    repairable: Vec<MetadataDamage>,
    /// Damaged checksum blocks, which have no other copy.
    lost_checksums: Vec<MetadataDamage>,
}

/// Whether a stopped store has lost anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing is lost, although some copies of metadata may be damaged.
    Sound,
    /// This checksum block is damaged, and possibly others.
    LostChecksums(MetadataDamage),
    /// These numbers of data blocks are bad.
    BadBlocks { corrupt: u64, unreadable: u64 },
}

impl VerifiedMetadata {
    pub fn damage(&self) -> impl Iterator<Item = &MetadataDamage> {
        self.repairable.iter().chain(&self.lost_checksums)
    }

    /// Returns the worst finding. `data` is the result for the data, if that was verified too.
    pub fn verdict(&self, data: Option<&Verified>) -> Verdict {
        match (data, self.lost_checksums.first()) {
            (Some(data), _) if !data.bad_blocks.is_empty() => Verdict::BadBlocks {
                corrupt: data.corrupt,
                unreadable: data.unreadable,
            },
            (_, Some(damage)) => Verdict::LostChecksums(*damage),
            (_, None) => Verdict::Sound,
        }
    }
}

impl OfflineStore {
    fn data_cells(&self) -> impl Iterator<Item = DataCell> + '_ {
        let first = self.core.next_data(Cursor::default());
        std::iter::successors(first, |cell| self.core.next_data(cell.cursor.after()))
    }

    /// Reads the mirrors and the checksum blocks that are in use, and returns all damaged metadata.
    pub fn verify_metadata(&self) -> VerifiedMetadata {
        let read = |offset, into: &mut [u8]| self.file.read_exact_at(into, offset).is_ok();
        let mirrors = self.core.damaged_mirrors(read);
        VerifiedMetadata {
            repairable: [self.damage.clone(), mirrors].concat(),
            lost_checksums: self.damaged_checksum_blocks(),
        }
    }

    fn damaged_checksum_blocks(&self) -> Vec<MetadataDamage> {
        // The extents are visited in their order on the device, so that each checksum block is read once.
        let extents = self.status.capacity_bytes / u64::from(EXTENT_BYTES);
        let mut present = vec![0u16; usize::try_from(extents).expect("below 2^32")];
        for cell in self.data_cells() {
            present[cell.physical as usize] |= cell.present;
        }
        let mut cache = ChecksumBlocks::default();
        let used = (0..).zip(present).filter(|(_, blocks)| *blocks != 0);
        let damage = used.filter_map(|(extent, blocks)| {
            let (_, offset_bytes) = self.core.checksum_block_of(extent)?;
            let checksums = self.checksum_block(&mut cache, extent)?;
            let blocks = u32::from(blocks) & !self.core.failed_of(extent);
            let is_lost = |index| {
                blocks >> index & 1 == 1
                    && checksums.get(extent, index) == UNKNOWN
                    && !self.holds_filler(extent, index)
            };
            let has_lost = self.core.all_checksummed() && (0..EXTENT_BLOCKS).any(is_lost);
            (checksums.is_damaged || has_lost).then_some(MetadataDamage {
                structure: "checksum block",
                offset_bytes,
                unreadable: checksums.is_unreadable,
                may_be_torn: false,
            })
        });
        let mut last = None;
        damage
            .filter(|damage| last.replace(*damage) != Some(*damage))
            .collect()
    }

    /// Returns whether a block holds the filler of a lost block, which never has a checksum.
    fn holds_filler(&self, extent: u32, index: u32) -> bool {
        let mut data = [0; BLOCK_BYTES as usize];
        let offset = self.offset_of(Location::Device { extent, index });
        let errors = self.read_blocks(&[offset], &mut data);
        errors == [None] && self.core.is_filler(crate::hash::block_checksum(&data))
    }

    /// Reads all data of all generations and verifies its checksums, without changing anything. Calls `progress`
    /// periodically with the number of blocks read so far.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Verified {
        let (mut verified, mut cache) = (Verified::default(), ChecksumBlocks::default());
        let mut buffer = vec![0; EXTENT_BYTES as usize];
        for cell in self.data_cells() {
            let (nsid, extent) = (Nsid(cell.cursor.nsid), cell.physical);
            let is_present = |index: u32| cell.present >> index & 1 == 1;
            let offset = |index| {
                self.offset_of(Location::Device { extent, index })
                    .filter(|_| is_present(index))
            };
            let offsets: Vec<_> = (0..EXTENT_BLOCKS).map(offset).collect();
            let errors = self.read_blocks(&offsets, &mut buffer);
            let failed = self.core.failed_of(extent);
            let blocks = (0..).zip(buffer.chunks(BLOCK_BYTES as usize).zip(errors));
            for (index, (data, error)) in blocks.filter(|(index, _)| is_present(*index)) {
                let state = match error {
                    Some(errno) => BlockState::Missing(BlockFault::Unreadable { errno }),
                    None if failed >> index & 1 == 1 => BlockState::Missing(BlockFault::Lost),
                    None if self.core.has_provisional_checksums(extent) => BlockState::NoChecksum,
                    None => self.check_block(&mut cache, nsid, (extent, index), data),
                };
                verified.add(state, || self.core.bad_block_at(cell, index));
            }
            progress(verified.blocks);
        }
        verified
    }
}
