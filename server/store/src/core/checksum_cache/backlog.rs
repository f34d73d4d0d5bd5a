//! The checksum blocks that are outdated on the device after a crash, and the changes that the journal has for them.
//! A block is updated when it is loaded, so opening a store reads none of them.

use crate::core::format::checksum_changes::{BlockChecksum, ChecksumChanges};
use crate::core::format::checksums::{CHECKSUMS, Checksums as Values, UNKNOWN};
use roaring::RoaringBitmap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Replayed {
    block: u64,
    number: u64,
    checksum: u32,
}

#[derive(Debug, Default)]
pub(in crate::core) struct Backlog {
    /// Sorted once the replay has finished.
    replayed: Vec<Replayed>,
    /// The checksum blocks that have not been loaded yet.
    outdated: RoaringBitmap,
    /// Those of them that are being loaded in the background.
    loading: Vec<u32>,
}

impl Backlog {
    pub(in crate::core) fn replay(&mut self, entry: &ChecksumChanges) {
        let changes = entry.changes.iter().zip(entry.first_number..);
        self.replayed
            .extend(changes.map(|(change, number)| Replayed {
                block: change.block,
                number,
                checksum: change.checksum,
            }));
    }

    /// Returns the number of replayed changes.
    pub(in crate::core) fn finish_replay(&mut self) -> u64 {
        self.replayed.sort_unstable();
        let blocks = self
            .replayed
            .iter()
            .map(|change| super::position(change.block).0);
        self.outdated.extend(blocks);
        self.replayed.len() as u64
    }

    pub(super) fn add(&mut self, checksum_block: u32) {
        self.outdated.insert(checksum_block);
    }

    pub(in crate::core) fn is_empty(&self) -> bool {
        self.outdated.is_empty()
    }

    pub(super) fn len(&self) -> u64 {
        self.outdated.len()
    }

    /// Returns the next block to load in the background, unless `most` are being loaded.
    pub(super) fn next_load(&mut self, most: usize) -> Option<u32> {
        if self.is_empty() || self.loading.len() >= most {
            return None;
        }
        let next = self
            .outdated
            .iter()
            .find(|block| !self.loading.contains(block))?;
        self.loading.push(next);
        Some(next)
    }

    /// Returns the replayed changes of a block that has not been loaded yet.
    fn changes_of(&self, checksum_block: u32) -> &[Replayed] {
        if !self.outdated.contains(checksum_block) {
            return &[];
        }
        let [start, end] = [checksum_block, checksum_block + 1].map(|number| {
            let first = u64::from(number) * CHECKSUMS as u64;
            self.replayed.partition_point(|change| change.block < first)
        });
        &self.replayed[start..end]
    }

    /// Returns whether one of those changes makes a checksum unknown.
    pub(super) fn discards_checksum(&self, checksum_block: u32) -> bool {
        let changes = self.changes_of(checksum_block);
        changes.iter().any(|change| change.checksum == UNKNOWN)
    }

    /// Applies the replayed changes from number `from` on to a block that was read. Returns whether there were any.
    pub(in crate::core) fn apply(
        &self,
        checksum_block: u32,
        from: u64,
        values: &mut Values,
    ) -> bool {
        let mut changed = false;
        for change in self
            .changes_of(checksum_block)
            .iter()
            .filter(|change| change.number >= from)
        {
            values[super::position(change.block).1] = change.checksum;
            changed = true;
        }
        changed
    }

    /// Returns the data blocks for which a block that was read has a newer checksum than the last replayed change.
    pub(super) fn overtaken(
        &self,
        checksum_block: u32,
        from: u64,
        values: &Values,
    ) -> Vec<BlockChecksum> {
        let by_block = self
            .changes_of(checksum_block)
            .chunk_by(|a, b| a.block == b.block);
        let newer = by_block.filter_map(|changes| {
            let last = changes.last()?;
            let (block, checksum) = (last.block, values[super::position(last.block).1]);
            (last.number < from && last.checksum != checksum)
                .then_some(BlockChecksum { block, checksum })
        });
        newer.collect()
    }

    pub(super) fn on_loaded(&mut self, checksum_block: u32) {
        self.loading.retain(|block| *block != checksum_block);
        if self.outdated.remove(checksum_block) && self.is_empty() {
            self.replayed = Vec::new();
        }
    }
}
