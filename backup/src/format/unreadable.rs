//! Finds the blocks of a snapshot that no replica can read, and skips them if the operator has asked for that.

use super::BackupError;
use serde::{Deserialize, Serialize};
use shardmap::units::{BLOCK_BYTES, BlockRange, Lba};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;

/// The maximum number of blocks that one backup or export skips: 1 GiB.
const BLOCKS_MAX: usize = 1 << 18;

/// The blocks whose data is missing from a backup or an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnreadableBlocks(BTreeSet<u64>);

impl UnreadableBlocks {
    pub fn insert(&mut self, lba: Lba) -> Result<(), BackupError> {
        if self.len() >= BLOCKS_MAX && !self.contains(lba) {
            return Err(BackupError::TooManyUnreadable { max: BLOCKS_MAX });
        }
        self.0.insert(lba.0);
        Ok(())
    }

    pub fn contains(&self, lba: Lba) -> bool {
        self.0.contains(&lba.0)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Lba> {
        self.0.iter().copied().map(Lba)
    }

    /// Returns the runs of adjacent blocks, as byte offsets in the volume.
    pub fn byte_ranges(&self) -> Vec<Range<u64>> {
        let bytes = |lba: u64| lba.saturating_mul(BLOCK_BYTES.into());
        let blocks = Vec::from_iter(self.0.iter().copied());
        let runs = blocks.chunk_by(|a, b| b - a == 1);
        runs.map(|run| bytes(run[0])..bytes(run[0].saturating_add(run.len() as u64)))
            .collect()
    }
}

/// An error of a read from a snapshot.
pub trait ReadError: From<BackupError> {
    /// Returns whether this is [`BackupError::Unreadable`].
    fn is_unreadable(&self) -> bool;
}

impl ReadError for BackupError {
    fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable { .. })
    }
}

/// Decides what the reads of one backup or export do with an unreadable block, and remembers the skipped ones.
#[derive(Debug)]
pub struct UnreadablePolicy {
    skip: bool,
    skipped: RefCell<UnreadableBlocks>,
}

impl UnreadablePolicy {
    pub fn new(skip: bool) -> Self {
        Self {
            skip,
            skipped: RefCell::default(),
        }
    }

    /// Reads a range with `read`. If it is unreadable, reads each block that `is_needed` alone, so that the error names
    /// the right one, or only that one is skipped. Blocks that were not read are zeroes.
    pub async fn read<E: ReadError>(
        &self,
        range: BlockRange,
        is_needed: impl Fn(Lba) -> bool,
        read: impl AsyncFn(BlockRange) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        match read(range).await {
            Err(error) if error.is_unreadable() => {}
            result => return result,
        }
        let mut bytes = vec![0; (range.blocks().0 * BLOCK_BYTES) as usize];
        let blocks = range
            .split_at_multiples(1)
            .zip(bytes.chunks_mut(BLOCK_BYTES as usize));
        for (block, into) in blocks.filter(|(block, _)| is_needed(block.start())) {
            match read(block).await {
                Err(error) if self.skip && error.is_unreadable() => {
                    self.skipped.borrow_mut().insert(block.start())?
                }
                result => into.copy_from_slice(&result?),
            }
        }
        Ok(bytes)
    }

    pub(super) fn has_skipped(&self) -> bool {
        !self.skipped.borrow().is_empty()
    }

    pub fn skipped(&self) -> UnreadableBlocks {
        self.skipped.borrow().clone()
    }
}
