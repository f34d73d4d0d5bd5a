//! Read-only offline access to a store that is not in use, for `ubs-verify compare`, `ubsctl store fsck` and
//! `ubs-rescue`.

mod checked_read;
mod history;
mod verify;

pub use checked_read::BlockState;
pub use verify::{Verdict, Verified, VerifiedMetadata};

use crate::core::Core;
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::geometry::SPARE_SUPERBLOCK_OFFSET;
use crate::core::format::integrity_record::GuessedRun;
use crate::core::status::{MetadataDamage, OpenStatus, SliceState};
use crate::prepare::open_checked;
use checked_read::ChecksumBlocks;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Nsid};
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
    damage: Vec<MetadataDamage>,
    has_lost_write: bool,
}

impl OfflineStore {
    /// Reads and checks all metadata, like [`Store::check`](crate::Store::check). Fails with [`OpenFault::InUse`] if a
    /// storaged has the store open.
    pub fn open(path: &Path) -> Result<Self, StoreFault> {
        Self::load(path, false)
    }

    /// Like `open`, but also opens a store that fails with [`OpenFault::LostWrite`].
    pub fn open_accepting_lost_write(path: &Path) -> Result<Self, StoreFault> {
        match Self::open(path) {
            Err(StoreFault::Open(OpenFault::LostWrite { .. })) => Self::load(path, true),
            result => result,
        }
    }

    fn load(path: &Path, has_lost_write: bool) -> Result<Self, StoreFault> {
        let (mut core, file, status) = open_checked(path, has_lost_write)?;
        Ok(Self {
            has_lost_write,
            damage: core.take_metadata_damage(),
            core,
            status,
            file,
            path: path.to_owned(),
            checksum_blocks: ChecksumBlocks::default(),
        })
    }

    /// Returns whether some metadata may be outdated. Neither a hole nor a matching checksum then proves anything,
    /// because the extent map may lack an extent, or name one that now has other data.
    pub const fn has_lost_write(&self) -> bool {
        self.has_lost_write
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

    pub const fn has_checksum_journal(&self) -> bool {
        self.core.has_checksum_journal()
    }

    /// Returns whether the spare superblock is valid, or `None` if the store's format has no spare.
    pub fn is_spare_superblock_valid(&self) -> Option<bool> {
        let is_spare = |damage: &MetadataDamage| damage.offset_bytes == SPARE_SUPERBLOCK_OFFSET;
        self.has_checksum_journal()
            .then(|| !self.damage.iter().any(is_spare))
    }

    /// Returns the damaged metadata in spite of which the store was opened.
    pub fn damage_at_open(&self) -> &[MetadataDamage] {
        &self.damage
    }

    /// Iterates over the slices with guessed blocks that the store has not reported to metad yet.
    pub fn guesses(&self) -> impl Iterator<Item = (Nsid, &[GuessedRun])> {
        self.core.guesses()
    }

    /// Reads blocks of the data area as they will be after the next open, which writes the data that the journal holds.
    fn read_data(&self, into: &mut [u8], offset_bytes: u64) -> std::io::Result<()> {
        let result = self.file.read_exact_at(into, offset_bytes);
        let offsets = (offset_bytes..).step_by(BLOCK_BYTES as usize);
        for (block, offset) in into.chunks_mut(BLOCK_BYTES as usize).zip(offsets) {
            match self.core.redo_at(offset) {
                Some(data) => block.copy_from_slice(data),
                None if result.is_err() => return result,
                None => {}
            }
        }
        Ok(())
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
            let read = self.read_data(part, offset_bytes);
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
