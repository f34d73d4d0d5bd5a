//! Read-only offline access to a store that is not in use, for `ubs-verify compare`, `ubsctl store fsck` and
//! `ubs-rescue`.

mod checked_read;

pub use checked_read::BlockState;

mod history;

use crate::core::Core;
use crate::core::data_cursor::Cursor;
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::checksums::{Checksums, UNKNOWN};
use crate::core::status::{BadBlock, OpenStatus, SliceState};
use crate::hash::block_checksum;
use crate::prepare::open_checked;
use checked_read::ChecksumBlocks;
use shardmap::units::{BLOCK_BYTES, BlockRange, EXTENT_BYTES, Generation, Nsid};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A store opened for offline inspection. Its metadata is in memory, and data is read on demand. All calls block.
#[derive(Debug)]
pub struct OfflineStore {
    core: Core,
    status: OpenStatus,
    file: File,
    path: PathBuf,
    checksum_blocks: ChecksumBlocks,
}

impl OfflineStore {
    /// Reads and checks all metadata, like [`Store::check`](crate::Store::check). Fails with [`OpenFault::InUse`] if a
    /// storaged has the store open.
    pub fn open(path: &Path) -> Result<Self, StoreFault> {
        let (core, file, status) = open_checked(path)?;
        Ok(Self {
            core,
            status,
            file,
            path: path.to_owned(),
            checksum_blocks: ChecksumBlocks::default(),
        })
    }

    pub const fn status(&self) -> &OpenStatus {
        &self.status
    }

    /// Iterates over all slices in order of namespace ID.
    pub fn slices(&self) -> impl Iterator<Item = SliceState> + '_ {
        self.core.slices()
    }

    pub const fn has_checksums(&self) -> bool {
        self.core.has_checksums()
    }

    /// Reads a range of the slice's head into `into`, which must have the length of the range. Absent blocks read as
    /// zeroes. This needs no session and also works on an incomplete slice. On an S3 slice, it fails if a block of the
    /// range is in the bucket.
    pub fn read(&self, nsid: Nsid, range: BlockRange, into: &mut [u8]) -> Result<(), StoreFault> {
        self.read_in(nsid, Generation(0), range, into)
    }

    /// Like `read`, but for a given generation. Zero means the head.
    pub fn read_in(
        &self,
        nsid: Nsid,
        generation: Generation,
        range: BlockRange,
        into: &mut [u8],
    ) -> Result<(), StoreFault> {
        let mut rest = into;
        for (blocks, source) in self.core.locate_range(nsid, range, generation)? {
            let len_bytes = blocks as usize * BLOCK_BYTES as usize;
            let (part, after) = rest.split_at_mut(len_bytes);
            rest = after;
            let Some(offset_bytes) = source else {
                part.fill(0);
                continue;
            };
            let read = self.file.read_exact_at(part, offset_bytes);
            read.map_err(|e| OpenFault::Device {
                path: self.path.display().to_string(),
                what: "reading data",
                offset_bytes,
                errno: e.raw_os_error().unwrap_or(0),
            })?;
        }
        assert!(rest.is_empty(), "as long as the range");
        Ok(())
    }
}

/// The result of verifying all data of a stopped store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    pub blocks: u64,
    /// Blocks without a known checksum.
    pub unknown: u64,
    /// Blocks that could not be read, or whose last write failed.
    pub unreadable: u64,
    /// Blocks that did not match their checksum.
    pub corrupt: u64,
    /// The locations of the first 1 000 unreadable or corrupt blocks.
    pub bad_blocks: Vec<BadBlock>,
}

/// The maximum number of bad blocks that are listed.
const BAD_BLOCKS_MAX: usize = 1000;

impl OfflineStore {
    /// Reads all data of all generations and verifies its checksums, without changing anything. Calls `progress`
    /// periodically with the number of blocks read so far.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Verified {
        let mut verified = Verified::default();
        let mut buffer = vec![0; EXTENT_BYTES as usize];
        let (mut at, mut checksum_block) = (Cursor::default(), None);
        while let Some(cell) = self.core.next_data(at) {
            at = cell.cursor.after();
            let known = self.known(cell.physical, &mut checksum_block);
            let failed = self.core.failed_of(cell.physical);
            for (first, blocks) in cell.runs() {
                let bytes = &mut buffer[..(blocks * BLOCK_BYTES) as usize];
                let offset = self.core.extent_offset(cell.physical);
                let offset = offset + u64::from(first * BLOCK_BYTES);
                let read = self.file.read_exact_at(bytes, offset).is_ok();
                for (block, content) in (first..).zip(bytes.chunks(BLOCK_BYTES as usize)) {
                    let known = known[block as usize];
                    verified.blocks += 1;
                    let good = match (read && failed >> block & 1 == 0, known) {
                        (false, _) => {
                            verified.unreadable += 1;
                            false
                        }
                        (true, UNKNOWN) => {
                            verified.unknown += 1;
                            true
                        }
                        (true, known) => {
                            let good = block_checksum(content) == known;
                            verified.corrupt += u64::from(!good);
                            good
                        }
                    };
                    if !good && verified.bad_blocks.len() < BAD_BLOCKS_MAX {
                        verified
                            .bad_blocks
                            .push(self.core.bad_block_at(cell, block));
                    }
                }
            }
            progress(verified.blocks);
        }
        verified
    }

    /// Returns the stored checksums of an extent's blocks. `checksum_block` caches the last checksum block that was
    /// read.
    fn known(
        &self,
        physical: u32,
        checksum_block: &mut Option<(u32, Option<Box<Checksums>>)>,
    ) -> [u32; 16] {
        let Some((number, offset)) = self.core.checksum_block_of(physical) else {
            return [UNKNOWN; 16];
        };
        if checksum_block
            .as_ref()
            .is_none_or(|(last, _)| *last != number)
        {
            let mut bytes = vec![0; BLOCK_BYTES as usize];
            let read = self.file.read_exact_at(&mut bytes, offset).is_ok();
            let values = self
                .core
                .decode_checksum_block(number, &bytes)
                .filter(|_| read);
            *checksum_block = Some((number, values));
        }
        let (_, values) = checksum_block.as_ref().expect("just set");
        self.core.checksums_of_extent(values.as_deref(), physical)
    }
}
